//! A node's membership: the thread that manages the cluster together with the other nodes.
//!
//! This module does the I/O (sockets, files, timers) and decides as little as possible. `cluster/lead.rs`
//! decides what a leader does, `replication/reconciler.rs` what a node does about its partitions and their replicas;
//! the data itself travels through the streams of `state/replication.rs`. Membership has its own thread, so
//! that no command, however long, can make a lease expire.
//!
//! A node accepts links from other nodes from its start. It founds a cluster when the first of them joins. A gateway has this thread
//! too, but only follows a member (`gateway.rs`).

pub(crate) mod borrowing;
mod busy;
mod calm;
mod clocks;
mod directory;
mod forgetting;
mod forking;
pub(crate) mod gateway;
pub(crate) mod hash_seed;
mod joining;
mod leading;
mod leaving;
mod listing;
mod meeting;
mod news;
mod peers;
mod proposals;
mod recovering;
mod replicas;
mod returning;
mod setup;
mod sponsoring;
mod users;
mod watching;
mod wiped;
mod zones;

use crate::cluster::consensus::{self, Consensus, Owner};
use crate::cluster::gateways::{Listing, is_gateway};
use crate::cluster::joining::BootstrapState;
use crate::cluster::lead::Leader;
use crate::cluster::link::{Identity, VERSIONS};
use crate::cluster::metadata::{Member, Metadata, NodeId, Standing};
use crate::cluster::time::Timekeeper;
use crate::config::id;
use crate::replication::reconciler::{Pace, Reconciler};
use crate::server::jobs::Jobs;
use crate::server::listeners::Listeners;
use crate::state::State;
use crate::state::clients::client_flag;
use crate::transport::LOOKUP_TIMEOUT;
use crate::transport::control::{ControlLinks, Incoming};
use crate::worker::tasks::{erased, spawn_local};
use crossbeam::sync::WaitGroup;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub(crate) use setup::{Setup, probe, set_up};
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

/// The kinds of frames on control links, besides those of the Raft group and the parts of large requests.
mod kind {
    /// Asks for the cluster's name; the receiver founds a cluster if it has none.
    pub const PREPARE: u8 = 0x10;
    /// Asks to become a member.
    pub const JOIN: u8 = 0x11;
    /// Asks for a lease.
    pub const LEASE: u8 = 0x12;
    /// Asks the leader for a change.
    pub const PROPOSE: u8 = 0x13;
    /// Asks a replica which entries it has.
    pub const POSITIONS: u8 = 0x14;
    /// Asks a node which copies it has, and whether they come from its disk.
    pub const INVENTORY: u8 = 0x16;
    /// Asks a node whether it could join a cluster.
    pub const INTRODUCE: u8 = 0x1a;
    /// Asks a node to join the sender.
    pub const INVITE: u8 = 0x1b;
    /// Asks a member whether the cluster has forgotten the sender.
    pub const FORGOTTEN: u8 = 0x1e;
    /// Asks a survivor of a lost majority to take part in a recovery.
    pub const RECOVER: u8 = 0x1f;
    /// Asks a member for its clock, and for the cluster's time.
    pub const CLOCK: u8 = 0x2c;
    /// Asks a replica how its copies differ from the sender's.
    pub const QUERIES: u8 = 0x2d;
    /// Says that a worker of the sender is busy.
    pub const BUSY: u8 = 0x2e;
    /// From a gateway: asks for a lease and the map.
    pub const SPONSOR: u8 = 0x30;
    /// From a gateway: its figures.
    pub const REPORT: u8 = 0x31;
    /// Asks the leader to change the list of gateways.
    pub const LISTING: u8 = 0x32;
    /// To a gateway.
    pub const QUESTION: u8 = crate::state::cluster::gateways::QUESTION;
    /// From a gateway: the requests that it has counted lately.
    pub const COUNTS: u8 = 0x34;
    /// Asks a member whether a gateway is silent.
    pub const PROBE: u8 = 0x35;
    /// From a gateway: asks whether the receiver wants links to be encrypted.
    pub const WANTS_TLS: u8 = 0x36;
    /// Tells a node without a cluster that it has the address of a missing member.
    pub const REJOIN: u8 = 0x37;
}

