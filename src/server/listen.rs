//! Accepts connections and turns them into served clients.
//!
//! Each worker has its own socket for every address, and the kernel spreads new connections among them. Where it
//! cannot, the first worker accepts all. `jobs.rs` decides which worker serves a connection.

use super::jobs::{Jobs, Seat};
use super::listeners::Listeners;
use super::state_server;
use super::tls::user_names;
use crate::config::id;
use crate::connection::pipe::Pipe;
use crate::connection::socket::{Encrypted, Stream};
use crate::connection::{Batches, Connection, cut_off};
use crate::engine::admit::permission::certified_user;
use crate::engine::admit::users;
use crate::engine::client::{Client, Login};
use crate::engine::place::redirect::acts_as_shard;
use crate::engine::scan;
use crate::os::{self, AsyncLocalListener, AsyncLocalStream, LocalStream};
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::gathering::FEW_CLIENTS;
use crate::state::cluster::users::Users;
use crate::tls::TlsAcceptor;
use crate::worker::Worker;
use crate::worker::codec::Protocol;
use crate::worker::tasks::spawn_local;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// Opens a listening socket at `addr` that lets other workers share its port (SO_REUSEPORT). The first one
/// must not itself share (`shares`), so that it fails if another process listens there, even one that starts
/// at the same moment.
pub fn bind(addr: SocketAddr, backlog: i32, shares: bool) -> io::Result<std::net::TcpListener> {
    let socket = bound(addr, shares)?;
    socket.listen(backlog)?;
    os::share_port(&socket, true)?;
    Ok(socket.into())
}

