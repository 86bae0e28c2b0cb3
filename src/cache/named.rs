//! What all handles of one cache share, above all their connections.
//!
//! A request has a connection to itself, so one that waits for a failover or a lock holds up no other. A request that
//! is cancelled drops its connection; so a connection in the pool owes no reply.

use super::compute::Outcome;
use super::connection::Connection;
use super::host::Host;
use super::near::Near;
use super::request::Request;
use super::turns::Turns;
use super::{Cache, Error};
use crate::config::id;
use crate::server::jobs::Jobs;
use crate::state::State;
use crate::state::pubsub::tracking::Tracker;
use crate::worker::REQUEST_TIMEOUT;
use parking_lot::Mutex;
use shoal_protocol::resp::Reply;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};

/// How many requests of a cache run at the same time, without those that wait for locks. Further ones queue.
const MAX_REQUESTS: usize = 512;
/// How many idle connections a cache keeps.
const MAX_IDLE: usize = 64;
/// How many connections a request is tried on, if the node closes them.
const ATTEMPTS: usize = 3;
/// Time between attempts to end the wait of a blocked request, which may not have begun yet.
const UNBLOCK_INTERVAL: Duration = Duration::from_millis(5);
/// The low bits of [`Named::resolved`] that hold the database.
const DB_BITS: u32 = 16;

/// The caches that a program has asked its node for.
pub(crate) struct Handles {
    host: Arc<Host>,
    by_name: Mutex<HashMap<String, Arc<Named>>>,
}

impl Handles {
    pub(crate) fn new(state: Arc<State>, jobs: Arc<Jobs>) -> Handles {
        Handles { host: Arc::new(Host::new(state, jobs)), by_name: Mutex::default() }
    }

    pub(crate) fn host(&self) -> Arc<Host> {
        Arc::clone(&self.host)
    }

    pub(crate) fn get(&self, name: &str) -> Cache {
        if self.host.check_process().is_err() {
            return Cache { named: Arc::new(Named::new(self.host(), name)), near: None };
        }
        let mut by_name = self.by_name.lock();
        if !by_name.contains_key(name) {
            let exists = |name: &str| self.host.state.caches.find(name.as_bytes()).is_some();
            by_name.retain(|name, named| Arc::strong_count(named) > 1 || exists(name));
            by_name.insert(name.into(), Arc::new(Named::new(Arc::clone(&self.host), name)));
        }
        Cache { named: Arc::clone(&by_name[name]), near: None }
    }

    /// Keeps the node's state and connections from ever being dropped, which would take locks.
    pub(crate) fn leak(&mut self) {
        std::mem::forget((self.host(), std::mem::take(self.by_name.get_mut())));
    }
}

pub(super) struct Named {
    pub host: Arc<Host>,
    pub name: String,
    pub near: OnceLock<Arc<Near>>,
    /// The callers of `get_or_compute` that have missed.
    pub computations: Turns<Outcome>,
    /// Those of them that go on without the cache.
    pub fallbacks: Turns<Outcome>,
    /// The callers of `update`.
    pub updates: Turns<()>,
    /// Held by the caller of `open`.
    pub defining: tokio::sync::Mutex<()>,
    /// The database, and above it 1 + the version of the node's caches under which it was looked up.
    resolved: AtomicU64,
    idle: Mutex<Vec<Connection>>,
    requests: Semaphore,
}

/// Which keys a request may change.
#[derive(Clone, Copy)]
pub(super) enum Changes<'a> {
    Key(&'a [u8]),
    Any,
}

impl Named {
    fn new(host: Arc<Host>, name: &str) -> Named {
        Named {
            host,
            name: name.into(),
            near: OnceLock::new(),
            computations: Turns::default(),
            fallbacks: Turns::default(),
            updates: Turns::default(),
            defining: tokio::sync::Mutex::default(),
            resolved: AtomicU64::new(0),
            idle: Mutex::default(),
            requests: Semaphore::new(MAX_REQUESTS),
        }
    }

    /// The cache's database, unless it has to be looked up.
    #[inline]
    pub(super) fn known_db(&self) -> Result<Option<usize>, Error> {
        self.host.check_process()?;
        if self.host.state.is_stopping() {
            return Err(Error::Stopped);
        }
        let resolved = self.resolved.load(Ordering::Relaxed);
        let is_current = resolved >> DB_BITS == self.host.state.caches.version() + 1;
        Ok(is_current.then_some(resolved as usize % (1 << DB_BITS)))
    }

    /// The cache's database. A node that is joining its cluster waits for the cluster's caches first.
    pub(super) async fn db(&self) -> Result<usize, Error> {
        if let Some(db) = self.known_db()? {
            return Ok(db);
        }
        let state = &self.host.state;
        if state.cluster.is_learning() {
            let own = Arc::clone(state);
            let settled = async move { timeout(REQUEST_TIMEOUT, own.cluster.settled(1)).await.is_ok() };
            if !self.host.run(settled).await? {
                return Err(Error::Unavailable("this node has not joined its cluster yet".into()));
            }
        }
        let version = state.caches.version();
        let cache = state.caches.find(self.name.as_bytes());
        let db = cache.ok_or_else(|| Error::UnknownCache(self.name.clone()))?.db;
        self.resolved.store((version + 1) << DB_BITS | db as u64, Ordering::Relaxed);
        Ok(db)
    }

