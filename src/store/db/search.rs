//! Keeps a database's search indexes in step with its entries.
//!
//! An index follows from the entries and its schema alone, so it is never replicated, saved or undone. A database that lacks
//! one builds it by a scan. Values change through references that the database lends, so it notes the key that is about to
//! change, and indexes it before the next one does, or before a search.
//!
//! Invariant: an index is exact, except for that key, for keys that its scan has yet to reach, and for fields that have expired.

use super::Db;
use crate::store::budget::Budget;
use crate::store::defrag::{Mover, Position};
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::index::document::Content;
use crate::store::index::schema::Schema;
use crate::store::index::{Index, Schemas};
use crate::store::table::{Keyed, Table};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The time that a scan takes for an entry that it does not index, and for a schema that it builds.
const LOOK_NS: usize = 100;

/// The indexes of a database.
#[derive(Default)]
pub(super) struct Indexes {
    schemas: Arc<Schemas>,
    kept: Kept,
    /// Where the scan goes on for each index that is not yet built, by the position of its schema.
    unscanned: BTreeMap<usize, u64>,
    /// The hash of the key that may have changed since it was indexed.
    changing: Option<u32>,
    /// Fields of hashes that expire by this Unix time in ms are left out.
    due_ms: i64,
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
}

/// What an index lacks in order to become exact.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Behind {
    Budget,
    Memory,
}

impl Db {
    /// Whether it keeps any index.
    pub(crate) fn is_searchable(&self) -> bool {
        self.search.is_some()
    }

    /// Keeps an index for each of these `schemas` from now on, and returns the others that it had.
    #[must_use]
    pub(crate) fn follow_schemas(
        &mut self,
        schemas: Option<&Arc<Schemas>>,
        budget: &mut Budget,
    ) -> Vec<Index> {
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
        budget.spend(schemas.all().len() * LOOK_NS);
        let old = std::mem::replace(&mut indexes.schemas, Arc::clone(schemas));
        let (mut kept, unscanned) =
            (std::mem::take(&mut indexes.kept), std::mem::take(&mut indexes.unscanned));
        for (position, schema) in schemas.all().iter().enumerate() {
            let before = old.position(schema);
            let cursor = before.map_or(first_cursor, |before| unscanned.get(&before).copied());
            indexes.unscanned.extend(cursor.map(|cursor| (position, cursor)));
            if let Some(index) = before.and_then(|before| kept.all.remove(&before)) {
                indexes.kept.add(position, index);
            }
        }
        kept.all.into_values().map(|index| *index).collect()
    }

    /// Has the indexes that have lost most of their documents built anew, and returns the old ones.
    #[must_use]
    pub(crate) fn renew_sparse_indexes(&mut self) -> Vec<Index> {
        let Some(indexes) = self.search.as_mut().filter(|indexes| indexes.kept.has_sparse) else {
            return Vec::new();
        };
        indexes.kept.has_sparse = false;
        let mut old = Vec::new();
        for (position, index) in indexes.kept.all.extract_if(.., |_, index| index.is_sparse()) {
            indexes.unscanned.insert(position, 0);
            indexes.kept.bytes -= index.bytes();
            old.push(*index);
        }
        old
    }

    /// Goes on building all indexes at the Unix time `due_ms`, if the node `has_room`. Writes are indexed in any case.
    pub(crate) fn build_indexes(
        &mut self,
        due_ms: i64,
        has_room: bool,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        indexes.due_ms = due_ms;
        budget.spend(indexes.settle(&self.table));
        while let Some(cursor) = indexes.unscanned.values().next().copied() {
            if !has_room {
                return Err(Behind::Memory);
            }
            // Those that have come equally far share a scan, as all do after a restart.
            let alike = Vec::from_iter(
                indexes.unscanned.iter().filter(|(_, own)| **own == cursor).map(|(at, _)| *at),
            );
            indexes.scan(&alike, cursor, &self.table, budget);
            if budget.is_spent() {
                return Err(Behind::Budget);
            }
        }
        Ok(())
    }

