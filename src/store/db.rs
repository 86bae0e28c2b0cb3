//! One database's share of a partition: its entries and their expiry.
//!
//! All changes of an expiry go through this file, which keeps the timing wheel up to date. The current time
//! is passed in.
//!
//! Hash fields expire too. A hash with such fields has a record in the same wheel at the earliest field
//! expiry, so hashes without them cost the search for due fields nothing.
//!
//! Invariant: `volatile` counts the entries with an expiry, `fielded` the hashes with an expiring field. The
//! wheel has a record for each of them; while the wheel is being rebuilt, the record may be in the old wheel.

mod attached;
mod compression;
mod defrag;
mod dumping;
mod ghosts;
mod index;
mod ready;
mod sample;
mod saving;
mod search;

pub use compression::{Compressor, Savings};
pub use defrag::Visit;
pub use dumping::Dumping;
pub use index::Query;
pub use ready::{ABSENCE_NS, Ready, Shelf};

use super::attachment::{Attachment, Tags};
mod meter;
mod remains;

pub use remains::{Tombstone, is_stale};

use super::entry::{Entry, Extras, Payload};
use super::hasher::hash;
use super::table::{Keyed, Place, Table};
use super::value::Object;
use super::wheel::Wheel;
use index::Index;

pub use saving::Outbox;
pub use search::Behind;

/// The previous value of a key, returned by [`Db::put`].
pub enum Previous {
    /// The key is new.
    Nothing,
    /// A string.
    String,
    /// A value of any other type, which the caller must drop.
    Object(Object),
}

/// Something that expired.
pub enum Gone {
    /// An entire entry.
    Entry(Entry),
    /// Fields of a hash.
    Fields {
        /// The key of the hash.
        key: Box<[u8]>,
        /// How many fields.
        count: usize,
        /// The removed entry, if no field was left.
        emptied: Option<Entry>,
        /// Their names, if others are left.
        names: Vec<Box<[u8]>>,
    },
}

/// Number of stale records that is never worth pruning, however few entries there are.
const FEW_STALE: usize = 32;

/// Number of table segments (of about 200 entries each) that one call of [`Db::prune`] visits.
const PRUNED_SEGMENTS: usize = 8;
/// Number of blocks of old records that one call of [`Db::prune`] drops.
const DROPPED_BLOCKS: usize = 256;

/// The old wheel while its records are rebuilt from the entries.
struct Pruning {
    old: Wheel,
    /// The first segment of the table that has not been added to the new wheel.
    segment: usize,
}

/// The entries of a database, by key.
#[derive(Default)]
pub struct Db {
    table: Table<Entry>,
    wheel: Wheel,
    /// Present while the wheel is being pruned.
    pruning: Option<Box<Pruning>>,
    volatile: usize,
    fielded: usize,
    /// Hashes of keys with more due fields than one call removes.
    unfinished: Vec<u32>,
    /// Whether any entry may have a CAS version.
    versioned: bool,
    /// Counts removed entries by the hash of their key, once anybody wants to know: see [`Db::removals`].
    removals: Option<Box<Removals>>,
    /// Present while a snapshot needs some of the entries.
    saving: Option<Box<saving::Saving>>,
    /// Present while large values are dumped.
    dumps: Option<Box<dumping::Dumps>>,
    /// Present while large values are about to be moved or copied.
    shelves: Option<Box<ready::Shelves>>,
    /// Present while it has search indexes.
    search: Option<Box<search::Indexes>>,
    /// Present once anybody wants to know: see [`Db::bytes`].
    meter: Option<Box<meter::Meter>>,
    /// What is left of keys that are gone: see `db/remains.rs`.
    remains: Option<Box<Db>>,
    /// Present while any entry has tags or a lock.
    index: Option<Box<Index>>,
    /// Present once an adaptive policy has evicted keys.
    ghosts: Option<Box<ghosts::Ghosts>>,
}

/// The number of counters of removed entries: the removal of one key in so many looks like that of another.
const REMOVAL_COUNTERS: usize = 256;

