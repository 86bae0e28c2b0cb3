//! What a node does as a sentinel without being asked (`command/cluster/sentinel.rs` has the replies). It tells its
//! clients when their master changes, so that they connect elsewhere at once: as Redis Sentinel does, and as
//! StackExchange.Redis expects. And it tells the other nodes which masters they have (`state/cluster/sentinel.rs`).

use crate::cluster::key::{Family, Key};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::command::cluster::sentinel;
use crate::ordered::{VecMap, VecSet};
use crate::process::until_due;
use crate::state::State;
use crate::state::clients::ClientShared;
use crate::state::cluster::announced::{Addresses, Approach};
use crate::state::cluster::sentinel::{List, Masters, Origin};
use crate::state::pubsub::Kind;
use crate::worker::Worker;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How often the recent clients are compared with this node's list in the map.
const LIST_INTERVAL: Duration = Duration::from_millis(200);
/// How often the subscribers are noted as recent clients.
const SUBSCRIBERS_INTERVAL_NS: u64 = 5_000_000_000;

/// A list of more clients than this collects new ones for so long, as every node writes all of it to disk.
const SHORT_LIST: usize = 64;
const BATCH_NS: u64 = 5_000_000_000;

const SWITCH_CHANNEL: &[u8] = b"+switch-master";
/// node-redis does not hear of switches. It asks for its master again after a message on this channel.
const DOWN_CHANNEL: &[u8] = b"+sdown";
/// StackExchange.Redis asks for the slots again after a message on this channel. The message names no server to blame.
const STACKEXCHANGE_CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";
const STACKEXCHANGE_MESSAGE: &[u8] = b"*";

/// Announces each change of a master, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    let (mut before, mut is_taking_over) = (cluster.map(), false);
    loop {
        cluster.newer(before.version).await;
        let map = cluster.map();
        // A map from this node's disk would send clients to former masters.
        if cluster.is_known_to(&map) {
            let gone: Vec<NodeId> = before
                .members
                .keys()
                .copied()
                .filter(|node| before.is_up(*node) && !map.is_up(*node))
                .collect();
            announce(&worker.state, &before, &map, &gone);
            is_taking_over |= !gone.is_empty();
        }
        if is_taking_over && has_taken_over(&map) {
            worker.state.pubsub.publish(Kind::Channel, STACKEXCHANGE_CHANNEL, STACKEXCHANGE_MESSAGE);
            is_taking_over = false;
        }
        before = map;
    }
}

/// Keeps this node's recent clients and their masters in the map, for ever.
pub(crate) async fn list_clients(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    let recent = &cluster.sentinel_clients;
    let mut has_inherited = false;
    let (mut subscribers_due_ns, mut written_ns, mut checked) = (0, 0, (0, Vec::new()));
    loop {
        // A new master must be listed before the old one returns, so a new map ends the wait.
        let _ = tokio::time::timeout(until_due(LIST_INTERVAL), cluster.newer(cluster.version())).await;
        let (map, me, now_ns) = (cluster.map(), cluster.me(), cluster.now_ns());
        if !cluster.is_up_to_date(&map) {
            continue;
        }
        if !has_inherited {
            // The clients of this node's previous process may have asked no other sentinel.
            for origin in List::of(&map, me).origins() {
                recent.note(origin, now_ns);
            }
            has_inherited = true;
        }
        if now_ns >= subscribers_due_ns {
            for client in subscribers(&worker.state) {
                recent.note(Origin::of(&client, &map, me), now_ns);
            }
            subscribers_due_ns = now_ns + SUBSCRIBERS_INTERVAL_NS;
        }
        let origins = recent.current(now_ns);
        let is_batching = origins.len() > SHORT_LIST && now_ns - written_ns < BATCH_NS;
        if map.version == checked.0 && (origins == checked.1 || is_batching) {
            continue;
        }
        let list = if origins.is_empty() { None } else { Masters::under(&map).list(&origins) };
        let mut settings: Vec<_> = map.of_former_members(Family::SentinelClients).collect();
        if list.as_deref() != map.value(Key::SentinelClients(me)) {
            settings.push(Key::SentinelClients(me).entry(list));
        }
        if settings.is_empty() {
            checked = (map.version, origins);
        } else {
            written_ns = now_ns;
            cluster.agree_on(settings).await;
        }
    }
}

/// The clients that listen for changes of their master. Some appear more than once.
fn subscribers(state: &State) -> Vec<Arc<ClientShared>> {
    [DOWN_CHANNEL, SWITCH_CHANNEL]
        .into_iter()
        .flat_map(|channel| state.pubsub.subscribers_of(channel))
        .collect()
}

/// Whether each partition that has a copy on a running node has its primary on one.
fn has_taken_over(map: &Metadata) -> bool {
    map.numbered()
        .all(|(_, one)| one.in_sync.iter().position(|node| map.is_up(*node)).is_none_or(|at| at == 0))
}

/// Tells the subscribers who have to leave a node their master under `map`. Each is given addresses of its own kind.
fn announce(state: &State, before: &Metadata, map: &Metadata, gone: &[NodeId]) {
    let subscribers = subscribers(state);
    if subscribers.is_empty() {
        return;
    }
    let old_masters = Masters::under(before);
    let new_masters = Masters::under(map);
    let mut switches: VecMap<(String, String), VecSet<u64>> = VecMap::new();
    for client in subscribers {
        let origin = Origin::of(&client, map, state.cluster.me());
        let Some(master) = new_masters.of(origin) else { continue };
        let replaced = old_masters.of(origin).filter(|old| *old != master);
        let left =
            replaced.or_else(|| gone.iter().copied().find(|node| may_use(state, before, origin, *node)));
        let Some(left) = left else { continue };
        let approach = Approach::of(&client);
        let (old_host, old_port) = Addresses { state, map: before, approach }.of(&before.members[&left]);
        let (host, port) = Addresses { state, map, approach }.of(&map.members[&master]);
        let switch = (format!("{old_host} {old_port}"), format!("{host} {port}"));
        switches.entry(switch).or_default().insert(client.id);
    }
    for ((old, new), ids) in &switches {
        for name in sentinel::names(state) {
            state.pubsub.announce(ids, DOWN_CHANNEL, format!("master {name} {old}").as_bytes());
            state.pubsub.announce(ids, SWITCH_CHANNEL, format!("{name} {old} {new}").as_bytes());
        }
    }
}

/// Whether a client may be using `node`, although that is not its master. The node may have named itself, if it
/// sees the client under another address. Jedis leaves a dead master only after a message.
fn may_use(state: &State, map: &Metadata, origin: Origin, node: NodeId) -> bool {
    List::of(map, node).master(origin).is_none_or(|master| master == node)
        || state.cluster.sentinel_clients.may_have_diverted(origin)
}
