//! The caches of a program that embeds a node.
//!
//! There are two handles. [`shoal::Cache<K, V>`](crate::Cache) has one type of keys and one of values, and suits most uses. The untyped
//! [`Cache`] of this module takes any serde type at each call. [`blocking`] is for programs without async code.
//!
//! A handle is a client of its node, with all that is promised to clients: a write returns once the replicas have it,
//! requests wait through a failover, and the cache's settings apply. It needs no socket and no password. Its futures
//! are `Send`, and use no feature of the caller's runtime.
//!
//! ```
//! use shoal::cache::{Error, Match, Options};
//! use std::time::Duration;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let mut config = shoal::config::Config::default();
//! # for (name, value) in [("port", "0"), ("memcached-port", "0"), ("cache", "shop db=1")] {
//! #     config.set(name, value)?;
//! # }
//! # let node = shoal::Node::start(config)?;
//! let shop = node.cache("shop");
//!
//! // However many tasks of however many nodes ask, one of them renders the page.
//! let options = Options::new().ttl(Duration::from_secs(60)).tag("product:7");
//! let render = async { Ok::<_, Error>("<h1>Tea</h1>".to_string()) };
//! assert_eq!(shop.get_or_compute("page:/tea", &options, render).await?, "<h1>Tea</h1>");
//! assert_eq!(shop.remove_tagged(Match::Any, &["product:7"]).await?, 1);
//!
//! // No concurrent update is lost.
//! assert_eq!(shop.update("sold", &Options::new(), |sold: Option<u64>| sold.unwrap_or(0) + 3).await?, 3);
//!
//! // Held for at most ten seconds, and awaited for at most one.
//! let lock = shop.lock("sold", Duration::from_secs(10), Duration::from_secs(1)).await?;
//! let sold: u64 = lock.value()?.unwrap_or(0);
//! lock.set_and_unlock(&(sold - 1), &Options::new()).await?;
//! assert_eq!(shop.get("sold").await?, Some(2));
//! # Ok(())
//! # }
//! ```
//!
//! # Values
//!
//! By default, what serializes as a string or as bytes is stored as it is, and all else as JSON. So `redis-cli` and programs in other
//! languages see `hello`, `42` and `{"items":["tea"]}`, and any value can be read as `Vec<u8>`. A string is quoted only if its type could
//! otherwise return as something else, such as an untagged enum that holds `"1"`.
//!
//! The limits of JSON apply: keys of maps are strings or numbers, and a write fails if its value has NaN, infinity or `Some(None)`,
//! which would become `null`. Another [`Codec`] avoids these limits.
//!
//! # Cancellation
//!
//! Every future may be dropped. A write that is dropped takes effect wholly or not at all, and leaves no lock behind.

pub mod blocking;
mod codec;
mod compute;
pub(crate) mod connection;
mod error;
mod events;
mod feed;
pub(crate) mod host;
mod key;
mod local;
mod lock;
mod named;
mod near;
pub(crate) mod request;
#[cfg(any(feature = "tower-sessions", test))]
mod sessions;
mod settings;
mod tags;
mod turns;
pub(crate) mod typed;
mod value;
mod versions;

pub use codec::{Auto, Codec, CodecError, Json, Postcard};
pub use compute::Computed;
pub use error::Error;
pub use events::{Event, Events};
pub use key::Key;
pub use lock::Lock;
pub(crate) use named::Handles;
pub use near::NearCacheStats;
pub use request::Options;
#[cfg(any(feature = "tower-sessions", test))]
pub use sessions::SessionStore;
pub use settings::{Eviction, Settings};
pub use tags::Match;
pub use typed::{Entries, Keys, Ttl, TypedLock};
pub use versions::{Newer, Op, Version};

use local::Local;
use named::{Changes, Named};
use near::Near;
use request::{Request, integer, string};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_protocol::resp::Reply;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// An untyped handle to a named cache, which [`Node::cache`](crate::Node::cache) gives. Clones are cheap.
///
/// Once the node has stopped, all methods return [`Error::Stopped`]; its memory is freed with the last handle.
#[derive(Clone)]
pub struct Cache {
    named: Arc<Named>,
    /// The near cache, if this handle reads from it.
    near: Option<Arc<Near>>,
}

impl Cache {
    /// The name of the cache.
    pub fn name(&self) -> &str {
        &self.named.name
    }

    /// The database that a Redis client selects to reach the cache.
    pub async fn database(&self) -> Result<usize, Error> {
        self.named.db().await
    }

