//! Figures about catch-ups, which the reconciler publishes for INFO, the status and the metrics. A primary counts for its replicas.

use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::state::replication::catch_up::Cause;

/// What this node has done for copies that were behind, and what is left.
#[derive(Clone, Debug, Default)]
pub struct Syncs {
    /// The copies that it has brought up to date by sending the keys that differed.
    pub catch_ups: u64,
    /// The copies that it has sent whole, by cause.
    pub full_syncs: [u64; Cause::ALL.len()],
    /// The comparisons by checksums that it has begun, because a history was too short.
    pub comparisons: u64,
    /// The bytes of all parts, queries and answers.
    pub bytes: u64,
    /// How often it has had a node's copies taken out of sync.
    pub replicas_cut_off: u64,
    /// The memory of its histories.
    pub(crate) history_bytes: usize,
    /// The number of its own copies that are behind.
    pub(crate) kept_copies: usize,
    /// What is left to do for each node.
    pub(crate) left: VecMap<NodeId, Left>,
}

/// The unfinished catch-ups from one primary to one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Left {
    /// The copies for which it is not known yet which keys differ.
    pub(crate) comparing: usize,
    /// The copies that get only the keys that differ.
    pub(crate) catching_up: usize,
    /// The copies that get all keys, by cause.
    pub(crate) full: [usize; Cause::ALL.len()],
    /// About how many keys are known to be left to send.
    pub(crate) keys: usize,
}
