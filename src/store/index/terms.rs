//! The words of a text and the tags of a field, as an index keeps them, and the patterns that a query looks for.
//!
//! Terms are stored in their order, with a zero byte before and after each. So a word, a phrase, a prefix and a suffix are all
//! found by one search for a substring. If any words differ from their stems, these stems follow in the same way, and then a trailer:
//!
//! ```text
//! 0 red 0 socks 0 | 0 sock 0 | the length of the first part | HAS_STEMS
//! ```

use super::column;
use super::language::{Language, STEM_NS};
use super::schema::{Field, Kind, Schema};
use crate::budget::Budget;
use crate::defrag::Mover;
use shoal_base::text::glob::glob_match;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const BOUNDARY: u8 = 0;
/// UTF-8's overlong zero, which valid text never has.
const ZERO: &[u8] = b"\xc0\x80";
/// A term between the texts of one field, so that no phrase spans two. It is no word.
const GAP: &[u8] = b"\x01";
const HAS_STEMS: u8 = 1;
const TRAILER_BYTES: usize = size_of::<usize>() + 1;
/// As in Redis, shorter words of a document get no stem.
const MIN_STEMMED_BYTES: usize = 4;
/// Scoring a document cannot pause, so it counts the occurrences of terms only in so much of each field.
pub(super) const MAX_SCORED_BYTES: usize = 256 << 10;
/// So many bytes are split between two looks at the budget, and each takes this time.
const CHUNK_BYTES: usize = 4 << 10;
const BYTE_NS: usize = 15;
/// No query can spell a longer term. Only its ASCII letters are put in lower case, which takes no copy and little time.
const MAX_NORMALIZED_BYTES: usize = 1 << 20;

/// The words that an index leaves out unless it names its own.
pub(super) const STOP_WORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the their then there \
                                     these they this to was will with";

/// The terms of one document in one field.
#[derive(PartialEq)]
pub struct Terms {
    bytes: Box<[u8]>,
    /// The [digest](Strings::digest) of the strings that they were made of.
    pub(super) source: u64,
}

impl Terms {
    /// The words of a `text` in lower case.
    pub(super) fn of_text(text: &[u8], stop_words: &BTreeSet<Vec<u8>>) -> Terms {
        let mut splitter = Splitter::new(0, text.len() + 2);
        splitter.add_text(text, stop_words);
        splitter.end_word(stop_words);
        splitter.finish()
    }

    /// Whether any of these `terms` is among them. The answer means nothing if the `budget` is overdrawn then.
    pub(super) fn have_any(&self, terms: &BTreeSet<Vec<u8>>, budget: &mut Budget) -> bool {
        if self.bytes.len() < CHUNK_BYTES || terms.len() > 16 {
            return budget.allows(2 * self.bytes.len()) && self.iter().any(|term| terms.contains(term));
        }
        let mut patterns = terms.iter().map(|term| Pattern::exact(term));
        patterns.any(|pattern| budget.allows(pattern.cost_ns(self)) && pattern.is_in(self))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        split(self.parts().0)
    }

    pub(super) fn stems(&self) -> impl Iterator<Item = &[u8]> {
        split(self.parts().1)
    }

    /// The terms, or else the stems, that a score looks at.
    pub(super) fn scored(&self, is_stem: bool) -> impl Iterator<Item = &[u8]> {
        let part = if is_stem { self.parts().1 } else { self.parts().0 };
        let end = memchr::memrchr(BOUNDARY, &part[..part.len().min(MAX_SCORED_BYTES)]).unwrap_or(0);
        split(&part[..=end])
    }

    /// The number of words in a text.
    pub(super) fn count(&self) -> usize {
        let occurrences = |byte| memchr::memchr_iter(byte, self.parts().0).count();
        occurrences(BOUNDARY) - 1 - occurrences(GAP[0])
    }

    /// The terms and the stems, both with their boundaries.
    fn parts(&self) -> (&[u8], &[u8]) {
        match self.bytes.split_last_chunk::<TRAILER_BYTES>() {
            Some((both, [len @ .., HAS_STEMS])) => both.split_at(usize::from_le_bytes(*len)),
            _ => (&self.bytes, &[BOUNDARY]),
        }
    }

    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        mover.slice(&mut self.bytes);
    }
}

