//! When the cluster can do without a member that is down: see `membership/forgetting.rs`.
//!
//! Nobody knows whether it will return, so forgetting it must cost nothing either way: no copy in memory or on a disk, and
//! no vote. If it does return, it is admitted like a new member, in sync for nothing.

use super::capacity::Capacity;
use super::consensus::Voters;
use super::declared::Record;
use super::key::Entry;
use super::metadata::{Assignment, Metadata, NodeId};
use super::{disks, logged, returning};

/// Why `node` has to stay a member, if it has to.
pub fn obstacle(map: &Metadata, voters: &Voters, node: NodeId) -> Option<&'static str> {
    let lacks_copies =
        |a: &Assignment| a.in_sync.iter().filter(|holder| map.serves(**holder)).count() < map.copies;
    Some(if map.is_up(node) {
        "it is up"
    } else if map.partitions.iter().any(|a| a.involves(node)) {
        "it has copies of partitions"
    } else if voters.is_changing || voters.nodes.contains(&node) {
        // Without the third of three, one node would have the only vote.
        "no other node has taken its vote"
    } else if map.partitions.iter().any(lacks_copies) {
        "partitions lack copies without it"
    } else if map.keepers.contains_key(&node) {
        "it may hold hints"
    } else if may_have_last_files(map, node) {
        "its disk may have the last saved copy of a partition"
    } else {
        return None;
    })
}

/// Nobody knows where the files of `node` end, so only a log that is still written is sure to have as much.
fn may_have_last_files(map: &Metadata, node: NodeId) -> bool {
    let logs = |holder: &NodeId| map.is_up(*holder) && logged::has_log(map, *holder);
    returning::disk_timeout_s(map, node).is_some()
        && !map.partitions.iter().all(|a| a.in_sync.iter().any(logs))
}

/// The entries that remove what `node`, which is no member any more, has told of its memory, its disk and its files. With
/// its [`Record`], it would apply old edits when it returns, and undo what has been set since.
pub fn leftovers(map: &Metadata, node: NodeId) -> impl Iterator<Item = Entry> {
    let of_disk = [returning::disk_setting(node, None), disks::setting(node, false)];
    Capacity::of_former_members(map)
        .chain(logged::of_former_members(map))
        .chain(Record::of_former_members(map))
        .chain(of_disk)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Change;
    use crate::metadata::samples::{admit, member};

    /// Whether the fourth member, which is down, stays after `edit`. The first two hold everything, and three vote.
    fn stays(edit: impl FnOnce(&mut Metadata, &mut Voters)) -> bool {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        for node in 2..=4 {
            admit(&mut map, member(node));
        }
        map.partitions.iter_mut().for_each(|a| a.in_sync.push(2));
        map.apply(Change::Down(4));
        let mut voters = Voters { nodes: [1, 2, 3].into(), is_changing: false };
        edit(&mut map, &mut voters);
        obstacle(&map, &voters, 4).is_some()
    }

    #[test]
    fn a_member_stays_until_others_have_its_copies_its_hints_and_its_vote() {
        assert!(!stays(|_, _| {}));
        assert!(stays(|map, _| map.partitions[9].in_sync.push(4)));
        assert!(stays(|map, _| map.partitions[9].in_sync.truncate(1)));
        assert!(stays(|map, _| _ = map.apply(Change::Down(2))));
        assert!(stays(|map, _| _ = map.keepers.insert(4, 1)));
        assert!(stays(|_, voters| voters.nodes = [1, 2, 4].into()));
        assert!(stays(|_, voters| voters.is_changing = true));
    }

    #[test]
    fn a_member_stays_until_another_disk_has_as_much() {
        for (own, other) in [(false, false), (true, false), (false, true), (true, true)] {
            let disk = returning::disk_setting(4, Some(600));
            let told = vec![disk, logged::setting(4, own), logged::setting(1, other)];
            assert_eq!(stays(|map, _| _ = map.apply(Change::Set(told))), !other, "{own}, {other}");
        }
    }
}
