//! The ports on which a node listens for clients. CONFIG SET can change them while the node runs.
//!
//! New sockets are opened for all workers before any old one is closed, so a move that fails changes nothing.

use super::cache_ports::CachePorts;
use super::jobs::Jobs;
use super::listen::{self, Service};
use crate::config::table::Id;
use crate::config::{Config, id};
use crate::os;
use crate::process;
use crate::state::memcache::Listener;
use crate::state::{State, unix_ms};
use crate::tls::ServerConfig;
use crate::worker::codec::Protocol;
use crate::worker::tasks::spawn_local;
use atomic_waker::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use socket2::SockRef;
use std::future::poll_fn;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener as Socket, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The ports: the directive of each, and what the workers offer there. They are opened in this order, so that a client
/// which can connect to `port` can rely on the others, too.
const PORTS: [(Id, Option<Service>); 8] = [
    (id::ADMIN_PORT, None),
    (id::MEMCACHED_TLS_PORT, Some(Service::encrypted(Protocol::Memcache))),
    (id::MEMCACHED_PORT, Some(Service::plain(Protocol::Memcache))),
    (id::STATE_SERVER_PORT, Some(Service::state_server(0))),
    (id::SENTINEL_PORT, Some(Service::SENTINEL)),
    (id::CLUSTER_CLIENT_PORT, Some(Service::SHARD)),
    (id::TLS_PORT, Some(Service::encrypted(Protocol::Resp))),
    (id::PORT, Some(Service::plain(Protocol::Resp))),
];
/// The place of `admin-port` in [`PORTS`]. One thread serves it, which is no worker.
const ADMIN: usize = 0;

/// What a worker has to listen on next.
#[derive(Default)]
struct Slot {
    sockets: Mutex<Option<Vec<Socket>>>,
    waker: AtomicWaker,
}

/// A port: its addresses, and a slot for each worker.
struct Port {
    addresses: Mutex<Vec<SocketAddr>>,
    /// Second handles of the sockets that the workers listen on.
    open: Mutex<Vec<Socket>>,
    slots: Box<[Slot]>,
}

/// The listeners of a node.
pub(crate) struct Listeners {
    /// In the order of [`PORTS`].
    ports: [Port; PORTS.len()],
    /// The ports of named caches.
    pub(crate) caches: CachePorts,
    /// The TLS setup for new connections.
    pub(crate) tls: RwLock<Option<Arc<ServerConfig>>>,
    /// The number of connections in their TLS handshake.
    pub(crate) arriving: AtomicUsize,
}

/// Sockets opened for ports, by index in [`PORTS`]: their addresses, and each worker's sockets.
pub(crate) struct Opened(Vec<(usize, Vec<SocketAddr>, Vec<Vec<Socket>>)>);

/// The reason why an address cannot be used.
pub(crate) struct Unavailable {
    /// The directive that names the port.
    pub(crate) directive: &'static str,
    /// The configured address, and the port.
    pub(crate) address: String,
    /// The system's error.
    pub(crate) source: io::Error,
}

impl Listeners {
    /// Creates listeners for `workers` workers, without any port yet.
    pub(crate) fn new(workers: usize) -> Listeners {
        let ports = PORTS.map(|(_, service)| {
            let slots = (0..service.map_or(1, |_| workers)).map(|_| Slot::default()).collect();
            Port { addresses: Mutex::default(), open: Mutex::default(), slots }
        });
        Listeners {
            ports,
            caches: CachePorts::default(),
            tls: RwLock::default(),
            arriving: AtomicUsize::new(0),
        }
    }

    /// The addresses of the port that `directive` configures.
    pub(crate) fn addresses(&self, directive: Id) -> Vec<SocketAddr> {
        let port = PORTS.iter().zip(&self.ports).find(|((named, ..), _)| *named == directive);
        port.map_or_else(Vec::new, |(_, port)| port.addresses.lock().clone())
    }

    /// Opens the ports that `config` configures and whose directive `is_wanted`. Port 0 opens none.
    pub(crate) fn open(
        &self,
        config: &Config,
        is_wanted: impl Fn(Id) -> bool,
    ) -> Result<Opened, Unavailable> {
        let mut opened = Vec::new();
        for (at, (directive, ..)) in PORTS.into_iter().enumerate().filter(|(_, (id, ..))| is_wanted(*id)) {
            let port = &self.ports[at];
            let (found, sockets) = match config.int(directive) as u16 {
                0 => (Vec::new(), port.slots.iter().map(|_| Vec::new()).collect()),
                number => {
                    open_all(config, directive, number, port.slots.len(), &port.addresses.lock().clone())?
                }
            };
            opened.push((at, found, sockets));
        }
        Ok(Opened(opened))
    }