/// The removed entries of a database, by the hash of their key.
struct Removals {
    counters: [u32; REMOVAL_COUNTERS],
    /// The removals that are not counted yet because they may be undone; `None` while they are counted at once.
    deferred: Option<Vec<u32>>,
}

impl Removals {
    fn count(&mut self, h: u32) {
        let counter = &mut self.counters[h as usize % REMOVAL_COUNTERS];
        match &mut self.deferred {
            Some(deferred) => deferred.push(h),
            None => *counter = counter.wrapping_add(1),
        }
    }
}

impl Db {
    /// Number of entries, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether the database has no entries.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// A number that changes with every removal of a key with hash `h`, from now on.
    pub fn count_removals(&mut self, h: u32) -> u32 {
        // Another database in the same place, for example after FLUSHDB, must have other numbers.
        let new = || Box::new(Removals { counters: [fastrand::u32(..); REMOVAL_COUNTERS], deferred: None });
        self.removals.get_or_insert_with(new).counters[h as usize % REMOVAL_COUNTERS]
    }

    /// The number that [`Db::count_removals`] would return; `None` if nothing was counted so far.
    pub fn removals(&self, h: u32) -> Option<u32> {
        self.removals.as_ref().map(|removals| removals.counters[h as usize % REMOVAL_COUNTERS])
    }

    /// Counts no removal until [`Db::take_deferred_removals`].
    pub fn defer_removals(&mut self) {
        if let Some(removals) = &mut self.removals {
            removals.deferred.get_or_insert_default();
        }
    }

    /// The hashes of the keys that were removed since [`Db::defer_removals`]. Further removals are counted.
    pub fn take_deferred_removals(&mut self) -> Vec<u32> {
        self.removals.as_mut().and_then(|removals| removals.deferred.take()).unwrap_or_default()
    }

    /// Counts the deferred removal of a key with hash `h`.
    pub fn count_removal(&mut self, h: u32) {
        if let Some(removals) = &mut self.removals {
            removals.count(h);
        }
    }

    /// Number of entries with an expiry.
    pub fn volatile_len(&self) -> usize {
        self.volatile
    }

    /// Number of hashes with an expiring field.
    pub fn fielded_len(&self) -> usize {
        self.fielded
    }

    /// Consumes the database and returns its entries.
    pub fn into_entries(mut self) -> impl Iterator<Item = Entry> {
        self.leave_to_snapshot();
        self.table.drain()
    }

    /// Estimated size of the entries in bytes, extrapolated from a sample.
    pub fn about_memory_bytes(&self) -> usize {
        let some = self.table.random_run(&mut fastrand::Rng::with_seed(1), 16);
        let bytes: usize = some.iter().map(|entry| entry.memory_bytes()).sum();
        bytes * self.len() / some.len().max(1)
    }

    /// Frees memory of the table and the wheel if they are no longer needed.
    pub fn release_unused(&mut self) {
        if self.volatile == 0 && self.fielded == 0 && self.unfinished.is_empty() {
            self.wheel = Wheel::default();
            self.pruning = None;
        }
        if self.table.is_empty() {
            self.table = Table::default();
        }
    }

    /// Whether [`Db::expire_due`] may have something to do, now or later.
    pub fn awaits_expiry(&self) -> bool {
        self.remains.is_some()
            || self.expiry_records() > 0
            || !self.unfinished.is_empty()
            || self.locks().next().is_some()
    }

    /// The entry of `key`, whose hash is `h`. It may have expired.
    #[inline]
    pub fn find(&self, h: u32, key: &[u8]) -> Option<&Entry> {
        self.table.find_hashed(h, key)
    }

    /// The entries whose keys have the hash `h`.
    pub fn with_hash(&self, h: u32) -> impl Iterator<Item = &Entry> {
        self.table.with_hash(h)
    }

    /// Prefetches the part of the table that [`Db::prefetch`] reads.
    #[inline]
    pub fn prefetch_table(&self, h: u32) {
        self.table.prefetch(h);
    }

