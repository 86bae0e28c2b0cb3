//! Eviction: which entries are removed when memory is full.
//!
//! As in Redis, a few entries are sampled, the best candidates are kept in a small pool across calls, and the
//! best of the pool is evicted. The samples are neighbours in the table of one partition, chosen at random,
//! so that the processor fetches them all at once. If a partition has too few entries, the next ones are
//! sampled as well, so this works whether memory is used by few keys or by many.
//!
//! No request waits for long: a command that needs memory evicts for at most the time that
//! `maxmemory-eviction-tenacity` allows, and then others continue.
//!
//! In a cluster, replicas take memory, too, but a node evicts only entries that it serves. So it evicts its
//! share of the excess, and asks the primaries of its replicas to evict theirs ([`shares`]): otherwise the
//! fuller of two nodes would end up with nothing but replicas.
//!
//! The caller must not hold a partition.

use super::access::AccessClock;
use crate::cluster::metadata::NodeId;
use crate::config::{id, notify};
use crate::state::State;
use crate::state::memcache::watchers::Topic;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::stats::WorkerStats;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::time::{Duration, Instant};

/// The number of candidates kept.
const POOL: usize = 16;
/// The number of evictions attempted in one call, however long they take.
const MIN_ROUNDS: usize = 16;
/// How often to search again if a partition that may have evictable entries was in use.
const PASSES: usize = 20;
/// How long memory may exceed the limit because notifications about evicted keys take more memory than the
/// keys did, in ms.
const OVERHEAD_TIMEOUT_MS: i64 = 1000;
/// How long memory may exceed the limit while other nodes are to evict their share, in ms.
const OWED_TIMEOUT_MS: i64 = 500;
/// While only entries served by other nodes are left to evict, memory may exceed `maxmemory` by one part in
/// this many.
const OWED_DIVISOR: usize = 4;
/// How many copies of an evicted key exist while notifications are sent: the key itself, the message, and the
/// buffer it is sent from.
const ON_ITS_WAY: usize = 3;
/// The number of entries sampled for each one that `maxmemory-samples` requests: neighbours cost little.
const NEIGHBOURS: usize = 2;

/// A candidate for eviction, identified by its key's hash. Storing long keys would use up the memory that
/// eviction is to free, and another key with the same hash may be evicted just as well.
struct Candidate {
    /// Candidates with higher scores are evicted first.
    score: u64,
    partition: u8,
    db: usize,
    hash: u32,
}

/// The state of eviction. The pool holds the worst candidate first.
#[derive(Default)]
pub struct Eviction {
    pool: Mutex<Vec<Candidate>>,
    /// By how many bytes memory may exceed its limit, because enough has been evicted.
    excess: AtomicUsize,
    /// Until when this excess is tolerated, as Unix time in ms.
    borne_until_ms: AtomicI64,
    /// The number of the policy under which the last eviction found nothing to evict, plus 1; 0 if it found
    /// something.
    stuck_under: AtomicI64,
    /// The share of evictable entries that other nodes serve, in thousandths.
    foreign: AtomicUsize,
    /// The number of bytes that other nodes must evict but have not been told of yet.
    owed: AtomicUsize,
    /// The share of all entries that may be evicted, in thousandths.
    evictable: AtomicUsize,
}

impl Eviction {
    /// Records that memory usage is below its limit, so that there may be something to evict next time.
    pub fn note_room(&self) {
        self.stuck_under.store(0, Relaxed);
    }
}

/// The result of an eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// There is enough memory, or will be once clients have been notified of evicted keys.
    Made,
    /// There is more to evict than was done in one call.
    Wanted,
    /// Nothing can be evicted: commands that need memory must be refused.
    None,
}

/// The order in which a policy evicts entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Lru,
    Lfu,
    Ttl,
    Random,
}

/// Parses a policy into whether it is limited to keys that expire, and its order; `None` for `noeviction`.
fn policy(name: &str) -> Option<(bool, Order)> {
    let (scope, order) = name.split_once('-')?;
    let order = match order {
        "lru" => Order::Lru,
        "lfu" => Order::Lfu,
        "ttl" => Order::Ttl,
        _ => Order::Random,
    };
    Some((scope == "volatile", order))
}

