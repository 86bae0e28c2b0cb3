//! What a node keeps so that copies can catch up: its own copies that are behind, and the histories of all its copies.
//!
//! A *kept* copy has fallen out of sync, or was loaded from disk. It serves nothing. It catches up once the plan gives the partition
//! back, and stands in if all better copies are lost (`restoring.rs`). It is dropped when the partition has all its copies at other
//! homes, or when its memory is needed.

use super::Reconciler;
use crate::cluster::capacity::Shortage;
use crate::cluster::homes::Homes;
use crate::cluster::metadata::{Assignment, Metadata, NodeId};
use crate::cluster::{absence, disks};
use crate::config::id;
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::keyspace::evict::copies;
use crate::state::keyspace::partition::{PARTITIONS, Partition, PartitionSet};
use crate::state::log::item::Item;
use crate::state::replication::recent::EntryId;
use crate::state::replication::{Role, history};
use std::sync::atomic::Ordering::Relaxed;

/// A history takes at most its partition's memory divided by this number, and so do a replica's recent entries.
const HISTORY_DIVISOR: usize = 64;
/// While a copy is behind, the history of even a small partition may take this much. It is capped so that all histories
/// together take at most `maxmemory` divided by [`HISTORY_DIVISOR`].
const NEEDED_HISTORY_BYTES: usize = 128 << 10;
/// The maximum size of a history. It is read under the partition's lock, so a larger one would delay clients.
const MAX_HISTORY_BYTES: usize = 1 << 20;
/// While all copies are in sync, a history drops its key names after one to two of these periods, in ns. The period is
/// stretched with the length of leases.
const HISTORY_PERIOD_NS: u64 = 5_000_000_000;
/// A replica counts as behind once it has acknowledged nothing for this long, in ns.
const SILENCE_NS: u64 = 100_000_000;

#[derive(Default)]
pub(super) struct Keeping {
    /// The partitions of which this node may have a kept copy.
    pub(super) kept: VecSet<u8>,
    /// The partitions of which a copy is worth keeping, by the latest map.
    pub(super) wanted: PartitionSet,
    /// When this node was last seen to have a lease. It serves as the time at which its copies fell behind, because a
    /// paused node learns of that only afterwards.
    pub(super) leased_ns: Option<u64>,
    /// When the histories were last aged.
    aged_ns: u64,
    /// The size of each partition's history, as of the last time that the partition could be locked.
    history_bytes: Vec<usize>,
}

/// The partitions of which node `me` should keep an outdated copy: those that the map gives it, that are not served, that
/// it is to get back, or that lack a copy. The last two count only if the copy is not known to be too large for it.
pub(super) fn wanted(map: &Metadata, me: NodeId) -> PartitionSet {
    let homes = Homes::of(map);
    let shortages = Shortage::all(map);
    let may_return = !absence::is_drained(map, me) && !disks::is_failing(map, me);
    let possible =
        map.copies.min(disks::writers(map).filter(|node| *node != me).count() + usize::from(may_return));
    let is_wanted = |(number, assignment): &(u8, &Assignment)| {
        let fits = shortages.get(number).is_none_or(|shortage| !shortage.nodes.contains_key(&me));
        let is_home = may_return && homes.get(*number).contains(&me);
        assignment.involves(me)
            || !map.is_served(assignment)
            || fits && (is_home || serving_copies(map, assignment) < possible)
    };
    map.numbered().filter(is_wanted).map(|(number, _)| number).collect()
}

fn serving_copies(map: &Metadata, assignment: &Assignment) -> usize {
    assignment.in_sync.iter().filter(|node| map.serves(**node)).count()
}

