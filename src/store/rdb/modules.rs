//! JSON documents and Bloom filters, in the form in which Redis stores the values of modules.
//!
//! ```text
//! id of the type and its version | fields, each after a code | 0
//! ```
//!
//! A document is one string: text in versions 2 and 3, which Valkey also writes, and CBOR in version 4. A filter is its
//! counts and options, and then the figures and the bits of each link.

pub(super) mod check;

use super::{Reader, Writer, kind};
use crate::store::types::bloom::{Bloom, Header, Link, MAX_BYTES, MAX_LINKS, Shape};
use crate::store::types::json::{Json, JsonError, TextWriter};
use crate::store::value::{Object, Stored};
use std::borrow::Cow;

/// The ids of the types, without a version.
const JSON: u64 = 0x45e2_5238_df91_2c00;
const BLOOM: u64 = 0x3016_e5a2_89be_f800;
const VERSION_MASK: u64 = 0x3ff;

/// A link is compressed while it has at most one in so many of its items. Later its bits look random.
const SPARSE: u64 = 32;
/// A longer text is written in parts of this size, and is not compressed.
const TEXT_BYTES: usize = 256 << 10;

/// The codes of fields.
mod code {
    pub const END: u8 = 0;
    pub const UNSIGNED: u8 = 2;
    pub const DOUBLE: u8 = 4;
    pub const STRING: u8 = 5;
}

/// Whether [`read`] knows the type and the version in this `id`.
pub(super) fn is_known(id: u64) -> bool {
    matches!((id & !VERSION_MASK, id & VERSION_MASK), (JSON, 2..=4) | (BLOOM, 1..=4))
}

/// Whether this is the dump of a document or a filter.
pub(crate) fn is_of_module(dump: &[u8]) -> bool {
    id_in(dump).is_some_and(is_known)
}

/// Whether this is the dump of a filter.
pub(crate) fn is_filter(dump: &[u8]) -> bool {
    id_in(dump).is_some_and(|id| id & !VERSION_MASK == BLOOM)
}

fn id_in(dump: &[u8]) -> Option<u64> {
    Reader::new(dump.strip_prefix(&[kind::MODULE])?).length()
}

pub(super) fn read(reader: &mut Reader<'_>) -> Option<Object> {
    let id = reader.length().filter(|id| is_known(*id))?;
    let object = match id & !VERSION_MASK {
        JSON => read_document(id & VERSION_MASK, reader)?.into_object(),
        _ => read_filter(id & VERSION_MASK, reader)?.into_object(),
    };
    field(code::END, reader).map(|_| object)
}

fn read_document(version: u64, reader: &mut Reader<'_>) -> Option<Json> {
    let encoded = string(reader)?;
    // Version 2 may have two more strings, which are no part of the document.
    if version == 2 && unsigned::<u64>(reader)? != 0 {
        string(reader).and_then(|_| string(reader))?;
    }
    decode_document(version, &encoded).ok()
}

fn decode_document(version: u64, encoded: &[u8]) -> Result<Json, JsonError> {
    if version == 4 { Json::from_cbor(encoded) } else { Json::parse(encoded) }
}

/// Why a `value` of this `kind` is refused, if it is a document. Valkey stores some that are not valid JSON.
pub(crate) fn flaw_of_document(kind: u8, mut value: Reader<'_>) -> Option<JsonError> {
    let id = value.length().filter(|id| kind == kind::MODULE && id & !VERSION_MASK == JSON)?;
    decode_document(id & VERSION_MASK, &string(&mut value)?).err()
}

fn read_filter(version: u64, reader: &mut Reader<'_>) -> Option<Bloom> {
    let (items, count) = (unsigned(reader)?, unsigned(reader).filter(|count| *count <= MAX_LINKS)?);
    let options = if version >= 2 { unsigned(reader)? } else { 0 };
    let expansion = if version >= 4 { unsigned(reader)? } else { 2 };
    let (mut header, mut contents) = (Header { items, options, expansion, links: Vec::new() }, Vec::new());
    let mut left = MAX_BYTES;
    for _ in 0..count {
        let (capacity, error_rate, hashes) = (unsigned(reader)?, double(reader)?, unsigned(reader)?);
        let (bits_per_item, bits, power) = (double(reader)?, unsigned::<u64>(reader)?, unsigned(reader)?);
        // Before the bits are unpacked.
        left = left.checked_sub(bits / 8)?;
        let content = string(reader)?;
        let (bytes, items) = (content.len() as u64, unsigned(reader)?);
        let shape = Shape { bytes, bits, items, error_rate, bits_per_item, hashes, capacity, power };
        header.links.push(Some(shape).filter(Shape::is_valid)?);
        contents.push(content);
    }
    let (mut filter, mut offset) = (Bloom::new(&header)?, 0);
    for content in contents {
        filter.write(offset, &content).ok()?;
        offset += content.len() as u64;
    }
    Some(filter)
}

