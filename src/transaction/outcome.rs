//! Finds out the outcome of a transaction from its partitions, and tells them. The coordinator does this, and so does
//! any participant that no longer hears from the coordinator.
//!
//! A transaction is committed once all its partitions have voted, as in CockroachDB's parallel commits; a delegated
//! one, once its decider has run it. A partition that says [`Status::Aborted`] never votes later, so all who ask come
//! to the same verdict.
//!
//! Invariant: a partition remembers a commit until all others have made it, and the coordinator no longer needs the
//! results.
//!
//! A silent node that has no copy of an ordered transaction's keys delays it by `BYSTANDER_DELAY` and at least a round
//! trip. The transaction waits for that node's failover only if an earlier one in its partitions needs the node.

use super::{Net, OUTCOME_TIMEOUT, RETRY_DELAY, ask};
use crate::cluster::metadata::NodeId;
use crate::cluster::numbered::Numbered;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Affected, Answer, Ask, Ballot, Place, Record, Status, TransactionId};
use futures_util::future::{Either, join_all, select};
use std::pin::pin;
use std::time::Duration;

/// How long to wait for a *bystander*, a primary that takes no part in a transaction, after the participants have
/// answered. The transaction then tries to do without it.
const BYSTANDER_DELAY: Duration = Duration::from_millis(10);

/// What partitions have said of a transaction.
pub(super) type Statuses = VecMap<u8, Status>;

/// The outcome of a transaction.
pub(super) enum Verdict {
    /// Committed, with the record that the partitions need in order to apply it.
    Committed(Record),
    Aborted,
}

impl Verdict {
    /// The outcome that follows from the `statuses` of a transaction with this `ballot`; `None` if it depends on
    /// partitions that have not answered or voted.
    pub(super) fn of(ballot: &Ballot, statuses: &Statuses) -> Option<Verdict> {
        let of_voters = || ballot.voters().iter().map(|voter| statuses.get(&voter));
        if let Some(Status::Committed(record)) =
            of_voters().flatten().find(|status| matches!(status, Status::Committed(_)))
        {
            return Some(Verdict::Committed(Record {
                place: record.place,
                changes: record.changes.clone(),
                ..Record::default()
            }));
        }
        if of_voters().all(|status| matches!(status, Some(Status::Voted(_)))) {
            let place = of_voters().filter_map(|status| status?.record()?.place).max();
            return Some(Verdict::Committed(Record { place, ..Record::default() }));
        }
        of_voters().any(|status| status == Some(&Status::Aborted)).then_some(Verdict::Aborted)
    }
}

/// Paces the attempts to reach partitions that have no node at present.
#[derive(Default)]
pub(super) struct Retries {
    first_ns: Option<u64>,
}

impl Retries {
    /// Waits before the next retry; false once the time for retries is over.
    pub(super) async fn again(&mut self, net: &Net) -> bool {
        let now_ns = net.worker().state.cluster.now_ns();
        let waited = Duration::from_nanos(now_ns - *self.first_ns.get_or_insert(now_ns));
        net.sleep(waited.clamp(Duration::from_millis(1), RETRY_DELAY)).await;
        waited < OUTCOME_TIMEOUT
    }
}

/// Groups `partitions` by their primaries. Partitions that no node serves are left out.
pub(super) fn primaries(net: &Net, partitions: PartitionSet) -> VecMap<NodeId, PartitionSet> {
    let map = net.worker().state.cluster.local_map();
    let mut shares = VecMap::<NodeId, PartitionSet>::new();
    for partition in partitions.iter() {
        if let Some(node) = map.primary(partition).filter(|node| map.serves(*node)) {
            shares.entry(node).or_default().insert(partition);
        }
    }
    shares
}

/// Asks the primaries of `partitions` about their shares, all at once.
async fn ask_all(net: &Net, partitions: PartitionSet, question: impl Fn(PartitionSet) -> Ask) -> Vec<Answer> {
    join_all(primaries(net, partitions).into_iter().map(|(node, share)| ask(net, node, question(share))))
        .await
}

fn statuses_in(answers: Vec<Answer>) -> impl Iterator<Item = (u8, Status)> {
    answers
        .into_iter()
        .flat_map(|answer| if let Answer::Statuses(statuses) = answer { statuses } else { Vec::new() })
}

