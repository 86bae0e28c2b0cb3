//! Reads the primitives of Redis's serialisation format.
//!
//! Invariant: the input is untrusted. A count only limits a loop, each iteration of which consumes input; it
//! never determines the size of an allocation. The length of a string in a stream does, but that allocation may fail, and is
//! touched only as the bytes arrive.

use std::borrow::Cow;

use super::lzf;
use super::{INT8, INT16, INT32, LZF, Room};
use shoal_base::text::number::parse_f64;

/// The size of the pieces of a long string.
const PIECE_BYTES: usize = 256 << 10;

/// Fills a buffer with the next bytes of a stream; false if it cannot.
pub(super) type Stream<'a> = &'a dyn Fn(&mut [u8]) -> bool;

/// Reads a serialised value from front to back. Every method returns `None` if the input ends or is invalid.
#[derive(Clone)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The input, if it is not in memory. Clones of the reader share their position then.
    stream: Option<Stream<'a>>,
    room: Option<&'a Room>,
}

/// How a string is stored.
#[derive(Clone, Copy)]
enum Encoding {
    Plain { len: usize },
    Packed { stored: usize, len: usize },
    Number(i64),
}

/// A string that is read piece by piece. Its reader may go on only after the last.
pub(super) struct Pieces<'a> {
    source: Reader<'a>,
    is_packed: bool,
    /// The stored bytes that have not been read, and the bytes of the string that have not been returned.
    unread: usize,
    pub(super) left: usize,
    input: Vec<u8>,
    /// The last piece, after as much of the earlier ones as compression may refer to.
    output: Vec<u8>,
}

impl Pieces<'_> {
    /// The next piece, which is empty at the end; `None` if the input is invalid.
    pub(super) fn next(&mut self) -> Option<&[u8]> {
        let held = self.input.len();
        let more = self.unread.min(PIECE_BYTES - held);
        self.input.resize(held + more, 0);
        self.unread -= more;
        self.source.fill(&mut self.input[held..])?;
        if !self.is_packed {
            std::mem::swap(&mut self.input, &mut self.output);
            self.input.clear();
            self.left -= self.output.len();
            return Some(&self.output);
        }
        self.output.drain(..self.output.len().saturating_sub(lzf::MAX_DISTANCE));
        let start = self.output.len();
        self.output.resize(start + self.left.min(PIECE_BYTES), 0);
        let (used, end) = lzf::expand(&self.input, &mut self.output, start)?;
        self.input.drain(..used);
        self.output.truncate(end);
        self.left -= end - start;
        let is_complete = self.left == 0 && self.input.is_empty();
        (end > start || is_complete).then(|| &self.output[start..])
    }

    /// Calls `take` with each piece and its offset.
    pub(super) fn for_each(mut self, mut take: impl FnMut(usize, &[u8])) -> Option<()> {
        let mut at = 0;
        while let piece @ [_, ..] = self.next()? {
            take(at, piece);
            at += piece.len();
        }
        Some(())
    }
}

/// A decoded length field: its first two bits may indicate a string in a special encoding instead.
enum Length {
    Plain(u64),
    Special(u8),
}

