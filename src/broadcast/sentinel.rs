//! Tells this node's clients when another node has stopped serving, so that they connect elsewhere at once: as Redis
//! Sentinel does (`command/cluster/sentinel.rs`), and as StackExchange.Redis expects.

use crate::cluster::metadata::{Member, Metadata};
use crate::command::cluster::sentinel;
use crate::state::State;
use crate::state::cluster::announced::{Addresses, Approach};
use crate::state::pubsub::Kind;
use crate::worker::Worker;
use std::rc::Rc;

const CHANNEL: &[u8] = b"+switch-master";
/// StackExchange.Redis asks for the slots again after a message on this channel. The message names no server to blame.
const STACKEXCHANGE_CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";
const STACKEXCHANGE_MESSAGE: &[u8] = b"*";

/// Announces this node in place of each one that goes, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    let (mut before, mut is_taking_over) = (cluster.map(), false);
    loop {
        cluster.newer(before.version).await;
        let map = cluster.map();
        if let Some(me) = map.members.get(&cluster.me()) {
            for gone in before.members.values().filter(|node| before.is_up(node.id) && !map.is_up(node.id)) {
                announce(&worker.state, &before, gone, me);
                is_taking_over = true;
            }
        }
        if is_taking_over && has_taken_over(&map) {
            worker.state.pubsub.publish(Kind::Channel, STACKEXCHANGE_CHANNEL, STACKEXCHANGE_MESSAGE);
            is_taking_over = false;
        }
        before = map;
    }
}

/// Whether each partition that has a copy on a running node has its primary on one.
fn has_taken_over(map: &Metadata) -> bool {
    map.numbered()
        .all(|(_, one)| one.in_sync.iter().position(|node| map.is_up(*node)).is_none_or(|at| at == 0))
}

/// Only this node's clients hear it: those of other nodes are told to use theirs. Each is given the addresses of its own kind.
fn announce(state: &State, map: &Metadata, gone: &Member, me: &Member) {
    let caches = state.caches.all();
    let with_ports = caches.iter().filter(|cache| cache.db != 0 && cache.port != 0).map(|cache| cache.db);
    for approach in [0].into_iter().chain(with_ports).flat_map(Approach::all_to) {
        let addresses = Addresses { state, map, approach };
        let [(old_host, old_port), (host, port)] = [gone, me].map(|node| addresses.of(node));
        for name in sentinel::names(state) {
            let text = format!("{name} {old_host} {old_port} {host} {port}");
            state.pubsub.announce(approach, CHANNEL, text.as_bytes());
        }
    }
}
