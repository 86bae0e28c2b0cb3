//! Decides when the cluster is calm, so that a member wakes up and sends messages less often.
//!
//! A calm member renews its lease, and a calm leader its proof, after a tenth of a lease at the latest. That is the share which
//! the shortest leases always have, and the timeouts of every release grow with the lease. Safety never depends on it.

use super::Membership;
use crate::cluster::consensus::{Consensus, Role};
use crate::cluster::lease;
use crate::cluster::stalls::{SLOW_MS, Stalls};
use std::rc::Rc;
use std::time::Duration;

/// How often a member checks whether the cluster has become calm.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long nothing must have happened, in ns. One change often leads to the next.
const SETTLING_NS: u64 = 2_000_000_000;
/// The intervals to which periodic work may slow down, in ms. They fall together with those of other timers.
const RESTS_MS: [u64; 4] = [500, 200, 100, 50];

impl Membership {
    /// Sets how long periodic work may rest, for as long as this node is a member.
    pub(super) async fn watch_calm(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let (mut metadata, mut status) = (consensus.metadata(), consensus.status());
        self.end_calm();
        loop {
            let has_changed = tokio::select! {
                () = consensus.calm().tick(CHECK_INTERVAL) => false,
                Ok(()) = metadata.changed() => true,
                Ok(()) = status.changed() => true,
            };
            let lease_ms = self.configured_lease_ms().min(lease::bound_ms(&self.map()));
            match RESTS_MS.into_iter().find(|rest_ms| *rest_ms <= lease_ms / 10) {
                Some(rest_ms) if !has_changed && self.is_all_well(&consensus, lease_ms) => {
                    if self.now_ns() - self.disturbed_ns.get() >= SETTLING_NS {
                        consensus.calm().set_rest(Duration::from_millis(rest_ms));
                    }
                }
                _ => self.end_calm(),
            }
        }
    }

    fn is_all_well(&self, consensus: &Consensus, lease_ms: u64) -> bool {
        let (cluster, map) = (&self.state.cluster, self.map());
        let leads = consensus.status().borrow().role == Role::Leader;
        // A leader notices a silent member long before its lease ends, and so marks it down on time.
        let is_silent = |node| leads && !self.leader.borrow().has_heard_of(node, self.now_ns());
        // The ages of the proof and of the request take up to a quarter of a lease. A member with less left is distant or starved.
        let has_time = cluster.lease_left_ms() > lease_ms * 7 / 10;
        has_time
            && map.members.keys().all(|node| map.is_up(*node) && !is_silent(*node))
            && map.moving() == 0
            && !cluster.relies_on_keepers()
            && !self.is_leaving.get()
    }

    /// Ends the calm if a member with these `stalls` may soon be put on probation.
    pub(super) fn mind_stalls(&self, stalls: Stalls) {
        if stalls.peak_ms >= SLOW_MS {
            self.end_calm();
        }
    }

    fn end_calm(&self) {
        self.disturbed_ns.set(self.now_ns());
        if let Some(consensus) = self.consensus() {
            consensus.calm().set_rest(Duration::ZERO);
        }
    }
}