/// Asks `partitions` for the status of `id`, and aborts it in those that have not voted.
pub(super) async fn poll(net: &Net, id: TransactionId, partitions: PartitionSet) -> Statuses {
    statuses_in(
        ask_all(net, partitions, |partitions| Ask::Poll { id, partitions, place: None, gives_up: true })
            .await,
    )
    .collect()
}

/// Raises the horizons to the `place` of `id`, and asks all its `partitions` for its status; `None` if a node whose
/// horizon is needed has not answered.
pub(super) async fn raise(
    net: &Net,
    id: TransactionId,
    partitions: PartitionSet,
    place: Place,
) -> Option<Statuses> {
    let cluster = &net.worker().state.cluster;
    // An older map may lack primaries that would propose a lower place.
    if cluster.version() < place.version {
        return None;
    }
    let shares = primaries(net, partitions);
    let map = cluster.local_map();
    let is_bystander = |node: &NodeId| {
        !shares.contains_key(node) && (0..=u8::MAX).any(|number| map.primary(number) == Some(*node))
    };
    let bystanders = Vec::from_iter(map.serving_nodes().filter(is_bystander));
    drop(map);
    let raise_at =
        |node, partitions| ask(net, node, Ask::Poll { id, partitions, place: Some(place), gives_up: false });
    let all_raised = |answers: &[Answer]| answers.iter().all(|answer| matches!(answer, Answer::Statuses(_)));
    let mut ask_bystanders =
        pin!(join_all(bystanders.into_iter().map(|node| raise_at(node, PartitionSet::default()))));
    let mut ask_participants = pin!(join_all(shares.iter().map(|(node, share)| raise_at(*node, *share))));
    let (answers, from_bystanders) = match select(ask_participants.as_mut(), ask_bystanders.as_mut()).await {
        Either::Left((answers, _)) => (answers, None),
        Either::Right((from_bystanders, _)) => (ask_participants.await, Some(from_bystanders)),
    };
    if !all_raised(&answers) {
        return None;
    }
    let mut without_bystanders = pin!(async {
        net.sleep(BYSTANDER_DELAY).await;
        Box::pin(raise_earlier(net, partitions, place)).await
    });
    let is_raised = match from_bystanders {
        Some(from_bystanders) => all_raised(&from_bystanders) || without_bystanders.await,
        None => match select(ask_bystanders.as_mut(), without_bystanders.as_mut()).await {
            Either::Left((from_bystanders, _)) => all_raised(&from_bystanders) || without_bystanders.await,
            Either::Right((is_raised, _)) => is_raised || all_raised(&ask_bystanders.await),
        },
    };
    is_raised.then(|| statuses_in(answers).collect())
}

/// Raises only the horizons that must reach `place` before a transaction runs in these `partitions`: theirs, those of
/// the transactions before it there, and so on. That takes a round for each link of the chain. False if one is not
/// raised.
async fn raise_earlier(net: &Net, partitions: PartitionSet, place: Place) -> bool {
    let mut raised = PartitionSet::default();
    let mut next = partitions;
    while !next.is_empty() {
        let shares = primaries(net, next);
        let unserved = shares.values().fold(next, PartitionSet::without);
        if !unserved.is_empty() {
            return false;
        }
        raised.extend(&next);
        for answer in
            join_all(shares.into_iter().map(|(node, share)| ask(net, node, Ask::Earlier(place, share)))).await
        {
            let Answer::Earlier(further) = answer else { return false };
            next.extend(&further);
        }
        next = next.without(&raised);
    }
    true
}

/// Has `partitions` invalidate what the committed `id` has changed; false if some leave that to their commit.
pub(super) async fn invalidate(net: &Net, id: TransactionId, partitions: PartitionSet) -> bool {
    let is_served = primaries(net, partitions).values().fold(partitions, PartitionSet::without).is_empty();
    let answers = ask_all(net, partitions, |share| Ask::Invalidate(id, share)).await;
    is_served && answers.iter().all(Answer::is_done)
}

