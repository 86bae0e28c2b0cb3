//! Chooses the partition for a new region.

use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::regions::Regions;
use crate::state::State;
use crate::state::cluster::load::Load;
use crate::state::keyspace::partition::Unsharded;

/// The node that a region's clients use gets it unless it has so many more regions than another node.
const MAX_LEAD: usize = 4;
/// A region must leave a node at least one part in so many of its `maxmemory`.
const HEADROOM_SHARE: usize = 8;

/// The home for the region with `prefix` in database `db`, whose keys take so many `bytes`. Most of its clients use the node
/// that is `preferred`. Otherwise it goes to the node with the fewest regions, and then with the fewest requests.
pub(super) fn choose(
    state: &State,
    (db, prefix): (usize, &[u8]),
    bytes: u64,
    preferred: Option<NodeId>,
) -> Result<u8, String> {
    let (map, sharding) = (state.cluster.map(), state.keyspace.sharding());
    let table = Regions::of(&map);
    let unsharded = sharding.unsharded.differences(Unsharded::default(), state.keyspace.databases());
    let homes: Vec<u8> =
        table.iter().map(|region| region.home()).chain(unsharded.map(Unsharded::home_for)).collect();
    let at_node = |node| homes.iter().filter(|home| map.primary(**home) == Some(node)).count();
    let fewest = map.serving_nodes().map(at_node).min().unwrap_or(0);
    let rank = |(number, node): &(u8, NodeId)| {
        let is_preferred = preferred == Some(*node) && at_node(*node) < fewest + MAX_LEAD;
        let requests = load(state, *node).map_or(0, |load| load.requests_per_s);
        let (here, is_moving) = (
            homes.iter().filter(|home| *home == number).count(),
            map.partitions[usize::from(*number)].is_moving(),
        );
        (!is_preferred, at_node(*node), requests, is_moving, here)
    };
    let served = map.numbered().filter_map(|(number, assignment)| Some((number, assignment.primary()?)));
    // The directives may make the database unsharded next, and then no key must move.
    let possible = served.filter(|(number, _)| !prefix.is_empty() || *number == Unsharded::home_for(db));
    let best = possible.filter(|(number, _)| has_room(state, &map, *number, bytes)).min_by_key(rank);
    best.map(|(number, _)| number)
        .ok_or_else(|| format!("no node and its replicas have room for these {bytes} bytes of keys"))
}

/// Whether all copies of `partition` can take keys of so many `bytes`, of which each node has its share already.
fn has_room(state: &State, map: &Metadata, partition: u8, bytes: u64) -> bool {
    map.partitions[usize::from(partition)].in_sync.iter().all(|node| {
        let lacking = map.partitions.iter().filter(|other| !other.in_sync.contains(node)).count();
        let more = bytes as usize / map.partitions.len() * lacking;
        let limited = load(state, *node).filter(|load| load.max_bytes > 0);
        // A cache that is always full makes room for a small region as it does for any write.
        limited.is_none_or(|load| {
            let headroom = load.max_bytes / HEADROOM_SHARE;
            more <= headroom / 2 || load.used_bytes + more + headroom <= load.max_bytes
        })
    })
}

fn load(state: &State, node: NodeId) -> Option<Load> {
    if node == state.cluster.me() {
        Some(Load::of(state))
    } else {
        state.cluster.loads.of(node, state.cluster.now_ns())
    }
}
