//! One entry of a listpack: an element and its encoding.
//!
//! All knowledge of encoding bytes is in this file; the listpack itself only deals with where entries begin
//! and end. This file knows nothing of listpacks, headers and counts.

use shoal_base::text::number::parse_i64;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

/// One element of a listpack. Equality is by text: `Int(7)` equals `Str(b"7")`.
#[derive(Clone, Copy, Debug)]
pub enum Element<'a> {
    /// A byte string.
    Str(&'a [u8]),
    /// An integer, which represents its decimal text.
    Int(i64),
}

impl<'a> Element<'a> {
    /// The text of the element. An integer is formatted into `buffer`.
    pub fn as_bytes(self, buffer: &'a mut itoa::Buffer) -> &'a [u8] {
        match self {
            Element::Str(text) => text,
            Element::Int(number) => buffer.format(number).as_bytes(),
        }
    }

    /// Appends the text of the element to `out`.
    pub fn append_to(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes(&mut itoa::Buffer::new()));
    }

    /// The text of the element, owned.
    pub fn to_vec(self) -> Vec<u8> {
        self.as_bytes(&mut itoa::Buffer::new()).to_vec()
    }

    /// Length of the text in bytes.
    pub fn text_len(self) -> usize {
        match self {
            Element::Str(text) => text.len(),
            Element::Int(number) => {
                let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1;
                digits + usize::from(number < 0)
            }
        }
    }

    /// The element as an integer, if its text is the canonical form of one.
    #[inline]
    pub fn int(self) -> Option<i64> {
        match self {
            Element::Str(text) => parse_i64(text),
            Element::Int(number) => Some(number),
        }
    }

    /// Whether the text of the element is `text`. To compare many elements with one text, use a [`Needle`].
    pub(crate) fn eq_bytes(self, text: &[u8]) -> bool {
        match self {
            Element::Str(own) => own == text,
            Element::Int(number) => parse_i64(text) == Some(number),
        }
    }

    /// Compares the texts of two elements.
    pub fn cmp_text(self, other: Element<'_>) -> Ordering {
        let (mut ours, mut theirs) = (itoa::Buffer::new(), itoa::Buffer::new());
        self.as_bytes(&mut ours).cmp(other.as_bytes(&mut theirs))
    }

    /// Size of the element in a listpack, in bytes.
    pub(crate) fn packed_len(self) -> usize {
        Encoded::new(self).packed_len()
    }
}

impl PartialEq for Element<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (*self, *other) {
            (Element::Int(a), Element::Int(b)) => a == b,
            (a, Element::Str(text)) | (Element::Str(text), a) => a.eq_bytes(text),
        }
    }
}

impl Eq for Element<'_> {}

impl Hash for Element<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes(&mut itoa::Buffer::new()).hash(state);
    }
}

impl<'a> From<&'a [u8]> for Element<'a> {
    fn from(text: &'a [u8]) -> Self {
        Element::Str(text)
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for Element<'a> {
    fn from(text: &'a [u8; N]) -> Self {
        Element::Str(text)
    }
}

impl<'a> From<&'a Vec<u8>> for Element<'a> {
    fn from(text: &'a Vec<u8>) -> Self {
        Element::Str(text)
    }
}

impl From<i64> for Element<'_> {
    fn from(number: i64) -> Self {
        Element::Int(number)
    }
}

/// A text to search for, prepared for comparison with many elements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needle<'a> {
    text: &'a [u8],
    int: Option<i64>,
    /// The encoded entry of a short text, `spelled_len` bytes long.
    spelled: [u8; SHORT_TEXT + 2],
    spelled_len: usize,
}

/// Maximum text length that is encoded in the first byte of an entry.
const SHORT_TEXT: usize = 0x3F;

impl<'a> Needle<'a> {
    /// Prepares a search for `text`.
    #[inline]
    pub(crate) fn new(text: &'a [u8]) -> Self {
        let mut needle = Needle { text, int: parse_i64(text), spelled: [0; SHORT_TEXT + 2], spelled_len: 0 };
        if needle.int.is_none() && (2..=SHORT_TEXT).contains(&text.len()) {
            needle.spelled_len = text.len() + 2;
            needle.spelled[0] = 0x80 | text.len() as u8;
            needle.spelled[1..=text.len()].copy_from_slice(text);
            needle.spelled[text.len() + 1] = text.len() as u8 + 1;
        }
        needle
    }

    /// The encoded entry of the text, at least four bytes, if the text is short and not an integer.
    #[inline]
    pub(super) fn spelled(&self) -> Option<&[u8]> {
        (self.spelled_len > 0).then(|| &self.spelled[..self.spelled_len])
    }

    /// Whether the entry from `position` to `end` has this text.
    #[inline]
    pub(super) fn is_at(&self, bytes: &[u8], position: usize, end: usize) -> bool {
        match bytes[position] {
            head @ 0x80..=0xBF => {
                let text = &bytes[position + 1..end - 1];
                usize::from(head & 0x3F) == self.text.len() && self.is(text)
            }
            0xE0..=0xF0 => self.matches(decode(bytes, position).0),
            _ => self.int.is_some() && self.matches(decode(bytes, position).0),
        }
    }

