//! A step of a distributed transaction on one node: the keys to lock, and the work to do on them.

use super::regions::{Leaving, Position};
use super::{
    Announcement, Ballot, CopiedKeys, Locks, PartitionChange, Place, TransactionId, Values, Wanted,
    WatchedKey, wire,
};
use crate::state::keyspace::partition::PartitionSet;
use crate::store::partial::Outline;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::OwnedArgs;

/// What a coordinator asks of one node at a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The transaction.
    pub id: TransactionId,
    /// When its request began, as Unix time in ns. Of two transactions that want each other's keys, the one with
    /// the greater number gives up.
    pub(crate) age: u64,
    /// The version of the sender's cluster map. A node that became primary after that refuses the step, as its
    /// predecessor may have reported the transaction as aborted.
    pub(crate) known: u64,
    /// The partitions of this node in which the transaction already has locks.
    pub held: PartitionSet,
    /// The further locks to take first.
    pub wanted: Locks,
    /// How long to wait for the `wanted` locks.
    pub(crate) patience: Patience,
    /// Whether these are among the first locks of the transaction, so that it loses little if it has to start again.
    pub(crate) is_first: bool,
    /// The Unix time against which TTLs are checked, unless this node is to choose it.
    pub(crate) now_ms: Option<i64>,
    /// The client.
    pub(crate) caller: Caller,
    /// The client's ACL user, unless that may do everything. Commands that find their keys themselves need its rights.
    pub(crate) user: Option<Vec<u8>>,
    /// Whether nothing is to be done if the node is out of memory.
    pub(crate) needs_memory: bool,
    /// Whether this or an earlier step is for a write command, so that nothing is to be done if the node cannot store changes.
    pub(crate) writes: bool,
    /// What to do, in order.
    pub work: Vec<Work>,
    /// What to do after the work.
    pub end: End,
    /// If the step votes: what its partitions tell subscribers when they commit.
    pub(crate) announcement: Option<Box<Announcement>>,
}

/// How long a step waits for the locks of other transactions, in ns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Patience {
    /// The limit for waiting behind an older transaction.
    pub(crate) older_ns: u64,
    /// The limit for waiting behind a younger transaction, or one that has voted.
    pub(crate) younger_ns: u64,
}

/// A script or command that the node of its contended partition runs and commits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delegation {
    /// The transaction.
    pub id: TransactionId,
    /// The contended partition.
    pub decider: u8,
    /// The transaction's place.
    pub place: Place,
    /// The transaction's locks on all nodes.
    pub(crate) locks: Locks,
    /// Copies of the transaction's keys in the other partitions.
    pub(crate) copies: Vec<CopiedKeys>,
    /// The script or command.
    pub call: Call,
    /// For a blocking command: whether it has already been blocked. The decider refuses it if it would block now.
    pub(crate) has_waited: Option<bool>,
    /// The source of a script that is called by its digest.
    #[serde(with = "serde_bytes")]
    pub(crate) source: Option<Vec<u8>>,
    pub(crate) caller: Caller,
    /// See [`Step::user`].
    pub(crate) user: Option<Vec<u8>>,
    /// The version of the table of regions.
    pub(crate) regions: u64,
    /// Whether the arguments of all commands are to be reported.
    pub(crate) reports_commands: bool,
    /// See [`Announcement::is_held`].
    pub(crate) is_held: bool,
}

/// What participants must know of the client of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// Its connection at the coordinator.
    pub(crate) client: u64,
    /// Whether its reads leave the keys' access times unchanged.
    pub(crate) no_touch: bool,
    /// Whether it imports another server's data, and sees expired keys.
    pub(crate) imports: bool,
    /// Whether it caches what it reads.
    pub(crate) tracks: bool,
}

