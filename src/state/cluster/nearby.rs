//! The replicas in a gateway's zone, for the partitions whose primaries are in another (`routing/nearby.rs`).

use crate::cluster::metadata::{Metadata, NodeId, PARTITIONS};
use crate::cluster::probation;
use std::sync::atomic::{AtomicU64, Ordering};

/// A node or 0 for each partition. It may be behind the map, as a wrong node only refuses.
pub(crate) struct Nearby(Box<[AtomicU64]>);

impl Default for Nearby {
    fn default() -> Nearby {
        Nearby((0..PARTITIONS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Nearby {
    pub(crate) fn replica(&self, partition: u8) -> Option<NodeId> {
        Some(self.0[usize::from(partition)].load(Ordering::Relaxed)).filter(|node| *node != 0)
    }

    /// Chooses the replicas of `map` for a gateway in `zone`.
    pub(crate) fn follow(&self, map: &Metadata, zone: &str) {
        let is_near = |node: &NodeId| map.members.get(node).is_some_and(|member| member.zone == zone);
        let reads =
            |node: &NodeId| map.is_up(*node) && !map.is_draining(*node) && !probation::is_on(map, *node);
        let readers = Vec::from_iter(map.members.keys().copied().filter(|node| is_near(node) && reads(node)));
        for (slot, assignment) in self.0.iter().zip(&map.partitions) {
            let is_far =
                assignment.hand_over.is_none() && assignment.primary().is_some_and(|node| !is_near(&node));
            let replica = assignment.replicas().iter().find(|node| is_far && readers.contains(node));
            slot.store(replica.copied().unwrap_or(0), Ordering::Relaxed);
        }
    }
}
