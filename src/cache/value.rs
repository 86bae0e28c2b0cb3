//! How values are stored: strings and bytes as they are, all else as JSON.
//!
//! The Rust type decides, so that whatever is written as a type is read back as that type. What serde reports of a
//! value would not do: an untagged enum that holds the string `1` looks like a `String`, and would return as a number.

use super::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::de::value::{BorrowedBytesDeserializer, BorrowedStrDeserializer, SeqDeserializer};
use serde_json::ser::{CharEscape, Formatter};
use std::any::type_name;
use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::Arc;

enum Form {
    Text,
    /// Bytes that serde takes for a sequence of numbers.
    ByteSequence,
    /// Bytes that serde knows as such.
    Bytes,
    Json,
}

impl Form {
    /// The form of `T`, also behind references. It is told by the name, as a type that borrows has no `TypeId`.
    #[inline]
    fn of<T: ?Sized>() -> Form {
        let mut name = type_name::<T>();
        while let Some(referent) = name.strip_prefix("&mut ").or_else(|| name.strip_prefix('&')) {
            name = referent;
        }
        if name == type_name::<String>()
            || name == type_name::<str>()
            || name == type_name::<Box<str>>()
            || name == type_name::<Arc<str>>()
            || name == type_name::<Cow<str>>()
        {
            Form::Text
        } else if name == type_name::<Vec<u8>>()
            || name == type_name::<[u8]>()
            || name == type_name::<Box<[u8]>>()
        {
            Form::ByteSequence
        } else if name == type_name::<bytes::Bytes>() {
            Form::Bytes
        } else {
            Form::Json
        }
    }
}

/// Appends `value` to `out`.
pub(super) fn encode<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), Error> {
    let encoded = match Form::of::<T>() {
        Form::Json => serde_json::to_writer(out, value),
        _ => value.serialize(&mut serde_json::Serializer::with_formatter(out, Verbatim)),
    };
    encoded.map_err(|error| Error::Encode(error.into()))
}

#[inline]
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let decoded = match Form::of::<T>() {
        Form::Text => {
            let text = std::str::from_utf8(bytes).map_err(|error| Error::Decode(error.into()))?;
            T::deserialize(BorrowedStrDeserializer::new(text))
        }
        Form::ByteSequence => T::deserialize(SeqDeserializer::new(bytes.iter().copied())),
        Form::Bytes => T::deserialize(BorrowedBytesDeserializer::new(bytes)),
        Form::Json => serde_json::from_slice(bytes),
    };
    decoded.map_err(|error| Error::Decode(error.into()))
}

/// Writes a string without quotes and escapes, and a sequence of bytes as these bytes.
struct Verbatim;

impl Formatter for Verbatim {
    fn begin_string<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn end_string<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn write_char_escape<W: Write + ?Sized>(&mut self, out: &mut W, escape: CharEscape) -> io::Result<()> {
        out.write_all(&[match escape {
            CharEscape::Quote => b'"',
            CharEscape::ReverseSolidus => b'\\',
            CharEscape::Solidus => b'/',
            CharEscape::Backspace => 0x08,
            CharEscape::FormFeed => 0x0c,
            CharEscape::LineFeed => b'\n',
            CharEscape::CarriageReturn => b'\r',
            CharEscape::Tab => b'\t',
            CharEscape::AsciiControl(byte) => byte,
        }])
    }

    fn begin_array<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn begin_array_value<W: Write + ?Sized>(&mut self, _: &mut W, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn end_array<W: Write + ?Sized>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn write_u8<W: Write + ?Sized>(&mut self, out: &mut W, byte: u8) -> io::Result<()> {
        out.write_all(&[byte])
    }
}
