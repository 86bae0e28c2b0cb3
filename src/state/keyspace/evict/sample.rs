//! Finds the entries to evict.
//!
//! As in Redis, a few entries are sampled, the best candidates are kept in a small pool across calls, and the best of the pool
//! is evicted. The samples are neighbours in the table of one partition, so that the processor fetches them all at once. That
//! partition is drawn in proportion to its entries (`weights.rs`). If it has too few, others are sampled as well, so this works
//! whether memory is used by few keys or by many.
//!
//! Invariant: all candidates of a pool have the same policy, as the scores of different ones cannot be compared.

use super::model::Sampler;
use super::scope::{Policy, Ranking, Scope};
use super::weights::Weights;
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::state::State;
use crate::state::keyspace::access::AccessClock;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use smallvec::SmallVec;

/// The number of candidates kept.
const POOL: usize = 16;
/// The number of entries sampled for each one that `maxmemory-samples` requests: neighbours cost little.
const NEIGHBOURS: usize = 2;
/// How many partitions are drawn before the others are searched in their order.
const DRAWS: usize = 64;

/// A candidate for eviction, identified by its key's hash. Storing long keys would use up the memory that
/// eviction is to free, and another key with the same hash may be evicted just as well.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    /// Candidates with higher scores are evicted first.
    pub(crate) score: u64,
    pub(crate) policy: Policy,
    pub(crate) partition: u8,
    pub(crate) db: usize,
    /// Whether it is a tombstone or a stale value.
    pub(crate) is_remains: bool,
    pub(crate) hash: u32,
    /// Its access bits.
    pub(crate) bits: u32,
}

/// What a thread has sampled.
#[derive(Default)]
pub(super) struct Pool {
    /// In ascending order of their scores, so the next to evict is the last.
    pub(crate) candidates: Vec<Candidate>,
    /// Present once an adaptive policy has sampled.
    pub(crate) sampler: Option<Box<Sampler>>,
    weights: Weights,
}

/// The keys of a database in a partition, or their remains.
struct Table {
    db: usize,
    is_remains: bool,
    policy: Policy,
    /// The number of entries that the policy may evict, unless they are locked.
    count: usize,
}

type Tables = SmallVec<Table, 4>;

impl Table {
    /// The tables of database `db`, which holds `keys`, in which `policy` may evict something.
    fn of(keys: &Db, db: usize, policy: Policy) -> impl Iterator<Item = Table> + use<> {
        let counts = [(true, remains(keys)), (false, evictable(keys, policy) - remains(keys))];
        let tables = counts.map(|(is_remains, count)| Table { db, is_remains, policy, count });
        tables.into_iter().filter(|table| table.count > 0)
    }
}

/// The number of entries of a database that may be evicted, with the remains of keys.
pub(super) fn evictable(db: &Db, policy: Policy) -> usize {
    let keys = if policy.volatile { db.volatile_len() } else { db.len() };
    remains(db) + keys.saturating_sub(db.sessions())
}

fn remains(db: &Db) -> usize {
    db.remains().map_or(0, Db::len)
}

/// Adds samples of `scope` to the pool, from as many partitions as necessary; returns false if it skipped partitions
/// that were in use. With `copied_to`, that node must have copies of them. Partitions that have nothing to evict are added to
/// `barren`, and not visited again.
pub(super) fn fill(
    state: &State,
    pool: &mut Pool,
    rng: &mut fastrand::Rng,
    barren: &mut PartitionSet,
    scope: Scope,
    copied_to: Option<NodeId>,
    now_ms: i64,
) -> bool {
    let mut wanted = state.config.size(id::MAXMEMORY_SAMPLES).max(1) * NEIGHBOURS;
    let home = if let Scope::Cache(db) = scope { state.keyspace.sharding().home(db) } else { None };
    let start = home.unwrap_or_else(|| rng.u8(..));
    let (draws, steps) = if home.is_some() { (0, 1) } else { (DRAWS, PARTITIONS) };
    if home.is_none() {
        pool.weights.refresh(state, scope, now_ms);
    }
    let mut visited = *barren;
    let mut has_seen_all = true;
    // The first sample decides the policy.
    let mut decided = None;
    for turn in 0..draws + steps {
        let number = if turn < draws {
            pool.weights.draw(rng)
        } else {
            Some(start.wrapping_add((turn - draws) as u8))
        };
        let Some(number) = number.filter(|number| !visited.contains(*number)) else { continue };
        visited.insert(number);
        let Some(mut partition) = state.keyspace.try_enter(number) else {
            has_seen_all = false;
            continue;
        };
        let is_copied = |node| partition.replication.as_ref().is_some_and(|own| own.is_copied_to(node));
        if copied_to.is_some_and(|node| !is_copied(node)) || !partition.is_led() {
            barren.insert(number);
            continue;
        }
        let mut tables = Tables::new();
        for db in scope.range(state).filter(|db| !partition.dbs[*db].holds_nothing()) {
            let policy = scope.policy(state, db).filter(|policy| decided.is_none_or(|own| own == *policy));
            tables.extend(policy.into_iter().flat_map(|policy| Table::of(&partition.dbs[db], db, policy)));
        }
        if tables.is_empty() {
            if decided.is_none() {
                barren.insert(number);
            }
            continue;
        }
        has_seen_all &= !partition.is_reserved();
        if partition.is_locked_whole() || partition.is_misfiled() {
            continue;
        }
        // A table is chosen in proportion to its number of entries. If all of them are locked, the next one is tried.
        let mut at = rng.usize(..tables.iter().map(|table| table.count).sum::<usize>());
        let is_inside = |table: &Table| at.checked_sub(table.count).map(|rest| at = rest).is_none();
        let chosen = tables.iter().position(is_inside).unwrap_or(0);
        for &Table { db, is_remains, policy, .. } in tables[chosen..].iter().chain(&tables[..chosen]) {
            let (keys, is_pinned) = partition.evictable(db);
            let Some(table) = (if is_remains { keys.remains_mut() } else { Some(keys) }) else { continue };
            let is_random = policy.order == Ranking::Random;
            // Sessions are never evicted. If nearly all entries are sessions, each sample may scan the whole table.
            if table.sessions() > table.len() - table.len() / wanted.max(2) {
                wanted = 1;
            }
            let mut entries = table.sample(rng, policy.volatile, if is_random { 1 } else { wanted });
            entries.retain(|entry| !is_pinned(entry));
            if entries.is_empty() {
                continue;
            }
            if is_random || pool.candidates.first().is_some_and(|other| other.policy != policy) {
                pool.candidates.clear();
            }
            let place = Candidate { score: 0, policy, partition: number, db, is_remains, hash: 0, bits: 0 };
            offer_all(state, pool, scope, place, &entries, now_ms);
            wanted = if is_random { 0 } else { wanted.saturating_sub(entries.len()) };
            decided = Some(policy);
            break;
        }
        if wanted == 0 {
            break;
        }
    }
    has_seen_all
}

