//! Settles the two-phase commits that a log of 0.2.0 or 0.3.0 leaves open. A node never begins one.
//!
//! Such a transaction has no votes. All its changed partitions but one *prepare*, and then that one, the decider,
//! commits. Or all prepare as *partners*, and the transaction is committed once they have.

use super::{Response, enter, finish, leads, serves};
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::replication::{Haste, effect};
use crate::state::transaction::{Answer, Ask, Claim, Decision, Prepared, Stage, Terms, TransactionId};
use crate::transaction::{Net, ask_primary, outcome};
use futures_util::future::join_all;

/// Minimum time for which a decision is kept, in ns.
const KEEP_DECISION_NS: u64 = 20_000_000_000;

/// Answers [`Ask::Outcome`], once that is durable.
pub(super) async fn report(net: &Net, id: TransactionId, number: u8) -> Answer {
    let mut held = enter(net, PartitionSet::from_iter([number])).await;
    let mut response = Response::new(net);
    if !serves(response.state(), &held) {
        return Answer::Elsewhere;
    }
    let partition = &mut *held[0].1;
    let answer = outcome_at(partition, id);
    response.await_durable(partition);
    drop(held);
    response.confirm(answer).await
}

/// The outcome of `id` at its decider or one of its partners. What has not been prepared here never will be.
fn outcome_at(partition: &Partition, id: TransactionId) -> Answer {
    if partition.ledger().is_some_and(|ledger| ledger.decisions.contains_key(&id)) {
        return Answer::Committed;
    }
    match partition.claim(id).and_then(Claim::prepared).map(|prepared| &prepared.terms) {
        Some(Terms::TwoPhase { partners, .. }) if !partners.is_empty() => Answer::Prepared(partners.clone()),
        _ => Answer::Aborted,
    }
}

/// Applies the changes that the committed transaction `id` has prepared in `partitions`.
pub(super) async fn apply(net: &Net, id: TransactionId, partitions: PartitionSet) -> Answer {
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
        let Prepared { change, terms: Terms::TwoPhase { partners, .. } } = &mut **prepared else { continue };
        let change = std::mem::take(change);
        let others: PartitionSet = partners.iter().copied().filter(|other| *other != number).collect();
        let Some(mut partition) = response.keep_prepared(id, (number, partition), change) else {
            answer = Answer::Unknown;
            continue;
        };
        let mut effects = Vec::new();
        effect::write_finish(&mut effects, id, true);
        // Without a decision, the other partners would take the transaction for aborted.
        if !others.is_empty() {
            let since_ns = response.state().cluster.now_ns();
            let decision = Decision { partitions: others, record: None, since_ns };
            decision.write(&mut effects, id);
            partition.ledger_mut().decisions.insert(id, decision);
        }
        response.replicate((number, &mut partition), Haste::Now, |out| out.extend(effects));
    }
    response.confirm(answer).await
}

/// This node's part in a two-phase commit whose coordinator has stopped driving it.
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
            if age_ns > KEEP_DECISION_NS && outcome::finish(net, id, others, true).await {
                finish::forget(net, vec![(id, number)]).await;
            }
        }
    }
}
