//! Promotion: before a new primary serves a partition, it finds out what the replicas and hint holders have, and makes
//! all copies equal.

use super::catching_up::send_part;
use super::{ACK_TIMEOUT_NS, Action, Position, Question, Reason, Recall, Reconciler};
use crate::cluster::hint_holders;
use crate::cluster::lead::CUT_OFF_TIMEOUT_NS;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Role;
use crate::state::replication::recent::EntryId;
use std::sync::Arc;

/// Approximate bytes of effects that a node includes in one answer.
const MAX_ANSWER_BYTES: usize = 512 << 10;

/// Bytes that may be queued for a replica that is synced before its partition is served. They are all written
/// at once, and the reconciler does nothing else meanwhile.
const MAX_UNSENT_BYTES: usize = 2 << 20;

/// An attempt to become the primary of a partition.
pub(super) struct Promotion {
    epoch: u64,
    /// Where this node's copy ended.
    last: EntryId,
    pub(super) since_ns: u64,
    /// The hint holders when the partition lost its primary.
    hint_holders: VecSet<NodeId>,
    /// The nodes asked so far, and their answers; `None` while an answer is outstanding.
    answers: VecMap<NodeId, Option<Answer>>,
    /// Hint holders that [are gone](hint_holders::is_gone).
    pub(super) gone: VecSet<NodeId>,
    /// How long the other hint holders are waited for: as long as the leader would wait for a node's copies.
    pub(super) patience_ns: u64,
    /// The token of `Cluster::rely_on_keepers`, held so that the hint holders are not replaced during the promotion.
    pub(super) relying: Option<Arc<()>>,
}

/// What a promotion keeps of a node's [`Position`].
#[derive(Clone, Copy)]
struct Answer {
    /// Where the node's copy ends; `None` if it has no complete one.
    last: Option<EntryId>,
    recall: Recall,
}

impl Promotion {
    pub(super) fn new(epoch: u64, last: EntryId, since_ns: u64, hint_holders: VecSet<NodeId>) -> Promotion {
        Promotion {
            epoch,
            last,
            since_ns,
            hint_holders,
            answers: VecMap::new(),
            gone: VecSet::new(),
            patience_ns: CUT_OFF_TIMEOUT_NS,
            relying: None,
        }
    }

    /// Whether the promotion must wait, because hint holders that have yet to answer may be the only ones with a
    /// confirmed entry. That includes one whose address refuses connections, as it may run behind a firewall.
    pub(super) fn awaits_hint_holders(&self, me: NodeId, now_ns: u64) -> bool {
        let recall = |node: &NodeId| self.answers.get(node).copied().flatten().map(|answer| answer.recall);
        let unheard =
            self.hint_holders.iter().copied().filter(|node| *node != me && recall(node) != Some(Recall::All));
        let unheard: VecSet<NodeId> = unheard.collect();
        let can_answer = |node: &NodeId| recall(node) != Some(Recall::Lost) && !self.gone.contains(node);
        now_ns - self.since_ns < self.patience_ns
            && unheard.iter().any(can_answer)
            && hint_holders::may_lack(&self.hint_holders, &unheard)
    }

    /// Makes the next [`Reconciler::promote`] ask `node` again, unless it has answered.
    pub(super) fn ask_again(&mut self, node: NodeId) {
        if self.answers.get(&node).is_some_and(Option::is_none) {
            self.answers.remove(&node);
        }
    }
}

