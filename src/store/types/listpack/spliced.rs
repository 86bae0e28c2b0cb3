//! A listpack that consists of the elements of another one, its *source*, and of new ones. Long runs stay in the source, so it can be
//! written to a file without memory for a copy.

use super::entry::{Element, Encoded};
use super::{Block, END, HEADER, Listpack, UNCOUNTED};
use std::ops::Range;

/// A longer run of elements is not copied.
const MAX_COPIED_BYTES: usize = 64 << 10;

pub(crate) struct Spliced {
    /// All bytes but those of the gaps.
    own: Vec<u8>,
    gaps: Vec<Gap>,
    /// The bytes of all gaps.
    gap_bytes: usize,
    count: usize,
}

/// A run that has stayed in the source.
struct Gap {
    /// Where it belongs among the own bytes, and where it ends among all bytes.
    own_at: usize,
    end: usize,
    positions: Range<usize>,
}

impl Spliced {
    /// An empty one, which is going to have about `len` bytes.
    pub(crate) fn new(len: usize) -> Spliced {
        let mut own = Vec::with_capacity(len.min(MAX_COPIED_BYTES));
        own.resize(HEADER, 0);
        Spliced { own, gaps: Vec::new(), gap_bytes: 0, count: 0 }
    }

    pub(crate) fn push(&mut self, element: Element<'_>) {
        Encoded::new(element).append_to(&mut self.own);
        self.count += 1;
    }

    /// Appends the `count` elements that lie between two `positions` of the `source`.
    pub(crate) fn take(&mut self, source: &Listpack, positions: Range<usize>, count: usize) {
        self.count += count;
        if positions.len() <= MAX_COPIED_BYTES {
            self.own.extend_from_slice(&source.as_bytes()[positions]);
        } else {
            self.gap_bytes += positions.len();
            self.gaps.push(Gap { own_at: self.own.len(), end: self.byte_len(), positions });
        }
    }

    /// Writes the end and the header.
    pub(crate) fn finish(mut self) -> Spliced {
        self.own.push(END);
        let len = self.byte_len();
        assert!(len <= Listpack::MAX_BYTES, "callers bound what they pack");
        self.own[..4].copy_from_slice(&(len as u32).to_le_bytes());
        self.own[4..HEADER].copy_from_slice(&u16::try_from(self.count).unwrap_or(UNCOUNTED).to_le_bytes());
        self
    }

    pub(crate) fn byte_len(&self) -> usize {
        self.own.len() + self.gap_bytes
    }

    /// Its bytes from `at` on, as far as they lie together.
    pub(crate) fn piece<'a>(&'a self, source: &'a Listpack, at: usize) -> &'a [u8] {
        let Some(gap) = self.gaps.get(self.gaps.partition_point(|gap| gap.end <= at)) else {
            return &self.own[at - self.gap_bytes..];
        };
        let start = gap.end - gap.positions.len();
        if at < start {
            &self.own[gap.own_at - (start - at)..gap.own_at]
        } else {
            &source.as_bytes()[gap.positions.clone()][at - start..]
        }
    }

    pub(crate) fn to_listpack(&self, source: &Listpack) -> Listpack {
        let (mut bytes, mut at) =
            (Block::of(&self.own), self.gaps.first().map_or(self.own.len(), |gap| gap.own_at));
        bytes.resize_span(self.own.len(), 0, self.gap_bytes);
        while at < self.byte_len() {
            let piece = self.piece(source, at);
            bytes.part_mut(at..at + piece.len()).copy_from_slice(piece);
            at += piece.len();
        }
        Listpack { bytes }
    }
}
