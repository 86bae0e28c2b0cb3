//! How the reply to a write waits for the upstream servers.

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
    waiter: AtomicWaker,
}

/// Ends its receipt when it is dropped, so no failure or rollback leaves a reply waiting.
#[derive(Default)]
pub(crate) struct Promise(Arc<Receipt>);

impl Promise {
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
    /// Ready once all write-backs have succeeded or failed.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        while let Some(receipt) = self.0.last() {
            receipt.waiter.register(task.waker());
            if !receipt.has_ended.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            self.0.pop();
        }
        Poll::Ready(())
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
