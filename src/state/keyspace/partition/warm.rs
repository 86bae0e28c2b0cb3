//! A partition's part in warm mode (`state/warm.rs`): it starts fetches and removals, and stores what was fetched.
//!
//! Only a fetch that is listed in the partition's notes may be stored, and a write takes it off the list. Both happen under
//! the partition's lock, so an old value never overtakes a write.

use super::Partition;
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::evict;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::replication::effect::kind::{UPSTREAM_OWED, UPSTREAM_PAID};
use crate::state::stats::WorkerStats;
use crate::state::warm::notes::{Backlog, Debt, Notes};
use crate::state::warm::{Fetch, Fetches, Job, Removal};
use crate::store::attachment::Lock;
use crate::store::hasher::hash;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl State {
    /// [`Partition::needs_fetch`] for a caller that holds no partition; `None` if that of `key` is locked.
    pub(crate) fn needs_fetch(&self, db: usize, key: &[u8], fetches: &mut Fetches) -> Option<bool> {
        if !self.is_warming(db) {
            return Some(false);
        }
        Some(
            self.keyspace.try_enter(self.keyspace.partition_of(db, key))?.needs_fetch(self, db, key, fetches),
        )
    }

    /// Whether database `db` is in warm mode. That rests while the source of an import decides about the keys.
    pub(crate) fn is_warming(&self, db: usize) -> bool {
        self.upstreams.is_warm(db) && db < self.keyspace.databases() && !self.import.is_following()
    }
}

impl Partition {
    /// Whether a request for `key` has to wait until its client's `fetches` have ended. Starts or joins that of `key`.
    pub(crate) fn needs_fetch(
        &mut self,
        state: &State,
        db: usize,
        key: &[u8],
        fetches: &mut Fetches,
    ) -> bool {
        if fetches.is_full() {
            return true;
        }
        let Some(fetch) = self.fetch(state, db, key, fetches) else { return false };
        // Even one that has just failed, as it was not known to have.
        let is_awaited = !fetch.has_found();
        fetches.join(&fetch, is_awaited);
        is_awaited
    }

