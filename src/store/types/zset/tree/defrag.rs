//! Moves the nodes of a tree, and follows members that have moved.

use super::{Entry, Node, ScoreTree, place};
use crate::defrag::Mover;

impl ScoreTree {
    /// Replaces the entry that equals `entry`, and its copies in inner nodes.
    pub(crate) fn repoint(&mut self, entry: Entry) {
        let (score, member) = (entry.score, entry.member.bytes());
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let at = place(entries, score, member);
                    assert!(entries[at].member.bytes() == member, "table and tree agree");
                    entries[at].member = entry.member;
                    return;
                }
                Node::Inner(inner) => {
                    let child = inner.child_for(score, member);
                    let first = &mut inner.firsts[child];
                    if first.score == score && first.member.bytes() == member {
                        first.member = entry.member;
                    }
                    node = &mut inner.nodes[child];
                }
            }
        }
    }

    /// Offers the nodes from the rank `cursor` on; returns whether it is done.
    pub(crate) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        while *cursor < self.len as u128 {
            if mover.is_spent() {
                return false;
            }
            *cursor += self.root.defragment(*cursor as usize, mover) as u128;
        }
        true
    }
}

impl Node {
    /// Offers the leaf with the entry at `rank`, and the inner nodes that begin there. Returns how many entries the leaf
    /// has from there on.
    fn defragment(&mut self, mut rank: usize, mover: &mut Mover) -> usize {
        let inner = match self {
            Node::Leaf(entries) => {
                mover.vec(entries);
                return entries.len() - rank;
            }
            Node::Inner(inner) => inner,
        };
        if rank == 0 {
            mover.boxed(inner);
            mover.vec(&mut inner.firsts);
            mover.vec(&mut inner.counts);
            mover.vec(&mut inner.nodes);
        }
        mover.spend(1);
        let mut child = 0;
        while rank >= inner.counts[child] {
            rank -= inner.counts[child];
            child += 1;
        }
        inner.nodes[child].defragment(rank, mover)
    }
}
