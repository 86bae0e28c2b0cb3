//! A node's report of what it has of each partition: a live copy, a copy loaded from disk, or nothing.

use crate::cluster::returning::Has;
use crate::state::State;
use crate::state::replication::recent::EntryId;
use crate::state::replication::restored::Source;
use crate::state::replication::{Replication, Role};
use serde::{Deserialize, Serialize};

/// What a process has of all partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Inventory {
    /// Identifies the process that reports.
    pub incarnation: u64,
    /// For each partition, the epoch that it knows and its copy.
    pub(super) copies: Vec<(u64, Copy)>,
}

/// What a process has of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Copy {
    Nothing,
    /// A copy that ends with this entry, and may be outdated: it comes from disk, or has fallen behind.
    Disk(EntryId, Source),
    /// A copy that replication has kept up to date.
    Live,
}

impl Copy {
    pub(super) fn of(replication: &Replication) -> Copy {
        match replication.restored {
            Some(restored) if replication.is_whole => Copy::Disk(replication.last_entry(), restored.source),
            // This includes a copy in a catch-up: the node either has its old copy to fall back on, or is not in sync.
            None if replication.role != Role::None => Copy::Live,
            _ => Copy::Nothing,
        }
    }

    /// The last entry of a copy from disk; `None` for any other.
    pub(super) fn last(self) -> Option<EntryId> {
        if let Copy::Disk(last, _) = self { Some(last) } else { None }
    }
}

impl Inventory {
    /// The inventory of this node, whose process is `incarnation`. The caller must not hold a partition's lock.
    pub fn of(state: &State, incarnation: u64) -> Inventory {
        let copy = |number| match state.keyspace.enter_unless_scripted(number) {
            Some(partition) => partition
                .replication
                .as_deref()
                .map_or((0, Copy::Nothing), |replication| (replication.epoch, Copy::of(replication))),
            // A script holds the partition, so the copy is live. Its epoch cannot be read now.
            None => (0, Copy::Live),
        };
        Inventory { incarnation, copies: (0..=u8::MAX).map(copy).collect() }
    }

    /// The kind of copy that the process has of each partition.
    pub fn has(&self) -> Vec<Has> {
        let has = |(_, copy): &(u64, Copy)| match copy {
            Copy::Nothing => Has::Nothing,
            Copy::Disk(_, Source::Log) => Has::Logged,
            Copy::Disk(_, Source::Snapshot) => Has::Saved,
            Copy::Live => Has::Live,
        };
        self.copies.iter().map(has).collect()
    }
}
