//! A connection's own state, as commands see and change it.
//!
//! This state belongs to the connection's worker; [`ClientShared`] holds what other threads may access.

use super::blocking::{Nothing, Timeout};
use super::report::Report;
use super::route::Forwarded;
use super::table::Row;
use super::tracking::Tracked;
use super::unconfirmed::Unconfirmed;
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::acl::User;
use crate::state::clients::waiting::Waiter;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::{Cluster, LeaseCheck, SettingsProposal};
use crate::state::keyspace::partition::{DbKey, PartitionSet};
use crate::state::pubsub::Kind;
use crate::state::pubsub::tracking::Author;
use crate::state::replication::Waits;
use crate::state::replication::completions::Attempt;
use crate::state::transaction::Caller;
use crate::state::transaction::WatchedKey;
use shoal_protocol::resp::OwnedArgs;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A transaction being queued.
#[derive(Default)]
pub struct Multi {
    /// The commands that EXEC will run.
    pub queue: Vec<(&'static Row, OwnedArgs)>,
    /// Their memory in bytes.
    pub bytes: usize,
    /// Whether a command could not be queued, so that EXEC will refuse.
    pub aborted: bool,
    /// The database in which the next queued command will run.
    pub db: usize,
}

/// The keys a connection watches.
#[derive(Default)]
pub struct Watching {
    /// Set when one of the keys changes.
    pub changed: Arc<AtomicBool>,
    /// The keys, by database.
    pub keys: HashSet<DbKey>,
    /// Keys that other nodes serve, with their versions at the time of WATCH.
    pub elsewhere: Vec<WatchedKey>,
    /// Whether it has asked an upstream server to watch keys.
    pub(crate) is_upstream: bool,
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

/// The subscriptions of a connection. Sorted, so that leaving all of them is confirmed in an order that
/// clients can expect.
#[derive(Default)]
pub struct Subscriptions {
    channels: BTreeSet<Box<[u8]>>,
    patterns: BTreeSet<Box<[u8]>>,
    shards: BTreeSet<Box<[u8]>>,
}

impl Subscriptions {
    fn of(&mut self, kind: Kind) -> &mut BTreeSet<Box<[u8]>> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }

    /// Adds a name; false if it is there already.
    pub fn insert(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.of(kind).insert(name.into())
    }

    /// Removes a name; false if it is not there.
    pub fn remove(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.of(kind).remove(name)
    }

    /// Removes all names of a kind.
    pub fn take(&mut self, kind: Kind) -> Vec<Box<[u8]>> {
        std::mem::take(self.of(kind)).into_iter().collect()
    }

    /// How many names of `kind` there are.
    pub fn len(&self, kind: Kind) -> usize {
        match kind {
            Kind::Channel => self.channels.len(),
            Kind::Pattern => self.patterns.len(),
            Kind::Shard => self.shards.len(),
        }
    }

    /// The count shown in confirmations, where channels and patterns are counted together.
    pub fn counted_with(&self, kind: Kind) -> usize {
        match kind {
            Kind::Shard => self.shards.len(),
            Kind::Channel | Kind::Pattern => self.channels.len() + self.patterns.len(),
        }
    }

    /// Whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty()
    }
}

/// A blocked request.
pub struct Blocked {
    /// Its entry in the queues of the keys.
    pub waiter: Arc<Waiter>,
    /// Its deadline; `None` if it waits for ever.
    pub deadline: Option<Instant>,
    /// When to send it again, if no key changes before.
    pub again_at: Option<Instant>,
    /// The reply at the deadline.
    pub nothing: Nothing,
    /// The timeout it was given.
    pub timeout: Timeout,
    /// Whether the client wants no reply (CLIENT REPLY).
    pub is_silent: bool,
}

impl Blocked {
    /// When the wait ends if no key changes.
    pub fn due(&self) -> Option<Instant> {
        self.deadline.into_iter().chain(self.again_at).min()
    }
}

