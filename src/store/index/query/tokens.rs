//! Splits a query into tokens. Punctuation without a meaning only separates them, as it does in the texts that are searched.

use crate::index::terms::is_letter;

/// The punctuation that has a meaning.
const SIGNS: &[u8] = b"(){}[]|:;-~*%\"";
const COMPARISONS: [&str; 6] = ["==", "!=", ">=", "<=", ">", "<"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A word or a number.
    Word,
    /// `$name`
    Parameter,
    /// `"text"` or `'text'`
    Quoted,
    /// `w'pattern'`
    Wildcard,
    /// `@name`
    Field,
    /// One of [`COMPARISONS`], after a field.
    Comparison,
    /// `=>`
    Arrow,
    Sign(u8),
    End,
}

#[derive(Clone, Copy)]
pub(super) struct Token<'q> {
    pub(super) kind: Kind,
    /// Without its marks and quotes, and with its backslashes.
    pub(super) text: &'q [u8],
    /// Whether a star comes right before it, and after it.
    pub(super) stars: (bool, bool),
    pub(super) offset: usize,
}

impl Token<'_> {
    pub(super) fn unescaped(&self) -> Vec<u8> {
        let (mut text, mut at) = (Vec::with_capacity(self.text.len()), 0);
        while at < self.text.len() {
            at += usize::from(is_escape(&self.text[at..]));
            text.push(self.text[at]);
            at += 1;
        }
        text
    }

    pub(super) fn has_stars(&self) -> bool {
        self.stars.0 || self.stars.1
    }
}

/// The tokens of `query`, the last of which is [`Kind::End`].
pub(super) fn split(query: &[u8], dialect: u8) -> Vec<Token<'_>> {
    let mut lexer = Lexer { is_modern: dialect > 1, unclosed: Vec::new() };
    let (mut tokens, mut offset) = (Vec::<Token>::new(), 0);
    while offset < query.len() {
        let rest = &query[offset..];
        let follows_field = tokens.last().is_some_and(|last| last.kind == Kind::Field);
        let before = usize::from(rest[0] == b'*');
        if let Some((kind, text, len)) = lexer.term(&rest[before..]) {
            let after = usize::from(rest.get(before + len) == Some(&b'*'));
            tokens.push(Token { kind, text, stars: (before > 0, after > 0), offset });
            offset += before + len + after;
            continue;
        }
        let (kind, text, len) = match rest {
            [b'@', name @ ..] if let len @ 1.. = word_len(name) => (Some(Kind::Field), &name[..len], 1 + len),
            [b'=', b'>', ..] => (Some(Kind::Arrow), &[][..], 2),
            _ if follows_field
                && let Some(sign) = COMPARISONS.iter().find(|sign| rest.starts_with(sign.as_bytes())) =>
            {
                (Some(Kind::Comparison), sign.as_bytes(), sign.len())
            }
            _ => (SIGNS.contains(&rest[0]).then_some(Kind::Sign(rest[0])), &[][..], 1),
        };
        tokens.extend(kind.map(|kind| Token { kind, text, stars: (false, false), offset }));
        offset += len;
    }
    let offset = tokens.last().map_or(0, |last| last.offset);
    tokens.push(Token { kind: Kind::End, text: b"", stars: (false, false), offset });
    tokens
}

struct Lexer {
    /// Whether single quotes have a meaning, and a number may begin with its point.
    is_modern: bool,
    /// The quotes of which no further one comes. Looking again would take quadratic time.
    unclosed: Vec<u8>,
}

impl Lexer {
    /// The token that may have stars with which `rest` begins: its kind, its text and its length.
    fn term<'q>(&mut self, rest: &'q [u8]) -> Option<(Kind, &'q [u8], usize)> {
        match rest {
            [b'w', quoted @ ..]
                if quoted.starts_with(b"'")
                    && let Some(text) = self.quoted(quoted) =>
            {
                Some((Kind::Wildcard, text, text.len() + 3))
            }
            [b'"' | b'\'', ..] => self.quoted(rest).map(|text| (Kind::Quoted, text, text.len() + 2)),
            [b'$', name @ ..] if let len @ 1.. = word_len(name) => {
                Some((Kind::Parameter, &name[..len], 1 + len))
            }
            [b'.', ..] if !self.is_modern => None,
            _ => Some(word_len(rest).max(number_len(rest)))
                .filter(|len| *len > 0)
                .map(|len| (Kind::Word, &rest[..len], len)),
        }
    }

    /// What lies between the quote with which `rest` begins and the next one.
    fn quoted<'q>(&mut self, rest: &'q [u8]) -> Option<&'q [u8]> {
        let (quote, mut at) = (rest[0], 1);
        if quote == b'\'' && !self.is_modern || self.unclosed.contains(&quote) {
            return None;
        }
        while let Some(byte) = rest.get(at) {
            if *byte == quote {
                return Some(&rest[1..at]);
            }
            at += 1 + usize::from(*byte == b'\\');
        }
        self.unclosed.push(quote);
        None
    }
}

fn is_escape(rest: &[u8]) -> bool {
    matches!(rest, [b'\\', next, ..] if next.is_ascii_punctuation() || next.is_ascii_whitespace())
}

fn word_len(rest: &[u8]) -> usize {
    let mut len = 0;
    while is_escape(&rest[len..]) || rest.get(len).is_some_and(|byte| is_letter(*byte)) {
        len += 1 + usize::from(rest[len] == b'\\');
    }
    len
}

/// The length of the number with which `rest` begins, as in `-1.5e-3`; 0 if there is none.
fn number_len(rest: &[u8]) -> usize {
    let digits = |from: usize| rest.iter().skip(from).take_while(|byte| byte.is_ascii_digit()).count();
    let has = |at: usize, any: &[u8]| rest.get(at).is_some_and(|byte| any.contains(byte));
    let sign = usize::from(has(0, b"-"));
    let mut len = sign + digits(sign);
    if has(len, b".") && digits(len + 1) > 0 {
        len += 1 + digits(len + 1);
    }
    if len == sign {
        return 0;
    }
    let exponent = len + 1 + usize::from(has(len + 1, b"+-"));
    if has(len, b"eE") && digits(exponent) > 0 { exponent + digits(exponent) } else { len }
}
