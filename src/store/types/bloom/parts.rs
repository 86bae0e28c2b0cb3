//! Parts of a filter: those that a catch-up sends, and those that a transaction saves.
//!
//! For a catch-up (`store/journal.rs`), a filter is a table whose members are runs of bytes. A name lists numbers of 32 bits: a
//! link, the index of its last byte, the length of the runs, and where each begins. So it stands for a chunk, or for the
//! bytes of one item.

use super::bits::{Bits, CHUNK_BYTES, pieces};
use super::link::Hashes;
use super::{Bloom, Header, MAX_LINKS};
use crate::journal::{Journal, Name};
use std::collections::BTreeMap;
use std::ops::Range;

/// The link that a name is about, its length, and the runs.
fn parse(name: &[u8]) -> Option<(usize, usize, impl Iterator<Item = Range<usize>>)> {
    let mut numbers = name.as_chunks().0.iter().map(|number| u32::from_le_bytes(*number) as usize);
    let (link, last, len) = (numbers.next()?, numbers.next()?, numbers.next()?);
    Some((link, last + 1, numbers.map(move |at| at..at + len)))
}

/// What a filter was like before a command.
pub struct Checkpoint {
    link_count: usize,
    /// The items of the last link.
    items: u64,
    /// Bytes of the last link, with their indexes.
    bytes: Vec<(usize, u8)>,
    /// Bytes at an offset of the whole filter.
    run: Option<(u64, Vec<u8>)>,
}

impl Bloom {
    pub(crate) fn journal(&mut self) -> &mut Journal {
        &mut self.journal
    }

    fn name(&self, link: usize, len: usize, starts: impl IntoIterator<Item = usize>) -> Name {
        let head = [link, self.links[link].bits.len() - 1, len];
        head.into_iter().chain(starts).flat_map(|number| (number as u32).to_le_bytes()).collect()
    }

    /// Tells the journal that the last link has got an item.
    #[cold]
    pub(super) fn note_item(&mut self, hashes: Hashes) {
        let name = self.name(self.links.len() - 1, 1, self.last().shape.probes(hashes).map(|(at, _)| at));
        self.journal.note(&name);
    }

    /// Tells the journal that a `range` of a link has changed.
    pub(super) fn note_range(&mut self, link: usize, range: Range<usize>) {
        if self.journal.is_followed() {
            Vec::from_iter(self.names_within(link, range)).iter().for_each(|name| self.journal.note(name));
        }
    }

    fn names_within(&self, link: usize, range: Range<usize>) -> impl Iterator<Item = Name> {
        pieces(range)
            .map(move |(nth, within)| self.name(link, within.len(), [nth * CHUNK_BYTES + within.start]))
    }

    /// The names for a `range` of offsets.
    pub(crate) fn names_of(&self, range: Range<usize>) -> Vec<Name> {
        let mut names = Vec::new();
        let mut first = 0;
        for (number, link) in self.links.iter().enumerate() {
            let within =
                range.start.saturating_sub(first)..link.bits.len().min(range.end.saturating_sub(first));
            if !within.is_empty() {
                names.extend(self.names_within(number, within));
            }
            first += link.bits.len();
        }
        names
    }

    /// The inverse of [`LooseBits::finish`].
    pub fn into_bits(self) -> LooseBits {
        LooseBits(self.links.into_iter().map(|link| link.bits).enumerate().collect())
    }

    /// The link and the place in it of the `nth` of all chunks.
    fn find_chunk(&self, mut nth: usize) -> Option<(usize, usize)> {
        for (number, link) in self.links.iter().enumerate() {
            match nth.checked_sub(link.bits.chunk_count()) {
                Some(later) => nth = later,
                None => return Some((number, nth)),
            }
        }
        None
    }

    /// The name of the `nth` chunk, unless that has never been written; `None` beyond the last.
    pub fn names_in(&self, nth: usize) -> Option<Vec<Name>> {
        let (link, nth) = self.find_chunk(nth)?;
        let bits = &self.links[link].bits;
        let name = bits.is_written(nth).then(|| self.name(link, bits.chunk(nth).len(), [nth * CHUNK_BYTES]));
        Some(Vec::from_iter(name))
    }

