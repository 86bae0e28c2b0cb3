//! Looks up the host names to which a process connects.
//!
//! While its first name server is down, glibc answers only after five seconds, which is longer than an attempt to connect may take.
//! So a lookup goes on when its caller gives up, and later callers get its result. While one is slow, they use the name's last
//! addresses. A lookup that fails quickly is the name server's answer, and ends these.

use crate::text::address::Address;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout_at;

/// A lookup is slow once it has taken this long.
const SLOW: Duration = Duration::from_millis(100);
/// For how long after they were found a [server's](Host::Server) addresses may be used.
const RECENT: Duration = Duration::from_secs(60);

/// All threads share the lookups, as each takes a thread for as long as it runs.
static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

/// What a name stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    /// Any server. Another may have its address by now, so only a recent one is used.
    Server,
    /// A certain node of the cluster, whose handshake shows whether it is that. Its address is kept, as a link may last for months.
    Node,
}

/// The addresses of a name, without a port, or the kind and text of an error.
type Outcome = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;

struct Name {
    /// Whether a [node](Host::Node) has it.
    is_kept: bool,
    /// Its last addresses, and when they were found.
    last: Option<(Vec<SocketAddr>, Instant)>,
    was_slow: bool,
    /// When the latest lookup began, or ended if it has.
    at: Instant,
    /// Of the latest lookup. The sender lives while that runs.
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Name {
    fn is_looked_up(&self) -> bool {
        self.outcome.has_changed().is_ok() && self.outcome.borrow().is_none()
    }

    fn note(&mut self, outcome: &Outcome) {
        self.was_slow = self.at.elapsed() > SLOW;
        self.at = Instant::now();
        match outcome {
            Ok(found) => self.last = Some((found.clone(), self.at)),
            Err(_) if self.was_slow => {}
            Err(_) => self.last = None,
        }
    }
}

/// The addresses of `name` with this `port`. They are the last known ones if the name servers are slow.
pub(crate) async fn resolve(host: Host, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = name.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let (outcome, last, until) = join(host, name, |it| {
        (it.outcome.clone(), it.last.clone(), if it.was_slow { it.at } else { it.at + SLOW })
    });
    let last = last.filter(|(_, at)| host == Host::Node || at.elapsed() < RECENT);
    let mut found = match last {
        Some((last, _)) => timeout_at(until.into(), ended(outcome)).await.unwrap_or(Ok(last))?,
        None => ended(outcome).await?,
    };
    found.iter_mut().for_each(|address| address.set_port(port));
    Ok(found)
}

/// [`resolve`] for an `address` with a port.
pub(crate) async fn resolve_address(host: Host, address: &str) -> io::Result<Vec<SocketAddr>> {
    let (name, port) =
        Address::split(address).ok_or_else(|| io::Error::other("an address without a port"))?;
    resolve(host, name, port).await
}

/// The present addresses of `name`, however long that takes.
pub(crate) async fn look_up(name: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = name.parse() {
        return Ok(vec![ip]);
    }
    let found = ended(join(Host::Server, name, |it| it.outcome.clone())).await?;
    Ok(found.iter().map(SocketAddr::ip).collect())
}

/// Begins a lookup of `name` unless one runs, and has `read` look at what is known.
fn join<T>(host: Host, name: &str, read: impl FnOnce(&Name) -> T) -> T {
    let mut names = NAMES.lock();
    names.retain(|_, it| it.is_kept || it.at.elapsed() < RECENT || it.is_looked_up());
    let (done, outcome) = watch::channel(None);
    let at = Instant::now();
    let is_running = names.get(name).is_some_and(Name::is_looked_up);
    let new = Name { is_kept: false, last: None, was_slow: false, at, outcome: outcome.clone() };
    let known = names.entry(name.into()).or_insert(new);
    known.is_kept |= host == Host::Node;
    if !is_running {
        (known.at, known.outcome) = (at, outcome);
        let name = name.to_owned();
        tokio::task::spawn_blocking(move || {
            let found = (&*name, 0).to_socket_addrs();
            let outcome = found.map(Vec::from_iter).map_err(|error| (error.kind(), error.to_string()));
            let mut names = NAMES.lock();
            names.get_mut(&name).into_iter().for_each(|known| known.note(&outcome));
            done.send_replace(Some(outcome));
        });
    }
    read(known)
}

async fn ended(mut outcome: watch::Receiver<Option<Outcome>>) -> io::Result<Vec<SocketAddr>> {
    let outcome = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
    // The lookup does not begin if the runtime of its first caller stops.
    outcome.ok_or(io::ErrorKind::Interrupted)?.map_err(|(kind, text)| io::Error::new(kind, text))
}
