//! Publish/subscribe: channels, patterns and shard channels.

use crate::engine::admit::cut_off;
use crate::engine::client::Client;
use crate::engine::error::{self, CmdError};
use crate::engine::place::redirect::is_redirected;
use crate::engine::pubsub;
use crate::engine::record::report::is_nested;
use crate::engine::settle::messages::{self, Interest};
use crate::engine::table::command::{
    Channels, Command, Cx, Flags, Group, Merge, Spread, command, flag, flags,
};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::spec::{self, KeySpec};
use crate::memory::{For, Permit};
use crate::state::State;
use crate::state::pubsub::Kind;
use crate::state::pubsub::census::{Census, Query};
use serde_bytes::ByteBuf;
use shoal_protocol::resp::{Args, Output};

const SUBSCRIBE: Flags = flags([flag::PUBSUB, flag::NOSCRIPT, flag::LOADING, flag::STALE]);
const PUBLISH: Flags = flags([flag::PUBSUB, flag::LOADING, flag::STALE, flag::FAST, flag::MAY_REPLICATE]);
const INSPECT: Flags = flags([flag::PUBSUB, flag::LOADING, flag::STALE]);

/// Shard channels belong to slots like keys, but are not keys.
const SHARD: &[KeySpec] = spec::NOT_KEYS;
const SHARDS: &[KeySpec] = spec::NOT_KEYS_ALL;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("psubscribe", -2, Group::PubSub, psubscribe)
        .fact(Fact::KeepsMemory)
        .in_proxy(InProxy::Subscribes(Kind::Pattern))
        .fact(Fact::AddsSubscriptions)
        .fact(Fact::OfSentinel)
        .fact(Fact::Subscribes)
        .channels(Channels::Patterns)
        .flags(SUBSCRIBE)
        .complexity("O(N)")
        .doc(
            "2.0.0",
            "pattern [pattern ...]",
            "Listens for messages published to channels that match one or more patterns.",
        ),
    command("publish", 3, Group::PubSub, publish)
        .in_proxy(InProxy::Publishes)
        .fact(Fact::OfSentinel)
        .channels(Channels::First)
        .spread(Spread::Nodes(Merge::Sum))
        .flags(PUBLISH)
        .complexity("O(N+M)")
        .doc("2.0.0", "channel message", "Posts a message to a channel."),
    command("pubsub", -2, Group::PubSub, pubsub)
        .fact(Fact::RunsOnEach)
        .fact(Fact::AskedOfEachNode)
        .doc("2.8.0", "", "A container for Pub/Sub commands.")
        .subcommands(&[
            command("pubsub|channels", -2, Group::PubSub, |cx, args| {
                pubsub_channels(cx, args, Kind::Channel)
            })
            .spread(Spread::Nodes(Merge::Union))
            .flags(INSPECT)
            .in_proxy(InProxy::CountsSubscribers)
            .complexity("O(N)")
            .doc("2.8.0", "[pattern]", "Returns the active channels."),
            command("pubsub|help", 2, Group::PubSub, pubsub_help)
                .flags(flags([flag::LOADING, flag::STALE]))
                .doc("6.2.0", "", "Returns helpful text about the different subcommands."),
            command("pubsub|numpat", 2, Group::PubSub, pubsub_numpat)
                .spread(Spread::Nodes(Merge::Sum))
                .flags(INSPECT)
                .in_proxy(InProxy::CountsSubscribers)
                .doc("2.8.0", "", "Returns a count of unique pattern subscriptions."),
            command("pubsub|numsub", -2, Group::PubSub, |cx, args| pubsub_numsub(cx, args, Kind::Channel))
                .spread(Spread::Nodes(Merge::Counts))
                .flags(INSPECT)
                .in_proxy(InProxy::CountsSubscribers)
                .complexity("O(N)")
                .doc("2.8.0", "[channel [channel ...]]", "Returns a count of subscribers to channels."),
            command("pubsub|shardchannels", -2, Group::PubSub, |cx, args| {
                pubsub_channels(cx, args, Kind::Shard)
            })
            .spread(Spread::Nodes(Merge::Union))
            .flags(INSPECT)
            .in_proxy(InProxy::CountsSubscribers)
            .complexity("O(N)")
            .doc("7.0.0", "[pattern]", "Returns the active shard channels."),
            command("pubsub|shardnumsub", -2, Group::PubSub, |cx, args| pubsub_numsub(cx, args, Kind::Shard))
                .spread(Spread::Nodes(Merge::Counts))
                .flags(INSPECT)
                .in_proxy(InProxy::CountsSubscribers)
                .complexity("O(N)")
                .doc(
                    "7.0.0",
                    "[shardchannel [shardchannel ...]]",
                    "Returns the count of subscribers of shard channels.",
                ),
        ]),
    command("punsubscribe", -1, Group::PubSub, punsubscribe)
        .fact(Fact::OfSentinel)
        .fact(Fact::Subscribes)
        .flags(SUBSCRIBE)
        .complexity("O(N+M)")
        .doc(
            "2.0.0",
            "[pattern [pattern ...]]",
            "Stops listening to messages published to channels that match one or more patterns.",
        ),
    command("spublish", 3, Group::PubSub, spublish)
        .in_proxy(InProxy::Publishes)
        .channels(Channels::First)
        .spread(Spread::Nodes(Merge::Sum))
        .flags(PUBLISH)
        .keys(SHARD)
        .complexity("O(N)")
        .doc("7.0.0", "shardchannel message", "Post a message to a shard channel."),
    command("ssubscribe", -2, Group::PubSub, ssubscribe)
        .fact(Fact::KeepsMemory)
        .in_proxy(InProxy::Subscribes(Kind::Shard))
        .fact(Fact::AddsSubscriptions)
        .fact(Fact::Subscribes)
        .channels(Channels::All)
        .flags(SUBSCRIBE)
        .keys(SHARDS)
        .complexity("O(N)")
        .doc("7.0.0", "shardchannel [shardchannel ...]", "Listens for messages published to shard channels."),
    command("subscribe", -2, Group::PubSub, subscribe)
        .fact(Fact::KeepsMemory)
        .in_proxy(InProxy::Subscribes(Kind::Channel))
        .fact(Fact::AddsSubscriptions)
        .fact(Fact::OfSentinel)
        .fact(Fact::Subscribes)
        .channels(Channels::All)
        .flags(SUBSCRIBE)
        .complexity("O(N)")
        .doc("2.0.0", "channel [channel ...]", "Listens for messages published to channels."),
    command("sunsubscribe", -1, Group::PubSub, sunsubscribe)
        .fact(Fact::Subscribes)
        .flags(SUBSCRIBE)
        .keys(SHARDS)
        .complexity("O(N)")
        .doc(
            "7.0.0",
            "[shardchannel [shardchannel ...]]",
            "Stops listening to messages posted to shard channels.",
        ),
    command("unsubscribe", -1, Group::PubSub, unsubscribe)
        .fact(Fact::OfSentinel)
        .fact(Fact::Subscribes)
        .flags(SUBSCRIBE)
        .complexity("O(N)")
        .doc("2.0.0", "[channel [channel ...]]", "Stops listening to messages posted to channels."),
];

