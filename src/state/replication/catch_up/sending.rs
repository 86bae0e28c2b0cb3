//! Sends a replica the keys that differ, in parts between which the partition is served.
//!
//! This works in rounds, like the live migration of a virtual machine. The first sends the keys that were found to differ, or all
//! keys in a full sync. Each further round sends those that have changed during the one before. A round that fits into one part is
//! the last, as nothing can change meanwhile. Parts double in size with each round, so one will fit however fast keys change.
//!
//! No part holds uncommitted changes. The last has the votes and decisions of transactions, and the records for retries.
//!
//! Invariant: a key differs from the replica's only if it is in `queue`, `changed` or `large`, or the scan has yet to reach it.

use super::diffing::is_worth_comparing;
use super::large::{LargeValues, is_large};
use super::{Abilities, Cause};
use crate::state::caches::bit;
use crate::state::keyspace::partition::{DbKey, Dbs};
use crate::state::replication::effect;
use crate::state::replication::recent::EntryId;
use crate::state::replication::staging::is_worth_staging;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use std::collections::BTreeSet;

/// The usual size of a part, in bytes.
pub(crate) const PART_BYTES: usize = 8 << 10;

/// What the replica starts from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Base {
    /// Its own copy, which ends with this entry.
    Copy(EntryId),
    /// An empty copy: this is a full sync, for this reason.
    Empty(Cause),
}

/// What is left to send.
pub(super) struct Sending {
    pub(super) base: Base,
    /// Whether the first record, which announces the catch-up, has been sent.
    pub(super) has_begun: bool,
    /// The position of a full sync in its first round.
    scan: Option<Scan>,
    /// The keys that this round has yet to send.
    queue: BTreeSet<DbKey>,
    /// The keys that have changed since they were sent. The next round sends them.
    changed: BTreeSet<DbKey>,
    pub(super) large: LargeValues,
    /// The number of rounds that have ended.
    rounds: u32,
}

/// A position in the order of [`Db::scan_until`]. The keys of a database come before its remains.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
struct Scan {
    db: usize,
    is_at_remains: bool,
    cursor: u64,
}

impl Sending {
    /// Sends these `keys` to a replica whose copy ends with the entry `base`.
    pub(super) fn keys(base: EntryId, keys: BTreeSet<DbKey>, abilities: Abilities) -> Sending {
        Sending::new(Base::Copy(base), None, keys, abilities)
    }

    /// Sends all keys to a replica that begins empty.
    pub(super) fn everything(cause: Cause, abilities: Abilities) -> Sending {
        Sending::new(Base::Empty(cause), Some(Scan::default()), BTreeSet::new(), abilities)
    }

    fn new(base: Base, scan: Option<Scan>, queue: BTreeSet<DbKey>, abilities: Abilities) -> Sending {
        Sending {
            base,
            has_begun: false,
            scan,
            queue,
            changed: BTreeSet::new(),
            large: LargeValues::new(abilities),
            rounds: 0,
        }
    }

    /// Records that `key` has changed.
    pub(super) fn note(&mut self, db: usize, key: &[u8]) {
        // A key that the scan has yet to reach needs no note. Tables are scanned in the order of bit-reversed hashes.
        let position = || Scan { db, is_at_remains: false, cursor: hash(key).reverse_bits().into() };
        if self.scan.is_some_and(|scan| scan <= position()) {
            return;
        }
        let key = (db, key.into());
        if !self.queue.contains(&key) && !self.large.contains(&key) {
            self.changed.insert(key);
        }
    }

    /// An estimate of how many keys are left to send.
    pub(super) fn keys_left(&self, dbs: &Dbs) -> usize {
        let unscanned = self.scan.map_or(0, |scan| {
            let len = dbs.get(scan.db).map_or(0, Db::len);
            // Hashes are uniform, so the 32-bit cursor tells which fraction of the table has been scanned.
            let passed = if scan.is_at_remains { len } else { ((len as u64 * scan.cursor) >> 32) as usize };
            dbs.used().skip(scan.db).map(Db::len).sum::<usize>() - passed
        });
        unscanned + self.named()
    }

    /// The number of keys whose names it holds.
    pub(super) fn named(&self) -> usize {
        self.queue.len() + self.changed.len() + self.large.len()
    }

    /// Whether nothing can be sent until long values have been compared.
    pub(super) fn awaits_diffs(&self) -> bool {
        self.queue.is_empty() && self.large.is_comparing()
    }

