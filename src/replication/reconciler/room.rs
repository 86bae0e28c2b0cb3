//! Copies and `maxmemory`: a copy that does not fit is not made.
//!
//! Nobody knows how much memory a copy takes before it is made. So a replica tells with every acknowledgement how much
//! room it has left, and a primary gives up a new copy once there is none. It records a [`Shortage`], for which the plan
//! avoids that node. The node withdraws it when it has clearly more room than before, and the primary when the partition
//! has clearly shrunk, or after a long time.
//!
//! How much room there is depends on why the node is to hold the copy: see `holding.rs`. It gives up those that stand in
//! for another node's when clients need the memory.

use super::Reconciler;
use crate::cluster::capacity::{Capacity, Shortage};
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId, Settings};
use crate::config::id;
use crate::memory::Aside;
use crate::ordered::{ColdSort, VecMap, VecSet};
use crate::state::State;
use crate::state::keyspace::evict::copies::{self, copies_to_shed};
use crate::state::keyspace::partition::Partition;
use crate::state::replication::ReplicationStream;
use crate::store::db::Db;

/// How often shortages are reviewed, in ns.
const REVIEW_INTERVAL_NS: u64 = 1_000_000_000;
/// After this time, a copy is tried again in any case, in ns: the sizes of partitions are rough estimates.
const RETRY_NS: u64 = 600_000_000_000;
/// Room for a further attempt is one part in this many of `maxmemory`, at least.
const LEAST_ROOM_DIVISOR: u64 = 32;
/// How long the memory of copies that were given up may take to be freed, in ns.
const SHED_INTERVAL_NS: u64 = 200_000_000;
/// Parts in flight take at most one part in this many of the replica's room, and of this node's `maxmemory`. Keys take
/// more memory than their records, and other nodes may be sending too.
const ROOM_IN_FLIGHT_DIVISOR: u64 = 16;
const MAXMEMORY_IN_FLIGHT_DIVISOR: usize = 64;

/// What a node keeps track of about memory.
#[derive(Default)]
pub(super) struct Room {
    /// The new copies that the present look has found not to fit: their partitions, their nodes, and the room that is
    /// too little.
    refused: Vec<(u8, NodeId, u64)>,
    reviewed_ns: u64,
    /// Since when the partitions that are served here have had a shortage.
    short_since_ns: VecMap<u8, u64>,
    /// The partitions whose shortages have been withdrawn since their last copy is about to go.
    retried_as_last: VecSet<u8>,
    /// The records that wait for a replica, here or as hints for other primaries.
    backlog: Aside,
    shed_ns: u64,
}

/// Whether all copies of a partition are on nodes that stop or are being drained.
pub(super) fn is_last_copy(map: &Metadata, assignment: &Assignment) -> bool {
    !assignment.in_sync.iter().any(|node| map.takes_partitions(*node))
}

/// How many bytes may be on their way to a node that has so much `room`.
pub(super) fn affordable_bytes(state: &State, room: u64) -> usize {
    let own = Some(state.config.size(id::MAXMEMORY) / MAXMEMORY_IN_FLIGHT_DIVISOR).filter(|own| *own != 0);
    usize::try_from(room / ROOM_IN_FLIGHT_DIVISOR).unwrap_or(usize::MAX).min(own.unwrap_or(usize::MAX))
}

