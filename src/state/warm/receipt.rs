//! How the reply to a write waits for the upstream servers.

use atomic_waker::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

/// Tells when the first attempt to pass a write on has ended.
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
    /// Ready once all have ended, well or not.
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
