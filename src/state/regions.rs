//! The orders for the task that manages regions (`regions/`), and counts of the requests that span partitions.
//!
//! A database is a *candidate* for a region once it has had many of them. So is a prefix, if most keys of its transactions recur:
//! a job queue names the same few in most of them, beside those of one job, and a cache names others each time.

pub(crate) mod flushes;

use super::State;
use super::sync::event_count::EventCount;
use super::sync::mailbox::Mailbox;
use super::sync::worker::PerWorker;
use super::transaction::regions::Usage;
use crate::cluster::capacity::Capacity;
use crate::cluster::metadata::{NodeId, Settings};
use crate::config::id;
use flushes::Flushes;
use hashbrown::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Transactions at one node that make a prefix a candidate. For a database, batches count too.
pub(crate) const MIN_TRANSACTIONS: u64 = 500;
/// A worker adds so many transactions to the tallies at once, as all workers share those.
const BATCH: usize = 64;
/// The interval at which the counts of a prefix are halved.
const HALF_LIFE_NS: u64 = 600_000_000_000;
/// Maximum number of prefixes that are counted.
const MAX_TALLIES: usize = 256;
/// To make room for another prefix, those with fewer transactions than this are dropped.
const FEW_TRANSACTIONS: u64 = 8;
/// How many keys a tally remembers.
const RECENT_KEYS: usize = 64;
/// The time after its first trial before a prefix can be a candidate again.
const FIRST_BACKOFF_NS: u64 = 5_000_000_000;
/// Each further trial doubles the backoff, at most this many times.
const MAX_DOUBLINGS: u32 = 8;
/// The upper limit for the default of `region-max-size`.
const MAX_DEFAULT_BYTES: u64 = 64 << 20;
/// The default of `region-max-size` is the smallest node's memory, or the cache's quota, divided by this.
const DEFAULT_SHARE: u64 = 16;
/// A scan counts as ended after this time without a request.
const SCAN_PAUSE_NS: u64 = 10_000_000_000;

/// The callback for the outcome of an order. The error is a clause that the caller puts into its message.
pub(crate) type Done<T> = Box<dyn FnOnce(Result<T, String>) + Send>;

/// A request to the task that manages regions.
pub(crate) enum RegionRequest {
    /// Create a manual region with this database and prefix.
    Add(usize, Vec<u8>, Done<()>),
    /// Dissolve the region with this database and prefix.
    Remove(usize, Vec<u8>, Done<()>),
    /// Describe all regions.
    List(Done<Vec<Listed>>),
    /// Find out whether this candidate should be a region.
    Try(usize, Vec<u8>),
    /// Estimate the requests for the keys of a candidate.
    Count(usize, Vec<u8>, Done<Usage>),
    /// Let flushes go on once the table with this revision has been replaced.
    ReleaseFlushes(u64),
}

/// A region as CLUSTER REGION LIST shows it.
pub(crate) struct Listed {
    pub(crate) db: usize,
    pub(crate) prefix: Vec<u8>,
    pub(crate) node: Option<NodeId>,
    pub(crate) home: u8,
    /// `None` if its node does not answer.
    pub(crate) usage: Option<Usage>,
    pub(crate) made: &'static str,
    pub(crate) state: &'static str,
}

/// A node's state for managing regions: queued orders, what moves have to wait for, and the tallies of prefixes.
#[derive(Default)]
pub(crate) struct RegionState {
    pub(crate) orders: Mailbox<RegionRequest>,
    pub(crate) flushes: Flushes,
    pub(crate) growth: Growth,
    /// The tasks of this process that have the turn for a change of databases, or ask for it (`regions/turn.rs`).
    pub(crate) tasks: Mutex<Vec<u64>>,
    /// A client's id, and the settings that release the turn. Its running command proposes them together with its directives.
    ending: Mutex<Option<(u64, Settings)>>,
    /// For each database, the time of the latest request here of a scan that a move has restarted.
    rescanned_ns: Mutex<HashMap<usize, u64>>,
    /// Keyed by the database's number followed by the prefix.
    tallies: Mutex<HashMap<Box<[u8]>, Tally>>,
    untallied: PerWorker<Mutex<Vec<Untallied>>>,
}