impl Partition {
    /// If the new copy at `node` does not fit by what that node has last told, a number of free bytes that is too small.
    /// It may be about to become the last copy.
    pub(super) fn lacks_room(&mut self, node: NodeId, is_last: bool) -> Option<u64> {
        let replica = self.replication.as_mut()?.replica(node).filter(|replica| !replica.in_sync)?;
        let room = Some(replica.stream.room(is_last)).filter(|room| *room != u64::MAX)?;
        if replica.lane().has(replica.first) {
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
    pub(super) fn is_short(
        &mut self,
        partition: &mut Partition,
        number: u8,
        node: NodeId,
        is_last: bool,
    ) -> bool {
        let Some(too_little) = partition.lacks_room(node, is_last) else { return false };
        let replica = partition.replication.as_mut().and_then(|own| own.replica(node));
        if replica.is_some_and(|replica| replica.lane().has(replica.first)) {
            self.room.refused.push((number, node, too_little));
        }
        true
    }

    /// The change that gives up the copies that do not fit, and brings up to date what the map says about memory and losses.
    pub(super) fn mind_memory(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        let mut drops = Vec::new();
        let is_due = now_ns.saturating_sub(self.room.reviewed_ns) >= REVIEW_INTERVAL_NS;
        let mut settings = self.tell_capacity(state, map);
        settings.extend(state.cluster.untold_loss(map));
        settings.extend(self.holding.write_offs(state, map, now_ns));
        let (shed, last) = (self.shed(state, map, now_ns), self.new_last_copies(map));
        if is_due || !self.room.refused.is_empty() || !shed.is_empty() || !last.is_empty() {
            let before = Shortage::all(map);
            let mut shortages = before.clone();
            if is_due {
                self.room.reviewed_ns = now_ns;
                self.withdraw_as_primary(state, map, &mut shortages, now_ns);
                self.withdraw_as_replica(state, &mut shortages);
            }
            // These may now use the headroom.
            shortages
                .iter_mut()
                .filter(|(number, _)| last.contains(number))
                .for_each(|(_, it)| it.nodes.clear());
            for (partition, node, too_little) in self.all_refused(map).into_iter().chain(shed) {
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

    /// Keeps what a silent replica has not acknowledged from counting against `maxmemory`: evicting keys frees none of it.
    pub(super) fn set_backlog_aside(&self, state: &State) {
        let unacked = |lane: &ReplicationStream| lane.unacked_bytes() as u64;
        let own: u64 = self.streams.values().map(|progress| progress.stream.in_all_lanes(unacked)).sum();
        self.room.backlog.set(own as usize + state.hints.sizes().values().sum::<usize>());
    }

    /// The extra copies that this node gives up because clients need their memory, in the form of refused ones.
    fn shed(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Vec<(u8, NodeId, u64)> {
        if now_ns.saturating_sub(self.room.shed_ns) < SHED_INTERVAL_NS {
            return Vec::new();
        }
        let needed = |(claim, most)| copies_to_shed(state, self.holding.held, claim).min(most);
        let count = self.holding.giving_way().map(needed).max().unwrap_or(0);
        if count == 0 {
            return Vec::new();
        }
        // A primary that has just died is still up by the map, and one that restores may need this copy.
        let doubted = state.cluster.doubted();
        let sized = |number: &u8| {
            map.primary(*number).filter(|primary| !doubted.contains(primary))?;
            let partition = state.keyspace.try_enter(*number)?;
            partition.replication.as_ref().filter(|own| own.restored.is_none())?;
            Some((*number, self.me, partition.about_bytes()))
        };
        let mut shed: Vec<_> = self.holding.spare.iter().filter_map(sized).collect();
        // Those that it holds for another node go first, and of these the ones that are missed least and free most.
        shed.cold_sort_by_key(|(number, _, bytes)| {
            let copies = map.partitions[usize::from(*number)].in_sync.len();
            (self.holding.is_usual(*number), std::cmp::Reverse((copies, *bytes)))
        });
        shed.truncate(count);
        if !shed.is_empty() {
            tracing::warn!("this node gives up {} copies, as clients need the memory", shed.len());
        }
        self.room.shed_ns = now_ns;
        shed
    }

    /// The partitions led here whose last copy is about to go, and of which that was not known before.
    fn new_last_copies(&mut self, map: &Metadata) -> VecSet<u8> {
        let before = std::mem::take(&mut self.room.retried_as_last);
        if map.is_draining(self.me) {
            let last = map.numbered().filter(|(_, a)| a.primary() == Some(self.me) && is_last_copy(map, a));
            self.room.retried_as_last = last.map(|(number, _)| number).collect();
        }
        self.room.retried_as_last.difference(&before).copied().collect()
    }

    /// Forgets which copies the last look has found not to fit.
    pub(super) fn forget_refused(&mut self) {
        self.room.refused.clear();
    }

    /// The copies that do not fit, and those that wait for their turn to go to a node that is full.
    fn all_refused(&self, map: &Metadata) -> Vec<(u8, NodeId, u64)> {
        let mut all = self.room.refused.clone();
        for (_, node, _) in &self.room.refused {
            let Some(progress) = self.streams.get(node) else { continue };
            for (number, assignment) in map.numbered() {
                if assignment.primary() == Some(self.me)
                    && assignment.joining.contains(node)
                    && progress.stream.room(is_last_copy(map, assignment)) == 0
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
        let bytes = if limit == 0 { crate::memory::system_limit() } else { limit };
        let capacity = Capacity { bytes: bytes as u64, is_limit: limit != 0 };
        Capacity::of_former_members(map).chain([capacity.setting(self.me)]).collect()
    }

    fn withdraw_as_primary(
        &mut self,
        state: &State,
        map: &Metadata,
        shortages: &mut VecMap<u8, Shortage>,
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

    fn withdraw_as_replica(&self, state: &State, shortages: &mut VecMap<u8, Shortage>) {
        let least = state.config.size(id::MAXMEMORY) as u64 / LEAST_ROOM_DIVISOR;
        let (mut count, mut taken) = (self.holding.involved, least);
        for shortage in shortages.values_mut() {
            let Some(too_little) = shortage.nodes.get(&self.me).copied() else { continue };
            let room = copies::room(state, self.holding.claim(count + 1));
            if too_little.saturating_add(too_little / 4) < room.saturating_sub(taken) {
                shortage.nodes.remove(&self.me);
                (count, taken) = (count + 1, taken.saturating_add(shortage.size));
            }
        }
    }
}
