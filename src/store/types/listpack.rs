//! A listpack: a short sequence of strings and integers in one block of memory.
//!
//! Every small collection has a listpack, and so has every node of a quicklist or stream. The bytes are exactly those of
//! Redis's *listpack*, because DUMP and RESTORE copy them unchanged, and because no smaller format that can
//! be walked in both directions is known to us:
//!
//! ```text
//! total bytes u32 LE | elements u16 LE (65535: count them) | entry ... | 0xFF
//! entry = encoding and length | data | length of the two before, readable from its last byte
//! ```
//!
//! Text that is the canonical form of an `i64` is stored as an integer of 1 to 9 bytes. Elements are
//! addressed by *position*, the byte offset of an entry. Positions are valid until the listpack changes.
//!
//! This module does not interpret the elements. Callers limit their size and number, and `Block` manages
//! the memory.
//!
//! Invariant: `bytes` passes [`Listpack::validate`], and every entry has its shortest encoding: searches
//! compare encoded bytes and would miss other encodings. A position from another listpack or from before a
//! change is a bug of the caller: it may panic or return a wrong element, but never accesses other memory.

mod draft;
mod entry;
mod spliced;
#[cfg(test)]
mod tests;
mod walk;

pub(crate) use draft::Draft;
pub use entry::Element;
pub(crate) use entry::Needle;
pub(crate) use spliced::Spliced;

use super::block::Block;
use crate::defrag::Mover;
use entry::{Encoded, backlen_size, checked_entry_end, decode, entry_end, read_backlen};
use smallvec::SmallVec;
use std::collections::HashSet;

/// Bytes of the header: the total and the count.
const HEADER: usize = 6;
/// The last byte of every listpack. No entry begins with it.
const END: u8 = 0xFF;
/// The count of a listpack with more elements than a `u16` can represent: they must be counted by walking.
const UNCOUNTED: u16 = u16::MAX;

/// A sequence of elements in one block of memory.
#[derive(Clone)]
pub struct Listpack {
    /// Invariant: a valid listpack with every entry in its shortest encoding, and nothing after it.
    bytes: Block,
}

impl Default for Listpack {
    fn default() -> Self {
        Listpack::new()
    }
}

impl std::fmt::Debug for Listpack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl Listpack {
    /// Maximum size of a listpack in bytes: 1 GiB, as in Redis. Callers check [`Listpack::fits`] before an
    /// insertion that could exceed it.
    pub(crate) const MAX_BYTES: usize = Block::MAX;

    /// Bytes of a listpack without elements.
    pub(crate) const EMPTY_BYTES: usize = HEADER + 1;

    /// An empty listpack.
    pub(crate) fn new() -> Self {
        Listpack { bytes: Block::of(&[0, 0, 0, 0, 0, 0, END]) }
    }

    /// Builds a listpack of `elements` with a single allocation.
    pub(crate) fn of<'a, E: Into<Element<'a>>>(elements: impl IntoIterator<Item = E>) -> Self {
        let mut draft = Draft::new(0);
        elements.into_iter().for_each(|element| draft.push(element));
        draft.finish()
    }

