//! A running node: its state and its worker threads.

mod builder;
#[doc(hidden)]
pub mod check;
mod edits;
pub mod health;
pub mod log;
mod reconfigure;
pub mod service;
pub mod simulated;

pub use builder::Builder;
pub(crate) use builder::is_member;

use super::connection::Batches;
use crate::broadcast::{sentinel, settings, subscriptions};
use crate::cache::host::Host;
use crate::cache::{self, Cache, Handles, Key, Settings, blocking, typed};
use crate::config::{Config, id};
use crate::error::Error;
use crate::membership;
use crate::os::{self, Signal};
use crate::persistence::{self, snapshot_lock, stop};
use crate::replication::eviction;
use crate::routing::network;
use crate::server::jobs::{self, Job, Jobs};
use crate::server::listen::Arrival;
use crate::server::listeners::{Listeners, Unavailable, note_open};
use crate::server::{listen, stopping, tls, unix};
use crate::state::State;
use crate::state::snapshots::Stop;
use crate::state::stats::WorkerStats;
use crate::state::sync::worker::become_worker;
use crate::transaction::participant;
use crate::transport::LOOKUP_TIMEOUT;
use crate::worker::codec::Protocol;
use crate::worker::tasks::{erased, spawn_local};
use crate::worker::{Worker, defrag, tick};
use crossbeam::sync::WaitGroup;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Once, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::{LocalOptions, Runtime};
use tokio::sync::mpsc::UnboundedReceiver;

/// Pause between two portions of memory freed in the background, long enough for workers to reuse the first.
const LAZYFREE_DELAY: Duration = Duration::from_micros(100);

/// A node, which runs in its own threads until it is stopped or dropped.
pub struct Node {
    state: Arc<State>,
    threads: Vec<JoinHandle<()>>,
    /// The thread that writes the append-only log. It ends after the others, which append to it.
    log_writer: Option<JoinHandle<()>>,
    jobs: Arc<Jobs>,
    listeners: Arc<Listeners>,
    caches: Handles,
    /// The files of its Unix sockets, removed at the end.
    unix_paths: Vec<String>,
}

/// A worker's Unix sockets, with their protocol and path.
type UnixSockets = Vec<(Protocol, String, os::LocalListener)>;

impl Node {
    /// Starts a node with the given `config` and returns once it has loaded the data in its `dir`, if there is any, and
    /// accepts connections. It has a server's defaults, but keeps data only if `save` or `appendonly` is set. It raises the limit
    /// of open files. [`Node::builder`] has the defaults of a library.
    pub fn start(mut config: Config) -> Result<Node, Error> {
        config.preset(id::SAVE, "");
        fit_descriptors(&mut config)?;
        let (node, loaded) = Node::launch(config)?;
        let _ = loaded.recv();
        node.unless_failed()
    }

    /// Starts a server, with Redis's default for `save`; `None` if the node is told to stop while it loads its data, as by one of `signals`.
    pub fn start_unless(mut config: Config, signals: &mut Signals) -> Result<Option<Node>, Error> {
        fit_descriptors(&mut config)?;
        let (node, _) = Node::launch(config)?;
        let Signals { runtime, terminate, interrupt } = signals;
        runtime.spawn(health::serve(Arc::clone(&node.state)));
        runtime.spawn(service::report_status(Arc::clone(&node.state)));
        let is_loaded = runtime.block_on(erased(async {
            tokio::select! {
                biased;
                () = node.state.snapshots.loaded() => true,
                () = node.state.stopped() => false,
                () = node.state.asked_to_leave() => false,
                _ = terminate.recv() => false,
                _ = interrupt.recv() => false,
            }
        }));
        if is_loaded { Ok(Some(node)) } else { node.unless_failed().map(|_| None) }
    }

    /// The node, unless it has failed to load its data.
    fn unless_failed(self) -> Result<Node, Error> {
        match self.state.failure().filter(|_| self.state.snapshots.is_loading()) {
            Some(why) => Err(Error::Failed(why.into())),
            None => Ok(self),
        }
    }

