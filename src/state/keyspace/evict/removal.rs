//! Removes the entries that sampling has found, one by one, until enough is freed or the time is up.

use super::Room;
use super::sample::{Candidate, Pool, fill, score};
use super::scope::{Policy, Ranking, Scope};
use crate::cluster::metadata::NodeId;
use crate::config::{id, notify};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::keyspace::access::{AccessClock, Recorder, adaptive};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::memcache::watchers::Topic;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::stats::WorkerStats;
use crate::store::db::is_stale;
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use std::time::{Duration, Instant};

/// The number of evictions attempted in one call, however long they take.
const MIN_ROUNDS: usize = 16;
/// How often to search again if a partition that may have evictable entries was in use.
const PASSES: usize = 20;

/// How long one call may evict; `None` means without limit.
fn time_budget(state: &State) -> Option<Duration> {
    match state.config.int(id::MAXMEMORY_EVICTION_TENACITY) {
        100.. => None,
        tenacity @ 11.. => Some(Duration::from_micros((500.0 * 1.15f64.powi(tenacity as i32 - 10)) as u64)),
        tenacity => Some(Duration::from_micros(50 * tenacity as u64)),
    }
}

/// What evictions have freed.
#[derive(Default)]
pub(super) struct Freed {
    pub(crate) bytes: i64,
    /// The memory that the notifications of these evictions take. It is not subtracted from `bytes`.
    pub(crate) notified: usize,
}

/// Evicts entries until `is_enough` accepts the number of freed bytes. With `copied_to`, evicts only entries of which
/// that node has a replica.
pub(super) fn evict(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    pool: &mut Pool,
    scope: Scope,
    copied_to: Option<NodeId>,
    is_enough: impl Fn(i64) -> bool,
) -> (Freed, Room) {
    if !scope.evicts(state) || state.forbids_eviction() {
        return (Freed::default(), Room::None);
    }
    let mut rng = fastrand::Rng::new();
    let began = Instant::now();
    let time_budget = time_budget(state);
    // How often nothing was found although some partition was in use.
    let mut passes = 0;
    let mut rounds = 0;
    let mut freed = Freed::default();
    // The partitions with nothing to evict. With many workers no pass finds all partitions unlocked, so these are
    // remembered across passes.
    let mut barren = PartitionSet::default();
    while !is_enough(freed.bytes) {
        rounds += 1;
        if rounds > MIN_ROUNDS && time_budget.is_some_and(|budget| began.elapsed() >= budget) {
            return (freed, Room::Wanted);
        }
        let has_seen_all = fill(state, pool, &mut rng, &mut barren, scope, copied_to, now_ms);
        let Some(best) = pool.candidates.pop() else {
            if !has_seen_all && passes < PASSES {
                passes += 1;
                continue;
            }
            // A partition in use, for example by a script, may have entries to evict: the next call finds
            // out.
            return (freed, if has_seen_all { Room::None } else { Room::Wanted });
        };
        if let Some(more) = evict_one(state, stats, now_ms, scope, &best) {
            freed.bytes += more.bytes;
            freed.notified += more.notified;
            if best.policy.order == Ranking::Adaptive
                && !best.is_remains
                && let Some(sampler) = &mut pool.sampler
            {
                sampler.count_eviction(state, scope, now_ms);
            }
        }
    }
    (freed, Room::Made)
}