    /// Writes the next `part`, without the `skipped` databases. If it is the last, returns the effects that finish the patches.
    /// `size` is the size of a part in the first two rounds.
    pub(super) fn next_part(
        &mut self,
        dbs: &mut Dbs,
        skipped: u64,
        size: usize,
        part: &mut Vec<u8>,
    ) -> Option<Vec<u8>> {
        // Whether the current round began in this call. If it also ends here, no key has changed during it.
        let mut is_round_in_part = false;
        loop {
            let size = size.saturating_mul(2_usize.saturating_pow(self.rounds.saturating_sub(1)));
            let large = self.large.len();
            while part.len() < size && self.send_more(dbs, skipped, size, part) {}
            // A new large value ends the part, so that the caller can check whether the replica has room for it.
            let has_more = self.scan.is_some() || !self.queue.is_empty() || self.large.len() > large;
            if has_more || self.large.is_comparing() || !self.large.send(dbs, size, part) {
                return None;
            }
            if is_round_in_part {
                let mut closing = Vec::new();
                for (db, key) in self.large.finish(dbs, part, &mut closing) {
                    self.write_key(part, db, &dbs[db], &key);
                }
                debug_assert!(self.scan.is_none() && self.named() == 0, "a key is left after the last part");
                return Some(closing);
            }
            self.queue = std::mem::take(&mut self.changed);
            self.rounds += 1;
            is_round_in_part = true;
        }
    }

    /// Writes some keys of this round, and puts off the large ones. Returns false if there are none.
    fn send_more(&mut self, dbs: &Dbs, skipped: u64, size: usize, part: &mut Vec<u8>) -> bool {
        let replicated = |db| dbs.get(db).filter(|_| skipped & bit(db) == 0);
        if let Some(scan) = self.scan {
            let next = self.continue_scan(replicated(scan.db), scan, size, part);
            self.scan = (next.db < dbs.used().count()).then_some(next);
            return true;
        }
        let Some((db, key)) = self.queue.pop_first() else { return false };
        let Some(keys) = replicated(db) else { return true };
        let patches = self.large.abilities.takes_patches && matches!(self.base, Base::Copy(_));
        match keys.find(hash(&key), &key) {
            Some(entry) if patches && is_worth_comparing(entry, size) => self.large.diffs.insert((db, key)),
            Some(entry) if is_large(entry, size) => self.large.insert(db, &key),
            _ => self.write_key(part, db, keys, &key),
        }
        true
    }

    /// Writes the entries of `keys` that follow `scan`; returns the position after them.
    fn continue_scan(&mut self, keys: Option<&Db>, scan: Scan, size: usize, part: &mut Vec<u8>) -> Scan {
        let table = if scan.is_at_remains { keys.and_then(Db::remains) } else { keys };
        let cursor = table.map_or(0, |table| {
            table.scan_until(scan.cursor, |entry| {
                if scan.is_at_remains {
                    self.write_remains(part, scan.db, entry);
                } else if is_large(entry, size) {
                    self.large.insert(scan.db, entry.key());
                } else {
                    effect::write_put(part, scan.db, entry);
                }
                part.len() >= size
            })
        });
        match cursor {
            0 if scan.is_at_remains => Scan { db: scan.db + 1, ..Scan::default() },
            0 => Scan { is_at_remains: true, cursor, ..scan },
            _ => Scan { cursor, ..scan },
        }
    }

    /// Writes the state of `key` in database `db`, which has these `keys`.
    fn write_key(&self, out: &mut Vec<u8>, db: usize, keys: &Db, key: &[u8]) {
        let h = hash(key);
        let entry = keys.find(h, key);
        match entry {
            Some(entry) => effect::write_put(out, db, entry),
            None => effect::write_remove(out, db, key),
        }
        // The replica drops a key's remains by itself only the first time that a catch-up sends that key.
        if self.rounds > 0 && entry.is_none_or(Entry::is_no_key) {
            effect::write_drop_remains(out, db, key);
        }
        if let Some(remains) = keys.remains().and_then(|remains| remains.find(h, key)) {
            self.write_remains(out, db, remains);
        }
    }

    /// Writes the `remains` of a key. A stale value is left out if it is large enough to delay other records.
    fn write_remains(&self, out: &mut Vec<u8>, db: usize, remains: &Entry) {
        if !is_worth_staging(remains.weight()) {
            effect::write_remains(out, db, remains);
        }
    }
}
