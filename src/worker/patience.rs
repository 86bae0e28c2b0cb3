//! A worker's beat, and the deadlines of requests, which allow for busy nodes (`state/cluster/busy.rs`).

use super::{REQUEST_TIMEOUT, Worker};
use crate::process::until_due;
use crate::state::cluster::Cluster;
use crate::state::cluster::busy::{BEAT_INTERVAL, PATIENCE};
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;
use tokio::time::{sleep, timeout, timeout_at};

/// Shows that `worker` is not busy, for ever.
pub(crate) async fn beat(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    loop {
        sleep(until_due(BEAT_INTERVAL)).await;
        cluster.beat(worker.index, cluster.now_ns());
    }
}

/// Whether a request goes on waiting after its deadline `until`, as the cause may be a busy node.
pub(crate) fn is_extended(cluster: &Cluster, until: Instant) -> bool {
    cluster.has_lease() && cluster.is_any_busy(cluster.now_ns()) && until.elapsed() < PATIENCE
}

/// Awaits the `answer` of other nodes; `None` if the deadline `until` passes and [is not extended](is_extended).
pub(crate) async fn await_until<T>(
    cluster: &Cluster,
    until: Instant,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let mut answer = pin!(answer);
    let mut outcome = timeout_at(until.into(), &mut answer).await;
    while outcome.is_err() && is_extended(cluster, until) {
        outcome = timeout(BEAT_INTERVAL, &mut answer).await;
    }
    outcome.ok()
}

/// [`await_until`] with the usual deadline of a request.
pub(crate) fn await_in_time<T>(
    cluster: &Cluster,
    answer: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    await_until(cluster, (tokio::time::Instant::now() + REQUEST_TIMEOUT).into(), answer)
}
