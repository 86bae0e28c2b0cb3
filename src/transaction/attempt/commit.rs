//! Commits an attempt, on all nodes or none, or ends it without any change.
//!
//! Every partition must be confirmed to be still reserved after the last one was taken: then there was a moment at
//! which the transaction held them all, and it takes effect as of that moment. No clock is needed for this. If one node has
//! all partitions, it commits by itself (`participant/one_phase.rs`).
//!
//! Invariant: a transaction counts as committed only once its decision has reached all in-sync replicas of the decider,
//! or all its partners have prepared. Its outcome counts as unknown only if no node can be asked for it any more.

use super::{Abort, Attempt, Member};
use crate::cluster::metadata::NodeId;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Answer, Ask, End, FORGET_DELAY_NS, PartitionChange, TransactionId, Work};
use crate::transaction::participant::settle;
use crate::transaction::{
    ANSWER_TIMEOUT, Net, RETRY_DELAY, Task, UPSTREAM_TIMEOUT, ask, ask_primary, join_all, within,
};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// For how long the outcome of a transaction is asked for, or told, while no node serves a partition.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a decider is certain to remember a decision, in ns. Its clock may be faster by a tenth.
const REMEMBERED_NS: u64 = FORGET_DELAY_NS / 8 * 7;
/// How long a question about the outcome is first assumed to take, in ns.
const TRANSIT_NS: u64 = 5_000_000;

/// Partitions by their node.
type ByNode = Vec<(NodeId, PartitionSet)>;

/// Whether an attempt was committed.
pub(in crate::transaction) enum Committed {
    Yes,
    No(Abort),
    Unknown,
}

impl Attempt {
    /// Sends all remaining work and commits. This goes on if the caller stops waiting, as its client has gone: what is
    /// prepared would stay reserved until the participants miss the coordinator. The attempt keeps its results.
    pub(in crate::transaction) async fn commit_detached(&mut self) -> Committed {
        let (mut attempt, (done, result)) = (self.take(), oneshot::channel());
        self.net().spawn(Box::pin(async move {
            let committed = attempt.commit().await;
            let _ = done.send((attempt, committed));
        }));
        let Ok((attempt, committed)) = result.await else { return Committed::Unknown };
        *self = attempt;
        committed
    }

    /// Sends all remaining work and commits. The attempt keeps its results.
    pub(in crate::transaction) async fn commit(&mut self) -> Committed {
        let decider = match self.only_node() {
            Some((node, decider)) => match self.commit_at(node, decider).await {
                Some(committed) => return committed,
                None => Some((node, decider)),
            },
            None => match self.prepare().await {
                Ok(decider) => decider,
                Err(abort) => return Committed::No(abort),
            },
        };
        let Some((node, decider, prepared)) = self.note_prepared(decider) else {
            self.loans.keep();
            return Committed::Yes;
        };
        let (id, net, began_ns) = (self.id, Rc::clone(self.net()), self.state().cluster.now_ns());
        let (change, all) = (PartitionChange::default(), prepared.iter().flat_map(|(_, own)| own.iter()));
        let decide = Ask::Decide { id, decider, change, prepared: all.collect(), within_ns: u64::MAX };
        let answer = match ask(&net, node, decide).await {
            Answer::Unknown => Box::pin(recall(&net, id, decider, prepared.is_empty(), began_ns)).await,
            answer => answer,
        };
        match answer {
            Answer::Done | Answer::Committed => {}
            // The prepared participants ask for the outcome.
            Answer::Unknown => return self.leave(Committed::Unknown),
            _ => return Committed::No(Abort::Unserved),
        }
        if !prepared.is_empty() {
            let running = Rc::clone(&self.running);
            let finishing = async move {
                if finish(&net, id, prepared, true).await {
                    net.worker().state.cluster.coordinated.note_known(id, decider);
                }
                drop(running);
            };
            // Whatever the reply lets a client do waits for the prepared partitions.
            self.net().spawn(Box::pin(finishing));
        }
        self.leave(Committed::Yes)
    }

    /// Waits until the participants have tried to pass the committed writes upstream.
    pub(in crate::transaction) async fn await_upstream(&self) {
        let asked = self.nodes.keys().map(|node| ask(self.net(), *node, Ask::AwaitUpstream(self.id)));
        within(self.net(), UPSTREAM_TIMEOUT, join_all(asked)).await;
    }

    /// The node and the decider, if there is no other node and something may change.
    fn only_node(&self) -> Option<(NodeId, u8)> {
        if self.nodes.len() == 1 { self.choose_decider(None) } else { None }
    }