/// Tells `partitions` to commit `id` with this `record`, and returns the statuses that have results; `None` if some have no node for
/// too long. If the record has a place, the horizons must have been raised to it.
pub(super) async fn commit(
    net: &Net,
    id: TransactionId,
    mut partitions: PartitionSet,
    record: &Record,
    awaited: Affected,
) -> Option<Statuses> {
    let question = |partitions: PartitionSet| {
        let changes =
            record.changes.iter().filter(|(number, _)| partitions.contains(*number)).cloned().collect();
        Ask::Commit { id, partitions, place: record.place, changes, awaited: Numbered(awaited) }
    };
    let mut statuses = Statuses::new();
    let mut retries = Retries::default();
    loop {
        let answers = ask_all(net, partitions, question).await;
        // Time spent waiting for other transactions has no limit, unless these may be waiting for a node.
        if answers.contains(&Answer::Busy) && net.worker().state.cluster.local_map().is_all_served() {
            retries = Retries::default();
        }
        for (number, status) in statuses_in(answers) {
            partitions = partitions.without(&PartitionSet::from_iter([number]));
            if status.record().is_some_and(|record| !record.results.is_empty()) {
                statuses.insert(number, status);
            }
        }
        if partitions.is_empty() {
            return Some(statuses);
        }
        if !retries.again(net).await {
            return None;
        }
    }
}

/// Sends [`Ask::Finish`] to the primaries of `partitions` until all have answered; false if some have no node for too
/// long.
pub(super) async fn finish(net: &Net, id: TransactionId, mut partitions: PartitionSet, commit: bool) -> bool {
    let mut retries = Retries::default();
    loop {
        let tell = |(node, share): (NodeId, PartitionSet)| async move {
            let answer = ask(net, node, Ask::Finish { id, partitions: share.iter().collect(), commit }).await;
            answer.is_done().then_some(share)
        };
        let finished = join_all(primaries(net, partitions).into_iter().map(tell)).await;
        partitions = finished.iter().flatten().fold(partitions, PartitionSet::without);
        if partitions.is_empty() || !retries.again(net).await {
            return partitions.is_empty();
        }
    }
}

/// Makes one attempt to end `id` without its coordinator. A partition that misses this finds out by itself.
pub(super) async fn settle(net: &Net, id: TransactionId, ballot: Ballot) {
    match Verdict::of(&ballot, &poll(net, id, ballot.voters()).await) {
        Some(Verdict::Committed(record)) => {
            if let Some(place) = record.place
                && raise(net, id, ballot.partitions, place).await.is_none()
            {
                return;
            }
            commit(net, id, ballot.partitions, &record, Affected::default()).await;
        }
        Some(Verdict::Aborted) => {
            finish(net, id, ballot.partitions, false).await;
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Aborted, Committed, Open, Voted};
    use super::*;
    use crate::state::transaction::{PartitionChange, Sequencer};

    fn at(tick: u64) -> Record {
        Record { place: Some(Sequencer::default().propose(1, tick * 1000)), ..Record::default() }
    }

    /// The verdict on a transaction of partitions 0 to 2, of which the first have `told` this.
    fn verdict(decider: Option<u8>, told: &[Status]) -> Status {
        let ballot = Ballot { partitions: PartitionSet::from_iter(0..3), decider, is_ordered: true };
        let statuses: Statuses = (0..3).zip(told.iter().cloned()).collect();
        match Verdict::of(&ballot, &statuses) {
            Some(Verdict::Committed(record)) => Committed(record),
            Some(Verdict::Aborted) => Aborted,
            None => Open,
        }
    }

    #[test]
    fn all_votes_commit_at_the_highest_proposal() {
        assert_eq!(verdict(None, &[Voted(at(1)), Voted(at(3)), Voted(at(2))]), Committed(at(3)));
        assert_eq!(verdict(None, &[Voted(at(1)), Voted(at(3)), Open]), Open);
        assert_eq!(verdict(None, &[Voted(at(1)), Voted(at(3))]), Open);
        assert_eq!(verdict(None, &[Voted(at(1)), Aborted]), Aborted);
    }

    #[test]
    fn a_commit_outweighs_a_partition_that_has_forgotten_it() {
        assert_eq!(verdict(None, &[Aborted, Committed(at(3))]), Committed(at(3)));
    }

    #[test]
    fn only_its_decider_settles_a_delegated_transaction() {
        let record = Record { changes: vec![(0, PartitionChange::default())], ..at(3) };
        for status in [Open, Aborted, Committed(record)] {
            assert_eq!(verdict(Some(2), &[Voted(at(1)), Voted(at(2)), status.clone()]), status);
        }
        assert_eq!(verdict(Some(2), &[Aborted, Committed(at(3))]), Open);
    }
}
