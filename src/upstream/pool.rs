//! A worker's connections to the servers of one database: one for each server and dialect, opened when it is needed.

use super::placement::Placement;
use super::proxy::KnownCommands;
use super::slots::Slots;
use super::warm::Bookmarks;
use super::{Exchange, readmission, upkeep};
use crate::client::dialer::Dialer;
use crate::client::pipeline::{Dialect, Failure, Pipeline, Purpose};
use crate::client::role::RoleCheck;
use crate::client::{Address, Endpoint};
use crate::config::upstream::{Kind, Settings};
use crate::config::{id, passwords};
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::slot;
use crate::state::upstream::Upstream;
use crate::state::upstream::ejections::{Change, Ejections};
use crate::state::warm::ServerId;
use crate::worker::tasks::spawn_local;
use smallvec::SmallVec;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::watch;

/// A pool takes in no more nodes of a Redis Cluster than this.
const MAX_SERVERS: usize = 16_384;

thread_local! {
    /// The pools of the worker that has this thread, by database, each with the last version of the settings that it
    /// is known to fit.
    static POOLS: RefCell<BTreeMap<usize, (u64, Rc<Pool>)>> = const { RefCell::new(BTreeMap::new()) };
}

/// This worker's pool for database `db`; `None` if that has no servers.
pub(crate) fn pool(state: &Arc<State>, db: usize) -> Option<Rc<Pool>> {
    let version = state.upstreams.version();
    POOLS.with_borrow_mut(|pools| {
        if let Some((_, pool)) = pools.get(&db).filter(|(checked, _)| *checked == version) {
            pool.eject();
            return Some(Rc::clone(pool));
        }
        let (before, upstream) = (pools.remove(&db), state.upstreams.of(db)?);
        let same = before.map(|(_, pool)| pool).filter(|pool| Arc::ptr_eq(&pool.upstream, &upstream));
        let pool = same.unwrap_or_else(|| {
            spawn_local(close_when_replaced(Arc::clone(state), db, Arc::clone(&upstream)));
            let pool = Rc::new(Pool::new(state, upstream, db));
            spawn_local(upkeep::run(Rc::downgrade(&pool)));
            pool
        });
        pool.eject();
        pools.insert(db, (version, Rc::clone(&pool)));
        Some(pool)
    })
}

/// Forgets the pool for an `upstream` once database `db` has another or none. Its last exchange closes the connections.
async fn close_when_replaced(state: Arc<State>, db: usize, upstream: Arc<Upstream>) {
    loop {
        let version = state.upstreams.version();
        if !state.upstreams.of(db).is_some_and(|present| Arc::ptr_eq(&present, &upstream)) {
            break;
        }
        state.upstreams.changed(version).await;
    }
    POOLS.with_borrow_mut(|pools| {
        pools.retain(|own, (_, pool)| *own != db || !Arc::ptr_eq(&pool.upstream, &upstream));
    });
    // Only a pool readmits a server, and no request may come that would make the next one.
    if !upstream.ejections(db).ejected().is_empty() {
        pool(&state, db);
    }
}

/// Where a request goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Target {
    /// To the server with this place in the pool. The configured ones come first, in their order.
    Server(usize),
    /// To the node of a Redis Cluster that serves this slot. The primary that Sentinels name serves all.
    Slot(u16),
}

/// A server, and the connections to it by dialect.
pub(super) struct Server {
    pub address: Address,
    pub dialer: Rc<Dialer>,
    pub pipelines: [Pipeline; 4],
    /// Those for the reads that it answers as a replica.
    pub replica_pipelines: [Pipeline; 2],
    /// The places of its replicas that may be read, and whether these are being looked for.
    pub replicas: RefCell<Vec<usize>>,
    pub is_surveyed: Cell<bool>,
    /// Whether it is being asked for its role.
    pub is_asked_for_role: Cell<bool>,
    /// How many moves of its host name this pool has acted on.
    pub moves: Cell<u64>,
    /// Whether it is a memcached before 1.6.10, and its count of connections when it said so.
    pub is_early: Cell<Option<(bool, u64)>>,
}

