//! How the reply to a write waits for the upstream servers.

use crate::state::State;
use crate::state::replication::Waits;
use crate::state::transaction::TransactionId;
use atomic_waker::AtomicWaker;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

/// Signals that the first write-back of a change has ended.
#[derive(Default)]
pub(crate) struct Receipt {
    has_ended: AtomicBool,
    /// Whether the reply must be an error if the write-back fails.
    must_succeed: bool,
    has_failed: AtomicBool,
    waiter: AtomicWaker,
}

/// Ends its receipt when it is dropped, so no failure or rollback leaves a reply waiting.
#[derive(Default)]
pub(crate) struct Promise(Arc<Receipt>);

impl Promise {
    /// The promise for a deletion or a flush. Without replicas or a log, a crash would forget that the servers have missed it,
    /// and the keys would return. So there it is acknowledged only if they have it.
    pub(crate) fn of_deletion(state: &State) -> Promise {
        let must_succeed = !state.cluster.is_on() && !state.log.is_on();
        Promise(Arc::new(Receipt { must_succeed, ..Receipt::default() }))
    }

    /// Notes that a server has missed the change.
    pub(crate) fn fail(&self) {
        self.0.has_failed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn receipt(&self) -> Arc<Receipt> {
        Arc::clone(&self.0)
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Release);
        self.0.waiter.wake();
    }
}

/// The receipts that replies wait for.
#[derive(Default)]
pub(crate) struct Receipts(pub Vec<Arc<Receipt>>);

impl Receipts {
    /// Ready once all write-backs have succeeded or failed; yields false if one has failed that had to succeed.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<bool> {
        while let Some(receipt) = self.0.last() {
            receipt.waiter.register(task.waker());
            if !receipt.has_ended.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            if receipt.must_succeed && receipt.has_failed.load(Ordering::Relaxed) {
                return Poll::Ready(false);
            }
            self.0.pop();
        }
        Poll::Ready(true)
    }
}

/// The receipts of distributed transactions at a participant. Their write-backs begin only after the commit, so the coordinator
/// asks for them then.
#[derive(Default)]
pub(crate) struct TransactionWaits(Mutex<BTreeMap<TransactionId, Waits>>);

impl TransactionWaits {
    pub(crate) fn add(&self, id: TransactionId, waits: Waits) {
        if waits.has_receipts() {
            self.0.lock().entry(id).or_default().append(waits);
        }
    }

    pub(crate) fn take(&self, id: TransactionId) -> Waits {
        self.0.lock().remove(&id).unwrap_or_default()
    }

    /// Drops the receipts that have ended, as nobody asks for those of an aborted transaction.
    pub(crate) fn prune(&self) {
        self.0.lock().retain(|_, waits| waits.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}
