//! What a participant does after the votes: it tells how far a transaction has come, commits or aborts it, and in the
//! end forgets it.
//!
//! Each of these may be asked any number of times, by the coordinator and by nodes that believe the coordinator dead.

use super::work::Runner;
use super::{Response, enter, leads, serves};
use crate::engine::admit::disk::{Obstacle, obstacle_to_writes};
use crate::engine::keys::Routed;
use crate::engine::replay::Replayer;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::keyspace::{Guard, Held};
use crate::state::pubsub::tracking::Author;
use crate::state::replication::completions::Attempt;
use crate::state::replication::{Haste, effect};
use crate::state::transaction::{
    Answer, Caller, Claim, Decision, PartitionChange, Place, Prepared, Record, Stage, Status, StoredChange,
    Terms, TransactionId, Work, encode,
};
use crate::state::{State, unix_ms};
use crate::transaction::messages::Announcing;
use crate::transaction::{Net, OUTCOME_TIMEOUT, within};
use std::time::Duration;

/// How long a message waits for its transaction's turn, in ns. Without a limit, a failover could cause a deadlock: the
/// predecessor may be waiting for a partition that has yet to learn this transaction's place, and the coordinator asks
/// again only when it has all answers.
const TURN_TIMEOUT_NS: u64 = 100_000_000;

/// Locks those of the `partitions` that this node serves.
pub(super) async fn enter_served(net: &Net, partitions: PartitionSet) -> Held<'_> {
    let mut held = enter(net, partitions).await;
    let has_lease = net.worker().state.cluster.has_lease();
    held.retain(|(_, partition)| has_lease && leads(partition));
    held
}

/// Answers [`Ask::Poll`](crate::state::transaction::Ask::Poll).
pub(super) async fn poll(
    net: &Net,
    id: TransactionId,
    partitions: PartitionSet,
    place: Option<Place>,
    gives_up: bool,
) -> Answer {
    let mut response = Response::new(net);
    let mut statuses = Vec::new();
    if let Some(place) = place {
        response.raise(place);
    }
    for (number, mut partition) in enter_served(net, partitions).await {
        let has_moved = place.is_some_and(|place| partition.ledger_mut().put_at(id, place));
        let has_ended = gives_up && partition.release(id);
        if has_moved || has_ended {
            response.note_release(&mut partition);
        }
        let ledger = partition.ledger_mut();
        let mut status = ledger.status(id);
        let is_divisible = ledger.claim(id).is_some_and(|claim| claim.is_divisible);
        let waits = ledger.claim_mut(id).and_then(|claim| claim.waits.take());
        match waits {
            // Wait only for the vote. Waiting for the later entries of a busy partition would take another round trip.
            Some(waits) => response.waits.append(*waits),
            // The keys of a pipeline or an MSET must not stay locked until the disk works again. Unless it is ordered, its client is then
            // told that the outcome is unknown, as the results are missing.
            None if let Status::Voted(record) = &mut status
                && is_divisible
                && has_no_disk(&net.worker().state) =>
            {
                record.results.clear();
                partition.replication.iter().for_each(|own| own.add_unsafe_entries(&mut response.waits));
            }
            None => response.await_durable(&mut partition),
        }
        if let (Status::Aborted, Some(replication)) = (&status, &mut partition.replication) {
            // The transaction's step may still be on its way, and must not vote after this answer.
            let attempt = Attempt { request: id.number, before: 1, is_followed: false };
            replication.completions.reject_earlier_attempts(attempt);
        }
        statuses.push((number, status));
    }
    if statuses.is_empty() && response.waits.is_empty() {
        Answer::Statuses(statuses)
    } else {
        response.confirm(Answer::Statuses(statuses)).await
    }
}

/// Whether this node cannot write its log, and no other can take its partitions.
fn has_no_disk(state: &State) -> bool {
    state.log.is_failing()
        && matches!(obstacle_to_writes(state, PartitionSet::ALL), Some(Obstacle::Unsaved(_)))
}

/// Answers [`Ask::Earlier`](crate::state::transaction::Ask::Earlier).
pub(super) async fn earlier(net: &Net, place: Place, partitions: PartitionSet) -> Answer {
    let state = &net.worker().state;
    let mut response = Response::new(net);
    response.raise(place);
    let held = enter(net, partitions).await;
    let earlier = held
        .iter()
        .filter_map(|(_, partition)| partition.ledger())
        .flat_map(|ledger| ledger.partitions_before(place).iter());
    if !serves(state, &held) {
        return Answer::Elsewhere;
    }
    let answer = Answer::Earlier(earlier.collect());
    drop(held);
    response.confirm(answer).await
}

