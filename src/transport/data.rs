//! The links between workers and other nodes that carry requests and data: the kinds of their frames, and how
//! they are opened.
//!
//! Each worker opens a link to each peer when it first needs one. `server/peer.rs` is the receiving side.

use super::{CONNECT_TIMEOUT, Purpose};
use crate::cluster::joining::address_of;
use crate::cluster::link::{Link, LinkError, Sender};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::transport;
use crate::worker::Worker;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Instant;

/// The kinds of frames on data links.
pub(crate) mod kind {
    /// A request to be answered by the node that serves its keys.
    pub const FORWARD: u8 = 0x80;
    /// Entries of a replication stream; answered once they are applied, with the room that a node with a limit has
    /// left for copies.
    pub const REPLICATION: u8 = 0x81;
    /// Entries of a replication stream to another node, which does not answer; answered once they are kept. See
    /// [`Hint`](crate::state::replication::hints::Hint).
    pub const HINT: u8 = 0x83;
    /// A blocking request, preceded by a token.
    pub const BLOCKING: u8 = 0x82;
    /// The client of the blocking request with this token is gone.
    pub const CANCEL: u8 = 0x43;
    /// The blocking request with this token must stop waiting, as an
    /// [`Unblock`](crate::state::clients::Unblock) says.
    pub const UNBLOCK: u8 = 0x46;
    /// How many keys the sender's partitions have.
    pub const KEY_COUNTS: u8 = 0x9a;
    /// How the import is going, and how to log in at its source.
    pub const IMPORT: u8 = 0xa8;
    /// How full and how busy the sender is.
    pub const LOAD: u8 = 0xb5;
    /// Which of its forwarded requests the sender still waits for.
    pub const AWAITED: u8 = 0xb8;
    /// A question to every node: see `broadcast/survey.rs`.
    pub const SURVEY: u8 = 0xb4;
    /// Asks for the lines of MONITOR, with the label that they are to have; answered once they are sent.
    pub const MONITOR: u8 = 0xb6;
    /// The next bytes of these lines.
    pub const MONITORED: u8 = 0xb7;
    /// Asks how many replicas have everything of some partitions.
    pub const COUNT: u8 = 0x4f;
    /// Asks a node to sync its log, and which replicas have everything of some partitions.
    pub const SYNC_LOG: u8 = 0x64;
    /// What the clients of a node are interested in; answered once the receiver has recorded it.
    pub const LISTEN: u8 = 0x87;
    /// A notification for a node that has sent [`LISTEN`].
    pub const HEARD: u8 = 0x88;
    /// Answered once the settings of the given version of the map are applied.
    pub const SETTLED: u8 = 0x45;
    /// Asks the primary to evict this many bytes of what the sender holds copies of, as the sender is out of
    /// memory. If that is the quota of a cache, a byte with its database follows.
    pub const EVICT: u8 = 0x48;
    /// A message to a participant of a distributed transaction.
    pub const TWO_PHASE: u8 = 0x85;
    /// A question about a snapshot: see `persistence/session.rs`.
    pub const SNAPSHOT: u8 = 0xa0;
}

/// The reason a node gives for refusing a request that it cannot parse, so that sending it again is useless.
pub(crate) const NOT_UNDERSTOOD: &str = "a request that cannot be understood";

/// The reason a node gives for refusing a request that is sent again, if it may have run.
pub(crate) const FORGOTTEN: &str = "a request that may have run";
/// Why a request is refused if an earlier one of its connection was.
pub(crate) const NOT_BEFORE: &str = "what came before it was not run";

/// The reason a node gives for refusing a script that needs keys beyond the partitions of those it declares.
pub(crate) const STRAYS: &str = "a script that strays";

