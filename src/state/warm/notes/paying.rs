//! Turns debts into payments, takes in their outcomes, and tries failed ones again.
//!
//! If too many fail at a memcached, that server is *abandoned*: it is not read any more, and they are forgotten. A Redis is
//! abandoned only for a failed flush, as otherwise its other keys would vanish.

use super::{Doubt, Flushing, Notes, Owed, Resting, Standing, Tell, is_abandoned};
use crate::cluster::metadata::NodeId;
use crate::ordered::{CollectTree, VecSet};
use crate::state::warm::ALL_SERVERS;
use crate::state::warm::payment::{Change, Order, Payment};
use crate::state::warm::plan::Phase;
use crate::state::warm::record::{Debt, Record, Remark};
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use std::collections::{BTreeMap, BTreeSet};

/// How much memory the debts of one partition and database may take that have failed at a memcached.
const MAX_OWED_BYTES: usize = 256 << 10;
/// The memory of a debt, apart from two copies of its key.
const DEBT_BYTES: usize = 200;
/// How many payments a round tries again: the first number, and more for each that has worked, up to the second.
const RETRIES: (usize, usize) = (2, 4096);
/// What a payment counts besides its value, so that one limit bounds both the bytes and the requests in flight.
const PAYMENT_BYTES: usize = 4096;
/// After a failure, a value of more bytes than this is not taken again at each write, but once in `LARGE_RETRY_MS`.
const LARGE_BYTES: usize = 64 << 10;
const LARGE_RETRY_MS: i64 = 1000;
/// How long a server that answers again may take to work off the connections that were given up.
const DOUBT_MS: i64 = 1500;
/// How many keys the copying of all keys adds at a time.
const CATCH_UP_KEYS: usize = 16;

/// What a round of maintenance has left in all partitions.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The number of keys whose payments have failed.
    pub failed: usize,
    pub abandoned: BTreeSet<String>,
    /// The number of keys that are remembered for earlier settings, by database.
    pub remembered: BTreeMap<usize, usize>,
    /// Whether some keys of a snapshot could not be checked.
    pub has_undecided: bool,
    /// Whether there are notes that need another round.
    pub has_notes: bool,
}

impl Notes {
    /// Whether [`Notes::next_payment`] may have one.
    pub(crate) fn has_due(&self) -> bool {
        let is_flushing = self.tentative.flush.is_some() || matches!(self.flush, Some(Flushing::Sent(_)));
        !self.due.is_empty() && !is_flushing && self.plan.phase == Phase::Warm
    }

    /// Begins the next payment for database `db`, whose keys are in `table`.
    pub(crate) fn next_payment(&mut self, db: usize, table: &Db, now_ms: i64, tell: Tell) -> Option<Payment> {
        while self.has_due() {
            let key = self.due.pop_front()?;
            // The table has an uncommitted value. The key is due again when that run ends.
            let is_free =
                |owed: &&mut Owed| owed.payment.is_none() && !self.tentative.keys.contains_key(&key);
            let Some(owed) = self.keys.get_mut(&key).filter(is_free) else { continue };
            let Some(change) = owed.unsent.take() else { continue };
            let entry =
                table.find(hash(&key), &key).filter(|it| !it.is_expired(now_ms) && !it.is_placeholder());
            let (order, bytes) = match owed.life.filter(|_| entry.is_none() && owed.should_exist(now_ms)) {
                None => Order::of(self.plan, change, entry, &key),
                Some(life) if !owed.is_value => (Order::Expire(life.expires_at), 0),
                // Shoal has lost the key, so what upstream has is all that is left of it.
                Some(_) => {
                    owed.is_written &= !owed.confirmed.is_empty();
                    self.close(&key, tell);
                    continue;
                }
            };
            let stays_here = entry.is_some() && matches!(order, Order::Remove);
            if stays_here && !self.plan.copies {
                self.standing = Standing::Ahead;
            }
            return Some(Payment {
                id: *owed.payment.insert(fastrand::u64(..)),
                db,
                key,
                plan: self.plan,
                order,
                bytes: bytes + PAYMENT_BYTES,
                confirmed: owed.confirmed.clone(),
                failed_at: Vec::new(),
                differs: false,
                is_unfit: stays_here && self.plan.copies,
                promises: std::mem::take(&mut owed.promises),
            });
        }
        None
    }