/// A socket at `addr`. Until it listens, it takes no connection and keeps no node from starting.
pub(super) fn bound(addr: SocketAddr, shares: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(socket2::Protocol::TCP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    os::reuse_address(&socket)?;
    os::share_port(&socket, shares)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// How long a client may take for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a connection checks whether its node has learned the cluster's users.
const USERS_INTERVAL: Duration = Duration::from_millis(100);

/// What a TCP port offers.
#[derive(Clone, Copy)]
pub(crate) struct Service {
    pub(crate) protocol: Protocol,
    is_encrypted: bool,
    role: Role,
    /// The database in which its connections begin.
    db: usize,
}

/// What the node is to the clients of a port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Cache,
    /// It has only the commands of a Redis Sentinel.
    Sentinel,
    /// One shard of a Redis Cluster. Its port has TLS while the node has no plain `port`.
    Shard,
    /// ASP.NET's State Server, whose requests are translated to RESP.
    StateServer,
}

impl Service {
    pub(crate) const SENTINEL: Service = Service { role: Role::Sentinel, ..Service::plain(Protocol::Resp) };
    pub(crate) const SHARD: Service = Service { role: Role::Shard, ..Service::plain(Protocol::Resp) };

    pub(crate) const fn plain(protocol: Protocol) -> Service {
        Service { protocol, is_encrypted: false, role: Role::Cache, db: 0 }
    }

    pub(crate) const fn encrypted(protocol: Protocol) -> Service {
        Service { is_encrypted: true, ..Service::plain(protocol) }
    }

    pub(crate) const fn state_server(db: usize) -> Service {
        Service { role: Role::StateServer, db, ..Service::plain(Protocol::Resp) }
    }

    pub(crate) const fn of_cache(protocol: Protocol, is_encrypted: bool, db: usize) -> Service {
        Service { is_encrypted, db, ..Service::plain(protocol) }
    }
}

/// An accepted connection, on its way to its worker.
pub(crate) struct Arrival {
    protocol: Protocol,
    way: Way,
}

/// How a client has connected.
enum Way {
    /// By TCP, encrypted or not.
    Tcp { stream: std::net::TcpStream, peer: SocketAddr, service: Service },
    /// By the Unix socket at `path`.
    Unix { stream: LocalStream, path: String },
    /// From the typed API of this program.
    Embedded { pipe: Pipe, client: Box<Client> },
}

impl Arrival {
    /// A connection from within this program. It returns an error if the program has closed its end of
    /// `stream`.
    pub(crate) fn within(stream: LocalStream) -> io::Result<Arrival> {
        stream.set_nonblocking(true)?;
        Ok(Arrival { protocol: Protocol::Resp, way: Way::Unix { stream, path: "embedded".into() } })
    }

    /// A connection of this program's typed API, whose `client` is already registered.
    pub(crate) fn embedded(pipe: Pipe, client: Client) -> Arrival {
        Arrival { protocol: Protocol::Resp, way: Way::Embedded { pipe, client: Box::new(client) } }
    }
}

/// Accepts connections to a port, for ever.
pub(crate) async fn accept(jobs: Arc<Jobs>, service: Service, listener: TcpListener) {
    loop {
        let accepted = match listener.accept().await {
            Ok((stream, peer)) => stream.into_std().map(|stream| Way::Tcp { stream, peer, service }),
            Err(error) => Err(error),
        };
        pass_on(&jobs, service.protocol, accepted).await;
    }
}

/// Accepts connections on a Unix socket at `path`, for ever.
pub(crate) async fn accept_unix(
    jobs: Arc<Jobs>,
    protocol: Protocol,
    path: String,
    listener: AsyncLocalListener,
) {
    loop {
        let accepted = match listener.accept().await {
            Ok((stream, _)) => stream.into_std().map(|stream| Way::Unix { stream, path: path.clone() }),
            Err(error) => Err(error),
        };
        pass_on(&jobs, protocol, accepted).await;
    }
}

async fn pass_on(jobs: &Arc<Jobs>, protocol: Protocol, accepted: io::Result<Way>) {
    match accepted {
        Ok(way) => drop(jobs.welcome(Arrival { protocol, way })),
        Err(error) => pause(error).await,
    }
}

/// Starts to serve an accepted connection, with the present TLS setup of `listeners` if it is encrypted.
pub(crate) fn receive(batches: &Rc<Batches>, listeners: &Arc<Listeners>, arrival: Arrival, seat: Seat) {
    let protocol = arrival.protocol;
    match arrival.way {
        Way::Embedded { pipe, client } => serve(batches, protocol, seat, Stream::Pipe(pipe), *client),
        Way::Unix { stream, path } => {
            let Ok(stream) = AsyncLocalStream::from_std(stream) else { return };
            let addr = format!("{path}:0");
            if let Some(shared) =
                admit(batches, Service::plain(protocol), seat, Stream::Unix(stream), addr.clone(), addr, &[])
            {
                shared.set_flag(client_flag::UNIX, true);
            }
        }
        Way::Tcp { stream, peer, service } => {
            let Ok(stream) = TcpStream::from_std(stream) else { return };
            let local = stream.local_addr().map_or_else(|_| String::new(), |addr| addr.to_string());
            set_up(&batches.worker, &stream);
            if service.role == Role::StateServer {
                if let Some((pipe, client)) =
                    state_server::admit(&batches.worker, stream, peer, local, service.db)
                {
                    serve(batches, protocol, seat, Stream::Pipe(pipe), client);
                }
            } else if service.is_encrypted
                || (service.role == Role::Shard && batches.worker.state.config.is_only_tls())
            {
                let listeners = Arc::clone(listeners);
                let arrival = agree(Rc::clone(batches), service, seat, listeners, stream, peer, local);
                drop(spawn_local(arrival));
            } else if let Some(client) =
                admit_tcp(batches, service, seat, Stream::Tcp(stream), peer, local, &[])
            {
                client.set_flag(client_flag::SENTINEL, service.role == Role::Sentinel);
            }
        }
    }
}

/// The process is out of descriptors, or the client has already gone. Others still wait, so continue, but not
/// in a busy loop.
async fn pause(error: io::Error) {
    tracing::debug!(%error, "cannot accept a connection");
    tokio::time::sleep(Duration::from_millis(10)).await;
}

const PROTECTED: &[u8] = b"-DENIED Redis is running in protected mode because protected mode is enabled and no password \
is set for the default user. In this mode connections are only accepted from the loopback interface. To connect from \
another machine, do one of these: 1) set a password for the default user (requirepass); 2) set 'protected-mode no' in \
the configuration file, with --protected-mode no at start, or with CONFIG SET from this machine, and MAKE SURE that the \
port cannot be reached from the internet.\r\n";

/// Sets the options of an accepted socket.
fn set_up(worker: &Worker, stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let idle = worker.state.config.int(id::TCP_KEEPALIVE);
    if idle > 0 {
        // The kernel counts in seconds and refuses an interval of 0.
        let (idle, interval) =
            (Duration::from_secs(idle as u64), Duration::from_secs((idle as u64 / 3).max(1)));
        let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(3);
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    }
}

/// A connection during its TLS handshake. It is not yet a client, but counts towards `maxclients`.
struct Arriving<'a>(&'a AtomicUsize);

impl Drop for Arriving<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Admits a client after its TLS handshake.
async fn agree(
    batches: Rc<Batches>,
    service: Service,
    seat: Seat,
    tls: Arc<Listeners>,
    stream: TcpStream,
    peer: SocketAddr,
    local: String,
) {
    let worker = &batches.worker;
    let clients = worker.state.clients.len() + tls.arriving.fetch_add(1, Ordering::Relaxed);
    let arriving = Arriving(&tls.arriving);
    if clients >= worker.state.config.size(id::MAXCLIENTS) {
        return worker.stats().rejected_connections.add(1);
    }
    let Some(config) = tls.tls.read().clone() else { return };
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(stream));
    let stream = match handshake.await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::info!("no TLS with {peer}: {error}"),
        Err(_) => return tracing::info!("no TLS with {peer}: it does not go on with the handshake"),
    };
    let names = match user_names(&worker.state.config, &stream) {
        Ok(names) => names,
        Err(error) => return tracing::info!("no TLS with {peer}: {error}"),
    };
    // The certificate is a login. A connection from a freeze is judged at once, as the wait would hide that its requests are late.
    if !names.is_empty() && !cut_off::is_backlog_late(&worker.state) {
        worker.state.await_users().await;
    }
    drop(arriving);
    let stream = Stream::Tls(Box::new(Encrypted::new(stream)));
    if let Some(client) = admit_tcp(&batches, service, seat, stream, peer, local, &names) {
        client.set_flag(client_flag::TLS, true);
    }
}

