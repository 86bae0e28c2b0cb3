//! What can go wrong in the Raft group.

use super::Owner;
use crate::metadata::NodeId;
use std::io;
use std::path::{Path, PathBuf};

/// Why the store cannot be opened.
#[derive(Debug)]
#[non_exhaustive]
pub enum StoreError {
    /// The file cannot be used.
    File {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file belongs to another member or another cluster.
    Foreign {
        /// Its path.
        path: PathBuf,
        /// The member that it belongs to.
        owner: Owner,
        /// The member that tried to open it.
        me: Owner,
    },
    /// The timeouts contradict each other.
    Config(String),
    /// The library refused to start.
    Raft(String),
}

impl StoreError {
    pub(super) fn at(path: &Path, source: &io::Error) -> StoreError {
        let source = io::Error::new(source.kind(), source.to_string());
        StoreError::File { path: path.to_path_buf(), source }
    }
}

impl std::fmt::Display for StoreError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StoreError::File { path, source } => write!(f, "{}: {source}", path.display()),
            StoreError::Foreign { path, owner, me } => write!(
                f,
                "{} belongs to the node {:016x} of the cluster {:016x}, not to {:016x} of {:016x}",
                path.display(),
                owner.node,
                owner.cluster,
                me.node,
                me.cluster
            ),
            StoreError::Config(why) => write!(f, "settings of the cluster: {why}"),
            StoreError::Raft(why) => write!(f, "the cluster's metadata cannot be served: {why}"),
        }
    }
}

impl std::error::Error for StoreError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StoreError::File { source, .. } => Some(source),
            _ => None,
        }
    }
}

/// Why a proposal has no outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This node is not the leader: the change was not proposed and never will be.
    NotLeader {
        /// The node that may be the leader.
        leader: Option<NodeId>,
    },
    /// The change conflicts with the current membership: it was not proposed.
    Refused(String),
    /// The change may have happened, or may still happen.
    Unknown(String),
    /// The group has stopped on this node: the change was not proposed.
    Stopped(String),
}

impl std::fmt::Display for ProposeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ProposeError::NotLeader { leader: Some(leader) } => {
                write!(f, "not the leader, which is {leader:016x}")
            }
            ProposeError::NotLeader { leader: None } => f.write_str("not the leader, and none is known"),
            ProposeError::Refused(why) => write!(f, "refused: {why}"),
            ProposeError::Unknown(why) => write!(f, "outcome unknown: {why}"),
            ProposeError::Stopped(why) => write!(f, "stopped: {why}"),
        }
    }
}

impl std::error::Error for ProposeError {}

/// Why this node could not prove that it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfirmError {
    /// This node is not the leader.
    NotLeader {
        /// The node that may be the leader.
        leader: Option<NodeId>,
    },
    /// Too few voters answered.
    NoQuorum,
    /// The group has stopped on this node.
    Stopped,
}