    /// Makes workers listen on the new sockets and close the old ones.
    pub(crate) fn move_to(&self, opened: Opened) {
        for (at, found, sockets) in opened.0 {
            let port = &self.ports[at];
            *port.addresses.lock() = found;
            port.move_to(sockets);
        }
    }

    /// Refuses new connections from now on.
    pub(crate) fn close(&self) {
        self.ports.iter().for_each(|port| port.move_to(port.slots.iter().map(|_| Vec::new()).collect()));
        self.caches.close();
    }

    /// Ready with the sockets of `admin-port` when it is opened, moved or closed.
    pub(crate) async fn admin_sockets(&self) -> Vec<Socket> {
        poll_fn(|task| self.ports[ADMIN].slots[0].poll_take(task)).await
    }

    /// Accepts connections on the sockets of a worker for ever, also after they have moved.
    pub(crate) fn serve(self: &Arc<Self>, state: &Arc<State>, worker: usize, jobs: &Arc<Jobs>) {
        for at in 0..PORTS.len() {
            let serve = Arc::clone(self).serve_port(Arc::clone(state), at, worker, Arc::clone(jobs));
            drop(spawn_local(serve));
        }
        if worker == 0 {
            let (this, state, jobs) = (Arc::clone(self), Arc::clone(state), Arc::clone(jobs));
            drop(spawn_local(async move { this.caches.serve(&state, &jobs).await }));
        }
    }

    async fn serve_port(self: Arc<Self>, state: Arc<State>, at: usize, worker: usize, jobs: Arc<Jobs>) {
        let (_, Some(service)) = PORTS[at] else { return };
        let mut tasks: Vec<(i32, JoinHandle<()>)> = Vec::new();
        loop {
            let sockets = poll_fn(|task| self.ports[at].slots[worker].poll_take(task)).await;
            for (fd, task) in tasks.drain(..) {
                state.memcache.listeners.lock().remove(&fd);
                task.abort();
            }
            for socket in sockets {
                match TcpListener::from_std(socket) {
                    Ok(listener) => {
                        let fd = os::descriptor(&listener);
                        if let Ok(address) = listener.local_addr() {
                            note_open(&state, service.protocol, fd, format!("tcp:{address}"));
                        }
                        let accept = listen::accept(Arc::clone(&jobs), service, listener);
                        tasks.push((fd, spawn_local(accept)));
                    }
                    Err(error) => tracing::error!(%error, "cannot listen"),
                }
            }
        }
    }
}

impl Port {
    /// Gives each worker its new sockets, and refuses connections to the old ones. Their workers may take a
    /// while to close them, and nobody should be able to connect to a port that a reply has said to be
    /// closed.
    fn move_to(&self, sockets: Vec<Vec<Socket>>) {
        let open = sockets.iter().flatten().filter_map(|socket| socket.try_clone().ok()).collect();
        for old in std::mem::replace(&mut *self.open.lock(), open) {
            let _ = SockRef::from(&old).shutdown(Shutdown::Both);
        }
        for (slot, sockets) in self.slots.iter().zip(sockets) {
            *slot.sockets.lock() = Some(sockets);
            slot.waker.wake();
        }
    }
}

