//! The keys a command may access: the partitions locked for it, and the rules that apply to every access.
//!
//! An expired key does not exist, and an access that could change it removes it. A read counts as a hit or a
//! miss and updates the access clock. Every change of a key calls [`Keys::modified`], which triggers WATCH
//! and publishes keyspace events. Functions that take a key use the connection's current database.
//!
//! Invariant: every key accessed lies in a held partition, as the key specifications of the command's row
//! ensure. A script that has the script lock outside any cluster may access further keys; their partitions are locked on the
//! way.

pub(crate) mod access;
mod attached;
mod cached;
mod changes;
mod copied;
mod effects;
mod exported;
mod fields;
pub(crate) mod grants;
mod hooks;
mod long;
pub(crate) mod messages;
mod quotes;
mod reported;
mod restored;
mod scripted;
mod text;
pub mod tracking;
mod unchanged;
mod undo;
mod warm;
mod whole;
mod write;

pub(crate) use cached::Purpose;
pub(crate) use copied::Lacking;
pub(crate) use copied::{Fetched, Needed};
pub(crate) use long::Longs;
pub(crate) use text::edit;
pub use text::{Text, text};
pub(crate) use undo::Stray;

use super::error::{CmdError, WRONG_TYPE};
use crate::config::id;
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::{Partition, PartitionSet, ReadyKeys, partition_of};
use crate::state::keyspace::{Guard, Held};
use crate::state::pubsub::tracking::{Author, NOBODY};
use crate::state::replication::Waits;
use crate::state::replication::quotes::Source;
use crate::state::stats::WorkerStats;
use crate::store::entry::{Entry, Extras, Payload};
use crate::store::hasher::hash;
use crate::store::table::Place;
use crate::store::value::Stored;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ptr::NonNull;

/// A key with what routing has computed for it.
#[derive(Clone, Copy, Debug)]
pub struct Located {
    /// Its partition.
    pub(crate) partition: u8,
    /// Its hash.
    pub(crate) hash: u32,
    /// The index of its partition among those held, once they are.
    pub(crate) held_at: u8,
    /// Where its entry seemed to be at the last lookup.
    pub(crate) seen: Place,
    /// The address of its bytes.
    at: NonZeroUsize,
    len: usize,
}

impl Located {
    /// Computes the partition and hash of `key`.
    // Inlined, as a caller that copies the result from memory would wait for its single bytes to be stored.
    #[inline(always)]
    pub(crate) fn new(key: &[u8]) -> Located {
        Located {
            partition: partition_of(key),
            hash: hash(key),
            held_at: 0,
            seen: Place::NOWHERE,
            at: NonNull::from(key).addr(),
            len: key.len(),
        }
    }

    /// The same for a `copy` of its key.
    #[inline(always)]
    pub(crate) fn of_copy(self, copy: &[u8]) -> Located {
        Located { at: NonNull::from(copy).addr(), ..self }
    }

    /// A placeholder that matches no key, and only causes `partition` to be locked.
    pub(crate) fn of_partition(partition: u8) -> Located {
        Located {
            partition,
            hash: 0,
            held_at: 0,
            seen: Place::NOWHERE,
            at: NonZeroUsize::MAX,
            len: usize::MAX,
        }
    }

    /// Whether this was made from these very bytes, not from equal bytes elsewhere.
    #[inline]
    pub(crate) fn is(&self, key: &[u8]) -> bool {
        self.at == NonNull::from(key).addr() && self.len == key.len()
    }
}

/// The keys of a request, in its order, with what routing has computed for them.
pub(crate) type Routed = SmallVec<Located, 1>;