    /// Prefetches the entry that probably has the hash `h` and returns its position.
    #[inline(always)]
    pub fn prefetch(&self, h: u32) -> Place {
        let place = self.table.likely(h);
        if let Some(entry) = self.table.at(place) {
            entry.prefetch();
        }
        place
    }

    /// The position of the entry of `key`, which was recently `seen` there; see [`Table::locate_near`].
    #[inline(always)]
    pub fn locate_near(&self, h: u32, key: &[u8], seen: Place) -> Option<Place> {
        self.table.locate_near(h, key, seen)
    }

    /// The entry at `place`.
    #[inline]
    pub fn at(&self, place: Place) -> Option<&Entry> {
        self.table.at(place)
    }

    /// The entry at `place`, mutable. A change of its value must follow [`Db::before_change`].
    #[inline]
    pub fn at_mut(&mut self, place: Place) -> Option<&mut Entry> {
        self.lend(place);
        self.table.at_mut(place)
    }

    /// The entry at `place`, to change nothing but its access clock.
    #[inline]
    pub fn entry_to_stamp(&mut self, place: Place) -> Option<&mut Entry> {
        self.table.at_mut(place)
    }

    /// The entry of `key`, mutable, to change its value. Its expiry cannot be changed this way.
    #[inline]
    pub fn find_mut(&mut self, h: u32, key: &[u8]) -> Option<&mut Entry> {
        self.before_change(h, key);
        self.lend_key(h, key);
        self.table.find_hashed_mut(h, key)
    }

    /// The entry of `key`, to stamp its nodes or follow its journal. Its contents must not change, as no snapshot or index is told.
    pub fn find_to_follow(&mut self, h: u32, key: &[u8]) -> Option<&mut Entry> {
        self.table.find_hashed_mut(h, key)
    }

    /// Stores a value under `key`. `clock` computes the new access history from that of the previous value.
    #[inline]
    pub fn put(
        &mut self,
        h: u32,
        key: &[u8],
        payload: Payload<'_>,
        extras: Extras,
        clock: impl FnOnce(Option<u32>) -> u32,
        now_ms: i64,
    ) -> Previous {
        let place = self.table.locate(h, key);
        self.put_tagged((h, place), key, payload, (extras, Some(Tags::NONE)), clock, now_ms)
    }

    /// [`Db::put`] with tags; with `None`, the key keeps those that it has. It always keeps its lock.
    /// The caller has just looked up the `place` of its entry.
    #[inline]
    pub fn put_tagged(
        &mut self,
        (h, place): (u32, Option<Place>),
        key: &[u8],
        payload: Payload<'_>,
        (extras, tags): (Extras, Option<Tags>),
        clock: impl FnOnce(Option<u32>) -> u32,
        now_ms: i64,
    ) -> Previous {
        let attachment = Attachment { lock: None, tags: tags.unwrap_or_default() };
        let fields = match &payload {
            Payload::Object(object) => object.field_expiry(),
            _ => None,
        };
        self.before_change(h, key);
        self.versioned |= extras.cas != 0;
        self.lend_to_overwrite(h, key);
        let (before, previous) = match place.and_then(|place| self.table.at_mut(place)) {
            Some(entry) => {
                let before = entry.expires_at();
                let mut previous = entry.displace().map_or(Previous::String, Previous::Object);
                if entry.is_attached() || !attachment.is_empty() {
                    if entry.is_placeholder() {
                        previous = Previous::Nothing;
                    }
                    attached::renew(&mut self.index, h, entry, tags, now_ms);
                }
                let clock = clock(Some(entry.clock()));
                entry.assign(payload, extras);
                entry.set_clock(clock);
                (before, previous)
            }
            None => {
                let mut entry = Entry::with_attachment(key, payload, extras, attachment);
                if !attachment.is_empty() {
                    Index::update(&mut self.index, h, Attachment::NONE, attachment);
                }
                entry.set_clock(clock(None));
                self.weigh_in(&entry);
                self.table.insert_new(h, entry);
                (None, Previous::Nothing)
            }
        };
        if let Previous::Nothing = previous {
            self.take_remains(h, key);
        }
        self.index_expiry(h, before, extras.expires_at, now_ms);
        if let Previous::Object(old) = &previous {
            self.fielded -= usize::from(old.field_expiry().is_some());
        }
        self.index_fields(h, None, fields, now_ms);
        previous
    }

