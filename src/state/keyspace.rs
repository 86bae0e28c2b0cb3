//! The partitions and their locks.
//!
//! A command enters the partitions it needs, does its work, and leaves. One rule avoids deadlock: a thread
//! that needs several partitions tries them all and, if one is taken, releases all and waits its turn
//! (`state/sync/queue.rs`), or does without, if it merely looks ahead; a thread that holds one never waits for another.
//! The exception is the one script that has the script lock (`state/scripts.rs`): it may wait for any partition.

pub(crate) mod access;
pub(crate) mod events;
pub mod evict;
pub(crate) mod expiry;
pub(crate) mod field_events;
pub(crate) mod lazyfree;
pub mod partition;
pub(crate) mod resharding;
pub(crate) mod usage;
pub mod version;

use super::replication::Replication;
use super::sync::lock::{Guard as LockGuard, Lock, YIELDS, retry};
use super::sync::queue::Queue;
use crate::store::db::Db;
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use partition::{PARTITIONS, Partition, PartitionSet};
use smallvec::SmallVec;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How many times to sleep while a command holds a partition, and for how long each time.
const SLEEPS: u32 = 50;
const SLEEP_INTERVAL: std::time::Duration = std::time::Duration::from_micros(50);

/// A partition that has been entered.
pub(crate) type Guard<'a> = LockGuard<'a, Partition>;
/// Partitions that have been entered, in ascending order.
pub(crate) type Held<'a> = SmallVec<(u8, Guard<'a>), 1>;

/// Scratch copies of a few partitions.
pub(crate) struct ScratchPartitions {
    numbers: PartitionSet,
    copies: Vec<Lock<Partition>>,
}

impl ScratchPartitions {
    /// Empty copies of `partitions`.
    pub(crate) fn new(partitions: impl Iterator<Item = u8>, databases: usize) -> ScratchPartitions {
        let copy = || {
            let mut partition = Partition::new(databases);
            partition.replication = Some(Box::new(Replication::scratch()));
            Lock::new(partition)
        };
        let numbers = PartitionSet::from_iter(partitions);
        ScratchPartitions { numbers, copies: numbers.iter().map(|_| copy()).collect() }
    }

    /// Enters all copies. No other thread uses them.
    pub(crate) fn enter(&self) -> Held<'_> {
        self.numbers.iter().zip(self.copies.iter().map(Lock::lock)).collect()
    }

    /// Enters the copy of partition `number`, if there is one.
    pub(crate) fn enter_one(&self, number: u8) -> Option<Guard<'_>> {
        self.numbers.contains(number).then(|| self.copies[usize::from(self.numbers.rank(number))].lock())
    }
}

/// All entries of a node.
pub struct Keyspace {
    partitions: Box<[CachePadded<Lock<Partition>>]>,
    /// Where requests wait for partitions that are in use.
    pub(crate) queue: Box<CachePadded<Queue>>,
    /// Invariant: at most `max_databases`.
    databases: AtomicUsize,
    max_databases: usize,
    present: resharding::Present,
    /// Work postponed because its partition was taken.
    put_off: Mutex<Vec<(u8, Work)>>,
}

/// Work to do in a partition.
type Work = Box<dyn FnOnce(&mut Partition) + Send>;

impl Keyspace {
    /// An empty keyspace of `databases` databases, for so many `workers`.
    pub(crate) fn for_workers(databases: usize, workers: usize) -> Keyspace {
        let counted = |number| {
            let mut partition = Partition::new(databases);
            partition.added = Some(usage::Added::default());
            partition.compression.number = Some(number as u8);
            CachePadded::new(Lock::new(partition))
        };
        let partitions = (0..PARTITIONS).map(counted).collect();
        Keyspace {
            partitions,
            queue: Box::new(CachePadded::new(Queue::new(workers))),
            databases: databases.into(),
            max_databases: databases,
            present: resharding::Present::new(workers),
            put_off: Mutex::default(),
        }
    }

    /// The number of databases.
    pub(crate) fn databases(&self) -> usize {
        self.databases.load(Ordering::Relaxed)
    }

    /// The number of databases that this node can hold. Other nodes may learn before it that the cluster has so many, so
    /// this is the limit for whatever they send.
    pub(crate) fn max_databases(&self) -> usize {
        self.max_databases
    }

    /// Sets the number of databases to that of the cluster.
    pub(crate) fn limit_databases(&self, count: usize) {
        assert!(count <= self.max_databases);
        self.databases.store(count, Ordering::Relaxed);
    }

