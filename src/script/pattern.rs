//! Lua's patterns, matched without recursion and with a count of the work done. Pure.
//!
//! Lua's own matcher recurses once for each repeated item, which overflows the stack, and cannot be interrupted,
//! though a short pattern may backtrack for years. This one accepts the same patterns and gives the same results
//! and errors. As in Lua 5.1, a malformed item is an error only once it is reached.

use smallvec::SmallVec;
use std::ffi::CStr;

/// Maximum number of captures.
const MAX_CAPTURES: usize = 32;
/// Maximum number of repeated or optional items that a match may have to come back to.
const MAX_CHOICES: usize = 10_000;

/// Why a search has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The message to raise.
    Pattern(&'static CStr),
    /// The run is stopped.
    Stopped,
}

/// What a pair of parentheses has captured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capture<'a> {
    /// A part of the text.
    Text(&'a [u8]),
    /// An offset in the text, for `()`.
    Position(usize),
}

/// How far a match has come.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// The offset in the text.
    at: usize,
    /// The offset in the pattern.
    item: usize,
    /// The number of captures begun, and a bit for each that has not ended.
    captures: usize,
    open: u32,
}

/// An item that can match another number of bytes if the rest of the pattern fails.
struct Choice {
    /// Where the rest of the pattern was last tried.
    rest: Progress,
    repeat: Repeat,
}

enum Repeat {
    /// Gives bytes back, down to this offset in the text.
    Fewer(usize),
    /// Takes more bytes that match the class at this offset in the pattern.
    More(usize),
}

/// A pattern and a text to search.
pub(crate) struct Matcher<'a, S> {
    text: &'a [u8],
    pattern: &'a [u8],
    /// Is told of steps of work, and returns whether to go on.
    spend: S,
    /// The start of each capture, and its end unless it is a position.
    spans: [(usize, Option<usize>); MAX_CAPTURES],
    /// Where the last match has ended.
    last: Progress,
}

impl<'a, S: Fn(usize) -> bool> Matcher<'a, S> {
    /// `pattern` has neither an anchor at its start nor a zero byte.
    pub(crate) fn new(text: &'a [u8], pattern: &'a [u8], spend: S) -> Self {
        Matcher { text, pattern, spend, spans: [(0, None); MAX_CAPTURES], last: Progress::default() }
    }

    /// The start and the end of the first match that begins at `from`, or later unless it `is_anchored`.
    pub(crate) fn find(&mut self, from: usize, is_anchored: bool) -> Result<Option<(usize, usize)>, Fault> {
        let mut choices = SmallVec::new();
        let last = if is_anchored { from.min(self.text.len()) } else { self.text.len() };
        for start in from..last + 1 {
            let mut progress = Progress { at: start, ..Progress::default() };
            loop {
                if self.advance(&mut progress, &mut choices)? {
                    self.last = progress;
                    return Ok(Some((start, progress.at)));
                }
                let Some(other) = self.backtrack(&mut choices)? else { break };
                progress = other;
            }
        }
        Ok(None)
    }

    /// The number of captures of the last match.
    pub(crate) fn captures(&self) -> usize {
        self.last.captures
    }