/// Whether memory usage exceeds `maxmemory`. Replies and scripts do not count: evicting keys would not free them.
#[inline]
pub fn is_over(state: &State) -> bool {
    let max = state.config.size(id::MAXMEMORY);
    max != 0 && crate::memory::counted() > max
}

/// By how many bytes memory usage exceeds `maxmemory`, not counting memory that is about to be freed.
fn excess(state: &State) -> usize {
    crate::memory::report();
    let used = crate::memory::counted().saturating_sub(state.lazyfree.pending_bytes());
    used.saturating_sub(state.config.size(id::MAXMEMORY))
}

/// How long one call may evict; `None` means without limit.
fn time_budget(state: &State) -> Option<Duration> {
    match state.config.int(id::MAXMEMORY_EVICTION_TENACITY) {
        100.. => None,
        tenacity @ 11.. => Some(Duration::from_micros((500.0 * 1.15f64.powi(tenacity as i32 - 10)) as u64)),
        tenacity => Some(Duration::from_micros(50 * tenacity as u64)),
    }
}

/// Evicts entries until memory usage is below `maxmemory`, or would be without the notifications about
/// evicted keys. Such a notification may take more memory than the entry did, and evicting more entries for
/// it would end with an empty node. So this excess is tolerated for a while.
pub fn make_room(state: &State, stats: &WorkerStats, now_ms: i64) -> Room {
    if state.scripts.is_busy() || state.snapshots.keep_keys() {
        // A script that exceeds its time limit lets others run, but the keys it has seen must stay.
        return Room::Made;
    }
    let eviction = &state.eviction;
    let policy = state.config.int(id::MAXMEMORY_POLICY) + 1;
    // Only one thread evicts at a time, since the others would wait equally long. They return the result of
    // the previous eviction.
    let Some(mut pool) = eviction.pool.try_lock() else {
        return if eviction.stuck_under.load(Relaxed) == policy { Room::None } else { Room::Wanted };
    };
    // The previous eviction may have left an excess that is tolerated.
    let is_borne = now_ms < eviction.borne_until_ms.load(Relaxed);
    let borne = if is_borne { eviction.excess.load(Relaxed) } else { 0 };
    let wanted = excess(state).saturating_sub(borne);
    if wanted == 0 {
        eviction.stuck_under.store(0, Relaxed);
        return Room::Made;
    }
    let foreign = eviction.foreign.load(Relaxed);
    let own = (wanted - wanted.saturating_mul(foreign) / 1000) as i64;
    let is_enough = |freed: i64| freed >= own || excess(state) <= borne;
    let (freed, mut room) = evict(state, stats, now_ms, &mut pool, None, is_enough);
    let left = excess(state);
    // Other nodes must evict a proportional part, and the excess is tolerated until they have.
    let mut owed = (freed.max(0) as usize).saturating_mul(foreign) / (1000 - foreign).max(1);
    if room == Room::None && foreign > 0 && left < state.config.size(id::MAXMEMORY) / OWED_DIVISOR {
        (room, owed) = (Room::Made, left);
    }
    eviction.stuck_under.store(if room == Room::None { policy } else { 0 }, Relaxed);
    eviction.owed.fetch_add(owed, Relaxed);
    let bears = match room {
        Room::None => 0,
        Room::Wanted => borne + owed,
        Room::Made if foreign > 0 || is_borne => left.max(borne + owed),
        Room::Made => left * ON_ITS_WAY,
    };
    if bears > 0 {
        eviction.excess.store(bears, Relaxed);
        if !is_borne {
            let for_ms = if foreign > 0 { OWED_TIMEOUT_MS } else { OVERHEAD_TIMEOUT_MS };
            eviction.borne_until_ms.store(now_ms + for_ms, Relaxed);
        }
    }
    room
}

/// Evicts about `bytes` bytes of entries that `node` has copies of, because that node is out of memory.
/// Returns the bytes freed.
pub fn make_room_at(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    node: NodeId,
    bytes: usize,
) -> (usize, Room) {
    if state.scripts.is_busy() {
        return (0, Room::Made);
    }
    let mut pool = Vec::new();
    let (freed, room) = evict(state, stats, now_ms, &mut pool, Some(node), |freed| freed >= bytes as i64);
    (freed.max(0) as usize, room)
}

