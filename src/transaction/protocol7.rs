//! All that transactions need only for a rolling upgrade from link protocol 7, and for the logs of that time.
//!
//! A node of protocol 7 locks whole partitions, keeps one prepared change for each, and knows no votes. While such a
//! node may serve, all coordinators lock whole partitions, and commit in two phases: all changed partitions but one
//! *prepare*, and then that one, the decider, commits. It remembers the decision for a limited time. An old node may
//! also have prepared *partners*, whose transaction is committed if all are prepared.

use super::attempt::{Abort, Attempt, CommitError, Phase};
use super::participant::{self, Response, enter, leads, serves};
use super::{Net, OUTCOME_TIMEOUT, RETRY_DELAY, ask, ask_primary, begin_now, join_all, outcome, within};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::replication::completions::{self, Began, Found};
use crate::state::replication::{Haste, effect};
use crate::state::transaction::{
    Answer, Ask, Claim, Decision, End, PartitionChange, Prepared, Stage, Step, Stepped, Terms, TransactionId,
    encode,
};
use std::rc::Rc;
use std::time::Duration;

/// Minimum time for which a decision is kept unless the coordinator says to forget it, in ns. The coordinator may still
/// ask for it.
const FORGET_DELAY_NS: u64 = 20_000_000_000;
/// For how long a decider is certain to remember a decision, in ns. Its clock may be faster by a tenth.
const REMEMBERED_NS: u64 = FORGET_DELAY_NS / 8 * 7;
/// How long a question about the outcome is first assumed to take, in ns.
const TRANSIT_NS: u64 = 5_000_000;
/// How long a step waits for the end of CLIENT PAUSE before it is refused. Its coordinator tries again at once.
const PAUSE_DELAY: Duration = Duration::from_millis(20);
/// How often an old node looks at this node's keys for a client that is blocked on several partitions.
const BLOCKED_INTERVAL: Duration = Duration::from_millis(250);

// The coordinator.

/// Commits `attempt`.
pub(super) async fn commit(attempt: &mut Attempt) -> Result<(), CommitError> {
    attempt.lock_all().await?;
    let changing =
        attempt.nodes.values().find_map(|member| member.changed.iter().chain(member.changing.iter()).next());
    let decider = attempt.index_decider.or(changing);
    attempt.phase = Phase::Failed;
    attempt.step_all(&attempt.nodes_where(|_, _| true), End::Prepare { decider }).await?;
    attempt.phase = Phase::Closed;
    let Some(decider) = decider else { return Ok(()) };
    let changed = attempt.nodes.values().flat_map(|member| member.changed.iter());
    let prepared: PartitionSet = changed.filter(|number| *number != decider).collect();
    let id = attempt.id;
    let net = Rc::clone(attempt.net());
    let began_ns = attempt.state().cluster.now_ns();
    let decide = Ask::Decide {
        id,
        decider,
        change: PartitionChange::default(),
        prepared: prepared.iter().collect(),
        within_ns: u64::MAX,
    };
    let answer = match ask(&net, attempt.runner_of(decider), decide).await {
        Answer::Unknown => recall(&net, id, decider, prepared.is_empty(), began_ns).await,
        answer => answer,
    };
    match answer {
        Answer::Done | Answer::Committed => {}
        Answer::Unknown => return Err(CommitError::Unknown),
        _ => {
            attempt.phase = Phase::Failed;
            return Err(CommitError::Aborted(Abort::Unserved));
        }
    }
    let running = attempt.running.clone();
    let finishing = async move {
        if outcome::finish(&net, id, prepared, true).await {
            net.worker().state.cluster.coordinated.note_forgettable(id, PartitionSet::from_iter([decider]));
        }
        drop(running);
    };
    begin_now(attempt.net(), Box::pin(finishing));
    Ok(())
}

/// After a lost answer to [`Ask::Decide`]: asks the decider until it repeats that answer, or at least tells the
/// outcome.
async fn recall(net: &Net, id: TransactionId, decider: u8, is_alone: bool, began_ns: u64) -> Answer {
    let age_ns = || net.worker().state.cluster.now_ns() - began_ns;
    let asking = async {
        let mut transit_ns = TRANSIT_NS;
        loop {
            let asked_ns = age_ns();
            let recall = Ask::Recall { id, decider, is_alone, age_ns: asked_ns + transit_ns };
            match ask_primary(net, decider, recall).await {
                // A decider also answers `Aborted` for a commit that it has forgotten.
                Answer::Aborted if age_ns() > REMEMBERED_NS => return Answer::Unknown,
                // The question took longer than assumed, so the decider may have dropped the record without knowing.
                // Ask again with a greater age.
                Answer::Aborted if is_alone && age_ns() > asked_ns + transit_ns => {
                    transit_ns = 2 * (age_ns() - asked_ns);
                }
                answer @ (Answer::Done | Answer::Committed | Answer::Aborted) => {
                    return answer;
                }
                Answer::Forgotten => return Answer::Unknown,
                // The decision was lost on its way, or may still arrive. Once the reservation is gone, it is refused.
                Answer::Undecided => {
                    ask_primary(net, decider, Ask::Release { id, partitions: vec![decider] }).await;
                }
                _ => net.sleep(RETRY_DELAY).await,
            }
        }
    };
    within(net, OUTCOME_TIMEOUT, asking).await.unwrap_or(Answer::Unknown)
}

