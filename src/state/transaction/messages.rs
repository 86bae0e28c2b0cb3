//! What the coordinator of a distributed transaction asks the primaries of partitions, and what they answer.
//!
//! Variants keep their places, which are their numbers on a link. Version 5 of the protocol has none after
//! [`Ask::Recall`], and only its coordinators send [`Ask::Reserve`], [`Ask::Hold`] and [`Ask::Prepare`] to each other.

use super::{Step, Stepped, TransactionId, wire};
use crate::store::partial::{Gap, Part};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The changes that a transaction makes to a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionChange {
    /// The changes, as effects.
    #[serde(with = "wire::bytes")]
    pub effects: Vec<u8>,
    /// The keys that change.
    pub keys: Vec<(usize, Vec<u8>)>,
    /// The client's connection at the coordinator.
    pub client: u64,
    /// Keyspace events to publish.
    pub events: Vec<Event>,
    /// Requests that the primary runs instead of applying effects.
    pub requests: Requests,
}

/// Requests that a partition's primary runs on its own data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// The database.
    pub db: usize,
    /// Whether replies are encoded as RESP3.
    pub resp3: bool,
    /// Whether reads leave the keys' access times unchanged.
    pub no_touch: bool,
    /// Whether the client imports another server's data, and sees expired keys.
    pub imports: bool,
    /// The arguments of each request.
    pub all: Vec<Vec<Vec<u8>>>,
}

/// Replies to [`Requests`], by partition, in the order of the requests.
pub type Replies = Vec<(u8, Vec<Vec<u8>>)>;

/// A keyspace event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Its class, one of `config::notify`.
    pub class: i64,
    /// Its name.
    pub name: String,
    /// The database of the key.
    pub db: usize,
    /// The key.
    pub key: Vec<u8>,
}

/// The keys of a partition that a transaction needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The partition.
    pub partition: u8,
    /// Whether the transaction has reserved it already, and only needs further keys.
    pub is_held: bool,
    /// The keys, in every database.
    pub keys: Vec<Vec<u8>>,
    /// Watched keys, with their state when the watch began.
    pub watched: Vec<WatchedKey>,
    /// Patterns: all matching keys are needed.
    pub patterns: Vec<Vec<u8>>,
    /// The parts needed of large values, by key, with [`Values::Partial values`].
    pub parts: BTreeMap<Vec<u8>, Part>,
    /// Read-only requests to run at once.
    pub reads: Requests,
}

/// A key that is watched from another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedKey {
    /// Its database.
    pub db: usize,
    /// The key.
    pub key: Vec<u8>,
    /// Its state when the watch began.
    pub seen: Seen,
}

impl WatchedKey {
    /// A key whose state is yet to be found out.
    pub fn unseen(key: &[u8]) -> WatchedKey {
        WatchedKey { db: 0, key: key.to_vec(), seen: Seen::Absent { epoch: 0, removals: 0 } }
    }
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Reserve partitions and return the state of keys.
    Reserve(Reserve),
    /// Extend existing reservations.
    Hold {
        /// The transaction that holds them.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
        /// How long the reservations last from now on unless they are released, in ns.
        lasts_ns: u64,
    },
    /// Release partitions; nothing was changed.
    Release {
        /// The transaction that reserved them.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
    },
    /// Store changes until the transaction's outcome is known.
    Prepare {
        /// The transaction.
        id: TransactionId,
        /// The decider, which will know the outcome.
        decider: u8,
        /// The changes, by partition.
        changes: Vec<(u8, PartitionChange)>,
    },
    /// Commit a transaction, and apply its change to the decider.
    Decide {
        /// The transaction.
        id: TransactionId,
        /// Its decider.
        decider: u8,
        /// The change to the decider.
        change: PartitionChange,
        /// The prepared partitions.
        prepared: Vec<u8>,
        /// How long after the reservation the transaction may still be committed, in ns.
        within_ns: u64,
    },
    /// Apply prepared changes, or drop them.
    Finish {
        /// The transaction.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
        /// Whether the transaction is committed.
        commit: bool,
    },
    /// Forget a decision that all participants know.
    Forget {
        /// The transaction.
        id: TransactionId,
        /// Its decider.
        decider: u8,
    },
    /// Return the outcome of a transaction.
    Outcome {
        /// The transaction.
        id: TransactionId,
        /// Its decider.
        decider: u8,
    },
    /// Release partitions, and report when any of the keys may have changed.
    Await {
        /// The transaction that reserved them.
        id: TransactionId,
        /// The partitions.
        partitions: Vec<u8>,
        /// The database.
        db: usize,
        /// The keys.
        keys: Vec<Vec<u8>>,
        /// Identifies this request, so that it can be cancelled.
        token: u64,
    },
    /// Return the state of keys of a partition.
    Look {
        /// The partition.
        partition: u8,
        /// The database.
        db: usize,
        /// The keys.
        keys: Vec<Vec<u8>>,
    },
    /// Return the answer to the [`Ask::Decide`] of a transaction, or at least its outcome.
    Recall {
        /// The transaction.
        id: TransactionId,
        /// Its decider.
        decider: u8,
        /// Whether it has prepared nothing: then there is only the record of the answer.
        is_alone: bool,
        /// The time since the decider was first asked to decide, in ns.
        age_ns: u64,
    },
    /// Reserve partitions and run commands on them.
    Step(Step),
    /// To a coordinator: is this transaction still running?
    IsRunning(TransactionId),
    /// Forget these decisions of these deciders, which all participants know.
    ForgetAll(Vec<(TransactionId, u8)>),
}

