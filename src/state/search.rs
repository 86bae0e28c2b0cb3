//! The definitions of the search indexes, and their aliases. The indexes themselves lie in the partitions (`store/index.rs`).
//!
//! Each definition is a shared setting of its own. Its value is the request that makes it, which is also what snapshots and the
//! log hold. A member of a cluster has only those that the members have agreed on.

mod undo;

pub(crate) use undo::Owner;

use crate::cluster::key::Key;
use crate::cluster::metadata::{Setting, Settings};
use crate::cluster::search;
use crate::ordered::CollectTree;
use crate::state::sync::event_count::EventCount;
use crate::store::index::Schemas;
use crate::store::index::schema::Schema;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The name of the fields of a snapshot that hold a [`Definition`].
pub(crate) const FIELD: &[u8] = b"shoal-index";

/// An index or an alias, as it is stored and shared. Variants may only be added.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Definition {
    /// `words` follow the name in FT.CREATE.
    Index {
        db: usize,
        name: Vec<u8>,
        words: Vec<Vec<u8>>,
    },
    Alias {
        db: usize,
        name: Vec<u8>,
        index: Vec<u8>,
    },
}

impl Definition {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Definition, String> {
        postcard::from_bytes(bytes).map_err(|_| "the definition of an index is damaged or too new".into())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain data")
    }

    pub(crate) fn db(&self) -> usize {
        let (Definition::Index { db, .. } | Definition::Alias { db, .. }) = self;
        *db
    }

    /// The name of the index that it is, or stands for.
    pub(crate) fn index(&self) -> &[u8] {
        let (Definition::Index { name: index, .. } | Definition::Alias { index, .. }) = self;
        index
    }

    /// The bytes of its names and words.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Definition::Index { name, words, .. } => {
                words.iter().chain([name]).map(|word| word.len() + 1).sum()
            }
            Definition::Alias { name, index, .. } => name.len() + index.len(),
        }
    }

    fn setting(&self) -> Setting {
        let (Definition::Index { db, name, .. } | Definition::Alias { db, name, .. }) = self;
        let escaped_name = &name.escape_ascii().to_string();
        match self {
            Definition::Index { .. } => Key::SearchIndex { db: *db, escaped_name }.setting(),
            Definition::Alias { .. } => Key::SearchAlias { db: *db, escaped_name }.setting(),
        }
    }

    /// The change that makes it, or replaces the one with its name.
    pub(crate) fn made(&self) -> (Setting, Option<Vec<u8>>) {
        (self.setting(), Some(self.encode()))
    }

    /// The change that removes it.
    pub(crate) fn removed(&self) -> (Setting, Option<Vec<u8>>) {
        (self.setting(), None)
    }
}

/// All definitions at one moment.
#[derive(Default)]
pub(crate) struct Definitions {
    /// Counts the changes at this node.
    pub(crate) version: u64,
    /// Counts those in the cluster: see [`search`].
    pub(crate) revision: u64,
    all: BTreeMap<Setting, Arc<Definition>>,
    /// By database.
    schemas: BTreeMap<usize, Arc<Schemas>>,
    aliases: BTreeMap<(usize, Vec<u8>), Vec<u8>>,
    /// By database. Only a cluster has any, and they change with its revision.
    undo: BTreeMap<usize, undo::Record>,
}

impl Definitions {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Definition> {
        self.all.values().map(|definition| &**definition)
    }

    /// All but the one that `definition` would replace.
    pub(crate) fn besides(&self, definition: &Definition) -> impl Iterator<Item = &Definition> {
        let replaced = definition.setting();
        self.all.iter().filter(move |(setting, _)| **setting != replaced).map(|(_, other)| &**other)
    }

    /// The changes that remove all indexes and aliases of `dbs`.
    pub(crate) fn without(&self, dbs: Range<usize>) -> Settings {
        self.iter().filter(|definition| dbs.contains(&definition.db())).map(Definition::removed).collect()
    }

    /// The indexes of a database, if it has any.
    pub(crate) fn of(&self, db: usize) -> Option<&Arc<Schemas>> {
        self.schemas.get(&db)
    }

    /// About the memory of all schemas.
    pub(crate) fn schema_bytes(&self) -> usize {
        self.schemas.values().flat_map(|schemas| schemas.all()).map(|schema| schema.bytes).sum()
    }

    /// No database from this one on has an index.
    pub(crate) fn databases(&self) -> usize {
        self.schemas.last_key_value().map_or(0, |(db, _)| db + 1)
    }

