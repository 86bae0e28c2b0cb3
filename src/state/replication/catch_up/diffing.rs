//! Compares the long values of keys that differ, so that only their differences are sent (`store/diff.rs`).
//!
//! That happens while the other keys are being sent, as a long value may first change in any round. So the replica describes the
//! value that a key had before the catch-up, whatever parts have arrived since.

use super::large::is_large;
use super::messages::Answer;
use crate::state::keyspace::partition::{DbKey, Dbs, Partition};
use crate::store::diff::{CHUNK_BYTES, Describer, Differ, Difference, Outcome, Question, Reply, Slice};
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use std::collections::{BTreeMap, BTreeSet};

/// A collection is compared if it takes as much memory as this many parts.
const COMPARED_PARTS: usize = 8;
/// The most values of a partition that are compared at a time. They share their round trips.
const MAX_VALUES: usize = 256;
/// A query or an answer takes no further value once it has this many bytes.
const MESSAGE_BYTES: usize = 64 << 10;
/// A primary's slice of work takes as long as hashing this many parts.
const SLICE_PARTS: usize = 64;

/// Whether a value that differs is compared, if parts have `size` bytes. A string has mostly been replaced, and must be longer.
pub(super) fn is_worth_comparing(entry: &Entry, size: usize) -> bool {
    match entry.value() {
        // Each question has the key.
        _ if entry.key().len() > MESSAGE_BYTES / 4 => false,
        ValueRef::Object(object) => object.weight() > size.saturating_mul(COMPARED_PARTS),
        _ => is_large(entry, size),
    }
}

/// The values that a primary compares.
#[derive(Default)]
pub(super) struct Diffs {
    waiting: BTreeSet<DbKey>,
    running: BTreeMap<DbKey, Differ>,
    /// The memory of the longest string that is being compared, and of the longest that is to be patched.
    compared_string_bytes: usize,
    patched_string_bytes: usize,
}

impl Diffs {
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.running.len()
    }

    pub(super) fn contains(&self, key: &DbKey) -> bool {
        self.waiting.contains(key) || self.running.contains_key(key)
    }

    /// The memory that a write may take. A string is compared and sent from a snapshot, so the next write copies it. Few long strings are
    /// changed in place, so this allows for one.
    pub(super) fn snapshot_bytes(&self) -> usize {
        self.patched_string_bytes.max(if self.running.is_empty() { 0 } else { self.compared_string_bytes })
    }

    pub(super) fn insert(&mut self, key: DbKey) {
        self.waiting.insert(key);
    }

    /// Does a slice of work, and passes on the outcome of each comparison that `ends`. Returns false if the replica has to be asked next.
    pub(super) fn advance(
        &mut self,
        dbs: &mut Dbs,
        size: usize,
        mut ends: impl FnMut(DbKey, Outcome),
    ) -> bool {
        let (before, is_first) = (self.len(), self.running.is_empty());
        while self.running.len() < MAX_VALUES
            && let Some(key) = self.waiting.pop_first()
        {
            // With the tiny parts of a simulation, chunks are as tiny.
            let begin = |entry: &mut Entry| {
                let string_bytes = if entry.object().is_none() { entry.weight() } else { 0 };
                self.compared_string_bytes = self.compared_string_bytes.max(string_bytes);
                Differ::begin(entry, fastrand::u64(..), size.min(CHUNK_BYTES))
            };
            match entry_of(dbs, &key).and_then(begin) {
                Some(differ) => drop(self.running.insert(key, differ)),
                None => ends(key, Outcome::default()),
            }
        }
        // The replica is asked before this node reads the values, so that both do that at once.
        if is_first {
            return false;
        }
        let mut slice = Slice::new(size * SLICE_PARTS);
        let mut ended = Vec::new();
        for (key, differ) in &mut self.running {
            if !slice.is_over() && differ.advance(entry_of(dbs, key), &mut slice) {
                ended.push(key.clone());
            }
        }
        for (key, differ) in ended.iter().filter_map(|key| self.running.remove_entry(key)) {
            let outcome = differ.finish(dbs[key.0].find(hash(&key.1), &key.1));
            if let Some(Difference::Text { scanned, .. }) = &outcome.difference {
                self.patched_string_bytes = self.patched_string_bytes.max(scanned.capacity());
            }
            ends(key, outcome);
        }
        slice.has_begun() || self.len() < before
    }

    /// What to ask the replica; nothing while only this node has work to do.
    pub(super) fn questions(&self) -> Vec<(DbKey, Question)> {
        within_message(
            self.running.iter().filter_map(|(key, differ)| Some((key.clone(), differ.question()?))),
        )
    }

    /// Takes the `replies` to the first of these `questions`.
    pub(super) fn take(&mut self, questions: &[(DbKey, Question)], replies: Vec<Reply>) {
        for ((key, _), reply) in questions.iter().zip(replies) {
            if let Some(differ) = self.running.get_mut(key) {
                differ.take(reply);
            }
        }
    }
}

fn entry_of<'d>(dbs: &'d mut Dbs, (db, key): &DbKey) -> Option<&'d mut Entry> {
    dbs[*db].find_to_follow(hash(key), key)
}

/// The first of `all` that make a message, and at least one.
fn within_message<T: serde::Serialize>(all: impl Iterator<Item = T>) -> Vec<T> {
    let fits = |bytes: &mut usize, next: T| {
        let before = *bytes;
        *bytes += postcard::serialized_size(&next).unwrap_or(0);
        (before < MESSAGE_BYTES).then_some(next)
    };
    all.scan(0, fits).collect()
}

impl Partition {
    /// At a replica that is receiving parts: the answer to `questions`; `None` if this has only done a slice of the work.
    pub(super) fn describe_values(&mut self, questions: &[(DbKey, Question)]) -> Option<Answer> {
        let mut slice = Slice::new(super::PART_BYTES * SLICE_PARTS);
        for (key, question) in questions {
            let Some((mut entry, describers)) = self.before_catch_up(key) else { return Some(Answer::Later) };
            let describer = describers
                .entry(key.clone())
                .or_insert_with(|| Describer::begin(entry.as_deref_mut(), question));
            describer.prepare(entry, question, &mut slice).then_some(())?;
        }
        let describers = self.describers()?;
        let replies = questions.iter().map(|(key, question)| describers[key].reply(question));
        Some(Answer::Values(within_message(replies)))
    }
}