/// The keys of one command, transaction or script.
pub struct Keys<'a> {
    /// The database in which keys are looked up.
    pub(crate) db: usize,
    /// Unix time in ms, constant during a command.
    pub(crate) now_ms: i64,
    /// Keys that expire at this Unix time in ms or earlier do not exist. It follows from `now_ms` and `sight`.
    pub(crate) due_ms: i64,
    sight: Sight,
    /// Number of changes so far.
    pub(crate) dirty: u64,
    /// The client that runs the command.
    pub(crate) author: Author,
    /// Whether reads leave the access clock alone (CLIENT NO-TOUCH).
    pub(crate) no_touch: bool,
    /// Whether this reads a replica's copy, in which nothing may change: expired keys are ignored, not
    /// removed.
    pub(crate) looks_only: bool,
    /// What the running request is for; only named caches need to know.
    pub(crate) purpose: Purpose,
    /// The databases in which the rules of named caches apply.
    caches: u64,
    state: &'a State,
    stats: &'a WorkerStats,
    held: Held<'a>,
    /// The keys with what routing has computed for them, in the order in which commands mostly access them.
    routed: Routed,
    /// The index of the one accessed last.
    at: usize,
    /// Whether an access may lock a further partition. Only the script with the script lock may.
    may_lock_more: bool,
    /// Whether all keys lie in the only partition that is held.
    is_pinned: bool,
    /// Whether the command is replayed.
    is_replaying: bool,
    /// The version of the map under which the request was sent.
    known: u64,
    /// State that most commands do not need, kept apart so that it costs them nothing.
    rare: Option<Box<Rare>>,
}

/// Which keys a command sees.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sight {
    /// Those that have not expired.
    Present,
    /// Expired ones too. The command has already run at another server, which decides when keys are removed.
    All,
}

/// Those parts of [`Keys`] that few commands need.
#[derive(Default)]
struct Rare {
    /// Keys that blocked clients wait for and that are now ready.
    ready: ReadyKeys,
    /// For a command on whole partitions from another node: the partitions it covers.
    cover: Option<PartitionSet>,
    /// Whether this node does not serve one of these.
    is_uncovered: bool,
    /// What the answer has to wait for in partitions that were visited and left.
    waits: Waits,
    /// Whether it has left a pending write for upstream. The log must have that before the reply, even if no key has changed.
    has_pending_write: bool,
    /// Whether it may have changed another database than `db`, which replicas may be reading.
    has_other_databases: bool,
    /// Whether it has left messages with its partitions. The reply waits until these are delivered.
    has_notices: bool,
    /// The large values among its effects so far, which have yet to be copied to the replicas and the log.
    unsent_bytes: usize,
    /// What it has published without holding a partition of this node.
    messages: Vec<super::pubsub::Message>,
    written: warm::Written,
    /// See [`Keys::write_stops`].
    write_stops: Option<crate::state::warm::WriteStops>,
    /// If the held partitions are scratch copies: the keys they contain.
    fetched: Option<Fetched>,
    /// Set while the run may still be undone: the messages and events that it holds back, and its other state.
    tentative: Option<undo::Tentative>,
    /// Removed values that are too large to drop while partitions are locked.
    dead: Vec<Garbage>,
    /// Long strings of the request, copied in advance.
    longs: Longs,
    /// For a request whose partitions could answer it one by one: the number that each has counted.
    shares: Option<BTreeMap<u8, i64>>,
    /// What the rules of named caches have yet to do.
    pending: cached::Pending,
    /// The long values that the answer to a forwarded request may have.
    read: Vec<Source>,
    /// The compressed strings that it has read: the partition, the database and the hash of each.
    compressed: Vec<(u8, usize, u32)>,
}

impl Rare {
    #[cold]
    fn note_compressed(own: &mut Option<Box<Rare>>, partition: u8, db: usize, key: &[u8]) {
        own.get_or_insert_default().compressed.push((partition, db, hash(key)));
    }
}

/// The object of an entry as the type `T`, or WRONGTYPE.
fn object<T: Stored>(entry: &Entry) -> Result<&T, CmdError> {
    entry.object().and_then(T::of).ok_or(WRONG_TYPE)
}

/// The object of an entry as the type `T`, to change it, or WRONGTYPE.
fn object_mut<T: Stored>(entry: &mut Entry) -> Result<&mut T, CmdError> {
    entry.object_mut().and_then(|object| T::of_mut(object)).ok_or(WRONG_TYPE)
}

