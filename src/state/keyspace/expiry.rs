//! What happens when a key expires, whether a command or housekeeping notices it.
//!
//! The key is removed, its watchers are notified, the `expired` event is published, and it is counted.
//! Expired fields of a hash are handled the same way, with the event `hexpired`, and `del` if none is left.

use super::events::is_silent;
use super::field_events::ChangedFields;
use super::lazyfree::Garbage;
use super::partition::{DbKey, Partition};
use crate::config::{id, notify};
use crate::state::State;
use crate::state::caches::bit;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::replication::exported::Audience;
use crate::state::stats::WorkerStats;
use crate::store::db::{Gone, is_stale};
use crate::store::entry::{Entry, ValueRef};
use crate::store::table::Keyed;
use crate::store::value::Object;

/// Removes expired keys and fields.
pub(crate) struct Expiry<'a> {
    state: &'a State,
    stats: &'a WorkerStats,
    now_ms: i64,
    /// What is left of the removed values. Drop it after leaving the partitions.
    pub(crate) dead: Vec<Garbage>,
    /// Removed keys that clients wait for: readers of a group must hear that their stream is gone.
    pub(crate) ready: Vec<DbKey>,
}

impl<'a> Expiry<'a> {
    /// Prepares to remove what has expired at the Unix time `now_ms`, and to count it in `stats`.
    pub(crate) fn new(state: &'a State, stats: &'a WorkerStats, now_ms: i64) -> Expiry<'a> {
        Expiry { state, stats, now_ms, dead: Vec::new(), ready: Vec::new() }
    }

    /// Removes the expired `key` of database `db`, unless it is a placeholder that is still needed; `h` is its hash.
    #[cold]
    pub(crate) fn remove_key(&mut self, partition: &mut Partition, db: usize, h: u32, key: &[u8]) {
        let is_due = |entry: &Entry| entry.key() == key && !entry.is_locked(self.now_ms);
        if let Some(entry) = partition.dbs[db].remove_if(h, is_due) {
            // A follower would run the command that has met the key on its old value.
            partition.export(Audience::All, db, [b"UNLINK", key]);
            self.note_removed(partition, db, entry);
        }
    }

    fn note_removed(&mut self, partition: &mut Partition, db: usize, entry: Entry) {
        partition.note_expired(db, entry.key(), entry.expires_at().unwrap_or(0).min(self.now_ms));
        if partition.is_awaited(db, entry.key()) {
            self.ready.push((db, entry.key().into()));
        }
        if entry.is_placeholder() {
            return partition.note_change(db, entry.key());
        }
        self.state.key_changed(partition, db, entry.key(), NOBODY);
        self.note_expired(partition, db, entry);
    }

    /// Ends up to `limit` locks of database `db` that have run out; returns whether there may be more.
    fn end_locks(&mut self, partition: &mut Partition, db: usize, limit: usize) -> bool {
        let over = partition.dbs[db].locks().take_while(|(_, lock)| !lock.holds_at(self.now_ms));
        let over =
            over.filter(|(entry, _)| !partition.ledger().is_some_and(|ledger| ledger.pins(db, entry.key())));
        let keys: Vec<Box<[u8]>> = over.take(limit).map(|(entry, _)| entry.key().into()).collect();
        for key in &keys {
            partition.set_lock(db, key, None, self.now_ms);
            if partition.is_awaited(db, key) {
                self.ready.push((db, key.clone()));
            }
        }
        keys.len() == limit
    }

    /// Removes the expired fields of the hash at `key` in database `db`; `h` is the key's hash.
    #[cold]
    pub(crate) fn remove_fields(&mut self, partition: &mut Partition, db: usize, h: u32, key: &[u8]) {
        if let Some(gone) = partition.dbs[db].expire_fields(h, key, self.now_ms, usize::MAX) {
            self.note_gone(partition, db, gone);
        }
    }

    /// Removes expired keys and fields of the partition with this `number`, with about `looks` checks in each
    /// database; returns whether there is more to do.
    ///
    /// On a replica, nothing expires unless its primary says so; only records of entries that are already
    /// gone are removed.
    pub(crate) fn remove_due(&mut self, number: u8, partition: &mut Partition, looks: usize) -> bool {
        if !partition.is_led() {
            let awaiting = partition.dbs.awaiting_expiry().into_iter();
            return awaiting.fold(false, |more, db| {
                partition.dbs[db].prune(self.now_ms) | self.remove_remains(partition, db, looks) | more
            });
        }
        if partition.is_locked_whole() || partition.is_misfiled() {
            return false;
        }
        let mut more = false;
        for db in partition.dbs.awaiting_expiry() {
            more |= self.end_locks(partition, db, looks);
            more |= self.remove_due_in(partition, db, looks);
            more |= self.remove_remains(partition, db, looks);
        }
        partition.tell_copies(number);
        more
    }

    /// Removes expired keys and fields of database `db`; returns whether there is more to do.
    fn remove_due_in(&mut self, partition: &mut Partition, db: usize, looks: usize) -> bool {
        let mut all = Vec::new();
        let more = partition.expire_due(db, self.now_ms, looks, |gone| all.push(gone));
        for gone in all {
            if matches!(&gone, Gone::Entry(entry) if !entry.is_placeholder()) {
                self.stats.expired_unasked.add(1);
            }
            self.note_gone(partition, db, gone);
        }
        more
    }

    /// Publishes and counts what a table has removed, and tells replicas.
    fn note_gone(&mut self, partition: &mut Partition, db: usize, gone: Gone) {
        let state = self.state;
        match gone {
            Gone::Entry(entry) => self.note_removed(partition, db, entry),
            Gone::Fields { key, count, emptied, names } => {
                let name: &[u8] = if emptied.is_some() { b"UNLINK" } else { b"HDEL" };
                partition.export(
                    Audience::All,
                    db,
                    [name, &key].into_iter().chain(names.iter().map(|name| &**name)),
                );
                partition.note_expired(db, &key, self.now_ms);
                // Otherwise the whole hash, however large, would be sent to replicas because of one field.
                partition.note_expired_fields(db, &key, self.now_ms, count, |partition| {
                    state.key_changed(partition, db, &key, NOBODY);
                });
                self.stats.expired_fields.add(count as u64);
                self.announce(partition, notify::HASH, "hexpired", db, &key);
                if let Some(name) = self.event_of_fields(&names, emptied.as_ref()) {
                    self.announce(partition, notify::FIELD_CHANNELS, &name, db, &key);
                }
                if let Some(entry) = emptied {
                    self.announce(partition, notify::GENERIC, "del", db, &key);
                    self.dispose(entry);
                }
            }
        }
    }

    /// The name of the event for expired fields, if that is on. They are the `names`, or all fields of an `emptied` hash.
    fn event_of_fields(&self, names: &[Box<[u8]>], emptied: Option<&Entry>) -> Option<String> {
        let mut expired = ChangedFields::new(self.state);
        if !expired.keeps_names() {
            return None;
        }
        for name in names {
            expired.add(name);
        }
        if let Some(ValueRef::Object(Object::Hash(hash))) = emptied.map(Entry::value) {
            for (name, _) in hash.iter() {
                expired.add(name.as_bytes(&mut itoa::Buffer::new()));
            }
        }
        expired.event_name("hexpired")
    }

    /// Publishes an event. An expiry is not undone with the script or transaction that has met it, so it does not wait for their end.
    fn announce(&self, partition: &mut Partition, class: i64, event: &str, db: usize, key: &[u8]) {
        let is_scratch = partition.replication.as_ref().is_some_and(|own| own.is_scratch());
        if partition.uncommitted.is_none() || is_scratch || is_silent() {
            return self.state.notify(Some(partition), class, event, db, key);
        }
        if self.state.tracking.is_active() {
            self.state.tracking.changed(partition, db, key, NOBODY);
        }
        super::events::unrecorded(|| self.state.notify(Some(partition), class, event, db, key));
    }

    /// Publishes and counts an expired key. A cache may keep its value.
    fn note_expired(&mut self, partition: &mut Partition, db: usize, entry: Entry) {
        self.stats.expired.add(1);
        self.announce(partition, notify::EXPIRED, "expired", db, entry.key());
        // Whoever follows effects is told what to keep.
        if self.state.caches.named() & bit(db) == 0 || is_silent() {
            return self.dispose(entry);
        }
        self.stats.cache(db).expiries.add(1);
        let stale_ms = self.state.caches.rules_for(db, entry.key()).stale_ms;
        // The State Server reads no stale value, and nobody could evict it.
        let may_be_stale =
            !matches!(entry.value(), ValueRef::Object(_)) && !entry.attachment().is_of_session();
        match entry.expires_at().map(|at_ms| at_ms.saturating_add(stale_ms)) {
            Some(until_ms) if until_ms > self.now_ms && may_be_stale => {
                partition.keep_stale(db, entry, until_ms, self.now_ms);
            }
            _ => self.dispose(entry),
        }
    }

    /// Removes tombstones and stale values of database `db` whose time is over, as each node does for itself; returns
    /// whether there is more to do.
    fn remove_remains(&mut self, partition: &mut Partition, db: usize, looks: usize) -> bool {
        let mut all = Vec::new();
        let more = partition.dbs[db].expire_remains(self.now_ms, looks, |gone| all.push(gone));
        if self.state.tracking.is_active() && partition.is_led() {
            let values = all.iter().filter(|gone| is_stale(gone));
            values.for_each(|gone| self.state.tracking.changed(partition, db, gone.key(), NOBODY));
        }
        more
    }

    fn dispose(&mut self, entry: Entry) {
        let in_thread = self.state.config.flag(id::LAZYFREE_LAZY_EXPIRE);
        self.dead.extend(self.state.lazyfree.dispose_entry(entry, in_thread));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::replication::{Replication, Role};
    use crate::state::transaction::{KeyLocks, Mode, TransactionId};
    use crate::store::entry::{Extras, Payload};
    use crate::store::hasher::hash;

    /// Otherwise a replica would keep 4 bytes for each key that has ever had a time to live.
    #[test]
    fn a_copy_keeps_what_is_due_and_no_records_of_what_is_gone() {
        let state = State::new(Config::default(), 1, Default::default());
        let mut partition = Partition::new(1);
        partition.replication = Some(Box::new(Replication::new(Role::Replica, 1)));
        for n in 0..10_000 {
            let key = n.to_string().into_bytes();
            let extras = Extras { expires_at: Some(1000), ..Extras::default() };
            partition.dbs[0].put(hash(&key), &key, Payload::text(b"value"), extras, |_| 0, 0);
            if n >= 10 {
                partition.dbs[0].remove(hash(&key), &key);
            }
        }
        let remove_due = |partition: &mut Partition, now_ms| {
            while Expiry::new(&state, state.stats.worker(0), now_ms).remove_due(0, partition, 256) {}
            (partition.dbs[0].len(), partition.dbs[0].expiry_records())
        };
        assert_eq!(remove_due(&mut partition, 5000), (10, 10));
        partition.replication = None;
        assert_eq!(remove_due(&mut partition, 6000), (0, 0));
    }

    const ID: TransactionId = TransactionId { node: 1, number: 1 };

    /// A partition whose keys `a` and `b` expire at 1000, and in which a transaction holds `a` in this `mode`.
    fn locked(mode: Mode) -> Partition {
        let mut partition = Partition::new(1);
        for key in [&b"a"[..], b"b"] {
            let extras = Extras { expires_at: Some(1000), ..Extras::default() };
            partition.dbs[0].put(hash(key), key, Payload::text(b"value"), extras, |_| 0, 0);
        }
        partition.ledger_mut().lock(ID, 1, KeyLocks::on(b"a", mode), 0);
        partition
    }

    #[test]
    fn a_locked_key_expires_once_it_is_released() {
        let state = State::new(Config::default(), 1, Default::default());
        let left_at = |partition: &mut Partition, now_ms| {
            assert!(!Expiry::new(&state, state.stats.worker(0), now_ms).remove_due(0, partition, 256));
            [&b"a"[..], b"b"].map(|key| partition.dbs[0].find(hash(key), key).is_some())
        };
        // A hot key always has ordered transactions, and must still expire.
        for (mode, stays) in [(Mode::Read, true), (Mode::Write, true), (Mode::Ordered, false)] {
            let mut partition = locked(mode);
            assert_eq!(left_at(&mut partition, 5000), [stays, false], "{mode:?}");
            assert!(partition.is_open_to(ID) && partition.release(ID));
            assert_eq!(left_at(&mut partition, 6000), [false; 2], "{mode:?}");
        }
    }

    #[test]
    fn a_transaction_starts_again_if_another_reader_finds_its_key_expired() {
        let state = State::new(Config::default(), 1, Default::default());
        let mut partition = locked(Mode::Read);
        for (key, goes_on) in [(&b"b"[..], true), (&b"a"[..], false)] {
            Expiry::new(&state, state.stats.worker(0), 5000).remove_key(&mut partition, 0, hash(key), key);
            assert_eq!(partition.is_open_to(ID), goes_on);
        }
    }
}
