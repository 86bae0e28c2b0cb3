//! The distributed transactions that this node coordinates.

use super::TransactionId;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;

/// The transactions that this node coordinates.
#[derive(Default)]
pub(crate) struct Coordinated {
    /// The numbers of those that run. Their reservations on other nodes must be released before this node exits.
    running: Arc<Mutex<HashSet<u64>>>,
    /// Those whose outcome all participants know, with their deciders, which may forget it.
    known: Mutex<Vec<(TransactionId, u8)>>,
}

/// A transaction that runs, until this is dropped.
pub(crate) struct Running {
    all: Arc<Mutex<HashSet<u64>>>,
    number: u64,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.all.lock().remove(&self.number);
    }
}

impl Coordinated {
    /// Begins the transaction with this number.
    pub(crate) fn begin(&self, number: u64) -> Running {
        self.running.lock().insert(number);
        Running { all: Arc::clone(&self.running), number }
    }

    /// Whether the transaction with this number runs.
    pub(crate) fn is_running(&self, number: u64) -> bool {
        self.running.lock().contains(&number)
    }

    /// The numbers of those that run.
    pub(crate) fn running(&self) -> Vec<u64> {
        self.running.lock().iter().copied().collect()
    }

    /// Whether none runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.lock().is_empty()
    }

    /// Records that all participants know the outcome of `id`.
    pub(crate) fn note_known(&self, id: TransactionId, decider: u8) {
        self.known.lock().push((id, decider));
    }

    /// Takes what [`Coordinated::note_known`] has recorded.
    pub(crate) fn take_known(&self) -> Vec<(TransactionId, u8)> {
        std::mem::take(&mut self.known.lock())
    }
}
