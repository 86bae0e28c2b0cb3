//! Whether this node knows the cluster's time, and what it has found out about the members' clocks.

use super::Cluster;
use crate::cluster::metadata::NodeId;
use crate::cluster::time::{borrowed_base, is_wrong};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::sync::event_count::EventCount;
use crate::state::time::{Anchor, system_base_ns};
use parking_lot::Mutex;

/// The results of the rounds in `membership/clocks.rs`.
#[derive(Default)]
pub(crate) struct Clocks {
    anchor: Anchor,
    /// 1 once the time is known.
    known: EventCount,
    /// How far the clock of each running member is ahead of the cluster's time.
    offsets_ms: Mutex<VecMap<NodeId, i64>>,
}

impl Clocks {
    /// The base of the cluster's time, once this node knows it.
    pub(crate) fn base_ns(&self) -> Option<i64> {
        self.anchor.base_ns()
    }

    pub(crate) fn note_offsets(&self, offsets_ms: VecMap<NodeId, i64>) {
        *self.offsets_ms.lock() = offsets_ms;
    }

    /// Ready once this node knows the cluster's time.
    pub(crate) async fn known(&self) {
        self.known.wait_for(|known| known > 0).await;
    }

    /// How far the clock of `node` is ahead of the cluster's time, in ms; 0 if that is unknown.
    pub(crate) fn offset_ms(&self, node: NodeId) -> i64 {
        self.offsets_ms.lock().get(&node).copied().unwrap_or(0)
    }

    /// The members whose clocks are wrong, with their offsets in ms.
    pub(crate) fn wrong(&self) -> VecMap<NodeId, i64> {
        let mut offsets_ms = self.offsets_ms.lock().clone();
        offsets_ms.retain(|_, offset_ms| is_wrong(*offset_ms));
        offsets_ms
    }
}

impl Cluster {
    /// Whether this node belongs to a cluster whose time it does not know yet. Nothing may expire by its own clock then.
    pub(crate) fn lacks_time(&self) -> bool {
        self.is_on() && self.clocks.base_ns().is_none()
    }
}

impl State {
    /// Makes the time of this process count from `base_ns`.
    pub(crate) fn set_time(&self, base_ns: i64) {
        let clocks = &self.cluster.clocks;
        let is_first = clocks.base_ns().is_none();
        clocks.anchor.set(base_ns);
        if is_first && is_wrong(base_ns.saturating_sub(system_base_ns()) / 1_000_000) {
            // The rules of `save` count from the start, which was noted by the wrong clock.
            self.note_save_time();
        }
        clocks.known.raise(1);
    }

    /// Takes the time that another member has told in answer to a question at `asked_ns`, while this one loads its files.
    pub(crate) fn borrow_time(&self, time_ns: i64, asked_ns: u64) {
        let so_far = self.cluster.clocks.base_ns().unwrap_or_else(system_base_ns);
        self.set_time(borrowed_base(so_far, time_ns, asked_ns, self.cluster.now_ns()));
    }
}

/// The warning about the member with this `name`, whose clock is `offset_ms` ahead.
pub(crate) fn warning(name: &str, offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    let seconds = offset_ms.unsigned_abs() as f64 / 1e3;
    format!(
        "the clock of node {name} is {seconds:.1} s {direction} the cluster's time, which that node uses instead"
    )
}
