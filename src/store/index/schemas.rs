//! The schemas of one database. There may be one for each tenant, so neither a write nor a change of one may look at them all.
//!
//! A schema's *position* counts the schemas that were added before it, so it stays the same while others come and go.

use super::schema::Schema;
use shoal_base::ordered::{ColdSort, PersistentMap};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

type ByBytes<V> = rpds::HashTrieMapSync<Vec<u8>, V, ahash::RandomState>;

/// Clones share nearly all their memory.
#[derive(Clone, Default)]
pub struct Schemas {
    /// Shared by all versions of one database's schemas. Among these, no position is used twice.
    lineage: Arc<()>,
    by_position: PersistentMap<usize, Schema>,
    next_position: usize,
    by_name: ByBytes<(usize, Arc<Schema>)>,
    /// The positions of those that have a prefix, and no shorter one that it begins with.
    by_prefix: ByBytes<Vec<usize>>,
    /// How often a prefix of each length is used.
    lengths: BTreeMap<usize, usize>,
}

impl Schemas {
    #[cfg(test)]
    pub(crate) fn new(all: Vec<Arc<Schema>>) -> Arc<Schemas> {
        let mut schemas = Schemas::default();
        all.into_iter().for_each(|schema| schemas.add(schema));
        Arc::new(schemas)
    }

    /// Adds a schema whose name no other has.
    pub fn add(&mut self, schema: Arc<Schema>) {
        debug_assert!(self.named(&schema.name).is_none());
        let position = self.next_position;
        self.next_position += 1;
        for prefix in shortest_prefixes(&schema) {
            *self.lengths.entry(prefix.len()).or_default() += 1;
            match self.by_prefix.get_mut(prefix) {
                Some(positions) => positions.push(position),
                None => self.by_prefix.insert_mut(prefix.to_vec(), vec![position]),
            }
        }
        self.by_name.insert_mut(schema.name.clone(), (position, Arc::clone(&schema)));
        self.by_position.insert(position, schema);
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<Arc<Schema>> {
        let (position, schema) = self.by_name.get(name)?.clone();
        self.by_name.remove_mut(name);
        self.by_position.remove(&position);
        for prefix in shortest_prefixes(&schema) {
            self.lengths.entry(prefix.len()).and_modify(|uses| *uses -= 1);
            match self.by_prefix.get_mut(prefix) {
                Some(positions) if positions.len() > 1 => positions.retain(|other| *other != position),
                _ => _ = self.by_prefix.remove_mut(prefix),
            }
        }
        self.lengths.retain(|_, uses| *uses > 0);
        Some(schema)
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Sorted by name.
    pub fn all(&self) -> Vec<&Arc<Schema>> {
        let mut all = Vec::from_iter(self.by_name.values().map(|(_, schema)| schema));
        all.cold_sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    pub fn named(&self, name: &[u8]) -> Option<&Arc<Schema>> {
        self.by_name.get(name).map(|(_, schema)| schema)
    }

    pub(crate) fn at(&self, position: usize) -> Option<&Arc<Schema>> {
        self.by_position.shared(&position)
    }

    /// The position of this very `schema`, not of a later one with its name.
    pub(crate) fn position(&self, schema: &Arc<Schema>) -> Option<usize> {
        let (position, present) = self.by_name.get(&schema.name)?;
        Arc::ptr_eq(present, schema).then_some(*position)
    }

    /// The positions that were added since `earlier`, and the number of all changes. `None` unless `earlier` is empty, or an
    /// earlier version of these.
    pub(crate) fn growth_since(&self, earlier: &Schemas) -> Option<(Range<usize>, usize)> {
        let changes = |schemas: &Schemas| {
            let removed = schemas.next_position - schemas.by_name.size();
            schemas.next_position + removed
        };
        let is_related = earlier.next_position == 0 || Arc::ptr_eq(&self.lineage, &earlier.lineage);
        let count = changes(self).checked_sub(changes(earlier))?;
        is_related.then_some((earlier.next_position..self.next_position, count))
    }

    /// The positions at which a schema has come or gone since `earlier`.
    pub(crate) fn changed_since(&self, earlier: &Schemas) -> impl Iterator<Item = usize> {
        self.by_position.changed_since(&earlier.by_position).into_iter().map(|position| *position)
    }

    /// The positions of those for which `key` is a document if it has the right type.
    pub(crate) fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let prefixes = self.lengths.keys().map_while(|len| key.get(..*len));
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().copied()
    }
}

/// Leaves out the prefixes that begin with another, so that a key matches at most one.
fn shortest_prefixes(schema: &Schema) -> Vec<&[u8]> {
    let mut prefixes = Vec::from_iter(schema.prefixes.iter().map(Vec::as_slice));
    prefixes.cold_sort();
    prefixes.dedup_by(|longer, kept| longer.starts_with(kept));
    prefixes
}
