//! Figures about catch-ups, which the reconciler publishes for INFO, the status and the metrics. A primary counts for its replicas.

use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::VecMap;
use crate::state::replication::catch_up::Cause;
use serde::{Deserialize, Serialize};

/// What this node has done for copies that were behind, and what is left.
#[derive(Clone, Debug, Default)]
pub struct Syncs {
    /// The copies that it has brought up to date by sending the keys that differed.
    pub catch_ups: u64,
    /// The copies that it has sent whole, by cause.
    pub full_syncs: [u64; Cause::ALL.len()],
    /// The comparisons by checksums that it has begun, because a history was too short.
    pub(crate) comparisons: u64,
    /// The bytes of all parts, queries and answers.
    pub(crate) bytes: u64,
    /// How often it has had a node's copies taken out of sync.
    pub(crate) replicas_cut_off: u64,
    /// The memory of its histories.
    pub(crate) history_bytes: usize,
    /// The number of its own copies that are behind.
    pub(crate) kept_copies: usize,
    /// What is left to do for each node.
    pub(crate) left: VecMap<NodeId, Left>,
    /// The members that take no partitions, and when this node first saw that.
    away_since_ns: VecMap<NodeId, u64>,
}

impl Syncs {
    /// What this node tells the others.
    pub(crate) fn progress(&self) -> Progress {
        Progress { left: self.left.clone(), full_syncs: self.full_syncs, unused: 0 }
    }

    /// What is left to do for all nodes together.
    pub(crate) fn all_left(&self) -> Left {
        let mut sum = Left::default();
        self.left.values().for_each(|left| sum.merge(left));
        sum
    }

    /// Records which members are away under `map`.
    pub(crate) fn note_absences(&mut self, map: &Metadata, now_ns: u64) {
        let away = map.members.keys().copied().filter(|node| !map.takes_partitions(*node));
        self.away_since_ns =
            away.map(|node| (node, self.away_since_ns.get(&node).copied().unwrap_or(now_ns))).collect();
    }

    /// For how long `node` has been seen to be away.
    pub(crate) fn away_ns(&self, node: NodeId, now_ns: u64) -> u64 {
        self.away_since_ns.get(&node).map_or(0, |since_ns| now_ns.saturating_sub(*since_ns))
    }
}

/// The part of [`Syncs`] that ends a load report. Its encoding depends on the number of causes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) left: VecMap<NodeId, Left>,
    pub(crate) full_syncs: [u64; Cause::ALL.len()],
    /// Keeps its place in the encoding.
    unused: u8,
}

impl Progress {
    /// Adds the figures of an `other` primary.
    pub(crate) fn merge(&mut self, other: &Progress) {
        for (node, left) in &other.left {
            self.left.entry(*node).or_default().merge(left);
        }
        for (sum, count) in self.full_syncs.iter_mut().zip(other.full_syncs) {
            *sum += count;
        }
    }
}

/// The unfinished catch-ups from one primary to one node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Left {
    /// The copies for which it is not known yet which keys differ.
    pub(crate) comparing: usize,
    /// The copies that get only the keys that differ.
    pub(crate) catching_up: usize,
    /// The copies that get all keys, by cause.
    pub(crate) full: [usize; Cause::ALL.len()],
    /// Keeps its place in the encoding.
    unused: u8,
    /// About how many keys are known to be left to send.
    pub(crate) keys: usize,
}

impl Left {
    /// The copies in all stages.
    pub(crate) fn copies(&self) -> usize {
        self.comparing + self.catching_up + self.full.iter().sum::<usize>()
    }

    fn merge(&mut self, other: &Left) {
        self.comparing += other.comparing;
        self.catching_up += other.catching_up;
        self.keys += other.keys;
        for (sum, count) in self.full.iter_mut().zip(other.full) {
            *sum += count;
        }
    }
}

/// The name of `cause` in the metrics and the API.
pub(crate) fn label(cause: Cause) -> &'static str {
    match cause {
        Cause::NoCopy => "no_copy",
        Cause::Memory => "memory",
        Cause::MostlyChanged => "mostly_changed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_add_up_and_are_short_when_idle() {
        let mut sum = Progress::default();
        assert_eq!(postcard::to_vec(&sum).unwrap().len(), 5);
        let left = Left { comparing: 1, catching_up: 2, full: [0, 3, 0], unused: 0, keys: 50 };
        let told = Progress { left: VecMap::from([(7, left)]), full_syncs: [1, 0, 2], unused: 0 };
        assert_eq!(postcard::to_vec(&told).unwrap(), [1, 7, 1, 2, 0, 3, 0, 0, 50, 1, 0, 2, 0]);
        sum.merge(&told);
        sum.merge(&told);
        assert_eq!((sum.left[&7].copies(), sum.left[&7].keys, sum.full_syncs), (12, 100, [2, 0, 4]));
    }
}
