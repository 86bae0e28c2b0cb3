//! The connections of `admin-port`: plain or TLS by their first byte, and bounded in number, size and time.
//!
//! When all places are taken, a new connection replaces the oldest one that has never been admitted. So strangers who
//! hold connections open keep out neither health checks nor users.

use crate::os;
use crate::server::listeners::Listeners;
use crate::server::tls::user_names;
use crate::state::State;
use crate::tls::{ServerConfig, TlsAcceptor};
use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::cell::LazyCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How many connections are open at most.
pub(crate) const MAX_CONNECTIONS: usize = 128;
/// The largest request line with its headers. A reverse proxy may add cookies and tokens.
const MAX_HEAD_BYTES: usize = 32 * 1024;
/// How long a client may take for its first byte, the TLS handshake, or the head of its next request.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may leave a response unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after `accept` has failed, as it does at once while the process is out of descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(10);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The connection on which a request has arrived.
#[derive(Clone)]
pub(super) struct Peer {
    pub address: SocketAddr,
    pub local: SocketAddr,
    /// Whether it is unencrypted although the node has TLS.
    pub avoids_tls: bool,
    /// The names of users in its certificate.
    pub names: Vec<String>,
    /// Set once one of its requests has been admitted.
    pub is_known: Arc<AtomicBool>,
}

/// An open connection.
struct Open {
    task: JoinHandle<()>,
    is_known: Arc<AtomicBool>,
}

/// Accepts connections for ever, also after the port has moved. `router` is called for the first one. `while_open` rests
/// while the port is closed, so the thread of a node without it never wakes.
pub(super) async fn run(
    state: &Arc<State>,
    listeners: &Listeners,
    router: impl FnOnce() -> Router,
    while_open: impl Future<Output = Infallible>,
) {
    let (router, mut while_open) = (LazyCell::new(router), pin!(while_open));
    let (mut sockets, mut open) = (Vec::new(), Vec::new());
    loop {
        let accepted = tokio::select! {
            biased;
            moved = listeners.admin_sockets() => {
                let register = |socket| {
                    TcpListener::from_std(socket).inspect_err(|error| tracing::error!(%error, "cannot listen")).ok()
                };
                sockets = moved.into_iter().filter_map(register).collect();
                continue;
            }
            never = &mut while_open, if !sockets.is_empty() => match never {},
            accepted = accept(&mut sockets) => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                make_room(&mut open).await;
                let (is_known, tls) = (Arc::clone(&peer.is_known), listeners.tls.read().clone());
                let served = serve(Arc::clone(state), stream, peer, tls, Router::clone(&router));
                open.push(Open { task: tokio::spawn(async { drop(served.await) }), is_known });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection");
                sleep(ACCEPT_DELAY).await;
            }
        }
    }
}

/// The next connection to any of `sockets`, which take turns.
async fn accept(sockets: &mut [TcpListener]) -> io::Result<(TcpStream, Peer)> {
    sockets.rotate_left(sockets.len().min(1));
    let next = poll_fn(|task| {
        sockets.iter().map(|socket| socket.poll_accept(task)).find(Poll::is_ready).unwrap_or(Poll::Pending)
    });
    let (stream, address) = next.await?;
    let peer = Peer {
        address,
        local: stream.local_addr()?,
        avoids_tls: false,
        names: Vec::new(),
        is_known: Arc::default(),
    };
    Ok((stream, peer))
}

/// Closes a connection if all places are taken.
async fn make_room(open: &mut Vec<Open>) {
    open.retain(|connection| !connection.task.is_finished());
    if open.len() >= MAX_CONNECTIONS {
        let stranger = open.iter().position(|connection| !connection.is_known.load(Ordering::Relaxed));
        let oldest = open.remove(stranger.unwrap_or(0)).task;
        oldest.abort();
        let _ = oldest.await;
        // Those that have just arrived get to send their requests before they are the oldest.
        tokio::task::yield_now().await;
    }
}

async fn serve(
    state: Arc<State>,
    stream: TcpStream,
    peer: Peer,
    tls: Option<Arc<ServerConfig>>,
    router: Router,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    os::set_delivery_timeout(&stream, WRITE_TIMEOUT)?;
    let mut first = [0];
    timeout(READ_TIMEOUT, stream.peek(&mut first)).await??;
    match tls {
        Some(tls) if first == [TLS_HANDSHAKE] => {
            let stream = timeout(READ_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await?;
            let stream =
                stream.inspect_err(|error| tracing::info!("no TLS with {}: {error}", peer.address))?;
            let names = user_names(&state.config, &stream)?;
            speak(stream, Peer { names, ..peer }, router).await
        }
        _ => speak(stream, Peer { avoids_tls: tls.is_some(), ..peer }, router).await,
    }
}

/// Answers the requests on `stream`.
async fn speak(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    router: Router,
) -> io::Result<()> {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        router.call(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .max_header_size(MAX_HEAD_BYTES)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}
