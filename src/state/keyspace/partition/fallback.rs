//! What a replica needs to undo a catch-up that does not reach its end.
//!
//! A copy is of no use halfway through. But the replica may count as in sync, as when a new primary makes all copies equal, and may be
//! promoted before the last part has arrived. Its previous copy then has every acknowledged write, since replies wait for that last
//! part, and no hint holder stands in for it. And even a copy that is behind may turn out to be the best one left.
//!
//! All of this is about to be freed, so it does not count against `maxmemory`.

use super::{DbKey, Dbs, Partition};
use crate::state::keyspace::lazyfree::{Expected, Garbage, Lazyfree};
use crate::state::replication::completions::Completions;
use crate::state::replication::staging::Patches;
use crate::state::transaction::Ledger;
use crate::state::unix_ms;
use crate::state::warm::notes::Notes;
use crate::store::db::Db;
use crate::store::diff::Describer;
use crate::store::entry::{Entry, Payload};
use crate::store::hasher::hash;
use crate::store::types::Limits;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeMap;

/// About the memory of a describer, without the large buffers that it sets aside itself.
const DESCRIBER_BYTES: usize = 16 << 10;

type Describers = HashMap<DbKey, Describer>;

/// What a catch-up has replaced of a complete copy.
pub(super) struct Fallback {
    /// The keys that have been replaced; `None` in a full sync, which replaces all.
    keys: Option<HashSet<DbKey>>,
    /// What those keys had before, unless that is being patched.
    dbs: Dbs,
    patches: Patches,
    /// For the long values that the primary has asked about, and has yet to patch.
    describers: Describers,
    /// In a full sync: about the memory of `dbs`.
    full_bytes: usize,
    to_be_freed: Option<Expected>,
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
        let full_bytes = if is_full { self.dbs.used().map(Db::bytes_to_free).sum() } else { 0 };
        let empty = Dbs::new(self.dbs.count());
        self.fallback = Some(Box::new(Fallback {
            keys: (!is_full).then(HashSet::new),
            dbs: if is_full { std::mem::replace(&mut self.dbs, empty) } else { empty },
            patches: Patches::default(),
            describers: Describers::new(),
            full_bytes,
            to_be_freed: None,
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

    /// The entry that `key` had before the catch-up, unless it is being patched, and the describers of all such. `None` in a full sync.
    pub(crate) fn before_catch_up(&mut self, key: &DbKey) -> Option<(Option<&mut Entry>, &mut Describers)> {
        let fallback = self.fallback.as_deref_mut()?;
        let dbs = if fallback.keys.as_ref()?.contains(key) { &mut fallback.dbs } else { &mut self.dbs };
        let entry = dbs.get_mut(key.0).and_then(|db| db.find_to_follow(hash(&key.1), &key.1));
        Some((entry, &mut fallback.describers))
    }

    pub(crate) fn describers(&self) -> Option<&Describers> {
        Some(&self.fallback.as_ref()?.describers)
    }

    /// Stages the value that `key` had before the catch-up under this `number`; `None` if it had none.
    pub(crate) fn open_patch(&mut self, number: u64, db: usize, key: &[u8], limits: &Limits) -> Option<()> {
        self.before_replacing(db, key);
        let fallback = self.fallback.as_deref_mut().filter(|fallback| fallback.keys.is_some())?;
        // The describer's snapshot of a string would make the first write copy all of it.
        fallback.describers.remove(&(db, key.into()));
        let entry = fallback.dbs[db].remove(hash(key), key)?;
        fallback.patches.open(number, db, entry, limits);
        Some(())
    }

    /// The patches of the present catch-up, if the value that is staged under this `number` is among them.
    pub(crate) fn patches_with(&mut self, number: u64) -> Option<&mut Patches> {
        Some(&mut self.fallback.as_mut()?.patches).filter(|patches| patches.contains(number))
    }

    /// Puts the value together that is staged under this `number`, whether it is a patch or not.
    pub(crate) fn finish_staged(
        &mut self,
        number: u64,
        layout: &[u8],
        limits: &Limits,
    ) -> Option<Payload<'static>> {
        let staged = &mut self.replication.as_mut()?.staged;
        match self.fallback.as_mut().filter(|fallback| fallback.patches.contains(number)) {
            Some(fallback) => fallback.patches.finish(number, layout, staged, limits),
            None => staged.finish(number, layout, limits),
        }
    }

    /// Keeps what the parts so far have replaced from counting against `maxmemory`.
    pub(crate) fn discount_fallback(&mut self, lazyfree: &Lazyfree) {
        let (Some(fallback), Some(own)) = (&mut self.fallback, &self.replication) else { return };
        let bytes = if fallback.keys.is_some() {
            let replaced: usize = fallback.dbs.iter_mut().map(Db::bytes).sum();
            replaced + fallback.patches.spare_bytes() + fallback.describers.len() * DESCRIBER_BYTES
        } else {
            // Counting the old keys would take long, and their estimate overlooks a long value or multiplies it. So the
            // new keys are taken to replace as much, and the last part does not lower that by adopting the staged values.
            let keys: usize = self.dbs.used().map(Db::bytes_to_free).sum();
            let staged: usize = (0..self.dbs.used().count()).map(|db| own.staged.expected_in(db)).sum();
            let before = fallback.to_be_freed.as_ref().map_or(0, Expected::bytes);
            before.max(keys.min(fallback.full_bytes) + staged)
        };
        fallback.to_be_freed = Some(lazyfree.expect(bytes));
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
            std::mem::take(&mut fallback.patches).discard(lazyfree);
        }
    }

    /// Restores the previous copy, if there is one.
    pub(crate) fn fall_back(&mut self, lazyfree: &Lazyfree) {
        let Some(fallback) = self.fallback.take() else { return };
        let Fallback { keys, mut dbs, patches, ledger, filed, warm, completions, .. } = *fallback;
        let Some(patched) = patches.undo() else {
            // The last record was malformed, and has used up a value of the previous copy.
            discard(&mut dbs, lazyfree);
            return self.empty(lazyfree);
        };
        for (db, entry) in patched {
            dbs[db].insert(entry, unix_ms());
        }
        if let Some(keys) = keys {
            let mut received = Dbs::new(dbs.count());
            for (db, key) in keys {
                move_key(&mut self.dbs, &mut received, db, &key);
                move_key(&mut dbs, &mut self.dbs, db, &key);
            }
            discard(&mut received, lazyfree);
        } else {
            discard(&mut std::mem::replace(&mut self.dbs, dbs), lazyfree);
        }
        // They are weighed again without the values that were staged for them.
        self.dbs.touch_all();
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