impl Slot {
    fn poll_take(&self, task: &mut Context<'_>) -> Poll<Vec<Socket>> {
        self.waker.register(task.waker());
        self.sockets.lock().take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// Notes that a socket accepts connections, for those who ask for the connections of memcached's protocol.
pub(crate) fn note_open(state: &State, protocol: Protocol, fd: i32, address: String) {
    if protocol == Protocol::Memcache {
        let listener = Listener { address, since_ms: unix_ms() };
        state.memcache.listeners.lock().insert(fd, listener);
    }
}

/// Opens sockets for `workers` workers on `port` at every configured address. `own` are addresses that this
/// node already uses.
pub(crate) fn open_all(
    config: &Config,
    directive: Id,
    port: u16,
    workers: usize,
    own: &[SocketAddr],
) -> Result<(Vec<SocketAddr>, Vec<Vec<Socket>>), Unavailable> {
    let mut sockets: Vec<Vec<Socket>> = (0..workers).map(|_| Vec::new()).collect();
    let backlog = config.int(id::TCP_BACKLOG) as i32;
    let found = at_each_address(config, directive, port, |at| open_one(at, backlog, own, &mut sockets))?;
    Ok((found, sockets))
}

/// Checks that the ports for clients and a `cluster_port` could be opened. Returns the addresses at which a process listens now.
pub(crate) fn probe(config: &Config, cluster_port: Option<u16>) -> Result<Vec<SocketAddr>, Unavailable> {
    let mut ports = Vec::from(PORTS.map(|(directive, _)| (directive, config.int(directive) as u16)));
    ports.extend(cluster_port.map(|port| (id::CLUSTER_PORT, port)));
    for cache in config.named_caches().iter() {
        ports.extend(cache.ports().filter_map(|port| Some((id::CACHE, config.cache_port(port)?))));
    }
    let (mut own, mut taken) = (Vec::new(), Vec::new());
    for (directive, port) in ports.into_iter().filter(|(_, port)| *port != 0) {
        at_each_address(config, directive, port, |at| {
            if let Some(other) = own.iter().find(|other| overlap(**other, at)) {
                return Err(io::Error::new(
                    io::ErrorKind::AddrInUse,
                    format!("the node also listens on {other}"),
                ));
            }
            let is_taken = process::listening(port).iter().any(|other| overlap(*other, at));
            match listen::bound(if is_taken { SocketAddr::new(at.ip(), 0) } else { at }, false) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => taken.push(at),
                bound => bound.map(|_| taken.extend(is_taken.then_some(at)))?,
            }
            own.push(at);
            Ok(())
        })?;
    }
    Ok(taken)
}

/// Calls `open` for `port` at every configured address. Returns those at which it has succeeded.
pub(super) fn at_each_address(
    config: &Config,
    directive: Id,
    port: u16,
    mut open: impl FnMut(SocketAddr) -> io::Result<()>,
) -> Result<Vec<SocketAddr>, Unavailable> {
    let mut found = Vec::new();
    for address in config.bind_addresses() {
        match resolve(&address.address, port).and_then(|at| open(at).map(|()| at)) {
            Ok(at) => found.push(at),
            Err(error) if address.optional && error.kind() != io::ErrorKind::AddrInUse => {}
            Err(source) => {
                let (directive, address) = (directive.name(), format!("{}:{port}", address.address));
                return Err(Unavailable { directive, address, source });
            }
        }
    }
    Ok(found)
}

fn resolve(host: &str, port: u16) -> io::Result<SocketAddr> {
    let host = match host {
        "*" => "0.0.0.0",
        "::*" => "::",
        host => host,
    };
    (host, port).to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable.into())
}

/// Opens a socket at the same address for every worker that accepts connections.
fn open_one(at: SocketAddr, backlog: i32, own: &[SocketAddr], sockets: &mut [Vec<Socket>]) -> io::Result<()> {
    // Only sockets that share their port can overlap this node's own, and the kernel would let them share it
    // with another process as well.
    let is_own = own.iter().any(|own| overlap(*own, at));
    let is_foreign = |other: &SocketAddr| !own.iter().any(|own| own.ip() == other.ip());
    if is_own && process::listening(at.port()).iter().any(|other| overlap(*other, at) && is_foreign(other)) {
        return Err(os::address_in_use());
    }
    if !is_own && os::would_hide_listener(at) {
        return Err(os::address_in_use());
    }
    let acceptors = if os::SPREADS_CONNECTIONS { sockets.len() } else { 1 };
    let mut first = listen::bind(at, backlog, is_own)?;
    // gVisor shares a port only if asked before the bind. There, a process that binds at this very moment goes unnoticed.
    if !is_own && os::SPREADS_CONNECTIONS && listen::bound(at, true).is_err() {
        drop(first);
        first = listen::bind(at, backlog, true)?;
    }
    sockets[0].push(first);
    for worker in &mut sockets[1..acceptors] {
        worker.push(listen::bind(at, backlog, true)?);
    }
    Ok(())
}

/// Whether sockets at both addresses could accept the same connection.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let is_any = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.is_ipv4() == b.is_ipv4() && (is_any || a.ip() == b.ip())
}
