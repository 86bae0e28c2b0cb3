//! What requests do to a partition in warm mode (`state/warm.rs`): they start fetches, store the results, and add pending
//! writes.
//!
//! Only a fetch that is listed in the partition's notes may be stored, and a write takes it off the list. Both happen under
//! the partition's lock, so an old value never overtakes a write.

mod checks;
mod upkeep;

use super::Partition;
use crate::state::caches::bit;
use crate::state::keyspace::access::Recorder;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::stats::WorkerStats;
use crate::state::warm::listing::Source;
use crate::state::warm::notes::{Emit, Flushing, Notes, is_abandoned};
use crate::state::warm::plan::{Phase, Plan};
use crate::state::warm::record::Record;
use crate::state::warm::write_back::{Change, Flush};
use crate::state::warm::{Access, Fetch, Fetches, Job, Promise, Refusal, WriteStops};
use crate::state::{State, unix_ms};
use crate::store::attachment::{Attachment, Lock, Tags};
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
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

    /// Whether database `db` is in warm mode. Warm mode pauses during an import.
    pub(crate) fn is_warming(&self, db: usize) -> bool {
        self.upstreams.is_warm(db) && self.tracks_writes(db)
    }

    /// Whether database `db` is in warm mode, or still tracks its writes after the end of warm mode.
    pub(crate) fn tracks_writes(&self, db: usize) -> bool {
        self.warm.plans.tracked() & bit(db) != 0
            && db < self.keyspace.max_databases()
            && !self.import.is_following()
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
        // A fetch that has just failed is awaited too, so that the request is called again and sees the failure.
        let is_awaited = !fetch.has_found();
        fetches.join(&fetch, is_awaited);
        is_awaited
    }

    /// Fails if a request that has waited for its `fetches` must not have this `access` to `key`.
    pub(crate) fn admit(
        &mut self,
        state: &State,
        (db, key): (usize, &[u8]),
        access: Access,
        fetches: &Fetches,
        stops: WriteStops,
    ) -> Result<(), Refusal> {
        let Plan { phase, is_redis, .. } = self.notes(state, db).plan;
        match phase {
            Phase::Off | Phase::Ended => Ok(()),
            // The request was admitted or forwarded just before the mode changed.
            Phase::Proxy => Err(Refusal::Switching),
            Phase::Warm if access.writes() && stops.is_switching(db) => Err(Refusal::Switching),
            Phase::Warm if access.writes() && is_redis && stops.is_far_behind => Err(Refusal::FarBehind),
            Phase::Warm => {
                let needs_value = |why| match access {
                    // A memcached that fails must stop neither reads nor invalidations.
                    Access::Read if !is_redis && why != Refusal::NoRoom => false,
                    Access::Delete if !is_redis => false,
                    Access::Read | Access::Source => !self.knows(db, key),
                    // A key of a snapshot may be read unchecked, but no write must build on it.
                    Access::Update | Access::Delete => !self.knows(db, key) || self.awaits_check(db, key),
                    Access::Replace => false,
                };
                match fetches.failure(db, key) {
                    Some(why) if needs_value(why) => Err(why),
                    _ => Ok(()),
                }
            }
        }
    }

    /// Gives a missing or unchecked `key` the value that upstream has, for a command that is about to read it; returns whether there
    /// is one. The thread blocks unless the request has waited for the fetch.
    pub(crate) fn load(
        &mut self,
        (state, stats): (&State, &WorkerStats),
        (db, key): (usize, &[u8]),
        now_ms: i64,
        fetches: &mut Fetches,
    ) -> bool {
        stats.warm.reads.add(1);
        let fetch = self.fetch(state, db, key, fetches);
        self.clear_missing_suspect(db, key);
        let Some(fetch) = fetch else { return false };
        if fetch.is_pending() {
            fetch.block(
                state.upstreams.of(db).map(|upstream| upstream.settings.timeout * 2).unwrap_or_default(),
            );
        }
        let Some(mut entry) = fetch.take(now_ms) else {
            self.conclude_lack(state, &fetch);
            fetches.join(&fetch, false);
            return false;
        };
        if fetch.may_be_older.load(Ordering::Relaxed) && self.awaits_check(db, key) {
            self.keep_local_value(state, db, &entry);
            return false;
        }
        self.notes(state, db).clear_suspect(key);
        let recorder = Recorder::of(state, db);
        let old = self.dbs[db].remove(hash(key), key);
        // Upstream knows nothing of locks, tags and accesses.
        if let Some(old) = &old {
            let lock = old.lock(now_ms).map(|lock| Lock { is_placeholder: false, ..lock });
            let tags = if old.is_placeholder() { Tags::NONE } else { old.attachment().tags };
            entry.set_attachment(Attachment { lock, tags });
        }
        let replaced = old.filter(|old| !old.is_placeholder());
        entry.set_clock(replaced.as_ref().map_or_else(|| recorder.fresh(now_ms), Entry::clock));
        stats.warm.hits.add(replaced.is_none().into());
        // Like an expiry, this is not undone with a transaction; what the command then does to the value is.
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_expired(db, key);
            uncommitted.save_copy(db, &entry);
        }
        self.dbs[db].insert(entry, now_ms);
        if recorder.is_adaptive() && replaced.is_none() {
            recorder.created(&mut self.dbs[db], hash(key), key, now_ms);
        }
        state.key_changed(self, db, key, NOBODY);
        self.note_states();
        // Upstream needs the default TTL too, or the key would be fetched again after it expires here. The first call makes the
        // write pending even if a transaction rolls back; the second one replicates it.
        if fetch.has_default_ttl.load(Ordering::Relaxed) {
            self.with_notes(state, db, |notes, table, _| {
                notes.add_pending(table, key, Change::Lifetime, None)
            });
            self.add_pending(state, db, key, Change::Lifetime, None);
        }
        true
    }

    /// True if `key` is not to be fetched: it has a value, a tombstone or a stale value here, or no server may be asked for it.
    fn knows(&self, db: usize, key: &[u8]) -> bool {
        let (table, h) = (&self.dbs[db], hash(key));
        table.find(h, key).is_some_and(|entry| !entry.is_placeholder())
            || table.remains().is_some_and(|remains| remains.find(h, key).is_some())
            || self.warm.get(&db).and_then(|notes| notes.sources(key)).is_some_and(<[_]>::is_empty)
    }

    /// Whether a request for `key` would ask this `server` for it, as it is missing here.
    pub(crate) fn would_fetch(&self, db: usize, key: &[u8], server: &Source) -> bool {
        !self.knows(db, key)
            && self.warm.get(&db).is_none_or(|notes| {
                !is_abandoned(&notes.abandoned, &server.name)
                    && notes.sources(key).is_none_or(|sources| sources.contains(&server.id))
            })
    }

    /// Whether `key` has a value here that has not expired.
    pub(crate) fn has_live(&self, db: usize, key: &[u8]) -> bool {
        let entry = self.dbs[db].find(hash(key), key);
        entry.is_some_and(|entry| !entry.is_placeholder() && !entry.is_expired(unix_ms()))
    }

    /// The fetch that may have a value for `key`, which is started if there is none.
    fn fetch(&mut self, state: &State, db: usize, key: &[u8], fetches: &Fetches) -> Option<Arc<Fetch>> {
        if !self.is_led() || self.notes(state, db).plan.phase != Phase::Warm {
            return None;
        }
        if self.knows(db, key) && !self.awaits_check(db, key) {
            return None;
        }
        let epoch = self.replication.as_ref().map_or(0, |replication| replication.epoch);
        let notes = self.notes(state, db);
        match notes.fetches.get(key).filter(|fetch| fetch.epoch == epoch) {
            Some(fetch) if fetch.has_found() => Some(Arc::clone(fetch)),
            _ if fetches.has_missed(db, key) => None,
            Some(fetch) if fetch.is_pending() || fetch.has_found() => Some(Arc::clone(fetch)),
            _ => {
                let fetch = Arc::new(Fetch::new(db, key, epoch, notes));
                notes.fetches.insert(key.into(), Arc::clone(&fetch));
                state.warm.start(Job::Fetch(Arc::clone(&fetch)));
                Some(fetch)
            }
        }
    }

    /// Adds a pending write for a `change` of `key`, and replicates it. In a transaction or script, it waits for the commit.
    pub(crate) fn add_pending(
        &mut self,
        state: &State,
        db: usize,
        key: &[u8],
        change: Change,
        promise: Option<Promise>,
    ) {
        let is_tentative = self.is_tentative();
        self.with_notes(state, db, |notes, table, emit| {
            let change = match change {
                Change::Blind if notes.supersedes(key) => Change::Whole,
                // A TTL does not settle which value is right, and steps may not fit upstream's.
                Change::Lifetime if notes.withholds(key) || notes.suspects(key) => return,
                Change::Steps(..) if notes.withholds(key) => Change::Whole,
                change => change,
            };
            notes.emit_change(table, key, &change, emit);
            if !is_tentative {
                return notes.add_pending(table, key, change, promise);
            }
            notes.invalidate_fetch(key);
            let (earlier, promises) = notes.tentative.keys.remove(key).unzip();
            // A transaction or script has one reply, so the promise of its last change is enough.
            let promises = promise.map(|last| vec![last]).or(promises).unwrap_or_default();
            notes.tentative.keys.insert(key.into(), (change.after(earlier), promises));
        });
        match &mut self.uncommitted {
            Some(uncommitted) if is_tentative => uncommitted.warm_keys.push((db, key.into())),
            _ => state.warm.note_due(state.keyspace.partition_of(db, key)),
        }
    }

    /// Fetches nothing until `flush` is done, and tells the replicas. False if the flush has to wait for a commit.
    pub(crate) fn add_pending_flush(&mut self, state: &State, flush: &Arc<Flush>) -> bool {
        let is_tentative = self.is_tentative();
        self.with_notes(state, flush.db, |notes, _, emit| {
            notes.emit_flush(emit);
            // No node will report this flush, which would otherwise end its earlier failure.
            if !(state.cluster.is_on() && notes.plan.copies) {
                notes.late_flushers.clear();
            }
            if is_tentative {
                notes.tentative.keys.clear();
                notes.tentative.flush = Some(Arc::clone(flush));
            } else {
                notes.add_pending_flush(Flushing::Sent(Arc::clone(flush)));
            }
        });
        !is_tentative
    }

    /// Forgets the pending writes and the sync state of database `db`, as it is flushed outside warm mode.
    pub(crate) fn forget_pending_writes(&mut self, state: &State, db: usize) {
        if self.warm.contains_key(&db) {
            self.with_notes(state, db, |notes, _, emit| notes.forget_all(emit));
        }
    }

    /// See [`Notes::has_uncopied`].
    pub(crate) fn has_uncopied(&mut self, state: &State, db: usize) -> bool {
        self.with_notes(state, db, |notes, table, _| notes.has_uncopied(table))
    }

    /// The keys of database `db`, and which of them must not be evicted: upstream has yet to get them, or a transaction holds them.
    pub(crate) fn evictable(&mut self, db: usize) -> (&mut Db, impl Fn(&Entry) -> bool + Copy) {
        let (notes, ledger) = (self.warm.get(&db), self.ledger.as_deref());
        let is_pinned = move |entry: &Entry| {
            notes.is_some_and(|notes| notes.pins(entry.key()))
                || ledger.is_some_and(|ledger| ledger.pins(db, entry.key()))
        };
        (&mut self.dbs[db], is_pinned)
    }

    /// Notes that `entry` has been evicted from database `db`.
    pub(crate) fn note_eviction(&mut self, state: &State, db: usize, entry: &Entry) {
        if self.warm.contains_key(&db) && state.tracks_writes(db) {
            let (key, had_tags) = (entry.key(), entry.attachment().tags != Tags::NONE);
            self.with_notes(state, db, |notes, table, emit| notes.note_eviction(table, key, had_tags, emit));
            if self.has_due() {
                state.warm.note_due(state.keyspace.partition_of(db, key));
            }
        }
    }

    /// Whether the running command may yet be undone.
    fn is_tentative(&self) -> bool {
        self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_running)
    }

    /// Turns the tentative changes of `keys` into pending writes, as they have been committed. `number` is this partition's.
    pub(super) fn commit_pending_writes(&mut self, state: &State, number: u8, keys: &[super::DbKey]) {
        for (db, notes) in self.warm.iter_mut().filter(|(_, notes)| !notes.tentative.is_empty()) {
            if let Some(flush) = notes.tentative.flush.take() {
                state.warm.start_flush(&flush);
                notes.add_pending_flush(Flushing::Sent(flush));
            }
            for (_, key) in keys.iter().filter(|(key_db, _)| key_db == db) {
                notes.commit(&self.dbs[*db], key);
            }
            state.warm.note_due(number);
        }
    }

    /// Drops the tentative changes of `keys`, as they are rolled back.
    pub(super) fn undo_pending_writes(&mut self, keys: &[super::DbKey]) {
        for (db, notes) in &mut self.warm {
            // A transaction that flushes locks the whole partition, so the flush cannot belong to another one.
            notes.tentative.flush = None;
            for (_, key) in keys.iter().filter(|(key_db, _)| key_db == db) {
                notes.roll_back(key);
            }
        }
    }

    /// Applies a `record` about database `db`.
    pub(crate) fn apply_warm_record(&mut self, state: &State, db: usize, record: Record) {
        // Notes need maintenance even if this process has no upstream servers.
        if !state.warm.is_on() && !self.warm.values().any(Notes::need_maintenance) {
            state.warm.wake();
        }
        self.warm.entry(db).or_default().follow(record);
    }

    /// Whether [`Partition::write_warm_notes`] has anything to write.
    pub(crate) fn has_warm_notes(&self) -> bool {
        self.warm.values().any(Notes::has_records)
    }

    /// Writes the effects that give another copy the notes of this one.
    pub(crate) fn write_warm_notes(&self, out: &mut Vec<u8>) {
        for (db, notes) in self.warm.iter().filter(|(_, notes)| notes.has_records()) {
            notes.emit_all(&mut |record| record.write(out, *db));
        }
    }

    /// The notes about database `db`, under its present plan. Only for the primary.
    pub(crate) fn notes(&mut self, state: &State, db: usize) -> &mut Notes {
        let is_empty = self.dbs[db].is_empty() && !self.may_get_back(db);
        let notes = self.warm.entry(db).or_default();
        let version = state.warm.plans.version();
        // What is being loaded must stay as it was stored, until it has been checked against the settings.
        if state.snapshots.is_loading() {
            return notes;
        }
        if notes.version != version {
            notes.version = version;
            state.warm.plans.recall(db, &notes.history);
            notes.adopt(state.warm.plans.history(db));
        }
        if is_empty && matches!(notes.plan.phase, Phase::Warm | Phase::Ended) && !state.import.is_following()
        {
            notes.note_empty();
        }
        notes.list_suspects(&self.dbs[db]);
        notes
    }

    /// Runs `work` on the notes and the keys of database `db`. The records that it emits join the partition's next effects.
    fn with_notes<R>(
        &mut self,
        state: &State,
        db: usize,
        work: impl FnOnce(&mut Notes, &Db, Emit) -> R,
    ) -> R {
        self.notes(state, db);
        let mut replication = self.replication.as_mut().filter(|replication| replication.is_copied());
        let mut emit = |record: Record| {
            if let Some(replication) = &mut replication {
                record.write(replication.effects(), db);
            }
        };
        work(self.warm.entry(db).or_default(), &self.dbs[db], &mut emit)
    }
}
