//! [`Cache<K, V>`](Cache): a handle that knows the types of its keys and values. It turns both into bytes for an untyped one.

mod items;
mod many;
mod scan;

pub use items::TypedLock;
pub use scan::{Entries, Keys};

use super::named::Changes;
use super::request::{Request, integer};
use super::{Auto, Codec, Computed, Error, Key, Op, Options};
use futures_util::TryFutureExt;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

/// A cache with keys of the type `K` and values of the type `V`, which [`Node::open`](crate::Node::open) gives. Clones are cheap.
///
/// ```
/// use shoal::cache::{Options, Postcard};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = shoal::Node::builder().start().await?;
/// let places = node.open::<u64, (f64, f64)>("places").await?.with_codec(Postcard);
///
/// places.set_many(&[(1, (52.5, 13.4)), (2, (48.9, 2.4))], &Options::new()).await?;
/// assert_eq!(places.get_many(&[2, 3]).await?, [Some((48.9, 2.4)), None]);
///
/// let mut entries = places.entries();
/// while let Some((id, place)) = entries.next().await? {
///     assert_eq!(places.get(&id).await?, Some(place));
/// }
/// # Ok(())
/// # }
/// ```
pub struct Cache<K, V, C = Auto> {
    untyped: super::Cache,
    codec: C,
    types: PhantomData<fn() -> (K, V)>,
}

/// How long a key has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// There is no such key.
    Missing,
    /// The key does not expire.
    Unlimited,
    /// The key expires after this time.
    Left(Duration),
}

impl super::Cache {
    /// A handle to the same cache with these types of keys and values.
    pub fn typed<K: Key, V>(&self) -> Cache<K, V> {
        Cache { untyped: self.clone(), codec: Auto, types: PhantomData }
    }
}

impl<K: Key, V, C> Cache<K, V, C> {
    /// Has it store and read values with another `codec`.
    #[must_use]
    pub fn with_codec<D: Codec<V>>(self, codec: D) -> Cache<K, V, D> {
        Cache { untyped: self.untyped, codec, types: PhantomData }
    }

    /// Has [`get`](Cache::get) keep values of other nodes in a [near cache](super::Cache::with_near_cache) of `max_bytes`.
    #[must_use]
    pub fn with_near_cache(self, max_bytes: usize) -> Self {
        Cache { untyped: self.untyped.with_near_cache(max_bytes), ..self }
    }

    /// The figures of the near cache; all 0 if there is none.
    pub fn near_cache_stats(&self) -> super::NearCacheStats {
        self.untyped.near_cache_stats()
    }

    /// A handle for values of any type. Its keys are strings and its codec is [`Auto`], so another codec cannot read what it writes.
    pub fn untyped(&self) -> &super::Cache {
        &self.untyped
    }

    /// Whether `key` exists. That is no use of it, and so renews no lifetime.
    pub async fn contains_key(&self, key: &K::Borrowed) -> Result<bool, Error> {
        Ok(self.ttl(key).await? != Ttl::Missing)
    }

    /// Removes `key`; returns whether it existed.
    pub async fn remove(&self, key: &K::Borrowed) -> Result<bool, Error> {
        self.untyped.change("DEL", &K::to_bytes(key), None).await
    }

    /// How long `key` has left.
    pub async fn ttl(&self, key: &K::Borrowed) -> Result<Ttl, Error> {
        Ok(match integer(self.untyped.named.read(Request::new("PTTL").arg(K::to_bytes(key))).await?)? {
            ..=-2 => Ttl::Missing,
            -1 => Ttl::Unlimited,
            left_ms => Ttl::Left(Duration::from_millis(left_ms.unsigned_abs())),
        })
    }

    /// Lets `key` live for `ttl` from now; returns whether it exists.
    pub async fn expire(&self, key: &K::Borrowed, ttl: Duration) -> Result<bool, Error> {
        self.untyped.change("PEXPIRE", &K::to_bytes(key), Some(ttl)).await
    }

    /// Lets `key` live until it is written again; returns whether it had a lifetime.
    pub async fn persist(&self, key: &K::Borrowed) -> Result<bool, Error> {
        self.untyped.change("PERSIST", &K::to_bytes(key), None).await
    }

    /// The number of keys on all nodes, including those that have expired and are not yet removed.
    pub async fn entry_count(&self) -> Result<u64, Error> {
        Ok(integer(self.untyped.named.read(Request::new("DBSIZE")).await?)?.unsigned_abs())
    }

