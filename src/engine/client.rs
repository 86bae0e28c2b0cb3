//! A connection's own state, as commands see and change it.
//!
//! This file has what it remembers between requests. `caller.rs` says who it is, and `request.rs` has the state of its
//! request in flight. A request that runs after later ones were read gets a client of its own (`requester.rs`). All
//! this belongs to the connection's worker; [`ClientShared`] holds what other threads may access.

mod caller;
pub(crate) mod client_filter;
pub(crate) mod fieldsets;
pub(crate) mod job;
pub(crate) mod other_clients;
mod request;
mod requester;
pub(crate) mod screening;
pub(crate) mod subscriptions;

pub(crate) use caller::Caller;
pub use caller::Peer;
pub(crate) use request::{Blocked, InFlight, Waiting};
pub(crate) use requester::Requester;
pub(crate) use subscriptions::Subscriptions;

use super::keys::tracking::Tracked;
use super::place::forwarded::Pipeline;
use super::record::report::Report;
use super::record::stopwatch::Stopwatch;
use super::settle::unconfirmed::Unconfirmed;
use super::table::Row;
use super::table::command::{Command, flag};
use crate::cluster::metadata::NodeId;
use crate::engine::settle::Conditions;
use crate::state::State;
use crate::state::acl::User;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::import::is_importer;
use crate::state::keyspace::partition::{DbKey, PartitionSet};
use crate::state::pubsub::Kind;
use crate::state::pubsub::tracking::Author;
use crate::state::transaction::{self, WatchedKey};
use shoal_protocol::resp::OwnedArgs;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A transaction being queued.
#[derive(Default)]
pub struct Multi {
    /// The commands that EXEC will run.
    pub(crate) queue: Vec<(&'static Row, OwnedArgs)>,
    /// Their memory in bytes.
    pub(crate) bytes: usize,
    /// Whether a command could not be queued, so that EXEC will refuse.
    pub(crate) aborted: bool,
    /// The database in which the next queued command will run.
    pub(crate) db: usize,
    /// How the queued commands will change the connection's fieldsets.
    pub(crate) fieldsets: Option<Box<fieldsets::Planned>>,
}

/// The keys a connection watches.
#[derive(Default)]
pub(crate) struct Watching {
    /// Set when one of the keys changes.
    pub(crate) changed: Arc<AtomicBool>,
    /// The keys, by database.
    pub(crate) keys: HashSet<DbKey>,
    /// Keys that other nodes serve, with their versions at the time of WATCH. A peer's client has those that came with its EXEC.
    pub(crate) elsewhere: Vec<WatchedKey>,
    /// Whether it has asked an upstream server to watch keys.
    pub(crate) is_upstream: bool,
}

impl Watching {
    /// Whether there is any key, here or on another node.
    #[inline]
    pub(crate) fn has_keys(&self) -> bool {
        !self.keys.is_empty() || !self.elsewhere.is_empty()
    }

    /// All keys, wherever they are, each with its database.
    pub(crate) fn all(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let elsewhere = self.elsewhere.iter().map(|watched| (watched.db, &*watched.key));
        self.keys.iter().map(|(db, key)| (*db, &**key)).chain(elsewhere)
    }
}

/// Which replies a connection wants (CLIENT REPLY).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ReplyMode {
    /// All.
    #[default]
    On,
    /// None.
    Off,
    /// None for the command after this one.
    SkipNext,
    /// None for this command.
    Skip,
}

/// Whether and how a connection is being closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Ending {
    /// It is not.
    No,
    /// Once its replies are sent.
    AfterReplies,
    /// At once; unsent replies are dropped.
    Now,
}

/// Whether the cluster's current users have admitted a connection's latest requests (`state/cluster/users.rs`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Login {
    /// It acts for this node, its program or another node, and needs no user.
    Exempt,
    /// The node had the current users.
    Confirmed,
    /// The node may have missed a change. The connection is closed if its user has lost a password or a right.
    Provisional,
}

