//! One partition's part in distributed transactions: a *claim* for each that is under way, and a *decision* for each
//! that it has committed and that somebody may still ask about.
//!
//! Invariants: the locks of two unfinished claims never exclude each other. Only the primary knows of an open claim,
//! which ends with its coordinator or its epoch. Prepared claims and decisions are as durable as the partition's keys.

use super::{KeyLocks, Mode, Place, Record, Status, StoredChange, TransactionId, Vote};
use crate::memory::{CHANGES, Permit};
use crate::state::keyspace::partition::{DbKey, PartitionSet, Uncommitted};
use crate::state::replication::{Waits, effect};
use crate::state::sync::ticket::{Hold, Holds, Ticket, WaitQueue};
use hashbrown::HashMap;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// How long a [rest](Ledger::want_rest) lasts, in ns.
const REST_NS: u64 = 10_000_000;
/// How long a prepared claim delays the hand-over of its partition, in ns. The claim can move with the partition, but
/// then takes longer to finish.
const HAND_OVER_DELAY_NS: u64 = 400_000_000;
/// The table of decisions is not shrunk below this capacity.
const MIN_DECISIONS: usize = 32;

/// A partition's part in distributed transactions.
#[derive(Debug, Default)]
pub struct Ledger {
    pub(crate) claims: Vec<Claim>,
    pub(crate) decisions: HashMap<TransactionId, Decision>,
    pub(crate) deferred: DeferredKeys,
    /// The keys that plain requests wait for, with the readers and the writers among these. The key `None` is the whole partition.
    /// Without this, overlapping transactions would starve these requests.
    wanted: RefCell<BTreeMap<Option<u64>, [Holds; 2]>>,
    rest_until_ns: Cell<u64>,
}

/// The keys whose blocked clients are served when a claim ends. Their holds last until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct DeferredKeys {
    pub(crate) keys: BTreeSet<DbKey>,
    pub(crate) served: WaitQueue,
}

impl DeferredKeys {
    pub(crate) fn hold(&self) -> Hold {
        self.served.hold()
    }
}

/// The locks, changes and vote that one unfinished transaction has in a partition.
pub(crate) struct Claim {
    pub(crate) id: TransactionId,
    pub(crate) locks: KeyLocks,
    pub(crate) stage: Stage,
    pub(crate) since_ns: u64,
    /// See [`Step::age`](super::Step::age). After the vote or proposal it is `u64::MAX`, the youngest. Others may then
    /// wait for this transaction without a deadlock, as all its own waits for locks have timeouts.
    pub(crate) age: u64,
    /// For an ordered transaction: this node's proposal, and later the agreed place, which is no lower.
    pub(crate) place: Option<Place>,
    /// At the decider of a delegated transaction: all partitions of the transaction. A decider has no vote that would
    /// list them.
    pub(crate) delegated: Option<Box<PartitionSet>>,
    /// Whether the transaction is a script that has exceeded its time limit.
    pub(crate) is_slow: bool,
    /// At the primary that has voted: whether the vote need not wait for the disk ([`Work::Divisible`](super::Work::Divisible)).
    pub(crate) is_divisible: bool,
    /// The changes made in place, with their undo log. They are lent to the partition while a command of the
    /// transaction runs.
    pub(crate) uncommitted: Option<Box<Uncommitted>>,
    /// The memory of these changes, or at a replica of its vote.
    pub(crate) permit: Permit<CHANGES>,
    /// The acknowledgements that make the vote of an ordered transaction durable. The next poll takes and awaits them.
    pub(crate) waits: Option<Box<Waits>>,
    /// Those that wait for it. They are woken when its stage, its place or `is_slow` changes, and when it ends.
    pub(crate) waiting: WaitQueue,
}

/// How far a claim has come.
#[derive(Debug)]
pub(crate) enum Stage {
    /// The transaction may run commands, and take further locks.
    Open,
    /// A key that the transaction has read has expired, so it has to start again.
    Broken,
    /// The transaction is ordered, and has its turn.
    Running,
    /// The transaction keeps its locks until its outcome is known.
    Prepared(Box<Prepared>),
    /// The transaction has run in its turn and released its locks. Replicas may still lack its changes, so replies
    /// about its keys wait for them.
    Unconfirmed,
}