impl<'a> Keys<'a> {
    /// Creates the keys for the `held` partitions. `routed` is what routing has already computed for them.
    #[inline(always)]
    pub(crate) fn new(
        state: &'a State,
        stats: &'a WorkerStats,
        held: Held<'a>,
        routed: Routed,
        db: usize,
        now_ms: i64,
    ) -> Self {
        Keys {
            db,
            now_ms,
            due_ms: now_ms,
            sight: Sight::Present,
            dirty: 0,
            author: NOBODY,
            no_touch: false,
            looks_only: false,
            purpose: Purpose::Other,
            caches: state.caches_with_rules(),
            state,
            stats,
            held,
            routed,
            at: 0,
            may_lock_more: false,
            is_pinned: false,
            is_replaying: false,
            known: u64::MAX,
            rare: None,
        }
    }

    /// Makes `key` the only one, with the `guard` of its partition. There must be no keys yet.
    #[inline(always)]
    pub(crate) fn hold_only(&mut self, key: Located, guard: Guard<'a>) {
        debug_assert!(self.held.is_empty() && self.routed.is_empty());
        debug_assert!(!self.held.spilled() && !self.routed.spilled());
        // Both lists are empty and inline, so their destructors can be skipped without a leak.
        std::mem::forget(std::mem::replace(&mut self.held, Held::inline([(key.partition, guard)])));
        std::mem::forget(std::mem::replace(&mut self.routed, Routed::inline([key])));
    }

    /// Prepares to replay a command: all keys count as lying in the only held partition, and no rules of caches apply.
    /// So a replica can run it even before it knows which databases are sharded, or are caches.
    pub(crate) fn confine(&mut self) {
        self.pin();
        self.is_replaying = true;
        self.caches = 0;
    }

    /// Treats all keys as lying in the only held partition, even if the table of regions has moved them since.
    pub(crate) fn pin(&mut self) {
        debug_assert_eq!(self.held.len(), 1);
        self.is_pinned = true;
    }

    /// The partition of `key` in the present database.
    pub(crate) fn partition_of(&self, key: &[u8]) -> u8 {
        if self.is_pinned { self.held[0].0 } else { self.state.keyspace.partition_of(self.db, key) }
    }

