//! Serialised values in the format that Redis and Valkey exchange, for DUMP and RESTORE.
//!
//! ```text
//! type u8 | value | format version u16 LE | CRC-64 of all before, u64 LE
//! ```
//!
//! Small collections are serialised as the block they are stored in: writing one is a copy, reading one a
//! validation.
//!
//! Each value is written in the oldest version that supports it, so that as many servers as possible can read
//! it: 10, which Redis 7.0, Valkey 7.2 and all later versions read; 11 for streams with consumers; 14, which
//! is Redis 8.8's, for streams with idempotent producers or entries that were given back; Valkey 9's version
//! 80 for hashes with expiring fields. All formats written by Redis since 2.2 and by Valkey can be read,
//! except arrays, and values of other modules than those in `modules.rs`.
//!
//! Keys and expiries are not part of this format, but of whole files (`file.rs`). Invariant: untrusted bytes are rejected or become a value
//! that satisfies all invariants of its type; they never cause a panic or excessive memory use.

mod dump;
pub mod file;
mod legacy;
mod lzf;
mod modules;
mod read;
mod room;
mod streams;
mod templates;
mod write;

use std::borrow::Cow;

use crc::{CRC_64_REDIS, Crc, Table};

pub use self::dump::Dump;
pub use self::modules::check::check as check_modules;
pub(crate) use self::modules::is_of_module;
pub use self::modules::{flaw_of_document, is_filter};
pub use self::read::Reader;
pub use self::room::Room;
pub(crate) use self::write::Writer;
use super::entry::ValueRef;
use super::types::Limits;
use super::types::hash::Hash;
use super::types::intset::IntSet;
use super::types::list::{End, List};
use super::types::listpack::{Element, Listpack};
use super::types::set::Set;
use super::types::zset::{AddOptions, Added, ZSet};
use super::value::Object;

/// The type that precedes the source of a function library.
const LIBRARY: u8 = 245;
/// The version that is written unless the value needs a later one.
const VERSION: u16 = 10;
/// The first version that stores the activity time of a stream's consumers.
const CONSUMERS_VERSION: u16 = 11;
/// The first version that stores entries without a consumer.
const RELEASED_VERSION: u16 = 14;
/// Valkey's first version that supports hashes with expiring fields.
const VALKEY_VERSION: u16 = 80;
/// Redis's first version with template hashes. From it on, a checksum of 0 in a dump means that there is none.
const TEMPLATES_VERSION: u16 = 15;
/// The newest version of a dump that is read without [leniency](Leniency::any_version).
const NEWEST_VERSION: u16 = 81;
/// About what an element of a block takes in a table, besides its bytes.
const ELEMENT_BYTES: usize = 64;
static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

// First bytes of strings in special encodings.
const INT8: u8 = 0xc0;
const INT16: u8 = 0xc1;
const INT32: u8 = 0xc2;
const LZF: u8 = 0xc3;

