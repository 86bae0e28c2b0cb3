//! What the metadata say about the members' files: up to which entry each has saved each partition.
//!
//! By this a node knows when it may remove an older snapshot, when the cluster has to save again because partitions have
//! moved, and whose files a restart has to wait for. Each node keeps its own [`Saved`] up to date, under
//! [`Key::Saved`]. A snapshot is published after it is written, and a log once it is complete.

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId, PARTITIONS};
use crate::ordered::VecMap;
use serde::{Deserialize, Serialize};

/// The epoch and the number of the last entry of a copy.
pub(crate) type Last = (u64, u64);

/// For each partition, where its copy in some files ends, if they have one.
pub(crate) type Copies = Vec<Option<Last>>;

/// What a node would start from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Saved {
    /// A log, which follows the copies that it holds.
    Log,
    /// Snapshots.
    Snapshots(Copies),
}

impl Saved {
    /// What `node` has told.
    pub(crate) fn of(map: &Metadata, node: NodeId) -> Option<Saved> {
        map.decoded(Key::Saved(node))
    }

    /// The setting that makes `saved` the result of [`Saved::of`].
    pub(crate) fn setting(node: NodeId, saved: Option<&Saved>) -> Entry {
        Key::Saved(node).entry(saved.and_then(|saved| postcard::to_stdvec(saved).ok()))
    }

    /// The settings that remove what former members have told.
    pub(crate) fn of_former_members(map: &Metadata) -> impl Iterator<Item = Entry> {
        map.of_former_members(Family::Saved)
    }

    /// Whether these are snapshots with a copy of any partition.
    pub(crate) fn has_snapshot(&self) -> bool {
        (0..=u8::MAX).any(|partition| self.last(partition).is_some())
    }

    /// Where the snapshots' copy of `partition` ends.
    pub(crate) fn last(&self, partition: u8) -> Option<Last> {
        match self {
            Saved::Log => None,
            Saved::Snapshots(copies) => *copies.get(usize::from(partition))?,
        }
    }
}

/// The later of the copies of each partition.
pub(crate) fn latest<'c>(all: impl IntoIterator<Item = &'c Copies>) -> Copies {
    let mut latest = vec![None; PARTITIONS];
    for copies in all {
        latest.iter_mut().zip(copies).for_each(|(latest, last)| *latest = (*latest).max(*last));
    }
    latest
}

/// The files of all members, by one map.
pub(crate) struct Survey<'m> {
    map: &'m Metadata,
    saved: VecMap<NodeId, Saved>,
}

impl<'m> Survey<'m> {
    pub(crate) fn of(map: &'m Metadata) -> Survey<'m> {
        let saved = map.members.keys().filter_map(|node| Some((*node, Saved::of(map, *node)?)));
        Survey { map, saved: saved.collect() }
    }

    /// What `node` has told.
    pub(crate) fn get(&self, node: NodeId) -> Option<&Saved> {
        self.saved.get(&node)
    }

    /// Whether any member would start from snapshots.
    pub(crate) fn has_snapshots(&self) -> bool {
        self.saved.values().any(Saved::has_snapshot)
    }

    /// Whether any member would, or will once its rules have made it save.
    pub(crate) fn expects_snapshots(&self) -> bool {
        self.saved.values().any(|saved| matches!(saved, Saved::Snapshots(_)))
    }

    /// Whether any member would start from a log.
    pub(crate) fn has_logs(&self) -> bool {
        self.saved.values().any(|saved| *saved == Saved::Log)
    }

    /// The latest copy of `partition` in any member's snapshots.
    pub(crate) fn latest(&self, partition: u8) -> Option<Last> {
        self.saved.values().filter_map(|saved| saved.last(partition)).max()
    }

    /// Whether `node` could do without its saved copy of `partition`, which ends at `last`. Only nodes that are in sync
    /// count: two that have given the partition up must not rely on each other.
    pub(crate) fn is_replaced(&self, node: NodeId, partition: u8, last: Last) -> bool {
        let has = |saved: &Saved| *saved == Saved::Log || saved.last(partition) >= Some(last);
        let mut others = self.map.partitions[usize::from(partition)].in_sync.iter();
        others.any(|other| *other != node && self.map.is_up(*other) && self.get(*other).is_some_and(has))
    }

    /// The partitions of which `node` has saved `copies` that no other disk replaces.
    pub(crate) fn needed(&self, node: NodeId, copies: &Copies) -> Vec<u8> {
        let saved =
            self.map.numbered().zip(copies).filter_map(|((number, _), last)| Some((number, (*last)?)));
        saved
            .filter(|(number, last)| !self.is_replaced(node, *number, *last))
            .map(|(number, _)| number)
            .collect()
    }

    /// How many partitions would lose their latest saved copy with the disk of `node`.
    pub(crate) fn only_at(&self, node: NodeId) -> usize {
        match self.get(node) {
            Some(Saved::Snapshots(copies)) => self.needed(node, copies).len(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::metadata::Change;
    use crate::cluster::metadata::tests::{admit, member};

    fn tell(map: &mut Metadata, node: NodeId, saved: Saved) {
        map.apply(Change::Set(vec![Saved::setting(node, Some(&saved))]));
    }

    fn snapshot(last: Last) -> Saved {
        Saved::Snapshots(vec![Some(last); PARTITIONS])
    }

    #[test]
    fn a_saved_copy_is_needed_until_a_running_holder_has_saved_as_much() {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        for node in [2, 3] {
            admit(&mut map, member(node));
        }
        let only_at_2 = |map: &Metadata| Survey::of(map).only_at(2);
        tell(&mut map, 2, snapshot((1, 5)));
        tell(&mut map, 3, snapshot((1, 9)));
        assert_eq!(only_at_2(&map), PARTITIONS, "node 3 holds nothing");
        tell(&mut map, 1, snapshot((1, 4)));
        assert_eq!(only_at_2(&map), PARTITIONS);
        for saved in [snapshot((1, 5)), snapshot((2, 0)), Saved::Log] {
            tell(&mut map, 1, saved);
            assert_eq!(only_at_2(&map), 0);
        }
        map.apply(Change::Down(1));
        assert_eq!(only_at_2(&map), PARTITIONS);
    }
}
