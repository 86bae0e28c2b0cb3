//! Checks a partition's keys from a snapshot against upstream, which may have newer values (`state/warm/notes/suspects.rs`).

use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::stats::WorkerStats;
use crate::state::warm::write_back::Change;
use crate::state::warm::{Fetch, Fetches, Refusal};
use crate::state::{State, unix_ms};
use crate::store::digest::Digest;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use crate::store::value::Object;

/// How many keys are checked at once in the background.
const BATCH_KEYS: usize = 64;

impl Partition {
    /// Marks the keys as suspects, as this copy comes from a snapshot and is about to be served. Appends the `effects` for the
    /// replicas, which may become primary at once.
    pub(crate) fn suspect_keys(&mut self, state: &State, effects: &mut Vec<u8>) {
        if !state.warm.is_on() && self.warm.is_empty() {
            return;
        }
        for db in 0..state.keyspace.databases() {
            let plan = state.warm.plans.of(db);
            let is_concerned = self.warm.contains_key(&db) || (plan.is_copying() && !self.dbs[db].is_empty());
            if !is_concerned {
                continue;
            }
            let notes = self.warm.entry(db).or_default();
            if notes.suspect_all(plan) {
                notes.emit_sync_state(&mut |record| record.write(effects, db));
                state.warm.wake();
            }
        }
    }

    /// Whether upstream may have later writes of `key` than Shoal.
    pub(crate) fn suspects(&self, db: usize, key: &[u8]) -> bool {
        self.warm.get(&db).is_some_and(|notes| notes.suspects(key))
    }

    pub(super) fn awaits_check(&self, db: usize, key: &[u8]) -> bool {
        self.warm.get(&db).is_some_and(|notes| notes.awaits_check(key))
    }

    /// Clears a suspect that has expired or been evicted, as nothing can build on its value any more.
    pub(super) fn clear_missing_suspect(&mut self, db: usize, key: &[u8]) {
        if let Some(notes) = self.warm.get_mut(&db).filter(|notes| notes.suspects(key))
            && self.dbs[db].find(hash(key), key).is_none_or(|entry| entry.is_placeholder())
        {
            notes.clear_suspect(key);
        }
    }

    /// Ends the check of a key for which upstream has `found` a value that may be older or later. The key is withheld if the
    /// two values differ.
    pub(super) fn keep_local_value(&mut self, state: &State, db: usize, found: &Entry) {
        let key = found.key();
        if self.dbs[db].find(hash(key), key).is_some_and(|local| contents(local) == contents(found)) {
            self.notes(state, db).clear_suspect(key);
        } else {
            // The first call withholds the key even if a transaction rolls back; the second one replicates that.
            self.with_notes(state, db, |notes, table, _| notes.add_pending(table, key, Change::Blind, None));
            self.add_pending(state, db, key, Change::Blind, None);
        }
    }

    /// Ends the check of a key, if its `fetch` has found that upstream lacks it.
    pub(super) fn conclude_lack(&mut self, state: &State, fetch: &Fetch) {
        let (db, key) = (fetch.db, &*fetch.key);
        let Some(is_deleted) = fetch.take_lack() else { return };
        let Some(notes) = self.warm.get_mut(&db).filter(|notes| notes.awaits_check(key)) else { return };
        notes.clear_suspect(key);
        if !is_deleted || notes.mirrored_ms() == 0 {
            return;
        }
        // Like an expiry, this is not undone with a transaction.
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_expired(db, key);
        }
        self.dbs[db].remove(hash(key), key);
        state.key_changed(self, db, key, NOBODY);
        self.note_states();
    }

    /// The databases whose keys this node has to check.
    pub(crate) fn checked_databases(&self) -> Vec<usize> {
        let checking = self.warm.iter().filter(|(_, notes)| self.is_led() && notes.is_checking());
        checking.map(|(db, _)| *db).collect()
    }

    /// The epoch and the plan's version, or `None` if this node is not checking database `db`. While both stay the same, no key
    /// becomes a suspect, so one scan finds all.
    pub(crate) fn term_of_checks(&mut self, state: &State, db: usize) -> Option<(u64, u64)> {
        if !self.is_led() || !state.is_warming(db) {
            return None;
        }
        let epoch = self.replication.as_ref().map_or(0, |replication| replication.epoch);
        let notes = self.notes(state, db);
        notes.is_checking().then_some((epoch, notes.version))
    }

    /// Starts the `fetches` for the next suspects from `cursor` on, and returns these keys.
    pub(crate) fn begin_checks(
        &mut self,
        state: &State,
        db: usize,
        cursor: &mut u64,
        fetches: &mut Fetches,
    ) -> Vec<Box<[u8]>> {
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        *cursor = self.dbs[db].scan(*cursor, BATCH_KEYS, |entry| {
            if self.awaits_check(db, entry.key()) {
                keys.push(entry.key().into());
            }
        });
        for key in &keys {
            self.needs_fetch(state, db, key, fetches);
        }
        keys
    }

    /// Stores what the `fetches` have found for these `keys`; false if some have yet to be checked.
    pub(crate) fn end_checks(
        &mut self,
        (state, stats): (&State, &WorkerStats),
        db: usize,
        keys: &[Box<[u8]>],
        fetches: &mut Fetches,
    ) -> bool {
        for key in keys {
            if !self.awaits_check(db, key) || self.needs_fetch(state, db, key, fetches) {
                continue;
            }
            self.load((state, stats), (db, key), unix_ms(), fetches);
            // No later attempt would succeed.
            if self.awaits_check(db, key) && fetches.failure(db, key) == Some(Refusal::UnknownType) {
                self.add_pending(state, db, key, Change::Blind, None);
            }
        }
        !keys.iter().any(|key| self.awaits_check(db, key))
    }
}

/// A fingerprint for comparing two copies of a value. Times are left out, as they differ between servers.
fn contents(entry: &Entry) -> impl PartialEq + use<> {
    // A digest has only the entries of a stream, and not how far they have been read and acknowledged.
    let progress = if let ValueRef::Object(Object::Stream(stream)) = entry.value() {
        let groups = stream.groups().iter().map(|(name, group)| {
            let pending = group.pending().iter().map(|(id, pending)| (*id, pending.consumer.clone()));
            (name.clone(), group.last_id, Vec::from_iter(pending))
        });
        Some((stream.last_id, Vec::from_iter(groups)))
    } else {
        None
    };
    (Digest::of_value(entry), entry.client_flags(), progress)
}
