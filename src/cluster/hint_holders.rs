//! Which members keep entries for replicas that do not answer, and how many of them it takes (hinted handoff
//! with quorums; `state/replication/hints.rs` describes the whole).
//!
//! The metadata name the hint holders. A primary may answer its clients without a replica if enough hint holders, counting
//! itself, have the entry ([`suffices`]): a majority, which must be as many as a partition has copies. Whoever takes
//! over for a failed primary first asks the hint holders, until those that are left could not have been a majority
//! ([`may_lack`]).
//!
//! A dead hint holder could make a new primary wait, so the leader replaces it before it plans new replicas.
//!
//! Invariants: at any time, the primary and its successor know sets of hint holders that differ by one member at most; and
//! the process that the metadata name for a hint holder has everything that was ever sent to that hint holder and may still be
//! needed. So the leader takes the next [`step`] only while no client's answer rests on hint holders, once all members
//! know the last one. After a restart, a hint holder says that entries may be missing until the metadata name its new
//! process.

use super::metadata::{Change, Metadata, NodeId, Standing};
use super::{returning, zones};
use shoal_base::ordered::{ColdSort, VecSet};

/// The number of hint holders in a cluster that has so many members, unless more are [`needed`].
const USUAL: usize = 5;

/// How many hint holders it takes for a majority of them to outlive as many failures as `copies` do.
pub(crate) fn needed(copies: usize) -> usize {
    2 * copies - 1
}

/// How many of `count` hint holders must have an entry: a majority, and never the primary alone.
fn quorum(count: usize) -> usize {
    (count / 2 + 1).max(2)
}

/// Whether an entry is as safe as in `copies` copies if `holders`, including its primary, have it.
pub fn suffices(hint_holders: &VecSet<NodeId>, holders: &VecSet<NodeId>, copies: usize) -> bool {
    hint_holders.len() >= needed(copies)
        && hint_holders.intersection(holders).count() >= quorum(hint_holders.len())
}

/// Whether the hint holders that have not told what they have, including the failed primary, may have been enough to
/// answer a client.
pub fn may_lack(hint_holders: &VecSet<NodeId>, silent: &VecSet<NodeId>) -> bool {
    hint_holders.intersection(silent).count() >= too_many_silent(hint_holders.len())
}

/// The fewest of `count` hint holders whose silence makes a successor wait.
fn too_many_silent(count: usize) -> usize {
    // One of the hint holders may have been added since.
    quorum(count).min(quorum(count.saturating_sub(1)))
}

/// Whether the process of a hint holder has certainly ended, and with it all that it kept.
pub fn is_gone(map: &Metadata, node: NodeId) -> bool {
    !map.members.contains_key(&node) || returning::has_successor(map, node)
}

/// The hint holders that are down or have restarted. With one of these, a single further death may make successors wait.
pub fn silent(map: &Metadata) -> VecSet<NodeId> {
    map.keepers.iter().filter(|(node, process)| !map.runs(**node, **process)).map(|(node, _)| *node).collect()
}

/// The members that should be hint holders: the present ones if possible, spread over the zones.
fn wanted(map: &Metadata) -> VecSet<NodeId> {
    let mut living: Vec<NodeId> = map.members.keys().copied().filter(|node| map.is_up(*node)).collect();
    living.cold_sort_by_key(|node| !map.keepers.contains_key(node));
    let spread = |count| zones::spread(map, &living, count, |_| false);
    let (usual, three) = (spread(USUAL.max(needed(map.copies))), spread(3));
    // If the loss of one zone would make successors wait, one hint holder in each of three zones is better.
    let is_exposed = zones::crowd(map, &usual) >= too_many_silent(usual.len());
    let chosen = if is_exposed && zones::crowd(map, &three) == 1 { three } else { usual };
    // With too few hint holders, failures that the copies outlive could take a majority of them along, and successors would
    // wait for these. A single failure never does.
    if map.copies > 2 && chosen.len() < needed(map.copies) { VecSet::new() } else { chosen }
}

