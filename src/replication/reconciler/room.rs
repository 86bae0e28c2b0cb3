//! Copies and `maxmemory`: a copy that does not fit is not made.
//!
//! Nobody knows how much memory a copy takes before it is made. So a replica tells with every acknowledgement how much
//! room it has left, and a primary gives up a new copy once there is none. It records a [`Shortage`], for which the plan
//! avoids that node. The node withdraws it when it has clearly more room than before, and the primary when the partition
//! has clearly shrunk, or after a long time.

use super::Reconciler;
use crate::cluster::capacity::{Capacity, Shortage};
use crate::cluster::metadata::{Change, Metadata, NodeId, Settings};
use crate::config::id;
use crate::state::State;
use crate::state::keyspace::evict;
use crate::state::keyspace::partition::Partition;
use crate::store::db::Db;
use std::collections::BTreeMap;

/// How often shortages are reviewed, in ns.
const REVIEW_INTERVAL_NS: u64 = 1_000_000_000;
/// After this time, a copy is tried again in any case, in ns: the sizes of partitions are rough estimates.
const RETRY_NS: u64 = 600_000_000_000;
/// Room for a further attempt is one part in this many of `maxmemory`, at least.
const LEAST_ROOM_DIVISOR: u64 = 32;

/// What a node keeps track of about memory.
#[derive(Default)]
pub(super) struct Room {
    /// The new copies that the present look has found not to fit: their partitions, their nodes, and the room that is
    /// too little.
    refused: Vec<(u8, NodeId, u64)>,
    reviewed_ns: u64,
    /// Since when the partitions that are served here have had a shortage.
    short_since_ns: BTreeMap<u8, u64>,
}

impl Partition {
    /// If the new copy at `node` does not fit by what that node has last told, a number of free bytes that is too small.
    pub(super) fn lacks_room(&mut self, node: NodeId) -> Option<u64> {
        let replica = self.replication.as_mut()?.replica(node).filter(|replica| !replica.in_sync)?;
        let room = Some(replica.stream.room()).filter(|room| *room != u64::MAX)?;
        if replica.stream.has(replica.first) {
            replica.most_room = replica.most_room.max(room);
        }
        let next = replica.full_sync.as_ref().map_or(0, |sync| sync.next_large_bytes(&self.dbs)) as u64;
        (room <= next).then_some(replica.most_room.max(next))
    }

    pub(crate) fn about_bytes(&self) -> u64 {
        self.dbs.iter().map(Db::about_memory_bytes).sum::<usize>() as u64
    }
}

impl Reconciler {
    /// Whether the new copy of `partition` at `node` must not go on. It is given up, once the node has answered about it.
    pub(super) fn is_short(&mut self, partition: &mut Partition, number: u8, node: NodeId) -> bool {
        let Some(too_little) = partition.lacks_room(node) else { return false };
        let replica = partition.replication.as_mut().and_then(|own| own.replica(node));
        if replica.is_some_and(|replica| replica.stream.has(replica.first)) {
            self.room.refused.push((number, node, too_little));
        }
        true
    }

    /// The change that gives up the copies that do not fit, and brings up to date what the map says about memory.
    pub(super) fn mind_memory(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        let mut drops = Vec::new();
        let is_due = now_ns.saturating_sub(self.room.reviewed_ns) >= REVIEW_INTERVAL_NS;
        let mut settings = self.tell_capacity(state, map);
        if is_due || !self.room.refused.is_empty() {
            let before = Shortage::all(map);
            let mut shortages = before.clone();
            if is_due {
                self.room.reviewed_ns = now_ns;
                self.withdraw_as_primary(state, map, &mut shortages, now_ns);
                self.withdraw_as_replica(state, &mut shortages);
            }
            for (partition, node, too_little) in self.all_refused(map) {
                let Some(guard) = state.keyspace.enter_unless_scripted(partition) else { continue };
                let shortage = shortages.entry(partition).or_default();
                shortage.size = guard.about_bytes();
                shortage.nodes.insert(node, too_little);
                let epoch = map.partitions[usize::from(partition)].epoch;
                drops.push(Change::DropCopy { partition, epoch, node });
            }
            let changed = shortages.iter().filter(|(partition, now)| before.get(partition) != Some(now));
            settings.extend(changed.map(|(partition, shortage)| shortage.setting(*partition)));
        }
        let set = (!settings.is_empty()).then_some(Change::Set(settings));
        let changes: Vec<Change> = set.into_iter().chain(drops).collect();
        (!changes.is_empty()).then_some(Change::Several(changes))
    }

