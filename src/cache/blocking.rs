//! The typed API for programs without async code. Each method blocks its thread for what the async one of that name awaits.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = shoal::Node::builder().start_blocking()?;
//! let prices = node.open_blocking::<String, f64>("prices", &Default::default())?;
//! prices.set("tea", &3.5)?;
//! assert_eq!(prices.get("tea")?, Some(3.5));
//! node.shutdown_blocking()?;
//! # Ok(())
//! # }
//! ```

use super::{
    Auto, Codec, Computed, Error, Event, Key, Match, Newer, Op, Options, Ttl, TypedLock, Version, typed,
};
use futures_util::{Stream, StreamExt};
use std::borrow::Borrow;
use std::fmt;
use std::time::Duration;

/// A [`shoal::Cache`](crate::Cache) whose methods block. Clones are cheap.
pub struct Cache<K, V, C = Auto>(typed::Cache<K, V, C>);

/// A [`TypedLock`] whose methods block.
#[must_use = "the lock ends when this is dropped"]
#[derive(Debug)]
pub struct Lock<V, C = Auto>(TypedLock<V, C>);

/// Blocks this thread until `work` is done.
pub(crate) fn wait<T>(work: impl Future<Output = T>) -> T {
    // Within a task of tokio, a future that has used up its budget would wait for the scheduler that this blocks.
    pollster::block_on(tokio::task::unconstrained(work))
}

fn iterate<T>(mut stream: impl Stream<Item = T> + Unpin) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || wait(stream.next()))
}

macro_rules! waiting {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`shoal::Cache::", stringify!($name), "`](crate::Cache::", stringify!($name), ").")]
        pub fn $name(&self, $($arg: $type),*) -> Result<$result, Error> {
            wait(self.0.$name($($arg),*))
        }
    )*};
}

impl<K, V, C> typed::Cache<K, V, C> {
    /// A handle for threads that cannot await.
    pub fn blocking(self) -> Cache<K, V, C> {
        Cache(self)
    }
}

impl<K: Key, V, C> Cache<K, V, C> {
    /// Has it store and read values with another `codec`.
    #[must_use]
    pub fn with_codec<D: Codec<V>>(self, codec: D) -> Cache<K, V, D> {
        Cache(self.0.with_codec(codec))
    }

    /// See [`shoal::Cache::with_near_cache`](crate::Cache::with_near_cache).
    #[must_use]
    pub fn with_near_cache(self, max_bytes: usize) -> Self {
        Cache(self.0.with_near_cache(max_bytes))
    }

    /// The async handle of the same cache.
    pub fn as_async(&self) -> &typed::Cache<K, V, C> {
        &self.0
    }
}

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    waiting! {
        fn get(key: &K::Borrowed) -> Option<V>;
        fn contains_key(key: &K::Borrowed) -> bool;
        fn set(key: &K::Borrowed, value: &V) -> ();
        fn set_with(key: &K::Borrowed, value: &V, options: &Options) -> ();
        fn add(key: &K::Borrowed, value: &V, options: &Options) -> bool;
        fn remove(key: &K::Borrowed) -> bool;
        fn clear() -> ();
        fn entry_count() -> u64;
        fn get_many(keys: &[impl Borrow<K::Borrowed>]) -> Vec<Option<V>>;
        fn set_many(entries: &[(impl Borrow<K::Borrowed>, V)], options: &Options) -> ();
        fn remove_many(keys: &[impl Borrow<K::Borrowed>]) -> u64;
        fn ttl(key: &K::Borrowed) -> Ttl;
        fn expire(key: &K::Borrowed, ttl: Duration) -> bool;
        fn persist(key: &K::Borrowed) -> bool;
        fn update(key: &K::Borrowed, options: &Options, change: impl FnMut(Option<V>) -> V) -> V;
        fn modify(key: &K::Borrowed, options: &Options, choose: impl FnMut(Option<V>) -> Op<V>) -> Op<V>;
        fn tags(key: &K::Borrowed) -> Vec<String>;
        fn set_tags(key: &K::Borrowed, tags: &[&str]) -> bool;
        fn keys_tagged(how: Match, tags: &[&str]) -> Vec<K>;
        fn remove_tagged(how: Match, tags: &[&str]) -> u64;
        fn get_versioned(key: &K::Borrowed) -> Option<(V, Version)>;
        fn get_if_newer(key: &K::Borrowed, known: Version) -> Newer<V>;
        fn set_if_version(key: &K::Borrowed, expected: Version, value: &V, options: &Options) -> Version;
    }

    /// See [`shoal::Cache::get_or_compute`](crate::Cache::get_or_compute).
    pub fn get_or_compute<E: From<Error>>(
        &self,
        key: &K::Borrowed,
        options: &Options,
        compute: impl FnOnce() -> Result<V, E>,
    ) -> Result<V, E> {
        wait(self.0.get_or_compute(key, options, async { compute() }))
    }

    /// See [`shoal::Cache::get_or_compute_with`](crate::Cache::get_or_compute_with).
    pub fn get_or_compute_with<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
        &self,
        key: &K::Borrowed,
        options: &Options,
        compute: impl FnOnce() -> Result<Computed<V>, E>,
    ) -> Result<V, Error> {
        wait(self.0.get_or_compute_with(key, options, async { compute() }))
    }

    /// See [`shoal::Cache::lock`](crate::Cache::lock).
    pub fn lock(&self, key: &K::Borrowed, hold: Duration, max_wait: Duration) -> Result<Lock<V, C>, Error>
    where
        C: Clone,
    {
        wait(self.0.lock(key, hold, max_wait)).map(Lock)
    }

    /// See [`shoal::Cache::keys`](crate::Cache::keys).
    pub fn keys(&self) -> impl Iterator<Item = Result<K, Error>> {
        iterate(self.0.keys())
    }

    /// See [`shoal::Cache::entries`](crate::Cache::entries).
    pub fn entries(&self) -> impl Iterator<Item = Result<(K, V), Error>> {
        iterate(self.0.entries())
    }

    /// See [`shoal::Cache::events`](crate::Cache::events).
    pub fn events<P: AsRef<[u8]>>(
        &self,
        prefix: P,
    ) -> Result<impl Iterator<Item = Result<Event<K>, Error>> + use<K, V, C, P>, Error> {
        wait(self.0.events(prefix)).map(iterate)
    }
}

impl<K: Key> Cache<K, i64> {
    waiting! {
        fn incr(key: &K::Borrowed, by: i64) -> i64;
        fn incr_with_ttl(key: &K::Borrowed, by: i64, ttl: Duration) -> i64;
    }
}

impl<V, C: Codec<V>> Lock<V, C> {
    /// See [`TypedLock::value`].
    pub fn value(&self) -> Result<Option<V>, Error> {
        self.0.value()
    }

    /// See [`TypedLock::renew`].
    pub fn renew(&self, hold: Duration) -> Result<(), Error> {
        wait(self.0.renew(hold))
    }

    /// See [`TypedLock::unlock`].
    pub fn unlock(self) -> Result<(), Error> {
        wait(self.0.unlock())
    }

    /// See [`TypedLock::set_and_unlock`].
    pub fn set_and_unlock(self, value: &V, options: &Options) -> Result<(), Error> {
        wait(self.0.set_and_unlock(value, options))
    }
}

impl<K, V, C: Clone> Clone for Cache<K, V, C> {
    fn clone(&self) -> Self {
        Cache(self.0.clone())
    }
}

impl<K, V, C> fmt::Debug for Cache<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