    /// A capture of the last match.
    pub(crate) fn capture(&self, index: usize) -> Result<Capture<'a>, Fault> {
        if index >= self.last.captures {
            return Err(Fault::Pattern(c"invalid capture index"));
        }
        match self.spans[index] {
            _ if self.last.open & 1 << index != 0 => Err(Fault::Pattern(c"unfinished capture")),
            (start, Some(end)) => Ok(Capture::Text(&self.text[start..end])),
            (start, None) => Ok(Capture::Position(start)),
        }
    }

    #[inline]
    fn spend(&self, steps: usize) -> Result<(), Fault> {
        if (self.spend)(steps) { Ok(()) } else { Err(Fault::Stopped) }
    }

    /// Matches items until one fails; returns whether the pattern has ended instead.
    #[inline]
    fn advance(&mut self, now: &mut Progress, choices: &mut SmallVec<Choice, 8>) -> Result<bool, Fault> {
        loop {
            self.spend(1)?;
            let (matched, item_len) = match self.pattern[now.item..] {
                [] => return Ok(true),
                [b'$'] => return Ok(now.at == self.text.len()),
                [b'(', b')', ..] => (self.begin_capture(now, false)?, 2),
                [b'(', ..] => (self.begin_capture(now, true)?, 1),
                [b')', ..] => (self.end_capture(now)?, 1),
                [b'%', b'b', open, close, ..] => (self.balanced(now.at, open, close)?, 4),
                [b'%', b'b', ..] => return Err(Fault::Pattern(c"unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let set = self.class(now.item + 2)?;
                    (self.is_frontier(now.at, set).then_some(0), 2 + set.len())
                }
                [b'%', b'f', ..] => return Err(Fault::Pattern(c"missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', ..] => (self.captured_again(now, digit)?, 2),
                _ => self.repeated(now, choices)?,
            };
            let Some(len) = matched else { return Ok(false) };
            now.at += len;
            now.item += item_len;
        }
    }

    /// Matches a class and its quantifier, if any; returns the bytes matched and the length of the item.
    #[inline]
    fn repeated(
        &self,
        now: &Progress,
        choices: &mut SmallVec<Choice, 8>,
    ) -> Result<(Option<usize>, usize), Fault> {
        let class = self.class(now.item)?;
        let quantifier = self.pattern.get(now.item + class.len()).copied();
        let (least, most) = match quantifier {
            Some(b'?') => (0, 1),
            Some(b'*') => (0, usize::MAX),
            Some(b'+') => (1, usize::MAX),
            Some(b'-') => (0, 0),
            _ => return Ok((self.is_at(now.at, class).then_some(1), class.len())),
        };
        let mut len = 0;
        while len < most && self.is_at(now.at + len, class) {
            self.spend(class.len())?;
            len += 1;
        }
        if len > least || most == 0 {
            if choices.len() == MAX_CHOICES {
                return Err(Fault::Pattern(c"pattern too complex"));
            }
            let rest = Progress { at: now.at + len, item: now.item + class.len() + 1, ..*now };
            let repeat = if most == 0 { Repeat::More(now.item) } else { Repeat::Fewer(now.at + least) };
            choices.push(Choice { rest, repeat });
        }
        Ok(((len >= least).then_some(len), class.len() + 1))
    }

    /// Where to go on after an item has failed; `None` if there is no other way to match.
    #[inline]
    fn backtrack(&self, choices: &mut SmallVec<Choice, 8>) -> Result<Option<Progress>, Fault> {
        while let Some(Choice { rest, repeat }) = choices.last_mut() {
            match *repeat {
                Repeat::Fewer(least) if rest.at > least => rest.at -= 1,
                Repeat::More(item) if self.is_at(rest.at, self.class(item)?) => rest.at += 1,
                _ => {
                    choices.pop();
                    continue;
                }
            }
            return Ok(Some(*rest));
        }
        Ok(None)
    }

    /// The class at an offset of the pattern: a byte, an escape, or a set with its brackets.
    #[inline]
    fn class(&self, item: usize) -> Result<&'a [u8], Fault> {
        let rest = &self.pattern[item..];
        let mut end = match rest {
            [b'%'] => return Err(Fault::Pattern(c"malformed pattern (ends with '%')")),
            [b'%', ..] => return Ok(&rest[..2]),
            [b'[', b'^', ..] => 2,
            [b'[', ..] => 1,
            _ => return Ok(&rest[..1]),
        };
        // The first member of a set may be a closing bracket.
        while let Some(member) = rest.get(end) {
            end += if *member == b'%' { 2 } else { 1 };
            if rest.get(end) == Some(&b']') {
                self.spend(end)?;
                return Ok(&rest[..=end]);
            }
        }
        Err(Fault::Pattern(c"malformed pattern (missing ']')"))
    }

    /// Whether the text has a byte of `class` at an offset.
    #[inline]
    fn is_at(&self, at: usize, class: &[u8]) -> bool {
        let Some(&byte) = self.text.get(at) else { return false };
        match *class {
            [b'.'] => true,
            [only] => only == byte,
            [b'%', letter] => is_in_named(letter, byte),
            _ => is_in_set(class, byte),
        }
    }

    /// Whether a byte of `set` follows one that is not. The text counts as enclosed in zeros.
    fn is_frontier(&self, at: usize, set: &[u8]) -> bool {
        let is_in = |at: usize| is_in_set(set, self.text.get(at).copied().unwrap_or(0));
        is_in(at) && !is_in(at.wrapping_sub(1))
    }

    /// The length of the text from `open` at an offset to the `close` that belongs to it.
    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>, Fault> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1usize;
        let inner = self.text[at + 1..].iter().position(|&byte| {
            depth = if byte == close { depth - 1 } else { depth + usize::from(byte == open) };
            depth == 0
        });
        self.spend(inner.unwrap_or(self.text.len() - at))?;
        Ok(inner.map(|len| len + 2))
    }

    fn begin_capture(&mut self, now: &mut Progress, is_text: bool) -> Result<Option<usize>, Fault> {
        *self.spans.get_mut(now.captures).ok_or(Fault::Pattern(c"too many captures"))? = (now.at, None);
        now.open |= u32::from(is_text) << now.captures;
        now.captures += 1;
        Ok(Some(0))
    }

    fn end_capture(&mut self, now: &mut Progress) -> Result<Option<usize>, Fault> {
        let innermost = now.open.checked_ilog2().ok_or(Fault::Pattern(c"invalid pattern capture"))?;
        self.spans[innermost as usize].1 = Some(now.at);
        now.open ^= 1 << innermost;
        Ok(Some(0))
    }

    /// The length of the capture that `digit` names, if the text repeats it.
    fn captured_again(&self, now: &Progress, digit: u8) -> Result<Option<usize>, Fault> {
        let index = usize::from(digit.wrapping_sub(b'1'));
        if index >= now.captures || now.open & 1 << index != 0 {
            return Err(Fault::Pattern(c"invalid capture index"));
        }
        let (start, Some(end)) = self.spans[index] else { return Ok(None) };
        self.spend(end - start)?;
        Ok(self.text[now.at..].starts_with(&self.text[start..end]).then_some(end - start))
    }
}

/// Whether a byte is in the class that `%` and `letter` stand for.
#[inline]
fn is_in_named(letter: u8, byte: u8) -> bool {
    let is_in = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_in == letter.is_ascii_lowercase()
}

/// Whether a byte is in a set, given with its brackets.
fn is_in_set(set: &[u8], byte: u8) -> bool {
    let is_negated = set[1] == b'^';
    let mut rest = &set[1 + usize::from(is_negated)..];
    loop {
        let (is_in, len) = match *rest {
            [b'%', letter, ..] => (is_in_named(letter, byte), 2),
            [low, b'-', high, _, ..] => ((low..=high).contains(&byte), 3),
            [member, _, ..] => (member == byte, 1),
            _ => return is_negated,
        };
        if is_in {
            return !is_negated;
        }
        rest = &rest[len..];
    }
}
