//! Turns pending writes into write-backs, applies their outcomes, and retries those that fail.
//!
//! If too many fail at a memcached, that server is *abandoned*: it is no longer read, so its pending writes can be dropped. A
//! Redis is abandoned only for a failed flush, as it may hold the only copy of its other keys.

use super::{Doubt, Emit, Flushing, Notes, SyncState, Synced, is_abandoned};
use crate::cluster::metadata::NodeId;
use crate::ordered::{CollectTree, VecSet};
use crate::state::warm::ALL_SERVERS;
use crate::state::warm::plan::Phase;
use crate::state::warm::record::{Outdated, Record, Remark};
use crate::state::warm::write_back::{Change, KeyAction, WriteBack};
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum memory for the pending writes that have failed at a memcached, per partition and database.
const MAX_FAILED_BYTES: usize = 256 << 10;
/// The memory of a pending write, apart from two copies of its key.
const PENDING_WRITE_BYTES: usize = 200;
/// Retries per round of maintenance while none succeeds.
const MIN_RETRIES: usize = 2;
/// Maximum retries per round. Each retry that succeeds allows more in the next round.
const MAX_RETRIES: usize = 4096;
/// Added to the size of each write-back, so that one limit bounds both the bytes and the requests in flight.
const WRITE_BACK_BYTES: usize = 4096;
/// After a failure, a write-back larger than this is retried once per `LARGE_RETRY_MS`, not at each write to its key.
const LARGE_BYTES: usize = 64 << 10;
const LARGE_RETRY_MS: i64 = 1000;
/// How long a recovered server may still run requests from connections that Shoal has closed.
const DOUBT_MS: i64 = 1500;
/// How many keys [`Notes::catch_up`] queues at a time.
const CATCH_UP_KEYS: usize = 16;

/// What a round of maintenance has found, summed over all partitions.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The number of keys whose write-backs have failed.
    pub(crate) failed: usize,
    pub(crate) abandoned: BTreeSet<String>,
    /// The number of keys that are remembered for earlier settings, by database.
    pub(crate) remembered: BTreeMap<usize, usize>,
    /// Whether some keys of a snapshot could not be checked.
    pub(crate) has_undecided: bool,
    /// Whether there are notes that need another round.
    pub(crate) has_notes: bool,
}

impl Notes {
    /// Whether [`Notes::next_write_back`] may return a write-back.
    pub(crate) fn has_due(&self) -> bool {
        let is_flushing = self.tentative.flush.is_some() || matches!(self.flush, Some(Flushing::Sent(_)));
        !self.due.is_empty() && !is_flushing && self.plan.phase == Phase::Warm
    }

    /// Begins the next write-back for database `db`, whose keys are in `table`.
    pub(crate) fn next_write_back(
        &mut self,
        db: usize,
        table: &Db,
        now_ms: i64,
        emit: Emit,
    ) -> Option<WriteBack> {
        while self.has_due() {
            let key = self.due.pop_front()?;
            let Some(pending) = self.keys.get_mut(&key) else { continue };
            // The key is queued again when its write-back in flight, or the transaction that has changed it, ends.
            if pending.write_back.is_some() || self.tentative.keys.contains_key(&key) {
                continue;
            }
            let Some(change) = pending.unsent.take() else { continue };
            let entry = table
                .find(hash(&key), &key)
                .filter(|entry| !entry.is_expired(now_ms) && !entry.is_placeholder());
            let is_lost = entry.is_none() && pending.should_exist(now_ms);
            if is_lost && pending.is_value {
                // Upstream's value is all that is left of the key, so it must not be removed.
                pending.is_written &= !pending.confirmed.is_empty();
                self.close(&key, emit);
                continue;
            }
            let (order, bytes) = match pending.life {
                Some(life) if is_lost => (KeyAction::Expire(life.expires_at), 0),
                _ => KeyAction::of(self.plan, change, entry, &key),
            };
            let stays_here = entry.is_some() && matches!(order, KeyAction::Remove);
            if stays_here && !self.plan.copies {
                self.sync_state = SyncState::Ahead;
            }
            return Some(WriteBack {
                id: *pending.write_back.insert(fastrand::u64(..)),
                db,
                key,
                plan: self.plan,
                order,
                bytes: bytes + WRITE_BACK_BYTES,
                confirmed: pending.confirmed.clone(),
                failed_at: Vec::new(),
                differs: false,
                is_unstorable: stays_here && self.plan.copies,
                promises: std::mem::take(&mut pending.promises),
            });
        }
        None
    }

