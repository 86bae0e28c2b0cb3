//! What the metadata keep for a member that returns with copies on its disk.
//!
//! A new process is taken out of all in-sync sets, as its memory is empty. That is right for a partition which another
//! node has in memory: a live copy beats one on disk. For the others, [`admission`] puts the node back in the same
//! change, as the primary of a new epoch. So the in-sync set stays the record of whose logs have the last writes, however
//! often nodes restart. The new primary compares the copies of all members before it serves
//! (`replication/reconciler/restoring.rs`).
//!
//! How long a member with a disk is waited for is stored under `Key::Disk`. Unless all keys may be evicted, or the operator has
//! set a time, that is [for ever](NO_TIMEOUT_S).
//!
//! A member is waited for even if its address refuses connections.
//! A refused connection may come from a firewall, so only another process at a node's address proves that it has ended.

use super::key::{Entry, Key};
use super::lead::{CUT_OFF_TIMEOUT_NS, LOST_TIMEOUT_NS};
use super::logged;
use super::metadata::{Assignment, Change, Member, Metadata, NodeId, Outcome};
use shoal_base::ordered::VecMap;

/// The timeout of a wait that only the operator ends. Earlier releases take it for a very long time.
pub const NO_TIMEOUT_S: u64 = u64::MAX;

/// What a process has of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Has {
    /// No copy.
    Nothing,
    /// A copy that has been in use.
    Live,
    /// A copy from its log.
    Logged,
    /// A copy from its snapshot.
    Saved,
}

/// What the processes that the metadata name have of each partition, as far as they run.
pub type Holdings = VecMap<NodeId, Vec<Has>>;

/// The members that have to say what they have, or be marked down, before `node` can be admitted with what it `has`.
pub fn sharers(map: &Metadata, node: NodeId, has: &[Has]) -> Vec<NodeId> {
    let offered =
        || map.partitions.iter().zip(has).filter(|(_, has)| matches!(has, Has::Logged | Has::Saved));
    let shares = |other: &NodeId| *other != node && offered().any(|(a, _)| a.in_sync.contains(other));
    map.serving_nodes().filter(shares).collect()
}

/// The change that admits a new process of `member`, which `has` these copies. `others` are the answers of the
/// [`sharers`]. The change must follow `map` directly.
pub fn admission(map: &Metadata, member: Member, replaces: u64, has: &[Has], others: &Holdings) -> Change {
    let (node, is_witness) = (member.id, member.witness);
    let admit = Change::Admit { member, replaces };
    let mut next = map.clone();
    if is_witness || next.apply(admit.clone()) != Outcome::Changed {
        return admit;
    }
    let mut changes = vec![admit];
    for ((partition, before), has) in map.numbered().zip(has) {
        let after = &next.partitions[usize::from(partition)];
        let is_live = |other: &NodeId| {
            let has = others.get(other).and_then(|all| all.get(usize::from(partition)));
            map.serves(*other) && has == Some(&Has::Live)
        };
        let Some(primary) = after.primary().filter(|primary| *primary != node) else { continue };
        let is_on_disk = matches!(has, Has::Logged | Has::Saved);
        if !is_on_disk || !before.in_sync.contains(&node) || after.in_sync.iter().any(is_live) {
            continue;
        }
        // If the primary is down, this promotes the node, and the hand-over is refused.
        changes.extend(count_in_sync(partition, after, primary, node));
        changes.push(Change::HandOver { partition, epoch: after.epoch, to: Some(node) });
        changes.push(Change::HandedOver { partition, period: after.period(), to: node });
    }
    if changes.len() == 1 { changes.remove(0) } else { Change::Several(changes) }
}

/// The changes that put `node` into the in-sync set of a partition that `primary` does not serve, without a catch-up.
pub fn count_in_sync(partition: u8, assignment: &Assignment, primary: NodeId, node: NodeId) -> Vec<Change> {
    vec![
        Change::AddCopy { partition, epoch: assignment.epoch, node },
        Change::InSync { primary, caught_up: vec![(partition, assignment.period(), node)] },
    ]
}

