//! A stream that is made of the nodes of an older one, and some new ones.
//!
//! The old nodes are named by their ids. They end where the primary's do, unless a log is replayed under other limits than it was
//! written with. Then the entries with these ids are put into new nodes. Like an approximate trim, that cannot bring back what such a
//! replay has dropped with a whole node.

use super::node::Node;
use super::{LooseNode, Stream, StreamId};
use crate::diff::Piece;
use serde::{Deserialize, Serialize};

/// The first and the last id of some entries. Its encoding by postcard is stored in logs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct IdRange((u64, u64), (u64, u64));

impl IdRange {
    fn new(first: StreamId, last: StreamId) -> IdRange {
        IdRange((first.ms, first.seq), (last.ms, last.seq))
    }

    fn ends(self) -> [StreamId; 2] {
        [self.0, self.1].map(|(ms, seq)| StreamId { ms, seq })
    }
}

/// Which entries of a node are deleted. Its encoding by postcard is stored in logs.
#[derive(Serialize, Deserialize)]
pub struct Deletions {
    /// Those of the node, deleted or not.
    ids: IdRange,
    /// Ascending, with their times counted from the first id's.
    deleted: Vec<(u64, u64)>,
}

impl Stream {
    /// A hash of the entries of the `nth` node that ignores which of them are deleted, and a hash of that.
    pub(crate) fn hash_node(&self, nth: usize, seed: u64) -> [u64; 2] {
        self.nodes[nth].hashes(seed)
    }

    /// The ids of the nodes with the indexes from `first` to `last`.
    pub fn ids_of_nodes(&self, first: usize, last: usize) -> IdRange {
        IdRange::new(self.nodes[first].first, self.nodes[last].last_id())
    }

    /// Which entries of the `nth` node are deleted; `None` if their ids do not tell them apart, as after XSETID.
    pub fn deletions(&self, nth: usize) -> Option<Deletions> {
        let node = &self.nodes[nth];
        let all = Vec::from_iter(node.all_ids());
        let ascends = all.is_sorted_by(|one, next| one.0 < next.0) && node.first <= all[0].0;
        let deleted = all.iter().filter(|(_, is_deleted)| *is_deleted);
        ascends.then(|| Deletions {
            ids: IdRange::new(node.first, all[all.len() - 1].0),
            deleted: deleted.map(|(id, _)| (id.ms - node.first.ms, id.seq)).collect(),
        })
    }

    /// A copy of the node with these ids, in which just these entries are deleted.
    pub fn node_with(&self, deletions: &Deletions) -> LooseNode {
        let [first, last] = deletions.ids.ends();
        let is_deleted =
            |id: StreamId| deletions.deleted.binary_search(&(id.ms.wrapping_sub(first.ms), id.seq)).is_ok();
        let is_same =
            |node: &&Node| node.first == first && node.all_ids().last().is_some_and(|(id, _)| id == last);
        LooseNode(match self.nodes_between(first, first).next().filter(is_same) {
            Some(node) => node.with_deleted(is_deleted),
            None => {
                let all = self.nodes_between(first, last).flat_map(Node::all_entries);
                Node::of_entries(
                    first,
                    all.filter(|it| (first..=last).contains(&it.id) && !is_deleted(it.id)),
                )
            }
        })
    }

    /// The nodes of `pieces`, which ascend.
    pub fn into_nodes(mut self, pieces: Vec<Piece<LooseNode, IdRange>>) -> Vec<LooseNode> {
        let mut nodes = Vec::with_capacity(self.nodes.len());
        for piece in pieces {
            match piece {
                Piece::New(node) => nodes.push(node),
                Piece::Kept(ids) => self.take_until(ids.ends(), &mut nodes),
            }
        }
        nodes.retain(|node| node.0.len() > 0);
        nodes
    }

    /// Removes the nodes up to the id `last`, and adds their entries from `first` on to those that are `kept`.
    fn take_until(&mut self, [first, last]: [StreamId; 2], kept: &mut Vec<LooseNode>) {
        while let Some(node) = self.nodes.pop_front_if(|node| node.first <= last) {
            // The next node mostly tells where this one ends, which saves a walk through it.
            let next = self.nodes.front().map(|next| next.first);
            if next.is_some_and(|next| next <= first) {
                continue;
            }
            let ends_within = next.is_some_and(|next| next <= last) || node.last_id() <= last;
            if node.first >= first && ends_within {
                kept.push(LooseNode(node));
                continue;
            }
            let within = node.slots().filter(|slot| (first..=last).contains(&slot.id));
            kept.push(LooseNode(Node::of_entries(
                first.max(node.first),
                within.map(|slot| node.entry(&slot)),
            )));
            if !ends_within {
                return self.nodes.push_front(node);
            }
        }
    }
}
