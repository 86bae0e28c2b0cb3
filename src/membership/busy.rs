//! Tells the other members while this node is busy (`state/cluster/busy.rs`), and logs why its clients wait.

use super::{Membership, kind};
use crate::state::cluster::busy::BEAT_INTERVAL;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

/// A hold-up is logged from this length on, in ns.
const NOTABLE_NS: u64 = 1_000_000_000;
/// The least time between two warnings, in ns.
const WARNING_INTERVAL_NS: u64 = 10_000_000_000;

impl Membership {
    pub(super) async fn watch_workers(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let cluster = &self.state.cluster;
        let (mut now_ns, mut quiet_until_ns) = (self.now_ns(), 0);
        let (mut delayed, mut unhindered_ns) = (0, now_ns);
        loop {
            consensus.calm().tick(BEAT_INTERVAL).await;
            let before_ns = std::mem::replace(&mut now_ns, self.now_ns());
            let late_ns = cluster.busy.late_ns(now_ns);
            if late_ns.is_some() {
                self.tell_busy();
            }
            if std::mem::replace(&mut delayed, cluster.busy.delayed.load(Relaxed)) == delayed {
                unhindered_ns = now_ns;
            }
            let warning = if now_ns - before_ns > NOTABLE_NS {
                "this process has stood still for over a second: it was paused, swapped out, or got no CPU time"
            } else if late_ns > Some(NOTABLE_NS) {
                "a worker has been busy for over a second, and its clients wait: see SLOWLOG GET and the CPU use"
            } else if now_ns - unhindered_ns > NOTABLE_NS {
                "clients send more than the cluster finishes, so their requests wait"
            } else {
                continue;
            };
            if now_ns >= quiet_until_ns {
                quiet_until_ns = now_ns + WARNING_INTERVAL_NS;
                tracing::warn!("{warning}");
            }
        }
    }

    fn tell_busy(self: &Rc<Self>) {
        let map = self.map();
        for node in map.members.keys().copied().filter(|node| *node != self.id() && map.is_up(*node)) {
            let this = Rc::clone(self);
            // If this fails, the next round repeats it.
            spawn_local(async move { drop(this.ask(node, kind::BUSY, &[]).await) });
        }
    }
}
