//! What the node that imports reports to the others, for INFO, ROLE and CLUSTER STATUS.

use serde::{Deserialize, Serialize};

/// What an import does with a shard of the source, in the order of a first sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Connecting,
    /// The source prepares or sends its snapshot.
    Receiving,
    /// The snapshot is written to the nodes, or the source is scanned.
    Loading,
    Following,
}

impl Phase {
    /// The word for it in INFO and CLUSTER STATUS.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Phase::Connecting => "connecting",
            Phase::Receiving => "receiving",
            Phase::Loading => "loading",
            Phase::Following => "following",
        }
    }
}

/// The progress with one primary of the source. All texts are printable.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShardProgress {
    pub(crate) address: String,
    pub(crate) phase: Phase,
    pub(crate) replication_id: String,
    /// The replication offsets up to which the stream has been received and applied.
    pub(crate) received: u64,
    pub(crate) applied: u64,
    /// The bytes of the snapshot that have been received, and all of them if that is known.
    pub(crate) snapshot_bytes: (u64, Option<u64>),
    /// How long the oldest change that has been received has waited to be applied. For a standby, the age of the oldest
    /// write that it may lack.
    pub(crate) lag_ms: u64,
    /// How long ago the primary last sent anything.
    pub(crate) silent_ms: u64,
    /// Why the link is down.
    pub(crate) problem: Option<String>,
}

/// The progress of an import.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The id of the importer's client.
    pub(crate) client: u64,
    pub(crate) shards: Vec<ShardProgress>,
    /// Whether keys are copied with SCAN and DUMP.
    pub(crate) is_scanning: bool,
    /// The keys copied as a whole, and those that wait for it.
    pub(crate) keys: u64,
    pub(crate) keys_left: u64,
    pub(crate) full_syncs: u64,
    pub(crate) resumed: u64,
    /// What may be missed.
    pub(crate) warning: Option<String>,
    /// What holds up all shards.
    pub(crate) problem: Option<String>,
    /// Why it has been given up.
    pub(crate) stopped: Option<String>,
}

impl Progress {
    /// The phase of the shard that is furthest behind.
    pub(crate) fn phase(&self) -> Phase {
        let shards = self.shards.iter().filter(|_| self.stopped.is_none() && self.problem.is_none());
        shards.map(|shard| shard.phase).min().unwrap_or_default()
    }

    /// The sum of a figure over all shards.
    pub(crate) fn sum(&self, figure: impl Fn(&ShardProgress) -> u64) -> u64 {
        self.shards.iter().map(figure).fold(0, u64::saturating_add)
    }

    /// The maximum of a figure over all shards.
    pub(crate) fn max(&self, figure: impl Fn(&ShardProgress) -> u64) -> u64 {
        self.shards.iter().map(figure).max().unwrap_or(0)
    }

    /// The most important thing that is wrong.
    pub(crate) fn error(&self) -> Option<&str> {
        let of_shards = self.shards.iter().find_map(|shard| shard.problem.as_deref());
        self.stopped.as_deref().or(self.problem.as_deref()).or(of_shards)
    }
}
