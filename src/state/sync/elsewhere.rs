//! Has another thread do long computing, for which a task or a request waits. This needs no async runtime.

use parking_lot::Mutex;
use std::task::Poll;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// The result of `work`, which runs on a new thread of this `name`; `None` if that cannot be started.
pub(crate) async fn compute<R: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> Option<R> {
    let (sender, receiver) = oneshot::channel();
    spawn(name, move || drop(sender.send(work())));
    receiver.await.ok()
}

/// Drops something large, for a caller that cannot reach the lazy-free thread.
pub(crate) fn free(garbage: impl Send + 'static) {
    spawn("free", move || drop(garbage));
}

/// Work for a request, which asks for the result whenever it is called. It never begins if this is dropped before.
pub(crate) struct Job<R>(oneshot::Receiver<R>);

impl<R: Send + 'static> Job<R> {
    pub(crate) fn start(name: &str, work: impl FnOnce() -> R + Send + 'static) -> Job<R> {
        /// Any number of clients may have jobs. Together, these would take all cores, and count on the same free memory.
        static TURN: Mutex<()> = Mutex::new(());
        let (sender, receiver) = oneshot::channel();
        spawn(name, move || {
            let _turn = TURN.lock();
            if !sender.is_closed() {
                drop(sender.send(work()));
            }
        });
        Job(receiver)
    }

    /// The result, which is `None` if no thread could be started.
    pub(crate) fn poll(&mut self) -> Poll<Option<R>> {
        match self.0.try_recv() {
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