    /// Whether `element` has this text.
    #[inline]
    pub(crate) fn matches(&self, element: Element<'_>) -> bool {
        match element {
            Element::Str(text) => text.len() == self.text.len() && self.is(text),
            Element::Int(number) => self.int == Some(number),
        }
    }

    /// Whether a text of the same length is equal.
    #[inline(always)]
    fn is(&self, text: &[u8]) -> bool {
        // Similar names usually differ at the end: comparing the last byte first avoids most calls of memcmp.
        text.last() == self.text.last() && text == self.text
    }
}

/// An encoded element: the head that precedes the text, and the text (empty for an integer).
pub(super) struct Encoded<'a> {
    head: [u8; 9],
    head_len: usize,
    text: &'a [u8],
}

impl<'a> Encoded<'a> {
    #[inline]
    pub(super) fn new(element: Element<'a>) -> Self {
        match element {
            Element::Int(number) => Encoded::int(number),
            Element::Str(text) => match parse_i64(text) {
                Some(number) => Encoded::int(number),
                None => Encoded::text(text),
            },
        }
    }

    fn int(number: i64) -> Self {
        let raw = number.to_le_bytes();
        match number {
            0..=0x7F => Encoded::with_head(&[number as u8], b""),
            -0x1000..=0xFFF => Encoded::with_head(&[0xC0 | (raw[1] & 0x1F), raw[0]], b""),
            -0x8000..=0x7FFF => Encoded::with_head(&[0xF1, raw[0], raw[1]], b""),
            -0x80_0000..=0x7F_FFFF => Encoded::with_head(&[0xF2, raw[0], raw[1], raw[2]], b""),
            -0x8000_0000..=0x7FFF_FFFF => Encoded::with_head(&[0xF3, raw[0], raw[1], raw[2], raw[3]], b""),
            _ => {
                let mut head = [0xF4; 9];
                head[1..].copy_from_slice(&raw);
                Encoded { head, head_len: 9, text: b"" }
            }
        }
    }

    fn text(text: &'a [u8]) -> Self {
        let len = (text.len() as u32).to_le_bytes();
        match text.len() {
            0..=0x3F => Encoded::with_head(&[0x80 | len[0]], text),
            0x40..=0xFFF => Encoded::with_head(&[0xE0 | len[1], len[0]], text),
            _ => Encoded::with_head(&[0xF0, len[0], len[1], len[2], len[3]], text),
        }
    }

    fn with_head(start: &[u8], text: &'a [u8]) -> Self {
        let mut head = [0; 9];
        head[..start.len()].copy_from_slice(start);
        Encoded { head, head_len: start.len(), text }
    }

    /// Size of the entry in bytes, including the back length.
    pub(super) fn packed_len(&self) -> usize {
        self.len() + backlen_size(self.len())
    }

    /// Size of the entry in bytes, without the back length.
    fn len(&self) -> usize {
        self.head_len + self.text.len()
    }

    /// Writes the entry and its back length, which fill `out`.
    pub(super) fn write(&self, out: &mut [u8]) {
        let len = self.len();
        // Most heads are one byte long, and a call to copy it would cost more than everything else here.
        match self.head_len {
            1 => out[0] = self.head[0],
            head_len => out[..head_len].copy_from_slice(&self.head[..head_len]),
        }
        out[self.head_len..len].copy_from_slice(self.text);
        match &mut out[len..] {
            [only] => *only = len as u8,
            back => write_backlen(back, len),
        }
    }

    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + self.packed_len(), 0);
        self.write(&mut out[start..]);
    }
}

/// Size in bytes of the back length of an entry of `len` bytes. The limits are one less than the encoding
/// allows; the format requires this, and readers compute the size in the same way.
#[inline]
pub(super) fn backlen_size(len: usize) -> usize {
    match len {
        0..=127 => 1,
        128..16_383 => 2,
        16_383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    }
}

/// Writes `len` so that it fills `out`: seven bits per byte, the lowest last. All bytes but the first have
/// the top bit set, so that a backward reader knows where to stop.
fn write_backlen(out: &mut [u8], len: usize) {
    let mut rest = len;
    for byte in out.iter_mut().rev() {
        *byte = (rest & 0x7F) as u8 | 0x80;
        rest >>= 7;
    }
    out[0] &= 0x7F;
}

/// Reads the back length that ends at `end`; `None` if it is longer than five bytes.
#[inline]
pub(super) fn read_backlen(bytes: &[u8], end: usize) -> Option<usize> {
    let mut len = 0usize;
    for (nth, &byte) in bytes[..end].iter().rev().take(5).enumerate() {
        len |= usize::from(byte & 0x7F) << (7 * nth);
        if byte & 0x80 == 0 {
            return Some(len);
        }
    }
    None
}