    /// Has the only `node` commit; `None` if it has only prepared.
    async fn commit_at(&mut self, node: NodeId, decider: u8) -> Option<Committed> {
        let epoch = self.state().cluster.local_map().partitions[usize::from(decider)].epoch;
        let (step, began_ns) =
            (self.next_step(node, End::Commit { decider, epoch }), self.state().cluster.now_ns());
        let needs_results = step.work.iter().any(Work::has_output);
        let answer = match ask(self.net(), node, Ask::Step(step)).await {
            Answer::Unknown => match Box::pin(recall(self.net(), self.id, decider, true, began_ns)).await {
                Answer::Done | Answer::Committed if !needs_results => {
                    return Some(self.leave(Committed::Yes));
                }
                answer @ (Answer::Concluded(_) | Answer::Aborted) => answer,
                _ => return Some(self.leave(Committed::Unknown)),
            },
            answer => answer,
        };
        // Only now may it be aborted: while the answer was open, all partners may have prepared, which commits it.
        self.may_be_prepared = matches!(answer, Answer::Stepped(_) | Answer::Aborted);
        let is_concluded = matches!(answer, Answer::Concluded(_));
        match self.note_answer(node, answer) {
            Ok(()) => is_concluded.then(|| self.leave(Committed::Yes)),
            Err(abort) => Some(Committed::No(abort)),
        }
    }

    /// Notes that nothing is left to release or undo.
    fn leave(&mut self, committed: Committed) -> Committed {
        self.loans.keep();
        self.nodes.values_mut().for_each(|member| (member.held, member.wanted) = Default::default());
        committed
    }

    /// The first phase. Returns the decider with its node, if anything may have changed.
    async fn prepare(&mut self) -> Result<Option<(NodeId, u8)>, Abort> {
        let mut locking = self.nodes_where(|_, member| !member.wanted.is_empty());
        // The last node to reserve anything can prepare in the same step.
        let mut last = locking.pop();
        for node in locking {
            self.step(node, End::Continue).await?;
        }
        let decider = self.choose_decider(last);
        let end = End::Prepare { decider: decider.map(|(_, partition)| partition) };
        let kept = PartitionSet::from_iter(decider.map(|(_, partition)| partition));
        let preparing =
            self.nodes_where(|_, it| !(kept.includes(&it.changed) && kept.includes(&it.changing)));
        // The others cannot begin before it has reserved, and should not wait for its replicas as well.
        if let Some(last) = last.take_if(|last| preparing.len() > 1 && preparing.contains(last)) {
            self.step(last, End::Continue).await?;
        }
        self.may_be_prepared = decider.is_some();
        if let Some(last) = last {
            self.step(last, end).await?;
        }
        // The decision confirms the decider's own reservation.
        let only_decides = |node: NodeId, member: &Member| {
            let is_all =
                |(own, partition)| own == node && member.held == PartitionSet::from_iter([partition]);
            member.work.is_empty() && !member.changed.is_empty() && decider.is_some_and(is_all)
        };
        let others = self.nodes_where(|node, member| Some(node) != last && !only_decides(node, member));
        self.step_all(&others, end).await.map(|()| decider)
    }

    /// Notes what the first phase has released. Returns the `decider` with its node, and the prepared partitions by node; `None`
    /// if nothing has changed.
    fn note_prepared(&mut self, decider: Option<(NodeId, u8)>) -> Option<(NodeId, u8, ByNode)> {
        let is_unchanged = self.nodes.values().all(|member| member.changed.is_empty());
        let kept = PartitionSet::from_iter(decider.map(|(_, partition)| partition));
        for member in self.nodes.values_mut() {
            // All other partitions were released.
            member.held = member
                .held
                .iter()
                .filter(|own| member.changed.contains(*own) || kept.contains(*own))
                .collect();
        }
        self.may_be_prepared &= !is_unchanged;
        let prepared = self.nodes.iter().map(|(node, member)| (*node, member.changed.without(&kept)));
        let prepared = prepared.filter(|(_, partitions)| !partitions.is_empty()).collect();
        decider.filter(|_| !is_unchanged).map(|(node, partition)| (node, partition, prepared))
    }

    fn nodes_where(&self, holds: impl Fn(NodeId, &Member) -> bool) -> Vec<NodeId> {
        self.nodes.iter().filter(|(node, member)| holds(**node, member)).map(|(node, _)| *node).collect()
    }

