//! A listpack under construction, without a block of its own.
//!
//! A listpack that grows element by element passes through every smaller block size and leaves fragments of
//! each size in the allocator. When all elements are known in advance, they are written to a draft and then
//! allocated once, in the final size.
//!
//! Invariant: `bytes` are a header followed by entries of a listpack.

use super::entry::{Element, Encoded, Needle};
use super::{Block, END, HEADER, Listpack, walk};
use std::ops::Range;

/// Builds a listpack.
pub(crate) struct Draft {
    bytes: Vec<u8>,
    count: usize,
}

impl Draft {
    /// An empty draft with capacity for `room` bytes of entries.
    pub(crate) fn new(room: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER + room + 1);
        bytes.resize(HEADER, 0);
        Draft { bytes, count: 0 }
    }

    /// Maximum size in a listpack of an entry with `text_len` bytes of text.
    pub(crate) const fn most_bytes(text_len: usize) -> usize {
        text_len.saturating_add(10)
    }

    /// Appends an element.
    pub(crate) fn push<'a>(&mut self, element: impl Into<Element<'a>>) {
        Encoded::new(element.into()).append_to(&mut self.bytes);
        self.count += 1;
    }

    /// Appends the `count` elements that lie between two `positions` of `from`.
    pub(crate) fn copy(&mut self, from: &Listpack, positions: Range<usize>, count: usize) {
        debug_assert_eq!(from.pass(positions.start, count), positions.end);
        self.bytes.extend_from_slice(&from.bytes[positions]);
        self.count += count;
    }

    /// Appends a name and its value, unless there is already a pair with this name; returns whether it did.
    pub(crate) fn push_pair(&mut self, name: &[u8], value: &[u8]) -> bool {
        let is_new = walk::find(&self.bytes, HEADER, &Needle::new(name), 1).is_none();
        if is_new {
            self.push(name);
            self.push(value);
        }
        is_new
    }

    /// Converts the draft into a listpack.
    pub(crate) fn finish(mut self) -> Listpack {
        self.bytes.push(END);
        assert!(self.bytes.len() <= Listpack::MAX_BYTES, "callers bound what they pack");
        let mut listpack = Listpack { bytes: Block::of(&self.bytes) };
        listpack.set_count(self.count);
        listpack
    }
}
