//! The large values of a partition in a full sync, which are sent after all other keys.
//!
//! They are [staged](crate::state::replication::staging) in rounds, each with one pass over every value (`transfer.rs`), until a round
//! finds little to send. A last round, between two commands, then sets them all at once. Until then the copy lacks them
//! all: if it had some, a command on one that it has and one that it lacks would spoil the former, again and again.

use super::transfer::Transfer;
use crate::state::keyspace::partition::{DbKey, Dbs};
use crate::state::replication::effect;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A value is large if it takes as much memory as this many parts.
const LARGE_PARTS: usize = 128;
/// The last round follows one that has sent no more than this many parts, or this many rounds.
const CALM_PARTS: usize = 16;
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
    /// The last key that this round has begun with, and whether its pass is complete.
    turn: Option<(DbKey, bool)>,
    rounds: usize,
    /// The number of bytes sent in this round.
    sent: usize,
    /// Effects for the next part.
    owed: Vec<u8>,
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
            transfer.release(&mut self.owed);
        }
    }

    /// The memory that the next value takes of which nothing has been sent, in bytes.
    pub(super) fn next_bytes(&self, dbs: &Dbs) -> usize {
        let next = self.keys.iter().find(|(_, transfer)| transfer.is_none());
        next.and_then(|((db, key), _)| dbs[*db].find(hash(key), key)).map_or(0, Entry::memory_bytes)
    }

    /// Writes about `size` bytes to `out`; returns whether they were the last.
    pub(super) fn send(&mut self, dbs: &mut Dbs, size: usize, out: &mut Vec<u8>) -> bool {
        out.append(&mut self.owed);
        loop {
            let after = match &self.turn {
                None => Bound::Unbounded,
                Some((key, true)) => Bound::Excluded(key),
                Some((key, false)) => Bound::Included(key),
            };
            let Some((key, transfer)) = self.keys.range_mut((after, Bound::Unbounded)).next() else {
                (self.turn, self.rounds) = (None, self.rounds + 1);
                if std::mem::take(&mut self.sent) > size.saturating_mul(CALM_PARTS)
                    && self.rounds < MAX_ROUNDS
                {
                    continue;
                }
                self.finish(dbs, out);
                return true;
            };
            let (before, goes_on) = (out.len(), matches!(after, Bound::Included(last) if last == key));
            let entry = dbs[key.0].find_mut(hash(&key.1), &key.1);
            let is_complete = pass(transfer, entry, goes_on, size, out);
            self.turn = Some((key.clone(), is_complete));
            self.sent += out.len() - before;
            if !is_complete || out.len() >= size {
                return false;
            }
        }
    }

    /// Writes all that the replica lacks, and sets the keys. Values of which nothing is staged are sent whole.
    pub(super) fn finish(&mut self, dbs: &mut Dbs, out: &mut Vec<u8>) {
        out.append(&mut self.owed);
        let turn = self.turn.take();
        for (id, mut transfer) in std::mem::take(&mut self.keys) {
            let (db, key) = (id.0, &id.1);
            let mut entry = dbs[db].find_mut(hash(key), key);
            if transfer.is_some() && turn.as_ref().is_some_and(|(last, _)| *last == id) {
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

/// Begins a pass over the value of `entry`, unless one `goes_on`, and sends until `out` has about `size` bytes; returns
/// whether the pass is over. If the value has been replaced, the next pass begins anew.
fn pass(
    transfer: &mut Option<Transfer>,
    mut entry: Option<&mut Entry>,
    goes_on: bool,
    size: usize,
    out: &mut Vec<u8>,
) -> bool {
    if let Some(stale) =
        transfer.take_if(|transfer| !entry.as_mut().is_some_and(|entry| transfer.fits(entry)))
    {
        stale.release(out);
    }
    let Some(entry) = entry else { return true };
    match transfer {
        _ if goes_on => {}
        Some(transfer) => transfer.begin_pass(entry),
        None => *transfer = Transfer::begin(entry, out),
    }
    transfer.as_mut().is_none_or(|transfer| transfer.send(entry, size, out))
}
