//! The links between workers and other nodes that carry requests and data: the kinds of their frames, and how
//! they are opened.
//!
//! A worker has one link to each peer, to the worker with the same number there (modulo their count). Requests, replication and the answers to
//! both share it, in both directions, so that a worker's turn ends with one message for each peer. Whichever side first
//! needs the link opens it. `server/links.rs` is the receiving side.
//!
//! After the handshake, the connecting side names its worker in two bytes, and the other side answers with one byte when the
//! link may be used. Subscriptions have links of their own, which name no worker.

use super::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, Purpose, relay, time_for_attempts};
use crate::cluster::gateways::{Token, is_gateway};
use crate::cluster::joining::address_of;
use crate::cluster::link::{CallError, Connection, Identity, Link, LinkError, Sender};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::state::State;
use crate::state::cluster::cut_off;
use crate::transport;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// What a link names that belongs to no worker.
const NO_WORKER: u16 = u16::MAX;

/// The kinds of frames on data links. Nodes of 0.4.0 also send 0xc7, and do not mind that it is refused.
pub mod kind {
    /// A request to be answered by the node that serves its keys.
    pub const FORWARD: u8 = 0x80;
    /// Entries of a replication stream; answered once they are applied, with the room that a node with a limit has
    /// left for copies.
    pub const REPLICATION: u8 = 0x81;
    /// Entries of a replication stream to another node, which does not answer; answered once they are kept. See
    /// [`Hint`](crate::state::replication::hints::Hint).
    pub const HINT: u8 = 0x83;
    /// A flag and the id of a client that is gone, in eight bytes each. Its searches and attempts are to end. If the flag is 1, so are
    /// its other requests that have not begun.
    pub const CANCEL: u8 = 0x43;
    /// How many keys the sender's partitions have.
    pub const KEY_COUNTS: u8 = 0x9a;
    /// How the import is going, and how to log in at its source.
    pub const IMPORT: u8 = 0xa8;
    /// How full and how busy the sender is.
    pub const LOAD: u8 = 0xb5;
    /// How many workers the sender needs, in two bytes.
    pub(crate) const DEMAND: u8 = 0xba;
    /// Which of its forwarded requests the sender still waits for.
    pub const AWAITED: u8 = 0xb8;
    /// A question to every node: see `broadcast/survey.rs`.
    pub const SURVEY: u8 = 0xb4;
    // 0xb6 and 0xb7 are taken: 0.4.0 has them for MONITOR EACH.
    /// Asks how many replicas have everything of some partitions.
    pub const COUNT: u8 = 0x4f;
    /// Asks a node to sync its log, and which replicas have everything of some partitions.
    pub const SYNC_LOG: u8 = 0x64;
    /// Subscriptions, messages and invalidations; answered once they are taken in. See `broadcast/subscriptions.rs`.
    pub const NOTICES: u8 = 0xd0;
    /// Notices and releases for the hub to pass on; answered once the subscribers' nodes have them. See `broadcast/uplink.rs`.
    pub(crate) const UPLINK: u8 = 0xd1;
    /// Answered once the settings of the given version of the map are applied.
    pub const SETTLED: u8 = 0x45;
    /// Asks the primary to evict this many bytes of what the sender holds copies of, as the sender is out of
    /// memory. If that is the quota of a cache, a byte with its database follows.
    pub const EVICT: u8 = 0x48;
    /// A message to a participant of a distributed transaction.
    pub const TWO_PHASE: u8 = 0x85;
    /// A question about a snapshot: see `persistence/session.rs`.
    pub const SNAPSHOT: u8 = 0xa0;
    /// Asks for the entries that a follower lacks: see `export/pull.rs`.
    pub const PULL: u8 = 0xb9;
    /// Asks for the map, if it is newer than the given version: see `broadcast/map.rs`.
    pub const MAP: u8 = 0xbe;
    /// A blocking request joins or leaves the queues of keys: see `routing/blocking.rs`.
    pub const GUEST: u8 = 0xbf;
}

/// The reason a node gives for refusing a request that it cannot parse, so that sending it again is useless.
pub(crate) const NOT_UNDERSTOOD: &str = "a request that cannot be understood";