/// SUBSCRIBE channel [channel ...]
fn subscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    enter(cx, Kind::Channel, args)
}

/// PSUBSCRIBE pattern [pattern ...]
fn psubscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    enter(cx, Kind::Pattern, args)
}

/// SSUBSCRIBE shardchannel [shardchannel ...]
fn ssubscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    enter(cx, Kind::Shard, args)
}

/// UNSUBSCRIBE [channel [channel ...]]
fn unsubscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    leave(cx, Kind::Channel, args)
}

/// PUNSUBSCRIBE [pattern [pattern ...]]
fn punsubscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    leave(cx, Kind::Pattern, args)
}

/// SUNSUBSCRIBE [shardchannel [shardchannel ...]]
fn sunsubscribe(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    leave(cx, Kind::Shard, args)
}

/// PUBLISH channel message
fn publish(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    send(cx, args, Kind::Channel)
}

/// SPUBLISH shardchannel message
fn spublish(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    send(cx, args, Kind::Shard)
}

fn send(cx: &mut Cx, args: Args, kind: Kind) -> Result<(), CmdError> {
    let (channel, text) = (&args[1], &args[2]);
    let message = || pubsub::Message::published(kind, channel, text);
    let is_alone = !cx.state.cluster.is_on() && !cx.keys.is_tentative();
    if is_alone || (cx.client.is_peer() && !is_nested(cx.client)) {
        if !is_alone {
            tell_nodes_without_keys(cx, message);
        }
        cx.out.int(cx.state.pubsub.publish(kind, channel, text) as i64);
        return Ok(());
    }
    // The messages of a script pile up until it has ended, and are copied on their way.
    if is_nested(cx.client) && crate::memory::is_short() && text.len() > crate::memory::room(For::Work) / 1024
    {
        return Err(error::PROCESS_IS_FULL);
    }
    if cx.state.uses_uplink() {
        reply(cx, Query::Receivers(kind, ByteBuf::from(channel)))?;
    } else {
        cx.out.int(Census::of_cluster(cx.state).receivers(kind, channel) as i64);
    }
    if is_nested(cx.client) {
        cx.keys.defer(message());
        cx.client.unconfirmed.published = cx.client.unconfirmed.published.wrapping_add(1);
    } else {
        messages::publish(cx.state, cx.client, vec![message()]);
    }
    Ok(())
}

