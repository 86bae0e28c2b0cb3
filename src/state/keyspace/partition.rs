//! One partition: 64 of the 16384 slots, with everything stored for their keys, behind one lock.
//!
//! Invariant: a key lies in the partition of its slot, unless it belongs to a region (`sharding.rs`).

use super::lazyfree::Lazyfree;
use crate::state::clients::waiting::Waiter;
use crate::state::pubsub::tracking::ReaderTable;
use crate::state::replication::effect;
use crate::state::replication::{Replication, Role};
use crate::state::sync::ticket::WaitQueue;
use crate::state::transaction::Ledger;
use crate::state::warm::notes::Notes;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::prefetch::prefetch;
use crate::store::table::Keyed;
use hashbrown::{Equivalent, HashMap};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

mod cached;
mod claims;
mod dbs;
mod expired;
mod fallback;
mod filing;
mod locks;
mod promises;
mod sharding;
mod slots;
mod uncommitted;
mod warm;
mod watched;

pub(crate) use crate::cluster::metadata::PARTITIONS;
pub(crate) use cached::Timed;
pub(crate) use dbs::Dbs;
pub(crate) use filing::{Requests, UNFILED};
pub(crate) use promises::{Portion, Promise, ReadyKeys, Taker};
pub(crate) use sharding::{Sharding, Unsharded};
pub(crate) use slots::has_hash_tag;
pub use slots::{PartitionSet, partition_of, slot};
pub(crate) use slots::{SLOTS, SLOTS_PER_PARTITION, slot_of};
pub(crate) use uncommitted::Uncommitted;
pub(crate) use uncommitted::spare::free as free_spare_undo_logs;

/// A key of one of the databases.
pub(crate) type DbKey = (usize, Box<[u8]>);

/// Looks a [`DbKey`] up without a copy of the key.
#[derive(Hash)]
struct DbKeyRef<'a>(usize, &'a [u8]);

impl Equivalent<DbKey> for DbKeyRef<'_> {
    fn equivalent(&self, (db, key): &DbKey) -> bool {
        self.0 == *db && self.1 == &**key
    }
}

/// The data of one partition.
pub struct Partition {
    /// Its share of each database.
    pub dbs: Dbs,
    /// Flags of connections that WATCH a key, raised when it changes; by database and key.
    watched: HashMap<DbKey, Vec<Arc<AtomicBool>>>,
    /// Requests that wait for a key, in order of arrival.
    waiting: HashMap<DbKey, VecDeque<Arc<Waiter>>>,
    /// False if all waiting requests [pop](Waiter::pops). Each job may empty its key, which must not be told to thousands.
    pub(crate) has_other_waiters: bool,
    pub(crate) promises: promises::Promises,
    /// The clients that cache a key, whatever its database.
    pub(crate) tracked: ReaderTable,
    /// Its replication state, if the node belongs to a cluster or has had an append-only log.
    pub replication: Option<Box<Replication>>,
    /// Its part in distributed transactions, if any.
    ledger: Option<Box<Ledger>>,
    /// The changes that a transaction or script may yet undo, while it runs a command. In between, a transaction's claim has them.
    pub(crate) uncommitted: Option<Box<Uncommitted>>,
    /// What the present catch-up has replaced.
    fallback: Option<Box<fallback::Fallback>>,
    pub(crate) expired: expired::Expired,
    /// Its part in regions.
    pub(crate) filing: filing::Filing,
    /// What warm mode remembers, by database.
    warm: BTreeMap<usize, Notes>,
    /// Whether a paused script is still using it.
    pub(crate) is_paused: bool,
    /// The requests that wait until that script goes on, or it is refiled or gets its role in a new map.
    pub(crate) unsettled: WaitQueue,
    /// What it has added to the node's memory; `None` for a scratch copy.
    pub(super) added: Option<super::usage::Added>,
    pub(in crate::state) compression: crate::state::compression::InPartition,
}

