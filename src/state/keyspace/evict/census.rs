//! Counts the entries that may be evicted, and which nodes would have to evict them.

use super::sample::evictable;
use super::scope::{Policy, Scope};
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::{PARTITIONS, Partition};
use std::sync::atomic::Ordering::Relaxed;

/// The entries of one partition, in the [range](Scope::range) of a scope.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    all: usize,
    evictable: usize,
    in_scope: usize,
    evictable_in_scope: usize,
    is_led: bool,
    /// Whether evictions at its primary reach it. They miss a copy that is left over from before a restart or a pause.
    follows_primary: bool,
}

impl Counts {
    fn of(state: &State, scope: Scope, partition: &Partition) -> Counts {
        let follows_primary = partition.replication.as_ref().is_some_and(|copy| copy.restored.is_none());
        let mut counts = Counts { is_led: partition.is_led(), follows_primary, ..Counts::default() };
        for db in scope.range(state).filter(|db| !partition.dbs[*db].holds_nothing()) {
            let evictable = Policy::of(state, db).map_or(0, |policy| evictable(&partition.dbs[db], policy));
            let all = partition.dbs[db].len().max(evictable);
            counts.all += all;
            counts.evictable += evictable;
            if Scope::of(state, db) == scope {
                counts.in_scope += all;
                counts.evictable_in_scope += evictable;
            }
        }
        counts
    }
}

pub(super) struct Census {
    /// How many of this node's entries each other node may evict.
    pub(crate) copies: VecMap<NodeId, usize>,
    /// False if a partition was in use.
    pub(crate) has_seen_all: bool,
}

/// Counts the entries of `scope`, and updates its evictable and remote shares.
pub(super) fn take(state: &State, scope: Scope) -> Census {
    let progress = state.eviction.of(scope);
    let map = state.cluster.map();
    let me = state.cluster.me();
    let mut latest = progress.counts.lock();
    latest.resize(PARTITIONS, Counts::default());
    let mut has_seen_all = true;
    let mut local = 0;
    let mut copies = VecMap::<NodeId, usize>::new();
    for (number, assignment) in map.numbered() {
        let counts = &mut latest[usize::from(number)];
        // A script may hold the partition for long. Keep its earlier counts then: it may have all the evictable entries.
        match state.keyspace.try_enter(number) {
            Some(partition) => *counts = Counts::of(state, scope, &partition),
            None => has_seen_all = false,
        }
        match assignment.primary().filter(|node| *node != me) {
            // A leftover copy: no eviction reaches it.
            Some(_) if !counts.follows_primary || !assignment.involves(me) => {}
            Some(node) if !counts.is_led => *copies.entry(node).or_default() += counts.evictable_in_scope,
            _ => local += counts.evictable_in_scope,
        }
    }
    let total = |field: fn(&Counts) -> usize| latest.iter().map(field).sum::<usize>();
    let thousandths = |part: usize, whole: usize| (part * 1000).checked_div(whole);
    let remote: usize = copies.values().sum();
    progress.remote_share.store(thousandths(remote, local + remote).unwrap_or(0), Relaxed);
    progress.has_leftovers.store(local + remote < total(|counts| counts.evictable_in_scope), Relaxed);
    let of_scope = thousandths(local + remote, total(|counts| counts.in_scope));
    progress.evictable.store(of_scope.unwrap_or(1000), Relaxed);
    if scope == Scope::Shared {
        let of_node = thousandths(total(|counts| counts.evictable), total(|counts| counts.all));
        state.eviction.evictable.store(of_node.unwrap_or(1000), Relaxed);
    }
    Census { copies, has_seen_all }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::store::entry::{Extras, Payload};
    use crate::store::hasher::hash;

    #[test]
    fn a_partition_that_is_in_use_still_counts() {
        let mut config = Config::default();
        config.set("maxmemory-policy", "volatile-lru").expect("correct");
        let state = State::new(config, 1, Default::default());
        for (number, expires_at) in [(0, Some(i64::MAX)), (1, None)] {
            let extras = Extras { expires_at, ..Extras::default() };
            state.keyspace.enter(number).dbs[0].put(hash(b"k"), b"k", Payload::text(b"v"), extras, |_| 0, 0);
        }
        take(&state, Scope::Shared);
        let _in_use = state.keyspace.enter(0);
        std::thread::scope(|threads| {
            threads.spawn(|| assert!(!take(&state, Scope::Shared).has_seen_all));
        });
        assert_eq!(state.eviction.evictable.load(Relaxed), 500);
    }
}
