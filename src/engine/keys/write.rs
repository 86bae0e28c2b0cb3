//! Stores and removes entries, and sets their expiry and version.

use super::Keys;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::lazyfree::Garbage;
use crate::store::attachment::{Lock, Tags};
use crate::store::db::{Previous, Ready};
use crate::store::entry::{Entry, Extras, Payload, ValueRef};
use crate::store::table::Place;
use crate::store::value::Object;

impl Keys<'_> {
    /// Sets the value of `key`, replacing any old one and its tags.
    #[inline]
    pub(crate) fn put(&mut self, key: &[u8], payload: Payload<'_>, extras: Extras) {
        self.put_tagged(key, payload, extras, Some(Tags::NONE));
    }

    /// Sets `key` to a value that was computed from its old one, so that it keeps its tags.
    #[inline]
    pub(crate) fn update(&mut self, key: &[u8], payload: Payload<'_>, extras: Extras) {
        self.put_tagged(key, payload, extras, None);
    }

    /// Sets the value of `key` and, unless they are `None`, its tags.
    #[inline]
    pub(crate) fn put_tagged(
        &mut self,
        key: &[u8],
        payload: Payload<'_>,
        extras: Extras,
        tags: Option<Tags>,
    ) {
        let (recorder, now_ms, db) = (self.recorder(), self.now_ms, self.db);
        let overwritten = if tags.is_some() { self.type_to_overwrite(key) } else { None };
        let (at, h, seen) = self.locate(key);
        let place = self.expire_before_overwrite(at, h, seen, key);
        if self.is_cache() {
            self.note_put(at, h, key);
        }
        let stand_in =
            if self.held[at].1.uncommitted.is_some() { self.save_before_put(at, h, key) } else { None };
        let clock = |old| match old {
            Some(old) => recorder.next(old, extras.expires_at.is_some(), now_ms),
            None => recorder.fresh(now_ms),
        };
        match (
            self.held[at].1.dbs[db].put_tagged((h, place), key, payload, (extras, tags), clock, now_ms),
            stand_in,
        ) {
            (Previous::Nothing, _) => {
                if recorder.is_adaptive() {
                    recorder.created(&mut self.held[at].1.dbs[db], h, key, now_ms);
                }
                self.event(crate::config::notify::NEW_KEY, "new", key);
            }
            (Previous::String, _) => {}
            (Previous::Object(old), Some(mut entry)) => {
                entry.assign(Payload::Object(old), entry.extras());
                self.bury_entry(at, db, entry, self.lazy_server_del());
            }
            (Previous::Object(old), None) => {
                let in_thread = self.lazy_server_del();
                if let Some(dead) = self.state.lazyfree.dispose(old, in_thread) {
                    self.rare().dead.push(dead);
                }
            }
        }
        self.note_overwritten(key, overwritten);
    }

    /// Lets a value of `key` that is past its time expire, with its event, as if housekeeping had been quicker. Returns the place
    /// of the entry that is left to overwrite. That may be an expired one which has to stay, for example because it is locked.
    #[inline(always)]
    fn expire_before_overwrite(&mut self, at: usize, h: u32, seen: Place, key: &[u8]) -> Option<Place> {
        let table = &self.held[at].1.dbs[self.db];
        let place = table.locate_near(h, key, seen)?;
        if !table.at(place)?.is_expired(self.due_ms) {
            return Some(place);
        }
        self.expire(key);
        self.held[at].1.dbs[self.db].locate_near(h, key, seen)
    }

    /// Sets the object of `key`, replacing any old value.
    pub(crate) fn put_object(&mut self, key: &[u8], object: Object, expires_at: Option<i64>) {
        let extras = Extras { expires_at, ..Extras::default() };
        self.put(key, Payload::Object(object), extras);
    }

    /// Inserts an entry taken from elsewhere, under its own key, into database `db`. A lock on that key stays. An old
    /// value that is past its time expires first.
    pub(crate) fn insert(&mut self, db: usize, mut entry: Entry) {
        use crate::store::table::Keyed;
        let selected_db = std::mem::replace(&mut self.db, db);
        self.forget_routed();
        let (at, h, seen) = self.locate(entry.key());
        self.expire_before_overwrite(at, h, seen, entry.key());
        if db != selected_db {
            // A compressed string would keep its old database's dictionary alive after a flush there. So decompress it,
            // but only if there is room, as a move must not fail for lack of memory.
            if entry.is_compressed() && self.state.has_room_for_plain(db) {
                entry.decompress();
            }
            self.recorder().take_from(Recorder::of(self.state, selected_db), &mut entry, self.now_ms);
        }
        self.db = selected_db;
        let partition = &mut *self.held[at].1;
        partition.save_copy_of_remains(db, h, entry.key());
        let old = partition.dbs[db].remove(h, entry.key());
        if let (Some(uncommitted), None) = (&mut partition.uncommitted, &old) {
            uncommitted.save(db, entry.key(), None);
        }
        if let Some(lock) = old.as_ref().and_then(|old| old.lock(self.now_ms)) {
            entry = entry.with_lock(Some(Lock { is_placeholder: false, ..lock }));
        }
        self.notify(crate::config::notify::NEW_KEY, "new", db, entry.key());
        self.held[at].1.dbs[db].insert(entry, self.now_ms);
        if let Some(old) = old {
            self.bury_entry(at, db, old, self.lazy_server_del());
        }
    }

    /// Removes `key`; false if there is no such key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        self.discard(key, self.lazy_server_del())
    }

    /// Removes `key`; false if there is no such key. With `in_thread`, the lazy-free thread drops a large
    /// value.
    pub(crate) fn discard(&mut self, key: &[u8], in_thread: bool) -> bool {
        let Some((at, entry)) = self.take_out(key) else { return false };
        self.bury_entry(at, self.db, entry, in_thread);
        true
    }

    /// Removes `key` after a change took its last element. That change has already been announced.
    pub(crate) fn remove_emptied(&mut self, key: &[u8]) {
        self.remove(key);
        self.event(crate::config::notify::GENERIC, "del", key);
    }

    /// [`Keys::remove_emptied`] if a change left the object at `key` `empty`.
    pub(crate) fn remove_if_emptied(&mut self, key: &[u8], empty: bool) {
        if empty {
            self.remove_emptied(key);
        }
    }

    /// Drops `garbage` in the lazy-free thread, or here once the partitions are unlocked.
    pub(crate) fn dispose(&mut self, garbage: Garbage, in_thread: bool) {
        if in_thread { self.state.lazyfree.add(garbage) } else { self.rare().dead.push(garbage) }
    }

    /// Removes the entry of `key` and returns it.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<Entry> {
        self.take_with(key, None)
    }

    /// Takes what has been made of the value of `key` ahead of this command.
    pub(crate) fn take_ready(&self, key: &[u8]) -> Ready {
        let held = self.held_at(key).filter(|_| !self.is_replaying());
        held.map(|(at, _)| self.held[at].1.dbs[self.db].take_ready(key)).unwrap_or_default()
    }

    /// Moves the entry of `from`, without its lock, to the key `to` of database `db`. Undoing that takes a `copy` of the value
    /// only if it leaves its partition, as each partition has its own undo log.
    pub(crate) fn relocate(&mut self, from: &[u8], db: usize, to: &[u8], copy: Option<Object>) {
        let (at, _) = self.enter_at(from);
        let (number, partition) = &self.held[at];
        let can_move_back = partition.uncommitted.as_ref().is_some_and(|log| !log.has_saved(self.db, from))
            && *number == self.state.keyspace.partition_of(db, to);
        let stand_in = match self.peek(from) {
            Some(entry) if can_move_back && matches!(entry.value(), ValueRef::Object(_)) => {
                Some(entry.with_value(Payload::Int(0)))
            }
            _ => None,
        };
        let taken = if stand_in.is_some() {
            self.take_out(from).map(|(_, entry)| entry)
        } else {
            self.take_with(from, copy)
        };
        let Some(entry) = taken else { return };
        let entry = if from == to { entry } else { entry.renamed(to) };
        self.insert(db, entry.with_lock(None));
        if let (Some(old), Some(uncommitted)) = (stand_in, &mut self.held[at].1.uncommitted) {
            uncommitted.save_move(self.db, old, (db, to));
        }
    }

    /// [`Keys::take`] for a caller that may have a `copy` of the value, for undoing.
    fn take_with(&mut self, key: &[u8], mut copy: Option<Object>) -> Option<Entry> {
        let (at, entry) = self.take_out(key)?;
        if let Some(uncommitted) = &mut self.held[at].1.uncommitted {
            uncommitted.save_copy_with(self.db, &entry, &mut copy);
        }
        drop(copy.and_then(|unused| self.state.lazyfree.dispose(unused, true)));
        Some(entry)
    }

    /// Removes the entry of `key`, and returns it with the index of its partition.
    pub(super) fn take_out(&mut self, key: &[u8]) -> Option<(usize, Entry)> {
        self.place(key)?;
        let (at, h) = self.enter_at(key);
        Some((at, self.held[at].1.dbs[self.db].remove(h, key)?))
    }

    /// Sets or clears the expiry time of `key`; false if there is no such key.
    pub(crate) fn set_expiry(&mut self, key: &[u8], expires_at: Option<i64>) -> bool {
        let Some(extras) = self.entry_mut(key).map(|entry| entry.extras()) else { return false };
        self.set_extras(key, Extras { expires_at, ..extras })
    }

    /// Sets the extras of `key`; false if there is no such key.
    pub(crate) fn set_extras(&mut self, key: &[u8], extras: Extras) -> bool {
        let (db, now_ms) = (self.db, self.now_ms);
        let (partition, h) = self.enter(key);
        partition.dbs[db].set_extras(h, key, extras, now_ms)
    }

    /// The version number of `key`, assigned now if it has none; `None` if there is no such key.
    pub(crate) fn version(&mut self, key: &[u8]) -> Option<u64> {
        let (db, state, number) = (self.db, self.state, self.partition_of(key));
        let (partition, h) = self.enter(key);
        partition.dbs[db].version(h, key, || state.versions.next(number))
    }

    /// A new version number for the value of `key`.
    pub(crate) fn next_version(&self, key: &[u8]) -> u64 {
        self.state.versions.next(self.partition_of(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::keys::Routed;
    use crate::engine::keys::Stray;
    use crate::state::keyspace::partition::partition_of;
    use crate::state::{State, unix_ms};
    use crate::store::db::Tombstone;
    use crate::store::hasher::hash;

    #[test]
    fn an_insert_into_another_database_that_is_undone_leaves_the_tombstone() {
        let state = State::new(Config::default(), 1, Default::default());
        let (number, now_ms) = (partition_of(b"key"), unix_ms());
        let tombstone = Tombstone { until_ms: now_ms + 60_000, run: 7 };
        let mut partition = state.keyspace.enter(number);
        partition.put_remains(1, tombstone.entry(b"key"), now_ms);
        let held = [(number, partition)].into_iter().collect();
        let mut keys = Keys::new(&state, state.stats.worker(0), held, Routed::new(), 0, now_ms);
        keys.begin_undoable(u64::MAX);
        keys.insert(1, Entry::new(b"key", Payload::Int(1), Extras::default()));
        keys.stray(Stray::Partition);
        assert!(keys.end_undoable().is_err());
        assert_eq!(keys.held[0].1.dbs[1].tombstone(hash(b"key"), b"key", now_ms), Some(tombstone));
    }
}
