//! The queue of transactions that wait for locks on this node: the oldest first.
//!
//! Without an order, if hundreds of transactions want the same keys, some would be served at once and others
//! only after seconds. A transaction keeps its age when it is tried again, so in the end it passes all others.
//!
//! The end of a transaction may arrive before its request for locks, if the request came over a link whose
//! worker was busy. So a transaction that ended without releasing anything is remembered for a while.
//!
//! Invariant: no transaction takes a lock that excludes one which an earlier one in the queue wants.

use super::{Locks, TransactionId};
use crate::state::sync::event_count::EventCount;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How long an ended transaction is remembered at least, in ns.
const REMEMBERED_NS: u64 = 30_000_000_000;

/// Transactions that wait, and those that have ended.
#[derive(Default)]
pub struct Queue {
    /// The waiting transactions, the oldest first.
    places: Mutex<Vec<Arc<Entry>>>,
    over: Mutex<Over>,
    /// Until when transactions do not begin here, in ns.
    held_back_until_ns: AtomicU64,
}

struct Entry {
    id: TransactionId,
    age: u64,
    locks: Locks,
    /// Counts the changes that may affect this transaction's turn.
    changes: EventCount,
}

/// Transactions that have ended.
#[derive(Default)]
struct Over {
    /// Those that ended since `since_ns`.
    new: HashSet<TransactionId>,
    /// Those that ended before.
    old: HashSet<TransactionId>,
    since_ns: u64,
}

/// A place in the queue, until it is dropped.
pub struct Waiting<'q> {
    queue: &'q Queue,
    place: Arc<Entry>,
}

impl Queue {
    /// Whether a transaction of this `age` would have to queue behind another for these `locks`.
    pub(crate) fn has_older(&self, age: u64, locks: &Locks) -> bool {
        self.places
            .lock()
            .iter()
            .take_while(|place| place.age <= age)
            .any(|place| place.locks.excludes(locks))
    }

    /// Queues `id` for `locks` behind all that are not younger.
    pub(crate) fn join_by_age(&self, id: TransactionId, age: u64, locks: Locks) -> Waiting<'_> {
        let place = Arc::new(Entry { id, age, locks, changes: EventCount::default() });
        let mut places = self.places.lock();
        let at = places.partition_point(|other| other.age <= age);
        places.insert(at, Arc::clone(&place));
        Waiting { queue: self, place }
    }

    /// Keeps transactions from beginning here until then. A request on the whole keyspace needs a time at which none is
    /// under way, which would never come under load.
    pub(crate) fn hold_back_until(&self, ns: u64) {
        self.held_back_until_ns.store(ns, Ordering::Relaxed);
    }

    /// Whether transactions do not begin here at present.
    pub(crate) fn is_held_back(&self, now_ns: u64) -> bool {
        now_ns < self.held_back_until_ns.load(Ordering::Relaxed)
    }

    /// Ends `id`, whose client is gone: from now on it neither waits nor locks anything.
    pub fn cancel(&self, id: TransactionId, now_ns: u64) {
        let mut over = self.over.lock();
        if now_ns.saturating_sub(over.since_ns) > REMEMBERED_NS {
            (over.old, over.since_ns) = (std::mem::take(&mut over.new), now_ns);
        }
        over.new.insert(id);
        drop(over);
        self.places.lock().iter().filter(|place| place.id == id).for_each(|place| place.changes.increase());
    }

    /// Forgets that `id` has ended, once everything it locked is released: it will ask for nothing more.
    pub fn forget(&self, id: TransactionId) {
        let mut over = self.over.lock();
        let _ = over.new.remove(&id) || over.old.remove(&id);
    }

    /// Whether `id` has ended.
    pub fn is_cancelled(&self, id: TransactionId) -> bool {
        let over = self.over.lock();
        over.new.contains(&id) || over.old.contains(&id)
    }

    /// Takes `leaving` out of the queue, and wakes the transactions whose turn it is then.
    fn leave(&self, leaving: &Arc<Entry>) {
        let mut places = self.places.lock();
        places.retain(|place| !Arc::ptr_eq(place, leaving));
        for (at, place) in places.iter().enumerate().filter(|(_, place)| place.locks.excludes(&leaving.locks))
        {
            if !places[..at].iter().any(|earlier| earlier.locks.excludes(&place.locks)) {
                place.changes.increase();
            }
        }
    }
}

impl Waiting<'_> {
    /// Whether no earlier transaction wants any of its keys.
    pub(crate) fn is_first(&self) -> bool {
        let all = self.queue.places.lock();
        let mut before = all.iter().take_while(|place| !Arc::ptr_eq(place, &self.place));
        !before.any(|place| place.locks.excludes(&self.place.locks))
    }

    /// Ready once it is this transaction's turn, or the transaction has ended.
    pub async fn turn(&self) {
        let is_over = || self.queue.is_cancelled(self.place.id);
        self.place.changes.wait_for(|_| self.is_first() || is_over()).await;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.queue.leave(&self.place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join<'q>(queue: &'q Queue, number: u64, partitions: &[u8]) -> Waiting<'q> {
        queue.join_by_age(
            TransactionId { node: 1, number },
            1,
            Locks::whole(partitions.iter().copied().collect()),
        )
    }

    #[test]
    fn locks_are_granted_in_order_of_arrival() {
        let queue = Queue::default();
        let [one, two, three, other] =
            [(1, &[1, 2][..]), (2, &[2, 3]), (3, &[3]), (4, &[4])].map(|(n, all)| join(&queue, n, all));
        let first = |all: &[&Waiting]| all.iter().map(|waiting| waiting.is_first()).collect::<Vec<_>>();
        assert_eq!(first(&[&one, &two, &three, &other]), [true, false, false, true]);
        let changes = |waiting: &Waiting| waiting.place.changes.get();
        let before = [&two, &three].map(changes);
        drop(one);
        assert_eq!(first(&[&two, &three, &other]), [true, false, true]);
        assert!(
            changes(&two) > before[0] && changes(&three) == before[1],
            "only those are called whose turn it is"
        );
        queue.cancel(three.place.id, 0);
        assert!(queue.is_cancelled(three.place.id) && changes(&three) > before[1]);
        assert!(!queue.is_cancelled(two.place.id));
    }

    /// A transaction's request for locks arrived after its end, and they were held for nothing.
    #[test]
    fn cancelled_transactions_are_remembered_for_a_while() {
        let queue = Queue::default();
        let [lost, released, later] = [1, 2, 3].map(|number| TransactionId { node: 1, number });
        queue.cancel(lost, REMEMBERED_NS);
        queue.cancel(released, REMEMBERED_NS);
        queue.forget(released);
        assert!(queue.is_cancelled(lost) && !queue.is_cancelled(released));
        queue.cancel(later, 2 * REMEMBERED_NS + 1);
        assert!(queue.is_cancelled(lost));
        queue.cancel(later, 4 * REMEMBERED_NS);
        assert!(queue.is_cancelled(later) && !queue.is_cancelled(lost));
    }
}