/// Size in bytes of the entry at the start of `entry`, without its back length.
fn entry_len(entry: &[u8]) -> usize {
    match entry[0] {
        0..=0x7F => 1,
        head @ 0x80..=0xBF => 1 + usize::from(head & 0x3F),
        0xC0..=0xDF => 2,
        head @ 0xE0..=0xEF => 2 + text_len_12(head, entry[1]),
        0xF0 => 5 + u32::from_le_bytes([entry[1], entry[2], entry[3], entry[4]]) as usize,
        0xF1 => 3,
        0xF2 => 4,
        0xF3 => 5,
        0xF4 => 9,
        other => unreachable!("no entry of a valid listpack begins with {other:#x}"),
    }
}

/// The 12-bit text length that consists of the low bits of `head` and of `low`.
#[inline]
fn text_len_12(head: u8, low: u8) -> usize {
    usize::from(head & 0x0F) << 8 | usize::from(low)
}

/// [`entry_len`] for untrusted bytes; `None` if the encoding is unknown or the entry extends past the end of
/// `entry`.
fn checked_entry_len(entry: &[u8]) -> Option<usize> {
    let head_len = match entry.first()? {
        0xE0..=0xEF => 2,
        0xF0 => 5,
        0xF5..=0xFF => return None,
        _ => 1,
    };
    if entry.len() < head_len {
        return None;
    }
    let len = entry_len(entry);
    (len <= entry.len()).then_some(len)
}

/// [`entry_end`] for untrusted bytes; `None` unless the entry and its back length are complete and agree.
#[inline]
pub(super) fn checked_entry_end(bytes: &[u8], position: usize) -> Option<usize> {
    match short_len(bytes[position]) {
        0 => {
            let len = checked_entry_len(&bytes[position..])?;
            let end = position + len + backlen_size(len);
            (end <= bytes.len() && read_backlen(bytes, end) == Some(len)).then_some(end)
        }
        len => (bytes.get(position + len - 1) == Some(&(len as u8 - 1))).then_some(position + len),
    }
}

/// Size in bytes of an entry, including its back length, by its first byte; 0 if the first byte does not
/// determine it.
///
/// A walk meets different kinds of entries in turn, so a table lookup avoids mispredicted branches.
const LENS: [u8; 256] = {
    let mut lens = [0; 256];
    let mut head = 0;
    while head < 256 {
        lens[head] = match head {
            0..=0x7F => 2,
            0x80..=0xBF => 2 + (head - 0x80) as u8,
            0xC0..=0xDF => 3,
            0xF1..=0xF3 => 4 + (head - 0xF1) as u8,
            0xF4 => 10,
            _ => 0,
        };
        head += 1;
    }
    lens
};

/// Size in bytes of the entry that begins with `head`, including its back length; 0 if `head` does not
/// determine it.
#[inline]
pub(super) fn short_len(head: u8) -> usize {
    usize::from(LENS[usize::from(head)])
}

/// The end of the entry at `position`, including its back length.
#[inline]
pub(super) fn entry_end(bytes: &[u8], position: usize) -> usize {
    match short_len(bytes[position]) {
        0 => long_entry_end(bytes, position),
        len => position + len,
    }
}

fn long_entry_end(bytes: &[u8], position: usize) -> usize {
    let len = entry_len(&bytes[position..]);
    position + len + backlen_size(len)
}

/// The element at `position` and the end of its entry, which is the position of the next one.
#[inline(always)]
pub(super) fn decode(bytes: &[u8], position: usize) -> (Element<'_>, usize) {
    match bytes[position] {
        head @ 0..=0x7F => (Element::Int(i64::from(head)), position + 2),
        head @ 0x80..=0xBF => {
            let stop = position + 1 + usize::from(head & 0x3F);
            (Element::Str(&bytes[position + 1..stop]), stop + 1)
        }
        head @ 0xE0..=0xEF => {
            let len = 2 + text_len_12(head, bytes[position + 1]);
            (Element::Str(&bytes[position + 2..position + len]), position + len + backlen_size(len))
        }
        _ => decode_other(bytes, position),
    }
}

/// [`decode`] for long texts and integers of several bytes.
fn decode_other(bytes: &[u8], position: usize) -> (Element<'_>, usize) {
    let entry = &bytes[position..];
    let number = match *entry {
        // Thirteen bits, shifted to the top and back down to extend the sign; likewise for 24 bits below.
        [head @ 0xC0..=0xDF, low, ..] => i64::from(((u16::from_be_bytes([head, low]) << 3) as i16) >> 3),
        [0xF1, a, b, ..] => i64::from(i16::from_le_bytes([a, b])),
        [0xF2, a, b, c, ..] => i64::from(i32::from_le_bytes([0, a, b, c]) >> 8),
        [0xF3, a, b, c, d, ..] => i64::from(i32::from_le_bytes([a, b, c, d])),
        [0xF4, a, b, c, d, e, f, g, h, ..] => i64::from_le_bytes([a, b, c, d, e, f, g, h]),
        _ => {
            let len = entry_len(entry);
            return (Element::Str(&entry[5..len]), position + len + backlen_size(len));
        }
    };
    (Element::Int(number), position + short_len(entry[0]))
}
