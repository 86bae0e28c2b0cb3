//! Parses JSON text straight into blocks. Errors have the words and positions that Redis gives.

mod gradual;

use super::build::{Builder, Made};
use super::print::{ONES, escape_overhead, plain_len};
use super::{Json, JsonError, Kind, MAX_DEPTH, MAX_LOADED_DEPTH, Number, Precision, packed};

const EOF_IN_VALUE: &str = "EOF while parsing a value";
const EOF_IN_STRING: &str = "EOF while parsing a string";
const EOF_IN_OBJECT: &str = "EOF while parsing an object";
const INVALID_NUMBER: &str = "invalid number";
const INVALID_ESCAPE: &str = "invalid escape";
const LONE_SURROGATE: &str = "lone leading surrogate in hex escape";

impl Json {
    /// About the most memory that it takes to parse `text`.
    pub fn parsing_bytes(text: &[u8]) -> usize {
        let count = |byte| memchr::memchr_iter(byte, text).count();
        let (members, items) = (count(b':'), count(b',') + count(b'[') + count(b'{'));
        // A string with escapes is copied first, and an object is made a second time if it repeats a name.
        let copies = if count(b'\\') > 0 { 3 } else { 1 + usize::from(members > 1) };
        64 + copies * text.len() + 6 * items + 12 * members
    }

    /// Parses a text that Shoal or another server has saved.
    pub(crate) fn parse(text: &[u8]) -> Result<Json, JsonError> {
        let utf8 =
            str::from_utf8(text).map_err(|error| locate(text, error.valid_up_to() + 1, "invalid UTF-8"))?;
        parse(utf8, MAX_LOADED_DEPTH, None)
    }

    /// Parses the argument of a command. With a `precision`, the numbers with which an array begins become such floats.
    pub fn parse_argument(text: &str, precision: Option<Precision>) -> Result<Json, JsonError> {
        parse(text, MAX_DEPTH, precision)
    }
}

fn parse(text: &str, levels: usize, precision: Option<Precision>) -> Result<Json, JsonError> {
    let mut parser =
        Parser { text, at: 0, precision, builder: Builder::new(text.len()), unescaped: Vec::new() };
    match parser.document(levels) {
        Ok(made) => Ok(parser.builder.finish(made)),
        Err(cause) => Err(locate(text.as_bytes(), parser.at, cause)),
    }
}

/// The error that shows after `read` bytes.
fn locate(text: &[u8], read: usize, cause: &str) -> JsonError {
    let line = 1 + memchr::memchr_iter(b'\n', &text[..read]).count();
    let column = read - memchr::memrchr(b'\n', &text[..read]).map_or(0, |newline| newline + 1);
    JsonError(format!("{cause} at line {line} column {column}"))
}

/// After an error, the parser stands behind the byte that has caused it.
type Parsed<T> = Result<T, &'static str>;

struct Parser<'a> {
    text: &'a str,
    at: usize,
    precision: Option<Precision>,
    builder: Builder,
    unescaped: Vec<u8>,
}

impl<'a> Parser<'a> {
    #[inline]
    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    #[inline]
    fn byte(&mut self) -> Option<u8> {
        self.peek().inspect(|_| self.at += 1)
    }

    /// The next byte that is not white space.
    #[inline]
    fn token(&mut self) -> Option<u8> {
        loop {
            match self.byte() {
                Some(b' ' | b'\n' | b'\t' | b'\r') => {}
                other => return other,
            }
        }
    }

    fn document(&mut self, levels: usize) -> Parsed<Made> {
        let first = self.token().ok_or(EOF_IN_VALUE)?;
        let made = self.value(first, levels)?;
        self.token().map_or(Ok(made), |_| Err("trailing characters"))
    }

    /// The value that has begun with the byte `first`, and may have so many `levels` of nesting.
    #[inline]
    fn value(&mut self, first: u8, levels: usize) -> Parsed<Made> {
        match first {
            b'"' => self.string(),
            b'1'..=b'9' if let Some(made) = self.short_integer(first) => Ok(made),
            b'-' | b'0'..=b'9' => {
                self.number(first).map(|(number, text_len)| self.builder.measured_number(number, text_len))
            }
            b'n' => self.constant(b"ull", packed::NULL),
            b't' => self.constant(b"rue", packed::TRUE),
            b'f' => self.constant(b"alse", packed::FALSE),
            b'[' | b'{' if levels == 0 => Err("recursion limit exceeded"),
            b'[' => self.container(Kind::Array, levels - 1),
            b'{' => self.container(Kind::Object, levels - 1),
            _ => Err("expected value"),
        }
    }

