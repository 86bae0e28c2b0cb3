//! The bytes of a small value. They exist only in memory, so the layout may change.
//!
//! A value is a tag and a body. Numbers are little-endian, and lengths have 16 bits.
//!
//! | tag | body |
//! |---|---|
//! | null, false, true | nothing |
//! | a type of number | the number |
//! | `SHORT` plus a length | a string that needs no escapes |
//! | `PLAIN`, `ESCAPED` | the length of the rest, the string |
//! | `ARRAY`, `OBJECT` | the length of the rest, the number of items, the length of the text, values or names and values |
//! | `UNIFORM` plus a type of number | as an array, but the elements have no tags |

use super::{Kind, Number};

pub(super) const NULL: u8 = 0;
pub(super) const FALSE: u8 = 1;
pub(super) const TRUE: u8 = 2;
const I8: u8 = 3;
const U8: u8 = 4;
const I16: u8 = 5;
const U16: u8 = 6;
const I32: u8 = 7;
const U32: u8 = 8;
const I64: u8 = 9;
const U64: u8 = 10;
const F32: u8 = 11;
const F64: u8 = 12;
const PLAIN: u8 = 13;
pub(super) const ESCAPED: u8 = 14;
const OBJECT: u8 = 15;
const ARRAY: u8 = 16;
const UNIFORM: u8 = ARRAY;
pub(super) const SHORT: u8 = 32;

/// The sizes of the bodies up to `F64`.
const WIDTHS: [u8; 13] = [0, 0, 0, 1, 1, 2, 2, 4, 4, 8, 8, 4, 8];

/// The bytes of an array or object before its items.
pub(super) const HEADER: usize = 7;
/// The maximum size of a block. Its text is less than seven times as long, so that length has 16 bits too.
pub(super) const MAX_BYTES: usize = 8192;
/// The maximum length of a string in a block.
pub(super) const MAX_STRING: usize = MAX_BYTES - 3;

/// A value within a block.
#[derive(Clone, Copy)]
pub(super) struct Packed<'a> {
    pub(crate) tag: u8,
    pub(crate) body: &'a [u8],
}

impl<'a> Packed<'a> {
    /// The value that fills `block`.
    #[inline]
    pub(crate) fn of(block: &'a [u8]) -> Packed<'a> {
        Packed { tag: block[0], body: &block[1..] }
    }

    #[inline]
    pub(crate) fn kind(self) -> Kind {
        match self.tag {
            NULL => Kind::Null,
            FALSE | TRUE => Kind::Boolean,
            I8..=U64 => Kind::Integer,
            F32 | F64 => Kind::Float,
            PLAIN | ESCAPED | SHORT.. => Kind::String,
            OBJECT => Kind::Object,
            ARRAY..SHORT => Kind::Array,
        }
    }

    #[inline(always)]
    pub(crate) fn number(self) -> Option<Number> {
        Some(match self.tag {
            I8 => Number::Int(i8::from_le_bytes(self.fixed()).into()),
            U8 => Number::Int(self.body[0].into()),
            I16 => Number::Int(i16::from_le_bytes(self.fixed()).into()),
            U16 => Number::Int(u16::from_le_bytes(self.fixed()).into()),
            I32 => Number::Int(i32::from_le_bytes(self.fixed()).into()),
            U32 => Number::Int(u32::from_le_bytes(self.fixed()).into()),
            I64 => Number::Int(i64::from_le_bytes(self.fixed())),
            U64 => Number::Big(u64::from_le_bytes(self.fixed())),
            F32 => Number::Float(f32::from_le_bytes(self.fixed()).into()),
            F64 => Number::Float(f64::from_le_bytes(self.fixed())),
            _ => return None,
        })
    }

    #[inline]
    fn fixed<const N: usize>(self) -> [u8; N] {
        self.body.try_into().expect("the tag gives the width")
    }

    #[inline]
    pub(crate) fn string(self) -> Option<&'a [u8]> {
        match self.tag {
            SHORT.. => Some(self.body),
            PLAIN | ESCAPED => Some(&self.body[2..]),
            _ => None,
        }
    }

