//! Writes the primitives of Redis's serialisation format.

use super::lzf;
use super::{INT8, INT16, INT32, LZF};
use crate::text::number::parse_i64;

/// Maximum length of strings that may be encoded as integers.
const MAX_NUMBER_LEN: usize = 11;
/// Maximum length of strings that are never compressed.
const MAX_UNCOMPRESSED_LEN: usize = 20;

/// Writes a serialised value.
pub struct Writer<'o> {
    out: &'o mut Vec<u8>,
    compress: bool,
}

impl<'o> Writer<'o> {
    /// Creates a writer that appends to `out` and optionally compresses long strings.
    pub fn new(out: &'o mut Vec<u8>, compress: bool) -> Self {
        Self { out, compress }
    }

    /// Writes a byte.
    pub fn byte(&mut self, byte: u8) {
        self.out.push(byte);
    }

    /// Writes a length or count in one to nine bytes.
    pub fn length(&mut self, length: usize) {
        match length {
            0..=0x3f => self.out.push(length as u8),
            0x40..=0x3fff => self.out.extend([0x40 | (length >> 8) as u8, length as u8]),
            _ => match u32::try_from(length) {
                Ok(length) => {
                    self.out.push(0x80);
                    self.out.extend(length.to_be_bytes());
                }
                Err(_) => {
                    self.out.push(0x81);
                    self.out.extend((length as u64).to_be_bytes());
                }
            },
        }
    }

    /// Writes a string: as an integer if it is a small one, compressed if it is long and compression saves
    /// space.
    pub fn string(&mut self, text: &[u8]) {
        if text.len() <= MAX_NUMBER_LEN
            && let Some(number) = parse_i64(text).and_then(|number| i32::try_from(number).ok())
        {
            return self.small_integer(number);
        }
        if self.compress
            && text.len() > MAX_UNCOMPRESSED_LEN
            && let Some(packed) = lzf::compress(text)
        {
            return self.compressed(&packed, text.len());
        }
        self.length(text.len());
        self.out.extend_from_slice(text);
    }

    pub(super) fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    /// Writes a part of a string whose length has been written.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Writes a string of `len` bytes that lies in `pieces`, if compression halves it; returns whether it has. This holds
    /// for any writer, as the pieces may stand for gigabytes of zeros that take no memory.
    pub(super) fn packed<'p>(&mut self, pieces: impl Iterator<Item = &'p [u8]>, len: usize) -> bool {
        let packed = (len > MAX_UNCOMPRESSED_LEN).then(|| lzf::compress_pieces(pieces, len / 2)).flatten();
        packed.map(|packed| self.compressed(&packed, len)).is_some()
    }

    fn compressed(&mut self, packed: &[u8], len: usize) {
        self.byte(LZF);
        self.length(packed.len());
        self.length(len);
        self.bytes(packed);
    }

    /// Writes a binary double.
    pub fn double(&mut self, value: f64) {
        self.out.extend(value.to_le_bytes());
    }

    /// Writes a Unix time in ms.
    pub fn time_ms(&mut self, time_ms: i64) {
        self.out.extend(time_ms.to_le_bytes());
    }

    fn small_integer(&mut self, number: i32) {
        if let Ok(number) = i8::try_from(number) {
            self.byte(INT8);
            self.out.extend(number.to_le_bytes());
        } else if let Ok(number) = i16::try_from(number) {
            self.byte(INT16);
            self.out.extend(number.to_le_bytes());
        } else {
            self.byte(INT32);
            self.out.extend(number.to_le_bytes());
        }
    }
}
