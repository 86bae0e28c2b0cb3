//! Scalable Bloom filters, bit for bit as Redis has them.
//!
//! A filter is a chain of *links*. Items go into the last; when that holds its capacity, a larger one with half its error rate
//! follows. An *offset* counts the bytes of all links in their order.
//!
//! Invariant: a filter's [`Header`] is valid.

mod bits;
mod header;
mod link;
mod parts;

pub(crate) use bits::{Bits, CHUNK_BYTES};
pub use header::Header;
pub(crate) use link::{Link, Shape};
pub(crate) use parts::Checkpoint;
pub use parts::LooseBits;

use crate::defrag::{Mover, Position};
use crate::journal::Journal;
use link::Hashes;
use shoal_base::memory::taken;

/// The most bytes of bits that a filter may have. A whole one has to fit into a record, whose length has 32 bits.
pub(crate) const MAX_BYTES: u64 = 3 << 30;
/// No double can be halved more often, so no filter grows beyond this.
pub(crate) const MAX_LINKS: usize = 1075;
/// The most bytes that a step of BF.SCANDUMP gives.
pub const SCAN_BYTES: usize = 16 << 20;
/// A higher error rate counts as this one.
const MAX_ERROR_RATE: f64 = 0.25;

/// The bits of [`Header::options`]. Old filters lack the first two.
mod option {
    /// Links are not rounded up to a power of two.
    pub(crate) const EXACT: u32 = 1;
    /// Hashes have 64 bits.
    pub(crate) const WIDE: u32 = 4;
    /// The filter does not grow.
    pub(crate) const FIXED: u32 = 8;
    pub(crate) const ALL: u32 = EXACT | WIDE | FIXED;
}

/// A Bloom filter.
#[derive(Clone)]
pub struct Bloom {
    links: Vec<Link>,
    options: u32,
    expansion: u32,
    journal: Journal,
}

/// Why an item was not added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The filter does not grow.
    Full,
    /// A further link would have no capacity, or an error rate of 0.
    Exhausted,
    /// It would exceed [`MAX_BYTES`].
    TooLarge,
    /// The caller has not granted its memory.
    NoRoom,
}

/// Why bytes were not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misfit {
    BeyondFilter,
    BeyondLink,
}

impl Bloom {
    /// A filter without set bits; `None` if the header is invalid.
    pub fn new(header: &Header) -> Option<Bloom> {
        Bloom::assemble(header, |_, len| Bits::new(len))
    }

    /// `bits` gets the number of each link, and its length.
    pub(crate) fn assemble(header: &Header, mut bits: impl FnMut(usize, usize) -> Bits) -> Option<Bloom> {
        let link =
            |(nth, shape): (usize, &Shape)| Link { shape: *shape, bits: bits(nth, shape.bytes as usize) };
        let links = header.is_valid().then(|| header.links.iter().enumerate().map(link).collect())?;
        Some(Bloom {
            links,
            options: header.options,
            expansion: header.expansion,
            journal: Journal::default(),
        })
    }

    /// A copy for a snapshot, which is only read and does not count against `maxmemory`.
    pub(crate) fn freeze(&self) -> Bloom {
        let links = self.links.iter().map(|link| Link { shape: link.shape, bits: link.bits.freeze() });
        Bloom { links: links.collect(), journal: Journal::default(), ..*self }
    }

    pub fn header(&self) -> Header {
        let links = self.links.iter().map(|link| link.shape).collect();
        Header { items: self.items(), options: self.options, expansion: self.expansion, links }
    }

    pub fn links(&self) -> &[Link] {
        &self.links
    }

    /// How many items have been added.
    pub fn items(&self) -> u64 {
        self.sum(|shape| shape.items)
    }

    /// How many items it can have before it grows.
    pub fn capacity(&self) -> u64 {
        self.sum(|shape| shape.capacity)
    }

    /// The size of the bits.
    pub fn bytes(&self) -> u64 {
        self.sum(|shape| shape.bytes)
    }

    /// By which factor each link is larger than the one before; `None` if it does not grow.
    pub fn expansion(&self) -> Option<u32> {
        (self.options & option::FIXED == 0).then_some(self.expansion)
    }

    /// Whether its hashes have 64 bits, and not 32.
    pub fn is_wide(&self) -> bool {
        self.options & option::WIDE != 0
    }

    /// Whether `item` may have been added.
    pub fn contains(&self, item: &[u8]) -> bool {
        let hashes = self.hashes(item);
        self.links.iter().rev().any(|link| link.contains(hashes))
    }

    /// Adds `item`; returns whether it is new. Before the filter grows, `has_room` is told its weight and the increase.
    #[inline]
    pub fn add(&mut self, item: &[u8], has_room: impl FnOnce(usize, usize) -> bool) -> Result<bool, Refusal> {
        let (hashes, last) = (self.hashes(item), &self.last().shape);
        let full = self.links.len() - usize::from(last.items < last.capacity);
        if self.links[..full].iter().rev().any(|link| link.contains(hashes)) {
            return Ok(false);
        }
        if full == self.links.len() {
            self.grow(has_room)?;
        }
        let is_new = self.links[full].insert(hashes);
        if is_new && self.journal.is_followed() {
            self.note_item(hashes);
        }
        Ok(is_new)
    }