/// What a leader keeps track of to change the hint holders.
#[derive(Default)]
pub(super) struct Steps {
    /// The members' processes and standings, the hint holders, the partitions' epochs and the number of copies, and the
    /// version since which they are so.
    order: (Vec<u64>, u64),
    /// The members that have known that version while no answer of theirs rested on hint holders. In a busy cluster this
    /// may never be true of all at once.
    informed: VecSet<NodeId>,
    /// Since when a hint holder has been [`silent`].
    silent_since_ns: Option<u64>,
}

impl Steps {
    /// The next [`step`]. `unreliant` gives the version that a member last knew, unless it relied on hint holders then.
    pub(super) fn next(
        &mut self,
        map: &Metadata,
        unreliant: impl Fn(NodeId) -> Option<u64>,
    ) -> Option<Change> {
        let processes =
            map.members.values().flat_map(|member| [member.incarnation, map.is_up(member.id).into()]);
        let epochs = map.partitions.iter().map(|assignment| assignment.epoch);
        let order =
            processes.chain(map.keepers.values().copied()).chain(epochs).chain([map.copies as u64]).collect();
        if self.order.0 != order {
            (self.order, self.informed) = ((order, map.version), VecSet::new());
        }
        let since = self.order.1;
        self.informed.extend(map.members.keys().copied().filter(|node| unreliant(*node) >= Some(since)));
        step(map, |node| self.informed.contains(&node))
    }

    /// Whether the plan should wait, which it does for `patience_ns` at most. Each of its hand-overs would put off the next
    /// step, and once it has made all copies, operators take the cluster to be ready for the next failure.
    pub(super) fn come_first(&mut self, map: &Metadata, patience_ns: u64, now_ns: u64) -> bool {
        let is_due = !silent(map).is_empty() && map.partitions.iter().all(|a| map.is_served(a));
        self.silent_since_ns = is_due.then(|| self.silent_since_ns.unwrap_or(now_ns));
        self.silent_since_ns.is_some_and(|since_ns| now_ns - since_ns < patience_ns)
    }
}

