//! Keeps the shared passwords readable when `cluster-secret` changes: see `state/cluster/sealed.rs`.

use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::protection::secrets;
use crate::state::cluster::sealed;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(200);

/// Proposes what [`sealed::upkeep`] finds, for ever.
pub(crate) async fn run(state: Arc<State>) {
    let mut swept_for = Vec::new();
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        if !state.cluster.has_lease() {
            continue;
        }
        // A node that has a lease with only one secret shows that the others have that, too. It sweeps only once, as a node that has
        // begun the next rotation puts its own envelopes back.
        let secrets = secrets(&state.config);
        let is_proved =
            || state.cluster.protection.links().iter().all(|link| link.steering.terms().secret == secrets[0]);
        let sweeps = secrets != swept_for && secrets.len() == 1 && is_proved();
        let settings = sealed::upkeep(&state, sweeps);
        let mut is_done = settings.iter().all(|(_, envelope)| envelope.is_none());
        if !settings.is_empty() {
            is_done &= state.cluster.agree_on(settings).await.is_some();
            if sweeps && is_done {
                tracing::info!("only this node's cluster-secret opens the stored upstream-auth now");
            }
        }
        if sweeps && is_done {
            swept_for = secrets;
        }
    }
}
