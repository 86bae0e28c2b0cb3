//! The changes that a transaction or script has made to a partition in place, and may yet have to undo.
//!
//! Nobody else sees them: other requests wait for the partition's lock or for the locks of the keys, and a catch-up waits for
//! the outcome. Watchers, caching clients, subscribers and replicas hear of them once they are committed.
//!
//! Invariant: only a primary has uncommitted changes, and those of a distributed transaction never outlive its
//! claim.

pub(crate) mod spare;

use super::{DbKey, Dbs, Partition, Timed};
use crate::state::keyspace::lazyfree::{Expected, Garbage, Lazyfree};
use crate::state::pubsub::tracking::Author;
use crate::state::replication::Role;
use crate::state::transaction::{Claim, Event, PartitionChange, StoredChange, TransactionId};
use crate::state::{State, unix_ms};
use crate::store::db::Db;
use crate::store::entry::{Entry, Payload};
use crate::store::hasher::{hash, wide_hash};
use crate::store::table::Keyed;
use crate::store::undo::Part;
use crate::store::value::Object;
use hashbrown::{HashSet, HashTable};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Effects of up to so many bytes are copied, so that the partition keeps its buffer.
const MAX_COPIED_BYTES: usize = 4 << 10;

/// A record of the undo log.
enum Undo {
    /// The key did not exist.
    Absent(DbKey),
    /// This entry was in this database.
    Entry(usize, Entry),
    /// The key had the extras, the tags and the lock of this stand-in, and this part of its value.
    Part(usize, Entry, Part),
    /// The key had all of this stand-in but its value, which is the object that has moved to that other key.
    Moved(usize, Entry, DbKey),
    /// The key had these remains.
    Remains(DbKey, Option<Entry>),
    /// The database had these entries.
    Table(usize, Box<(Db, Expected)>),
    /// These databases were the other way round.
    Swap(usize, usize),
}

/// The uncommitted changes of a partition.
#[derive(Default)]
pub(crate) struct Uncommitted {
    /// The transaction; `None` for a script that holds the partition's lock.
    pub(crate) owner: Option<TransactionId>,
    /// Whether the owner holds the lock, and runs a command.
    pub(crate) is_running: bool,
    /// The partition's number.
    number: u8,
    log: Vec<Undo>,
    /// About the bytes of the values in the log.
    saved_bytes: usize,
    /// The records of the log that restore a key as a whole, by the key's hash.
    saved: HashTable<usize>,
    /// Keys of which something expired. That is not undone, so replicas need their state after a rollback.
    expired: Vec<DbKey>,
    /// The keys whose version, tags or lock have become an effect. A read may give a version, which the log does not undo.
    pub(super) attached: Vec<DbKey>,
    /// The keys whose watchers and caching clients are yet to be told.
    changed: Vec<(DbKey, Author)>,
    /// Whether the caching clients have been told already, ahead of the commit.
    is_invalidated: bool,
    /// The flags to raise for the watched keys of databases that were cleared or swapped.
    pub(super) watchers: Vec<Arc<AtomicBool>>,
    /// If it includes a flush: whether caching clients have been told of that. All partitions of the node share this.
    pub(crate) flush: Option<Arc<AtomicBool>>,
    /// The events to publish.
    pub(crate) events: Vec<Event>,
    /// The keys of blocked clients that were not served while the script paused.
    pub(crate) deferred: Vec<DbKey>,
    /// The effects of a distributed transaction for the replicas.
    pub(crate) effects: Vec<u8>,
    /// The keys to which their cache has given a lifetime during a distributed transaction.
    pub(crate) timed: Timed,
    /// The stamp that the partition was filed under, if that has changed.
    pub(super) filed: Option<u64>,
    /// In warm mode, the keys whose changes become pending writes at the commit.
    pub(super) warm_keys: Vec<DbKey>,
    /// The databases and hashes of the keys that earlier commands have removed, and that watches are yet to count.
    removed: Vec<(usize, u32)>,
}

impl Uncommitted {
    /// Whether the log restores `key` whatever happens to it.
    pub(crate) fn has_saved(&self, db: usize, key: &[u8]) -> bool {
        !self.saved.is_empty()
            && self.saved.find(wide_hash(key), |at| self.log[*at].key() == Some((db, key))).is_some()
    }