    /// A handle whose [`get`](Cache::get) keeps values of other nodes in a near cache of `max_bytes`.
    ///
    /// A change through any handle of this node shows at once. Other changes show when their invalidation arrives,
    /// usually within a millisecond; if the link to a node fails, once that is noticed. No value is returned after its
    /// expiry, or while this node has no lease.
    ///
    /// All such handles of a cache share one near cache, which has the size that was given last and does not count
    /// against `maxmemory`. It keeps no value of more than a sixteenth of its size.
    #[must_use]
    pub fn with_near_cache(&self, max_bytes: usize) -> Cache {
        if self.named.host.check_process().is_err() {
            return self.clone();
        }
        let near = self.named.near.get_or_init(|| Arc::new(Near::new(&self.named.host.state)));
        near.resize(max_bytes);
        Cache { named: Arc::clone(&self.named), near: Some(Arc::clone(near)) }
    }

    /// The figures of the near cache; all 0 if there is none.
    pub fn near_cache_stats(&self) -> NearCacheStats {
        let near = self.named.near.get().filter(|_| self.named.host.check_process().is_ok());
        near.map(|near| near.stats()).unwrap_or_default()
    }

    /// The value of `key`. A key of this node is read on the caller's thread.
    pub async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, Error> {
        self.read(key.as_bytes(), value::decode).await
    }

    /// [`Cache::get`] for any key and format.
    #[inline]
    async fn read<T>(
        &self,
        key: &[u8],
        decode: impl Fn(&[u8]) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let db = match self.named.known_db()? {
            Some(db) => db,
            None => Box::pin(self.named.db()).await?,
        };
        let read = match self.named.host.readers.read(db, key, &decode) {
            Local::Done(value) => return value,
            Local::Elsewhere => {
                if let Some(bytes) = self.near.as_ref().and_then(|near| near.get(key)) {
                    return decode(&bytes).map(Some);
                }
                Box::pin(self.fetch(key, self.near.as_deref(), None))
            }
            Local::Unconfirmed(read) => Box::pin(self.fetch(key, None, Some(read))),
            Local::Busy => Box::pin(self.fetch(key, None, None)),
        };
        read.await?.as_deref().map(decode).transpose()
    }

    /// The part of [`Cache::get`] that has to wait.
    async fn fetch(
        &self,
        key: &[u8],
        near: Option<&Near>,
        read: Option<local::Unconfirmed>,
    ) -> Result<Option<Vec<u8>>, Error> {
        if let Some(read) = read
            && let Some(reply) = self.named.host.run(read.confirmed()).await?
        {
            return string(reply);
        }
        match near {
            Some(near) => near.fetch(&self.named, key).await,
            None => string(self.named.read(Request::new("GET").arg(key)).await?),
        }
    }

    /// Stores `value` at `key`, without tags and for the cache's default lifetime.
    pub async fn set<T: Serialize + ?Sized>(&self, key: &str, value: &T) -> Result<(), Error> {
        self.set_with(key, value, &Options::new()).await
    }

    /// Stores `value` at `key`, with the lifetime and the tags of `options` in place of the old ones.
    pub async fn set_with<T: Serialize + ?Sized>(
        &self,
        key: &str,
        value: &T,
        options: &Options,
    ) -> Result<(), Error> {
        self.put(key.as_bytes(), value::encode(value)?, &[], options).await.map(drop)
    }

    /// Stores `value` at `key` unless the key exists; returns whether it has.
    pub async fn add<T: Serialize + ?Sized>(
        &self,
        key: &str,
        value: &T,
        options: &Options,
    ) -> Result<bool, Error> {
        self.put(key.as_bytes(), value::encode(value)?, &[b"NX"], options).await
    }

    /// Runs a SET with these words as its `condition`; returns whether that held.
    async fn put(
        &self,
        key: &[u8],
        value: Vec<u8>,
        condition: &[&[u8]],
        options: &Options,
    ) -> Result<bool, Error> {
        self.named.check_size(&value).await?;
        let request = Request::new("SET").arg(key).arg(value).args(condition).options(options);
        Ok(self.named.write(request, Changes::Key(key)).await? != Reply::Null)
    }

    /// Lets `key` live for `ttl` from now; returns whether it exists.
    pub async fn expire(&self, key: &str, ttl: Duration) -> Result<bool, Error> {
        self.change("PEXPIRE", key.as_bytes(), Some(ttl)).await
    }

    /// Removes `key`; returns whether it existed.
    pub async fn remove(&self, key: &str) -> Result<bool, Error> {
        self.change("DEL", key.as_bytes(), None).await
    }

    /// Runs a `command` that takes a key and perhaps a `time`; returns whether it has changed the key.
    async fn change(&self, command: &str, key: &[u8], time: Option<Duration>) -> Result<bool, Error> {
        let request = time.into_iter().fold(Request::new(command).arg(key), Request::millis);
        Ok(integer(self.named.write(request, Changes::Key(key)).await?)? == 1)
    }

    /// Removes all keys of the cache, on all nodes.
    pub async fn clear(&self) -> Result<(), Error> {
        self.named.write(Request::new("FLUSHDB").arg("ASYNC"), Changes::Any).await.map(drop)
    }
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("name", &self.name()).finish_non_exhaustive()
    }
}
