//! Lets the requests that have arrived run before a node stops. Their clients may have gone, or asked for no replies, and would
//! never learn that they were dropped.

use super::jobs::{Job, Jobs};
use crate::config::id;
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Ends once all connections have run what has arrived so far, or after `shutdown-timeout` without progress. They stay open.
pub(crate) async fn finish_requests(state: &State, jobs: &Jobs) {
    let patience = Duration::from_secs(state.config.size(id::SHUTDOWN_TIMEOUT) as u64);
    // A connection may wait to be accepted by one worker, and then to be served by another.
    for _ in 0..2 {
        let _ = timeout(patience, look_at_sockets(jobs)).await;
    }
    let mut clients = state.clients.all();
    for client in &clients {
        client.set_flag(client_flag::FINISHES, true);
        client.wake();
    }
    let (mut progress, mut progress_at) = ((0, 0), Instant::now());
    // Nothing can run at a node that is cut off, or beside a script that does not end.
    while !state.is_stopping() && !state.is_cut_off() && !state.scripts.is_busy() {
        sleep(POLL_INTERVAL).await;
        clients.retain(|client| is_finishing(client));
        if clients.is_empty() {
            return;
        }
        let read = |client: &Arc<ClientShared>| client.figures.net_in.load(Ordering::Relaxed);
        let now = (clients.len(), clients.iter().map(read).sum::<u64>());
        if std::mem::replace(&mut progress, now) != now {
            progress_at = Instant::now();
        } else if progress_at.elapsed() >= patience {
            return tracing::warn!(
                "the node stops although requests of {} clients have not run",
                clients.len()
            );
        }
    }
}

/// Ends once each worker has dealt with what its sockets have now.
async fn look_at_sockets(jobs: &Jobs) {
    for worker in 0..jobs.workers() {
        let (done, is_done) = oneshot::channel();
        let look = async {
            // The runtime polls its sockets before a task that yields goes on. The tasks that this wakes run before the next time.
            yield_now().await;
            yield_now().await;
            let _ = done.send(());
        };
        jobs.give(worker, Job::Task(Box::pin(look)));
        // A worker that has stopped drops the task.
        let _ = is_done.await;
    }
}

fn is_finishing(client: &ClientShared) -> bool {
    client.has_flag(client_flag::FINISHES)
        && !client.has_flag(client_flag::FOLLOWER)
        && !client.is_closed()
        && !client.waits_for_others()
}
