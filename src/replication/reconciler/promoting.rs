//! Promotion: before a new primary serves a partition, it finds out what the replicas and [hint holders] have and makes
//! all copies equal.

use super::{ACK_TIMEOUT_NS, Action, Position, Question, Reason, Recall, Reconciler};
use crate::cluster::hint_holders;
use crate::cluster::lead::patience_ns;
use crate::cluster::metadata::{Change, Metadata, NodeId};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Role;
use crate::state::replication::recent::EntryId;
use std::sync::Arc;

/// Approximate bytes of effects that a node includes in one answer.
const MAX_ANSWER_BYTES: usize = 512 << 10;

/// Bytes that may be queued for a replica that is synced before its partition is served. They are all written
/// at once, on the thread that also renews leases.
const MAX_UNSENT_BYTES: usize = 2 << 20;

/// An attempt to become the primary of a partition.
pub(super) struct Promotion {
    epoch: u64,
    /// Where this node's copy ended.
    last: EntryId,
    pub(super) since_ns: u64,
    /// The hint holders when the partition lost its primary.
    hint_holders: VecSet<NodeId>,
    /// The nodes asked so far, and their answers.
    told: VecMap<NodeId, Option<Told>>,
    /// Hint holders whose processes seem to have ended, as their ports refuse connections. A firewall may do that too.
    pub(super) ended: VecSet<NodeId>,
    /// Hint holders that [are gone](hint_holders::is_gone).
    pub(super) gone: VecSet<NodeId>,
    /// Held so that the hint holders stay the same meanwhile.
    pub(super) asking: Option<Arc<()>>,
}

#[derive(Clone, Copy)]
struct Told {
    /// Where the node's copy ends; `None` if it has no complete one.
    last: Option<EntryId>,
    recall: Recall,
}

impl Promotion {
    pub(super) fn new(epoch: u64, last: EntryId, since_ns: u64, hint_holders: VecSet<NodeId>) -> Promotion {
        let (told, ended, gone) = Default::default();
        Promotion { epoch, last, since_ns, hint_holders, told, ended, gone, asking: None }
    }

    /// Whether clients may have been told of entries that are known only to hint holders that have yet to answer.
    pub(super) fn may_lack(&self, me: NodeId, now_ns: u64) -> bool {
        let recall = |node: &NodeId| self.told.get(node).copied().flatten().map(|told| told.recall);
        let untold =
            self.hint_holders.iter().copied().filter(|node| *node != me && recall(node) != Some(Recall::All));
        let untold: VecSet<NodeId> = untold.collect();
        let may_tell = |node: &NodeId| recall(node) != Some(Recall::Lost) && !self.gone.contains(node);
        let open: VecSet<NodeId> = untold.iter().copied().filter(may_tell).collect();
        // Those that seem to have ended are waited for in case the network is split. If entries can only be missing
        // because others have died as well, that would be one failure too many to wait for.
        let may_be_split = hint_holders::may_lack(&self.hint_holders, &open);
        // What a hint holder has is given up when its copies would be.
        let is_awaited = |node: &NodeId| {
            let has_ended = self.ended.contains(node);
            (may_be_split || !has_ended) && now_ns - self.since_ns < patience_ns(has_ended)
        };
        open.iter().any(is_awaited) && hint_holders::may_lack(&self.hint_holders, &untold)
    }

