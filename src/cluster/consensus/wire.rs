//! The encoding of messages and stored records of the Raft group: serde data in the postcard format, after a
//! byte that identifies the format version.
//!
//! Invariant: unreadable data yields an error, never a panic or a wrong value.

use crate::metadata::{Change, Metadata, NodeId, Outcome, PARTITIONS, raw};
use openraft::{BasicNode, LogId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The current format version. Other versions are refused.
const FORMAT: u8 = 2;

/// Kinds of frames; the last two may carry large payloads.
pub(super) const PRE_VOTE: u8 = 0x20;
pub(super) const VOTE: u8 = 0x21;
pub(super) const PROOF: u8 = 0x22;
pub(super) const APPEND: u8 = 0xa0;
pub(super) const SNAPSHOT: u8 = 0xa1;

openraft::declare_raft_types!(
    /// The types of this Raft group.
    pub(super) Types:
        D = Proposal,
        R = Option<Outcome>,
        NodeId = NodeId,
        Node = BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = Vec<u8>,
);

/// A change on its way into the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Proposal {
    pub(super) change: Change,
    /// Set once the proposal is in the log of the node that proposed it, from where it may reach other nodes.
    #[serde(skip)]
    pub(super) mark: Mark,
}

/// Whether a [`Proposal`] has reached the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Mark(Option<Arc<AtomicBool>>);

impl Mark {
    pub(super) fn new() -> Mark {
        Mark(Some(Arc::default()))
    }

    /// Records that the proposal is in the log.
    pub(super) fn set(&mut self) {
        if let Some(mark) = self.0.take() {
            mark.store(true, Ordering::Release);
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.as_ref().is_some_and(|mark| mark.load(Ordering::Acquire))
    }
}

/// Asks whether an election would be won; this changes no term and commits no voter.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreVote {
    pub(super) last_log: Option<LogId<NodeId>>,
}

/// A snapshot of the state machine, as sent to another member.
#[derive(Serialize, Deserialize)]
pub(super) struct Install {
    pub(super) vote: openraft::Vote<NodeId>,
    pub(super) meta: openraft::SnapshotMeta<NodeId, BasicNode>,
    #[serde(serialize_with = "raw::write_bytes", deserialize_with = "raw::read_bytes")]
    pub(super) data: Vec<u8>,
}

/// Encodes `value` for sending and storing.
pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(&(FORMAT, value)).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes a value that [`encode`] has written.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let refuse = |why: String| Err(io::Error::new(io::ErrorKind::InvalidData, why));
    match bytes.split_first() {
        Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
            Ok((value, [])) => Ok(value),
            Ok(_) => refuse("more than one value".into()),
            Err(error) => refuse(format!("it is damaged or too new: {error:?}")),
        },
        Some((format, _)) => refuse(format!("format {format} is not known")),
        None => refuse("nothing there".into()),
    }
}

/// Decodes the metadata in a snapshot.
pub(super) fn decode_metadata(bytes: &[u8]) -> io::Result<Metadata> {
    // Older versions lacked settings, pins, drained members and answered changes, which are stored at the
    // end: missing ones are empty.
    let with_none = |kinds| decode(&[bytes, &[0; 4][..kinds]].concat());
    let metadata: Metadata =
        decode(bytes).or_else(|error| (1..=4).find_map(|kinds| with_none(kinds).ok()).ok_or(error))?;
    if metadata.partitions.len() != PARTITIONS {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not as many partitions as there are"));
    }
    Ok(metadata)
}
