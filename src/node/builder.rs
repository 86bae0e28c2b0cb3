//! Starts and stops a node inside an async program. Unlike a server's, its defaults touch nothing that the program has not named.

use super::{Node, fit_descriptors, spawn};
use crate::cache::{Eviction, blocking};
use crate::cluster::consensus;
use crate::config::table::Id;
use crate::config::{Config, id, to_bytes};
use crate::error::Error;
use crate::server::free_port::{FreePort, reachable};
use crate::state::State;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How often a start looks whether the node is ready, or nobody waits for it any more.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The settings of a node that a program embeds: see [`Node::builder`]. [`start`](Builder::start) reports the first wrong one.
#[must_use]
pub struct Builder {
    config: Result<Config, Error>,
    join_timeout: Option<Duration>,
    /// The directive for which the kernel is to choose a port.
    free_port: Option<Id>,
    /// Whether a program shares the process, and may open caches.
    has_host: bool,
}

impl Node {
    /// Prepares a node that opens no port, uses no file and changes no limit of the process, unless it is told to.
    pub fn builder() -> Builder {
        let builder = Builder {
            config: Ok(Config::default()),
            join_timeout: Some(Duration::from_secs(30)),
            free_port: None,
            has_host: true,
        };
        builder.set("port", 0).set("memcached-port", 0)
    }

    /// The URL by which Redis clients of this machine reach it, with the value of `requirepass`; `None` unless it [listens](Builder::listen).
    pub fn url(&self) -> Option<String> {
        let (scheme, mut address) = match self.addresses().first() {
            Some(address) => ("redis", *address),
            None => ("rediss", *self.tls_addresses().first()?),
        };
        address.set_ip(reachable(address.ip()));
        Some(format!("{scheme}://{}{address}", self.login_in_url()))
    }

    /// The part of a URL that has the value of `requirepass`; empty without one.
    pub(crate) fn login_in_url(&self) -> String {
        let password = self.state.config.text(id::REQUIREPASS);
        if password.is_empty() {
            return String::new();
        }
        format!(":{}@", percent_encode(&to_bytes(&password), NON_ALPHANUMERIC))
    }

    /// Hands the partitions over to other nodes, if there are any, stops the node, and saves its data if it keeps any. The error says
    /// what could not be saved, or why the node had failed before.
    ///
    /// If the future is dropped after it was first polled, this goes on in the background.
    pub async fn shutdown(self) -> Result<(), Error> {
        self.check_process()?;
        on_thread(move |_| {
            let state = Arc::clone(&self.state);
            self.leave();
            outcome(&state)
        })
        .await
    }

    /// [`shutdown`](Node::shutdown) for a program without async code.
    pub fn shutdown_blocking(self) -> Result<(), Error> {
        blocking::wait(self.shutdown())
    }

    /// Whether a node of its cluster could die now without a loss or an outage, as `/health/safe` tells it; the error says what is missing.
    /// In a rolling restart, wait for this before the next program stops. A node that is alone is never safe.
    pub fn check_safe(&self) -> Result<(), Error> {
        self.check_process()?;
        crate::command::cluster::safety::check(&self.state).map_err(Error::Failed)
    }

    /// Ready once the node stops serving: by a client's `SHUTDOWN`, or with the error that it has failed by.
    /// [`shutdown`](Node::shutdown) must follow, to save its data.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.check_process()?;
        self.state.stopped().await;
        outcome(&self.state)
    }
}

impl Builder {
    /// For `shoal local`, whose node has the process to itself. It waits for its cluster without limit, and logs why.
    pub(crate) fn of_server(config: Config) -> Builder {
        Builder { config: Ok(config), join_timeout: Some(Duration::MAX), free_port: None, has_host: false }
    }

    /// The memory that all keys and values of this node may take, including copies, and what happens beyond that. 0 is no limit.
    pub fn max_memory(self, bytes: u64, eviction: Eviction) -> Builder {
        self.set("maxmemory", bytes).set("maxmemory-policy", eviction.policy())
    }

