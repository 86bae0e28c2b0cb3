//! One attempt to remove a key from upstream, or all keys.

use atomic_waker::AtomicWaker;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

/// An attempt at a removal.
pub(crate) struct Removal {
    pub db: usize,
    /// `None` for a flush.
    pub key: Option<Box<[u8]>>,
    /// Whether an earlier attempt has failed, or was made by another node.
    pub is_retry: bool,
    failed_at: OnceLock<Vec<String>>,
    /// The task that holds back the reply to the write.
    waiter: AtomicWaker,
}

impl Removal {
    pub(crate) fn new(db: usize, key: Option<&[u8]>, is_retry: bool) -> Arc<Removal> {
        let (failed_at, waiter) = (OnceLock::new(), AtomicWaker::new());
        Arc::new(Removal { db, key: key.map(Box::from), is_retry, failed_at, waiter })
    }

    /// Ends it; it has `failed_at` these servers.
    pub(crate) fn end(&self, failed_at: Vec<String>) {
        let _ = self.failed_at.set(failed_at);
        self.waiter.wake();
    }

    /// Once it has ended: the servers that have not confirmed it.
    pub(crate) fn failed_at(&self) -> Option<&[String]> {
        self.failed_at.get().map(Vec::as_slice)
    }

    /// Whether all servers have confirmed it.
    pub(crate) fn is_done(&self) -> bool {
        self.failed_at().is_some_and(<[String]>::is_empty)
    }
}

/// The removals that replies wait for.
#[derive(Default)]
pub(crate) struct Removals(pub Vec<Arc<Removal>>);

impl Removals {
    /// Ready once all have ended, well or not.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        while let Some(removal) = self.0.last() {
            removal.waiter.register(task.waker());
            if removal.failed_at().is_none() {
                return Poll::Pending;
            }
            self.0.pop();
        }
        Poll::Ready(())
    }
}
