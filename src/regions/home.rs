//! Chooses the partition for a new region, and tells how large a database may be at its home.

use super::all_regions;
use crate::cluster::capacity::Capacity;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::regions::Region;
use crate::ordered::{ColdSort, VecMap};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::cluster::load::Load;
use crate::state::transaction::regions::Space;
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask};
use futures_util::future::join_all;

/// The preferred node loses its preference once it has this many more regions than some other node.
const MAX_EXTRA_REGIONS: usize = 4;
/// A new region must leave `1 / HEADROOM_SHARE` of a node's memory limit free, unless it needs at most half of that headroom.
const HEADROOM_SHARE: u64 = 8;
/// Memory use is compared in steps of `1 / FULLNESS_STEPS` of the limit, so that small differences do not decide.
const FULLNESS_STEPS: u64 = 4;
/// An automatic database may take `1 / FREE_SHARE` of the free memory of its nodes, so that it is spread before they are full.
const FREE_SHARE: u64 = 4;
/// It may always take `1 / SLIGHT_SHARE` of their limit. Nodes differ by that much anyway.
const SLIGHT_SHARE: u64 = 256;

/// Chooses the home for the region with `prefix` in database `db`, whose keys take `bytes`.
///
/// The `preferred` node, which most of its clients use, comes first. The others rank by memory use, then by their number of
/// regions, then by requests. Returns `None` if a node that is needed does not answer.
pub(super) async fn choose(
    net: &Net,
    (db, prefix): (usize, &[u8]),
    bytes: u64,
    preferred: Option<NodeId>,
) -> Result<Option<u8>, String> {
    let state = &*net.worker().state;
    let members = Vec::from_iter(state.cluster.map().members.keys().copied());
    let spaces = spaces(net, db, &members).await;
    let map = state.cluster.map();
    let homes: Vec<u8> = all_regions(state, &map).iter().map(Region::home).collect();
    let regions_at = |node| homes.iter().filter(|home| map.primary(**home) == Some(node)).count();
    let fewest = map.serving_nodes().map(regions_at).min().unwrap_or(0);
    let rank = |(number, node): &(u8, NodeId)| {
        let assignment = &map.partitions[usize::from(*number)];
        let is_preferred = preferred == Some(*node) && regions_at(*node) < fewest + MAX_EXTRA_REGIONS;
        let copies = assignment.in_sync.iter().filter_map(|node| spaces.get(node));
        let fullness: u64 =
            copies.filter_map(|space| (space.used * FULLNESS_STEPS).checked_div(space.limit)).sum();
        let here = homes.iter().filter(|home| *home == number).count();
        (
            !is_preferred,
            fullness,
            regions_at(*node),
            requests_per_s(state, *node),
            assignment.is_moving(),
            here,
        )
    };
    let served = map.numbered().filter_map(|(number, assignment)| Some((number, assignment.primary()?)));
    // A region for a whole database goes where an unsharded database lies, so that no key moves if it becomes unsharded next.
    let possible = served.filter(|(number, _)| !prefix.is_empty() || *number == Region::whole(db).home());
    let copies = if state.caches.unreplicated() & bit(db) == 0 { usize::MAX } else { 1 };
    let added_bytes = |node| added_bytes(&map, copies, node, bytes);
    let node_without_room = |number: u8| {
        let mut copies = map.partitions[usize::from(number)].in_sync.iter().copied().take(copies);
        copies.find(|node| !spaces.get(node).is_some_and(|space| has_room(*space, added_bytes(*node))))
    };
    let mut ranked: Vec<(u8, NodeId)> = possible.collect();
    ranked.cold_sort_by_cached_key(rank);
    if let Some((number, _)) = ranked.iter().find(|(number, _)| node_without_room(*number).is_none()) {
        return Ok(Some(*number));
    }
    let Some(node) = ranked.first().and_then(|(number, _)| node_without_room(*number)) else {
        return Ok(None);
    };
    let Some(space) = spaces.get(&node) else { return Ok(None) };
    let name = map.name(node);
    let limit = if state.caches.quota(db) == 0 { "maxmemory" } else { "the cache's quota" };
    Err(format!(
        "no node and its replicas have room for these {bytes} bytes of keys: node {name} would get {} more, and uses {} of \
         {}. Raise {limit}, or add nodes",
        added_bytes(node),
        space.used,
        space.limit
    ))
}

/// The size beyond which database `db` is not kept at its home automatically; `None` if no node of that answers.
pub(super) async fn max_database_bytes(net: &Net, db: usize) -> Option<u64> {
    let state = &*net.worker().state;
    let (map, most) = (state.cluster.map(), state.region_max_bytes(db));
    let holders = &map.partitions.get(usize::from(Region::whole(db).home()))?.in_sync;
    if state.caches.quota(db) == 0 && !Capacity::is_any_limited(&map, holders.iter().copied()) {
        return Some(most);
    }
    let room = |Space { limit, used, .. }: &Space| match limit {
        0 => most,
        _ => (limit.saturating_sub(*used) / FREE_SHARE).max(limit / SLIGHT_SHARE).min(most),
    };
    spaces(net, db, holders).await.values().map(room).min()
}

/// The memory limit and use for database `db` at each of these `nodes` that runs and answers.
async fn spaces(net: &Net, db: usize, nodes: &[NodeId]) -> VecMap<NodeId, Space> {
    let space = |node| async move {
        let Answer::Space(space) = ask(net, node, Ask::Space(db)).await else { return None };
        Some((node, space))
    };
    let map = net.worker().state.cluster.map();
    join_all(nodes.iter().copied().filter(|node| map.is_up(*node)).map(space))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// The additional bytes that `node` would hold with a whole copy of a region of `bytes`. It already has its share of the spread
/// keys. Only the first `copies` nodes of a partition store them.
fn added_bytes(map: &Metadata, copies: usize, node: NodeId, bytes: u64) -> u64 {
    let lacking = map
        .partitions
        .iter()
        .filter(|partition| !partition.in_sync.iter().take(copies).any(|at| *at == node))
        .count();
    bytes * lacking as u64 / map.partitions.len() as u64
}

/// Whether `more` bytes fit. A node that evicts makes room for a small region as it does for any write.
fn has_room(Space { limit, used, evicts }: Space, more: u64) -> bool {
    if limit == 0 || more == 0 {
        return true;
    }
    let headroom = limit / HEADROOM_SHARE;
    let is_small = more <= headroom / 2;
    if is_small { evicts || used + more <= limit } else { used + more + headroom <= limit }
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
        assert!(has_room(space(1000, false), 400) && !has_room(space(1001, false), 400));
        assert!(has_room(space(1500, false), 100) && !has_room(space(1501, false), 100));
        assert!(has_room(space(1600, true), 100) && !has_room(space(1600, true), 101));
    }
}