/// The servers of a database.
pub(crate) struct Pool {
    state: Arc<State>,
    pub(super) upstream: Arc<Upstream>,
    /// The database here, and the one at the servers.
    own_db: usize,
    db: usize,
    placement: RefCell<Placement>,
    /// The placement on all servers, while some are ejected.
    homes: RefCell<Option<Placement>>,
    pub(super) ejections: Arc<Ejections>,
    /// The count of [`Upstream::health_changes`] and the version of the ejections that the placement is for.
    placed_under: Cell<(u64, u64)>,
    /// Invariant: a server keeps its place.
    servers: RefCell<Vec<Server>>,
    /// What is known of a Redis Cluster, or from Sentinels.
    pub(super) slots: Option<Slots>,
    /// Tells subscribers that a slot or a host name leads to another server.
    pub(super) rearranged: watch::Sender<()>,
    /// Whether it has sent a message. No redirection would tell that its server has left the cluster.
    pub(super) has_published: Cell<bool>,
    /// Whether a server has answered in RESP2 where RESP3 was asked for.
    pub(super) lacks_resp3: Rc<Cell<bool>>,
    pub(super) commands: KnownCommands,
    /// For the servers that are known to have lost keys, the Unix time in ms until which they may have.
    pub(super) lossy_until_ms: RefCell<VecMap<ServerId, i64>>,
    pub(super) bookmarks: RefCell<Bookmarks>,
}

