//! The changes that the rules of a named cache make to a partition: lifetimes, and remains of keys (`store/db/remains.rs`).
//!
//! Only a primary applies the rules. Each change here is an effect of its own, so replicas and the log need not know the
//! settings, which may have been others at the time.

use super::{DbKey, Partition};
use crate::state::State;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::replication::effect;
use crate::store::attachment::{Lock, Tags};
use crate::store::entry::{Entry, Extras};
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use crate::store::undo::Part;
use std::collections::BTreeSet;

/// The keys that had no lifetime until their cache gave them one, during a transaction or script. That does not see those
/// lifetimes, as if they were given at its end.
#[derive(Default)]
pub(crate) struct Timed(BTreeSet<DbKey>);

impl Timed {
    /// Notes that the cache gives `key` a lifetime, in place of the `old` expiry.
    pub(crate) fn note(&mut self, db: usize, key: &[u8], old: Option<i64>) {
        let key = (db, key.into());
        let _ = if old.is_none() { self.0.insert(key) } else { self.0.remove(&key) };
    }

    pub(crate) fn contains(&self, db: usize, key: &[u8]) -> bool {
        self.0.contains(&(db, key.into()))
    }
}

impl Partition {
    /// Gives `key` a default lifetime, if it exists. That is no change for watchers, and keeps its version.
    pub(crate) fn set_lifetime(&mut self, db: usize, key: &[u8], until_ms: i64, now_ms: i64) {
        let h = hash(key);
        let Some(entry) = self.dbs[db].find(h, key) else { return };
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save_part(db, entry, Part::Nothing);
            if uncommitted.owner.is_some() {
                uncommitted.timed.note(db, key, entry.expires_at());
            }
        }
        let extras = Extras { expires_at: Some(until_ms), ..entry.extras() };
        self.dbs[db].set_extras(h, key, extras, now_ms);
        self.dbs[db].set_default_lifetime(h, key, true);
        self.cache_effect(db, key, |out| effect::write_lifetime(out, db, key, until_ms));
    }

    /// Keeps the value of an entry that has expired and was just removed, until `until_ms`. The effect precedes that of
    /// the removal.
    pub(crate) fn keep_stale(&mut self, db: usize, entry: Entry, until_ms: i64, now_ms: i64) {
        self.cache_effect(db, entry.key(), |out| effect::write_keep_stale(out, db, entry.key(), until_ms));
        self.dbs[db].keep_stale(entry, until_ms, now_ms);
    }

    /// Gives a key these `remains`, in place of any entry that a dropped write has made. A lock stays.
    pub(crate) fn put_remains(&mut self, db: usize, remains: Entry, now_ms: i64) {
        self.cache_effect(db, remains.key(), |out| effect::write_remains(out, db, &remains));
        let old = self.dbs[db].remove(hash(remains.key()), remains.key());
        if let Some(old) = &old
            && let Some(lock) = old.attachment().lock
        {
            let tags = if lock.is_placeholder { old.attachment().tags } else { Tags::NONE };
            let lock = Lock { is_placeholder: true, ..lock };
            self.dbs[db].insert(Entry::placeholder(remains.key(), lock, tags), now_ms);
        }
        self.dbs[db].put_remains(remains, now_ms);
    }

    /// Removes the remains of `key`.
    pub(crate) fn drop_remains(&mut self, db: usize, key: &[u8]) {
        let old = self.dbs[db].take_remains(hash(key), key);
        self.cache_effect(db, key, |out| effect::write_drop_remains(out, db, key));
        self.save_remains(db, key, old);
    }

    /// Ends the stale value of `key` for a request that only visits the partition.
    pub(crate) fn end_stale(&mut self, state: &State, db: usize, key: &[u8]) {
        // The rollback of somebody else's transaction must not bring it back.
        let foreign = self.uncommitted.take_if(|uncommitted| !uncommitted.is_running);
        self.drop_remains(db, key);
        self.uncommitted = foreign.or(self.uncommitted.take());
        if state.tracking.is_active() {
            state.tracking.changed(self, db, key, NOBODY);
        }
    }

    /// Ends the stale value of a `key` that a client begins to watch, if it has one. The client acts on what it reads next:
    /// it would extend a lock that has expired.
    pub(crate) fn end_stale_for_watch(&mut self, state: &State, db: usize, key: &[u8], now_ms: i64) {
        if self.dbs[db].stale(hash(key), key, now_ms).is_some() {
            self.end_stale(state, db, key);
        }
    }

    /// Notes the remains that `key` had, if changes may have to be undone.
    pub(crate) fn save_remains(&mut self, db: usize, key: &[u8], old: Option<Entry>) {
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save_remains(db, key, old);
        }
    }

    /// Saves a copy of the remains of `key`, which a write would end, if changes may have to be undone.
    pub(crate) fn save_copy_of_remains(&mut self, db: usize, h: u32, key: &[u8]) {
        let remains = self.dbs[db].remains().filter(|_| self.uncommitted.is_some());
        let Some(old) = remains.and_then(|remains| remains.find(h, key)) else { return };
        let mut copy = old.copy_as(key);
        copy.set_extras(old.extras());
        copy.set_marks(old.marks());
        self.save_remains(db, key, Some(copy));
    }

    /// Removes a `key` that has expired at the primary, and keeps its value until `until_ms`.
    pub(crate) fn follow_stale(&mut self, db: usize, key: &[u8], until_ms: i64, now_ms: i64) {
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_expired(db, key);
        }
        if let Some(entry) = self.dbs[db].remove(hash(key), key) {
            self.keep_stale(db, entry, until_ms, now_ms);
        }
    }

    /// Writes an effect that changes `key`, unless database `db` has no replicas and no log.
    pub(super) fn cache_effect(&mut self, db: usize, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) {
        self.remember(db, key);
        if let Some(own) = self.replication.as_mut().filter(|own| own.copies(db)) {
            write(own.effects());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::db::Tombstone;
    use crate::store::entry::Payload;

    #[test]
    fn a_write_that_is_undone_leaves_the_tombstone() {
        let (mut partition, h) = (Partition::new(1), hash(b"key"));
        let tombstone = Tombstone { until_ms: crate::state::unix_ms() + 60_000, run: 7 };
        partition.put_remains(0, tombstone.entry(b"key"), 0);
        partition.begin_undoable(0, None);
        partition.save_copy_of_remains(0, h, b"key");
        partition.uncommitted.as_mut().expect("just begun").save(0, b"key", None);
        partition.dbs[0].put(h, b"key", Payload::text(b"value"), Extras::default(), |_| 0, 0);
        assert_eq!(partition.dbs[0].tombstone(h, b"key", 0), None);
        partition.roll_back();
        assert_eq!(partition.dbs[0].tombstone(h, b"key", 0), Some(tombstone));
    }
}
