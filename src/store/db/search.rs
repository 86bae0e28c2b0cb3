//! Keeps a database's search indexes in step with its entries.
//!
//! An index follows from the entries and its schema alone, so it is never replicated, saved or undone. A database that lacks
//! one builds it by a scan. Values change through references that the database lends, so it notes the key that is about to
//! change, and indexes it before the next one does, or before a search.
//!
//! A key that takes too long for that goes to the *backlog*, which is worked off in slices. So does one for which there seems to
//! be no memory, as only a search and the background know the present room.
//!
//! Invariant: an index is exact, except for that key, for the backlog, for keys that its scan has yet to reach, for those that it has
//! left out, and for fields that have expired.

mod scans;

use super::Db;
use crate::budget::{Budget, SLICE_NS};
use crate::defrag::{Mover, Position};
use crate::entry::Entry;
use crate::hasher::hash;
use crate::index::document::Content;
use crate::index::draft::{Draft, Unfinished};
use crate::index::room::{LEAST_BYTES, Room};
use crate::index::schema::Schema;
use crate::index::{Index, Schemas};
use crate::table::{Keyed, Table};
use scans::Scans;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The time that a scan takes for an entry that it does not index, and for a range of indexes that it builds.
const LOOK_NS: usize = 100;
/// The time that it takes to note that a schema has come or gone.
const FOLLOW_NS: usize = 400;
/// A key up to this weight is indexed without a pause, if that takes no more than a slice and so long for each byte.
const PROMPT_BYTES: usize = 256 << 10;
const PROMPT_BYTE_NS: usize = 120;
/// How often the slices for the backlog double in length.
const MAX_HASTE: u32 = 9;

/// The indexes of a database.
#[derive(Default)]
pub(super) struct Indexes {
    schemas: Arc<Schemas>,
    kept: Kept,
    unscanned: Scans,
    /// The hash of the key that may have changed since it was indexed.
    changing: Option<u32>,
    /// Fields of hashes that expire by this Unix time in ms are left out.
    due_ms: i64,
    /// The hashes of keys, each with the number of its [`tasks`] that are done.
    backlog: BTreeMap<u32, usize>,
    /// The hash, and the position of the index, at which the work on the backlog has paused.
    paused: Option<Box<(u32, usize, Draft)>>,
    /// Whether a write has added to the backlog since its last slice, and before how many slices that was so. These get longer
    /// then, or a search would wait for ever for a key that keeps changing.
    is_set_back: bool,
    haste: u32,
}

/// The indexes that hold anything. Of many small ones, most have nothing in a given partition.
#[derive(Default)]
struct Kept {
    /// By the position of the schema.
    all: BTreeMap<usize, Box<Index>>,
    /// Invariant: the sum of their [`Index::bytes`].
    bytes: usize,
    /// Whether any may be [sparse](Index::is_sparse).
    has_sparse: bool,
    /// Whether any may have left a document out.
    has_left_out: bool,
    /// What was last known, less what they have taken since.
    room: Room,
}

/// What an index lacks in order to become exact.
#[derive(Debug, PartialEq, Eq)]
pub enum Behind {
    Budget,
    Memory,
}

impl Db {
    /// Whether it keeps any index.
    pub fn is_searchable(&self) -> bool {
        self.search.is_some()
    }