impl Pool {
    fn new(state: &Arc<State>, upstream: Arc<Upstream>, db: usize) -> Pool {
        let settings = &upstream.settings;
        let pool = Pool {
            state: Arc::clone(state),
            own_db: db,
            db: settings.db.unwrap_or(db),
            placement: RefCell::new(Placement::new(settings, (0..settings.servers.len()).collect())),
            homes: RefCell::default(),
            ejections: upstream.ejections(db),
            placed_under: Cell::default(),
            rearranged: watch::Sender::new(()),
            has_published: Cell::new(false),
            lacks_resp3: Rc::default(),
            commands: KnownCommands::default(),
            lossy_until_ms: RefCell::default(),
            bookmarks: RefCell::default(),
            servers: RefCell::default(),
            slots: settings.kind.is_discovered().then(|| Slots::new(settings.servers.len())),
            upstream,
        };
        for server in &pool.settings().servers {
            pool.add(
                Address { host: server.host.clone(), port: server.port },
                pool.settings().kind == Kind::RedisSentinel,
            );
        }
        pool
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.upstream.settings
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Ready once the database has other servers, or uses them otherwise. Settings that move no key make no difference.
    pub(super) async fn abandoned(&self) {
        let (upstreams, own) = (&self.state.upstreams, self.settings());
        let is_alike = |present: Arc<Upstream>| {
            let Settings { timeout, ejects, reads_replicas, .. } = *own;
            *own == Settings {
                timeout,
                ejects,
                reads_replicas,
                login: own.login.clone(),
                sentinel_login: own.sentinel_login.clone(),
                ..present.settings.clone()
            }
        };
        loop {
            let version = upstreams.version();
            if !upstreams
                .of(self.own_db)
                .is_some_and(|present| Arc::ptr_eq(&present, &self.upstream) || is_alike(present))
            {
                return;
            }
            upstreams.changed(version).await;
        }
    }

    /// Takes the servers that are down out of the placement, and puts back those that are readmitted, if the settings ask for that.
    #[inline]
    pub(super) fn eject(&self) {
        if self.settings().ejects
            && self.placed_under.get() != (self.upstream.health_changes(), self.ejections.version())
        {
            self.place_anew();
        }
    }

    #[cold]
    fn place_anew(&self) {
        let (settings, changes) = (self.settings(), self.upstream.health_changes());
        let all = 0..settings.servers.len();
        // A pool that has been replaced may never hear that a server is back, and would keep ejecting it for its successor too.
        let is_present =
            self.state.upstreams.of(self.own_db).is_some_and(|it| Arc::ptr_eq(&it, &self.upstream));
        let down = all.clone().filter(|at| is_present && self.server(*at).dialer.stats.is_down());
        let (version, members) = self.ejections.eject(all.len(), down);
        self.placed_under.set((changes, version));
        self.homes.replace((members.len() < all.len()).then(|| Placement::new(settings, all.collect())));
        self.placement.replace(Placement::new(settings, members));
    }

    /// [`Pool::place`] for a request in this `dialect` that may change `key`. No other server must keep the old value.
    #[inline]
    pub(super) fn place_change(self: &Rc<Self>, key: &[u8], dialect: Dialect) -> Target {
        loop {
            self.eject();
            let target = self.place(key);
            let Some(home) = self.homes.borrow().as_ref().map(|homes| homes.server(key)) else {
                return target;
            };
            let stand_in = self.resolve(target);
            let change = Change {
                key,
                stand_in,
                is_at_home: self.is_same(home, stand_in),
                is_binary: dialect == Dialect::Binary,
            };
            let Ok(former) = self.ejections.note(self.placed_under.get().1, change) else { continue };
            // An ejection also moves keys between the other servers, and with `modula` most of them.
            for other in former.into_iter().chain([home]).filter(|other| !self.is_same(*other, stand_in)) {
                if self.placement.borrow().members().contains(&other) {
                    readmission::send_delete(&mut Exchange::new(Rc::clone(self), dialect), other, key);
                }
            }
            return target;
        }
    }

    /// Whether the servers with these places are one, which may be configured under several names.
    pub(super) fn is_same(&self, one: usize, other: usize) -> bool {
        one == other || self.server(one).address == self.server(other).address
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.settings().kind == Kind::RedisCluster
    }

    /// Where requests for `key` go.
    #[inline]
    pub(crate) fn place(&self, key: &[u8]) -> Target {
        match self.settings().kind {
            Kind::RedisCluster => Target::Slot(slot(key)),
            Kind::RedisSentinel => Target::Slot(0),
            Kind::Redis | Kind::Memcached => Target::Server(self.placement.borrow().server(key)),
        }
    }

    /// The server that a `target` stands for at present.
    pub(super) fn resolve(&self, target: Target) -> usize {
        match target {
            Target::Server(server) => server,
            Target::Slot(slot) => {
                self.slots.as_ref().expect("only such pools place keys in slots").owner(slot)
            }
        }
    }

    /// Every place where `key` may be.
    pub(crate) fn holders(&self, key: &[u8]) -> SmallVec<Target, 1> {
        if self.slots.is_none() && self.placement.borrow().is_unknown() {
            return (0..self.settings().servers.len()).map(Target::Server).collect();
        }
        SmallVec::from([self.place(key)])
    }

    /// All servers that have keys, also those that are ejected. A Redis Cluster or the Sentinels are asked for them.
    pub(crate) async fn servers(self: &Rc<Self>) -> Result<Vec<Target>, Failure> {
        if let Some(slots) = &self.slots {
            slots.fresh_map(self).await?;
        }
        Ok(self.primaries().into_iter().map(Target::Server).collect())
    }

    /// [`Pool::servers`] without those that are ejected.
    pub(super) async fn members(self: &Rc<Self>) -> Result<Vec<Target>, Failure> {
        let mut servers = self.servers().await?;
        if self.settings().ejects {
            servers.retain(|server| self.placement.borrow().members().contains(&self.resolve(*server)));
        }
        Ok(servers)
    }

    /// The places of the servers that have keys, as far as is known.
    pub(super) fn primaries(&self) -> Vec<usize> {
        if let Some(slots) = &self.slots {
            return slots.primaries();
        }
        // A server may be configured under several names.
        let servers = self.servers.borrow();
        let is_first = |at: &usize| servers[..*at].iter().all(|other| other.address != servers[*at].address);
        (0..self.settings().servers.len()).filter(is_first).collect()
    }

    /// Whether requests may go to different servers, and so overtake each other.
    pub(super) fn has_several(&self) -> bool {
        self.is_cluster() || self.slots.is_none() && self.settings().servers.len() > 1
    }

    /// A server for a request that all would answer alike: if possible, the first that is not failing.
    pub(super) fn any_server(&self) -> Target {
        let works = |at: &usize| !self.server(*at).dialer.stats.is_failing.load(Relaxed);
        let working = match &self.slots {
            Some(slots) => slots.primaries().into_iter().find(works),
            None => (0..self.settings().servers.len()).find(works),
        };
        working.map_or_else(|| self.place(b""), Target::Server)
    }

    /// The server with this place.
    #[inline]
    pub(super) fn server(&self, at: usize) -> Ref<'_, Server> {
        Ref::map(self.servers.borrow(), |servers| &servers[at])
    }

