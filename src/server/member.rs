//! A node's membership: the thread that manages the cluster together with the other nodes.
//!
//! This module does the I/O (sockets, files, timers) and decides as little as possible. `cluster/lead.rs`
//! decides what a leader does, `state/copies.rs` what a node does about its partitions and their replicas;
//! the data itself travels through the streams of `state/replication.rs`. Membership has its own thread, so
//! that no command, however long, can make a lease expire.
//!
//! A node accepts links from other nodes from its start. It founds a cluster when the first of them joins.

mod joining;
mod leading;
mod leaving;
mod news;
mod watching;

use super::control_links::{ControlLinks, Incoming};
use super::jobs::{Job, Jobs};
use super::links::{self, Begin, HANDSHAKE_TIMEOUT, LOOKUP_TIMEOUT, Purpose, log_refused_link};
use super::listeners::{self, Listeners, Unavailable};
use crate::cluster::consensus::{self, Consensus, Owner, StoreError};
use crate::cluster::joining::{Vigil, address_of};
use crate::cluster::lead::Leader;
use crate::cluster::lease::{self, LEASE_MS};
use crate::cluster::link::{Frame, Identity, LinkError, Peer, Sender, VERSIONS};
use crate::cluster::metadata::{self, Change, Member, Metadata, NodeId, Outcome, Standing};
use crate::command::engine::follow;
use crate::config::id;
use crate::error::Error;
use crate::state::State;
use crate::state::cluster::AdminProposal;
use crate::state::copies::{self, Action, Awaited, Copies, Pace, Position, Question, Reason};
use leading::HEARTBEAT_INTERVAL;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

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
}

/// How often a primary checks its replicas while something is in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often a primary checks its replicas while nothing is in flight.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for an answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a replica may take to say which entries it has.
const POSITION_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum bytes of settings that are combined into one change.
const MAX_SETTINGS_CHANGE_BYTES: usize = 256 * 1024;
/// How long a stopping node waits for the replies to its clients.
const CLOSE_CLIENTS_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a member cannot do what it was asked.
type Failure = Box<dyn std::error::Error>;

/// What a node knows about itself before it contacts the cluster.
pub(super) struct Setup {
    listeners: Vec<std::net::TcpListener>,
    /// The port that other nodes are told to connect to.
    port: u16,
    join: Vec<String>,
    dir: PathBuf,
    owner: Option<Owner>,
    node: NodeId,
}

/// Opens the ports for other nodes, as far as `config` asks for them.
pub(super) fn set_up(state: &State) -> Result<Setup, Error> {
    let config = &state.config;
    let dir = PathBuf::from(&*config.text(id::DIR));
    let join: Vec<String> = config.text(id::JOIN).split_whitespace().map(String::from).collect();
    // The owner of the directory must be known: a member of a cluster must not serve as if it were alone.
    let unusable = |error| match error {
        StoreError::File { path, source } => Error::Read { path, source },
        error => Error::Failed(error.to_string()),
    };
    let mut owner = consensus::owner(&dir).map_err(unusable)?;
    if owner.is_some_and(|owner| owner.cluster == 0) {
        // The node was stopped while it founded a cluster, which no other node knows yet.
        consensus::erase(&dir).map_err(unusable)?;
        owner = None;
    }
    let is_wanted = config.int(id::CLUSTER_PORT) != 0 || !join.is_empty() || owner.is_some();
    let port = config.cluster_port();
    let listeners = match port.map(|port| listeners::open_all(config, id::CLUSTER_PORT, port, 1, &[])) {
        Some(Ok((_, mut sockets))) => sockets.pop().unwrap_or_default(),
        Some(Err(unavailable)) if is_wanted => return Err(unavailable.into()),
        None if is_wanted => {
            return Err(Error::Conflict(
                "cluster-port must be set: it is port + 10000 otherwise, and there is no such port".into(),
            ));
        }
        // Without the port other nodes cannot join this one, which may be intended.
        Some(Err(Unavailable { directive, address, source })) => {
            tracing::warn!(
                "no other node can join this one: {directive}: cannot listen on {address}: {source}"
            );
            Vec::new()
        }
        None => Vec::new(),
    };
    let port = match config.int(id::CLUSTER_ANNOUNCE_BUS_PORT) {
        0 => listeners.first().and_then(|l| l.local_addr().ok()).map_or(0, |addr| addr.port()),
        announced => announced as u16,
    };
    state.cluster.announce_port(port);
    state.cluster.note_lease_time(config.int(id::CLUSTER_LEASE_TIME) as u64);
    let node = owner.map_or_else(|| fastrand::u64(1..), |owner| owner.node);
    if owner.is_some() || !join.is_empty() {
        match owner {
            Some(owner) => tracing::info!(
                "This node is a member of cluster {:016x}, as {} says, and joins no other while that file is there. It serves \
                 requests once it hears of enough members",
                owner.cluster,
                consensus::file_in(&dir).display()
            ),
            None => tracing::info!(
                "This node serves requests once it has joined a cluster by {}",
                join.join(" or ")
            ),
        }
        // This precedes the first client, which must not find a node that serves as if it were alone.
        state.cluster.turn_on(node);
        state.clients.number_for(node);
        state.cluster.learn_settings();
    }
    Ok(Setup { listeners, port, join, dir, owner, node })
}

