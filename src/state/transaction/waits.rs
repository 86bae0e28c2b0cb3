//! What the node of a blocked client asks the nodes of its keys (`routing/blocking.rs`).

use super::wire;
use crate::cluster::metadata::NodeId;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::OwnedArgs;

/// Names the wait of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WaitId {
    pub(crate) node: NodeId,
    pub(crate) client: u64,
    pub(crate) number: u64,
}

/// Puts a request into the queues of keys, unless it is there, and asks which of them are worth an attempt.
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
    /// Its place among them.
    pub(crate) nth: usize,
    #[serde(with = "wire::bytes")]
    pub(crate) key: Vec<u8>,
    /// The request without the others.
    #[serde(with = "wire::args")]
    pub(crate) request: OwnedArgs,
}

/// Which keys are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// As for `Now`, and those that concern only a new request: keys of another type, or that upstream may have.
    First,
    /// All that may have something for the request at this moment.
    Now,
    /// The answer comes once a key has something.
    Next,
}

/// The answer to a [`Queueing`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Queued {
    /// The places of the keys that are worth an attempt.
    pub(crate) ready: Vec<usize>,
    /// Whether the request may fail for one of its keys, as its group is missing.
    pub(crate) may_fail: bool,
}
