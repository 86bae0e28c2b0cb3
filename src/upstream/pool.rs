//! A worker's connections to the servers of one database: one for each server and dialect, opened when it is needed.

use super::placement::Placement;
use super::slots::Slots;
use crate::client::pipeline::{Dialect, Failure, Locate, Pipeline};
use crate::client::{Address, Endpoint};
use crate::config::upstream::{Kind, Settings};
use crate::state::State;
use crate::state::keyspace::partition::slot;
use crate::state::upstream::Upstream;
use smallvec::{SmallVec, smallvec};
use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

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
            return Some(Rc::clone(pool));
        }
        let (before, upstream) = (pools.remove(&db), state.upstreams.of(db)?);
        let same = before.map(|(_, pool)| pool).filter(|pool| Arc::ptr_eq(&pool.upstream, &upstream));
        let pool = same.unwrap_or_else(|| {
            tokio::task::spawn_local(close_when_replaced(Arc::clone(state), db, Arc::clone(&upstream)));
            Rc::new(Pool::new(state, upstream, db))
        });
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
}

/// Where a request goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Target {
    /// To the server with this place in the pool. The configured ones come first, in their order.
    Server(usize),
    /// To the node of a Redis Cluster that serves this slot.
    Slot(u16),
}

/// A server, and the connections to it by dialect.
pub(super) struct Server {
    pub address: Address,
    pub pipelines: [Pipeline; 4],
}

/// The servers of a database.
pub(crate) struct Pool {
    state: Arc<State>,
    upstream: Arc<Upstream>,
    /// The database here, and the one at the servers.
    own_db: usize,
    db: usize,
    placement: Placement,
    /// Invariant: a server keeps its place.
    servers: RefCell<Vec<Server>>,
    /// What is known of a Redis Cluster.
    pub(super) slots: Option<Slots>,
}

impl Pool {
    fn new(state: &Arc<State>, upstream: Arc<Upstream>, db: usize) -> Pool {
        let settings = &upstream.settings;
        let pool = Pool {
            state: Arc::clone(state),
            own_db: db,
            db: settings.db.unwrap_or(db),
            placement: Placement::new(settings),
            servers: RefCell::default(),
            slots: (settings.kind == Kind::RedisCluster).then(|| Slots::new(settings.servers.len())),
            upstream,
        };
        for server in &pool.settings().servers {
            pool.add(Address { host: server.host.clone(), port: server.port });
        }
        pool
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.upstream.settings
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Ready once the database has other servers, or uses them otherwise. A timeout or a login makes no difference.
    pub(super) async fn abandoned(&self) {
        let (upstreams, own) = (&self.state.upstreams, self.settings());
        let is_alike = |present: Arc<Upstream>| {
            *own == Settings { timeout: own.timeout, login: own.login.clone(), ..present.settings.clone() }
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

    /// Where requests for `key` go.
    #[inline]
    pub(crate) fn place(&self, key: &[u8]) -> Target {
        if self.slots.is_some() {
            Target::Slot(slot(key))
        } else {
            Target::Server(self.placement.server(key))
        }
    }

    /// Every place where `key` may be.
    pub(crate) fn holders(&self, key: &[u8]) -> SmallVec<[Target; 1]> {
        if self.slots.is_none() && self.placement.is_unknown() {
            return (0..self.settings().servers.len()).map(Target::Server).collect();
        }
        smallvec![self.place(key)]
    }

    /// All servers that have keys. A Redis Cluster is asked for them.
    pub(crate) async fn servers(self: &Rc<Self>) -> Result<Vec<Target>, Failure> {
        if let Some(slots) = &self.slots {
            return slots.primaries(self).await;
        }
        // A server may be configured under several names.
        let servers = self.servers.borrow();
        let is_first = |at: &usize| servers[..*at].iter().all(|other| other.address != servers[*at].address);
        Ok((0..servers.len()).filter(is_first).map(Target::Server).collect())
    }

    /// The server with this place.
    #[inline]
    pub(super) fn server(&self, at: usize) -> Ref<'_, Server> {
        Ref::map(self.servers.borrow(), |servers| &servers[at])
    }

    /// The place of the server at `address`, if it has one.
    pub(super) fn find(&self, address: &Address) -> Option<usize> {
        self.servers.borrow().iter().position(|server| server.address == *address)
    }

    /// The place of the server at `address`, which is added if there is room.
    pub(super) fn admit(&self, address: &Address) -> Option<usize> {
        let has_room = self.servers.borrow().len() < MAX_SERVERS;
        self.find(address).or_else(|| has_room.then(|| self.add(address.clone())))
    }

    /// Adds a server, and returns its place.
    fn add(&self, address: Address) -> usize {
        let (state, upstream, own) =
            (Arc::downgrade(&self.state), Arc::clone(&self.upstream), address.clone());
        let locate: Locate = Rc::new(move || {
            let Settings { login, timeout, is_tls, .. } = &upstream.settings;
            let tls = state.upgrade().and_then(|state| state.upstreams.tls.read().clone());
            let lacking = || io::Error::other("TLS cannot be set up at this node; see its log");
            let tls = is_tls.then(|| tls.ok_or_else(lacking)).transpose()?;
            Ok(Endpoint { address: own.clone(), login: login.clone(), tls, timeout: *timeout })
        });
        let stats = self.upstream.stats(address.to_string());
        let pipelines = [Dialect::Resp2, Dialect::Resp3, Dialect::Text, Dialect::Binary].map(|dialect| {
            Pipeline::new(
                format!("upstream {address}"),
                Rc::clone(&locate),
                dialect,
                self.db,
                Arc::clone(&stats),
            )
        });
        let mut servers = self.servers.borrow_mut();
        servers.push(Server { address, pipelines });
        servers.len() - 1
    }
}
