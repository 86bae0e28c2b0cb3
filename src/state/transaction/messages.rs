//! What the coordinator of a distributed transaction asks the primaries of partitions, and what they answer.
//!
//! Links and the log identify variants and fields by their position. So unused ones stay, and new ones go at the end.

use super::{Delegation, Place, Queued, Queueing, Status, Step, Stepped, TransactionId, WaitId, wire};
use crate::cluster::numbered::Numbered;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::pubsub::census::Query;
use crate::state::replication::read_leases::{Grant, Renewal};
use crate::store::partial::Part;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The changes that a transaction makes to a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionChange {
    /// The changes, as effects.
    #[serde(with = "wire::bytes")]
    pub(crate) effects: Vec<u8>,
    /// The keys that change.
    #[serde(with = "wire::db_keys")]
    pub(crate) keys: Vec<(usize, Vec<u8>)>,
    /// The client's connection at the coordinator.
    pub(crate) client: u64,
    /// Keyspace events to publish.
    pub(crate) events: Vec<Event>,
    /// Unused, but part of the format of logs.
    pub(crate) requests: Requests,
}

/// How a client reads keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// The database.
    pub(crate) db: usize,
    /// Unused.
    pub(crate) resp3: bool,
    /// Whether reads leave the keys' access times unchanged.
    pub(crate) no_touch: bool,
    /// Unused.
    pub(crate) imports: bool,
    /// Unused.
    pub(crate) all: Vec<Vec<Vec<u8>>>,
}

/// A keyspace event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Its class, one of `config::notify`.
    pub(crate) class: i64,
    /// Its name.
    pub(crate) name: String,
    /// The database of the key.
    pub(crate) db: usize,
    /// The key.
    pub(crate) key: Vec<u8>,
}

impl Event {
    /// Stands between the events of two commands, so that subscribers get them in order (`transaction/messages.rs`). It has no class,
    /// and so is never published.
    pub(crate) fn boundary() -> Event {
        Event { class: 0, name: String::new(), db: 0, key: Vec::new() }
    }

    pub(crate) fn is_boundary(&self) -> bool {
        self.class == 0
    }
}

/// The keys of a partition that a transaction needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The partition.
    pub(crate) partition: u8,
    /// Keeps its place in the encoding.
    pub(crate) unused_flag: bool,
    /// The keys, in every database.
    #[serde(with = "wire::keys")]
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) unused: u8,
    /// Patterns: all matching keys are needed.
    pub(crate) patterns: Vec<Vec<u8>>,
    /// The parts of values that are needed, by key, with [`Values::Excerpts`].
    pub(crate) parts: BTreeMap<Vec<u8>, Part>,
    /// How the keys are read.
    pub(crate) reads: Requests,
}

/// A key that is watched from another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedKey {
    /// Its database.
    pub(crate) db: usize,
    /// The key.
    pub(crate) key: Vec<u8>,
    /// Its state when the watch began.
    pub seen: Seen,
}

/// A key's state at some moment: while it stays the same, the key has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seen {
    /// The key does not exist.
    Absent {
        /// The epoch of its partition.
        epoch: u64,
        /// See [`Db::count_removals`](crate::store::db::Db::count_removals): as long as this stays the same, the
        /// key has not existed in between.
        removals: u32,
    },
    /// The key has this version, assigned in this epoch of its partition.
    Version {
        /// The epoch.
        epoch: u64,
        /// The version.
        version: u64,
    },
}

