//! Stores the keys and tombstones of a snapshot in a running node. The rules of named caches do not apply to them.

use super::Keys;
use crate::config::notify;
use crate::store::db::Tombstone;
use crate::store::entry::Entry;
use crate::store::rdb::Room;

impl Keys<'_> {
    /// The memory for decoding a payload. One that a primary or a log has accepted is never refused.
    pub(crate) fn room_for_payload(&self) -> Room {
        if self.is_replaying() || self.state.snapshots.is_loading() {
            return Room::unlimited();
        }
        self.state.room_for_payload()
    }

    /// Stores `entry` under `key`, and keeps its version. Unless `replaces` is set, a key that exists or has a
    /// tombstone stays as it is. Returns whether the entry was stored.
    pub(crate) fn restore(&mut self, key: &[u8], entry: Entry, replaces: bool) -> bool {
        let (db, now_ms) = (self.db, self.now_ms);
        // An entry that is only there for its lock has no value to put in place of another.
        let has_value = !entry.is_expired(now_ms) || self.is_importing() && !entry.is_placeholder();
        if !(replaces && has_value) && self.exists(key) {
            return false;
        }
        let (partition, h) = self.enter(key);
        if !replaces && has_value && partition.dbs[db].tombstone(h, key, now_ms).is_some() {
            return false;
        }
        if !has_value && self.lock(key).is_some() {
            return false;
        }
        if entry.cas() != 0 {
            self.state.versions.observe(self.partition_of(key), entry.cas());
        }
        let caches = std::mem::take(&mut self.caches);
        self.insert(db, entry);
        self.announce(notify::GENERIC, "restore", key);
        self.caches = caches;
        true
    }

    /// Gives `key` a tombstone that lasts until `until_ms`; false if the key exists or has one that lasts longer.
    pub(crate) fn restore_tombstone(&mut self, key: &[u8], until_ms: i64) -> bool {
        if self.exists(key) {
            return false;
        }
        let (db, now_ms) = (self.db, self.now_ms);
        let mut remains = Tombstone { until_ms, run: 0 }.entry(key);
        remains.set_clock(self.recorder().fresh(now_ms));
        let (partition, h) = self.enter(key);
        if partition.dbs[db].tombstone(h, key, now_ms).is_some_and(|own| own.until_ms > until_ms) {
            return false;
        }
        partition.save_copy_of_remains(db, h, key);
        partition.save_remains(db, key, None);
        partition.put_remains(db, remains, now_ms);
        self.dirty += 1;
        true
    }
}