/// A change that is applied if its transaction is committed.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub(crate) change: StoredChange,
    pub(crate) terms: Terms,
}

/// What commits a prepared change.
#[derive(Debug)]
pub(crate) enum Terms {
    /// The votes of all partitions in the ballot, or its decider.
    Vote(Vote),
    /// It is committed once all `partners` have prepared it. Without partners, the `decider` commits it
    /// (`transaction/participant/two_phase.rs`).
    TwoPhase { decider: u8, partners: Vec<u8> },
}

/// A committed transaction.
#[derive(Debug)]
pub(crate) struct Decision {
    /// The partitions that must learn of the commit before this one forgets it.
    pub(crate) partitions: PartitionSet,
    /// `None` for a two-phase commit.
    pub(crate) record: Option<Record>,
    /// When this node learned of the commit, or last asked the coordinator about it.
    pub(crate) since_ns: u64,
}

/// What is in the way of a plain request for a key, from the least to the greatest obstacle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Clash {
    None,
    /// A change that replicas may lack.
    Unconfirmed,
    /// An ordered transaction that may have run elsewhere.
    Ordered,
    /// A lock that excludes the request.
    Locked,
    /// The lock of a script that has exceeded its time limit.
    Slow,
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        (self.id, &self.locks, self.place, &self.stage).fmt(f)
    }
}

impl Claim {
    pub(crate) fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.waiting.wake();
    }

    /// Whether the transaction still holds its locks.
    pub(crate) fn holds(&self) -> bool {
        !matches!(self.stage, Stage::Unconfirmed)
    }

    /// Whether the transaction may run commands.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::Running)
    }

    pub(crate) fn prepared(&self) -> Option<&Prepared> {
        if let Stage::Prepared(prepared) = &self.stage { Some(prepared) } else { None }
    }

    pub(crate) fn vote(&self) -> Option<&Vote> {
        if let Terms::Vote(vote) = &self.prepared()?.terms { Some(vote) } else { None }
    }

    /// Whether the transaction has changed keys in place.
    pub(crate) fn is_dirty(&self) -> bool {
        self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_dirty())
    }

    /// Whether it is an ordered transaction that has yet to change keys here.
    pub(crate) fn writes_in_turn(&self) -> bool {
        self.holds() && self.place.is_some() && self.locks.iter().any(|(_, mode)| !mode.only_reads())
    }

    /// Whether the client may already have its reply, although this partition has not committed. That cannot be so for
    /// a share of an ordered transaction, as the reply needs its results.
    pub(crate) fn may_be_answered(&self) -> bool {
        let is_share = |vote: &Vote| vote.ballot.is_ordered && vote.ballot.decider.is_none();
        self.prepared().is_some() && !self.vote().is_some_and(is_share)
    }

    /// Appends the effects that give a replica this claim, if it is prepared.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let Some(Prepared { change, terms }) = self.prepared() else { return };
        match terms {
            Terms::Vote(vote) => {
                effect::write_prepare(out, self.id, 0, change);
                let terms = (&self.locks, self.place, vote);
                match &vote.announcement {
                    Some(announcement) => effect::write_vote(out, self.id, &(terms, announcement)),
                    None => effect::write_vote(out, self.id, &terms),
                }
            }
            Terms::TwoPhase { decider, partners } => {
                effect::write_prepare(out, self.id, *decider, change);
                if !partners.is_empty() {
                    effect::write_partners(out, partners);
                }
            }
        }
    }

    /// [`Ledger::clash`] for this claim alone.
    fn clash(&self, key: Option<u64>, mode: Mode, horizon: Place) -> Clash {
        let Some(held) = key.map_or(Some(Mode::Write), |key| self.locks.mode_of(key)) else {
            return Clash::None;
        };
        match self.stage {
            _ if !held.excludes(mode) => Clash::None,
            Stage::Unconfirmed => Clash::Unconfirmed,
            _ if self.is_slow => Clash::Slow,
            Stage::Running => Clash::Locked,
            _ if !held.is_ordered() => Clash::Locked,
            _ if self.place.is_some_and(|place| place <= horizon) => Clash::Ordered,
            _ => Clash::None,
        }
    }
}

