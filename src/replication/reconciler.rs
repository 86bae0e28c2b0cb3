//! A member's work on the partitions it serves and on their copies: it takes the roles that the map assigns
//! to it, and does what a primary must do for its replicas.
//!
//! This is a state machine. Its inputs are maps ([`Reconciler::adopt`]), acknowledgements and the current time
//! ([`Reconciler::look`]), and answers to its own requests; it returns [`Action`]s for its caller to carry out.
//! It knows neither sockets nor a clock: `membership/replicas.rs` drives it in production, `tests/sim` in a
//! simulation.
//!
//! Invariants: of the changes that are proposed in sequence, only one is pending at a time. This node treats
//! a replica as in sync before it asks the control plane to do so, and until the control plane stops doing
//! so.

mod catching_up;
mod disk;
mod files;
mod holding;
mod inventory;
mod keeping;
mod leaving;
mod maintenance;
mod pace;
mod promoting;
mod readers;
mod refused;
mod restoring;
mod roles;
mod room;
#[cfg(test)]
mod tests;

pub use inventory::Inventory;
pub(crate) use leaving::{Duties, LastCopies, has_successors};
pub use pace::Pace;
pub use promoting::positions;

use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId, Outcome, Period};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::ReplicationStream;
use crate::state::replication::catch_up::Query;
use crate::state::replication::recent::{EntryId, LogEntry};
use promoting::Promotion;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A replica that acknowledges nothing for this long, while records are unacknowledged, is cut off; in ns. `maintenance.rs`
/// gives it longer while it is busy or overloaded.
const ACK_TIMEOUT_NS: u64 = 1_500_000_000;
/// Added to [`ACK_TIMEOUT_NS`] for each byte of a large record, which allows for 10 MB/s. One record may hold a value
/// of hundreds of megabytes.
const ACK_TIMEOUT_NS_PER_BYTE: u64 = 100;
/// For this long after a client's call, the node counts as serving clients, in ns.
const SERVING_TIMEOUT_NS: u64 = 10_000_000;

/// What a new primary asks a replica about a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The partition.
    pub(crate) partition: u8,
    /// The epoch of the new primary.
    pub(crate) epoch: u64,
    /// The last entry of the new primary's copy.
    pub(crate) last: EntryId,
}

/// What a replica or hint holder has of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The last entry of the replica's copy, if the copy is complete.
    pub last: Option<EntryId>,
    /// Entries that the asking primary's copy lacks, as far as the replica still knows them.
    pub further: Vec<LogEntry>,
    /// Whether `further` includes all entries that the node was given as a hint holder.
    pub recall: Recall,
}

/// How complete a hint holder's answer is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recall {
    /// The answer has all entries that the hint holder was given.
    All,
    /// There are more: ask again.
    Part,
    /// The node cannot vouch for its hints, as when it has restarted since it became a hint holder.
    #[default]
    Lost,
}

/// What the caller must do.
pub enum Action {
    /// Send this lane of a stream to its node.
    Send(Arc<ReplicationStream>),
    /// Propose a change to the control plane. The outcome goes to [`Reconciler::proposed`].
    Propose(Reason, Change),
    /// Ask a replica or hint holder what it has (it answers with [`positions`]). The answer goes to
    /// [`Reconciler::told_positions`].
    AskPositions {
        /// The node to ask.
        node: NodeId,
        /// The partitions to ask about.
        questions: Vec<Question>,
    },
    /// Ask a node about the copies with which it is to catch up (it answers with
    /// [`answer`](crate::state::replication::catch_up::answer)). The answers go to [`Reconciler::told_answers`].
    Query {
        /// The node to ask.
        node: NodeId,
        /// One query for each partition.
        queries: Vec<Query>,
    },
}

/// Why a change is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Routine maintenance. These changes are proposed one at a time, in order.
    Care,
    /// This node cannot serve a partition while the given replica does not say what it has.
    Promote(NodeId),
}