/// The reason a node gives for refusing a request that is sent again, if it may have run.
pub(crate) const FORGOTTEN: &str = "a request that may have run";
/// Why a request is refused if an earlier one of its connection was.
pub(crate) const NOT_BEFORE: &str = "what came before it was not run";

/// The reason a node gives for refusing a script that needs keys beyond the partitions of those it declares.
pub const STRAYS: &str = "a script that strays";

/// The reason a node gives for refusing a request that is sent again, and was placed by another table of regions than it has.
/// No earlier attempt has run.
pub(crate) const MISROUTED: &str = "other regions";

/// The reason a node gives for refusing to call a script whose digest it does not know.
pub(crate) const LACKS_SCRIPT: &str = "a script that is missing";

/// Takes the place of the answer to a read, if the asking node has no memory for it. No node sends this.
pub(crate) const NO_ROOM: &str = "no room for the answer";

/// The reason for which a node has refused a request, decoded from the texts above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NotUnderstood,
    Forgotten,
    NotBefore,
    Strays,
    Misrouted,
    LacksScript,
    NoRoom,
    /// Any other reason, such as that its keys have moved.
    Other,
}

impl Refusal {
    /// The refusal that `error` is, if it is one.
    pub(crate) fn of(error: &CallError) -> Option<Refusal> {
        let CallError::Refused(why) = error else { return None };
        Some(match str::from_utf8(why) {
            Ok(NOT_UNDERSTOOD) => Refusal::NotUnderstood,
            Ok(FORGOTTEN) => Refusal::Forgotten,
            Ok(NOT_BEFORE) => Refusal::NotBefore,
            Ok(STRAYS) => Refusal::Strays,
            Ok(MISROUTED) => Refusal::Misrouted,
            Ok(LACKS_SCRIPT) => Refusal::LacksScript,
            Ok(NO_ROOM) => Refusal::NoRoom,
            _ => Refusal::Other,
        })
    }
}

/// The link to `node`; opened if there is none.
pub(crate) async fn link(worker: &Rc<Worker>, node: NodeId) -> Option<Sender> {
    if let Some(sender) = open_link(worker, node) {
        return Some(sender);
    }
    // The peer may use the link as soon as it has accepted it, so a caller that gives up must not end it.
    let (worker, asked) = (Rc::clone(worker), Instant::now());
    spawn_local(async move { open(&worker, node, asked).await }).await.ok()?
}

/// [`link`] for a client's request, which is retried. It does not wait through an outage, during which the client may give up.
pub(crate) async fn link_soon(worker: &Rc<Worker>, node: NodeId) -> Option<Sender> {
    match open_link(worker, node) {
        Some(sender) => Some(sender),
        None => Box::pin(timeout(super::CONNECT_TIMEOUT, link(worker, node))).await.ok()?,
    }
}

/// Opens the link to `node` for a task that has `asked` for it.
async fn open(worker: &Rc<Worker>, node: NodeId, asked: Instant) -> Option<Sender> {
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
        biased;
        link = try_connect(worker, node, true) => link.ok(),
        // A witness serves nothing, but may be a hint holder.
        () = is_down(worker, node) => None,
    };
    *failed = made.is_none().then(Instant::now);
    made.map(|link| keep(worker, node, link)).or_else(|| open_link(worker, node))
}

/// Why there is no link to a node.
pub(crate) enum NoLink {
    /// Its process has ended, as another node has its address.
    Ended,
    /// Nobody listens at its address, or a firewall says so.
    Refused,
    /// It does not answer, and may still run.
    Silent,
}

/// Like [`link`], but also to a node that counts as down.
pub(crate) async fn link_if_running(worker: &Rc<Worker>, node: NodeId) -> Result<Sender, NoLink> {
    if let Some(sender) = link(worker, node).await {
        return Ok(sender);
    }
    let worker = Rc::clone(worker);
    spawn_local(async move { open_if_running(&worker, node).await }).await.unwrap_or(Err(NoLink::Silent))
}