/// Scores `entries`, which lie where `place` says, and offers them to the pool.
fn offer_all(
    state: &State,
    pool: &mut Pool,
    scope: Scope,
    place: Candidate,
    entries: &[&Entry],
    now_ms: i64,
) {
    let clock = AccessClock::of_db(state, place.db);
    let tick = state.eviction.adaptive(scope).tick(now_ms);
    for entry in entries {
        let score = score(entry, place.policy.order, clock, now_ms).unwrap_or_else(|| {
            pool.sampler.get_or_insert_with(|| Sampler::new(state, scope, now_ms)).sample(entry, tick)
        });
        offer(&mut pool.candidates, Candidate { score, ..place }, entry);
    }
}

/// How good a candidate `entry` is; `None` if only a [`Sampler`] can tell.
pub(super) fn score(entry: &Entry, order: Ranking, clock: AccessClock, now_ms: i64) -> Option<u64> {
    Some(match order {
        Ranking::Adaptive => return None,
        Ranking::Lru => u64::from(AccessClock::idle_seconds(entry.clock(), now_ms)),
        Ranking::Lfu => u64::from(255 - clock.frequency(entry.clock(), now_ms)),
        Ranking::Ttl => entry.expires_at().map_or(0, |at_ms| u64::MAX - at_ms.max(0) as u64),
        Ranking::Random => 0,
    })
}

/// Puts `new`, with the hash of its `entry`, into the pool if it is better than the worst one there, or the pool has space.
fn offer(pool: &mut Vec<Candidate>, new: Candidate, entry: &Entry) {
    debug_assert!(pool.last().is_none_or(|other| other.policy == new.policy));
    let at = pool.partition_point(|other| other.score < new.score);
    if at == 0 && pool.len() == POOL {
        return;
    }
    let hash = hash(entry.key());
    if pool.iter().any(|other| (other.partition, other.db, other.hash) == (new.partition, new.db, hash)) {
        return;
    }
    pool.insert(at, Candidate { hash, bits: entry.clock(), ..new });
    if pool.len() > POOL {
        pool.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::keyspace::partition::partition_of;
    use crate::store::entry::{Extras, Payload};

    /// The candidates that one call of [`fill`] finds on a node with the keys 0 to `count`, each used one
    /// second after the previous one.
    fn found(count: u32, volatile: bool) -> Vec<Candidate> {
        let mut config = Config::default();
        config
            .set("maxmemory-policy", if volatile { "volatile-lru" } else { "allkeys-lru" })
            .expect("correct");
        let state = State::new(config, 1, Default::default());
        for n in 0..count {
            let key = n.to_string().into_bytes();
            // Every fourth key expires.
            let extras = Extras { expires_at: (n % 4 == 0).then_some(i64::MAX), ..Extras::default() };
            let mut partition = state.keyspace.enter(partition_of(&key));
            partition.dbs[0].put(hash(&key), &key, Payload::text(b"value"), extras, |_| n, 0);
        }
        let mut pool = Pool::default();
        fill(
            &state,
            &mut pool,
            &mut fastrand::Rng::with_seed(1),
            &mut PartitionSet::default(),
            Scope::Shared,
            None,
            i64::from(count) * 1000,
        );
        pool.candidates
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