/// Whether protected mode refuses a connection from `peer`.
pub(crate) fn is_protected_from(state: &State, peer: SocketAddr) -> bool {
    let guarded = state.config.flag(id::PROTECTED_MODE) && state.acl.default_user().rules().no_password;
    guarded && (state.config.distrusts_loopback || !peer.ip().to_canonical().is_loopback())
}

fn admit_tcp(
    batches: &Rc<Batches>,
    service: Service,
    seat: Seat,
    mut stream: Stream,
    peer: SocketAddr,
    local: String,
    names: &[String],
) -> Option<Arc<ClientShared>> {
    let (worker, state) = (&batches.worker, &batches.worker.state);
    if is_protected_from(state, peer) {
        worker.stats().rejected_connections.add(1);
        stream.turn_away(match service.protocol {
            Protocol::Resp => PROTECTED,
            Protocol::Memcache => {
                b"ERROR protected mode: only connections from this machine are accepted\r\n"
            }
        });
        return None;
    }
    let may_have_given_up = || !peer.ip().is_loopback() || os::has_hung_up(stream.fd() as usize, false);
    if cut_off::is_backlog_late(state) && may_have_given_up() {
        worker.stats().rejected_connections.add(1);
        return None;
    }
    admit(batches, service, seat, stream, peer.to_string(), local, names)
}

/// Begins to serve a connection, unless there are too many. Its certificate has these `names` of users.
fn admit(
    batches: &Rc<Batches>,
    service: Service,
    seat: Seat,
    mut stream: Stream,
    addr: String,
    laddr: String,
    names: &[String],
) -> Option<Arc<ClientShared>> {
    let (worker, state, protocol) = (&batches.worker, &batches.worker.state, service.protocol);
    let earlier = state.clients.len();
    if earlier >= state.config.size(id::MAXCLIENTS) {
        worker.stats().rejected_connections.add(1);
        let text: &[u8] = match protocol {
            Protocol::Resp => b"-ERR max number of clients reached\r\n",
            Protocol::Memcache => b"ERROR Too many open connections\r\n",
        };
        stream.turn_away(text);
        return None;
    }
    let shared = state.clients.add(addr, laddr, crate::state::unix_ms());
    if earlier == FEW_CLIENTS {
        state.choose_hosts();
    }
    shared.figures.fd.store(stream.fd().try_into().unwrap_or(0), Ordering::Relaxed);
    let mut client = new_client(state, protocol, &shared, names);
    shared.first_db.store(service.db, Ordering::Relaxed);
    client.select(service.db);
    shared.set_flag(client_flag::CLUSTER_CLIENT, service.role == Role::Shard);
    if acts_as_shard(state, &shared) {
        shared.placement.store(scan::placement(state), Ordering::Relaxed);
    }
    serve(batches, protocol, seat, stream, client);
    Some(shared)
}

/// A new client, logged in as the user that its certificate `names` if there is one.
fn new_client(
    state: &Arc<State>,
    protocol: Protocol,
    shared: &Arc<ClientShared>,
    names: &[String],
) -> Client {
    let client_of = |user| {
        let mut client = Client::new(Arc::clone(shared), Arc::clone(user));
        users::begin(state, &mut client);
        // Otherwise its connection first waits for the users.
        client.authenticated = client.login == Login::Confirmed && client.user.is_open();
        client
    };
    shared.set_flag(client_flag::MEMCACHED, matches!(protocol, Protocol::Memcache));
    if matches!(protocol, Protocol::Memcache) && state.memcache.logins.are_wanted() {
        return client_of(state.acl.unauthenticated());
    }
    if !names.is_empty() && may_lack_users(state) && state.acl.first_enabled(names).is_none() {
        // Its user may have fewer rights than the default one. An operator can still get in by AUTH.
        spawn_local(close_once_users_are_known(Arc::clone(state), Arc::downgrade(shared)));
        return client_of(state.acl.unauthenticated());
    }
    let mut client = client_of(state.acl.default_user());
    if let Some(user) = certified_user(state, &client, names) {
        users::log_in(state, &mut client, user, |user| user.rules().enabled);
    }
    client
}

fn may_lack_users(state: &State) -> bool {
    state.may_lack_users() || state.users() != Users::Current
}

/// Has a client connect again, so that its certificate logs it in.
async fn close_once_users_are_known(state: Arc<State>, client: Weak<ClientShared>) {
    while may_lack_users(&state) && client.strong_count() > 0 {
        tokio::time::sleep(USERS_INTERVAL).await;
    }
    if let Some(client) = client.upgrade() {
        state.clients.kill(&client);
    }
}

/// Serves a connection that has been admitted.
fn serve(batches: &Rc<Batches>, protocol: Protocol, seat: Seat, stream: Stream, client: Client) {
    let worker = &batches.worker;
    worker.stats().connections.add(1);
    let connection = Connection::new(Rc::clone(worker), stream, protocol, client);
    seat.serve(batches, connection);
}