    /// Saves what `key` was before its first change: `entry`, or nothing. Gives the entry back if that is known.
    pub(crate) fn save(&mut self, db: usize, key: &[u8], entry: Option<Entry>) -> Option<Entry> {
        if self.has_saved(db, key) {
            return entry;
        }
        let rehash = |at: &usize| self.log[*at].key().map_or(0, |(_, key)| wide_hash(key));
        self.saved.insert_unique(wide_hash(key), self.log.len(), rehash);
        self.saved_bytes += entry.as_ref().map_or(0, Entry::weight);
        self.log.push(entry.map_or_else(|| Undo::Absent((db, key.into())), |entry| Undo::Entry(db, entry)));
        None
    }

    /// Saves a copy of `entry`, unless it is known what its key was.
    pub(crate) fn save_copy(&mut self, db: usize, entry: &Entry) {
        self.save_copy_with(db, entry, &mut None);
    }

    /// [`Uncommitted::save_copy`], which takes this copy of the `object` if it needs one.
    pub(crate) fn save_copy_with(&mut self, db: usize, entry: &Entry, object: &mut Option<Object>) {
        if !self.has_saved(db, entry.key()) {
            let mut copy = entry.copy_with(entry.key(), object.take());
            copy.set_extras(entry.extras());
            copy.set_marks(entry.marks());
            self.save(db, entry.key(), Some(copy));
        }
    }

    /// Saves a `part` of the value of `entry`, unless it is known what its key was.
    pub(crate) fn save_part(&mut self, db: usize, entry: &Entry, part: Part) {
        if !self.has_saved(db, entry.key()) {
            self.saved_bytes += part.bytes();
            self.log.push(Undo::Part(db, entry.with_value(Payload::Int(0)), part));
        }
    }

    /// Saves that the object of the stand-in `old` of database `db` has just been stored under the key `to`.
    pub(crate) fn save_move(&mut self, db: usize, old: Entry, to: (usize, &[u8])) {
        // The object must be restored before it moves back, so its changes under the new key have to be saved.
        if let Ok(found) = self.saved.find_entry(wide_hash(to.1), |at| self.log[*at].key() == Some(to)) {
            found.remove();
        }
        self.log.push(Undo::Moved(db, old, (to.0, to.1.into())));
    }

    /// Saves the remains that `key` had.
    pub(super) fn save_remains(&mut self, db: usize, key: &[u8], remains: Option<Entry>) {
        self.log.push(Undo::Remains((db, key.into()), remains));
    }

    /// Saves the entries of a database that was cleared.
    pub(crate) fn save_table(&mut self, lazyfree: &Lazyfree, db: usize, table: Db) {
        self.saved.clear();
        let expected = lazyfree.expect(table.bytes_to_free());
        self.log.push(Undo::Table(db, Box::new((table, expected))));
    }

    /// Records that two databases were swapped.
    pub(super) fn note_swap(&mut self, a: usize, b: usize) {
        self.saved.clear();
        self.log.push(Undo::Swap(a, b));
    }

    /// Records that `key` has expired, or some of its fields have.
    pub(crate) fn note_expired(&mut self, db: usize, key: &[u8]) {
        self.expired.push((db, key.into()));
    }

    /// Records that `by` changed `key`.
    #[cold]
    pub(crate) fn note_change(&mut self, db: usize, key: &[u8], by: Author) {
        if !self.changed.last().is_some_and(|((other, known), _)| *other == db && **known == *key) {
            self.changed.push(((db, key.into()), by));
        }
    }

    /// Takes the `effects` of a command of a distributed transaction.
    fn take_effects(&mut self, effects: &mut Vec<u8>) {
        if self.effects.is_empty() && effects.len() > MAX_COPIED_BYTES {
            std::mem::swap(&mut self.effects, effects);
        }
        self.effects.append(effects);
    }

    /// Whether a rollback may give keys back to database `db`.
    fn has_taken_from(&self, db: usize) -> bool {
        self.log.iter().any(|undo| match undo {
            Undo::Entry(from, _) | Undo::Moved(from, ..) | Undo::Table(from, _) => *from == db,
            Undo::Absent(_) | Undo::Part(..) | Undo::Remains(..) | Undo::Swap(..) => false,
        })
    }