    /// Starts the threads of a node. The channel is closed once they have loaded its data, or have given that up.
    fn launch(config: Config) -> Result<(Node, mpsc::Receiver<()>), Error> {
        if let Err(error) = reconfigure::apply_oom_score(&config) {
            tracing::warn!("cannot adjust the OOM score: {error}");
        }
        let workers = config.workers();
        membership::hash_seed::set(&config);
        let (state, tls) = check::load(config, workers)?;
        let state = Arc::new(state);
        // Before any port is open, so that nobody takes a node that is refused for one that runs.
        let locked = snapshot_lock::at_start(&state.config).map_err(Error::Conflict)?;
        // The ports come first: if another node has them, the Unix sockets are its own, too.
        let listeners = Arc::new(Listeners::new(workers));
        listeners.move_to(listeners.open(&state.config, |_| true)?);
        let (sockets, unix_paths) = open_unix_sockets(&state.config, workers)?;
        snapshot_lock::adopt(&state, locked);
        if !crate::memory::is_dedicated() {
            state.usage.embed();
        }
        crate::command::server::declared::note_start(&state);
        reconfigure::warn_of_open_default_user(&state);
        reconfigure::install(&state, &listeners);
        state.clients.hang_up_with(os::hang_up);
        tls.install(&state, &listeners, &mut state.certificates.source.lock());
        let setup = membership::set_up(&state)?;
        state.declared.set_applying(setup.cluster().is_some());
        // A member opens the ports of caches once it knows which caches the cluster has.
        if !state.cluster.is_learning() {
            listeners.caches.move_to(&state.config, listeners.caches.open(&state.config, true)?, false);
        }
        persistence::start::prepare(&state);
        membership::borrowing::prepare(&state, &setup);
        persistence::following::resume(&state, setup.cluster().is_some()).map_err(Error::Conflict)?;
        let (jobs, given) = Jobs::new(workers, Arc::clone(&state.cluster.gathering));
        let jobs = Arc::new(jobs);
        let caches = Handles::new(Arc::clone(&state), Arc::clone(&jobs));
        let mut node =
            Node { state, threads: Vec::new(), log_writer: None, jobs, listeners, caches, unix_paths };
        // After a failure, dropping the node ends the threads that have started.
        let loaded = node.start_threads(sockets, given, setup)?;
        Ok((node, loaded))
    }

    fn start_threads(
        &mut self,
        sockets: Vec<UnixSockets>,
        given: Vec<UnboundedReceiver<Job>>,
        setup: membership::Setup,
    ) -> Result<mpsc::Receiver<()>, Error> {
        let Node { state, threads, log_writer, jobs, listeners, caches, .. } = self;
        let logged = Arc::clone(state);
        *log_writer = Some(spawn("log".into(), move || persistence::log::writer::run(&logged))?);
        let set_up = WaitGroup::new();
        for (index, (sockets, given)) in sockets.into_iter().zip(given).enumerate() {
            let (host, listeners, set_up) = (caches.host(), Arc::clone(listeners), set_up.clone());
            let run = move || run_worker(host, index, set_up, listeners, sockets, given);
            threads.push(spawn(format!("worker-{index}"), run)?);
        }
        let workers_wait = setup.may_be_wiped(state).then_some(set_up);
        let (loading, loaded) = mpsc::channel();
        let member = {
            let (state, listeners, jobs) = (Arc::clone(state), Arc::clone(listeners), Arc::clone(jobs));
            move || {
                // Other nodes must not find it with half of its data.
                membership::borrowing::during(&state, &setup, || {
                    persistence::start::restore(&state, setup.cluster())
                });
                drop(loading);
                if !state.snapshots.is_loading() {
                    membership::run(&state, setup, &listeners, jobs, workers_wait);
                }
            }
        };
        threads.push(spawn("member".into(), member)?);
        let lazyfree = {
            let state = Arc::clone(state);
            move || {
                state.lazyfree.run(|| {
                    if !state.is_stopping() {
                        std::thread::sleep(LAZYFREE_DELAY);
                    }
                });
            }
        };
        threads.push(spawn("lazyfree".into(), lazyfree)?);
        reconfigure::warn_of_little_memory(state);
        let admin = crate::admin::prepare(caches.host(), Arc::clone(listeners));
        threads.push(spawn("admin".into(), admin.map_err(|source| Error::Thread { source })?)?);
        Ok(loaded)
    }

