//! The definitions of the search indexes, and their aliases. The indexes themselves lie in the partitions (`store/index.rs`).
//!
//! Each definition is a shared setting of its own. Its value is the request that makes it, which is also what snapshots and the
//! log hold. A member of a cluster has only those that the members have agreed on.
//!
//! There may be many, such as one for each tenant. So they lie in persistent maps, which let a reader process only what has
//! changed (`ordered/persistent.rs`).

mod undo;

pub(crate) use undo::Owner;

use crate::cluster::key::Key;
use crate::cluster::metadata::{Agreed, Setting, Settings};
use crate::cluster::search;
use crate::ordered::{CollectTree, PersistentMap};
use crate::state::sync::event_count::EventCount;
use crate::store::index::Schemas;
use crate::store::index::schema::Schema;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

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
        postcard::to_vec(self).expect("plain data")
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
        match self {
            Definition::Index { db, name, .. } => index_setting(*db, name),
            Definition::Alias { db, name, .. } => alias_setting(*db, name),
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

fn index_setting(db: usize, name: &[u8]) -> Setting {
    Key::SearchIndex { db, escaped_name: &name.escape_ascii().to_string() }.setting()
}

fn alias_setting(db: usize, name: &[u8]) -> Setting {
    Key::SearchAlias { db, escaped_name: &name.escape_ascii().to_string() }.setting()
}

/// All definitions at one moment. The next version shares all that it does not change, so partitions keep those indexes.
#[derive(Clone, Default)]
pub(crate) struct Definitions {
    /// Counts the changes at this node.
    pub(crate) version: u64,
    /// Counts those in the cluster: see [`search`].
    pub(crate) revision: u64,
    all: PersistentMap<Setting, Definition>,
    /// Invariant: the sum of their [`Definition::bytes`].
    bytes: usize,
    /// The database, the index and the name of each alias, so that those of one index are adjacent.
    aliases: rpds::RedBlackTreeSetSync<(usize, Vec<u8>, Vec<u8>)>,
    /// By database. None is empty.
    schemas: BTreeMap<usize, Arc<Schemas>>,
    schema_bytes: usize,
    /// By database. Only a cluster has any, and they change with its revision.
    undo: Arc<BTreeMap<usize, undo::Record>>,
}

impl Definitions {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Definition> {
        self.all.iter().map(|(_, definition)| definition)
    }

    /// Their number and their bytes, once `new` is added or has replaced the one with its name.
    pub(crate) fn size_with(&self, new: &Definition) -> (usize, usize) {
        match self.all.get(&new.setting()) {
            Some(old) => (self.all.len(), self.bytes - old.bytes() + new.bytes()),
            None => (self.all.len() + 1, self.bytes + new.bytes()),
        }
    }

    /// The definitions of the index `name` and of its aliases.
    pub(crate) fn of_index(&self, db: usize, name: &[u8]) -> impl Iterator<Item = &Definition> {
        let aliases = self
            .aliases
            .range((db, name.to_vec(), Vec::new())..)
            .take_while(move |(its_db, index, _)| *its_db == db && index == name)
            .map(move |(.., alias)| alias_setting(db, alias));
        aliases.chain([index_setting(db, name)]).filter_map(|setting| self.all.get(&setting))
    }

    /// The database and the name of each index whose definition or aliases have changed since `earlier`.
    pub(crate) fn changed_since<'a>(&'a self, earlier: &'a Definitions) -> BTreeSet<(usize, &'a [u8])> {
        let settings = self.all.changed_since(&earlier.all);
        let changed = settings.iter().flat_map(|setting| [earlier.all.get(setting), self.all.get(setting)]);
        changed.flatten().map(|definition| (definition.db(), definition.index())).collect_tree()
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
        self.schema_bytes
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
        // No alias is longer than all definitions together, and escaping a huge name would take several times its memory.
        if name.len() > self.bytes {
            return None;
        }
        self.index(db, self.all.get(&alias_setting(db, name))?.index())
    }

    /// The index with this name or alias.
    pub(crate) fn find(&self, db: usize, name: &[u8]) -> Option<&Arc<Schema>> {
        self.index(db, name).or_else(|| self.alias(db, name))
    }

    /// Gives `setting` this `value` if it is one of search; returns whether that has changed anything.
    fn set(&mut self, setting: &Setting, value: Option<&[u8]>) -> bool {
        if !setting.is_of_search() {
            return false;
        }
        let decode =
            |value| Definition::decode(value).inspect_err(|why| tracing::warn!("{why}: {setting:?}")).ok();
        let new = value.and_then(decode);
        if new.as_ref() == self.all.get(setting) {
            return false;
        }
        self.remove(setting);
        if let Some(new) = new {
            self.add(setting, new);
        }
        true
    }

    fn add(&mut self, setting: &Setting, definition: Definition) {
        match &definition {
            Definition::Alias { db, name, index } => {
                self.aliases.insert_mut((*db, index.clone(), name.clone()))
            }
            Definition::Index { db, name, words } => match Schema::parse(name, words.clone()) {
                Ok(schema) => {
                    self.schema_bytes += schema.bytes;
                    Arc::make_mut(self.schemas.entry(*db).or_default()).add(Arc::new(schema));
                }
                Err(why) => {
                    tracing::warn!("this node cannot serve the index \"{}\": {why:?}", name.escape_ascii())
                }
            },
        }
        self.bytes += definition.bytes();
        self.all.insert(setting.clone(), definition);
    }

    fn remove(&mut self, setting: &Setting) {
        let Some(definition) = self.all.get(setting) else { return };
        match definition {
            Definition::Alias { db, name, index } => {
                _ = self.aliases.remove_mut(&(*db, index.clone(), name.clone()))
            }
            Definition::Index { db, name, .. } => {
                // An index that this node cannot serve has no schema.
                let schema = self.schemas.get_mut(db).and_then(|schemas| Arc::make_mut(schemas).remove(name));
                self.schema_bytes -= schema.map_or(0, |schema| schema.bytes);
                self.schemas.retain(|_, schemas| !schemas.is_empty());
            }
        }
        self.bytes -= definition.bytes();
        self.all.remove(setting);
        debug_assert!(self.all.len() > 0 || self.bytes == 0, "the sum has drifted");
    }
}

