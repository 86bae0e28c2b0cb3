//! Encodes a key for a file: all at once, or in steps if it is a large collection.

use super::{Access, KEY_FIELD, KEY_FIELD_VERSION, Version, opcode, section};
use crate::store::entry::{EMBSTR_MAX, Entry, Marks, ValueRef};
use crate::store::rdb::{self, NODE_PACK, Writer, kind, modules, streams};
use crate::store::table::Keyed;
use crate::store::types::hash::Hash;
use crate::store::value::Object;

/// How many members of a sorted set a step writes at least.
const RANKS_AT_ONCE: usize = 128;

/// How the keys of a file are encoded.
#[derive(Clone, Copy)]
pub(crate) struct Style {
    pub(crate) version: Version,
    pub(crate) compress: bool,
}

/// How far a key has been encoded. It must not change until that is complete.
pub(crate) struct Record {
    style: Style,
    /// The next node, segment or run of ranks.
    next: usize,
    of_module: modules::Progress,
}

impl Record {
    /// Writes all that comes before the value of `entry`, which a region may have `displaced` to a partition.
    pub(crate) fn begin(
        entry: &Entry,
        access: Access,
        displaced: Option<u8>,
        style: Style,
        out: &mut Vec<u8>,
    ) -> Record {
        let writer = &mut Writer::new(out, style.compress);
        let field = own_field(entry, displaced);
        if !field.is_empty() {
            writer.byte(opcode::AUX);
            writer.string(KEY_FIELD);
            writer.string(&field);
        }
        if let Some(at_ms) = entry.expires_at() {
            writer.byte(opcode::EXPIRY_MS);
            writer.time_ms(at_ms.max(0));
        }
        if let Some(seconds) = access.idle_s {
            writer.byte(opcode::IDLE);
            writer.length(seconds as usize);
        }
        if let Some(count) = access.frequency {
            writer.byte(opcode::FREQUENCY);
            writer.byte(count);
        }
        writer.byte(kind_of(entry.value(), style.version));
        writer.string(entry.key());
        Record { style, next: 0, of_module: Default::default() }
    }

    /// Goes on with `value` until `out` has about `size` bytes; returns whether it is complete.
    pub(crate) fn write(&mut self, value: ValueRef<'_>, size: usize, out: &mut Vec<u8>) -> bool {
        loop {
            let writer = &mut Writer::new(out, self.style.compress);
            match value {
                ValueRef::Inline(text) => writer.string(text),
                ValueRef::Shared(text) => writer.string(text),
                ValueRef::Int(number) => writer.string(itoa::Buffer::new().format(number).as_bytes()),
                ValueRef::Object(object) if self.write_part(object, writer).is_some() => {
                    self.next += 1;
                    if out.len() < size {
                        continue;
                    }
                    return false;
                }
                ValueRef::Object(_) => {}
            }
            return true;
        }
    }

    /// Writes the next part of `object`; `None` if there is no further one.
    fn write_part(&mut self, object: &Object, writer: &mut Writer<'_>) -> Option<()> {
        let nth = self.next.saturating_sub(1);
        match object {
            Object::Bloom(filter) => self.of_module.write_filter(filter, writer)?,
            Object::Json(document) => self.of_module.write_document(document, writer)?,
            _ if self.next == 0 => self.write_first(object, writer)?,
            Object::List(list) => {
                let listpack = list.listpack(nth)?;
                writer.length(NODE_PACK as usize);
                writer.string(listpack.as_bytes());
            }
            Object::Set(set) => set.names_in(nth)?.iter().for_each(|member| writer.string(member)),
            Object::Hash(hash) => {
                hash.names_in(nth)?.iter().for_each(|field| self.write_field(hash, field, writer));
            }
            Object::ZSet(zset) => {
                // From last to first, as in a dump.
                let end = zset.len().checked_sub(nth * RANKS_AT_ONCE)?;
                for (member, score) in zset.iter_ranks(end.saturating_sub(RANKS_AT_ONCE)..end, true) {
                    rdb::write_element(member, writer);
                    writer.double(score);
                }
            }
            Object::Stream(stream) if nth < stream.node_count() => {
                streams::write_node(stream.dump_node(nth), writer)
            }
            Object::Stream(stream) => {
                streams::write_rest(kind::STREAM_2, stream, writer);
                return None;
            }
        }
        Some(())
    }

    /// Writes all of a small collection and returns `None`, or what precedes the parts of a large one.
    fn write_first(&self, object: &Object, writer: &mut Writer<'_>) -> Option<()> {
        match object {
            Object::Set(set) if let Some(ints) = set.as_intset() => writer.string(ints.as_bytes()),
            Object::Set(set) if set.as_listpack().is_some() => {
                writer.length(set.len());
                set.iter().for_each(|member| rdb::write_element(member, writer));
            }
            Object::Hash(hash) if let Some(listpack) = hash.as_listpack() => {
                writer.string(listpack.as_bytes())
            }
            Object::ZSet(zset) if let Some(listpack) = zset.to_listpack() => {
                writer.string(listpack.as_bytes())
            }
            _ => {
                if let Some(earliest_ms) =
                    object.field_expiry().filter(|_| self.style.version == Version::REDIS_FIELDS)
                {
                    writer.time_ms(earliest_ms);
                }
                writer.length(match object {
                    Object::List(list) => list.listpacks().count(),
                    Object::Stream(stream) => stream.node_count(),
                    table => table.len(),
                });
                return Some(());
            }
        }
        None
    }