// The participant.

/// Handles a message that only this protocol has.
pub(super) async fn answer(net: &Net, ask: Ask) -> Answer {
    let decider = match ask {
        Ask::WideStep(step) => {
            return match Box::pin(participant::answer(net, Ask::Step(step.into()))).await {
                Answer::Contended(_) => Answer::Busy,
                Answer::RepliesTooLarge | Answer::ChangesTooLarge => Answer::NoMemory,
                Answer::Paused => {
                    net.sleep(PAUSE_DELAY).await;
                    Answer::Busy
                }
                answer => answer,
            };
        }
        Ask::Finish { id, partitions, .. } => return finish(net, id, partitions.into_iter().collect()).await,
        Ask::Forget { id, decider } => return participant::finish::forget(net, vec![(id, decider)]).await,
        Ask::Decide { decider, .. } | Ask::Outcome { decider, .. } | Ask::Recall { decider, .. } => decider,
        _ => return Answer::Refused,
    };
    let mut held = enter(net, PartitionSet::from_iter([decider])).await;
    let mut response = Response::new(net);
    if !serves(response.state(), &held) {
        return Answer::Elsewhere;
    }
    let partition = &mut *held[0].1;
    let answer = match ask {
        Ask::Decide { id, prepared, .. } if partition.is_open_to(id) => {
            let effects = response.keep(id, (decider, partition));
            conclude(&mut response, id, (decider, partition), &prepared, effects);
            Answer::Done
        }
        Ask::Outcome { id, .. } => outcome_at(partition, id),
        Ask::Recall { id, is_alone, age_ns, .. } => {
            recall_at(partition, id, is_alone, age_ns, response.state().cluster.now_ns())
        }
        _ => Answer::Refused,
    };
    response.await_durable(partition);
    drop(held);
    response.confirm(answer).await
}

/// Carries out the end of `step`, whose partitions are `held`.
pub(super) fn prepare(response: &mut Response, step: &Step, held: &mut Held, stepped: Stepped) -> Answer {
    // A miss is an event without an effect. It waits for the outcome, too, or another attempt would repeat it.
    let has_changed = |partition: &Partition| {
        let uncommitted = partition.claim(step.id).and_then(|claim| claim.uncommitted.as_ref());
        uncommitted
            .is_some_and(|uncommitted| !uncommitted.effects.is_empty() || !uncommitted.events.is_empty())
    };
    let changed: PartitionSet =
        held.iter().filter(|(_, partition)| has_changed(partition)).map(|(number, _)| *number).collect();
    let decider = match step.end {
        End::Commit { decider, .. } if !changed.is_empty() => Some(decider),
        End::Prepare { decider } => decider,
        _ => None,
    };
    for (number, partition) in held {
        match decider {
            Some(decider) if decider == *number => response.replicate_plainly((*number, partition), |_| {}),
            Some(decider) if changed.contains(*number) => {
                response.prepare(
                    step,
                    (*number, partition),
                    Terms::Protocol7 { decider, partners: Vec::new() },
                );
            }
            _ => response.release_unchanged(step.id, (*number, partition)),
        }
    }
    let stepped =
        Stepped { changed: if decider.is_some() { changed } else { PartitionSet::default() }, ..stepped };
    if decider.is_none() && matches!(step.end, End::Commit { .. }) {
        Answer::Concluded(stepped)
    } else {
        Answer::Stepped(stepped)
    }
}

/// Applies the changes that the committed transaction `id` has prepared in `partitions`.
async fn finish(net: &Net, id: TransactionId, partitions: PartitionSet) -> Answer {
    let mut response = Response::new(net);
    let mut answer = Answer::Done;
    for (number, mut partition) in enter(net, partitions).await {
        if !leads(&partition) || !response.state().cluster.has_lease() {
            answer = Answer::Elsewhere;
            continue;
        }
        let Some(Claim { stage: Stage::Prepared(prepared), .. }) = partition.ledger_mut().claim_mut(id)
        else {
            response.await_durable(&mut partition);
            continue;
        };
        let Prepared { change, terms: Terms::Protocol7 { partners, .. } } = &mut **prepared else { continue };
        let change = std::mem::take(change);
        let others = Vec::from_iter(partners.iter().copied().filter(|other| *other != number));
        let Some((mut partition, applies)) = response.keep_prepared(id, (number, partition), &change) else {
            answer = Answer::Unknown;
            continue;
        };
        let mut effects = Vec::new();
        effect::write_finish(&mut effects, id, applies);
        conclude(&mut response, id, (number, &mut partition), &others, effects);
    }
    response.confirm(answer).await
}

