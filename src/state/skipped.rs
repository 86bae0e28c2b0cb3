//! The keys that `skip-unknown-types` has left out: of a file, a log or an import.

use crate::store::rdb::file::{Unknown, quoted};
use hashbrown::HashSet;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How many keys are named one by one, and how many types are counted apart.
const MAX_NAMED: u64 = 100;
const MAX_KINDS: usize = 32;
/// How many keys are remembered so that they count once, however often they change.
const MAX_REMEMBERED: usize = 1 << 20;

/// The keys so far.
#[derive(Default)]
pub(crate) struct Skipped {
    keys: u64,
    /// By the name of the type, or of the command that has made the key.
    by_kind: BTreeMap<String, u64>,
    seen: HashSet<u64>,
}

impl Skipped {
    /// Counts a key, unless it has been counted. Returns the line that names it, if it is among the first.
    pub(crate) fn add(&mut self, Unknown { db, key, kind }: &Unknown) -> Option<String> {
        let hash = xxh3_64_with_seed(key, *db as u64);
        if self.seen.contains(&hash) {
            return None;
        }
        if self.seen.len() < MAX_REMEMBERED {
            self.seen.insert(hash);
        }
        let is_apart = self.by_kind.len() < MAX_KINDS || self.by_kind.contains_key(kind);
        *self.by_kind.entry(if is_apart { kind.clone() } else { "other".into() }).or_default() += 1;
        self.keys += 1;
        let more = if self.keys == MAX_NAMED { "; further ones are only counted" } else { "" };
        (self.keys <= MAX_NAMED)
            .then(|| format!("key {} of database {db} is left out ({kind}){more}", quoted(key)))
    }

    /// Their number.
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// Whether any is of this `kind`.
    pub(crate) fn has(&self, kind: &str) -> bool {
        self.by_kind.contains_key(kind)
    }

    /// Their numbers by type, as `array=2,TSDB-TYPE=1`.
    pub(crate) fn kinds(&self) -> String {
        self.by_kind.iter().map(|(kind, keys)| format!("{kind}={keys}")).collect::<Vec<_>>().join(",")
    }
}

impl super::State {
    /// Counts and logs a key that is left out.
    pub(crate) fn note_skipped(&self, unknown: &Unknown) {
        if let Some(line) = self.skipped.lock().add(unknown) {
            tracing::warn!("skip-unknown-types: {}", self.config.for_log(&line));
        }
    }

    /// Logs how many keys have been left out, if any have.
    pub(crate) fn report_skipped(&self) {
        let skipped = self.skipped.lock();
        if skipped.keys > 0 {
            tracing::warn!(
                "skip-unknown-types has left out {} keys so far: {}",
                skipped.keys,
                skipped.kinds()
            );
        }
    }
}
