//! Keeps the shared passwords readable when `cluster-secret` changes: see `state/cluster/sealed.rs`.

use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::sealed;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(200);

/// Proposes what [`sealed::upkeep`] finds, for ever.
pub(crate) async fn run(state: Arc<State>) {
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        let settings = sealed::upkeep(&state);
        if !settings.is_empty() && state.cluster.has_lease() {
            let asked = state.cluster.propose_settings(settings);
            poll_fn(|task| asked.poll(task)).await;
        }
    }
}
