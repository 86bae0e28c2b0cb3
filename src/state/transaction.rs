//! Distributed transactions, from the point of view of the participating partitions.
//!
//! The coordinator is the node that the client is connected to. It sends each command to the primary of its keys,
//! which *reserves* their partitions, so that all other requests wait, and runs the command in place, undoably
//! (`partition/uncommitted.rs`). If one partition changed, committing takes a single step ([`Ledger::decide`]). If
//! several changed, all but one, the *decider*, are first *prepared*: their replicas store the change, and they stay
//! reserved whatever happens. The decider then commits the transaction for all of them at once; the others are told
//! the outcome, or ask for it ([`Ledger::outcome`]). If one node serves all of them, there is no decision: all prepare as
//! *partners*, and the transaction is committed once each has (`transaction/participant/one_phase.rs`).
//!
//! A [`Ledger`] is one partition's part in this. It is plain data: the time is passed in, and the caller
//! (`transaction/participant.rs`) replicates it.
//!
//! Invariants: a partition takes part in one transaction at a time. Only the primary knows of a reservation,
//! which ends with its coordinator; prepared changes and decisions are as durable as the partition's keys. A decider
//! that has declared a transaction aborted never commits it later.

use super::keyspace::partition::DbKey;
use crate::cluster::metadata::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) mod coordinated;
mod messages;
pub mod queue;
pub(crate) mod regions;
mod step;
#[cfg(test)]
mod tests;
mod wire;

pub use messages::{
    Answer, Ask, CopiedKeys, Event, PartitionChange, Requests, Seen, Values, Wanted, WatchedKey,
};
pub use step::{Call, Caller, End, Expect, Output, Step, Stepped, Work};

const MS: u64 = 1_000_000;
/// How long a partition stays prepared before it asks the decider for the outcome.
pub const ASK_OUTCOME_DELAY_NS: u64 = 400 * MS;
/// The age of a decision at which the decider itself tells the other partitions.
pub const TELL_OUTCOME_DELAY_NS: u64 = 1000 * MS;
/// How long the decider and the prepared partitions leave the outcome to the coordinator, if that is alive.
pub const COORDINATOR_TIMEOUT_NS: u64 = 2500 * MS;
/// How long a decision is kept at least if the coordinator, which may still ask for it, does not confirm it.
pub const FORGET_DELAY_NS: u64 = 20_000 * MS;

/// A transaction's identifier: its coordinator and a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    /// The coordinator.
    pub node: NodeId,
    /// The number, under which partitions also record their answers: see `state/replication/completions.rs`.
    pub number: u64,
}

impl TransactionId {
    /// Its number in the tombstones that it may overwrite, which is the same on all its nodes.
    pub(crate) fn run(self) -> i64 {
        (self.node ^ self.number) as i64
    }
}

/// A partition's part in distributed transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    reservation: Option<Reservation>,
    prepared: Option<Prepared>,
    /// If the prepared transaction commits in one phase: all partitions that prepare it, this one included.
    partners: Vec<u8>,
    decisions: BTreeMap<TransactionId, Decision>,
    /// Keys whose waiters are served once the partition is no longer reserved.
    deferred: Vec<DbKey>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Reservation {
    id: TransactionId,
    epoch: u64,
    since_ns: u64,
    /// See [`Holder::age`].
    age: u64,
    /// See [`Holder::is_slow`].
    is_slow: bool,
}

/// The transaction that has reserved a partition, or prepared a change of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    /// Its identifier.
    pub(crate) id: TransactionId,
    /// When its request began: see [`Step::age`]. It is `u64::MAX` once the transaction is
    /// prepared, as it then waits for nobody.
    pub(crate) age: u64,
    /// Since when it holds the partition.
    pub(crate) since_ns: u64,
    /// Whether it is a script that has exceeded its time limit.
    pub(crate) is_slow: bool,
}

/// A change that is applied if the transaction is committed: by its decider, or by all partners preparing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The transaction.
    pub id: TransactionId,
    /// The decider, which knows the outcome.
    pub decider: u8,
    /// The change.
    pub change: PartitionChange,
    /// When it was prepared.
    pub since_ns: u64,
}

/// A committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The other prepared partitions, which must be told.
    pub prepared: Vec<u8>,
    /// When this node learned of the decision.
    pub since_ns: u64,
}

impl Ledger {
    /// Whether all other requests must wait.
    #[inline]
    pub fn is_reserved(&self) -> bool {
        self.reservation.is_some() || self.prepared.is_some()
    }

    /// Whether the ledger is empty.
    pub fn is_empty(&self) -> bool {
        !self.is_reserved() && self.decisions.is_empty() && self.deferred.is_empty()
    }

    /// Reserves the free partition for a transaction of this `age`, until that ends.
    pub fn reserve(&mut self, id: TransactionId, epoch: u64, now_ns: u64, age: u64) {
        debug_assert!(!self.is_reserved());
        self.reservation = Some(Reservation { id, epoch, since_ns: now_ns, age, is_slow: false });
    }

    /// The transaction that holds the partition, if one does.
    pub(crate) fn holder(&self) -> Option<Holder> {
        match (&self.reservation, &self.prepared) {
            (Some(own), _) => {
                Some(Holder { id: own.id, age: own.age, since_ns: own.since_ns, is_slow: own.is_slow })
            }
            (None, Some(own)) => {
                Some(Holder { id: own.id, age: u64::MAX, since_ns: own.since_ns, is_slow: false })
            }
            (None, None) => None,
        }
    }

