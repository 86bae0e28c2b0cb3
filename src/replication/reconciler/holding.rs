//! How many copies this node should hold, and what it may give for further ones.
//!
//! | copies up to | are | and may |
//! |---|---|---|
//! | `usual` | its share when all members are there | fill the node |
//! | `due` | its share without the members that are [written off](absence) | evict keys, but must leave headroom for writes |
//! | any number | standing in for a member that is expected back | take free memory only, and give way to keys |
//!
//! Quotas count only the usual copies, so a full cache keeps no partition from being copied. What follows for memory is
//! published in `state/keyspace/evict/copies.rs`; `room.rs` gives up the copies that do not fit.

use crate::cluster::capacity::{self, Capacity};
use crate::cluster::metadata::{Assignment, Metadata, NodeId, Settings};
use crate::cluster::{absence, disks, plan, probation};
use crate::config::id;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::caches::{bit, members};
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::evict::copies::{self, Claim};
use crate::state::keyspace::partition::PartitionSet;
use std::sync::atomic::Ordering::Relaxed;

/// The plan may give a node this many copies more than its share.
const UNEVEN_COPIES: usize = 2;
/// Partitions differ in size, so a quota grows by one part in this many more than the number of copies.
const UNEVEN_SIZE_DIVISOR: u64 = 16;

/// What a node knows of its copies.
#[derive(Default)]
pub(super) struct Holding {
    /// The version of the map that was last counted, and whether any memory had a limit then.
    counted: Option<(u64, bool)>,
    /// The copies that this process held when the cluster was last complete, and their number when it was last at rest
    /// and awaited nobody.
    when_complete: Option<PartitionSet>,
    when_at_rest: Option<usize>,
    /// Whether this process follows one that had no more memory, of this node or of one that has gone.
    has_predecessor: bool,
    /// The sum of the members' incarnations: a quick restart shows in nothing else.
    processes: u64,
    /// Whether the plan has nothing to do. Only a node with a limit works that out.
    is_at_rest: bool,
    /// Set from when a member goes away until it is back or written off, and the plan has nothing more to do.
    is_sparing: bool,
    /// Whether others serve the partitions of any member, which is away or on probation.
    is_short_of_primaries: bool,
    /// The members that are awaited, and since when.
    awaited: VecMap<NodeId, u64>,
    /// Since when `maxmemory` has been lower than the partitions are placed for.
    lowered_ns: Option<u64>,
    /// Its copies in sync, and with the unfinished ones.
    pub(super) held: usize,
    pub(super) involved: usize,
    share: usize,
    /// How many partitions it should serve when all members are there.
    served_share: usize,
    usual: usize,
    due: usize,
    /// By how many copies `due` may be too low.
    doubt: usize,
    /// Up to how many copies are [`Claim::Returned`].
    returned: usize,
    /// The partitions of which it may give up its copy.
    pub(super) spare: Vec<u8>,
}

impl Holding {
    /// Brings up to date what follows from `map` for the memory of node `me`. The `unreplicated` databases have no replicas.
    pub(super) fn follow(
        &mut self,
        state: &State,
        map: &Metadata,
        me: NodeId,
        unreplicated: u64,
        now_ns: u64,
    ) {
        let is_limited = Scope::is_any_limited(state);
        let before = self.counted.replace((map.version, is_limited));
        if before != self.counted {
            self.has_predecessor |= has_predecessor(state, map, me, before.is_none());
            self.note_members(map, is_limited, now_ns);
            self.count(map, me);
        }
        self.returned = self.returned_copies(state);
        self.follow_limit(state, map, me, now_ns);
        let copies = &state.eviction.copies;
        copies.claim.store(self.claim(self.involved));
        copies.giving_way.store(self.giving_way().next().map(|(claim, _)| claim));
        copies.are_moving.store(is_limited && !self.is_at_rest, Relaxed);
        for db in members(state.caches.limited()) {
            if let Some(bytes) = self.allowance(state, map, me, db, unreplicated & bit(db) == 0) {
                copies.allowances[db].store(usize::try_from(bytes).unwrap_or(usize::MAX), Relaxed);
            }
        }
    }

    /// The claim of a new copy with which the node has `count`.
    pub(super) fn claim(&self, count: usize) -> Claim {
        if self.is_sparing && count > self.due + self.doubt {
            Claim::Free
        } else if count > self.usual + UNEVEN_COPIES {
            Claim::Extra
        } else if count > self.returned {
            Claim::Usual
        } else {
            Claim::Returned
        }
    }

