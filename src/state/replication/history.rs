//! The history of a copy: the entries that it has gone through, and the names of the keys that the latest have changed.
//!
//! Two copies were equal at any entry that both have gone through. So they differ at most in the keys that either has changed
//! since, whoever was the primary. Ceph repairs its placement groups this way. A copy whose history is too short is compared
//! instead (`catch_up/comparing.rs`), so forgetting costs only time.
//!
//! Invariant: the history has the name of every key that has changed after entry `since`. The entry number that is stored
//! with it is that of the change, or a later one.

use super::Replication;
use super::recent::EntryId;
use crate::state::caches::bit;
use crate::state::keyspace::partition::DbKey;
use crate::store::prefetch::prefetch;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The limit until one is set, and the lowest that is useful: it covers the entries that are usually in flight.
pub(crate) const MIN_BYTES: usize = 1 << 10;
/// How many earlier epochs are remembered.
const MAX_EPOCHS: usize = 8;
/// The bytes before each name: the entry's number, the database, and the name's length.
const HEAD_BYTES: usize = 8 + 2 + 2;

/// The entries `first..=last` of one epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    epoch: u64,
    first: u64,
    last: u64,
}

/// What a copy remembers of its changes.
#[derive(Default)]
#[repr(C)]
pub(crate) struct History {
    /// The entries that the copy has gone through in its latest epoch.
    current: Span,
    /// The most bytes that the names may take.
    limit: usize,
    /// The names are kept in two generations, so that dropping the older one moves nothing.
    newer: Names,
    older: Names,
    /// Whether a copy is behind. It is then worth the time to remove repeated names before any are dropped.
    is_needed: bool,
    /// All changes after the entry with this number are named. Earlier ones may have been forgotten.
    since: u64,
    /// The entries of earlier epochs, the oldest first.
    earlier: Vec<Span>,
}

/// The names of changed keys in one buffer, each after a head of [`HEAD_BYTES`].
#[derive(Default)]
struct Names {
    bytes: Vec<u8>,
    /// The greatest entry number in `bytes`.
    latest: u64,
}

impl Names {
    /// `db` and the length of `key` must fit 16 bits.
    #[inline]
    fn push(&mut self, sequence: u64, db: usize, key: &[u8]) {
        let head = u128::from(sequence) | (db as u128) << 64 | (key.len() as u128) << 80;
        self.bytes.extend_from_slice(&head.to_le_bytes()[..HEAD_BYTES]);
        self.bytes.extend_from_slice(key);
        self.latest = sequence;
    }

    /// The entry's number, the database and the key of each change, the oldest first.
    fn iter(&self) -> impl Iterator<Item = (u64, usize, &[u8])> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let mut head = [0; 16];
            head[..HEAD_BYTES].copy_from_slice(rest.split_off(..HEAD_BYTES)?);
            let head = u128::from_le_bytes(head);
            Some((head as u64, usize::from((head >> 64) as u16), rest.split_off(..(head >> 80) as usize)?))
        })
    }
}

impl History {
    /// The size of the fields that every change needs.
    pub(super) const HOT_BYTES: usize = std::mem::offset_of!(History, older);

    pub(super) fn with_limit(limit: usize) -> History {
        History { limit, ..History::default() }
    }

    /// The last entry that the copy has written or applied in full.
    pub(crate) fn last(&self) -> EntryId {
        EntryId { epoch: self.current.epoch, sequence: self.current.last }
    }

    /// Starts anew for a copy that ends with the entry `last`.
    pub(crate) fn restart(&mut self, last: EntryId) {
        let current = Span { epoch: last.epoch, first: last.sequence, last: last.sequence };
        *self = History { current, ..History::with_limit(self.limit) };
    }

    /// Records that the changes since the last call have become the entry `id`.
    #[inline]
    pub(crate) fn advance(&mut self, id: EntryId) {
        if id.epoch == self.current.epoch && id.sequence == self.current.last + 1 {
            self.current.last = id.sequence;
        } else {
            self.enter_epoch(id);
        }
    }

