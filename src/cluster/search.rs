//! The settings that define search indexes and their aliases (`state/search.rs`), as far as the metadata knows them.
//!
//! Another setting counts their changes: the *revision*. A change that names a revision counts only if that is the next one.

use super::key::{Entry, Family, Key};
use super::metadata::{Agreed, Setting};

impl Setting {
    pub fn is_of_search(&self) -> bool {
        Family::Search.contains(self)
    }
}

/// Skips the indexes and aliases, of which there may be thousands, without looking at them.
pub fn besides_search(settings: &Agreed) -> impl Iterator<Item = (&Setting, &Option<Vec<u8>>)> {
    let skipped = Family::Search.names();
    settings.range(..skipped.start).chain(settings.range(skipped.end..))
}

pub fn is_revision(setting: &Setting) -> bool {
    Key::of(setting) == Some(Key::SearchRevision)
}

pub fn revision(settings: &Agreed) -> u64 {
    let value = Key::SearchRevision.value_in(settings).and_then(<[u8]>::first_chunk);
    value.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// The part of a change that makes it follow this `revision`.
pub fn after(revision: u64) -> Entry {
    Key::SearchRevision.entry(Some((revision + 1).to_le_bytes().into()))
}

/// Whether `change` names another revision than the one after that of the `settings`.
pub(super) fn is_outdated(settings: &Agreed, change: &(Setting, Option<Vec<u8>>)) -> bool {
    is_revision(&change.0) && *change != after(revision(settings))
}
