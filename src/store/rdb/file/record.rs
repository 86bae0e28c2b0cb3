//! Encodes a key for a file: all at once, or in steps if its value is large.

use super::{Access, KEY_FIELD, KEY_FIELD_VERSION, Version, opcode, section};
use crate::entry::{EMBSTR_MAX, Entry, Marks, ValueRef};
use crate::rdb::write::LongString;
use crate::rdb::{self, NODE_PACK, Writer, kind, modules, streams};
use crate::table::Keyed;
use crate::types::listpack::{Listpack, Spliced};
use crate::value::Object;

/// How the keys of a file are encoded.
#[derive(Clone, Copy)]
pub struct Style {
    pub version: Version,
    pub compress: bool,
}

/// How far a key has been encoded. It must not change until that is complete.
pub struct Record {
    style: Style,
    /// The type in which the value is written.
    kind: u8,
    /// Whether what precedes the items of a collection has been written.
    has_head: bool,
    /// The next item: a node, a rank, or a place in this segment of a table.
    item: usize,
    segment: usize,
    /// The next of that item's atoms, and how far that has been written if it is a long string.
    atom: usize,
    string: LongString,
    /// The node of a stream that has been begun, which is not stored as it is written.
    node: Option<Spliced>,
    of_module: modules::Progress,
}

/// A part of an item of a collection.
#[derive(Clone, Copy)]
enum Atom<'a> {
    Length(u64),
    String(&'a [u8]),
    /// With its source.
    Spliced(&'a Spliced, &'a Listpack),
    Double(f64),
    Time(i64),
}

impl Record {
    fn new(style: Style, kind: u8) -> Record {
        Record {
            style,
            kind,
            has_head: false,
            item: 0,
            segment: 0,
            atom: 0,
            string: LongString::default(),
            node: None,
            of_module: modules::Progress::default(),
        }
    }

    /// A record of `value` as DUMP writes it, and the type that has to precede it.
    pub(in crate::rdb) fn of_dump(value: ValueRef<'_>) -> (Record, u8) {
        let style = Style { version: Version::VALKEY_FIELDS, compress: true };
        let kind = match value {
            ValueRef::Object(Object::Stream(stream)) => streams::version_for(stream),
            _ => kind_of(value, style.version),
        };
        (Record::new(style, kind), kind)
    }

