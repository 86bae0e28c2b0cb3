//! The keys of a request in warm mode (`state/warm.rs`).
//!
//! Commands know nothing of it. A request first waits for the fetches of its missing keys, and fails if it cannot have one. Each
//! of its commands then finds the values in place, and the keys whose changes it announces become pending writes.

use super::Keys;
use super::access::{is_repeatable, only_deletes, visit_keys};
use crate::engine::client::InFlight;
use crate::engine::error::CmdError;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::state::keyspace::partition::DbKey;
use crate::state::replication::Waits;
use crate::state::warm::plan::Phase;
use crate::state::warm::write_back::{Change, Flush, SMALL_BYTES};
use crate::state::warm::{Access, Fetches, Promise, Refusal, WriteStops};
use crate::store::hasher::hash;
use shoal_protocol::resp::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// What a command has done to a key. A later variant covers the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Touch {
    /// The TTL was renewed or removed.
    Lifetime,
    /// A client has set the expiry, which unlike a renewal may end the key earlier.
    Expiry,
    /// The value was edited, and running the same command upstream would give the same result.
    Edited,
    /// The value was changed in a way that upstream cannot repeat.
    Changed,
    /// A string or a whole document was stored, or the key was deleted.
    Replaced,
}

impl Touch {
    pub(super) fn of(event: &str) -> Touch {
        match event {
            "persist" => Touch::Lifetime,
            "expire" => Touch::Expiry,
            "hexpire" | "tag" => Touch::Changed,
            "set" | "del" => Touch::Replaced,
            _ => Touch::Edited,
        }
    }
}

/// The keys that the running command has changed, and that will become pending writes.
#[derive(Default)]
pub(super) struct Written {
    /// For each key: how it was changed, and the commands given to [`Keys::copy_as`], if any.
    keys: BTreeMap<DbKey, (Touch, Option<Change>)>,
    /// The keys that count as missing because their memcached has failed.
    unfetched: BTreeSet<DbKey>,
    /// The keys that were edited while upstream may have had newer values. It includes those that the edit has emptied.
    edited_suspects: BTreeSet<DbKey>,
    /// Whether the command has fetched its keys.
    has_fetched: bool,
}

impl From<Refusal> for CmdError {
    fn from(refusal: Refusal) -> CmdError {
        CmdError::new(refusal.text())
    }
}