/// The change that ends the wait for the disk of `node`, at whose address runs a node that has never been a member; `None`
/// if there is no wait. Another member at that address proves nothing, as addresses may be dealt out anew at a restart.
pub fn without_disk(map: &Metadata, node: NodeId) -> Option<Change> {
    let settings = vec![Key::Disk(node).entry(Some(Vec::new())), logged::setting(node, false)];
    (!is_wiped(map, node)).then_some(Change::Set(settings))
}

/// Whether the disk of `node` is the last one that is in sync for some partition. A new node at its address does not prove it lost:
/// the volume may not be mounted, or the node may have been started in another directory.
pub fn has_last_disk(map: &Metadata, node: NodeId) -> bool {
    let has_copy =
        |other: NodeId| disk_timeout_s(map, other).is_some() || map.is_up(other) && !is_wiped(map, other);
    let is_last = |in_sync: &[NodeId]| {
        in_sync.contains(&node) && !in_sync.iter().any(|other| *other != node && has_copy(*other))
    };
    disk_timeout_s(map, node).is_some()
        && map.partitions.iter().any(|assignment| is_last(&assignment.in_sync))
}

/// Whether [`without_disk`] has been applied. The setting is empty then, which earlier versions read as no disk.
pub fn is_wiped(map: &Metadata, node: NodeId) -> bool {
    map.value(Key::Disk(node)).is_some_and(<[u8]>::is_empty)
}

/// Whether `node` is down while another member runs at its address, so that its process has certainly ended.
pub fn has_successor(map: &Metadata, node: NodeId) -> bool {
    let Some(member) = map.members.get(&node).filter(|_| !map.is_up(node)) else { return false };
    let is_there = |other: &Member| (&other.host, other.cluster_port) == (&member.host, member.cluster_port);
    map.members.values().any(|other| map.is_up(other.id) && is_there(other))
}

/// The changes that give `heir` the partitions whose only in-sync node has come back without its disk. Unlike a
/// [`Change::Restart`], they leave the logs of other members valid, which may have all but the last writes.
pub(crate) fn rescue(map: &Metadata, node: NodeId, heir: NodeId) -> Vec<Change> {
    let own = map.numbered().filter(|(_, assignment)| assignment.in_sync == [node]);
    own.flat_map(|(partition, assignment)| count_in_sync(partition, assignment, node, heir)).collect()
}

/// For how many seconds `node` wants to be waited for, if it keeps its data on disk.
pub fn disk_timeout_s(map: &Metadata, node: NodeId) -> Option<u64> {
    map.decoded(Key::Disk(node))
}

/// The setting that makes this the result of [`disk_timeout_s`].
pub fn disk_setting(node: NodeId, timeout_s: Option<u64>) -> Entry {
    Key::Disk(node).entry(timeout_s.and_then(|timeout_s| postcard::to_vec(&timeout_s).ok()))
}

/// How long `node` is silent before what only it has is given up, in ns. The end of its process ends no data on disk.
///
/// `own_timeout_s` is that of the node that waits: the absent one may have told its own under another policy, or as an earlier release.
/// A node that `refuses` connections may run behind a firewall. So it is given up early only if it has asked for a short wait itself.
pub fn patience_for_ns(map: &Metadata, node: NodeId, refuses: bool, own_timeout_s: u64) -> u64 {
    let in_ns = |timeout_s: u64| timeout_s.max(own_timeout_s).saturating_mul(1_000_000_000);
    match disk_timeout_s(map, node).map(in_ns) {
        None if is_wiped(map, node) => 0,
        timeout_ns if has_successor(map, node) => timeout_ns.unwrap_or(LOST_TIMEOUT_NS),
        Some(timeout_ns) if refuses => timeout_ns,
        timeout_ns => CUT_OFF_TIMEOUT_NS.max(timeout_ns.unwrap_or(in_ns(0))),
    }
}

