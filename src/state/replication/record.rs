//! The records of a replication stream, and their layout on links. Pure.

use super::effect::staged;
use super::recent::{EntryId, LogEntry};

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The partition.
    pub partition: u8,
    /// The epoch of the partition's primary.
    pub epoch: u64,
    /// The number of the entry; in a catch-up, that of the partition's last entry.
    pub sequence: u64,
    /// The number of the stream that carries the record.
    pub(crate) stream: u64,
    /// In a catch-up: the version of the map under which the sync began. In an entry that an earlier primary wrote:
    /// that primary's epoch. Otherwise 0.
    pub origin: u64,
}

/// A record of a replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// The effects of a command.
    Entry(Head),
    /// A part of the partition's contents, or of a staged argument, as effects.
    Part(Head),
    /// The end of a catch-up: the copy is now complete. It carries the epoch in which the last entry was written, as
    /// 8 bytes in little-endian order. If there are patches, the effects that finish them follow.
    Last(Head),
    /// The start of a full sync: the replica begins an empty copy.
    Begin(Head),
    /// The start of any other catch-up: the replica keeps its keys. Its copy must end with the entry that has the header's number,
    /// and the epoch that the record carries like [`Record::Last`].
    Resume(Head),
}

/// The size of a record's header, in bytes: kind, partition, epoch, sequence, stream, origin, length.
const RECORD_HEAD: usize = 1 + 1 + 8 + 8 + 8 + 8 + 8;

impl Record {
    /// The record's header.
    pub fn head(self) -> Head {
        let (Record::Entry(head)
        | Record::Begin(head)
        | Record::Resume(head)
        | Record::Part(head)
        | Record::Last(head)) = self;
        head
    }

    pub(super) fn write(&self, effects: &[u8], out: &mut Vec<u8>) {
        let (kind, head) = match self {
            Record::Entry(head) => (0, head),
            Record::Part(head) => (1, head),
            Record::Last(head) => (2, head),
            Record::Begin(head) => (3, head),
            Record::Resume(head) => (4, head),
        };
        crate::memory::extend_capacity(out, RECORD_HEAD + effects.len());
        let numbers = [head.epoch, head.sequence, head.stream, head.origin, effects.len() as u64];
        out.extend_from_slice(&[kind, head.partition]);
        out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        out.extend_from_slice(effects);
    }

    /// Takes the first record off `bytes`; returns `None` if they do not begin with a complete, valid record.
    pub fn read<'a>(bytes: &mut &'a [u8]) -> Option<(Record, &'a [u8])> {
        let (fixed, rest) = bytes.split_first_chunk::<RECORD_HEAD>()?;
        let number = |at: usize| fixed[at..at + 8].try_into().map(u64::from_le_bytes).ok();
        let head = Head {
            partition: fixed[1],
            epoch: number(2)?,
            sequence: number(10)?,
            stream: number(18)?,
            origin: number(26)?,
        };
        let len = number(34)? as usize;
        let record = match fixed[0] {
            0 => Record::Entry(head),
            1 => Record::Part(head),
            2 => Record::Last(head),
            3 => Record::Begin(head),
            4 => Record::Resume(head),
            _ => return None,
        };
        let (effects, rest) = rest.split_at_checked(len)?;
        *bytes = rest;
        Some((record, effects))
    }
}

/// The entries among `records` that hint holders can keep, each with its partition. Entries that refer to staged values
/// are left out.
pub(crate) fn entries(mut records: &[u8]) -> impl Iterator<Item = (u8, LogEntry)> {
    std::iter::from_fn(move || Record::read(&mut records)).filter_map(|(record, effects)| match record {
        Record::Entry(Head { partition, epoch, sequence, .. }) if !staged::refers(effects) => {
            Some((partition, LogEntry { id: EntryId { epoch, sequence }, effects: effects.to_vec() }))
        }
        _ => None,
    })
}

/// Appends to `out`, still encoded, the `records` that [`entries`] would return.
pub(crate) fn append_entries(mut records: &[u8], out: &mut Vec<u8>) {
    loop {
        let before = records;
        match Record::read(&mut records) {
            Some((Record::Entry(_), effects)) if !staged::refers(effects) => {
                out.extend_from_slice(&before[..before.len() - records.len()]);
            }
            Some(_) => {}
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_as_they_were_written() {
        let head = Head { partition: 200, epoch: 7, sequence: 1 << 40, stream: 3, origin: 9 };
        let mut bytes = Vec::new();
        for (record, effects) in
            [(Record::Entry(head), &b"abc"[..]), (Record::Part(head), b""), (Record::Last(head), b"z")]
        {
            record.write(effects, &mut bytes);
        }
        for cut in 0..bytes.len() {
            let mut rest = &bytes[..cut];
            while Record::read(&mut rest).is_some() {}
        }
        let mut rest = &bytes[..];
        assert_eq!(Record::read(&mut rest), Some((Record::Entry(head), &b"abc"[..])));
        assert_eq!(Record::read(&mut rest), Some((Record::Part(head), &b""[..])));
        assert_eq!(Record::read(&mut rest), Some((Record::Last(head), &b"z"[..])));
        assert_eq!(Record::read(&mut rest), None);
    }

    /// A key may take more than 4 GB. With a truncated length, its copy would be synced again and again.
    #[test]
    fn a_record_may_be_longer_than_32_bits_can_count() {
        let head = Head { partition: 0, epoch: 1, sequence: 1, stream: 1, origin: 1 };
        let mut bytes = Vec::new();
        Record::Entry(head).write(b"abc", &mut bytes);
        let length = RECORD_HEAD - 8..RECORD_HEAD;
        assert_eq!(bytes[length.clone()], 3_u64.to_le_bytes());
        bytes[length].copy_from_slice(&(3 + (1_u64 << 32)).to_le_bytes());
        assert_eq!(Record::read(&mut &bytes[..]), None);
    }
}
