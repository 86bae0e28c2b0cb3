//! Writes the primitives of Redis's serialisation format.

use super::lzf;
use super::{INT8, INT16, INT32, LZF};
use shoal_base::text::number::parse_i64;

/// Maximum length of strings that may be encoded as integers.
const MAX_NUMBER_LEN: usize = 11;
/// Maximum length of strings that are never compressed.
const MAX_UNCOMPRESSED_LEN: usize = 20;
/// A longer string is written in pieces, if its value is written in steps.
const MAX_AT_ONCE_BYTES: usize = 1 << 20;
const PIECE_BYTES: usize = 64 << 10;

/// Writes a serialised value.
pub(crate) struct Writer<'o> {
    out: &'o mut Vec<u8>,
    compress: bool,
    /// The bytes that have been read for compression, which takes time however little it writes.
    scanned: usize,
}

/// How far a string has been written that is too long for one step.
///
/// Its compressed length precedes it. So it is compressed twice, piece by piece: to measure it, and to write it.
#[derive(Default)]
pub(super) struct LongString {
    stage: Stage,
    /// The bytes that this stage has passed.
    at: usize,
    packer: lzf::Packer,
}

#[derive(Clone, Copy, Default)]
enum Stage {
    #[default]
    New,
    /// The compressed length so far.
    Measuring(usize),
    Packing,
    Copying,
}

impl LongString {
    /// Whether nothing of a string has been handled yet.
    pub(super) fn is_new(&self) -> bool {
        matches!(self.stage, Stage::New)
    }

    /// Takes a step with `text`, or writes all of a short one; returns whether it is complete.
    #[inline]
    pub(super) fn write(&mut self, text: &[u8], writer: &mut Writer<'_>) -> bool {
        self.write_parts(text.len(), |at| &text[at..], writer)
    }

    /// [`LongString::write`] for `len` bytes that may not lie together. `part_at` returns those that do, from a position on.
    #[inline]
    pub(super) fn write_parts<'p>(
        &mut self,
        len: usize,
        part_at: impl Fn(usize) -> &'p [u8],
        writer: &mut Writer<'_>,
    ) -> bool {
        if len <= MAX_AT_ONCE_BYTES && part_at(0).len() == len {
            writer.string(part_at(0));
            return true;
        }
        let max_packed = if writer.compress { len / 16 * 15 } else { 0 };
        let piece_at = |at| {
            let part = part_at(at);
            &part[..part.len().min(PIECE_BYTES)]
        };
        self.write_pieces(len, piece_at, max_packed, writer)
    }

    /// Takes a step with a string of `len` bytes, which is compressed if that takes at most `max_packed`. Returns whether
    /// it is complete; the next string may follow then.
    pub(super) fn write_pieces<'p>(
        &mut self,
        len: usize,
        piece_at: impl Fn(usize) -> &'p [u8],
        max_packed: usize,
        writer: &mut Writer<'_>,
    ) -> bool {
        match self.stage {
            Stage::New => self.stage = Stage::Measuring(0),
            Stage::Measuring(packed)
                if packed > max_packed || max_packed == 0 || len <= MAX_UNCOMPRESSED_LEN =>
            {
                writer.length(len);
                self.begin(Stage::Copying);
            }
            Stage::Measuring(packed) if self.at == len => {
                writer.begin_compressed(packed, len);
                self.begin(Stage::Packing);
            }
            Stage::Packing | Stage::Copying if self.at == len => {
                self.begin(Stage::New);
                return true;
            }
            stage => {
                let piece = piece_at(self.at);
                self.at += piece.len();
                writer.scanned += piece.len();
                match stage {
                    Stage::Measuring(packed) => {
                        self.stage = Stage::Measuring(packed + self.packer.pack(piece).len())
                    }
                    Stage::Packing => writer.bytes(self.packer.pack(piece)),
                    _ => writer.bytes(piece),
                }
            }
        }
        false
    }

    fn begin(&mut self, stage: Stage) {
        self.stage = stage;
        self.at = 0;
    }
}

impl<'o> Writer<'o> {
    /// Creates a writer that appends to `out` and optionally compresses long strings.
    pub(crate) fn new(out: &'o mut Vec<u8>, compress: bool) -> Self {
        Self { out, compress, scanned: 0 }
    }

    /// The length of the output, plus the bytes that have been read for compression.
    pub(super) fn effort(&self) -> usize {
        self.out.len() + self.scanned
    }

    /// Writes a byte.
    pub(crate) fn byte(&mut self, byte: u8) {
        self.out.push(byte);
    }

    /// Writes a length or count in one to nine bytes.
    pub(crate) fn length(&mut self, length: usize) {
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
    pub(crate) fn string(&mut self, text: &[u8]) {
        if text.len() <= MAX_NUMBER_LEN
            && let Some(number) = parse_i64(text).and_then(|number| i32::try_from(number).ok())
        {
            return self.small_integer(number);
        }
        if self.compress
            && text.len() > MAX_UNCOMPRESSED_LEN
            && let Some(packed) = lzf::compress(text)
        {
            self.scanned += text.len();
            self.begin_compressed(packed.len(), text.len());
            return self.bytes(&packed);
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

    fn begin_compressed(&mut self, packed_len: usize, len: usize) {
        self.byte(LZF);
        self.length(packed_len);
        self.length(len);
    }

    /// Writes a binary double.
    pub(crate) fn double(&mut self, value: f64) {
        self.out.extend(value.to_le_bytes());
    }

    /// Writes a Unix time in ms.
    pub(crate) fn time_ms(&mut self, time_ms: i64) {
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