/// Passes a PUBLISH that goes to all serving nodes on to witnesses, gateways, and members that are loading. The client's node does this if
/// it serves, and otherwise the first that does.
fn tell_nodes_without_keys(cx: &Cx, message: impl FnOnce() -> pubsub::Message) {
    let (map, me, origin) = (cx.state.cluster.local_map(), cx.state.cluster.me(), cx.client.author.node);
    if origin == 0 || (!map.serves(origin) && map.serving_nodes().next() == Some(me)) {
        cx.state.send_to(|node| !map.serves(node), message());
    }
}

/// Replies to a `query` about the subscribers of this node if all nodes are being asked, and otherwise about all.
fn reply(cx: &mut Cx, query: Query) -> Result<(), CmdError> {
    let asks_all = cx.client.is_peer() || is_redirected(cx.state, cx.client);
    if asks_all && !is_nested(cx.client) && !matches!(query, Query::Receivers(..)) {
        Census::of_node(cx.state).answer(&query, cx.out);
    } else if !cx.state.uses_uplink() {
        Census::of_cluster(cx.state).answer(&query, cx.out);
    } else if cx.state.is_cut_off() {
        return Err(cut_off::ERROR);
    } else {
        cx.client.conditions.messages.get_or_insert_default().queries.add(query, cx.out);
    }
    Ok(())
}

/// The words in the confirmations for subscribing and unsubscribing.
pub(crate) fn words(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Channel => ("subscribe", "unsubscribe"),
        Kind::Pattern => ("psubscribe", "punsubscribe"),
        Kind::Shard => ("ssubscribe", "sunsubscribe"),
    }
}

fn enter(cx: &mut Cx, kind: Kind, args: Args) -> Result<(), CmdError> {
    messages::publish_now(cx.state, cx.client, cx.keys.take_unrecorded());
    let _memory = grant_for_subscribing(cx.state, kind, args.from(1))?;
    subscribe_to(cx.state, cx.client, kind, args.from(1), cx.out);
    Ok(())
}

/// Memory for the node's table of subscriptions to take these `names`.
pub(crate) fn grant_for_subscribing(state: &State, kind: Kind, names: Args) -> Result<Permit, CmdError> {
    Permit::of(state.pubsub.growth(kind, names.len())).ok_or(error::PROCESS_IS_FULL)
}

