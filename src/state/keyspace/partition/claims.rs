//! A partition and the claims of distributed transactions on its keys (`state/transaction/ledger.rs`).
//!
//! Several transactions may have changed it in place, each in keys of its own. Commands know only one undo log, the partition's. So a
//! transaction *resumes* before each command, which hands its log to the partition, and is *suspended* before the partition is unlocked.

use super::Partition;
use crate::state::replication::Waits;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::{Claim, Ledger, Mode, Stage, TransactionId, fingerprint};
use crate::store::db::Gone;
use crate::store::entry::Entry;
use crate::store::table::Keyed;

impl Partition {
    /// Its part in distributed transactions, if any.
    #[inline]
    pub fn ledger(&self) -> Option<&Ledger> {
        self.ledger.as_deref()
    }

    /// Its part in distributed transactions, which is made if there is none.
    pub(crate) fn ledger_mut(&mut self) -> &mut Ledger {
        self.ledger.get_or_insert_default()
    }

    /// Forgets its part in distributed transactions, none of which may have changed it in place.
    pub(crate) fn drop_ledger(&mut self) {
        debug_assert!(!self.claims().iter().any(Claim::is_dirty));
        self.ledger = None;
    }

    /// The claims of the distributed transactions that are under way.
    #[inline]
    pub(crate) fn claims(&self) -> &[Claim] {
        self.ledger().map_or(&[], |ledger| &ledger.claims)
    }

    pub(crate) fn claim(&self, id: TransactionId) -> Option<&Claim> {
        self.ledger()?.claim(id)
    }

    /// Writes the effects that give the replicas the prepared claim of `id`.
    pub(crate) fn write_claim(&mut self, id: TransactionId) {
        if let Some(claim) = self.ledger.as_ref().and_then(|ledger| ledger.claim(id))
            && let Some(own) = self.replication.as_mut().filter(|own| own.is_copied())
        {
            claim.write(own.effects());
        }
    }

    /// Whether a distributed transaction holds any of its keys, or has yet to refile it.
    #[inline]
    pub fn is_reserved(&self) -> bool {
        self.claims().iter().any(Claim::holds) || self.is_misfiled()
    }

    /// Whether a distributed transaction holds all its keys.
    pub(crate) fn is_locked_whole(&self) -> bool {
        self.claims().iter().any(|claim| claim.locks.is_whole)
    }

    /// Whether its keys have changes that may be undone, or lack some that a client may have been told of.
    pub(crate) fn is_changing(&self) -> bool {
        self.is_in_use(Mode::Read)
    }