    /// How many copies of each claim the node gives up when clients need the memory, the weakest claim first.
    pub(super) fn giving_way(&self) -> impl Iterator<Item = (Claim, usize)> + use<> {
        let beyond = |count: usize| self.held.saturating_sub(count).min(self.spare.len());
        // Once the member is back, these copies move to it, and dropping them would leave their partitions with one.
        let free = if self.awaited.is_empty() { 0 } else { beyond(self.due + self.doubt) };
        [(Claim::Free, free), (Claim::Extra, beyond(self.usual))].into_iter().filter(|(_, count)| *count > 0)
    }

    /// The settings that write off the members that have been away for too long, and that remove outdated marks.
    pub(super) fn write_offs(&self, state: &State, map: &Metadata, now_ns: u64) -> Settings {
        let is_limited = Scope::is_any_limited(state);
        let overdue =
            self.awaited.iter().filter(|(_, since_ns)| is_limited && is_overdue(state, **since_ns, now_ns));
        let members = overdue.filter_map(|(node, _)| map.members.get(node));
        absence::outdated_marks(map).chain(members.map(absence::write_off)).collect()
    }

    fn note_members(&mut self, map: &Metadata, is_limited: bool, now_ns: u64) {
        let since = |node| (node, self.awaited.get(&node).copied().unwrap_or(now_ns));
        self.awaited = absence::awaited(map).into_iter().map(since).collect();
        let processes = map.members.values().fold(0, |sum: u64, member| sum.wrapping_add(member.incarnation));
        let has_restarted = std::mem::replace(&mut self.processes, processes) != processes;
        self.is_at_rest = is_limited && map.moving() == 0 && plan::plan(map, &VecSet::new()).is_empty();
        self.is_sparing = is_limited
            && (!self.awaited.is_empty() || (self.is_sparing || has_restarted) && !self.is_at_rest);
    }

    fn count(&mut self, map: &Metadata, me: NodeId) {
        let holders = absence::holders(map);
        let writers: Vec<NodeId> = disks::writers(map).collect();
        self.is_short_of_primaries = writers != holders || !probation::current(map).is_empty();
        let own: PartitionSet =
            map.numbered().filter(|(_, a)| a.in_sync.contains(&me)).map(|(number, _)| number).collect();
        self.held = own.iter().count();
        self.involved = map.partitions.iter().filter(|a| a.involves(me)).count();
        let is_complete = |a: &Assignment| !a.is_moving() && a.in_sync.len() == map.copies.min(holders.len());
        if writers == holders && map.partitions.iter().all(is_complete) {
            self.when_complete = Some(own);
        }
        if self.is_at_rest && !self.is_sparing {
            self.when_at_rest = Some(self.held);
        }
        let share_among = |nodes: &[NodeId], copies: usize| {
            let partitions = map.partitions.len();
            let shares = capacity::shares(map, nodes, partitions * copies.min(nodes.len()), partitions);
            shares.get(&me).copied().unwrap_or(0)
        };
        self.share = share_among(&holders, map.copies);
        self.served_share = share_among(&holders, 1);
        // A node that has just come holds nothing, although no copy is missing.
        self.usual = self.held_when_complete().unwrap_or(0).max(self.share);
        let expected: Vec<NodeId> =
            holders.into_iter().filter(|node| !absence::is_written_off(map, *node)).collect();
        // If its share is about what it was, even one more copy is another node's.
        let share = share_among(&expected, map.copies);
        let before = self.when_at_rest.filter(|held| held + UNEVEN_COPIES >= share);
        (self.due, self.doubt) = before.map_or((share, UNEVEN_COPIES), |held| (held, 0));
        // The primary must have the partition, and be going to keep it.
        let may_go = |(_, a): &(u8, &Assignment)| {
            a.replicas().contains(&me) && a.hand_over.is_none() && writers.contains(&a.in_sync[0])
        };
        self.spare = map.numbered().filter(may_go).map(|(number, _)| number).collect();
    }

    /// Whether the node held its copy of `partition` before it stood in for another.
    pub(super) fn is_usual(&self, partition: u8) -> bool {
        self.when_complete.is_some_and(|own| own.contains(partition))
    }

    fn held_when_complete(&self) -> Option<usize> {
        self.when_complete.map(|own| own.iter().count())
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
        // The map is no measure, as finished copies are reported many at a time.
        let is_whole = |number: &u8| {
            let partition = state.keyspace.try_enter(*number);
            partition.is_none_or(|partition| partition.replication.as_ref().is_some_and(|own| own.is_whole))
        };
        let whole = (0..=u8::MAX).filter(is_whole).count();
        if copies::would_fit(state, before.unwrap_or(self.share), whole) { most } else { 0 }
    }

