//! Full sync of a copy: a partition's contents are sent in parts, and the partition is served and changes in
//! between.
//!
//! Each part holds the entries that follow those of the previous part, in the order of
//! [`Db::scan_until`](crate::store::db::Db::scan_until), as they are at that moment. Large values are put off, and take
//! many parts each (`full_sync/large.rs`).
//!
//! Between parts, changes are sent as to any replica. A command gives the right result there only if the replica has all
//! its keys ([`FullSync::has`]). Otherwise the replica is sent the resulting state of the keys, and keys sent this way are
//! skipped later. If some of them are large, it gets the command all the same, as other replicas need that, and those keys
//! are put off.
//!
//! Invariant: for every key that the copy has, it holds what the partition holds.

mod large;
mod transfer;

use super::effect;
use super::staging::is_worth_staging;
use crate::state::caches::bit;
use crate::state::keyspace::partition::{DbKey, Dbs, Partition};
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use large::{LargeValues, is_large};
use std::collections::{HashMap, HashSet};

/// The progress of a full sync.
#[derive(Default)]
pub struct FullSync {
    /// The version of the map by which the sync was started.
    pub version: u64,
    /// All databases before this one have been sent.
    db: usize,
    /// The position reached in this database: see
    /// [`Table::scan_until`](crate::store::table::Table::scan_until).
    cursor: u64,
    /// Keys whose state was sent ahead of their turn, by database.
    ahead: HashMap<usize, HashSet<Box<[u8]>>>,
    large: LargeValues,
    /// The size of the last part that was asked for, which determines what is large.
    size: Option<usize>,
    /// The databases that have no replicas.
    pub(crate) skipped: u64,
    /// Once the keys of the present database are sent: the position reached in its remains.
    remains_cursor: Option<u64>,
}

impl FullSync {
    /// The progress of a sync that has sent nothing yet.
    pub fn new(version: u64) -> FullSync {
        FullSync { version, ..FullSync::default() }
    }

    /// Whether the copy has the current state of `key`.
    pub fn has(&self, db: usize, key: &[u8]) -> bool {
        (self.has_passed(db, key) || self.is_ahead(db, key)) && !self.large.contains(db, key)
    }

    fn has_passed(&self, db: usize, key: &[u8]) -> bool {
        let is_behind = || self.remains_cursor.is_some() || u64::from(hash(key).reverse_bits()) < self.cursor;
        db < self.db || (db == self.db && is_behind())
    }

    /// Whether the state of `key` was sent ahead of its turn.
    fn is_ahead(&self, db: usize, key: &[u8]) -> bool {
        self.ahead.get(&db).is_some_and(|keys| keys.contains(key))
    }

    /// Records that the copy is sent the state of `key`.
    pub(super) fn note_told(&mut self, db: usize, key: &[u8]) {
        self.large.remove(db, key);
        if !self.has_passed(db, key) {
            self.ahead.entry(db).or_default().insert(key.into());
        }
    }

    /// Whether only large values are left to send.
    fn is_at_large_values(&self, dbs: &Dbs) -> bool {
        dbs.get(self.db).is_none() && !self.large.is_empty()
    }

    /// The memory that the next large value takes, in bytes.
    pub(crate) fn next_large_bytes(&self, dbs: &Dbs) -> usize {
        self.large.next_bytes(dbs)
    }

    /// Writes about `size` bytes to `part`; returns whether they were the last.
    pub(crate) fn next_part(&mut self, dbs: &mut Dbs, size: usize, part: &mut Vec<u8>) -> bool {
        self.size = Some(size);
        if self.is_at_large_values(dbs) {
            return self.large.send(dbs, size, part);
        }
        while let Some(db) = dbs.get(self.db) {
            if part.len() >= size {
                return false;
            }
            if self.skipped & bit(self.db) != 0 {
                (self.db, self.cursor, self.remains_cursor) = (self.db + 1, 0, None);
                continue;
            }
            if let Some(cursor) = self.remains_cursor {
                self.send_remains(db.remains(), cursor, size, part);
                continue;
            }
            self.cursor = db.scan_until(self.cursor, |entry| {
                if self.is_ahead(self.db, entry.key()) || self.large.contains(self.db, entry.key()) {
                } else if is_large(entry, size) {
                    self.large.insert(self.db, entry.key());
                } else {
                    effect::write_put(part, self.db, entry);
                }
                part.len() >= size
            });
            if self.cursor == 0 && db.remains().is_some() {
                self.remains_cursor = Some(0);
            } else if self.cursor == 0 {
                self.db += 1;
            }
        }
        let is_all = self.large.is_empty();
        if is_all {
            self.large.finish(dbs, part);
        }
        is_all
    }

