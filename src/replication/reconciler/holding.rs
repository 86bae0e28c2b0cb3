//! How many copies this node should hold, and how much memory further ones may take.
//!
//! | copies up to | are | and may |
//! |---|---|---|
//! | `usual` | its share when all members are there | fill the node |
//! | `due` | its share without the members that are [written off](absence) | evict keys, but must leave headroom for writes |
//! | any number | standing in for a member that is expected back | take free memory only, and give way to keys |
//!
//! Quotas count only the usual copies, so a full cache does not prevent a partition from being copied. The resulting
//! limits are published in `state/keyspace/evict/copies.rs`; `room.rs` gives up the copies that do not fit.

use crate::cluster::capacity::{self, Capacity};
use crate::cluster::homes::Homes;
use crate::cluster::metadata::{Assignment, Metadata, NodeId, Settings};
use crate::cluster::{absence, disks, plan, probation};
use crate::config::id;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::caches::{bit, members};
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::evict::copies::{self, Priority};
use crate::state::keyspace::partition::PartitionSet;
use std::sync::atomic::Ordering::Relaxed;

/// The plan may give a node this many copies more than its share.
const UNEVEN_COPIES: usize = 2;
/// A quota that is raised for extra copies gets a margin of itself divided by this number, as partitions differ in size.
const UNEVEN_SIZE_DIVISOR: u64 = 16;

/// What a node knows of its copies.
#[derive(Default)]
pub(super) struct Holding {
    /// The version of the map from which the numbers below were computed, and whether any memory limit was set then.
    counted: Option<(u64, bool)>,
    /// The copies that this process held when all members were last present and no copy was missing.
    when_complete: Option<PartitionSet>,
    /// The number of copies held when the plan last had nothing to do and no member was awaited.
    when_at_rest: Option<usize>,
    /// Whether this process may take over the copies of an ended one whose memory limit was no higher.
    has_predecessor: bool,
    /// The sum of the members' incarnations. A change reveals a restart that was too quick to show otherwise.
    incarnation_sum: u64,
    /// Whether the plan has nothing to do. Only a node with a limit works that out.
    is_at_rest: bool,
    /// Whether copies beyond `due` may take only free memory. True from when a member goes away until it is back or
    /// written off, and the plan has nothing more to do.
    avoids_eviction: bool,
    /// Whether some member is away or on probation, so that others serve its partitions.
    is_short_of_primaries: bool,
    /// The absent members that are expected back, each with the time when it was first missed.
    awaited: VecMap<NodeId, u64>,
    /// Since when `maxmemory` has been below the limit for which the plan has placed this node's copies.
    lowered_ns: Option<u64>,
    /// The number of this node's in-sync copies.
    pub(super) held: usize,
    /// The number of this node's copies, including those still being synced.
    pub(super) involved: usize,
    /// See [`Holding::foreign_partitions`].
    foreign: PartitionSet,
    /// The stand-ins that the map has taken away again, and that are still [kept](super::keeping). Quotas must not shrink
    /// before they are dropped, or keys would be evicted for them.
    kept_stand_ins: PartitionSet,
    /// How many copies the node should hold when all members are there.
    share: usize,
    /// How many partitions it should serve when all members are there.
    served_share: usize,
    /// `share`, or the number of copies in `when_complete` if that is greater.
    usual: usize,
    /// How many copies the node should hold without the members that are written off.
    due: usize,
    /// By how many copies `due` may be too low.
    due_margin: usize,
    /// A new copy is [`Priority::Returned`] if it brings the node's number of copies to at most this.
    returned: usize,
    /// The partitions whose copies this node may give up to free memory.
    pub(super) sheddable: Vec<u8>,
}