/// Passes the code of a field, if it is this one.
fn field<'r, 'a>(code: u8, reader: &'r mut Reader<'a>) -> Option<&'r mut Reader<'a>> {
    (reader.length()? == u64::from(code)).then_some(reader)
}

pub(super) fn unsigned<T: TryFrom<u64>>(reader: &mut Reader<'_>) -> Option<T> {
    field(code::UNSIGNED, reader)?.length()?.try_into().ok()
}

pub(super) fn double(reader: &mut Reader<'_>) -> Option<f64> {
    field(code::DOUBLE, reader)?.double()
}

pub(super) fn string<'a>(reader: &mut Reader<'a>) -> Option<Cow<'a, [u8]>> {
    field(code::STRING, reader)?.string()
}

/// How far a value has been written.
#[derive(Default)]
pub(super) struct Progress {
    /// Of a filter: the next link, and its next chunk.
    link: usize,
    chunk: usize,
    /// Whether all parts go into one buffer, which would be copied again and again as it grows.
    is_whole: bool,
    /// Of a document: the rest of its text.
    text: Option<TextWriter>,
}

impl Progress {
    /// Writes the next part of `document`; `None` if that was the last.
    pub(super) fn write_document(&mut self, document: &Json, writer: &mut Writer<'_>) -> Option<()> {
        let is_first = self.text.is_none();
        let (text, mut part) = (
            self.text.get_or_insert_with(|| TextWriter::new(document.clone())),
            Vec::with_capacity(document.text_len().min(TEXT_BYTES)),
        );
        let is_last = text.write(&mut part, TEXT_BYTES);
        if is_first {
            // The version that all releases of Redis 8, and Valkey, can read.
            writer.length((JSON | 3) as usize);
            writer.byte(code::STRING);
        }
        match (is_first, is_last) {
            (true, true) => writer.string(&part),
            (true, false) => {
                self.begin_string(document.text_len(), writer);
                writer.bytes(&part);
            }
            (false, _) => writer.bytes(&part),
        }
        if is_last {
            writer.byte(code::END);
        }
        (!is_last).then_some(())
    }

    /// Writes the next part of `filter`; `None` if that was the last.
    pub(super) fn write_filter(&mut self, filter: &Bloom, writer: &mut Writer<'_>) -> Option<()> {
        if (self.link, self.chunk) == (0, 0) {
            let Header { items, options, expansion, links } = filter.header();
            writer.length((BLOOM | 4) as usize);
            write_unsigned(&[items, links.len() as u64, options.into(), expansion.into()], writer);
        }
        let Some(Link { shape, bits }) = filter.links().get(self.link) else {
            writer.byte(code::END);
            return None;
        };
        let mut is_packed = false;
        if self.chunk == 0 {
            write_shape(shape, writer);
            writer.byte(code::STRING);
            is_packed = shape.items <= shape.capacity / SPARSE && writer.packed(bits.chunks(), bits.len());
            if !is_packed {
                self.begin_string(bits.len(), writer);
            }
        }
        if !is_packed {
            writer.bytes(bits.chunk(self.chunk));
            self.chunk += 1;
        }
        if is_packed || self.chunk == bits.chunk_count() {
            write_unsigned(&[shape.items], writer);
            (self.link, self.chunk) = (self.link + 1, 0);
        }
        Some(())
    }

    /// Begins a string of `len` bytes that is written in parts.
    fn begin_string(&self, len: usize, writer: &mut Writer<'_>) {
        /// Room for the last fields, and the footer of a dump.
        const END_BYTES: usize = 32;
        writer.length(len);
        if self.is_whole {
            writer.reserve(len + END_BYTES);
        }
    }
}

/// Writes the type of a value, and all the parts that `write` gives.
pub(super) fn write_whole(
    writer: &mut Writer<'_>,
    write: impl Fn(&mut Progress, &mut Writer<'_>) -> Option<()>,
) {
    let mut progress = Progress { is_whole: true, ..Progress::default() };
    writer.byte(kind::MODULE);
    while write(&mut progress, writer).is_some() {}
}

fn write_shape(shape: &Shape, writer: &mut Writer<'_>) {
    for (count, rate) in [(shape.capacity, shape.error_rate), (shape.hashes.into(), shape.bits_per_item)] {
        write_unsigned(&[count], writer);
        writer.byte(code::DOUBLE);
        writer.double(rate);
    }
    write_unsigned(&[shape.bits, shape.power.into()], writer);
}

fn write_unsigned(numbers: &[u64], writer: &mut Writer<'_>) {
    for number in numbers {
        writer.byte(code::UNSIGNED);
        writer.length(*number as usize);
    }
}
