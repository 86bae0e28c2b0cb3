//! The settings that define search indexes and their aliases (`state/search.rs`), as far as the metadata knows them.
//!
//! Another setting counts their changes: the *revision*. A change that names a revision counts only if that is the next one.

use super::metadata::Setting;
use std::collections::BTreeMap;

/// How their names begin.
pub(crate) const PREFIX: &str = "search ";
const REVISION: &str = "revision of search";

impl Setting {
    pub(crate) fn is_of_search(&self) -> bool {
        matches!(self, Setting::Directive(name) if name.starts_with(PREFIX))
    }
}

pub(crate) fn is_revision(setting: &Setting) -> bool {
    matches!(setting, Setting::Directive(name) if name == REVISION)
}

pub(crate) fn revision(settings: &BTreeMap<Setting, Option<Vec<u8>>>) -> u64 {
    let value =
        settings.get(&Setting::Directive(REVISION.into())).and_then(|value| value.as_ref()?.first_chunk());
    value.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// The part of a change that makes it follow this `revision`.
pub(crate) fn after(revision: u64) -> (Setting, Option<Vec<u8>>) {
    (Setting::Directive(REVISION.into()), Some((revision + 1).to_le_bytes().into()))
}

/// Whether `change` names another revision than the one after that of the `settings`.
pub(super) fn is_outdated(
    settings: &BTreeMap<Setting, Option<Vec<u8>>>,
    change: &(Setting, Option<Vec<u8>>),
) -> bool {
    is_revision(&change.0) && *change != after(revision(settings))
}
