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
        await_followers(&state, true).await;
        state.stop();
    }
}

/// Waits until this node's followers have all writes so far, for at most `shutdown-timeout`. A node that `is_last` takes no
/// more requests, as no other will pass their writes on.
pub(crate) async fn await_followers(state: &State, is_last: bool) {
    if is_last && !state.exports.connected().is_empty() {
        state.snapshots.set(Condition::Held, true);
    }
    let (began, mut receipts) = (Instant::now(), Receipts::ask(state));
    while let (_, behind @ 1..) = receipts.count() {
        if began.elapsed().as_secs() >= state.config.size(id::SHUTDOWN_TIMEOUT) as u64 || state.is_stopping()
        {
            return tracing::warn!("the node stops although {behind} followers may lack the last writes");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