/// Runs a node's membership until the node stops. `clients` are the listeners for clients.
pub(super) fn run(state: &Arc<State>, setup: Setup, clients: &Listeners, jobs: Arc<Jobs>) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        let own = Rc::new(Membership::new(Arc::clone(state), &setup, clients, jobs));
        let body = Rc::clone(&own).run(setup);
        tokio::select! {
            () = body => {}
            () = state.asked_to_leave() => {
                own.leave().await;
                clients.close();
                let _ = timeout(CLOSE_CLIENTS_TIMEOUT, dismiss(state)).await;
                state.stop();
            }
            () = state.stopped() => {}
        }
        let consensus = own.consensus.borrow_mut().take();
        if let Some(consensus) = consensus {
            let _ = timeout(Duration::from_secs(1), consensus.shutdown()).await;
        }
    });
    drop(local);
    runtime.shutdown_timeout(LOOKUP_TIMEOUT);
}

/// Closes all client connections, each after its pending requests are answered; otherwise clients would miss
/// the outcome of what was done on other nodes.
async fn dismiss(state: &State) {
    while !state.clients.is_empty() {
        state.clients.dismiss();
        sleep(POLL_INTERVAL).await;
    }
}

/// The state of the membership thread.
struct Membership {
    state: Arc<State>,
    jobs: Arc<Jobs>,
    dir: PathBuf,
    me: RefCell<Member>,
    secret: Vec<u8>,
    /// Where this node listens for other nodes.
    listens_at: Vec<IpAddr>,
    links: ControlLinks,
    incoming: RefCell<Option<UnboundedReceiver<Incoming>>>,
    consensus: RefCell<Option<Consensus>>,
    /// Its state as a leader.
    leader: RefCell<Leader>,
    /// The state of its partitions and their replicas: see [`Membership::with_copies`].
    copies: Arc<Mutex<Copies>>,
    /// Whether the node is leaving: then it asks for no lease and follows no map.
    is_leaving: Cell<bool>,
    founding: Mutex<()>,
    /// What it knows of other nodes that wait for a cluster, while it waits itself.
    vigil: RefCell<Option<Vigil>>,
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
            incarnation: fastrand::u64(1..),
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
        let copies = Copies::new(me.id, me.incarnation, Pace::default());
        let secret = config.text(id::CLUSTER_SECRET).as_bytes().to_vec();
        Membership {
            jobs,
            dir: setup.dir.clone(),
            me: RefCell::new(me),
            secret,
            listens_at: setup.listeners.iter().filter_map(|own| Some(own.local_addr().ok()?.ip())).collect(),
            links,
            incoming: RefCell::new(Some(incoming)),
            consensus: RefCell::default(),
            leader: RefCell::default(),
            copies: Arc::new(Mutex::new(copies)),
            is_leaving: Cell::new(false),
            founding: Mutex::default(),
            vigil: RefCell::default(),
            state,
        }
    }

    async fn run(self: Rc<Self>, setup: Setup) {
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
                        Incoming::Gone(node) => drop(spawn_local(async move {
                            if let Some(consensus) = this.consensus() {
                                consensus.note_gone(node);
                            }
                        })),
                    }
                }
            });
        }
        for listener in setup.listeners {
            match TcpListener::from_std(listener) {
                Ok(listener) => drop(spawn_local(Rc::clone(&self).listen(listener))),
                Err(error) => tracing::error!("cannot listen for other nodes: {error}"),
            }
        }
        if let Some(owner) = setup.owner
            && let Err(error) = self.open(owner).await
        {
            return self.state.fail(format!("cannot go on as a member of the cluster: {error}"));
        }
        if !setup.join.is_empty() {
            self.join(&setup.join).await;
        } else if setup.owner.is_some() {
            self.announce_process(&[]).await;
        }
        std::future::pending::<()>().await;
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

    fn identify(&self, (cluster, key): (u64, u128)) {
        let me = self.me.borrow();
        let secret = self.secret.clone();
        let identity = Identity {
            cluster,
            node: me.id,
            incarnation: me.incarnation,
            secret,
            key,
            is_open: false,
            password: Vec::new(),
            versions: VERSIONS,
            tls: None,
        };
        self.state.cluster.identify(identity);
    }

    // Peers.

    async fn listen(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => drop(spawn_local(Rc::clone(&self).accept_link(stream, from))),
                Err(error) => {
                    tracing::debug!("cannot accept a link: {error}");
                    sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Reads what a peer has connected for.
    async fn accept_link(self: Rc<Self>, mut stream: TcpStream, from: SocketAddr) {
        let Ok(Ok(byte)) = timeout(HANDSHAKE_TIMEOUT, stream.read_u8()).await else { return };
        match Begin::from_byte(byte) {
            Some(Begin::Relay) => {
                let Ok(stream) = stream.into_std() else { return };
                self.jobs.hand_out(Job::Relay(stream));
            }
            Some(Begin::Link { purpose: Purpose::Data, is_relayed }) => {
                let Ok(stream) = stream.into_std() else { return };
                self.jobs.hand_out(Job::Peer { stream, is_relayed });
            }
            Some(Begin::Link { purpose: Purpose::Control, is_relayed }) => {
                let local = stream.local_addr().ok();
                match links::admit(&self.state, stream, is_relayed).await {
                    Ok(connection) => {
                        let link = links::accept(&self.state, connection, Purpose::Control);
                        // The address at which the first peer reached this node is used for all.
                        if let Some(local) = local.filter(|_| self.me.borrow().host.is_empty()) {
                            self.me.borrow_mut().host = local.ip().to_canonical().to_string();
                        }
                        let node = link.peer().node;
                        tracing::debug!("node {node:016x} at {from} has connected");
                        tokio::spawn(self.links.clone().carry(link));
                    }
                    // `join` may include this node itself, so that all nodes can have the same list.
                    Err(LinkError::Itself) => {}
                    Err(error) => log_refused_link(&self.state, from, &error),
                }
            }
            Some(Begin::Resume { is_relayed }) => match links::admit(&self.state, stream, is_relayed).await {
                Ok(connection) => links::resume(&self.state, connection).await,
                Err(error) => log_refused_link(&self.state, from, &error),
            },
            None => log_refused_link(&self.state, from, &LinkError::NotShoal),
        }
    }

    async fn answer(self: Rc<Self>, sender: Sender, frame: Frame) {
        let (id, payload) = (frame.id, frame.payload);
        let answer: Result<Vec<u8>, Failure> = match frame.kind {
            kind if consensus::is_candidacy(kind) && !self.respects_leases(sender.peer()) => {
                Err("its version would not wait for leases as long as cluster-lease-time".into())
            }
            kind if consensus::is_own_kind(kind) => match self.consensus() {
                Some(consensus) => consensus.handle(kind, &payload).await.map_err(Into::into),
                None => Err("not a member".into()),
            },
            kind::PREPARE => self.prepare(&payload).await.and_then(|prepared| encode(&prepared)),
            kind::JOIN => match decode::<(Member, u64)>(&payload) {
                Ok((member, replaces)) => self.admit(member, replaces).await,
                Err(error) => Err(error),
            },
            kind::LEASE => self.grant(&payload),
            // What an ended process has asked for may arrive late, and would hit its successor.
            kind::PROPOSE if self.is_replaced(sender.peer()) => Err("another process has its place".into()),
            kind::PROPOSE => match decode::<Change>(&payload) {
                Ok(change) => self.propose_here(change).await.and_then(|outcome| encode(&outcome)),
                Err(error) => Err(error),
            },
            kind::POSITIONS => self.positions(&payload).await,
            _ => Err("unknown kind of request".into()),
        };
        match answer {
            Ok(bytes) => sender.reply(id, &bytes),
            Err(why) => sender.refuse(id, &why.to_string()),
        }
    }

    /// Whether `peer`, as the leader, would wait for all leases to end.
    fn respects_leases(&self, peer: &Peer) -> bool {
        peer.version >= lease::BOUND_SINCE_VERSION || lease::bound_ms(&self.map()) == LEASE_MS
    }

    fn is_replaced(&self, peer: &Peer) -> bool {
        self.map().members.get(&peer.node).is_some_and(|member| member.incarnation != peer.incarnation)
    }

    /// Sends a request to the leader, which may be this node, and returns its answer.
    async fn ask_leader(&self, kind: u8, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let consensus = self.consensus().ok_or("not a member")?;
        let mut status = consensus.status();
        let leader = status.borrow().leader.ok_or("no leader is known")?;
        tokio::select! {
            answer = self.ask(leader, kind, payload) => answer,
            // The leader fell silent and has been replaced.
            _ = status.wait_for(|status| status.leader.is_some_and(|now| now != leader)) => {
                Err("another leads by now".into())
            }
        }
    }

    /// Sends a request to another member and returns its answer.
    async fn ask(&self, node: NodeId, kind: u8, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let address = address_of(&self.map(), node).ok_or("its address is unknown")?;
        Ok(self.links.ask(&address, Some(node), kind, payload).await?)
    }

    // Taking part.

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
        *self.consensus.borrow_mut() = Some(consensus);
        spawn_local(Rc::clone(self).apply_maps());
        spawn_local(Rc::clone(self).renew_leases());
        spawn_local(Rc::clone(self).watch_members());
        spawn_local(Rc::clone(self).confirm_leadership());
        spawn_local(Rc::clone(self).propose_plan());
        spawn_local(Rc::clone(self).maintain_replicas());
        spawn_local(Rc::clone(self).propose_settings());
        spawn_local(Rc::clone(self).propose_for_admins());
    }

    /// Proposes the settings that clients change, one after the other, so that they are changed in the order
    /// of the replies.
    async fn propose_settings(self: Rc<Self>) {
        loop {
            let mut proposals = self.state.cluster.settings_proposals.receive().await;
            while let Some(first) = proposals.pop_front() {
                let (mut settings, mut together) = (first.settings.clone(), vec![first]);
                let mut size = metadata::size_of_settings(&settings);
                // They are combined into one change: there may be thousands of users, for example.
                while let Some(next) = proposals.front()
                    && size + metadata::size_of_settings(&next.settings) <= MAX_SETTINGS_CHANGE_BYTES
                {
                    size += metadata::size_of_settings(&next.settings);
                    settings.extend_from_slice(&next.settings);
                    together.extend(proposals.pop_front());
                }
                // The deadline counts from the latest of them.
                let since_ns = together.last().map_or(0, |proposal| proposal.since_ns);
                let until_ns = since_ns + ANSWER_TIMEOUT.as_nanos() as u64;
                let (node, number) = (self.id(), fastrand::u64(..));
                let change = Change::Once { node, number, change: Box::new(Change::Set(settings)) };
                // To the leader, and from there to the others.
                let travel = 2 * consensus::transfer_time(size);
                // Retry while there is no leader.
                let outcome = loop {
                    let left =
                        Duration::from_nanos(until_ns.saturating_sub(self.now_ns())).max(HEARTBEAT_INTERVAL);
                    match timeout(left + travel, self.propose(change.clone())).await {
                        Ok(Ok(outcome)) => break Some(outcome),
                        _ if self.now_ns() > until_ns => break None,
                        _ => sleep(HEARTBEAT_INTERVAL).await,
                    }
                };
                together.iter().for_each(|proposal| proposal.answer(outcome));
            }
        }
    }

    /// Makes the changes that administrators ask for.
    async fn propose_for_admins(self: Rc<Self>) {
        loop {
            for proposal in self.state.cluster.admin_proposals.receive().await {
                spawn_local(Rc::clone(&self).propose_for_admin(proposal));
            }
        }
    }

    async fn propose_for_admin(self: Rc<Self>, proposal: AdminProposal) {
        let until_ns = self.now_ns() + ANSWER_TIMEOUT.as_nanos() as u64;
        loop {
            match self.propose(proposal.change.clone()).await {
                // A new leader may be about to be elected.
                Err(_) if self.now_ns() < until_ns => sleep(HEARTBEAT_INTERVAL).await,
                outcome => return (proposal.done)(outcome.map_err(|error| error.to_string())),
            }
        }
    }

    async fn propose_here(&self, change: Change) -> Result<Outcome, Failure> {
        let consensus = self.consensus().ok_or("not a member")?;
        let gone = match &change {
            Change::Leave(node) => Some(*node),
            Change::Several(changes) => match changes.last() {
                Some(Change::Leave(node)) => Some(*node),
                _ => None,
            },
            _ => None,
        };
        let outcome = consensus.propose(change).await?;
        let is_gone = |node: &NodeId| !consensus.metadata().borrow().members.contains_key(node);
        if let Some(node) = gone.filter(is_gone) {
            consensus.remove(node).await?;
        }
        Ok(outcome)
    }

    /// Has a change made, by this node if it leads, else by the leader.
    async fn propose(&self, change: Change) -> Result<Outcome, Failure> {
        match self.propose_here(change.clone()).await {
            Ok(outcome) => Ok(outcome),
            Err(_) => decode(&self.ask_leader(kind::PROPOSE, &encode(&change)?).await?),
        }
    }

    // Following.

    /// Gives partitions the roles that the map assigns, whenever the map changes.
    async fn apply_maps(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut metadata = consensus.metadata();
        loop {
            let map = metadata.borrow_and_update().clone();
            // Until the cluster knows this process, the map refers to this node's previous one.
            let incarnation = self.me.borrow().incarnation;
            if self.is_leaving.get() {
                return;
            }
            if map.members.get(&self.id()).is_some_and(|me| me.incarnation == incarnation) {
                news::tell(&self.state.cluster.map(), &map);
                if let Some(host) = self.wider_host(&map) {
                    self.me.borrow_mut().host = host;
                    spawn_local(Rc::clone(&self).announce_process(&[]));
                }
                let adopt =
                    self.with_copies(|copies, state| copies.adopt(state, map, state.cluster.now_ns()));
                self.carry_out(adopt.await);
            }
            if metadata.changed().await.is_err() {
                return;
            }
        }
    }

    // Being a primary.

    /// Checks the replicas of the partitions that this node serves.
    async fn maintain_replicas(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut status = consensus.status();
        let (mut seen, mut leader) = (0, None);
        let (mut is_busy, mut awaited) = (false, Awaited::default());
        loop {
            let cluster = &self.state.cluster;
            tokio::select! {
                () = std::future::poll_fn(|task| cluster.poll_broken(task)) => {}
                () = cluster.newer(seen) => {}
                () = awaited.any() => {}
                // With a new leader, changes that failed are proposed again.
                Ok(_) = status.wait_for(|status| status.leader.is_some() && status.leader != leader) => {}
                () = sleep(if is_busy { POLL_INTERVAL } else { IDLE_POLL_INTERVAL }) => {}
            }
            seen = cluster.version();
            leader = status.borrow().leader.or(leader);
            let look = self.with_copies(|copies, state| {
                let actions = copies.look(state, state.cluster.now_ns());
                (actions, copies.is_busy(&state.cluster.map()), copies.awaited())
            });
            let actions;
            (actions, is_busy, awaited) = look.await;
            self.carry_out(actions);
        }
    }

    /// Works on the partitions in another thread: this one must renew leases in time, however large the values
    /// are that have to be sent to a replica. The calls take effect in the order in which they were made.
    async fn with_copies<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Copies, &State) -> R + Send + 'static,
    ) -> R {
        let (mut copies, state) = (Arc::clone(&self.copies).lock_owned().await, Arc::clone(&self.state));
        let done = tokio::task::spawn_blocking(move || {
            let result = work(&mut copies, &state);
            crate::memory::report();
            result
        });
        done.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    fn carry_out(self: &Rc<Self>, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(stream) => self.jobs.hand_out(Job::Replicate(stream)),
                Action::Propose(reason, change) => {
                    drop(spawn_local(Rc::clone(self).propose_for(reason, change)));
                }
                Action::AskPositions { node, questions } => {
                    drop(spawn_local(Rc::clone(self).ask_positions(node, questions)));
                }
            }
        }
    }

    async fn propose_for(self: Rc<Self>, reason: Reason, change: Change) {
        // Shutting down breaks this node's streams. Their replicas hold what remains of its data, so they
        // must not be cut off for that.
        if self.state.is_stopping() {
            return;
        }
        let outcome = self.propose(change.clone()).await;
        if let Err(error) = &outcome {
            tracing::debug!("a change was not made: {error}");
        }
        if let (Change::Cut { replica, .. }, Ok(outcome)) = (&change, &outcome) {
            let name = self.map().name(*replica);
            match outcome {
                Outcome::Refused(_) => {
                    tracing::debug!(
                        "node {name} is not cut off: this node is no longer the primary of its copies"
                    )
                }
                _ => {
                    tracing::warn!(
                        "node {name} is down or does not answer: its copies no longer count as in sync"
                    )
                }
            }
        }
        let outcome = outcome.ok();
        let actions = self.with_copies(move |copies, _| copies.proposed(reason, &change, outcome)).await;
        self.carry_out(actions);
    }

    async fn ask_positions(self: Rc<Self>, node: NodeId, questions: Vec<Question>) {
        let told = self.told_positions(node, &questions).await;
        if let Err(error) = &told {
            tracing::debug!("node {} does not say what it has: {error}", self.map().name(node));
        }
        let told = told.ok();
        let has_ended = told.is_none()
            && self.map().members.get(&node).is_some_and(|member| self.links.has_ended(member));
        let take_over = self.with_copies(move |copies, state| {
            if has_ended {
                copies.note_ended(node);
            }
            if let Some(told) = &told {
                follow::take_over(state, node, &questions, told);
            }
            copies.told_positions(state, node, &questions, told.as_deref(), state.cluster.now_ns())
        });
        self.carry_out(take_over.await);
    }

    async fn told_positions(&self, node: NodeId, asked: &[Question]) -> Result<Vec<Position>, Failure> {
        let (limit, asked) = (self.state.cluster.stretched(POSITION_TIMEOUT), encode(&asked)?);
        decode(
            &timeout(limit, self.ask(node, kind::POSITIONS, &asked))
                .await
                .map_err(|_| "no answer in time")??,
        )
    }

    /// Answers which entries this node has as a replica, once it has the map version of the question.
    async fn positions(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let asked: Vec<Question> = decode(payload)?;
        let cluster = &self.state.cluster;
        // Give up before the asking node does.
        let until_ns = self.now_ns() + POSITION_TIMEOUT.as_nanos() as u64 / 2;
        loop {
            let seen = cluster.version();
            // A command may hold a partition for long, and this thread renews leases.
            let (state, asked) = (Arc::clone(&self.state), asked.clone());
            match tokio::task::spawn_blocking(move || copies::positions(&state, &asked)).await? {
                Ok(positions) => return encode(&positions),
                Err(why) if self.now_ns() > until_ns => return Err(why.into()),
                Err(_) => {}
            }
            let newer = cluster.newer(seen);
            let _ = timeout(HEARTBEAT_INTERVAL, newer).await;
        }
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Failure> {
    Ok(postcard::to_stdvec(value)?)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    Ok(postcard::from_bytes(bytes)?)
}
