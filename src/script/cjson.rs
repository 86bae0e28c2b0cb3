//! `cjson`: JSON for scripts, with the limits and error messages of the Lua library of that name.

use super::convert::{text, to_number, type_name};
use super::shim::define;
use super::stack::{Outcome, Plain, Stack, bad_argument, define_plain};
use mlua::{Lua, Result, Table, Value};
use shoal_base::text::number::format_general;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

/// The field of a metatable that marks arrays. The registry has such a metatable under the same name.
pub(super) const ARRAY_MARK: &str = "__is_cjson_array";

/// The settings that a script can change until it ends.
#[derive(Default)]
pub(crate) struct Settings {
    sparse_convert: AtomicBool,
    sparse_ratio: AtomicI64,
    sparse_safe: AtomicI64,
    encode_depth: AtomicI64,
    decode_depth: AtomicI64,
    precision: AtomicI64,
    keep_buffer: AtomicBool,
    /// How to encode NaN and infinity: 0 is an error, 1 as is, 2 as null.
    encode_invalid: AtomicI64,
    decode_invalid: AtomicBool,
    /// Whether decoded arrays get a metatable, by which they are encoded as arrays even when empty.
    marks_arrays: AtomicBool,
}

impl Settings {
    /// Restores the defaults.
    pub(crate) fn reset(&self) {
        self.sparse_convert.store(false, Relaxed);
        self.sparse_ratio.store(2, Relaxed);
        self.sparse_safe.store(10, Relaxed);
        self.encode_depth.store(1000, Relaxed);
        self.decode_depth.store(1000, Relaxed);
        self.precision.store(14, Relaxed);
        self.keep_buffer.store(true, Relaxed);
        self.encode_invalid.store(0, Relaxed);
        self.decode_invalid.store(true, Relaxed);
        self.marks_arrays.store(false, Relaxed);
    }
}

/// Creates the table `cjson`, and its settings.
pub fn table(lua: &Lua) -> Result<(Table, Arc<Settings>)> {
    let json = lua.create_table()?;
    let settings = Arc::new(Settings::default());
    settings.reset();
    let with = Arc::clone(&settings);
    define_plain(lua, &json, "encode", move |stack| {
        check_single(stack, "encode")?;
        let mut out = Vec::new();
        encode(&with, stack, 0, &mut out)?;
        stack.push(Plain::Text(&out))?;
        Ok(1)
    })?;
    let with = Arc::clone(&settings);
    define_plain(lua, &json, "decode", move |stack| {
        check_single(stack, "decode")?;
        let text = stack.copy_text(1, "decode")?;
        if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
            return Err("JSON parser does not support UTF-16 or UTF-32".to_string());
        }
        let mut parser = Parser { stack, settings: &with, text: &text, at: 0, depth: 0 };
        let token = parser.token();
        parser.value(token)?;
        let (token, start) = parser.token();
        match token {
            Token::End => Ok(1),
            _ => Err(parser.expected("the end", &token, start)),
        }
    })?;
    limits(lua, &json, &settings)?;
    define(lua, &json, "new", |lua, _| Ok(table(lua)?.0))?;
    json.raw_set("null", Value::NULL)?;
    json.raw_set("_NAME", "cjson")?;
    json.raw_set("_VERSION", "2.1.0")?;
    Ok((json, settings))
}

