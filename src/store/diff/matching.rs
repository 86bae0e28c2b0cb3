//! Finds the primary's chunks in the replica's tree, from the top down.
//!
//! Nodes are matched by their hashes, wherever they lie. So a queue may have moved on, or been rotated.
//!
//! Invariant: a node of either tree is matched at most once, and only if none above it is. So the replica can move its
//! elements to their new places, and need not copy them.

use super::tree::{FAN_OUT, NODE_COST, Node, Summary, Tree};
use super::{Piece, Slice, Topic};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The most nodes whose children one question asks for.
const MAX_ASKED: usize = 2048;
/// About the traffic for the children of one node.
const ASKING_BYTES: usize = 48;
/// About the memory of a node in one of the maps.
const ENTRY_BYTES: usize = 48;

/// The stretches of the primary's value that the replica has: by their start, the replica's positions.
#[derive(Default)]
pub struct Matches(BTreeMap<usize, Range<usize>>);

impl Matches {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len() * ENTRY_BYTES
    }

    /// What a `range` of the primary's value consists of. New pieces are counted from its start.
    pub fn pieces(&self, range: Range<usize>) -> Vec<Piece<Range<usize>>> {
        let first = self.0.range(..=range.start).next_back().map_or(0, |(start, _)| *start);
        let mut pieces = Vec::new();
        let mut at = range.start;
        for (&start, theirs) in self.0.range(first..range.end) {
            let (from, to) = (start.max(at), (start + theirs.len()).min(range.end));
            if from >= to {
                continue;
            }
            if from > at {
                pieces.push(Piece::New(at - range.start..from - range.start));
            }
            Piece::Kept(theirs.start + (from - start)..theirs.start + (to - start)).add_to(&mut pieces);
            at = to;
        }
        if at < range.end {
            pieces.push(Piece::New(at - range.start..range.len()));
        }
        pieces
    }

    /// The stretches among the first `len` positions that the replica lacks.
    pub(super) fn missing(&self, len: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        self.pieces(0..len).into_iter().filter_map(|piece| piece.as_new().cloned())
    }
}

/// A node of the replica's tree.
#[derive(Clone, Copy)]
struct Theirs {
    index: u32,
    start: usize,
    summary: Summary,
}

/// The primary's nodes of one level: by their hash and their start, the index.
type Own = BTreeMap<(u64, usize), u32>;

/// The search, which goes through the replica's tree level by level.
pub(super) struct Matching {
    /// The level of `received` and `unmatched`.
    level: usize,
    /// The replica's unmatched nodes of the level above, whose children have yet to be received.
    parents: VecDeque<Theirs>,
    received: VecDeque<Theirs>,
    unmatched: VecDeque<Theirs>,
    /// The primary's unmatched nodes, and their level. That is lower than the replica's while the primary's tree has no such level.
    own: Own,
    own_level: usize,
    /// The primary's unmatched nodes of the level above, whose children are not in `own` yet.
    own_parents: Own,
    /// About the bytes that sending one chunk takes.
    chunk_bytes: usize,
    pub(super) matches: Matches,
}

impl Matching {
    /// Begins with the `top` of the replica's tree, which is this `level`.
    pub(super) fn new(tree: &Tree, chunk_bytes: usize, level: usize, top: Vec<Summary>) -> Matching {
        let (own_level, own_top) = tree.top();
        let mut matching = Matching {
            level,
            parents: VecDeque::new(),
            received: VecDeque::new(),
            unmatched: VecDeque::new(),
            own: Own::new(),
            own_level,
            own_parents: Own::new(),
            chunk_bytes,
            matches: Matches::default(),
        };
        matching.add_own(0, 0, own_top);
        matching.add_theirs(0, 0, top);
        matching
    }

    /// About the memory of its maps.
    pub(super) fn bytes(&self) -> usize {
        (self.own.len() + self.own_parents.len()) * ENTRY_BYTES + self.matches.bytes()
    }

    /// What to ask the replica, if anything.
    pub(super) fn topic(&self) -> Option<Topic> {
        let indexes = Vec::from_iter(self.parents.iter().take(MAX_ASKED).map(|node| node.index));
        (!indexes.is_empty()).then_some(Topic::Children { level: self.level + 1, indexes })
    }

    /// Takes the answer to [`Matching::topic`].
    pub(super) fn take(&mut self, answer: Vec<(u32, Vec<Summary>)>) {
        for (first, children) in answer {
            let Some(parent) = self.parents.pop_front() else { return };
            self.add_theirs(first, parent.start, children);
        }
    }

    /// Goes on as far as it can; returns whether the search is over.
    pub(super) fn advance(&mut self, tree: &Tree, slice: &mut Slice) -> bool {
        while !slice.is_over() {
            if let Some(((_, start), index)) = self.own_parents.pop_first() {
                let (first, children) = tree.children(self.own_level + 1, index).expect("it is no chunk");
                self.add_own(first, start, children);
                slice.spend(NODE_COST * children.len());
            } else if self.own_level > self.level {
                self.own_parents = std::mem::take(&mut self.own);
                self.own_level -= 1;
            } else if let Some(node) = self.received.pop_front() {
                self.look_for(node);
                slice.spend(NODE_COST);
            } else if !self.parents.is_empty() {
                return false;
            } else if self.is_worth_descending() {
                self.parents = std::mem::take(&mut self.unmatched);
                self.level -= 1;
            } else {
                return true;
            }
        }
        false
    }

    /// Whether the next level costs less than sending all that is still unmatched. It does not if the replica mostly has
    /// jobs that are done.
    fn is_worth_descending(&self) -> bool {
        let own_bytes = self.own.len() * FAN_OUT.pow(self.own_level as u32) * self.chunk_bytes;
        self.level > 0 && !self.unmatched.is_empty() && self.unmatched.len() * ASKING_BYTES < own_bytes
    }

    /// Matches a node of the replica with the first equal one of the primary.
    fn look_for(&mut self, node: Theirs) {
        let Summary(hash, len) = node.summary;
        let hash = u64::from_le_bytes(hash);
        match self.own.range((hash, 0)..=(hash, usize::MAX)).next() {
            Some((&(_, start), _)) if self.own_level == self.level => {
                self.own.remove(&(hash, start));
                self.matches.0.insert(start, node.start..node.start + len as usize);
            }
            _ => self.unmatched.push_back(node),
        }
    }

    fn add_own(&mut self, first: u32, mut start: usize, nodes: &[Node]) {
        for (index, node) in (first..).zip(nodes) {
            self.own.insert((node.hash, start), index);
            start += node.len as usize;
        }
    }

    fn add_theirs(&mut self, first: u32, mut start: usize, nodes: Vec<Summary>) {
        for (index, summary) in (first..).zip(nodes) {
            self.received.push_back(Theirs { index, start, summary });
            start += summary.1 as usize;
        }
    }
}