/// A request that found nothing and would block.
pub struct WouldWait {
    /// The request to run again.
    pub request: OwnedArgs,
    /// Its timeout; `None` if it waits for ever.
    pub timeout: Option<Duration>,
    /// The reply at the deadline.
    pub nothing: Nothing,
}

/// What a blocking command does if it finds nothing to take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Waiting {
    /// It blocks.
    #[default]
    Allowed,
    /// It answers at once, as in a transaction or a script.
    Denied,
    /// It stores in `Client::would_wait` that it would block; the caller then waits for it.
    Noted {
        /// Whether the request has already waited.
        waited: bool,
    },
    /// It is already blocked, and this is an attempt to serve it.
    Served {
        /// Set if this attempt found nothing either.
        again: bool,
    },
}

impl Waiting {
    /// Whether the request has already waited.
    pub fn has_waited(self) -> bool {
        matches!(self, Waiting::Served { .. } | Waiting::Noted { waited: true })
    }
}

/// A WAIT request, on which the connection is blocked.
pub struct WaitRequest {
    /// How many replicas must have the writes.
    pub wanted: usize,
    /// The deadline; `None` if it waits for ever.
    pub deadline: Option<Instant>,
}

/// Work on other nodes or servers, done in a separate task while the connection is blocked.
pub enum BackgroundJob {
    /// WAIT: counts replicas.
    Count(WaitRequest),
    /// WAITAOF: counts the replicas whose logs are synced, and waits for those of the primaries if this says so.
    CountLogged(WaitRequest, bool),
    /// MIGRATE: transfers keys to another server.
    Migrate(Migration),
    /// SAVE and the like: saves or loads a snapshot.
    Snapshot(crate::state::snapshots::Job),
    /// SYNC: sends the client a snapshot.
    Export,
    /// CLUSTER EACH and the like: asks all nodes. The text is the address by which the client knows this one.
    Survey(Survey, String),
}

/// What all nodes are asked for.
pub enum Survey {
    /// Their replies to a command.
    Command(OwnedArgs),
    /// Their part in HOTKEYS.
    HotKeys(crate::state::stats::hot_keys::Order),
    /// The lines of MONITOR.
    Monitor,
}

/// What must hold before replies may be sent.
#[derive(Default)]
pub struct Conditions {
    /// What replicas must acknowledge.
    pub waits: Waits,
    /// Changes that all nodes must have agreed on.
    pub asked: Vec<Arc<SettingsProposal>>,
    /// The version of this node's subscriptions that other nodes must know.
    pub interest: Option<u64>,
    /// The lease under which data was read.
    pub lease: LeaseCheck,
}

impl Conditions {
    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waits.is_empty() && self.asked.is_empty() && self.interest.is_none() && !self.lease.is_due
    }

    /// Adds those of further replies.
    pub fn append(&mut self, more: Conditions) {
        self.waits.append(more.waits);
        self.asked.extend(more.asked);
        self.interest = self.interest.max(more.interest);
        self.lease.is_due |= more.lease.is_due;
    }
}

/// Whether and how a connection is being closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Ending {
    /// It is not.
    No,
    /// Once its replies are sent.
    AfterReplies,
    /// At once; unsent replies are dropped.
    Now,
}