/// The type numbers of the format.
mod kind {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    pub(crate) const ZSET: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const ZSET_BINARY: u8 = 5;
    /// Values of modules, before and since Redis 4.0 was released.
    pub(crate) const MODULE_EARLY: u8 = 6;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const ZSET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(crate) const HASH_PACK: u8 = 16;
    pub(crate) const ZSET_PACK: u8 = 17;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const LIST_OF_PACKS: u8 = 18;
    pub(crate) const STREAM_2: u8 = 19;
    pub(crate) const SET_PACK: u8 = 20;
    pub(crate) const STREAM_3: u8 = 21;
    /// Valkey's hash with expiring fields. Redis uses the number for an early form of its own.
    pub(crate) const HASH_EXPIRING: u8 = 22;
    /// The early form of [`HASH_EXPIRING_PACK_REDIS`], without the earliest expiry.
    pub(crate) const HASH_EXPIRING_PACK_EARLY: u8 = 23;
    /// Redis's hashes with expiring fields, large and small. Valkey does not have these types.
    pub(crate) const HASH_EXPIRING_REDIS: u8 = 24;
    pub(crate) const HASH_EXPIRING_PACK_REDIS: u8 = 25;
    /// Like [`STREAM_3`], with idempotent producers at the end.
    pub(crate) const STREAM_4: u8 = 26;
    /// Like [`STREAM_4`], with the entries that have no consumer in each group.
    pub(crate) const STREAM_5: u8 = 27;
    /// The arrays of Redis 8.8, which Shoal lacks.
    pub(crate) const ARRAY: u8 = 28;
    /// The template hashes of Redis 8.10, small and large: with their names in a dump, and with a template's id in a file.
    pub(crate) const TEMPLATE_PACK: u8 = 29;
    pub(crate) const TEMPLATE_PACK_BY_ID: u8 = 30;
    pub(crate) const TEMPLATE: u8 = 31;
    pub(crate) const TEMPLATE_BY_ID: u8 = 32;
}

/// Whether this is the dump of a stream.
pub fn is_stream(dump: &[u8]) -> bool {
    matches!(dump, [kind::STREAM | kind::STREAM_2 | kind::STREAM_3 | kind::STREAM_4 | kind::STREAM_5, ..])
}

/// Whether this is the dump of a hash with fields that expire.
pub fn has_expiring_fields(dump: &[u8]) -> bool {
    matches!(dump, [kind::HASH_EXPIRING..=kind::HASH_EXPIRING_PACK_REDIS, ..])
}

/// Whether this is the dump of a hash without fields, as Valkey's COPY makes of one whose fields have all expired.
pub fn is_empty_hash(dump: &[u8]) -> bool {
    matches!(dump, [kind::HASH | kind::HASH_EXPIRING, 0, ..])
}

/// The kinds of nodes of a [`kind::LIST_OF_PACKS`]: a single element, or a listpack.
const NODE_PLAIN: u64 = 1;
const NODE_PACK: u64 = 2;

/// The reason why a serialised value was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreError {
    /// The value is too short, has an unsupported version or a wrong checksum.
    Footer,
    /// The checksum is correct, but the bytes are not a valid value.
    Format,
}

/// A deserialised value.
#[derive(Clone)]
pub enum Value {
    /// A string.
    String(Vec<u8>),
    /// A value of any other type.
    Object(Object),
}

/// Serialises a value for DUMP.
pub fn dump(value: ValueRef<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    Dump::of(value).write(value, usize::MAX, &mut out);
    out
}

/// The checks of the footer to skip.
#[derive(Clone, Copy, Default, Debug)]
pub struct Leniency {
    /// Accepts versions newer than the supported ones.
    pub any_version: bool,
    /// Accepts any checksum.
    pub any_checksum: bool,
}

/// Deserialises a value written by DUMP, of this or another server.
pub fn restore(payload: &[u8], limits: &Limits, leniency: Leniency) -> Result<Value, RestoreError> {
    restore_within(payload, limits, leniency, &Room::unlimited())
}

/// [`restore`], which also fails if the value exceeds `room`.
pub fn restore_within(
    payload: &[u8],
    limits: &Limits,
    leniency: Leniency,
    room: &Room,
) -> Result<Value, RestoreError> {
    let (body, version) = split_footer(payload, leniency).ok_or(RestoreError::Footer)?;
    let mut reader = Reader::within(body, room);
    read_value(&mut reader, version, limits).filter(|_| reader.is_done()).ok_or(RestoreError::Format)
}