    /// Refuses a `value` that exceeds all the memory of the cache. It would evict every other key, and then itself.
    pub(super) async fn check_size(&self, value: &[u8]) -> Result<(), Error> {
        let (state, db) = (&self.host.state, self.db().await?);
        let limit = match state.caches.quota(db) {
            _ if state.upstreams.is_proxied(db) => 0,
            // Other nodes may have more memory.
            0 if !state.cluster.is_on() => state.config.size(id::MAXMEMORY),
            quota => quota,
        };
        let (bytes, name) = (crate::memory::taken(value.len()), &self.name);
        if limit > 0 && bytes >= limit {
            return Err(Error::OutOfMemory(format!(
                "the value takes {bytes} bytes without its key, and the cache {name:?} may hold only {limit}"
            )));
        }
        Ok(())
    }

    /// Runs a request that changes nothing.
    pub(super) async fn read(&self, request: Request) -> Result<Reply, Error> {
        let [reply] = self.read_all([request], None).await?;
        checked(reply)
    }

    /// Runs requests that change nothing, and has their keys recorded for `tracker`. The replies may be errors.
    pub(super) async fn read_all<const N: usize>(
        &self,
        requests: [Request; N],
        tracker: Option<&Arc<Tracker>>,
    ) -> Result<[Reply; N], Error> {
        let _permit = self.permit().await?;
        let mut replies = [const { Reply::Null }; N];
        self.exchange(&requests, &mut replies, tracker, true).await.map(|()| replies)
    }

    /// Runs a request that makes these `changes`.
    pub(super) async fn write(&self, request: Request, changes: Changes<'_>) -> Result<Reply, Error> {
        let _permit = self.permit().await?;
        let mut reply = Reply::Null;
        let ended = self.exchange(&[request], std::slice::from_mut(&mut reply), None, false).await;
        // The invalidation from the key's node may come later than the reply.
        self.invalidate(changes);
        ended.and_then(|()| checked(reply))
    }

    /// Runs a pipeline of requests, each of which changes one key.
    pub(super) async fn write_each(&self, requests: &[Request]) -> Result<Vec<Reply>, Error> {
        let _permit = self.permit().await?;
        let mut replies = vec![Reply::Null; requests.len()];
        let ended = self.exchange(requests, &mut replies, None, false).await;
        requests.iter().filter_map(Request::key).for_each(|key| self.invalidate(Changes::Key(key)));
        ended.and_then(|()| replies.into_iter().map(checked).collect())
    }

    /// Runs a request that may block, and ends its wait once nobody listens to `caller`. This needs a worker's timers.
    pub(super) async fn block<T>(
        &self,
        request: Request,
        caller: &mut oneshot::Sender<T>,
    ) -> Result<Reply, Error> {
        let mut connection = self.connection(None).await?;
        connection.send(&[request]);
        loop {
            let is_abandoned = async {
                caller.closed().await;
                sleep(UNBLOCK_INTERVAL).await;
            };
            tokio::select! {
                reply = connection.receive(&self.host) => {
                    let reply = reply?.ok_or_else(|| Error::UnknownOutcome(CLOSED.into()))?;
                    self.keep(connection);
                    return checked(reply);
                }
                () = is_abandoned => connection.unblock(),
            }
        }
    }

    /// Drops from the near cache what may be out of date.
    pub(super) fn invalidate(&self, changes: Changes<'_>) {
        if let Some(near) = self.near.get() {
            near.invalidate(match changes {
                Changes::Key(key) => Some(key),
                Changes::Any => None,
            });
        }
    }

    async fn permit(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.host.check_process()?;
        Ok(self.requests.acquire().await.expect("it is never closed"))
    }

    async fn exchange(
        &self,
        requests: &[Request],
        replies: &mut [Reply],
        tracker: Option<&Arc<Tracker>>,
        is_repeatable: bool,
    ) -> Result<(), Error> {
        'attempts: for _ in 0..ATTEMPTS {
            let mut connection = self.connection(tracker).await?;
            connection.send(requests);
            for reply in &mut *replies {
                match connection.receive(&self.host).await? {
                    Some(received) => *reply = received,
                    // Of several requests, the first may have run although the last is unread.
                    None if is_repeatable || (requests.len() == 1 && !connection.may_have_run()) => {
                        continue 'attempts;
                    }
                    None => return Err(Error::UnknownOutcome(CLOSED.into())),
                }
            }
            self.keep(connection);
            return Ok(());
        }
        Err(Error::Unavailable(CLOSED.into()))
    }

    /// An idle connection, or else a new one.
    async fn connection(&self, tracker: Option<&Arc<Tracker>>) -> Result<Connection, Error> {
        let db = self.db().await?;
        loop {
            let mut idle = self.idle.lock();
            let found = idle.iter().rposition(|connection| connection.is_tracked == tracker.is_some());
            let found = found.map(|at| idle.remove(at));
            drop(idle);
            match found {
                Some(connection) if connection.db != db || connection.is_closed() => {}
                Some(connection) => return Ok(connection),
                None => return Ok(Connection::open(&self.host, db, tracker)),
            }
        }
    }

    /// Keeps a connection for later requests, in place of the one that has been idle longest if there are many.
    fn keep(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() == MAX_IDLE {
            idle.remove(0);
        }
        idle.push(connection);
    }
}

/// Why a request has no reply: CLIENT KILL, a limit on clients, or a node that is about to stop.
pub(super) const CLOSED: &str = "the node has closed the connection of the request";

pub(super) fn checked(reply: Reply) -> Result<Reply, Error> {
    match reply {
        Reply::Error(text) => Err(Error::of_reply(&text)),
        reply => Ok(reply),
    }
}