/// One connection.
pub struct Client {
    /// What other threads see of it.
    pub shared: Arc<ClientShared>,
    /// The selected database.
    pub db: usize,
    /// Its user: the default user until it logs in.
    pub user: Arc<User>,
    /// Whether it has logged in, or connected while the default user had no password.
    pub authenticated: bool,
    /// The transaction being queued, if any.
    pub multi: Option<Multi>,
    /// The keys watched.
    pub watching: Watching,
    /// Which replies are wanted.
    pub replies: ReplyMode,
    /// Whether its reads leave the access clock alone (CLIENT NO-TOUCH).
    pub no_touch: bool,
    /// Whether it imports another server's data (CLIENT IMPORT-SOURCE).
    pub imports: bool,
    /// What SYNC sends it.
    pub(crate) export: crate::state::snapshots::Export,
    /// Whether it is exempt from CLIENT PAUSE.
    pub is_unpaused: bool,
    /// Channels, patterns and shard channels subscribed to.
    pub subscriptions: Subscriptions,
    /// The settings of CLIENT TRACKING.
    pub tracking: Option<Tracked>,
    /// The blocked request, if any. No other request runs meanwhile.
    pub blocked: Option<Blocked>,
    /// Whether commands may block.
    pub waiting: Waiting,
    /// Set if a request found nothing and would block.
    pub would_wait: Option<WouldWait>,
    /// A blocked request whose keys are now served elsewhere. It runs again before any other.
    pub again: Option<OwnedArgs>,
    /// Requests for other nodes, in the order of their replies.
    pub forwarded: Vec<Forwarded>,
    /// The version of the map before the first of them was routed. Requests that are routed by different maps may take
    /// different ways to one key.
    pub(crate) routed_under: u64,
    /// Requests for upstream servers, whose replies follow those.
    pub(crate) proxied: Option<Box<super::upstream::Proxied>>,
    /// The mean size of the answers to the last ones, in bytes.
    pub answer_bytes: usize,
    /// Whether one of them has a part for this node. Further requests must wait until that has run.
    pub is_owed: bool,
    /// Whether requests after the last one must wait for its answer.
    pub is_barred: bool,
    /// Whether messages are waiting that were sent before the running command ended subscriptions.
    pub hears_less: bool,
    /// Whether it acts for clients of another node. Its requests are never forwarded.
    pub is_proxy: bool,
    /// For a peer's request: the version of the map under which it was sent. One that arrives late may be
    /// meant for an earlier time in which this node served its keys.
    pub known: u64,
    /// At a proxy client: which request it runs, if the partition keeps a record of it.
    pub attempt: Attempt,
    /// For a peer's request on the whole keyspace: the partitions it covers.
    pub cover: Option<PartitionSet>,
    /// Set if a peer's request did not run, as this node does not serve its keys.
    pub refused: bool,
    /// Set with `refused` if the request has a script that needs keys of other partitions.
    pub(crate) strayed: Option<Box<super::distributed::Distributed>>,
    /// How far its request has come, if that runs in slices and is to be called again.
    pub(crate) progress: Option<Box<super::call::sliced::Progress>>,
    /// What is fetched from upstream for its requests.
    pub(crate) fetches: crate::state::warm::Fetches,
    /// In which order the forwarded requests are sent.
    pub(crate) waves: super::waves::Waves,
    /// What CLIENT LIST, KILL and UNBLOCK have left to be done before their replies may be sent.
    pub(crate) other_clients: Option<Box<super::other_clients::OtherClients>>,
    /// What must hold before the replies written so far may be sent.
    pub conditions: Conditions,
    /// Which replies these are.
    pub(crate) unconfirmed: Unconfirmed,
    /// What a forwarded request has done, for its client's node to count.
    pub(crate) report: Report,
    /// The author of the changes its commands make.
    pub author: Author,
    /// Set if the next request reads this node's copies.
    pub reads_copy: bool,
    /// What is known of the first key of the memcached request that is running.
    pub(crate) located: Option<super::keys::Located>,
    /// The partitions it may have written to, for WAIT.
    pub written: PartitionSet,
    /// Work that must be started for its blocked request.
    pub errand: Option<BackgroundJob>,
    /// Number of commands run for it.
    pub commands: u64,
    /// Whether memory was used up when the current script began.
    pub script_oom: bool,
    /// The database in which it began: that of a cache if it came by the cache's port, else 0.
    pub(crate) first_db: usize,
    /// Whether a script runs the current command.
    pub in_script: bool,
    /// Whether it is being closed.
    pub ending: Ending,
    /// Whether it closes because its input can no longer be parsed.
    pub is_lost: bool,
}

impl Client {
    /// A client without a connection that may do everything, for requests of other nodes or of this node itself.
    pub fn detached(state: &State) -> Client {
        Client::new(state.clients.detached(), Arc::clone(state.acl.peer()))
    }

