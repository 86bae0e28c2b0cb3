//! Finds where a primary's long value differs from a replica's, for some hundred bytes of traffic per difference.
//!
//! 1. Both nodes cut their value into *chunks*, and hash these (`diff/scan.rs`).
//! 2. Both group the hashes into a tree (`diff/tree.rs`).
//! 3. The primary asks for the children of each node of the replica's tree that its own lacks. So it learns which of its
//!    chunks the replica has, and where (`diff/matching.rs`).
//! 4. If a chunk of named members differs, both nodes list these names (`diff/members.rs`).
//!
//! The primary's side is a [`Differ`], and the replica's a [`Describer`]. Both work in [slices](Slice). The replica's value stands
//! still. The primary's does not, so a [`Difference`] also tells what has changed since the beginning (`journal.rs`).
//!
//! Nothing here depends on how a node has laid out the value in memory. Nodes of different releases compare the hashes: if
//! their definition changes, equal chunks are sent again.

mod describer;
mod differ;
mod matching;
mod members;
mod scan;
#[cfg(test)]
mod tests;
mod tree;

pub use describer::Describer;
pub use differ::{Differ, Difference, KnownNodes, Outcome};
pub use matching::Matches;

use members::Names;
use scan::Terms;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use tree::Summary;

/// The usual size of a chunk. A tree takes 21 bytes for each, and a difference sends one or two.
pub const CHUNK_BYTES: usize = 192;

/// What a primary asks about one value. It may be lost, repeated or late.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    terms: Terms,
    topic: Topic,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Topic {
    /// The highest level of the tree.
    Top,
    /// The children of the nodes with these `indexes` in a `level`. The chunks are level 0.
    Children { level: usize, indexes: Vec<u32> },
    /// A `page` of the names in the buckets that differ. These are further `buckets`, of which there are so many in `total`.
    Names { buckets: Vec<u32>, total: usize, page: u32 },
}

/// The answer to a [`Question`].
///
/// `bytes` is the memory of the replica's value, which a value that is sent whole may take without counting against `maxmemory`.
/// It is 0 if the process has no room for both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The replica has no value that can be compared.
    Unlike {
        bytes: usize,
    },
    Top {
        bytes: usize,
        level: usize,
        nodes: Vec<Summary>,
    },
    /// For each node: the index of its first child, and all its children.
    Children(Vec<(u32, Vec<Summary>)>),
    /// The replica waits for the rest of the buckets.
    Noted,
    Names {
        names: Names,
        is_last: bool,
    },
}

/// A stretch of the primary's value. Its encoding by postcard is stored in logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece<N, K = Range<usize>> {
    /// The replica has it, at these positions of its own value.
    Kept(K),
    New(N),
}

impl<N> Piece<N> {
    pub fn as_new(&self) -> Option<&N> {
        if let Piece::New(new) = self { Some(new) } else { None }
    }

    pub fn map<M>(self, change: impl FnOnce(N) -> M) -> Piece<M> {
        match self {
            Piece::Kept(range) => Piece::Kept(range),
            Piece::New(new) => Piece::New(change(new)),
        }
    }

    /// Appends the piece to others, or extends the last one if it continues that.
    pub fn add_to(self, pieces: &mut Vec<Piece<N>>) {
        match (pieces.last_mut(), self) {
            (Some(Piece::Kept(last)), Piece::Kept(next)) if last.end == next.start => last.end = next.end,
            (_, piece) => pieces.push(piece),
        }
    }
}

/// The work that may be done before a partition is unlocked, in about the time that hashing one byte takes.
pub struct Slice {
    most: usize,
    spent: usize,
}

impl Slice {
    pub fn new(most: usize) -> Slice {
        Slice { most, spent: 0 }
    }

    pub fn is_over(&self) -> bool {
        self.spent >= self.most
    }

    pub fn has_begun(&self) -> bool {
        self.spent > 0
    }

    fn spend(&mut self, cost: usize) {
        self.spent += cost;
    }
}