impl Holding {
    /// Recomputes the numbers of node `me` from `map`, and publishes them for eviction. `unreplicated` has a bit for
    /// each database without replicas. `kept` has the partitions of which the node has a copy that is behind.
    pub(super) fn follow(
        &mut self,
        state: &State,
        map: &Metadata,
        me: NodeId,
        unreplicated: u64,
        kept: &VecSet<u8>,
        now_ns: u64,
    ) {
        let is_limited = Scope::is_any_limited(state);
        let before = self.counted.replace((map.version, is_limited));
        if before != self.counted {
            self.has_predecessor |= has_predecessor(state, map, me, before.is_none());
            self.note_members(map, is_limited, now_ns);
            self.count(map, me);
        }
        self.kept_stand_ins = kept.iter().copied().filter(|number| self.foreign.contains(*number)).collect();
        self.returned = self.returned_copies(state);
        self.follow_limit(state, map, me, now_ns);
        let copies = &state.eviction.copies;
        copies.priority.store(self.priority(self.involved));
        copies.giving_way.store(self.sheddable_counts().next().map(|(priority, _)| priority));
        copies.are_moving.store(is_limited && !self.is_at_rest, Relaxed);
        for db in members(state.caches.limited()) {
            if let Some(bytes) = self.extra_quota(state, map, me, db, unreplicated & bit(db) == 0) {
                copies.allowances[db].store(usize::try_from(bytes).unwrap_or(usize::MAX), Relaxed);
            }
        }
    }

    /// The priority of a new copy that brings the node's number of copies to `count`.
    pub(super) fn priority(&self, count: usize) -> Priority {
        if self.avoids_eviction && count > self.due + self.due_margin {
            Priority::Free
        } else if count > self.usual + UNEVEN_COPIES {
            Priority::Extra
        } else if count > self.returned {
            Priority::Usual
        } else {
            Priority::Returned
        }
    }

    /// How many copies of each priority the node gives up when clients need the memory, the lowest priority first.
    pub(super) fn sheddable_counts(&self) -> impl Iterator<Item = (Priority, usize)> + use<> {
        let beyond = |count: usize| self.held.saturating_sub(count).min(self.sheddable.len());
        // Copies that stand in for an absent member are shed only while it is away. Once it is back they move to it,
        // and dropping them meanwhile would leave their partitions with a single copy.
        let free = if self.awaited.is_empty() { 0 } else { beyond(self.due + self.due_margin) };
        [(Priority::Free, free), (Priority::Extra, beyond(self.usual))]
            .into_iter()
            .filter(|(_, count)| *count > 0)
    }

    /// The settings that write off the members that have been away for too long, and that remove outdated marks.
    pub(super) fn write_offs(&self, state: &State, map: &Metadata, now_ns: u64) -> Settings {
        let is_limited = Scope::is_any_limited(state);
        let overdue =
            self.awaited.iter().filter(|(_, since_ns)| is_limited && is_overdue(state, **since_ns, now_ns));
        let members = overdue.filter_map(|(node, _)| map.members.get(node));
        absence::outdated_marks(map).chain(members.map(absence::write_off)).collect()
    }

    /// Updates which members are awaited, and whether the cluster has settled.
    fn note_members(&mut self, map: &Metadata, is_limited: bool, now_ns: u64) {
        let since = |node| (node, self.awaited.get(&node).copied().unwrap_or(now_ns));
        self.awaited = absence::awaited(map).into_iter().map(since).collect();
        let incarnation_sum =
            map.members.values().fold(0, |sum: u64, member| sum.wrapping_add(member.incarnation));
        let has_restarted = std::mem::replace(&mut self.incarnation_sum, incarnation_sum) != incarnation_sum;
        self.is_at_rest = is_limited && map.moving() == 0 && plan::plan(map, &VecSet::new()).is_empty();
        let is_recovering = self.avoids_eviction || has_restarted;
        let is_still_recovering = is_recovering && !self.is_at_rest;
        self.avoids_eviction = is_limited && (!self.awaited.is_empty() || is_still_recovering);
    }