/// How often a primary checks its replicas while something is in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a stopping node waits for the replies to its clients.
const CLOSE_CLIENTS_TIMEOUT: Duration = Duration::from_millis(500);
/// How much longer it waits for jobs that other nodes may have taken out of their queues for them.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a member cannot do what it was asked.
type Failure = Box<dyn std::error::Error>;

/// Runs a node's membership until the node stops. `clients` are the listeners for clients. If there is `workers_wait`, no
/// worker starts before that is dropped: see [`Setup::may_be_wiped`].
pub(crate) fn run(
    state: &Arc<State>,
    mut setup: Setup,
    clients: &Listeners,
    jobs: Arc<Jobs>,
    mut workers_wait: Option<WaitGroup>,
) {
    loop {
        let own = Rc::new(Membership::new(Arc::clone(state), &setup, clients, Arc::clone(&jobs)));
        if !run_until_fork(&own, &setup, clients, workers_wait.take()) {
            return;
        }
        if let Err(why) = own.start_over_after_fork(&mut setup) {
            return state.fail(why);
        }
    }
}

/// Returns true if the metadata have forked, and false once the node stops. All tasks have ended then.
fn run_until_fork(
    own: &Rc<Membership>,
    setup: &Setup,
    clients: &Listeners,
    workers_wait: Option<WaitGroup>,
) -> bool {
    let state = &own.state;
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            state.fail(format!("cannot start the thread for the cluster: {error}"));
            return false;
        }
    };
    let local = tokio::task::LocalSet::new();
    let has_forked = local.block_on(
        &runtime,
        erased(async {
            tokio::select! {
                () = Rc::clone(own).run(setup, workers_wait) => {}
                () = own.forked() => return true,
                true = async { state.asked_to_leave().await; state.cluster.is_on() } => {
                    if state.cluster.is_gateway() {
                        crate::server::stopping::finish_requests(state, &own.jobs).await;
                    } else {
                        own.leave().await;
                    }
                    clients.close();
                    let _ = timeout(CLOSE_CLIENTS_TIMEOUT, dismiss(state)).await;
                    let _ = timeout(LAST_JOBS_TIMEOUT, deliver_last_jobs(state)).await;
                    if state.cluster.is_gateway() {
                        own.withdraw().await;
                    }
                    state.stop();
                }
                () = state.stopped() => {}
            }
            if !state.cluster.is_gateway() {
                own.tell_losses().await;
            }
            let consensus = own.consensus.borrow_mut().take();
            if let Some(consensus) = consensus {
                let _ = timeout(Duration::from_secs(1), consensus.shutdown()).await;
            }
            false
        }),
    );
    drop(local);
    runtime.shutdown_timeout(LOOKUP_TIMEOUT);
    has_forked
}

