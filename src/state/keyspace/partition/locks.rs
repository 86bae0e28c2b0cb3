//! Changes of a key's lock or version. They are no changes of its value: watchers and caching clients hear nothing,
//! and replicas are not sent the value again.

use super::Partition;
use crate::state::replication::effect;
use crate::store::attachment::Lock;
use crate::store::entry::Entry;
use crate::store::hasher::hash;

impl Partition {
    /// Sets or removes the lock of `key`. A placeholder comes and goes with its lock. In an undoable run, a key that
    /// exists must have been saved.
    pub(crate) fn set_lock(&mut self, db: usize, key: &[u8], lock: Option<Lock>, now_ms: i64) {
        let (table, h) = (&mut self.dbs[db], hash(key));
        let old = match lock {
            Some(lock) if lock.is_placeholder => table.insert(Entry::placeholder(key, lock), now_ms),
            None if table.find(h, key).is_some_and(Entry::is_placeholder) => table.remove(h, key),
            _ => {
                table.set_lock(h, key, lock, now_ms);
                return self.note_attachment(db, key);
            }
        };
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save(db, key, old);
        }
        self.note_change(db, key);
    }

    /// Ends the lock of `key` if that is missing, by an effect of its own; returns whether it did.
    pub(crate) fn remove_placeholder(&mut self, db: usize, key: &[u8]) -> bool {
        let table = &self.dbs[db];
        if table.placeholders() == 0 || !table.find(hash(key), key).is_some_and(Entry::is_placeholder) {
            return false;
        }
        let old = self.dbs[db].remove(hash(key), key);
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.save(db, key, old);
        }
        self.cache_effect(db, |out| effect::write_remove(out, db, key));
        true
    }

    /// Tells the replicas the version, the tags and the lock of `key`. A replica that lacks the key ignores that.
    pub(crate) fn note_attachment(&mut self, db: usize, key: &[u8]) {
        if let Some(own) = self.replication.as_mut().filter(|own| own.copies(db))
            && let Some(entry) = self.dbs[db].find(hash(key), key)
        {
            effect::write_attach(own.effects(), db, entry);
        }
    }
}
