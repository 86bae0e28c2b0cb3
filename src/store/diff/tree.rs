//! A Merkle tree over the chunks of a value.
//!
//! The hashes themselves decide which chunks share a parent, as in the "prolly trees" of Noms. So two trees have the same nodes
//! wherever their values agree, even if one has lost its first elements.

use super::Slice;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The usual number of children.
pub(super) const FAN_OUT: usize = 4;
/// The highest level has at most this many nodes.
const MAX_TOP: usize = 32;
/// The cost of making or matching a node, in the unit of a [`Slice`].
pub(super) const NODE_COST: usize = 256;

/// A chunk, or a group of nodes.
#[derive(Clone, Copy)]
pub(super) struct Node {
    pub(super) hash: u64,
    /// How many positions of the value it stands for.
    pub(super) len: u32,
    first_child: u32,
}

/// The hash and the length of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary(pub(super) [u8; 8], pub(super) u32);

impl Node {
    pub(super) fn summary(&self) -> Summary {
        Summary(self.hash.to_le_bytes(), self.len)
    }
}

pub(super) struct Tree {
    /// The chunks, and each complete level above them.
    levels: Vec<Vec<Node>>,
    /// The beginning of the next level, and how many nodes of the last one are its children.
    parents: Vec<Node>,
    grouped: usize,
    /// The sum of the chunks' lengths.
    len: usize,
}

impl Tree {
    /// An empty tree, with room for so many `chunks`.
    pub(super) fn new(chunks: usize) -> Tree {
        Tree { levels: vec![Vec::with_capacity(chunks)], parents: Vec::new(), grouped: 0, len: 0 }
    }

    /// Adds the next chunk.
    pub(super) fn push(&mut self, hash: u64, len: usize) {
        debug_assert!(self.levels.len() == 1 && self.grouped == 0, "chunks have parents already");
        let chunks = &mut self.levels[0];
        // Doubling would waste up to a tenth of the value's memory.
        if chunks.len() == chunks.capacity() {
            chunks.reserve_exact(chunks.len() / 4 + 16);
        }
        chunks.push(Node { hash, len: len as u32, first_child: 0 });
        self.len += len;
    }

    /// Adds the `hash` of a member to that of the `nth` chunk. The order of members does not matter.
    pub(super) fn add_member(&mut self, nth: usize, hash: u64) {
        let chunk = &mut self.levels[0][nth];
        chunk.hash = chunk.hash.wrapping_add(hash);
    }

    pub(super) fn chunk_count(&self) -> usize {
        self.levels[0].len()
    }

    /// The number of positions in all chunks.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Builds the levels above the chunks; returns whether they are complete. `None` if the value is too long.
    pub(super) fn grow(&mut self, slice: &mut Slice) -> Option<bool> {
        u32::try_from(self.len).ok()?;
        while let Some(last) = self.levels.last().filter(|last| last.len() > MAX_TOP) {
            if slice.is_over() {
                return Some(false);
            }
            slice.spend(NODE_COST);
            let rest = &last[self.grouped..];
            let children = &rest[..cut(rest.iter().map(|node| (node.hash, 1)), FAN_OUT)];
            self.parents.push(Node {
                hash: chain(0, children.iter().map(|node| node.hash)),
                len: children.iter().map(|node| node.len).sum(),
                first_child: self.grouped as u32,
            });
            self.grouped += children.len();
            if self.grouped == last.len() {
                self.parents.shrink_to_fit();
                self.levels.push(std::mem::take(&mut self.parents));
                self.grouped = 0;
            }
        }
        Some(true)
    }

    /// The number and the nodes of the highest level.
    pub(super) fn top(&self) -> (usize, &[Node]) {
        let level = self.levels.len() - 1;
        (level, &self.levels[level])
    }

    /// The index of the first child of a node, and all its children; `None` if there is no such node.
    pub(super) fn children(&self, level: usize, index: u32) -> Option<(u32, &[Node])> {
        let (nodes, below) = (self.levels.get(level)?, &self.levels[level.checked_sub(1)?]);
        let first = nodes.get(index as usize)?.first_child;
        let end = nodes.get(index as usize + 1).map_or(below.len(), |next| next.first_child as usize);
        Some((first, &below[first as usize..end]))
    }
}

/// The hash of some `numbers` in this order.
pub(super) fn chain(seed: u64, numbers: impl IntoIterator<Item = u64>) -> u64 {
    numbers.into_iter().fold(seed, |hash, number| xxh3_64_with_seed(&number.to_le_bytes(), hash))
}

/// How many of these `units`, each a hash and a size, make the next group.
///
/// Of those with which the group would have between half and one and a half times the `usual` size, the one with the lowest hash
/// ends it. A threshold for that hash would find no end in a value that repeats a few elements.
pub(super) fn cut(units: impl Iterator<Item = (u64, usize)>, usual: usize) -> usize {
    let (mut count, mut size) = (0, 0);
    let (mut best_count, mut best_hash) = (0, u64::MAX);
    for (hash, unit_size) in units {
        count += 1;
        size += unit_size;
        if size >= usual / 2 && hash <= best_hash {
            (best_count, best_hash) = (count, hash);
        }
        if size >= largest(usual) {
            return best_count;
        }
    }
    count
}

/// The size of the units that [`cut`] has to see.
pub(super) fn largest(usual: usize) -> usize {
    usual + usual / 2
}