    /// Takes in the outcome of a `payment`.
    pub(crate) fn settle(&mut self, payment: &mut Payment, now_ms: i64, tell: Tell) {
        let key = &payment.key;
        let Some(owed) = self.keys.get_mut(key).filter(|owed| owed.payment == Some(payment.id)) else {
            return;
        };
        payment.failed_at.retain(|server| self.plan.is_redis || !is_abandoned(&self.abandoned, server));
        (owed.payment, owed.failed_at) = (None, std::mem::take(&mut payment.failed_at));
        self.has_unfit |= payment.is_unfit;
        let is_latest = owed.unsent.is_none();
        let has_news = is_latest && owed.confirmed != payment.confirmed;
        if is_latest {
            owed.confirmed = std::mem::take(&mut payment.confirmed);
        }
        if payment.differs && self.plan.copies {
            (owed.is_value, owed.unsent) = (true, Some(Change::Whole));
            owed.promises.append(&mut payment.promises);
        }
        if !owed.failed_at.is_empty() {
            owed.start_over();
            // A client waits for a slow server only once.
            owed.promises.clear();
            (owed.failures, owed.doubt) = (owed.failures.saturating_add(1), Doubt::Raised);
            owed.retry_ms = if payment.bytes > LARGE_BYTES { now_ms + LARGE_RETRY_MS } else { 0 };
            if has_news {
                tell(Record::Remark(Remark::Confirmed(key.clone(), owed.confirmed.clone())));
            }
            // The healthy servers need the later write now.
            return self.due.extend((!is_latest && owed.retry_ms == 0).then(|| key.clone()));
        }
        self.recovered += usize::from(owed.failures > 0);
        (owed.failures, owed.retry_ms) = (0, 0);
        owed.doubt = match owed.doubt {
            // A late removal does no harm.
            _ if !self.plan.copies => Doubt::None,
            Doubt::Raised => Doubt::Until(now_ms + DOUBT_MS),
            _ if now_ms < self.flushed_until_ms => Doubt::Until(self.flushed_until_ms),
            doubt => doubt,
        };
        if owed.unsent.is_some() {
            self.due.push_back(key.clone());
        } else if owed.doubt == Doubt::None {
            self.close(key, tell);
        }
    }

    fn close(&mut self, key: &[u8], tell: Tell) {
        let Some((key, owed)) = self.keys.remove_entry(key) else { return };
        tell(Record::Paid(Debt::Key(&key)));
        if owed.is_written && self.has_moved() {
            let resting = Resting { confirmed: owed.confirmed, life: owed.life };
            resting.tell(&key, tell);
            self.resting.insert(key, resting);
        }
    }

    /// Drops what a run that is undone has done to `key`.
    pub(crate) fn roll_back(&mut self, key: &[u8]) {
        if self.tentative.keys.remove(key).is_some() && self.keys.contains_key(key) {
            self.due.push_back(key.into());
        }
    }

    /// Makes a debt of what a run that is committed has done to `key`.
    pub(crate) fn commit(&mut self, table: &Db, key: &[u8]) {
        let Some((key, (change, promises))) = self.tentative.keys.remove_entry(key) else { return };
        self.owe(table, &key, change, promises);
        // It may have lost its turn during the run.
        if self.keys.get(&key).is_some_and(|owed| owed.retry_ms == 0) && self.due.back() != Some(&key) {
            self.due.push_back(key);
        }
    }

    /// Goes on with copying all keys of `table`, if that is wanted and the last ones have arrived.
    pub(crate) fn catch_up(&mut self, table: &Db, tell: Tell) {
        let is_wanted = self.plan.is_copying() && !self.is_checking();
        let has_room =
            |notes: &Notes| notes.due.len() < CATCH_UP_KEYS && notes.keys.len() < 64 * CATCH_UP_KEYS;
        while is_wanted && self.standing == Standing::Ahead && has_room(self) {
            std::mem::take(&mut self.withheld).iter().for_each(|key| self.owe_copy(table, key, tell));
            // With suspects that cannot be checked, only the operator begins this.
            self.clear_suspects();
            self.cursor = table.scan(self.cursor, CATCH_UP_KEYS, |entry| {
                if !entry.is_placeholder() {
                    self.owe_copy(table, entry.key(), tell);
                }
            });
            if self.cursor == 0 {
                self.note_mirrored();
            }
        }
    }