    /// [`History::advance`] for an entry of a new epoch. After a gap in the numbers, the history starts anew.
    #[cold]
    fn enter_epoch(&mut self, id: EntryId) {
        if id.sequence != self.current.last + 1 {
            return self.restart(id);
        }
        if self.earlier.len() == MAX_EPOCHS {
            self.earlier.remove(0);
        }
        self.earlier.push(self.current);
        self.current = Span { epoch: id.epoch, first: id.sequence, last: id.sequence };
    }

    /// Records that the next entry changes `key`.
    #[inline]
    fn note(&mut self, db: usize, key: &[u8]) {
        let sequence = self.current.last + 1;
        let len = HEAD_BYTES + key.len();
        // If the name does not fit, the history cannot answer for anything before this entry.
        if len > self.limit / 2 || (db | key.len()) > usize::from(u16::MAX) {
            self.since = sequence;
            return;
        }
        if self.newer.bytes.capacity() - self.newer.bytes.len() < len {
            self.make_room(len);
        }
        self.newer.push(sequence, db, key);
    }

    /// Records that the next entry changes keys that are not named.
    pub(crate) fn forget(&mut self) {
        self.since = self.current.last + 1;
    }

    /// Makes room for `len` more bytes in the newer generation, which may take half of the limit.
    #[cold]
    fn make_room(&mut self, len: usize) {
        let most = self.limit / 2;
        let used = self.newer.bytes.len();
        let capacity = (2 * (used + len)).min(most);
        if used + len > most && !(self.is_needed && self.compact(most)) {
            self.age();
        }
        self.newer.bytes.reserve_exact(capacity - self.newer.bytes.len());
    }

    /// Moves the last mention of each key into the older generation, if they fit into `most` bytes.
    fn compact(&mut self, most: usize) -> bool {
        let all = || self.older.iter().chain(self.newer.iter());
        let mut latest: hashbrown::HashMap<_, _> =
            all().map(|(sequence, db, key)| ((db, key), sequence)).collect();
        let bytes: usize = latest.keys().map(|(_, key)| HEAD_BYTES + key.len()).sum();
        if bytes > most {
            // Stop trying: the next attempt would fail too, and clients wait while it holds the partition's lock.
            self.is_needed = false;
            return false;
        }
        let mut names = Names { bytes: Vec::with_capacity(bytes), latest: 0 };
        for (sequence, db, key) in all() {
            if latest.get(&(db, key)) == Some(&sequence) {
                latest.remove(&(db, key));
                names.push(sequence, db, key);
            }
        }
        drop(latest);
        self.older = names;
        self.newer = Names::default();
        true
    }

    /// Drops the older generation of names, and begins a new one.
    pub(crate) fn age(&mut self) {
        self.since = self.since.max(self.older.latest);
        self.older = std::mem::take(&mut self.newer);
    }

    /// Sets how many bytes the names may take, and whether a copy is behind.
    pub(crate) fn set_limit(&mut self, limit: usize, is_needed: bool) {
        self.limit = limit;
        self.is_needed = is_needed;
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// The memory that the names take. After the limit has been lowered, they exceed it until they have aged twice.
    pub(crate) fn bytes(&self) -> usize {
        self.older.bytes.capacity() + self.newer.bytes.capacity()
    }

    /// The entries from which this copy can name all later changes. Any of them can serve as the base of a catch-up.
    pub(super) fn spans(&self) -> Vec<Span> {
        let all = self.earlier.iter().chain([&self.current]);
        let known = all.map(|span| Span { first: span.first.max(self.since), ..*span });
        // All nodes outside a cluster use epoch 0, so its numbers prove nothing.
        known.filter(|span| span.first <= span.last && span.epoch != 0).collect()
    }

    /// The number of the latest entry that is among both this copy's spans and those of an `other`.
    pub(super) fn last_common(&self, other: &[Span]) -> Option<u64> {
        self.spans().iter().rev().find_map(|ours| {
            let theirs = other.iter().find(|span| span.epoch == ours.epoch)?;
            Some(ours.last.min(theirs.last)).filter(|last| *last >= ours.first.max(theirs.first))
        })
    }

    /// The keys that have changed after the entry with this number; `None` if some are forgotten.
    pub(crate) fn changed_after(&self, sequence: u64) -> Option<BTreeSet<DbKey>> {
        let later = self.older.iter().chain(self.newer.iter()).filter(|(at, ..)| *at > sequence);
        (sequence >= self.since).then(|| {
            let mut keys = BTreeSet::new();
            keys.extend(later.map(|(_, db, key)| (db, key.into())));
            keys
        })
    }

    /// Prefetches the place of the next name.
    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch(self.newer.bytes.as_ptr_range().end);
    }
}

