//! The queue of transactions that wait for locks on this node: the oldest first.
//!
//! Without an order, if hundreds of transactions want the same keys, some would be served at once and others
//! only after seconds. A transaction keeps its age when it is tried again, so in the end it passes all others.
//!
//! The end of a transaction may arrive before its request for locks, if the request came over a link whose
//! worker was busy. So a transaction that ended without releasing anything is remembered, until the window of its
//! coordinator refuses it instead, or no link is left by which the request could come (`state/cluster/awaited.rs`).
//!
//! A transaction takes the queue's mutex only if it has to wait, or if another waits in one of its partitions.
//!
//! Invariant: no transaction takes a lock that excludes one which an earlier one in the queue wants.

use super::{Locks, TransactionId};
use crate::cluster::metadata::PARTITIONS;
use crate::state::cluster::awaited::{Senders, Status};
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::{Hold, Holds};
use crossbeam::utils::CachePadded;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Cancellations are sharded by transaction number. The count is prime, as all those numbers are even.
const SHARDS: u64 = 61;

/// The transactions that wait for locks, and those that were cancelled.
pub(crate) struct Queue {
    /// The waiting transactions, the oldest first.
    entries: Mutex<Vec<Arc<Entry>>>,
    /// For each partition, how many of them want locks in it.
    waiters: Box<[AtomicU32]>,
    cancelled: Box<[CachePadded<Mutex<Cancelled>>]>,
    /// The requests on the whole keyspace for which transactions do not begin here, and whether there may be any.
    holds: Mutex<Holds>,
    has_holds: AtomicBool,
}

struct Entry {
    id: TransactionId,
    age: u64,
    locks: Locks,
    /// Counts the changes that may affect this transaction's turn.
    changes: EventCount,
}

/// The cancelled transactions of one shard.
#[derive(Default)]
struct Cancelled {
    ids: HashSet<TransactionId>,
    /// The windows by which `ids` was last tidied.
    settled: Senders,
    /// How many transactions of this shard are in the queue, where a cancellation has to wake them.
    queued: usize,
}

/// A transaction's entry in the queue. Dropping it leaves the queue.
pub(crate) struct Waiting<'q> {
    queue: &'q Queue,
    entry: Arc<Entry>,
}

impl Default for Queue {
    fn default() -> Queue {
        Queue {
            entries: Mutex::default(),
            waiters: (0..PARTITIONS).map(|_| AtomicU32::new(0)).collect(),
            cancelled: (0..SHARDS).map(|_| CachePadded::default()).collect(),
            holds: Mutex::default(),
            has_holds: AtomicBool::new(false),
        }
    }
}

impl Queue {
    /// Whether a transaction of this `age` would have to queue behind another for these `locks`.
    pub(crate) fn has_older(&self, age: u64, locks: &Locks) -> bool {
        if self.waiters_for(locks).all(|count| count.load(Ordering::Acquire) == 0) {
            return false;
        }
        self.entries
            .lock()
            .iter()
            .take_while(|entry| entry.age <= age)
            .any(|entry| entry.locks.excludes(locks))
    }

    /// Queues `id` for `locks` behind all that are not younger.
    pub(crate) fn join_by_age(&self, id: TransactionId, age: u64, locks: Locks) -> Waiting<'_> {
        let entry = Arc::new(Entry { id, age, locks, changes: EventCount::default() });
        self.shard(id).lock().queued += 1;
        for count in self.waiters_for(&entry.locks) {
            count.fetch_add(1, Ordering::AcqRel);
        }
        let mut entries = self.entries.lock();
        let at = entries.partition_point(|other| other.age <= age);
        entries.insert(at, Arc::clone(&entry));
        Waiting { queue: self, entry }
    }

    /// Keeps transactions from beginning here. A request on the whole keyspace needs a moment at which no transaction is under way,
    /// which would never come under load.
    pub(crate) fn hold_back(&self, hold: Hold) {
        let mut holds = self.holds.lock();
        holds.add(hold);
        self.has_holds.store(true, Ordering::Relaxed);
    }

    /// What keeps transactions from beginning here, if anything.
    pub(crate) fn hold(&self) -> Option<Hold> {
        if !self.has_holds.load(Ordering::Relaxed) {
            return None;
        }
        let mut holds = self.holds.lock();
        let last = holds.last().cloned();
        self.has_holds.store(last.is_some(), Ordering::Relaxed);
        last
    }

    /// Cancels `id`: from now on it neither waits nor locks anything.
    pub(crate) fn cancel(&self, id: TransactionId) {
        let mut cancelled = self.shard(id).lock();
        cancelled.ids.insert(id);
        if cancelled.queued == 0 {
            return;
        }
        drop(cancelled);
        for entry in self.entries.lock().iter().filter(|entry| entry.id == id) {
            entry.changes.increase();
        }
    }

    /// Forgets that `id` was cancelled. All its requests for locks must have arrived, and the locks been released.
    pub(crate) fn forget(&self, id: TransactionId) {
        self.shard(id).lock().ids.remove(&id);
    }

    /// Forgets the cancelled transactions that no coordinator awaits. `senders` must be no older than at its last call.
    pub(crate) fn tidy(&self, senders: impl Fn() -> Senders) {
        for mut cancelled in self.cancelled.iter().map(|shard| shard.lock()) {
            if !cancelled.ids.is_empty() {
                let Cancelled { ids, settled, .. } = &mut *cancelled;
                *settled = senders();
                ids.retain(|id| settled.status(id.number) == Status::Awaited);
                ids.shrink_to_fit();
            }
        }
    }

    /// Whether `id` was cancelled, or is known to have ended.
    pub(crate) fn is_cancelled(&self, id: TransactionId) -> bool {
        let cancelled = self.shard(id).lock();
        cancelled.ids.contains(&id) || cancelled.settled.status(id.number) == Status::Done
    }

    fn shard(&self, id: TransactionId) -> &Mutex<Cancelled> {
        &self.cancelled[(id.number % SHARDS) as usize]
    }

    /// The counts of the waiters in the partitions of these `locks`.
    fn waiters_for(&self, locks: &Locks) -> impl Iterator<Item = &AtomicU32> {
        locks.0.iter().map(|(partition, _)| &self.waiters[usize::from(*partition)])
    }

    /// Takes `leaving` out of the queue, and wakes the transactions whose turn it is then.
    fn leave(&self, leaving: &Arc<Entry>) {
        self.shard(leaving.id).lock().queued -= 1;
        for count in self.waiters_for(&leaving.locks) {
            count.fetch_sub(1, Ordering::AcqRel);
        }
        let mut entries = self.entries.lock();
        entries.retain(|entry| !Arc::ptr_eq(entry, leaving));
        for (at, entry) in
            entries.iter().enumerate().filter(|(_, entry)| entry.locks.excludes(&leaving.locks))
        {
            if !entries[..at].iter().any(|earlier| earlier.locks.excludes(&entry.locks)) {
                entry.changes.increase();
            }
        }
    }
}