    /// The items of an array or object, or the bytes of a string.
    #[inline]
    pub(crate) fn len(self) -> usize {
        match self.tag {
            OBJECT..SHORT => length(&self.body[2..]),
            _ => self.string().map_or(0, <[u8]>::len),
        }
    }

    #[inline]
    pub(crate) fn text_len(self) -> usize {
        match self.tag {
            NULL | TRUE => 4,
            FALSE => 5,
            I8..=F64 => self.number().map_or(0, Number::text_len),
            PLAIN | SHORT.. => self.len() + 2,
            ESCAPED => super::print::escaped_len(&self.body[2..]) + 2,
            OBJECT..SHORT => length(&self.body[4..]),
        }
    }

    /// A float that fits 32 bits is always pushed as such, so an array of them is uniform.
    #[inline]
    pub(crate) fn holds_only_f32(self) -> bool {
        self.tag == UNIFORM + F32
    }

    /// The elements of an array, or the names and values of an object in turn.
    #[inline]
    pub(crate) fn contents(self) -> Contents<'a> {
        match self.tag {
            OBJECT..SHORT => {
                Contents { uniform: self.tag.saturating_sub(UNIFORM), rest: &self.body[HEADER - 1..] }
            }
            _ => Contents::default(),
        }
    }
}

#[inline]
fn length(bytes: &[u8]) -> usize {
    u16::from_le_bytes([bytes[0], bytes[1]]).into()
}

fn length_bytes(len: usize) -> [u8; 2] {
    u16::try_from(len).expect("blocks are small").to_le_bytes()
}

/// Values that follow each other in a block.
#[derive(Clone, Default)]
pub(super) struct Contents<'a> {
    /// The tag of all, or 0 if each has its own.
    uniform: u8,
    rest: &'a [u8],
}

impl<'a> Contents<'a> {
    pub(crate) fn tagged(bytes: &'a [u8]) -> Contents<'a> {
        Contents { uniform: 0, rest: bytes }
    }

    /// Takes the first `count` values, which must exist.
    pub(crate) fn split_off(&mut self, count: usize) -> Contents<'a> {
        let all = self.rest;
        self.advance(count);
        Contents { uniform: self.uniform, rest: &all[..all.len() - self.rest.len()] }
    }

    /// The most bytes that [`Contents::push_to`] appends.
    pub(crate) fn tagged_len(&self) -> usize {
        match self.uniform {
            0 => self.rest.len(),
            tag => self.rest.len() + self.rest.len() / usize::from(WIDTHS[usize::from(tag)]),
        }
    }

    /// Appends the values, each with a tag.
    pub(crate) fn push_to(self, out: &mut Vec<u8>) {
        match self.uniform {
            0 => out.extend_from_slice(self.rest),
            _ => self.filter_map(Packed::number).for_each(|number| push_number(out, number)),
        }
    }

    /// Skips `count` values, which must exist.
    pub(crate) fn advance(&mut self, count: usize) {
        match self.uniform {
            0 => self.take(count).for_each(drop),
            tag => self.rest = &self.rest[count * usize::from(WIDTHS[usize::from(tag)])..],
        }
    }
}

impl<'a> Iterator for Contents<'a> {
    type Item = Packed<'a>;

    #[inline]
    fn next(&mut self) -> Option<Packed<'a>> {
        let (&first, after) = self.rest.split_first()?;
        let (tag, bytes) = if self.uniform == 0 { (first, after) } else { (self.uniform, self.rest) };
        let (body, rest) = bytes.split_at(match tag {
            SHORT.. => usize::from(tag - SHORT),
            ..=F64 => WIDTHS[usize::from(tag)].into(),
            _ => 2 + length(bytes),
        });
        self.rest = rest;
        Some(Packed { tag, body })
    }
}

#[inline]
pub(super) fn push_string(out: &mut Vec<u8>, string: &[u8], needs_escapes: bool) {
    match u8::try_from(string.len() + usize::from(SHORT)) {
        Ok(tag) if !needs_escapes => out.push(tag),
        _ => {
            out.push(if needs_escapes { ESCAPED } else { PLAIN });
            out.extend(length_bytes(string.len()));
        }
    }
    out.extend_from_slice(string);
}