/// Evicts entries until `is_enough` accepts the number of freed bytes, which is returned. With `copied_to`,
/// evicts only entries that this node has copies of.
fn evict(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    pool: &mut Vec<Candidate>,
    copied_to: Option<NodeId>,
    is_enough: impl Fn(i64) -> bool,
) -> (i64, Room) {
    let policy = policy(state.config.choice(id::MAXMEMORY_POLICY));
    let Some((volatile, order)) = policy.filter(|_| !state.config.flag(id::IMPORT_MODE)) else {
        return (0, Room::None);
    };
    let mut rng = fastrand::Rng::new();
    let clock = AccessClock::of(&state.config);
    let score = |entry: &Entry| score(entry, order, clock, now_ms);
    let (began, time_budget) = (Instant::now(), time_budget(state));
    // How often nothing was found although some partition was in use.
    let mut passes = 0;
    let mut rounds = 0;
    // The memory freed by this call, not counting notifications.
    let mut freed = 0;
    while !is_enough(freed) {
        rounds += 1;
        if rounds > MIN_ROUNDS && time_budget.is_some_and(|budget| began.elapsed() >= budget) {
            return (freed, Room::Wanted);
        }
        if order == Order::Random {
            pool.clear();
        }
        let has_seen_all = fill(state, pool, &mut rng, Search { volatile, order, copied_to }, score);
        let Some(best) = pool.pop() else {
            if !has_seen_all && passes < PASSES {
                passes += 1;
                continue;
            }
            // A partition in use, for example by a script, may have entries to evict: the next call finds
            // out.
            return (freed, if has_seen_all { Room::None } else { Room::Wanted });
        };
        freed += evict_one(state, stats, now_ms, &best, volatile, score);
    }
    (freed, Room::Made)
}

/// Evicts a candidate if it may still be evicted; returns the number of freed bytes, not counting notifications.
fn evict_one(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    best: &Candidate,
    volatile: bool,
    score: impl Fn(&Entry) -> u64,
) -> i64 {
    let Some(mut partition) = state.keyspace.try_enter(best.partition) else { return 0 };
    let before = crate::memory::of_thread();
    // The partition may have been handed over since: only its primary evicts.
    let is_barred = partition.is_reserved() || !partition.is_led();
    let db = &mut partition.dbs[best.db];
    // The entry may have been used since it was sampled.
    let still_fits = |entry: &Entry| {
        !is_barred
            && !entry.has_lock()
            && (!volatile || entry.expires_at().is_some())
            && score(entry) >= best.score
    };
    let Some(entry) = db.remove_if(best.hash, still_fits) else { return 0 };
    // If there is little memory for all partitions, the space their tables reserve for new entries may be
    // most of it.
    db.release_unused();
    let mut notifications = growth(|| {
        state.key_changed(&mut partition, best.db, entry.key(), NOBODY);
        partition.tell_copies(best.partition);
    });
    drop(partition);
    stats.evicted.add(1);
    notifications += growth(|| {
        if state.memcache.watchers.want(Topic::Evictions) {
            let idle_s = AccessClock::idle_seconds(entry.clock(), now_ms);
            state.memcache.watchers.evicted(&entry, idle_s, now_ms);
        }
        state.notify(notify::EVICTED, "evicted", best.db, entry.key());
    });
    let in_thread = state.config.flag(id::LAZYFREE_LAZY_EVICTION);
    let pending = state.lazyfree.pending_bytes();
    drop(state.lazyfree.dispose_entry(entry, in_thread));
    let queued = state.lazyfree.pending_bytes().saturating_sub(pending) as i64;
    queued + before + notifications - crate::memory::of_thread()
}

/// By how many bytes `work` increases this thread's memory usage.
fn growth(work: impl FnOnce()) -> i64 {
    let before = crate::memory::of_thread();
    work();
    crate::memory::of_thread() - before
}