    /// Whether anything may have changed.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.log.is_empty() || !self.expired.is_empty() || !self.effects.is_empty() || self.filed.is_some()
    }

    /// The keys that may have changed, apart from those of whole databases.
    fn keys(&self) -> SmallVec<(usize, &[u8]), 4> {
        let logged = self.log.iter().filter_map(Undo::key);
        let others = self.expired.iter().chain(self.changed.iter().map(|(key, _)| key));
        let mut keys: SmallVec<_, 4> = logged.chain(others.map(|(db, key)| (*db, &**key))).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// The keys whose watchers are yet to be told.
    pub(crate) fn changed(&self) -> impl Iterator<Item = &DbKey> {
        self.changed.iter().map(|(key, _)| key)
    }

    /// The changes that were made to a copy, for the real partition. `client` is the connection at the coordinator.
    pub(crate) fn into_change(self, client: u64) -> PartitionChange {
        let mut keys = Vec::from_iter(self.changed.into_iter().map(|((db, key), _)| (db, key.into_vec())));
        keys.sort_unstable();
        keys.dedup();
        PartitionChange {
            effects: self.effects,
            keys,
            client,
            events: self.events,
            ..PartitionChange::default()
        }
    }

    /// The changes in the form in which replicas keep them until the outcome is known. `client` is the connection
    /// at the coordinator.
    pub(crate) fn take_change(&mut self, client: u64) -> StoredChange {
        StoredChange::new(std::mem::take(&mut self.effects), &self.keys(), client, &self.events)
    }

    /// About the memory that is freed when its transaction ends.
    pub(super) fn bytes(&self) -> usize {
        self.saved_bytes + self.effects.len()
    }

    /// The bytes of the effects that [`Uncommitted::take_change`] would take.
    pub(crate) fn effect_bytes(&self) -> usize {
        self.effects.len()
    }
}

impl Undo {
    /// The database and key, unless this is about whole databases.
    fn key(&self) -> Option<(usize, &[u8])> {
        match self {
            Undo::Absent((db, key)) => Some((*db, key)),
            Undo::Entry(db, entry) | Undo::Part(db, entry, _) | Undo::Moved(db, entry, _) => {
                Some((*db, entry.key()))
            }
            Undo::Remains(..) | Undo::Table(..) | Undo::Swap(..) => None,
        }
    }

    fn apply(self, dbs: &mut Dbs, now_ms: i64) {
        match self {
            Undo::Absent((db, key)) => drop(dbs[db].remove(hash(&key), &key)),
            Undo::Entry(db, entry) => drop(dbs[db].insert(entry, now_ms)),
            Undo::Part(db, old, part) => {
                // A hash is gone if all its fields have expired.
                if let Some(mut entry) = dbs[db].remove(hash(old.key()), old.key()) {
                    part.restore(&mut entry);
                    entry.set_extras(old.extras());
                    entry.set_marks(old.marks());
                    entry.set_attachment(old.attachment());
                    dbs[db].insert(entry, now_ms);
                }
            }
            Undo::Moved(db, old, (to, key)) => {
                if let Some(object) = dbs[to].remove(hash(&key), &key).and_then(Entry::into_object) {
                    dbs[db].insert(old.with_value(Payload::Object(object)), now_ms);
                }
            }
            Undo::Remains((db, key), None) => drop(dbs[db].take_remains(hash(&key), &key)),
            Undo::Remains((db, _), Some(remains)) => drop(dbs[db].put_remains(remains, now_ms)),
            Undo::Table(db, saved) => dbs[db] = saved.0,
            Undo::Swap(a, b) => dbs.swap(a, b),
        }
    }
}

impl Partition {
    /// Makes all changes from now on undoable, for `owner`. `number` is the partition's own.
    pub(crate) fn begin_undoable(&mut self, number: u8, owner: Option<TransactionId>) {
        debug_assert!(self.is_led());
        let mut uncommitted = spare::take();
        (uncommitted.owner, uncommitted.is_running, uncommitted.number) = (owner, true, number);
        self.continue_undoable(uncommitted);
    }