    /// Reads a listpack from untrusted bytes; `None` unless [`Listpack::validate`] accepts them. Entries that
    /// are not in their shortest encoding are re-encoded.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let is_shortest = Listpack::check(bytes)?;
        let listpack = Listpack { bytes: Block::of(bytes) };
        Some(if is_shortest { listpack } else { Listpack::of(&listpack) })
    }

    /// The address of the block. Does not access the block.
    #[inline]
    pub(crate) fn start(&self) -> *const u8 {
        self.bytes.start()
    }

    /// The serialised listpack, as in DUMP.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether `bytes` are exactly one well-formed listpack: all entries complete, all lengths consistent,
    /// the count correct. Reads each entry once.
    pub(crate) fn validate(bytes: &[u8]) -> bool {
        Listpack::check(bytes).is_some()
    }

    /// Whether all entries have their shortest encoding; `None` unless [`Listpack::validate`] accepts `bytes`.
    fn check(bytes: &[u8]) -> Option<bool> {
        if bytes.len() < Listpack::EMPTY_BYTES || bytes.len() > Listpack::MAX_BYTES {
            return None;
        }
        let (&last, bytes) = bytes.split_last()?;
        let total = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
        if total != bytes.len() + 1 || last != END {
            return None;
        }
        let (mut position, mut count, mut is_shortest) = (HEADER, 0, true);
        while position < bytes.len() {
            let end = checked_entry_end(bytes, position)?;
            // There is nothing shorter than two bytes.
            is_shortest &= end - position == 2 || decode(bytes, position).0.packed_len() == end - position;
            position = end;
            count += 1;
        }
        let declared = u16::from_le_bytes([bytes[4], bytes[5]]);
        (declared == UNCOUNTED || usize::from(declared) == count).then_some(is_shortest)
    }

    /// Whether the elements are unique; skips `skip` elements after each, as [`Listpack::find`] does.
    pub(crate) fn is_unique(&self, skip: usize) -> bool {
        let mut seen = HashSet::with_capacity_and_hasher(self.len() / (skip + 1), ahash::RandomState::new());
        let mut elements = self.iter().step_by(skip + 1);
        elements.all(|element| seen.insert(element))
    }

    /// Number of elements. Walks the listpack if it has held 65535 elements or more, because the header
    /// cannot store such counts.
    pub fn len(&self) -> usize {
        match self.count() {
            UNCOUNTED => self.positions_from(HEADER).count(),
            count => usize::from(count),
        }
    }

    /// Whether there are no elements.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() == Listpack::EMPTY_BYTES
    }

    /// Size of the block in bytes, including header and end byte.
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether elements with `more` bytes of text in total can be added within [`Listpack::MAX_BYTES`].
    pub(crate) fn fits(&self, more: usize) -> bool {
        // Encoding and back length add at most ten bytes to a text.
        self.bytes.len().saturating_add(more).saturating_add(10) <= Listpack::MAX_BYTES
    }

    // Positions.

    /// Position of the first element.
    pub(crate) fn first(&self) -> Option<usize> {
        (!self.is_empty()).then_some(HEADER)
    }

    /// Position of the last element.
    pub(crate) fn last(&self) -> Option<usize> {
        self.prev(self.end())
    }

    /// The end of the element at `position`: the position of the next element, or the end of the listpack.
    #[inline]
    pub(crate) fn end_of(&self, position: usize) -> usize {
        entry_end(&self.bytes, position)
    }

    /// Whether `position` is the end of the listpack, where an insertion appends.
    pub(crate) fn is_end(&self, position: usize) -> bool {
        position == self.end()
    }

    /// Position of the next element.
    pub(crate) fn next(&self, position: usize) -> Option<usize> {
        let next = self.end_of(position);
        (next < self.end()).then_some(next)
    }

    /// Position of the previous element.
    pub(crate) fn prev(&self, position: usize) -> Option<usize> {
        (position > HEADER).then(|| {
            let len = read_backlen(&self.bytes, position).expect("a listpack's own back length");
            position - len - backlen_size(len)
        })
    }

    /// Position of the element at `index`; negative indexes count from the end, -1 being the last.
    pub(crate) fn seek(&self, index: isize) -> Option<usize> {
        let steps = if index < 0 { -(index + 1) } else { index } as usize;
        let (mut steps, mut backward) = (steps, index < 0);
        if self.count() != UNCOUNTED {
            let len = usize::from(self.count());
            if steps >= len {
                return None;
            }
            if steps > len / 2 {
                (steps, backward) = (len - 1 - steps, !backward);
            }
        }
        if !backward {
            let position = self.pass(HEADER, steps);
            return (position < self.end()).then_some(position);
        }
        let mut position = self.last()?;
        for _ in 0..steps {
            position = self.prev(position)?;
        }
        Some(position)
    }

    /// The element at `position`.
    #[inline]
    pub(crate) fn at(&self, position: usize) -> Element<'_> {
        decode(&self.bytes, position).0
    }

    /// The element at `index`; negative indexes count from the end.
    pub(crate) fn get(&self, index: isize) -> Option<Element<'_>> {
        self.seek(index).map(|position| self.at(position))
    }

    /// Iterates over the elements, from either end.
    pub(crate) fn iter(&self) -> Iter<'_> {
        Iter { bytes: &self.bytes, front: HEADER, back: self.end() }
    }

    /// Iterates over the elements from `position` on, from either end.
    #[inline]
    pub(crate) fn iter_from(&self, position: usize) -> Iter<'_> {
        Iter { bytes: &self.bytes, front: position, back: self.end() }
    }

    /// Iterates over the elements up to and including the one at `position`, from either end.
    pub(crate) fn iter_through(&self, position: usize) -> Iter<'_> {
        Iter { bytes: &self.bytes, front: HEADER, back: self.end_of(position) }
    }

    /// Position of the first element equal to `text`, searching from the element at `from`. After each
    /// comparison, `skip` elements are skipped: 1 for the fields of a hash.
    pub(crate) fn find(&self, text: &[u8], from: usize, skip: usize) -> Option<usize> {
        walk::find(self.entries(), from, &Needle::new(text), skip).map(|(position, _)| position)
    }

    /// Position and index of the first element equal to `text`.
    pub(crate) fn locate(&self, text: &[u8]) -> Option<(usize, usize)> {
        walk::find(self.entries(), HEADER, &Needle::new(text), 0)
    }

    /// The position `count` elements after `from`; the end of the listpack if there are fewer.
    pub(crate) fn pass(&self, from: usize, count: usize) -> usize {
        walk::pass(self.entries(), from, count)
    }

    /// The end of the listpack, where an insertion appends.
    pub(crate) fn end(&self) -> usize {
        self.bytes.len() - 1
    }

    // Changes.

    /// Appends an element.
    pub(crate) fn push_back<'a>(&mut self, element: impl Into<Element<'a>>) {
        self.splice(self.end(), 0, Encoded::new(element.into()));
        self.count_changed(1);
    }

    /// Appends two elements with one resize.
    pub(crate) fn push_back_pair<'a>(
        &mut self,
        first: impl Into<Element<'a>>,
        second: impl Into<Element<'a>>,
    ) {
        let position = self.end();
        let (first, second) = (Encoded::new(first.into()), Encoded::new(second.into()));
        let middle = position + first.packed_len();
        let stop = middle + second.packed_len();
        self.resize_span(position, 0, stop - position);
        first.write(self.bytes.part_mut(position..middle));
        second.write(self.bytes.part_mut(middle..stop));
        self.count_changed(2);
    }

    /// Appends elements with one resize.
    pub(crate) fn push_back_all<'a>(&mut self, elements: impl IntoIterator<Item = Element<'a>>) {
        let encoded: SmallVec<Encoded<'a>, 16> = elements.into_iter().map(Encoded::new).collect();
        let mut at = self.end();
        self.resize_span(at, 0, encoded.iter().map(Encoded::packed_len).sum());
        for entry in &encoded {
            let next = at + entry.packed_len();
            entry.write(self.bytes.part_mut(at..next));
            at = next;
        }
        self.count_changed(encoded.len() as isize);
    }

    /// Prepends an element.
    pub(crate) fn push_front<'a>(&mut self, element: impl Into<Element<'a>>) {
        self.splice(HEADER, 0, Encoded::new(element.into()));
        self.count_changed(1);
    }

    /// Inserts an element before the one at `position` (or appends it at the end position). The new element
    /// is then at `position`.
    pub(crate) fn insert_before<'a>(&mut self, position: usize, element: impl Into<Element<'a>>) {
        self.splice(position, 0, Encoded::new(element.into()));
        self.count_changed(1);
    }

    /// Replaces the element at `position`; the new element has the same position.
    pub(crate) fn replace<'a>(&mut self, position: usize, element: impl Into<Element<'a>>) {
        let old = self.end_of(position) - position;
        self.splice(position, old, Encoded::new(element.into()));
    }

    /// Removes the element at `position`; returns the position of the next one.
    pub(crate) fn remove(&mut self, position: usize) -> Option<usize> {
        self.remove_at(position, 1);
        (position < self.end()).then_some(position)
    }

    /// Removes up to `count` elements from `position` on; returns the number removed.
    pub(crate) fn remove_at(&mut self, position: usize, count: usize) -> usize {
        let (mut stop, mut removed) = (position, 0);
        while removed < count && stop < self.end() {
            stop = self.end_of(stop);
            removed += 1;
        }
        self.resize_span(position, stop - position, 0);
        self.count_changed(-(removed as isize));
        removed
    }

    /// Removes up to `count` elements from `index` on (negative indexes count from the end); returns the
    /// number removed.
    pub(crate) fn remove_range(&mut self, index: isize, count: usize) -> usize {
        match self.seek(index) {
            Some(position) => self.remove_at(position, count),
            None => 0,
        }
    }

    /// Keeps only the elements that `keep` accepts, in one pass; returns the number removed.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(Element<'_>) -> bool) -> usize {
        let (mut read, mut write, mut removed) = (HEADER, HEADER, 0);
        while read < self.end() {
            let (element, next) = decode(&self.bytes, read);
            if !keep(element) {
                removed += 1;
            } else if removed == 0 {
                write = next;
            } else {
                self.bytes.part_mut(write..next).copy_within(read - write.., 0);
                write += next - read;
            }
            read = next;
        }
        if removed > 0 {
            self.resize_span(write, self.end() - write, 0);
            self.count_changed(-(removed as isize));
            debug_assert!(Listpack::validate(&self.bytes), "an entry was moved in part");
        }
        removed
    }

    /// Removes the element at `position` and all after it, and returns them.
    pub(crate) fn split_off(&mut self, position: usize) -> Listpack {
        let moved = self.positions_from(position).count();
        // The bytes before `position` leave room for the header.
        let mut tail = Listpack { bytes: Block::of(&self.bytes[position - HEADER..]) };
        tail.set_count(moved);
        self.resize_span(position, self.end() - position, 0);
        self.count_changed(-(moved as isize));
        debug_assert!(
            Listpack::validate(&self.bytes) && Listpack::validate(&tail.bytes),
            "split within an entry"
        );
        tail
    }

    /// Removes and returns the first `count` elements; `None` if there are fewer.
    pub fn take_front(&mut self, count: usize) -> Option<Listpack> {
        let rest = match self.seek(count.try_into().ok()?) {
            Some(position) => self.split_off(position),
            None => (count == self.len()).then(Listpack::new)?,
        };
        Some(std::mem::replace(self, rest))
    }

    /// A copy of the elements in these `ranges` of indexes.
    pub fn excerpt(&self, ranges: impl Iterator<Item = std::ops::Range<usize>>) -> Listpack {
        Listpack::of(ranges.flat_map(|range| self.iter().skip(range.start).take(range.len())))
    }

    /// Appends the elements of `other`.
    pub(crate) fn append(&mut self, other: &Listpack) {
        let entries = &other.bytes[HEADER..other.end()];
        let at = self.end();
        self.resize_span(at, 0, entries.len());
        self.bytes.part_mut(at..at + entries.len()).copy_from_slice(entries);
        match other.count() {
            UNCOUNTED => self.write_count(UNCOUNTED),
            count => self.count_changed(count as isize),
        }
    }

    // The block.

    /// The block without its end byte; positions are offsets into it.
    fn entries(&self) -> &[u8] {
        &self.bytes[..self.end()]
    }

    fn positions_from(&self, position: usize) -> impl Iterator<Item = usize> + '_ {
        let from = (position < self.end()).then_some(position);
        std::iter::successors(from, |&position| self.next(position))
    }

    fn count(&self) -> u16 {
        u16::from_le_bytes([self.bytes[4], self.bytes[5]])
    }

    fn write_count(&mut self, count: u16) {
        self.bytes.part_mut(4..HEADER).copy_from_slice(&count.to_le_bytes());
    }

    fn set_count(&mut self, count: usize) {
        self.write_count(u16::try_from(count).unwrap_or(UNCOUNTED));
    }

    /// Updates the count in the header, unless the header says that elements must be counted.
    fn count_changed(&mut self, by: isize) {
        if self.is_empty() {
            self.write_count(0);
        } else if self.count() != UNCOUNTED {
            self.set_count((self.count() as isize + by) as usize);
        }
    }

    /// Replaces `old` bytes at `position` with an entry.
    fn splice(&mut self, position: usize, old: usize, entry: Encoded<'_>) {
        let new = entry.packed_len();
        self.resize_span(position, old, new);
        entry.write(self.bytes.part_mut(position..position + new));
    }

    /// Resizes the span at `position` from `old` to `new` bytes and moves what follows. The caller must write
    /// the new bytes.
    fn resize_span(&mut self, position: usize, old: usize, new: usize) {
        if old == new {
            return;
        }
        assert!(self.bytes.len() - old + new <= Listpack::MAX_BYTES, "callers ask whether an element fits");
        self.bytes.resize_span(position, old, new);
    }

    /// Offers its memory.
    pub(crate) fn defragment(&mut self, mover: &mut Mover) {
        self.bytes.defragment(mover);
    }
}

