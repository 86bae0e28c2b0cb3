//! The words of a text and the tags of a field, as an index keeps them, and the patterns that a query looks for.
//!
//! Terms are stored in their order, with a zero byte before and after each. So a word, a phrase, a prefix and a suffix are all
//! found by one search for a substring.

use super::column;
use crate::store::defrag::Mover;
use crate::text::glob::glob_match;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const BOUNDARY: u8 = 0;
/// A term between the texts of one field, so that no phrase spans two. It is no word.
const GAP: &[u8] = b"\x01";

/// The words that an index leaves out unless it names its own.
pub(super) const STOP_WORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the their then there \
                                     these they this to was will with";

/// The terms of one document in one field.
#[derive(Clone, PartialEq)]
pub(crate) struct Terms {
    bytes: Box<[u8]>,
    /// The [`digest`] of the strings that they were made of.
    source: u64,
}

impl Terms {
    /// The words of `texts`. With `keeps_empty`, an empty text is a term.
    pub(super) fn of_texts(texts: &[&[u8]], stop_words: &BTreeSet<Vec<u8>>, keeps_empty: bool) -> Terms {
        let mut all = vec![BOUNDARY];
        for (nth, text) in texts.iter().enumerate() {
            if nth > 0 {
                push(&mut all, GAP);
            }
            if text.is_empty() && keeps_empty {
                push(&mut all, b"");
            }
            each_word(text, stop_words, |word| push(&mut all, word));
        }
        Terms { bytes: all.into(), source: digest(texts) }
    }

    /// The tags in `values`, which a `separator` splits. Spaces around these parts do not count.
    pub(super) fn of_tags(
        values: &[&[u8]],
        separator: Option<u8>,
        keeps_case: bool,
        keeps_empty: bool,
    ) -> Terms {
        let mut all = vec![BOUNDARY];
        let parts = values.iter().flat_map(|value| value.split(|byte| Some(*byte) == separator));
        for part in parts.map(|part| if separator.is_some() { part.trim_ascii() } else { part }) {
            if keeps_empty || !part.is_empty() {
                push(&mut all, &normalized(part, keeps_case));
            }
        }
        Terms { bytes: all.into(), source: digest(values) }
    }

    /// Whether they were made of these `strings`. That is far quicker to find out than to make them again.
    pub(super) fn are_of(&self, strings: &[&[u8]]) -> bool {
        self.source == digest(strings)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes[1..].split_inclusive(|byte| *byte == BOUNDARY).map(|term| &term[..term.len() - 1])
    }

    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        mover.slice(&mut self.bytes);
    }
}

fn digest(strings: &[&[u8]]) -> u64 {
    strings.iter().fold(0, |seed, string| xxhash_rust::xxh3::xxh3_64_with_seed(string, seed))
}

fn push(all: &mut Vec<u8>, term: &[u8]) {
    all.extend_from_slice(term);
    all.push(BOUNDARY);
}

/// Whether a byte belongs to a word without being escaped.
pub(super) fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Visits the words of `text` in lower case. A backslash makes the next character a part of its word.
pub(super) fn each_word(text: &[u8], stop_words: &BTreeSet<Vec<u8>>, mut visit: impl FnMut(&[u8])) {
    let (mut word, mut bytes) = (Vec::new(), text.iter().copied());
    loop {
        match bytes.next() {
            Some(b'\\') => word.extend(bytes.next().filter(|byte| !byte.is_ascii_control())),
            Some(byte) if is_letter(byte) => word.push(byte),
            end => {
                lower(&mut word);
                if !word.is_empty() && !stop_words.contains(&word) {
                    visit(&word);
                }
                word.clear();
                if end.is_none() {
                    return;
                }
            }
        }
    }
}

/// The term that stands for a tag, or for a word of a query.
pub(crate) fn normalized(text: &[u8], keeps_case: bool) -> Vec<u8> {
    /// UTF-8's overlong zero, which valid text never has.
    const ZERO: &[u8] = b"\xc0\x80";
    let mut term = text.to_vec();
    if !keeps_case {
        lower(&mut term);
    }
    if term.contains(&BOUNDARY) {
        Vec::from_iter(term.split(|byte| *byte == BOUNDARY)).join(ZERO)
    } else {
        term
    }
}

fn lower(text: &mut Vec<u8>) {
    match (!text.is_ascii()).then(|| str::from_utf8(text)) {
        Some(Ok(valid)) => *text = String::from_iter(valid.chars().flat_map(char::to_lowercase)).into(),
        _ => text.make_ascii_lowercase(),
    }
}

/// What a query looks for among terms.
pub(crate) enum Pattern {
    /// These bytes, with the boundaries that it needs.
    Substring(Vec<u8>),
    /// A term that matches this glob.
    Glob(Vec<u8>),
}

impl Pattern {
    /// These terms in a row.
    pub(super) fn phrase(terms: &[Vec<u8>]) -> Pattern {
        Pattern::affix(&terms.join(&BOUNDARY), (false, false))
    }

    /// A term that has `part`, and may have more before and after it.
    pub(super) fn affix(part: &[u8], (more_before, more_after): (bool, bool)) -> Pattern {
        let edge = |is_open| if is_open { &[][..] } else { &[BOUNDARY] };
        Pattern::Substring([edge(more_before), part, edge(more_after)].concat())
    }

    pub(super) fn is_in(&self, terms: &Terms) -> bool {
        match self {
            Pattern::Substring(bytes) => memchr::memmem::find(&terms.bytes, bytes).is_some(),
            Pattern::Glob(glob) => terms.iter().any(|term| term != GAP && glob_match(glob, term, false)),
        }
    }

    /// The time that [`Pattern::is_in`] may take.
    pub(super) fn cost_ns(&self, terms: &Terms) -> usize {
        match self {
            Pattern::Substring(bytes) => bytes.len() + terms.bytes.len() / 8,
            Pattern::Glob(glob) => glob.len() * terms.bytes.len(),
        }
    }

    /// Ranges of postings, each of which names all documents that have it.
    pub(super) fn postings(&self) -> impl Iterator<Item = RangeInclusive<u128>> {
        let bytes = if let Pattern::Substring(bytes) = self { &**bytes } else { &[] };
        // What comes before the first boundary is the end of some term.
        let parts = bytes.split_inclusive(|byte| *byte == BOUNDARY).skip(1);
        let of_part = |part: &[u8]| match part.strip_suffix(&[BOUNDARY]) {
            Some(term) => [Some(column::of_term(term)), None],
            None => [Some(column::of_prefix(part)), column::of_long_prefix(part)],
        };
        parts.flat_map(of_part).flatten()
    }
}
