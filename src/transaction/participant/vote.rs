//! Ends the last step of a transaction: its partitions vote for it, or are released if it has only read.

use super::lock::MAX_REPORTED_KEYS;
use super::step::Deferred;
use super::{Response, affected};
use crate::cluster::numbered::Numbered;
use crate::memory::{self, For};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Haste;
use crate::state::transaction::{
    Announcement, Answer, Ballot, Decision, Output, Prepared, Record, Share, Stage, Step, Stepped, Terms,
    TransactionId, Vote, encode,
};
use crate::transaction::messages::Announcing;

/// Results of more than this many bytes go to the coordinator before the vote. That takes a round trip, but spares the
/// replicas and the log.
const MAX_RECORDED_BYTES: usize = 16 << 10;

/// Has the `held` partitions vote for the changes that the transaction of `step` has made in place.
pub(super) fn cast(
    response: &mut Response,
    step: &Step,
    ballot: Ballot,
    held: &mut Held,
    stepped: Stepped,
) -> Answer {
    let size = |output: &Output| {
        if let Output::Reply { bytes, .. } = output { bytes.len() } else { MAX_RECORDED_BYTES + 1 }
    };
    if stepped.outputs.iter().map(size).sum::<usize>() > MAX_RECORDED_BYTES {
        return Answer::Stepped(stepped);
    }
    let mut results = encode(&stepped);
    // If the transaction has only this partition, it commits at once instead of voting.
    if let [(number, partition)] = &mut **held
        && ballot.partitions.iter().eq([*number])
    {
        let state = response.state();
        let record = Some(Record { results, ..Record::default() });
        let decision = Decision { partitions: ballot.partitions, record, since_ns: state.cluster.now_ns() };
        let announced = step.announcement.clone().zip(partition.claim(step.id));
        let announcing =
            announced.map(|(announcement, claim)| Announcing::new(announcement, claim.locks.iter()));
        let effects = response.keep(step.id, (*number, partition));
        if let Some(announcing) = announcing {
            announcing.tell(state, step.id, partition);
        }
        response.replicate_plainly((*number, partition), |out| {
            out.extend(effects);
            decision.write(out, step.id);
        });
        partition.ledger_mut().decisions.insert(step.id, decision);
        return Answer::Concluded(stepped);
    }
    let affected = affected::by_changes(response.state(), step.id, held);
    for (number, partition) in held {
        let vote = Vote {
            ballot,
            share: None,
            results: std::mem::take(&mut results),
            announcement: announcement_of(step, &ballot, *number),
        };
        response.prepare(step, (*number, partition), vote);
    }
    Answer::Voted(stepped, Numbered(affected))
}

/// Proposes a place for the ordered transaction of `step`, and has the `held` partitions vote for running the
/// `deferred` commands there. The answer does not wait for the replicas: the coordinator's next round does.
pub(super) fn propose(
    response: &mut Response,
    step: &Step,
    ballot: Ballot,
    held: &mut Held,
    mut deferred: Deferred,
    stepped: Stepped,
) -> Answer {
    let cluster = &response.state().cluster;
    let mut shared = Vec::new();
    let mut proposals = cluster.read_leases.pledges.proposals();
    // The coordinator's map may be newer than this node's, as partitions get their roles before the map is published.
    let place = cluster.sequencer.propose(cluster.version().max(step.known), response.net.unix_ns());
    for (number, partition) in held {
        let ledger = partition.ledger_mut();
        shared.extend(ledger.shared_keys(step.id).take(MAX_REPORTED_KEYS - shared.len()));
        let claim = ledger.claim_mut(step.id).expect("it is open");
        claim.place = Some(place);
        claim.age = u64::MAX;
        if ballot.decider == Some(*number) {
            claim.delegated = Some(Box::new(ballot.partitions));
            // A decider casts no vote, so replicas do not learn its locks. They must stop reading any key of the
            // partition.
            if proposals.is_some()
                && let Some(replication) = &mut partition.replication
            {
                replication.make_all_dirty(*number);
                replication.add_unsafe_entries(&mut response.waits);
            }
        } else {
            let share = deferred.remove(number).map(|calls| Share { caller: step.caller, calls });
            let announcement = announcement_of(step, &ballot, *number);
            let vote = Vote { ballot, share, results: Vec::new(), announcement };
            response.prepare(step, (*number, partition), vote);
        }
        if let Some(proposals) = &mut proposals {
            proposals.add(place, &response.waits);
        }
        let claim = partition.ledger_mut().claim_mut(step.id).expect("it has just been placed");
        claim.waits = Some(Box::new(std::mem::take(&mut response.waits)));
    }
    Answer::Proposed { stepped: Box::new(stepped), place, shared }
}