    /// Deals with a flush that has ended. It is never sent again: it would remove what has been written since.
    pub(crate) fn conclude_flush(&mut self, now_ms: i64, tell: Tell) {
        let failed_at = match &self.flush {
            Some(Flushing::Sent(flush)) if let Some(servers) = flush.failed_at.get() => servers.clone(),
            Some(Flushing::Inherited) => vec![ALL_SERVERS.into()],
            _ => return,
        };
        if std::mem::take(&mut self.follows_failed_flush) {
            self.flushed_until_ms = now_ms + DOUBT_MS;
        }
        failed_at.iter().for_each(|server| self.abandon(server, tell));
        self.flush = None;
        tell(Record::Paid(Debt::Flush));
    }

    /// Notes that `node` has flushed the servers, which may have removed copies; if that `has_failed`, it may yet do so. Only
    /// the `primaries` will flush again, so an earlier failure of any other node ends here too.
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
        self.late_flushers.extend(has_failed.then_some(node));
        if self.standing == Standing::Apart {
            self.trust.mirrored_ms = 0;
        } else {
            (self.standing, self.cursor) = (Standing::Ahead, 0);
        }
    }

    /// Whether any debt is on its way to a server that answers.
    pub(crate) fn is_paying(&self) -> bool {
        self.plan.phase == Phase::Warm && self.keys.values().any(|owed| owed.failures == 0)
    }

    /// Lets the waiting replies go, as this node cannot pay for now.
    pub(crate) fn suspend(&mut self) {
        self.due.clear();
        self.keys.values_mut().for_each(|owed| owed.promises.clear());
    }

    /// Records that this node could not take in the outcome of a `payment`.
    pub(crate) fn give_up(&mut self, payment: &Payment) {
        if let Some(owed) = self.keys.get_mut(&payment.key).filter(|owed| owed.payment == Some(payment.id)) {
            (owed.payment, owed.doubt) = (None, Doubt::Raised);
            owed.start_over();
        }
    }

    /// One round of maintenance for database `db`.
    pub(crate) fn maintain(&mut self, db: usize, now_ms: i64, backlog: &mut Backlog, tell: Tell) {
        let is_warm = self.plan.phase == Phase::Warm;
        *backlog.remembered.entry(db).or_default() +=
            if is_warm { self.resting.len() } else { self.remembered() };
        if !is_warm {
            return self.suspend();
        }
        if !self.plan.is_redis {
            self.abandon_failing(tell);
        }
        backlog.has_undecided |= self.has_undecided();
        backlog.failed += self.retry(now_ms);
        backlog.abandoned.extend(self.abandoned.iter().cloned());
        if self.keys.len() < self.keys.capacity() / 4 {
            self.keys.shrink_to_fit();
            self.due.shrink_to_fit();
        }
    }

    fn abandon_failing(&mut self, tell: Tell) {
        let failed = || self.keys.iter().filter(|(_, owed)| owed.failures > 0);
        if failed().map(|(key, _)| 2 * key.len() + DEBT_BYTES).sum::<usize>() <= MAX_OWED_BYTES {
            return;
        }
        // A single failure may only mean that a burst of writes has filled a queue.
        let repeated = failed().filter(|(_, owed)| owed.failures > 1);
        for server in repeated.flat_map(|(_, owed)| owed.failed_at.clone()).collect_tree::<BTreeSet<_>>() {
            self.abandon(&server, tell);
            self.recovered = RETRIES.1;
        }
    }

    /// Makes the debts due that nothing else would, and returns the number of failed ones.
    fn retry(&mut self, now_ms: i64) -> usize {
        let (is_idle, mut failed, mut retries) = (self.due.is_empty(), 0, Vec::new());
        for (key, owed) in &mut self.keys {
            failed += usize::from(owed.failures > 0);
            if matches!(owed.doubt, Doubt::Until(until_ms) if until_ms <= now_ms) {
                owed.doubt = Doubt::None;
                owed.confirmed.clear();
                owed.start_over();
            }
            if owed.payment.is_some() || owed.unsent.is_none() || owed.retry_ms > now_ms {
                continue;
            }
            if owed.failures > 0 || !is_idle {
                retries.push(key);
            } else {
                self.due.push_back(key.clone());
            }
        }
        // They are chosen by chance, so that those of one dead server do not keep others back.
        let most = RETRIES.1.min(RETRIES.0 + 8 * std::mem::take(&mut self.recovered));
        self.due.extend(fastrand::choose_multiple(retries, most).into_iter().cloned());
        failed
    }
}