/// The bytes before the footer, and the version in it; `None` if the footer is invalid.
fn split_footer(payload: &[u8], leniency: Leniency) -> Option<(&[u8], u16)> {
    let (signed, checksum) = payload.split_last_chunk()?;
    let (body, version) = signed.split_last_chunk()?;
    let version = u16::from_le_bytes(*version);
    let checksum = u64::from_le_bytes(*checksum);
    let has_none = checksum == 0 && (TEMPLATES_VERSION..VALKEY_VERSION).contains(&version);
    let is_intact = leniency.any_checksum || has_none || CRC64.checksum(signed) == checksum;
    let is_known = version > 0 && (version <= NEWEST_VERSION || leniency.any_version);
    (is_intact && is_known).then_some((body, version))
}

/// Serialises the sources of function libraries for FUNCTION DUMP.
pub fn dump_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::new(&mut out, true);
    for source in sources {
        writer.byte(LIBRARY);
        writer.string(source);
    }
    out.extend(VERSION.to_le_bytes());
    out.extend(CRC64.checksum(&out).to_le_bytes());
    out
}

/// Deserialises the result of FUNCTION DUMP, of this or another server. Fails if the sources exceed `room`.
pub fn restore_libraries(payload: &[u8], room: &Room) -> Result<Vec<Vec<u8>>, RestoreError> {
    let (body, _) = split_footer(payload, Leniency::default()).ok_or(RestoreError::Footer)?;
    let mut reader = Reader::within(body, room);
    let mut sources: Vec<Vec<u8>> = Vec::new();
    while !reader.is_done() {
        let source = reader.byte().filter(|&code| code == LIBRARY).and_then(|_| reader.string());
        // The list doubles when it grows.
        reader.afford(0, 2 * size_of_val(&sources[..])).ok_or(RestoreError::Format)?;
        sources.push(source.ok_or(RestoreError::Format)?.into_owned());
    }
    Ok(sources)
}

/// Appends the type of a value and the value: a dump without its footer.
pub fn append_value(value: ValueRef<'_>, compress: bool, out: &mut Vec<u8>) {
    let mut writer = Writer::new(out, compress);
    let writer = &mut writer;
    match value {
        ValueRef::Inline(text) => write_string(text, writer),
        ValueRef::Int(number) => write_string(itoa::Buffer::new().format(number).as_bytes(), writer),
        ValueRef::Shared(text) => write_string(text, writer),
        ValueRef::Compressed(text) => write_string(&text.plain(), writer),
        ValueRef::Object(Object::List(list)) => write_list(list, writer),
        ValueRef::Object(Object::Hash(hash)) => write_hash(hash, writer),
        ValueRef::Object(Object::Set(set)) => write_set(set, writer),
        ValueRef::Object(Object::ZSet(zset)) => write_zset(zset, writer),
        ValueRef::Object(Object::Stream(stream)) => streams::write(stream, writer),
        ValueRef::Object(Object::Json(document)) => {
            modules::write_whole(writer, |progress, writer| progress.write_document(document, writer))
        }
        ValueRef::Object(Object::Bloom(filter)) => {
            modules::write_whole(writer, |progress, writer| progress.write_filter(filter, writer))
        }
    }
}

/// Reads one value written by [`append_value`] and leaves the input after it.
pub fn take_value(reader: &mut Reader<'_>, limits: &Limits) -> Option<Value> {
    read_value(reader, VALKEY_VERSION, limits)
}

fn write_string(text: &[u8], writer: &mut Writer<'_>) {
    writer.byte(kind::STRING);
    writer.string(text);
}

fn write_list(list: &List, writer: &mut Writer<'_>) {
    writer.byte(kind::LIST_OF_PACKS);
    writer.length(list.listpacks().count());
    for listpack in list.listpacks() {
        writer.length(NODE_PACK as usize);
        writer.string(listpack.as_bytes());
    }
}

fn write_set(set: &Set, writer: &mut Writer<'_>) {
    if let Some(ints) = set.as_intset() {
        writer.byte(kind::SET_INTSET);
        writer.string(ints.as_bytes());
    } else if let Some(listpack) = set.as_listpack() {
        writer.byte(kind::SET_PACK);
        writer.string(listpack.as_bytes());
    } else {
        write_members(set, writer);
    }
}