    /// Keeps an index for each of these `schemas` from now on, and returns the others that it had.
    #[must_use]
    pub fn follow_schemas(&mut self, schemas: Option<&Arc<Schemas>>, budget: &mut Budget) -> Vec<Index> {
        let Some(schemas) = schemas else {
            return self
                .search
                .take()
                .into_iter()
                .flat_map(|old| old.kept.all)
                .map(|(_, index)| *index)
                .collect();
        };
        let first_cursor = (!self.is_empty()).then_some(0);
        let indexes = self.search.get_or_insert_default();
        if Arc::ptr_eq(&indexes.schemas, schemas) {
            return Vec::new();
        }
        indexes.restart_backlog();
        let old = std::mem::replace(&mut indexes.schemas, Arc::clone(schemas));
        let changed: Vec<usize> = match schemas.growth_since(&old) {
            // After a restart or a burst of changes, it is quicker to check the indexes that hold anything here.
            Some((added, changes)) if changes > indexes.kept.all.len().max(1) => {
                indexes.unscanned.set(added, first_cursor);
                budget.spend(indexes.kept.all.len() * LOOK_NS);
                indexes.kept.all.keys().copied().filter(|at| schemas.at(*at).is_none()).collect()
            }
            _ => schemas.changed_since(&old).collect(),
        };
        let mut dropped = Vec::new();
        for position in changed {
            budget.spend(FOLLOW_NS);
            indexes.unscanned.set(position..position + 1, schemas.at(position).and(first_cursor));
            if let Some(index) = indexes.kept.all.remove(&position) {
                indexes.kept.bytes -= index.bytes();
                dropped.push(*index);
            }
        }
        dropped
    }

    /// Has the indexes that have lost most of their documents built anew, and returns the old ones.
    #[must_use]
    pub fn renew_sparse_indexes(&mut self) -> Vec<Index> {
        let Some(indexes) = self.search.as_mut().filter(|indexes| indexes.kept.has_sparse) else {
            return Vec::new();
        };
        indexes.kept.has_sparse = false;
        indexes.renew(Index::is_sparse)
    }

    /// Has its largest index built anew once there is room, and returns the old one.
    #[must_use]
    pub fn shed_index(&mut self) -> Vec<Index> {
        let Some(indexes) = &mut self.search else { return Vec::new() };
        let most = indexes.kept.all.values().map(|index| index.bytes()).max();
        indexes.renew(|index| Some(index.bytes()) == most)
    }

    /// Goes on building all indexes at the Unix time `due_ms`, as far as there is `room`.
    pub fn build_indexes(&mut self, due_ms: i64, room: Room, budget: &mut Budget) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        (indexes.due_ms, indexes.kept.room) = (due_ms, room);
        loop {
            indexes.catch_up(&self.table, budget)?;
            if let Some((cursor, alike)) = indexes.unscanned.first() {
                if indexes.kept.room.is_used_up() {
                    return Err(Behind::Memory);
                }
                indexes.scan(&alike, cursor, &self.table, budget);
            } else if let Some(h) = indexes.kept.worth_another_try() {
                indexes.backlog.insert(h, 0);
            } else {
                return Ok(());
            }
            if budget.is_spent() {
                return Err(Behind::Budget);
            }
        }
    }

    /// Makes the index of `schema` exact for the Unix time `due_ms`, apart from large documents for which there is no `room`.
    pub fn update_index(
        &mut self,
        schema: &Arc<Schema>,
        due_ms: i64,
        room: Room,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        let Some(position) = indexes.schemas.position(schema) else { return Ok(()) };
        (indexes.due_ms, indexes.kept.room) = (due_ms, room);
        loop {
            indexes.catch_up(&self.table, budget)?;
            // Eviction may make up for what this slice has taken.
            let lack = if indexes.kept.room.free < room.free { Behind::Budget } else { Behind::Memory };
            let (index, room) = (indexes.kept.all.get(&position), indexes.kept.room);
            let expired = index.and_then(|index| index.with_expired_field(due_ms)).map(|document| document.h);
            let left_out = index.and_then(|index| index.left_out.smallest());
            match (indexes.unscanned.cursor(position), expired, left_out) {
                (Some(_), ..) if room.is_used_up() => return Err(lack),
                (Some(cursor), ..) => {
                    indexes.scan(std::slice::from_ref(&(position..position + 1)), cursor, &self.table, budget)
                }
                (_, Some(h), _) => _ = indexes.backlog.insert(h, 0),
                (.., Some((needed, h))) if room.is_ample_for(needed) => _ = indexes.backlog.insert(h, 0),
                (.., Some((needed, _))) if needed <= room.large => return Err(lack),
                _ => return Ok(()),
            }
            if budget.is_spent() {
                return Err(Behind::Budget);
            }
        }
    }

    /// The index of `schema`, unless it holds nothing.
    pub fn search_index(&self, schema: &Arc<Schema>) -> Option<&Index> {
        let indexes = self.search.as_ref()?;
        indexes.kept.all.get(&indexes.schemas.position(schema)?).map(|index| &**index)
    }

    /// Must be called before the entry of `key`, whose hash is `h`, is added or gets another value.
    #[inline(always)]
    pub fn before_change(&mut self, h: u32, key: &[u8]) {
        self.preserve(h);
        if let Some(indexes) = &mut self.search {
            indexes.note_change(&self.table, h, key);
        }
    }

    /// The memory of the indexes, in bytes.
    pub(crate) fn search_bytes(&self) -> usize {
        self.search.as_ref().map_or(0, |indexes| indexes.kept.bytes)
    }

    /// An empty database that owns these indexes, so that they can be freed like one.
    pub fn owning(all: Vec<Index>) -> Db {
        let mut db = Db::default();
        let kept = &mut db.search.get_or_insert_default().kept;
        all.into_iter().enumerate().for_each(|(position, index)| kept.add(position, Box::new(index)));
        db
    }
}