    /// Enters a partition if it is free or becomes free within about a microsecond. If it is kept for other requests
    /// again and again, this waits its turn among them.
    #[inline(always)]
    pub(crate) fn try_enter(&self, partition: u8) -> Option<Guard<'_>> {
        self.glance(partition).or_else(|| self.enter_contended(partition))
    }

    /// Enters a partition, waiting as long as a command may hold it (some milliseconds), but not for a
    /// script, whether it is running or paused.
    pub(crate) fn enter_unless_scripted(&self, partition: u8) -> Option<Guard<'_>> {
        self.enter_soon(partition).filter(|partition| !partition.is_paused)
    }

    fn enter_soon(&self, partition: u8) -> Option<Guard<'_>> {
        (0..SLEEPS).find_map(|_| {
            let entered = self.overtake(partition, true);
            if entered.is_none() {
                std::thread::sleep(SLEEP_INTERVAL);
            }
            entered
        })
    }

    /// Enters a partition for the script that has the script lock, unless another script uses it for some milliseconds more.
    pub(crate) fn enter_for_script(&self, partition: u8) -> Option<Guard<'_>> {
        retry(|failures| {
            let entered =
                self.overtake(partition, failures >= YIELDS).filter(|partition| !partition.is_paused);
            (entered.is_some() || failures >= YIELDS + SLEEPS).then_some(entered)
        })
    }

    /// One attempt of a caller that blocks its thread. It goes before a request that waits its turn, which may be waiting
    /// for a partition that the caller holds. If it `may_queue`, it also gets a partition that passes from turn to turn.
    fn overtake(&self, partition: u8, may_queue: bool) -> Option<Guard<'_>> {
        match self.partitions[partition as usize].overtake() {
            None if may_queue => self.enter_contended(partition),
            entered => entered,
        }
    }

    #[cold]
    #[inline(never)]
    fn enter_contended(&self, partition: u8) -> Option<Guard<'_>> {
        self.queue.take_one(&self.partitions, partition)
    }

    /// Prefetches the lock of a partition.
    #[inline(always)]
    pub(crate) fn prefetch_lock(&self, partition: u8) {
        self.partitions[partition as usize].prefetch();
    }

    /// Enters a partition if it is free right now: for callers that merely look ahead.
    #[inline(always)]
    pub(crate) fn glance(&self, partition: u8) -> Option<Guard<'_>> {
        self.partitions[partition as usize].try_lock()
    }

    /// Whether each partition is free, or becomes free within some milliseconds.
    pub(crate) fn is_free(&self) -> bool {
        (0..=u8::MAX).all(|partition| self.enter_soon(partition).is_some())
    }

    /// Enters all of `partitions` (ascending, without duplicates) or none. If it needs several, it waits its turn, but
    /// not for a long script or command.
    pub(crate) fn try_enter_all(&self, partitions: impl Iterator<Item = u8>) -> Option<Held<'_>> {
        self.queue.take_all(&self.partitions, partitions)
    }

    /// [`Keyspace::try_enter_all`] for every partition.
    pub(crate) fn try_enter_every(&self) -> Option<Held<'_>> {
        self.try_enter_all(0..=u8::MAX)
    }

    /// Runs `work` in a partition at once or, if a script or another thread holds it, in
    /// [`Keyspace::catch_up`].
    pub(crate) fn work_in(&self, partition: u8, work: impl FnOnce(&mut Partition) + Send + 'static) {
        match self.try_enter(partition) {
            Some(mut entered) => work(&mut entered),
            None => self.put_off.lock().push((partition, Box::new(work))),
        }
    }

    /// Does postponed work where the partition is free now.
    pub(crate) fn catch_up(&self) {
        let put_off = std::mem::take(&mut *self.put_off.lock());
        for (partition, work) in put_off {
            self.work_in(partition, work);
        }
    }

    /// Enters a partition, waiting for it. Only for callers that hold no partition, and for the script
    /// that has the script lock.
    pub fn enter(&self, partition: u8) -> Guard<'_> {
        self.glance(partition)
            .unwrap_or_else(|| retry(|failures| self.overtake(partition, failures >= YIELDS)))
    }

    /// Visits every partition, one after the other. Only for callers that hold no partition.
    pub(crate) fn each(&self, mut visit: impl FnMut(u8, &mut Partition)) {
        for partition in 0..=u8::MAX {
            visit(partition, &mut self.enter(partition));
        }
    }

    /// The number of keys of database `db` that this node serves.
    pub(crate) fn len(&self, db: usize) -> usize {
        let mut len = 0;
        self.each(|_, partition| len += if partition.is_led() { partition.dbs[db].key_count() } else { 0 });
        len
    }

    /// The number of keys that this node serves in all databases.
    pub(crate) fn total_len(&self) -> usize {
        let mut len = 0;
        self.each(|_, partition| {
            len += if partition.is_led() { partition.dbs.used().map(Db::key_count).sum() } else { 0 };
        });
        len
    }

    /// Whether this node serves no keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.total_len() == 0
    }
}
