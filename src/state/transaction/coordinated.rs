//! The distributed transactions that this node coordinates. Each worker keeps its own.

use super::TransactionId;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::sync::worker::PerWorker;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;

/// The transactions that this node coordinates.
#[derive(Default)]
pub(crate) struct Coordinated {
    /// The numbers of the running transactions. Their locks on other nodes must be released before this node exits.
    running: PerWorker<Mutex<HashSet<u64>>>,
    /// Transactions that all their participants have committed, each with the partitions that may now forget it.
    forgettable: PerWorker<Mutex<Vec<(TransactionId, PartitionSet)>>>,
    /// How many transactions ran under locks and were committed.
    pub(crate) locked: PerWorker<AtomicU64>,
    /// How many ordered transactions were committed.
    pub(crate) ordered: PerWorker<AtomicU64>,
    /// How many attempts were aborted by a conflict with another request.
    pub(crate) conflicts: PerWorker<AtomicU64>,
    /// How many requests have shared a transaction with others of their pipeline.
    pub(crate) combined: PerWorker<AtomicU64>,
    /// How many split reads have failed their validation, and were read again under locks.
    pub(crate) reread: PerWorker<AtomicU64>,
}

impl Coordinated {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Coordinated {
        Coordinated {
            running: PerWorker::new(workers),
            forgettable: PerWorker::new(workers),
            locked: PerWorker::new(workers),
            ordered: PerWorker::new(workers),
            conflicts: PerWorker::new(workers),
            combined: PerWorker::new(workers),
            reread: PerWorker::new(workers),
        }
    }

    /// Begins the transaction with this number.
    pub(crate) fn begin(&self, number: u64) {
        self.running.own().lock().insert(number);
    }

    /// Notes that this node will send nothing more for the transaction with this number.
    pub(crate) fn end(&self, number: u64) {
        let was_running = self.running.own().lock().remove(&number);
        debug_assert!(was_running, "a transaction ends on the worker that has begun it");
    }

    /// Whether the transaction with this number runs.
    pub(crate) fn is_running(&self, number: u64) -> bool {
        self.running.iter().any(|numbers| numbers.lock().contains(&number))
    }

    /// The numbers of the running transactions.
    pub(crate) fn running(&self) -> Vec<u64> {
        self.running.iter().flat_map(|numbers| numbers.lock().clone()).collect()
    }

    /// Whether no transaction is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.iter().all(|numbers| numbers.lock().is_empty())
    }

    /// Records that all participants know the outcome of `id`. Returns whether this worker has no other such record.
    pub(crate) fn note_forgettable(&self, id: TransactionId, partitions: PartitionSet) -> bool {
        let mut noted = self.forgettable.own().lock();
        noted.push((id, partitions));
        noted.len() == 1
    }

    /// Takes what [`Coordinated::note_forgettable`] has recorded on this worker.
    pub(crate) fn take_forgettable(&self) -> Vec<(TransactionId, PartitionSet)> {
        std::mem::take(&mut self.forgettable.own().lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sync::worker::run_beside;

    #[test]
    fn a_worker_needs_no_lock_of_another_which_still_sees_its_transactions() {
        let coordinated = Coordinated::new(2);
        let held = || (coordinated.running.own().lock(), coordinated.forgettable.own().lock());
        run_beside(held(), 1, || coordinated.begin(7));
        assert!(coordinated.is_running(7) && !coordinated.is_idle());
        assert_eq!(coordinated.running(), [7]);
        run_beside(held(), 1, || {
            let note =
                |number| coordinated.note_forgettable(TransactionId { node: 1, number }, PartitionSet::ALL);
            assert_eq!([note(6), note(7)], [true, false]);
            assert_eq!(coordinated.take_forgettable().len(), 2);
            assert!(note(8));
            coordinated.end(7);
        });
        assert!(!coordinated.is_running(7) && coordinated.is_idle());
        assert!(coordinated.take_forgettable().is_empty());
    }
}
