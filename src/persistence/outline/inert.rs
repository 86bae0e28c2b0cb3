//! The options of an index that Shoal lacks, but that do not decide which keys are its documents.
//!
//! A client that asks for one is refused. An index that comes from another server is worth more without them than not at all.

use crate::store::index::language::Language;
use crate::store::index::words::{Words, keyword, number};
use std::collections::BTreeSet;

/// The `words` that follow the name in FT.CREATE without such options, and the names of those, if there were any.
pub(crate) fn strip(words: &[Vec<u8>]) -> (Vec<Vec<u8>>, Option<String>) {
    let all = Vec::from_iter(words.iter().map(Vec::as_slice));
    let (mut left, mut kept, mut names, mut in_fields) = (Words(&all), Vec::new(), BTreeSet::new(), false);
    while let Some(word) = left.next() {
        let (option, operand) = (keyword(word), left.0.first().copied().unwrap_or_default());
        // Only its operand tells an option of a field from a field of that name.
        match (in_fields, &*option) {
            (false, "SKIPINITIALSCAN") => {}
            (false, "LANGUAGE_FIELD" | "SCORE_FIELD" | "PAYLOAD_FIELD" | "TEMPORARY") => _ = left.next(),
            (true, "PHONETIC") if keyword(operand).starts_with("DM:") => _ = left.next(),
            (false, "LANGUAGE") if Language::parse(operand, "").is_err() => _ = left.next(),
            (false, "PREFIX" | "STOPWORDS") => {
                let count = number::<usize>(operand).unwrap_or(0).saturating_add(1);
                kept.push(word);
                kept.extend(std::iter::from_fn(|| left.next()).take(count));
                continue;
            }
            _ => {
                in_fields |= option == "SCHEMA";
                kept.push(word);
                continue;
            }
        }
        names.insert(option);
    }
    let names = (!names.is_empty()).then(|| Vec::from_iter(names).join(", "));
    (kept.into_iter().map(Vec::from).collect(), names)
}
