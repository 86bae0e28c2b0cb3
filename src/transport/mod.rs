//! Opens links to other nodes and accepts theirs, of both kinds.

mod admission;
mod attempts;
pub(crate) mod clones;
pub(crate) mod control;
pub(crate) mod data;
mod dialing;
pub(crate) mod names;
pub(crate) mod outgoing;
pub(crate) mod relay;
pub(crate) mod renewal;

use crate::cluster::link::{Connection, Identity, Limits, Link, LinkError};
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::config::optional::LINK_QUEUE_BYTES;
use crate::state::State;
use crate::state::cluster::busy;
use crate::state::cluster::dialing::Route;
use crate::state::cluster::protection::OpenLink;
use attempts::{Attempts, time_for_attempts};
use dialing::dial;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How long the handshake with a peer may take. This and the next timeout grow with the length of leases.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long opening a data link may take: five round trips, with TLS.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1250);
/// How long a thread that stops waits for its lookups of host names. They cannot be cancelled, and take many seconds if
/// the name server does not answer.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// A node is also tried through others, as in "Happy Eyeballs" (RFC 8305), if its machine has not accepted a connection
/// after the first of these times, or its process has not completed the handshake after both.
const ACCEPT_DELAY: Duration = Duration::from_millis(30);
const HANDSHAKE_DELAY: Duration = Duration::from_millis(220);
/// How long other members get to reach a node to which no direct connection can be made. It grows with the length of leases.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);

/// What a link is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Cluster management.
    Control = b'C' as isize,
    /// Requests and replication.
    Data = b'D' as isize,
}

/// What a connection between nodes begins with: one byte, before the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Begin {
    /// A link.
    Link { purpose: Purpose, is_relayed: bool },
    /// Another connection for a link.
    Resume { is_relayed: bool },
    /// A request to relay a link to another node.
    Relay,
}

impl Begin {
    /// The byte: a letter, in lower case for a relayed connection.
    pub(crate) fn byte(self) -> u8 {
        match self {
            Begin::Link { purpose, is_relayed: false } => purpose as u8,
            Begin::Link { purpose, is_relayed: true } => (purpose as u8).to_ascii_lowercase(),
            Begin::Resume { is_relayed: false } => b'M',
            Begin::Resume { is_relayed: true } => b'm',
            Begin::Relay => b'R',
        }
    }

    /// The inverse of [`Begin::byte`].
    pub(crate) fn from_byte(byte: u8) -> Option<Begin> {
        let links = [Purpose::Control, Purpose::Data]
            .into_iter()
            .flat_map(|purpose| [false, true].map(|is_relayed| Begin::Link { purpose, is_relayed }));
        let resumed = [false, true].map(|is_relayed| Begin::Resume { is_relayed });
        links.chain(resumed).chain([Begin::Relay]).find(|begin| begin.byte() == byte)
    }
}

impl Purpose {
    /// The limits of a link. A worker that runs a script reads none of its data links until clients are told that
    /// the script is slow, so until then its silence says nothing.
    pub(crate) fn limits(self, state: &State) -> Limits {
        let usual = Limits::default();
        let silence = match (self, state.config.int(id::BUSY_REPLY_THRESHOLD)) {
            (Purpose::Control, _) => usual.silence,
            (Purpose::Data, threshold_ms @ 1..) => {
                usual.silence.saturating_add(Duration::from_millis(threshold_ms as u64))
            }
            // They are never told.
            (Purpose::Data, _) => Duration::MAX,
        };
        Limits { queue: LINK_QUEUE_BYTES, silence: silence.max(2 * state.cluster.lease_time()), ..usual }
    }
}

/// Opens a link to the node that listens at `address`. If `meant` is given, any other node is refused: a node
/// that has lost its disk comes back at the same address under another name, and its answers must not be
/// taken for its predecessor's. If the node that is meant does not answer, the link may lead through another one.
pub(crate) async fn connect(
    state: &Arc<State>,
    address: &str,
    meant: Option<NodeId>,
    purpose: Purpose,
    me: &Identity,
) -> Result<Link, LinkError> {
    let Some(node) = meant else {
        let connection = open(
            state,
            dial(state, address, None).await,
            None,
            Begin::Link { purpose, is_relayed: false },
            me,
        )
        .await?;
        return Ok(accept(state, connection, purpose));
    };
    Ok(lead(state, reach(state, address, node, purpose, me).await?, purpose))
}

/// Opens a connection for a link to `node`, which listens at `address`.
async fn reach(
    state: &State,
    address: &str,
    node: NodeId,
    purpose: Purpose,
    me: &Identity,
) -> Result<Connection, LinkError> {
    let begin = |is_relayed| Begin::Link { purpose, is_relayed };
    let is_accepted = AtomicBool::new(false);
    let direct = async {
        let stream = dial(state, address, Some(node)).await;
        is_accepted.store(true, Ordering::Relaxed);
        open(state, stream, Some(node), begin(false), me).await
    };
    let relayed = || relay::connect(state, node, begin(true), me);
    let late = async {
        sleep(ACCEPT_DELAY).await;
        if is_accepted.load(Ordering::Relaxed) {
            sleep(HANDSHAKE_DELAY).await;
        }
        relayed().await
    };
    let connection = tokio::select! {
        opened = direct => match opened {
            // A firewall may reject this node alone. But mostly the process has ended, and the relays must not be flooded.
            Err(LinkError::Io(error)) => {
                let attempt = async { timeout(state.cluster.stretched(RELAY_TIMEOUT), relayed()).await?.ok_or(error.kind().into()) };
                let outcome = dialing::paced(state, &Route::Relayed(node), attempt).await;
                outcome.map_err(|_| LinkError::Io(error))?
            }
            opened => opened?,
        },
        Some(connection) = late => connection,
    };
    expect(connection, node)
}