impl Partition {
    pub(crate) fn new(databases: usize) -> Partition {
        Partition {
            dbs: Dbs::new(databases),
            watched: HashMap::new(),
            waiting: HashMap::new(),
            has_other_waiters: false,
            promises: Default::default(),
            tracked: ReaderTable::default(),
            replication: None,
            ledger: None,
            uncommitted: None,
            fallback: None,
            expired: expired::Expired::default(),
            filing: filing::Filing::default(),
            warm: BTreeMap::new(),
            is_paused: false,
            unsettled: WaitQueue::new(),
            added: None,
            compression: Default::default(),
        }
    }

    /// Raises `flag` when `key` changes, until [`Partition::unwatch`].
    pub(crate) fn watch(&mut self, db: usize, key: &[u8], flag: &Arc<AtomicBool>) {
        let flags = self.watched.entry((db, key.into())).or_default();
        if !flags.iter().any(|other| Arc::ptr_eq(other, flag)) {
            flags.push(Arc::clone(flag));
        }
    }

    /// The bytes by which the table of watched keys grows for so many `more`.
    pub(crate) fn watched_growth(&self, more: usize) -> usize {
        crate::memory::table_growth::<(DbKey, Vec<Arc<AtomicBool>>)>(
            self.watched.len(),
            self.watched.capacity(),
            more,
        )
    }

    /// Ends a watch.
    pub(crate) fn unwatch(&mut self, db: usize, key: &[u8], flag: &Arc<AtomicBool>) {
        let id = (db, key.into());
        if let Some(flags) = self.watched.get_mut(&id) {
            flags.retain(|other| !Arc::ptr_eq(other, flag));
            if flags.is_empty() {
                self.watched.remove(&id);
            }
        }
    }

    /// Tells the watchers of `key` that it changed.
    #[inline(always)]
    pub(crate) fn touch(&self, db: usize, key: &[u8]) {
        if !self.watched.is_empty() {
            self.touch_watched(db, key);
        }
    }

    #[cold]
    fn touch_watched(&self, db: usize, key: &[u8]) {
        if let Some(flags) = self.watched.get(&(db, key.into())) {
            flags.iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
        }
    }

    /// Records the change of `key` for the replicas.
    #[inline(always)]
    pub(crate) fn note_change(&mut self, db: usize, key: &[u8]) {
        if let Some(replication) = &mut self.replication {
            replication.note(db, key);
        }
    }

    /// [`Replication::remember`], for a change that is not [noted](Partition::note_change) as it has an effect of its own.
    #[inline]
    pub(crate) fn remember(&mut self, db: usize, key: &[u8]) {
        if let Some(replication) = &mut self.replication {
            replication.remember(db, key);
        }
    }