/// A request to the primaries of partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Ask {
    /// Unused.
    Unused0,
    /// Unused.
    Unused1,
    /// Undo the changes and release the locks of a transaction, where it has not voted.
    Release {
        /// The transaction.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
    },
    /// Unused.
    Unused3,
    /// Unused.
    Unused4,
    /// Drop the changes of an aborted transaction or, in a two-phase commit, apply those of a committed one.
    Finish {
        /// The transaction.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
        /// Whether the transaction is committed.
        commit: bool,
    },
    /// Unused.
    Unused6,
    /// Return the outcome of a two-phase commit.
    Outcome {
        /// The transaction.
        id: TransactionId,
        /// Its decider.
        decider: u8,
    },
    /// Unused.
    Unused8,
    /// Unused.
    Unused9,
    /// Unused.
    Unused10,
    /// Unused.
    Unused11,
    /// To a coordinator: is this transaction still running?
    IsRunning(TransactionId),
    /// Forget these decisions of these partitions, which all participants know.
    ForgetAll(Vec<(TransactionId, u8)>),
    /// Return the size and the use of the keys with a prefix.
    Measure {
        /// The partitions to look through.
        #[serde(with = "wire::partitions")]
        partitions: Vec<u8>,
        /// The database.
        db: usize,
        /// The prefix.
        prefix: Vec<u8>,
        /// The size beyond which no further keys need be counted, in bytes.
        enough: u64,
    },
    /// Return how much memory this database may still take.
    Space(usize),
    /// To any member: begin no flush until the table of regions with this revision is replaced. The answer is
    /// [`Answer::Busy`] while one is under way.
    HoldFlushes(u64),
    /// Answer [`Answer::Busy`] while a scan of this database is under way that had to restart because a region moved.
    IsRescanned(usize),
    /// To any member: hold back the writes to this set of databases, and answer [`Answer::Lag`].
    Drain(u64),
    /// To any member: a node has flushed the upstream servers of a database. Answer
    /// [`Answer::Lag`], which shows no lag once all partitions have noted the flush.
    Flushed {
        /// The database.
        db: usize,
        /// The node.
        node: crate::cluster::metadata::NodeId,
        /// Whether some server has not confirmed it.
        has_failed: bool,
    },
    /// Answer once upstream has been sent the writes of this committed transaction.
    AwaitUpstream(TransactionId),
    /// To any member: some node has lost track of the writes that the former upstream servers of this database have
    /// missed. Answer [`Answer::Lag`].
    ForgetPast(usize),
    /// Lock keys and run commands on them.
    Step(Step),
    /// Answer [`Answer::Statuses`], once these are durable.
    Poll {
        /// The transaction.
        id: TransactionId,
        /// The partitions; none if only the horizon is to be raised.
        partitions: PartitionSet,
        /// The transaction's place, if it is known. The node raises its horizon to it.
        place: Option<Place>,
        /// Whether the transaction is to be aborted where it has not voted.
        gives_up: bool,
    },
    /// Make the changes of a committed transaction, in its turn, and answer [`Answer::Statuses`]; [`Answer::Busy`] if
    /// the wait for its turn times out.
    Commit {
        /// The transaction.
        id: TransactionId,
        /// The partitions.
        partitions: PartitionSet,
        /// Its place, if it is ordered. All horizons have reached it.
        place: Option<Place>,
        /// The changes that its decider has worked out for these partitions.
        changes: Vec<(u8, PartitionChange)>,
        /// If it has [movers](Affected::movers), the answer waits until they have had their turn.
        awaited: Numbered<Affected>,
    },
    /// Run and commit a transaction in its turn, and answer [`Answer::Statuses`].
    Delegate(Box<Delegation>),
    /// Raise the horizon to this place, and answer [`Answer::Earlier`] for these partitions.
    Earlier(Place, PartitionSet),
    /// Answer [`Answer::Queued`] for a blocking request; [`Answer::Aborted`] if that has left meanwhile.
    Queue(Queueing),
    /// Take a blocking request out of all queues.
    Leave(WaitId),
    /// From a replica: renew its read leases.
    Renew(Box<Renewal>),
    /// Answer [`Answer::Done`] once the log is synced up to its present end. A sync is forced only if the regular one
    /// is late.
    AwaitDisk,
    /// To any member: answer [`Answer::Replies`] for the subscribers of the whole cluster.
    Census(Vec<Query>),
    /// Count the requests for the keys with this prefix in this database for a while, and answer [`Answer::Measured`] with an estimate
    /// for the cluster. In place of keys, that has the number of partitions that were counted in; 0 from a node of 0.4.0.
    Trial(usize, Vec<u8>),
    /// Invalidate what this committed transaction has changed in these partitions, and keep its locks. Answer [`Answer::Done`] once the
    /// nodes of the caching clients have heard of it.
    Invalidate(TransactionId, PartitionSet),
}

