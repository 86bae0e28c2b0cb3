//! What nodes keep and tell each other of distributed transactions. `transaction/mod.rs` has the protocol.
//!
//! All of this is plain data: the time is passed in, and the caller replicates it.

use crate::cluster::metadata::NodeId;
use serde::{Deserialize, Serialize};

pub(crate) mod contention;
pub(crate) mod coordinated;
mod ledger;
mod locks;
mod messages;
mod order;
pub(crate) mod queue;
pub(crate) mod regions;
mod step;
mod stored;
#[cfg(test)]
mod tests;
mod vote;
mod waits;
mod wire;

pub(crate) use ledger::Ledger;
pub(crate) use ledger::{Claim, Clash, Decision, Prepared, Stage, Terms};
pub(crate) use locks::Locks;
pub(crate) use locks::{KeyLocks, Mode, Use, fingerprint};
pub use messages::{Affected, Answer, Ask, Seen, Values};
pub(crate) use messages::{CopiedKeys, Event, PartitionChange, Requests, Wanted, WatchedKey};
pub use order::Place;
pub(crate) use order::Sequencer;
pub use step::{Call, End, Step, Stepped, Work};
pub(crate) use step::{Caller, Delegation, Expect, Output, Patience};
pub(crate) use stored::StoredChange;
pub(crate) use vote::{Announcement, Share, Vote};
pub use vote::{Ballot, Record, Status};
pub(crate) use waits::{Awaited, Question};
pub(crate) use waits::{Queued, Queueing, WaitId};
pub(crate) use wire::encode;
pub(super) use wire::encoded_len;

/// A transaction's identifier: its coordinator and a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    /// The coordinator.
    pub node: NodeId,
    /// A number from the same sequence as those of forwarded requests: see `state/cluster/awaited.rs`.
    pub(crate) number: u64,
}

impl TransactionId {
    /// The number that marks the tombstones which this transaction may overwrite. It is the same on all nodes.
    pub(crate) fn run(self) -> i64 {
        (self.node ^ self.number) as i64
    }
}