    /// The bytes for a `name` that this filter has given.
    pub fn named(&self, name: &[u8]) -> Option<Vec<u8>> {
        let ((link, _, runs), mut bytes) = (parse(name)?, Vec::new());
        runs.for_each(|run| self.links[link].bits.read(run, &mut bytes));
        Some(bytes)
    }

    /// Saves what adding these `items` may change.
    pub fn before_adding<'a>(&self, items: impl Iterator<Item = &'a [u8]>) -> Checkpoint {
        let last = self.last();
        // Many items would save the same bytes again and again.
        if items.size_hint().0 * last.shape.hashes as usize * size_of::<(usize, u8)>() > last.bits.len() {
            return self.before_writing(self.bytes() - last.shape.bytes, last.bits.len());
        }
        let probes = items.flat_map(|item| last.shape.probes(self.hashes(item)));
        Checkpoint { bytes: probes.map(|(at, _)| (at, *last.bits.byte(at))).collect(), ..self.counts() }
    }

    /// Saves what [`Bloom::write`] may change.
    pub fn before_writing(&self, offset: u64, len: usize) -> Checkpoint {
        Checkpoint { run: self.read(offset, len).map(|bytes| (offset, bytes)), ..self.counts() }
    }

    fn counts(&self) -> Checkpoint {
        Checkpoint {
            link_count: self.links.len(),
            items: self.last().shape.items,
            bytes: Vec::new(),
            run: None,
        }
    }

    /// Undoes the command before which `checkpoint` was taken.
    pub(crate) fn restore(&mut self, checkpoint: Checkpoint) {
        let last = checkpoint.link_count - 1;
        if self.links.len() > checkpoint.link_count {
            self.links.truncate(checkpoint.link_count);
            // No name says that a link has gone, so a catch-up begins anew.
            self.journal = Journal::default();
        }
        self.links[last].shape.items = checkpoint.items;
        for (at, byte) in checkpoint.bytes {
            self.links[last].bits.write(at, &[byte]);
            self.note_range(last, at..at + 1);
        }
        if let Some((offset, bytes)) = checkpoint.run {
            self.write(offset, &bytes).expect("the bytes were read there");
        }
    }
}

/// The bits of a filter that a replica is being sent, by link.
#[derive(Default)]
pub struct LooseBits(BTreeMap<usize, Bits>);

impl LooseBits {
    /// Stores what [`Bloom::named`] has given; `None` if that makes no sense.
    pub fn set(&mut self, name: &[u8], mut bytes: &[u8]) -> Option<()> {
        let (bits, runs) = self.locate(name)?;
        for run in runs {
            let piece = bytes.split_off(..run.len()).filter(|_| run.end <= bits.len())?;
            bits.write(run.start, piece);
        }
        Some(())
    }

    /// Like [`Bloom::named`]; `None` if the name makes no sense.
    pub fn named(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let ((bits, mut runs), mut bytes) = (self.locate(name)?, Vec::new());
        runs.try_for_each(|run| (run.end <= bits.len()).then(|| bits.read(run, &mut bytes)))?;
        Some(bytes)
    }

    /// The bits and the runs that a name is about. A new link begins with zeros.
    fn locate(&mut self, name: &[u8]) -> Option<(&mut Bits, impl Iterator<Item = Range<usize>>)> {
        let (link, len, runs) = parse(name).filter(|(link, ..)| *link < MAX_LINKS)?;
        Some((self.0.entry(link).or_insert_with(|| Bits::new(len)), runs))
    }

    /// The filter that has these bits; `None` if they do not fit its `header`.
    pub fn finish(mut self, header: &Header) -> Option<Bloom> {
        let filter =
            Bloom::assemble(header, |link, len| self.0.remove(&link).unwrap_or_else(|| Bits::new(len)))?;
        filter.links.iter().all(|link| link.bits.len() as u64 == link.shape.bytes).then_some(filter)
    }
}