    /// Counts the copies that node `me` has and should have under `map`.
    fn count(&mut self, map: &Metadata, me: NodeId) {
        let holders = absence::holders(map);
        let writers: Vec<NodeId> = disks::writers(map).collect();
        self.is_short_of_primaries = writers != holders || !probation::current(map).is_empty();
        let in_sync: PartitionSet = map
            .numbered()
            .filter(|(_, assignment)| assignment.in_sync.contains(&me))
            .map(|(number, _)| number)
            .collect();
        self.held = in_sync.iter().count();
        self.involved = map.partitions.iter().filter(|assignment| assignment.involves(me)).count();
        let is_complete = |assignment: &Assignment| {
            !assignment.is_moving() && assignment.in_sync.len() == map.copies.min(holders.len())
        };
        if writers == holders && map.partitions.iter().all(is_complete) {
            self.when_complete = Some(in_sync);
        }
        self.foreign = self.foreign_partitions(map, me);
        if self.is_at_rest && !self.avoids_eviction {
            self.when_at_rest = Some(self.held);
        }
        let share_among = |nodes: &[NodeId], copies: usize| {
            let partitions = map.partitions.len();
            let shares = capacity::shares(map, nodes, partitions * copies.min(nodes.len()), partitions);
            shares.get(&me).copied().unwrap_or(0)
        };
        self.share = share_among(&holders, map.copies);
        self.served_share = share_among(&holders, 1);
        // At least the share: a node that has just joined holds nothing, although no copy is missing.
        self.usual = self.held_when_complete().unwrap_or(0).max(self.share);
        let expected: Vec<NodeId> =
            holders.into_iter().filter(|node| !absence::is_written_off(map, *node)).collect();
        // If the share has hardly grown, the number held at rest is a better value than the estimate, and needs no
        // margin: any further copy stands in for another node.
        let share = share_among(&expected, map.copies);
        if let Some(held) = self.when_at_rest
            && held + UNEVEN_COPIES >= share
        {
            self.due = held;
            self.due_margin = 0;
        } else {
            self.due = share;
            self.due_margin = UNEVEN_COPIES;
        }
        // A copy may be shed only if its primary can write, and is going to keep the partition.
        let may_go = |(_, assignment): &(u8, &Assignment)| {
            assignment.replicas().contains(&me)
                && assignment.hand_over.is_none()
                && writers.contains(&assignment.in_sync[0])
        };
        self.sheddable = map.numbered().filter(may_go).map(|(number, _)| number).collect();
    }

    /// The partitions of which node `me` can have a copy only as a stand-in that `map` has taken away again.
    fn foreign_partitions(&self, map: &Metadata, me: NodeId) -> PartitionSet {
        let Some(usual) = self.when_complete else { return PartitionSet::default() };
        // A node that returns after a rebuild finds the cluster complete without it. Only the homes show its own copies.
        let homes = Homes::of(map);
        let is_own = |number: u8| usual.contains(number) || homes.get(number).contains(&me);
        map.numbered()
            .filter(|(number, assignment)| !assignment.involves(me) && !is_own(*number))
            .map(|(number, _)| number)
            .collect()
    }

    /// Whether the node held its copy of `partition` when the cluster was last complete, so that it is no stand-in.
    pub(super) fn is_usual(&self, partition: u8) -> bool {
        self.when_complete.is_some_and(|in_sync| in_sync.contains(partition))
    }

    fn held_when_complete(&self) -> Option<usize> {
        self.when_complete.map(|in_sync| in_sync.iter().count())
    }

    /// How many copies the node takes back although they exceed its limit. A new process does not know how many its
    /// predecessor had, and goes by its share.
    fn returned_copies(&self, state: &State) -> usize {
        let before = self.held_when_complete();
        let most = before.unwrap_or(self.share + UNEVEN_COPIES);
        let is_new = before.is_none() && !self.has_predecessor;
        if is_new || self.held >= most || state.config.size(id::MAXMEMORY) == 0 {
            return 0;
        }
        // Count the complete copies directly. The map lags behind, as finished copies are reported in batches.
        let is_whole = |number: &u8| {
            let partition = state.keyspace.try_enter(*number);
            partition.is_none_or(|partition| {
                partition.replication.as_ref().is_some_and(|replication| replication.is_whole)
            })
        };
        let whole = (0..=u8::MAX).filter(is_whole).count();
        if copies::would_fit(state, before.unwrap_or(self.share), whole) { most } else { 0 }
    }

    /// Delays eviction after `maxmemory` has been lowered, until the plan has moved as many copies away as it can.
    fn follow_limit(&mut self, state: &State, map: &Metadata, me: NodeId, now_ns: u64) {
        let copies = &state.eviction.copies;
        let limit = match state.config.size(id::MAXMEMORY) {
            0 => usize::MAX,
            limit => limit,
        };
        let can_move = disks::writers(map).count() > map.copies;
        if can_move && limit < copies.placed_for() {
            let since_ns = *self.lowered_ns.get_or_insert(now_ns);
            let is_published = Capacity::of(map, me)
                == Some(Capacity { bytes: limit as u64, is_limit: true })
                && map.serving_nodes().all(|node| Capacity::of(map, node).is_some());
            let is_rebalanced = is_published && self.is_at_rest;
            if !is_rebalanced && !is_overdue(state, since_ns, now_ns) {
                return;
            }
        }
        self.lowered_ns = None;
        copies.place_for(if can_move { limit } else { 0 });
    }

