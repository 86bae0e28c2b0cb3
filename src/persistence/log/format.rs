//! How records lie in a file, and how a torn end is told from corruption. FORMATS.md describes the layout.
//!
//! A record's head has its length, a check of the length, and a check of its items. Both checks also cover the record's
//! offset, so bytes from another place, such as a value that holds a log, never pass for a record.

use crate::state::log::RECORD_HEAD;
use crate::state::log::item::Item;
use crate::state::replication::effect::Reader;
use std::fmt;
use std::io::{self, Read};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The first bytes of a file: a name and the version of the format.
pub(super) const HEAD: &[u8; 12] = b"SHOALLOG0001";
const NAME_BYTES: usize = 8;
/// The bytes of a record's head that hold its length.
const LENGTH_BYTES: usize = 5;
/// What a disk writes as a whole or not at all.
const SECTOR_BYTES: u64 = 512;
/// How much memory a reader keeps after a large record. The data that follows may need the rest.
const KEPT_BYTES: usize = 4 << 20;
/// How much is examined behind a bad record.
const EXAMINED_BYTES: u64 = 64 << 20;

/// Why the rest of a file cannot be read.
#[derive(Debug)]
pub(super) enum Damage {
    /// A crash or a power cut has interrupted the writing.
    Torn(&'static str),
    /// What was written has changed.
    Corrupt(&'static str),
    Unreadable(io::Error),
}

impl fmt::Display for Damage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Damage::Torn(why) | Damage::Corrupt(why) => out.write_str(why),
            Damage::Unreadable(error) => error.fmt(out),
        }
    }
}

impl From<io::Error> for Damage {
    fn from(error: io::Error) -> Damage {
        Damage::Unreadable(error)
    }
}

pub(super) fn length(head: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    bytes[..LENGTH_BYTES].copy_from_slice(&head[..LENGTH_BYTES]);
    u64::from_le_bytes(bytes)
}

/// The first `N` bytes of the checksum of `bytes`, for the record at `offset`.
fn check_of<const N: usize>(bytes: &[u8], offset: u64) -> [u8; N] {
    let sum = xxh3_64_with_seed(bytes, offset).to_le_bytes();
    std::array::from_fn(|at| sum[at])
}

/// The length in `head`, if that is the head of a record at `offset`.
fn checked_length(head: &[u8], offset: u64) -> Option<u64> {
    let len = length(head);
    (len > 0 && head[LENGTH_BYTES..8] == check_of::<3>(&head[..LENGTH_BYTES], offset)).then_some(len)
}

fn is_intact(head: &[u8], items: &[u8], offset: u64) -> bool {
    head[8..RECORD_HEAD] == check_of::<4>(items, offset)
}

/// Completes the heads of `records` from the queue, which are to be written at `offset`.
pub(super) fn seal(mut records: &mut [u8], mut offset: u64) {
    while !records.is_empty() {
        let (head, rest) = records.split_at_mut(RECORD_HEAD);
        let (items, rest) = rest.split_at_mut(length(head) as usize);
        let of_length = check_of::<3>(&head[..LENGTH_BYTES], offset);
        head[LENGTH_BYTES..8].copy_from_slice(&of_length);
        head[8..].copy_from_slice(&check_of::<4>(items, offset));
        offset += (RECORD_HEAD + items.len()) as u64;
        records = rest;
    }
}

/// The record of one item, to be [sealed](seal).
pub(super) fn record_of(item: Item) -> Vec<u8> {
    let mut record = vec![0; RECORD_HEAD];
    item.write(&mut record);
    let len = (record.len() - RECORD_HEAD) as u64;
    record[..8].copy_from_slice(&len.to_le_bytes());
    record
}

/// Reads the records of a file.
pub(super) struct Records<R> {
    input: R,
    len: u64,
    offset: u64,
    /// The last record, with its head.
    bytes: Vec<u8>,
}

