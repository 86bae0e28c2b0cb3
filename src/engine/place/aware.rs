//! Collects evidence that connections belong to cluster-aware clients, and decides which requests cover only this
//! node's share of the keys. `state/cluster/aware.rs` has the rules.

use super::redirect::redirects;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::config::id;
use crate::engine::client::{Caller, Client};
use crate::engine::record::report::is_nested;
use crate::engine::scan;
use crate::engine::table::command::{Command, Spread};
use crate::ordered::VecSet;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::aware::{Evidence, Identity, Report};
use crate::state::cluster::sentinel::Origin;
use crate::state::keyspace::partition::partition_of;
use crate::state::{State, unix_ms};
use crate::text::address::Address;
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering::Relaxed;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Only a connection's first requests are sampled. That keeps later ones cheap, and the client's map of slots may be
/// outdated by then.
const SAMPLED_REQUESTS: u32 = 256;
/// How many of a connection's requests for other nodes' slots are recorded at once, instead of with the next tally.
const NOTED_MISSES: u32 = 3;
/// The most commands that Redisson sends before the PING that ends its greeting.
const GREETING_COMMANDS: u64 = 6;
/// Libraries that connect to all their seed nodes before they ask one for the slots.
const EAGER_LIBRARIES: [&[u8]; 2] = [b"Glide", b"rueidis"];
/// How long before that request their connections may have been opened.
const LEAD_MS: i64 = 1000;
/// The client name of the connections on which Lettuce's cluster client asks for the slots.
const LETTUCE_REFRESH: &[u8] = b"lettuce#ClusterTopologyRefresh";

/// Maximum number of client addresses for which [`warn_of_guess`] logs a warning.
const MAX_WARNED_ADDRESSES: usize = 10_000;

/// How a client has asked for the slots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asking {
    /// In a form that is meant for routing.
    Ranges,
    /// As a list of nodes, which monitoring reads too.
    Nodes,
}

/// Whether this node recognises cluster-aware clients.
fn is_on(state: &State) -> bool {
    state.cluster.is_on()
        && !state.cluster.is_gateway()
        && state.config.flag(id::CLUSTER_DETECT_CLIENTS)
        && state.config.choice(id::CLUSTER_MAP) == "primaries"
        && !redirects(state)
}

/// Notes whether a request with keys has come to the node of its slot.
#[inline(always)]
pub(super) fn note_keys(state: &State, client: &Client, command: &Command, args: Args) {
    if !client.is_peer() && client.shared.sampled.load(Relaxed) < SAMPLED_REQUESTS {
        sample(state, &client.shared, command, args);
    }
}

#[cold]
fn sample(state: &State, client: &ClientShared, command: &Command, args: Args) {
    let mut is_foreign = false;
    for spec in command.keys {
        // Clients know only of slots, wherever a region has put the key.
        spec.visit(args, &mut |at| is_foreign = is_foreign || !state.cluster.leads(partition_of(&args[at])));
    }
    if !is_foreign {
        note_use(state, client);
    }
    client.sampled.fetch_add(1, Relaxed);
    if is_foreign && client.foreign.fetch_add(1, Relaxed) < NOTED_MISSES && may_have_any(state) {
        let me = state.cluster.me();
        if let Some(connection) = evidence(client, &state.cluster.local_map(), me).filter(Evidence::is_plain)
        {
            state.cluster.aware_clients.lock().note_plain(me, &connection, unix_ms());
        }
    }
}

/// Notes a request that a cluster-aware client could have sent. If it is the connection's first, this checks whether
/// the node expects such a connection, because a client has asked for the slots.
fn note_use(state: &State, client: &ClientShared) {
    if client.sampled.load(Relaxed) == 0
        && !client.has_flag(client_flag::EXPECTED)
        && may_have_any(state)
        && let Some(connection) = evidence(client, &state.cluster.local_map(), state.cluster.me())
    {
        client.set_flag(client_flag::EXPECTED, state.cluster.aware_clients.lock().take_expected(&connection));
    }
}

/// Whether the request has come from a socket as it is, and not within a script or transaction.
fn is_direct(client: &Client) -> bool {
    matches!(client.caller, Caller::Socket) && !is_nested(client)
}

