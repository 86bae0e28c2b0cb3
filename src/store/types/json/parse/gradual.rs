//! Parses a text that is too long to be in memory beside its document. This file follows the arrays and objects, and
//! leaves each other value to the [`Parser`] once all of it has arrived.

use super::{Builder, Json, Kind, MAX_LOADED_DEPTH, Made, Parser};

/// Appends the next piece of the text, or nothing at its end; `None` if that cannot be read.
type Source<'a> = &'a mut dyn FnMut(&mut Vec<u8>) -> Option<()>;

impl Json {
    /// [`Json::parse`] for a text in pieces; `None` if it is invalid.
    pub(crate) fn parse_pieces(source: Source<'_>) -> Option<Json> {
        let mut text = Text { source, window: Vec::new(), at: 0, has_ended: false };
        let (made, builder) = text.value(Builder::new(usize::MAX), MAX_LOADED_DEPTH)?;
        (text.peek().is_none() && text.has_ended).then(|| builder.finish(made))
    }
}

struct Text<'a> {
    source: Source<'a>,
    /// What has arrived, and how much of that has been parsed.
    window: Vec<u8>,
    at: usize,
    has_ended: bool,
}

impl Text<'_> {
    /// The byte that lies so far `ahead`; `None` at the end, or after an error.
    #[inline]
    fn byte(&mut self, ahead: usize) -> Option<u8> {
        while self.at + ahead >= self.window.len() {
            self.window.drain(..std::mem::take(&mut self.at));
            let before = self.window.len();
            (self.source)(&mut self.window)?;
            if self.window.len() == before {
                self.has_ended = true;
                return None;
            }
        }
        Some(self.window[self.at + ahead])
    }

    /// Passes white space, and returns the byte after it.
    fn peek(&mut self) -> Option<u8> {
        while let b' ' | b'\n' | b'\t' | b'\r' = self.byte(0)? {
            self.at += 1;
        }
        self.byte(0)
    }

    /// Passes the next token, if it is this one.
    fn pass(&mut self, token: u8) -> Option<()> {
        (self.peek()? == token).then(|| self.at += 1)
    }

    fn value(&mut self, mut builder: Builder, levels: usize) -> Option<(Made, Builder)> {
        let (kind, close) = match self.peek()? {
            b'[' => (Kind::Array, b']'),
            b'{' => (Kind::Object, b'}'),
            _ => return self.scalar(builder),
        };
        self.at += 1;
        let levels = levels.checked_sub(1)?;
        let mut open = builder.open(kind);
        let mut has_more = self.peek()? != close;
        while has_more {
            let mut name = None;
            if kind == Kind::Object {
                self.peek().filter(|first| *first == b'"')?;
                (name, builder) = self.scalar(builder).map(|(name, builder)| (Some(name), builder))?;
                self.pass(b':')?;
            }
            let value;
            (value, builder) = self.value(builder, levels)?;
            builder.add(&mut open, name, value);
            has_more = self.pass(b',').is_some();
        }
        self.pass(close)?;
        Some((builder.close_checked(open), builder))
    }

    fn scalar(&mut self, builder: Builder) -> Option<(Made, Builder)> {
        let len = self.scalar_len()?;
        let text = str::from_utf8(&self.window[self.at..][..len]).ok()?;
        self.at += len;
        let mut parser = Parser { text, at: 0, precision: None, builder, unescaped: Vec::new() };
        Some((parser.document(0).ok()?, parser.builder))
    }

    /// Reads up to the end of the next string, number or constant, and returns its length.
    fn scalar_len(&mut self) -> Option<usize> {
        let mut len = 1;
        if self.byte(0)? != b'"' {
            while self.byte(len).is_some_and(|byte| !matches!(byte, b',' | b']' | b'}')) {
                len += 1;
            }
            return Some(len);
        }
        loop {
            len += match self.byte(len)? {
                b'"' => return Some(len + 1),
                b'\\' => 2,
                _ => {
                    let rest = &self.window[self.at + len..];
                    memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len())
                }
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_in_pieces_is_parsed_as_the_whole_one() {
        let whole =
            r#" {"a\"\\":[1, -2.5e3 ,[],{},null,true], "é\u00e9" : {"b":"","b":[false]}} "#.as_bytes();
        let damaged = (0..whole.len()).map(|at| [&whole[..at], &whole[at + 1..]].concat());
        let cut = (0..=whole.len()).flat_map(|at| [whole[..at].to_vec(), whole[at..].to_vec()]);
        for text in damaged.chain(cut).chain([b"12".to_vec(), b"[1,]".to_vec()]) {
            for size in [1, 2, 7, 100] {
                let mut pieces = text.chunks(size);
                let parsed = Json::parse_pieces(&mut |out| {
                    out.extend(pieces.next().unwrap_or_default());
                    Some(())
                });
                assert_eq!(parsed, Json::parse(&text).ok(), "{}", text.escape_ascii());
            }
        }
    }
}