    /// Whether somebody who uses all its keys in this `mode` has to wait for a transaction or a script.
    /// With [`Mode::OrderedRead`], a read also waits for ordered transactions, which may have run in other partitions.
    pub(crate) fn is_in_use(&self, mode: Mode) -> bool {
        self.user(mode).is_some()
            || self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_dirty())
            || (self.is_misfiled() && (self.is_led() || mode == Mode::Write))
    }

    /// A claim for which it [is in use](Partition::is_in_use).
    fn user(&self, mode: Mode) -> Option<&Claim> {
        self.claims().iter().find(|claim| {
            claim.is_dirty()
                || (self.is_led() && claim.may_be_answered())
                || (mode == Mode::Write && claim.holds())
                || (mode == Mode::OrderedRead && claim.writes_in_turn())
        })
    }

    /// A ticket if it [is in use](Partition::is_in_use).
    pub(crate) fn await_free(&self, mode: Mode) -> Option<Ticket> {
        self.is_in_use(mode).then(|| self.user(mode).map_or(&self.unsettled, |claim| &claim.waiting).ticket())
    }

    /// Keeps new transactions from changing it for a moment, for a task that comes by from time to time.
    pub(crate) fn want_rest(&self, now_ns: u64) {
        self.ledger().inspect(|ledger| ledger.want_rest(now_ns));
    }

    /// Whether it has no uncommitted changes. Otherwise it will have none if the caller keeps asking.
    pub(crate) fn ask_for_rest(&self, now_ns: u64) -> bool {
        let is_dirty = self.is_dirty();
        if is_dirty {
            self.want_rest(now_ns);
        }
        !is_dirty
    }

    /// Adds what a reply has to wait for that may tell of any key. The entries of ordered transactions are not among the usual waits.
    pub(crate) fn add_unconfirmed(&self, waits: &mut Waits) {
        if let Some(replication) = &self.replication
            && !self.claims().iter().all(Claim::holds)
        {
            replication.add_all_waits(waits);
        }
    }

    /// Adds the changes that a read of any key may see here, but not yet at a replica.
    pub(crate) fn add_uncommitted(&self, waits: &mut Waits) {
        self.replication.iter().for_each(|own| own.add_waits_of(waits, false, false));
        self.add_unconfirmed(waits);
    }

    /// Whether this node is its primary, and transaction `id` may run commands in it.
    pub(crate) fn is_open_to(&self, id: TransactionId) -> bool {
        self.is_led() && self.claim(id).is_some_and(Claim::is_open)
    }

    /// Makes all changes from now on those of transaction `id`. `number` is the partition's own.
    pub(crate) fn resume(&mut self, number: u8, id: TransactionId) {
        match self.ledger_mut().claim_mut(id).and_then(|claim| claim.uncommitted.take()) {
            Some(uncommitted) => self.continue_undoable(uncommitted),
            None => self.begin_undoable(number, Some(id)),
        }
    }

    /// Gives the changes of the transaction that has resumed back to its claim.
    pub(crate) fn suspend(&mut self) {
        let Some(uncommitted) = self.interrupt_undoable() else { return };
        let claim = uncommitted.owner.and_then(|id| self.ledger_mut().claim_mut(id));
        let claim = claim.expect("a claim outlasts its commands");
        claim.permit.set(uncommitted.bytes());
        claim.uncommitted = Some(uncommitted);
    }

    /// Undoes what transaction `id` has changed in place, and removes its claim.
    pub(crate) fn abort(&mut self, id: TransactionId) -> Option<Claim> {
        self.undo_claim(id);
        let claim = self.ledger.as_mut()?.remove(id)?;
        if let Some(replication) = &mut self.replication
            && !claim.holds()
        {
            replication.await_all();
        }
        Some(claim)
    }

    /// [`Partition::abort`] unless the transaction has voted or is committed; returns whether it has ended.
    pub(crate) fn release(&mut self, id: TransactionId) -> bool {
        self.claim(id).is_some_and(|claim| claim.holds() && claim.prepared().is_none())
            && self.abort(id).is_some()
    }

    fn undo_claim(&mut self, id: TransactionId) {
        let Some(claim) = self.ledger.as_mut().and_then(|ledger| ledger.claim_mut(id)) else { return };
        claim.waits = None;
        claim.waiting.wake();
        if let Some(uncommitted) = claim.uncommitted.take() {
            self.continue_undoable(uncommitted);
            self.undo();
        }
    }

    /// Undoes all uncommitted changes, and ends all claims that a replica would not have. Prepared ones stay, as they do there.
    pub(crate) fn roll_back(&mut self) {
        self.undo();
        for (id, is_prepared) in
            Vec::from_iter(self.claims().iter().map(|claim| (claim.id, claim.prepared().is_some())))
        {
            if is_prepared {
                self.undo_claim(id);
            } else {
                self.abort(id);
            }
        }
    }

    /// Makes the transactions that have read the old contents start over, unless one replaces them itself.
    pub(crate) fn break_claims(&mut self) {
        if !self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_running) {
            self.roll_back();
        }
    }

    /// [`Db::expire_due`](crate::store::db::Db::expire_due) in database `db`, for the keys that no transaction holds.
    pub(crate) fn expire_due(
        &mut self,
        db: usize,
        now_ms: i64,
        limit: usize,
        gone: impl FnMut(Gone),
    ) -> bool {
        let pinned =
            self.ledger.as_deref().map(|ledger| move |entry: &Entry| ledger.keeps_alive(db, entry.key()));
        self.dbs[db].expire_due_except(now_ms, limit, pinned.as_ref().map(|pinned| pinned as _), gone)
    }

    /// Notes that `key` of database `db` has expired `at_ms`, or some of its fields have. Readers share their locks, so other transactions may
    /// have seen it before, and must not see it change.
    pub(crate) fn note_expired(&mut self, db: usize, key: &[u8], at_ms: i64) {
        if self.replication.is_some() {
            self.expired.note(fingerprint(db, key), at_ms);
        }
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.note_expired(db, key);
        }
        let Some(ledger) = &mut self.ledger else { return };
        let (key, running) =
            (fingerprint(db, key), self.uncommitted.as_ref().and_then(|uncommitted| uncommitted.owner));
        for claim in ledger.claims.iter_mut().filter(|claim| claim.is_open() && Some(claim.id) != running) {
            let has_turn = matches!(claim.stage, Stage::Running);
            if claim.locks.mode_of(key).is_some_and(|mode| has_turn || !mode.is_ordered()) {
                claim.enter(Stage::Broken);
            }
        }
    }
}