impl<R: Read> Records<R> {
    /// Begins to read a file of `len` bytes.
    pub(super) fn open(mut input: R, len: u64) -> Result<Records<R>, String> {
        let mut head = [0; HEAD.len()];
        input.read_exact(&mut head).map_err(|error| format!("at offset 0: {error}"))?;
        if head[..NAME_BYTES] != HEAD[..NAME_BYTES] {
            return Err("at offset 0: it is not a log of Shoal".into());
        }
        if head != *HEAD {
            let version = head[NAME_BYTES..].escape_ascii();
            return Err(format!(
                "at offset {NAME_BYTES}: its format, {version}, is of a later version of Shoal"
            ));
        }
        Ok(Records { input, len, offset: HEAD.len() as u64, bytes: Vec::new() })
    }

    /// Where the next record begins.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// The items of the next record; `None` at the end.
    pub(super) fn read(&mut self) -> Result<Option<&[u8]>, Damage> {
        const CUT: Damage = Damage::Torn("the file ends within a record");
        let left = self.len.saturating_sub(self.offset);
        if left < RECORD_HEAD as u64 {
            return if left == 0 { Ok(None) } else { Err(CUT) };
        }
        self.bytes.resize(RECORD_HEAD, 0);
        self.bytes.shrink_to(KEPT_BYTES);
        self.input.read_exact(&mut self.bytes)?;
        let Some(len) = checked_length(&self.bytes, self.offset) else {
            return Err(self.examine("a record's length does not match its checksum")?);
        };
        if len > left - RECORD_HEAD as u64 {
            return Err(CUT);
        }
        self.bytes.reserve_exact(len as usize);
        self.bytes.resize(RECORD_HEAD + len as usize, 0);
        self.input.read_exact(&mut self.bytes[RECORD_HEAD..])?;
        if !is_intact(&self.bytes, &self.bytes[RECORD_HEAD..], self.offset) {
            return Err(self.examine("a record does not match its checksum")?);
        }
        self.offset += self.bytes.len() as u64;
        Ok(Some(&self.bytes[RECORD_HEAD..]))
    }

    /// Judges the bad record that has been read. It is torn if nothing follows it. A disk may also store later sectors
    /// and not earlier ones, which then read as zeros; but not if a later record says that they were synced.
    fn examine(&mut self, why: &'static str) -> io::Result<Damage> {
        let (start, bad) = (self.offset, self.bytes.len());
        let is_all =
            ((&mut self.input).take(EXAMINED_BYTES).read_to_end(&mut self.bytes)? as u64) < EXAMINED_BYTES;
        let sector_end = |at: usize| at + (SECTOR_BYTES - (start + at as u64) % SECTOR_BYTES) as usize;
        let is_zeros =
            |at: usize| self.bytes[at..sector_end(at).min(self.bytes.len())].iter().all(|byte| *byte == 0);
        let has_hole = std::iter::successors(Some(0), |at| Some(sector_end(*at)))
            .take_while(|at| *at < bad)
            .any(is_zeros);
        let (mut at, mut is_followed) = (bad, !is_all);
        while let Some((head, rest)) = self.bytes[at..].split_at_checked(RECORD_HEAD) {
            let offset = start + at as u64;
            let items = checked_length(head, offset).and_then(|len| rest.get(..len as usize));
            let Some(items) = items.filter(|items| is_intact(head, items, offset)) else {
                at += 1;
                continue;
            };
            if matches!(Item::read(&mut Reader(items)), Some(Item::Synced(synced)) if synced > start) {
                return Ok(Damage::Corrupt(why));
            }
            (at, is_followed) = (at + RECORD_HEAD + items.len(), true);
        }
        Ok(if is_followed && !has_hole { Damage::Corrupt(why) } else { Damage::Torn(why) })
    }
}

