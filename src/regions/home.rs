//! Chooses the partition for a new region.

use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::regions::Regions;
use crate::ordered::{ColdSort, VecMap};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::cluster::load::Load;
use crate::state::keyspace::partition::Unsharded;
use crate::state::transaction::regions::Space;
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask, join_all};

/// The node that a region's clients use gets it unless it has so many more regions than another node.
const MAX_LEAD: usize = 4;
/// A region must leave a node one part in so many of its limit, unless it takes less than half of that.
const HEADROOM_SHARE: u64 = 8;
/// Nodes count as equally full within one part in so many of their limits.
const FULLNESS_STEPS: u64 = 4;

/// The home for the region with `prefix` in database `db`, whose keys take so many `bytes`. Most of its clients use the node
/// that is `preferred`. Otherwise it goes to the emptiest nodes, then to the one with the fewest regions, and the fewest requests.
/// `None` if the node that would be needed does not answer.
pub(super) async fn choose(
    net: &Net,
    (db, prefix): (usize, &[u8]),
    bytes: u64,
    preferred: Option<NodeId>,
) -> Result<Option<u8>, String> {
    let state = &*net.worker().state;
    let spaces = spaces(net, db).await;
    let (map, sharding) = (state.cluster.map(), state.keyspace.sharding());
    let table = Regions::of(&map);
    let unsharded = sharding.unsharded.differences(Unsharded::default(), state.keyspace.databases());
    let homes: Vec<u8> =
        table.iter().map(|region| region.home()).chain(unsharded.map(Unsharded::home_for)).collect();
    let at_node = |node| homes.iter().filter(|home| map.primary(**home) == Some(node)).count();
    let fewest = map.serving_nodes().map(at_node).min().unwrap_or(0);
    let rank = |(number, node): &(u8, NodeId)| {
        let assignment = &map.partitions[usize::from(*number)];
        let is_preferred = preferred == Some(*node) && at_node(*node) < fewest + MAX_LEAD;
        let copies = assignment.in_sync.iter().filter_map(|node| spaces.get(node));
        let fullness: u64 = copies.filter_map(|it| (it.used * FULLNESS_STEPS).checked_div(it.limit)).sum();
        let here = homes.iter().filter(|home| *home == number).count();
        (!is_preferred, fullness, at_node(*node), requests_per_s(state, *node), assignment.is_moving(), here)
    };
    let served = map.numbered().filter_map(|(number, assignment)| Some((number, assignment.primary()?)));
    // The directives may make the database unsharded next, and then no key must move.
    let possible = served.filter(|(number, _)| !prefix.is_empty() || *number == Unsharded::home_for(db));
    let copies = if state.caches.unreplicated() & bit(db) == 0 { usize::MAX } else { 1 };
    let gain = |node| gain(&map, copies, node, bytes);
    let cramped = |number: u8| {
        let mut copies = map.partitions[usize::from(number)].in_sync.iter().copied().take(copies);
        copies.find(|node| !spaces.get(node).is_some_and(|space| takes(*space, gain(*node))))
    };
    let mut ranked: Vec<(u8, NodeId)> = possible.collect();
    ranked.cold_sort_by_cached_key(rank);
    if let Some((number, _)) = ranked.iter().find(|(number, _)| cramped(*number).is_none()) {
        return Ok(Some(*number));
    }
    let Some(node) = ranked.first().and_then(|(number, _)| cramped(*number)) else { return Ok(None) };
    let Some(space) = spaces.get(&node) else { return Ok(None) };
    let name = map.name(node);
    let limit = if state.caches.quota(db) == 0 { "maxmemory" } else { "the cache's quota" };
    Err(format!(
        "no node and its replicas have room for these {bytes} bytes of keys: node {name} would get {} more, and uses {} of \
         {}. Raise {limit}, or add nodes",
        gain(node),
        space.used,
        space.limit
    ))
}

/// The space that the serving nodes have for database `db`, as far as they answer.
async fn spaces(net: &Net, db: usize) -> VecMap<NodeId, Space> {
    let space = |node| async move {
        let Answer::Space(space) = ask(net, node, Ask::Space(db)).await else { return None };
        Some((node, space))
    };
    let map = net.worker().state.cluster.map();
    join_all(map.members.keys().copied().filter(|node| map.is_up(*node)).map(space))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// What `node` would get more with a copy of a region of so many `bytes`, of which it has its share already. Only the first
/// `copies` of a partition have such keys.
fn gain(map: &Metadata, copies: usize, node: NodeId, bytes: u64) -> u64 {
    let lacking =
        map.partitions.iter().filter(|it| !it.in_sync.iter().take(copies).any(|at| *at == node)).count();
    bytes * lacking as u64 / map.partitions.len() as u64
}

/// Whether so many `more` bytes fit. A cache that is always full makes room for a small region as it does for any write.
fn takes(Space { limit, used, evicts }: Space, more: u64) -> bool {
    let headroom = limit / HEADROOM_SHARE;
    let is_small = more <= headroom / 2;
    limit == 0
        || more == 0
        || is_small && evicts
        || used + more + if is_small { 0 } else { headroom } <= limit
}

fn requests_per_s(state: &State, node: NodeId) -> u64 {
    let load = if node == state.cluster.me() {
        Some(Load::of(state))
    } else {
        state.cluster.loads.of(node, state.cluster.now_ns())
    };
    load.map_or(0, |load| load.requests_per_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_evicts_goes_beyond_its_limit_and_only_a_little() {
        let space = |used, evicts| Space { limit: 1600, used, evicts };
        assert!(takes(space(1000, false), 400) && !takes(space(1001, false), 400));
        assert!(takes(space(1500, false), 100) && !takes(space(1501, false), 100));
        assert!(takes(space(1600, true), 100) && !takes(space(1600, true), 101));
    }
}