    /// The number of threads that serve requests. By default there is one for each core.
    pub fn workers(self, count: usize) -> Builder {
        self.set("workers", count)
    }

    /// The directory for its data and for its identity in a cluster, which must exist. It starts with the data that it finds there.
    pub fn dir(self, path: impl AsRef<Path>) -> Builder {
        match path.as_ref().to_str() {
            Some(path) => self.set("dir", path),
            None => self.refuse(format!("dir: {:?} is not UTF-8", path.as_ref())),
        }
    }

    /// Saves a snapshot so often if keys have changed, and at the [`shutdown`](Node::shutdown). A member of a cluster gets a log
    /// instead of that last one. This needs a [`dir`](Builder::dir).
    pub fn snapshot_every(self, interval: Duration) -> Builder {
        self.set("save", format!("{} 1", interval.as_secs().clamp(1, i32::MAX as u64)))
    }

    /// Whether it logs every write. This needs a [`dir`](Builder::dir).
    pub fn append_only(self, is_on: bool) -> Builder {
        self.set("appendonly", if is_on { "yes" } else { "no" })
    }

    /// Serves Redis clients at this `address`. In a cluster, other nodes connect to the port 10000 higher.
    /// With port 0 the system chooses both ports, and [`Node::url`] tells the first.
    pub fn listen(self, address: SocketAddr) -> Builder {
        self.set("bind", address.ip()).port(id::PORT, address.port())
    }

    /// Sets the `directive` of a port; 0 is any free one.
    pub(crate) fn port(self, directive: Id, port: u16) -> Builder {
        Builder { free_port: (port == 0).then_some(directive), ..self.set(directive.name(), port) }
    }

    /// The password that other clients need.
    pub fn password(self, password: &str) -> Builder {
        self.set("requirepass", password)
    }

    /// Allows so many clients, and raises the process's limit of open files for them. By default they get half of that limit at most.
    pub fn max_clients(self, count: u32) -> Builder {
        self.set("maxclients", count)
    }

    /// Forms a cluster with the nodes that listen at these addresses (`host:port`, or several with commas), which may have its own among others. This needs
    /// [`listen`](Builder::listen) and a [`dir`](Builder::dir).
    pub fn join(self, members: impl IntoIterator<Item = impl ToString>) -> Builder {
        self.set(
            "join",
            Vec::from_iter(members.into_iter().map(|member| member.to_string())).join(" ").replace(',', " "),
        )
    }

    /// Makes it a gateway of the cluster whose nodes listen at these addresses. It then holds no data, and needs no port and no `dir`.
    pub fn gateway(self, members: impl IntoIterator<Item = impl ToString>) -> Builder {
        self.set("gateway", "yes").join(members)
    }

    /// How long [`start`](Builder::start) waits for the cluster; 30 seconds by default. With `None` it does not wait, and requests do.
    pub fn join_timeout(self, timeout: Option<Duration>) -> Builder {
        Builder { join_timeout: timeout, ..self }
    }

    /// The secret by which the nodes of its cluster know each other. With it, others may join this node.
    pub fn cluster_secret(self, secret: &str) -> Builder {
        self.set("cluster-secret", secret)
    }

    /// How many nodes hold each key; 2 by default.
    pub fn copies(self, count: u8) -> Builder {
        self.set("copies", count)
    }

    /// Any directive of `shoal.conf`, such as `set("admin-port", 9121)`.
    pub fn set(self, name: &str, value: impl ToString) -> Builder {
        let set = |mut config: Config| config.set(name, &value.to_string()).map(drop).map(|()| config);
        Builder { config: self.config.and_then(set), ..self }
    }