fn split(terms: &[u8]) -> impl Iterator<Item = &[u8]> {
    terms[1..].split_inclusive(|byte| *byte == BOUNDARY).map(|term| &term[..term.len() - 1])
}

/// The strings that a document has for a field.
#[derive(Default)]
pub(super) struct Strings<'a> {
    /// One after the other.
    bytes: Cow<'a, [u8]>,
    ends: SmallVec<usize, 1>,
}

impl<'a> Strings<'a> {
    pub(super) fn one(bytes: Cow<'a, [u8]>) -> Strings<'a> {
        Strings { ends: SmallVec::from([bytes.len()]), bytes }
    }

    pub(super) fn with_capacity(count: usize, bytes: usize) -> Strings<'a> {
        Strings { bytes: Vec::with_capacity(bytes).into(), ends: SmallVec::with_capacity(count) }
    }

    pub(super) fn push(&mut self, string: &[u8]) {
        self.bytes.to_mut().extend_from_slice(string);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// They themselves, unless they are a part of the document.
    pub(super) fn if_copied(self) -> Option<Strings<'static>> {
        let Cow::Owned(bytes) = self.bytes else { return None };
        Some(Strings { bytes: bytes.into(), ends: self.ends })
    }

    /// Tells whether terms were made of them, which is far quicker than to make these again.
    pub(super) fn digest(&self) -> u64 {
        let add = |(start, seed), end: &usize| {
            (*end, xxhash_rust::xxh3::xxh3_64_with_seed(&self.bytes[start..*end], seed))
        };
        self.ends.iter().fold((0, 0), add).1
    }

    /// The most bytes that their terms take.
    pub(super) fn most_term_bytes(&self) -> usize {
        // A zero gets one byte longer, and so do three capitals whose UTF-8 begins with the other two.
        let longer = [BOUNDARY, 0xc4, 0xc8].map(|byte| memchr::memchr_iter(byte, &self.bytes).count());
        1 + self.bytes.len() + 3 * self.ends.len() + longer.iter().sum::<usize>()
    }
}

/// Makes the terms of some strings. It can pause anywhere.
pub(super) struct Splitter {
    /// The digest of the strings.
    pub(super) source: u64,
    /// How many of the strings it has passed, and how many of their bytes.
    nth: usize,
    at: usize,
    /// The terms so far, and where the unfinished one begins.
    all: Vec<u8>,
    start: usize,
    is_escaped: bool,
    /// The stems so far, each after a boundary.
    stems: Vec<u8>,
}

impl Splitter {
    pub(super) fn new(source: u64, capacity: usize) -> Splitter {
        let mut all = Vec::with_capacity(capacity);
        all.push(BOUNDARY);
        Splitter { source, nth: 0, at: 0, all, start: 1, is_escaped: false, stems: Vec::new() }
    }

    /// Goes on with the `strings` of a `field`; returns whether it is done.
    pub(super) fn go_on(
        &mut self,
        strings: &Strings,
        schema: &Schema,
        field: &Field,
        budget: &mut Budget,
    ) -> bool {
        while let Some(&end) = strings.ends.get(self.nth) {
            let chunk = &strings.bytes[self.at..end.min(self.at + CHUNK_BYTES)];
            self.at += chunk.len();
            let is_end = self.at == end;
            self.nth += usize::from(is_end);
            let is_last = self.nth == strings.ends.len();
            if let Kind::Tag(separator) = field.kind {
                self.add_tags(chunk, is_end, separator, field);
            } else {
                let first = self.start;
                self.add_text(chunk, &schema.stop_words);
                if is_end {
                    self.end_word(&schema.stop_words);
                    self.end_term(chunk.is_empty() && field.options.keeps_empty);
                    self.all.extend_from_slice(GAP);
                    self.end_term(!is_last);
                }
                if !field.options.is_unstemmed {
                    self.add_stems(first, schema.language, budget);
                }
            }
            budget.spend((chunk.len() + 2) * BYTE_NS);
            if budget.is_spent() && !is_last {
                return false;
            }
        }
        true
    }