impl Reconciler {
    /// Asks the replicas of a partition and the hint holders what they have, and starts serving once it has all answers
    /// it needs.
    pub(super) fn promote(&mut self, state: &State, map: &Metadata, number: u8, now_ns: u64) {
        let assignment = &map.partitions[usize::from(number)];
        let epoch = assignment.epoch;
        let Some(promotion) = self.promoting.get_mut(&number).filter(|promotion| promotion.epoch == epoch)
        else {
            return;
        };
        let others = promotion.hint_holders.iter().filter(|node| **node != self.me);
        let (gone, members): (Vec<NodeId>, Vec<NodeId>) =
            others.partition(|node| hint_holders::is_gone(map, **node));
        promotion.gone = gone.into_iter().collect();
        promotion.patience_ns =
            CUT_OFF_TIMEOUT_NS.max(state.absence_timeout_s().saturating_mul(1_000_000_000));
        for node in assignment.replicas().iter().chain(&members) {
            promotion.answers.entry(*node).or_insert_with(|| {
                let question = Question { partition: number, epoch, last: promotion.last };
                self.questions.entry(*node).or_default().push(question);
                None
            });
        }
        // Try even without a new answer: a replica that did not answer may have been dropped from the map since.
        self.try_to_serve(state, number, epoch, now_ns);
    }

    /// The joining nodes of a partition that have been reported as caught up, and so may count as in sync at any moment.
    pub(super) fn reported_of(&self, number: u8, assignment: &Assignment) -> impl Iterator<Item = NodeId> {
        assignment
            .joining
            .iter()
            .copied()
            .filter(move |node| self.reported.contains(&(number, assignment.period(), *node)))
    }

    /// Takes a replica's answer about the partitions it was asked about; `None` if it did not answer. Entries
    /// that the replica has and this node lacked have been applied by now.
    pub fn told_positions(
        &mut self,
        state: &State,
        node: NodeId,
        asked: &[Question],
        told: Option<&[Position]>,
        now_ns: u64,
    ) -> Vec<Action> {
        let is_up = state.cluster.map().is_up(node);
        let timeout_ns = state.cluster.stretched_ns(ACK_TIMEOUT_NS);
        let mut is_silent = false;
        for (at, Question { partition: number, epoch, .. }) in asked.iter().enumerate() {
            let Some(promotion) =
                self.promoting.get_mut(number).filter(|promotion| promotion.epoch == *epoch)
            else {
                continue;
            };
            if let Some(position) = told.and_then(|told| told.get(at)) {
                promotion.answers.insert(node, Some(Answer { last: position.last, recall: position.recall }));
                if position.recall == Recall::Part
                    && let Some(last) = position.further.last()
                {
                    // The node has more entries, so ask again from here.
                    promotion.last = last.id;
                    promotion.answers.remove(&node);
                }
                self.try_to_serve(state, *number, *epoch, now_ns);
            } else if is_up && state.cluster.has_timed_out(node, promotion.since_ns + timeout_ns, now_ns) {
                is_silent = true;
            } else {
                promotion.ask_again(node);
            }
        }
        if is_silent {
            tracing::warn!("node {} does not say what it has", state.cluster.map().name(node));
            let change = Change::Cut { primary: self.me, incarnation: self.incarnation, replica: node };
            self.actions.push(Action::Propose(Reason::Promote(node), change));
        }
        std::mem::take(&mut self.actions)
    }