impl Decision {
    /// Appends the effect that gives a replica this decision about `id`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, id: TransactionId) {
        match &self.record {
            Some(record) => effect::write_commit(out, id, self.partitions, record),
            None => effect::write_decide(out, id, &Vec::from_iter(self.partitions.iter())),
        }
    }
}

impl Ledger {
    /// Whether the ledger is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.claims.is_empty()
            && self.decisions.is_empty()
            && self.deferred.keys.is_empty()
            && self.wanted.borrow().is_empty()
    }

    pub(crate) fn claim(&self, id: TransactionId) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.id == id)
    }

    pub(crate) fn claim_mut(&mut self, id: TransactionId) -> Option<&mut Claim> {
        self.claims.iter_mut().find(|claim| claim.id == id)
    }

    /// Removes the claim of `id`. The caller keeps or undoes its changes.
    pub(crate) fn remove(&mut self, id: TransactionId) -> Option<Claim> {
        let at = self.claims.iter().position(|claim| claim.id == id)?;
        Some(self.claims.swap_remove(at))
    }

    /// The claims that keep `id` from taking these `locks`.
    pub(crate) fn rivals<'a>(
        &'a self,
        id: TransactionId,
        locks: &'a KeyLocks,
    ) -> impl Iterator<Item = &'a Claim> {
        self.claims.iter().filter(move |claim| claim.id != id && claim.holds() && claim.locks.excludes(locks))
    }

    /// Gives a transaction of this `age` further `locks`. No other claim may exclude them.
    pub(crate) fn lock(&mut self, id: TransactionId, age: u64, locks: KeyLocks, now_ns: u64) {
        debug_assert!(self.rivals(id, &locks).next().is_none());
        match self.claim_mut(id) {
            Some(claim) => claim.locks.extend(&locks),
            None => self.add(id, age, locks, Stage::Open, now_ns),
        }
    }

    fn add(&mut self, id: TransactionId, age: u64, locks: KeyLocks, stage: Stage, since_ns: u64) {
        let mut permit = Permit::default();
        if let Stage::Prepared(prepared) = &stage {
            permit.set(prepared.change.effects.len());
        }
        let claim = Claim {
            id,
            locks,
            stage,
            since_ns,
            age,
            place: None,
            delegated: None,
            is_slow: false,
            is_divisible: false,
            uncommitted: None,
            permit,
            waits: None,
            waiting: WaitQueue::new(),
        };
        self.claims.push(claim);
    }

    /// At a replica: stores a prepared change. Unless a vote follows, it belongs to a two-phase commit.
    pub(crate) fn follow_prepare(
        &mut self,
        id: TransactionId,
        decider: u8,
        change: StoredChange,
        now_ns: u64,
    ) {
        let prepared = Prepared { change, terms: Terms::TwoPhase { decider, partners: Vec::new() } };
        self.add(id, u64::MAX, KeyLocks::WHOLE, Stage::Prepared(Box::new(prepared)), now_ns);
    }

    /// At a replica: gives the change that has just been prepared its `partners`; `None` if there is none.
    pub(crate) fn follow_partners(&mut self, partners: Vec<u8>) -> Option<()> {
        let Stage::Prepared(prepared) = &mut self.claims.last_mut()?.stage else { return None };
        let Terms::TwoPhase { decider, .. } = prepared.terms else { return None };
        prepared.terms = Terms::TwoPhase { decider, partners };
        Some(())
    }

    /// At a replica: completes the claim of `id` with the `terms` that [`Claim::write`] has encoded; `None` if they are
    /// malformed or the claim has not just been prepared.
    pub(crate) fn follow_vote(&mut self, id: TransactionId, terms: &[u8]) -> Option<()> {
        let claim = self.claims.last_mut().filter(|claim| claim.id == id)?;
        let Stage::Prepared(prepared) = &mut claim.stage else { return None };
        let ((locks, place, mut vote), rest): ((_, _, Vote), _) = postcard::take_from_bytes(terms).ok()?;
        if !rest.is_empty() {
            vote.announcement = Some(postcard::from_bytes(rest).ok()?);
        }
        claim.locks = locks;
        claim.place = place;
        prepared.terms = Terms::Vote(vote);
        Some(())
    }

    /// How far `id` has come here.
    pub(crate) fn status(&self, id: TransactionId) -> Status {
        if let Some(decision) = self.decisions.get(&id) {
            return Status::Committed(decision.record.clone().unwrap_or_default());
        }
        let Some(claim) = self.claim(id).filter(|claim| claim.holds()) else { return Status::Aborted };
        claim.vote().map_or(Status::Open, |vote| {
            Status::Voted(Record { place: claim.place, results: vote.results.clone(), ..Record::default() })
        })
    }

    /// Gives the ordered transaction `id` its `place`; returns whether that has moved it.
    pub(crate) fn put_at(&mut self, id: TransactionId, place: Place) -> bool {
        let moves = |claim: &&mut Claim| claim.place.is_some_and(|proposed| proposed != place);
        let Some(claim) = self.claim_mut(id).filter(moves) else { return false };
        claim.place = Some(place);
        claim.waiting.wake();
        true
    }

    /// Finds the nearest transaction that may come before `id` on one of its keys. Returns a ticket that is called
    /// when that one moves in the order or ends; `None` if `id` has its turn.
    pub(crate) fn predecessor(&self, id: TransactionId) -> Option<Ticket> {
        let claim = self.claim(id).filter(|claim| claim.holds())?;
        let claim_rank = (claim.place?, id);
        let mut nearest = None;
        for (at, other) in self.claims.iter().enumerate().filter(|(_, other)| other.holds()) {
            if let Some(rank) = other.place.map(|place| (place, other.id))
                && rank < claim_rank
                && Some((rank, at)) > nearest
                && other.locks.common(&claim.locks, Mode::Ordered).next().is_some()
            {
                nearest = Some((rank, at));
            }
        }
        Some(self.claims[nearest?.1].waiting.ticket())
    }

    /// All partitions of the ordered transactions that have yet to run here, and may come no later than `place`.
    pub(crate) fn partitions_before(&self, place: Place) -> PartitionSet {
        let mut partitions = PartitionSet::default();
        for claim in &self.claims {
            let may_come_first = claim.holds() && claim.place.is_some_and(|other| other <= place);
            if !may_come_first {
                continue;
            }
            if let Some(vote) = claim.vote() {
                partitions.extend(&vote.ballot.partitions);
            } else if let Some(delegated) = claim.delegated.as_deref() {
                partitions.extend(delegated);
            }
        }
        partitions
    }

    /// The keys on which `id` takes turns with other transactions, except those that all of them only read.
    pub(crate) fn shared_keys(&self, id: TransactionId) -> impl Iterator<Item = u64> {
        let locks = self.claim(id).into_iter().flat_map(|claim| claim.locks.iter());
        locks.filter_map(move |(key, mode)| {
            let mut others = self
                .claims
                .iter()
                .filter(|other| other.id != id)
                .filter_map(|other| other.locks.mode_of(key?));
            if others.any(|other| other.meets(mode) == Mode::Ordered && other.contends(mode)) {
                key
            } else {
                None
            }
        })
    }

    /// The greatest obstacle to a plain request that uses `key`, or the whole partition, in this `mode`. Ordered
    /// transactions above the `horizon` have not taken effect, so they are no obstacle.
    pub(crate) fn clash(&self, key: Option<u64>, mode: Mode, horizon: Place) -> Clash {
        self.claims.iter().map(|claim| claim.clash(key, mode, horizon)).max().unwrap_or(Clash::None)
    }

    /// The claim for which such a request has to wait, if any. Of ordered ones, that is the last.
    pub(crate) fn in_the_way(&self, key: Option<u64>, mode: Mode, horizon: Place) -> Option<&Claim> {
        let clashing = self.claims.iter().filter(|claim| claim.clash(key, mode, horizon) >= Clash::Ordered);
        clashing.max_by_key(|claim| (claim.clash(key, mode, horizon), claim.place))
    }

    /// Whether `key` of database `db` must neither be evicted nor expire by itself.
    pub(crate) fn pins(&self, db: usize, key: &[u8]) -> bool {
        !self.claims.is_empty()
            && self.clash(Some(super::fingerprint(db, key)), Mode::Write, Place::default()) >= Clash::Locked
    }

    /// Whether `key` of database `db` must not be removed although its TTL has passed. That includes the keys of waiting
    /// ordered transactions, as the time of their place may precede the expiry.
    pub(crate) fn keeps_alive(&self, db: usize, key: &[u8]) -> bool {
        !self.claims.is_empty()
            && self.clash(Some(super::fingerprint(db, key)), Mode::Write, Place::LAST) >= Clash::Ordered
    }

    /// Keeps new transactions off `key`, or the whole partition, until the `hold` is over: a request waits to use it in this `mode`.
    pub(crate) fn want(&self, key: Option<u64>, mode: Mode, hold: Hold) {
        self.wanted.borrow_mut().entry(key).or_default()[usize::from(mode != Mode::Read)].add(hold);
    }

    /// Keeps new transactions from changing keys in place for a moment.
    pub(crate) fn want_rest(&self, now_ns: u64) {
        self.rest_until_ns.set(now_ns + REST_NS);
    }

    /// A ticket if a new transaction has to leave any of these `locks` to somebody who waits.
    pub(crate) fn await_wanted(&self, locks: &KeyLocks, now_ns: u64) -> Option<Ticket> {
        let rest_ns = self.rest_until_ns.get().saturating_sub(now_ns);
        if rest_ns > 0 && (locks.is_whole || locks.iter().any(|(_, mode)| mode == Mode::Write)) {
            return Some(Ticket::uncalled().within(Duration::from_nanos(rest_ns)));
        }
        let wanted = &mut *self.wanted.borrow_mut();
        let of = |[readers, writers]: &mut [Holds; 2], excludes_readers: bool| {
            writers.last().or_else(|| readers.last().filter(|_| excludes_readers)).map(Hold::ticket)
        };
        if locks.is_whole || wanted.is_empty() {
            return wanted.values_mut().find_map(|holds| of(holds, true));
        }
        locks.iter().find_map(|(key, mode)| {
            // A reader of the whole partition only waits for changes in place, which ordered keys never have for long.
            let whole = wanted.get_mut(&None).and_then(|holds| of(holds, mode == Mode::Write));
            whole.or_else(|| of(wanted.get_mut(&key)?, Mode::Read.excludes(mode)))
        })
    }

    /// Appends the effects that give a replica the prepared claims and the decisions.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        self.claims.iter().for_each(|claim| claim.write(out));
        // Sorted, so that a simulation writes the same bytes in every run.
        for (id, decision) in BTreeMap::from_iter(&self.decisions) {
            decision.write(out, *id);
        }
    }

    /// Forgets the requests that no longer wait, and frees what a burst of decisions has left.
    pub(crate) fn tidy(&mut self) {
        self.decisions.shrink_to(MIN_DECISIONS.max(4 * self.decisions.len()));
        self.wanted.get_mut().retain(|_, both| both.iter_mut().any(|holds| holds.last().is_some()));
    }

    /// Whether a transaction uses the partition, and is likely to release it soon.
    pub(crate) fn is_in_use(&self, now_ns: u64) -> bool {
        let is_recent = |claim: &Claim| now_ns.saturating_sub(claim.since_ns) < HAND_OVER_DELAY_NS;
        self.claims.iter().any(|claim| claim.is_open() || is_recent(claim))
    }
}