/// Whether there is memory to replicate what `id` has changed in the `held` partitions. Each step has reserved memory
/// only for itself, but the changes of all steps are sent at once.
pub(super) fn has_room(state: &State, id: TransactionId, held: &Held) -> bool {
    let changes = held.iter().filter_map(|(_, partition)| partition.claim(id)?.uncommitted.as_ref());
    let bytes: usize = changes.map(|uncommitted| uncommitted.effect_bytes()).sum();
    if bytes <= memory::SMALL_BYTES {
        return true;
    }
    // As a replica of other participants, this node receives about as much again, which it stores and then applies.
    let as_replica = if state.cluster.local_map().copies > 1 { 2 } else { 0 };
    let needed = bytes * (state.copies_of_a_change() + as_replica);
    // A script that deletes many keys has to get through at a full node.
    let purpose = if needed <= memory::ALWAYS_ALLOWED { For::Replay } else { For::Work };
    memory::fits(purpose, needed) && state.fits_at_other_nodes(bytes)
}

/// What the partition with this `number` is to tell when it commits the transaction of `step`.
fn announcement_of(step: &Step, ballot: &Ballot, number: u8) -> Option<Box<Announcement>> {
    step.announcement.as_ref().map(|announcement| announcement.share(ballot, [number].into_iter().collect()))
}

impl Response<'_> {
    /// Prepares what the open transaction of `step` has changed in a partition.
    fn prepare(&mut self, step: &Step, (number, partition): (u8, &mut Partition), vote: Vote) {
        let claim = partition.ledger_mut().claim_mut(step.id).expect("it is open");
        let change =
            claim.uncommitted.as_mut().map(|uncommitted| uncommitted.take_change(step.caller.client));
        claim.enter(Stage::Prepared(Box::new(Prepared {
            change: change.unwrap_or_default(),
            terms: Terms::Vote(vote),
        })));
        claim.since_ns = self.state().cluster.now_ns();
        claim.age = u64::MAX;
        claim.is_slow = false;
        claim.is_divisible = !self.syncs;
        partition.write_claim(step.id);
        self.replicate((number, partition), Haste::NowUnawaited, |_| {});
    }

    /// Keeps what `id` has changed in place, and removes its claim. Returns the effects that the replicas lack.
    pub(in crate::transaction) fn keep(
        &mut self,
        id: TransactionId,
        (number, partition): (u8, &mut Partition),
    ) -> Vec<u8> {
        if partition.claim(id).is_some_and(|claim| claim.uncommitted.is_some()) {
            partition.resume(number, id);
        }
        partition.ledger_mut().remove(id);
        self.note_release(partition);
        partition.keep_changes(self.state())
    }

    /// Releases a partition that `id` has only read. It may still have removed expired keys, which needs no vote.
    pub(in crate::transaction) fn release_unchanged(
        &mut self,
        id: TransactionId,
        (number, partition): (u8, &mut Partition),
    ) {
        let effects = self.keep(id, (number, partition));
        self.replicate_plainly((number, partition), |out| out.extend(effects));
    }
}
