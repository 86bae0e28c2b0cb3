//! Commits an attempt, on all nodes or none, or ends it without any change.
//!
//! There must be a moment at which the transaction has held all its locks, and it takes effect as of that moment. A
//! vote makes a partition's locks outlast a failover, so all nodes can lock, run and vote at once. A transaction that
//! only reads has no votes: it confirms its locks after the last one was taken. No clock is needed for either.
//!
//! Invariant: the outcome counts as unknown only if no node can be asked for it any more.

use super::{Abort, Attempt, Phase, Way};
use crate::cluster::metadata::NodeId;
use crate::state::cluster::gateways::FORGET_NS;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Affected, Answer, Ask, Ballot, End, Record, Stepped};
use crate::transaction::outcome::{self, Retries, Statuses, Verdict};
use crate::transaction::{ANSWER_TIMEOUT, Task, UPSTREAM_TIMEOUT, ask, begin_now, forgetting, within};
use futures_util::future::{join, join_all};
use std::rc::Rc;
use tokio::sync::oneshot;

/// Whether an attempt was committed.
pub(in crate::transaction) enum Committed {
    Yes,
    No(Abort),
    Unknown,
}

/// Why a commit has not succeeded.
pub(in crate::transaction) enum CommitError {
    /// The attempt is certainly not committed.
    Aborted(Abort),
    /// The attempt may be committed, or is committed and its results are lost.
    Unknown,
}

impl From<Abort> for CommitError {
    fn from(abort: Abort) -> CommitError {
        CommitError::Aborted(abort)
    }
}