/// Defines the functions that read and change limits.
fn limits(lua: &Lua, json: &Table, settings: &Arc<Settings>) -> Result<()> {
    let with = Arc::clone(settings);
    define(lua, json, "encode_sparse_array", move |_, args| {
        set_flag(args.front(), &with.sparse_convert, 1, "encode_sparse_array")?;
        set_number(args.get(1), &with.sparse_ratio, 0..=i64::from(i32::MAX), 2, "encode_sparse_array")?;
        set_number(args.get(2), &with.sparse_safe, 0..=i64::from(i32::MAX), 3, "encode_sparse_array")?;
        Ok((
            with.sparse_convert.load(Relaxed),
            with.sparse_ratio.load(Relaxed),
            with.sparse_safe.load(Relaxed),
        ))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "encode_max_depth", move |_, args| {
        set_number(args.front(), &with.encode_depth, 1..=i64::from(i32::MAX), 1, "encode_max_depth")?;
        Ok(with.encode_depth.load(Relaxed))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "decode_max_depth", move |_, args| {
        set_number(args.front(), &with.decode_depth, 1..=i64::from(i32::MAX), 1, "decode_max_depth")?;
        Ok(with.decode_depth.load(Relaxed))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "encode_number_precision", move |_, args| {
        set_number(args.front(), &with.precision, 1..=14, 1, "encode_number_precision")?;
        Ok(with.precision.load(Relaxed))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "encode_keep_buffer", move |_, args| {
        set_flag(args.front(), &with.keep_buffer, 1, "encode_keep_buffer")?;
        Ok(with.keep_buffer.load(Relaxed))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "encode_invalid_numbers", move |lua, args| {
        match args.front() {
            Some(Value::String(word)) if word == "null" => with.encode_invalid.store(2, Relaxed),
            Some(Value::String(word)) if word == "on" => with.encode_invalid.store(1, Relaxed),
            Some(Value::String(word)) if word == "off" => with.encode_invalid.store(0, Relaxed),
            Some(Value::Boolean(on)) => with.encode_invalid.store((*on).into(), Relaxed),
            None | Some(Value::Nil) => {}
            Some(other) => return Err(bad_option("encode_invalid_numbers", 1, other).into()),
        }
        Ok(match with.encode_invalid.load(Relaxed) {
            2 => Value::String(lua.create_string("null")?),
            on => Value::Boolean(on == 1),
        })
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "decode_array_with_array_mt", move |_, args| {
        set_flag(args.front(), &with.marks_arrays, 1, "decode_array_with_array_mt")?;
        Ok(with.marks_arrays.load(Relaxed))
    })?;
    let with = Arc::clone(settings);
    define(lua, json, "decode_invalid_numbers", move |_, args| {
        set_flag(args.front(), &with.decode_invalid, 1, "decode_invalid_numbers")?;
        Ok(with.decode_invalid.load(Relaxed))
    })
}

fn bad_option(function: &str, index: usize, option: &Value) -> String {
    match text(option) {
        Some(text) => {
            bad_argument(index, function, &format!("invalid option '{}'", String::from_utf8_lossy(&text)))
        }
        None => bad_argument(index, function, &format!("string expected, got {}", type_name(option))),
    }
}

fn set_flag(value: Option<&Value>, flag: &AtomicBool, index: usize, function: &str) -> Outcome<()> {
    match value {
        None | Some(Value::Nil) => {}
        Some(Value::Boolean(on)) => flag.store(*on, Relaxed),
        Some(Value::String(word)) if word == "on" => flag.store(true, Relaxed),
        Some(Value::String(word)) if word == "off" => flag.store(false, Relaxed),
        Some(other) => return Err(bad_option(function, index, other)),
    }
    Ok(())
}

fn set_number(
    value: Option<&Value>,
    number: &AtomicI64,
    range: std::ops::RangeInclusive<i64>,
    index: usize,
    function: &str,
) -> Outcome<()> {
    let Some(value) = value.filter(|value| !value.is_nil()) else { return Ok(()) };
    let Some(wanted) = to_number(value) else {
        return Err(bad_argument(index, function, &format!("number expected, got {}", type_name(value))));
    };
    if !range.contains(&(wanted as i64)) {
        let problem = format!("expected integer between {} and {}", range.start(), range.end());
        return Err(bad_argument(index, function, &problem));
    }
    number.store(wanted as i64, Relaxed);
    Ok(())
}

fn check_single(stack: &Stack, function: &str) -> Outcome<()> {
    if stack.len() == 1 { Ok(()) } else { Err(bad_argument(1, function, "expected 1 argument")) }
}

/// Encodes the value on top of the stack.
fn encode(settings: &Settings, stack: &mut Stack, depth: i64, out: &mut Vec<u8>) -> Outcome<()> {
    stack.grow(out, 0)?;
    match stack.get(-1) {
        Plain::Nil | Plain::Null => out.extend_from_slice(b"null"),
        Plain::Boolean(yes) => out.extend_from_slice(if yes { b"true" } else { b"false" }),
        Plain::Number(number) => encode_number(settings, number, out)?,
        Plain::Text(text) => encode_text(stack, text, out)?,
        Plain::Table => {
            let depth = depth + 1;
            if depth > settings.encode_depth.load(Relaxed) {
                return Err(format!("Cannot serialise, excessive nesting ({depth})"));
            }
            match array_len(settings, stack)? {
                Some(len) => encode_array(settings, stack, len, depth, out)?,
                None => encode_object(settings, stack, depth, out)?,
            }
        }
        other => return Err(unsupported(other, "type not supported")),
    }
    Ok(())
}

fn unsupported(value: Plain, why: &str) -> String {
    format!("Cannot serialise {}: {why}", value.type_name())
}

fn encode_number(settings: &Settings, number: f64, out: &mut Vec<u8>) -> Outcome<()> {
    if !number.is_finite() {
        match settings.encode_invalid.load(Relaxed) {
            0 => return Err("Cannot serialise number: must not be NaN or Inf".to_string()),
            1 if number.is_nan() => return encode_word(b"nan", out),
            1 => {}
            _ => return encode_word(b"null", out),
        }
    }
    format_general(number, settings.precision.load(Relaxed) as usize, out);
    Ok(())
}

fn encode_word(word: &[u8], out: &mut Vec<u8>) -> Outcome<()> {
    out.extend_from_slice(word);
    Ok(())
}

fn encode_text(stack: &Stack, text: &[u8], out: &mut Vec<u8>) -> Outcome<()> {
    const PIECE: usize = 4096;
    out.push(b'"');
    for piece in text.chunks(PIECE) {
        stack.grow(out, piece.len() * "\\u0000".len())?;
        piece.iter().for_each(|byte| encode_byte(*byte, out));
    }
    out.push(b'"');
    Ok(())
}

#[inline]
fn encode_byte(byte: u8, out: &mut Vec<u8>) {
    match byte {
        b'"' | b'\\' | b'/' => out.extend_from_slice(&[b'\\', byte]),
        0x08 => out.extend_from_slice(b"\\b"),
        0x0c => out.extend_from_slice(b"\\f"),
        b'\n' => out.extend_from_slice(b"\\n"),
        b'\r' => out.extend_from_slice(b"\\r"),
        b'\t' => out.extend_from_slice(b"\\t"),
        0..0x20 | 0x7f => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
        _ => out.push(byte),
    }
}

/// The length of the table on top of the stack if it is an array; `None` if it is an object.
fn array_len(settings: &Settings, stack: &mut Stack) -> Outcome<Option<i64>> {
    if stack.has_mark(ARRAY_MARK)? {
        return Ok(Some(stack.table_len() as i64));
    }
    let (mut max, mut items, mut is_array) = (0i64, 0i64, true);
    stack.each_field(|stack| {
        match stack.get(-2) {
            Plain::Number(index) if index >= 1.0 && index.fract() == 0.0 => max = max.max(index as i64),
            _ => is_array = false,
        }
        items += 1;
        Ok(())
    })?;
    if items == 0 || !is_array {
        return Ok(None);
    }
    let ratio = settings.sparse_ratio.load(Relaxed);
    if ratio > 0 && max > items.saturating_mul(ratio) && max > settings.sparse_safe.load(Relaxed) {
        if !settings.sparse_convert.load(Relaxed) {
            return Err("Cannot serialise table: excessively sparse array".to_string());
        }
        return Ok(None);
    }
    Ok(Some(max))
}

fn encode_array(
    settings: &Settings,
    stack: &mut Stack,
    len: i64,
    depth: i64,
    out: &mut Vec<u8>,
) -> Outcome<()> {
    out.push(b'[');
    for index in 1..=len {
        if index > 1 {
            out.push(b',');
        }
        stack.push_element(index as usize)?;
        encode(settings, stack, depth, out)?;
        stack.pop(1);
    }
    out.push(b']');
    Ok(())
}

fn encode_object(settings: &Settings, stack: &mut Stack, depth: i64, out: &mut Vec<u8>) -> Outcome<()> {
    out.push(b'{');
    let mut first = true;
    stack.each_field(|stack| {
        if !std::mem::replace(&mut first, false) {
            out.push(b',');
        }
        match stack.get(-2) {
            Plain::Text(text) => encode_text(stack, text, out)?,
            Plain::Number(number) => {
                out.push(b'"');
                encode_number(settings, number, out)?;
                out.push(b'"');
            }
            other => return Err(unsupported(other, "table key must be a number or string")),
        }
        out.push(b':');
        encode(settings, stack, depth, out)
    })?;
    out.push(b'}');
    Ok(())
}

enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Colon,
    Comma,
    Text(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    End,
    Wrong(&'static str),
}

impl Token {
    /// The name of the token in error messages.
    fn name(&self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::Text(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Wrong(what) => what,
        }
    }
}

struct Parser<'a> {
    stack: &'a mut Stack,
    settings: &'a Settings,
    text: &'a [u8],
    at: usize,
    depth: i64,
}

impl Parser<'_> {
    fn expected(&self, what: &str, found: &Token, start: usize) -> String {
        format!("Expected {what} but found {} at character {}", found.name(), start + 1)
    }

    fn peek(&self, ahead: usize) -> u8 {
        self.text.get(self.at + ahead).copied().unwrap_or(0)
    }

    /// The next token and its offset.
    fn token(&mut self) -> (Token, usize) {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        let start = self.at;
        let Some(&byte) = self.text.get(start) else { return (Token::End, start) };
        let punctuation = match byte {
            b'{' => Some(Token::ObjectBegin),
            b'}' => Some(Token::ObjectEnd),
            b'[' => Some(Token::ArrayBegin),
            b']' => Some(Token::ArrayEnd),
            b':' => Some(Token::Colon),
            b',' => Some(Token::Comma),
            _ => None,
        };
        if let Some(token) = punctuation {
            self.at += 1;
            return (token, start);
        }
        let rest = &self.text[start..];
        match byte {
            b'"' => return self.string_token(start),
            b'-' | b'0'..=b'9' => {
                if !self.settings.decode_invalid.load(Relaxed) && is_invalid_number(rest) {
                    return (Token::Wrong("invalid number"), start);
                }
                return self.number_token(start);
            }
            _ => {}
        }
        for (word, token) in
            [("true", Token::Boolean(true)), ("false", Token::Boolean(false)), ("null", Token::Null)]
        {
            if rest.starts_with(word.as_bytes()) {
                self.at += word.len();
                return (token, start);
            }
        }
        if self.settings.decode_invalid.load(Relaxed) && is_invalid_number(rest) {
            return self.number_token(start);
        }
        (Token::Wrong("invalid token"), start)
    }

    fn number_token(&mut self, start: usize) -> (Token, usize) {
        let (value, len) = super::number::parse_prefix(&self.text[start..]);
        if len == 0 {
            return (Token::Wrong("invalid number"), start);
        }
        self.at += len;
        (Token::Number(value), start)
    }

    fn string_token(&mut self, start: usize) -> (Token, usize) {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            let Some(&byte) = self.text.get(self.at) else {
                return (Token::Wrong("unexpected end of string"), self.text.len());
            };
            match byte {
                b'"' => {
                    self.at += 1;
                    return (Token::Text(out), start);
                }
                b'\\' => {
                    let plain = match self.peek(1) {
                        b'"' => b'"',
                        b'\\' => b'\\',
                        b'/' => b'/',
                        b'b' => 0x08,
                        b'f' => 0x0c,
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        b'u' => {
                            let Some(len) = self.unicode(&mut out) else {
                                return (Token::Wrong("invalid unicode escape code"), self.at);
                            };
                            self.at += len;
                            continue;
                        }
                        _ => return (Token::Wrong("invalid escape code"), self.at),
                    };
                    out.push(plain);
                    self.at += 2;
                }
                _ => {
                    out.push(byte);
                    self.at += 1;
                }
            }
        }
    }

    /// Decodes `\u` with four digits, or two of them that form a surrogate pair; returns the number of bytes
    /// consumed.
    fn unicode(&self, out: &mut Vec<u8>) -> Option<usize> {
        let hex = |from: usize| -> Option<u32> {
            let digits = self.text.get(self.at + from..self.at + from + 4)?;
            digits.iter().try_fold(0, |sum, &digit| Some(sum << 4 | char::from(digit).to_digit(16)?))
        };
        let first = hex(2)?;
        if first & 0xfc00 == 0xdc00 {
            return None;
        }
        let (code, len) = if first & 0xfc00 == 0xd800 {
            if (self.peek(6), self.peek(7)) != (b'\\', b'u') {
                return None;
            }
            let second = hex(8).filter(|second| second & 0xfc00 == 0xdc00)?;
            (((first & 0x3ff) << 10 | second & 0x3ff) + 0x10000, 12)
        } else {
            (first, 6)
        };
        let character = char::from_u32(code)?;
        out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        Some(len)
    }

    /// Pushes the value that begins with a token.
    fn value(&mut self, (token, start): (Token, usize)) -> Outcome<()> {
        let value = match &token {
            Token::Text(text) => Plain::Text(text),
            Token::Number(number) => Plain::Number(*number),
            Token::Boolean(yes) => Plain::Boolean(*yes),
            Token::Null => Plain::Null,
            Token::ObjectBegin | Token::ArrayBegin => Plain::Table,
            other => return Err(self.expected("value", other, start)),
        };
        self.stack.push(value)?;
        if value == Plain::Table {
            self.descend()?;
            if let Token::ObjectBegin = token {
                self.object()?
            } else {
                self.array()?
            }
            self.depth -= 1;
        }
        Ok(())
    }

    fn descend(&mut self) -> Outcome<()> {
        self.depth += 1;
        if self.depth > self.settings.decode_depth.load(Relaxed) {
            let text =
                format!("Found too many nested data structures ({}) at character {}", self.depth, self.at);
            return Err(text);
        }
        Ok(())
    }

    /// Reads the rest of an object into the table on top of the stack.
    fn object(&mut self) -> Outcome<()> {
        let (mut token, mut start) = self.token();
        if let Token::ObjectEnd = token {
            return Ok(());
        }
        loop {
            let Token::Text(key) = token else {
                return Err(self.expected("object key string", &token, start));
            };
            self.stack.push(Plain::Text(&key))?;
            (token, start) = self.token();
            let Token::Colon = token else { return Err(self.expected("colon", &token, start)) };
            let next = self.token();
            self.value(next)?;
            self.stack.set_field()?;
            (token, start) = self.token();
            match token {
                Token::ObjectEnd => return Ok(()),
                Token::Comma => (token, start) = self.token(),
                _ => return Err(self.expected("comma or object end", &token, start)),
            }
        }
    }

    /// Reads the rest of an array into the table on top of the stack.
    fn array(&mut self) -> Outcome<()> {
        if self.settings.marks_arrays.load(Relaxed) {
            self.stack.mark(ARRAY_MARK)?;
        }
        let mut next = self.token();
        if let Token::ArrayEnd = next.0 {
            return Ok(());
        }
        let mut index = 1.0;
        loop {
            self.stack.push(Plain::Number(index))?;
            self.value(next)?;
            self.stack.set_field()?;
            let (token, start) = self.token();
            match token {
                Token::ArrayEnd => return Ok(()),
                Token::Comma => next = self.token(),
                _ => return Err(self.expected("comma or array end", &token, start)),
            }
            index += 1.0;
        }
    }
}

/// Whether the text starts with a number that is invalid in JSON: hexadecimal, infinite, NaN, or with a
/// leading 0.
fn is_invalid_number(text: &[u8]) -> bool {
    let text = match text {
        [b'+', ..] => return true,
        [b'-', rest @ ..] => rest,
        _ => text,
    };
    match text {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        [b'0'..=b'9', ..] => false,
        _ => {
            let starts = |word: &str| {
                text.len() >= word.len() && text[..word.len()].eq_ignore_ascii_case(word.as_bytes())
            };
            starts("inf") || starts("nan")
        }
    }
}
