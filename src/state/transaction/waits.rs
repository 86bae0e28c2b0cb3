//! What the node of a blocked client asks the nodes of its keys (`routing/blocking.rs`).

use super::wire;
use crate::cluster::metadata::NodeId;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::OwnedArgs;

/// Names the wait of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WaitId {
    pub(crate) node: NodeId,
    pub(crate) client: u64,
    pub(crate) number: u64,
}

/// Puts a blocking request into the queues of its keys, unless it is there, and asks which keys may have data for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Queueing {
    pub(crate) id: WaitId,
    pub(crate) db: usize,
    pub(crate) keys: Vec<Awaited>,
    pub(crate) question: Question,
    /// Whether all keys of the request lie in one partition.
    pub(crate) is_prompt: bool,
}

/// One of the keys that a request waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Awaited {
    /// The key's index among the keys of the request.
    pub(crate) nth: usize,
    #[serde(with = "wire::bytes")]
    pub(crate) key: Vec<u8>,
    /// The request, cut down to this key.
    #[serde(with = "wire::args")]
    pub(crate) request: OwnedArgs,
}

/// Which keys a [`Queueing`] asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// The keys of `Now`, and those that matter only to a new request: keys of the wrong type, or that upstream may
    /// have.
    First,
    /// The keys that may have data for the request at this moment.
    Now,
    /// The next keys that get data. The answer waits until there is one.
    Next,
}

/// The answer to a [`Queueing`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Queued {
    /// The indexes ([`Awaited::nth`]) of the keys that may have data for the request.
    pub(crate) ready: Vec<usize>,
    /// Whether the request may fail because one of its streams lacks the consumer group.
    pub(crate) may_fail: bool,
}