/// One connection.
pub struct Client {
    /// What other threads see of it.
    pub(crate) shared: Arc<ClientShared>,
    /// Who sends its requests.
    pub(crate) caller: Caller,
    /// The author of the changes its commands make.
    pub(crate) author: Author,

    // What it remembers between requests.
    /// The selected database.
    pub(crate) db: usize,
    /// Its user: the default user until it logs in.
    pub(crate) user: Arc<User>,
    /// Whether it has logged in, or connected while the default user had no password.
    pub(crate) authenticated: bool,
    pub(crate) login: Login,
    /// The transaction being queued, if any.
    pub(crate) multi: Option<Multi>,
    /// The keys watched.
    pub(crate) watching: Watching,
    /// Which replies are wanted.
    pub(crate) replies: ReplyMode,
    /// Whether its reads leave the access clock alone (CLIENT NO-TOUCH).
    pub(crate) no_touch: bool,
    /// Whether it imports another server's data (CLIENT IMPORT-SOURCE).
    pub(crate) imports: bool,
    /// What SYNC sends it.
    pub(crate) export: crate::state::snapshots::Export,
    /// What it has said of itself with REPLCONF.
    pub(crate) greeting: Option<Box<crate::state::export::Greeting>>,
    /// Whether its request runs again, after a wait for the feeds of followers.
    pub(crate) has_awaited_feeds: bool,
    /// Whether it is exempt from CLIENT PAUSE.
    pub(crate) is_unpaused: bool,
    /// Channels, patterns and shard channels subscribed to.
    pub(crate) subscriptions: Subscriptions,
    /// The settings of CLIENT TRACKING.
    pub(crate) tracking: Option<Tracked>,
    /// What it has prepared with HIMPORT.
    pub(crate) fieldsets: Option<Box<fieldsets::Fieldsets>>,
    /// The partitions it may have written to, for WAIT.
    pub(crate) written: PartitionSet,
    /// Number of commands run for it.
    pub(crate) commands: u64,
    pub(crate) screening: screening::Screening,

    // Its requests whose replies have not been sent.
    /// The one that is running, or blocked.
    pub(crate) request: InFlight,
    /// Those that are answered elsewhere.
    pub(crate) pipeline: Pipeline,
    /// What must hold before the replies written so far may be sent.
    pub(crate) conditions: Conditions,
    /// The replies that wait for these conditions.
    pub(crate) unconfirmed: Unconfirmed,
    /// What a forwarded request has done, for its client's node to count.
    pub(crate) report: Report,
    /// The number of unanswered requests, and when they arrived.
    pub(crate) stopwatch: Stopwatch,

    /// Whether it is being closed.
    pub(crate) ending: Ending,
    /// Whether it closes because its socket has failed, or its input can no longer be parsed.
    pub(crate) is_lost: bool,
}

impl Client {
    /// A client without a connection that may do everything, for requests of other nodes or of this node itself.
    pub(crate) fn detached(state: &State) -> Client {
        Client::new(state.clients.detached(), Arc::clone(state.acl.peer()))
    }

    /// A client of the program that embeds the node, which may do everything.
    pub(crate) fn embedded(state: &State, shared: Arc<ClientShared>) -> Client {
        shared.set_flag(client_flag::EMBEDDED | client_flag::UNIX, true);
        Client { authenticated: true, ..Client::new(shared, Arc::clone(state.acl.peer())) }
    }

    /// A client that acts for clients of other nodes.
    pub fn for_peer(state: &State) -> Client {
        Client { caller: Caller::Peer(Peer::default()), ..Client::detached(state) }
    }

    /// A client that runs commands for the `caller` of a distributed transaction, who is connected to `node`.
    pub(crate) fn for_participant(state: &State, node: NodeId, caller: &transaction::Caller) -> Client {
        let author =
            Author { node: if node == state.cluster.me() { 0 } else { node }, client: caller.client };
        let request = InFlight { waiting: Waiting::Denied, ..InFlight::default() };
        Client {
            author,
            caller: Caller::Peer(Peer::default()),
            no_touch: caller.no_touch,
            imports: caller.imports,
            request,
            ..Client::new(state.clients.stand_in(), Arc::clone(state.acl.peer()))
        }
    }

