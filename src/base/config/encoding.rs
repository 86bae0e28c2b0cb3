//! The encodings of what users write: files as editors save them, and values that are not UTF-8.
//!
//! As in Redis, a password or a path may hold any bytes. Values are kept as text, so each byte that is not part of
//! valid UTF-8 is stored as one of the last 128 characters of Unicode, which are for private use.
//!
//! Invariant: `to_bytes(&to_text(bytes)) == bytes`.

use crate::os;
use std::io;
use std::path::{Path, PathBuf};

/// The character that stands for a byte is this plus the byte, which is at least 0x80.
const ESCAPES: u32 = 0x10_FF00;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The text that stands for `bytes`.
pub(crate) fn to_text(bytes: &[u8]) -> String {
    let escape = |byte: u8| char::from_u32(ESCAPES + u32::from(byte)).expect("it is for private use");
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match escaped(char) {
                Some(_) => text.extend(char.encode_utf8(&mut [0; 4]).bytes().map(escape)),
                None => text.push(char),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escape));
    }
    text
}

/// The bytes that the text of a value stands for.
pub fn to_bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for char in text.chars() {
        match escaped(char) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(char.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    bytes
}

/// The path that the text of a value stands for.
pub fn to_path(text: &str) -> PathBuf {
    os::path_from_bytes(to_bytes(text))
}

fn escaped(char: char) -> Option<u8> {
    u8::try_from(u32::from(char).checked_sub(ESCAPES)?).ok().filter(|byte| !byte.is_ascii())
}

/// Reads the text file at `path`: see [`decode`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    decode(&std::fs::read(path)?)
}

/// The lines of a text file, with line feeds. A file with a byte order mark becomes UTF-8, and any other keeps its bytes.
pub(super) fn decode(file: &[u8]) -> io::Result<Vec<u8>> {
    // This encoding has a character for each byte, so it loses none. A mark overrides it, and is then encoded as UTF-8.
    let (text, encoding, is_malformed) = encoding_rs::X_USER_DEFINED.decode(file);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if is_malformed {
        let line = 1 + text.split('\n').take_while(|line| !line.contains('\u{fffd}')).count();
        let why =
            format!("line {line} is not {}, although the file's byte order mark says so", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let (bytes, ..) = encoding.encode(&text);
    // Files that were joined have a mark wherever one of them began.
    let lines =
        bytes.split(|byte| *byte == b'\n').map(|line| line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line));
    Ok(lines.collect::<Vec<_>>().join(&b'\n'))
}

/// Names the first character of `line` that looks like a space or like nothing, as after a copy from a web page.
pub fn odd_space(line: &[u8]) -> Option<String> {
    let is_invisible =
        |char: char| matches!(char, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    let text = to_text(line);
    // A byte that is not UTF-8 may be Latin-1.
    let mut chars = text.chars().map(|char| if escaped(char) == Some(0xa0) { '\u{a0}' } else { char });
    let odd = chars.find(|char| !char.is_ascii() && (char.is_whitespace() || is_invisible(*char)))?;
    let name = match odd {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a non-breaking space",
        _ if is_invisible(odd) => "an invisible character",
        _ => "an unusual space",
    };
    Some(format!("the line has {name} (U+{:04X}), but only plain spaces separate words", u32::from(odd)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_looks_like_a_space_is_named() {
        for (line, name) in [
            ("a\u{a0}b".as_bytes(), "non-breaking space (U+00A0)"),
            (b"a\xa0b", "non-breaking space (U+00A0)"),
            ("a\u{200b}".as_bytes(), "invisible character (U+200B)"),
            ("a\u{3000}".as_bytes(), "unusual space (U+3000)"),
        ] {
            assert!(odd_space(line).is_some_and(|text| text.contains(name)), "{line:?}");
        }
        assert_eq!(odd_space("voil\u{e0} \t".as_bytes()), None);
    }

    #[test]
    fn any_bytes_come_back() {
        let lookalike = to_text(b"\xe4");
        for bytes in [&b""[..], "gr\u{fc}n".as_bytes(), b"gr\xfcn", b"\xff\0\xc3", lookalike.as_bytes()] {
            assert_eq!(to_bytes(&to_text(bytes)), bytes);
        }
        assert_eq!(to_text("gr\u{fc}n".as_bytes()), "gr\u{fc}n");
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "a \u{e4}\nb\n";
        let marked = format!("\u{feff}{text}");
        for file in [
            text.into(),
            text.replace('\n', "\r").into_bytes(),
            marked.replace('\n', "\r\n").into_bytes(),
            marked.replace('b', "\u{feff}b").into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(decode(&file).unwrap(), text.as_bytes(), "{file:?}");
        }
    }

    #[test]
    fn no_byte_of_a_file_is_replaced() {
        let all = Vec::from_iter((0..=u8::MAX).filter(|byte| *byte != b'\r'));
        assert_eq!(decode(&all).unwrap(), all);
        for (file, complaint) in [
            (&b"\xef\xbb\xbfa\r\nrequirepass p\xe4ss\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16LE"),
        ] {
            assert!(decode(file).unwrap_err().to_string().starts_with(complaint), "{file:?}");
        }
    }
}
