//! Relayed links: two nodes that do not reach each other are linked through a third one that reaches both.
//!
//! Networks often fail between some machines only. Without relays, a client would get no answer for keys whose node its
//! own node does not reach, although every node runs. The idea is that of NIFTY (Alfatafta et al., "Toward a Generic
//! Fault Tolerance Technique for Partial Network Partitioning", OSDI 2020).
//!
//! The node that has opened a link, or wants to, asks several others to relay it, and takes the first that reaches the
//! peer. It performs a handshake with the relay, then one with the peer; the relay copies bytes and does not know what
//! they mean. Once the peer can be reached directly again, the link returns to a direct connection.

use super::attempts::{Attempts, other_tls};
use super::{Begin, CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, log_refused_link};
use crate::cluster::gateways::is_gateway;
use crate::cluster::joining::address_of;
use crate::cluster::link::{Connection, Identity, LinkError, Route, Steering, Wire};
use crate::cluster::metadata::NodeId;
use crate::os;
use crate::state::State;
use crate::transport;
use socket2::{SockRef, TcpKeepalive};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, split};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// The number of nodes that are asked to relay a link.
const RELAYS: usize = 4;
/// Length of a request to relay: how the connection begins, and the node that it leads to.
const REQUEST: usize = 9;
/// How often a direct connection is tried in place of a relayed one, and a relayed one in place of one that has stalled.
const DIRECT_INTERVAL: Duration = Duration::from_secs(1);
const RELAY_INTERVAL: Duration = Duration::from_millis(100);
/// A relayed connection ends if one of its machines does not answer for about this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a link that this node has opened to `node` on a route that works, the direct one if possible, until it ends.
pub(crate) async fn steer(state: Arc<State>, node: NodeId, mut link: Steering) {
    let mut stalled: Option<Instant> = None;
    while let Some(route) = link.trouble().await {
        let Some(me) = transport::identity(&state) else { return };
        if route == Route::Stalled {
            // After a lost packet, a new direct connection is faster, and depends on no third node. But some networks
            // carry handshakes and lose larger packets.
            let is_first = stalled.replace(Instant::now()).is_none_or(|at| at.elapsed() > DIRECT_INTERVAL);
            match timeout(state.cluster.stretched(CONNECT_TIMEOUT), connect_anew(&state, node, &me, is_first))
                .await
            {
                Ok(Some(connection)) => drop(link.offer(connection).await),
                _ => sleep(RELAY_INTERVAL).await,
            }
            continue;
        }
        sleep(DIRECT_INTERVAL).await;
        if let Ok(Some(connection)) =
            timeout(state.cluster.stretched(CONNECT_TIMEOUT), connect_directly(&state, node, &me)).await
            && link.offer(connection).await == Some(Route::Direct)
        {
            note_direct(&state, node);
        } else if !link.has_ended() {
            // One stall says nothing about the network: an overloaded machine drops packets too.
            note_relayed(&state, node);
        }
    }
}

/// Tells `node` when the link with this `name`, which that has opened, stalls. It may have nothing to send, and not notice.
pub(super) async fn report_stalls(state: Arc<State>, node: NodeId, name: u64, mut link: Steering) {
    while let Some(route) = link.trouble().await {
        let Some(me) = transport::identity(&state) else { return };
        if route == Route::Relayed {
            // By then, the other side has tried a direct connection.
            sleep(2 * DIRECT_INTERVAL).await;
            if link.route() == Route::Direct {
                note_direct(&state, node);
            } else if !link.has_ended() {
                note_relayed(&state, node);
            }
            continue;
        }
        let reporting = async {
            let mut connection = connect_anew(&state, node, &me, true).await?;
            connection.wire.write_u64_le(name).await.ok()?;
            connection.wire.flush().await.ok()
        };
        // If this fails, the link is still stalled afterwards.
        let _ = timeout(state.cluster.stretched(CONNECT_TIMEOUT), reporting).await;
        sleep(RELAY_INTERVAL).await;
    }
}

fn note_relayed(state: &State, node: NodeId) {
    if state.cluster.contact.note_relayed(node, state.cluster.now_ns()) {
        let name = state.cluster.map().name(node);
        tracing::warn!("node {name} answers only through another one: the network between may be cut");
    }
}

fn note_direct(state: &State, node: NodeId) {
    if state.cluster.contact.note_direct(node) {
        tracing::info!("node {} answers directly again", state.cluster.map().name(node));
    }
}

/// Opens a connection for a link that has stalled: the first to succeed of a relayed one and, `or_direct`, a direct one.
pub(super) async fn connect_anew(
    state: &State,
    node: NodeId,
    me: &Identity,
    or_direct: bool,
) -> Option<Connection> {
    tokio::select! {
        Some(direct) = connect_directly(state, node, me), if or_direct => Some(direct),
        Some(relayed) = connect(state, node, Begin::Resume { is_relayed: true }, me) => Some(relayed),
        else => None,
    }
}