/// The partitions to reserve, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    /// The transaction.
    pub id: TransactionId,
    /// The keys that are needed, by partition.
    pub wanted: Vec<Wanted>,
    /// Which values to return.
    pub values: Values,
    /// Whether the transaction may need memory on the participant.
    pub needs_memory: bool,
    /// Whether to track the keys, because clients of the coordinator cache them.
    pub tracks: bool,
    /// How long to wait for other transactions' reservations, in ns.
    pub timeout_ns: u64,
    /// How long the reservation lasts unless it is released, in ns.
    pub lasts_ns: u64,
}

/// The values that a reservation returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Values {
    /// None.
    Nothing,
    /// Those of all keys.
    Whole,
    /// Those of all keys, but only partial values of large ones.
    Excerpts,
    /// What this XREAD or XREADGROUP request reads.
    Read(Vec<Vec<u8>>),
}

/// Copies of keys of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CopiedKeys {
    /// The partition.
    pub partition: u8,
    /// Effects that create the keys in an empty partition.
    #[serde(with = "wire::bytes")]
    pub effects: Vec<u8>,
    /// The database and key of each partial value, and what it lacks.
    pub gaps: Vec<(usize, Vec<u8>, Gap)>,
}

impl Ask {
    /// Whether the request concerns no partition.
    pub fn is_idle(&self) -> bool {
        matches!(self, Ask::Release { partitions, .. } | Ask::Finish { partitions, .. } if partitions.is_empty())
    }
}

/// The answer to an [`Ask`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// All partitions are reserved.
    Reserved {
        /// Copies of the keys, by partition.
        copies: Vec<CopiedKeys>,
        /// Replies to the read-only requests.
        replies: Replies,
        /// Whether all watched keys are unchanged.
        unchanged: bool,
        /// How long the partitions stay reserved and served at least, in ns from before the request was sent.
        for_ns: u64,
    },
    /// The partitions stay reserved and served for at least this many ns from before the request was sent.
    Held(u64),
    /// An older transaction has reserved a partition, or wants to: try again.
    Busy,
    /// A partition is served by another node, or by none: nothing was done.
    Elsewhere,
    /// There is not enough memory.
    NoMemory,
    /// Done, and acknowledged by all in-sync replicas.
    Done,
    /// Done, as for [`Answer::Done`], with the replies to the requests.
    Ran(Replies),
    /// It is too late; nothing was done.
    Refused,
    /// The request may or may not have been carried out.
    Unknown,
    /// The transaction is committed.
    Committed,
    /// The transaction is not decided yet.
    Undecided,
    /// The transaction is aborted for good.
    Aborted,
    /// The state of the keys.
    Seen(Vec<Seen>),
    /// More keys match the patterns than may be sent; nothing was done.
    TooMuch,
    /// It is no longer known whether the transaction was committed.
    Forgotten,
    /// The step was carried out.
    Stepped(Stepped),
    /// A script that has exceeded its time limit holds a partition, or runs on the node that was asked.
    Slow,
    /// The node refuses writes, as it cannot store them; nothing was done.
    Unsaved,
}

impl Answer {
    /// Whether the request was carried out.
    pub fn is_done(&self) -> bool {
        matches!(self, Answer::Done | Answer::Ran(_))
    }
}