async fn open_if_running(worker: &Rc<Worker>, node: NodeId) -> Result<Sender, NoLink> {
    let connecting = Rc::clone(worker.connecting.borrow_mut().entry(node).or_default());
    let _alone = connecting.lock().await;
    if let Some(sender) = open_link(worker, node) {
        return Ok(sender);
    }
    match try_connect(worker, node, true).await {
        Ok(link) => Ok(keep(worker, node, link)),
        Err(LinkError::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(NoLink::Refused),
        Err(LinkError::OtherNode { .. } | LinkError::OtherCluster { .. }) => Err(NoLink::Ended),
        Err(_) => Err(NoLink::Silent),
    }
}

/// The link to `node`, if either side has opened one.
pub(crate) fn open_link(worker: &Worker, node: NodeId) -> Option<Sender> {
    let is_open = |sender: &&Sender| sender.closed().is_none();
    let own = worker.links.borrow().get(&node).filter(is_open).cloned();
    own.or_else(|| {
        let offered = worker.offered_links.borrow().get(&node).filter(is_open).cloned()?;
        // A process that has been replaced may still run.
        let member = worker.state.cluster.local_map().members.get(&node)?.incarnation;
        (member == offered.peer().incarnation).then(|| {
            worker.links.borrow_mut().insert(node, offered.clone());
            offered
        })
    })
}

/// Makes `link` the worker's link to `node`, unless it has got one meanwhile: on two links, requests would overtake each
/// other.
fn keep(worker: &Rc<Worker>, node: NodeId, link: Link) -> Sender {
    if worker.state.cluster.me() < node {
        worker.offered_links.borrow_mut().remove(&node);
    }
    if let Some(sender) = open_link(worker, node) {
        return sender;
    }
    let sender = link.sender();
    worker.links.borrow_mut().insert(node, sender.clone());
    worker.serve_link(link);
    sender
}

/// Reads which worker of the peer has opened `connection`; `None` if it is not a worker's link.
pub(crate) async fn read_worker(
    state: &State,
    connection: &mut Connection,
) -> Result<Option<usize>, LinkError> {
    let reading = timeout(state.cluster.stretched(HANDSHAKE_TIMEOUT), connection.wire.read_u16_le());
    let index = reading.await.map_err(|_| LinkError::Timeout)??;
    Ok((index != NO_WORKER).then_some(index.into()))
}

/// Serves a link that the peer's worker `opener` has opened with `connection`.
pub(crate) async fn accept_shared(worker: Rc<Worker>, mut connection: Connection, opener: usize) {
    let (state, node) = (&worker.state, connection.peer.node);
    // Both sides may be opening a link, and that of the lower node wins. The other one has it before its own is accepted.
    // And the lower node begins to open none until this one is on offer.
    let is_mutual = opener == worker.index && !is_gateway(node);
    let connecting = is_mutual.then(|| Rc::clone(worker.connecting.borrow_mut().entry(node).or_default()));
    let _alone = match &connecting {
        Some(connecting) if state.cluster.me() < node => Some(connecting.lock().await),
        _ => None,
    };
    // The peer may send as soon as it has the answer.
    let _linked = state.cluster.awaited.link(connection.peer.incarnation);
    let accepting = async {
        connection.wire.adopt()?;
        connection.wire.write_u8(1).await?;
        connection.wire.flush().await
    };
    if let Err(why) = accepting.await {
        return tracing::debug!("a link from node {node:016x} has ended at its start: {why}");
    }
    let mut link = transport::accept(state, connection, Purpose::Data);
    link.share();
    // A gateway accepts no connection, and asks more often than it is asked.
    if !is_gateway(node) {
        spawn_local(relay::report_stalls(Arc::clone(state), node, link.name(), link.steering()));
    }
    if is_mutual {
        worker.offered_links.borrow_mut().insert(node, link.sender());
    }
    worker.serve_link(link);
}

/// Sends a message to every node that has been sent a request.
pub(crate) fn tell_all(worker: &Worker, kind: u8, payload: &[u8]) {
    for sender in worker.links.borrow().values() {
        // A link that accepts nothing is about to end, and so is everything that was asked over it.
        let _ = sender.try_send(kind, payload);
    }
}

/// Ready once `node` counts as down.
pub(crate) async fn is_down(worker: &Worker, node: NodeId) {
    until(worker, |map| !map.is_up(node)).await;
}

/// Ready once `node` has been up, and then down for so long that it lets its clients go.
pub(crate) async fn stays_down(worker: &Worker, node: NodeId) {
    let is_up = || until(worker, move |map| map.is_up(node));
    is_up().await;
    loop {
        is_down(worker, node).await;
        if timeout(cut_off::ELECTION_TIME, is_up()).await.is_err() {
            return;
        }
    }
}

/// Ready once the map is such that `holds`.
async fn until(worker: &Worker, holds: impl Fn(&Metadata) -> bool) {
    let cluster = &worker.state.cluster;
    loop {
        let seen = cluster.version();
        if holds(&cluster.local_map()) {
            return;
        }
        cluster.newer(seen).await;
    }
}

/// Opens a link of its own to `node`.
pub(crate) async fn connect(worker: &Worker, node: NodeId) -> Option<Link> {
    try_connect(worker, node, false).await.ok()
}

/// [`connect`] for a gateway's subscriptions. Its `token` stands for its process, as members begin anew with each listing.
pub(crate) async fn connect_listed(worker: &Worker, node: NodeId, token: Token) -> Option<Link> {
    let state = &worker.state;
    if let Some(dial) = worker.dial.get() {
        let connecting = async { begin_link(state, dial(node, Some(token)).await?, None).await };
        return timeout(CONNECT_TIMEOUT, connecting).await.ok()?.ok();
    }
    let identity = Identity { incarnation: token, ..state.cluster.identity()? };
    connect_as(state, &identity, &address_of(&state.cluster.map(), node)?, node, None).await.ok()
}

/// Opens a link to `node`: the one that `is_shared` by all that this worker sends there, or another one.
async fn try_connect(worker: &Worker, node: NodeId, is_shared: bool) -> Result<Link, LinkError> {
    let Some(address) = address_of(&worker.state.cluster.map(), node) else {
        return Err(LinkError::Io(ErrorKind::AddrNotAvailable.into()));
    };
    let index = is_shared.then_some(worker.index as u16);
    let Some(dial) = worker.dial.get() else { return connect_to(&worker.state, &address, node, index).await };
    let connecting = async { begin_link(&worker.state, dial(node, None).await?, index).await };
    timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| LinkError::Timeout)?
}

