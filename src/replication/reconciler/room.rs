//! Copies and `maxmemory`: a copy that does not fit is not made.
//!
//! Nobody knows how much memory a copy takes before it is made. So a replica reports its free memory (its *room*) with
//! every acknowledgement, and a primary gives up a new copy once there is none. The primary records a [`Shortage`] in
//! the map, and the plan then avoids that node for the partition. The node withdraws the shortage when it has clearly
//! more room than before. The primary withdraws it when the partition has clearly shrunk, or after a long time.
//!
//! How much room there is depends on why the node is to hold the copy: see `holding.rs`. When clients need the memory,
//! a node *sheds* the copies that it holds in place of another node.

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
/// A node asks for a copy again only if that would leave `maxmemory` divided by this number free.
const LEAST_ROOM_DIVISOR: u64 = 32;
/// How long the memory of copies that were given up may take to be freed, in ns.
const SHED_INTERVAL_NS: u64 = 200_000_000;
/// Parts in flight take at most the replica's room divided by this number. Keys take more memory than their records,
/// and other nodes may be sending too.
const ROOM_IN_FLIGHT_DIVISOR: u64 = 16;
/// Parts in flight take at most this node's `maxmemory` divided by this number.
const MAXMEMORY_IN_FLIGHT_DIVISOR: usize = 64;

/// What a node keeps track of about memory.
#[derive(Default)]
pub(super) struct Room {
    /// The new copies that do not fit, as found by the current [`Reconciler::look`]: the partition, the node, and a
    /// number of free bytes that was not enough.
    oversized: Vec<(u8, NodeId, u64)>,
    /// When shortages were last reviewed.
    reviewed_ns: u64,
    /// Since when the partitions that are served here have had a shortage.
    short_since_ns: VecMap<u8, u64>,
    /// The partitions whose shortages have been withdrawn because their last copy is about to go.
    retried_as_last: VecSet<u8>,
    /// The memory of unacknowledged records and of hints, which does not count against `maxmemory`.
    backlog: Aside,
    /// When this node last tried to shed copies.
    shed_ns: u64,
}

/// Whether all copies of a partition are on nodes that stop or are being drained.
pub(super) fn is_last_copy(map: &Metadata, assignment: &Assignment) -> bool {
    !assignment.in_sync.iter().any(|node| map.takes_partitions(*node))
}

/// How many bytes may be in flight to a node that has `room` bytes free.
pub(super) fn affordable_bytes(state: &State, room: u64) -> usize {
    let replica_limit = usize::try_from(room / ROOM_IN_FLIGHT_DIVISOR).unwrap_or(usize::MAX);
    match state.config.size(id::MAXMEMORY) / MAXMEMORY_IN_FLIGHT_DIVISOR {
        0 => replica_limit,
        local_limit => replica_limit.min(local_limit),
    }
}

impl Partition {
    /// Checks the new copy at `node` against that node's last reported room. If it does not fit, returns a number of
    /// free bytes that is known not to be enough. `is_last` says that it is about to be the partition's only copy.
    pub(super) fn lacks_room(&mut self, node: NodeId, is_last: bool) -> Option<u64> {
        let replica = self.replication.as_mut()?.replica(node).filter(|replica| !replica.in_sync)?;
        let room = replica.stream.room(is_last);
        // Only the acknowledgement of the first record tells the present room.
        if room == u64::MAX || replica.catch_up.as_ref().is_some_and(|catch_up| !catch_up.has_begun()) {
            return None;
        }
        if replica.lane().has(replica.first) {
            replica.most_room = replica.most_room.max(room);
        }
        let next = replica.catch_up.as_ref().map_or(0, |sync| sync.next_large_bytes(&self.dbs)) as u64;
        (room <= next).then_some(replica.most_room.max(next))
    }

    /// An estimate of the memory that the partition's keys take.
    pub(crate) fn about_bytes(&self) -> u64 {
        self.dbs.iter().map(Db::about_memory_bytes).sum::<usize>() as u64
    }
}