/// Subscribes a connection at this node, and confirms that.
pub(crate) fn subscribe_to(state: &State, client: &mut Client, kind: Kind, names: Args, out: &mut Output) {
    state.between_messages(|last_due| {
        for name in names {
            if client.subscriptions.insert(kind, name) {
                state.pubsub.subscribe(kind, name, &client.shared, last_due);
            }
            confirm(out, words(kind).0, Some(name), client.subscriptions.counted_with(kind));
        }
        // No gap may come before it counts as a subscriber.
        client.note_subscriptions();
        client.note_reliance(state);
    });
    client.note_interest(state, Interest::More);
}

fn leave(cx: &mut Cx, kind: Kind, args: Args) -> Result<(), CmdError> {
    messages::publish_now(cx.state, cx.client, cx.keys.take_unrecorded());
    let state = cx.state;
    state.between_messages(|_| unsubscribe_from(cx, kind, args));
    cx.client.note_subscriptions();
    cx.client.note_interest(cx.state, Interest::Less);
    cx.client.hear_less();
    Ok(())
}

fn unsubscribe_from(cx: &mut Cx, kind: Kind, args: Args) {
    let word = words(kind).1;
    if args.len() > 1 {
        for name in args.from(1) {
            if cx.client.subscriptions.remove(kind, name) {
                cx.state.pubsub.unsubscribe(kind, name, &cx.client.shared);
            }
            confirm(cx.out, word, Some(name), cx.client.subscriptions.counted_with(kind));
        }
    } else {
        let names = cx.client.subscriptions.take(kind);
        let others = cx.client.subscriptions.counted_with(kind);
        for (at, name) in names.iter().enumerate() {
            cx.state.pubsub.unsubscribe(kind, name, &cx.client.shared);
            confirm(cx.out, word, Some(name), others + names.len() - at - 1);
        }
        if names.is_empty() {
            confirm(cx.out, word, None, others);
        }
    }
}

fn confirm(out: &mut Output, word: &str, name: Option<&[u8]>, count: usize) {
    out.push(3);
    out.bulk(word.as_bytes());
    match name {
        Some(name) => out.bulk(name),
        None => out.null(),
    }
    out.int(count as i64);
}

/// Removes all subscriptions of a connection without sending confirmations.
pub(crate) fn leave_all(state: &State, client: &mut Client) {
    if !client.shared.is_subscribed() {
        return;
    }
    state.between_messages(|_| {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in client.subscriptions.take(kind) {
                state.pubsub.unsubscribe(kind, &name, &client.shared);
            }
        }
    });
    client.note_subscriptions();
    client.note_interest(state, Interest::Less);
}

/// PUBSUB
fn pubsub(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    Err(error::wrong_arity(cx.command.name))
}

/// PUBSUB CHANNELS [pattern], PUBSUB SHARDCHANNELS [pattern]
fn pubsub_channels(cx: &mut Cx, args: Args, kind: Kind) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(error::bad_subcommand("PUBSUB", &args[1]));
    }
    reply(cx, Query::Names(kind, args.get(2).map(ByteBuf::from)))
}

/// PUBSUB NUMSUB [channel [channel ...]], PUBSUB SHARDNUMSUB [shardchannel [shardchannel ...]]
fn pubsub_numsub(cx: &mut Cx, args: Args, kind: Kind) -> Result<(), CmdError> {
    reply(cx, Query::Listeners(kind, args.from(2).iter().map(ByteBuf::from).collect()))
}

/// PUBSUB NUMPAT
fn pubsub_numpat(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    reply(cx, Query::Patterns)
}

/// PUBSUB HELP
fn pubsub_help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "PUBSUB",
        &[
            "CHANNELS [<pattern>]",
            "    Return the currently active channels matching a <pattern> (default: '*').",
            "NUMPAT",
            "    Return number of subscriptions to patterns.",
            "NUMSUB [<channel> ...]",
            "    Return the number of subscribers for the specified channels, excluding",
            "    pattern subscriptions(default: no channels).",
            "SHARDCHANNELS [<pattern>]",
            "    Return the currently active shard level channels matching a <pattern> (default: '*').",
            "SHARDNUMSUB [<shardchannel> ...]",
            "    Return the number of subscribers for the specified shard level channel(s)",
        ],
    );
    Ok(())
}