    /// Inserts an existing entry under its own key and returns the entry it replaced.
    pub fn insert(&mut self, entry: Entry, now_ms: i64) -> Option<Entry> {
        self.versioned |= entry.cas() != 0;
        let (h, expires_at, fields) = (hash(entry.key()), entry.expires_at(), entry.field_expiry());
        self.before_change(h, entry.key());
        if entry.is_attached() {
            Index::update(&mut self.index, h, Attachment::NONE, entry.attachment());
        }
        self.weigh_in(&entry);
        if !entry.is_no_key() {
            self.take_remains(h, entry.key());
        }
        let old = self.table.insert(entry);
        old.iter().for_each(|old| self.weigh_out(old));
        old.iter().for_each(|old| self.unindex(old));
        self.index_expiry(h, old.as_ref().and_then(Entry::expires_at), expires_at, now_ms);
        self.fielded -= usize::from(old.as_ref().is_some_and(|old| old.field_expiry().is_some()));
        self.index_fields(h, None, fields, now_ms);
        old
    }

    /// Removes and returns the entry of `key`.
    pub fn remove(&mut self, h: u32, key: &[u8]) -> Option<Entry> {
        self.preserve(h);
        self.take_back();
        let entry = self.table.remove_hashed(h, key)?;
        self.forget(&entry);
        Some(entry)
    }

    /// Removes and returns the first entry with key hash `h` that `test` accepts.
    pub fn remove_if(&mut self, h: u32, mut test: impl FnMut(&Entry) -> bool) -> Option<Entry> {
        if self.is_encoding() && self.table.with_hash(h).any(&mut test) {
            self.preserve(h);
        }
        self.take_back();
        let entry = self.table.remove_if(h, test)?;
        self.forget(&entry);
        Some(entry)
    }

    /// Sets the metadata of the value of `key`; returns false if the key does not exist.
    pub fn set_extras(&mut self, h: u32, key: &[u8], extras: Extras, now_ms: i64) -> bool {
        self.preserve_all_but_value(h);
        self.lend_key(h, key);
        let Some(entry) = self.table.find_hashed_mut(h, key) else { return false };
        let before = entry.expires_at();
        entry.set_extras(extras);
        self.search.iter_mut().for_each(|indexes| indexes.note_expiry(h, entry));
        self.versioned |= extras.cas != 0;
        self.index_expiry(h, before, extras.expires_at, now_ms);
        true
    }

    /// Says whether a named cache has given `key` its expiry.
    pub fn set_default_lifetime(&mut self, h: u32, key: &[u8], is_default: bool) {
        self.preserve_all_but_value(h);
        self.table
            .find_hashed_mut(h, key)
            .into_iter()
            .for_each(|entry| entry.set_default_lifetime(is_default));
    }

    /// Records that the value of `key` was modified in place, which clears its CAS version.
    #[inline]
    pub fn changed(&mut self, h: u32, key: &[u8]) {
        if self.versioned
            && let Some(entry) = self.find_mut(h, key)
        {
            entry.drop_cas();
        }
    }

    /// Removes due entries and fields, checking about `limit` records, and passes each to `gone`.
    ///
    /// Returns whether there is more to do.
    pub(crate) fn expire_due(&mut self, now_ms: i64, limit: usize, gone: impl FnMut(Gone)) -> bool {
        self.expire_due_except(now_ms, limit, None, gone)
    }

    /// [`Db::expire_due`], which leaves the keys that are `pinned` for a later call.
    pub fn expire_due_except(
        &mut self,
        now_ms: i64,
        limit: usize,
        pinned: Option<&dyn Fn(&Entry) -> bool>,
        mut gone: impl FnMut(Gone),
    ) -> bool {
        let mut looks = 0;
        while looks < limit {
            let records = match self.unfinished.pop() {
                Some(h) => vec![h],
                None => match self.due(now_ms) {
                    Some(records) => records,
                    None => return self.prune(now_ms),
                },
            };
            looks += records.len();
            for h in records {
                if pinned.is_some_and(|is_pinned| self.table.with_hash(h).any(is_pinned)) {
                    self.wheel.add(h, now_ms, now_ms);
                } else {
                    looks += self.expire_hash(h, now_ms, limit, &mut gone);
                }
            }
        }
        true
    }

