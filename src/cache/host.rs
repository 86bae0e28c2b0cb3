//! The node, as the typed API uses it.
//!
//! Whatever needs a timer, or must go on when the caller's future is dropped, runs as a task of a worker.

use super::Error;
use super::local::Readers;
use crate::os;
use crate::server::jobs::{Job, Jobs};
use crate::state::State;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

pub(crate) struct Host {
    pub state: Arc<State>,
    pub jobs: Arc<Jobs>,
    pub(super) readers: Readers,
    /// [`os::forks`] in the process that runs the node.
    forks: u32,
}

impl Host {
    pub(super) fn new(state: Arc<State>, jobs: Arc<Jobs>) -> Host {
        Host { readers: Readers::new(Arc::clone(&state)), state, jobs, forks: os::forks() }
    }

    /// Fails in the child of a fork. Call this before taking any lock: a thread that the child lacks may hold it for ever.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<(), Error> {
        if os::forks() == self.forks { Ok(()) } else { Err(Error::Forked) }
    }

    /// Has a worker run `task`, unless the node has stopped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if self.check_process().is_ok() {
            self.jobs.hand_out(Job::Task(Box::pin(task)));
        }
    }

    /// Has a worker run `task`, and returns its result.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        self.spawn(async move { drop(sender.send(task.await)) });
        self.unless_stopped(result).await?.map_err(|_| Error::Stopped)
    }

    /// Awaits `work` for at most `limit`, if there is one. Work that is ready at once needs no timer.
    pub(super) async fn within<T>(
        &self,
        limit: Option<Duration>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let Some(limit) = limit else { return work.await };
        let timer = async {
            let (mut timing, elapsed) = oneshot::channel::<()>();
            self.spawn(async move { _ = tokio::time::timeout(limit, timing.closed()).await });
            self.unless_stopped(elapsed).await
        };
        tokio::select! {
            biased;
            done = work => done,
            _ = timer => Err(if self.state.is_stopping() { Error::Stopped } else { Error::TimedOut }),
        }
    }

    /// Awaits `work`, as long as the node runs.
    pub(super) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.check_process()?;
        tokio::select! {
            biased;
            result = work => Ok(result),
            () = self.state.stopped() => Err(Error::Stopped),
        }
    }
}