    /// Writes the effect of a deterministic command that has run on `db` at `now_ms`, if it has changed anything here.
    #[inline]
    pub(crate) fn note_command<'a>(
        &mut self,
        db: usize,
        now_ms: i64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
    ) {
        let Some(own) = self.replication.as_mut().filter(|own| own.has_changed()) else { return };
        // Sent as a state, a staged string becomes the key's value at the replica without being copied.
        if own.is_moving(db) || own.has_staged() && own.may_refer_to_changed(&self.dbs) {
            return self.note_states();
        }
        own.forget_changed();
        own.write_command(db, now_ms, args);
    }

    /// Runs `change`, which removes `count` fields of `key` that expired by `now_ms`, and tells the replicas
    /// that instead of the key's new state.
    pub(crate) fn note_expired_fields(
        &mut self,
        db: usize,
        key: &[u8],
        now_ms: i64,
        count: usize,
        change: impl FnOnce(&mut Partition),
    ) {
        let noted = self.replication.as_ref().map(|own| own.noted());
        change(self);
        if let Some(own) = &mut self.replication
            && own.is_copied()
            && own.noted() == noted.unwrap_or(0) + 1
        {
            own.retract();
            effect::write_expire_fields(own.effects(), db, key, now_ms, count);
        }
    }

    /// Writes the current state of all changed keys to the replicas' effects.
    pub(crate) fn note_states(&mut self) {
        self.note_states_by(Replication::write_put);
    }

    /// [`Partition::note_states`] for a caller that has `encoded` the value of `key` in database `db`.
    pub(crate) fn note_states_with(&mut self, db: usize, key: &[u8], encoded: Vec<u8>) {
        let mut encoded = Some(encoded);
        self.note_states_by(|own, other, entry| {
            match encoded.take_if(|_| (other, entry.key()) == (db, key)) {
                Some(encoded) => own.write_encoded_put(db, entry, encoded),
                None => own.write_put(other, entry),
            }
        });
    }

    #[inline(always)]
    fn note_states_by(&mut self, mut put: impl FnMut(&mut Replication, usize, &Entry)) {
        let Some(replication) = &mut self.replication else { return };
        replication.drain_changed(|replication, db, key| {
            match self.dbs[db].find(crate::store::hasher::hash(key), key) {
                Some(entry) => put(replication, db, entry),
                None => effect::write_remove(replication.effects(), db, key),
            }
        });
    }

    /// Records these keys as changed, then does the same as [`Partition::note_states`].
    pub(crate) fn note_states_of(&mut self, keys: &[(usize, Vec<u8>)]) {
        if let Some(own) = &mut self.replication {
            keys.iter().for_each(|(db, key)| own.note(*db, key));
        }
        self.note_states();
    }

    /// Whether a replica is catching up.
    pub(crate) fn is_syncing(&self) -> bool {
        self.replication.as_ref().is_some_and(|own| own.is_syncing())
    }

    /// Whether a replica may lack keys, as those of caches without replicas are handed over.
    pub(crate) fn may_replicas_lack_keys(&self) -> bool {
        self.replication.as_ref().is_some_and(|own| own.moving.is_some())
    }

    /// Sends replicas the changes that no client waits for, such as expiry. `number` is the partition's own.
    pub(crate) fn tell_copies(&mut self, number: u8) {
        if self.replication.as_ref().is_some_and(|replication| replication.has_changed()) {
            self.note_states();
        }
        if let Some(replication) = &mut self.replication {
            replication.commit(number);
        }
    }

    /// Writes an effect for the replicas, if there are any.
    pub(crate) fn effect(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(replication) = self.replication.as_mut().filter(|replication| replication.is_copied()) {
            write(replication.effects());
        }
    }

    /// Prefetches what a request in a cluster looks at besides its keys. It `changes` them, or does not.
    #[inline]
    pub(crate) fn prefetch_role(&self, changes: bool) {
        prefetch((&raw const self.ledger).cast());
        prefetch((&raw const self.filing).cast());
        self.replication.iter().for_each(|own| own.prefetch(changes));
    }

    /// The step after [`Partition::prefetch_role`].
    #[inline]
    pub(crate) fn prefetch_replicas(&self, changes: bool) {
        self.replication.iter().for_each(|own| own.prefetch_buffers(changes));
    }

    /// Whether this node is the partition's primary.
    #[inline]
    pub(crate) fn is_led(&self) -> bool {
        self.replication.as_ref().is_none_or(|replication| replication.role == Role::Primary)
    }

    /// Whether this node learned of the current primary from a map later than version `known`. A request
    /// routed by version `known` was meant for an earlier primary, even if that was this node.
    pub(crate) fn is_newer_than(&self, known: u64) -> bool {
        self.replication.as_ref().is_some_and(|replication| replication.since > known)
    }

    /// Discards all contents without telling watchers or replicas: the partition is about to be synced again,
    /// or belongs to another node. `lazyfree` does the work, which may take seconds.
    pub(crate) fn empty(&mut self, lazyfree: &Lazyfree) {
        self.roll_back();
        (self.ledger, self.filing.has) = (None, 0);
        self.warm.clear();
        fallback::discard(&mut self.dbs, lazyfree);
    }

    /// The effects that give another copy this one's prepared changes and decisions, its stamp, and its notes of warm mode.
    pub(crate) fn ledger_effects(&self) -> Vec<u8> {
        let mut effects = Vec::new();
        if let Some(ledger) = &self.ledger {
            ledger.write(&mut effects);
        }
        self.write_filing(&mut effects);
        self.write_warm_notes(&mut effects);
        effects
    }

    /// Takes all entries out of `db`, and notifies their watchers.
    pub(crate) fn clear(&mut self, db: usize) -> Db {
        self.break_claims();
        self.remember_all(db, db);
        self.effect(|out| effect::write_clear(out, db));
        self.touch_all(db, None);
        self.dbs.take(db)
    }

    /// Swaps two databases, and notifies the watchers of all keys in either.
    pub(crate) fn swap(&mut self, a: usize, b: usize) {
        self.break_claims();
        if self.dbs[a].holds_nothing() && self.dbs[b].holds_nothing() {
            return;
        }
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_swap(a, b);
        }
        for (db, source) in [(a, a), (a, b), (b, a), (b, b)] {
            self.remember_all(db, source);
        }
        self.effect(|out| effect::write_swap(out, a, b));
        self.touch_all(a, Some(b));
        self.touch_all(b, Some(a));
        self.dbs.swap(a, b);
    }

    /// Notifies the watchers of every key of `db` that exists there or, if given, in database `also`.
    fn touch_all(&mut self, db: usize, also: Option<usize>) {
        for ((watched_db, key), flags) in &self.watched {
            let h = crate::store::hasher::hash(key);
            let there = |db: usize| self.dbs[db].find(h, key).is_some();
            if *watched_db == db && (there(db) || also.is_some_and(there)) {
                match &mut self.uncommitted {
                    Some(uncommitted) => uncommitted.watchers.extend(flags.iter().cloned()),
                    None => flags.iter().for_each(|flag| flag.store(true, Ordering::Relaxed)),
                }
            }
        }
    }

    /// Notifies the watchers of all keys.
    pub(crate) fn touch_all_watched(&self) {
        self.watched.values().flatten().for_each(|flag| flag.store(true, Ordering::Relaxed));
    }

    /// The keys watched in database `db`.
    pub(crate) fn watched(&self, db: usize) -> impl Iterator<Item = &[u8]> {
        self.watched.keys().filter(move |(other, _)| *other == db).map(|(_, key)| &**key)
    }

    /// Appends a waiter to the queue for `key`.
    pub(crate) fn enqueue(&mut self, waiter: &Arc<Waiter>, key: &[u8]) {
        self.has_other_waiters = !waiter.pops || (self.has_other_waiters && !self.waiting.is_empty());
        self.waiting.entry((waiter.db, key.into())).or_default().push_back(Arc::clone(waiter));
    }

    /// Removes a waiter from the queue for `key`.
    pub fn dequeue(&mut self, waiter: &Arc<Waiter>, key: &[u8]) {
        let id = DbKeyRef(waiter.db, key);
        if let Some(queue) = self.waiting.get_mut(&id) {
            // Most waiters are served in order of arrival.
            if let Some(at) = queue.iter().position(|other| Arc::ptr_eq(other, waiter)) {
                queue.remove(at);
            }
            if queue.is_empty() {
                self.waiting.remove(&id);
            }
        }
    }

    /// Whether any request waits for `key`.
    #[inline(always)]
    pub(crate) fn is_awaited(&self, db: usize, key: &[u8]) -> bool {
        !self.waiting.is_empty() && self.has_waiters(db, key)
    }

    #[cold]
    fn has_waiters(&self, db: usize, key: &[u8]) -> bool {
        self.waiting.contains_key(&DbKeyRef(db, key))
    }

    /// Makes all waiting requests start over, wherever their keys are served now.
    pub(crate) fn send_waiters_on(&mut self) {
        self.promises = Default::default();
        for (_, queue) in self.waiting.drain() {
            queue.iter().for_each(|waiter| waiter.send_on());
        }
    }

    /// The first waiter for `key` that is `wanted`, with its place in the queue. The search starts behind
    /// `passed`, which was tried before, or at the front if that one no longer waits.
    pub(crate) fn next_waiter(
        &self,
        db: usize,
        key: &[u8],
        passed: Option<&(usize, Arc<Waiter>)>,
        mut wanted: impl FnMut(&Waiter) -> bool,
    ) -> Option<(usize, Arc<Waiter>)> {
        let queue = self.waiting.get(&DbKeyRef(db, key))?;
        // A waiter is where it was, or further ahead if others have left.
        let place = passed.and_then(|(at, passed)| {
            (0..queue.len().min(at + 1)).rev().find(|at| Arc::ptr_eq(&queue[*at], passed))
        });
        let mut behind = queue.iter().enumerate().skip(place.map_or(0, |at| at + 1));
        behind.find(|(_, waiter)| wanted(waiter)).map(|(at, waiter)| (at, Arc::clone(waiter)))
    }

    /// The requests that wait for `key`, in order of arrival.
    pub(crate) fn waiters(&self, db: usize, key: &[u8]) -> impl Iterator<Item = &Arc<Waiter>> + use<'_> {
        let queue = if self.waiting.is_empty() { None } else { self.waiting.get(&DbKeyRef(db, key)) };
        queue.into_iter().flatten()
    }

    /// The keys of `db` that requests wait for.
    pub(crate) fn awaited(&self, db: usize) -> impl Iterator<Item = &[u8]> {
        self.waiting.keys().filter(move |(other, _)| *other == db).map(|(_, key)| &**key)
    }

    /// The keys of all databases that requests wait for.
    pub(crate) fn all_awaited(&self) -> impl Iterator<Item = &DbKey> {
        self.waiting.keys()
    }

    /// The number of keys that requests wait for.
    pub(crate) fn awaited_len(&self) -> usize {
        self.waiting.len()
    }

    /// The number of keys that requests of the command-table row `row` wait for.
    pub(crate) fn awaited_by(&self, row: usize) -> usize {
        self.waiting.values().filter(|queue| queue.iter().any(|waiter| waiter.row == row)).count()
    }

    /// The number of watched keys.
    pub(crate) fn watched_len(&self) -> usize {
        self.watched.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::{OwnedArgs, Proto};

    /// A waiter that is passed over while it is being served may be gone by the time the next one is looked up. The
    /// next one must still get its element.
    #[test]
    fn nobody_is_skipped_who_waits_behind_one_that_is_gone() {
        let state = crate::state::State::new(crate::config::Config::default(), 1, Default::default());
        let waiter = || {
            let client = state.clients.detached();
            Arc::new(Waiter::new(
                &client,
                state.acl.peer(),
                0,
                Proto::Resp2,
                0,
                OwnedArgs::new(),
                vec![b"k"[..].into()],
            ))
        };
        let (first, second, third) = (waiter(), waiter(), waiter());
        let mut partition = Partition::new(1);
        [&first, &second, &third].into_iter().for_each(|waiter| partition.enqueue(waiter, b"k"));
        let next = |partition: &Partition, passed: Option<(usize, &Arc<Waiter>)>| {
            let passed = passed.map(|(at, waiter)| (at, Arc::clone(waiter)));
            let (_, found) = partition.next_waiter(0, b"k", passed.as_ref(), |_| true)?;
            [&first, &second, &third].iter().position(|waiter| Arc::ptr_eq(&found, waiter))
        };
        assert_eq!((next(&partition, None), next(&partition, Some((0, &first)))), (Some(0), Some(1)));
        partition.dequeue(&first, b"k");
        assert_eq!(next(&partition, Some((0, &first))), Some(1));
        // The waiter has moved up since.
        assert_eq!(next(&partition, Some((1, &second))), Some(2));
        assert_eq!(next(&partition, Some((2, &third))), None);
    }
}