    /// The partitions that are held.
    #[inline]
    pub(crate) fn held(&self) -> &Held<'a> {
        &self.held
    }

    #[cold]
    fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    /// The node.
    #[inline]
    pub(crate) fn state(&self) -> &'a State {
        self.state
    }

    /// The worker's counters.
    #[inline]
    pub(crate) fn stats(&self) -> &'a WorkerStats {
        self.stats
    }

    /// Prefetches the entries of all keys if there are several, which would otherwise be waited for one after
    /// the other.
    #[inline(always)]
    pub(crate) fn prefetch(&self) {
        if self.routed.len() > 1 {
            self.prefetch_several();
        }
    }

    /// Each load depends on the one before it. So each step is done for all keys before the next, and their cache
    /// misses overlap.
    fn prefetch_several(&self) {
        let dbs =
            || self.routed.iter().map(|key| (&self.held[key.held_at as usize].1.dbs[self.db], key.hash));
        dbs().for_each(|(db, h)| db.prefetch_table(h));
        if self.state.writes_effects() {
            self.held.iter().for_each(|(_, partition)| partition.prefetch_replicas(false));
        }
        dbs().for_each(|(db, h)| _ = db.prefetch(h));
    }

    /// Forgets the routed keys, as the next command on the same partitions has others.
    pub(crate) fn forget_routed(&mut self) {
        self.routed.clear();
    }

    /// Checks for keys of `dbs` that blocked clients wait for and that appeared without [`Keys::modified`].
    pub(crate) fn appeared(&mut self, dbs: impl IntoIterator<Item = usize> + Clone) {
        let mut ready = Vec::new();
        self.each_partition(|_, partition| {
            for db in dbs.clone() {
                ready.extend(partition.awaited(db).map(|key| (db, key.into())));
            }
        });
        if !ready.is_empty() {
            self.rare().ready.keys.append(&mut ready);
        }
    }

    /// Unlocks the partitions and returns the keys that are now ready for blocked clients. Adds to `waits`
    /// what the answer has to wait for.
    #[inline(always)]
    #[must_use]
    pub(crate) fn leave(&mut self, waits: &mut Waits) -> ReadyKeys {
        self.unlock(waits).unwrap_or_default()
    }

    /// [`Keys::leave`]; `None` if no key is ready.
    #[inline(always)]
    #[must_use]
    pub(crate) fn unlock(&mut self, waits: &mut Waits) -> Option<ReadyKeys> {
        if self.state.writes_effects() {
            self.commit(waits);
        }
        self.stats.changes.add(self.dirty);
        self.count_memory();
        if self.rare.is_some() {
            return self.unlock_rare(waits);
        }
        // Mostly there is one partition, and popping it is cheaper than clearing the list.
        if self.held.pop().is_some() && !self.held.is_empty() {
            self.held.clear();
        }
        None
    }

    /// Also keeps other requests off the keys that are ready, and drops the values that were too large to drop under the locks.
    #[inline(never)]
    fn unlock_rare(&mut self, waits: &mut Waits) -> Option<ReadyKeys> {
        let mut rare = self.rare.take()?;
        waits.append(std::mem::take(&mut rare.waits));
        let mut ready = Some(std::mem::take(&mut rare.ready)).filter(|ready| !ready.keys.is_empty());
        if let Some(ready) = &mut ready {
            let hold = ready.hold();
            for (db, key) in &ready.keys {
                if let Some(at) = self.index_of(self.state.keyspace.partition_of(*db, key)) {
                    self.held[at].1.promises.add(*db, key, hold.clone(), None);
                }
            }
        }
        self.held.clear();
        ready
    }

    /// Whether this owns no heap memory after [`Keys::unlock`], so that it need not be dropped. That is the usual case.
    #[inline(always)]
    pub(super) fn owns_no_memory(&self) -> bool {
        debug_assert!(self.held.is_empty() && self.rare.is_none());
        !self.held.spilled() && !self.routed.spilled()
    }

    #[inline(always)]
    fn count_memory(&mut self) {
        if self.state.counted_databases() != 0 {
            self.count_compressed_reads();
            for (_, partition) in &mut self.held {
                self.state.count_memory(partition);
            }
        }
    }

    /// Counts the reads of compressed strings, which are decompressed if they are read often. That cannot be done
    /// during the command, which still borrows them.
    #[inline(always)]
    pub(crate) fn count_compressed_reads(&mut self) {
        if self.rare.as_ref().is_some_and(|rare| !rare.compressed.is_empty()) {
            self.warm_up_compressed();
        }
    }

    #[cold]
    fn warm_up_compressed(&mut self) {
        for (number, db, h) in std::mem::take(&mut self.rare().compressed) {
            if let Some(at) = self.index_of(number) {
                self.state.note_compressed_read(number, &mut self.held[at].1, db, h);
            }
        }
    }

    // Access.

    /// The entry of `key`, to read its value. Counts a hit or miss and updates the access clock.
    #[inline(always)]
    pub(crate) fn read(&mut self, key: &[u8]) -> Option<&Entry> {
        self.look_up(key, !self.no_touch).map(|entry| &*entry)
    }

    /// The entry of `key`, to report on it. Counts no hit or miss and leaves the access clock alone.
    pub(crate) fn peek_and_expire(&mut self, key: &[u8]) -> Option<&Entry> {
        self.alive(key, false, false).map(|entry| &*entry)
    }

    /// Counts an access to `key` and updates its access clock, even with CLIENT NO-TOUCH; false if there is
    /// no such key.
    pub(crate) fn touch(&mut self, key: &[u8]) -> bool {
        self.look_up(key, true).is_some()
    }

    /// The entry of `key`, to read something other than its value, or if the caller updates the access clock
    /// itself. Counts a hit or miss.
    #[inline]
    pub(crate) fn read_untouched(&mut self, key: &[u8]) -> Option<&mut Entry> {
        self.look_up(key, false)
    }

    #[inline(always)]
    fn look_up(&mut self, key: &[u8], touch: bool) -> Option<&mut Entry> {
        self.alive(key, true, touch)
    }

    /// The entry of `key` if it has not expired. Updates the access clock if `touch`, and counts a hit or
    /// miss if `counted`. Removes an expired entry.
    #[inline(always)]
    fn alive(&mut self, key: &[u8], counted: bool, touch: bool) -> Option<&mut Entry> {
        if self.is_cache() {
            return self.alive_in_cache(key, counted, touch);
        }
        let found = self.place(key);
        if counted {
            return self.count(key, found, touch);
        }
        let (at, place) = found?;
        self.entry_at(at, place, touch)
    }

    /// Counts a hit or miss of `key`, and returns its entry. `found` is the result of [`Keys::place`]. With `touch`,
    /// the access clock is updated, and the caller must not change the entry.
    #[inline(always)]
    fn count(&mut self, key: &[u8], found: Option<(usize, Place)>, touch: bool) -> Option<&mut Entry> {
        let Some((at, place)) = found else {
            self.missed(key);
            return None;
        };
        self.stats.hits.add(1);
        if self.is_cache() {
            self.note_hit(key, at, place, touch);
        }
        if touch && self.looks_only {
            return self.touch_copy(key, at, place);
        }
        let (recorder, now_ms) = (self.recorder(), self.now_ms);
        let (number, partition) = &mut self.held[at];
        let entry = if touch {
            let entry = partition.dbs.entry_to_stamp(self.db, place)?;
            recorder.read(entry, now_ms);
            entry
        } else {
            partition.dbs[self.db].at_mut(place)?
        };
        if entry.is_compressed() {
            Rare::note_compressed(&mut self.rare, *number, self.db, key);
        }
        Some(entry)
    }

    #[cold]
    fn missed(&mut self, key: &[u8]) {
        self.stats.misses.add(1);
        if self.is_cache() {
            self.stats.cache(self.db).misses.add(1);
        }
        self.event(crate::config::notify::KEY_MISS, "keymiss", key);
    }

    /// The entry of `key`, to look at it while other entries are borrowed. Counts no hit or miss and leaves
    /// the access clock alone.
    pub(crate) fn peek(&self, key: &[u8]) -> Option<&Entry> {
        let (at, h) = self.held_at(key)?;
        self.held[at].1.dbs[self.db].find(h, key).filter(|entry| !entry.is_expired(self.due_ms))
    }

    /// The entry of `key`, to change it in place. Updates the access clock. Call [`Keys::modified`]
    /// afterwards.
    #[inline]
    pub(crate) fn entry_mut(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let (at, place) = self.place_to_change(key)?;
        self.entry_at(at, place, !self.no_touch)
    }

    /// [`Keys::place`] of a key that is about to change in place, which a snapshot saves first.
    #[inline(always)]
    fn place_to_change(&mut self, key: &[u8]) -> Option<(usize, Place)> {
        let (at, h, seen) = self.locate(key);
        self.held[at].1.dbs[self.db].before_change(h, key);
        self.place_in(at, h, seen, key)
    }

    /// Whether `key` exists. Counts no hit or miss.
    pub(crate) fn exists(&mut self, key: &[u8]) -> bool {
        self.place(key).is_some()
    }

    /// The string of `key`, to read it.
    pub(crate) fn read_text(&mut self, key: &[u8]) -> Result<Option<Text<'_>>, CmdError> {
        self.read(key).map(text).transpose()
    }

    /// The object of `key`, to read it.
    pub(crate) fn read_as<T: Stored>(&mut self, key: &[u8]) -> Result<Option<&T>, CmdError> {
        self.read(key).map(object).transpose()
    }

    /// The object of `key`, to look at it while others are borrowed. Counts no hit or miss.
    pub(crate) fn peek_as<T: Stored>(&self, key: &[u8]) -> Result<Option<&T>, CmdError> {
        self.peek(key).map(object).transpose()
    }

    /// The object of `key`, to change it. Call [`Keys::modified`] afterwards, and [`Keys::remove`] if it is
    /// empty then.
    pub(crate) fn update_as<T: Stored>(&mut self, key: &[u8]) -> Result<Option<&mut T>, CmdError> {
        match self.entry_mut(key) {
            None => Ok(None),
            Some(entry) => object_mut(entry).map(Some),
        }
    }

    /// The object of `key`, to change it. Creates an empty one if there is none; the caller must not leave it
    /// empty.
    pub(crate) fn create_as<T: Stored>(&mut self, key: &[u8]) -> Result<&mut T, CmdError> {
        self.create_with(key, T::default)
    }

    /// The object of `key`, to change it. If there is none, `make` creates one; the caller must not leave it
    /// empty.
    #[inline]
    pub(crate) fn create_with<T: Stored>(
        &mut self,
        key: &[u8],
        make: impl FnOnce() -> T,
    ) -> Result<&mut T, CmdError> {
        let (at, place) = match self.place_to_change(key) {
            Some(found) => found,
            None => self.create(key, make),
        };
        object_mut(self.entry_at(at, place, !self.no_touch).expect("nothing moved since"))
    }

    /// Creates an object for `key`, which must not exist, and returns where it lies.
    fn create<T: Stored>(&mut self, key: &[u8], make: impl FnOnce() -> T) -> (usize, Place) {
        self.put(key, Payload::Object(make().into_object()), Extras::default());
        self.place(key).expect("just made")
    }

    /// Lets the commands that follow see expired keys, and remove none.
    pub(crate) fn see_expired(&mut self) {
        self.sight = Sight::All;
        self.due_ms = i64::MIN;
    }

    /// Fixes the time of the commands that follow.
    pub(crate) fn set_time(&mut self, now_ms: i64) {
        if self.sight == Sight::Present {
            self.due_ms = now_ms;
        }
        self.now_ms = now_ms;
    }

    /// Whether `key` of database `db` is present but expired.
    pub(crate) fn is_expired_in(&self, db: usize, key: &[u8]) -> bool {
        let Some(at) = self.index_of(self.state.keyspace.partition_of(db, key)) else { return false };
        self.held[at].1.dbs[db]
            .find(hash(key), key)
            .is_some_and(|entry| entry.is_expired(self.due_ms) && !entry.is_placeholder())
    }

    /// Whether expired keys may be removed. During a pause nothing may change, and during an import nothing
    /// may be removed: then they are only ignored.
    pub(crate) fn may_expire(&self) -> bool {
        !self.looks_only
            && self.state.pause.at(self.now_ms).is_none()
            && self.sight == Sight::Present
            && !self.state.keeps_expired()
    }

    /// Whether a key with this expiry time, a Unix time in ms, is gone at once. During an import it stays, as
    /// the source decides when it is removed.
    pub(crate) fn is_past(&self, at_ms: i64) -> bool {
        at_ms <= self.due_ms && !self.state.config.flag(id::IMPORT_MODE)
    }

    /// Keeps values to drop once the partitions are unlocked.
    fn bury(&mut self, dead: Vec<Garbage>) {
        if !dead.is_empty() {
            self.rare().dead.extend(dead);
        }
    }

    /// Keeps what an `expiry` has left for after the unlock: keys that are ready for blocked clients, and values to
    /// drop.
    fn finish_expiry(&mut self, expiry: Expiry) {
        if !expiry.ready.is_empty() {
            self.rare().ready.keys.extend(expiry.ready);
        }
        self.bury(expiry.dead);
    }

    /// What records the uses of keys in the present database.
    #[inline(always)]
    pub(crate) fn recorder(&self) -> Recorder<'a> {
        Recorder::of(self.state, self.db).in_replica(self.is_replaying)
    }

    // Helpers.

    fn lazy_server_del(&self) -> bool {
        self.state.config.flag(id::LAZYFREE_LAZY_SERVER_DEL)
    }

    /// The index of `key` among the routed keys, if it is the one accessed last or the next.
    #[inline(always)]
    fn routed_at(&self, key: &[u8]) -> Option<usize> {
        let is = |at: usize| self.routed.get(at).is_some_and(|routed| routed.is(key));
        if is(self.at) { Some(self.at) } else { is(self.at + 1).then_some(self.at + 1) }
    }

    /// The table of `key`, and the key's hash.
    pub(super) fn table_of(&mut self, key: &[u8]) -> (&mut crate::store::db::Db, u32) {
        let db = self.db;
        let (partition, h) = self.enter(key);
        (&mut partition.dbs[db], h)
    }

    /// The index of `key`'s partition among those held, and the key's hash.
    #[inline]
    fn held_at(&self, key: &[u8]) -> Option<(usize, u32)> {
        match self.routed_at(key) {
            Some(at) => Some((self.routed[at].held_at as usize, self.routed[at].hash)),
            None => self.search(key),
        }
    }

    fn search(&self, key: &[u8]) -> Option<(usize, u32)> {
        let partition = self.partition_of(key);
        let at = self.held.binary_search_by_key(&partition, |(held, _)| *held);
        if let Some(fetched) = self.fetched() {
            fetched.note(key);
            return Some((at.unwrap_or(0), hash(key)));
        }
        Some((at.ok()?, hash(key)))
    }

    /// The held partition of `key`, and the key's hash.
    #[inline]
    fn enter(&mut self, key: &[u8]) -> (&mut Partition, u32) {
        let (at, h) = self.enter_at(key);
        (&mut self.held[at].1, h)
    }

    /// The index of `key`'s partition among those held, and the key's hash. Scripts lock a missing partition.
    #[inline(always)]
    fn enter_at(&mut self, key: &[u8]) -> (usize, u32) {
        let (at, h, _) = self.locate(key);
        (at, h)
    }

    /// [`Keys::enter_at`], and where the key's entry seemed to be.
    #[inline(always)]
    fn locate(&mut self, key: &[u8]) -> (usize, u32, Place) {
        match self.routed.get(self.at) {
            Some(last) if last.is(key) => (last.held_at.into(), last.hash, last.seen),
            _ => self.locate_another(key),
        }
    }

    fn locate_another(&mut self, key: &[u8]) -> (usize, u32, Place) {
        if let Some(next) = self.routed.get(self.at + 1).filter(|next| next.is(key)) {
            self.at += 1;
            return (next.held_at.into(), next.hash, next.seen);
        }
        let (at, h) = self.search(key).unwrap_or_else(|| self.enter_more(key));
        (at, h, Place::NOWHERE)
    }

    /// Where `key` lies, if it has not expired: the index of its partition, and the place in its table.
    /// Removes an expired entry.
    #[inline(always)]
    fn place(&mut self, key: &[u8]) -> Option<(usize, Place)> {
        let (at, h, seen) = self.locate(key);
        self.place_in(at, h, seen, key)
    }

    /// [`Keys::place`] of a key with hash `h` in the held partition `at`.
    #[inline(always)]
    fn place_in(&mut self, at: usize, h: u32, seen: Place, key: &[u8]) -> Option<(usize, Place)> {
        let db = &self.held[at].1.dbs[self.db];
        let place = db.locate_near(h, key, seen)?;
        if db.at(place)?.is_expired(self.due_ms) {
            self.expire(key);
            return None;
        }
        Some((at, place))
    }

    /// The entry at `place` of a held partition. Records a write if `touch`.
    #[inline(always)]
    fn entry_at(&mut self, at: usize, place: Place, touch: bool) -> Option<&mut Entry> {
        let (recorder, now_ms) = (self.recorder(), self.now_ms);
        let entry = self.held[at].1.dbs[self.db].at_mut(place)?;
        if touch {
            recorder.write(entry, now_ms);
        }
        Some(entry)
    }

    #[cold]
    fn expire(&mut self, key: &[u8]) {
        if !self.may_expire() {
            return;
        }
        let (at, h) = self.enter_at(key);
        let mut expiry = Expiry::new(self.state, self.stats, self.now_ms);
        expiry.remove_key(&mut self.held[at].1, self.db, h, key);
        self.finish_expiry(expiry);
    }
}