/// Sends the `effects` that commit `id` in a partition, which remembers that for the `others`.
fn conclude(
    response: &mut Response,
    id: TransactionId,
    (number, partition): (u8, &mut Partition),
    others: &[u8],
    mut effects: Vec<u8>,
) {
    if let Some(replication) = &mut partition.replication {
        replication.complete(id.number, Some(&encode(&Answer::Done)));
    }
    let has_changed_indexes =
        response.state().search.now().undecided().any(|(_, owner)| (owner.id, owner.decider) == (id, number));
    if !others.is_empty() || has_changed_indexes {
        let decision = Decision {
            partitions: others.iter().copied().collect(),
            record: None,
            since_ns: response.state().cluster.now_ns(),
        };
        decision.write(&mut effects, id);
        partition.ledger_mut().decisions.insert(id, decision);
    }
    response.replicate((number, partition), Haste::Now, |out| out.extend(effects));
}

/// The outcome of `id` at its decider or one of its partners.
fn outcome_at(partition: &Partition, id: TransactionId) -> Answer {
    if partition.ledger().is_some_and(|ledger| ledger.decisions.contains_key(&id)) {
        return Answer::Committed;
    }
    match partition.claim(id).map(|claim| claim.prepared().map(|prepared| &prepared.terms)) {
        Some(None) => Answer::Undecided,
        Some(Some(Terms::Protocol7 { partners, .. })) if !partners.is_empty() => {
            Answer::Prepared(partners.clone())
        }
        _ => Answer::Aborted,
    }
}

/// Answers [`Ask::Recall`].
fn recall_at(
    partition: &mut Partition,
    id: TransactionId,
    is_alone: bool,
    age_ns: u64,
    now_ns: u64,
) -> Answer {
    let outcome = outcome_at(partition, id);
    let (Some(replication), Answer::Aborted | Answer::Committed) = (&mut partition.replication, &outcome)
    else {
        return outcome;
    };
    let mut find = |request| {
        let attempt = completions::Attempt { request, before: 1, is_followed: false };
        replication.completions.find(attempt, Began { version: None, age_ns }, now_ns)
    };
    // An old primary has recorded the results of its partners' step under the second number.
    match (find(id.number), find(id.number ^ 2)) {
        (Found::Answer(_), Found::Answer(answer)) | (Found::Answer(answer), _) => {
            postcard::from_bytes(&answer).unwrap_or(Answer::Forgotten)
        }
        (Found::Unknown, _) if is_alone && outcome == Answer::Aborted => Answer::Forgotten,
        (Found::Nothing | Found::Unknown, _) => outcome,
    }
}

/// This node's part in a transaction of protocol 7 whose coordinator has stopped driving it.
#[derive(Default)]
pub(super) struct Overdue {
    prepared: PartitionSet,
    /// The partitions that know the outcome: the partners, or the decider.
    voters: Vec<u8>,
    /// For each decision: its partition, the partitions that have to be told, and its age in ns.
    decisions: Vec<(u8, PartitionSet, u64)>,
}

impl Overdue {
    pub(super) fn add_prepared(&mut self, number: u8, decider: u8, partners: &[u8]) {
        self.prepared.insert(number);
        self.voters = if partners.is_empty() { vec![decider] } else { partners.to_vec() };
    }

    pub(super) fn add_decision(&mut self, number: u8, others: PartitionSet, age_ns: u64) {
        self.decisions.push((number, others, age_ns));
    }

    /// Ends transaction `id`, unless that depends on a partition that does not answer.
    pub(super) async fn settle(self, net: &Net, id: TransactionId) {
        let answers = join_all(
            self.voters.iter().map(|voter| ask_primary(net, *voter, Ask::Outcome { id, decider: *voter })),
        )
        .await;
        let commit = answers.contains(&Answer::Committed)
            || answers.iter().all(|answer| matches!(answer, Answer::Prepared(_)));
        if commit || answers.contains(&Answer::Aborted) {
            outcome::finish(net, id, self.prepared, commit).await;
        }
        for (number, others, age_ns) in self.decisions {
            if age_ns > FORGET_DELAY_NS && outcome::finish(net, id, others, true).await {
                participant::finish::forget(net, vec![(id, number)]).await;
            }
        }
    }
}

/// Answers [`Ask::Await`].
pub(super) async fn pause_blocked(net: &Net, id: TransactionId, partitions: Vec<u8>) -> Answer {
    participant::finish::release(net, id, partitions.into_iter().collect()).await;
    net.sleep(BLOCKED_INTERVAL).await;
    Answer::Done
}