impl Indexes {
    #[inline(never)]
    fn note_change(&mut self, table: &Table<Entry>, h: u32, key: &[u8]) {
        if self.changing != Some(h) && self.schemas.covering(key).next().is_some() {
            self.settle(table);
            self.changing = Some(h);
        }
    }

    /// Forgets a key that has left the table. That is not put off, as eviction must see the memory that it frees.
    #[inline(never)]
    pub(super) fn note_removal(&mut self, key: &[u8]) {
        if !self.backlog.is_empty() {
            // Another key may have the same hash.
            let h = hash(key);
            self.backlog.entry(h).and_modify(|done| *done = 0);
            self.paused.take_if(|paused| paused.0 == h);
        }
        for position in self.schemas.covering(key) {
            self.kept.change(position, |index| index.remove(hash(key), key));
        }
    }

    #[inline(never)]
    pub(super) fn note_expiry(&mut self, h: u32, entry: &Entry) {
        for position in self.schemas.covering(entry.key()) {
            self.kept.change(position, |index| index.set_expiry(h, entry.key(), entry.removable_at()));
        }
    }

    /// Indexes the key that was changing; returns the cost in ns.
    pub(super) fn settle(&mut self, table: &Table<Entry>) -> usize {
        let Some(h) = self.changing.take() else { return 0 };
        if let Some(paused) = self.paused.as_mut().filter(|paused| paused.0 == h) {
            paused.2.restart();
        }
        // The last writes that a full node has admitted must not make its indexes incomplete.
        let lent = LEAST_BYTES.saturating_sub(self.kept.room.free);
        self.kept.room.free += lent;
        let ceiling = std::mem::replace(&mut self.kept.room.ceiling, shoal_base::memory::used_leaving(3));
        let cost_ns = self.put_promptly(h, table, |_| true);
        self.kept.room.free = self.kept.room.free.saturating_sub(lent);
        self.kept.room.ceiling = ceiling;
        self.is_set_back |= self.backlog.contains_key(&h);
        cost_ns
    }

    /// Puts the keys with the hash `h` into each index whose position `is_wanted`, or else into the backlog. Returns the cost in ns.
    fn put_promptly(&mut self, h: u32, table: &Table<Entry>, is_wanted: impl Fn(&usize) -> bool) -> usize {
        let weight: usize = table.with_hash(h).map(Entry::weight).sum();
        if weight > PROMPT_BYTES || self.backlog.contains_key(&h) {
            self.backlog.insert(h, 0);
            return 0;
        }
        let budget = &mut Budget::lasting(SLICE_NS + weight * PROMPT_BYTE_NS);
        let all = tasks(&self.schemas, table, h);
        for (nth, &(entry, at)) in all.iter().enumerate().filter(|(_, (_, at))| is_wanted(at)) {
            let draft = &mut Draft::new(self.due_ms, self.kept.room, all.len());
            if budget.is_spent()
                || self
                    .kept
                    .go_on((at, self.schemas.at(at).expect("it covers the key")), h, entry, draft, budget)
                    .is_err()
            {
                self.backlog.insert(h, nth);
                break;
            }
        }
        budget.spent_ns() + all.len()
    }

