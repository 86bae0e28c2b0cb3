//! The node, as the typed API uses it.
//!
//! Whatever needs a timer, or must go on when the caller's future is dropped, runs as a task of a worker.

use super::Error;
use super::local::Readers;
use crate::server::jobs::{Job, Jobs};
use crate::state::State;
use std::sync::Arc;
use tokio::sync::oneshot;

pub(crate) struct Host {
    pub state: Arc<State>,
    pub jobs: Arc<Jobs>,
    pub(super) readers: Readers,
}

impl Host {
    /// Has a worker run `task`, unless the node has stopped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.jobs.hand_out(Job::Task(Box::pin(task)));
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

    /// Awaits `work`, as long as the node runs.
    pub(super) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        tokio::select! {
            biased;
            result = work => Ok(result),
            () = self.state.stopped() => Err(Error::Stopped),
        }
    }
}