    pub(super) fn bytes(&self) -> usize {
        self.all.capacity() + self.stems.capacity()
    }

    /// The most bytes that it allocates next for its stems: to let them grow or, if it `is_done`, to join them with the terms.
    pub(super) fn further_bytes(&self, is_done: bool) -> usize {
        match self.stems.len() {
            0 => 0,
            len if is_done => self.all.len() + len,
            len => 2 * len,
        }
    }

    pub(super) fn finish(mut self) -> Terms {
        if !self.stems.is_empty() {
            let len = self.all.len().to_le_bytes();
            self.all = [&self.all[..], &self.stems, &[BOUNDARY], &len, &[HAS_STEMS]].concat();
        }
        Terms { bytes: self.all.into(), source: self.source }
    }

    /// Adds the stems of the finished words from the offset `first` on.
    fn add_stems(&mut self, first: usize, language: Language, budget: &mut Budget) {
        for word in split(&self.all[first - 1..self.start]).filter(|word| word.len() >= MIN_STEMMED_BYTES) {
            budget.spend(STEM_NS);
            if let Some(stem) = language.stem(word) {
                self.stems.push(BOUNDARY);
                self.stems.extend_from_slice(stem.as_bytes());
            }
        }
    }

    /// A backslash makes the next character a part of its word.
    fn add_text(&mut self, text: &[u8], stop_words: &BTreeSet<Vec<u8>>) {
        for &byte in text {
            if self.is_escaped {
                self.is_escaped = false;
                self.all.extend((!byte.is_ascii_control()).then_some(byte));
            } else if is_letter(byte) {
                self.all.push(byte);
            } else if byte == b'\\' {
                self.is_escaped = true;
            } else {
                self.end_word(stop_words);
            }
        }
    }

    fn end_word(&mut self, stop_words: &BTreeSet<Vec<u8>>) {
        self.is_escaped = false;
        if self.all.len() > self.start {
            self.normalize(false);
            self.end_term(!stop_words.contains(&self.all[self.start..]));
        }
    }

    /// If a `separator` splits the string, spaces around its parts do not count.
    fn add_tags(&mut self, chunk: &[u8], is_end: bool, separator: Option<u8>, field: &Field) {
        let mut parts = chunk.split(|byte| Some(*byte) == separator).peekable();
        while let Some(part) = parts.next() {
            let is_trimmed = separator.is_some();
            let is_first = self.all.len() == self.start;
            self.all.extend_from_slice(if is_trimmed && is_first { part.trim_ascii_start() } else { part });
            if is_end || parts.peek().is_some() {
                if is_trimmed {
                    self.all.truncate(self.start + self.all[self.start..].trim_ascii_end().len());
                }
                self.normalize(field.options.keeps_case);
                self.end_term(field.options.keeps_empty || self.all.len() > self.start);
            }
        }
    }

    /// Makes the unfinished term [`normalized`].
    fn normalize(&mut self, keeps_case: bool) {
        let term = &mut self.all[self.start..];
        let has_zero = term.contains(&BOUNDARY);
        if term.len() <= MAX_NORMALIZED_BYTES && (has_zero || !term.is_ascii()) {
            let term = normalized(term, keeps_case);
            self.all.truncate(self.start);
            return self.all.extend(term);
        }
        if has_zero {
            term.iter_mut().filter(|byte| **byte == BOUNDARY).for_each(|byte| *byte = ZERO[0]);
        }
        if !keeps_case {
            term.make_ascii_lowercase();
        }
    }

    fn end_term(&mut self, is_kept: bool) {
        if is_kept {
            self.all.push(BOUNDARY);
            self.start = self.all.len();
        } else {
            self.all.truncate(self.start);
        }
    }
}