    /// Indexes the key that was changing, and goes on with the backlog.
    fn catch_up(&mut self, table: &Table<Entry>, budget: &mut Budget) -> Result<(), Behind> {
        budget.spend(self.settle(table));
        self.haste = MAX_HASTE.min(self.haste + u32::from(std::mem::take(&mut self.is_set_back)));
        let slice = &mut Budget::lasting(SLICE_NS << self.haste);
        while let Some(h) =
            self.paused.as_ref().map(|paused| paused.0).or(self.backlog.keys().next().copied())
        {
            if slice.is_spent() {
                budget.spend(slice.spent_ns());
                return Err(Behind::Budget);
            }
            self.work_off(h, table, slice);
        }
        budget.spend(slice.spent_ns());
        self.haste = 0;
        Ok(())
    }

    /// Goes on with the keys in the backlog that have the hash `h`.
    fn work_off(&mut self, h: u32, table: &Table<Entry>, budget: &mut Budget) {
        let (all, done) = (tasks(&self.schemas, table, h), self.backlog.remove(&h).unwrap_or(0));
        for (nth, &(entry, at)) in all.iter().enumerate().skip(done) {
            if budget.is_spent() {
                self.backlog.insert(h, nth);
                return;
            }
            let paused = self.paused.take_if(|paused| paused.1 == at);
            let mut draft =
                paused.map_or_else(|| Draft::new(self.due_ms, self.kept.room, all.len()), |paused| paused.2);
            let target = (at, self.schemas.at(at).expect("it covers the key"));
            match self.kept.go_on(target, h, entry, &mut draft, budget) {
                Err(Unfinished::Paused) => {
                    self.backlog.insert(h, nth);
                    self.paused = Some(Box::new((h, at, draft)));
                    return;
                }
                Err(Unfinished::Needs(bytes)) => {
                    drop(draft);
                    if !self.kept.leave_out(target, h, entry.key(), bytes) {
                        self.unscanned.restart(at);
                    }
                }
                Ok(()) | Err(Unfinished::Misfit(_)) => {}
            }
        }
        budget.spend(LOOK_NS);
        self.paused = None;
    }

    /// Forgets how far the keys in the backlog have come, as the indexes are others now.
    fn restart_backlog(&mut self) {
        self.paused = None;
        self.backlog.values_mut().for_each(|done| *done = 0);
    }

    /// Takes out each index that `is_renewed`, to be built again.
    fn renew(&mut self, is_renewed: impl Fn(&Index) -> bool) -> Vec<Index> {
        self.restart_backlog();
        let mut old = Vec::new();
        for (position, index) in self.kept.all.extract_if(.., |_, index| is_renewed(index)) {
            self.unscanned.restart(position);
            self.kept.bytes -= index.bytes();
            old.push(*index);
        }
        old
    }

    /// Goes on from `cursor` with the scan for the indexes at these `positions`, which are in order.
    fn scan(&mut self, positions: &[Range<usize>], cursor: u64, table: &Table<Entry>, budget: &mut Budget) {
        let is_wanted = |at: &usize| {
            positions
                .get(positions.partition_point(|range| range.end <= *at))
                .is_some_and(|range| range.contains(at))
        };
        let next = table.scan_until(cursor, |entry| {
            budget.spend(LOOK_NS);
            if self.schemas.covering(entry.key()).any(|at| is_wanted(&at)) {
                budget.spend(self.put_promptly(hash(entry.key()), table, is_wanted));
            }
            budget.is_spent() || self.kept.room.is_used_up()
        });
        budget.spend(positions.len() * LOOK_NS);
        for range in positions {
            self.unscanned.set(range.clone(), (next != 0).then_some(next));
        }
    }