impl Reconciler {
    /// Returns true if `node` lacks room for its new copy of `partition`, so that the sync must pause. The copy is
    /// marked to be given up only if the node has acknowledged the start of the sync, as its room may be outdated
    /// before.
    pub(super) fn check_shortage(
        &mut self,
        partition: &mut Partition,
        number: u8,
        node: NodeId,
        is_last: bool,
    ) -> bool {
        let Some(insufficient_bytes) = partition.lacks_room(node, is_last) else { return false };
        let replica = partition.replication.as_mut().and_then(|replication| replication.replica(node));
        if replica.is_some_and(|replica| replica.lane().has(replica.first)) {
            self.room.oversized.push((number, node, insufficient_bytes));
        }
        true
    }

    /// The change that gives up the copies that do not fit, and brings up to date what the map says about memory and losses.
    pub(super) fn review_memory(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        let mut drops = Vec::new();
        let is_due = now_ns.saturating_sub(self.room.reviewed_ns) >= REVIEW_INTERVAL_NS;
        let mut settings = self.report_capacity(state, map);
        settings.extend(state.cluster.untold_loss(map));
        settings.extend(self.holding.write_offs(state, map, now_ns));
        let shed = self.shed(state, map, now_ns);
        let last_copies = self.new_last_copies(map);
        if is_due || !self.room.oversized.is_empty() || !shed.is_empty() || !last_copies.is_empty() {
            let before = Shortage::all(map);
            let mut shortages = before.clone();
            if is_due {
                self.room.reviewed_ns = now_ns;
                self.withdraw_as_primary(state, map, &mut shortages, now_ns);
                self.withdraw_as_replica(state, &mut shortages);
            }
            // A last copy may use the headroom that other copies must leave, so it gets another try.
            for (number, shortage) in &mut shortages {
                if last_copies.contains(number) {
                    shortage.nodes.clear();
                }
            }
            for (partition, node, insufficient_bytes) in self.all_oversized(map).into_iter().chain(shed) {
                let Some(guard) = state.keyspace.enter_unless_scripted(partition) else { continue };
                let shortage = shortages.entry(partition).or_default();
                shortage.size = guard.about_bytes();
                shortage.nodes.insert(node, insufficient_bytes);
                let epoch = map.partitions[usize::from(partition)].epoch;
                drops.push(Change::DropCopy { partition, epoch, node });
            }
            let changed = shortages.iter().filter(|(partition, now)| before.get(partition) != Some(now));
            settings.extend(changed.map(|(partition, shortage)| shortage.setting(*partition)));
        }
        let mut changes = Vec::new();
        if !settings.is_empty() {
            changes.push(Change::Set(settings));
        }
        changes.extend(drops);
        (!changes.is_empty()).then_some(Change::Several(changes))
    }

    /// Excludes unacknowledged records and hints from `maxmemory`, because evicting keys would free none of them.
    pub(super) fn set_backlog_aside(&self, state: &State) {
        let unacked = |lane: &ReplicationStream| lane.unacked_bytes() as u64;
        let stream_bytes: u64 =
            self.streams.values().map(|progress| progress.stream.sum_over_lanes(unacked)).sum();
        let hint_bytes: usize = state.hints.sizes().values().sum();
        self.room.backlog.set(stream_bytes as usize + hint_bytes);
    }

