//! Has another thread do long computing, for which a task or a request waits. This needs no async runtime.

use super::ticket::{Ticket, WaitQueue};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Any number of clients may have work. With a thread each, it would take all cores and all memory. Replication needs a thread
/// per link at most, and takes no turn.
static TURN: Semaphore = Semaphore::const_new(1);

/// The jobs that wait for the end of a turn, be that their own.
static WAITING: WaitQueue = WaitQueue::new();

/// The right to have a thread work for a client. That thread must own it, as it goes on when the client is gone.
pub(crate) struct Turn(Option<SemaphorePermit<'static>>);

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.take();
        WAITING.wake();
    }
}

/// The result of `work`, which runs on a new thread of this `name`; `None` if that cannot be started.
pub(crate) async fn compute<R: Send + 'static>(
    name: &str,
    turn: Option<Turn>,
    work: impl FnOnce() -> R + Send + 'static,
) -> Option<R> {
    let (sender, receiver) = oneshot::channel();
    spawn(name, turn, move || drop(sender.send(work())));
    receiver.await.ok()
}

/// Waits for a transaction's turn. It comes before that of any [`Job`], as others wait for the transaction's keys.
pub(crate) async fn turn() -> Turn {
    // A wait that is given up may pass on a permit, too.
    let mut turn = Turn(None);
    turn.0 = TURN.acquire().await.ok();
    turn
}

/// Drops something large, for a caller that cannot reach the lazy-free thread.
pub(crate) fn free(garbage: impl Send + 'static) {
    spawn("free", None, move || drop(garbage));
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
        if self.work.is_some()
            && let Ok(turn) = TURN.try_acquire()
            && let Some(work) = self.work.take()
        {
            spawn(self.name, Some(Turn(Some(turn))), work);
        }
    }

    /// The result, which is `None` if no thread could be started, or a ticket for asking again.
    pub(crate) fn result(&mut self) -> Result<Option<R>, Ticket> {
        let wakes = WAITING.wakes();
        self.try_to_begin();
        match self.result.try_recv() {
            Err(TryRecvError::Empty) => Err(wakes.ticket()),
            result => Ok(result.ok()),
        }
    }
}

/// Drops `work` if no thread can be started.
fn spawn(name: &str, turn: Option<Turn>, work: impl FnOnce() + Send + 'static) {
    drop(std::thread::Builder::new().name(name.into()).spawn(move || {
        work();
        crate::memory::report();
        drop(turn);
    }));
}