impl<'p> IntoIterator for &'p Listpack {
    type Item = Element<'p>;
    type IntoIter = Iter<'p>;

    fn into_iter(self) -> Iter<'p> {
        self.iter()
    }
}

/// Iterator over the elements of a listpack, from either end.
#[derive(Clone, Default)]
pub struct Iter<'p> {
    bytes: &'p [u8],
    /// Position of the next element from the front.
    front: usize,
    /// End of the next element from the back.
    back: usize,
}

impl Iter<'_> {
    /// The position of the next element from the front.
    pub(crate) fn front(&self) -> usize {
        self.front
    }
}

impl<'p> Iterator for Iter<'p> {
    type Item = Element<'p>;

    #[inline]
    fn next(&mut self) -> Option<Element<'p>> {
        if self.front >= self.back {
            return None;
        }
        let (element, next) = decode(self.bytes, self.front);
        self.front = next;
        Some(element)
    }

    #[inline]
    fn nth(&mut self, n: usize) -> Option<Element<'p>> {
        for _ in 0..n {
            if self.front >= self.back {
                return None;
            }
            self.front = entry_end(self.bytes, self.front);
        }
        self.next()
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.front >= self.back {
            return None;
        }
        let len = read_backlen(self.bytes, self.back).expect("a listpack's own back length");
        self.back -= len + backlen_size(len);
        Some(decode(self.bytes, self.back).0)
    }
}