impl Keys<'_> {
    /// The databases in which writes are stopped for this request. The answer is fixed at the first call under a
    /// partition's lock, so that no transaction or script is refused halfway. That is safe, as a switch of mode waits
    /// for the lock.
    pub(crate) fn write_stops(&mut self) -> WriteStops {
        let now = self.state.warm.write_stops();
        if self.held.is_empty() { now } else { *self.rare().write_stops.get_or_insert(now) }
    }

    /// Whether `command` in database `db` has to wait, as it may write to a database whose servers are about to take over.
    pub(crate) fn awaits_switch(&mut self, db: usize, command: &Command) -> bool {
        if !command.may_change() {
            return false;
        }
        let stops = self.write_stops();
        let is_switching = |db| stops.is_switching(db) && self.state.is_warming(db);
        if command.flags.has(flag::SCRIPT) || command.is(Fact::Flushes) {
            (0..self.state.keyspace.databases()).any(is_switching)
        } else {
            is_switching(db)
        }
    }

    /// Whether a request in database `db` has to wait for its client's `fetches`, which this starts.
    #[cold]
    pub(crate) fn need_fetches(
        &mut self,
        db: usize,
        command: &Command,
        args: Args,
        fetches: &mut Fetches,
    ) -> bool {
        let mut waits = false;
        visit_keys(db, command, args, |db, key, access| {
            waits |= access != Access::Replace && self.needs_fetch(db, key, fetches);
        });
        waits
    }

    /// [`Keys::need_fetches`] for one key that is read.
    #[cold]
    pub(crate) fn needs_fetch(&mut self, db: usize, key: &[u8], fetches: &mut Fetches) -> bool {
        self.warm_at(db, key).is_some_and(|at| self.held[at].1.needs_fetch(self.state, db, key, fetches))
    }

    /// Fails if a request in database `db`, which has waited for its `fetches`, must not run.
    #[cold]
    pub(crate) fn admit_all(
        &mut self,
        db: usize,
        command: &Command,
        args: Args,
        fetches: &Fetches,
    ) -> Result<(), Refusal> {
        let mut result = Ok(());
        visit_keys(db, command, args, |db, key, access| {
            if let Some(at) = self.warm_at(db, key) {
                let stops = self.write_stops();
                result = result
                    .and_then(|()| self.held[at].1.admit(self.state, (db, key), access, fetches, stops));
            }
        });
        result
    }

    /// Stores upstream's values of the keys that a command is about to read. The request has normally waited for the fetches. A
    /// script that uses an undeclared key has not, and cannot yield, so its thread blocks.
    #[cold]
    pub(crate) fn load_all(
        &mut self,
        command: &Command,
        args: Args,
        request: &mut InFlight,
    ) -> Result<(), Refusal> {
        let (in_script, fetches) = (request.in_script, &mut request.fetches);
        if command.flags.has(flag::SCRIPT) {
            return self.admit_all(self.db, command, args, fetches);
        }
        // A flush names no key that could be refused.
        if command.is(Fact::Flushes) && !self.is_replaying && self.awaits_switch(self.db, command) {
            return Err(Refusal::Switching);
        }
        let mut result = Ok(());
        visit_keys(self.db, command, args, |db, key, access| {
            let access = if in_script && access == Access::Read { Access::Source } else { access };
            result = result.and_then(|()| self.load(db, key, access, fetches));
        });
        result
    }

    /// [`Keys::load_all`] for a request that has waited for the keys `awaited`. Its destination may have been evicted since.
    #[cold]
    pub(crate) fn load_for_waiter(
        &mut self,
        command: &Command,
        args: Args,
        awaited: &[Box<[u8]>],
    ) -> Result<(), Refusal> {
        let mut result = Ok(());
        let mut fetches = Fetches::default();
        if awaited.iter().any(|key| self.peek(key).is_some()) {
            visit_keys(self.db, command, args, |db, key, access| {
                if !awaited.iter().any(|other| **other == *key) {
                    result = result.and_then(|()| self.load(db, key, access, &mut fetches));
                }
            });
        }
        result
    }

    /// [`Keys::load_all`] for one key.
    #[cold]
    pub(crate) fn load(
        &mut self,
        db: usize,
        key: &[u8],
        access: Access,
        fetches: &mut Fetches,
    ) -> Result<(), Refusal> {
        let Some(at) = self.warm_at(db, key) else { return Ok(()) };
        // Reads are never stopped, and so need not allocate to remember the answer.
        let stops = if access.writes() { self.write_stops() } else { self.state.warm.write_stops() };
        // A refused request must store nothing. The check is repeated below, as a blocking fetch may fail only then.
        self.held[at].1.admit(self.state, (db, key), access, fetches, stops)?;
        let partition = &mut *self.held[at].1;
        let is_fetched = access != Access::Replace && self.state.is_warming(db);
        if is_fetched {
            if !partition.load((self.state, self.stats), (db, key), self.now_ms, fetches) {
                partition.admit(self.state, (db, key), access, fetches, stops)?;
            } else if partition.is_awaited(db, key) {
                self.rare().ready.keys.push((db, key.into()));
            }
        }
        if access.writes() {
            let written = &mut self.rare().written;
            written.has_fetched = is_fetched;
            if fetches.failure(db, key).is_some() {
                written.unfetched.insert((db, key.into()));
            }
        }
        Ok(())
    }

    /// Notes that the running command has changed `key`.
    #[inline(always)]
    pub(super) fn note_touch(&mut self, key: &[u8], touch: impl FnOnce() -> Touch) {
        if self.state.warm.is_on() {
            self.note_written(key, touch());
        }
    }

    #[cold]
    fn note_written(&mut self, key: &[u8], touch: Touch) {
        let db = self.db;
        if let Some(at) = self.warm_at(db, key) {
            let (known, _) = self.rare().written.keys.entry((db, key.into())).or_insert((touch, None));
            *known = touch.max(*known);
            if touch == Touch::Edited && *known != Touch::Replaced && self.held[at].1.suspects(db, key) {
                self.rare().written.edited_suspects.insert((db, key.into()));
            }
        }
    }

    /// Notes that nothing is left of the old value of `key`, although the command has announced the same event as for an edit.
    pub(crate) fn note_replaced(&mut self, key: &[u8]) {
        let db = self.db;
        if self.has_written() && self.rare().written.keys.contains_key(&(db, key.into())) {
            self.rare().written.edited_suspects.remove(&(db, key.into()));
            self.note_written(key, Touch::Replaced);
        }
    }

    /// Notes that the running command has kept the value of `key`, although it has announced a new one.
    pub(crate) fn note_kept_value(&mut self, key: &[u8]) {
        let db = self.db;
        if self.has_written() && self.rare().written.keys.remove(&(db, key.into())).is_some() {
            self.note_written(key, Touch::Edited);
        }
    }

    /// Removes a `key` upstream that is missing here, unless a fetch has shown that it is missing there too.
    #[cold]
    pub(crate) fn delete_upstream(&mut self, key: &[u8]) {
        let db = self.db;
        if let Some(at) = self.warm_at(db, key)
            && self.peek(key).is_none()
        {
            // A server of an earlier list may have it, or one that has missed a deletion or a flush.
            let notes = self.held[at].1.notes(self.state, db);
            let is_unasked = notes.has_moved() || notes.supersedes(key) || !notes.abandoned.is_empty();
            let written = &self.rare().written;
            if is_unasked || !written.has_fetched || written.unfetched.contains(&(db, key.into())) {
                self.note_written(key, Touch::Replaced);
            }
        }
    }

    /// Sends the command `words` upstream in place of the running one, if that has changed `key`. Further calls append
    /// commands.
    #[inline]
    pub(crate) fn copy_as<'k>(&mut self, words: impl IntoIterator<Item = &'k [u8]>, key: &[u8]) {
        let written = self.rare.as_mut().map(|rare| &mut rare.written.keys).filter(|keys| !keys.is_empty());
        if let Some((_, steps)) = written.and_then(|keys| keys.get_mut(&(self.db, key.into()))) {
            *steps = Some(Change::step(words).after(steps.take()));
        }
    }

    /// Whether the running command has changed a key that warm mode tracks.
    #[inline(always)]
    pub(crate) fn has_written(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.written.keys.is_empty())
    }

    /// Adds a pending write for each changed key. `request` is the command that changed them, if there is one.
    #[cold]
    pub(super) fn add_pending_writes(&mut self, request: Option<(&Command, Args)>) {
        let state = self.state;
        // A read never waits for the upstream servers. PFCOUNT edits its key, but only a cached count that they do not
        // need.
        let writes = request.map_or(self.dirty > 0, |(command, _)| command.flags.has(flag::WRITE));
        let repeatable = request.filter(|(command, args)| is_repeatable(command, *args));
        for (id, (touch, steps)) in std::mem::take(&mut self.rare().written.keys) {
            let (db, key) = (id.0, &*id.1);
            let has_failed = self.rare().written.unfetched.contains(&id);
            let is_edited_suspect = self.rare().written.edited_suspects.remove(&id);
            let Some(at) = self.warm_at(db, key) else { continue };
            if !writes && touch == Touch::Edited {
                continue;
            }
            let partition = &mut *self.held[at].1;
            let weight = partition.dbs[db].find(hash(key), key).map(|entry| entry.plain_weight());
            let notes = partition.notes(state, db);
            // Popping the last element deletes a list. If the list was never fetched, upstream's may still have elements.
            let is_blind = if weight.is_some() { touch != Touch::Replaced } else { notes.withholds(key) };
            let change = match touch {
                _ if is_blind && notes.plan.phase != Phase::Warm => Change::Blind,
                _ if is_edited_suspect => Change::Blind,
                Touch::Expiry | Touch::Changed if notes.suspects(key) => Change::Blind,
                Touch::Lifetime | Touch::Expiry => Change::Lifetime,
                Touch::Edited if notes.plan.copies && weight > Some(SMALL_BYTES) => steps
                    .or_else(|| repeatable.map(|(_, args)| Change::step(args.iter())))
                    .unwrap_or(Change::Whole),
                Touch::Edited | Touch::Changed | Touch::Replaced => Change::Whole,
            };
            let is_write = writes || touch == Touch::Replaced;
            // A pop may delete its key too, but an error would cost its client the element.
            let is_deletion = weight.is_none() && request.is_none_or(|(command, _)| only_deletes(command));
            let mut promise = (is_write && notes.plan.phase == Phase::Warm)
                .then(|| if is_deletion { Promise::of_deletion(state) } else { Promise::default() });
            let receipt = promise.as_ref().map(Promise::receipt);
            // A client waits for a slow server only once.
            if let Some(promise) = promise.take_if(|_| has_failed) {
                promise.fail();
            }
            partition.add_pending(state, db, key, change, promise);
            let rare = self.rare();
            rare.has_pending_write |= is_write;
            if let Some(receipt) = receipt {
                rare.waits.add_receipt(receipt);
            }
        }
    }

    /// Takes what the reply to a command of a distributed transaction has to wait for.
    pub(crate) fn take_waits(&mut self) -> Waits {
        self.rare.as_mut().map(|rare| std::mem::take(&mut rare.waits)).unwrap_or_default()
    }

    /// [`Keys::flush`], also at the upstream servers.
    pub(crate) fn flush_with_upstream(&mut self, dbs: Range<usize>, in_thread: bool) {
        let state = self.state;
        let mut committed = Vec::new();
        // A request that does not find all its partitions here is sent again, and must flush the servers only then.
        if state.warm.is_on() {
            self.each_partition(|_, _| {});
            if self.is_uncovered() {
                return;
            }
        }
        // The flush becomes pending before the keys are removed, so that no key is fetched in between.
        for db in dbs.clone() {
            if !state.is_warming(db) || self.is_replaying {
                self.forget_warm_mode(db);
                continue;
            }
            // The servers of earlier lists miss the flush, and no list of keys can make up for that.
            let plan = state.warm.plans.of(db);
            if plan.has_moved {
                state.warm.plans.forget(db);
            }
            let promise = Promise::of_deletion(state);
            self.rare().has_pending_write = true;
            self.rare().waits.add_receipt(promise.receipt());
            let flush = Arc::new(Flush {
                db,
                layout: plan.layout,
                unstarted: Some(promise).into(),
                failed_at: Default::default(),
            });
            let mut is_committed = false;
            self.each_partition(|_, partition| is_committed |= partition.add_pending_flush(state, &flush));
            if is_committed {
                committed.push(flush);
            }
        }
        self.flush(dbs, in_thread);
        committed.iter().for_each(|flush| state.warm.start_flush(flush));
    }

    /// Removes all keys of database `db`, while the upstream servers keep theirs.
    pub(crate) fn flush_here(&mut self, db: usize) -> Result<(), CmdError> {
        let state = self.state;
        let mut has_uncopied = false;
        if state.is_warming(db) && !self.is_replaying {
            self.each_partition(|_, partition| has_uncopied |= partition.has_uncopied(state, db));
        } else {
            self.forget_warm_mode(db);
        }
        if has_uncopied {
            return Err(CmdError::new(
                "ERR the upstream servers lack writes of this cache: wait for upstream_in_sync:1, or end its warm mode to drop them",
            ));
        }
        self.flush(db..db + 1, true);
        Ok(())
    }

    fn forget_warm_mode(&mut self, db: usize) {
        let state = self.state;
        if state.warm.is_awake() && !self.is_replaying {
            self.each_partition(|_, partition| partition.forget_pending_writes(state, db));
            if !state.upstreams.is_warm(db) {
                state.warm.plans.reset(db);
                // The partitions have to store the new history.
                state.warm.wake();
            }
        }
    }

    /// The index of the partition of `key` among those held, if warm mode applies to it.
    fn warm_at(&self, db: usize, key: &[u8]) -> Option<usize> {
        if !self.state.tracks_writes(db) || self.is_copy() || self.is_replaying {
            return None;
        }
        self.index_of(self.state.keyspace.partition_of(db, key)).filter(|at| self.held[*at].1.is_led())
    }
}
