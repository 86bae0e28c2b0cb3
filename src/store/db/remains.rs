//! What a cache keeps for a while of a key that is gone: the *tombstone* of a deleted key, or the *stale* value of an expired
//! string.
//!
//! Remains are entries of a second database inside the first. So no command takes them for keys, and they expire, are counted
//! and are evicted as keys are.
//!
//! Invariant: no key has both an entry and remains, unless the entry is the placeholder for a lock.

use super::{Db, Gone};
use crate::entry::{Entry, Extras, Mark, Payload, ValueRef};
use crate::hasher::hash;
use crate::table::Keyed;

/// The tombstone of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tombstone {
    /// When it ends, as Unix time in ms.
    pub until_ms: i64,
    /// Identifies the request that may write the key: the one that has deleted it, or was the last to find it missing.
    pub run: i64,
}

impl Tombstone {
    /// The tombstone as remains of `key`.
    pub fn entry(self, key: &[u8]) -> Entry {
        Entry::new(
            key,
            Payload::Int(self.run),
            Extras { expires_at: Some(self.until_ms), ..Extras::default() },
        )
    }
}

/// Whether these remains are a value.
pub fn is_stale(remains: &Entry) -> bool {
    remains.is_marked(Mark::Stale)
}

impl Db {
    /// Whether it has neither entries nor remains.
    pub fn holds_nothing(&self) -> bool {
        self.is_empty() && self.remains.is_none()
    }

    /// The remains, if there are any.
    pub fn remains(&self) -> Option<&Db> {
        self.remains.as_deref()
    }

    /// The remains, to remove some.
    pub fn remains_mut(&mut self) -> Option<&mut Db> {
        self.remains.as_deref_mut()
    }

    /// The tombstone of `key`, if it has one at `now_ms`.
    pub fn tombstone(&self, h: u32, key: &[u8], now_ms: i64) -> Option<Tombstone> {
        let found =
            self.remains()?.find(h, key).filter(|found| !found.is_expired(now_ms) && !is_stale(found))?;
        let ValueRef::Int(run) = found.value() else { return None };
        Some(Tombstone { until_ms: found.expires_at()?, run })
    }

    /// Lets `run` write `key` in spite of its tombstone. Nobody else need know, as no run outlives its primary.
    pub fn waive_tombstone(&mut self, key: &[u8], run: i64) {
        let found = self.remains_mut().and_then(|remains| remains.find_mut(hash(key), key));
        found.filter(|found| !is_stale(found)).into_iter().for_each(|tombstone| _ = tombstone.set_int(run));
    }

    /// Visits the remains that a scan passes between two cursors, of which the second is 0 at the end.
    pub fn scan_remains(&self, from: u64, to: u64, mut visit: impl FnMut(&Entry)) {
        let Some(remains) = self.remains() else { return };
        remains.table.scan_until(from, |entry| {
            let is_beyond = to != 0 && u64::from(hash(entry.key()).reverse_bits()) >= to;
            if !is_beyond {
                visit(entry);
            }
            is_beyond
        });
    }

    /// Whether `key` has a stale value, which may have ended.
    pub fn has_stale(&self, h: u32, key: &[u8]) -> bool {
        self.remains().and_then(|remains| remains.find(h, key)).is_some_and(is_stale)
    }

    /// The stale value of `key`, if it has one at `now_ms`.
    pub fn stale(&mut self, h: u32, key: &[u8], now_ms: i64) -> Option<&mut Entry> {
        self.remains_mut()?.find_mut(h, key).filter(|found| !found.is_expired(now_ms) && is_stale(found))
    }

    /// Whether the reader of the stale value of `key` is to get a miss, so that it makes a new value. One reader in
    /// `interval_ms` does.
    pub fn takes_turn_to_refill(&mut self, h: u32, key: &[u8], now_ms: i64, interval_ms: i64) -> bool {
        // A stale value has no version, so the time of the next turn lies in its place.
        let Some(stale) = self.stale(h, key, now_ms).filter(|stale| stale.cas() as i64 <= now_ms) else {
            return false;
        };
        stale.set_extras(Extras { cas: (now_ms + interval_ms) as u64, ..stale.extras() });
        true
    }

    /// Keeps the value of an entry that has expired and was removed, until `until_ms`.
    pub fn keep_stale(&mut self, mut entry: Entry, until_ms: i64, now_ms: i64) {
        entry.set_extras(Extras { expires_at: Some(until_ms), cas: 0, ..entry.extras() });
        entry = entry.with_lock(None);
        // This is how memcached's meta commands say that another client is making a new value.
        entry.mark(Mark::Stale, true);
        entry.mark(Mark::Won, true);
        self.put_remains(entry, now_ms);
    }

    /// Adds the remains of a key, unless that has an entry. Returns those that it had.
    pub fn put_remains(&mut self, remains: Entry, now_ms: i64) -> Option<Entry> {
        let is_gone = self.find(hash(remains.key()), remains.key()).is_none_or(Entry::is_no_key);
        is_gone.then(|| self.remains.get_or_insert_default().insert(remains, now_ms))?
    }

    /// Removes and returns the remains of `key`.
    #[inline]
    pub fn take_remains(&mut self, h: u32, key: &[u8]) -> Option<Entry> {
        self.remains.as_mut()?.remove(h, key)
    }

    /// Removes remains whose time is over, checking about `limit`, and passes each to `gone`. Returns whether there is more
    /// to do.
    pub fn expire_remains(&mut self, now_ms: i64, limit: usize, mut gone: impl FnMut(Entry)) -> bool {
        let Some(remains) = &mut self.remains else { return false };
        let more = remains.expire_due(now_ms, limit, |due| {
            if let Gone::Entry(entry) = due {
                gone(entry);
            }
        });
        self.remains.take_if(|remains| remains.is_empty()).is_none() && more
    }
}
