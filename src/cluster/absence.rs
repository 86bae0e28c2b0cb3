//! Which members are away, and which of those the cluster expects back.
//!
//! The others stand in for a member that is away: they take its copies. While it is *awaited*, they use only free memory
//! for that, as a restart would otherwise cost a full cache a third of its keys. It is *written off* by CLUSTER DRAIN, or
//! after `cluster-evict-delay`. The mark is stored under a [`Key`], so a node that restarts meanwhile knows of it.

use super::key::{Entry, Family, Key};
use super::metadata::{Member, Metadata, NodeId};
use super::{disks, returning};

/// The members that hold data, or would if they were back. One that has been replaced does not count.
pub fn holders(map: &Metadata) -> Vec<NodeId> {
    let holds = |member: &&Member| !member.witness && !returning::has_successor(map, member.id);
    map.members.values().filter(holds).map(|member| member.id).collect()
}

/// Whether others get the copies of `node`: it is down, stops, is drained, or cannot write to its disk.
fn is_away(map: &Metadata, node: NodeId) -> bool {
    !map.takes_partitions(node) || disks::is_failing(map, node)
}

/// Whether `node` is away, and keys may be evicted for its copies.
pub fn is_written_off(map: &Metadata, node: NodeId) -> bool {
    let is_marked = |member: &Member| map.decoded(Key::WrittenOff(node)) == Some(member.incarnation);
    is_away(map, node) && map.members.get(&node).is_some_and(is_marked)
}

/// Whether an operator has drained `node`. A node that stops is drained too, but not written off.
pub fn is_drained(map: &Metadata, node: NodeId) -> bool {
    map.draining.contains(&node) && is_written_off(map, node)
}

/// The members that are away, and expected back.
pub fn awaited(map: &Metadata) -> Vec<NodeId> {
    holders(map).into_iter().filter(|node| is_away(map, *node) && !is_written_off(map, *node)).collect()
}

/// The setting that writes off the present process of `member`.
pub fn write_off(member: &Member) -> Entry {
    Key::WrittenOff(member.id).entry(postcard::to_vec(&member.incarnation).ok())
}

/// The settings that remove the marks of nodes that are back, or no members any more. The next absence is a new one.
pub fn outdated_marks(map: &Metadata) -> impl Iterator<Item = Entry> {
    let is_outdated = |key: &Key| key.node().is_some_and(|node| !is_written_off(map, node));
    map.keys_of(Family::WrittenOff).filter(is_outdated).map(|key| key.entry(None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Change;
    use crate::metadata::samples::{admit, member};

    fn three() -> Metadata {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        admit(&mut map, member(2));
        admit(&mut map, member(3));
        map
    }

    #[test]
    fn a_member_is_awaited_until_it_is_written_off_and_again_the_next_time() {
        let failing = Change::Set(vec![disks::setting(3, true)]);
        let mended = Change::Set(vec![disks::setting(3, false)]);
        let up = Change::Up { node: 3, incarnation: member(3).incarnation };
        let [drain, cancel] = [true, false].map(|drain| Change::Drain { node: 3, drain });
        for (goes, returns) in [(Change::Down(3), up), (drain, cancel), (failing, mended)] {
            let mut map = three();
            for _ in 0..2 {
                map.apply(goes.clone());
                assert_eq!(awaited(&map), [3]);
                map.apply(Change::Set(vec![write_off(&member(3))]));
                assert_eq!((awaited(&map).len(), outdated_marks(&map).count()), (0, 0));
                map.apply(returns.clone());
                let outdated = outdated_marks(&map).collect();
                map.apply(Change::Set(outdated));
            }
        }
    }

    #[test]
    fn the_sample_is_read() {
        let (mut map, sample) = (three(), include_bytes!("../../tests/it/samples/written-off-1.record"));
        admit(&mut map, Member { incarnation: 3000, ..member(4) });
        map.apply(Change::Down(4));
        map.apply(Change::Set(vec![Key::WrittenOff(4).entry(Some(sample.to_vec()))]));
        assert!(is_written_off(&map, 4));
    }

    #[test]
    fn nobody_waits_for_a_member_whose_address_another_has_taken() {
        let mut map = three();
        map.apply(Change::Down(3));
        admit(&mut map, Member { id: 4, ..member(3) });
        assert_eq!((holders(&map), awaited(&map)), (vec![1, 2, 4], vec![]));
    }
}
