//! The bits of one link of a filter, in chunks.
//!
//! A chunk is allocated when it is first written, so a link of a gigabyte is made at once. Copies and snapshots share the
//! chunks, and a write copies only the one that it changes.
//!
//! Invariant: each filter counts in full against `maxmemory`, whatever it shares, and a frozen one does not count.

use crate::defrag::Mover;
use parking_lot::Mutex;
use shoal_base::memory::{Aside, Unallocated, taken};
use std::ops::Range;
use std::sync::Arc;

pub(crate) const CHUNK_BYTES: usize = 8 << 10;
static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

pub(crate) struct Bits {
    /// In bytes.
    len: usize,
    /// `None` stands for zeros.
    chunks: Box<[Option<Arc<Chunk>>]>,
    unwritten: Unallocated,
    is_frozen: bool,
}

struct Chunk {
    bytes: Box<[u8]>,
    owners: Mutex<Owners>,
}

/// The filters that have a chunk and are not frozen.
#[derive(Default)]
struct Owners {
    count: usize,
    /// The memory that all but one will take when they write to it.
    _copies: Unallocated,
    /// Its size once only a snapshot has it: evicting keys would not free it then.
    aside: Aside,
}

impl Chunk {
    fn new(bytes: Box<[u8]>) -> Arc<Chunk> {
        Arc::new(Chunk { bytes, owners: Mutex::new(Owners { count: 1, ..Owners::default() }) })
    }

    fn change_owners(&self, by: isize) {
        let (mut owners, weight) = (self.owners.lock(), Chunk::weight(self.bytes.len()));
        let count = owners.count.checked_add_signed(by).expect("only an owner leaves");
        (owners.count, owners._copies) = (count, Unallocated::new(weight * count.saturating_sub(1)));
        owners.aside.set(if count == 0 { weight } else { 0 });
    }

    /// The memory of one with `len` bytes, including the counts of its `Arc`.
    fn weight(len: usize) -> usize {
        if len == 0 { 0 } else { taken(len) + taken(size_of::<Chunk>() + 2 * size_of::<usize>()) }
    }
}

impl Bits {
    /// `len` bytes of zeros.
    pub(crate) fn new(len: usize) -> Bits {
        let chunks = vec![None; len.div_ceil(CHUNK_BYTES)].into();
        Bits { len, chunks, unwritten: Unallocated::new(weight_of_chunks(len)), is_frozen: false }
    }

    /// A copy that shares the chunks, and is only read.
    pub(super) fn freeze(&self) -> Bits {
        Bits {
            len: self.len,
            chunks: self.chunks.clone(),
            unwritten: Unallocated::default(),
            is_frozen: true,
        }
    }

    /// The memory that `len` bytes take once all are written.
    pub(super) fn weight(len: usize) -> usize {
        weight_of_chunks(len) + taken(len.div_ceil(CHUNK_BYTES) * size_of::<usize>())
    }

    /// The length in bytes.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    pub(crate) fn chunk(&self, nth: usize) -> &[u8] {
        let zeros = || &ZEROS[..CHUNK_BYTES.min(self.len - nth * CHUNK_BYTES)];
        self.chunks[nth].as_ref().map_or_else(zeros, |chunk| &chunk.bytes)
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.chunks.len()).map(|nth| self.chunk(nth))
    }

    /// About the bytes of the chunks that have been written.
    pub(crate) fn written_bytes(&self) -> usize {
        self.chunks.iter().flatten().count() * CHUNK_BYTES
    }

    pub(super) fn is_written(&self, nth: usize) -> bool {
        self.chunks[nth].is_some()
    }

    #[inline]
    pub(super) fn byte(&self, at: usize) -> &u8 {
        self.chunks[at / CHUNK_BYTES].as_ref().map_or(&0, |chunk| &chunk.bytes[at % CHUNK_BYTES])
    }

    #[inline]
    pub(super) fn byte_mut(&mut self, at: usize) -> &mut u8 {
        &mut self.chunk_mut(at / CHUNK_BYTES)[at % CHUNK_BYTES]
    }

    #[inline]
    fn chunk_mut(&mut self, nth: usize) -> &mut [u8] {
        if self.chunks[nth].as_ref().is_none_or(|chunk| Arc::strong_count(chunk) > 1) {
            self.own(nth);
        }
        &mut self.chunks[nth].as_mut().and_then(Arc::get_mut).expect("nobody else has the chunk").bytes
    }

    #[cold]
    fn own(&mut self, nth: usize) {
        debug_assert!(!self.is_frozen);
        match &self.chunks[nth] {
            Some(shared) => shared.change_owners(-1),
            None => self.unwritten.redeem(Chunk::weight(self.chunk(nth).len())),
        }
        self.chunks[nth] = Some(Chunk::new(self.chunk(nth).into()));
    }

    /// Appends a `range` of the bytes to `out`.
    pub(super) fn read(&self, range: Range<usize>, out: &mut Vec<u8>) {
        out.reserve(range.len());
        pieces(range).for_each(|(nth, within)| out.extend_from_slice(&self.chunk(nth)[within]));
    }

    /// Overwrites the bytes from `at` on, which must exist.
    pub(crate) fn write(&mut self, at: usize, mut bytes: &[u8]) {
        for (nth, within) in pieces(at..at + bytes.len()) {
            let (piece, rest) = bytes.split_at(within.len());
            if self.chunk(nth)[within.clone()] != *piece {
                self.chunk_mut(nth)[within].copy_from_slice(piece);
            }
            bytes = rest;
        }
    }

    /// Offers the chunks from `cursor` on; returns whether it is done.
    pub(super) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        if *cursor == 0 {
            mover.slice(&mut self.chunks);
        }
        while let Some(slot) = self.chunks.get_mut(*cursor as usize) {
            if mover.is_spent() {
                return false;
            }
            mover.spend(1);
            if let Some(chunk) = slot.as_mut().and_then(Arc::get_mut) {
                let before = chunk.bytes.as_ptr();
                mover.slice(&mut chunk.bytes);
                // An `Arc` cannot be offered. It is as old as its bytes, so it moves when they do.
                if chunk.bytes.as_ptr() != before {
                    *slot = Some(Chunk::new(std::mem::take(&mut chunk.bytes)));
                }
            }
            *cursor += 1;
        }
        true
    }
}

impl Clone for Bits {
    fn clone(&self) -> Bits {
        let mut unwritten = weight_of_chunks(self.len);
        for chunk in self.chunks.iter().flatten() {
            chunk.change_owners(1);
            unwritten -= Chunk::weight(chunk.bytes.len());
        }
        Bits {
            len: self.len,
            chunks: self.chunks.clone(),
            unwritten: Unallocated::new(unwritten),
            is_frozen: false,
        }
    }
}

impl Drop for Bits {
    fn drop(&mut self) {
        if !self.is_frozen {
            let shared = self.chunks.iter().flatten().filter(|chunk| Arc::strong_count(chunk) > 1);
            shared.for_each(|chunk| chunk.change_owners(-1));
        }
    }
}

impl PartialEq for Bits {
    fn eq(&self, other: &Bits) -> bool {
        self.chunks().eq(other.chunks())
    }
}

fn weight_of_chunks(len: usize) -> usize {
    len / CHUNK_BYTES * Chunk::weight(CHUNK_BYTES) + Chunk::weight(len % CHUNK_BYTES)
}

/// The chunks in which a `range` of bytes lies, each with its part of that.
pub(super) fn pieces(range: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
    (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(move |nth| {
        let first = nth * CHUNK_BYTES;
        (nth, range.start.saturating_sub(first)..CHUNK_BYTES.min(range.end - first))
    })
}