    /// The cache `name`, with keys of the type `K` and values of the type `V`. It is created for the whole cluster unless it exists.
    pub async fn open<K: Key, V>(&self, name: &str) -> Result<typed::Cache<K, V>, cache::Error> {
        self.open_with(name, &Settings::new()).await
    }

    /// [`Node::open`], which also gives the cache these `settings`. If it had others, all nodes pause to agree on the change.
    pub async fn open_with<K: Key, V>(
        &self,
        name: &str,
        settings: &Settings,
    ) -> Result<typed::Cache<K, V>, cache::Error> {
        let cache = self.cache(name);
        cache.define(settings).await.map(|()| cache.typed())
    }

    /// [`Node::open_with`] for a program without async code.
    pub fn open_blocking<K: Key, V>(
        &self,
        name: &str,
        settings: &Settings,
    ) -> Result<blocking::Cache<K, V>, cache::Error> {
        blocking::wait(self.open_with(name, settings)).map(typed::Cache::blocking)
    }

    /// An untyped handle to the named cache `name`, which a `cache` directive or `CACHE SET` defines at any node of the
    /// cluster. While there is none, its methods return [`UnknownCache`](crate::cache::Error::UnknownCache).
    pub fn cache(&self, name: &str) -> Cache {
        self.caches.get(name)
    }

    /// Opens a connection from within the program, which needs no port. It speaks RESP, so any Redis client
    /// library that accepts a stream can use it. It is a `UnixStream`, or on Windows a `TcpStream`.
    ///
    /// On Linux, `write_vectored` raises SIGPIPE once the node has closed the connection; `write` does not. Programs whose
    /// `main` is in Rust ignore that signal.
    pub fn connect(&self) -> io::Result<os::LocalStream> {
        self.check_process().map_err(io::Error::other)?;
        let (ours, theirs) = os::socket_pair()?;
        if self.jobs.welcome(Arrival::within(theirs)?) {
            Ok(ours)
        } else {
            Err(io::Error::new(io::ErrorKind::NotConnected, "the node has stopped"))
        }
    }