    /// Adds all changes from now on to these `uncommitted` ones.
    pub(super) fn continue_undoable(&mut self, uncommitted: Box<Uncommitted>) {
        // A command that has panicked leaves its changes behind.
        if let Some(left) = &self.uncommitted {
            let owner = left.owner;
            self.undo();
            if let Some(id) = owner {
                self.release(id);
            }
        }
        if self.is_led() {
            self.tell_copies(uncommitted.number);
        }
        if let Some(own) = &mut self.replication {
            // A prepared change must outlive a rollback, so it is needed even without replicas.
            own.is_recording = uncommitted.owner.is_some();
        }
        self.dbs.counting_removals().for_each(Db::defer_removals);
        self.uncommitted = Some(uncommitted);
    }

    /// Moves the effects of the last command to its transaction, as other entries are sent before the commit. Returns whether there
    /// were any.
    pub(crate) fn set_effects_aside(&mut self) -> bool {
        let (Some(own), Some(uncommitted)) = (&mut self.replication, &mut self.uncommitted) else {
            return false;
        };
        let has_effects = !own.effects().is_empty();
        if has_effects {
            uncommitted.take_effects(own.effects());
        }
        has_effects
    }

    /// Takes the uncommitted changes away, so that later ones do not count among them.
    pub(super) fn interrupt_undoable(&mut self) -> Option<Box<Uncommitted>> {
        let mut uncommitted = self.end_undoable()?;
        self.dbs.take_deferred_removals(&mut uncommitted.removed);
        Some(uncommitted)
    }

