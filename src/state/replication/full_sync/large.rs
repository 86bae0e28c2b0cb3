//! The large values of a partition in a full sync, which are sent after all other keys.
//!
//! They are [staged](crate::state::replication::staging) in rounds, each with one pass over every value
//! (`transfer.rs`), until a round finds little to send. A final round, between two commands, then sets all their keys
//! at once. If the keys were set one by one, a command on a finished and an unfinished key would leave a wrong value in
//! the finished one, which might have to be sent again and again.

use super::transfer::Transfer;
use crate::state::keyspace::partition::{DbKey, Dbs};
use crate::state::replication::effect;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A value is large if it takes as much memory as this many parts.
const LARGE_PARTS: usize = 128;
/// The final round begins once a round has sent no more than this many parts.
const CONVERGED_PARTS: usize = 16;
/// The final round begins after this many rounds, however fast the values change.
const MAX_ROUNDS: usize = 8;

/// Whether a value is too large to be sent at once, if parts have `size` bytes.
pub(super) fn is_large(entry: &Entry, size: usize) -> bool {
    // The length is known at once, unlike the memory of a large table.
    matches!(entry.value(), ValueRef::Object(object) if object.len() > size)
        || entry.memory_bytes() > size.saturating_mul(LARGE_PARTS)
}

/// The keys that are sent last.
#[derive(Default)]
pub(super) struct LargeValues {
    keys: BTreeMap<DbKey, Option<Transfer>>,
    /// The key that this round has reached, and whether its pass is complete.
    current: Option<(DbKey, bool)>,
    rounds: usize,
    /// The number of bytes sent in this round.
    round_bytes: usize,
    /// The effects that release the staged values of cancelled transfers. They go with the next part.
    pending_releases: Vec<u8>,
}

impl LargeValues {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn contains(&self, db: usize, key: &[u8]) -> bool {
        !self.keys.is_empty() && self.keys.contains_key(&(db, key.into()))
    }

    pub(super) fn insert(&mut self, db: usize, key: &[u8]) {
        self.keys.entry((db, key.into())).or_default();
    }

    pub(super) fn remove(&mut self, db: usize, key: &[u8]) {
        if !self.keys.is_empty()
            && let Some(Some(transfer)) = self.keys.remove(&(db, key.into()))
        {
            transfer.release(&mut self.pending_releases);
        }
    }

    /// The memory used by the next value whose transfer has not begun, in bytes; 0 if there is none.
    pub(super) fn next_bytes(&self, dbs: &Dbs) -> usize {
        let next = self.keys.iter().find(|(_, transfer)| transfer.is_none());
        next.and_then(|((db, key), _)| dbs[*db].find(hash(key), key)).map_or(0, Entry::memory_bytes)
    }

    /// Writes about `size` bytes to `out`; returns whether they were the last.
    pub(super) fn send(&mut self, dbs: &mut Dbs, size: usize, out: &mut Vec<u8>) -> bool {
        out.append(&mut self.pending_releases);
        loop {
            let after = match &self.current {
                None => Bound::Unbounded,
                Some((key, true)) => Bound::Excluded(key),
                Some((key, false)) => Bound::Included(key),
            };
            let Some((key, transfer)) = self.keys.range_mut((after, Bound::Unbounded)).next() else {
                self.current = None;
                self.rounds += 1;
                let has_converged =
                    std::mem::take(&mut self.round_bytes) <= size.saturating_mul(CONVERGED_PARTS);
                if !has_converged && self.rounds < MAX_ROUNDS {
                    continue;
                }
                self.finish(dbs, out);
                return true;
            };
            let before = out.len();
            let resumes = matches!(after, Bound::Included(last) if last == key);
            let entry = dbs[key.0].find_mut(hash(&key.1), &key.1);
            let is_complete = pass(transfer, entry, resumes, size, out);
            self.current = Some((key.clone(), is_complete));
            self.round_bytes += out.len() - before;
            if !is_complete || out.len() >= size {
                return false;
            }
        }
    }

    /// Writes all that the replica lacks, and sets the keys. Values of which nothing is staged are sent whole.
    pub(super) fn finish(&mut self, dbs: &mut Dbs, out: &mut Vec<u8>) {
        out.append(&mut self.pending_releases);
        let current = self.current.take();
        for (id, mut transfer) in std::mem::take(&mut self.keys) {
            let db = id.0;
            let key = &id.1;
            let mut entry = dbs[db].find_mut(hash(key), key);
            // Complete an interrupted pass first. One more pass then sends what has changed since it began.
            if transfer.is_some() && current.as_ref().is_some_and(|(last, _)| *last == id) {
                pass(&mut transfer, entry.as_deref_mut(), true, usize::MAX, out);
            }
            if transfer.is_some() {
                pass(&mut transfer, entry.as_deref_mut(), false, usize::MAX, out);
            }
            match (entry, transfer) {
                (Some(entry), Some(transfer)) => transfer.finish(db, entry, out),
                (Some(entry), None) => effect::write_put(out, db, entry),
                (None, _) => effect::write_remove(out, db, key),
            }
        }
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