    /// Its addresses for RESP; empty if that is turned off.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners.addresses(id::PORT)
    }

    /// Its addresses for RESP over TLS.
    pub fn tls_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.addresses(id::TLS_PORT)
    }

    /// Its addresses for the memcached protocols.
    pub fn memcached_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.addresses(id::MEMCACHED_PORT)
    }

    /// Its addresses for the memcached protocols over TLS.
    pub fn memcached_tls_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.addresses(id::MEMCACHED_TLS_PORT)
    }

    /// Its addresses for HTTP: health checks, metrics and the dashboard.
    pub fn admin_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.addresses(id::ADMIN_PORT)
    }

    /// Its state.
    #[doc(hidden)]
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Hands the partitions over to other nodes, if there are any, then stops the node and waits until it has
    /// stopped. A lone node with `save` saves a snapshot. A failure is only logged: [`Node::shutdown`] returns it.
    pub fn leave(self) {
        if self.check_process().is_err() {
            return;
        }
        // After SHUTDOWN NOSAVE, a snapshot would replace the one that the operator wants to keep.
        if !self.state.snapshots.status().is_exit_decided {
            stop::plan(&self.state, Stop::default());
        }
        self.state.leave();
        self.join();
    }

    /// Stops the node at once, as if it had failed.
    pub fn stop(&self) {
        if self.check_process().is_ok() {
            self.state.stop();
        }
    }

    /// Waits until it has stopped.
    pub fn join(mut self) {
        self.join_threads();
    }

    /// Serves until one of `signals` arrives or [`Node::stop`] is called, then shuts down in order.
    pub fn run_until(self, signals: Signals) {
        let Signals { runtime, mut terminate, mut interrupt } = signals;
        // It runs on this thread, like all tasks of this runtime.
        runtime.spawn(defrag::run(Arc::clone(&self.state), defrag::Role::Main));
        let (state, reported) = (&self.state, Once::new());
        let report_stop = || reported.call_once(|| service::notify(&state.config, "STOPPING=1"));
        let reports = async {
            tokio::select! {
                () = service::report_ready(state) => state.asked_to_leave().await,
                () = state.asked_to_leave() => {}
            }
            report_stop();
            std::future::pending().await
        };
        let serves = async {
            // A node that cannot save its data goes on.
            loop {
                let (name, directive) = tokio::select! {
                    _ = terminate.recv() => ("SIGTERM", id::SHUTDOWN_ON_SIGTERM),
                    _ = interrupt.recv() => ("SIGINT", id::SHUTDOWN_ON_SIGINT),
                    () = state.stopped() => return,
                };
                tracing::info!("{name}: stopping");
                // A lone node may yet go on, which systemd would not let it after this.
                if state.cluster.is_on() {
                    report_stop();
                }
                let stopped = async {
                    let how = stop::by_signal(&state.config, directive);
                    // A member does this once it has handed over its partitions.
                    if !state.cluster.is_on() && !how.is_hurried {
                        stopping::finish_requests(state, &self.jobs).await;
                    }
                    let stops = stop::stop(state, how).await;
                    if stops {
                        state.stopped().await;
                    }
                    stops
                };
                // In a cluster the node first hands over its partitions; a second signal skips that.
                tokio::select! {
                    _ = terminate.recv() => return,
                    _ = interrupt.recv() => return,
                    stops = stopped => if stops { return },
                }
            }
        };
        runtime.block_on(erased(async {
            tokio::select! {
                biased;
                () = reports => {}
                () = serves => {}
            }
        }));
        report_stop();
        self.state.upstreams.note_stop();
        self.stop();
        self.join();
        // Scripts that stop redis-server wait for these words.
        tracing::info!("Shoal is now ready to exit, bye bye...");
    }

    /// Fails in the child of a fork, which has the node's memory but none of its threads.
    fn check_process(&self) -> Result<(), Error> {
        self.caches.host().check_process().map_err(|forked| Error::Failed(forked.to_string()))
    }

    fn join_threads(&mut self) {
        if self.check_process().is_err() {
            // The threads, files and sockets are the parent's, which goes on using them.
            std::mem::forget((
                std::mem::take(&mut self.threads),
                self.log_writer.take(),
                Arc::clone(&self.listeners),
            ));
            return self.caches.leak();
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.state.fail("a thread ended by a panic".into());
            }
        }
        stop::exit(&self.state);
        self.state.log.close();
        if self.log_writer.take().is_some_and(|writer| writer.join().is_err()) {
            self.state.fail("the writer of the append-only log ended by a panic".into());
        }
        // Handles may keep the state alive.
        *self.state.files.snapshot.lock() = None;
        for path in self.unix_paths.drain(..) {
            persistence::file::discard(path.as_ref());
        }
    }
}

/// SIGTERM, SIGINT and SIGHUP. While this exists, the first two ask the node to stop, and SIGHUP, which log rotation
/// sends, leaves it running. Before, they end the process.
pub struct Signals {
    runtime: Runtime,
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Starts to catch the signals. Call this before the node becomes visible to others.
    pub fn catch() -> Result<Signals, Error> {
        let thread = |source| Error::Thread { source };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(thread)?;
        let within = runtime.enter();
        let terminate = Signal::terminate().map_err(thread)?;
        let interrupt = Signal::interrupt().map_err(thread)?;
        let mut hangup = Signal::hangup().map_err(thread)?;
        runtime.spawn(async move {
            // The log file is opened for each line, so this one creates it anew.
            while hangup.recv().await.is_some() {
                tracing::info!("SIGHUP: the log is reopened");
            }
        });
        drop(within);
        Ok(Signals { runtime, terminate, interrupt })
    }

    /// Runs `work` on this thread; `None` if a signal to stop comes first.
    pub(crate) fn unless_signalled<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        self.runtime.block_on(erased(async {
            tokio::select! {
                done = work => Some(done),
                _ = self.terminate.recv() => None,
                _ = self.interrupt.recv() => None,
            }
        }))
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("addresses", &self.addresses()).finish_non_exhaustive()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.log_writer.is_some() {
            self.stop();
            self.join_threads();
        }
    }
}

