//! The kinds of callers, each with the state that only it has.

use crate::engine::place::distributed::Distributed;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::completions::Attempt;

/// Who sends the requests of a client.
pub(crate) enum Caller {
    /// A connection, or this node itself.
    Socket,
    /// The program that embeds the node, the dashboard, or the State Server. It uses the commands' own names.
    Embedded,
    /// The importer, which writes what a source has sent (REPLICAOF).
    Importer,
    /// A node that has placed the request, for one of its clients. It runs here or is refused, and is never forwarded.
    Peer(Peer),
}

/// What a node says about the request that it has sent, and what it is told besides the answer.
pub struct Peer {
    /// The version of the map under which the request was sent. One that arrives late may be meant for an earlier time in
    /// which this node served its keys.
    pub(crate) known: u64,
    /// The version of the table of regions under which it was placed; `None` if it is placed here.
    pub(crate) regions: Option<u64>,
    /// Set with `refused` if that table is not this node's, and no earlier attempt has run.
    pub(crate) is_misrouted: bool,
    /// Which request it is, if its partition keeps a record of it.
    pub(crate) attempt: Attempt,
    /// For a request on the whole keyspace: the partitions it covers.
    pub cover: Option<PartitionSet>,
    /// Set if the request did not run, as this node does not serve its keys.
    pub(crate) refused: bool,
    /// Set if the request has only read, later requests follow it, and its answer was too long to record. A retry would
    /// run it again, so the later requests must wait until the peer has the answer.
    pub(crate) is_unrecorded: bool,
    /// Set with `refused` if the request calls a script by a digest that this node does not know.
    pub(crate) lacks_script: bool,
    /// Whether its messages wait for a release: see `settle/messages.rs`.
    pub(crate) holds: bool,
    /// Whether its report has to say for how long its keys have been unchanged: see `routing/pending/validation.rs`.
    pub(crate) is_validated: bool,
    /// Whether a replica may answer it: see `routing/nearby.rs`.
    pub(crate) reads_copy: bool,
    /// Set if its command can block, so that it may be an attempt for a guest of this node.
    pub(crate) may_have_guest: bool,
    /// Set with `refused` if the request has a script that needs keys of other partitions.
    pub(crate) strayed: Option<Box<Distributed>>,
}

impl Default for Peer {
    fn default() -> Peer {
        Peer {
            known: u64::MAX,
            regions: None,
            is_misrouted: false,
            attempt: Attempt::default(),
            cover: None,
            refused: false,
            is_unrecorded: false,
            lacks_script: false,
            holds: false,
            is_validated: false,
            reads_copy: false,
            may_have_guest: false,
            strayed: None,
        }
    }
}