/// Waits until `id` has its turn at `place`, and locks those of the `partitions` that this node serves. Without a place
/// it does not wait. `None` after [`TURN_TIMEOUT_NS`].
pub(in crate::transaction) async fn await_turn(
    net: &Net,
    id: TransactionId,
    partitions: PartitionSet,
    place: Option<Place>,
) -> Option<Held<'_>> {
    let cluster = &net.worker().state.cluster;
    let began_ns = cluster.now_ns();
    loop {
        let mut held = enter_served(net, partitions).await;
        let Some(place) = place else { return Some(held) };
        for (_, partition) in &mut held {
            partition.ledger_mut().put_at(id, place);
        }
        let Some(mut predecessor) =
            held.iter().find_map(|(_, partition)| partition.ledger()?.predecessor(id))
        else {
            return Some(held);
        };
        drop(held);
        let left = Duration::from_nanos(TURN_TIMEOUT_NS.checked_sub(cluster.now_ns() - began_ns)?);
        within(net, left, predecessor.called()).await?;
    }
}

/// Answers [`Ask::Commit`](crate::state::transaction::Ask::Commit).
pub(super) async fn commit(
    net: &Net,
    id: TransactionId,
    partitions: PartitionSet,
    place: Option<Place>,
    changes: Vec<(u8, PartitionChange)>,
    awaits_movers: bool,
) -> Answer {
    let mut response = Response::new(net);
    // A commit that a power cut loses is recovered from the votes, so it need not wait for the disk. Only forgetting
    // the transaction has to (`forgetting.rs`).
    response.syncs = false;
    let mut statuses = Vec::with_capacity(partitions.iter().count());
    let mut runner = None;
    let mut changes = VecMap::from_iter(changes);
    let mut committed = PartitionSet::default();
    let Some(held) = await_turn(net, id, partitions, place).await else { return Answer::Busy };
    for (number, mut partition) in held {
        if partition.claim(id).and_then(Claim::vote).is_none() {
            response.await_durable(&mut partition);
            statuses.push((number, partition.ledger_mut().status(id)));
        } else if let Some(record) =
            response.commit(id, (number, partition), changes.remove(&number), &mut runner)
        {
            committed.insert(number);
            statuses.push((number, Status::Committed(record)));
        }
    }
    drop(runner);
    if awaits_movers {
        response.await_movers();
    }
    match place {
        Some(_) => response.confirm_turn(id, committed, Answer::Statuses(statuses)).await,
        None => response.confirm_batched(Answer::Statuses(statuses)).await,
    }
}

impl<'n> Response<'n> {
    /// Raises the horizon to `place`. The answer waits until the replicas with read leases know of all transactions
    /// below it.
    fn raise(&mut self, place: Place) {
        let cluster = &self.state().cluster;
        cluster.sequencer.raise(place);
        if let Some(proposals) = cluster.read_leases.pledges.proposals() {
            proposals.add_waits(place, &mut self.waits);
        }
    }