    /// Forgets which copies the last look has found not to fit.
    pub(super) fn forget_refused(&mut self) {
        self.room.refused.clear();
    }

    /// The copies that do not fit, and those that wait for their turn to go to a node that is full.
    fn all_refused(&self, map: &Metadata) -> Vec<(u8, NodeId, u64)> {
        let mut all = self.room.refused.clone();
        let is_full = |node| self.streams.get(node).is_some_and(|progress| progress.stream.room() == 0);
        for (_, node, _) in self.room.refused.iter().filter(|(_, node, _)| is_full(node)) {
            for (number, assignment) in map.numbered() {
                if assignment.primary() == Some(self.me)
                    && assignment.joining.contains(node)
                    && !self.reported.contains(&(number, assignment.period(), *node))
                    && !all.iter().any(|(other, at, _)| (*other, at) == (number, node))
                {
                    all.push((number, *node, 0));
                }
            }
        }
        all
    }

    /// The settings that tell how much memory this node has, if they matter and the map lacks them.
    fn tell_capacity(&self, state: &State, map: &Metadata) -> Settings {
        let (limit, told) = (state.config.size(id::MAXMEMORY), Capacity::of(map, self.me));
        let is_wanted = match told {
            Some(told) if told.is_limit => told.bytes != limit as u64,
            Some(_) => limit != 0,
            None => limit != 0 || Capacity::is_any_limited(map, map.members.keys().copied()),
        };
        if !is_wanted {
            return Vec::new();
        }
        let bytes = if limit == 0 { crate::process::machine_memory() } else { limit };
        let capacity = Capacity { bytes: bytes as u64, is_limit: limit != 0 };
        Capacity::of_former_members(map).chain([capacity.setting(self.me)]).collect()
    }

    fn withdraw_as_primary(
        &mut self,
        state: &State,
        map: &Metadata,
        shortages: &mut BTreeMap<u8, Shortage>,
        now_ns: u64,
    ) {
        let since_ns = std::mem::take(&mut self.room.short_since_ns);
        for (number, shortage) in
            shortages.iter_mut().filter(|(number, _)| map.primary(**number) == Some(self.me))
        {
            let since_ns = since_ns.get(number).copied().unwrap_or(now_ns);
            let size = state.keyspace.try_enter(*number).map(|partition| partition.about_bytes());
            if now_ns - since_ns > RETRY_NS || size.is_some_and(|size| size < shortage.size / 4 * 3) {
                shortage.nodes.clear();
            } else {
                self.room.short_since_ns.insert(*number, since_ns);
            }
        }
    }

    fn withdraw_as_replica(&self, state: &State, shortages: &mut BTreeMap<u8, Shortage>) {
        let least = state.config.size(id::MAXMEMORY) as u64 / LEAST_ROOM_DIVISOR;
        let mut room = evict::room_for_copies(state).map_or(u64::MAX, |room| room.saturating_sub(least));
        for shortage in shortages.values_mut() {
            let Some(too_little) = shortage.nodes.get(&self.me).copied() else { continue };
            if too_little.saturating_add(too_little / 4) < room {
                shortage.nodes.remove(&self.me);
                room = room.saturating_sub(shortage.size);
            }
        }
    }
}