/// Opens a direct connection for a link to go on over.
pub(super) async fn connect_directly(state: &State, node: NodeId, me: &Identity) -> Option<Connection> {
    let stream = transport::dial(state, &address_of(&state.cluster.map(), node)?, Some(node)).await;
    transport::expect(
        transport::open(state, stream, Some(node), Begin::Resume { is_relayed: false }, me).await.ok()?,
        node,
    )
    .ok()
}

/// Opens a connection to `node` through another member; `None` if none reaches it.
pub(crate) async fn connect(state: &State, node: NodeId, begin: Begin, me: &Identity) -> Option<Connection> {
    let map = state.cluster.map();
    let mut relays: Vec<NodeId> = map.members.keys().copied().collect();
    relays.retain(|relay| map.is_up(*relay) && ![node, me.node].contains(relay));
    fastrand::shuffle(&mut relays);
    relays.truncate(RELAYS);
    let through = |relay| connect_through(state, relay, node, begin, me);
    let mut attempts: Vec<_> = relays.into_iter().map(|relay| Box::pin(through(relay))).collect();
    poll_fn(|task| {
        let mut opened = None;
        attempts.retain_mut(|attempt| match attempt.as_mut().poll(task) {
            Poll::Ready(connection) => {
                opened = connection.ok().or(opened.take());
                false
            }
            Poll::Pending => true,
        });
        if opened.is_some() || attempts.is_empty() { Poll::Ready(opened) } else { Poll::Pending }
    })
    .await
}

async fn connect_through(
    state: &State,
    relay: NodeId,
    node: NodeId,
    begin: Begin,
    me: &Identity,
) -> Result<Connection, LinkError> {
    let address = address_of(&state.cluster.map(), relay).ok_or(LinkError::Closed)?;
    let mut request = [begin.byte(); REQUEST];
    request[1..].copy_from_slice(&node.to_le_bytes());
    let mut attempts = Attempts::new(state, me, Some(node));
    loop {
        let first = transport::open(
            state,
            transport::dial(state, &address, Some(relay)).await,
            Some(relay),
            Begin::Relay,
            me,
        )
        .await?;
        match first.extend(&request, &attempts.identity, state.cluster.stretched(HANDSHAKE_TIMEOUT)).await {
            Err(error @ (LinkError::WrongSecret | LinkError::NoSecret { .. })) => attempts.advance(error)?,
            extended => return transport::expect(extended?, node),
        }
    }
}

/// Relays a link for the node that has opened `stream`.
pub(crate) async fn serve(state: Arc<State>, stream: std::net::TcpStream) {
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let Ok(from) = stream.peer_addr() else { return };
    let Some(me) = transport::identity(&state) else { return };
    end_if_silent(&stream);
    let mut asking = match transport::admit(&state, stream, false).await {
        // Who has yet to join has no business here.
        Ok(Connection { wire, peer, .. }) if state.cluster.map().members.contains_key(&peer.node) => wire,
        Ok(Connection { wire, peer, .. }) if is_gateway(peer.node) && peer.cluster != 0 => wire,
        Ok(_) => return,
        Err(error) => return log_refused_link(&state, from, &error),
    };
    let reaching = timeout(state.cluster.stretched(CONNECT_TIMEOUT), reach(&state, &mut asking, &me)).await;
    let Ok(Ok(asked)) = reaching else { return };
    let (mut from_asking, mut to_asking) = split(asking);
    let (mut from_asked, mut to_asked) = split(asked);
    // No link goes on in one direction alone. The other end might not close its side for as long as its process is
    // stopped.
    let _ = tokio::select! {
        ended = copy(&mut from_asking, &mut to_asked) => ended,
        ended = copy(&mut from_asked, &mut to_asking) => ended,
    };
}

/// Reads a request to relay, and connects to the node that it names.
async fn reach(state: &State, asking: &mut Wire, me: &Identity) -> io::Result<Wire> {
    let begin = asking.read_u8().await?;
    let node = asking.read_u64_le().await?;
    let address = address_of(&state.cluster.map(), node).ok_or(io::ErrorKind::NotFound)?;
    let mut stream = transport::dial(state, &address, Some(node)).await?;
    stream.set_nodelay(true)?;
    end_if_silent(&stream);
    stream.write_all(&[begin]).await?;
    // A relay does not see a refusal. While `tls-cluster` changes, it does what has worked for its own latest link.
    let own = state.cluster.protection.links().into_iter().rfind(|link| link.node() == node);
    let differs = own.is_some_and(|own| own.steering.terms().is_encrypted != me.tls.is_some());
    let other = other_tls(state, me, Some(node)).filter(|_| differs);
    Wire::connect(stream, other.as_ref().unwrap_or(&me.tls).as_ref()).await
}

/// Has the kernel end a connection whose other machine has gone: the relay itself sends nothing that would show it.
fn end_if_silent(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new().with_time(SILENCE_TIMEOUT / 2).with_interval(SILENCE_TIMEOUT / 5);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    let _ = os::set_delivery_timeout(stream, SILENCE_TIMEOUT);
}