    /// Commits `id` in a partition that has voted for it. `decided` is the change that its decider has computed for
    /// this partition. `None` if a change cannot be decoded.
    fn commit(
        &mut self,
        id: TransactionId,
        (number, mut partition): (u8, Guard<'n>),
        decided: Option<PartitionChange>,
        runner: &mut Option<Box<Runner>>,
    ) -> Option<Record> {
        let claim = partition.ledger_mut().claim_mut(id)?;
        let Stage::Prepared(prepared) = std::mem::replace(&mut claim.stage, Stage::Running) else {
            return None;
        };
        let Prepared { change, terms: Terms::Vote(vote) } = *prepared else { return None };
        let announcing = vote
            .announcement
            .map(|announcement| Announcing::new(announcement, claim.locks.iter()).among(&vote.ballot));
        let mut record = Record {
            place: claim.place,
            results: vote.results,
            changes: Vec::new(),
            is_decided_elsewhere: vote.ballot.decider.is_some(),
        };
        if !vote.ballot.is_ordered {
            let mut partition = self.keep_prepared(id, (number, partition), change)?;
            let decision = Decision {
                partitions: vote.ballot.partitions,
                record: Some(record),
                since_ns: self.state().cluster.now_ns(),
            };
            if let Some(announcing) = announcing {
                announcing.tell(self.state(), id, &mut partition);
                self.is_awaited = true;
            }
            // The entry is not urgent: a replica that takes over has the vote, and finds out that the transaction is
            // committed.
            self.replicate((number, &mut partition), Haste::WithNext, |out| {
                effect::write_finish(out, id, true);
                decision.write(out, id);
            });
            partition.ledger_mut().decisions.insert(id, decision);
            return Some(Record::default());
        }
        let worker = self.net.worker();
        let (caller, deferred_work): (Caller, Vec<Work>) = match (vote.share, decided) {
            (Some(share), _) => {
                (share.caller, share.calls.into_iter().map(|call| Work::Defer(number, call)).collect())
            }
            (None, Some(change)) => {
                (Caller { client: change.client, ..Caller::default() }, vec![Work::Apply(number, change)])
            }
            (None, None) => Default::default(),
        };
        partition.resume(number, id);
        let mut held = Held::inline([(number, partition)]);
        if !deferred_work.is_empty() {
            let runner = runner.get_or_insert_with(|| Runner::new(&worker.state, id, &caller));
            runner.set_time(worker, record.place.map(|place| place.unix_ms(unix_ms())));
            for work in deferred_work {
                if let Err(answer) = runner.work(worker, &mut held, work, Routed::new()) {
                    tracing::error!("a part of a committed transaction cannot run: {answer:?}");
                }
            }
            record.results = encode(&std::mem::take(&mut runner.stepped));
        }
        let (_, mut partition) = held.pop()?;
        partition.effect(|out| effect::write_finish(out, id, true));
        self.end_turn(id, (number, &mut partition), vote.ballot.partitions, &record, announcing);
        Some(record)
    }

    /// Makes the prepared `change` of `id` final, and removes its claim. `None` if the change cannot be decoded.
    pub(in crate::transaction) fn keep_prepared(
        &mut self,
        id: TransactionId,
        (number, mut partition): (u8, Guard<'n>),
        change: StoredChange,
    ) -> Option<Guard<'n>> {
        let is_in_place = partition.claim(id).is_some_and(|claim| claim.uncommitted.is_some());
        self.keep(id, (number, &mut partition));
        if is_in_place {
            return Some(partition);
        }
        let applied = change.decode().and_then(|change| self.apply(id, (number, partition), &change));
        if applied.is_none() {
            tracing::error!("a change of another node's transaction cannot be understood");
        }
        applied
    }

    /// Makes a `change` that is not in place, as this node has taken the partition over or has undone it for a snapshot.
    fn apply(
        &mut self,
        id: TransactionId,
        (number, partition): (u8, Guard<'n>),
        change: &PartitionChange,
    ) -> Option<Guard<'n>> {
        if change.effects.is_empty() && change.events.is_empty() {
            return Some(partition);
        }
        let state = self.state();
        let mut replayer = Replayer::new(self.state());
        replayer.author =
            Author { node: if id.node == state.cluster.me() { 0 } else { id.node }, client: change.client };
        replayer.change(state, self.net.worker().stats(), number, partition, change, &mut self.ready.keys)
    }

    /// Commits what the ordered transaction `id` has done in its turn. It must have been resumed in this partition,
    /// which is one of its `partitions`.
    pub(in crate::transaction) fn end_turn(
        &mut self,
        id: TransactionId,
        (number, partition): (u8, &mut Partition),
        partitions: PartitionSet,
        record: &Record,
        announcing: Option<Announcing>,
    ) {
        let state = self.state();
        let bytes = record.results.len();
        let effects = partition.keep_changes(state);
        let since_ns = state.cluster.now_ns();
        if let Some(announcing) = announcing {
            announcing.tell(state, id, partition);
        }
        // Results that do not fit are not stored. A coordinator that misses the answer then reports an unknown outcome.
        let fits = bytes < shoal_protocol::resp::Output::SHARE_MIN || state.has_room_for_record(bytes, 0);
        let results = if fits { record.results.clone() } else { Vec::new() };
        let kept = Record { results, changes: record.changes.clone(), ..*record };
        let decision = Decision { partitions, record: Some(kept), since_ns };
        self.replicate((number, partition), Haste::NowUnawaited, |out| {
            out.extend(effects);
            decision.write(out, id);
        });
        let ledger = partition.ledger_mut();
        ledger.decisions.insert(id, decision);
        let claim = ledger.claim_mut(id).expect("it has its turn");
        claim.enter(Stage::Unconfirmed);
        claim.since_ns = since_ns;
        claim.waits = None;
        self.note_release(partition);
    }

    /// [`Response::confirm`] after `id` has had its turn in these `partitions`. Once the replicas have its changes, its
    /// claims are removed.
    pub(in crate::transaction) async fn confirm_turn(
        self,
        id: TransactionId,
        partitions: PartitionSet,
        answer: Answer,
    ) -> Answer {
        let net = self.net;
        let answer = self.confirm(answer).await;
        if answer != Answer::Unknown {
            for (_, mut partition) in enter(net, partitions).await {
                partition.ledger_mut().claims.retain(|claim| claim.id != id || claim.holds());
            }
        }
        answer
    }
}

/// Answers [`Ask::Release`](crate::state::transaction::Ask::Release).
pub(crate) async fn release(net: &Net, id: TransactionId, partitions: PartitionSet) -> Answer {
    let cluster = &net.worker().state.cluster;
    let mut response = Response::new(net);
    // The release may overtake the step that it is for, which must then lock nothing.
    if !partitions.is_empty() {
        cluster.reserving.cancel(id);
    }
    let mut had_all_claims = true;
    for (_, mut partition) in enter(net, partitions).await {
        had_all_claims &= partition.release(id);
        response.note_release(&mut partition);
    }
    if had_all_claims {
        cluster.reserving.forget(id);
    }
    response.wake();
    Answer::Done
}

/// Ends the aborted transaction `id` in these `partitions`, which may have voted for it.
pub(super) async fn abort(net: &Net, id: TransactionId, partitions: PartitionSet) -> Answer {
    let cluster = &net.worker().state.cluster;
    let mut response = Response::new(net);
    // This need not wait for the disk: if a power cut restores the vote, a poll finds the transaction aborted again.
    response.syncs = false;
    let mut answer = Answer::Done;
    cluster.reserving.cancel(id);
    let mut had_all_claims = true;
    for (number, mut partition) in enter(net, partitions).await {
        had_all_claims &= partition.claim(id).is_some();
        partition.release(id);
        if !cluster.has_lease() || !leads(&partition) {
            answer = Answer::Elsewhere;
        } else if partition.claim(id).and_then(Claim::prepared).is_some() {
            partition.abort(id);
            response.replicate((number, &mut partition), Haste::NowUnawaited, |out| {
                effect::write_finish(out, id, false)
            });
        }
        response.note_release(&mut partition);
    }
    if had_all_claims {
        cluster.reserving.forget(id);
    }
    response.confirm(answer).await
}

/// Answers [`Ask::AwaitDisk`](crate::state::transaction::Ask::AwaitDisk).
pub(super) async fn await_disk(net: &Net) -> Answer {
    const INTERVAL: Duration = Duration::from_millis(50);
    /// These checks take a little longer than the regular sync of `appendfsync everysec`. After them, a sync is forced.
    const MAX_CHECKS: usize = 24;
    let log = &net.worker().state.log;
    let goal = log.strict_goal(log.end());
    for _ in 0..MAX_CHECKS {
        if !log.is_on() || log.has_reached(goal) {
            return Answer::Done;
        }
        net.sleep(INTERVAL).await;
    }
    if within(net, OUTCOME_TIMEOUT, log.reach(goal)).await == Some(true) {
        Answer::Done
    } else {
        Answer::Busy
    }
}

/// Answers [`Ask::ForgetAll`](crate::state::transaction::Ask::ForgetAll). Nothing relies on that, so the answer waits
/// for nobody.
pub(in crate::transaction) async fn forget(net: &Net, mut decisions: Vec<(TransactionId, u8)>) -> Answer {
    // Keep a decision while changes to search indexes depend on it: whoever ends those has yet to ask for it.
    let definitions = net.worker().state.search.now();
    decisions.retain(|(id, _)| definitions.undecided().all(|(_, owner)| owner.id != *id));
    decisions.sort_unstable_by_key(|(_, number)| *number);
    for of_partition in decisions.chunk_by(|(_, one), (_, other)| one == other) {
        let Some((number, mut partition)) =
            enter_served(net, PartitionSet::from_iter([of_partition[0].1])).await.pop()
        else {
            continue;
        };
        for (id, _) in of_partition {
            if partition.ledger_mut().decisions.remove(id).is_some() {
                partition.effect(|out| effect::write_forget(out, *id));
            }
        }
        if let Some(replication) = &mut partition.replication {
            replication.commit_with(number, Haste::NowUnawaited);
        }
    }
    Answer::Done
}