    /// A client of the program that embeds the node, which may do everything.
    pub(crate) fn embedded(state: &State, shared: Arc<ClientShared>) -> Client {
        shared.set_flag(client_flag::EMBEDDED | client_flag::UNIX, true);
        Client { authenticated: true, ..Client::new(shared, Arc::clone(state.acl.peer())) }
    }

    /// A proxy client, which acts for clients of other nodes.
    pub(crate) fn proxy(state: &State) -> Client {
        Client { is_proxy: true, ..Client::detached(state) }
    }

    /// A client that runs commands for the `caller` of a distributed transaction, who is connected to `node`.
    pub(crate) fn for_participant(state: &State, node: NodeId, caller: &Caller) -> Client {
        let author =
            Author { node: if node == state.cluster.me() { 0 } else { node }, client: caller.client };
        let Caller { no_touch, imports, .. } = *caller;
        Client { author, no_touch, imports, waiting: Waiting::Denied, ..Client::proxy(state) }
    }

    /// A new connection of `user`, which must log in unless this user needs no password.
    pub fn new(shared: Arc<ClientShared>, user: Arc<User>) -> Client {
        Client {
            db: 0,
            authenticated: user.is_open(),
            user,
            multi: None,
            watching: Watching::default(),
            replies: ReplyMode::On,
            no_touch: false,
            imports: false,
            export: Default::default(),
            is_unpaused: false,
            subscriptions: Subscriptions::default(),
            tracking: None,
            blocked: None,
            waiting: Waiting::Allowed,
            would_wait: None,
            again: None,
            forwarded: Vec::new(),
            proxied: None,
            routed_under: 0,
            is_owed: false,
            is_barred: false,
            answer_bytes: 1 << 20,
            hears_less: false,
            is_proxy: false,
            known: u64::MAX,
            attempt: Attempt::default(),
            cover: None,
            refused: false,
            strayed: None,
            progress: None,
            fetches: Default::default(),
            waves: super::waves::Waves::default(),
            other_clients: None,
            conditions: Conditions::default(),
            unconfirmed: Unconfirmed::default(),
            report: Report::default(),
            author: Author { node: 0, client: shared.id },
            reads_copy: false,
            located: None,
            written: PartitionSet::default(),
            errand: None,
            commands: 0,
            script_oom: false,
            first_db: 0,
            in_script: false,
            ending: Ending::No,
            is_lost: false,
            shared,
        }
    }

    /// Whether it writes what a source that is followed has sent (REPLICAOF).
    #[inline]
    pub(crate) fn is_importer(&self) -> bool {
        crate::state::import::is_importer(self.author.client)
    }

    /// Closes it once its replies are sent.
    pub fn close(&mut self) {
        self.ending = self.ending.max(Ending::AfterReplies);
    }

    /// Whether it is being closed.
    #[inline]
    pub fn is_closing(&self) -> bool {
        self.ending != Ending::No
    }

    /// Whether it has logged in and may do everything, so that no rights need to be checked.
    #[inline]
    pub fn is_free(&self) -> bool {
        self.authenticated && self.user.is_free()
    }

    /// Whether it must log in before it can do anything.
    pub fn needs_login(&self) -> bool {
        self.user.is_gone() || !self.authenticated && !self.user.is_open()
    }

    /// Logs the connection in as `user`.
    pub fn log_in(&mut self, user: Arc<User>) {
        self.shared.labels.lock().user = user.name.to_vec();
        self.user = user;
        self.authenticated = true;
    }

    /// Returns the connection to the default user.
    pub fn log_out(&mut self, default: &Arc<User>) {
        self.log_in(Arc::clone(default));
        self.authenticated = default.is_open();
    }

    /// Makes replies wait until other nodes know this node's subscriptions.
    pub fn note_interest(&mut self, state: &crate::state::State) {
        if state.cluster.is_on() {
            self.conditions.interest = Some(state.note_interest());
        }
    }