    /// Records whether the transaction `id` is a script that has exceeded its time limit.
    pub(crate) fn note_slow(&mut self, id: TransactionId, is_slow: bool) {
        self.reservation.iter_mut().filter(|own| own.id == id).for_each(|own| own.is_slow = is_slow);
    }

    /// Whether `id` holds a reservation of this epoch.
    pub fn is_reserved_by(&self, id: TransactionId, epoch: u64) -> bool {
        self.reservation.as_ref().is_some_and(|own| own.id == id && own.epoch == epoch)
    }

    /// Ends the reservation if it belongs to `id`; returns whether it did.
    pub fn release(&mut self, id: TransactionId) -> bool {
        self.reservation.take_if(|reservation| reservation.id == id).is_some()
    }

    /// Ends any reservation: the keys are no longer what the transaction read.
    pub fn break_reservation(&mut self) {
        self.reservation = None;
    }

    /// Whether a transaction uses the partition, and is likely to release it soon.
    pub fn is_in_use(&self, now_ns: u64) -> bool {
        let is_recent = |prepared: &Prepared| now_ns.saturating_sub(prepared.since_ns) < ASK_OUTCOME_DELAY_NS;
        self.reservation.is_some() || self.prepared.as_ref().is_some_and(is_recent)
    }

    /// Ends a reservation whose coordinator is not `there` any more; returns whether there was one.
    pub fn expire(&mut self, there: impl Fn(NodeId) -> bool) -> bool {
        self.reservation.take_if(|own| !there(own.id.node)).is_some()
    }

    /// Stores a prepared change, as replicas do after the primary.
    pub fn keep(&mut self, id: TransactionId, decider: u8, change: PartitionChange, now_ns: u64) {
        debug_assert!(self.holder().is_none_or(|holder| holder.id == id), "one transaction at a time");
        self.prepared = Some(Prepared { id, decider, change, since_ns: now_ns });
    }

    /// Records that the prepared transaction is committed once all these partitions have prepared it.
    pub(crate) fn note_partners(&mut self, partners: Vec<u8>) {
        debug_assert!(self.prepared.is_some(), "only a prepared transaction has partners");
        self.partners = partners;
    }

    /// The partners of the prepared transaction; none if its decider decides.
    pub(crate) fn partners(&self) -> &[u8] {
        &self.partners
    }

    /// Commits a transaction that has reserved this partition, its decider.
    pub fn decide(&mut self, id: TransactionId, now_ns: u64, prepared: &[u8]) {
        let was_reserved = self.release(id);
        debug_assert!(
            was_reserved && self.prepared.is_none(),
            "the decider is reserved, and prepares nothing"
        );
        self.note_decision(id, prepared.to_vec(), now_ns);
    }

    /// Records a decision, as replicas do after the primary.
    pub fn note_decision(&mut self, id: TransactionId, prepared: Vec<u8>, now_ns: u64) {
        if !prepared.is_empty() {
            self.decisions.insert(id, Decision { prepared, since_ns: now_ns });
        }
    }

    /// The outcome of a transaction whose decider or partner is this partition. A transaction that is unknown, or still
    /// undecided when its reservation ends, is aborted from then on.
    pub fn outcome(&mut self, id: TransactionId, epoch: u64) -> Answer {
        if self.decisions.contains_key(&id) {
            return Answer::Committed;
        }
        if self.is_reserved_by(id, epoch) {
            return Answer::Undecided;
        }
        if !self.partners.is_empty() && self.prepared.as_ref().is_some_and(|prepared| prepared.id == id) {
            return Answer::Prepared(self.partners.clone());
        }
        self.release(id);
        Answer::Aborted
    }

    /// Takes the change that `id` has prepared, or ends its reservation. The caller applies or drops the
    /// change, as was decided.
    pub fn finish(&mut self, id: TransactionId) -> Option<Prepared> {
        self.release(id);
        self.prepared.take_if(|prepared| prepared.id == id).inspect(|_| self.partners.clear())
    }

    /// Forgets a decision; returns false if there is none.
    pub fn forget(&mut self, id: TransactionId) -> bool {
        self.decisions.remove(&id).is_some()
    }

    /// The prepared change, if there is one.
    pub fn prepared(&self) -> Option<&Prepared> {
        self.prepared.as_ref()
    }

    /// Decisions that some participants may not know yet.
    pub fn decisions(&self) -> impl Iterator<Item = (TransactionId, &Decision)> {
        self.decisions.iter().map(|(id, decision)| (*id, decision))
    }

    /// Serves the waiters for `key` once the partition is no longer reserved.
    pub fn defer(&mut self, db: usize, key: &[u8]) {
        if !self.deferred.iter().any(|(other, known)| *other == db && **known == *key) {
            self.deferred.push((db, key.into()));
        }
    }

    /// Takes the keys whose waiters are to be served, unless the partition is reserved.
    pub fn take_deferred(&mut self) -> Vec<DbKey> {
        if self.is_reserved() { Vec::new() } else { std::mem::take(&mut self.deferred) }
    }
}