impl Reconciler {
    /// Drops the kept copies that are no longer wanted, and as many others as needed to free memory for clients.
    pub(super) fn review_kept(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        let mut is_short = !self.keeping.kept.is_empty() && copies::must_drop_kept(state);
        let mut dropped_for_memory = 0;
        // Drop the highest numbers first, because the lowest are the first to catch up.
        for number in Vec::from_iter(self.keeping.kept.iter().rev().copied()) {
            let Some(mut partition) = state.keyspace.enter_unless_scripted(number) else { continue };
            let is_wanted = self.keeping.wanted.contains(number);
            // The copy is in the middle of a catch-up.
            if partition.has_fallback() {
                continue;
            }
            if !partition.replication.as_ref().is_some_and(|own| own.is_whole && own.restored.is_some()) {
                self.keeping.kept.remove(&number);
            } else if (is_short || !is_wanted) && self.restoring.is_live(map, number, now_ns) {
                self.keeping.kept.remove(&number);
                drop_kept(state, &mut partition, number, is_wanted);
                dropped_for_memory += usize::from(is_wanted);
                is_short = is_short && copies::must_drop_kept(state);
            }
        }
        if dropped_for_memory > 0 {
            tracing::warn!(
                "this node drops {dropped_for_memory} copies that were behind, as clients need the memory"
            );
        }
        self.publish_kept(state);
    }

    /// Tells eviction and the statistics about the kept copies.
    pub(super) fn publish_kept(&self, state: &State) {
        state.eviction.copies.has_kept.store(!self.keeping.kept.is_empty(), Relaxed);
        state.cluster.syncs.lock().kept_copies = self.keeping.kept.len();
    }

    /// Fits the limit of each history to its partition, and drops the names that no copy can need any more.
    pub(super) fn tidy_histories(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        // A node without a lease may not know who is behind.
        let has_lease = state.cluster.has_lease();
        if has_lease {
            self.keeping.leased_ns = Some(now_ns);
        }
        let is_due =
            now_ns.saturating_sub(self.keeping.aged_ns) >= state.cluster.stretched_ns(HISTORY_PERIOD_NS);
        if is_due {
            self.keeping.aged_ns = now_ns;
        }
        let possible = map.copies.min(absence::holders(map).len());
        let needed_bytes = match state.config.size(id::MAXMEMORY) {
            0 => NEEDED_HISTORY_BYTES,
            limit => NEEDED_HISTORY_BYTES.min(limit / PARTITIONS / HISTORY_DIVISOR),
        };
        let is_silent = |node: &NodeId| {
            self.streams
                .get(node)
                .is_some_and(|stream| stream.lanes.iter().any(|lane| now_ns - lane.since_ns > SILENCE_NS))
        };
        self.keeping.history_bytes.resize(map.partitions.len(), 0);
        for (number, assignment) in map.numbered() {
            let Some(mut partition) = state.keyspace.try_enter(number) else { continue };
            let is_in_use = partition.replication.as_ref().is_some_and(|own| own.history.bytes() > 0);
            // Estimating the size samples keys. Skip that for empty histories, or it would be most of an idle node's work.
            let usual_limit = is_in_use.then(|| partition.about_bytes() as usize / HISTORY_DIVISOR);
            let Some(own) = &mut partition.replication else { continue };
            let is_needed = !has_lease
                || own.restored.is_some()
                || serving_copies(map, assignment) < possible
                || assignment.replicas().iter().any(is_silent);
            let limit =
                usual_limit.unwrap_or(own.history.limit()).max(if is_needed { needed_bytes } else { 0 });
            own.history.set_limit(limit.clamp(history::MIN_BYTES, MAX_HISTORY_BYTES), is_needed);
            usual_limit.into_iter().for_each(|bytes| own.recent.set_limit(bytes));
            if is_due && !is_needed {
                own.history.age();
                own.recent.age();
            }
            self.keeping.history_bytes[usize::from(number)] = own.history.bytes();
        }
        state.cluster.syncs.lock().history_bytes = self.keeping.history_bytes.iter().sum();
    }
}

/// Drops the kept copy of partition `number`. `is_for_memory` says that its memory is needed.
fn drop_kept(state: &State, partition: &mut Partition, number: u8, is_for_memory: bool) {
    partition.abandon_catch_up(number, &state.lazyfree);
    if let Some(own) = &mut partition.replication {
        debug_assert!(matches!(own.role, Role::Replica | Role::None), "a primary needs its copy");
        own.is_whole = false;
        own.restored = None;
        own.stream = 0;
        own.was_dropped_for_memory = is_for_memory;
        own.history.restart(EntryId::default());
        own.log(Item::Drop(number));
    }
    partition.empty(&state.lazyfree);
    state.count_memory(partition);
}