fn write_members(set: &Set, writer: &mut Writer<'_>) {
    writer.byte(kind::SET);
    writer.length(set.len());
    for member in set.iter() {
        write_element(member, writer);
    }
}

fn write_hash(hash: &Hash, writer: &mut Writer<'_>) {
    if let Some(listpack) = hash.as_listpack() {
        writer.byte(kind::HASH_PACK);
        return writer.string(listpack.as_bytes());
    }
    let expiring = hash.next_expiry().is_some();
    writer.byte(if expiring { kind::HASH_EXPIRING } else { kind::HASH });
    writer.length(hash.len());
    let mut name = itoa::Buffer::new();
    for (field, value) in hash.iter() {
        let field = field.as_bytes(&mut name);
        writer.string(field);
        write_element(value, writer);
        if expiring {
            let expiry_ms =
                hash.stored_expiry(field).flatten().and_then(|time_ms| i64::try_from(time_ms).ok());
            writer.time_ms(expiry_ms.unwrap_or(-1));
        }
    }
}

fn write_zset(zset: &ZSet, writer: &mut Writer<'_>) {
    if let Some(listpack) = zset.to_listpack() {
        writer.byte(kind::ZSET_PACK);
        return writer.string(listpack.as_bytes());
    }
    writer.byte(kind::ZSET_BINARY);
    writer.length(zset.len());
    // From last to first, as in Redis, whose skiplist is built fastest by inserting at the front.
    for (member, score) in zset.iter_ranks(0..zset.len(), true) {
        write_element(member, writer);
        writer.double(score);
    }
}

fn write_element(element: Element<'_>, writer: &mut Writer<'_>) {
    writer.string(element.as_bytes(&mut itoa::Buffer::new()));
}

fn read_value(reader: &mut Reader<'_>, version: u16, limits: &Limits) -> Option<Value> {
    read_value_of(reader.byte()?, reader, version, limits)
}

fn read_value_of(kind: u8, reader: &mut Reader<'_>, version: u16, limits: &Limits) -> Option<Value> {
    if kind == kind::STRING {
        return Some(Value::String(reader.string()?.into_owned()));
    }
    let from_valkey = version >= VALKEY_VERSION;
    Some(Value::Object(match kind {
        kind::LIST | kind::LIST_ZIPLIST | kind::LIST_OF_ZIPLISTS | kind::LIST_OF_PACKS => {
            Object::List(read_list(kind, reader, limits)?)
        }
        kind::SET | kind::SET_INTSET | kind::SET_PACK => Object::Set(read_set(kind, reader, limits)?),
        kind::ZSET | kind::ZSET_BINARY | kind::ZSET_ZIPLIST | kind::ZSET_PACK => {
            Object::ZSet(read_zset(kind, reader, limits)?)
        }
        kind::HASH | kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_PACK => {
            Object::Hash(read_hash(kind, reader, limits)?)
        }
        kind::STREAM | kind::STREAM_2 | kind::STREAM_3 | kind::STREAM_4 | kind::STREAM_5 => {
            Object::Stream(Box::new(streams::read(kind, reader)?))
        }
        kind::MODULE => modules::read(reader)?,
        kind::HASH_EXPIRING if from_valkey => Object::Hash(read_expiring_hash(reader, limits)?),
        kind::HASH_EXPIRING => Object::Hash(read_expiring_hash_redis(1, reader, limits)?),
        kind::HASH_EXPIRING_REDIS if !from_valkey => {
            let earliest_ms = u64::try_from(reader.time_ms()?).ok()?;
            Object::Hash(read_expiring_hash_redis(earliest_ms, reader, limits)?)
        }
        kind::HASH_EXPIRING_PACK_EARLY | kind::HASH_EXPIRING_PACK_REDIS if !from_valkey => {
            if kind == kind::HASH_EXPIRING_PACK_REDIS {
                let _earliest_ms = reader.time_ms()?;
            }
            Object::Hash(read_expiring_listpack_redis(reader, limits)?)
        }
        kind::TEMPLATE_PACK | kind::TEMPLATE if !from_valkey => {
            Object::Hash(templates::read(kind, reader, limits)?)
        }
        _ => return None,
    }))
}

