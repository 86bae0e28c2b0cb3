//! Chooses the member that a gateway asks for its next lease. Pure.

use crate::cluster::metadata::{Member, Metadata, NodeId};
use crate::ordered::VecSet;

/// The requests of a gateway for leases.
pub struct Choice {
    me: NodeId,
    zone: String,
    /// The members that have yet to answer, in the order in which they were asked.
    awaited: Vec<NodeId>,
    /// How many of them were asked before the one that has granted the latest lease. Their answers no longer matter.
    overtaken: usize,
    /// The members that were asked since that lease.
    tried: VecSet<NodeId>,
}

impl Choice {
    /// For the gateway `me` in this `zone`.
    pub fn new(me: NodeId, zone: &str) -> Choice {
        Choice { me, zone: zone.into(), awaited: Vec::new(), overtaken: 0, tried: VecSet::new() }
    }

    /// Whether `node` has yet to answer.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.awaited.contains(&node)
    }

    /// The member to ask now; `None` if all have yet to answer.
    pub fn next(&mut self, map: &Metadata, sponsor: NodeId) -> Option<NodeId> {
        if self.has_tried_all(map) {
            self.tried.clear();
        }
        let rank = |member: &&Member| {
            // Gateways spread evenly over members that are equally good.
            let spread = (member.id ^ self.me).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (!map.is_up(member.id), member.id != sponsor, member.witness, member.zone != self.zone, spread)
        };
        let node = map.members.values().filter(|member| self.is_untried(member.id)).min_by_key(rank)?.id;
        self.awaited.push(node);
        self.tried.insert(node);
        Some(node)
    }

    fn is_untried(&self, node: NodeId) -> bool {
        !self.tried.contains(&node) && !self.awaits(node)
    }

    /// Whether no member is left to ask.
    pub fn has_tried_all(&self, map: &Metadata) -> bool {
        !map.members.keys().any(|node| self.is_untried(*node))
    }

    /// Notes a lease of `node`. Returns whether that becomes the sponsor, as no member that was asked later has been faster.
    pub fn note_granted(&mut self, node: NodeId) -> bool {
        let Some(at) = self.note_answer(node) else { return false };
        self.overtaken = at;
        self.tried.clear();
        true
    }

    /// Notes that `node` has granted nothing. Returns whether another member has to be asked for that.
    pub fn note_failed(&mut self, node: NodeId) -> bool {
        self.note_answer(node).is_some()
    }

    /// The place that `node` had among the awaited; `None` if it was overtaken.
    fn note_answer(&mut self, node: NodeId) -> Option<usize> {
        let at = self.awaited.iter().position(|other| *other == node)?;
        self.awaited.remove(at);
        if at < self.overtaken {
            self.overtaken -= 1;
            return None;
        }
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::metadata::samples::member;

    fn map() -> Metadata {
        let mut map = Metadata::default();
        for (id, zone) in [(1, "a"), (2, "b"), (3, "c")] {
            map.members.insert(id, Member { zone: zone.into(), ..member(id) });
        }
        map
    }

    #[test]
    fn a_silent_sponsor_is_replaced_and_its_late_answer_changes_nothing() {
        let (map, mut choice) = (map(), Choice::new(9, "b"));
        assert_eq!(choice.next(&map, 0), Some(2));
        assert!(choice.note_granted(2));
        assert_eq!(choice.next(&map, 2), Some(2));
        let other = choice.next(&map, 2).unwrap();
        assert!(choice.note_granted(other));
        assert!(!choice.note_granted(2));
        assert_eq!(choice.next(&map, other), Some(other));
    }

    #[test]
    fn each_member_is_asked_before_any_is_asked_again() {
        let (map, mut choice) = (map(), Choice::new(9, ""));
        for _ in 0..2 {
            let mut ask = || choice.next(&map, 1).filter(|node| choice.note_failed(*node)).unwrap();
            assert_eq!(VecSet::from_iter([ask(), ask(), ask()]).len(), 3);
            assert!(choice.has_tried_all(&map));
        }
        assert_eq!((0..4).filter_map(|_| choice.next(&map, 1)).count(), 3);
    }
}
