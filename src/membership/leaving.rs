//! Leaving the cluster in order, when the node is told to stop.
//!
//! The hand-over lasts for as long as it makes progress. What the node takes with it all the same is logged, and makes it
//! exit with an error.

use super::leading::HEARTBEAT_INTERVAL;
use super::{Membership, POLL_INTERVAL};
use crate::cluster::metadata::{Assignment, Change, Member, Metadata, NodeId};
use crate::cluster::returning::Has;
use crate::command::cluster::view::slots_text;
use crate::config::id;
use crate::ordered::VecMap;
use crate::replication::reconciler::{Duties, LastCopies, has_successors};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a stopping node waits for a majority, unless it has the last copy of something.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node tries to deregister from the cluster.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopping node waits for the distributed transactions it coordinates.
const CONCLUDE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the log tells how much is left to hand over.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes count as progress until this many times the node's memory has been sent without a partition getting through:
/// a copy may fail and begin again for ever.
const MAX_REPEATS: u64 = 4;

/// When a hand-over last advanced.
struct Progress {
    at: Instant,
    /// The fewest partitions that have been left, and the bytes that had been copied by then.
    least: (usize, u64),
    copied_bytes: u64,
}

impl Progress {
    fn note(&mut self, duties: &Duties, memory_bytes: u64) {
        let is_copying = duties.copied_bytes > self.copied_bytes
            && duties.copied_bytes - self.least.1 < MAX_REPEATS * memory_bytes;
        if duties.partitions < self.least.0 {
            (self.least, self.at) = ((duties.partitions, duties.copied_bytes), Instant::now());
        } else if is_copying {
            self.at = Instant::now();
        }
        self.copied_bytes = duties.copied_bytes;
    }
}

impl Membership {
    /// Hands over all partitions and deregisters, so that the others need not detect that this node is gone.
    pub(super) async fn leave(&self) {
        tracing::info!("handing over its partitions");
        tokio::select! {
            () = self.hand_over() => {}
            () = self.state.stopped() => {}
        }
        crate::server::stopping::finish_requests(&self.state, &self.jobs).await;
        let is_last = !has_successors(&self.state.cluster.map(), self.id());
        crate::export::leaving::await_followers(&self.state, is_last).await;
        // Otherwise its transactions keep their locks on other nodes until these miss it.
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

    /// Ends once nodes that stay serve everything, if there are any, or after `shutdown-timeout` without progress.
    async fn hand_over(&self) {
        let (cluster, me, began) = (&self.state.cluster, self.id(), Instant::now());
        let mut progress = Progress { at: began, least: (usize::MAX, 0), copied_bytes: 0 };
        let (mut is_agreed, mut logged) = (false, began);
        loop {
            let look = self.with_reconciler(|reconciler, state| {
                let map = state.cluster.map();
                (reconciler.hand_over_all(&map), reconciler.duties(state, &map), map)
            });
            let (change, duties, map) = look.await;
            if !map.serves(me) && !map.partitions.iter().any(|a| a.in_sync.contains(&me)) {
                return;
            }
            // Without heirs, too: the others then know that all nodes are being stopped.
            let is_offered = map.partitions.iter().any(|a| a.hand_over == Some(me));
            if !is_agreed || !map.draining.contains(&me) || is_offered {
                let change = change.unwrap_or(Change::Drain { node: me, drain: true });
                is_agreed = matches!(timeout(AGREEMENT_TIMEOUT, self.propose(change)).await, Ok(Ok(_)));
            }
            // A draining node gets no new read leases. It stays until the last ones have ended: a primary cannot drop a
            // replica that may still be reading, so its writes would stall.
            let has_read_leases = cluster.read_leases.are_held(cluster.now_ns());
            let is_done = duties.partitions == 0 && map.draining.contains(&me) && !has_read_leases;
            if !has_successors(&map, me) || is_done && self.are_served(&map, &duties.copies).await {
                return;
            }
            progress.note(&duties, self.state.used_memory() as u64);
            let patience = Duration::from_secs(self.state.config.int(id::SHUTDOWN_TIMEOUT) as u64);
            if progress.at.elapsed() >= patience {
                return tracing::warn!(
                    "the hand-over has made no progress for shutdown-timeout, {} s, and is given up",
                    patience.as_secs()
                );
            }
            let lacks_majority = !cluster.has_lease() && progress.at.elapsed() > AGREEMENT_TIMEOUT;
            if lacks_majority && self.losses(&self.last_copies().await).is_none() {
                return;
            }
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!("{} partitions are left to hand over", duties.partitions);
            }
            let _ = timeout(HEARTBEAT_INTERVAL, cluster.newer(map.version)).await;
        }
    }

    /// Whether these primaries say that they have these partitions. The map may not know yet that one has died.
    pub(super) async fn are_served(&self, map: &Metadata, by_primary: &VecMap<NodeId, Vec<u8>>) -> bool {
        for (node, partitions) in by_primary {
            let primary = &map.members[node];
            let told =
                self.inventory(primary).await.ok().filter(|told| told.incarnation == primary.incarnation);
            let has = told.map(|told| told.has()).unwrap_or_default();
            if !partitions.iter().all(|number| has.get(usize::from(*number)) == Some(&Has::Live)) {
                return false;
            }
        }
        true
    }

    async fn last_copies(&self) -> LastCopies {
        let map = self.state.cluster.map();
        let is_gone = |member: &&Member| !map.is_up(member.id) || self.links.refuses(member);
        let gone: Vec<NodeId> = map.members.values().filter(is_gone).map(|member| member.id).collect();
        self.with_reconciler(move |reconciler, state| reconciler.last_copies(state, &map, &gone)).await
    }

    /// Describes what of `last` will be on no disk either, if anything.
    fn losses(&self, last: &LastCopies) -> Option<String> {
        // An incomplete log gets its base as the node ends, or makes it fail.
        let is_logged = self.state.wants_log() && !self.state.log.is_failing();
        let is_on_disk = is_logged || self.state.snapshots.status().saves_at_exit;
        let mut lost = Vec::new();
        if !last.partitions.is_empty() && !is_on_disk {
            let (count, slots) = (last.partitions.len(), slots_text(last.partitions.clone()));
            let more = if last.has_uncounted { " or more" } else { "" };
            lost.push(format!("{}{more} keys in {count} partitions (slots {slots})", last.keys));
        }
        if last.unreplicated_keys > 0 {
            lost.push(format!("{} keys of caches with replicated=no", last.unreplicated_keys));
        }
        (!lost.is_empty()).then(|| lost.join(", and "))
    }

    /// Says what ends with this node, which has stopped. That is an error, unless all nodes are being stopped.
    pub(super) async fn tell_losses(&self) {
        let (last, map) = (self.last_copies().await, self.state.cluster.map());
        let others = || map.members.values().filter(|other| other.id != self.id() && !other.witness);
        match self.losses(&last) {
            Some(lost) if others().all(|other| map.draining.contains(&other.id)) => {
                tracing::warn!(
                    "no node stays that could take over: the only copy of {lost} ends with this one"
                );
            }
            Some(lost) => self.state.fail(format!("the node has stopped with the only copy of {lost}")),
            None if !last.partitions.is_empty() => tracing::info!(
                "{} partitions are only on this node's disk, and wait until it is back",
                last.partitions.len()
            ),
            None => {}
        }
    }
}
