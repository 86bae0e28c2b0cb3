//! The setting `keys` of a named cache: the glob patterns of the keys to which its rules apply.

use super::to_bytes;
use crate::text::glob::glob_match;
use std::fmt;

const MAX_PATTERNS: usize = 64;
const MAX_BYTES: usize = 4096;

/// A set of keys; by default all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPatterns {
    /// As it was written; empty for all keys.
    text: String,
    /// If there are none, all keys are included.
    included: Vec<Vec<u8>>,
    excluded: Vec<Vec<u8>>,
}

impl KeyPatterns {
    /// Parses patterns that are separated by commas. One that begins with `!` excludes keys.
    pub(super) fn parse(text: &str) -> Result<KeyPatterns, String> {
        if text == "*" {
            return Ok(KeyPatterns::default());
        }
        // The settings of a cache are kept and shared as words.
        if text.contains(|char: char| char.is_whitespace() || char.is_control() || "\"'“”„‘’".contains(char))
        {
            return Err(
                "keys must have no spaces, quotes or control characters: write keys=a:*,b:*, and ? for such a byte of a key".into()
            );
        }
        let bytes = to_bytes(text);
        if bytes != text.as_bytes() || text.contains(char::REPLACEMENT_CHARACTER) {
            return Err("keys must be UTF-8: ? matches any other byte".into());
        }
        if bytes.len() > MAX_BYTES || split(&bytes).count() > MAX_PATTERNS {
            return Err(format!("keys takes at most {MAX_PATTERNS} patterns, of {MAX_BYTES} bytes together"));
        }
        let mut patterns = KeyPatterns { text: text.into(), ..KeyPatterns::default() };
        for pattern in split(&bytes) {
            match pattern {
                [] | [b'!'] => {
                    return Err("keys has an empty pattern: write keys=session:*,cart:* or keys=*".into());
                }
                [b'!', excluded @ ..] => patterns.excluded.push(excluded.into()),
                included => patterns.included.push(included.into()),
            }
        }
        Ok(patterns)
    }

    pub fn is_all(&self) -> bool {
        self.text.is_empty()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let matches = |pattern: &Vec<u8>| glob_match(pattern, key, false);
        (self.included.is_empty() || self.included.iter().any(matches)) && !self.excluded.iter().any(matches)
    }
}

impl fmt::Display for KeyPatterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_all() { "*" } else { &self.text })
    }
}

/// Splits at the commas that are neither escaped nor in a class such as `[,;]`.
fn split(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (mut is_escaped, mut is_in_class) = (false, false);
    bytes.split(move |byte| {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'[' | b']' => is_in_class = *byte == b'[',
            _ => return *byte == b',' && !is_in_class,
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_must_match_some_pattern_and_no_exclusion() {
        for (text, inside, outside) in [
            ("sess:*,Cart:?", &["sess:", "sess:1", "Cart:1"][..], &["cart:1", "Cart:12", "lock", ""][..]),
            ("sess:*,!*_LOCK", &["sess:1"], &["sess:1_LOCK", "other"]),
            ("!lock:*", &["a", ""], &["lock:a"]),
            (r"a\,b,[,;]c,\!d,é*", &["a,b", ",c", "!d", "été"], &["a", "b", "d"]),
        ] {
            let patterns = KeyPatterns::parse(text).unwrap();
            assert_eq!(patterns.to_string(), text);
            assert!(inside.iter().all(|key| patterns.contains(key.as_bytes())), "{text}");
            assert!(!outside.iter().any(|key| patterns.contains(key.as_bytes())), "{text}");
        }
    }

    #[test]
    fn what_could_not_be_written_back_or_is_too_much_is_refused() {
        for text in ["", "a,", "!", "a b", "\"a\"", "“a”", "a\n", &"a".repeat(4097), &["a"; 65].join(",")]
        {
            assert!(KeyPatterns::parse(text).is_err(), "{text}");
        }
    }
}
