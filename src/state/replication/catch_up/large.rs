//! The large values of a catch-up, which are sent at the end of each of its rounds (`sending.rs`).
//!
//! They are [staged](crate::state::replication::staging) at the replica. Each round makes one pass over every value (`transfer.rs`),
//! and the last one sets their keys.

use super::transfer::Transfer;
use crate::state::keyspace::partition::{DbKey, Dbs};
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
    /// The transfer of each key's value; `None` if nothing of it is staged.
    keys: BTreeMap<DbKey, Option<Transfer>>,
    /// The key that this round has reached, and whether its pass is complete.
    current: Option<(DbKey, bool)>,
}

impl LargeValues {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn contains(&self, key: &DbKey) -> bool {
        self.keys.contains_key(key)
    }

    pub(super) fn insert(&mut self, db: usize, key: &[u8]) {
        self.keys.entry((db, key.into())).or_default();
    }

    /// The memory used by the next value whose transfer has not begun, in bytes; 0 if there is none.
    pub(super) fn next_bytes(&self, dbs: &Dbs) -> usize {
        let next = self.keys.iter().find(|(_, transfer)| transfer.is_none());
        next.and_then(|((db, key), _)| dbs[*db].find(hash(key), key)).map_or(0, Entry::memory_bytes)
    }

    /// Writes about `size` bytes to `out`; returns whether the round is over.
    pub(super) fn send(&mut self, dbs: &mut Dbs, size: usize, out: &mut Vec<u8>) -> bool {
        loop {
            let after = match &self.current {
                None => Bound::Unbounded,
                Some((key, true)) => Bound::Excluded(key),
                Some((key, false)) => Bound::Included(key),
            };
            let Some((key, transfer)) = self.keys.range_mut((after, Bound::Unbounded)).next() else {
                self.current = None;
                return true;
            };

            let resumes = matches!(after, Bound::Included(last) if last == key);
            let entry = dbs[key.0].find_mut(hash(&key.1), &key.1);
            let is_complete = pass(transfer, entry, resumes, size, out);
            self.current = Some((key.clone(), is_complete));

            if !is_complete || out.len() >= size {
                return false;
            }
        }
    }

    /// Sets the keys, after a round in which nothing has changed. Returns those of which nothing is staged.
    pub(super) fn finish(&mut self, dbs: &mut Dbs, out: &mut Vec<u8>) -> Vec<DbKey> {
        let mut unstaged = Vec::new();
        for ((db, key), transfer) in std::mem::take(&mut self.keys) {
            match (dbs[db].find_mut(hash(&key), &key), transfer) {
                (Some(entry), Some(transfer)) => transfer.finish(db, entry, out),
                _ => unstaged.push((db, key)),
            }
        }
        unstaged
    }
}

/// Begins a pass over the value of `entry`, or `resumes` the current one, and sends until `out` has about `size` bytes.
/// Returns whether the pass is over. If the value has been replaced, the next pass starts a new transfer.
fn pass(
    transfer: &mut Option<Transfer>,
    mut entry: Option<&mut Entry>,
    resumes: bool,
    size: usize,
    out: &mut Vec<u8>,
) -> bool {
    if let Some(stale) =
        transfer.take_if(|transfer| !entry.as_mut().is_some_and(|entry| transfer.fits(entry)))
    {
        stale.release(out);
    }
    let Some(entry) = entry else { return true };
    if !resumes {
        match transfer {
            Some(transfer) => transfer.begin_pass(entry),
            None => *transfer = Transfer::begin(entry, out),
        }
    }
    transfer.as_mut().is_none_or(|transfer| transfer.send(entry, size, out))
}
