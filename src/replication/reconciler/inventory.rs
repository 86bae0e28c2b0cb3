//! What a process has of each partition, in memory or from its disk, as it tells other nodes.

use crate::cluster::returning::Has;
use crate::state::State;
use crate::state::replication::recent::EntryId;
use crate::state::replication::restored::Source;
use crate::state::replication::{Replication, Role};
use serde::{Deserialize, Serialize};

/// What a process has of all partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Inventory {
    /// The process.
    pub incarnation: u64,
    /// For each partition, the epoch that it knows and its copy.
    pub(super) copies: Vec<(u64, Copy)>,
}

/// What a process has of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Copy {
    Nothing,
    Disk(EntryId, Source),
    Live,
}

impl Copy {
    pub(super) fn of(own: &Replication) -> Copy {
        match own.restored {
            Some(restored) if own.is_whole => Copy::Disk(own.last_entry(), restored.source),
            // During a full sync it has a copy to fall back on, or is not in sync.
            None if own.role != Role::None => Copy::Live,
            _ => Copy::Nothing,
        }
    }

    pub(super) fn last(self) -> Option<EntryId> {
        if let Copy::Disk(last, _) = self { Some(last) } else { None }
    }
}

impl Inventory {
    /// That of this node, whose process is `incarnation`. The caller must not hold a partition.
    pub fn of(state: &State, incarnation: u64) -> Inventory {
        let copy = |number| match state.keyspace.enter_unless_scripted(number) {
            Some(partition) => {
                partition.replication.as_deref().map_or((0, Copy::Nothing), |own| (own.epoch, Copy::of(own)))
            }
            // Only live copies are used, but the epoch is unknown.
            None => (0, Copy::Live),
        };
        Inventory { incarnation, copies: (0..=u8::MAX).map(copy).collect() }
    }

    /// What it has of each partition.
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