    /// A new connection of `user`, which must log in unless this user needs no password.
    pub(crate) fn new(shared: Arc<ClientShared>, user: Arc<User>) -> Client {
        let caller = match shared.has_flag(client_flag::EMBEDDED) {
            true => Caller::Embedded,
            false if is_importer(shared.id) => Caller::Importer,
            false => Caller::Socket,
        };
        Client {
            caller,
            author: Author { node: 0, client: shared.id },
            db: 0,
            authenticated: user.is_open(),
            login: Login::Exempt,
            user,
            multi: None,
            watching: Watching::default(),
            replies: ReplyMode::On,
            no_touch: false,
            imports: false,
            export: Default::default(),
            greeting: None,
            has_awaited_feeds: false,
            is_unpaused: false,
            subscriptions: Subscriptions::default(),
            tracking: None,
            fieldsets: None,
            written: PartitionSet::default(),
            commands: 0,
            screening: Default::default(),
            request: InFlight::default(),
            pipeline: Pipeline::default(),
            conditions: Conditions::default(),
            unconfirmed: Unconfirmed::default(),
            report: Report::default(),
            stopwatch: Stopwatch::default(),
            ending: Ending::No,
            is_lost: false,
            shared,
        }
    }

    /// What a peer says about the request, if the client acts for one.
    #[inline(always)]
    pub(crate) fn peer(&self) -> Option<&Peer> {
        if let Caller::Peer(peer) = &self.caller { Some(peer) } else { None }
    }

    /// [`Client::peer`], to change it.
    #[inline(always)]
    pub fn peer_mut(&mut self) -> Option<&mut Peer> {
        if let Caller::Peer(peer) = &mut self.caller { Some(peer) } else { None }
    }

    /// Whether it acts for a peer.
    #[inline(always)]
    pub(crate) fn is_peer(&self) -> bool {
        self.peer().is_some()
    }

    /// The version of the map under which its request was placed. A caller on this node always knows the latest.
    pub(crate) fn known(&self) -> u64 {
        self.peer().map_or(u64::MAX, |peer| peer.known)
    }

    /// The partitions that its request on the whole keyspace covers.
    pub(crate) fn cover(&self) -> PartitionSet {
        self.peer().and_then(|peer| peer.cover).unwrap_or(PartitionSet::ALL)
    }

    /// Tells a peer that this node does not serve the keys of its request. Does nothing for other callers.
    pub(crate) fn refuse(&mut self) {
        if let Some(peer) = self.peer_mut() {
            peer.refused = true;
        }
    }

    /// Whether a peer's request was [refused](Client::refuse).
    #[inline]
    pub fn is_refused(&self) -> bool {
        self.peer().is_some_and(|peer| peer.refused)
    }

    /// Whether the peer's later requests must not run before it has this answer, as this request may be sent again.
    pub(crate) fn bars_followers(&self) -> bool {
        self.peer().is_some_and(|peer| peer.refused || peer.is_unrecorded)
    }

    /// Whether its changes are those of an importer, on this node or another.
    #[inline]
    pub(crate) fn is_importer(&self) -> bool {
        is_importer(self.author.client)
    }

    /// Whether a request for `command` would be queued for its transaction.
    pub(crate) fn is_queueing(&self, command: &Command) -> bool {
        self.multi.is_some() && !command.flags.has(flag::RUNS_IN_MULTI)
    }

    /// Closes it once its replies are sent.
    pub(crate) fn close(&mut self) {
        self.ending = self.ending.max(Ending::AfterReplies);
    }