/// A piece of work on locked keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// Run a command.
    Call(Call),
    /// Say whether these keys of this partition are as they were when they were watched. Without any keys, answer once
    /// its replicas have all its entries.
    Check(u8, Vec<WatchedKey>),
    /// Return copies of keys, for a command that needs values of several nodes.
    Copy {
        /// The keys.
        wanted: Wanted,
        /// How much of their values.
        values: Values,
        /// The databases in which they are needed.
        dbs: Vec<usize>,
    },
    /// Make this change, which is the result of such a command, to this partition.
    Apply(u8, PartitionChange),
    /// No work: names the table of regions by which the step was routed. It comes first, and only if there has ever
    /// been a region.
    Under {
        /// The version of the table.
        regions: u64,
        /// Whether the transaction refiles partitions. No other transaction may lock a misfiled one.
        refiles: bool,
    },
    /// Say under which stamp this partition is filed, and which one it has in the table.
    Filing(#[serde(with = "wire::partition")] u8),
    /// Return some of the keys of a partition that belong elsewhere.
    Leaving {
        /// The partition.
        #[serde(with = "wire::partition")]
        partition: u8,
        /// The databases to look through.
        dbs: std::ops::Range<usize>,
        /// Where to go on.
        from: Position,
    },
    /// Answer [`Answer::Changed`](super::Answer::Changed) unless these keys of this partition are as they were when
    /// they were watched.
    Require(u8, Vec<WatchedKey>),
    /// Run a command in this partition when the transaction has its turn. The step must vote.
    Defer(u8, Call),
    /// No work: says that the commands belong to several requests. The step then fails if one command lacks memory, as
    /// the memory may suffice for that request alone.
    Combined,
    /// No work: coordinators of 0.4.0 name keys on which no client may be blocked. [`Work::Combined`] implies that.
    RequireUnawaited {
        /// Their partition.
        partition: u8,
        /// Their database.
        db: usize,
        /// The keys.
        #[serde(with = "wire::keys")]
        keys: Vec<Vec<u8>>,
    },
    /// No work: says that the transaction has only bulk commands, and requests of a pipeline that use one partition each. A power cut may
    /// then lose some of its partitions' changes and keep others, so its votes need not wait for the disk.
    Divisible,
}

impl Work {
    /// Whether it has an [`Output`].
    pub(crate) fn has_output(&self) -> bool {
        match self {
            Work::Call(call) | Work::Defer(_, call) => call.expect == Expect::Reply,
            Work::Apply(..)
            | Work::Under { .. }
            | Work::Require(..)
            | Work::Combined
            | Work::Divisible
            | Work::RequireUnawaited { .. } => false,
            Work::Check(..) | Work::Copy { .. } | Work::Filing(_) | Work::Leaving { .. } => true,
        }
    }
}

impl Step {
    /// The fields `regions` and `refiles` of the step's [`Work::Under`], or their defaults if it has none.
    pub(crate) fn under(&self) -> (u64, bool) {
        match self.work.first() {
            Some(Work::Under { regions, refiles }) => (*regions, *refiles),
            _ => (0, false),
        }
    }
}

/// A command to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The database.
    pub(crate) db: usize,
    /// The request.
    #[serde(with = "wire::args")]
    pub args: OwnedArgs,
    /// Whether the reply is in RESP3.
    pub(crate) resp3: bool,
    /// Whether a script runs it.
    pub(crate) in_script: bool,
    /// What becomes of the reply.
    pub(crate) expect: Expect,
}

/// What the coordinator wants to know of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Its reply.
    Reply,
    /// Only that it has not failed: a script has gone on as if it had not.
    Success,
    /// Nothing.
    Nothing,
    /// Only that its reply is this number: a script has gone on as if it were.
    Number(i64),
}

/// How a step ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// Further steps may follow.
    Continue,
    /// Unused.
    Unused1,
    /// Unused.
    Unused2,
    /// The transaction has only read, and has all its locks. Confirm that those of this node have held, and release
    /// them.
    Release,
    /// Have all its partitions on this node vote for it.
    Vote(Ballot),
}

/// The result of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stepped {
    /// The results of the work that has any, in order.
    pub(crate) outputs: Vec<Output>,
    /// The partitions that this step has changed; at the end, all that the transaction has.
    pub changed: PartitionSet,
    /// See [`Step::now_ms`]. It is later than that if a key expired before the step had locked it, or if the step
    /// waited long for its locks (`transaction/attempt/time.rs`).
    pub(crate) now_ms: i64,
    /// How long the step has waited for other transactions, in ns.
    pub(crate) waited_ns: u64,
    /// How many keys its commands have found.
    pub(crate) hits: u64,
    /// How many keys its commands have looked up and not found.
    pub(crate) misses: u64,
    /// Whether a command has not done what was expected. Nothing was done after it.
    pub(crate) has_failed: bool,
}

/// The result of a piece of [`Work`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Output {
    /// The reply of a command.
    Reply {
        /// The reply in wire format.
        #[serde(with = "wire::reply")]
        bytes: Vec<u8>,
        /// How long the command has run, in ns.
        nanos: u64,
    },
    /// Whether watched keys are unchanged.
    Unchanged(bool),
    /// Copies of keys.
    Copies(CopiedKeys),
    /// The stamp under which a partition is filed, and its stamp in the table.
    Filing(u64, u64),
    /// Keys that belong into other partitions.
    Leaving(Leaving),
    /// No copies, as a value is not [small](Values::Small).
    TooLarge,
    /// Copies of keys of which some are excerpts, with the outlines of those in the request's database.
    Outlined(CopiedKeys, Vec<(Vec<u8>, Outline)>),
}