/// Begins a link with a connection that this node has opened, and keeps it on a route that works.
fn lead(state: &Arc<State>, connection: Connection, purpose: Purpose) -> Link {
    let link = accept(state, connection, purpose);
    tokio::spawn(relay::steer(Arc::clone(state), link.peer().node, link.steering()));
    link
}

/// Performs the handshake on a connection that this node has tried to open to `node`, and on further ones to the same
/// address while there are [`Attempts`] left.
async fn open(
    state: &State,
    stream: io::Result<TcpStream>,
    node: Option<NodeId>,
    begin: Begin,
    me: &Identity,
) -> Result<Connection, LinkError> {
    let stream = stream.map_err(LinkError::Io)?;
    let address = stream.peer_addr().map_err(LinkError::Io)?;
    let (mut stream, mut attempts) = (Ok(stream), Attempts::new(state, me, node));
    loop {
        match open_once(state, stream, begin, &attempts.identity).await {
            Ok(connection) => return Ok(connection),
            Err(error) => attempts.advance(error)?,
        }
        stream = dial(state, &address.to_string(), node).await;
    }
}

/// Says what a connection that this node has tried to open is for, and performs the handshake.
async fn open_once(
    state: &State,
    stream: io::Result<TcpStream>,
    begin: Begin,
    me: &Identity,
) -> Result<Connection, LinkError> {
    let mut stream = stream.map_err(LinkError::Io)?;
    stream.write_all(&[begin.byte()]).await.map_err(LinkError::Io)?;
    Connection::open(stream, me, state.cluster.stretched(HANDSHAKE_TIMEOUT)).await
}

/// Refuses a connection that leads to another node than `meant`.
pub(crate) fn expect(connection: Connection, meant: NodeId) -> Result<Connection, LinkError> {
    let found = connection.peer.node;
    if found == meant { Ok(connection) } else { Err(LinkError::OtherNode { meant, found }) }
}

/// Performs the handshake of a connection that another node has opened.
pub(crate) async fn admit(
    state: &State,
    stream: TcpStream,
    is_relayed: bool,
) -> Result<Connection, LinkError> {
    let admission = admission::of(state).ok_or(LinkError::Closed)?;
    let limit = state.cluster.stretched(HANDSHAKE_TIMEOUT);
    let mut connection = Connection::admit(stream, admission, limit).await?;
    connection.is_relayed = is_relayed;
    state.cluster.dialing.note_alive(connection.peer.node);
    Ok(connection)
}

/// Begins a link, which the peer may name in further connections.
pub(crate) fn accept(state: &State, connection: Connection, purpose: Purpose) -> Link {
    let (node, name, is_ours) = (connection.peer.node, connection.name, connection.is_ours);
    let link = Link::new(connection, purpose.limits(state));
    match purpose {
        Purpose::Control => state.cluster.control_traffic.lock().add(link.sender()),
        Purpose::Data => state.cluster.data_traffic.lock().add(link.sender()),
    }
    state.cluster.protection.add(OpenLink {
        name,
        is_ours,
        sender: link.sender(),
        steering: link.steering(),
    });
    let mut accepted = state.cluster.accepted_links.lock();
    accepted.retain(|_, steering| !steering.has_ended());
    accepted.insert((node, name), link.steering());
    link
}

/// Gives a connection that was admitted to the link that it names. If that has ended, so does the connection.
pub(crate) async fn resume(state: &State, mut connection: Connection) {
    // The peer has left the old connection by the time its busy worker writes the name, so giving up would end the link.
    let Ok(Ok(name)) = timeout(busy::PATIENCE, connection.wire.read_u64_le()).await else { return };
    let steering = state.cluster.accepted_links.lock().get(&(connection.peer.node, name)).cloned();
    if let Some(mut steering) = steering {
        steering.offer(connection).await;
    }
}

/// This node's identity for the links that it opens, with the first password of its default user.
pub(crate) fn identity(state: &State) -> Option<Identity> {
    let password = passwords(state).into_iter().next().unwrap_or_default();
    Some(Identity { password, ..state.cluster.identity()? })
}

/// The digests of the default user's passwords. It has two while one replaces the other.
fn passwords(state: &State) -> Vec<Vec<u8>> {
    let rules = state.acl.default_user().rules();
    rules.passwords.iter().filter(|_| !rules.no_password).map(|digest| digest.as_bytes().to_vec()).collect()
}

/// Logs why a link was refused, but not too often.
pub(crate) fn log_refused_link(state: &State, from: SocketAddr, why: &LinkError) {
    let cluster = &state.cluster;
    if matches!(why, LinkError::Ended) {
        // The peer has refused this node, or no longer needs the link.
        tracing::debug!("{from} has ended its link before it was accepted");
    } else if cluster.contact.refused_link(from.ip(), why, cluster.now_ns()) {
        tracing::warn!("refused a link from {from}: {why}");
    }
}
