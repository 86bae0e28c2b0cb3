//! The plan for nodes that are away: their copies are not made elsewhere at once, and they get their own partitions back.

use super::{Planner, add};
use crate::capacity::Capacity;
use crate::metadata::{Assignment, Change, NodeId};

impl Planner<'_> {
    /// The number of copies of `partition` that nodes have or are being given, without those on nodes that are away.
    fn present_copies(&self, partition: u8) -> usize {
        self.writers
            .iter()
            .filter(|node| self.next.partitions[usize::from(partition)].involves(**node))
            .count()
    }

    pub(super) fn waits(&self, partition: u8) -> bool {
        self.homes.waits(&self.next, partition, &self.writers, self.awaited)
    }

    /// Whether `node` got its copy of `partition` in place of a home that is in sync again.
    pub(super) fn has_stood_in(&self, partition: u8, node: NodeId) -> bool {
        let in_sync = &self.next.partitions[usize::from(partition)].in_sync;
        let homes = self.homes.get(partition).split_at_checked(self.next.copies);
        homes.is_some_and(|(first, later)| {
            later.contains(&node) && first.iter().all(|home| in_sync.contains(home))
        })
    }

    /// Whether a home of `partition` is awaited, is being replaced or catches up, or a node that has stood in for it has to wait for a hand-over.
    pub(super) fn is_returning(&self, partition: u8) -> bool {
        let assignment = &self.next.partitions[usize::from(partition)];
        let catches_up = self.homes.get(partition).iter().any(|home| assignment.joining.contains(home));
        let is_rebuilt = self.homes.get(partition).iter().any(|home| !self.writers.contains(home))
            && assignment.in_sync.len() < self.next.copies
            && !assignment.joining.is_empty();
        let hands_back = assignment.hand_over.is_some()
            && assignment.in_sync.iter().any(|node| self.has_stood_in(partition, *node));
        self.waits(partition) || self.next.is_served(assignment) && (catches_up || is_rebuilt || hands_back)
    }

    /// Returns partitions to their homes, and gives up the rebuilds that this makes needless. Catching up is quick, so a node
    /// gets all its partitions at once.
    pub(super) fn give_back(&mut self) {
        let nodes = self.nodes();
        let wanted = self.next.copies.min(nodes.len());
        let (mut load, share) = self.weighed(&nodes, wanted, Assignment::involves);
        let is_limited = Capacity::is_any_limited(&self.next, nodes.iter().copied());
        for partition in self.numbers() {
            for node in self.homes.get(partition).iter().copied().filter(|node| nodes.contains(node)) {
                let assignment = &self.next.partitions[usize::from(partition)];
                // Its share may have shrunk meanwhile, and a node with a limit would evict keys for more.
                let has_room = !is_limited || load[&node] < share + 2;
                if assignment.involves(node)
                    || !self.next.is_served(assignment)
                    || !has_room
                    || !self.may_fit(partition, node)
                {
                    continue;
                }
                let epoch = assignment.epoch;
                let rebuild = assignment
                    .joining
                    .iter()
                    .copied()
                    .rfind(|other| !self.homes.get(partition).contains(other));
                if let Some(node) = rebuild.filter(|_| self.present_copies(partition) >= wanted) {
                    self.change(Change::DropCopy { partition, epoch, node });
                }
                self.change(Change::AddCopy { partition, epoch, node });
                add(&mut load, node);
            }
        }
    }
}
