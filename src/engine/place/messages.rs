//! Where and when the commands of pub/sub run, and which forwarded requests have their messages held (`settle/messages.rs`).

use super::forwarded::{Form, Forwarded, Part};
use super::whole::shared;
use crate::config::notify;
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::settle::messages::Interest;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row};
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::pubsub::coverage::Coverage;
use crate::state::pubsub::{Kind, hears_events};
use shoal_protocol::resp::Args;

/// What becomes of a client's request of pub/sub.
pub(super) enum Placement {
    /// It runs on this node, now.
    Here,
    /// It is called again once the connection's conditions hold.
    Later,
    /// It is placed as any other request.
    AsUsual,
}

/// Places a client's request of pub/sub.
#[inline(never)]
pub(super) fn place(context: &mut RequestContext, row: &Row, args: Args) -> Placement {
    if follows_subscriber(context, [row.command].into_iter())
        || (may_publish(row.command) && follows_messages(context.client, &[]))
    {
        return Placement::Later;
    }
    let (state, client, command) = (context.state, &mut *context.client, row.command);
    if shared(command).is_some() {
        if !state.is_in_touch() {
            client.await_interest(Interest::More);
            return Placement::Later;
        }
        if state.counts_subscribers() {
            return Placement::Here;
        }
    } else if !client.pipeline.forwarded.is_empty() {
        return Placement::Later;
    }
    // Wait for the client's earlier messages to arrive. It must get exactly those that it was subscribed to when it
    // sent them, so its subscriptions cannot change yet. Nor may a PUBLISH that goes to all nodes overtake them.
    let waits = client.has_messages_on_their_way() || is_put_off(state, client, row, args);
    if waits { Placement::Later } else { Placement::AsUsual }
}

/// Whether a command with these `args` has to wait before it changes the subscriptions of `client`. If so, this sets up the wait.
pub(super) fn is_put_off(state: &State, client: &mut Client, row: &Row, args: Args) -> bool {
    if !row.is(Fact::AddsSubscriptions) {
        return row.is(Fact::Subscribes) && client.puts_off_unsubscribing(state);
    }
    let is_for_events =
        state.notifies(notify::CHANNELS) && args.from(1).iter().any(|name| hears_events(Kind::Pattern, name));
    client.puts_off_subscribing(state, if is_for_events { Coverage::Events } else { Coverage::Messages })
}

/// Whether a request that would run these `commands` here has to wait for a subscription that is put off. If so, this sets up the wait.
#[inline]
pub(super) fn follows_subscriber<'c>(
    context: &mut RequestContext,
    commands: impl Iterator<Item = &'c Command>,
) -> bool {
    let (state, client) = (context.state, &mut *context.client);
    if !state.audience.beginnings.are_put_off() || client.is_peer() || client.request.put_off.is_some() {
        return false;
    }
    match commands.filter(|command| command.may_change()).map(|command| may_be_heard(state, command)).max() {
        Some(true) => client.await_interest(Interest::More),
        Some(false) if !state.audience.beginnings.delay(state.cluster.now_ns()).is_zero() => {
            client.conditions.messages.get_or_insert_default();
        }
        _ => return false,
    }
    true
}

/// Whether a request on the `held` partitions that [may publish](may_publish) has to wait until the earlier messages of its pipeline
/// have arrived. Its own could otherwise be discarded before a new subscriber hears those (`state/pubsub/beginning.rs`).
pub(super) fn follows_messages(client: &Client, held: &[(u8, Guard<'_>)]) -> bool {
    if held.is_empty() {
        return client.pipeline.order.may_publish;
    }
    let is_elsewhere = || held.iter().any(|(_, partition)| !partition.is_led());
    client.has_unreleased_messages() || (client.conditions.waits.has_arrivals() && is_elsewhere())
}

/// Whether a `command` is PUBLISH or the like, or a script that may call it.
pub(super) fn may_publish(command: &Command) -> bool {
    command.flags.any(flag::PUBSUB | flag::SCRIPT) && command.flags.has(flag::MAY_REPLICATE)
}

/// Whether a `command` may publish anything, or cause an event that is published.
fn may_be_heard(state: &State, command: &Command) -> bool {
    may_publish(command) || (command.may_change() && state.notifies(notify::CHANNELS))
}

impl Forwarded {
    /// Whether any of its commands [may be heard](may_be_heard).
    pub(crate) fn may_be_heard(&self, state: &State) -> bool {
        let of_part = |part: &Part| match part.form {
            Form::Memcached => !part.is_repeatable && state.notifies(notify::CHANNELS),
            _ => (part.requests.iter().filter_map(|args| table::find(args.as_args()).ok()))
                .any(|row| may_be_heard(state, row.command)),
        };
        let mut distributed = self.distributed.iter().flat_map(|distributed| &distributed.requests);
        self.parts.iter().any(of_part) || distributed.any(|(row, _)| may_be_heard(state, row.command))
    }
}

/// Whether the keyspace events of a request with these `parts`, which is about to be forwarded, are to be held.
#[inline]
pub(crate) fn holds_events(context: &RequestContext, parts: &[Part]) -> bool {
    context.state.are_events_heard()
        && parts.iter().any(|part| !part.is_repeatable && part.form.token().is_none())
        && (context.client.has_unheard() || parts.iter().any(|part| !part.places.is_empty()))
}