    /// Applies the outcome of a `write_back`: its pending write ends, or stays for another attempt.
    pub(crate) fn finish_write_back(&mut self, write_back: &mut WriteBack, now_ms: i64, emit: Emit) {
        let key = &write_back.key;
        let Some(pending) =
            self.keys.get_mut(key).filter(|pending| pending.write_back == Some(write_back.id))
        else {
            return;
        };
        if !self.plan.is_redis {
            write_back.failed_at.retain(|server| !is_abandoned(&self.abandoned, server));
        }
        pending.write_back = None;
        pending.failed_at = std::mem::take(&mut write_back.failed_at);
        self.has_unstorable |= write_back.is_unstorable;
        let is_latest = pending.unsent.is_none();
        let has_new_confirmations = is_latest && pending.confirmed != write_back.confirmed;
        if is_latest {
            pending.confirmed = std::mem::take(&mut write_back.confirmed);
        }
        if write_back.differs && self.plan.copies {
            pending.is_value = true;
            pending.unsent = Some(Change::Whole);
            pending.promises.append(&mut write_back.promises);
        }
        if !pending.failed_at.is_empty() {
            pending.start_over();
            // A client waits for a slow server only once.
            pending.promises.drain(..).for_each(|promise| promise.fail());
            pending.failures = pending.failures.saturating_add(1);
            pending.doubt = Doubt::Raised;
            pending.retry_ms = if write_back.bytes > LARGE_BYTES { now_ms + LARGE_RETRY_MS } else { 0 };
            if has_new_confirmations {
                emit(Record::Remark(Remark::Confirmed(key.clone(), pending.confirmed.clone())));
            }
            // The healthy servers need the later write now.
            if !is_latest && pending.retry_ms == 0 {
                self.due.push_back(key.clone());
            }
            return;
        }
        self.recovered += usize::from(pending.failures > 0);
        pending.failures = 0;
        pending.retry_ms = 0;
        pending.doubt = match pending.doubt {
            // A late removal does no harm.
            _ if !self.plan.copies => Doubt::None,
            Doubt::Raised => Doubt::Until(now_ms + DOUBT_MS),
            _ if now_ms < self.flushed_until_ms => Doubt::Until(self.flushed_until_ms),
            doubt => doubt,
        };
        if pending.unsent.is_some() {
            self.due.push_back(key.clone());
        } else if pending.doubt == Doubt::None {
            self.close(key, emit);
        }
    }

    /// Ends the pending write of `key`. The key is remembered as synced if the servers of an earlier list have missed the
    /// write.
    fn close(&mut self, key: &[u8], emit: Emit) {
        let Some((key, pending)) = self.keys.remove_entry(key) else { return };
        emit(Record::Cleared(Outdated::Key(&key)));
        if pending.is_written && self.has_moved() {
            let synced = Synced { confirmed: pending.confirmed, life: pending.life };
            synced.emit(&key, emit);
            self.synced.insert(key, synced);
        }
    }

    /// Drops the tentative change of `key`, as its transaction or script is rolled back.
    pub(crate) fn roll_back(&mut self, key: &[u8]) {
        if self.tentative.keys.remove(key).is_some() && self.keys.contains_key(key) {
            self.due.push_back(key.into());
        }
    }

    /// Turns the tentative change of `key` into a pending write, as its transaction or script has committed.
    pub(crate) fn commit(&mut self, table: &Db, key: &[u8]) {
        let Some((key, (change, promises))) = self.tentative.keys.remove_entry(key) else { return };
        self.add_pending(table, &key, change, promises);
        // `next_write_back` may have dropped the key from the queue while its change was tentative.
        if self.keys.get(&key).is_some_and(|pending| pending.retry_ms == 0) && self.due.back() != Some(&key) {
            self.due.push_back(key);
        }
    }

    /// Queues the next keys of `table` while all keys are being copied upstream, unless many are queued or pending already.
    pub(crate) fn catch_up(&mut self, table: &Db, emit: Emit) {
        let is_wanted = self.plan.is_copying() && !self.is_checking();
        let has_room =
            |notes: &Notes| notes.due.len() < CATCH_UP_KEYS && notes.keys.len() < 64 * CATCH_UP_KEYS;
        while is_wanted && self.sync_state == SyncState::Ahead && has_room(self) {
            std::mem::take(&mut self.withheld).iter().for_each(|key| self.add_pending_copy(table, key, emit));
            // If suspects cannot be checked, only the operator starts this copy, and so decides for Shoal's values.
            self.clear_suspects();
            self.cursor = table.scan(self.cursor, CATCH_UP_KEYS, |entry| {
                if !entry.is_placeholder() {
                    self.add_pending_copy(table, entry.key(), emit);
                }
            });
            if self.cursor == 0 {
                self.note_mirrored();
            }
        }
    }

    /// Applies the outcome of the flush, if it has ended. A failed one is never retried: it would remove what was written
    /// since.
    pub(crate) fn conclude_flush(&mut self, now_ms: i64, emit: Emit) {
        let failed_at = match &self.flush {
            Some(Flushing::Sent(flush)) if let Some(servers) = flush.failed_at.get() => servers.clone(),
            Some(Flushing::Inherited) => vec![ALL_SERVERS.into()],
            _ => return,
        };
        if std::mem::take(&mut self.follows_failed_flush) {
            self.flushed_until_ms = now_ms + DOUBT_MS;
        }
        failed_at.iter().for_each(|server| self.abandon(server, emit));
        self.flush = None;
        emit(Record::Cleared(Outdated::Flush));
    }