    /// Offers the allocations of the indexes from position `first` on; returns whether it is done.
    pub(super) fn defragment(&mut self, (first, at): &mut (usize, Position), mover: &mut Mover) -> bool {
        for (position, index) in self.kept.all.range_mut(*first..) {
            if !index.defragment(at, mover) {
                return false;
            }
            (*first, *at) = (position + 1, Position::default());
        }
        true
    }
}

/// Each entry whose key has the hash `h`, with the position of each index that covers it.
fn tasks<'t>(schemas: &Schemas, table: &'t Table<Entry>, h: u32) -> SmallVec<(&'t Entry, usize), 4> {
    let mut entries = SmallVec::<&Entry, 2>::from_iter(table.with_hash(h));
    // Their order in the table changes when that grows.
    entries.sort_unstable_by_key(|entry| entry.key());
    entries.into_iter().flat_map(|entry| schemas.covering(entry.key()).map(move |at| (entry, at))).collect()
}

impl Kept {
    fn add(&mut self, position: usize, index: Box<Index>) {
        self.bytes += index.bytes();
        self.has_sparse |= index.is_sparse();
        self.has_left_out |= index.left_out.len() > 0;
        self.all.insert(position, index);
    }

    /// [`Index::go_on`] in the index of a schema.
    fn go_on(
        &mut self,
        (position, schema): (usize, &Arc<Schema>),
        h: u32,
        entry: &Entry,
        draft: &mut Draft,
        budget: &mut Budget,
    ) -> Result<(), Unfinished> {
        budget.spend(LOOK_NS);
        if Content::of(schema, entry, draft.due_ms).is_some() && !self.open(position, schema) {
            return Err(Unfinished::Needs(size_of::<Index>()));
        }
        self.change(position, |index| index.go_on(h, entry, draft, budget)).unwrap_or(Ok(()))
    }

    /// Makes sure that there is an index at `position`; false if there is no room for one.
    fn open(&mut self, position: usize, schema: &Arc<Schema>) -> bool {
        if !self.all.contains_key(&position) {
            if self.room.is_used_up() {
                return false;
            }
            self.add(position, Box::new(Index::new(schema)));
            self.room.free = self.room.free.saturating_sub(size_of::<Index>());
        }
        true
    }

    /// Removes a document that has `needed` too many bytes; false if there is not even the room to remember it.
    fn leave_out(
        &mut self,
        (position, schema): (usize, &Arc<Schema>),
        h: u32,
        key: &[u8],
        needed: usize,
    ) -> bool {
        self.change(position, |index| index.remove(h, key));
        self.has_left_out = true;
        !self.room.is_used_up()
            && self.open(position, schema)
            && self.change(position, |index| index.leave_out(h, key, needed)).is_some()
    }

    /// The hash of a key that was left out, and for which there seems to be room now.
    fn worth_another_try(&mut self) -> Option<u32> {
        let all = self.has_left_out.then(|| self.all.values())?;
        let smallest = all.filter_map(|index| index.left_out.smallest()).min();
        self.has_left_out = smallest.is_some();
        smallest.filter(|(needed, _)| self.room.is_ample_for(*needed)).map(|(_, h)| h)
    }

    fn change<R>(&mut self, position: usize, change: impl FnOnce(&mut Index) -> R) -> Option<R> {
        let index = self.all.get_mut(&position)?;
        let most = self.bytes + self.room.free;
        self.bytes -= index.bytes();
        let result = change(index);
        if index.len() == 0 && index.failures == 0 && index.left_out.len() == 0 {
            self.all.remove(&position);
        } else {
            self.bytes += index.bytes();
            self.has_sparse |= index.is_sparse();
        }
        debug_assert!(!self.all.is_empty() || self.bytes == 0, "the sum has drifted");
        self.room.free = most.saturating_sub(self.bytes);
        Some(result)
    }
}