impl Attempt {
    /// Runs `work`, which commits, in a task of its own, so that it goes on if the client disconnects. Otherwise the
    /// partitions that have voted would stay locked until they notice that the coordinator has given up. `None` if the
    /// worker ends first.
    pub(in crate::transaction) async fn detached<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(&mut Attempt) -> T + 'static,
    ) -> Option<T> {
        let mut attempt = self.take();
        let (done, result) = oneshot::channel();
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
            Way::Delegated => unreachable!("its decider commits it"),
        };
        let committed = match result {
            Ok(()) => Committed::Yes,
            Err(CommitError::Unknown) => Committed::Unknown,
            Err(CommitError::Aborted(abort)) => return Committed::No(abort),
        };
        self.loans.keep();
        committed
    }

    /// Commits an attempt whose commands run before the vote.
    async fn commit_locked(&mut self) -> Result<(), CommitError> {
        self.leave_mirror(PartitionSet::ALL)?;
        // A node without partitions only has commands with invalid arguments. It casts no vote, so fetch their errors
        // first.
        let keyless = self.nodes_where(|_, member| member.partitions.is_empty());
        self.step_all(&keyless, End::Continue).await?;
        if self.is_plan_pending && !self.is_optimistic && self.nodes.len() > 1 {
            self.lock_all().await?;
        }
        if self.changed().is_empty() && !self.has_changed_indexes {
            return Ok(self.release().await?);
        }
        self.announce(false);
        if self.has_mostly_read() {
            // Only the work shows what changes. Even a read may remove keys.
            Box::pin(self.flush(|_| true)).await?;
            if self.changed().is_empty() {
                return Ok(Box::pin(self.release()).await?);
            }
            if self.has_mostly_read() {
                return Box::pin(self.commit_without_readers()).await;
            }
        }
        let ballot = Ballot { partitions: self.locks.partitions(), decider: None, is_ordered: false };
        let silent = self.vote(ballot).await?;
        if !silent.is_empty() {
            Box::pin(self.recover_results(ballot, &silent)).await?;
            // Their records do not say whom it affects.
            (self.awaits_commit, self.has_movers) = (true, true);
        }
        // A single partition has committed with its vote. Several keep their locks until they are told, so the client
        // can be answered before that: its next request waits for these locks.
        let is_alone = ballot.partitions.iter().count() == 1;
        let uncommitted = if is_alone { PartitionSet::default() } else { ballot.partitions };
        self.finish(ballot, uncommitted, Record::default()).await;
        Ok(())
    }

    /// Ends an attempt that has only read.
    pub(super) async fn release(&mut self) -> Result<(), Abort> {
        let me = self.state().cluster.me();
        let mut last = self.nodes_where(|node, member| node != me && !member.wanted.is_empty());
        if last.len() == 1 {
            // The last node to lock anything can release it in the same step.
            if self.is_optimistic {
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

    /// Asks all nodes to vote; returns those that have not answered.
    pub(super) async fn vote(&mut self, ballot: Ballot) -> Result<Vec<NodeId>, Abort> {
        let mut nodes = self.nodes_where(|_, member| !member.partitions.is_empty());
        let mut silent = Vec::new();
        self.phase = Phase::Closed;
        while !nodes.is_empty() {
            // Large replies arrive before their node votes, so this is the last moment to undo a pop.
            if !self.can_deliver() {
                self.phase = Phase::Failed;
                return Err(Abort::RepliesTooLarge);
            }
            let answers = self.send_steps(&nodes, End::Vote(ballot)).await;
            let mut result = Ok(());
            for (node, answer) in std::mem::take(&mut nodes).into_iter().zip(answers) {
                match answer {
                    Answer::Unknown => {
                        silent.push(node);
                        continue;
                    }
                    // The node's results were too large to be stored with a vote. Now that they are here, ask it again.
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
    async fn recover_results(&mut self, ballot: Ballot, silent: &[NodeId]) -> Result<(), CommitError> {
        let (_, statuses) = self.recover(ballot).await?;
        for node in silent {
            let first = self.enlisted(*node).partitions.iter().next().expect("it was asked to vote");
            self.note_stepped(*node, results_of::<Stepped>(&statuses, first)?)
                .map_err(|_| CommitError::Unknown)?;
        }
        Ok(())
    }

    /// Polls the voters for the outcome. After a commit it goes on until all have answered, as their statuses hold the
    /// results.
    pub(super) async fn recover(&mut self, ballot: Ballot) -> Result<(Record, Statuses), CommitError> {
        let mut statuses = Statuses::new();
        let mut retries = Retries::default();
        let mut unanswered = ballot.voters();
        loop {
            statuses.extend(outcome::poll(self.net(), self.id, unanswered).await);
            unanswered = unanswered.without(&statuses.keys().copied().collect());
            match Verdict::of(&ballot, &statuses) {
                Some(Verdict::Committed(record)) if unanswered.is_empty() => return Ok((record, statuses)),
                Some(Verdict::Aborted) if self.may_be_forgotten() => return Err(CommitError::Unknown),
                Some(Verdict::Aborted) => {
                    self.phase = Phase::Failed;
                    return Err(CommitError::Aborted(Abort::Unserved));
                }
                _ if retries.again(self.net()).await => {}
                _ => return Err(CommitError::Unknown),
            }
        }
    }

    /// Whether partitions that report it as aborted may in fact have committed and forgotten it. They keep a decision
    /// as long as a member may ask for it, but only for a limited time if the coordinator is a silent gateway.
    fn may_be_forgotten(&self) -> bool {
        self.state().cluster.is_gateway()
            && self.net().unix_ns().saturating_sub(self.origin.age) > FORGET_NS / 2
    }

    /// Tells the `uncommitted` partitions to commit with this `record`, after which all may forget the transaction.
    /// Cached keys are invalidated first (`participant/affected.rs`). The rest goes on in the background, unless the reply has to
    /// wait for an announcement, a blocked move, or [the commit](Attempt::awaits_commit).
    pub(super) async fn finish(&self, ballot: Ballot, uncommitted: PartitionSet, record: Record) {
        let net = Rc::clone(self.net());
        let (id, cached) = (self.id, self.cached);
        let running = self.running.clone();
        // The promise to a blocked client lasts until its own move has ended, so two opposite moves would wait for each other.
        let awaited = Affected { movers: self.has_movers && !self.is_blocking, ..Affected::default() };
        let is_awaited = self.messages.announcement.is_some() || self.awaits_commit || awaited.movers;
        let (mut done, finished) = (is_awaited || !cached.is_empty()).then(oneshot::channel::<()>).unzip();
        let finishing = async move {
            if !cached.is_empty() && Box::pin(outcome::invalidate(&net, id, cached)).await && !is_awaited {
                drop(done.take());
            }
            if outcome::commit(&net, id, uncommitted, &record, awaited).await.is_some() {
                forgetting::schedule(&net, id, ballot.partitions);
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

    /// Returns a task that undoes all changes and releases all locks; `None` if there is nothing to clean up.
    pub(in crate::transaction) fn abort(&mut self) -> Option<Task<'static, ()>> {
        let phase = std::mem::replace(&mut self.phase, Phase::Closed);
        if phase == Phase::Closed || self.nodes.is_empty() {
            return None;
        }
        let (mut voters, mut others) = (PartitionSet::default(), Vec::new());
        for (node, member) in self.nodes.iter() {
            if phase == Phase::Failed && !member.has_declined {
                voters.extend(&member.partitions);
            } else {
                others.push((*node, member.partitions));
            }
        }
        let net = Rc::clone(self.net());
        let id = self.id;
        let running = self.running.clone();
        Some(Box::pin(async move {
            // A participant that misses this asks whether the transaction still runs.
            let release = |(node, share): (NodeId, PartitionSet)| {
                within(
                    &net,
                    ANSWER_TIMEOUT,
                    ask(&net, node, Ask::Release { id, partitions: share.iter().collect() }),
                )
            };
            join(outcome::finish(&net, id, voters, false), join_all(others.into_iter().map(release))).await;
            drop(running);
        }))
    }
}

/// The results that `partition` has recorded. They are missing if it had no memory for them, or has lost all its
/// copies.
pub(super) fn results_of<T: serde::de::DeserializeOwned>(
    statuses: &Statuses,
    partition: u8,
) -> Result<T, CommitError> {
    let record = statuses.get(&partition).and_then(|status| status.record());
    record.and_then(|record| postcard::from_bytes(&record.results).ok()).ok_or(CommitError::Unknown)
}
