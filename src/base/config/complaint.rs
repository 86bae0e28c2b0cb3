//! Describes a wrong line of the configuration without showing a secret.
//!
//! A wrong line is often a mistyped password: joined to its name, on the line of another directive, or on a line
//! of its own. So a word is shown only where it is known to be something else.

use super::encoding::{odd_space, to_bytes};
use super::file::is_directive;
use super::table::Id;
use crate::error::{BadDirective, Error, Place};
use crate::text::words::quote;
use strsim::levenshtein;

const HIDDEN: &str = "<hidden>";

/// No directive has a longer name.
const MAX_NAME_BYTES: usize = 64;

/// The error for the line with these `words`.
pub(super) fn bad(place: &Place, words: &[String], reason: impl Into<String>, expected: &str) -> Error {
    let (first, values) = words.split_first().map_or(("", words), |(first, values)| (first.as_str(), values));
    let is_stray = |name: &&str| {
        values.is_empty() && *place != Place::CommandLine && !is_directive(name) && closest(name).is_none()
    };
    let name = Some(name_in(first)).filter(|name| !is_stray(name)).unwrap_or_default();
    let harmless = if name == first { harmless(name, values) } else { 0 };
    let mut line = vec![name.to_string()];
    line.extend(values[..harmless].iter().map(|value| quote(&to_bytes(value))));
    if name != first || harmless < values.len() {
        line.push(HIDDEN.into());
    }
    let hint = odd_space(&to_bytes(&words.join(" "))).map_or_else(String::new, |odd| format!("; {odd}"));
    Error::Directive(Box::new(BadDirective {
        place: place.clone(),
        name: name.into(),
        reason: reason.into() + &hint,
        expected: expected.into(),
        line: line.join(" ").trim_start().into(),
    }))
}

/// The error for a line whose first word is no directive.
pub(super) fn unknown(place: &Place, words: &[String]) -> Error {
    let name = words.first().map_or("", |first| name_in(first));
    if is_directive(name) {
        return bad(place, words, "a plain space must separate the name from its value", "");
    }
    let perhaps = closest(name).map(|id| format!("perhaps {}", id.name()));
    bad(place, words, "no such directive", &perhaps.unwrap_or_default())
}

/// The beginning of `word` that may be a name: `requirepass` of `requirepass=word` and of `requirepassword`.
pub(super) fn name_in(word: &str) -> &str {
    let is_in_names = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let name = &word[..word.bytes().take(MAX_NAME_BYTES).take_while(is_in_names).count()];
    let begins_with =
        |secret: &str| name.get(..secret.len()).filter(|start| start.eq_ignore_ascii_case(secret));
    if is_directive(name) { name } else { names_of_secrets().find_map(begins_with).unwrap_or(name) }
}

/// Whether the value after this name may be a secret: the name is that of a sensitive directive, or similar to
/// one.
pub(super) fn may_be_secret(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    let telling = ["pass", "auth", "user", "secret", "token", "rename"];
    match Id::find(name) {
        Some(id) => id.row().sensitive,
        None => {
            telling.iter().any(|part| lower.contains(part))
                || closest(name_in(name)).is_some_and(|id| id.row().sensitive)
        }
    }
}

/// How many of the `values` after `name` may be shown.
fn harmless(name: &str, values: &[String]) -> usize {
    let most = match Id::find(name).or_else(|| closest(name).filter(|_| !is_directive(name))) {
        _ if may_be_secret(name) => 0,
        Some(id) if id.row().kind.takes_words() => values.len(),
        Some(_) => 1,
        None => usize::from(name.eq_ignore_ascii_case("include")),
    };
    let leads_to_secret = |value: &String| {
        let value = value.to_ascii_lowercase();
        // An ACL rule, an address with a password, or another directive on the same line.
        value.starts_with('>')
            || value.contains(['@', ' '])
            || names_of_secrets().chain(["rename-command"]).any(|secret| value.contains(secret))
    };
    values.iter().take(most).take_while(|value| !leads_to_secret(value)).count()
}

fn names_of_secrets() -> impl Iterator<Item = &'static str> {
    let rows = Id::all().map(Id::row).filter(|row| row.sensitive);
    rows.flat_map(|row| [row.name, row.alias]).filter(|name| !name.is_empty())
}

/// The directive with the most similar name, if the difference looks like a typing error: at most half of the
/// letters, and no more than three.
pub(super) fn closest(name: &str) -> Option<Id> {
    let name = &name.to_ascii_lowercase();
    let most = (name.len() / 2).min(3);
    let to = |id: Id| {
        let row = id.row();
        let alias = if row.has_alias() { levenshtein(name, row.alias) } else { usize::MAX };
        levenshtein(name, row.name).min(alias)
    };
    Id::all()
        .map(|id| (to(id), id))
        .min_by_key(|(slips, _)| *slips)
        .filter(|(slips, _)| *slips <= most)
        .map(|(_, id)| id)
}