impl Waiting<'_> {
    /// Whether no earlier transaction in the queue wants a lock that excludes one of this transaction's.
    pub(crate) fn is_first(&self) -> bool {
        let entries = self.queue.entries.lock();
        let mut before = entries.iter().take_while(|entry| !Arc::ptr_eq(entry, &self.entry));
        !before.any(|entry| entry.locks.excludes(&self.entry.locks))
    }

    /// Ready once the transaction has ended or, unless it `was_first` already, it is its turn.
    pub(crate) async fn changed(&self, was_first: bool) {
        let is_cancelled = || self.queue.is_cancelled(self.entry.id);
        self.entry.changes.wait_for(|_| (!was_first && self.is_first()) || is_cancelled()).await;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.queue.leave(&self.entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::cluster::awaited::Awaited;
    use crate::state::cluster::awaited::tests::{YEAR_NS, gateway, known_at};
    use crate::state::sync::worker::run_beside;
    use crate::state::transaction::Use;

    fn join<'q>(queue: &'q Queue, number: u64, partitions: &[u8]) -> Waiting<'q> {
        queue.join_by_age(
            TransactionId { node: 1, number },
            1,
            partitions.iter().copied().map(Use::whole).collect(),
        )
    }

    #[test]
    fn locks_are_granted_in_order_of_arrival() {
        let queue = Queue::default();
        let [one, two, three, other] =
            [(1, &[1, 2][..]), (2, &[2, 3]), (3, &[3]), (4, &[4])].map(|(n, all)| join(&queue, n, all));
        let first = |all: &[&Waiting]| all.iter().map(|waiting| waiting.is_first()).collect::<Vec<_>>();
        assert_eq!(first(&[&one, &two, &three, &other]), [true, false, false, true]);
        let changes = |waiting: &Waiting| waiting.entry.changes.get();
        let before = [&two, &three].map(changes);
        drop(one);
        assert_eq!(first(&[&two, &three, &other]), [true, false, true]);
        assert!(
            changes(&two) > before[0] && changes(&three) == before[1],
            "only those are called whose turn it is"
        );
        queue.cancel(three.entry.id);
        assert!(queue.is_cancelled(three.entry.id) && changes(&three) > before[1]);
        assert!(!queue.is_cancelled(two.entry.id));
    }

    #[test]
    fn a_request_for_locks_that_arrives_years_after_its_transaction_has_ended_is_refused() {
        let (queue, member, coordinator) = (Queue::default(), Awaited::new(1), gateway(1 << 60));
        let allotments = [(); 4].map(|()| coordinator.begin(0, 1));
        let ids =
            allotments.each_ref().map(|allotment| TransactionId { node: 1, number: allotment.number(0) });
        let [ended, unreported, released, _running] = ids;
        let after = |years| {
            queue.tidy(|| known_at(&member, years * YEAR_NS));
            let kept: usize = queue.cancelled.iter().map(|shard| shard.lock().ids.len()).sum();
            (ids.map(|id| queue.is_cancelled(id)), kept)
        };
        let link = member.link(1 << 60);
        [ended, unreported, released].into_iter().for_each(|id| queue.cancel(id));
        queue.forget(released);
        assert_eq!(after(1), ([true, true, false, false], 2));
        coordinator.end(&allotments[0], 0);
        member.learn(coordinator.own());
        assert_eq!(after(2), ([true, true, false, false], 1));
        drop(link);
        assert_eq!(after(3).1, 0, "the coordinator is gone");
    }

    #[test]
    fn a_transaction_in_partitions_without_waiters_does_not_lock_the_queue() {
        let queue = Queue::default();
        let whole = |partition| Locks::from_iter([Use::whole(partition)]);
        let waiting = join(&queue, 2, &[1]);
        drop(join(&queue, 4, &[2]));
        assert!(queue.has_older(5, &whole(1)));
        run_beside((queue.entries.lock(), queue.shard(waiting.entry.id).lock()), 1, || {
            let id = TransactionId { node: 1, number: 4 };
            assert!(!queue.has_older(5, &whole(2)) && !queue.is_cancelled(id));
            queue.cancel(id);
            queue.forget(id);
        });
    }
}
