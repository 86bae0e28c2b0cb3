//! What a partition stores when it votes for a transaction, and when it commits one. Replicas and the log have both, so
//! their layout never changes.

use super::{Call, Caller, PartitionChange, Place, wire};
use crate::cluster::metadata::NodeId;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::pubsub::notice::Message;
use serde::{Deserialize, Serialize};

/// Who takes part in a transaction, and what commits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// All partitions of the transaction.
    pub partitions: PartitionSet,
    /// The partition that runs and commits the transaction, if it is delegated. Otherwise it is committed once all have
    /// voted.
    pub decider: Option<u8>,
    /// Whether the commands run after the vote, at a place that the participants propose.
    pub is_ordered: bool,
}

impl Ballot {
    /// The partitions from which the outcome can be learned.
    pub(crate) fn voters(&self) -> PartitionSet {
        self.decider.map_or(self.partitions, |decider| PartitionSet::from_iter([decider]))
    }
}

/// A partition's promise to commit a transaction unless it is aborted elsewhere.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) ballot: Ballot,
    pub(crate) share: Option<Share>,
    /// The encoded results of the step that has voted, for a coordinator that misses its answer. Only the step's first
    /// partition has them.
    #[serde(with = "wire::bytes")]
    pub(crate) results: Vec<u8>,
    /// Encoded after the vote, and only if there is one: see `Claim::write`.
    #[serde(skip)]
    pub(crate) announcement: Option<Box<Announcement>>,
}

/// What the partitions of a transaction tell subscribers when they commit it. The reply to its client waits for that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The connection at the coordinator.
    pub(crate) client: u64,
    /// Whether the notices wait for a release, under the transaction's number.
    pub(crate) is_held: bool,
    /// The nodes that get the messages. Each partition sends them a notice, which orders the messages among the events
    /// on its keys.
    pub(crate) nodes: Vec<NodeId>,
    /// The published messages. Only the transaction's first partition stores them.
    pub(crate) messages: Vec<Message>,
}

impl Announcement {
    /// The announcement for some `partitions` of a transaction with this `ballot`.
    pub(crate) fn share(&self, ballot: &Ballot, partitions: PartitionSet) -> Box<Announcement> {
        let has_first = ballot.partitions.iter().next().is_some_and(|first| partitions.contains(first));
        let messages = if has_first { self.messages.clone() } else { Vec::new() };
        Box::new(Announcement { nodes: self.nodes.clone(), messages, ..*self })
    }
}

/// The commands that an ordered transaction runs in one partition.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(crate) caller: Caller,
    pub(crate) calls: Vec<Call>,
}

/// What a partition can tell of a transaction that it has voted for, or committed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The place of an ordered transaction. Before the commit this may be only a proposal.
    pub(crate) place: Option<Place>,
    /// The encoded results for its coordinator, if there are any.
    #[serde(with = "wire::bytes")]
    pub results: Vec<u8>,
    /// At a decider: the changes that the other partitions have to make.
    pub(crate) changes: Vec<(u8, PartitionChange)>,
    /// Whether another partition is the decider. Only the decider's record has the changes with which to commit the
    /// others.
    pub is_decided_elsewhere: bool,
}

/// How far a transaction has come in one partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Status {
    /// The partition does not know the transaction, and will never vote for it.
    Aborted,
    /// The transaction holds locks in the partition, which has not voted.
    Open,
    /// The partition has voted for the transaction.
    Voted(Record),
    /// The partition has committed the transaction.
    Committed(Record),
}

impl Status {
    pub(crate) fn record(&self) -> Option<&Record> {
        match self {
            Status::Voted(record) | Status::Committed(record) => Some(record),
            Status::Aborted | Status::Open => None,
        }
    }
}
