//! Sends the queued work of an attempt, and decides how long its steps wait for locks.
//!
//! No deadlock lasts: a step waits without a limit only for younger transactions, or while its own transaction holds
//! nothing. A transaction that has voted counts as the youngest. So a step always has a limit if other nodes may be
//! voting for its transaction meanwhile.

use super::mirror::MIRROR;
use super::{Abort, Attempt, Member, Way};
use crate::cluster::metadata::NodeId;
use crate::cluster::numbered::Numbered;
use crate::process::thread_cpu_ns;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Answer, Ask, End, Patience, Step, Stepped, Work};
use crate::transaction::ask;
use futures_util::FutureExt;
use futures_util::future::join_all;
use smallvec::SmallVec;

/// How long a step waits if a deadlock is unlikely, in ns.
const LONG_WAIT_NS: u64 = 20_000_000;
/// How long a step waits for locks if it may be part of a deadlock, in ns.
const SHORT_WAIT_NS: u64 = 1_000_000;
/// The work queued for a node is sent once it has this many pieces.
const MAX_QUEUED_WORK: usize = 1024;
/// The work queued for a node is sent once it has this many bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;

impl Attempt {
    /// Sends the queued work of the nodes for which `is_due` is true. The first call also takes the planned locks on
    /// all nodes.
    pub(in crate::transaction) async fn flush(
        &mut self,
        is_due: impl Fn(NodeId) -> bool,
    ) -> Result<(), Abort> {
        self.run_mirror()?;
        if self.is_plan_pending && !self.is_optimistic {
            self.lock_all().await?;
        }
        let nodes = self.nodes_where(|node, member| {
            let has_locks = !member.wanted.is_empty();
            if is_due(node) {
                has_locks || !member.work.is_empty()
            } else {
                has_locks && self.is_plan_pending
            }
        });
        let cluster = &self.state().cluster;
        let uses_budget = self.is_combined() && nodes.iter().any(|node| *node != cluster.me());
        let sent_at_cpu_ns = if uses_budget { Some(thread_cpu_ns()) } else { None };
        self.step_all(&nodes, End::Continue).await?;
        if let (Some(budget), Some(sent_at_cpu_ns)) = (&mut self.budget, sent_at_cpu_ns) {
            budget.round_trips = budget.round_trips.checked_sub(1).ok_or(Abort::Unplanned)?;
            budget.until_cpu_ns += thread_cpu_ns() - sent_at_cpu_ns;
        }
        self.is_plan_pending = false;
        Ok(())
    }

    /// Takes all locks that were asked for.
    pub(in crate::transaction) async fn lock_all(&mut self) -> Result<(), Abort> {
        let nodes = self.nodes_where(|_, member| !member.wanted.is_empty());
        let at_once = if self.is_plan_pending && !self.is_optimistic { 1 } else { nodes.len().max(1) };
        for batch in nodes.chunks(at_once) {
            self.step_all(batch, End::Continue).await?;
        }
        self.is_plan_pending = false;
        Ok(())
    }

    /// Takes the locks on this node, which costs no round trip. An attempt that locks node after node takes all its
    /// locks instead, to keep their order.
    pub(in crate::transaction) async fn lock_here(&mut self) -> Result<(), Abort> {
        if !self.is_optimistic {
            return self.lock_all().await;
        }
        let me = self.state().cluster.me();
        let nodes = self.nodes_where(|node, member| node == me && !member.wanted.is_empty());
        self.step_all(&nodes, End::Continue).await
    }

    /// Sends all queued work if the queue for any node has reached its limit.
    pub(super) async fn flush_if_full(&mut self) -> Result<(), Abort> {
        let is_long =
            |member: &Member| member.work.len() >= MAX_QUEUED_WORK || member.work_bytes >= MAX_QUEUED_BYTES;
        // Deferred commands go with the vote.
        if self.way == Way::Ordered || !self.nodes.values().any(is_long) {
            return Ok(());
        }
        Box::pin(self.flush(|_| true)).await
    }

    /// Carries out the next step on all these `nodes` at once.
    pub(in crate::transaction) async fn step_all(&mut self, nodes: &[NodeId], end: End) -> Result<(), Abort> {
        let answers = self.send_steps(nodes, end).await;
        let mut result = Ok(());
        for (node, answer) in nodes.iter().zip(answers) {
            result = result.and(self.note_answer(*node, answer));
        }
        result
    }

    /// Sends the next step to all these `nodes` at once, and returns their answers.
    pub(super) async fn send_steps(&mut self, nodes: &[NodeId], end: End) -> Vec<Answer> {
        let patience = self.patience(nodes, end);
        let is_first = !self.holds_anything() || self.is_plan_pending;
        let have_work = nodes.iter().any(|node| !self.nodes[node].work.is_empty());
        let now_ms = self.time.for_steps(nodes.len(), have_work);
        let steps: SmallVec<Step, 1> =
            nodes.iter().map(|node| self.next_step(*node, patience, is_first, now_ms, end)).collect();
        // Book each answer's memory as it arrives, as it may have to wait long for a slow node's answer.
        let this = &*self;
        let send = |(node, step): (&NodeId, Step)| {
            ask(this.net(), *node, Ask::Step(step)).map(move |answer| this.charge(answer, end))
        };
        join_all(nodes.iter().zip(steps).map(send)).await
    }