/// A node's definitions.
#[derive(Default)]
pub(crate) struct Catalog {
    version: EventCount,
    present: Mutex<Arc<Definitions>>,
    /// The cluster's settings from which they were last taken. Held during a change, so that readers need not wait for that.
    adopted: Mutex<Option<Agreed>>,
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
        let adopted = self.adopted.lock();
        // A member's files may have older definitions than its cluster.
        if adopted.is_some() {
            return;
        }
        let mut next = Definitions::clone(&self.now());
        let mut has_changed = false;
        for (setting, value) in changes {
            has_changed |= next.set(setting, value.as_deref());
        }
        if has_changed {
            self.publish(next);
        }
    }

    /// Removes those of a single node, before it loads its files again.
    pub(crate) fn clear(&self) {
        self.load(&self.now().without(0..usize::MAX));
    }

    /// Replaces the definitions by those among the cluster's `settings`. Files change nothing from then on.
    pub(crate) fn adopt(&self, settings: &Agreed) {
        let mut adopted = self.adopted.lock();
        let present = self.now();
        let earlier = adopted
            .replace(settings.clone())
            .unwrap_or_else(|| present.iter().map(Definition::made).collect());
        let mut next = Definitions::clone(&present);
        next.revision = search::revision(settings);
        let mut has_changed = next.revision != present.revision;
        for setting in settings.changed_since(&earlier) {
            has_changed |= next.set(&setting, settings.get(&setting).and_then(Option::as_deref));
        }
        if has_changed {
            next.undo = Arc::new(undo::records(settings));
            self.publish(next);
        }
    }

    fn publish(&self, mut next: Definitions) {
        next.version += 1;
        let mut present = self.present.lock();
        *present = Arc::new(next);
        self.version.set(present.version);
    }
}