/// Has the regions checked as soon as this node's memory has grown by what they may still take.
#[derive(Default)]
pub(crate) struct Growth {
    /// 0 while there is none.
    ceiling: AtomicUsize,
    pub(crate) alarms: EventCount,
}

impl Growth {
    pub(crate) fn set_ceiling(&self, bytes: usize) {
        self.ceiling.store(bytes, Ordering::Relaxed);
    }

    /// Call this for each request in a region.
    pub(crate) fn look(&self) {
        let ceiling = self.ceiling.load(Ordering::Relaxed);
        if ceiling != 0 && crate::memory::counted() > ceiling {
            self.set_ceiling(0);
            self.alarms.increase();
        }
    }
}

/// A transaction or batch that has yet to be added to the tallies of its database and its prefix.
struct Untallied {
    db: usize,
    /// Empty if it has none.
    prefix: SmallVec<u8, 48>,
    hashes: SmallVec<u32, 16>,
    commands: u64,
    is_batch: bool,
    at_ns: u64,
}

/// The distributed transactions of one prefix, or all that spans partitions in one database.
struct Tally {
    transactions: u64,
    /// The number of keys that the transactions have named.
    keys: u64,
    /// The number of named keys that were in `recent`.
    recurring: u64,
    /// A ring of the hashes of the latest new keys.
    recent: [u32; RECENT_KEYS],
    halved_ns: u64,
    totals: Totals,
    /// How often the prefix has been a candidate.
    trials: u32,
    /// The earliest time at which the prefix can be a candidate again.
    backoff_until_ns: u64,
}

/// What a tally has counted in all.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// Transactions that need their keys together, pipelines and commands that work key by key, and the commands of both.
    pub(crate) transactions: u64,
    pub(crate) batches: u64,
    pub(crate) commands: u64,
    /// For a prefix: the keys that were named, and those of them that were not among the recent ones.
    pub(crate) keys: u64,
    pub(crate) fresh: u64,
}

fn name(db: usize, prefix: &[u8]) -> SmallVec<u8, 64> {
    db.to_le_bytes().iter().chain(prefix).copied().collect()
}

impl Tally {
    fn new(now_ns: u64) -> Tally {
        Tally {
            transactions: 0,
            keys: 0,
            recurring: 0,
            recent: [0; _],
            halved_ns: now_ns,
            totals: Totals::default(),
            trials: 0,
            backoff_until_ns: 0,
        }
    }

    fn count(&mut self, hashes: &[u32], now_ns: u64) {
        let halvings = now_ns.saturating_sub(self.halved_ns) / HALF_LIFE_NS;
        if halvings > 0 {
            let shift = halvings.min(63);
            self.transactions >>= shift;
            self.keys >>= shift;
            self.recurring >>= shift;
            self.halved_ns = now_ns;
        }
        self.transactions += 1;
        for hash in hashes.iter().copied() {
            self.keys += 1;
            self.totals.keys += 1;
            if self.recent.contains(&hash) {
                self.recurring += 1;
            } else {
                self.recent[self.totals.fresh as usize % RECENT_KEYS] = hash;
                self.totals.fresh += 1;
            }
        }
    }
}

impl RegionState {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> RegionState {
        RegionState { untallied: PerWorker::new(workers), ..RegionState::default() }
    }

    /// Runs a `command` of the `client`. If it changes directives, the cluster takes them together with `ending`, or not at all.
    pub(crate) fn with_ending(&self, client: u64, ending: Settings, command: impl FnOnce()) {
        if !ending.is_empty() {
            *self.ending.lock() = Some((client, ending));
        }
        command();
        self.take_ending(client);
    }

    /// Takes the settings that have to go with the directives of this `client`.
    pub(crate) fn take_ending(&self, client: u64) -> Settings {
        self.ending
            .lock()
            .take_if(|(owner, _)| *owner == client)
            .map(|(_, ending)| ending)
            .unwrap_or_default()
    }

