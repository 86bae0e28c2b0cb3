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
use crate::store::index::schema::Schema;
use crate::store::index::{Index, Schemas};
use crate::store::table::{Keyed, Table};
use std::sync::Arc;

/// The time that a scan takes for an entry that it does not index.
const LOOK_NS: usize = 100;

/// The indexes of a database.
#[derive(Default)]
pub(super) struct Indexes {
    schemas: Schemas,
    /// One for each schema, and so sorted by name.
    all: Vec<Index>,
    /// The hash of the key that may have changed since it was indexed.
    changing: Option<u32>,
    /// Fields of hashes that expire by this Unix time in ms are left out.
    due_ms: i64,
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
    pub(crate) fn follow_schemas(&mut self, schemas: Option<&Schemas>) -> Vec<Index> {
        let Some(schemas) = schemas.filter(|_| !self.is_empty()) else {
            return self.search.take().map_or_else(Vec::new, |indexes| indexes.all);
        };
        let indexes = self.search.get_or_insert_default();
        if Arc::ptr_eq(&indexes.schemas, schemas) {
            return Vec::new();
        }
        let mut old = std::mem::take(&mut indexes.all);
        let dropped = old.extract_if(.., |index| position(schemas, index.schema()).is_none()).collect();
        let mut kept = old.into_iter().peekable();
        let index = |schema| {
            kept.next_if(|index| Arc::ptr_eq(index.schema(), schema)).unwrap_or_else(|| Index::new(schema))
        };
        (indexes.all, indexes.schemas) = (schemas.iter().map(index).collect(), Arc::clone(schemas));
        dropped
    }

    /// Has the indexes that have lost most of their documents built anew, and returns the old ones.
    #[must_use]
    pub(crate) fn renew_sparse_indexes(&mut self) -> Vec<Index> {
        let sparse =
            self.search.iter_mut().flat_map(|indexes| &mut indexes.all).filter(|index| index.is_sparse());
        sparse.map(|index| std::mem::replace(index, Index::new(index.schema()))).collect()
    }

    /// Makes all indexes exact for the Unix time `due_ms`. They are built only if the node `has_room`.
    pub(crate) fn update_indexes(
        &mut self,
        due_ms: i64,
        has_room: bool,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        (0..indexes.all.len()).try_for_each(|nth| indexes.update(nth, &self.table, due_ms, has_room, budget))
    }

    /// [`Db::update_indexes`] for the index of one `schema`.
    pub(crate) fn update_index(
        &mut self,
        schema: &Arc<Schema>,
        due_ms: i64,
        has_room: bool,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        let Some(indexes) = &mut self.search else { return Ok(()) };
        position(&indexes.schemas, schema)
            .map_or(Ok(()), |nth| indexes.update(nth, &self.table, due_ms, has_room, budget))
    }

    /// The index of `schema`. An empty database has none.
    pub(crate) fn search_index(&self, schema: &Arc<Schema>) -> Option<&Index> {
        let indexes = self.search.as_ref()?;
        Some(&indexes.all[position(&indexes.schemas, schema)?])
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
    pub(super) fn search_bytes(&self) -> usize {
        self.search.as_ref().map_or(0, |indexes| indexes.all.iter().map(Index::bytes).sum())
    }

    /// An empty database that owns these indexes, so that they can be freed like one.
    pub(crate) fn owning(all: Vec<Index>) -> Db {
        let mut db = Db::default();
        db.search.get_or_insert_default().all = all;
        db
    }
}

impl Indexes {
    #[inline(never)]
    fn note_change(&mut self, table: &Table<Entry>, h: u32, key: &[u8]) {
        if self.changing != Some(h) && self.covering(key).next().is_some() {
            self.settle(table);
            self.changing = Some(h);
        }
    }

    /// Forgets a key that has left the table. That is not put off, as eviction must see the memory that it frees.
    #[inline(never)]
    pub(super) fn note_removal(&mut self, key: &[u8]) {
        self.covering(key).for_each(|index| index.remove(hash(key), key));
    }

    #[inline(never)]
    pub(super) fn note_expiry(&mut self, h: u32, entry: &Entry) {
        self.covering(entry.key()).for_each(|index| index.set_expiry(h, entry.key(), entry.removable_at()));
    }

    fn covering(&mut self, key: &[u8]) -> impl Iterator<Item = &mut Index> {
        self.all.iter_mut().filter(move |index| index.schema().covers(key))
    }

    /// Indexes the key that was changing; returns the cost in ns.
    fn settle(&mut self, table: &Table<Entry>) -> usize {
        let (Some(h), due_ms) = (self.changing.take(), self.due_ms) else { return 0 };
        let cost_ns = |entry: &Entry| {
            self.covering(entry.key()).map(|index| index.put(h, entry, due_ms)).sum::<usize>()
        };
        table.with_hash(h).map(cost_ns).sum()
    }

    fn update(
        &mut self,
        nth: usize,
        table: &Table<Entry>,
        due_ms: i64,
        has_room: bool,
        budget: &mut Budget,
    ) -> Result<(), Behind> {
        self.due_ms = due_ms;
        budget.spend(self.settle(table));
        let index = &mut self.all[nth];
        if let Some(cursor) = index.unscanned {
            if !has_room {
                return Err(Behind::Memory);
            }
            let next = table.scan_until(cursor, |entry| {
                let is_covered = index.schema().covers(entry.key());
                budget.spend(if is_covered { index.put(hash(entry.key()), entry, due_ms) } else { LOOK_NS });
                budget.is_spent()
            });
            index.unscanned = Some(next).filter(|next| *next != 0);
        }
        while let Some(document) = index.with_expired_field(due_ms) {
            let (h, entry) = (document.h, table.find_hashed(document.h, &document.key));
            budget.spend(index.put(h, entry.expect("a document leaves with its entry"), due_ms));
            if budget.is_spent() {
                return Err(Behind::Budget);
            }
        }
        if index.unscanned.is_some() { Err(Behind::Budget) } else { Ok(()) }
    }

    /// Offers the allocations from the `nth` index on; returns whether it is done.
    pub(super) fn defragment(&mut self, (nth, at): &mut (usize, Position), mover: &mut Mover) -> bool {
        while let Some(index) = self.all.get_mut(*nth) {
            if !index.defragment(at, mover) {
                return false;
            }
            (*nth, *at) = (*nth + 1, Position::default());
        }
        true
    }
}

fn position(schemas: &Schemas, schema: &Arc<Schema>) -> Option<usize> {
    schemas
        .binary_search_by(|other| other.name.cmp(&schema.name))
        .ok()
        .filter(|at| Arc::ptr_eq(&schemas[*at], schema))
}
