//! The definitions of the search indexes, and their aliases. The indexes themselves lie in the partitions (`store/index.rs`).
//!
//! Each definition is a shared setting of its own, so that changes of different ones never conflict. Its value is the request
//! that makes it, which is also what snapshots and the log hold.
//!
//! Invariant: the present definitions are the agreed ones, with this node's open proposals on top.

use super::cluster::SettingsProposal;
use crate::cluster::metadata::{Outcome, SEARCH_PREFIX, Setting, Settings};
use crate::store::index::Schemas;
use crate::store::index::schema::Schema;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The name of the fields of a snapshot that hold a [`Definition`].
pub(crate) const FIELD: &[u8] = b"shoal-index";

/// An index or an alias, as it is stored and shared. Variants may only be added.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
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

    fn setting(&self) -> Setting {
        let (kind, name) = match self {
            Definition::Index { name, .. } => ("index", name),
            Definition::Alias { name, .. } => ("alias", name),
        };
        Setting::Directive(format!("{SEARCH_PREFIX}{} {kind} {}", self.db(), name.escape_ascii()))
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
    pub(crate) version: u64,
    all: BTreeMap<Setting, Definition>,
    /// By database, and sorted by name.
    schemas: BTreeMap<usize, Schemas>,
    aliases: BTreeMap<(usize, Vec<u8>), Vec<u8>>,
}

impl Definitions {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Definition> {
        self.all.values()
    }

    /// The indexes of a database, if it has any.
    pub(crate) fn of(&self, db: usize) -> Option<&Schemas> {
        self.schemas.get(&db)
    }

    /// The index with this very name.
    pub(crate) fn index(&self, db: usize, name: &[u8]) -> Option<&Arc<Schema>> {
        let all = self.of(db)?;
        all.binary_search_by_key(&name, |schema| &schema.name).ok().map(|at| &all[at])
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
    fn followed_by(&self, all: BTreeMap<Setting, Definition>) -> Definitions {
        let (mut by_db, mut aliases) =
            (BTreeMap::<usize, BTreeMap<&[u8], Arc<Schema>>>::new(), BTreeMap::new());
        for definition in all.values() {
            match definition {
                Definition::Alias { db, name, index } => {
                    _ = aliases.insert((*db, name.clone()), index.clone())
                }
                Definition::Index { db, name, words } => {
                    let kept = self.index(*db, name).filter(|schema| schema.words == *words).cloned();
                    match kept.map_or_else(|| Schema::parse(name, words.clone()).map(Arc::new), Ok) {
                        Ok(schema) => _ = by_db.entry(*db).or_default().insert(name, schema),
                        Err(why) => tracing::warn!(
                            "this node cannot serve the index \"{}\": {why:?}",
                            name.escape_ascii()
                        ),
                    }
                }
            }
        }
        let schemas = by_db.into_iter().map(|(db, named)| (db, named.into_values().collect())).collect();
        Definitions { version: self.version + 1, all, schemas, aliases }
    }
}

/// A node's definitions.
#[derive(Default)]
pub(crate) struct Catalog {
    version: AtomicU64,
    present: Mutex<Arc<Definitions>>,
    /// Locked during a change.
    sources: Mutex<Sources>,
}

#[derive(Default)]
struct Sources {
    agreed: BTreeMap<Setting, Definition>,
    proposed: Vec<Arc<SettingsProposal>>,
}

impl Catalog {
    /// The version of the present definitions; 0 if there have never been any.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn now(&self) -> Arc<Definitions> {
        Arc::clone(&self.present.lock())
    }

    /// Makes the changes that `decide` returns, and returns those that take them back. `share` logs or proposes them.
    pub(crate) fn change<E>(
        &self,
        decide: impl FnOnce(&Definitions) -> Result<Settings, E>,
        share: impl FnOnce(Settings) -> Option<Arc<SettingsProposal>>,
    ) -> Result<Settings, E> {
        let (mut sources, before) = (self.sources.lock(), self.now());
        let changes = decide(&before)?;
        match share(changes.clone()) {
            Some(proposal) => sources.proposed.push(proposal),
            None => apply(&mut sources.agreed, &changes),
        }
        self.publish(&sources);
        let earlier = |setting: &Setting| before.all.get(setting).map(Definition::encode);
        Ok(changes.iter().map(|(setting, _)| (setting.clone(), earlier(setting))).collect())
    }

    /// Makes changes that come from a file. Settings of other kinds are ignored.
    pub(crate) fn load(&self, changes: &Settings) {
        let mut sources = self.sources.lock();
        apply(&mut sources.agreed, changes);
        self.publish(&sources);
    }

    /// Replaces the agreed definitions by those among the `settings`.
    pub(crate) fn adopt(&self, settings: &BTreeMap<Setting, Option<Vec<u8>>>) {
        let own = settings.iter().filter(|(setting, _)| setting.is_of_search());
        let mut sources = self.sources.lock();
        sources.agreed.clear();
        apply(&mut sources.agreed, &own.map(|(setting, value)| (setting.clone(), value.clone())).collect());
        self.publish(&sources);
    }

    /// Forgets the proposals that have failed, or are in the settings of the map's version that this node has `settled` on.
    pub(crate) fn close_proposals(&self, settled: u64) {
        let mut sources = self.sources.lock();
        let before = sources.proposed.len();
        sources.proposed.retain(|proposal| match proposal.outcome() {
            None => true,
            Some(outcome) => matches!(outcome, Some(Outcome::Set(version)) if version > settled),
        });
        if sources.proposed.len() < before {
            self.publish(&sources);
        }
    }

    fn publish(&self, sources: &Sources) {
        let (before, mut all) = (self.now(), sources.agreed.clone());
        sources.proposed.iter().for_each(|proposal| apply(&mut all, &proposal.settings));
        if all != before.all {
            crate::store::value::note_use_of_modules();
            let next = Arc::new(before.followed_by(all));
            let mut present = self.present.lock();
            self.version.store(next.version, Ordering::Release);
            *present = next;
        }
    }
}

fn apply(all: &mut BTreeMap<Setting, Definition>, changes: &Settings) {
    for (setting, value) in changes.iter().filter(|(setting, _)| setting.is_of_search()) {
        match value.as_deref().map(Definition::decode) {
            Some(Ok(definition)) => _ = all.insert(setting.clone(), definition),
            Some(Err(why)) => tracing::warn!("{why}: {setting:?}"),
            None => _ = all.remove(setting),
        }
    }
}