#[inline]
pub(super) fn push_number(out: &mut Vec<u8>, number: Number) {
    let tag = match number {
        Number::Int(int) => integer_tag(int, int),
        Number::Big(_) => U64,
        Number::Float(float) if f64::from(float as f32) == float => F32,
        Number::Float(_) => F64,
    };
    out.push(tag);
    push_body(out, tag, number);
}

#[inline]
fn push_body(out: &mut Vec<u8>, tag: u8, number: Number) {
    let bits = match number {
        Number::Int(int) => int as u64,
        Number::Big(big) => big,
        Number::Float(float) if tag == F32 => (float as f32).to_bits().into(),
        Number::Float(float) => float.to_bits(),
    };
    // A copy of a fixed size needs no call.
    let end = out.len() + usize::from(WIDTHS[usize::from(tag)]);
    out.extend_from_slice(&bits.to_le_bytes());
    out.truncate(end);
}

#[inline]
fn integer_tag(min: i64, max: i64) -> u8 {
    match (min, max) {
        (0.., ..=0xff) => U8,
        (-0x80.., ..0x80) => I8,
        (0.., ..=0xffff) => U16,
        (-0x8000.., ..0x8000) => I16,
        (0.., ..=0xffff_ffff) => U32,
        (-0x8000_0000.., ..0x8000_0000) => I32,
        _ => I64,
    }
}

/// The type of number that holds all `elements`, if there is one.
fn common_tag(mut elements: Contents) -> Option<u8> {
    if elements.clone().next()?.kind() == Kind::Float {
        return elements
            .try_fold(F32, |tag, element| (element.kind() == Kind::Float).then(|| tag.max(element.tag)));
    }
    let (min, max) = elements.try_fold((0, 0), |(min, max), element| match element.number()? {
        Number::Int(int) => Some((int.min(min), int.max(max))),
        _ => None,
    })?;
    Some(integer_tag(min, max))
}

/// The quick way to a uniform array: if the elements at `out[first..]` are numbers with one tag, removes and returns that.
fn drop_equal_tags(out: &mut Vec<u8>, first: usize) -> Option<u8> {
    fn close_up<const WIDTH: usize>(out: &mut Vec<u8>, first: usize) {
        let count = (out.len() - first) / (1 + WIDTH);
        for nth in 0..count {
            let from = first + nth * (1 + WIDTH) + 1;
            out.copy_within(from..from + WIDTH, first + nth * WIDTH);
        }
        out.truncate(first + count * WIDTH);
    }
    let tag = *out.get(first).filter(|tag| (I8..=F64).contains(tag))?;
    match usize::from(WIDTHS[usize::from(tag)]) {
        width if out[first..].iter().step_by(1 + width).any(|other| *other != tag) => return None,
        1 => close_up::<1>(out, first),
        2 => close_up::<2>(out, first),
        4 => close_up::<4>(out, first),
        _ => close_up::<8>(out, first),
    }
    Some(tag)
}

/// Completes the array or object at `out[start..]`, which consists of room for the header and `count` items.
pub(super) fn seal(out: &mut Vec<u8>, start: usize, kind: Kind, count: usize, text_len: usize) {
    let (first, end) = (start + HEADER, out.len());
    out[start] = if kind == Kind::Object { OBJECT } else { ARRAY };
    if kind == Kind::Array
        && let Some(tag) = drop_equal_tags(out, first)
    {
        out[start] = UNIFORM + tag;
    } else if kind == Kind::Array
        && let Some(tag) = common_tag(Contents::tagged(&out[first..]))
        && count * usize::from(WIDTHS[usize::from(tag)]) <= end - first
    {
        let mut at = first;
        while let Some(element) = Contents::tagged(&out[at..end]).next() {
            at += 1 + element.body.len();
            let number = element.number().expect("all are numbers");
            push_body(out, tag, number);
        }
        out.drain(first..end);
        out[start] = UNIFORM + tag;
    }
    let lengths = [out.len() - start - 3, count, text_len].map(length_bytes);
    out[start + 1..first].copy_from_slice(lengths.as_flattened());
}