    fn due(&mut self, now_ms: i64) -> Option<Vec<u32>> {
        self.wheel.due(now_ms).or_else(|| self.pruning.as_mut()?.old.due(now_ms))
    }

    /// Removes due entries with key hash `h`, and up to `limit` due fields of each hash. Returns the number
    /// of removed fields.
    fn expire_hash(&mut self, h: u32, now_ms: i64, limit: usize, gone: &mut impl FnMut(Gone)) -> usize {
        while let Some(entry) =
            self.remove_if(h, |entry| entry.is_expired(now_ms) && !entry.is_locked(now_ms))
        {
            gone(Gone::Entry(entry));
        }
        let mut removed = 0;
        if self.fielded > 0 {
            let is_due = |entry: &&Entry| entry.field_expiry().is_some_and(|at_ms| at_ms <= now_ms);
            let due: Vec<Box<[u8]>> =
                self.table.with_hash(h).filter(is_due).map(|entry| entry.key().into()).collect();
            for key in due {
                if let Some(fields @ Gone::Fields { count, .. }) = self.expire_fields(h, &key, now_ms, limit)
                {
                    removed += count;
                    gone(fields);
                }
            }
        }
        match self.table.with_hash(h).filter_map(Entry::next_expiry).min() {
            // The wheel returns a re-added record only after the next tick, which is too slow if many fields
            // are due.
            Some(at_ms) if at_ms <= now_ms => self.unfinished.push(h),
            Some(at_ms) => self.wheel.add(h, at_ms, now_ms),
            None => {}
        }
        removed
    }

    /// Removes up to `limit` due fields of the hash at `key`, or the entire hash if all fields are due.
    /// Returns `None` if no field is due.
    pub fn expire_fields(&mut self, h: u32, key: &[u8], now_ms: i64, limit: usize) -> Option<Gone> {
        self.before_change(h, key);
        self.lend_key(h, key);
        let entry = self.table.find_hashed_mut(h, key)?;
        let Some(Object::Hash(fields)) = entry.object_mut() else { return None };
        let due_ms = now_ms.max(0) as u64;
        if fields.are_all_due(due_ms) {
            let count = fields.len();
            return Some(Gone::Fields {
                key: key.into(),
                count,
                emptied: self.remove(h, key),
                names: Vec::new(),
            });
        }
        let mut names = Vec::new();
        let count = fields.expire_due(due_ms, limit, |name| names.push(name.into()));
        self.fielded -= usize::from(count > 0 && fields.next_expiry().is_none());
        (count > 0).then(|| Gone::Fields { key: key.into(), count, emptied: None, names })
    }

    /// Updates the index after the earliest field expiry of a key with hash `h` has changed.
    pub fn index_fields(&mut self, h: u32, before: Option<i64>, after: Option<i64>, now_ms: i64) {
        if before == after {
            return;
        }
        self.fielded = self.fielded + usize::from(after.is_some()) - usize::from(before.is_some());
        self.file(h, before, after, now_ms);
    }

    /// A uniformly random entry.
    pub fn random(&self, rng: &mut fastrand::Rng) -> Option<&Entry> {
        self.table.random(rng)
    }

    /// Visits entries starting at `cursor`; see [`Table::scan`].
    pub fn scan(&self, cursor: u64, count: usize, visit: impl FnMut(&Entry)) -> u64 {
        self.table.scan(cursor, count, visit)
    }

    /// Visits entries starting at `cursor` until `visit` returns true; see [`Table::scan_until`].
    pub fn scan_until(&self, cursor: u64, visit: impl FnMut(&Entry) -> bool) -> u64 {
        self.table.scan_until(cursor, visit)
    }

