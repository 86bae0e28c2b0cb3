//! The ports of named caches, whose connections begin in the cache's database.
//!
//! All nodes share these settings, and several may run on one machine. So a port that is in use is an error only for whoever
//! asks for it at this node. Otherwise the node goes without, and opens the port once it is free.

use super::jobs::Jobs;
use super::listen::{self, Service};
use super::listeners::{Unavailable, note_open, open_all};
use crate::config::{Config, id};
use crate::os;
use crate::state::State;
use crate::worker::codec::Protocol;
use crate::worker::tasks::erased;
use parking_lot::Mutex;
use socket2::SockRef;
use std::collections::BTreeMap;
use std::net::{Shutdown, TcpListener as Socket};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// How often ports that are in use are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A port that a cache has.
struct Port {
    service: Service,
    /// Its cache and its protocol, for the log.
    purpose: String,
    /// One for each address; `None` while the port cannot be opened.
    sockets: Option<Vec<Socket>>,
}

/// The ports of a node's caches.
#[derive(Default)]
pub(crate) struct CachePorts {
    ports: Mutex<BTreeMap<u16, Port>>,
    changed: Notify,
}

/// The ports that caches are to have, with the sockets of those that are new.
pub(crate) struct Opened(BTreeMap<u16, Port>);

impl CachePorts {
    /// Opens the ports that are new in `config`. If that fails, the result is an error if `must`, else a warning.
    pub(crate) fn open(&self, config: &Config, must: bool) -> Result<Opened, Unavailable> {
        let (known, mut opened) = (self.ports.lock(), BTreeMap::new());
        for cache in config.named_caches().iter() {
            let speaking = |protocol| Service::of_cache(protocol, is_encrypted(config, protocol), cache.db);
            for (port, name, service) in [
                (cache.port, "RESP", speaking(Protocol::Resp)),
                (cache.memcached_port, "memcached", speaking(Protocol::Memcache)),
                (cache.state_server_port, "State Server", Service::state_server(cache.db)),
            ] {
                let Some(port) = config.cache_port(port) else { continue };
                let sockets = match (!known.contains_key(&port)).then(|| bind(config, port)).transpose() {
                    Ok(sockets) => sockets,
                    Err(unavailable) if must => return Err(unavailable),
                    Err(Unavailable { address, source, .. }) => {
                        tracing::warn!(
                            "cache '{}': cannot listen on {address} ({source}), and will once that is possible. Nodes on one \
                             machine each need their own bind address or cache-port-offset",
                            cache.name
                        );
                        None
                    }
                };
                let purpose = format!("cache '{}' ({name})", cache.name);
                opened.insert(port, Port { service, purpose, sockets });
            }
        }
        Ok(Opened(opened))
    }

    /// Accepts connections on the `opened` ports, and closes all others. With `rebinds`, those that were open before
    /// are opened anew, as the addresses have changed.
    pub(crate) fn move_to(&self, config: &Config, opened: Opened, rebinds: bool) {
        let mut ports = self.ports.lock();
        opened.0.iter().for_each(|(number, port)| port.log_if_open(*number));
        for (number, old) in std::mem::replace(&mut *ports, opened.0) {
            match ports.get_mut(&number) {
                Some(port) if !rebinds => port.sockets = old.sockets,
                _ => old.close(),
            }
        }
        retry(config, &mut ports);
        self.changed.notify_one();
    }

    /// Refuses new connections from now on.
    pub(crate) fn close(&self) {
        std::mem::take(&mut *self.ports.lock()).into_values().for_each(Port::close);
        self.changed.notify_one();
    }

    /// Accepts connections for ever, for all workers.
    pub(crate) async fn serve(&self, state: &State, jobs: &Arc<Jobs>) {
        if state.cluster.is_learning() {
            state.cluster.settled(1).await;
        }
        if let Ok(opened) = self.open(&state.config, false) {
            self.move_to(&state.config, opened, false);
        }
        loop {
            // Dropping the tasks ends them.
            let (_tasks, fds) = self.accept(state, jobs);
            while tokio::time::timeout(RETRY_INTERVAL, self.changed.notified()).await.is_err()
                && !retry(&state.config, &mut self.ports.lock())
            {}
            state.memcache.listeners.lock().retain(|fd, _| !fds.contains(fd));
        }
    }

    /// Starts a task for each socket; also returns their descriptors.
    fn accept(&self, state: &State, jobs: &Arc<Jobs>) -> (JoinSet<()>, Vec<i32>) {
        let (mut tasks, mut fds) = (JoinSet::new(), Vec::new());
        for port in self.ports.lock().values() {
            for socket in port.sockets.iter().flatten() {
                match socket.try_clone().and_then(TcpListener::from_std) {
                    Ok(listener) => {
                        if let Ok(address) = listener.local_addr() {
                            note_open(
                                state,
                                port.service.protocol,
                                os::descriptor(&listener),
                                format!("tcp:{address}"),
                            );
                        }
                        fds.push(os::descriptor(&listener));
                        tasks.spawn_local(erased(listen::accept(Arc::clone(jobs), port.service, listener)));
                    }
                    Err(error) => tracing::error!(%error, "cannot listen"),
                }
            }
        }
        (tasks, fds)
    }
}

impl Port {
    fn log_if_open(&self, number: u16) {
        if self.sockets.is_some() {
            tracing::info!("listening on port {number} for {}", self.purpose);
        }
    }

    /// Refuses connections at once, although a task may have the sockets for a while longer.
    fn close(self) {
        self.sockets.iter().flatten().for_each(|socket| _ = SockRef::from(socket).shutdown(Shutdown::Both));
    }
}

/// Tries to open the `ports` that are not open; returns whether any is now.
fn retry(config: &Config, ports: &mut BTreeMap<u16, Port>) -> bool {
    let mut has_opened = false;
    for (number, port) in ports.iter_mut().filter(|(_, port)| port.sockets.is_none()) {
        port.sockets = bind(config, *number).ok();
        port.log_if_open(*number);
        has_opened |= port.sockets.is_some();
    }
    has_opened
}

fn bind(config: &Config, port: u16) -> Result<Vec<Socket>, Unavailable> {
    let (_, sockets) = open_all(config, id::CACHE, port, 1, &[])?;
    Ok(sockets.into_iter().flatten().collect())
}

/// Whether the ports of caches need TLS: a node that has turned off its plain port in favour of TLS gets no other.
fn is_encrypted(config: &Config, protocol: Protocol) -> bool {
    let is_on = |port| config.int(port) != 0;
    let is_only_tls = config.is_only_tls();
    match protocol {
        Protocol::Resp => is_only_tls,
        Protocol::Memcache => !is_on(id::MEMCACHED_PORT) && (is_only_tls || is_on(id::MEMCACHED_TLS_PORT)),
    }
}
