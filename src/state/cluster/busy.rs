//! Which nodes are *busy*: they run, but one of their workers has not looked at its links for a while, as during a long command.
//!
//! Such a node is waited for. Cutting it off would cost copies, and add the work of making them anew. And a node that is busy itself
//! cannot tell whether another has answered, as in "Lifeguard" (Dadgar et al., 2018).
//!
//! Each worker *beats* regularly. The membership thread, which no command holds up, tells the other nodes when a beat is late.

use super::Cluster;
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub(crate) const BEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A worker without a beat for this long is busy, in ns.
const LATE_NS: u64 = 400_000_000;
/// How much longer a busy node is waited for. Beyond that, its worker probably hangs.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// For how long a node counts as busy afterwards, as it has a backlog to work off, in ns. It grows with the length of leases.
const RECOVERY_NS: u64 = 1_500_000_000;

/// The last beat of a worker.
#[derive(Default)]
struct Beat {
    /// Its time; 0 before the first.
    at_ns: AtomicU64,
    /// By how much it was late, or a fading part of that for an earlier one.
    lag_ns: AtomicU64,
}

#[derive(Default)]
pub(crate) struct Busy {
    beats: Vec<CachePadded<Beat>>,
    /// When each node was last known to be busy.
    seen_ns: Mutex<VecMap<NodeId, u64>>,
    /// How often input has waited for admission (`connection/admission.rs`), and how often its client had given up.
    pub(crate) delayed: AtomicU64,
    pub(crate) abandoned: AtomicU64,
}

impl Busy {
    pub(crate) fn new(workers: usize) -> Busy {
        Busy { beats: (0..workers).map(|_| CachePadded::default()).collect(), ..Busy::default() }
    }

    /// For how long the busiest worker has not beaten, in ns; `None` if none is late.
    pub(crate) fn late_ns(&self, now_ns: u64) -> Option<u64> {
        self.late_ns_of_last(self.beats.len(), now_ns)
    }

    /// [`Busy::late_ns`] for the last so many `workers`.
    pub(crate) fn late_ns_of_last(&self, workers: usize, now_ns: u64) -> Option<u64> {
        let oldest_ns = self
            .beats
            .iter()
            .rev()
            .take(workers)
            .map(|beat| beat.at_ns.load(Relaxed))
            .filter(|at_ns| *at_ns != 0)
            .min()?;
        Some(now_ns.saturating_sub(oldest_ns)).filter(|late_ns| *late_ns > LATE_NS)
    }

    /// About how long a task has lately waited for its turn on the slowest worker, in ns. A longer wait than [`LATE_NS`] makes the node busy instead.
    pub(crate) fn lag_ns(&self) -> u64 {
        self.beats.iter().map(|beat| beat.lag_ns.load(Relaxed)).max().unwrap_or(0)
    }

    /// Records that `node` is busy.
    pub(crate) fn note(&self, node: NodeId, now_ns: u64) {
        self.seen_ns.lock().insert(node, now_ns);
    }
}

impl Cluster {
    /// Records that `worker` has got round to its timers.
    pub(crate) fn beat(&self, worker: usize, now_ns: u64) {
        let beat = &self.busy.beats[worker];
        let before_ns = beat.at_ns.load(Relaxed);
        let gap_ns = if before_ns == 0 { 0 } else { now_ns - before_ns };
        if gap_ns > LATE_NS {
            self.busy.note(self.me(), now_ns);
        }
        let lag_ns = gap_ns.min(LATE_NS).saturating_sub(BEAT_INTERVAL.as_nanos() as u64);
        beat.lag_ns.store(lag_ns.max(beat.lag_ns.load(Relaxed) / 8 * 7), Relaxed);
        beat.at_ns.store(now_ns, Relaxed);
    }

    /// Whether `node` is busy, or has just been.
    pub(crate) fn is_busy(&self, node: NodeId, now_ns: u64) -> bool {
        let is_recent = |at_ns: &u64| now_ns.saturating_sub(*at_ns) < self.stretched_ns(RECOVERY_NS);
        node == self.me() && self.busy.late_ns(now_ns).is_some()
            || self.busy.seen_ns.lock().get(&node).is_some_and(is_recent)
    }

    /// Whether any member is busy.
    pub(crate) fn is_any_busy(&self, now_ns: u64) -> bool {
        self.map().members.keys().any(|node| self.is_busy(*node, now_ns))
    }

    /// Whether the wait for an answer of `node` is over, which was due by `until_ns`.
    pub(crate) fn has_timed_out(&self, node: NodeId, until_ns: u64, now_ns: u64) -> bool {
        let is_excused = || self.is_busy(self.me(), now_ns) || self.is_busy(node, now_ns);
        now_ns > until_ns && (Duration::from_nanos(now_ns - until_ns) > PATIENCE || !is_excused())
    }
}
