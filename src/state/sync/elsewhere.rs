//! Has another thread do long computing, for which a task or a request waits. This needs no async runtime.

use std::task::Poll;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The result of `work`, which runs on a new thread of this `name`; `None` if that cannot be started.
pub(crate) async fn compute<R: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> Option<R> {
    let (sender, receiver) = oneshot::channel();
    spawn(name, move || drop(sender.send(work())));
    receiver.await.ok()
}

/// A turn to [`compute`] for a transaction, of which there may be any number. Replication needs a thread per link at most, and
/// must not wait for them.
pub(crate) async fn turn() -> SemaphorePermit<'static> {
    static TURN: Semaphore = Semaphore::const_new(1);
    TURN.acquire().await.expect("it is never closed")
}

/// Drops something large, for a caller that cannot reach the lazy-free thread.
pub(crate) fn free(garbage: impl Send + 'static) {
    spawn("free", move || drop(garbage));
}

/// Work for a request, which asks for the result whenever it is called. It never begins if this is dropped before.
pub(crate) struct Job<R> {
    name: &'static str,
    /// Present until it has had its turn.
    work: Option<Box<dyn FnOnce() + Send>>,
    result: oneshot::Receiver<R>,
}

impl<R: Send + 'static> Job<R> {
    pub(crate) fn start(name: &'static str, work: impl FnOnce() -> R + Send + 'static) -> Job<R> {
        let (sender, result) = oneshot::channel();
        let mut job = Job { name, work: Some(Box::new(move || drop(sender.send(work())))), result };
        job.try_to_begin();
        job
    }

    fn try_to_begin(&mut self) {
        /// Any number of clients may have jobs. With a thread each, these would take all cores and all memory.
        static TURN: Semaphore = Semaphore::const_new(1);
        if self.work.is_some()
            && let Ok(turn) = TURN.try_acquire()
            && let Some(work) = self.work.take()
        {
            spawn(self.name, move || {
                work();
                drop(turn);
            });
        }
    }

    /// The result, which is `None` if no thread could be started.
    pub(crate) fn poll(&mut self) -> Poll<Option<R>> {
        self.try_to_begin();
        match self.result.try_recv() {
            Err(TryRecvError::Empty) => Poll::Pending,
            result => Poll::Ready(result.ok()),
        }
    }
}

/// Drops `work` if no thread can be started.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    drop(std::thread::Builder::new().name(name.into()).spawn(move || {
        work();
        crate::memory::report();
    }));
}