    /// Holds new flushes back until the table with this `revision` is replaced. Returns whether a step may follow.
    pub(crate) fn hold_flushes(&self, revision: u64) -> bool {
        if self.flushes.hold(revision) {
            self.orders.send(RegionRequest::ReleaseFlushes(revision));
        }
        self.flushes.allow_step(revision)
    }

    /// Notes a request of a scan that a move in database `db` has restarted.
    pub(crate) fn note_rescan(&self, db: usize, now_ns: u64) {
        self.rescanned_ns.lock().insert(db, now_ns);
    }

    /// Whether a restarted scan of database `db` may still be running.
    pub(crate) fn is_rescanned(&self, db: usize, now_ns: u64) -> bool {
        self.rescanned_ns.lock().get(&db).is_some_and(|at_ns| now_ns < at_ns + SCAN_PAUSE_NS)
    }

    /// Counts a distributed transaction of so many `commands`, whose keys have this `prefix` and these `hashes`.
    pub(crate) fn count(&self, db: usize, prefix: &[u8], hashes: &[u32], commands: u64, at_ns: u64) {
        self.add(Untallied {
            db,
            prefix: prefix.into(),
            hashes: hashes.into(),
            commands,
            is_batch: false,
            at_ns,
        });
    }

    fn add(&self, untallied: Untallied) {
        let mut batch = self.untallied.own().lock();
        batch.push(untallied);
        if batch.len() >= BATCH {
            self.tally_batch(&mut batch);
        }
    }

    /// Adds to the tallies all that the workers have counted. Call this now and then, as a batch may never become full.
    pub(crate) fn update_tallies(&self) {
        for batch in self.untallied.iter() {
            self.tally_batch(&mut batch.lock());
        }
    }

    fn tally_batch(&self, batch: &mut Vec<Untallied>) {
        if batch.is_empty() {
            return;
        }
        let mut tallies = self.tallies.lock();
        for untallied in batch.drain(..) {
            self.tally(&mut tallies, b"", &untallied);
            if !untallied.prefix.is_empty() {
                self.tally(&mut tallies, &untallied.prefix, &untallied);
            }
        }
    }

    fn tally(&self, tallies: &mut HashMap<Box<[u8]>, Tally>, prefix: &[u8], untallied: &Untallied) {
        let Untallied { db, commands, is_batch, at_ns: now_ns, .. } = *untallied;
        let name = name(db, prefix);
        if !tallies.contains_key(&*name) {
            if tallies.len() >= MAX_TALLIES {
                tallies.retain(|_, tally| {
                    tally.transactions = tally.transactions.saturating_sub(1);
                    tally.transactions >= FEW_TRANSACTIONS || tally.backoff_until_ns > now_ns
                });
                return;
            }
            tallies.insert(name[..].into(), Tally::new(now_ns));
        }
        let tally = tallies.get_mut(&*name).expect("it is there");
        tally.count(if prefix.is_empty() { &[] } else { &untallied.hashes }, now_ns);
        tally.totals.commands += commands;
        *if is_batch { &mut tally.totals.batches } else { &mut tally.totals.transactions } += 1;
        if tally.transactions >= MIN_TRANSACTIONS
            && (prefix.is_empty() || 2 * tally.recurring > tally.keys)
            && now_ns >= tally.backoff_until_ns
        {
            tally.backoff_until_ns = now_ns + (FIRST_BACKOFF_NS << tally.trials.min(MAX_DOUBLINGS));
            tally.transactions = 0;
            tally.keys = 0;
            tally.recurring = 0;
            tally.trials += 1;
            self.orders.send(RegionRequest::Try(db, prefix.to_vec()));
        }
    }

    /// The totals of `prefix`.
    pub(crate) fn totals(&self, db: usize, prefix: &[u8]) -> Totals {
        self.update_tallies();
        self.tallies.lock().get(&*name(db, prefix)).map(|tally| tally.totals).unwrap_or_default()
    }