    /// Makes the index of `schema` exact for the Unix time `due_ms`. It is built only if the node `has_room`.
    pub(crate) fn update_index(
        &mut self,
        schema: &Arc<Schema>,
        due_ms: i64,
        has_room: bool,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        let Some(position) = indexes.schemas.position(schema) else { return Ok(()) };
        indexes.due_ms = due_ms;
        budget.spend(indexes.settle(&self.table));
        match indexes.unscanned.get(&position) {
            Some(_) if !has_room => return Err(Behind::Memory),
            Some(cursor) => indexes.scan(&[position], *cursor, &self.table, budget),
            None => {}
        }
        while let Some(document) =
            indexes.kept.all.get(&position).and_then(|index| index.with_expired_field(due_ms))
        {
            let (h, entry) = (document.h, self.table.find_hashed(document.h, &document.key));
            budget.spend(indexes.kept.put(
                (position, schema),
                h,
                entry.expect("a document leaves with its entry"),
                due_ms,
            ));
            if budget.is_spent() {
                return Err(Behind::Budget);
            }
        }
        if indexes.unscanned.contains_key(&position) { Err(Behind::Budget) } else { Ok(()) }
    }

    /// The index of `schema`, unless it holds nothing.
    pub(crate) fn search_index(&self, schema: &Arc<Schema>) -> Option<&Index> {
        let indexes = self.search.as_ref()?;
        indexes.kept.all.get(&indexes.schemas.position(schema)?).map(|index| &**index)
    }

    /// Must be called before the entry of `key`, whose hash is `h`, is added or gets another value.
    #[inline(always)]
    pub(crate) fn before_change(&mut self, h: u32, key: &[u8]) {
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
    pub(crate) fn owning(all: Vec<Index>) -> Db {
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
    fn settle(&mut self, table: &Table<Entry>) -> usize {
        let Some(h) = self.changing.take() else { return 0 };
        table.with_hash(h).map(|entry| self.put(h, entry, |_| true)).sum()
    }

    /// Puts `entry` into each index that covers it and whose position `is_wanted`; returns the cost in ns.
    fn put(&mut self, h: u32, entry: &Entry, is_wanted: impl Fn(&usize) -> bool) -> usize {
        let positions = self.schemas.covering(entry.key()).filter(is_wanted);
        positions.map(|at| self.kept.put((at, &self.schemas.all()[at]), h, entry, self.due_ms)).sum()
    }

    /// Goes on from `cursor` with the scan for the indexes at these `positions`, which are in order.
    fn scan(&mut self, positions: &[usize], cursor: u64, table: &Table<Entry>, budget: &mut Budget) {
        let next = table.scan_until(cursor, |entry| {
            budget.spend(
                LOOK_NS + self.put(hash(entry.key()), entry, |at| positions.binary_search(at).is_ok()),
            );
            budget.is_spent()
        });
        budget.spend(positions.len() * LOOK_NS);
        for position in positions {
            match next {
                0 => self.unscanned.remove(position),
                _ => self.unscanned.insert(*position, next),
            };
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

impl Kept {
    fn add(&mut self, position: usize, index: Box<Index>) {
        self.bytes += index.bytes();
        self.has_sparse |= index.is_sparse();
        self.all.insert(position, index);
    }

    /// Returns the cost in ns.
    fn put(
        &mut self,
        (position, schema): (usize, &Arc<Schema>),
        h: u32,
        entry: &Entry,
        due_ms: i64,
    ) -> usize {
        if !self.all.contains_key(&position) && Content::of(schema, entry, due_ms).is_some() {
            self.add(position, Box::new(Index::new(schema)));
        }
        self.change(position, |index| index.put(h, entry, due_ms)).unwrap_or(0)
    }

    fn change<R>(&mut self, position: usize, change: impl FnOnce(&mut Index) -> R) -> Option<R> {
        let index = self.all.get_mut(&position)?;
        self.bytes -= index.bytes();
        let result = change(index);
        if index.len() == 0 && index.failures == 0 {
            self.all.remove(&position);
        } else {
            self.bytes += index.bytes();
            self.has_sparse |= index.is_sparse();
        }
        Some(result)
    }
}