    /// Whether it is being closed.
    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.ending != Ending::No
    }

    /// Whether it has logged in and may do everything, so that no rights need to be checked.
    #[inline]
    pub(crate) fn is_free(&self) -> bool {
        self.authenticated && self.user.is_free()
    }

    /// Whether it must log in before it can do anything.
    pub(crate) fn needs_login(&self) -> bool {
        self.user.is_gone() || !self.authenticated && !self.user.is_open()
    }

    /// Logs the connection in as `user`.
    pub(crate) fn log_in(&mut self, user: Arc<User>) {
        self.shared.labels.lock().user = user.name.to_vec();
        if let Some(tracked) = &self.tracking {
            tracked.tracker.note_login(&user);
        }
        self.user = user;
        self.authenticated = true;
    }

    /// Returns the connection to the default user.
    pub(crate) fn log_out(&mut self, default: &Arc<User>) {
        self.log_in(Arc::clone(default));
        self.authenticated = default.is_open();
    }

    /// Publishes the number of subscriptions for other threads.
    pub(crate) fn note_subscriptions(&self) {
        let counts = &self.shared.subscriptions;
        for (kind, count) in [Kind::Channel, Kind::Pattern, Kind::Shard].into_iter().zip(counts) {
            count.store(self.subscriptions.len(kind), Ordering::Relaxed);
        }
    }

    /// Call this when the running command ends subscriptions or flushes keys. Messages that are already in the client's
    /// inbox are then sent before the command's reply.
    pub(crate) fn hear_less(&mut self) {
        self.request.hears_less = self.shared.has_mail();
    }

    /// Selects a database.
    pub(crate) fn select(&mut self, db: usize) {
        self.db = db;
        self.shared.db.store(db, Ordering::Relaxed);
    }

    /// The database of its next request. A SELECT in a transaction being queued already counts.
    pub(crate) fn present_db(&self) -> usize {
        self.multi.as_ref().map_or(self.db, |multi| multi.db)
    }

    /// Publishes how much it has queued and watched, and how many commands it has run.
    pub(crate) fn tell_figures(&self) {
        let figures = &self.shared.figures;
        let multi = self.multi.as_ref();
        figures.queued.store(multi.map_or(0, |multi| multi.queue.len() + 1), Ordering::Relaxed);
        figures.queued_bytes.store(multi.map_or(0, |multi| multi.bytes), Ordering::Relaxed);
        let watched = self.watching.keys.len() + self.watching.elsewhere.len();
        figures.watched.store(watched, Ordering::Relaxed);
        figures.commands.store(self.commands, Ordering::Relaxed);
    }

    /// Approximate memory in bytes, without its buffers.
    pub(crate) fn memory(&self) -> usize {
        /// Approximate size of a watched key or a subscription.
        const NAME: usize = 128;
        /// Approximate size of a tracked prefix; prefixes are short and have much in common.
        const PREFIX: usize = 24;
        let multi = self.multi.as_ref().map_or(0, |multi| multi.bytes);
        let prefixes = self.tracking.as_ref().map_or(0, |tracked| tracked.tracker.prefixes.len());
        let subscriptions: usize =
            [Kind::Channel, Kind::Pattern, Kind::Shard].map(|kind| self.subscriptions.len(kind)).iter().sum();
        let waiter = self.request.blocked.as_ref().map(|blocked| &blocked.waiter);
        let blocked = waiter.map_or(0, |waiter| waiter.request.memory() + NAME * waiter.keys.len());
        let queued = multi + blocked + self.fieldsets.as_ref().map_or(0, |fieldsets| fieldsets.bytes());
        queued + NAME * (self.watching.keys.len() + subscriptions) + PREFIX * prefixes
    }

    /// Whether the client runs on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.shared.is_local()
    }

    /// Call this before a batch of requests runs.
    #[inline]
    pub(crate) fn begin_batch(&mut self, state: &State) {
        self.conditions.lease.begin(&state.cluster);
        if self.pipeline.forwarded.is_empty() {
            self.pipeline.routed_under = state.cluster.version();
            if !state.keyspace.is_sharded_as(&self.pipeline.sharding) {
                self.pipeline.sharding = state.keyspace.sharding();
            }
        }
    }
}