    /// Keeps a lower `maxmemory` from evicting keys until the plan has moved to other nodes what it can.
    fn follow_limit(&mut self, state: &State, map: &Metadata, me: NodeId, now_ns: u64) {
        let copies = &state.eviction.copies;
        let limit = Some(state.config.size(id::MAXMEMORY)).filter(|limit| *limit != 0).unwrap_or(usize::MAX);
        let can_move = disks::writers(map).count() > map.copies;
        if can_move && limit < copies.placed_for() {
            let since_ns = *self.lowered_ns.get_or_insert(now_ns);
            let is_told = Capacity::of(map, me) == Some(Capacity { bytes: limit as u64, is_limit: true })
                && map.serving_nodes().all(|node| Capacity::of(map, node).is_some());
            if !(is_told && self.is_at_rest || is_overdue(state, since_ns, now_ns)) {
                return;
            }
        }
        self.lowered_ns = None;
        copies.place_for(if can_move { limit } else { 0 });
    }

    /// The bytes beyond its quota that the cache with database `db` may take here; `None` if that cannot be told now.
    fn allowance(
        &self,
        state: &State,
        map: &Metadata,
        me: NodeId,
        db: usize,
        is_replicated: bool,
    ) -> Option<u64> {
        let own_quota = state.caches.quota(db) as u64;
        // A share that has just shrunk is still here.
        let share = if self.is_at_rest { self.share } else { self.share.max(self.usual.min(self.involved)) };
        let for_size = for_larger_share(map, own_quota, share, map.copies);
        let quota = own_quota.saturating_add(for_size);
        let (mut count, mut least) = (self.involved, for_size);
        if !is_replicated {
            // Only primaries have its keys.
            let led = map.partitions.iter().filter(|a| a.primary() == Some(me) || a.hand_over == Some(me));
            let stands_in = self.is_short_of_primaries || !self.is_at_rest;
            count = if stands_in { led.count() * map.copies } else { 0 };
            // A node that has a copy of every partition still serves more of them for more memory.
            least = least.max(for_larger_share(map, own_quota, self.served_share, 1));
        }
        if count <= self.usual.min(self.due) {
            return Some(least);
        }
        // A queue may be one key, so numbers of partitions say little. Another node has had one quota at most.
        let mut measured = 0;
        if let Some(usual) = self.when_complete {
            for (number, _) in map.numbered().filter(|(number, a)| a.involves(me) && !usual.contains(*number))
            {
                measured += state.keyspace.enter_unless_scripted(number)?.counted_bytes(db) as u64;
            }
        }
        let beyond = |base: usize| match count.saturating_sub(base) {
            0 => 0,
            more => {
                let in_proportion = (u128::from(quota) * more as u128 / base.max(1) as u128) as u64;
                in_proportion.max(measured.min(quota)).saturating_add(quota / UNEVEN_SIZE_DIVISOR)
            }
        };
        // Once a member is written off, only what cannot be evicted needs more room.
        let for_others = beyond(self.due).max(copies::kept_in_cache(state, db, beyond(self.usual)));
        Some(for_size.saturating_add(for_others).max(least))
    }
}

/// By how many bytes a `quota` grows at a node that has more memory than others, and so more than an even `share` of a cache
/// with so many `copies`.
fn for_larger_share(map: &Metadata, quota: u64, share: usize, copies: usize) -> u64 {
    let holders = absence::holders(map).len().max(1);
    let even = (map.partitions.len() * copies.min(holders)).div_ceil(holders).max(1);
    (u128::from(quota) * share.saturating_sub(even) as u128 / even as u128) as u64
}

/// Whether the map tells of a process that had no higher limit than node `me`, and whose copies it may get. In the first map that
/// a process sees, its own node's limit is still that of the previous one.
fn has_predecessor(state: &State, map: &Metadata, me: NodeId, is_first_map: bool) -> bool {
    let limit = state.config.size(id::MAXMEMORY) as u64;
    let has_ended = |node: &&NodeId| if **node == me { is_first_map } else { !map.is_up(**node) };
    let mut capacities = map.members.keys().filter(has_ended).filter_map(|node| Capacity::of(map, *node));
    capacities.any(|capacity| capacity.is_limit && capacity.bytes <= limit)
}

fn is_overdue(state: &State, since_ns: u64, now_ns: u64) -> bool {
    now_ns.saturating_sub(since_ns) / 1_000_000_000 >= state.config.int(id::CLUSTER_EVICT_DELAY) as u64
}