    /// The extra copies that this node gives up because clients need their memory: the partition, this node, and the
    /// size.
    fn shed(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Vec<(u8, NodeId, u64)> {
        if now_ns.saturating_sub(self.room.shed_ns) < SHED_INTERVAL_NS {
            return Vec::new();
        }
        let needed = |(priority, most)| copies_to_shed(state, self.holding.held, priority).min(most);
        let count = self.holding.sheddable_counts().map(needed).max().unwrap_or(0);
        if count == 0 {
            return Vec::new();
        }
        // Keep a copy if its primary may have died without the map saying so yet, or may need it to restore from disk.
        let doubted = state.cluster.doubted();
        let sized = |number: &u8| {
            if doubted.contains(&map.primary(*number)?) {
                return None;
            }
            let partition = state.keyspace.try_enter(*number)?;
            if partition.replication.as_ref()?.restored.is_some() {
                return None;
            }
            Some((*number, self.me, partition.about_bytes()))
        };
        let mut shed: Vec<_> = self.holding.sheddable.iter().filter_map(sized).collect();
        // Copies held in place of another node go first. Among them, prefer the partitions with the most copies, and
        // then the largest.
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

    /// The partitions led here whose copies are all on nodes that stop or drain, and that the last call did not find so.
    fn new_last_copies(&mut self, map: &Metadata) -> VecSet<u8> {
        let before = std::mem::take(&mut self.room.retried_as_last);
        if map.is_draining(self.me) {
            let last = map.numbered().filter(|(_, assignment)| {
                assignment.primary() == Some(self.me) && is_last_copy(map, assignment)
            });
            self.room.retried_as_last = last.map(|(number, _)| number).collect();
        }
        self.room.retried_as_last.difference(&before).copied().collect()
    }

    /// Forgets the copies that did not fit at the last [`Reconciler::look`].
    pub(super) fn clear_oversized(&mut self) {
        self.room.oversized.clear();
    }

    /// The copies that do not fit, and all other unfinished copies to the same nodes if those have no room at all.
    fn all_oversized(&self, map: &Metadata) -> Vec<(u8, NodeId, u64)> {
        let mut all = self.room.oversized.clone();
        for (_, node, _) in &self.room.oversized {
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

    /// The settings that publish this node's memory size. Empty if the map is up to date, or no node has a limit.
    fn report_capacity(&self, state: &State, map: &Metadata) -> Settings {
        let limit = state.config.size(id::MAXMEMORY);
        let published = Capacity::of(map, self.me);
        let needs_update = match published {
            Some(published) if published.is_limit => published.bytes != limit as u64,
            Some(_) => limit != 0,
            None => limit != 0 || Capacity::is_any_limited(map, map.members.keys().copied()),
        };
        if !needs_update {
            return Vec::new();
        }
        let bytes = if limit == 0 { crate::memory::system_limit() } else { limit };
        let capacity = Capacity { bytes: bytes as u64, is_limit: limit != 0 };
        Capacity::of_former_members(map).chain([capacity.setting(self.me)]).collect()
    }

    /// Withdraws the shortages of partitions led here that have shrunk by a quarter, or have waited for [`RETRY_NS`].
    fn withdraw_as_primary(
        &mut self,
        state: &State,
        map: &Metadata,
        shortages: &mut VecMap<u8, Shortage>,
        now_ns: u64,
    ) {
        let before = std::mem::take(&mut self.room.short_since_ns);
        for (number, shortage) in shortages.iter_mut() {
            if map.primary(*number) != Some(self.me) {
                continue;
            }
            let since_ns = before.get(number).copied().unwrap_or(now_ns);
            let size = state.keyspace.try_enter(*number).map(|partition| partition.about_bytes());
            let has_shrunk = size.is_some_and(|size| size < shortage.size / 4 * 3);
            if now_ns - since_ns > RETRY_NS || has_shrunk {
                shortage.nodes.clear();
            } else {
                self.room.short_since_ns.insert(*number, since_ns);
            }
        }
    }

    /// Withdraws this node from each shortage for which its room now exceeds the amount that was insufficient by a
    /// quarter. Each withdrawal reserves room for its copy.
    fn withdraw_as_replica(&self, state: &State, shortages: &mut VecMap<u8, Shortage>) {
        let mut reserved = state.config.size(id::MAXMEMORY) as u64 / LEAST_ROOM_DIVISOR;
        let mut count = self.holding.involved;
        for shortage in shortages.values_mut() {
            let Some(insufficient_bytes) = shortage.nodes.get(&self.me).copied() else { continue };
            let room = copies::room(state, self.holding.priority(count + 1));
            if insufficient_bytes.saturating_add(insufficient_bytes / 4) < room.saturating_sub(reserved) {
                shortage.nodes.remove(&self.me);
                count += 1;
                reserved = reserved.saturating_add(shortage.size);
            }
        }
    }
}
