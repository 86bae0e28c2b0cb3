//! Why a link could not be established, or ended.

use super::TooLarge;
use std::io;

const WITHOUT_SECRET: &str = "only nodes of the same machine with the same requirepass are accepted, and none if the \
    default user lacks a right or clients need more than its password";

/// Why a second process of one node is refused.
pub const CLONED: &str = "another process already runs as the same node, so one dir is a copy of the other, as on a cloned machine";

/// The remedy for a peer that is too old.
const UPGRADE_PATH: &str =
    "upgrade through 0.4.0: bring all nodes to each release up to that one in turn, and then to this version";

/// Why a link could not be established, or ended.
#[derive(Debug)]
pub enum LinkError {
    /// A network error.
    Io(io::Error),
    /// The TLS handshake failed.
    Tls(io::Error),
    /// One side requires encryption, and the other does not.
    Encryption {
        /// Whether this side requires it.
        ours: bool,
    },
    /// The handshake took too long.
    Timeout,
    /// The peer is not a Shoal node.
    NotShoal,
    /// The sides have no protocol version in common. Each range is the first and the last version.
    Version {
        /// This node's versions.
        ours: (u16, u16),
        /// The peer's versions.
        theirs: (u16, u16),
    },
    /// The listening side has no secret, so it accepts only nodes of its own machine that have what a client with all
    /// rights needs.
    NoSecret {
        /// Whether this side is the one without a secret.
        ours: bool,
    },
    /// The two sides have different secrets.
    WrongSecret,
    /// The peer is a member of another cluster.
    OtherCluster {
        /// This node's cluster.
        ours: u64,
        /// The peer's cluster.
        theirs: u64,
    },
    /// The peer is not the expected node.
    OtherNode {
        /// The expected node.
        meant: u64,
        /// The actual peer.
        found: u64,
    },
    /// The peer has this node's own identifier.
    Itself,
    /// Two processes run as one node.
    Cloned,
    /// The peer ended the connection.
    Ended,
    /// The peer ended the connection, or the node that relayed it did.
    RelayEnded,
    /// The link cannot go on over another connection: what the peer lacks is no longer known.
    NotResumed,
    /// The peer has been silent for too long.
    Silent,
    /// The link goes on, but the peer cannot tell the outcome of this request.
    Lost,
    /// The link goes on, but this side has dropped an answer of so many bytes, for lack of memory.
    Dropped(usize),
    /// The peer sent a frame that is too large.
    TooLarge(TooLarge),
    /// This side closed the link.
    Closed,
}

impl std::fmt::Display for LinkError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LinkError::Io(error) => error.fmt(f),
            LinkError::Tls(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                f.write_str("the peer ended the TLS handshake: it may have no certificate, and this node needs TLS (tls-cluster)")
            }
            LinkError::Tls(error) => write!(f, "no TLS with the peer: {error}"),
            LinkError::Encryption { ours: true } => {
                f.write_str("tls-cluster is yes here, and no at the peer; auto means yes at a node that serves only TLS")
            }
            LinkError::Encryption { ours: false } => {
                f.write_str("tls-cluster is yes at the peer, and no here; auto means yes at a node that serves only TLS")
            }
            LinkError::Timeout => f.write_str("the peer did not answer the handshake in time"),
            LinkError::NotShoal => f.write_str("the peer does not speak the protocol of Shoal's nodes"),
            LinkError::Version { ours, theirs } => {
                write!(
                    f,
                    "no common version of the protocol: this node speaks {} to {}, the peer {} to {}",
                    ours.0, ours.1, theirs.0, theirs.1
                )?;
                if theirs.0 < ours.0 { write!(f, "; {UPGRADE_PATH}") } else { Ok(()) }
            }
            LinkError::NoSecret { ours: true } => write!(f, "without a cluster-secret, {WITHOUT_SECRET}"),
            LinkError::NoSecret { ours: false } => {
                write!(
                    f,
                    "the peer has no cluster-secret, so {WITHOUT_SECRET}: set one cluster-secret at all nodes"
                )
            }
            LinkError::WrongSecret => {
                f.write_str("the peer has another cluster-secret, or is a member of another cluster")
            }
            LinkError::OtherCluster { ours, theirs } => {
                write!(f, "the peer is a member of the cluster {theirs:016x}, this node of {ours:016x}")
            }
            LinkError::OtherNode { meant, found } => {
                write!(f, "the peer is node {found:016x}, not node {meant:016x}")
            }
            LinkError::Itself => f.write_str("the peer has this node's own name"),
            LinkError::Cloned => f.write_str(CLONED),
            LinkError::Ended => f.write_str("the peer ended the connection, and its log may say why"),
            LinkError::RelayEnded => f.write_str("the connection through another node has ended"),
            LinkError::NotResumed => f.write_str("too much was lost with the last connection"),
            LinkError::Silent => f.write_str("the peer has been silent for too long"),
            LinkError::Dropped(bytes) => write!(f, "no memory for an answer of {bytes} bytes"),
            LinkError::Lost => f.write_str("the peer cannot tell"),
            LinkError::TooLarge(what) => what.fmt(f),
            LinkError::Closed => f.write_str("the link was closed"),
        }
    }
}

impl std::error::Error for LinkError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            LinkError::Io(error) | LinkError::Tls(error) => Some(error),
            LinkError::TooLarge(what) => Some(what),
            _ => None,
        }
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                LinkError::Ended
            }
            _ => LinkError::Io(error),
        }
    }
}
