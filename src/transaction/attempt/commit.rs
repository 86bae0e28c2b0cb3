//! Commits an attempt, on all nodes or none, or ends it without any change.
//!
//! There must be a moment at which the transaction has held all its locks, and it takes effect as of that moment. A vote makes a partition's locks
//! outlast a failover, so all nodes can lock, run and vote at once. A transaction that only reads has no votes: it confirms its locks after the
//! last one was taken. No clock is needed for either.
//!
//! Invariant: the outcome counts as unknown only if no node can be asked for it any more.

use super::{Abort, Attempt, Phase, Way};
use crate::cluster::metadata::NodeId;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Answer, Ask, Ballot, End, Record, Stepped};
use crate::transaction::outcome::{self, Retries, Statuses, Verdict};
use crate::transaction::{
    ANSWER_TIMEOUT, Task, UPSTREAM_TIMEOUT, ask, begin_now, join_all, protocol7, within,
};
use std::rc::Rc;
use tokio::sync::oneshot;

/// Whether an attempt was committed.
pub(in crate::transaction) enum Committed {
    Yes,
    No(Abort),
    Unknown,
}

/// Why an attempt does not count as committed: `None` if it may be.
pub(in crate::transaction) type Doubt = Option<Abort>;

impl Attempt {
    /// Does `work` that commits. This goes on if the caller stops waiting, as its client has gone: what has
    /// voted would stay locked until the participants miss the coordinator. `None` if the worker ends first.
    pub(in crate::transaction) async fn detached<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(&mut Attempt) -> T + 'static,
    ) -> Option<T> {
        let (mut attempt, (done, result)) = (self.take(), oneshot::channel());
        self.net().spawn(Box::pin(async move {
            let committed = work(&mut attempt).await;
            let _ = done.send((attempt, committed));
        }));
        let (attempt, committed) = result.await.ok()?;
        *self = attempt;
        Some(committed)
    }

    /// Sends all remaining work and commits. The attempt keeps its results.
    pub(in crate::transaction) async fn commit(&mut self) -> Committed {
        let result = match self.way {
            Way::Locking => self.commit_locked().await,
            Way::Ordered => Box::pin(self.commit_shares()).await,
            Way::Protocol7 => Box::pin(protocol7::commit(self)).await,
            Way::Delegated => unreachable!("its decider commits it"),
        };
        match result {
            Err(Some(abort)) => return Committed::No(abort),
            Ok(()) | Err(None) => self.loans.keep(),
        }
        if result.is_ok() { Committed::Yes } else { Committed::Unknown }
    }

    async fn commit_locked(&mut self) -> Result<(), Doubt> {
        self.leave_mirror(PartitionSet::ALL)?;
        // A command whose arguments name no key only makes its error.
        let keyless = self.nodes_where(|_, member| member.partitions.is_empty());
        self.step_all(&keyless, End::Continue).await?;
        if self.is_plan_due && !self.is_hasty && self.nodes.len() > 1 {
            self.lock_all().await?;
        }
        let may_change =
            self.nodes.values().any(|member| !member.changed.is_empty() || !member.changing.is_empty());
        if !may_change && self.index_decider.is_none() {
            return Ok(self.release().await?);
        }
        let ballot = Ballot { partitions: self.locks.partitions(), decider: None, is_ordered: false };
        self.announce(false);
        let silent = self.vote(ballot).await?;
        if !silent.is_empty() {
            Box::pin(self.recover_results(ballot, &silent)).await?;
        }
        // A partition that is alone has committed with its vote. Whatever the reply lets a client do waits for the locks of the others.
        let is_alone = ballot.partitions.iter().count() == 1;
        self.finish(
            ballot,
            if is_alone { PartitionSet::default() } else { ballot.partitions },
            Record::default(),
        )
        .await;
        Ok(())
    }

    /// Ends an attempt that has only read.
    async fn release(&mut self) -> Result<(), Abort> {
        let me = self.state().cluster.me();
        let mut last = self.nodes_where(|node, member| node != me && !member.wanted.is_empty());
        if last.len() == 1 {
            // The last node to lock anything can release it in the same step.
            if self.is_hasty {
                self.lock_here().await?;
            }
            self.step_all(&last, End::Release).await?;
        } else {
            last.clear();
            self.lock_all().await?;
        }
        let others = self.nodes_where(|node, member| !last.contains(&node) && !member.partitions.is_empty());
        self.step_all(&others, End::Release).await?;
        self.phase = Phase::Closed;
        Ok(())
    }

    /// Has all nodes vote; returns those whose answer is missing.
    async fn vote(&mut self, ballot: Ballot) -> Result<Vec<NodeId>, Abort> {
        let (mut nodes, mut silent) =
            (self.nodes_where(|_, member| !member.partitions.is_empty()), Vec::new());
        self.phase = Phase::Closed;
        while !nodes.is_empty() {
            let (answers, mut result) = (self.send_steps(&nodes, End::Vote(ballot)).await, Ok(()));
            for (node, answer) in std::mem::take(&mut nodes).into_iter().zip(answers) {
                match answer {
                    Answer::Unknown => {
                        silent.push(node);
                        continue;
                    }
                    // Its results were too large to be recorded with a vote.
                    Answer::Stepped(_) => nodes.push(node),
                    _ => {}
                }
                result = result.and(self.note_answer(node, answer));
            }
            result.inspect_err(|_| self.phase = Phase::Failed)?;
        }
        Ok(silent)
    }

    /// Finds out whether the `silent` nodes have voted, and with what results.
    async fn recover_results(&mut self, ballot: Ballot, silent: &[NodeId]) -> Result<(), Doubt> {
        let (_, statuses) = self.recover(ballot).await?;
        for node in silent {
            let first = self.enlisted(*node).partitions.iter().next().expect("it was asked to vote");
            self.note_stepped(*node, results_of::<Stepped>(&statuses, first)?).map_err(|_| None)?;
        }
        Ok(())
    }

    /// Asks the voters until it is certain that the transaction is committed, and all have answered.
    pub(super) async fn recover(&mut self, ballot: Ballot) -> Result<(Record, Statuses), Doubt> {
        let (mut statuses, mut retries, mut left) = (Statuses::new(), Retries::default(), ballot.voters());
        loop {
            statuses.extend(outcome::poll(self.net(), self.id, left).await);
            left = left.without(&statuses.keys().copied().collect());
            match Verdict::of(&ballot, &statuses) {
                Some(Verdict::Committed(record)) if left.is_empty() => return Ok((record, statuses)),
                Some(Verdict::Aborted) => {
                    self.phase = Phase::Failed;
                    return Err(Some(Abort::Unserved));
                }
                _ if retries.again(self.net()).await => {}
                _ => return Err(None),
            }
        }
    }

    /// Has the partitions that are `left` commit by this `record`, and then all forget the transaction. That goes on in the background,
    /// unless they have something to announce.
    pub(super) async fn finish(&self, ballot: Ballot, left: PartitionSet, record: Record) {
        let (net, id, running) = (Rc::clone(self.net()), self.id, self.running.clone());
        let (done, finished) = self.messages.announcement.is_some().then(oneshot::channel::<()>).unzip();
        let finishing = async move {
            if outcome::commit(&net, id, left, &record).await.is_some() {
                net.worker().state.cluster.coordinated.note_known(id, ballot.partitions);
            }
            drop((running, done));
        };
        begin_now(self.net(), Box::pin(finishing));
        if let Some(finished) = finished {
            let _ = finished.await;
        }
    }

    /// Waits until the participants have tried to pass the committed writes upstream.
    pub(in crate::transaction) async fn await_upstream(&self) {
        let asked = self.nodes.keys().map(|node| ask(self.net(), *node, Ask::AwaitUpstream(self.id)));
        within(self.net(), UPSTREAM_TIMEOUT, join_all(asked)).await;
    }

    /// What undoes all changes and releases all locks, if that is needed.
    pub(in crate::transaction) fn abort(&mut self) -> Option<Task<'static, ()>> {
        let phase = std::mem::replace(&mut self.phase, Phase::Closed);
        if phase == Phase::Closed || self.nodes.is_empty() {
            return None;
        }
        let all = Vec::from_iter(self.nodes.iter().map(|(node, member)| (*node, member.partitions)));
        let (net, id, running) = (Rc::clone(self.net()), self.id, self.running.clone());
        Some(Box::pin(async move {
            if phase == Phase::Failed {
                outcome::finish(&net, id, all.iter().flat_map(|(_, share)| share.iter()).collect(), false)
                    .await;
            } else {
                // A participant that misses this asks whether the transaction still runs.
                let release = |(node, share): (NodeId, PartitionSet)| {
                    within(
                        &net,
                        ANSWER_TIMEOUT,
                        ask(&net, node, Ask::Release { id, partitions: share.iter().collect() }),
                    )
                };
                join_all(all.into_iter().map(release)).await;
            }
            drop(running);
        }))
    }
}

/// The results that `partition` has recorded. They are missing if it had no memory for them, or has lost all its copies.
pub(super) fn results_of<T: serde::de::DeserializeOwned>(
    statuses: &Statuses,
    partition: u8,
) -> Result<T, Doubt> {
    let record = statuses.get(&partition).and_then(|status| status.record());
    record.and_then(|record| postcard::from_bytes(&record.results).ok()).ok_or(None)
}
