//! Values that Redis or Valkey accept and that Shoal has no use for, with the nearest ones that it has.
//!
//! A node starts with such a value, and its log names the substitute. CONFIG SET refuses it.

use super::table::{Id, Kind};
use super::{id, notify};

/// The letter of `notify-keyspace-events` for the events of arrays, which Shoal does not have.
const ARRAY_EVENTS: char = 'a';

/// The value that stands in for `given`, which the directive has refused; `None` if that is simply wrong.
pub(super) fn nearest(id: Id, given: &str) -> Option<String> {
    if id == id::NOTIFY_KEYSPACE_EVENTS {
        return Some(given.replace(ARRAY_EVENTS, "")).filter(|letters| notify::parse(letters).is_some());
    }
    let lower = given.to_ascii_lowercase();
    let nearest = match (id.name(), lower.as_str()) {
        (_, "yes") if matches!(id.row().kind, Kind::OnlyNo(_)) => "no",
        ("repl-diskless-load", "flushdb") => "flush-before-load",
        ("cluster-slot-stats-enabled", kinds)
            if kinds.split(' ').all(|kind| ["cpu", "net", "mem"].contains(&kind)) =>
        {
            "yes"
        }
        ("locale-collate", locale) if !locale.contains(' ') => "C",
        _ => return None,
    };
    Some(nearest.into())
}
