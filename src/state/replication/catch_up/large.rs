//! The large values of a catch-up, which are sent at the end of each of its rounds (`sending.rs`).
//!
//! They are [staged](crate::state::replication::staging) at the replica: whole, or as a patch if they have been compared with its
//! own (`diffing.rs`). Each round makes one pass over every value (`transfer.rs`), and the last one sets their keys.

use super::Abilities;
use super::diffing::Diffs;
use super::transfer::Transfer;
use crate::state::keyspace::partition::{DbKey, Dbs};
use crate::state::replication::effect;
use crate::state::replication::effect::staged::write_expect;
use crate::store::diff::Outcome;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A value is large if it takes as much memory as this many parts.
const LARGE_PARTS: usize = 128;

/// Whether a value is too large to be sent at once, if parts have `size` bytes.
pub(super) fn is_large(entry: &Entry, size: usize) -> bool {
    // The length is known at once, unlike the memory of a large table.
    matches!(entry.value(), ValueRef::Object(object) if object.len() > size)
        || entry.memory_bytes() > size.saturating_mul(LARGE_PARTS)
}

/// The keys that are sent last.
#[derive(Default)]
pub(super) struct LargeValues {
    /// What the replica can do.
    pub(super) abilities: Abilities,
    /// Those that are being compared. No pass is made until they have joined the others.
    pub(super) diffs: Diffs,
    keys: BTreeMap<DbKey, Large>,
    /// The key that this round has reached, and whether its pass is complete.
    current: Option<(DbKey, bool)>,
}

/// What is known and has been sent of one value.
#[derive(Default)]
struct Large {
    /// The outcome of its comparison, if there was one. The first pass takes the difference.
    compared: Outcome,
    /// `None` if nothing of it is staged.
    transfer: Option<Transfer>,
    is_patch: bool,
}

impl LargeValues {
    pub(super) fn new(abilities: Abilities) -> LargeValues {
        LargeValues { abilities, ..LargeValues::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len() + self.diffs.len()
    }

    pub(super) fn contains(&self, key: &DbKey) -> bool {
        self.keys.contains_key(key) || self.diffs.contains(key)
    }

    /// Adds a value that is sent whole.
    pub(super) fn insert(&mut self, db: usize, key: &[u8]) {
        self.keys.entry((db, key.into())).or_default();
    }

    pub(super) fn is_comparing(&self) -> bool {
        self.diffs.len() > 0
    }

    /// See [`Diffs::advance`].
    pub(super) fn compare_more(&mut self, dbs: &mut Dbs, size: usize) -> bool {
        let ends = |key, compared| drop(self.keys.insert(key, Large { compared, ..Large::default() }));
        self.diffs.advance(dbs, size, ends)
    }

    /// By how many bytes the replica grows for the next value whose transfer has not begun; 0 if there is none.
    pub(super) fn next_bytes(&self, dbs: &Dbs) -> usize {
        let next =
            self.keys.range((self.rest(), Bound::Unbounded)).find(|(_, large)| large.transfer.is_none());
        // A patch grows bit by bit, which the replica's room shows.
        let Some(((db, key), large)) = next.filter(|(_, large)| large.compared.difference.is_none()) else {
            return 0;
        };
        dbs[*db].find(hash(key), key).map_or(0, Entry::weight).saturating_sub(large.compared.their_bytes)
    }

    /// Where the keys begin that this round has yet to finish.
    fn rest(&self) -> Bound<DbKey> {
        match self.current.clone() {
            None => Bound::Unbounded,
            Some((key, true)) => Bound::Excluded(key),
            Some((key, false)) => Bound::Included(key),
        }
    }

    /// Writes about `size` bytes to `out`; returns whether the round is over.
    pub(super) fn send(&mut self, dbs: &mut Dbs, size: usize, out: &mut Vec<u8>) -> bool {
        loop {
            let Some((key, large)) = self.keys.range_mut((self.rest(), Bound::Unbounded)).next() else {
                self.current = None;
                return true;
            };

            let resumes = matches!(&self.current, Some((last, false)) if last == key);
            let entry = dbs[key.0].find_to_follow(hash(&key.1), &key.1);
            let (weight, staged) = (entry.as_deref().map_or(0, Entry::weight), large.staged());
            let is_complete = large.pass(key, entry, resumes, size, out);
            if let Some(new) =
                large.staged().filter(|new| Some(*new) != staged && self.abilities.takes_patches)
            {
                // A patch begins as the replica's value.
                let old_bytes = if large.is_patch { large.compared.their_bytes } else { 0 };
                write_expect(out, new, key.0, weight.max(old_bytes));
            }
            self.current = Some((key.clone(), is_complete));

            if !is_complete || out.len() >= size {
                return false;
            }
        }
    }

    /// Sets the keys, after a round in which nothing has changed. The effects that finish patches go to `closing`. Returns the keys
    /// of which nothing is staged.
    pub(super) fn finish(&mut self, dbs: &mut Dbs, out: &mut Vec<u8>, closing: &mut Vec<u8>) -> Vec<DbKey> {
        let mut unstaged = Vec::new();
        for ((db, key), Large { transfer, is_patch, .. }) in std::mem::take(&mut self.keys) {
            match (dbs[db].find_to_follow(hash(&key), &key), transfer) {
                (Some(entry), Some(transfer)) => {
                    transfer.finish(db, entry, if is_patch { closing } else { out })
                }
                _ => unstaged.push((db, key)),
            }
        }
        unstaged
    }
}

impl Large {
    /// The number under which the replica stages it.
    fn staged(&self) -> Option<u64> {
        self.transfer.as_ref().map(Transfer::staged)
    }

    /// Begins a pass over the value of `entry`, or `resumes` the current one, and sends until `out` has about `size` bytes.
    /// Returns whether the pass is over. If the value has been replaced, the next pass starts a new transfer.
    fn pass(
        &mut self,
        (db, key): &DbKey,
        mut entry: Option<&mut Entry>,
        resumes: bool,
        size: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let mut fits = |transfer: &Transfer| entry.as_mut().is_some_and(|entry| transfer.fits(entry));
        if let Some(stale) = self.transfer.take_if(|transfer| !fits(transfer)) {
            stale.release(out);
            self.is_patch = false;
        }
        if let Some(patch) = self.compared.difference.take().map(Transfer::patching).filter(fits) {
            patch.open(*db, key, out);
            (self.transfer, self.is_patch) = (Some(patch), true);
        }
        let Some(entry) = entry else { return true };
        if !resumes {
            match &mut self.transfer {
                Some(transfer) => transfer.begin_pass(entry),
                None => {
                    // From here on, the replica keeps its old value only to fall back on, and evicts nothing for that.
                    if self.compared.their_bytes > 0 {
                        effect::write_remove(out, *db, key);
                    }
                    self.transfer = Transfer::begin(entry, out);
                }
            }
        }
        self.transfer.as_mut().is_none_or(|transfer| transfer.send(entry, size, out))
    }
}
