//! Creates a cache, or changes its settings, as `CACHE SET` does.

use super::connection::Connection;
use super::named::{CLOSED, Named, checked};
use super::request::{Request, integer};
use super::{Cache, Error};
use crate::config::cache::MAX_CACHES;
use crate::config::id;
use crate::state::caches::bit;
use crate::worker::REQUEST_TIMEOUT;
use shoal_protocol::resp::Reply;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Which keys make room when memory is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Eviction {
    /// Those that promise the fewest hits for their size, which it learns from the requests.
    Adaptive,
    /// The least recently used.
    Lru,
    /// The least frequently used.
    Lfu,
    /// None: writes fail with [`Error::OutOfMemory`].
    Never,
}

impl Eviction {
    pub(crate) fn policy(self) -> &'static str {
        match self {
            Eviction::Adaptive => "allkeys-adaptive",
            Eviction::Lru => "allkeys-lru",
            Eviction::Lfu => "allkeys-lfu",
            Eviction::Never => "noeviction",
        }
    }
}

/// The rules of a cache, for [`Node::open_with`](crate::Node::open_with). A cache keeps those that are not given.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Settings {
    words: BTreeMap<String, String>,
    /// Whether it was given a time to live and a time to idle.
    has_two_lifetimes: bool,
}

impl Settings {
    /// No settings.
    pub fn new() -> Settings {
        Settings::default()
    }

    /// The database that Redis clients select for it. By default a new cache takes the highest that is unused.
    pub fn database(self, number: u8) -> Settings {
        self.set("db", number)
    }

    /// The memory that it may take on each node, including copies, and what happens beyond that. 0 removes the limit.
    pub fn max_memory(self, bytes: u64, eviction: Eviction) -> Settings {
        self.set("maxmemory", bytes).set("policy", eviction.policy())
    }

    /// Lets keys that are written without a lifetime expire so long after that write. `set("ttl", 0)` turns that off.
    pub fn time_to_live(self, time: Duration) -> Settings {
        self.lifetime(time, "no")
    }

    /// Lets keys expire so long after their last use, also those written with a shorter lifetime. A cache cannot have a time to live as well.
    pub fn time_to_idle(self, time: Duration) -> Settings {
        self.lifetime(time, "yes")
    }

    /// Has `set` store nothing for so long after a key was removed, so that a slow request cannot undo a logout.
    pub fn tombstone(self, time: Duration) -> Settings {
        self.duration("tombstone", time)
    }

    /// Gives all readers but one the old value for so long after a key has expired.
    pub fn stale(self, time: Duration) -> Settings {
        self.duration("stale", time)
    }

    /// Any setting of a `cache` line, such as `set("replicated", "no")`.
    pub fn set(mut self, name: &str, value: impl ToString) -> Settings {
        self.words.insert(name.to_ascii_lowercase(), value.to_string());
        self
    }

    fn lifetime(mut self, time: Duration, sliding: &str) -> Settings {
        self.has_two_lifetimes |= self.words.get("sliding").is_some_and(|earlier| earlier != sliding);
        self.duration("ttl", time).set("sliding", sliding)
    }

    /// In a `cache` line, 0 turns a setting off, which nobody means by a lifetime of zero.
    fn duration(self, name: &str, time: Duration) -> Settings {
        self.set(name, format!("{}ms", time.as_nanos().div_ceil(1_000_000).max(1)))
    }
}

impl Cache {
    /// Creates the cache unless it exists, and gives it these `settings`.
    pub(crate) async fn define(&self, settings: &Settings) -> Result<(), Error> {
        if settings.has_two_lifetimes {
            return Err(Error::Refused("ERR a cache has either a time to live or a time to idle".into()));
        }
        let (named, caches) = (&*self.named, &self.named.host.state.caches);
        let words = Vec::from_iter(settings.words.iter().map(|(name, value)| format!("{name}={value}")));
        await_edits(named).await?;
        // One caller makes the change, which holds up all nodes, and the others find it done.
        let _alone = named.defining.lock().await;
        loop {
            let seen = caches.version();
            let db = match named.db().await {
                // CACHE SET holds up all nodes, and programs open their caches at every start.
                Ok(_) if has_settings(named, &words) && !named.host.state.cluster.has_open_change() => {
                    return Ok(());
                }
                Err(Error::UnknownCache(_)) if !settings.words.contains_key("db") => {
                    Some(format!("db={}", free_database(named).await?))
                }
                Ok(_) | Err(Error::UnknownCache(_)) => None,
                Err(error) => return Err(error),
            };
            let request = Request::new("CACHE").arg("SET").arg(&named.name).args(&words).args(db.as_slice());
            match call(named, 0, request).await {
                // Another node may have taken that database, or have made this cache and written to it.
                Err(Error::Refused(_) | Error::Unavailable(_)) if caches.version() != seen => {}
                result => return result.map(drop),
            }
        }
    }
}

/// Waits until a member has applied what is new in its directives, which may give the cache a database.
async fn await_edits(named: &Named) -> Result<(), Error> {
    let state = Arc::clone(&named.host.state);
    let applied = named.host.run(async move { timeout(REQUEST_TIMEOUT, state.declared.applied()).await });
    applied.await?.map_err(|_| Error::Unavailable("this node has not reached its cluster yet".into()))
}

/// Whether the `words` of a CACHE SET would change nothing.
fn has_settings(named: &Named, words: &[String]) -> bool {
    let present = named.host.state.config.named_caches();
    let mut wanted = present.clone();
    wanted.set(&named.name, &Vec::from_iter(words.iter().map(String::as_str))).is_ok()
        && wanted.iter().eq(present.iter())
}

/// The highest database that has neither a cache nor keys. It is never 0, where all other clients begin.
async fn free_database(named: &Named) -> Result<usize, Error> {
    let state = &named.host.state;
    let refuse = |why| {
        Err(Error::Refused(format!(
            "ERR the cache {:?} needs a database in its settings, as {why}",
            named.name
        )))
    };
    // Such a node starts with the caches of its directives alone, and would not find the saved keys of this one again.
    if !state.config.restores_cache(&named.name) && state.keeps_data() && !state.cluster.is_on() {
        return refuse(
            "this node saves data and has `cache` directives. If it was saved, the log of the start shows its database",
        );
    }
    // A database that is empty here may be another application's there.
    if !state.config.text(id::UPSTREAM).is_empty() {
        return refuse("this node has upstream servers");
    }
    for db in (1..state.keyspace.databases().min(MAX_CACHES)).rev() {
        if state.caches.named() & bit(db) == 0
            && integer(call(named, db, Request::new("DBSIZE")).await?)? == 0
        {
            return Ok(db);
        }
    }
    Err(Error::Refused(format!(
        "ERR no database is left for the cache {:?}: raise `databases`, up to {MAX_CACHES}",
        named.name
    )))
}

/// Runs a request in a database that need not be the cache's.
async fn call(named: &Named, db: usize, request: Request) -> Result<Reply, Error> {
    let reply = Connection::call_once(&named.host, db, request).await?;
    checked(reply.ok_or_else(|| Error::UnknownOutcome(CLOSED.into()))?)
}