fn read_list(kind: u8, reader: &mut Reader<'_>, limits: &Limits) -> Option<List> {
    let mut listpacks = Vec::new();
    match kind {
        kind::LIST => {
            let mut list = List::new();
            for _ in 0..reader.length()? {
                list.push(End::Back, [&*read_packable(reader)?], limits.list);
            }
            return (!list.is_empty()).then_some(list);
        }
        kind::LIST_ZIPLIST => listpacks.push(read_legacy(legacy::ziplist, reader)?),
        kind::LIST_OF_ZIPLISTS => {
            for _ in 0..reader.length()? {
                listpacks.push(read_legacy(legacy::ziplist, reader)?);
            }
        }
        _ => {
            for _ in 0..reader.length()? {
                let node = reader.length()?;
                let bytes = read_packable(reader)?;
                listpacks.push(match node {
                    NODE_PLAIN => Listpack::of([&*bytes]),
                    NODE_PACK => Listpack::from_bytes(&bytes)?,
                    _ => return None,
                });
            }
        }
    }
    List::from_listpacks(listpacks, limits.list)
}

fn read_set(kind: u8, reader: &mut Reader<'_>, limits: &Limits) -> Option<Set> {
    match kind {
        kind::SET_INTSET => {
            let ints = IntSet::from_bytes(&reader.string()?)?;
            reader.afford(0, ints.len() * ELEMENT_BYTES)?;
            Set::from_intset(ints, limits.set)
        }
        kind::SET_PACK => Set::from_listpack(read_listpack(reader)?, limits.set),
        _ => {
            let len = reader.length().filter(|len| *len > 0)?;
            let first = read_packable(reader)?;
            let mut set = Set::for_members(&first, len as usize, limits.set);
            set.add(&*first, limits.set);
            drop(first);
            for _ in 1..len {
                if !set.add(&*read_packable(reader)?, limits.set) {
                    return None;
                }
            }
            Some(set)
        }
    }
}

fn read_zset(kind: u8, reader: &mut Reader<'_>, limits: &Limits) -> Option<ZSet> {
    match kind {
        kind::ZSET_PACK => ZSet::from_listpack(&read_listpack(reader)?, limits.zset),
        kind::ZSET_ZIPLIST => ZSet::from_listpack(&read_legacy(legacy::ziplist, reader)?, limits.zset),
        _ => {
            let mut zset = ZSet::new();
            let len = reader.length()?;
            zset.expect_members(len as usize, 0, limits.zset);
            for _ in 0..len {
                let member = read_packable(reader)?;
                let score = if kind == kind::ZSET { reader.double_text()? } else { reader.double()? };
                match zset.add(&member, score, AddOptions::default(), limits.zset) {
                    Added::New(_) => {}
                    _ => return None,
                }
            }
            (!zset.is_empty()).then_some(zset)
        }
    }
}

fn read_hash(kind: u8, reader: &mut Reader<'_>, limits: &Limits) -> Option<Hash> {
    match kind {
        kind::HASH_PACK => Hash::from_listpack(read_listpack(reader)?, limits.hash),
        kind::HASH_ZIPLIST => Hash::from_listpack(read_legacy(legacy::ziplist, reader)?, limits.hash),
        kind::HASH_ZIPMAP => Hash::from_listpack(read_legacy(legacy::zipmap, reader)?, limits.hash),
        _ => {
            let mut hash = Hash::new();
            let len = reader.length()?;
            hash.expect_fields(len as usize, limits.hash);
            for _ in 0..len {
                let field = read_packable(reader)?;
                add_field(&mut hash, &field, &read_packable(reader)?, None, limits)?;
            }
            (!hash.is_empty()).then_some(hash)
        }
    }
}