    /// How many bytes beyond its quota the cache with database `db` may take on this node. `None` if a script holds a
    /// partition that has to be measured.
    fn extra_quota(
        &self,
        state: &State,
        map: &Metadata,
        me: NodeId,
        db: usize,
        is_replicated: bool,
    ) -> Option<u64> {
        let configured_quota = state.caches.quota(db) as u64;
        // After its share has shrunk, the node still holds the old copies until the plan has moved them.
        let share = if self.is_at_rest { self.share } else { self.share.max(self.usual.min(self.involved)) };
        let for_share = for_larger_share(map, configured_quota, share, map.copies);
        let quota = configured_quota.saturating_add(for_share);
        // The number of copies that hold keys of this cache, and the allowance that applies even without extra copies.
        let mut count = self.involved + self.kept_stand_ins.iter().count();
        let mut least = for_share;
        if !is_replicated {
            // Only primaries have the keys of this cache, so count the partitions that are served here.
            let led = map
                .partitions
                .iter()
                .filter(|assignment| assignment.primary() == Some(me) || assignment.hand_over == Some(me));
            let stands_in = self.is_short_of_primaries || !self.is_at_rest;
            count = if stands_in { led.count() * map.copies } else { 0 };
            // A node with more memory serves more partitions, even if its share of copies cannot grow because it has
            // all.
            least = least.max(for_larger_share(map, configured_quota, self.served_share, 1));
        }
        if count <= self.usual.min(self.due) {
            return Some(least);
        }
        // Partitions can differ widely in size, as a whole queue may be one key, so the extra ones are also measured.
        // The measured bytes are capped at one quota, which is all that they could have taken on another node.
        let mut measured = 0;
        if let Some(usual) = self.when_complete {
            for (number, _) in map.numbered().filter(|(number, assignment)| {
                assignment.involves(me) && !usual.contains(*number) || self.kept_stand_ins.contains(*number)
            }) {
                measured += state.keyspace.enter_unless_scripted(number)?.counted_bytes(db) as u64;
            }
        }
        // The bytes to allow for the copies beyond the first `base`.
        let beyond = |base: usize| match count.saturating_sub(base) {
            0 => 0,
            more => {
                let in_proportion = (u128::from(quota) * more as u128 / base.max(1) as u128) as u64;
                in_proportion.max(measured.min(quota)).saturating_add(quota / UNEVEN_SIZE_DIVISOR)
            }
        };
        // Once a member is written off, only what cannot be evicted needs more room.
        let for_others = beyond(self.due).max(copies::kept_in_cache(state, db, beyond(self.usual)));
        Some(for_share.saturating_add(for_others).max(least))
    }
}

/// The bytes to add to `quota` on a node whose `share` of copies is above the average, because it has more memory than
/// others. The cache has this many `copies` of each partition.
fn for_larger_share(map: &Metadata, quota: u64, share: usize, copies: usize) -> u64 {
    let holders = absence::holders(map).len().max(1);
    let even = (map.partitions.len() * copies.min(holders)).div_ceil(holders).max(1);
    (u128::from(quota) * share.saturating_sub(even) as u128 / even as u128) as u64
}

/// Whether the map names an ended process whose memory limit was no higher than that of node `me`, which may get its
/// copies. That includes this node's previous process, whose limit is still in the first map that it sees.
fn has_predecessor(state: &State, map: &Metadata, me: NodeId, is_first_map: bool) -> bool {
    let limit = state.config.size(id::MAXMEMORY) as u64;
    let has_ended = |node: &&NodeId| if **node == me { is_first_map } else { !map.is_up(**node) };
    let mut capacities = map.members.keys().filter(has_ended).filter_map(|node| Capacity::of(map, *node));
    capacities.any(|capacity| capacity.is_limit && capacity.bytes <= limit)
}

/// Whether `cluster-evict-delay` has passed since `since_ns`.
fn is_overdue(state: &State, since_ns: u64, now_ns: u64) -> bool {
    now_ns.saturating_sub(since_ns) / 1_000_000_000 >= state.config.int(id::CLUSTER_EVICT_DELAY) as u64
}