impl Replication {
    /// Records a change of `key` or of its remains for the copies that get no entries: those that are away or catch up.
    #[inline]
    pub(crate) fn remember(&mut self, db: usize, key: &[u8]) {
        self.destabilise(key);
        if self.is_whole && self.unreplicated & bit(db) == 0 {
            self.history.note(db, key);
            for replica in &mut self.replicas {
                if let Some(catch_up) = &mut replica.catch_up {
                    catch_up.note(db, key);
                }
            }
        }
    }

    /// Makes this a complete copy that ends with the entry `last`, and knows nothing of earlier ones.
    pub(crate) fn begin_at(&mut self, last: EntryId) {
        self.made_in = last.epoch;
        self.sequence = last.sequence;
        self.is_whole = true;
        self.history.restart(last);
        self.stability.note_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A history in which each of the `entries` has changed one key in one epoch.
    fn after<'k>(entries: impl IntoIterator<Item = (u64, &'k str)>, is_needed: bool) -> History {
        let mut history = History { is_needed, ..History::with_limit(MIN_BYTES) };
        for (sequence, (epoch, key)) in (1..).zip(entries) {
            history.note(0, key.as_bytes());
            history.advance(EntryId { epoch, sequence });
            assert!(history.bytes() <= MIN_BYTES);
        }
        history
    }

    fn differences(one: &History, other: &History) -> Option<String> {
        let common = one.last_common(&other.spans())?;
        let keys = &one.changed_after(common)? | &other.changed_after(common)?;
        Some(keys.iter().map(|(_, key)| key.escape_ascii().to_string()).collect())
    }

    #[test]
    fn copies_differ_in_what_either_has_changed_since_their_last_common_entry() {
        let primary = after([(1, "a"), (1, "b"), (3, "c"), (3, "d")], false);
        for (entries, expected) in [
            (&[(1, "a"), (1, "b"), (3, "c"), (3, "d")][..], Some("")),
            (&[(1, "a")], Some("bcd")),
            (&[(1, "a"), (1, "b"), (1, "x"), (1, "y")], Some("cdxy")),
            // The primary has never heard of epoch 2, which began before entry 2.
            (&[(1, "a"), (2, "x"), (2, "y")], Some("bcdxy")),
            (&[(2, "a")], None),
        ] {
            assert_eq!(differences(&primary, &after(entries.iter().copied(), false)).as_deref(), expected);
        }
        assert_eq!(differences(&after([(0, "a")], false), &after([(0, "b")], false)), None);
    }

    #[test]
    fn a_hot_key_does_not_displace_the_names_that_a_copy_needs() {
        let away = after([(1, "a")], false);
        let entries = || [(1, "a"), (1, "b")].into_iter().chain(std::iter::repeat_n((1, "h"), 10_000));
        assert_eq!(differences(&after(entries(), true), &away).as_deref(), Some("bh"));
        assert_eq!(differences(&after(entries(), false), &away), None);
    }

    #[test]
    fn what_is_not_named_is_known_to_be_missing() {
        let away = after([(1, "a")], false);
        assert_eq!(differences(&after([(1, "a"), (1, &*"k".repeat(MIN_BYTES))], true), &away), None);
        let mut idle = after([(1, "a")], false);
        (0..3).for_each(|_| idle.age());
        assert_eq!((idle.bytes(), differences(&idle, &away).as_deref()), (0, Some("")));
        idle.forget();
        assert_eq!(differences(&idle, &away), None);
    }
}