    /// Gives a missing `key` the value that upstream has, for a command that is about to read it; returns whether there
    /// is one. The thread blocks unless the request has waited for the fetch.
    pub(crate) fn load(
        &mut self,
        (state, stats): (&State, &WorkerStats),
        (db, key): (usize, &[u8]),
        now_ms: i64,
        fetches: &mut Fetches,
    ) -> bool {
        stats.warm.reads.add(1);
        let Some(fetch) = self.fetch(state, db, key, fetches) else { return false };
        if let Some(upstream) = state.upstreams.of(db).filter(|_| fetch.is_pending()) {
            fetch.block(upstream.settings.timeout * 2);
        }
        let Some(mut entry) = fetch.take(now_ms) else {
            fetches.join(&fetch, false);
            return false;
        };
        stats.warm.hits.add(1);
        let recorder = Recorder::of(state, db);
        entry.set_clock(recorder.fresh(now_ms));
        if let Some(lock) = self.dbs[db].remove(hash(key), key).and_then(|old| old.lock(now_ms)) {
            entry = entry.with_lock(Some(Lock { is_placeholder: false, ..lock }));
        }
        // Like an expiry, this is not undone with a transaction; what the command then does to the value is.
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_expired(db, key);
            uncommitted.save_copy(db, &entry);
        }
        self.dbs[db].insert(entry, now_ms);
        if recorder.is_adaptive() {
            recorder.created(&mut self.dbs[db], hash(key), key, now_ms);
        }
        state.key_changed(self, db, key, NOBODY);
        self.note_states();
        // It would come back whenever it has expired here.
        if fetch.is_cut_short.load(Ordering::Relaxed) {
            self.remove_upstream(state, db, key);
        }
        true
    }

    /// The fetch that may have a value for `key`, which is started if there is none; `None` if upstream has no say.
    fn fetch(&mut self, state: &State, db: usize, key: &[u8], fetches: &Fetches) -> Option<Arc<Fetch>> {
        let (table, h) = (&self.dbs[db], hash(key));
        let is_known = table.find(h, key).is_some_and(|entry| !entry.is_placeholder())
            || table.remains().is_some_and(|remains| remains.find(h, key).is_some());
        if is_known || !self.is_led() || evict::has_no_room(state, db) {
            return None;
        }
        let epoch = self.replication.as_ref().map_or(0, |own| own.epoch);
        let notes = self.notes(db);
        match notes.fetches.get(key).filter(|fetch| fetch.epoch == epoch) {
            Some(fetch) if fetch.has_found() => Some(Arc::clone(fetch)),
            _ if notes.hides(key) || fetches.miss(db, key).is_some() => None,
            Some(fetch) if fetch.is_pending() || fetch.has_found() => Some(Arc::clone(fetch)),
            _ => {
                let fetch = Arc::new(Fetch::new(db, key, epoch, notes.abandoned.clone()));
                notes.fetches.insert(key.into(), Arc::clone(&fetch));
                state.warm.start(Job::Fetch(Arc::clone(&fetch)));
                Some(fetch)
            }
        }
    }

    /// Has `key`, which was written here, removed upstream.
    pub(crate) fn remove_upstream(&mut self, state: &State, db: usize, key: &[u8]) -> Arc<Removal> {
        let removal = Removal::new(db, Some(key), false);
        self.owe(&removal);
        state.warm.start(Job::Remove(Arc::clone(&removal)));
        removal
    }

    /// Fetches nothing that `removal` is about until that is done, and tells the replicas.
    pub(crate) fn owe(&mut self, removal: &Arc<Removal>) {
        let debt = removal.key.as_deref().map_or(Debt::Flush, Debt::Key);
        self.notes(removal.db).add(debt, Some(Arc::clone(removal)));
        if let Some(own) = self.replication.as_mut().filter(|own| own.is_copied()) {
            debt.write(own.effects(), UPSTREAM_OWED, removal.db);
        }
    }

    /// Applies an effect of `kind` about a `debt` of database `db`.
    pub(crate) fn follow_debt(&mut self, kind: u8, db: usize, debt: Debt) {
        match kind {
            UPSTREAM_OWED => self.notes(db).add(debt, None),
            _ => self.notes(db).remove(debt),
        }
        self.warm.retain(|_, notes| !notes.is_empty());
    }

    /// Whether upstream has yet to forget anything.
    pub(crate) fn has_debts(&self) -> bool {
        self.warm.values().any(|notes| notes.debts().next().is_some())
    }

    /// Writes the effects that give another copy the debts of this one.
    pub(super) fn write_debts(&self, out: &mut Vec<u8>) {
        for (db, notes) in &self.warm {
            notes.debts().for_each(|debt| debt.write(out, UPSTREAM_OWED, *db));
        }
    }

    /// Drops the notes that are not needed any more, and tries failed removals again. `number` is the partition's own.
    pub(crate) fn maintain_notes(&mut self, state: &State, number: u8, backlog: &mut Backlog) {
        // The effects of a transaction reach the replicas at its end, and must not come after those written here.
        let decides = self.is_led() && self.uncommitted.is_none() && !self.is_reserved() && !self.is_paused;
        let (has_notes, mut effects) = (!self.warm.is_empty(), Vec::new());
        self.warm.retain(|db, notes| {
            notes.fetches.retain(|_, fetch| Arc::strong_count(fetch) > 1);
            if decides && !state.upstreams.is_warm(*db) {
                notes.debts().for_each(|debt| debt.write(&mut effects, UPSTREAM_PAID, *db));
                return false;
            }
            if decides {
                notes.maintain(&state.warm, *db, backlog, |debt, is_owed| {
                    debt.write(&mut effects, if is_owed { UPSTREAM_OWED } else { UPSTREAM_PAID }, *db);
                });
            }
            !notes.is_empty()
        });
        backlog.has_notes |= has_notes;
        if !effects.is_empty()
            && let Some(own) = self.replication.as_mut().filter(|own| own.is_copied())
        {
            own.effects().append(&mut effects);
            own.commit(number);
        }
    }

    fn notes(&mut self, db: usize) -> &mut Notes {
        self.warm.entry(db).or_default()
    }
}
