//! Reads the CBOR (RFC 8949) in which Redis 8.8 saves a document. An array of like numbers is a typed array (RFC 8746).

use super::build::{Builder, Made};
use super::{Json, JsonError, Kind, MAX_LOADED_DEPTH, Number, Precision, packed};

const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const SIMPLE: u8 = 7;

impl Json {
    /// Reads a document in version 4 of Redis's encoding.
    pub(crate) fn from_cbor(bytes: &[u8]) -> Result<Json, JsonError> {
        let mut reader = Reader { rest: bytes, builder: Builder::new(bytes.len()) };
        let cause = match reader.value(MAX_LOADED_DEPTH) {
            Ok(made) if reader.rest.is_empty() => return Ok(reader.builder.finish(made)),
            Ok(_) => "trailing bytes",
            Err(cause) => cause,
        };
        Err(JsonError(format!("{cause} at byte {} of CBOR", bytes.len() - reader.rest.len())))
    }
}

type Read<T> = Result<T, &'static str>;

struct Reader<'a> {
    rest: &'a [u8],
    builder: Builder,
}

/// The type of the elements of a typed array.
enum Element {
    Unsigned,
    Signed,
    Float(Precision),
}

fn finite(float: f64) -> Read<Number> {
    float.is_finite().then_some(Number::Float(float)).ok_or("a number that is not finite")
}

fn big_endian<'a>(bytes: impl Iterator<Item = &'a u8>) -> u64 {
    bytes.fold(0, |number, &byte| number << 8 | u64::from(byte))
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: u64) -> Read<&'a [u8]> {
        usize::try_from(len).ok().and_then(|len| self.rest.split_off(..len)).ok_or("unexpected end")
    }

    /// The major type of an item, its additional information, and its argument.
    fn head(&mut self) -> Read<(u8, u8, u64)> {
        let first = self.take(1)?[0];
        let argument = match first & 31 {
            small @ ..24 => small.into(),
            size @ ..28 => big_endian(self.take(1 << (size - 24))?.iter()),
            _ => return Err("an item without a length"),
        };
        Ok((first >> 5, first & 31, argument))
    }

    /// A value that may have so many `levels` of nesting.
    fn value(&mut self, levels: usize) -> Read<Made> {
        match self.head()? {
            (ARRAY | MAP | TAG, ..) if levels == 0 => Err("recursion limit exceeded"),
            (ARRAY, _, len) => self.container(Kind::Array, len, levels - 1),
            (MAP, _, len) => self.container(Kind::Object, len, levels - 1),
            (TAG, _, tag) => self.typed_array(tag),
            head => self.scalar(head),
        }
    }

    fn scalar(&mut self, head: (u8, u8, u64)) -> Read<Made> {
        let number = match head {
            (UNSIGNED, _, number) => number.into(),
            (NEGATIVE, _, number) => {
                i64::try_from(number).map_or(Number::Float(-(number as f64)), |n| Number::Int(!n))
            }
            (TEXT, _, len) => {
                let string = str::from_utf8(self.take(len)?).map_err(|_| "invalid UTF-8")?;
                return Ok(self.builder.string(string.as_bytes()));
            }
            (SIMPLE, 20, _) => return Ok(self.builder.constant(packed::FALSE)),
            (SIMPLE, 21, _) => return Ok(self.builder.constant(packed::TRUE)),
            (SIMPLE, 22, _) => return Ok(self.builder.constant(packed::NULL)),
            (SIMPLE, 25, bits) => finite(Precision::F16.decode(bits))?,
            (SIMPLE, 26, bits) => finite(Precision::F32.decode(bits))?,
            (SIMPLE, 27, bits) => finite(Precision::F64.decode(bits))?,
            _ => return Err("an item that JSON lacks"),
        };
        Ok(self.builder.number(number))
    }

    fn container(&mut self, kind: Kind, len: u64, levels: usize) -> Read<Made> {
        let mut open = self.builder.open(kind);
        for _ in 0..len {
            let name = if kind == Kind::Object { Some(self.name()?) } else { None };
            let value = self.value(levels)?;
            self.builder.add(&mut open, name, value);
        }
        Ok(self.builder.close_checked(open))
    }

    fn name(&mut self) -> Read<Made> {
        match self.head()? {
            head @ (TEXT, ..) => self.scalar(head),
            _ => Err("a name that is not a string"),
        }
    }

    fn typed_array(&mut self, tag: u64) -> Read<Made> {
        let (element, width) = match tag {
            64 | 69..=71 => (Element::Unsigned, 1 << (tag & 3)),
            72 | 77..=79 => (Element::Signed, 1 << (tag & 3)),
            84 => (Element::Float(Precision::F16), 2),
            85 => (Element::Float(Precision::F32), 4),
            86 => (Element::Float(Precision::F64), 8),
            65536 => (Element::Float(Precision::Bf16), 2),
            _ => return Err("an unknown tag"),
        };
        let bytes = match self.head()? {
            (BYTES, _, len) if len % width == 0 => self.take(len)?,
            _ => return Err("an invalid typed array"),
        };
        let mut open = self.builder.open(Kind::Array);
        let unused_bits = 64 - 8 * width;
        for bits in bytes.chunks(width as usize).map(|bytes| big_endian(bytes.iter().rev())) {
            let value = self.builder.number(match element {
                Element::Unsigned => bits.into(),
                Element::Signed => Number::Int((bits << unused_bits) as i64 >> unused_bits),
                Element::Float(precision) => finite(precision.decode(bits))?,
            });
            self.builder.add(&mut open, None, value);
        }
        Ok(self.builder.close(open))
    }
}
