//! Lets any node undo what a distributed transaction has done to the definitions.
//!
//! The transaction's next command needs a change at all nodes, so that goes into the metadata at once. The same entry has a
//! record of what was before. Whoever knows the outcome removes the record, and after an abort restores what it holds.
//!
//! Invariant: a database has at most one record, as other requests on its indexes wait while there is one.

use super::Definitions;
use crate::cluster::key::{Family, Key};
use crate::cluster::metadata::{Agreed, Setting, Settings};
use crate::ordered::CollectTree;
use crate::state::transaction::TransactionId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// A transaction that changes definitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) id: TransactionId,
    /// The partition that will know the outcome.
    pub(crate) decider: u8,
}

/// What a transaction has changed in one database. The metadata store it, so its layout is fixed.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    owner: Owner,
    changed: BTreeMap<Setting, Changed>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Changed {
    before: Option<Vec<u8>>,
    /// The hash of the last value that the transaction has set.
    after: Option<u64>,
}

/// The records among these `settings`, by database.
pub(super) fn records(settings: &Agreed) -> BTreeMap<usize, Record> {
    settings
        .range(Family::SearchUndo.names())
        .filter_map(|(setting, value)| match Key::of(setting)? {
            Key::SearchUndo(db) => Some((db, postcard::from_bytes::<Record>(value.as_deref()?).ok()?)),
            _ => None,
        })
        .collect_tree()
}

impl Definitions {
    /// The databases with changes that may yet be undone, and whose these are.
    pub(crate) fn undecided(&self) -> impl Iterator<Item = (usize, Owner)> {
        self.undo.iter().map(|(db, record)| (*db, record.owner))
    }

    /// These `changes` of `owner`, together with the records that undo them.
    pub(crate) fn undoable(&self, owner: Owner, mut changes: Settings) -> Settings {
        let mut records = BTreeMap::<usize, Record>::new();
        for (setting, value) in &changes {
            let Some(Key::SearchIndex { db, .. } | Key::SearchAlias { db, .. }) = Key::of(setting) else {
                continue;
            };
            let so_far = || self.undo.get(&db).cloned().unwrap_or(Record { owner, changed: BTreeMap::new() });
            let record = records.entry(db).or_insert_with(so_far);
            debug_assert_eq!(record.owner, owner);
            let first = || Changed { before: self.value(setting), after: None };
            record.changed.entry(setting.clone()).or_insert_with(first).after = value.as_deref().map(xxh3_64);
        }
        for (db, record) in records {
            changes.push(Key::SearchUndo(db).entry(Some(postcard::to_vec(&record).expect("plain data"))));
        }
        changes
    }

    /// The changes that remove the records of `owner`, and undo its work unless it `is_committed`.
    pub(crate) fn decided(&self, owner: Owner, is_committed: bool) -> Settings {
        let mut changes = Settings::new();
        for (db, record) in self.undo.iter().filter(|(_, record)| record.owner == owner) {
            changes.push(Key::SearchUndo(*db).entry(None));
            for (setting, changed) in &record.changed {
                // What has been changed since stays.
                if !is_committed && self.value(setting).as_deref().map(xxh3_64) == changed.after {
                    changes.push((setting.clone(), changed.before.clone()));
                }
            }
        }
        changes
    }

    fn value(&self, setting: &Setting) -> Option<Vec<u8>> {
        self.all.get(setting).map(super::Definition::encode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::search;
    use crate::state::search::{Catalog, Definition};

    const OWNER: Owner = Owner { id: TransactionId { node: 1, number: 2 }, decider: 3 };

    fn alias(db: usize, index: &str) -> Definition {
        Definition::Alias { db, name: b"a".to_vec(), index: index.into() }
    }

    #[test]
    fn the_settings_are_enough_to_keep_or_undo_changes() {
        for (is_committed, left) in
            [(true, ["second", "new", "foreign"]), (false, ["old", "dropped", "foreign"])]
        {
            let mut settings = Agreed::default();
            let mut agree = |changes: Settings| {
                let revision = search::after(search::revision(&settings));
                settings.extend(changes.into_iter().chain([revision]));
                let catalog = Catalog::default();
                catalog.adopt(&settings);
                catalog.now()
            };
            let mut now = agree(vec![alias(0, "old").made(), alias(1, "dropped").made()]);
            now = agree(now.undoable(OWNER, now.without(0..16)));
            for (db, index) in [(0, "first"), (0, "second"), (2, "new"), (3, "new")] {
                now = agree(now.undoable(OWNER, vec![alias(db, index).made()]));
            }
            assert_eq!(now.undecided().count(), 4);
            now = agree(vec![alias(3, "foreign").made()]);
            now = agree(now.decided(OWNER, is_committed));
            assert_eq!(Vec::from_iter(now.iter().map(Definition::index)), left.map(str::as_bytes));
            assert_eq!(now.undecided().count(), 0);
        }
    }

    #[test]
    fn a_stored_record_can_be_read() {
        let setting = alias(0, "").setting();
        let stored = [vec![1, 2, 3, 1], postcard::to_vec(&setting).unwrap(), vec![1, 1, 7, 1, 9]].concat();
        let record: Record = postcard::from_bytes(&stored).unwrap();
        let changed = &record.changed[&setting];
        assert_eq!((record.owner, &changed.before, changed.after), (OWNER, &Some(vec![7]), Some(9)));
    }
}