    /// A record of `value` as [`rdb::take_value`] reads it. Writes its type.
    pub fn of_effect(value: ValueRef<'_>, out: &mut Vec<u8>) -> Record {
        let (mut record, kind) = Record::of_dump(value);
        record.style.compress = false;
        out.push(kind);
        record
    }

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
        let kind = kind_of(entry.value(), style.version);
        writer.byte(kind);
        writer.string(entry.key());
        Record::new(style, kind)
    }

    /// Goes on with `value` until `out` has about `size` bytes, or as many have been compressed; returns whether it is
    /// complete.
    pub fn write(&mut self, value: ValueRef<'_>, size: usize, out: &mut Vec<u8>) -> bool {
        let writer = &mut Writer::new(out, self.style.compress);
        loop {
            let is_complete = match value {
                ValueRef::Inline(text) => self.string.write(text, writer),
                ValueRef::Shared(text) => self.string.write(text, writer),
                ValueRef::Compressed(text) => {
                    // In one go, as each step would decompress all of it.
                    let plain = text.plain();
                    while !self.string.write(&plain, writer) {}
                    true
                }
                ValueRef::Int(number) => {
                    self.string.write(itoa::Buffer::new().format(number).as_bytes(), writer)
                }
                ValueRef::Object(object) => self.write_part(object, size, writer).is_none(),
            };
            if is_complete || writer.effort() >= size {
                return is_complete;
            }
        }
    }

    /// Writes the next part of `object`; `None` if there is no further one.
    fn write_part(&mut self, object: &Object, size: usize, writer: &mut Writer<'_>) -> Option<()> {
        match object {
            Object::Bloom(filter) => self.of_module.write_filter(filter, writer)?,
            Object::Json(document) => self.of_module.write_document(document, writer)?,
            _ if !self.has_head => {
                self.has_head = true;
                self.write_first(object, writer)?;
            }
            Object::List(list) => {
                let listpack = list.listpack(self.item)?;
                self.write_item(&[Atom::Length(NODE_PACK), Atom::String(listpack.as_bytes())], writer);
            }
            Object::Set(set) => {
                for member in set.members_in(self.segment, self.item)? {
                    if !self.write_item(&[Atom::String(member)], writer) || writer.effort() >= size {
                        return Some(());
                    }
                }
                self.leave_segment();
            }
            Object::Hash(hash) => {
                let earliest_ms = hash.next_expiry().unwrap_or(0);
                for field in hash.fields_in(self.segment, self.item)? {
                    if !self.write_field(field, earliest_ms, writer) || writer.effort() >= size {
                        return Some(());
                    }
                }
                self.leave_segment();
            }
            Object::ZSet(zset) => {
                let mut digits = itoa::Buffer::new();
                // From last to first, as in a dump.
                for (member, score) in zset.iter_ranks(0..zset.len() - self.item, true) {
                    let atoms = [Atom::String(member.as_bytes(&mut digits)), Atom::Double(score)];
                    if !self.write_item(&atoms, writer) || writer.effort() >= size {
                        return Some(());
                    }
                }
                return None;
            }
            Object::Stream(stream) if self.item < stream.node_count() => {
                let (first, stored) = stream.stored_node(self.item);
                let node = self.node.take().unwrap_or_else(|| stream.spliced_node(self.item));
                if !self.write_item(
                    &[Atom::String(&streams::raw_id(first)), Atom::Spliced(&node, stored)],
                    writer,
                ) {
                    self.node = Some(node);
                }
            }
            Object::Stream(stream) => {
                streams::write_rest(self.kind, stream, writer);
                return None;
            }
        }
        Some(())
    }

    fn leave_segment(&mut self) {
        self.segment += 1;
        self.item = 0;
    }

    /// Writes the next item, or takes a step with a long string in it; returns whether the item is complete.
    fn write_item(&mut self, atoms: &[Atom<'_>], writer: &mut Writer<'_>) -> bool {
        for atom in &atoms[self.atom..] {
            match *atom {
                Atom::Length(length) => writer.length(length as usize),
                Atom::Double(number) => writer.double(number),
                Atom::Time(at_ms) => writer.time_ms(at_ms),
                Atom::Spliced(node, source) => {
                    if !self.string.write_parts(node.byte_len(), |at| node.piece(source, at), writer) {
                        return false;
                    }
                }
                Atom::String(text) => {
                    if !self.string.write(text, writer) {
                        return false;
                    }
                }
            }
            self.atom += 1;
        }
        self.atom = 0;
        self.item += 1;
        true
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
            Object::Hash(hash) if let Some(listpack) = hash.packed() => {
                writer.length(hash.len());
                listpack.iter().for_each(|text| rdb::write_element(text, writer));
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

    /// [`Record::write_item`] for a field of a hash.
    fn write_field(
        &mut self,
        (name, value, expiry_ms): (&[u8], &[u8], Option<u64>),
        earliest_ms: u64,
        writer: &mut Writer<'_>,
    ) -> bool {
        let [name, value] = [name, value].map(Atom::String);
        match self.kind {
            kind::HASH_EXPIRING => {
                let expiry = Atom::Time(expiry_ms.map_or(-1, |at_ms| at_ms as i64));
                self.write_item(&[name, value, expiry], writer)
            }
            kind::HASH_EXPIRING_REDIS => {
                let expiry = Atom::Length(expiry_ms.map_or(0, |at_ms| at_ms - earliest_ms + 1));
                self.write_item(&[expiry, name, value], writer)
            }
            _ => self.write_item(&[name, value], writer),
        }
    }
}

/// Appends the type of `value`, its `key` if there is one, and the value itself.
pub(super) fn write_whole(key: Option<&[u8]>, value: ValueRef<'_>, version: Version, out: &mut Vec<u8>) {
    let kind = kind_of(value, version);
    out.push(kind);
    key.into_iter().for_each(|key| Writer::new(out, false).string(key));
    Record::new(Style { version, compress: false }, kind).write(value, usize::MAX, out);
}

/// A payload for RESTORE that has what [`Version::COMMON`] can hold of `value`.
pub fn common_dump(value: ValueRef<'_>) -> Vec<u8> {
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
