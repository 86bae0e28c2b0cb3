//! The languages whose words can be reduced to stems, by the Snowball algorithms.

use super::words::{shown, unsupported};
use rust_stemmers::{Algorithm, Stemmer};
use std::borrow::Cow;

/// No language has longer words, and some algorithms take quadratic time.
const MAX_WORD_BYTES: usize = 128;
/// The time that it takes to stem a word.
pub(super) const STEM_NS: usize = 300;

/// Those that Redis knows, in the order of their numbers in its files.
pub(crate) const LANGUAGES: [(&str, Option<Algorithm>); 29] = [
    ("english", Some(Algorithm::English)),
    ("arabic", Some(Algorithm::Arabic)),
    ("basque", None),
    ("catalan", None),
    ("chinese", None),
    ("danish", Some(Algorithm::Danish)),
    ("dutch", Some(Algorithm::Dutch)),
    ("finnish", Some(Algorithm::Finnish)),
    ("french", Some(Algorithm::French)),
    ("german", Some(Algorithm::German)),
    // The library's algorithm panics on words such as "αντιθετε".
    ("greek", None),
    ("hindi", None),
    ("hungarian", Some(Algorithm::Hungarian)),
    ("italian", Some(Algorithm::Italian)),
    ("indonesian", None),
    ("irish", None),
    ("lithuanian", None),
    ("nepali", None),
    ("norwegian", Some(Algorithm::Norwegian)),
    ("portuguese", Some(Algorithm::Portuguese)),
    ("romanian", Some(Algorithm::Romanian)),
    ("russian", Some(Algorithm::Russian)),
    ("spanish", Some(Algorithm::Spanish)),
    ("swedish", Some(Algorithm::Swedish)),
    ("tamil", Some(Algorithm::Tamil)),
    ("turkish", Some(Algorithm::Turkish)),
    ("armenian", None),
    ("serbian", None),
    ("yiddish", None),
];

#[derive(Clone, Copy, PartialEq)]
pub struct Language {
    pub name: &'static str,
    algorithm: Algorithm,
}

impl Language {
    pub const ENGLISH: Language = Language { name: "english", algorithm: Algorithm::English };

    /// The language with this `name`, in any case. `unknown` is the error for one that Redis lacks too.
    pub fn parse(name: &[u8], unknown: &str) -> Result<Language, String> {
        match LANGUAGES.into_iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())) {
            Some((name, Some(algorithm))) => Ok(Language { name, algorithm }),
            Some(_) => Err(unsupported(&format!("LANGUAGE {}", shown(name)), "stemmer for it")),
            None => Err(unknown.into()),
        }
    }

    /// The stem of a `word` in lower case, unless that is the word itself.
    pub(super) fn stem(self, word: &[u8]) -> Option<Cow<'_, str>> {
        if word.len() > MAX_WORD_BYTES {
            return None;
        }
        let word = str::from_utf8(word).ok()?;
        let stemmer = Stemmer::create(self.algorithm);
        // Russian is written both with and without these dots. Redis's version of the algorithm knows that.
        let stem = if self.algorithm == Algorithm::Russian && word.contains('ё') {
            stemmer.stem(&word.replace('ё', "е")).into_owned().into()
        } else {
            stemmer.stem(word)
        };
        Some(stem).filter(|stem| stem != word && !stem.is_empty())
    }
}