/// Starts a thread. All threads of a node that write to sockets descend from these.
pub(crate) fn spawn(name: String, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    let work = || {
        os::block_sigpipe();
        work();
    };
    std::thread::Builder::new().name(name).spawn(work).map_err(|source| Error::Thread { source })
}

/// Opens the Unix sockets for each of `workers` workers; also returns their paths.
fn open_unix_sockets(config: &Config, workers: usize) -> Result<(Vec<UnixSockets>, Vec<String>), Error> {
    let mut sockets: Vec<UnixSockets> = (0..workers).map(|_| Vec::new()).collect();
    let mut paths = Vec::new();
    for (protocol, id) in [(Protocol::Resp, id::UNIXSOCKET), (Protocol::Memcache, id::MEMCACHED_UNIXSOCKET)] {
        let Some(path) = config.path(id).map(|path| path.display().to_string()) else { continue };
        let fail = |source| Error::Listen { directive: id.name().into(), address: path.clone(), source };
        let listener = unix::listen(config, &path).map_err(fail)?;
        for own in &mut sockets {
            own.push((protocol, path.clone(), listener.try_clone().map_err(fail)?));
        }
        paths.push(path);
    }
    Ok((sockets, paths))
}

/// Checks that clients can connect at all. An embedded node needs no port: see [`Node::connect`].
pub fn must_be_reached(config: &Config) -> Result<(), Error> {
    let ports = [id::PORT, id::TLS_PORT, id::MEMCACHED_PORT, id::MEMCACHED_TLS_PORT, id::STATE_SERVER_PORT];
    let has_port = ports.into_iter().any(|port| config.int(port) != 0)
        || config.named_caches().iter().any(|cache| cache.ports().next().is_some());
    let has_socket =
        [id::UNIXSOCKET, id::MEMCACHED_UNIXSOCKET].into_iter().any(|path| config.path(path).is_some());
    if has_port || has_socket {
        return Ok(());
    }
    Err(Error::Conflict(
        "port, tls-port, memcached-port and memcached-tls-port are all 0, and neither unixsocket nor memcached-unixsocket is set: \
         nobody could reach this node"
            .into(),
    ))
}

/// Reserves descriptors for `maxclients` connections, or lowers `maxclients` to what is possible.
fn fit_descriptors(config: &mut Config) -> Result<(), Error> {
    let Err(clients) = reconfigure::reserve_descriptors(config) else { return Ok(()) };
    tracing::warn!(
        "maxclients is lowered to {clients}, as this process may not open more files: raise `ulimit -n`, or LimitNOFILE in \
         its systemd unit"
    );
    config.set("maxclients", &clients.to_string()).map(|_| ())
}

impl From<Unavailable> for Error {
    fn from(Unavailable { directive, address, source }: Unavailable) -> Error {
        Error::Listen { directive: directive.into(), address, source }
    }
}

