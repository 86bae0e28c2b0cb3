//! The schemas of one database. There may be one for each tenant, so a write must not look at them all.

use super::schema::Schema;
use crate::ordered::{ColdSort, CollectTree};
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Schemas {
    /// Sorted by name. A schema's *position* is that in this list.
    all: Vec<Arc<Schema>>,
    /// The positions of those that have a prefix, and no shorter one that it begins with.
    by_prefix: HashMap<Vec<u8>, Vec<usize>>,
    /// The lengths of these prefixes, in order.
    lengths: Vec<usize>,
}

impl Schemas {
    pub(crate) fn new(mut all: Vec<Arc<Schema>>) -> Arc<Schemas> {
        all.cold_sort_by(|one, other| one.name.cmp(&other.name));
        let mut by_prefix = HashMap::<_, Vec<_>>::new();
        for (position, schema) in all.iter().enumerate() {
            let mut prefixes = schema.prefixes.clone();
            prefixes.cold_sort();
            prefixes.dedup_by(|longer, kept| longer.starts_with(kept));
            prefixes.into_iter().for_each(|prefix| by_prefix.entry(prefix).or_default().push(position));
        }
        let lengths = by_prefix.keys().map(Vec::len).collect_tree::<BTreeSet<_>>().into_iter().collect();
        Arc::new(Schemas { all, by_prefix, lengths })
    }

    pub(crate) fn all(&self) -> &[Arc<Schema>] {
        &self.all
    }

    pub(crate) fn named(&self, name: &[u8]) -> Option<&Arc<Schema>> {
        self.position_of(name).map(|at| &self.all[at])
    }

    /// The position of this very `schema`, not of a later one with its name.
    pub(crate) fn position(&self, schema: &Arc<Schema>) -> Option<usize> {
        self.position_of(&schema.name).filter(|at| Arc::ptr_eq(&self.all[*at], schema))
    }

    /// The positions of those for which `key` is a document if it has the right type.
    pub(crate) fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let prefixes = self.lengths.iter().map_while(|len| key.get(..*len));
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().copied()
    }

    fn position_of(&self, name: &[u8]) -> Option<usize> {
        self.all.binary_search_by_key(&name, |schema| &schema.name).ok()
    }
}