    /// Whether it has changes that may yet be undone.
    #[inline]
    pub fn is_dirty(&self) -> bool {
        self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_dirty())
            || self.claims().iter().any(Claim::is_dirty)
    }

    /// Whether a rollback may give keys back to database `db`.
    pub(crate) fn may_get_back(&self, db: usize) -> bool {
        let suspended = self.claims().iter().filter_map(|claim| claim.uncommitted.as_ref());
        self.uncommitted.iter().chain(suspended).any(|uncommitted| uncommitted.has_taken_from(db))
    }

    fn end_undoable(&mut self) -> Option<Box<Uncommitted>> {
        let uncommitted = self.uncommitted.take()?;
        if let Some(own) = &mut self.replication {
            own.is_recording = false;
        }
        Some(uncommitted)
    }

    /// Keeps the uncommitted changes, and tells everybody of them but the replicas. Returns the effects that these
    /// lack.
    pub(crate) fn keep_changes(&mut self, state: &State) -> Vec<u8> {
        let Some(mut uncommitted) = self.interrupt_undoable() else { return Vec::new() };
        debug_assert!(
            self.replication.as_ref().is_none_or(|own| !matches!(own.role, Role::Replica | Role::None)),
            "only a primary has uncommitted changes"
        );
        self.commit_pending_writes(state, uncommitted.number, &uncommitted.warm_keys);
        if uncommitted.owner.is_some() {
            self.remember_again(&uncommitted);
        }
        self.invalidate_flushed(state, &mut uncommitted);
        let Uncommitted { log, removed, changed, is_invalidated, watchers, events, effects, .. } =
            &mut *uncommitted;
        removed.iter().for_each(|(db, h)| self.dbs[*db].count_removal(*h));
        watchers.iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
        for ((db, key), by) in &*changed {
            if *is_invalidated {
                self.touch(*db, key);
            } else {
                state.announce_change(self, *db, key, *by);
            }
        }
        state.notify_all(self, events);
        for undo in log.drain(..) {
            match undo {
                Undo::Entry(_, entry) => drop(state.lazyfree.dispose_entry(entry, true)),
                Undo::Table(_, saved) => state.lazyfree.add(Garbage::Tables(vec![saved.0])),
                Undo::Absent(_) | Undo::Part(..) | Undo::Moved(..) | Undo::Remains(..) | Undo::Swap(..) => {}
            }
        }
        let effects = std::mem::take(effects);
        spare::give_back(uncommitted);
        effects
    }

    /// Tells the caching clients of what the committed transaction `id` has changed, while its keys stay locked. The replicas have its
    /// vote, and so answer for none of them. Returns whether that includes a flush; `None` if its changes are not in place.
    pub(crate) fn invalidate_changes(&mut self, state: &State, id: TransactionId) -> Option<bool> {
        let claim = self.ledger_mut().claim_mut(id)?;
        let has_no_change = claim.prepared()?.change.effects.is_empty();
        let Some(mut uncommitted) = claim.uncommitted.take() else { return has_no_change.then_some(false) };
        let is_flush = uncommitted.flush.is_some();
        self.invalidate_flushed(state, &mut uncommitted);
        if !std::mem::replace(&mut uncommitted.is_invalidated, true) {
            uncommitted
                .changed
                .iter()
                .for_each(|((db, key), by)| state.tracking.changed(self, *db, key, *by));
        }
        self.ledger_mut().claim_mut(id).expect("it was there").uncommitted = Some(uncommitted);
        Some(is_flush)
    }

    /// Tells the caching clients if these `uncommitted` changes include a flush.
    fn invalidate_flushed(&mut self, state: &State, uncommitted: &mut Uncommitted) {
        if let Some(is_told) = uncommitted.flush.take() {
            state.tracking.clear(self);
            if !is_told.swap(true, Ordering::Relaxed) {
                state.tracking.clear_free(&state.keyspace);
                state.tracking.flushed();
            }
        }
    }

    /// Remembers the changes of a distributed transaction under the entry that commits them. Others have been sent since they were made.
    fn remember_again(&mut self, uncommitted: &Uncommitted) {
        let Some(own) = &mut self.replication else { return };
        for undo in &uncommitted.log {
            match (undo, undo.key()) {
                (_, Some((db, key))) => own.remember(db, key),
                (Undo::Remains((db, key), _), _) => own.remember(*db, key),
                (Undo::Table(_, saved), _) if saved.0.holds_nothing() => {}
                _ => own.remember_unnamed(),
            }
        }
        let others = uncommitted.expired.iter().chain(uncommitted.changed()).chain(&uncommitted.attached);
        others
            .filter(|(db, key)| !uncommitted.has_saved(*db, key))
            .for_each(|(db, key)| own.remember(*db, key));
    }

    /// Undoes the changes of the script or transaction that is running, if there is one.
    pub(crate) fn undo(&mut self) {
        let Some(mut uncommitted) = self.end_undoable() else { return };
        self.undo_pending_writes(&uncommitted.warm_keys);
        if !uncommitted.expired.is_empty() {
            // What has expired under a new key is then missing under the old one.
            let moved = uncommitted.log.iter().filter(|undo| matches!(undo, Undo::Moved(..)));
            uncommitted.expired.extend(moved.filter_map(Undo::key).map(|(db, key)| (db, Box::from(key))));
        }
        for undo in uncommitted.log.iter().rev() {
            if let Undo::Swap(a, b) = *undo {
                let swapped = uncommitted.expired.iter().filter(|(db, _)| [a, b].contains(db));
                let swapped = Vec::from_iter(swapped.map(|(db, key)| (a + b - db, key.clone())));
                uncommitted.expired.extend(swapped);
                uncommitted.expired.sort_unstable();
                uncommitted.expired.dedup();
            }
        }
        let lacking = Vec::from_iter(uncommitted.expired.iter().map(|(db, key)| (*db, key.to_vec())));
        let now_ms = unix_ms();
        let mut undone: HashSet<u32> =
            uncommitted.log.iter().filter_map(Undo::key).map(|(_, key)| hash(key)).collect();
        for (_, key) in &uncommitted.expired {
            undone.remove(&hash(key));
        }
        if let Some(filed) = uncommitted.filed {
            self.filing.has = filed;
            self.unsettled.wake();
        }
        uncommitted.log.into_iter().rev().for_each(|undo| undo.apply(&mut self.dbs, now_ms));
        self.dbs.take_deferred_removals(&mut uncommitted.removed);
        for (db, h) in uncommitted.removed.into_iter().filter(|(_, h)| !undone.contains(h)) {
            self.dbs[db].count_removal(h);
        }
        let Some(own) = &mut self.replication else { return };
        own.take_changed();
        own.effects().clear();
        // A primary that has lost a stream is promoted again, and keeps its claims meanwhile.
        if matches!(own.role, Role::Primary | Role::Promoting) && !lacking.is_empty() {
            // Its replicas are detached then, and must not seem to have its last entry.
            own.is_recording = own.role == Role::Promoting;
            self.note_states_of(&lacking);
            self.tell_copies(uncommitted.number);
            self.replication.iter_mut().for_each(|own| own.is_recording = false);
        } else {
            lacking.iter().for_each(|(db, key)| own.remember(*db, key));
        }
    }
}