    /// Makes all copies equal once every replica has answered, and then starts serving. The caller repeats
    /// this until it succeeds.
    fn try_to_serve(&mut self, state: &State, number: u8, epoch: u64, now_ns: u64) {
        let map = state.cluster.map();
        let assignment = &map.partitions[usize::from(number)];
        let Some(promotion) = self.promoting.get(&number) else { return };
        if promotion.awaits_hint_holders(self.me, now_ns)
            || self.readers.must_delay_promotion(number, assignment, now_ns)
            || self.readers.held_back.contains(&number)
        {
            return;
        }
        // Every in-sync replica must have said where its copy ends.
        let position_of = |node: &NodeId| {
            let answer = promotion.answers.get(node).copied().flatten()?;
            Some((*node, answer.last))
        };
        let Some(mut positions) = assignment.replicas().iter().map(position_of).collect::<Option<Vec<_>>>()
        else {
            return;
        };
        // A joining node that may count as in sync at any moment was not asked, so it catches up again.
        positions.extend(self.reported_of(number, assignment).map(|node| (node, None)));
        let begun = assignment.given_up;
        let mut partition = state.keyspace.enter(number);
        let Some(replication) = &partition.replication else { return };
        if replication.role != Role::Promoting || replication.epoch != epoch {
            return;
        }
        let last = replication.last_entry();
        for (node, replica_last) in &positions {
            let stream = self.stream(state, *node, now_ns);
            let Some(replication) = &mut partition.replication else { return };
            if replication.is_copied_to(*node) {
                // An earlier call has attached this replica.
                continue;
            }
            if *replica_last == Some(last) {
                replication.attach(stream, begun);
                continue;
            }
            let is_attached = replica_last
                .is_some_and(|replica_last| replication.attach_behind(number, &stream, begun, replica_last));
            if !is_attached {
                replication.attach_to_catch_up(number, stream, begun, map.version);
            }
        }
        // No transaction can end before the partition is served, so a catch-up cannot wait for that.
        if partition.is_syncing() && partition.is_dirty() {
            partition.roll_back();
        }
        if !fill_replicas(state, &mut partition, number, self.pace.part()) {
            return;
        }
        if let Some(replication) = &mut partition.replication {
            replication.begin_to_serve(number);
        }
        drop(partition);
        self.promoting.remove(&number);
    }
}

/// Continues the catch-ups of all replicas that need one; returns whether everything has been sent.
fn fill_replicas(state: &State, partition: &mut Partition, number: u8, part: usize) -> bool {
    let Some(replication) = &partition.replication else { return false };
    let streams: Vec<_> = replication
        .replicas
        .iter()
        .filter(|replica| replica.is_syncing())
        .map(|replica| Arc::clone(replica.lane()))
        .collect();
    for stream in streams {
        while stream.unsent_bytes() < MAX_UNSENT_BYTES {
            if send_part(state, partition, number, stream.node, part).is_none() {
                break;
            }
        }
    }
    !partition.is_syncing()
}

/// What this node has, as a replica or hint holder, of each partition asked about; an error if it does not know its role
/// for one of them yet.
pub fn positions(state: &State, asked: &[Question]) -> Result<Vec<Position>, &'static str> {
    let mut bytes = 0;
    let mut positions = Vec::with_capacity(asked.len());
    for question in asked {
        let mut position = position(state, *question)?;
        let known = position.further.last().map_or(question.last, |entry| entry.id);
        position.further.extend(state.hints.recall(question.partition, question.epoch, known));
        // No other node may have these entries. If they do not all fit, the primary is told to ask for the rest.
        let all = position.further.len();
        let mut fitting = 0;
        for entry in &position.further {
            if fitting > 0 && bytes + entry.effects.len() > MAX_ANSWER_BYTES {
                break;
            }
            bytes += entry.effects.len();
            fitting += 1;
        }
        if fitting < all {
            position.further.truncate(fitting);
            position.recall = Recall::Part;
        }
        positions.push(position);
    }
    Ok(positions)
}

/// What this node has of one partition as a replica, and whether its hints are complete.
fn position(state: &State, question: Question) -> Result<Position, &'static str> {
    let partition = state.keyspace.enter(question.partition);
    let replication = partition.replication.as_ref().ok_or("not a member")?;
    // The map with that epoch has not arrived yet.
    if replication.epoch < question.epoch {
        return Err("not yet");
    }
    if replication.epoch > question.epoch {
        return Ok(Position::default());
    }
    // Hints are kept in memory, so only the very process that the map names as a hint holder has them all.
    let map = state.cluster.map();
    let me = map.members.get(&state.cluster.me());
    let has_all = me.is_some_and(|me| map.keepers.get(&me.id) == Some(&me.incarnation));
    let recall = if has_all { Recall::All } else { Recall::Lost };
    if replication.role != Role::Replica || !replication.is_whole {
        return Ok(Position { recall, ..Position::default() });
    }
    let further = replication.recent.between(question.last, replication.last_entry());
    let further = further.into_iter().flatten().cloned().collect();
    Ok(Position { last: replication.comparable_entry(), further, recall })
}