/// Says for how long a wait goes on that has `left_ns` of [`patience_for_ns`] left.
pub fn describe_wait(left_ns: u64) -> String {
    // No directive allows a timeout that is nearly as long.
    if left_ns > u64::MAX / 2 {
        "without a time limit".into()
    } else {
        format!("for up to {} s", left_ns.div_ceil(1_000_000_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{PARTITIONS, Standing};

    fn member(id: NodeId, incarnation: u64) -> Member {
        Member {
            id,
            incarnation,
            host: format!("n{id}"),
            port: 1,
            tls_port: 0,
            memcached_port: 0,
            cluster_port: 2,
            zone: String::new(),
            witness: false,
            standing: Standing::Up,
        }
    }

    /// Three members, of which the first two hold all partitions.
    fn map() -> Metadata {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1, 1), copies: 2 });
        for id in [2, 3] {
            map.apply(Change::Admit { member: member(id, 1), replaces: 0 });
        }
        map.partitions.iter_mut().for_each(|assignment| assignment.in_sync.push(2));
        map
    }

    fn admit(map: &mut Metadata, node: NodeId, has: Has, others: &[(NodeId, Has)]) {
        let others = others.iter().map(|(node, has)| (*node, vec![*has; PARTITIONS])).collect();
        let replaces = map.members[&node].incarnation;
        map.apply(admission(map, member(node, replaces + 1), replaces, &[has; PARTITIONS], &others));
    }

    #[test]
    fn only_a_node_that_has_certainly_lost_its_keys_is_given_up_unasked() {
        let mut map = map();
        map.apply(Change::Down(2));
        let patience =
            |map: &Metadata| [false, true].map(|refuses| patience_for_ns(map, 2, refuses, NO_TIMEOUT_S));
        assert_eq!(patience(&map), [u64::MAX; 2], "its process may be cut off");
        map.apply(Change::Admit { member: Member { id: 4, ..member(2, 1) }, replaces: 0 });
        assert_eq!(patience(&map), [LOST_TIMEOUT_NS; 2], "its process has ended, and it has no disk");
        map.apply(Change::Set(vec![disk_setting(2, Some(600))]));
        assert_eq!(patience(&map), [u64::MAX; 2], "its disk may return elsewhere");
        map.apply(without_disk(&map, 2).unwrap());
        assert_eq!(patience(&map), [0; 2]);
    }

    #[test]
    fn of_the_disks_in_sync_one_is_the_last() {
        let mut map = map();
        map.apply(Change::Set([1, 2, 3].map(|node| disk_setting(node, Some(NO_TIMEOUT_S))).to_vec()));
        let last = |map: &Metadata| [1, 2, 3].map(|node| has_last_disk(map, node));
        assert_eq!(last(&map), [false; 3]);
        map.apply(without_disk(&map, 1).unwrap());
        assert_eq!(last(&map), [false, true, false]);
        map.apply(Change::Set(vec![disk_setting(2, None)]));
        assert_eq!(last(&map), [false; 3], "it keeps no data");
        map.apply(Change::Set(vec![disk_setting(1, Some(NO_TIMEOUT_S))]));
        assert_eq!(last(&map), [false; 3], "the other has them in memory");
        map.apply(Change::Down(2));
        assert_eq!(last(&map), [true, false, false]);
    }

    #[test]
    fn a_live_copy_beats_one_on_disk() {
        let mut map = map();
        assert_eq!(sharers(&map, 1, &[Has::Logged; PARTITIONS]), [2]);
        assert!(sharers(&map, 1, &[Has::Nothing; PARTITIONS]).is_empty());
        admit(&mut map, 1, Has::Logged, &[(2, Has::Live)]);
        assert_eq!(map.partitions[7].in_sync, [2]);
    }

    #[test]
    fn the_last_in_sync_set_outlasts_any_number_of_restarts() {
        for is_marked_down in [false, true] {
            let mut map = map();
            if is_marked_down {
                map.apply(Change::Down(1));
            }
            for (node, other) in [(2, 1), (2, 1), (1, 2), (2, 1)] {
                let epoch = map.partitions[7].epoch;
                admit(&mut map, node, Has::Logged, &[]);
                assert_eq!(map.partitions[7].in_sync, [node, other]);
                assert!(map.partitions[7].epoch > epoch && !map.partitions[7].is_moving());
            }
        }
    }

    #[test]
    fn a_disk_that_was_not_in_sync_does_not_become_so() {
        let mut map = map();
        admit(&mut map, 3, Has::Logged, &[]);
        admit(&mut map, 3, Has::Saved, &[]);
        assert_eq!((&map.partitions[7].in_sync[..], &map.partitions[7].joining[..]), (&[1, 2][..], &[][..]));
    }
}