/// Notes a PING. An early one tells Redisson's connections from those of `redis-cli`, as neither names a library.
pub(crate) fn note_ping(state: &State, client: &mut Client) {
    if client.commands > GREETING_COMMANDS || client.shared.has_flag(client_flag::GREETS_WITH_PING) {
        return;
    }
    client.shared.set_flag(client_flag::GREETS_WITH_PING, true);
    if !is_direct(client) || !may_have_any(state) {
        return;
    }
    // Redisson may list keys, or subscribe, as soon as its pools are open.
    let me = state.cluster.me();
    let Some(connection) =
        evidence(&client.shared, &state.cluster.map(), me).filter(|it| !it.identity.is_named)
    else {
        return;
    };
    let report = state.cluster.aware_clients.lock().note_opened(me, &connection, unix_ms());
    if let Some(report) = report {
        tell_before_reply(client, report);
    }
    client.shared.set_flag(client_flag::HEARS_SHARE, recogniser(state)(&connection));
}

/// Makes the client's reply wait until the other nodes have the `report`.
fn tell_before_reply(client: &mut Client, report: Report) {
    client.request.other_clients.get_or_insert_default().asking = Some(report);
    client.pipeline.ends_batch = true;
}

/// Notes that `client` is shown the slots. If that is evidence enough, its reply waits until the other nodes are told.
pub(crate) fn note_asking(state: &State, client: &mut Client, asking: Asking) {
    if !is_direct(client) || !is_on(state) {
        return;
    }
    let (map, me, now_ms) = (state.cluster.map(), state.cluster.me(), unix_ms());
    let Some(Evidence { identity, .. }) = evidence(&client.shared, &map, me).filter(|it| !it.is_plain())
    else {
        return;
    };
    let labels = client.shared.labels.lock().clone();
    if asking == Asking::Nodes && identity.is_named && labels.name != LETTUCE_REFRESH {
        return;
    }
    let lead_ms =
        if EAGER_LIBRARIES.iter().any(|name| labels.lib_name.starts_with(name)) { LEAD_MS } else { 0 };
    let report = Report::of_asking(identity, &primaries(&map), now_ms - lead_ms, now_ms);
    client.shared.set_flag(client_flag::ASKED_FOR_SLOTS, true);
    state.cluster.aware_clients.lock().learn(me, report, now_ms);
    tell_before_reply(client, report);
}

/// Whether `client` is taken to ask every primary, and to add up the replies. Its request counts as evidence too.
pub(crate) fn is_recognised(state: &State, client: &Client) -> bool {
    if !matches!(client.caller, Caller::Socket) || !may_have_any(state) {
        return false;
    }
    note_use(state, &client.shared);
    let map = state.cluster.map();
    let Some(connection) = evidence(&client.shared, &map, state.cluster.me()) else { return false };
    recogniser(state)(&connection)
}

/// Returns a test for whether a connection counts as cluster-aware at present.
fn recogniser(state: &State) -> impl Fn(&Evidence) -> bool {
    let (primaries, now_ms) = (primaries(&state.cluster.map()), unix_ms());
    let has_share = is_on(state) && primaries.contains(&state.cluster.me());
    move |connection| {
        has_share
            && state.cluster.aware_clients.lock().includes(state.cluster.me(), connection, &primaries, now_ms)
    }
}

/// Whether a request that cluster-aware clients send to each node covers only this one.
pub(super) fn is_for_share(state: &State, client: &Client, command: &Command, args: Args) -> bool {
    if !is_recognised(state, client) || !state.cluster.has_lease() {
        return false;
    }
    // A SCAN covers only this node's share if it begins now, or if its cursor says that it did so before. A scan of the
    // whole cluster must stay one, even if it continues on a recognised connection.
    let is_for_share = command.spread != Spread::Cursor
        || scan::cursor(&args[1])
            .is_ok_and(|cursor| cursor == 0 || share_marks(state).contains(&(cursor & !scan::POSITION)));
    if is_for_share && !client.shared.has_flag(client_flag::ASKED_FOR_SLOTS) {
        warn_of_guess(state, &client.shared, command);
    }
    is_for_share
}