    /// Notes that `node` has flushed the servers, which may have removed keys that this partition had copied there. If the
    /// flush `has_failed`, it may still arrive. Earlier failures are kept only for the `primaries`, as no other node will flush
    /// again and so clear its failure.
    pub(crate) fn note_flushed(
        &mut self,
        node: NodeId,
        has_failed: bool,
        primaries: &VecSet<NodeId>,
        now_ms: i64,
    ) {
        if !self.late_flushers.is_empty() {
            self.flushed_until_ms = now_ms + DOUBT_MS;
        }
        self.late_flushers.retain(|other| *other != node && primaries.contains(other));
        if has_failed {
            self.late_flushers.push(node);
        }
        if self.sync_state == SyncState::Unknown {
            self.trust.mirrored_ms = 0;
        } else {
            self.sync_state = SyncState::Ahead;
            self.cursor = 0;
        }
    }

    /// Whether any pending write is on its way to a server that answers.
    pub(crate) fn is_writing_back(&self) -> bool {
        self.plan.phase == Phase::Warm && self.keys.values().any(|pending| pending.failures == 0)
    }

    /// Empties the queue and releases the waiting replies, as this node cannot write back for now. The writes stay pending.
    pub(crate) fn suspend(&mut self) {
        self.due.clear();
        self.keys.values_mut().for_each(|pending| pending.promises.clear());
    }

    /// Discards the outcome of a `write_back` that this node may not apply now. The key will be sent again.
    pub(crate) fn give_up(&mut self, write_back: &WriteBack) {
        if let Some(pending) =
            self.keys.get_mut(&write_back.key).filter(|pending| pending.write_back == Some(write_back.id))
        {
            pending.write_back = None;
            pending.doubt = Doubt::Raised;
            pending.start_over();
        }
    }

    /// One round of maintenance for database `db`.
    pub(crate) fn maintain(&mut self, db: usize, now_ms: i64, backlog: &mut Backlog, emit: Emit) {
        let is_warm = self.plan.phase == Phase::Warm;
        *backlog.remembered.entry(db).or_default() +=
            if is_warm { self.synced.len() } else { self.remembered() };
        if !is_warm {
            return self.suspend();
        }
        if !self.plan.is_redis {
            self.abandon_failing(emit);
        }
        backlog.has_undecided |= self.has_undecided();
        backlog.failed += self.retry(now_ms);
        backlog.abandoned.extend(self.abandoned.iter().cloned());
        if self.keys.len() < self.keys.capacity() / 4 {
            self.keys.shrink_to_fit();
            self.due.shrink_to_fit();
        }
    }

    /// Abandons the servers that fail repeatedly, once the failed writes take too much memory.
    fn abandon_failing(&mut self, emit: Emit) {
        let failed = || self.keys.iter().filter(|(_, pending)| pending.failures > 0);
        if failed().map(|(key, _)| 2 * key.len() + PENDING_WRITE_BYTES).sum::<usize>() <= MAX_FAILED_BYTES {
            return;
        }
        // A single failure may only mean that a burst of writes has filled a queue.
        let repeated = failed().filter(|(_, pending)| pending.failures > 1);
        for server in
            repeated.flat_map(|(_, pending)| pending.failed_at.clone()).collect_tree::<BTreeSet<_>>()
        {
            self.abandon(&server, emit);
            self.recovered = MAX_RETRIES;
        }
    }

    /// Queues pending writes that have failed, or were inherited or suspended. Returns the number of failed ones.
    fn retry(&mut self, now_ms: i64) -> usize {
        let is_idle = self.due.is_empty();
        let mut failed = 0;
        let mut retries = Vec::new();
        for (key, pending) in &mut self.keys {
            failed += usize::from(pending.failures > 0);
            if matches!(pending.doubt, Doubt::Until(until_ms) if until_ms <= now_ms) {
                pending.doubt = Doubt::None;
                pending.confirmed.clear();
                pending.start_over();
            }
            if pending.write_back.is_some() || pending.unsent.is_none() || pending.retry_ms > now_ms {
                continue;
            }
            if pending.failures > 0 || !is_idle {
                retries.push(key);
            } else {
                self.due.push_back(key.clone());
            }
        }
        // A random choice keeps the keys of one dead server from starving the others.
        let most = MAX_RETRIES.min(MIN_RETRIES + 8 * std::mem::take(&mut self.recovered));
        self.due.extend(fastrand::choose_multiple(retries, most).into_iter().cloned());
        failed
    }
}