    /// Gives the maximum backoff to a `prefix` whose region is dissolved, so that it is not created again soon.
    pub(crate) fn back_off(&self, db: usize, prefix: &[u8], now_ns: u64) {
        let tally =
            Tally { backoff_until_ns: now_ns + (FIRST_BACKOFF_NS << MAX_DOUBLINGS), ..Tally::new(now_ns) };
        self.tallies.lock().insert(name(db, prefix)[..].into(), tally);
    }
}

impl State {
    /// Whether the cluster may have automatic regions. Clients that are redirected know only of slots.
    pub(crate) fn makes_regions(&self) -> bool {
        self.config.flag(id::REGION_AUTO) && self.config.choice(id::REDIRECT) != "moved"
    }

    /// Counts a pipeline, or a command that works key by key, whose keys lie in several partitions of database `db`.
    pub(crate) fn count_batch(&self, db: usize, commands: usize) {
        if self.makes_regions() {
            let (prefix, hashes, at_ns) = (SmallVec::new(), SmallVec::new(), self.cluster.now_ns());
            self.regions.add(Untallied {
                db,
                prefix,
                hashes,
                commands: commands as u64,
                is_batch: true,
                at_ns,
            });
        }
    }

    /// The size beyond which an automatic region of database `db` is dissolved, in bytes.
    pub(crate) fn region_max_bytes(&self, db: usize) -> u64 {
        let map = self.cluster.map();
        let shares =
            map.serving_nodes().filter_map(|node| Some(Capacity::of(&map, node)?.bytes / DEFAULT_SHARE));
        let quota = Some(self.caches.quota(db) as u64).filter(|quota| *quota != 0);
        match self.config.size(id::REGION_MAX_SIZE) {
            0 => shares.chain(quota.map(|quota| quota / DEFAULT_SHARE)).fold(MAX_DEFAULT_BYTES, u64::min),
            bytes => bytes as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sync::worker::run_beside;
    use std::task::{Context, Poll, Waker};

    /// How often `transactions`, one in each millisecond, make their prefix a candidate.
    fn trials(transactions: impl Iterator<Item = Vec<u32>>) -> usize {
        let regions = RegionState::default();
        (0..)
            .zip(transactions)
            .for_each(|(ms, hashes)| regions.count(0, b"app:", &hashes, 1, ms * 1_000_000));
        regions.update_tallies();
        match std::pin::pin!(regions.orders.receive()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(orders) => orders
                .iter()
                .filter(|order| matches!(order, RegionRequest::Try(_, prefix) if !prefix.is_empty()))
                .count(),
            Poll::Pending => 0,
        }
    }

    #[test]
    fn a_queue_is_a_candidate_but_a_cache_with_an_index_is_not() {
        assert_eq!(trials((100..599).map(|job| vec![1, 2, 3, job])), 0);
        assert_eq!(trials((100..600).map(|job| vec![1, 2, 3, job])), 1);
        assert_eq!(trials((100..50_000).map(|item| vec![1, item])), 0);
        assert_eq!(trials((100..50_000).map(|item| vec![item, item + 1_000_000])), 0);
    }

    /// Two keys of a queue may have the same place among the recent hashes, as in one queue of twenty. They must not
    /// keep pushing each other out.
    #[test]
    fn a_queue_is_a_candidate_whatever_its_hashes_are() {
        assert_eq!(trials((100..600).map(|job| vec![1 << 16, 2 << 16, 3 << 16, job << 16])), 1);
    }

    #[test]
    fn a_candidate_that_is_turned_down_is_tried_ever_more_rarely() {
        assert_eq!(trials((0..100_000).map(|_| vec![1, 2])), 5);
    }

    #[test]
    fn workers_lock_the_tallies_once_for_a_batch_and_lose_no_count() {
        let regions = RegionState::new(2);
        let count = || regions.count(0, b"app:", &[1, 2], 1, 0);
        run_beside(regions.tallies.lock(), 1, || (1..BATCH).for_each(|_| count()));
        (0..BATCH).for_each(|_| count());
        assert!(regions.untallied.own().lock().is_empty());
        assert_eq!(regions.totals(0, b"app:").keys, 2 * (2 * BATCH as u64 - 1));
    }
}
