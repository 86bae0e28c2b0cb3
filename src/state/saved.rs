//! The snapshots that a member of a cluster has on its disk, and when they call for another one.
//!
//! A snapshot holds the partitions that a node had then. Once they have moved, the saved copies are at the wrong nodes, and
//! end when those are drained, forgotten or lose their disks. So the cluster then saves again by itself.

use super::State;
use super::snapshots::{Purpose, has_rules};
use crate::cluster::metadata::Metadata;
use crate::cluster::regions::Regions;
use crate::cluster::saved::{self, Copies, Last, Saved, Survey};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;

/// A member's snapshots.
#[derive(Default)]
pub(crate) struct SavedFiles {
    /// The oldest first.
    pub(crate) all: Vec<(PathBuf, Copies)>,
    /// The [`placement`] at the last save of the cluster. Another one would gain nothing, even if a replica
    /// lagged at the cut, or does not save.
    pub(crate) placement: Option<u64>,
    /// The version of the table of regions in the newest one.
    pub(crate) regions: u64,
}

impl SavedFiles {
    fn latest(&self) -> Copies {
        saved::latest(self.all.iter().map(|(_, copies)| copies))
    }
}

/// A number that changes whenever a partition moves, or keys do for a region.
pub(crate) fn placement(map: &Metadata) -> u64 {
    let mut hasher = DefaultHasher::new();
    map.partitions.iter().for_each(|a| (a.epoch, a.given_up, &a.in_sync).hash(&mut hasher));
    Regions::of(map).version.hash(&mut hasher);
    hasher.finish()
}

impl State {
    /// What this node would start from.
    pub(crate) fn saved(&self) -> Option<Saved> {
        if self.log.is_on() && self.log.is_complete() {
            return (!self.log.is_failing()).then_some(Saved::Log);
        }
        let files = self.snapshots.files.lock();
        (!files.all.is_empty() || has_rules(&self.config)).then(|| Saved::Snapshots(files.latest()))
    }

    /// Whether any member would start from a snapshot.
    pub(crate) fn relies_on_snapshots(&self) -> bool {
        let has_own = self.saved().is_some_and(|own| own.has_snapshot());
        has_own || Survey::of(&self.cluster.map()).has_snapshots()
    }

    /// Whether any member would, or will once its rules have made it save.
    pub(crate) fn expects_snapshots(&self) -> bool {
        matches!(self.saved(), Some(Saved::Snapshots(_)))
            || Survey::of(&self.cluster.map()).expects_snapshots()
    }

    /// The purpose of a snapshot that nobody has asked for. Nodes without `save` write one only where their files are all
    /// there is: the cluster is saved by hand, or this node is about to go.
    pub(crate) fn own_purpose(&self) -> Purpose {
        let is_drained = self.cluster.map().is_draining(self.cluster.me());
        if has_rules(&self.config) && !is_drained { Purpose::Rules } else { Purpose::Background }
    }

    /// Notes that this node has saved its file of a snapshot of the cluster, unless its own would have more nodes save.
    pub(crate) fn note_saved_under(&self, placement: u64, purpose: Purpose) {
        if purpose != Purpose::Rules || self.own_purpose() == purpose {
            self.snapshots.files.lock().placement = Some(placement);
        }
    }

    /// Whether the cluster has to save again: this node has a saved copy that the partition's holders lack, or lacks one
    /// that another node has. A version that keeps no old snapshots may have left a partition in nobody's file.
    pub(crate) fn is_save_due(&self, map: &Metadata) -> bool {
        let Some(Saved::Snapshots(own)) = self.saved() else { return false };
        let (me, survey) = (self.cluster.me(), Survey::of(map));
        // The file that a node without `save` was only given to start from is not replaced unasked.
        let is_asked = has_rules(&self.config)
            || map.is_draining(me)
            || own.iter().flatten().any(|last| *last != Last::default());
        let has_saved = survey.has_snapshots() || !self.snapshots.files.lock().all.is_empty();
        let is_due = map.numbered().zip(&own).any(|((number, assignment), last)| {
            let is_behind = *last < survey.latest(number) || last.is_none() && has_saved;
            is_behind && assignment.in_sync.contains(&me)
                || assignment.in_sync != [me]
                    && last.is_some_and(|last| !survey.is_replaced(me, number, last))
        });
        let files = self.snapshots.files.lock();
        // The file of a region's home lacks the keys that have come since, and no other partition would bring them back.
        let have_keys_moved = !files.all.is_empty() && files.regions != self.keyspace.regions_version();
        is_asked && (have_keys_moved || is_due && files.placement != Some(placement(map)))
    }
}