impl<'a> Reader<'a> {
    /// Creates a reader of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, stream: None, room: None }
    }

    /// Creates a reader of a value that is too large to be in memory twice.
    pub(super) fn of_stream(stream: Stream<'a>) -> Self {
        Self { stream: Some(stream), ..Self::new(&[]) }
    }

    /// Creates a reader of `bytes` that fails before the value exceeds `room`.
    pub(super) fn within(bytes: &'a [u8], room: &'a Room) -> Self {
        Self { room: Some(room), ..Self::new(bytes) }
    }

    /// A reader of other `bytes` of the same value.
    pub(super) fn nested<'b>(&self, bytes: &'b [u8]) -> Reader<'b>
    where
        'a: 'b,
    {
        Reader { room: self.room, ..Reader::new(bytes) }
    }

    pub(super) fn is_of_stream(&self) -> bool {
        self.stream.is_some()
    }

    /// Counts `text_bytes` of strings; `None` if there is no room for them, or to allocate `more` bytes.
    pub(super) fn afford(&self, text_bytes: usize, more: usize) -> Option<()> {
        self.room.is_none_or(|room| room.allows(text_bytes, more)).then_some(())
    }

    /// Whether all input has been read.
    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// The unread part of input that is in memory.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads a byte.
    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads `count` bytes of input that is in memory.
    pub(crate) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(count)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads an array of `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut array = [0; N];
        self.fill(&mut array).map(|()| array)
    }

    #[inline]
    fn fill(&mut self, buffer: &mut [u8]) -> Option<()> {
        match self.stream {
            Some(stream) => stream(buffer).then_some(()),
            None => self.bytes(buffer.len()).map(|bytes| buffer.copy_from_slice(bytes)),
        }
    }

    /// Reads `count` bytes, which must be few if they come from a stream.
    fn take(&mut self, count: usize) -> Option<Cow<'a, [u8]>> {
        if !self.is_of_stream() {
            return self.bytes(count).map(Cow::Borrowed);
        }
        let mut bytes = vec![0; count];
        self.fill(&mut bytes).map(|()| Cow::Owned(bytes))
    }

    /// Reads a length or count.
    pub(crate) fn length(&mut self) -> Option<u64> {
        match self.any_length()? {
            Length::Plain(length) => Some(length),
            Length::Special(_) => None,
        }
    }

    /// Reads a string.
    pub(crate) fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        match self.encoding()? {
            long @ (Encoding::Plain { len: stored @ len } | Encoding::Packed { stored, len })
                if self.is_of_stream() && stored.max(len) > PIECE_BYTES =>
            {
                let mut text = Vec::new();
                text.try_reserve_exact(len).ok()?;
                self.pieces_of(long)?.for_each(|_, piece| text.extend_from_slice(piece))?;
                Some(Cow::Owned(text))
            }
            Encoding::Plain { len } => {
                let text = self.take(len)?;
                self.afford(len, len).map(|()| text)
            }
            Encoding::Packed { stored, len } => {
                let packed = self.take(stored)?;
                // A collection copies the result.
                self.afford(len, 2 * len)?;
                lzf::decompress(&packed, len).map(Cow::Owned)
            }
            Encoding::Number(number) => {
                self.afford(size_of::<i32>(), 0).map(|()| Cow::Owned(number.to_string().into_bytes()))
            }
        }
    }

    /// Begins to read a string that need not be in memory as a whole.
    pub(super) fn pieces(&mut self) -> Option<Pieces<'a>> {
        let encoding = self.encoding()?;
        self.pieces_of(encoding)
    }

    fn pieces_of(&mut self, encoding: Encoding) -> Option<Pieces<'a>> {
        let mut input = Vec::new();
        let (unread, left) = match encoding {
            Encoding::Plain { len } => (len, len),
            Encoding::Packed { stored, len } => (stored, len),
            Encoding::Number(number) => {
                input = number.to_string().into_bytes();
                (0, input.len())
            }
        };
        let source = if self.is_of_stream() { self.clone() } else { Reader::new(self.bytes(unread)?) };
        let is_packed = matches!(encoding, Encoding::Packed { .. });
        Some(Pieces { source, is_packed, unread, left, input, output: Vec::new() })
    }

    /// Reads what precedes the bytes of a string.
    #[inline]
    fn encoding(&mut self) -> Option<Encoding> {
        Some(match self.any_length()? {
            Length::Plain(len) => Encoding::Plain { len: usize::try_from(len).ok()? },
            Length::Special(INT8) => Encoding::Number(i8::from_le_bytes(self.array()?).into()),
            Length::Special(INT16) => Encoding::Number(i16::from_le_bytes(self.array()?).into()),
            Length::Special(INT32) => Encoding::Number(i32::from_le_bytes(self.array()?).into()),
            Length::Special(LZF) => {
                let stored = usize::try_from(self.length()?).ok()?;
                let len = usize::try_from(self.length()?).ok()?;
                (len <= stored.saturating_mul(lzf::MAX_GROWTH)).then_some(Encoding::Packed { stored, len })?
            }
            Length::Special(_) => return None,
        })
    }

    /// Reads a binary double, which must not be NaN.
    pub(crate) fn double(&mut self) -> Option<f64> {
        self.array().map(f64::from_le_bytes).filter(|value| !value.is_nan())
    }

    /// Reads a double stored as text, the format before Redis 4. It must not be NaN.
    pub(crate) fn double_text(&mut self) -> Option<f64> {
        match self.byte()? {
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            length => parse_f64(&self.take(length.into())?),
        }
    }

    /// Reads a Unix time in ms.
    pub(crate) fn time_ms(&mut self) -> Option<i64> {
        self.array().map(i64::from_le_bytes)
    }

    fn any_length(&mut self) -> Option<Length> {
        let first = self.byte()?;
        let low_bits = u64::from(first & 0x3f);
        Some(match (first >> 6, first) {
            (0, _) => Length::Plain(low_bits),
            (1, _) => Length::Plain(low_bits << 8 | u64::from(self.byte()?)),
            (2, 0x80) => Length::Plain(u32::from_be_bytes(self.array()?).into()),
            (2, 0x81) => Length::Plain(u64::from_be_bytes(self.array()?)),
            (3, _) => Length::Special(first),
            _ => return None,
        })
    }
}