/// The partitions of a member and their copies.
pub struct Reconciler {
    me: NodeId,
    incarnation: u64,
    /// The initial pace of every catch-up.
    pace: Pace,
    /// The node's count of client activity as of the last [`Reconciler::look`].
    calls: u64,
    /// When `calls` was last seen to grow.
    served_ns: Option<u64>,
    /// When completion records and notices were last tidied.
    tidied_ns: u64,
    /// When [`Reconciler::look`] last ran.
    looked_ns: u64,
    streams: VecMap<NodeId, StreamProgress>,
    /// Whether any replica was catching up at the last [`Reconciler::look`].
    is_catching_up: bool,
    queries: catching_up::Queries,
    keeping: keeping::Keeping,
    /// Partitions that this node will serve once it knows what their replicas have.
    promoting: VecMap<u8, Promotion>,
    /// Partitions whose copies here come from disk, and have yet to be compared with the others.
    restoring: restoring::Restoring,
    /// Questions to send to each replica next.
    questions: VecMap<NodeId, Vec<Question>>,
    /// Replicas that have caught up, and so may count as in sync at any moment. A promotion treats them as if they did.
    reported: VecSet<(u8, Period, NodeId)>,
    /// The replicas in `reported` whose [`Change::InSync`] is yet to be proposed.
    finished: Finished,
    /// Partitions to which the new map has not been applied yet, because of a script or a read lease.
    deferred: VecSet<u8>,
    /// Nodes that have been cut off, though the map does not say so yet.
    cut_off: VecSet<NodeId>,
    /// Changes to propose; the first of them is pending.
    proposals: VecDeque<Change>,
    /// Whether a map has arrived since the pending change was proposed. That map may already include the change.
    has_map_since_proposal: bool,
    /// Whether the node is being stopped. Catch-ups then run at the urgent pace even if that delays clients, because
    /// data that is not copied in time is lost.
    is_leaving: bool,
    /// The bytes that catch-ups and moves have sent. A node that is stopping uses it to see that it makes progress.
    pub(crate) copied_bytes: u64,
    /// The databases without replicas, by the latest map.
    unreplicated: u64,
    holding: holding::Holding,
    readers: readers::Readers,
    room: room::Room,
    disk: disk::Watch,
    actions: Vec<Action>,
}

/// Replicas that have caught up, each as its partition, period and node, with the time when that was first seen.
type Finished = VecMap<(u8, Period, NodeId), u64>;

/// A stream, and the progress of its lanes.
struct StreamProgress {
    stream: Arc<ReplicationStream>,
    lanes: Vec<LaneProgress>,
    /// When any lane last got an acknowledgement, or saw other traffic from the node while it waited for one.
    heard_ns: Option<u64>,
}

/// The progress of one lane, as of the last [`Reconciler::look`].
struct LaneProgress {
    /// The position of the lane's last record.
    end: u64,
    /// The position up to which the node had applied or refused all records.
    acked: u64,
    /// When the lane last made progress, or had nothing unacknowledged.
    since_ns: u64,
    /// The pace of catch-ups in this lane.
    pace: Pace,
}

impl StreamProgress {
    /// The pace in the lane that `partition` is in.
    fn pace_of(&mut self, partition: &Partition) -> Option<&mut Pace> {
        let replicas = &partition.replication.as_ref()?.replicas;
        let replica = replicas.iter().find(|replica| replica.stream.node == self.stream.node)?;
        Some(&mut self.lanes.get_mut(replica.lane().index())?.pace)
    }
}

/// Parts of catch-ups, each as the position in its lane where it ends.
#[derive(Default)]
pub struct Awaited(Vec<(Arc<ReplicationStream>, u64)>);