    /// Writes `remains` of the present database from `cursor` on, until `part` has about `size` bytes. A replica goes
    /// without stale values that would hold up others, and those with tags.
    fn send_remains(&mut self, remains: Option<&Db>, cursor: u64, size: usize, part: &mut Vec<u8>) {
        let cursor = remains.map_or(0, |remains| {
            remains.scan_until(cursor, |entry| {
                if !is_worth_staging(entry.weight()) && !entry.is_attached() {
                    effect::write_remains(part, self.db, entry);
                }
                part.len() >= size
            })
        });
        self.remains_cursor = Some(cursor).filter(|cursor| *cursor != 0);
        self.db += usize::from(cursor == 0);
    }
}

impl Partition {
    /// Writes the effects of a deterministic command that has run on `db` at `now_ms`, if it has changed anything here.
    /// `keys` lists its keys, which all lie in this partition; `None` if they are unknown.
    #[inline]
    pub(crate) fn note_command<'a>(
        &mut self,
        db: usize,
        now_ms: i64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        keys: impl FnOnce() -> Option<Vec<DbKey>>,
    ) {
        let Some(own) = self.replication.as_mut().filter(|own| own.has_changed()) else { return };
        if own.is_moving(db) {
            return self.note_states();
        }
        if own.is_syncing() || own.has_staged() {
            return self.note_command_with_care(db, now_ms, args, keys());
        }
        own.forget_changed();
        effect::write_command(own.effects(), db, now_ms, args);
    }

    #[cold]
    fn note_command_with_care<'a>(
        &mut self,
        db: usize,
        now_ms: i64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        keys: Option<Vec<DbKey>>,
    ) {
        let (Some(own), Some(mut keys)) = (&mut self.replication, keys) else { return self.note_states() };
        let mut entries = own.changed().iter().filter_map(|(db, key)| self.dbs[*db].find(hash(key), key));
        // A replica need not copy a staged string to make it a value.
        if entries.any(|entry| own.may_refer_to(entry)) {
            return self.note_states();
        }
        // The command may also have looked at a key of another database, if it has changed that.
        let changed = own.changed().to_vec();
        keys.extend_from_slice(&changed);
        let is_lacking = keys.iter().any(|(db, key)| own.lacks(*db, key));
        if is_lacking && !changed.iter().any(|(db, key)| self.is_sent_last(*db, key)) {
            return self.note_states();
        }
        // Without some keys, the command may change others than it has changed here.
        keys.retain(|(db, key)| is_lacking && !self.put_off(*db, key));
        let Some(own) = &mut self.replication else { return };
        own.take_changed();
        own.write_command(db, now_ms, args);
        keys.iter().for_each(|(db, key)| own.note(*db, key));
        self.note_states();
    }

    /// Whether the value of `key` is large for some full sync.
    fn is_sent_last(&self, db: usize, key: &[u8]) -> bool {
        let replicas = self.replication.iter().flat_map(|own| &own.replicas);
        let size = replicas.filter_map(|replica| replica.full_sync.as_ref()?.size).min();
        let size = size.unwrap_or(super::full_sync::PART_BYTES);
        self.dbs[db].find(hash(key), key).is_some_and(|entry| is_large(entry, size))
    }

    /// If the value of `key` is large, has all full syncs send it last, and returns true. Effects may then do anything to
    /// that key in their copies.
    pub(crate) fn put_off(&mut self, db: usize, key: &[u8]) -> bool {
        let is_large = self.is_sent_last(db, key);
        let replicas = self.replication.iter_mut().flat_map(|own| &mut own.replicas).filter(|_| is_large);
        replicas.filter_map(|replica| replica.full_sync.as_mut()).for_each(|sync| sync.large.insert(db, key));
        is_large
    }
}

/// The usual size of a part, in bytes.
pub(crate) const PART_BYTES: usize = 8 << 10;
