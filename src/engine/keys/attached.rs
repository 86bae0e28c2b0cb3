//! The tags, locks and versions of keys.

use super::Keys;
use super::warm::Touch;
use crate::config::notify;
use crate::state::replication::exported::Audience;
use crate::store::attachment::{Attachment, Lock, Tags};
use crate::store::entry::Entry;
use crate::store::extra::Extra;

impl Keys<'_> {
    /// Replaces the tags of `key` and announces that, unless they are the same; false if there is no such key.
    pub(crate) fn set_tags(&mut self, key: &[u8], tags: Tags) -> bool {
        let Some(entry) = self.entry_mut(key) else { return false };
        let old = entry.attachment();
        if old.tags != tags {
            let new = Attachment { lock: old.lock, tags };
            let (db, now_ms) = (self.db, self.now_ms);
            let (partition, h) = self.enter(key);
            partition.dbs[db].set_attachment(h, key, new, now_ms);
            self.modified(notify::GENERIC, "tag", key);
        }
        true
    }

    /// The lock on `key`, unless it has expired. A key that does not exist can have one too.
    pub(crate) fn lock(&mut self, key: &[u8]) -> Option<Lock> {
        let (db, now_ms) = (self.db, self.now_ms);
        let (partition, h) = self.enter(key);
        partition.dbs[db].find(h, key)?.lock(now_ms)
    }

    /// Sets the lock of `key`, or removes it and lets those who wait for it try again.
    pub(crate) fn set_lock(&mut self, key: &[u8], lock: Option<Lock>) {
        let (db, now_ms) = (self.db, self.now_ms);
        self.enter(key).0.set_lock(db, key, lock, now_ms);
        self.dirty += 1;
        if lock.is_none() {
            self.awake(key);
        }
    }

    /// Locks the missing `key`. A removal by one of the `tags` ends the lock.
    pub(crate) fn lock_missing(&mut self, key: &[u8], lock: Lock, tags: Tags) {
        let (db, now_ms) = (self.db, self.now_ms);
        self.enter(key).0.lock_missing(db, key, Lock { is_placeholder: true, ..lock }, tags, now_ms);
        self.dirty += 1;
    }

    /// The placeholder entry that holds the lock of `key` while that key does not exist.
    pub(crate) fn placeholder(&mut self, key: &[u8]) -> Option<&Entry> {
        let db = self.db;
        let (partition, h) = self.enter(key);
        partition.dbs[db].placeholder(h, key)
    }

    /// Ends the lock on `key` if the key does not exist. The holder is computing a value, which a delete has just made
    /// outdated.
    pub(crate) fn void_lock_of_missing(&mut self, key: &[u8]) {
        if self.is_replaying {
            return;
        }
        let db = self.db;
        let (partition, h) = self.enter(key);
        // Replicas get this as an effect of its own. A replayed delete leaves such a lock, which the logs of 0.1.0 rely on.
        if partition.remove_placeholder(db, h, key) {
            self.dirty += 1;
            self.awake(key);
        }
    }

    /// Gives `key`, which must exist, a new expiry, tags and lock. Watchers are not told, and its value is not
    /// replicated again.
    pub(crate) fn renew(&mut self, key: &[u8], until_ms: i64, attachment: Attachment) {
        let (db, now_ms) = (self.db, self.now_ms);
        let (partition, h) = self.enter(key);
        if partition.is_followed()
            && partition.dbs[db].find(h, key).is_some_and(|old| old.attachment().tags != attachment.tags)
        {
            partition.export(
                Audience::With(Extra::Tags),
                db,
                [b"TAG.SET", key].into_iter().chain(attachment.tags.iter()),
            );
        }
        partition.set_lifetime(db, key, until_ms, now_ms);
        partition.dbs[db].set_attachment(h, key, attachment, now_ms);
        self.set_lock(key, attachment.lock);
        self.note_touch(key, || Touch::Lifetime);
    }

    /// The version of `key` for a client, if the key exists. Replicas are told a new one, so that it stays valid if
    /// one of them takes over.
    pub(crate) fn shown_version(&mut self, key: &[u8]) -> Option<u64> {
        let known = self.peek_and_expire(key)?.cas();
        if known != 0 {
            return Some(known);
        }
        let (version, db) = (self.version(key), self.db);
        self.enter(key).0.note_attachment(db, key);
        version
    }
}