    fn constant(&mut self, rest: &[u8], tag: u8) -> Parsed<Made> {
        for &expected in rest {
            if self.byte().ok_or(EOF_IN_VALUE)? != expected {
                return Err("expected ident");
            }
        }
        Ok(self.builder.constant(tag))
    }

    fn container(&mut self, kind: Kind, levels: usize) -> Parsed<Made> {
        let mut open = self.builder.open(kind);
        let mut is_first = true;
        let mut precision = self.precision.filter(|_| kind == Kind::Array);
        while let Some(mut first) = self.next_item(kind, std::mem::take(&mut is_first))? {
            let mut name = None;
            if kind == Kind::Object {
                name = Some(self.name(first)?);
                first = self.token().ok_or(EOF_IN_VALUE)?;
            }
            precision = precision.filter(|_| matches!(first, b'-' | b'0'..=b'9'));
            let value = match precision {
                Some(precision) => self.rounded(first, precision)?,
                None => self.value(first, levels)?,
            };
            self.builder.add(&mut open, name, value);
        }
        Ok(self.builder.close_checked(open))
    }

    /// The first byte of the next item of an array or object; `None` at its end.
    #[inline]
    fn next_item(&mut self, kind: Kind, is_first: bool) -> Parsed<Option<u8>> {
        let (close, eof, no_comma) = match kind {
            Kind::Object => (b'}', EOF_IN_OBJECT, "expected `,` or `}`"),
            _ => (b']', "EOF while parsing a list", "expected `,` or `]`"),
        };
        match self.token().ok_or(eof)? {
            byte if byte == close => Ok(None),
            byte if is_first => Ok(Some(byte)),
            b',' => match self.token().ok_or(EOF_IN_VALUE)? {
                byte if byte == close => Err("trailing comma"),
                byte => Ok(Some(byte)),
            },
            _ => Err(no_comma),
        }
    }

    /// A name and its colon.
    #[inline]
    fn name(&mut self, first: u8) -> Parsed<Made> {
        if first != b'"' {
            return Err("key must be a string");
        }
        let name = self.string()?;
        if self.token().ok_or(EOF_IN_OBJECT)? == b':' { Ok(name) } else { Err("expected `:`") }
    }

    #[inline]
    fn string(&mut self) -> Parsed<Made> {
        let plain = self.plain();
        if self.peek() != Some(b'"') {
            return self.escaped_string(plain);
        }
        self.at += 1;
        Ok(self.builder.measured_string(plain, plain.len()))
    }

