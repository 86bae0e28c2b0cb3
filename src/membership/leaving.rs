//! Leaving the cluster in order, when the node is told to stop.

use super::{Membership, POLL_INTERVAL};
use crate::cluster::metadata::{Assignment, Change, Metadata};
use crate::config::id;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a stopping node waits until the others have agreed that it hands over its partitions.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node tries to deregister from the cluster.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopping node may take for all that follows the hand-over.
const AFTER_HAND_OVER: Duration = Duration::from_secs(6);
/// How long a stopping node waits for the distributed transactions it coordinates.
const CONCLUDE_TIMEOUT: Duration = Duration::from_millis(500);

impl Membership {
    /// Hands over all partitions and deregisters, so that the others need not detect that this node is gone.
    pub(super) async fn leave(&self) {
        tracing::info!("handing over its partitions");
        let limit = Duration::from_secs(self.state.config.int(id::SHUTDOWN_TIMEOUT) as u64);
        let hand_over_limit = limit.saturating_sub(AFTER_HAND_OVER).max(limit / 2);
        let _ = timeout(hand_over_limit, self.hand_over()).await;
        // Only this node can release what it has reserved on others.
        let cluster = &self.state.cluster;
        cluster.close_transactions();
        let concluded = async {
            while !cluster.coordinates_nothing() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(CONCLUDE_TIMEOUT, concluded).await;
        // From here on it must not be taken back, and takes over no partitions.
        self.is_leaving.set(true);
        // Other nodes are about to serve the partitions that could not be handed over in time.
        if self.with_reconciler(|reconciler, state| reconciler.leads_any(&state.cluster.map())).await {
            self.state.cluster.end_lease();
        }
        if timeout(DEREGISTER_TIMEOUT, self.deregister()).await.is_err() {
            tracing::debug!("the others may have to find out that this node goes");
        }
    }

    /// Tells the others that this node goes, and waits until they need nothing of it.
    async fn deregister(&self) {
        let told = self.propose(Change::Down(self.id())).await;
        if let Err(error) = &told {
            tracing::debug!("the others have to find out that this node goes: {error}");
        }
        let Some(consensus) = self.consensus() else { return };
        // Of two nodes only one votes. If it is this one, nothing could be agreed on until it is back.
        if told.is_ok() {
            consensus.hand_over_vote().await;
        }
        // Followers learn from a leader's next message what it has committed.
        if consensus.confirm_quorum().await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
        // Until the primaries have cut off the copies here, they wait for this node's acknowledgements.
        let mut metadata = consensus.metadata();
        let needs_none = |map: &Arc<Metadata>| {
            let needs = |a: &Assignment| map.is_served(a) && a.replicas().contains(&self.id());
            !map.partitions.iter().any(needs)
        };
        let _ = timeout(CONCLUDE_TIMEOUT, metadata.wait_for(needs_none)).await;
    }

    async fn hand_over(&self) {
        let mut asked = false;
        loop {
            let version = self.state.cluster.version();
            let left =
                self.with_reconciler(|reconciler, state| reconciler.hand_over_all(&state.cluster.map()));
            let Some(left) = left.await else { return };
            if !asked {
                match timeout(HAND_OVER_TIMEOUT, self.propose(left)).await {
                    Ok(proposed) => asked = proposed.is_ok(),
                    // Nothing can be agreed on without a majority, so nobody can take over.
                    Err(_) => return,
                }
            }
            let newer = self.state.cluster.newer(version);
            let _ = timeout(POLL_INTERVAL, newer).await;
        }
    }
}