/// How much of their values the copies of keys have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Values {
    /// Unused.
    Unused0,
    /// The whole value of each key.
    Whole,
    /// The [parts](Wanted::parts) that are wanted.
    Excerpts,
    /// What this XREAD or XREADGROUP request reads.
    Read(Vec<Vec<u8>>),
    /// The whole value of each key, or nothing at all if one has more than this many bytes.
    Small(usize),
}

/// Copies of keys of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CopiedKeys {
    /// The partition.
    pub(crate) partition: u8,
    /// Effects that create the keys in an empty partition.
    #[serde(with = "wire::bytes")]
    pub(crate) effects: Vec<u8>,
    pub(crate) unused: u8,
}

/// The answer to an [`Ask`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// Unused.
    Unused0,
    /// Unused.
    Unused1,
    /// Something else is under way: try again.
    Busy,
    /// A partition is served by another node, or by none: nothing was done.
    Elsewhere,
    /// There is not enough memory.
    NoMemory,
    /// Done, and acknowledged by all in-sync replicas.
    Done,
    /// Unused.
    Unused6,
    /// It is too late; nothing was done.
    Refused,
    /// The request may or may not have been carried out.
    Unknown,
    /// The transaction is committed.
    Committed,
    /// Unused.
    Unused10,
    /// The transaction is aborted for good.
    Aborted,
    /// Unused.
    Unused12,
    /// Unused.
    Unused13,
    /// Unused.
    Unused14,
    /// The step was carried out.
    Stepped(Stepped),
    /// A script that has exceeded its time limit holds a key, or runs on the node that was asked.
    Slow,
    /// The node refuses writes, as it cannot store them; nothing was done.
    Unsaved,
    /// The step was carried out, and the transaction is committed.
    Concluded(Stepped),
    /// The transaction is committed if all these partitions have prepared it, as this one has.
    Prepared(#[serde(with = "wire::partitions")] Vec<u8>),
    /// The size and the use of the keys.
    Measured(super::regions::Usage),
    /// The memory that the database may take.
    Space(super::regions::Space),
    /// Warm mode cannot provide a key; nothing was done.
    Unfetched(crate::state::warm::Refusal),
    /// How far the upstream servers are behind.
    Lag(crate::state::warm::switch::Lag),
    /// A step has not got its locks in time; nothing was done. Other transactions hold the keys with these
    /// fingerprints.
    Contended(Vec<u64>),
    /// There is no memory for the reply of a command that has changed keys, so the transaction must be undone.
    RepliesTooLarge,
    /// A watched key has changed.
    Changed,
    /// The node's clients are paused; nothing was done.
    Paused,
    /// The step was carried out, and its votes are durable.
    Voted(Stepped, Numbered<Affected>),
    /// The step of an ordered transaction was carried out. Its votes are on their way to the replicas.
    Proposed {
        /// Its results.
        stepped: Box<Stepped>,
        /// The node's proposal.
        place: Place,
        /// The fingerprints of the keys that other ordered transactions use, too.
        shared: Vec<u64>,
    },
    /// The status of a transaction in those of the partitions that the node serves.
    Statuses(Vec<(u8, Status)>),
    /// All partitions of the transactions that may run no later than the place, in the partitions that were asked.
    Earlier(PartitionSet),
    /// The request is in the queues of the keys.
    Queued(Queued),
    /// There is no memory to replicate the changes, so the transaction must be undone.
    ChangesTooLarge,
    /// The read leases are renewed.
    Granted(Box<Grant>),
    /// The reply to each query, in RESP.
    Replies(Vec<serde_bytes::ByteBuf>),
}

/// The other clients for whom the reply to a transaction has to wait.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Affected {
    /// Whether any may cache a key that it has changed.
    #[prost(bool, tag = "1")]
    pub(crate) caches: bool,
    /// Whether any is blocked in a move from such a key.
    #[prost(bool, tag = "2")]
    pub(crate) movers: bool,
}

impl Answer {
    /// Whether the request was carried out.
    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Answer::Done)
    }
}
