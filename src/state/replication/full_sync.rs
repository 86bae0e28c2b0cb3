//! Full sync of a copy: a partition's contents are sent in parts, and the partition is served and changes in
//! between.
//!
//! Each part holds the entries that follow those of the previous part, in the order of
//! [`Db::scan_until`](crate::store::db::Db::scan_until), as they are at that moment. Large values are put off, and take
//! many parts each (`full_sync/large.rs`).
//!
//! Between parts, changes are sent as to any replica. A command gives the right result there only if the replica has
//! all its keys ([`FullSync::has`]). Otherwise the replica is sent the resulting state of the keys, which the scan then
//! skips. If a changed key is large, its state is too much to send to all replicas. They get the command instead, and
//! the full sync sends the large keys at its end.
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
    /// The databases that have no replicas, one bit each.
    pub(crate) skipped: u64,
    /// The scan cursor in the current database's remains (tombstones and stale values). `None` until its keys are sent.
    remains_cursor: Option<u64>,
}

impl FullSync {
    /// The progress of a sync that has sent nothing yet.
    pub fn new(version: u64) -> FullSync {
        FullSync { version, ..FullSync::default() }
    }

    /// Whether the copy has the current state of `key`.
    pub fn has(&self, db: usize, key: &[u8]) -> bool {
        let was_reached = self.has_passed(db, key) || self.is_ahead(db, key);
        was_reached && !self.large.contains(db, key)
    }

    /// Whether the scan has gone past the position of `key`.
    fn has_passed(&self, db: usize, key: &[u8]) -> bool {
        let is_scanned =
            || self.remains_cursor.is_some() || u64::from(hash(key).reverse_bits()) < self.cursor;
        db < self.db || (db == self.db && is_scanned())
    }

    /// Whether the state of `key` was sent ahead of its turn.
    fn is_ahead(&self, db: usize, key: &[u8]) -> bool {
        self.ahead.get(&db).is_some_and(|keys| keys.contains(key))
    }

    /// Records that the copy is sent the state of `key`.
    pub(super) fn note_state_sent(&mut self, db: usize, key: &[u8]) {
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
                self.db += 1;
                self.cursor = 0;
                self.remains_cursor = None;
                continue;
            }
            if let Some(cursor) = self.remains_cursor {
                self.send_remains(db.remains(), cursor, size, part);
                continue;
            }
            self.cursor = db.scan_until(self.cursor, |entry| {
                let is_handled =
                    self.is_ahead(self.db, entry.key()) || self.large.contains(self.db, entry.key());
                if !is_handled {
                    if is_large(entry, size) {
                        self.large.insert(self.db, entry.key());
                    } else {
                        effect::write_put(part, self.db, entry);
                    }
                }
                part.len() >= size
            });
            if self.cursor == 0 && db.remains().is_some() {
                self.remains_cursor = Some(0);
            } else if self.cursor == 0 {
                self.db += 1;
            }
        }
        let is_done = self.large.is_empty();
        if is_done {
            self.large.finish(dbs, part);
        }
        is_done
    }

    /// Writes the `remains` of the current database from `cursor` on, until `part` has about `size` bytes. Stale values
    /// are left out if they have tags, or are large enough to delay other records.
    fn send_remains(&mut self, remains: Option<&Db>, cursor: u64, size: usize, part: &mut Vec<u8>) {
        let cursor = remains.map_or(0, |remains| {
            remains.scan_until(cursor, |entry| {
                if !is_worth_staging(entry.weight()) && !entry.is_attached() {
                    effect::write_remains(part, self.db, entry);
                }
                part.len() >= size
            })
        });
        if cursor == 0 {
            self.remains_cursor = None;
            self.db += 1;
        } else {
            self.remains_cursor = Some(cursor);
        }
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
        let Some(replication) = self.replication.as_mut().filter(|replication| replication.has_changed())
        else {
            return;
        };
        if replication.is_moving(db) {
            return self.note_states();
        }
        if replication.is_syncing() || replication.has_staged() {
            return self.note_command_during_transfer(db, now_ms, args, keys());
        }
        replication.forget_changed();
        effect::write_command(replication.effects(), db, now_ms, args);
    }

    /// The slow path of [`Partition::note_command`], taken during a full sync or while an argument is staged.
    #[cold]
    fn note_command_during_transfer<'a>(
        &mut self,
        db: usize,
        now_ms: i64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        keys: Option<Vec<DbKey>>,
    ) {
        let (Some(replication), Some(mut keys)) = (&mut self.replication, keys) else {
            return self.note_states();
        };
        let mut entries =
            replication.changed().iter().filter_map(|(db, key)| self.dbs[*db].find(hash(key), key));
        // Sent as a state, a staged string becomes the key's value at the replica without being copied.
        if entries.any(|entry| replication.may_refer_to(entry)) {
            return self.note_states();
        }
        // `keys` covers only the command's database. A key that it changed in another one may have been read as well.
        let changed = replication.changed().to_vec();
        keys.extend_from_slice(&changed);
        let is_lacking = keys.iter().any(|(db, key)| replication.lacks(*db, key));
        if is_lacking && !changed.iter().any(|(db, key)| self.is_sent_last(*db, key)) {
            return self.note_states();
        }
        if is_lacking {
            // A replica that lacks some of the keys may get any of them wrong. So all are sent again: the large ones at the
            // end of the sync, the others right after the command.
            keys.retain(|(db, key)| !self.defer_if_large(*db, key));
        } else {
            keys.clear();
        }
        let Some(replication) = &mut self.replication else { return };
        replication.take_changed();
        replication.write_command(db, now_ms, args);
        for (db, key) in &keys {
            replication.note(*db, key);
        }
        self.note_states();
    }

    /// Whether the value of `key` is large for some full sync.
    fn is_sent_last(&self, db: usize, key: &[u8]) -> bool {
        let replicas = self.replication.iter().flat_map(|replication| &replication.replicas);
        let size = replicas.filter_map(|replica| replica.full_sync.as_ref()?.size).min();
        let size = size.unwrap_or(PART_BYTES);
        self.dbs[db].find(hash(key), key).is_some_and(|entry| is_large(entry, size))
    }

    /// If the value of `key` is large, makes all full syncs send it last, and returns true. Until then it does not
    /// matter what effects do to that key in the unfinished copies.
    pub(crate) fn defer_if_large(&mut self, db: usize, key: &[u8]) -> bool {
        let is_large = self.is_sent_last(db, key);
        if is_large && let Some(replication) = &mut self.replication {
            for sync in replication.replicas.iter_mut().filter_map(|replica| replica.full_sync.as_mut()) {
                sync.large.insert(db, key);
            }
        }
        is_large
    }
}

/// The usual size of a part, in bytes.
pub(crate) const PART_BYTES: usize = 8 << 10;
