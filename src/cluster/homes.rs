//! The *homes* of each partition: the nodes that have a copy in sync, or have had one and are to get it back.
//!
//! The map forgets a copy as soon as it falls behind. This record lets the plan wait for its node and return the partition there,
//! and tells that node to keep what it has. The leader stores it under [`Key::Homes`], in one change with each step of the plan.
//! It is only advice: a record that is missing or outdated costs copying, and never data.

use super::key::Key;
use super::metadata::{Change, Metadata, NodeId};
use super::{absence, disks};
use shoal_base::ordered::VecSet;

/// The homes of all partitions, each with the oldest first. So the nodes that stand in for others come last.
#[derive(Default, PartialEq, Eq)]
pub struct Homes(Vec<Vec<NodeId>>);

/// The nodes, and the homes as indexes into them.
type Stored = (Vec<NodeId>, Vec<Vec<usize>>);

/// Whether the plan waits for a member that has been away for `away_ns`. `delay_ns` is `cluster-rebuild-delay`.
pub fn is_awaited(map: &Metadata, node: NodeId, away_ns: u64, delay_ns: u64, is_loading: bool) -> bool {
    away_ns < delay_ns && !absence::is_drained(map, node) || delay_ns > 0 && is_loading
}

impl Homes {
    pub fn of(map: &Metadata) -> Homes {
        let (nodes, homes): Stored = map.decoded(Key::Homes).unwrap_or_default();
        Homes(
            homes
                .iter()
                .map(|indexes| indexes.iter().filter_map(|at| nodes.get(*at)).copied().collect())
                .collect(),
        )
    }

    pub fn get(&self, partition: u8) -> &[NodeId] {
        self.0.get(usize::from(partition)).map_or(&[], Vec::as_slice)
    }

    /// Whether `partition` lacks copies at the `writers`, but only those of homes that are `awaited`.
    pub fn waits(&self, map: &Metadata, partition: u8, writers: &[NodeId], awaited: &VecSet<NodeId>) -> bool {
        let assignment = &map.partitions[usize::from(partition)];
        // A drained node may give up its copy only once the others have all.
        if assignment.in_sync.iter().any(|node| map.is_draining(*node) && !awaited.contains(node)) {
            return false;
        }
        let present = writers.iter().filter(|node| assignment.involves(**node)).count();
        let expected = self.get(partition).iter().filter(|node| awaited.contains(node)).count();
        // A node that stops must not take the last copy with it.
        (1..map.copies).contains(&present) && present + expected >= map.copies
    }

    /// The change that brings the record up to date with a step of the plan from `map` to `planned`; `None` if it is so already.
    pub(super) fn update(&self, map: &Metadata, planned: &Metadata) -> Option<Change> {
        let nodes = absence::holders(planned);
        let present = Vec::from_iter(disks::writers(planned));
        let mut next = Homes(Vec::new());
        for ((partition, assignment), before) in planned.numbered().zip(&map.partitions) {
            // One step may drop a copy, and begin it again for balance.
            let is_dropped =
                |node: &NodeId| before.in_sync.contains(node) && !assignment.in_sync.contains(node);
            // If the plan could have given a node its copy back, it has had a reason not to.
            let is_passed_over = |node: &NodeId| {
                present.contains(node)
                    && planned.is_served(assignment)
                    && (is_dropped(node) || !assignment.involves(*node))
            };
            let stays = |node: &NodeId| nodes.contains(node) && !is_passed_over(node);
            let homes = next.0.push_mut(self.get(partition).iter().copied().filter(stays).collect());
            for node in assignment.in_sync.iter().filter(|node| stays(node)) {
                // A copy that moves for balance gets its new home only when it has left the old one.
                let in_sync = homes.iter().filter(|home| assignment.in_sync.contains(home)).count();
                if in_sync < planned.copies && !homes.contains(node) {
                    homes.push(*node);
                }
            }
        }
        if next == *self {
            return None;
        }
        let indexes = |homes: &Vec<NodeId>| {
            homes.iter().filter_map(|home| nodes.iter().position(|node| node == home)).collect()
        };
        let stored: Stored = (nodes.clone(), next.0.iter().map(indexes).collect());
        Some(Change::Set(vec![Key::Homes.entry(postcard::to_vec(&stored).ok())]))
    }
}
