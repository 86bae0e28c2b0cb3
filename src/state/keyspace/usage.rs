//! How much memory the databases of a node take, copies included.
//!
//! Named caches are counted for their quotas. A node inside another program counts all databases, as its allocator cannot
//! tell the node's memory from the program's. Each [`Db`](crate::store::db::Db) counts its own entries, and whoever has changed
//! a partition adds the difference to the sums here. Housekeeping does that for whoever has not.

use super::partition::Partition;
use crate::config::cache::MAX_CACHES;
use crate::state::State;
use crossbeam::utils::CachePadded;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The sums over all partitions.
pub(crate) struct Usage {
    /// All databases for an embedded node, else none.
    always: AtomicU64,
    /// By database; the last stands for all further ones.
    by_db: Box<[CachePadded<AtomicUsize>]>,
    /// The memory of an embedded node.
    total: CachePadded<AtomicUsize>,
}

/// What a partition has added to the sums.
#[derive(Default)]
pub(super) struct Added {
    /// By database.
    bytes: Vec<usize>,
}

impl Default for Usage {
    fn default() -> Usage {
        let by_db = (0..=MAX_CACHES).map(|_| CachePadded::default()).collect();
        Usage { always: AtomicU64::new(0), by_db, total: CachePadded::default() }
    }
}

impl Usage {
    /// Makes the node's memory that of its databases. They must be empty.
    pub(crate) fn embed(&self) {
        self.always.store(u64::MAX, Relaxed);
    }

    /// Whether the node's memory is that of its databases, and not what the allocator counts.
    #[inline(always)]
    pub(crate) fn is_embedded(&self) -> bool {
        self.always.load(Relaxed) != 0
    }

    /// The memory of the cache with database `db`, in bytes.
    #[inline]
    pub(crate) fn of(&self, db: usize) -> usize {
        self.by_db[db.min(MAX_CACHES)].load(Relaxed)
    }

    /// The memory of all databases in bytes, if the node is embedded.
    #[inline]
    pub(crate) fn total(&self) -> Option<usize> {
        self.is_embedded().then(|| self.total.load(Relaxed))
    }

    #[inline(never)]
    fn count(&self, partition: &mut Partition, counted: u64) {
        let Some(added) = &mut partition.added else { return };
        added.bytes.resize(partition.dbs.count(), 0);
        partition.dbs.weigh(counted, |db, bytes| {
            let growth = bytes.wrapping_sub(std::mem::replace(&mut added.bytes[db], bytes));
            if growth != 0 {
                self.by_db[db.min(MAX_CACHES)].fetch_add(growth, Relaxed);
                if self.is_embedded() {
                    self.total.fetch_add(growth, Relaxed);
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
    /// The databases whose memory is counted.
    #[inline(always)]
    pub(crate) fn counted_databases(&self) -> u64 {
        self.usage.always.load(Relaxed) | self.caches.named()
    }

    /// Counts by how much the memory of `partition` has changed.
    #[inline(always)]
    pub(crate) fn count_memory(&self, partition: &mut Partition) {
        if let counted @ 1.. = self.counted_databases()
            && partition.dbs.has_unweighed(counted)
        {
            self.usage.count(partition, counted);
        }
    }
}