impl Awaited {
    /// Ready once any of the parts has been acknowledged.
    pub(crate) async fn any(&self) {
        let is_any_acked = |task: &mut Context<'_>| {
            self.0.iter().any(|(stream, end)| {
                // This task polls for the same part many times, and its wakers would pile up.
                stream.stop_waking(task.waker());
                stream.poll_has(*end, task).is_ready()
            })
        };
        std::future::poll_fn(|task| if is_any_acked(task) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

impl Reconciler {
    /// The reconciler of node `me`, running as process `incarnation`.
    pub fn new(me: NodeId, incarnation: u64, pace: Pace) -> Reconciler {
        Reconciler {
            me,
            incarnation,
            pace,
            calls: 0,
            served_ns: None,
            tidied_ns: 0,
            looked_ns: 0,
            streams: VecMap::new(),
            is_catching_up: false,
            queries: catching_up::Queries::default(),
            keeping: keeping::Keeping::default(),
            promoting: VecMap::new(),
            restoring: restoring::Restoring::default(),
            questions: VecMap::new(),
            reported: VecSet::new(),
            finished: VecMap::new(),
            deferred: VecSet::new(),
            cut_off: VecSet::new(),
            proposals: VecDeque::new(),
            has_map_since_proposal: false,
            is_leaving: false,
            copied_bytes: 0,
            unreplicated: 0,
            holding: holding::Holding::default(),
            readers: readers::Readers::default(),
            room: room::Room::default(),
            disk: disk::Watch::default(),
            actions: Vec::new(),
        }
    }

    /// Whether copies or partitions are in motion, so that [`Reconciler::look`] should be called often.
    pub fn is_busy(&self, map: &Metadata) -> bool {
        let moves = |(number, assignment): (u8, &Assignment)| {
            assignment.primary() == Some(self.me) && assignment.is_moving() && !self.restoring.has(number)
        };
        !self.promoting.is_empty() || self.readers.are_awaited() || map.numbered().any(moves)
    }

    /// The oldest unacknowledged part of a catch-up in each lane. When one is acknowledged, [`Reconciler::look`] may
    /// be able to send more.
    pub(crate) fn awaited(&self) -> Awaited {
        let lanes = self.streams.values().flat_map(|progress| progress.stream.lanes().zip(&progress.lanes));
        Awaited(
            lanes.filter_map(|(lane, progress)| Some((Arc::clone(lane), progress.pace.awaited()?))).collect(),
        )
    }

    /// Takes the outcome of a proposed change; `None` if it is unknown.
    pub fn proposed(&mut self, reason: Reason, change: &Change, outcome: Option<Outcome>) -> Vec<Action> {
        match reason {
            Reason::Promote(node) => {
                for promotion in self.promoting.values_mut() {
                    promotion.ask_again(node);
                }
            }
            Reason::Care => {
                if let Change::Cut { replica, .. } = change {
                    self.note_cut(*replica, outcome);
                }
                let pending = self.proposals.pop_front();
                debug_assert!(
                    pending.is_none_or(|pending| pending == *change),
                    "one change is pending at a time"
                );
                self.propose_next();
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// Proposes the next change, if there is one.
    fn propose_next(&mut self) {
        if let Some(change) = self.proposals.front() {
            self.has_map_since_proposal = false;
            self.actions.push(Action::Propose(Reason::Care, change.clone()));
        }
    }

    /// The stream to `node`, which is created if there is none.
    fn stream(&mut self, state: &State, node: NodeId, now_ns: u64) -> Arc<ReplicationStream> {
        let Reconciler { streams, actions, pace, .. } = self;
        let progress = streams.entry(node).or_insert_with(|| {
            let stream = state.cluster.begin_stream(node, now_ns);
            actions.extend(stream.lanes().cloned().map(Action::Send));
            let new_lane = |_| LaneProgress { end: 0, acked: 0, since_ns: now_ns, pace: pace.clone() };
            StreamProgress { lanes: stream.lanes().map(new_lane).collect(), heard_ns: None, stream }
        });
        Arc::clone(&progress.stream)
    }
}