    /// Passes the bytes of a string that stand for themselves.
    #[inline]
    fn plain(&mut self) -> &'a [u8] {
        let rest = &self.text.as_bytes()[self.at..];
        let plain = &rest[..plain_len(rest)];
        self.at += plain.len();
        plain
    }

    /// The string that has begun with `start`.
    fn escaped_string(&mut self, start: &[u8]) -> Parsed<Made> {
        self.unescaped.clear();
        self.unescaped.reserve(self.text.len().min(packed::MAX_BYTES));
        self.unescaped.extend_from_slice(start);
        let mut overhead = 0;
        loop {
            match self.byte().ok_or(EOF_IN_STRING)? {
                b'"' => {
                    return Ok(self
                        .builder
                        .measured_string(&self.unescaped, self.unescaped.len() + overhead));
                }
                b'\\' => match self.escape()? {
                    ascii if ascii.is_ascii() => {
                        overhead += escape_overhead(ascii as u8);
                        self.unescaped.push(ascii as u8);
                    }
                    other => self.unescaped.extend_from_slice(other.encode_utf8(&mut [0; 4]).as_bytes()),
                },
                _ => return Err("control character (\\u0000-\\u001F) found while parsing a string"),
            }
            // Python escapes all that is not ASCII, so escapes often follow each other.
            if self.peek() != Some(b'\\') {
                let plain = self.plain();
                self.unescaped.extend_from_slice(plain);
            }
        }
    }

    fn escape(&mut self) -> Parsed<char> {
        Ok(match self.byte().ok_or(EOF_IN_STRING)? {
            byte @ (b'"' | b'\\' | b'/') => byte.into(),
            b'b' => '\x08',
            b'f' => '\x0c',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                let mut units = [self.code_unit()?, 0];
                if (0xd800..0xdc00).contains(&units[0]) {
                    for expected in *b"\\u" {
                        if self.byte().ok_or(EOF_IN_STRING)? != expected {
                            return Err("unexpected end of hex escape");
                        }
                    }
                    units[1] = self.code_unit()?;
                }
                char::decode_utf16(units).next().and_then(Result::ok).ok_or(LONE_SURROGATE)?
            }
            _ => return Err(INVALID_ESCAPE),
        })
    }

    fn code_unit(&mut self) -> Parsed<u16> {
        let mut unit = Some(0);
        for _ in 0..4 {
            let digit = char::from(self.byte().ok_or(EOF_IN_STRING)?).to_digit(16);
            unit = unit.zip(digit).map(|(unit, digit)| unit * 16 + digit as u16);
        }
        unit.ok_or(INVALID_ESCAPE)
    }

    /// The usual number, in one pass: a positive integer of up to 18 digits, which cannot overflow. Reads nothing of others.
    #[inline]
    fn short_integer(&mut self, first: u8) -> Option<Made> {
        let mut integer = i64::from(first - b'0');
        for (read, byte) in self.text.as_bytes()[self.at..].iter().enumerate() {
            match byte {
                b'0'..=b'9' if read < 17 => integer = 10 * integer + i64::from(byte - b'0'),
                b'0'..=b'9' | b'.' | b'e' | b'E' => break,
                _ => {
                    self.at += read;
                    return Some(self.builder.measured_number(Number::Int(integer), 1 + read));
                }
            }
        }
        None
    }

    /// A number, and the length of the text that it is printed as.
    #[inline]
    fn number(&mut self, first: u8) -> Parsed<(Number, usize)> {
        let start = self.at - 1;
        self.at -= usize::from(first != b'-');
        if let [b'0', b'0'..=b'9', ..] = self.text.as_bytes()[self.at..] {
            self.at += 2;
            return Err(INVALID_NUMBER);
        }
        self.digits()?;
        let integer_end = self.at;
        if self.peek() == Some(b'.') {
            self.at += 1;
            self.digits()?;
        }
        let fraction_end = self.at;
        if let Some(b'e' | b'E') = self.peek() {
            self.at += 1;
            self.at += usize::from(matches!(self.peek(), Some(b'+' | b'-')));
            self.digits()?;
        }
        let text = &self.text[start..self.at];
        if self.at == integer_end
            && text != "-0"
            && let Ok(integer) = text.parse().map(Number::Int).or_else(|_| text.parse().map(Number::Big))
        {
            return Ok((integer, text.len()));
        }
        let float = text.parse().ok().filter(|float: &f64| float.is_finite()).ok_or("number out of range")?;
        // A double keeps any 15 digits, so most short decimals are printed as they came, and need no printing to be measured.
        let is_printed_alike =
            self.at == fraction_end && text.len() <= 16 && !text.ends_with('0') && float.abs() >= 1e-5;
        let number = Number::Float(float);
        Ok((number, if is_printed_alike { text.len() } else { number.text_len() }))
    }

    fn rounded(&mut self, first: u8, precision: Precision) -> Parsed<Made> {
        let float = precision.round(self.number(first)?.0.to_f64());
        if float.is_finite() {
            return Ok(self.builder.number(Number::Float(float)));
        }
        // Redis gives the position before the next element.
        if self.token() == Some(b',') && self.token().is_some() {
            self.at -= 1;
        }
        Err(match precision {
            Precision::Bf16 => "value out of range for BF16",
            Precision::F16 => "value out of range for F16",
            Precision::F32 | Precision::F64 => "value out of range for F32",
        })
    }

    /// Passes one digit or more.
    #[inline]
    fn digits(&mut self) -> Parsed<()> {
        if !self.byte().ok_or(EOF_IN_VALUE)?.is_ascii_digit() {
            return Err(INVALID_NUMBER);
        }
        // The floats of embeddings have 16 digits and more. A word has only digits if no byte overflows in either direction.
        while let Some(word) =
            self.text.as_bytes()[self.at..].first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
            && (word.wrapping_add(ONES * 0x46) | word.wrapping_sub(ONES * 0x30)) & (ONES << 7) == 0
        {
            self.at += 8;
        }
        self.at += self.text.as_bytes()[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        Ok(())
    }
}