/// The link to `node`; opened if there is none.
pub(crate) async fn link(worker: &Rc<Worker>, node: NodeId) -> Option<Sender> {
    if let Some(sender) = open_link(worker, node) {
        return Some(sender);
    }
    let asked = Instant::now();
    let connecting = Rc::clone(worker.connecting.borrow_mut().entry(node).or_default());
    let mut failed = connecting.lock().await;
    if let Some(sender) = open_link(worker, node) {
        return Some(sender);
    }
    // A task that waited for another's failed attempt need not repeat it: if a dead node's address does not
    // answer, every attempt takes its full time.
    if failed.is_some_and(|at| at >= asked) {
        return None;
    }
    let made = tokio::select! {
        link = connect(worker, node) => link,
        // A witness serves nothing, but may be a hint holder.
        () = is_down(worker, node) => None,
    };
    *failed = made.is_none().then(Instant::now);
    Some(keep(worker, node, made?))
}

/// Why there is no link to a node.
pub(crate) enum NoLink {
    /// Its process has ended: its machine says that nobody listens at its address, or another node does.
    Ended,
    /// It does not answer, and may still run.
    Silent,
}

/// Like [`link`], but also to a node that counts as down.
pub(crate) async fn link_if_running(worker: &Rc<Worker>, node: NodeId) -> Result<Sender, NoLink> {
    if let Some(sender) = link(worker, node).await {
        return Ok(sender);
    }
    match try_connect(worker, node).await {
        Ok(link) => Ok(keep(worker, node, link)),
        Err(LinkError::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(NoLink::Ended),
        Err(LinkError::OtherNode { .. } | LinkError::OtherCluster { .. }) => Err(NoLink::Ended),
        Err(_) => Err(NoLink::Silent),
    }
}

fn open_link(worker: &Worker, node: NodeId) -> Option<Sender> {
    worker.links.borrow().get(&node).filter(|sender| sender.closed().is_none()).cloned()
}

/// Makes `link` the worker's link to `node`, unless it has got one meanwhile: on two links, requests would overtake each
/// other.
fn keep(worker: &Worker, node: NodeId, link: Link) -> Sender {
    if let Some(sender) = open_link(worker, node) {
        return sender;
    }
    let sender = link.sender();
    worker.links.borrow_mut().insert(node, sender.clone());
    tokio::task::spawn_local(link.run(|_, _| {}));
    sender
}

/// Sends a message to every node that has been sent a request.
pub(crate) fn tell_all(worker: &Worker, kind: u8, payload: &[u8]) {
    for sender in worker.links.borrow().values() {
        // A link that accepts nothing is about to end, and so is everything that was asked over it.
        let _ = sender.try_send(kind, payload);
    }
}

/// Ready once `node` is known to serve nothing.
pub(crate) async fn serves_no_more(worker: &Worker, node: NodeId) {
    until(worker, |map| !map.serves(node)).await;
}

/// Ready once `node` counts as down.
pub(crate) async fn is_down(worker: &Worker, node: NodeId) {
    until(worker, |map| !map.is_up(node)).await;
}

/// Ready once the map is such that `holds`.
async fn until(worker: &Worker, holds: impl Fn(&Metadata) -> bool) {
    let cluster = &worker.state.cluster;
    loop {
        let seen = cluster.version();
        if holds(&cluster.map()) {
            return;
        }
        cluster.newer(seen).await;
    }
}

/// Opens a data link to `node`.
pub(crate) async fn connect(worker: &Worker, node: NodeId) -> Option<Link> {
    try_connect(worker, node).await.ok()
}

async fn try_connect(worker: &Worker, node: NodeId) -> Result<Link, LinkError> {
    let cluster = &worker.state.cluster;
    let (Some(address), Some(identity)) = (address_of(&cluster.map(), node), cluster.identity()) else {
        return Err(LinkError::Io(ErrorKind::AddrNotAvailable.into()));
    };
    let connecting = transport::connect(&worker.state, &address, Some(node), Purpose::Data, &identity);
    let connected = tokio::time::timeout(cluster.stretched(CONNECT_TIMEOUT), connecting).await;
    connected
        .map_err(|_| LinkError::Timeout)?
        .inspect_err(|why| tracing::debug!("no link to {address}: {why}"))
}
