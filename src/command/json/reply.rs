//! Writes JSON values as replies: as text, or as the types of RESP.

use super::matches::may_take;
use crate::engine::error::{self, CmdError};
use crate::memory;
use crate::store::types::json::{Kind, Node, Number, Style};
use shoal_protocol::resp::Output;

pub(super) const WRONG_FORMAT: CmdError = CmdError::new("ERR wrong reply format");
pub(super) const FORMAT_NEEDS_RESP3: CmdError =
    CmdError::new("ERR FORMAT argument is not supported on RESP2");

/// An array of `results`, with null for those that are missing.
pub(super) fn each<T>(
    out: &mut Output,
    results: impl ExactSizeIterator<Item = Option<T>>,
    mut write: impl FnMut(&mut Output, T) -> Result<(), CmdError>,
) -> Result<(), CmdError> {
    out.array(results.len());
    for result in results {
        match result {
            _ if out.is_cut() => return Err(error::REPLY_TOO_LARGE),
            Some(result) => write(out, result)?,
            None => out.null(),
        }
    }
    Ok(())
}

pub(super) fn null(out: &mut Output) -> Result<(), CmdError> {
    out.null();
    Ok(())
}

pub(super) fn count(out: &mut Output, count: usize) -> Result<(), CmdError> {
    out.int(count as i64);
    Ok(())
}

pub(super) fn number(out: &mut Output, number: Number) -> Result<(), CmdError> {
    match number {
        Number::Int(int) => out.int(int),
        _ => out.double(number.to_f64()),
    }
    Ok(())
}

/// The sum of `lengths`, if a reply can have it.
pub(super) fn total(lengths: impl IntoIterator<Item = usize>) -> Result<usize, CmdError> {
    Some(lengths.into_iter().fold(0, usize::saturating_add))
        .filter(|sum| may_take(*sum))
        .ok_or(error::REPLY_TOO_LARGE)
}

/// A bulk string of about `len` bytes, which `write` gives.
pub(super) fn bulk(out: &mut Output, len: usize, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), CmdError> {
    let len = total([len])?;
    // No key is to be evicted for this buffer.
    let text = memory::aside(|| {
        let mut text = Vec::with_capacity(len);
        write(&mut text);
        text
    });
    out.bulk(&text);
    Ok(())
}

pub(super) fn text(out: &mut Output, value: Node, style: &Style) -> Result<(), CmdError> {
    bulk(out, style.text_len(value, 0), |text| style.write(value, 0, text))
}

/// The form of a value in a reply.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    Text,
    /// Strings, arrays and objects as text, and other values as the types of RESP3.
    Scalars,
    /// The types of RESP3.
    Expanded,
    /// That of JSON.RESP: an array or object is an array that begins with its bracket.
    Bracketed,
}

impl Format {
    /// Parses the word after FORMAT. The commands differ in their name for `text`.
    pub(crate) fn parse(word: &[u8], text: &[u8]) -> Result<Format, CmdError> {
        match word {
            b"EXPAND" => Ok(Format::Expanded),
            b"EXPAND1" => Ok(Format::Scalars),
            _ if word == text => Ok(Format::Text),
            _ => Err(WRONG_FORMAT),
        }
    }

    pub(crate) fn write(self, out: &mut Output, value: Node, style: &Style) -> Result<(), CmdError> {
        let is_true = value.as_bool() == Some(true);
        match (self, value.kind()) {
            (Format::Text, _) | (Format::Scalars, Kind::String | Kind::Array | Kind::Object) => {
                return text(out, value, style);
            }
            (_, Kind::Null) => out.null(),
            (Format::Bracketed, Kind::Boolean) => out.simple(if is_true { "true" } else { "false" }),
            (_, Kind::Boolean) => out.bool(is_true),
            (_, Kind::Integer | Kind::Float) => number(out, value.as_number().expect("it is a number"))?,
            (_, Kind::String) => out.bulk(&value.as_bytes().unwrap_or_default()),
            (Format::Expanded, Kind::Array) => out.array(value.len()),
            (Format::Expanded, Kind::Object) => out.map(value.len()),
            (Format::Bracketed, Kind::Array) => {
                out.array(1 + value.len());
                out.simple("[");
            }
            (Format::Bracketed, Kind::Object) => {
                out.array(1 + 2 * value.len());
                out.simple("{");
            }
        }
        for item in value.items() {
            if item.name.is_some() {
                out.bulk(&item.name_bytes());
            }
            self.write(out, item.value, style)?;
        }
        Ok(())
    }
}
