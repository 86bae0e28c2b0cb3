//! The items that a record of the log consists of. This layout is stored on disk: see FORMATS.md.

use super::Record;
use crate::state::replication::effect::{Reader, append_large, number};
use crate::state::replication::recent::EntryId;

/// Something that happened to a partition, which is named first, or to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item<'a> {
    /// After these effects, the copy is complete up to this entry.
    Entry(u8, EntryId, &'a [u8]),
    /// Effects that are no entry: a part of a catch-up, or a staged value.
    Part(u8, &'a [u8]),
    /// A full sync begins. A complete copy is kept to fall back on.
    Begin(u8),
    /// Any other catch-up begins. The copy keeps its keys until parts replace them, and can fall back too.
    Resume(u8),
    /// The catch-up is undone.
    FallBack(u8),
    /// The copy is given up.
    Drop(u8),
    /// Shared settings of a node outside a cluster have changed; they are encoded by postcard.
    Settings(&'a [u8]),
    /// From here on, the databases with these bits are unsharded.
    Sharding(u64),
    /// The same at a node outside a cluster, which has moved the keys of these databases.
    Refile(u64),
    /// The file was synced up to this offset.
    Synced(u64),
}

mod kind {
    pub(super) const ENTRY: u8 = 1;
    pub(super) const PART: u8 = 2;
    pub(super) const BEGIN: u8 = 3;
    pub(super) const FALL_BACK: u8 = 4;
    pub(super) const DROP: u8 = 5;
    pub(super) const SETTINGS: u8 = 6;
    pub(super) const SHARDING: u8 = 7;
    pub(super) const SYNCED: u8 = 8;
    pub(super) const REFILE: u8 = 9;
    pub(super) const RESUME: u8 = 10;
}

/// An item takes at most so many bytes besides its effects or settings.
const MAX_HEAD: usize = 32;

impl<'a> Item<'a> {
    /// Appends the item to `out`.
    #[inline]
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        self.write_head(out);
        if let Some(body) = self.body() {
            number(out, body.len() as u64);
            out.extend_from_slice(body);
        }
    }

    #[inline(always)]
    fn write_head(self, out: &mut Vec<u8>) {
        match self {
            Item::Entry(partition, id, _) => {
                out.extend_from_slice(&[kind::ENTRY, partition]);
                number(out, id.epoch);
                number(out, id.sequence);
            }
            Item::Part(partition, _) => out.extend_from_slice(&[kind::PART, partition]),
            Item::Begin(partition) => out.extend_from_slice(&[kind::BEGIN, partition]),
            Item::Resume(partition) => out.extend_from_slice(&[kind::RESUME, partition]),
            Item::FallBack(partition) => out.extend_from_slice(&[kind::FALL_BACK, partition]),
            Item::Drop(partition) => out.extend_from_slice(&[kind::DROP, partition]),
            Item::Settings(_) => out.push(kind::SETTINGS),
            Item::Sharding(bits) => {
                out.push(kind::SHARDING);
                number(out, bits);
            }
            Item::Refile(bits) => {
                out.push(kind::REFILE);
                number(out, bits);
            }
            Item::Synced(offset) => {
                out.push(kind::SYNCED);
                number(out, offset);
            }
        }
    }

    #[inline]
    fn body(self) -> Option<&'a [u8]> {
        match self {
            Item::Entry(_, _, body) | Item::Part(_, body) | Item::Settings(body) => Some(body),
            _ => None,
        }
    }

    /// Takes an item off `reader`; `None` if there is none that this version knows.
    pub(crate) fn read(reader: &mut Reader<'a>) -> Option<Item<'a>> {
        Some(match reader.byte()? {
            kind::ENTRY => {
                let (partition, epoch, sequence) = (reader.byte()?, reader.number()?, reader.number()?);
                Item::Entry(partition, EntryId { epoch, sequence }, reader.bytes()?)
            }
            kind::PART => Item::Part(reader.byte()?, reader.bytes()?),
            kind::BEGIN => Item::Begin(reader.byte()?),
            kind::RESUME => Item::Resume(reader.byte()?),
            kind::FALL_BACK => Item::FallBack(reader.byte()?),
            kind::DROP => Item::Drop(reader.byte()?),
            kind::SETTINGS => Item::Settings(reader.bytes()?),
            kind::SHARDING => Item::Sharding(reader.number()?),
            kind::REFILE => Item::Refile(reader.number()?),
            kind::SYNCED => Item::Synced(reader.number()?),
            _ => return None,
        })
    }
}

impl Record<'_> {
    /// Adds an item.
    #[inline]
    pub(crate) fn add(&mut self, item: Item) {
        item.write(self.reserve(MAX_HEAD + item.body().map_or(0, <[u8]>::len)));
    }

    /// Adds an [`Item::Entry`], and takes over the buffer of its `effects`.
    #[cold]
    pub(crate) fn add_large_entry(&mut self, partition: u8, id: EntryId, effects: Vec<u8>) {
        let out = self.reserve(MAX_HEAD);
        Item::Entry(partition, id, &effects).write_head(out);
        append_large(out, effects);
    }

    /// Adds an [`Item::Part`] whose effects are `head` and then `rest`.
    pub(crate) fn add_part(&mut self, partition: u8, head: &[u8], rest: &[u8]) {
        let out = self.reserve(MAX_HEAD + head.len() + rest.len());
        out.extend_from_slice(&[kind::PART, partition]);
        number(out, (head.len() + rest.len()) as u64);
        out.extend_from_slice(head);
        out.extend_from_slice(rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_read_as_they_were_written() {
        let id = EntryId { epoch: u64::MAX, sequence: u64::MAX };
        let items = [
            Item::Entry(255, id, b"effects"),
            Item::Part(0, b""),
            Item::Begin(1),
            Item::Resume(1),
            Item::FallBack(2),
            Item::Drop(3),
            Item::Settings(b"settings"),
            Item::Sharding(u64::MAX),
            Item::Refile(1),
            Item::Synced(1 << 40),
        ];
        for item in items {
            let mut bytes = Vec::new();
            item.write(&mut bytes);
            assert!(bytes.len() <= MAX_HEAD + item.body().map_or(0, <[u8]>::len));
            assert_eq!(Item::read(&mut Reader(&bytes)), Some(item));
            assert!((0..bytes.len()).all(|cut| Item::read(&mut Reader(&bytes[..cut])).is_none()));
        }
    }
}