    /// Asks `node` again if it has not answered.
    pub(super) fn forget(&mut self, node: NodeId) {
        if self.told.get(&node).is_some_and(Option::is_none) {
            self.told.remove(&node);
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
        for node in assignment.replicas().iter().chain(&members) {
            promotion.told.entry(*node).or_insert_with(|| {
                let question = Question { partition: number, epoch, last: promotion.last };
                self.questions.entry(*node).or_default().push(question);
                None
            });
        }
        // A replica that had not answered may have been given up since.
        self.begin(state, number, epoch, now_ns);
    }

    /// Records that the process of `node`, which did not answer, has ended.
    pub fn note_ended(&mut self, node: NodeId) {
        for promotion in self.promoting.values_mut() {
            promotion.ended.insert(node);
        }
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
        let (mut is_silent, is_up) = (false, state.cluster.map().is_up(node));
        for (at, Question { partition: number, epoch, .. }) in asked.iter().enumerate() {
            let Some(promotion) =
                self.promoting.get_mut(number).filter(|promotion| promotion.epoch == *epoch)
            else {
                continue;
            };
            if let Some(position) = told.and_then(|told| told.get(at)) {
                promotion.told.insert(node, Some(Told { last: position.last, recall: position.recall }));
                if let Some(last) = position.further.last().filter(|_| position.recall == Recall::Part) {
                    promotion.last = last.id;
                    promotion.told.remove(&node);
                }
                self.begin(state, *number, *epoch, now_ns);
            } else if is_up && now_ns - promotion.since_ns > state.cluster.stretched_ns(ACK_TIMEOUT_NS) {
                is_silent = true;
            } else {
                promotion.forget(node);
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
    fn begin(&mut self, state: &State, number: u8, epoch: u64, now_ns: u64) {
        let map = state.cluster.map();
        let assignment = &map.partitions[usize::from(number)];
        let Some(promotion) = self.promoting.get(&number) else { return };
        if promotion.may_lack(self.me, now_ns)
            || self.readers.delay_promotion(number, assignment, now_ns)
            || self.readers.held_back.contains(&number)
        {
            return;
        }
        let told = |node: &NodeId| Some((*node, (*promotion.told.get(node)?)?.last));
        let Some(positions) = assignment.replicas().iter().map(told).collect::<Option<Vec<_>>>() else {
            return;
        };
        let begun = assignment.given_up;
        let mut partition = state.keyspace.enter(number);
        let Some(own) = &partition.replication else { return };
        if own.role != Role::Promoting || own.epoch != epoch {
            return;
        }
        let last = own.last_entry();
        for (node, theirs) in &positions {
            let stream = self.stream(state, *node, now_ns);
            let Some(own) = &mut partition.replication else { return };
            if own.is_copied_to(*node) {
                // The replica is in a full sync.
            } else if *theirs == Some(last) {
                own.attach(stream, begun);
            } else if !theirs.is_some_and(|theirs| own.attach_behind(number, &stream, begun, theirs)) {
                partition.begin_full_sync(number, stream, begun, map.version);
            }
        }
        if !fill_replicas(&mut partition, number, self.pace.part()) {
            return;
        }
        if let Some(own) = &mut partition.replication {
            own.begin_to_serve(number);
        }
        drop(partition);
        self.promoting.remove(&number);
    }
}

/// Continues the full syncs of all replicas that need one; returns whether everything has been sent.
fn fill_replicas(partition: &mut Partition, number: u8, part: usize) -> bool {
    let Some(own) = &partition.replication else { return false };
    let streams: Vec<_> = own
        .replicas
        .iter()
        .filter(|replica| replica.is_syncing())
        .map(|replica| Arc::clone(replica.lane()))
        .collect();
    for stream in streams {
        while stream.unsent_bytes() < MAX_UNSENT_BYTES
            && partition.continue_full_sync(number, stream.node, part).is_some()
        {}
    }
    !partition.is_syncing()
}

/// What this node has, as a replica or hint holder, of each partition asked about; an error if it does not know its role
/// for one of them yet.
pub fn positions(state: &State, asked: &[Question]) -> Result<Vec<Position>, &'static str> {
    let mut bytes = 0;
    let mut told = Vec::with_capacity(asked.len());
    for question in asked {
        let mut position = position(state, *question)?;
        let known = position.further.last().map_or(question.last, |entry| entry.id);
        position.further.extend(state.hints.recall(question.partition, question.epoch, known));
        // Nobody else may know these entries, so all are told, if not at once.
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
        told.push(position);
    }
    Ok(told)
}

fn position(state: &State, question: Question) -> Result<Position, &'static str> {
    let partition = state.keyspace.enter(question.partition);
    let own = partition.replication.as_ref().ok_or("not a member")?;
    // The map with that epoch has not arrived yet.
    if own.epoch < question.epoch {
        return Err("not yet");
    }
    if own.epoch > question.epoch {
        return Ok(Position::default());
    }
    // Other processes may lack what their predecessors kept.
    let map = state.cluster.map();
    let me = map.members.get(&state.cluster.me());
    let has_all = me.is_some_and(|me| map.keepers.get(&me.id) == Some(&me.incarnation));
    let recall = if has_all { Recall::All } else { Recall::Lost };
    if own.role != Role::Replica || !own.is_whole {
        return Ok(Position { recall, ..Position::default() });
    }
    let further = own.recent.between(question.last, own.last_entry());
    let further = further.into_iter().flatten().cloned().collect();
    Ok(Position { last: own.comparable_entry(), further, recall })
}