    fn write_field(&self, hash: &Hash, field: &[u8], writer: &mut Writer<'_>) {
        let (value, expiry_ms) = hash.stored(field).expect("the hash has just named the field");
        let earliest_ms = hash.next_expiry().filter(|_| self.style.version != Version::COMMON);
        let is_valkey = self.style.version.is_valkey();
        if let Some(earliest_ms) = earliest_ms.filter(|_| !is_valkey) {
            writer.length(expiry_ms.map_or(0, |at_ms| at_ms - earliest_ms + 1) as usize);
        }
        writer.string(field);
        writer.string(value);
        if earliest_ms.is_some() && is_valkey {
            writer.time_ms(expiry_ms.map_or(-1, |at_ms| at_ms as i64));
        }
    }
}

/// Appends the type of `value`, its `key` if there is one, and the value itself.
pub(super) fn write_whole(key: Option<&[u8]>, value: ValueRef<'_>, version: Version, out: &mut Vec<u8>) {
    out.push(kind_of(value, version));
    key.into_iter().for_each(|key| Writer::new(out, false).string(key));
    Record { style: Style { version, compress: false }, next: 0, of_module: Default::default() }.write(
        value,
        usize::MAX,
        out,
    );
}

/// A payload for RESTORE that has what [`Version::COMMON`] can hold of `value`.
pub(crate) fn common_dump(value: ValueRef<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    write_whole(None, value, Version::COMMON, &mut out);
    out.extend(rdb::VERSION.to_le_bytes());
    out.extend(rdb::CRC64.checksum(&out).to_le_bytes());
    out
}

/// Writes that the following records are of database `db`. Databases may come in any order, and again.
pub(crate) fn select(db: usize, out: &mut Vec<u8>) {
    out.push(opcode::DATABASE);
    Writer::new(out, false).length(db);
}

/// The type in which `value` is written. In [`Version::COMMON`], hash fields lose their lifetimes.
fn kind_of(value: ValueRef<'_>, version: Version) -> u8 {
    let ValueRef::Object(object) = value else { return kind::STRING };
    match object {
        Object::List(_) => kind::LIST_OF_PACKS,
        Object::Set(set) if set.as_intset().is_some() => kind::SET_INTSET,
        Object::Set(_) => kind::SET,
        Object::Hash(hash) if hash.as_listpack().is_some() => kind::HASH_PACK,
        Object::Hash(hash) if hash.next_expiry().is_none() || version == Version::COMMON => kind::HASH,
        Object::Hash(_) if version.is_valkey() => kind::HASH_EXPIRING,
        Object::Hash(_) => kind::HASH_EXPIRING_REDIS,
        Object::ZSet(zset) if zset.is_small() => kind::ZSET_PACK,
        Object::ZSet(_) => kind::ZSET_BINARY,
        Object::Stream(_) => kind::STREAM_2,
        Object::Bloom(_) | Object::Json(_) => kind::MODULE,
    }
}

/// Shoal's own field about `entry`; empty if there is nothing to say.
pub(super) fn own_field(entry: &Entry, displaced: Option<u8>) -> Vec<u8> {
    let mut field = Vec::new();
    let mut add = |tag: u8, contents: &[u8]| {
        if field.is_empty() {
            field.push(KEY_FIELD_VERSION);
        }
        field.push(tag);
        Writer::new(&mut field, false).string(contents);
    };
    if entry.client_flags() != 0 || entry.cas() != 0 || entry.marks() != Marks::default() {
        let mut item = Vec::new();
        let mut numbers = Writer::new(&mut item, false);
        numbers.length(entry.client_flags() as usize);
        numbers.length(entry.cas() as usize);
        numbers.byte(entry.marks().bits());
        add(section::ITEM, &item);
    }
    if let ValueRef::Object(Object::Stream(stream)) = entry.value()
        && let Some(rest) = streams::exact_rest(stream)
    {
        add(section::STREAM, &rest);
    }
    if matches!(entry.value(), ValueRef::Inline(text) if text.len() <= EMBSTR_MAX)
        && entry.encoding() == "raw"
    {
        add(section::RAW, &[]);
    }
    if let Some(partition) = displaced {
        add(section::PARTITION, &u16::from(partition).to_le_bytes());
    }
    if entry.is_attached() {
        let mut encoded = Vec::new();
        entry.attachment().append_to(&mut encoded);
        add(section::ATTACHMENT, &encoded);
    }
    field
}
