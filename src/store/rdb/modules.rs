//! JSON documents and Bloom filters, in the form in which Redis stores the values of modules.
//!
//! ```text
//! id of the type and its version | fields, each after a code | 0
//! ```
//!
//! A document is one string: text in versions 2 and 3, which Valkey also writes, and CBOR in version 4. A filter is its
//! counts and options, and then the figures and the bits of each link.

pub(super) mod check;

use super::write::LongString;
use super::{Reader, Writer, kind};
use crate::types::bloom::{Bits, Bloom, CHUNK_BYTES, Header, Link, MAX_BYTES, MAX_LINKS, Shape};
use crate::types::json::{Json, JsonError, TextWriter};
use crate::value::{Object, Stored};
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
    pub(crate) const END: u8 = 0;
    pub(crate) const UNSIGNED: u8 = 2;
    pub(crate) const DOUBLE: u8 = 4;
    pub(crate) const STRING: u8 = 5;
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
pub fn is_filter(dump: &[u8]) -> bool {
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
    if version == 3 && reader.is_of_stream() {
        let mut pieces = field(code::STRING, reader)?.pieces()?;
        return Json::parse_pieces(&mut |text| pieces.next().map(|piece| text.extend_from_slice(piece)));
    }
    let encoded = string(reader)?;
    // A short number takes more memory than text.
    reader.afford(0, 3 * encoded.len())?;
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
pub fn flaw_of_document(kind: u8, mut value: Reader<'_>) -> Option<JsonError> {
    let id =
        value.length().filter(|id| kind == kind::MODULE && is_known(*id) && id & !VERSION_MASK == JSON)?;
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
        let pieces = field(code::STRING, reader)?.pieces()?;
        let len = pieces.left;
        // Before the bits are unpacked.
        left = left.checked_sub(len as u64)?;
        reader.afford(0, len)?;
        let mut content = Bits::new(len);
        pieces.for_each(|at, piece| content.write(at, piece))?;
        let (bytes, items) = (len as u64, unsigned(reader)?);
        let shape = Shape { bytes, bits, items, error_rate, bits_per_item, hashes, capacity, power };
        header.links.push(Some(shape).filter(Shape::is_valid)?);
        // Copies for the log and for replicas leave out the zeros of a sparse link.
        reader.afford(if is_sparse(&shape) { content.written_bytes() } else { len }, 0)?;
        contents.push(content);
    }
    let mut contents = contents.into_iter();
    Bloom::assemble(&header, |_, _| contents.next().expect("each link has its bits"))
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
    /// Of a filter: the next link, and how far its bits have been written.
    link: usize,
    bits: LongString,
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
                self.expect(document.text_len(), writer);
                writer.length(document.text_len());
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
        if self.link == 0 && self.bits.is_new() {
            let Header { items, options, expansion, links } = filter.header();
            writer.length((BLOOM | 4) as usize);
            write_unsigned(&[items, links.len() as u64, options.into(), expansion.into()], writer);
        }
        let Some(Link { shape, bits }) = filter.links().get(self.link) else {
            writer.byte(code::END);
            return None;
        };
        // Any writer compresses a sparse link, as it may stand for gigabytes of zeros that take no memory.
        let max_packed = if is_sparse(shape) { bits.len() / 2 } else { 0 };
        if self.bits.is_new() {
            write_shape(shape, writer);
            writer.byte(code::STRING);
            if !is_sparse(shape) {
                self.expect(bits.len(), writer);
            }
        }
        if self.bits.write_pieces(bits.len(), |at| bits.chunk(at / CHUNK_BYTES), max_packed, writer) {
            write_unsigned(&[shape.items], writer);
            self.link += 1;
        }
        Some(())
    }

    /// Prepares for a string of `len` bytes that is written in parts.
    fn expect(&self, len: usize, writer: &mut Writer<'_>) {
        /// Room for its length, the last fields, and the footer of a dump.
        const END_BYTES: usize = 48;
        if self.is_whole {
            writer.reserve(len + END_BYTES);
        }
    }
}

fn is_sparse(shape: &Shape) -> bool {
    shape.items <= shape.capacity / SPARSE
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