/// For the fuzzer: any bytes are read to an end, and as a record's items they are read back as they are.
pub fn check(bytes: &[u8]) {
    let file = [HEAD, bytes].concat();
    let mut records = Records::open(&file[..], file.len() as u64).expect("the head is right");
    while let Ok(Some(_)) = records.read() {}
    assert!(records.offset() <= file.len() as u64);
    let (mut reader, mut sealed) = (Reader(bytes), HEAD.to_vec());
    let items: Vec<Item> = std::iter::from_fn(|| Item::read(&mut reader)).collect();
    sealed.extend(items.iter().flat_map(|item| record_of(*item)));
    seal(&mut sealed[HEAD.len()..], HEAD.len() as u64);
    let mut records = Records::open(&sealed[..], sealed.len() as u64).expect("the head is right");
    for item in items {
        let record = records.read().expect("it is intact").expect("it is there");
        assert_eq!(Item::read(&mut Reader(record)), Some(item));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of random records, and where each ends. A mark of a sync follows the first `synced` of them.
    fn file(rng: &mut fastrand::Rng, count: usize, synced: usize) -> (Vec<u8>, Vec<usize>) {
        let (mut file, mut ends) = (HEAD.to_vec(), vec![HEAD.len()]);
        for nth in 0..count {
            let effects: Vec<u8> = (0..rng.usize(1..300)).map(|_| rng.u8(1..)).collect();
            let item = if nth == synced { Item::Synced(file.len() as u64) } else { Item::Part(1, &effects) };
            file.extend(record_of(item));
            ends.push(file.len());
        }
        seal(&mut file[HEAD.len()..], HEAD.len() as u64);
        (file, ends)
    }

    /// Where the reading ends, and why.
    fn read(file: &[u8]) -> (usize, Option<Damage>) {
        let mut records = Records::open(file, file.len() as u64).expect("a head");
        loop {
            match records.read().map(|record| record.is_some()) {
                Ok(true) => {}
                end => return (records.offset() as usize, end.err()),
            }
        }
    }

    fn end_before(ends: &[usize], at: usize) -> usize {
        ends[ends.partition_point(|end| *end <= at) - 1]
    }

    #[test]
    fn a_file_that_is_cut_anywhere_is_torn_after_its_last_whole_record() {
        let (file, ends) = file(&mut fastrand::Rng::with_seed(1), 12, 5);
        for len in HEAD.len()..=file.len() {
            let (end, damage) = read(&file[..len]);
            assert_eq!(end, end_before(&ends, len));
            assert_eq!(matches!(damage, Some(Damage::Torn(_))), end != len, "{len}: {damage:?}");
        }
    }

    #[test]
    fn any_changed_bit_before_the_last_record_is_corruption() {
        let rng = &mut fastrand::Rng::with_seed(2);
        let (file, ends) = file(rng, 12, 11);
        for at in HEAD.len()..ends[11] {
            let mut changed = file.clone();
            changed[at] ^= 1 << rng.u8(..8);
            let (end, damage) = read(&changed);
            assert_eq!(end, end_before(&ends, at));
            assert!(matches!(damage, Some(Damage::Corrupt(_))), "{at}: {damage:?}");
        }
    }

    #[test]
    fn a_sector_that_was_never_stored_is_a_torn_end_unless_it_was_synced() {
        for seed in 0..50 {
            let (file, ends) = file(&mut fastrand::Rng::with_seed(seed), 40, 15);
            for sector in (1..file.len() / 512).map(|nth| nth * 512..(nth + 1) * 512) {
                let mut holed = file.clone();
                holed[sector.clone()].fill(0);
                match read(&holed) {
                    (_, Some(Damage::Corrupt(_))) => assert!(sector.start < ends[15]),
                    (end, Some(Damage::Torn(_))) => assert!(sector.end > ends[15] && end < sector.end),
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    #[test]
    fn random_bytes_pass_the_check_of_the_fuzzer() {
        let rng = &mut fastrand::Rng::with_seed(3);
        for _ in 0..2000 {
            check(&(0..rng.usize(..100)).map(|_| rng.u8(..10)).collect::<Vec<_>>());
        }
    }
}
