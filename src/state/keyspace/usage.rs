//! How much memory the databases of a node take, copies included.
//!
//! Named caches are counted for their quotas. A node inside another program counts all databases, as its allocator cannot
//! tell the node's memory from the program's. So does one that compresses. Each [`Db`](crate::store::db::Db) counts its own entries, and whoever has changed
//! a partition adds the difference to the sums here. Housekeeping does that for whoever has not.
//!
//! A worker keeps small differences to itself, within its *slack*, so that a write moves no cache line that all workers read. It sees its own,
//! and so evicts for what it has written.

use super::evict;
use super::partition::Partition;
use crate::config::cache::MAX_CACHES;

use crate::state::State;
use crate::state::sync::worker::present_worker;
use crossbeam::utils::CachePadded;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// The index of the sum over all databases.
const TOTAL: usize = MAX_CACHES + 1;
/// The slack of all workers together is at most one part in this many of a limit.
const SLACK_DIVISOR: usize = 128;
const MAX_SLACK_BYTES: usize = 128 << 10;

/// The sums over all partitions.
pub(crate) struct Usage {
    /// The databases that are counted even if they are no caches: all, or none.
    always: AtomicU64,
    is_embedded: AtomicBool,
    /// By database, then for all further ones, then the [`TOTAL`] of an embedded node. They wrap, as a difference may be negative.
    sums: Box<[CachePadded<AtomicUsize>]>,
    /// What each worker has not added to them yet.
    held: Box<[CachePadded<[AtomicUsize; TOTAL + 1]>]>,
    slack: CachePadded<AtomicUsize>,
}

/// What a partition has added to the sums.
#[derive(Default)]
pub(super) struct Added {
    /// By database.
    bytes: Vec<usize>,
}

impl Usage {
    pub(crate) fn new(workers: usize) -> Usage {
        let sums = (0..=TOTAL).map(|_| CachePadded::default()).collect();
        let held =
            (0..workers).map(|_| CachePadded::new([const { AtomicUsize::new(0) }; TOTAL + 1])).collect();
        Usage {
            always: AtomicU64::new(0),
            is_embedded: AtomicBool::new(false),
            sums,
            held,
            slack: CachePadded::default(),
        }
    }

    /// Makes the node's memory that of its databases. They must be empty.
    pub(crate) fn embed(&self) {
        self.is_embedded.store(true, Relaxed);
        self.count_all();
    }

    pub(crate) fn count_all(&self) {
        self.always.store(u64::MAX, Relaxed);
    }

    /// Whether the node's memory is that of its databases, and not what the allocator counts.
    #[inline(always)]
    pub(crate) fn is_embedded(&self) -> bool {
        self.is_embedded.load(Relaxed)
    }

    /// The memory of the cache with database `db`, in bytes.
    #[inline]
    pub(crate) fn of(&self, db: usize) -> usize {
        self.seen(db.min(MAX_CACHES))
    }

    /// The memory of all databases in bytes, if the node is embedded.
    #[inline]
    pub(crate) fn total(&self) -> Option<usize> {
        self.is_embedded().then(|| self.seen(TOTAL))
    }

    /// Adds what the workers hold to the sums, and to that of the allocator.
    pub(crate) fn collect(&self) {
        crate::memory::report_all();
        let all = self.held.iter().flat_map(|held| held.iter().zip(&self.sums));
        for (held, sum) in all.filter(|(held, _)| held.load(Relaxed) != 0) {
            sum.fetch_add(held.swap(0, Relaxed), Relaxed);
        }
    }

    /// The slack of each worker, in bytes.
    pub(super) fn slack(&self) -> usize {
        self.slack.load(Relaxed)
    }

    /// Takes the slack away until [`State::size_slack`], so that all workers agree on whether there is room.
    pub(super) fn tighten(&self) {
        if self.slack() != 0 {
            self.set_slack(0);
            self.collect();
        }
        crate::memory::report();
    }

    fn set_slack(&self, bytes: usize) {
        self.slack.store(bytes, Relaxed);
        if !self.is_embedded() {
            crate::memory::set_slack(bytes);
        }
    }

    #[inline]
    fn own(&self, at: usize) -> Option<&AtomicUsize> {
        Some(&self.held.get(present_worker()?)?[at])
    }

    #[inline]
    fn seen(&self, at: usize) -> usize {
        let bytes = self.sums[at].load(Relaxed).wrapping_add(self.own(at).map_or(0, |own| own.load(Relaxed)));
        // One worker may have removed what another has not added yet.
        bytes.cast_signed().max(0).cast_unsigned()
    }

    fn add(&self, at: usize, mut growth: usize) {
        if let Some(own) = self.own(at).filter(|_| self.slack() != 0) {
            if own.fetch_add(growth, Relaxed).wrapping_add(growth).cast_signed().unsigned_abs()
                <= self.slack()
            {
                return;
            }
            growth = own.swap(0, Relaxed);
        }
        self.sums[at].fetch_add(growth, Relaxed);
    }

    fn count(&self, partition: &mut Partition, counted: u64) {
        let Some(added) = &mut partition.added else { return };
        // Not all that there may be: a gateway allows for 16,384 in each partition.
        let count = added.bytes.len().max(partition.dbs.used().count());
        added.bytes.resize(count, 0);
        let catching_up = partition.replication.as_deref().filter(|own| !own.is_whole);
        partition.dbs.weigh(counted, count, |db, bytes| {
            let bytes = bytes + catching_up.map_or(0, |own| own.staged.expected_in(db));
            let growth = bytes.wrapping_sub(std::mem::replace(&mut added.bytes[db], bytes));
            if growth != 0 {
                self.add(db.min(MAX_CACHES), growth);
                if self.is_embedded() {
                    self.add(TOTAL, growth);
                }
            }
        });
    }
}

impl Partition {
    /// The bytes of database `db` that have been counted for this partition.
    pub(crate) fn counted_bytes(&self, db: usize) -> usize {
        self.added.as_ref().and_then(|added| added.bytes.get(db)).copied().unwrap_or(0)
    }
}

impl State {
    /// Sizes the workers' slack for the present limits. There is none while writes are refused.
    pub(crate) fn size_slack(&self) {
        let workers = self.usage.held.len();
        let limits = evict::Scope::all(self)
            .map(|scope| if evict::is_stuck(self, scope) { 0 } else { scope.limit(self) });
        let least = limits.fold(crate::memory::system_limit() / 2, usize::min);
        self.usage.set_slack(if workers == 1 {
            0
        } else {
            MAX_SLACK_BYTES.min(least / SLACK_DIVISOR / workers)
        });
    }

    /// The databases whose memory is counted.
    #[inline(always)]
    pub(crate) fn counted_databases(&self) -> u64 {
        self.usage.always.load(Relaxed) | self.caches.named()
    }

    /// Counts by how much the memory of `partition` has changed, once its new strings are compressed.
    #[inline(always)]
    pub(crate) fn count_memory(&self, partition: &mut Partition) {
        if let counted @ 1.. = self.counted_databases()
            && partition.dbs.has_unweighed(counted)
        {
            self.count_changes(partition, counted);
        }
    }

    #[inline(never)]
    fn count_changes(&self, partition: &mut Partition, counted: u64) {
        if self.compression.has_been_on() {
            self.compress_changes(partition);
        }
        self.usage.count(partition, counted);
    }
}