    /// All entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.table.iter()
    }

    /// Bytes allocated for the table and the indexes, without the entries.
    pub fn table_bytes(&self) -> usize {
        self.table.allocated_bytes()
            + self.expiry_records() * 4
            + self.index_bytes()
            + self.search_bytes()
            + self.ghost_bytes()
    }

    /// Number of entries the table has capacity for.
    pub fn places(&self) -> usize {
        self.table.places()
    }

    /// Number of expiry records, including stale ones.
    pub fn expiry_records(&self) -> usize {
        self.wheel.records() + self.pruning.as_ref().map_or(0, |pruning| pruning.old.records())
    }

    /// The CAS version of the value of `key`. A value without one gets the version returned by `next`.
    pub fn version(&mut self, h: u32, key: &[u8], next: impl FnOnce() -> u64) -> Option<u64> {
        self.lend_key(h, key);
        let entry = self.table.find_hashed_mut(h, key).filter(|entry| !entry.is_placeholder())?;
        if entry.cas() == 0 {
            self.versioned = true;
            entry.set_extras(Extras { cas: next(), ..entry.extras() });
        }
        Some(entry.cas())
    }

    #[inline]
    fn index_expiry(&mut self, h: u32, before: Option<i64>, after: Option<i64>, now_ms: i64) {
        if before == after {
            return;
        }
        self.volatile = self.volatile + usize::from(after.is_some()) - usize::from(before.is_some());
        self.file(h, before, after, now_ms);
    }

    /// Adds a record to the wheel unless there is already one that is early enough.
    fn file(&mut self, h: u32, before: Option<i64>, after: Option<i64>, now_ms: i64) {
        if let Some(at_ms) = after
            && before.is_none_or(|before| at_ms < before)
        {
            self.wheel.add(h, at_ms, now_ms);
        }
    }

    /// Removes the tags and the lock of an entry that has left the table from the index.
    #[inline]
    fn unindex(&mut self, entry: &Entry) {
        if entry.is_attached() {
            Index::update(&mut self.index, hash(entry.key()), entry.attachment(), Attachment::NONE);
        }
    }

    /// Updates the counters for an entry that was removed from the table.
    fn forget(&mut self, entry: &Entry) {
        self.weigh_out(entry);
        self.unindex(entry);
        self.search.iter_mut().for_each(|indexes| indexes.note_removal(entry.key()));
        self.trim_ghosts();
        if let Some(removals) = &mut self.removals {
            removals.count(hash(entry.key()));
        }
        self.volatile -= usize::from(entry.expires_at().is_some());
        debug_assert!(self.volatile <= self.table.len(), "more expiries are counted than there are entries");
        if self.fielded > 0 {
            self.fielded -= usize::from(entry.field_expiry().is_some());
        }
    }

    /// Drops stale records once there are many, a few per call; returns whether there is more to do.
    ///
    /// A key may have several records, and a record does not tell whether it is still needed. So this
    /// function builds a new wheel from the entries and drops the old one. Entries without an expiry may be
    /// far more numerous: they are walked only if the number of records justifies it.
    pub fn prune(&mut self, now_ms: i64) -> bool {
        let living = self.volatile + self.fielded;
        let Some(pruning) = &mut self.pruning else {
            let borne = if living == 0 { 0 } else { living * 2 + self.table.len() / 4 + FEW_STALE };
            if self.wheel.records() <= borne {
                return false;
            }
            self.pruning = Some(Box::new(Pruning { old: std::mem::take(&mut self.wheel), segment: 0 }));
            return true;
        };
        for _ in 0..PRUNED_SEGMENTS {
            let Some(entries) = self.table.segment(pruning.segment).filter(|_| living > 0) else {
                let is_empty = (0..DROPPED_BLOCKS).any(|_| pruning.old.due(i64::MAX).is_none());
                if is_empty {
                    self.pruning = None;
                }
                return !is_empty;
            };
            pruning.segment += 1;
            for entry in entries {
                if let Some(at_ms) = entry.next_expiry() {
                    self.wheel.add(hash(entry.key()), at_ms, now_ms);
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests;
