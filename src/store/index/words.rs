//! Reads the arguments of FT.CREATE and FT.SEARCH one by one. Errors are whole replies, with the codes of Redis.

use std::borrow::Cow;

/// How much of a user's word an error repeats.
const SHOWN_BYTES: usize = 128;

/// The arguments that are left.
pub struct Words<'w, 'a>(pub &'w [&'a [u8]]);

impl<'w, 'a> Words<'w, 'a> {
    pub fn next(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().copied()
    }

    /// Takes the next one if it is this `keyword`, in any case.
    pub fn take(&mut self, keyword: &str) -> bool {
        self.0.first().is_some_and(|word| word.eq_ignore_ascii_case(keyword.as_bytes()))
            && self.next().is_some()
    }

    /// The operand of an `option`.
    pub fn operand(&mut self, option: &str) -> Result<&'a [u8], String> {
        self.next().ok_or_else(|| too_few(option))
    }

    pub fn number<T: std::str::FromStr>(&mut self, option: &str) -> Result<T, String> {
        number(self.operand(option)?)
            .ok_or_else(|| bad_operand(option, "Could not convert argument to expected type"))
    }

    /// The operands of an `option` that begins with their number.
    pub fn counted(&mut self, option: &str) -> Result<&'w [&'a [u8]], String> {
        let count: usize = self.number(option)?;
        self.0.split_off(..count).ok_or_else(|| too_few(option))
    }

    /// The name that `AS` gives to a `source` in the list of an `option`, or else the source itself.
    pub fn alias(&mut self, option: &str, source: &'a [u8]) -> Result<&'a [u8], String> {
        let name = if self.take("AS") { self.next() } else { Some(source) };
        name.ok_or_else(|| format!("SEARCH_PARSE_ARGS {option} path AS name - must be accompanied with NAME"))
    }
}

pub fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// A word in upper case, to compare it with keywords.
pub fn keyword(word: &[u8]) -> String {
    shown(word).to_ascii_uppercase()
}

/// A word for an error.
pub fn shown(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(SHOWN_BYTES)])
}

pub fn bad_operand(option: &str, why: &str) -> String {
    format!("SEARCH_PARSE_ARGS Bad arguments for {option}: {why}")
}

fn too_few(option: &str) -> String {
    bad_operand(option, "Expected an argument, but none provided")
}

/// The error for something that needs a `feature` which Redis has and Shoal lacks.
pub fn unsupported(what: &str, feature: &str) -> String {
    format!("ERR {what} is not supported: Shoal's search has no {feature}")
}