/// Runs the worker with number `index`. It serves once all workers are `set_up`: clients that set `maxmemory` to
/// little more than a new node uses would otherwise leave no room for what the others allocate.
fn run_worker(
    host: Arc<Host>,
    index: usize,
    set_up: WaitGroup,
    listeners: Arc<Listeners>,
    sockets: UnixSockets,
    given: UnboundedReceiver<Job>,
) {
    become_worker(index);
    let (state, jobs) = (Arc::clone(&host.state), Arc::clone(&host.jobs));
    // Wakers in the state keep the runtime's hooks alive, so these must not own the state. The outer count is this worker's alone.
    let own = Arc::new(Arc::clone(&state));
    let hook = |note: fn(&WorkerStats, Instant)| {
        let own = Arc::downgrade(&own);
        move || own.upgrade().into_iter().for_each(|state| note(state.stats.worker(index), Instant::now()))
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_unpark(hook(WorkerStats::begin_round))
        .on_thread_park(hook(WorkerStats::end_round))
        .build_local(LocalOptions::default());
    let worker = Worker::new(Arc::clone(&state), index);
    let (batches, serve_batches) = Batches::new(worker.clone());
    crate::memory::report();
    set_up.wait();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return state.fail(format!("cannot start a worker: {error}")),
    };
    runtime.block_on(erased(async {
        for (protocol, path, socket) in sockets {
            match os::AsyncLocalListener::from_std(socket) {
                Ok(listener) => {
                    note_open(&state, protocol, os::descriptor(&listener), format!("unix:{path}"));
                    let accept = listen::accept_unix(Arc::clone(&jobs), protocol, path, listener);
                    drop(spawn_local(accept));
                }
                Err(error) => tracing::error!(%error, "cannot listen on the Unix socket"),
            }
        }
        listeners.serve(&state, index, &jobs);
        let log = Arc::clone(&state.log);
        spawn_local(async move { log.call_writer().await });
        let serving = spawn_local(serve_batches);
        if index == 0 {
            spawn_local(crate::export::leaving::stop_lone_node(Arc::clone(&batches.worker.state)));
            spawn_local(crate::import::run(Rc::clone(&batches)));
        }
        spawn_local(jobs::work(batches, Arc::clone(&listeners), Arc::clone(&jobs), given));
        if index == 0 {
            spawn_local(settings::run(worker.clone()));
            spawn_local(crate::broadcast::users::run(Arc::clone(&state)));
            spawn_local(crate::regions::keep(network::of(&worker)));
            spawn_local(crate::routing::distribute::redefine::finish_abandoned(worker.clone()));
            spawn_local(crate::upstream::warm::run(network::of(&worker)));
            spawn_local(persistence::jobs::run(worker.clone()));
            spawn_local(tls::reload::run(Arc::clone(&state), Arc::clone(&listeners)));
            spawn_local(crate::worker::cursors::run(Arc::clone(&state)));
            if !state.cluster.is_gateway() {
                start_duties(&worker, host);
            }
        }
        let paused = Arc::clone(&state);
        spawn_local(async move { paused.pause.keep_noticing().await });
        let freed = Arc::clone(&state);
        spawn_local(async move { freed.lazyfree.take_back().await });
        spawn_local(defrag::run(Arc::clone(&state), defrag::Role::Worker));
        start_request_path(&worker, jobs.workers());
        spawn_local(crate::worker::patience::beat(worker.clone()));
        if jobs.workers() > 1 {
            spawn_local(crate::broadcast::gathering::run(worker.clone()));
        }
        spawn_local(tick::run(worker.clone(), jobs.workers()));
        spawn_local(crate::worker::indexing::run(worker.clone(), jobs.workers()));
        tokio::select! {
            () = state.stopped() => {}
            // Its clients would wait for ever.
            Err(panic) = serving => state.fail(format!("worker {index} can serve no more clients: {panic}")),
        }
        // A client that is hung up on must not be able to connect to another worker, which is about to stop.
        listeners.close();
    }));
    runtime.shutdown_timeout(LOOKUP_TIMEOUT);
}

/// Starts what a node does for its data and for the other members. A gateway has neither.
fn start_duties(worker: &Rc<Worker>, host: Arc<Host>) {
    spawn_local(edits::run(worker.clone(), host));
    spawn_local(crate::broadcast::key_counts::run(worker.clone()));
    spawn_local(crate::broadcast::load::run(worker.clone()));
    spawn_local(eviction::run(worker.clone()));
    spawn_local(sentinel::run(worker.clone()));
    spawn_local(sentinel::list_clients(worker.clone()));
    spawn_local(crate::broadcast::announced::run(worker.clone()));
    spawn_local(crate::broadcast::passwords::run(Arc::clone(&worker.state)));
}

/// Starts what requests in a cluster need of `worker`, one of `workers`. The simulation runs this too.
fn start_request_path(worker: &Rc<Worker>, workers: usize) {
    worker.link_server.set(Some(crate::server::links::serve));
    if !worker.state.cluster.is_gateway() {
        spawn_local(crate::replication::read_leases::keep(network::of(worker), worker.index, workers));
    }
    if worker.index == 0 {
        spawn_local(subscriptions::run(worker.clone()));
        spawn_local(crate::broadcast::awaited::run(worker.clone()));
        spawn_local(crate::connection::cut_off::run(Arc::clone(&worker.state)));
        spawn_local(participant::keep(network::of(worker)));
    }
}