/// Reads Valkey's format: the expiry follows the value, -1 for none.
fn read_expiring_hash(reader: &mut Reader<'_>, limits: &Limits) -> Option<Hash> {
    let mut hash = Hash::new();
    for _ in 0..reader.length()? {
        let (field, value) = (read_packable(reader)?, read_packable(reader)?);
        let expiry_ms = match reader.time_ms()? {
            -1 => None,
            time_ms => Some(u64::try_from(time_ms).ok()?),
        };
        add_field(&mut hash, &field, &value, expiry_ms, limits)?;
    }
    (!hash.is_empty()).then_some(hash)
}

/// Reads Redis's format: the expiry comes first, relative to the earliest plus one, 0 for none.
fn read_expiring_hash_redis(earliest_ms: u64, reader: &mut Reader<'_>, limits: &Limits) -> Option<Hash> {
    let mut hash = Hash::new();
    for _ in 0..reader.length()? {
        let expiry_ms = match reader.length()? {
            0 => None,
            later_ms => Some(earliest_ms.checked_add(later_ms - 1)?),
        };
        let (field, value) = (read_packable(reader)?, read_packable(reader)?);
        add_field(&mut hash, &field, &value, expiry_ms, limits)?;
    }
    (!hash.is_empty()).then_some(hash)
}

/// Reads Redis's format for small hashes: a listpack of alternating fields, values and expiries, 0 for none.
fn read_expiring_listpack_redis(reader: &mut Reader<'_>, limits: &Limits) -> Option<Hash> {
    let listpack = read_listpack(reader)?;
    let mut elements = listpack.iter();
    let mut hash = Hash::new();
    while let Some(field) = elements.next() {
        let (value, expiry) = (elements.next()?, elements.next()?);
        let expiry_ms = Some(u64::try_from(expiry.int()?).ok()?).filter(|&time_ms| time_ms != 0);
        add_field(&mut hash, &field.to_vec(), &value.to_vec(), expiry_ms, limits)?;
    }
    (!hash.is_empty()).then_some(hash)
}

/// Adds a field; fails if it already exists, or if its expiry could not be written again.
fn add_field(
    hash: &mut Hash,
    field: &[u8],
    value: &[u8],
    expiry_ms: Option<u64>,
    limits: &Limits,
) -> Option<()> {
    if expiry_ms.is_some_and(|at_ms| at_ms > i64::MAX as u64) || !hash.set(field, value, limits.hash) {
        return None;
    }
    if expiry_ms.is_some() {
        hash.set_expiry(field, expiry_ms);
    }
    Some(())
}

/// Reads a listpack that may become a table.
fn read_listpack(reader: &mut Reader<'_>) -> Option<Listpack> {
    let listpack = Listpack::from_bytes(&reader.string()?)?;
    reader.afford(0, listpack.byte_len() + listpack.len() * ELEMENT_BYTES).map(|()| listpack)
}

/// Reads a block of an older format, which `convert` makes a listpack of.
fn read_legacy(convert: fn(&[u8]) -> Option<Listpack>, reader: &mut Reader<'_>) -> Option<Listpack> {
    let block = read_packable(reader)?;
    reader.afford(0, 3 * block.len())?;
    let listpack = convert(&block)?;
    reader.afford(0, listpack.byte_len() + listpack.len() * ELEMENT_BYTES).map(|()| listpack)
}

/// Reads a string that is certain to fit into a listpack, alone or split into its elements.
fn read_packable<'a>(reader: &mut Reader<'a>) -> Option<Cow<'a, [u8]>> {
    reader.string().filter(|text| text.len() <= Listpack::MAX_BYTES / 2)
}

#[cfg(test)]
mod tests;