    /// How long the next steps on these `nodes` may wait for locks.
    fn patience(&self, nodes: &[NodeId], end: End) -> Patience {
        let votes = matches!(end, End::Vote(_)) && self.nodes.len() > 1;
        let locks_all_at_once = self.is_optimistic && self.is_plan_pending;
        if votes || locks_all_at_once {
            // An ordered transaction mostly waits for an optimistic one that is about to give up.
            let limit_ns = if self.way == Way::Ordered { LONG_WAIT_NS } else { SHORT_WAIT_NS };
            return Patience { older_ns: limit_ns, younger_ns: limit_ns };
        }
        let older_ns = match (nodes, self.nodes_where(|_, member| !member.held.is_empty()).last()) {
            // The attempt holds no key locks, so no request for its keys waits for it.
            ([_], None) => u64::MAX,
            // Attempts that lock their nodes in ascending order do not deadlock with each other.
            ([node], Some(last)) if last < node && self.is_plan_pending => LONG_WAIT_NS,
            _ => SHORT_WAIT_NS,
        };
        Patience { older_ns, younger_ns: u64::MAX }
    }

    /// Makes a step of the locks and the work that are queued for `node`.
    fn next_step(
        &mut self,
        node: NodeId,
        patience: Patience,
        is_first: bool,
        now_ms: Option<i64>,
        end: End,
    ) -> Step {
        debug_assert_ne!(node, MIRROR);
        let id = self.id;
        let age = self.origin.age;
        let caller = self.origin.caller;
        let known = self.state().cluster.version();
        let user = self.user_name();
        let regions = self.sharding.version;
        let refiles = self.refiles;
        let announcement = match (&self.messages.announcement, end) {
            (Some(announcement), End::Vote(ballot)) => {
                Some(announcement.share(&ballot, self.nodes[&node].partitions))
            }
            _ => None,
        };
        let is_combined = self.is_combined();
        let is_divisible = self.is_divisible && matches!(end, End::Vote(_));
        let member = self.enlisted(node);
        if is_divisible {
            member.work.push(Work::Divisible);
        }
        if is_combined {
            member.work.insert(0, Work::Combined);
        }
        if regions != 0 || refiles {
            member.work.insert(0, Work::Under { regions, refiles });
        }
        member.work_bytes = 0;
        member.changing = PartitionSet::default();
        Step {
            id,
            age,
            known,
            held: member.held,
            wanted: std::mem::take(&mut member.wanted),
            patience,
            is_first,
            now_ms,
            caller,
            user,
            needs_memory: std::mem::take(&mut member.needs_memory),
            writes: member.writes,
            work: std::mem::take(&mut member.work),
            end,
            announcement,
        }
    }

    /// The name of the client's ACL user, unless that may do everything.
    pub(super) fn user_name(&self) -> Option<Vec<u8>> {
        (!self.origin.user.is_free()).then(|| self.origin.user.name.to_vec())
    }

    /// Stores the results in the `answer` to a step, or returns why the step has failed.
    pub(super) fn note_answer(&mut self, node: NodeId, answer: Answer) -> Result<(), Abort> {
        if let Answer::Contended(keys) = &answer {
            self.note_contended(keys);
        }
        let refusal = match answer {
            Answer::Stepped(stepped) | Answer::Concluded(stepped) => return self.note_stepped(node, stepped),
            Answer::Voted(stepped, Numbered(affected)) => {
                self.has_movers |= affected.movers;
                if affected.caches {
                    let partitions = self.enlisted(node).partitions;
                    self.cached.extend(&partitions);
                }
                return self.note_stepped(node, stepped);
            }
            Answer::Proposed { stepped, .. } => return self.note_stepped(node, *stepped),
            Answer::Busy | Answer::Contended(_) => Abort::Conflict,
            Answer::Paused => Abort::Paused,
            Answer::NoMemory => Abort::NoMemory,
            Answer::Unsaved => Abort::Unsaved,
            Answer::Unfetched(why) => Abort::Unfetched(why),
            Answer::Slow => Abort::Slow,
            Answer::Changed => Abort::Changed,
            Answer::ChangesTooLarge => Abort::ChangesTooLarge,
            Answer::RepliesTooLarge => Abort::RepliesTooLarge,
            Answer::Elsewhere | Answer::Refused => Abort::Unserved,
            _ => return Err(Abort::Unserved),
        };
        self.enlisted(node).has_declined = true;
        Err(refusal)
    }

    pub(super) fn note_contended(&self, keys: &[u64]) {
        let cluster = &self.state().cluster;
        cluster.contention.note(keys, cluster.now_ns());
    }

    /// Stores the results of a step that `node` has carried out.
    pub(super) fn note_stepped(&mut self, node: NodeId, stepped: Stepped) -> Result<(), Abort> {
        self.add_statistics(&stepped);
        let member = self.enlisted(node);
        member.held = member.partitions;
        member.changed.extend(&stepped.changed);
        let first = member.expected.saturating_sub(stepped.outputs.len());
        member.outputs.extend((first..).zip(stepped.outputs));
        self.time.note(stepped.now_ms)?;
        if stepped.has_failed { Err(Abort::Unforeseen) } else { Ok(()) }
    }

    /// Adds the statistics of a step to those of the attempt.
    pub(super) fn add_statistics(&mut self, stepped: &Stepped) {
        self.hits += stepped.hits;
        self.misses += stepped.misses;
        self.waited_ns += stepped.waited_ns;
    }
}
