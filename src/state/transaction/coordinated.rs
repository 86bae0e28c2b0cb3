//! The distributed transactions that this node coordinates.

use super::TransactionId;
use crate::state::keyspace::partition::PartitionSet;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;

/// The transactions that this node coordinates.
#[derive(Default)]
pub(crate) struct Coordinated {
    /// The numbers of the running transactions. Their locks on other nodes must be released before this node exits.
    running: Mutex<HashSet<u64>>,
    /// Transactions that all their participants have committed, each with the partitions that may now forget it.
    forgettable: Mutex<Vec<(TransactionId, PartitionSet)>>,
    /// How many transactions ran under locks and were committed.
    pub(crate) locked: AtomicU64,
    /// How many ordered transactions were committed.
    pub(crate) ordered: AtomicU64,
    /// How many attempts were aborted by a conflict with another request.
    pub(crate) conflicts: AtomicU64,
    /// How many requests have shared a transaction with others of their pipeline.
    pub(crate) combined: AtomicU64,
}

impl Coordinated {
    /// Begins the transaction with this number.
    pub(crate) fn begin(&self, number: u64) {
        self.running.lock().insert(number);
    }

    /// Notes that this node will send nothing more for the transaction with this number.
    pub(crate) fn end(&self, number: u64) {
        self.running.lock().remove(&number);
    }

    /// Whether the transaction with this number runs.
    pub(crate) fn is_running(&self, number: u64) -> bool {
        self.running.lock().contains(&number)
    }

    /// The numbers of the running transactions.
    pub(crate) fn running(&self) -> Vec<u64> {
        self.running.lock().iter().copied().collect()
    }

    /// Whether no transaction is running.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.lock().is_empty()
    }

    /// Records that all participants know the outcome of `id`.
    pub(crate) fn note_forgettable(&self, id: TransactionId, partitions: PartitionSet) {
        self.forgettable.lock().push((id, partitions));
    }

    /// Takes what [`Coordinated::note_forgettable`] has recorded.
    pub(crate) fn take_forgettable(&self) -> Vec<(TransactionId, PartitionSet)> {
        std::mem::take(&mut self.forgettable.lock())
    }
}