/// Evicts a candidate if it may still be evicted.
fn evict_one(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    scope: Scope,
    best: &Candidate,
) -> Option<Freed> {
    let mut partition = state.keyspace.try_enter(best.partition)?;
    // The partition may have been handed over since: only its primary evicts.
    if partition.is_misfiled() || !partition.is_led() || scope.policy(state, best.db) != Some(best.policy) {
        return None;
    }
    let before = crate::memory::of_thread();
    let clock = AccessClock::of_db(state, best.db);
    let Policy { volatile, order } = best.policy;
    // The entry may have been used since it was sampled.
    let still_fits = |entry: &Entry| {
        !entry.is_pinned()
            && (!volatile || entry.expires_at().is_some())
            && score(entry, order, clock, now_ms)
                .map_or(entry.clock() == best.bits, |score| score >= best.score)
    };
    let (db, is_pinned) = partition.evictable(best.db);
    if best.is_remains {
        let gone = db
            .remains_mut()
            .and_then(|all| all.remove_if(best.hash, |entry| still_fits(entry) && !is_pinned(entry)))?;
        if is_stale(&gone) && state.tracking.is_active() {
            state.tracking.changed(&mut partition, best.db, gone.key(), NOBODY);
        }
        partition.drop_remains(best.db, gone.key());
        partition.tell_copies(best.partition);
        state.count_memory(&mut partition);
        return Some(Freed { bytes: gone.weight() as i64, notified: 0 });
    }
    let entry = db.remove_if(best.hash, |entry| still_fits(entry) && !is_pinned(entry))?;
    // If there is little memory for all partitions, the space their tables reserve for new entries may be
    // most of it.
    db.release_unused();
    if order == Ranking::Adaptive {
        db.add_ghost(best.hash, adaptive::count(entry.clock()));
    }
    let mut notifications = growth(|| {
        state.key_changed(&mut partition, best.db, entry.key(), NOBODY);
        partition.note_eviction(state, best.db, &entry);
        state.notify(Some(&mut partition), notify::EVICTED, "evicted", best.db, entry.key());
        partition.tell_copies(best.partition);
    });
    state.count_memory(&mut partition);
    drop(partition);
    stats.evicted.add(1);
    if order == Ranking::Adaptive {
        state.eviction.adaptive(scope).turn_over(entry.weight(), scope.limit(state), now_ms);
    }
    if state.caches.named() & bit(best.db) != 0 {
        stats.cache(best.db).evictions.add(1);
    }
    notifications += growth(|| {
        if state.memcache.watchers.want(Topic::Evictions) {
            let idle_s = Recorder::of(state, best.db).idle_s(entry.clock(), now_ms) as u32;
            state.memcache.watchers.evicted(&entry, idle_s, now_ms);
        }
    });
    let in_thread = state.config.flag(id::LAZYFREE_LAZY_EVICTION);
    let pending = state.lazyfree.pending_bytes();
    // Quotas and embedded nodes count the weights of entries. Otherwise what counts is the allocator's figure.
    let weight = (scope != Scope::Shared || state.usage.is_embedded()).then(|| entry.weight() as i64);
    drop(state.lazyfree.dispose_entry(entry, in_thread));
    let queued = state.lazyfree.pending_bytes().saturating_sub(pending) as i64;
    let bytes = weight.unwrap_or_else(|| queued + before + notifications - crate::memory::of_thread());
    Some(Freed { bytes, notified: notifications.max(0) as usize })
}

/// By how many bytes `work` increases this thread's memory usage.
fn growth(work: impl FnOnce()) -> i64 {
    let before = crate::memory::of_thread();
    work();
    crate::memory::of_thread() - before
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::keyspace::partition::partition_of;
    use crate::state::replication::{Replication, Role};
    use crate::state::transaction::{KeyLocks, Mode, TransactionId};
    use crate::store::entry::{Extras, Payload};
    use crate::store::hasher::hash;

    /// A key may be sampled before its partition is handed over. It must not then be removed from the copy alone.
    #[test]
    fn only_the_primary_evicts() {
        let mut config = Config::default();
        config.set("maxmemory-policy", "allkeys-lru").expect("correct");
        let state = State::new(config, 1, Default::default());
        for n in 0..20 {
            let key = [b'a' + n];
            let mut partition = state.keyspace.enter(partition_of(&key));
            partition.dbs[0].put(hash(&key), &key, Payload::text(b"value"), Extras::default(), |_| 0, 0);
        }
        let (mut pool, stats) = (Pool::default(), state.stats.worker(0));
        let evict =
            |pool: &mut Pool| evict(&state, stats, 0, pool, Scope::Shared, None, |_| stats.evicted.get() > 0);
        evict(&mut pool);
        assert!(stats.evicted.get() == 1 && !pool.candidates.is_empty());
        state.keyspace.each(|_, partition| {
            partition.replication = Some(Box::new(Replication::new(Role::Replica, 2)));
        });
        stats.evicted.reset();
        assert_eq!(evict(&mut pool).1, Room::None);
        assert_eq!(stats.evicted.get(), 0);
    }

    #[test]
    fn a_locked_key_is_not_evicted_but_its_neighbour_is() {
        let mut config = Config::default();
        config.set("maxmemory-policy", "allkeys-lru").expect("correct");
        let state = State::new(config, 1, Default::default());
        let enter = || state.keyspace.enter(partition_of(b"{t}"));
        let keys = [&b"{t}a"[..], b"{t}b"];
        for key in keys {
            enter().dbs[0].put(hash(key), key, Payload::text(b"value"), Extras::default(), |_| 0, 0);
        }
        let survivors = || {
            // Samples are random, so one round may miss a key.
            for _ in 0..100 {
                evict(&state, state.stats.worker(0), 0, &mut Pool::default(), Scope::Shared, None, |_| false);
            }
            keys.map(|key| enter().dbs[0].find(hash(key), key).is_some())
        };
        let id = TransactionId { node: 1, number: 1 };
        enter().ledger_mut().lock(id, 1, KeyLocks::on(keys[0], Mode::Read), 0);
        assert_eq!(survivors(), [true, false]);
        assert!(enter().release(id));
        assert_eq!(survivors(), [false; 2]);
    }
}
