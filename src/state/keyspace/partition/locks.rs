//! Changes of a key's lock or version. They are no changes of its value: watchers and caching clients hear nothing,
//! and replicas are not sent the value again.

use super::Partition;
use crate::state::replication::effect;
use crate::store::attachment::{Lock, Tags};
use crate::store::entry::Entry;
use crate::store::hasher::hash;

impl Partition {
    /// Sets or removes the lock of `key`. A placeholder comes and goes with its lock. In an undoable run, a key that
    /// exists must have been saved.
    pub(crate) fn set_lock(&mut self, db: usize, key: &[u8], lock: Option<Lock>, now_ms: i64) {
        let h = hash(key);
        let table = &mut self.dbs[db];
        let placeholder = table.placeholder(h, key);
        match lock {
            Some(lock) if lock.is_placeholder => {
                let tags = placeholder.map(|entry| entry.attachment().tags.owned()).unwrap_or_default();
                self.lock_missing(db, key, lock, tags.as_tags(), now_ms);
            }
            None if placeholder.is_some() => {
                let old = table.remove(h, key);
                self.note_placeholder_change(db, key, old);
            }
            _ => {
                table.set_lock(h, key, lock, now_ms);
                self.note_attachment(db, key);
            }
        }
    }

    /// Gives the missing `key` a placeholder with this `lock` and these `tags`.
    pub(crate) fn lock_missing(&mut self, db: usize, key: &[u8], lock: Lock, tags: Tags, now_ms: i64) {
        let old = self.dbs[db].insert(Entry::placeholder(key, lock, tags), now_ms);
        self.note_placeholder_change(db, key, old);
    }

    fn note_placeholder_change(&mut self, db: usize, key: &[u8], old: Option<Entry>) {
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save(db, key, old);
        }
        self.note_change(db, key);
    }

    /// Ends the lock of `key` if that is missing, by an effect of its own; returns whether it did.
    pub(crate) fn remove_placeholder(&mut self, db: usize, h: u32, key: &[u8]) -> bool {
        if self.dbs[db].placeholder(h, key).is_none() {
            return false;
        }
        let old = self.dbs[db].remove(h, key);
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save(db, key, old);
        }
        self.cache_effect(db, key, |out| effect::write_remove(out, db, key));
        true
    }

    /// Tells the replicas the version, the tags and the lock of `key`. A replica that lacks the key ignores that.
    pub(crate) fn note_attachment(&mut self, db: usize, key: &[u8]) {
        self.remember(db, key);
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.attached.push((db, key.into()));
        }
        if let Some(replication) = &mut self.replication
            && replication.copies(db)
            && let Some(entry) = self.dbs[db].find(hash(key), key)
        {
            effect::write_attach(replication.effects(), db, entry);
        }
    }
}