/// The number of bytes that each other node must evict of the entries this node has copies of, accumulated
/// since the last call.
pub fn shares(state: &State) -> Vec<(NodeId, usize)> {
    let eviction = &state.eviction;
    let Some((volatile, _)) = policy(state.config.choice(id::MAXMEMORY_POLICY)) else {
        eviction.foreign.store(0, Relaxed);
        eviction.evictable.store(0, Relaxed);
        return Vec::new();
    };
    let (map, me) = (state.cluster.map(), state.cluster.me());
    let (mut all, mut own, mut copies) = (0, 0, BTreeMap::<NodeId, usize>::new());
    for number in 0..=u8::MAX {
        // A script may hold the partition for long, and one of many makes little difference.
        let Some(partition) = state.keyspace.try_enter(number) else { continue };
        let entries: usize = partition.dbs.iter().map(|db| evictable(db, volatile)).sum();
        all += partition.dbs.iter().map(Db::len).sum::<usize>();
        match map.primary(number).filter(|node| *node != me) {
            Some(node) if !partition.is_led() => *copies.entry(node).or_default() += entries,
            _ => own += entries,
        }
    }
    let foreign: usize = copies.values().sum();
    eviction.foreign.store((foreign * 1000).checked_div(own + foreign).unwrap_or(0), Relaxed);
    eviction.evictable.store(((own + foreign) * 1000).checked_div(all).unwrap_or(1000), Relaxed);
    let owed = eviction.owed.swap(0, Relaxed);
    let share = |copied: usize| owed.saturating_mul(copied) / foreign.max(1);
    copies.into_iter().map(|(node, copied)| (node, share(copied))).filter(|(_, bytes)| *bytes > 0).collect()
}

/// How many bytes new copies may take at this node, including what can be evicted for them; `None` without a limit. A
/// little is left for clients.
pub(crate) fn room_for_copies(state: &State) -> Option<u64> {
    let max = Some(state.config.size(id::MAXMEMORY) as u64).filter(|max| *max != 0)?;
    let used = crate::memory::counted().saturating_sub(state.lazyfree.pending_bytes()) as u64;
    let kept = used * (1000 - state.eviction.evictable.load(Relaxed) as u64) / 1000;
    Some((max - max / 32).saturating_sub(kept))
}

/// The number of entries of a database that may be evicted.
fn evictable(db: &Db, volatile: bool) -> usize {
    if volatile { db.volatile_len() } else { db.len() }
}

/// Which entries may be evicted, and which of them first.
struct Search {
    /// Whether only those that expire.
    volatile: bool,
    order: Order,
    /// The node that must have copies of them, if any.
    copied_to: Option<NodeId>,
}

/// Adds samples to the pool, from as many partitions as necessary; returns false if it skipped partitions
/// that were in use.
fn fill(
    state: &State,
    pool: &mut Vec<Candidate>,
    rng: &mut fastrand::Rng,
    Search { volatile, order, copied_to }: Search,
    score: impl Fn(&Entry) -> u64,
) -> bool {
    let mut wanted = match order {
        Order::Random => 1,
        _ => state.config.size(id::MAXMEMORY_SAMPLES).max(1) * NEIGHBOURS,
    };
    let start = rng.u8(..);
    let mut has_seen_all = true;
    for step in 0..=u8::MAX {
        let number = start.wrapping_add(step);
        let Some(mut partition) = state.keyspace.try_enter(number) else {
            has_seen_all = false;
            continue;
        };
        let is_copied = |node| partition.replication.as_ref().is_some_and(|own| own.is_copied_to(node));
        if copied_to.is_some_and(|node| !is_copied(node)) {
            continue;
        }
        let count = |db: &Db| evictable(db, volatile);
        let total: usize = partition.dbs.iter().map(count).sum();
        if total == 0 || !partition.is_led() {
            continue;
        }
        if partition.is_reserved() {
            has_seen_all = false;
            continue;
        }
        // Databases are chosen in proportion to their number of entries.
        let mut at = rng.usize(..total);
        let chosen = partition.dbs.iter().enumerate().find(|(_, db)| {
            let is_inside = at < count(db);
            at = at.wrapping_sub(count(db));
            is_inside
        });
        let Some((index, _)) = chosen else { continue };
        let sample = partition.dbs[index].sample(rng, volatile, wanted);
        sample.iter().for_each(|entry| offer(pool, score(entry), number, index, entry));
        wanted = wanted.saturating_sub(sample.len());
        if wanted == 0 {
            break;
        }
    }
    has_seen_all
}

