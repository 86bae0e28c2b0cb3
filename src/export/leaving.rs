//! Lets the followers of a node that stops in order catch up. They may be the only other copy.

use crate::config::id;
use crate::state::State;
use crate::state::export::Receipts;
use crate::state::snapshots::Condition;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Stops a lone node with followers when it is asked to leave. A member of a cluster has partitions to hand over first.
pub(crate) async fn stop_lone_node(state: Arc<State>) {
    state.asked_to_leave().await;
    if !state.cluster.is_on() {
        state.snapshots.set(Condition::Held, true);
        await_followers(&state).await;
        state.stop();
    }
}

/// Waits until this node's followers have all writes so far, for at most `shutdown-timeout`.
pub(crate) async fn await_followers(state: &State) {
    let (began, mut receipts) = (Instant::now(), Receipts::ask(state));
    while let (_, behind @ 1..) = receipts.count() {
        if began.elapsed().as_secs() >= state.config.size(id::SHUTDOWN_TIMEOUT) as u64 || state.is_stopping()
        {
            return tracing::warn!("the node stops although {behind} followers may lack the last writes");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