    /// The index with this very name.
    pub(crate) fn index(&self, db: usize, name: &[u8]) -> Option<&Arc<Schema>> {
        self.of(db)?.named(name)
    }

    /// The index that an alias stands for.
    pub(crate) fn alias(&self, db: usize, name: &[u8]) -> Option<&Arc<Schema>> {
        self.index(db, self.aliases.get(&(db, name.to_vec()))?)
    }

    /// The index with this name or alias.
    pub(crate) fn find(&self, db: usize, name: &[u8]) -> Option<&Arc<Schema>> {
        self.index(db, name).or_else(|| self.alias(db, name))
    }

    /// The next version. Partitions keep the indexes whose schemas it shares with this one.
    fn followed_by(
        &self,
        all: BTreeMap<Setting, Arc<Definition>>,
        revision: u64,
        undo: BTreeMap<usize, undo::Record>,
    ) -> Definitions {
        let (mut by_db, mut aliases) = (BTreeMap::<usize, Vec<Arc<Schema>>>::new(), BTreeMap::new());
        for definition in all.values() {
            match &**definition {
                Definition::Alias { db, name, index } => {
                    _ = aliases.insert((*db, name.clone()), index.clone())
                }
                Definition::Index { db, name, words } => {
                    let kept = self.index(*db, name).filter(|schema| schema.words == *words).cloned();
                    match kept.map_or_else(|| Schema::parse(name, words.clone()).map(Arc::new), Ok) {
                        Ok(schema) => by_db.entry(*db).or_default().push(schema),
                        Err(why) => tracing::warn!(
                            "this node cannot serve the index \"{}\": {why:?}",
                            name.escape_ascii()
                        ),
                    }
                }
            }
        }
        let schemas = by_db.into_iter().map(|(db, own)| (db, Schemas::new(own))).collect_tree();
        Definitions { version: self.version + 1, revision, all, schemas, aliases, undo }
    }
}

/// A node's definitions.
#[derive(Default)]
pub(crate) struct Catalog {
    version: EventCount,
    present: Mutex<Arc<Definitions>>,
    /// Whether they are a cluster's. A member's files may have older ones, which must not replace these.
    is_agreed: AtomicBool,
}

impl Catalog {
    /// The version of the present definitions; 0 if there have never been any.
    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }

    /// Ready once they have another version than that which was `seen`.
    pub(crate) async fn newer(&self, seen: u64) {
        self.version.wait_for(|version| version != seen).await;
    }

    pub(crate) fn now(&self) -> Arc<Definitions> {
        Arc::clone(&self.present.lock())
    }

    /// Makes changes on a single node, or from a file. Settings of other kinds are ignored.
    pub(crate) fn load(&self, changes: &Settings) {
        if !changes.is_empty() {
            self.change(changes.iter().map(|(setting, value)| (setting, value)), None);
        }
    }

    /// Removes those of a single node, before it loads its files again.
    pub(crate) fn clear(&self) {
        self.load(&self.now().without(0..usize::MAX));
    }

    /// Replaces the definitions by those among the cluster's `settings`. Files change nothing from then on.
    pub(crate) fn adopt(&self, settings: &BTreeMap<Setting, Option<Vec<u8>>>) {
        self.change(settings.iter(), Some(search::revision(settings)));
    }

    /// With a `revision`, the `changes` are all definitions that it has.
    fn change<'a>(
        &self,
        changes: impl Iterator<Item = (&'a Setting, &'a Option<Vec<u8>>)> + Clone,
        revision: Option<u64>,
    ) {
        let mut present = self.present.lock();
        if self.is_agreed.fetch_or(revision.is_some(), Ordering::Relaxed) && revision.is_none() {
            return;
        }
        let (mut all, revision) = revision
            .map_or_else(|| (present.all.clone(), present.revision), |revision| (BTreeMap::new(), revision));
        for (setting, value) in changes.clone().filter(|(setting, _)| setting.is_of_search()) {
            match value.as_deref().map(Definition::decode) {
                Some(Ok(definition)) => _ = all.insert(setting.clone(), Arc::new(definition)),
                Some(Err(why)) => tracing::warn!("{why}: {setting:?}"),
                None => _ = all.remove(setting),
            }
        }
        if all != present.all || revision != present.revision {
            *present = Arc::new(present.followed_by(all, revision, undo::records(changes)));
            self.version.set(present.version);
        }
    }
}