    #[cold]
    fn grow(&mut self, has_room: impl FnOnce(usize, usize) -> bool) -> Result<(), Refusal> {
        let last = self.last().shape;
        let capacity = last.capacity.saturating_mul(self.expansion().ok_or(Refusal::Full)?.into());
        let shape = Shape::new(capacity, last.error_rate * 0.5, self.options & option::EXACT == 0);
        if shape.error_rate == 0.0 || capacity == 0 || self.links.len() == MAX_LINKS {
            return Err(Refusal::Exhausted);
        }
        if self.bytes() + shape.bytes > MAX_BYTES {
            return Err(Refusal::TooLarge);
        }
        if !has_room(self.weight(), Bits::weight(shape.bytes as usize)) {
            return Err(Refusal::NoRoom);
        }
        self.links.reserve_exact(1);
        self.links.push(Link::new(shape).ok_or(Refusal::Exhausted)?);
        debug_assert!(self.header().is_valid(), "the filter could not be loaded again");
        Ok(())
    }

    /// Up to `most` bytes from `offset` on, all of one link; `None` beyond the last.
    pub(crate) fn read(&self, offset: u64, most: usize) -> Option<Vec<u8>> {
        let ((link, at), mut bytes) = (self.locate(offset)?, Vec::new());
        let bits = &self.links[link].bits;
        bits.read(at..bits.len().min(at + most), &mut bytes);
        Some(bytes)
    }

    /// Overwrites the bytes from `offset` on, all of one link.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Misfit> {
        let (link, at) = self.locate(offset).ok_or(Misfit::BeyondFilter)?;
        if at + bytes.len() > self.links[link].bits.len() {
            return Err(Misfit::BeyondLink);
        }
        self.links[link].bits.write(at, bytes);
        self.note_range(link, at..at + bytes.len());
        Ok(())
    }

    /// A step of BF.SCANDUMP: the next cursor, and the header or at `most` so many bytes; `None` at the end.
    pub fn scan(&self, cursor: u64, most: usize) -> Option<(u64, Vec<u8>)> {
        let Some(offset) = cursor.checked_sub(1) else { return Some((1, self.header().encode())) };
        self.read(offset, most).map(|bytes| (cursor + bytes.len() as u64, bytes))
    }

    /// The steps of a whole scan, but for those that give only zeros.
    pub fn scan_all(&self, most: usize) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let steps = std::iter::successors(self.scan(0, most), move |(cursor, _)| self.scan(*cursor, most));
        steps.filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0))
    }

    /// Where `bytes` belong that [`Bloom::scan`] has given with this `cursor`. That may be beyond any filter.
    pub fn offset_of(cursor: u64, bytes: &[u8]) -> u64 {
        cursor.wrapping_sub(bytes.len() as u64 + 1)
    }

    /// The number of its chunks, which determines the cost of dropping it.
    pub(crate) fn chunk_count(&self) -> usize {
        self.links.iter().map(|link| link.bits.chunk_count()).sum()
    }

    /// The memory that it takes once all chunks are written, including its box.
    pub(crate) fn weight(&self) -> usize {
        let bits: usize = self.links.iter().map(|link| Bits::weight(link.bits.len())).sum();
        taken(size_of::<Bloom>()) + taken(size_of_val(&*self.links)) + bits
    }

    /// Offers its allocations from `at` on; returns whether it is done.
    pub(crate) fn defragment(&mut self, at: &mut Position, mover: &mut Mover) -> bool {
        mover.vec(&mut self.links);
        let mut links = self.links.iter_mut().enumerate();
        links.all(|(nth, link)| at.part(nth, |cursor| link.bits.defragment(cursor, mover)))
    }

    fn last(&self) -> &Link {
        self.links.last().expect("a valid header has a link")
    }

    fn hashes(&self, item: &[u8]) -> Hashes {
        Hashes::of(item, self.is_wide())
    }

    fn sum(&self, figure: impl Fn(&Shape) -> u64) -> u64 {
        self.links.iter().map(|link| figure(&link.shape)).sum()
    }

    /// The link in which `offset` lies, and the index there.
    fn locate(&self, mut offset: u64) -> Option<(usize, usize)> {
        for (nth, link) in self.links.iter().enumerate() {
            match offset.checked_sub(link.shape.bytes) {
                Some(later) => offset = later,
                None => return Some((nth, offset as usize)),
            }
        }
        None
    }
}

/// The filter that Redis makes by default.
impl Default for Bloom {
    fn default() -> Bloom {
        Bloom::new(&Header::new(100, 0.01, 2, false)).expect("these figures are valid")
    }
}

impl PartialEq for Bloom {
    fn eq(&self, other: &Bloom) -> bool {
        (self.options, self.expansion(), &self.links) == (other.options, other.expansion(), &other.links)
    }
}

#[cfg(test)]
mod tests;