fn score(entry: &Entry, order: Order, clock: AccessClock, now_ms: i64) -> u64 {
    match order {
        Order::Lru => u64::from(AccessClock::idle_seconds(entry.clock(), now_ms)),
        Order::Lfu => u64::from(255 - clock.frequency(entry.clock(), now_ms)),
        Order::Ttl => entry.expires_at().map_or(0, |at_ms| u64::MAX - at_ms.max(0) as u64),
        Order::Random => 0,
    }
}

/// Puts an entry into the pool if it is a better candidate than the worst one there, or the pool has space.
fn offer(pool: &mut Vec<Candidate>, score: u64, partition: u8, db: usize, entry: &Entry) {
    let at = pool.partition_point(|other| other.score < score);
    if at == 0 && pool.len() == POOL {
        return;
    }
    let hash = hash(entry.key());
    if pool.iter().any(|other| (other.partition, other.db, other.hash) == (partition, db, hash)) {
        return;
    }
    pool.insert(at, Candidate { score, partition, db, hash });
    if pool.len() > POOL {
        pool.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::keyspace::partition::partition_of;
    use crate::state::replication::{Replication, Role};
    use crate::store::entry::{Extras, Payload};

    /// The candidates that one call of [`fill`] finds on a node with the keys 0 to `count`, each used one
    /// second after the previous one.
    fn found(count: u32, volatile: bool) -> Vec<Candidate> {
        let state = State::new(Config::default(), 1, Default::default());
        for n in 0..count {
            let key = n.to_string().into_bytes();
            // Every fourth key expires.
            let extras = Extras { expires_at: (n % 4 == 0).then_some(i64::MAX), ..Extras::default() };
            let mut partition = state.keyspace.enter(partition_of(&key));
            partition.dbs[0].put(hash(&key), &key, Payload::text(b"value"), extras, |_| n, 0);
        }
        let mut pool = Vec::new();
        let score = |entry: &Entry| u64::from(count - entry.clock());
        let search = Search { volatile, order: Order::Lru, copied_to: None };
        fill(&state, &mut pool, &mut fastrand::Rng::with_seed(1), search, score);
        pool
    }

    /// What had been sampled before a partition was handed over was then removed from the copy alone.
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
        let (mut pool, stats) = (Vec::new(), state.stats.worker(0));
        let evict =
            |pool: &mut Vec<Candidate>| evict(&state, stats, 0, pool, None, |_| stats.evicted.get() > 0);
        evict(&mut pool);
        assert!(stats.evicted.get() == 1 && !pool.is_empty());
        state.keyspace.each(|_, partition| {
            partition.replication = Some(Box::new(Replication::new(Role::Replica, 2)));
        });
        stats.evicted.reset();
        assert_eq!(evict(&mut pool).1, Room::None);
        assert_eq!(stats.evicted.get(), 0);
    }

    #[test]
    fn few_keys_are_all_candidates_and_the_one_longest_unused_is_the_best() {
        let scores: Vec<u64> = found(5, false).iter().map(|candidate| candidate.score).collect();
        assert_eq!(scores, [1, 2, 3, 4, 5]);
    }

    #[test]
    fn many_keys_are_sampled() {
        let pool = found(20_000, false);
        assert_eq!(pool.len(), 5 * NEIGHBOURS);
        assert!(pool.is_sorted_by_key(|candidate| candidate.score));
        // The longest unused of ten samples belongs to the older half, except one time in a thousand.
        assert!(pool.last().expect("just counted").score > 10_000);
    }

    #[test]
    fn only_keys_that_expire_are_candidates_where_the_policy_says_so() {
        let pool = found(20, true);
        let scores: Vec<u64> = pool.iter().map(|candidate| candidate.score).collect();
        assert_eq!(scores, [4, 8, 12, 16, 20]);
    }
}