    /// Removes all keys of the cache, on all nodes.
    pub async fn clear(&self) -> Result<(), Error> {
        self.untyped.clear().await
    }
}

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    /// The value of `key`. A key of this node is read on the caller's thread. Every call decodes the value anew.
    pub async fn get(&self, key: &K::Borrowed) -> Result<Option<V>, Error> {
        self.untyped.read(&K::to_bytes(key), |bytes| self.decode(bytes)).await
    }

    /// Stores `value` at `key`, without tags and for the cache's default lifetime.
    pub async fn set(&self, key: &K::Borrowed, value: &V) -> Result<(), Error> {
        self.set_with(key, value, &Options::new()).await
    }

    /// Stores `value` at `key`, with the lifetime and the tags of `options` in place of the old ones.
    pub async fn set_with(&self, key: &K::Borrowed, value: &V, options: &Options) -> Result<(), Error> {
        self.untyped.put(&K::to_bytes(key), self.encode(value)?, &[], options).await.map(drop)
    }

    /// Stores `value` at `key` unless the key exists; returns whether it has.
    pub async fn add(&self, key: &K::Borrowed, value: &V, options: &Options) -> Result<bool, Error> {
        self.untyped.put(&K::to_bytes(key), self.encode(value)?, &[b"NX"], options).await
    }

    /// The value of `key`. If there is none of this type, one caller in the whole cluster awaits `compute` and stores its result with
    /// `options`. [The untyped method](super::Cache::get_or_compute) has the details.
    pub async fn get_or_compute<E: From<Error>>(
        &self,
        key: &K::Borrowed,
        options: &Options,
        compute: impl Future<Output = Result<V, E>>,
    ) -> Result<V, E> {
        self.untyped
            .read_or_compute(&K::to_bytes(key), &self.codec, options, compute.map_ok(Computed::Store), |_| {
                None
            })
            .await
    }

    /// [`get_or_compute`](Cache::get_or_compute) for a computation that decides whether its value is stored. If it fails, its
    /// caller and all that wait at this node get its error in [`Error::ComputeFailed`].
    pub async fn get_or_compute_with<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
        &self,
        key: &K::Borrowed,
        options: &Options,
        compute: impl Future<Output = Result<Computed<V>, E>>,
    ) -> Result<V, Error> {
        let compute = compute.map_err(|cause| Error::ComputeFailed(Some(cause.into().into())));
        let cause =
            |error: &Error| if let Error::ComputeFailed(cause) = error { cause.clone() } else { None };
        self.untyped.read_or_compute(&K::to_bytes(key), &self.codec, options, compute, cause).await
    }

    /// Replaces the value of `key` by what `change` makes of it, and returns that. If somebody else changes the key in
    /// between, `change` is called again with their value. The key keeps its lifetime and its tags, unless `options`
    /// has others.
    pub async fn update(
        &self,
        key: &K::Borrowed,
        options: &Options,
        change: impl FnMut(Option<V>) -> V,
    ) -> Result<V, Error> {
        self.untyped.replace(&K::to_bytes(key), &self.codec, options, change).await
    }

    /// [`update`](Cache::update) that may also remove the key or leave it alone. Returns what it has done.
    pub async fn modify(
        &self,
        key: &K::Borrowed,
        options: &Options,
        choose: impl FnMut(Option<V>) -> Op<V>,
    ) -> Result<Op<V>, Error> {
        self.untyped.modify(&K::to_bytes(key), &self.codec, options, choose).await
    }

    fn encode(&self, value: &V) -> Result<Vec<u8>, Error> {
        self.codec.encode(value).map_err(Error::Encode)
    }

    #[inline]
    fn decode(&self, bytes: &[u8]) -> Result<V, Error> {
        self.codec.decode(bytes).map_err(Error::Decode)
    }
}

impl<K: Key> Cache<K, i64> {
    /// Adds `by`, which may be negative, to the counter at `key`, and returns the sum. A missing counter is 0.
    pub async fn incr(&self, key: &K::Borrowed, by: i64) -> Result<i64, Error> {
        let key = K::to_bytes(key);
        integer(
            self.untyped.named.write(Request::new("INCRBY").arg(&key).number(by), Changes::Key(&key)).await?,
        )
    }

    /// [`incr`](Cache::incr), which also gives a counter without a lifetime of its own this `ttl`, as a rate limit needs it.
    pub async fn incr_with_ttl(&self, key: &K::Borrowed, by: i64, ttl: Duration) -> Result<i64, Error> {
        let key = K::to_bytes(key);
        let request =
            Request::new("INCREX").arg(&key).arg("BYINT").number(by).arg("PX").millis(ttl).arg("ENX");
        let [sum, added] =
            super::request::pair(self.untyped.named.write(request, Changes::Key(&key)).await?)?;
        // Unlike INCRBY, this command answers an overflow by adding nothing.
        if integer(added)? == by {
            integer(sum)
        } else {
            Err(Error::Refused("ERR increment or decrement would overflow".into()))
        }
    }
}

impl<K, V, C: Clone> Clone for Cache<K, V, C> {
    fn clone(&self) -> Self {
        Cache { untyped: self.untyped.clone(), codec: self.codec.clone(), types: PhantomData }
    }
}

impl<K, V, C> fmt::Debug for Cache<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.untyped.fmt(f)
    }
}
