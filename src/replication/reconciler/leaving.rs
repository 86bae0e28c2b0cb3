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
    /// How many partitions it serves or is about to be handed, or of which it has a copy for a primary that is leaving, too,
    /// and may rely on this node at the same moment. Those that wait for a disk are safe on its own.
    pub(crate) partitions: usize,
    /// The partitions of which it is a replica, by their primaries. If one of these has just died, this copy is the last.
    pub(crate) copies: VecMap<NodeId, Vec<u8>>,
    /// See [`Reconciler::copied_bytes`].
    pub(crate) copied_bytes: u64,
}

/// What is in this node's memory alone.
#[derive(Default)]
pub(crate) struct LastCopies {
    /// The partitions with keys and without another copy, and the number of these keys.
    pub(crate) partitions: Vec<u8>,
    pub(crate) keys: usize,
    /// Whether any of these partitions was too busy to have its keys counted.
    pub(crate) has_uncounted: bool,
    /// The keys of caches with `replicated=no`, which no disk brings back either.
    pub(crate) unreplicated_keys: usize,
}

impl Reconciler {
    /// The change that hands over every partition this node serves, and keeps others from handing any to this node.
    /// The plan first copies those that no other node has. `None` if there is nothing to hand over, or nobody to take
    /// it. From now on, copies are made in haste.
    pub fn hand_over_all(&mut self, map: &Metadata) -> Option<Change> {
        self.is_leaving = true;
        let (me, failing, on_probation) = (Some(self.me), disks::failing(map), probation::current(map));
        let mut own = map.numbered().filter(|(_, a)| a.primary() == me || a.hand_over == me).peekable();
        own.peek().filter(|_| has_heirs(map, self.me))?;
        let handed = own.filter_map(|(partition, a)| {
            let stays = |node: &NodeId| *node != self.me && map.takes_partitions(*node);
            let heirs = a.hand_over.iter().chain(a.replicas()).copied().filter(stays);
            let heir = heirs.min_by_key(|node| (failing.contains(node), on_probation.contains_key(node)));
            let to = heir.filter(|_| a.primary() == me);
            to.or(a.hand_over).map(|_| Change::HandOver { partition, epoch: a.epoch, to })
        });
        let drain = Change::Drain { node: self.me, drain: true };
        Some(Change::Several(std::iter::once(drain).chain(handed).collect()))
    }

    /// Whether this node is the primary of any partition. Other nodes may take over once this node announces
    /// that it leaves, even with copies that it does not know to be in sync.
    pub fn leads_any(&self, map: &Metadata) -> bool {
        map.partitions.iter().any(|a| a.primary() == Some(self.me))
    }

    /// What this node has to do before it leaves, by `map`.
    pub(crate) fn duties(&self, state: &State, map: &Metadata) -> Duties {
        let mut duties = Duties { copied_bytes: self.copied_bytes, ..Duties::default() };
        for (number, assignment) in map.numbered().filter(|(_, a)| a.in_sync.contains(&self.me)) {
            if state.keyspace.enter_unless_scripted(number).is_some_and(|own| is_from_disk(&own)) {
                continue;
            }
            let stays = |node: &NodeId| *node != self.me && !map.is_draining(*node);
            match assignment.primary().filter(|node| stays(node) && assignment.hand_over != Some(self.me)) {
                Some(primary) => duties.copies.entry(primary).or_default().push(number),
                None => duties.partitions += 1,
            }
        }
        duties
    }

    /// What would be in no node's memory if this one ended now, with the nodes that are `gone`.
    pub(crate) fn last_copies(&self, state: &State, map: &Metadata, gone: &[NodeId]) -> LastCopies {
        let mut last = LastCopies::default();
        let is_kept = |a: &Assignment| a.in_sync.iter().any(|node| *node != self.me && !gone.contains(node));
        for (number, assignment) in map.numbered().filter(|(_, a)| a.in_sync.contains(&self.me)) {
            let entered = state.keyspace.enter_unless_scripted(number);
            if entered.is_none() && !is_kept(assignment) {
                last.partitions.push(number);
                last.has_uncounted = true;
            }
            let Some(partition) = entered.filter(|own| !is_from_disk(own)) else { continue };
            let unreplicated = members(self.unreplicated).filter_map(|db| partition.dbs.get(db));
            let unreplicated: usize = unreplicated.map(|db| db.len()).sum();
            let keys = partition.dbs.iter().map(|db| db.len()).sum::<usize>() - unreplicated;
            if assignment.primary() == Some(self.me) {
                last.unreplicated_keys += unreplicated;
            }
            if keys > 0 && !is_kept(assignment) {
                last.partitions.push(number);
                last.keys += keys;
            }
        }
        last
    }
}

/// Whether any node but `me` may be given partitions.
pub(crate) fn has_heirs(map: &Metadata, me: NodeId) -> bool {
    map.members.keys().any(|node| *node != me && map.takes_partitions(*node))
}

fn is_from_disk(partition: &Partition) -> bool {
    partition.replication.as_ref().is_some_and(|own| own.restored.is_some())
}