/// The next change towards living hint holders, if one is needed. `is_informed` tells of each member whether it knows of
/// the last change of hint holders, primaries and the number of copies, and has had no answer resting on hint holders since.
pub fn step(map: &Metadata, is_informed: impl Fn(NodeId) -> bool) -> Option<Change> {
    let living = || map.members.values().filter(|member| member.standing == Standing::Up);
    let wanted = wanted(map);
    let dead = map.keepers.keys().find(|node| !map.is_up(**node));
    let gone = dead.or(map.keepers.keys().find(|node| !wanted.contains(node)));
    let fresh = living().find(|member| {
        wanted.contains(&member.id) && map.keepers.get(&member.id) != Some(&member.incarnation)
    });
    let change = match (gone, fresh) {
        (Some(node), _) => Change::Keeper { node: *node, keeps: false },
        (None, Some(member)) => Change::Keeper { node: member.id, keeps: true },
        (None, None) => return None,
    };
    // A partition without a primary may yet need the hint holders that it had.
    let is_calm = map.partitions.iter().all(|assignment| map.is_served(assignment))
        && living().all(|member| is_informed(member.id));
    is_calm.then_some(change)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::metadata::samples::member;
    use shoal_base::ordered::VecSet;

    fn subsets(of: &VecSet<NodeId>) -> impl Iterator<Item = VecSet<NodeId>> {
        (0..1_u32 << of.len()).map(|bits| {
            of.iter().enumerate().filter(|(at, _)| bits >> at & 1 == 1).map(|(_, node)| *node).collect()
        })
    }

    /// Whatever sufficed for the primary is found by its successor: one of the holders has answered.
    #[test]
    fn a_successor_finds_whatever_sufficed() {
        const PRIMARY: NodeId = 0;
        const SUCCESSOR: NodeId = 1;
        for count in 1..=7 {
            for first in [0, 1, 2] {
                let known: VecSet<NodeId> = (first..first + count).collect();
                // What the primary knew: the same hint holders, or one fewer.
                let mut before = vec![known.clone()];
                before
                    .extend(known.iter().map(|added| known.iter().copied().filter(|n| n != added).collect()));
                for silent in subsets(&known) {
                    let told: VecSet<NodeId> = known.difference(&silent).copied().collect();
                    if may_lack(&known, &silent) || told.contains(&PRIMARY) || silent.contains(&SUCCESSOR) {
                        continue;
                    }
                    for hint_holders in &before {
                        // The successor is the replica that did not answer.
                        for mut holders in
                            subsets(hint_holders).filter(|holders| !holders.contains(&SUCCESSOR))
                        {
                            holders.insert(PRIMARY);
                            let found = holders.intersection(&told).next().is_some();
                            assert!(
                                found || !suffices(hint_holders, &holders, 1),
                                "{holders:?} of {hint_holders:?} sufficed, {silent:?} of {known:?} did not answer"
                            );
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn two_nodes_never_suffice_without_the_replica_and_never_wait_for_the_dead() {
        let hint_holders = VecSet::from([1, 2]);
        assert!(!suffices(&hint_holders, &VecSet::from([1]), 2));
        assert!(!may_lack(&hint_holders, &VecSet::from([1])));
        let hint_holders = VecSet::from([1, 2, 3]);
        assert!(suffices(&hint_holders, &VecSet::from([1, 3]), 2));
        assert!(!may_lack(&hint_holders, &VecSet::from([1])));
        assert!(may_lack(&hint_holders, &VecSet::from([1, 3])));
    }

    #[test]
    fn an_entry_is_kept_as_often_as_a_partition_and_outlives_as_many_failures() {
        assert!(!suffices(&VecSet::from([1, 2, 3, 4]), &VecSet::from([1, 3, 4]), 3));
        for copies in 2..=4 {
            let hint_holders: VecSet<NodeId> = (1..=needed(copies) as NodeId).collect();
            for some in subsets(&hint_holders) {
                assert_eq!(suffices(&hint_holders, &some, copies), some.len() >= copies);
                assert_eq!(may_lack(&hint_holders, &some), some.len() >= copies);
            }
        }
    }

    /// A busy cluster may have no moment at which no member relies on hint holders, so the removal of a dead one must
    /// not wait for that.
    #[test]
    fn a_dead_hint_holder_goes_before_the_plan_goes_on_although_members_rely_on_the_others_in_turns() {
        let (mut map, mut steps) = (Metadata::default(), Steps::default());
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
        for node in 2..=3 {
            map.apply(Change::Admit { member: member(node), replaces: 0 });
        }
        while let Some(change) = steps.next(&map, |_| Some(map.version)) {
            map.apply(change);
        }
        assert!(map.keepers.len() == 3 && !steps.come_first(&map, 10, 0));
        map.apply(Change::Down(3));
        assert_eq!(steps.next(&map, |_| Some(map.version - 1)), None);
        assert_eq!(steps.next(&map, |node| (node == 1).then_some(map.version)), None);
        assert_eq!([5, 14, 15].map(|now_ns| steps.come_first(&map, 10, now_ns)), [true, true, false]);
        let step = steps.next(&map, |node| (node == 2).then_some(map.version));
        assert_eq!(step, Some(Change::Keeper { node: 3, keeps: false }));
    }

    #[test]
    fn three_copies_have_five_hint_holders_or_none_and_the_dead_go_first() {
        let mut map = Metadata::default();
        map.apply(Change::Found { cluster: 1, member: member(1), copies: 3 });
        let settled = |map: &mut Metadata| {
            while let Some(change) = step(map, |_| true) {
                map.apply(change);
            }
            map.keepers.len()
        };
        for (node, hint_holders) in [(2, 0), (3, 0), (4, 0), (5, 5)] {
            map.apply(Change::Admit { member: member(node), replaces: 0 });
            assert_eq!(settled(&mut map), hint_holders);
        }
        map.apply(Change::Down(4));
        assert_eq!(step(&map, |_| true), Some(Change::Keeper { node: 4, keeps: false }));
        assert_eq!(settled(&mut map), 0);
    }
}