/// Opens a link to `node` at `address`: the shared one of the `worker` with this number, or one that belongs to none.
pub(crate) async fn connect_to(
    state: &Arc<State>,
    address: &str,
    node: NodeId,
    worker: Option<u16>,
) -> Result<Link, LinkError> {
    let Some(identity) = state.cluster.identity() else {
        return Err(LinkError::Io(ErrorKind::AddrNotAvailable.into()));
    };
    connect_as(state, &identity, address, node, worker).await
}

async fn connect_as(
    state: &Arc<State>,
    identity: &Identity,
    address: &str,
    node: NodeId,
    worker: Option<u16>,
) -> Result<Link, LinkError> {
    let connecting = async {
        let connection = transport::reach(state, address, node, Purpose::Data, identity).await?;
        begin_link(state, connection, worker).await
    };
    let connected =
        timeout(time_for_attempts(state, identity, Some(node), CONNECT_TIMEOUT), connecting).await;
    connected
        .map_err(|_| LinkError::Timeout)?
        .inspect_err(|why| tracing::debug!("no link to {address}: {why}"))
}

/// Begins a link with a `connection` that this node has opened, and tells the peer which `worker` it belongs to.
async fn begin_link(
    state: &Arc<State>,
    mut connection: Connection,
    worker: Option<u16>,
) -> Result<Link, LinkError> {
    connection.wire.write_u16_le(worker.unwrap_or(NO_WORKER)).await?;
    connection.wire.flush().await?;
    if worker.is_some() {
        connection.wire.read_u8().await?;
    }
    let mut link = transport::lead(state, connection, Purpose::Data);
    if worker.is_some() {
        link.share();
    }
    Ok(link)
}