/// A wrong guess hides keys without any error, so the log tells of it, once for each address.
#[cold]
fn warn_of_guess(state: &State, client: &ClientShared, command: &Command) {
    let address = Address::host_of(&client.addr);
    let mut warned = state.cluster.guessed_addresses.lock();
    if warned.len() < MAX_WARNED_ADDRESSES && warned.insert(address.into()) {
        tracing::warn!(
            "{} of a client at {address} covers only this node's share: its connection has not asked for the slots, but \
             resembles a cluster-aware client's. If it asks only one node, set cluster-detect-clients no",
            command.name.to_uppercase(),
        );
    }
}

/// The upper bits of a cursor over this node's share. They change when the share does, and a scan of the whole cluster
/// treats them as outdated. So a scan that cannot continue over the same share restarts over all keys.
///
/// The first mark is for the node's own keys, and the second for those of upstream servers.
pub(crate) fn share_marks(state: &State) -> [u64; 2] {
    let moves = state.keyspace.moves(0);
    let led: Vec<u8> = (0..=u8::MAX).filter(|partition| state.cluster.leads(*partition)).collect();
    let hash = xxh3_64_with_seed(&led, moves);
    [hash, hash ^ 1].map(|hash| scan::other_mark(moves, hash))
}

/// The number of this node's connections that are recognised.
pub(crate) fn count(state: &State) -> usize {
    if !may_have_any(state) {
        return 0;
    }
    connections(state).into_iter().filter(recogniser(state)).count()
}

/// Marks the connections that get only the key events of this node's share; returns whether there are any. Only
/// Redisson, which sends no library name, is known to subscribe at every primary. Other clients subscribe at one node,
/// and would miss events.
pub(crate) fn mark_listeners(state: &State) -> bool {
    let (map, me, is_recognised) = (state.cluster.map(), state.cluster.me(), recogniser(state));
    let mut has_any = false;
    for client in state.clients.all().iter().filter(|client| client.has_flag(client_flag::GREETS_WITH_PING)) {
        let hears_share =
            evidence(client, &map, me).is_some_and(|it| !it.identity.is_named && is_recognised(&it));
        client.set_flag(client_flag::HEARS_SHARE, hears_share);
        has_any |= hears_share;
    }
    has_any
}

/// Whether any client has asked for the slots.
pub(crate) fn may_have_any(state: &State) -> bool {
    is_on(state) && !state.cluster.aware_clients.lock().is_empty()
}

/// This node's connections that could be those of cluster-aware clients.
pub(crate) fn connections(state: &State) -> Vec<Evidence> {
    let (map, me) = (state.cluster.map(), state.cluster.me());
    state.clients.all().iter().filter_map(|client| evidence(client, &map, me)).collect()
}

/// What a connection has shown of its client; `None` if it cannot be that of a cluster-aware one.
fn evidence(client: &ClientShared, map: &Metadata, me: NodeId) -> Option<Evidence> {
    let labels = client.labels.lock();
    let is_named = !labels.lib_name.is_empty();
    if client.has_flag(client_flag::UNIX | client_flag::SENTINEL)
        || client.first_db() != 0
        || client.db.load(Relaxed) != 0
        || !(is_named || client.has_flag(client_flag::GREETS_WITH_PING))
    {
        return None;
    }
    let names = [&labels.user, &labels.lib_name, &labels.lib_version];
    let hash = names
        .into_iter()
        .fold(Origin::of(client, map, me).hashed(0), |seed, name| xxh3_64_with_seed(name, seed));
    Some(Evidence {
        identity: Identity { hash, is_named },
        created_ms: client.created_ms,
        has_asked: client.has_flag(client_flag::ASKED_FOR_SLOTS),
        is_expected: client.has_flag(client_flag::EXPECTED),
        sampled: client.sampled.load(Relaxed),
        foreign: client.foreign.load(Relaxed),
    })
}

fn primaries(map: &Metadata) -> Vec<NodeId> {
    let nodes: VecSet<NodeId> =
        map.partitions.iter().filter_map(|assignment| assignment.in_sync.first().copied()).collect();
    nodes.iter().copied().collect()
}