    /// The place of the server at `address`, if it has one.
    pub(super) fn find(&self, address: &Address) -> Option<usize> {
        self.servers
            .borrow()
            .iter()
            .position(|server| server.address == *address && !server.dialer.is_sentinel)
    }

    /// The place of the server at `address`, which is added if there is room.
    pub(super) fn admit(&self, address: &Address) -> Option<usize> {
        let has_room = self.servers.borrow().len() < MAX_SERVERS;
        let at = self.find(address).or_else(|| has_room.then(|| self.add(address.clone(), false)))?;
        self.server(at).dialer.stats.is_retired.store(false, Relaxed);
        Some(at)
    }

    fn dialer(&self, address: &Address, is_sentinel: bool) -> Dialer {
        let settings = self.settings();
        let (directive, login) = if is_sentinel && !settings.sentinel_login.is_empty() {
            (id::UPSTREAM_SENTINEL_AUTH, settings.sentinel_login.clone())
        } else {
            (id::UPSTREAM_AUTH, settings.login.clone())
        };
        let (state, upstream, own) =
            (Arc::downgrade(&self.state), Arc::clone(&self.upstream), address.clone());
        let locate = Box::new(move || {
            let Settings { timeout, is_tls, .. } = &upstream.settings;
            if matches!(&login[..], [only] if passwords::is_missing(only)) {
                return Err(io::Error::other(format!(
                    "its password is missing at this node: set {} again",
                    directive.name()
                )));
            }
            let state = state.upgrade().ok_or_else(|| io::Error::other("the node has stopped"))?;
            let source = state.config.text(id::BIND_SOURCE_ADDR);
            let tls = state.upstreams.tls.read().clone();
            let lacking = || io::Error::other("TLS cannot be set up at this node; see its log");
            let tls = is_tls.then(|| tls.ok_or_else(lacking)).transpose()?;
            Ok(Endpoint { address: own.clone(), source, login: login.clone(), tls, timeout: *timeout })
        });
        let state = Arc::downgrade(&self.state);
        let log = Box::new(move |why: &str| {
            if let Some(state) = state.upgrade() {
                tracing::warn!("{}", state.config.for_log(why));
            }
        });
        Dialer {
            name: format!("upstream {address}"),
            locate,
            stats: self.upstream.stats(address.to_string()),
            log,
            is_sentinel,
            login: directive,
            role_check: (settings.kind == Kind::RedisSentinel && !is_sentinel).then(RoleCheck::default),
            is_ejectable: self.settings().ejects
                && self.servers.borrow().len() < self.settings().servers.len(),
            lacks_resp3: Rc::clone(&self.lacks_resp3),
        }
    }

    /// Adds a server, and returns its place.
    fn add(&self, address: Address, is_sentinel: bool) -> usize {
        let dialer = Rc::new(self.dialer(&address, is_sentinel));
        let db = if is_sentinel { 0 } else { self.db };
        let as_replica = Purpose::ReplicaReads { is_cluster: self.is_cluster() };
        let mut servers = self.servers.borrow_mut();
        servers.push(Server {
            address,
            pipelines: [Dialect::Resp2, Dialect::Resp3, Dialect::Text, Dialect::Binary]
                .map(|dialect| Pipeline::new(&dialer, dialect, db, Purpose::Shared)),
            replica_pipelines: [Dialect::Resp2, Dialect::Resp3]
                .map(|dialect| Pipeline::new(&dialer, dialect, db, as_replica)),
            replicas: RefCell::default(),
            is_surveyed: Cell::new(false),
            is_asked_for_role: Cell::new(false),
            moves: Cell::new(dialer.stats.moves.load(Relaxed)),
            is_early: Cell::new(None),
            dialer,
        });
        servers.len() - 1
    }
}