/// Closes all client connections, each after its pending requests are answered; otherwise clients would miss
/// the outcome of what was done on other nodes.
async fn dismiss(state: &State) {
    while !state.clients.is_empty() {
        state.clients.dismiss();
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the last attempts of blocking requests are answered.
async fn deliver_last_jobs(state: &State) {
    while state.clients.all().iter().any(|client| client.has_flag(client_flag::LEAVES)) {
        sleep(POLL_INTERVAL).await;
    }
}

/// The state of the membership thread.
struct Membership {
    state: Arc<State>,
    jobs: Arc<Jobs>,
    dir: PathBuf,
    me: RefCell<Member>,
    /// Where this node listens for other nodes.
    listens_at: Vec<IpAddr>,
    links: ControlLinks,
    incoming: RefCell<Option<UnboundedReceiver<Incoming>>>,
    consensus: RefCell<Option<Consensus>>,
    /// Notified once there is a `consensus`.
    has_begun: Notify,
    /// Whether this process has taken roles from a map.
    has_had_roles: Cell<bool>,
    /// Its state as a leader.
    leader: RefCell<Leader>,
    timekeeper: RefCell<Timekeeper>,
    /// The state of its partitions and their replicas: see [`Membership::with_reconciler`].
    reconciler: Arc<Mutex<Reconciler>>,
    /// Whether the node is leaving: then it asks for no lease and follows no map.
    is_leaving: Cell<bool>,
    /// When the cluster was last seen not to be calm.
    disturbed_ns: Cell<u64>,
    founding: Mutex<()>,
    /// Read while a change is proposed here, and written by one that must follow the present map directly.
    proposing: tokio::sync::RwLock<()>,
    /// Held while a change of users is proposed here. True if the outcome of the last one is unknown.
    changing_users: tokio::sync::Mutex<bool>,
    /// The same for the list of gateways, and the requests that wait for it.
    changing_list: tokio::sync::Mutex<bool>,
    pending_listings: RefCell<Vec<Listing>>,
    /// What it has encoded for gateways.
    encoded: RefCell<sponsoring::Encoded>,
    /// When it has heard from members, if it is a gateway.
    heard: gateway::Heard,
    /// What it knows of other nodes that wait for a cluster, while it waits itself.
    bootstrap: RefCell<Option<BootstrapState>>,
    /// The nodes by which CLUSTER MEET has asked it to join.
    met: RefCell<Vec<String>>,
    wiped: wiped::Wiped,
    /// The only recovery in which it takes part, and until when.
    promise: Cell<Option<(u64, Instant)>>,
}

impl Membership {
    fn new(state: Arc<State>, setup: &Setup, clients: &Listeners, jobs: Arc<Jobs>) -> Membership {
        let (links, incoming) = ControlLinks::new(Arc::clone(&state));
        let config = &state.config;
        let port = |directive| clients.addresses(directive).first().map_or(0, SocketAddr::port);
        let announced = |directive, port| match config.int(directive) {
            0 => port,
            announced => announced as u16,
        };
        let tls_port = announced(id::CLUSTER_ANNOUNCE_TLS_PORT, port(id::TLS_PORT));
        let me = Member {
            id: setup.node,
            incarnation: setup.incarnation,
            host: config.text(id::CLUSTER_ANNOUNCE_IP).to_string(),
            port: match announced(id::CLUSTER_ANNOUNCE_PORT, port(id::PORT)) {
                0 => tls_port,
                port => port,
            },
            tls_port,
            memcached_port: port(id::MEMCACHED_PORT),
            cluster_port: setup.port,
            zone: config.text(id::AVAILABILITY_ZONE).to_string(),
            witness: config.flag(id::WITNESS),
            standing: Standing::Up,
        };
        let reconciler = Reconciler::new(me.id, me.incarnation, Pace::default());
        Membership {
            jobs,
            dir: setup.dir.clone(),
            timekeeper: RefCell::new(Timekeeper::new(me.id, me.incarnation)),
            me: RefCell::new(me),
            listens_at: setup.listeners.iter().filter_map(|own| Some(own.local_addr().ok()?.ip())).collect(),
            links,
            incoming: RefCell::new(Some(incoming)),
            consensus: RefCell::default(),
            has_begun: Notify::new(),
            has_had_roles: Cell::new(false),
            leader: RefCell::default(),
            reconciler: Arc::new(Mutex::new(reconciler)),
            is_leaving: Cell::new(false),
            disturbed_ns: Cell::new(0),
            founding: Mutex::default(),
            proposing: tokio::sync::RwLock::default(),
            changing_users: tokio::sync::Mutex::default(),
            changing_list: tokio::sync::Mutex::default(),
            pending_listings: RefCell::default(),
            encoded: RefCell::default(),
            heard: gateway::Heard::default(),
            bootstrap: RefCell::default(),
            met: RefCell::default(),
            wiped: wiped::Wiped::default(),
            promise: Cell::new(None),
            state,
        }
    }

    async fn run(self: Rc<Self>, setup: &Setup, workers_wait: Option<WaitGroup>) {
        self.identify(setup.owner.map_or((0, 0), |owner| (owner.cluster, owner.key)));
        if let Some(mut incoming) = self.incoming.borrow_mut().take() {
            let this = Rc::clone(&self);
            spawn_local(async move {
                while let Some(came) = incoming.recv().await {
                    let this = Rc::clone(&this);
                    // Each message gets a task, and the tasks start in this order. So a message that a node
                    // sent before its links ended does not count as a later sign of life.
                    match came {
                        Incoming::Asked(sender, frame) => drop(spawn_local(this.answer(sender, frame))),
                        Incoming::Gone(node) if is_gateway(node) => this.state.note_gateway_gone(node),
                        Incoming::Gone(node) => drop(spawn_local(async move {
                            if let Some(consensus) = this.consensus() {
                                consensus.note_gone(node);
                            }
                        })),
                    }
                }
            });
        }
        if self.state.cluster.is_gateway() {
            return self.run_gateway(setup.join.clone()).await;
        }
        for listener in &setup.listeners {
            match listener.try_clone().and_then(TcpListener::from_std) {
                Ok(listener) => drop(spawn_local(Rc::clone(&self).listen(listener))),
                Err(error) => tracing::error!("cannot listen for other nodes: {error}"),
            }
        }
        if let Some(owner) = setup.owner
            && let Err(error) = self.open(owner).await
        {
            return self.state.fail(format!("cannot go on as a member of the cluster: {error}"));
        }
        spawn_local(Rc::clone(&self).meet_for_admins());
        spawn_local(Rc::clone(&self).recover_for_admins());
        spawn_local(Rc::clone(&self).watch_zones());
        spawn_local(crate::transport::renewal::run(Arc::clone(&self.state)));
        if setup.owner.is_some()
            && let Err(why) = self.recall_meetings()
        {
            return self.state.fail(format!("{why}. Remove the file, and name a member in `join`"));
        }
        if !setup.join.is_empty() || !self.met.borrow().is_empty() {
            self.join(&setup.join).await;
        } else if setup.owner.is_some() {
            Rc::clone(&self).announce_process(&[]).await;
        } else {
            self.begin_alone(workers_wait);
        }
        self.forget_meetings();
        self.return_when_forgotten(&setup.join).await;
    }

    fn id(&self) -> NodeId {
        self.me.borrow().id
    }

    fn now_ns(&self) -> u64 {
        self.state.cluster.now_ns()
    }

    fn consensus(&self) -> Option<Consensus> {
        self.consensus.borrow().clone()
    }

    fn map(&self) -> Arc<Metadata> {
        self.consensus()
            .map_or_else(|| self.state.cluster.map(), |consensus| consensus.metadata().borrow().clone())
    }

    fn identify(&self, cluster: (u64, u128)) {
        let me = self.me.borrow();
        self.state.cluster.identify(identity(me.id, me.incarnation, cluster));
    }

    async fn open_store(&self, owner: Owner) -> Result<Consensus, Failure> {
        let config = consensus::Config::default();
        Ok(Consensus::open(&self.dir, owner, config, self.links.clone()).await?)
    }

    /// Opens the store and starts to take part in the Raft group.
    async fn open(self: &Rc<Self>, owner: Owner) -> Result<(), Failure> {
        let consensus = self.open_store(owner).await?;
        self.begin(consensus);
        Ok(())
    }

    fn begin(self: &Rc<Self>, consensus: Consensus) {
        self.state.cluster.protection.note_map(&consensus.metadata().borrow(), self.id());
        *self.consensus.borrow_mut() = Some(consensus);
        self.has_begun.notify_one();
        spawn_local(Rc::clone(self).watch_calm());
        spawn_local(Rc::clone(self).watch_workers());
        spawn_local(Rc::clone(self).keep_time());
        spawn_local(Rc::clone(self).apply_maps());
        spawn_local(Rc::clone(self).renew_leases());
        spawn_local(Rc::clone(self).watch_members());
        spawn_local(Rc::clone(self).confirm_leadership());
        spawn_local(Rc::clone(self).propose_plan());
        spawn_local(Rc::clone(self).find_wiped());
        spawn_local(Rc::clone(self).forget_absent());
        spawn_local(hash_seed::keep(Arc::clone(&self.state)));
        spawn_local(Rc::clone(self).maintain_replicas());
        spawn_local(Rc::clone(self).propose_settings());
        spawn_local(Rc::clone(self).propose_for_admins());
        spawn_local(Rc::clone(self).propose_listings());
        spawn_local(Rc::clone(self).look_after_gateways());
        spawn_local(Rc::clone(self).look_for_hung_gateways());
    }
}

/// The credentials of a process in the cluster with this name and key. Secrets and TLS may change, and are filled in for
/// each connection.
fn identity(node: NodeId, incarnation: u64, (cluster, key): (u64, u128)) -> Identity {
    Identity {
        cluster,
        node,
        incarnation,
        secret: Vec::new(),
        key,
        is_open: false,
        password: Vec::new(),
        versions: VERSIONS,
        tls: None,
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Failure> {
    Ok(postcard::to_vec(value)?)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    Ok(postcard::from_bytes(bytes).map_err(|_| "the other node's message is not understood")?)
}