    /// Starts the node. It is returned once it has loaded its data and has joined its cluster. Dropping the future stops it.
    pub async fn start(self) -> Result<Node, Error> {
        let Builder { config, join_timeout, free_port, has_host } = self;
        let mut config = config?;
        on_thread(move |is_abandoned| {
            let _reserved = free_port.map(|directive| choose_ports(&mut config, directive)).transpose()?;
            let (node, loaded) = Node::launch(complete(config, has_host)?)?;
            while loaded.recv_timeout(POLL_INTERVAL) == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
                && !is_abandoned()
            {}
            let began = Instant::now();
            while let Some(timeout) = join_timeout
                && node.state.cluster.is_learning()
                && !node.state.is_stopping()
                && !is_abandoned()
            {
                if began.elapsed() > timeout {
                    let why = node.state.cluster.contact.search().map(|search| search.why).filter(|why| !why.is_empty());
                    let why = why.as_deref().unwrap_or("too few members have answered");
                    return Err(Error::Failed(format!(
                        "this node has not reached its cluster within {timeout:?}: {why}. If the members are started one after the other, use join_timeout(None)"
                    )));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            outcome(&node.state).map(|()| node)
        })
        .await
    }

    /// [`start`](Builder::start) for a program without async code.
    pub fn start_blocking(self) -> Result<Node, Error> {
        blocking::wait(self.start())
    }

    fn refuse(self, why: String) -> Builder {
        Builder { config: self.config.and(Err(Error::Conflict(why))), ..self }
    }
}

/// Whether a node with `config` is part of a cluster, or lets others join it.
pub(crate) fn is_member(config: &Config) -> bool {
    if config.flag(id::GATEWAY) {
        return false;
    }
    [id::JOIN, id::CLUSTER_PORT, id::CLUSTER_SECRET].into_iter().any(|id| config.is_named(id))
        || config.is_named(id::DIR) && consensus::file_in(Path::new(&*config.text(id::DIR))).exists()
}

/// Gives the `directive` a free port, and a member another one for its cluster. Keep the result until the node listens.
fn choose_ports(config: &mut Config, directive: Id) -> Result<Vec<FreePort>, Error> {
    let wanted: &[Id] = if is_member(config) { &[directive, id::CLUSTER_PORT] } else { &[directive] };
    let mut reserved = Vec::new();
    for &directive in wanted {
        if config.int(directive) == 0 {
            let free = FreePort::find(config, directive)?;
            config.set(directive.name(), &free.port().to_string())?;
            reserved.push(free);
        }
    }
    Ok(reserved)
}

/// Checks the `config`, and gives it the defaults of a guest.
fn complete(mut config: Config, has_host: bool) -> Result<Config, Error> {
    config.check()?;
    config.preset(id::SAVE, "");
    let is_member = is_member(&config);
    if !config.is_named(id::DIR) {
        if is_member || config.has_save_rules() || config.flag(id::APPENDONLY) {
            return Err(Error::Conflict(
                "a node that saves data or is part of a cluster needs a `dir`".into(),
            ));
        }
        config.remove_dir();
    }
    config.stays_alone = !is_member;
    config.takes_empty_user = true;
    config.declared_caches = has_host.then(|| config.named_caches());
    // Only a port that is named has to be free for the node to start.
    if let Some(port) = config.cluster_port() {
        config.set("cluster-port", &port.to_string())?;
    }
    if config.is_named(id::MAXCLIENTS) || !has_host {
        fit_descriptors(&mut config)?;
    } else {
        // Asking for none only reads the limit.
        let half = crate::process::raise_descriptor_limit(0) / 2;
        config.set("maxclients", &half.clamp(1, config.size(id::MAXCLIENTS) as u64).to_string())?;
    }
    Ok(config)
}

fn outcome(state: &State) -> Result<(), Error> {
    state.failure().map_or(Ok(()), |why| Err(Error::Failed(why.into())))
}

/// Does blocking `work` without the caller's runtime. It can ask whether the future has been dropped.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce(&dyn Fn() -> bool) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (sender, result) = oneshot::channel();
    spawn("shoal".into(), move || {
        let done = work(&|| sender.is_closed());
        drop(sender.send(done));
    })?;
    result.await.unwrap_or_else(|_| Err(Error::Failed("a thread of the node ended by a panic".into())))
}

/// It shows no setting, as some are secrets.
impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").finish_non_exhaustive()
    }
}