    /// A partition that has changed or is about to, with its node. It is best on a node other than `last`, whose step
    /// prepares anyway, and then on this node: either saves a round trip.
    fn choose_decider(&self, last: Option<NodeId>) -> Option<(NodeId, u8)> {
        let candidates = self.nodes.iter().filter_map(|(node, member)| {
            Some((*node, member.changed.iter().chain(member.changing.iter()).next()?))
        });
        candidates.min_by_key(|(node, _)| (Some(*node) == last, *node != self.id.node))
    }

    /// Carries out steps that reserve nothing on several nodes at once.
    async fn step_all(&mut self, nodes: &[NodeId], end: End) -> Result<(), Abort> {
        let steps: Vec<_> = nodes.iter().map(|node| self.next_step(*node, end)).collect();
        let send = |(node, step): (&NodeId, _)| ask(self.net(), *node, Ask::Step(step));
        let answers = join_all(nodes.iter().zip(steps).map(send)).await;
        nodes.iter().zip(answers).try_for_each(|(node, answer)| self.note_answer(*node, answer))
    }

    /// What undoes all changes and releases all partitions, if there are any.
    pub(in crate::transaction) fn abort(&mut self) -> Option<Task<'static, ()>> {
        let mut all: Vec<(NodeId, PartitionSet)> = Vec::new();
        for (node, member) in std::mem::take(&mut self.nodes) {
            let mut partitions = member.held;
            // A step whose answer was lost may have reserved these.
            partitions.extend(&member.wanted);
            all.extend((!partitions.is_empty()).then_some((node, partitions)));
        }
        if all.is_empty() {
            return None;
        }
        let (net, id, running) = (Rc::clone(self.net()), self.id, Rc::clone(&self.running));
        let may_be_prepared = self.may_be_prepared;
        Some(Box::pin(async move {
            if may_be_prepared {
                finish(&net, id, all, false).await;
            } else {
                // A participant that misses this asks whether the transaction still runs.
                let release = |(node, partitions): (NodeId, PartitionSet)| {
                    let release = Ask::Release { id, partitions: partitions.iter().collect() };
                    within(&net, ANSWER_TIMEOUT, ask(&net, node, release))
                };
                join_all(all.into_iter().map(release)).await;
            }
            drop(running);
        }))
    }
}

/// Asks the decider until it says what it has answered, or at least the outcome.
async fn recall(net: &Net, id: TransactionId, decider: u8, is_alone: bool, began_ns: u64) -> Answer {
    let age_ns = || net.worker().state.cluster.now_ns() - began_ns;
    let asking = async {
        let mut transit_ns = TRANSIT_NS;
        loop {
            let asked_ns = age_ns();
            let recall = Ask::Recall { id, decider, is_alone, age_ns: asked_ns + transit_ns };
            match ask_primary(net, decider, recall).await {
                // A decider says the same of a decision that it has forgotten.
                Answer::Aborted if age_ns() > REMEMBERED_NS => return Answer::Unknown,
                // The decision was older than the decider was told, so its record may have been dropped.
                Answer::Aborted if is_alone && age_ns() > asked_ns + transit_ns => {
                    transit_ns = 2 * (age_ns() - asked_ns);
                }
                answer @ (Answer::Done | Answer::Committed | Answer::Concluded(_) | Answer::Aborted) => {
                    return answer;
                }
                Answer::Prepared(partners) => {
                    settle(net, id, &partners).await;
                    net.sleep(Duration::from_millis(1)).await;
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

/// Tells the nodes of these partitions the outcome; returns whether all know it. A prepared partition that misses this
/// asks the decider, or is told by it.
async fn finish(net: &Net, id: TransactionId, all: Vec<(NodeId, PartitionSet)>, commit: bool) -> bool {
    let tell = |(node, partitions): (NodeId, PartitionSet)| async move {
        let finish = Ask::Finish { id, partitions: partitions.iter().collect(), commit };
        within(net, ANSWER_TIMEOUT, ask(net, node, finish)).await.is_some_and(|answer| answer.is_done())
            || within(net, OUTCOME_TIMEOUT, Box::pin(finish_later(net, id, partitions, commit)))
                .await
                .is_some()
    };
    join_all(all.into_iter().map(tell)).await.into_iter().all(|knows| knows)
}

/// Tells the next primaries of partitions, as the last one did not answer. Other requests would wait until they ask by
/// themselves.
async fn finish_later(net: &Net, id: TransactionId, partitions: PartitionSet, commit: bool) {
    for partition in partitions.iter() {
        while !ask_primary(net, partition, Ask::Finish { id, partitions: vec![partition], commit })
            .await
            .is_done()
        {
            net.sleep(RETRY_DELAY).await;
        }
    }
}
