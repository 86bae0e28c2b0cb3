//! What a replica needs to undo a catch-up that does not reach its end.
//!
//! A copy is of no use halfway through. But the replica may count as in sync, as when a new primary makes all copies equal, and may be
//! promoted before the last part has arrived. Its previous copy then has every acknowledged write, since replies wait for that last
//! part, and no hint holder stands in for it. And even a copy that is behind may turn out to be the best one left.

use super::{DbKey, Dbs, Partition};
use crate::state::keyspace::lazyfree::{Garbage, Lazyfree};
use crate::state::replication::completions::Completions;
use crate::state::transaction::Ledger;
use crate::state::unix_ms;
use crate::state::warm::notes::Notes;
use crate::store::hasher::hash;
use hashbrown::HashSet;
use std::collections::BTreeMap;

/// What a catch-up has replaced of a complete copy.
pub(super) struct Fallback {
    /// The keys that have been replaced; `None` in a full sync, which replaces all.
    keys: Option<HashSet<DbKey>>,
    /// What those keys had before.
    dbs: Dbs,
    ledger: Option<Box<Ledger>>,
    filed: u64,
    warm: BTreeMap<usize, Notes>,
    completions: Completions,
}

impl Partition {
    /// Prepares this replica's copy for the parts of a catch-up. It keeps its keys unless that `is_full`, and nothing else.
    pub(crate) fn begin_catch_up(&mut self, is_full: bool, lazyfree: &Lazyfree) {
        self.fall_back(lazyfree);
        self.apply_move(false, lazyfree);
        let Some(own) = &mut self.replication else { return };
        own.staged.clear(lazyfree);
        if !std::mem::take(&mut own.is_whole) {
            debug_assert!(is_full, "there is no copy to build on");
            return self.empty(lazyfree);
        }
        let empty = Dbs::new(self.dbs.count());
        self.fallback = Some(Box::new(Fallback {
            keys: (!is_full).then(HashSet::new),
            dbs: if is_full { std::mem::replace(&mut self.dbs, empty) } else { empty },
            ledger: self.ledger.take(),
            filed: std::mem::take(&mut self.filing.has),
            warm: std::mem::take(&mut self.warm),
            completions: std::mem::take(&mut own.completions),
        }));
    }

    /// Call this before an effect sets or removes `key`. In a catch-up, the first call takes away its entry and its remains.
    #[inline]
    pub(crate) fn before_replacing(&mut self, db: usize, key: &[u8]) {
        match &mut self.fallback {
            None => self.remember(db, key),
            Some(fallback) => {
                if fallback.keys.as_mut().is_some_and(|keys| keys.insert((db, key.into()))) {
                    move_key(&mut self.dbs, &mut fallback.dbs, db, key);
                }
            }
        }
    }

    /// Whether it keeps a copy to fall back on.
    pub(crate) fn has_fallback(&self) -> bool {
        self.fallback.is_some()
    }

    /// The number of keys that the present catch-up has brought or removed.
    pub(crate) fn replaced_keys(&self) -> usize {
        let keys = self.fallback.as_ref().and_then(|fallback| fallback.keys.as_ref());
        keys.map_or_else(|| self.dbs.used().map(|db| db.len()).sum(), HashSet::len)
    }

    /// Drops the fallback: the copy has caught up, or was given up.
    pub(crate) fn drop_fallback(&mut self, lazyfree: &Lazyfree) {
        if let Some(mut fallback) = self.fallback.take() {
            discard(&mut fallback.dbs, lazyfree);
        }
    }

    /// Restores the previous copy, if there is one.
    pub(crate) fn fall_back(&mut self, lazyfree: &Lazyfree) {
        let Some(fallback) = self.fallback.take() else { return };
        let Fallback { keys, mut dbs, ledger, filed, warm, completions } = *fallback;
        if let Some(keys) = keys {
            let mut received = Dbs::new(dbs.count());
            for (db, key) in keys {
                move_key(&mut self.dbs, &mut received, db, &key);
                move_key(&mut dbs, &mut self.dbs, db, &key);
            }
            discard(&mut received, lazyfree);
        } else {
            discard(&mut std::mem::replace(&mut self.dbs, dbs), lazyfree);
            self.dbs.touch_all();
        }
        self.ledger = ledger;
        self.warm = warm;
        self.filing.has = filed;
        if let Some(own) = &mut self.replication {
            own.is_whole = true;
            own.completions = completions;
            own.staged.clear(lazyfree);
        }
    }
}

#[cold]
fn move_key(from: &mut Dbs, to: &mut Dbs, db: usize, key: &[u8]) {
    let h = hash(key);
    if let Some(entry) = from[db].remove(h, key) {
        to[db].insert(entry, unix_ms());
    }
    if let Some(remains) = from[db].take_remains(h, key) {
        to[db].put_remains(remains, unix_ms());
    }
}

/// Frees the keys of `dbs` on another thread, and leaves it empty.
pub(super) fn discard(dbs: &mut Dbs, lazyfree: &Lazyfree) {
    let tables = Vec::from_iter(dbs.iter_mut().filter(|db| !db.holds_nothing()).map(std::mem::take));
    if !tables.is_empty() {
        lazyfree.add(Garbage::Tables(tables));
    }
}