    /// Publishes the number of subscriptions for other threads.
    pub fn note_subscriptions(&self) {
        let counts = &self.shared.subscriptions;
        for (kind, count) in [Kind::Channel, Kind::Pattern, Kind::Shard].into_iter().zip(counts) {
            count.store(self.subscriptions.len(kind), Ordering::Relaxed);
        }
    }

    /// Records that the running command has ended subscriptions or flushed keys: messages that were sent before
    /// precede its reply.
    pub fn hear_less(&mut self) {
        self.hears_less = self.shared.has_mail();
    }

    /// Selects a database.
    pub fn select(&mut self, db: usize) {
        self.db = db;
        self.shared.db.store(db, Ordering::Relaxed);
    }

    /// The database of its next request. A SELECT in a transaction being queued already counts.
    pub fn present_db(&self) -> usize {
        self.multi.as_ref().map_or(self.db, |multi| multi.db)
    }

    /// Publishes how much it has queued and watched, and how many commands it has run.
    pub fn tell_figures(&self) {
        let figures = &self.shared.figures;
        let multi = self.multi.as_ref();
        figures.queued.store(multi.map_or(0, |multi| multi.queue.len() + 1), Ordering::Relaxed);
        figures.queued_bytes.store(multi.map_or(0, |multi| multi.bytes), Ordering::Relaxed);
        let watched = self.watching.keys.len() + self.watching.elsewhere.len();
        figures.watched.store(watched, Ordering::Relaxed);
        figures.commands.store(self.commands, Ordering::Relaxed);
    }

    /// Approximate memory in bytes, without its buffers.
    pub fn memory(&self) -> usize {
        /// Approximate size of a watched key or a subscription.
        const NAME: usize = 128;
        /// Approximate size of a tracked prefix; prefixes are short and have much in common.
        const PREFIX: usize = 24;
        let multi = self.multi.as_ref().map_or(0, |multi| multi.bytes);
        let prefixes = self.tracking.as_ref().map_or(0, |tracked| tracked.tracker.prefixes.len());
        let subscriptions: usize =
            [Kind::Channel, Kind::Pattern, Kind::Shard].map(|kind| self.subscriptions.len(kind)).iter().sum();
        multi + NAME * (self.watching.keys.len() + subscriptions) + PREFIX * prefixes
    }

    /// Whether the client runs on this machine.
    pub fn is_local(&self) -> bool {
        let addr = &self.shared.addr;
        addr.starts_with("127.") || addr.starts_with("[::1]") || self.shared.has_flag(client_flag::UNIX)
    }

    /// Call this before a batch of requests runs.
    #[inline]
    pub(crate) fn begin_batch(&mut self, cluster: &Cluster) {
        self.conditions.lease.begin(cluster);
        if self.forwarded.is_empty() {
            self.routed_under = cluster.version();
        }
    }

    /// Whether a request that is to run here might overtake a forwarded one. Ask after a look at the roles of its
    /// partitions.
    #[inline]
    pub(crate) fn would_overtake(&self, cluster: &Cluster) -> bool {
        self.is_owed || !self.forwarded.is_empty() && self.routed_under != cluster.version()
    }
}

/// The parameters of a MIGRATE request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Migration {
    /// The host of the destination server.
    pub host: String,
    /// The port of the destination server, unchecked: connecting to an invalid one fails.
    pub port: String,
    /// The database on the destination server.
    pub db: i64,
    /// Maximum time to wait for each reply of the destination server.
    pub timeout: Duration,
    /// The keys to transfer.
    pub keys: Vec<Vec<u8>>,
    /// Whether to keep the keys on this server.
    pub copy: bool,
    /// Whether to replace existing keys on the destination server.
    pub replace: bool,
    /// The credentials for the destination server: a password, or a user name and a password; empty if there
    /// are none.
    pub login: Vec<Vec<u8>>,
}

// Released paths.
#[doc(hidden)]
pub use BackgroundJob as Errand;