/// Whether a byte belongs to a word without being escaped.
pub fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// The term that stands for a tag, or for a word of a query.
pub fn normalized(text: &[u8], keeps_case: bool) -> Vec<u8> {
    let mut term = text.to_vec();
    if !keeps_case {
        lower(&mut term);
    }
    if term.contains(&BOUNDARY) {
        term.chunks(1).flat_map(|byte| if byte == [BOUNDARY] { ZERO } else { byte }).copied().collect()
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
#[derive(Clone)]
pub enum Pattern {
    /// These bytes, with the boundaries that it needs.
    Substring(Vec<u8>),
    /// A word that differs from its stem, which is between these boundaries.
    Stem(Vec<u8>),
    /// A term that matches this glob.
    Glob(Vec<u8>),
}

impl Pattern {
    pub(super) fn exact(term: &[u8]) -> Pattern {
        Pattern::affix(term, (false, false))
    }

    pub(super) fn stem(stem: &[u8]) -> Pattern {
        Pattern::Stem([&[BOUNDARY], stem, &[BOUNDARY]].concat())
    }

    /// These terms in a row.
    pub(super) fn phrase(terms: &[Vec<u8>]) -> Pattern {
        Pattern::exact(&terms.join(&BOUNDARY))
    }

    /// A term that has `part`, and may have more before and after it.
    pub(super) fn affix(part: &[u8], (more_before, more_after): (bool, bool)) -> Pattern {
        let edge = |is_open| if is_open { &[][..] } else { &[BOUNDARY] };
        Pattern::Substring([edge(more_before), part, edge(more_after)].concat())
    }

    /// Its terms, unless it has wildcards.
    pub(super) fn whole_terms(&self) -> Option<impl Iterator<Item = &[u8]>> {
        let (Pattern::Substring(bytes) | Pattern::Stem(bytes)) = self else { return None };
        matches!(**bytes, [BOUNDARY, .., BOUNDARY]).then(|| split(bytes))
    }

    /// A hash that is the same at all nodes.
    pub(super) fn digest(&self, seed: u64) -> u64 {
        let (Pattern::Substring(bytes) | Pattern::Stem(bytes) | Pattern::Glob(bytes)) = self;
        xxhash_rust::xxh3::xxh3_64_with_seed(bytes, seed)
    }

    pub(super) fn is_in(&self, terms: &Terms) -> bool {
        match self {
            Pattern::Substring(bytes) => memchr::memmem::find(terms.parts().0, bytes).is_some(),
            Pattern::Stem(bytes) => memchr::memmem::find(terms.parts().1, bytes).is_some(),
            Pattern::Glob(_) => terms.iter().any(|term| self.fits(term)),
        }
    }

    /// Whether a `term` is one of those that a pattern with wildcards stands for.
    pub(super) fn fits(&self, term: &[u8]) -> bool {
        match self {
            Pattern::Substring(bytes) | Pattern::Stem(bytes) => match &**bytes {
                [BOUNDARY, prefix @ ..] => term.starts_with(prefix),
                [suffix @ .., BOUNDARY] => term.ends_with(suffix),
                infix => memchr::memmem::find(term, infix).is_some(),
            },
            Pattern::Glob(glob) => term != GAP && glob_match(glob, term, false),
        }
    }

    /// The time that [`Pattern::is_in`] may take.
    pub(super) fn cost_ns(&self, terms: &Terms) -> usize {
        match self {
            Pattern::Substring(bytes) => bytes.len() + terms.parts().0.len() / 8,
            Pattern::Stem(bytes) => bytes.len() + terms.parts().1.len() / 8,
            Pattern::Glob(glob) => glob.len() * terms.parts().0.len(),
        }
    }

    /// Ranges of postings, each of which names all documents that have it.
    pub(super) fn postings(&self) -> impl Iterator<Item = RangeInclusive<u128>> {
        let bytes = if let Pattern::Substring(bytes) | Pattern::Stem(bytes) = self { &**bytes } else { &[] };
        // What comes before the first boundary is the end of some term.
        let parts = bytes.split_inclusive(|byte| *byte == BOUNDARY).skip(1);
        let of_part = move |part: &[u8]| match part.strip_suffix(&[BOUNDARY]) {
            Some(stem) if matches!(self, Pattern::Stem(_)) => [Some(column::of_stem(stem)), None],
            Some(term) => [Some(column::of_term(term)), None],
            None => [Some(column::of_prefix(part)), column::of_long_prefix(part)],
        };
        parts.flat_map(of_part).flatten()
    }
}
