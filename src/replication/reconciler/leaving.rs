//! Leaving the cluster: a node that is stopped first hands over the partitions it serves.
//!
//! It hands them only to nodes that stay. A node that is stopping, too, might leave at the same moment with the other copy.

use super::Reconciler;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId};
use crate::cluster::{disks, probation};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::caches::members;
use crate::state::keyspace::partition::Partition;

/// What a node that stops has yet to do.
#[derive(Default)]
pub(crate) struct Duties {
    /// The number of partitions that keep the node from leaving: those that it serves, is about to be handed, or
    /// replicates for a primary that is leaving too. Copies that were loaded from disk and are not confirmed yet do not
    /// count, because they are still on that disk.
    pub(crate) partitions: usize,
    /// The other partitions that the node replicates, by primary. If a primary has just died, these copies may be the
    /// last.
    pub(crate) copies: VecMap<NodeId, Vec<u8>>,
    /// See [`Reconciler::copied_bytes`].
    pub(crate) copied_bytes: u64,
}

/// What is in this node's memory alone.
#[derive(Default)]
pub(crate) struct LastCopies {
    /// The partitions that have keys and no other copy.
    pub(crate) partitions: Vec<u8>,
    /// The number of keys in `partitions`, without those of unreplicated caches.
    pub(crate) keys: usize,
    /// Whether any of these partitions was too busy to have its keys counted.
    pub(crate) has_uncounted: bool,
    /// The keys of caches with `replicated=no`, which no disk brings back either.
    pub(crate) unreplicated_keys: usize,
}

impl Reconciler {
    /// The change that hands over every partition this node serves, and keeps others from handing any to this node. The
    /// plan first copies the partitions that no other node has. `None` if there is nothing to hand over, or no node to
    /// take it. From now on, catch-ups run at the urgent pace.
    pub fn hand_over_all(&mut self, map: &Metadata) -> Option<Change> {
        self.is_leaving = true;
        let me = Some(self.me);
        let concerns_me = |assignment: &Assignment| assignment.primary() == me || assignment.hand_over == me;
        if !map.partitions.iter().any(concerns_me) || !has_successors(map, self.me) {
            return None;
        }
        let failing = disks::failing(map);
        let on_probation = probation::current(map);
        let stays = |node: &NodeId| *node != self.me && map.takes_partitions(*node);
        let mut changes = vec![Change::Drain { node: self.me, drain: true }];
        for (partition, assignment) in map.numbered().filter(|(_, assignment)| concerns_me(assignment)) {
            let to = if assignment.primary() == me {
                let candidates =
                    assignment.hand_over.iter().chain(assignment.replicas()).copied().filter(stays);
                candidates.min_by_key(|node| (failing.contains(node), on_probation.contains_key(node)))
            } else {
                None
            };
            // Without a successor, the change cancels the hand-over that is under way.
            if to.is_some() || assignment.hand_over.is_some() {
                changes.push(Change::HandOver { partition, epoch: assignment.epoch, to });
            }
        }
        Some(Change::Several(changes))
    }

    /// Whether this node is the primary of any partition. Other nodes may take over once this node announces
    /// that it leaves, even with copies that it does not know to be in sync.
    pub fn leads_any(&self, map: &Metadata) -> bool {
        map.partitions.iter().any(|assignment| assignment.primary() == Some(self.me))
    }

    /// What this node has to do before it leaves, by `map`.
    pub(crate) fn duties(&self, state: &State, map: &Metadata) -> Duties {
        let mut duties = Duties { copied_bytes: self.copied_bytes, ..Duties::default() };
        for (number, assignment) in
            map.numbered().filter(|(_, assignment)| assignment.in_sync.contains(&self.me))
        {
            if state.keyspace.enter_unless_scripted(number).is_some_and(|partition| is_from_disk(&partition))
            {
                continue;
            }
            let stays = |node: &NodeId| *node != self.me && !map.is_draining(*node);
            let is_handed_here = assignment.hand_over == Some(self.me);
            match assignment.primary() {
                Some(primary) if stays(&primary) && !is_handed_here => {
                    duties.copies.entry(primary).or_default().push(number);
                }
                _ => duties.partitions += 1,
            }
        }
        duties
    }

    /// What would be in no node's memory if this node ended now. Copies on the nodes that are `gone` do not count.
    pub(crate) fn last_copies(&self, state: &State, map: &Metadata, gone: &[NodeId]) -> LastCopies {
        let mut last = LastCopies::default();
        let has_other_copy = |assignment: &Assignment| {
            assignment.in_sync.iter().any(|node| *node != self.me && !gone.contains(node))
        };
        for (number, assignment) in
            map.numbered().filter(|(_, assignment)| assignment.in_sync.contains(&self.me))
        {
            let entered = state.keyspace.enter_unless_scripted(number);
            if entered.is_none() && !has_other_copy(assignment) {
                last.partitions.push(number);
                last.has_uncounted = true;
            }
            let Some(partition) = entered.filter(|partition| !is_from_disk(partition)) else { continue };
            let unreplicated = members(self.unreplicated).filter_map(|db| partition.dbs.get(db));
            let unreplicated: usize = unreplicated.map(|db| db.len()).sum();
            let keys = partition.dbs.iter().map(|db| db.len()).sum::<usize>() - unreplicated;
            if assignment.primary() == Some(self.me) {
                last.unreplicated_keys += unreplicated;
            }
            if keys > 0 && !has_other_copy(assignment) {
                last.partitions.push(number);
                last.keys += keys;
            }
        }
        last
    }
}

/// Whether any node but `me` may be given partitions.
pub(crate) fn has_successors(map: &Metadata, me: NodeId) -> bool {
    map.members.keys().any(|node| *node != me && map.takes_partitions(*node))
}

fn is_from_disk(partition: &Partition) -> bool {
    partition.replication.as_ref().is_some_and(|replication| replication.restored.is_some())
}
