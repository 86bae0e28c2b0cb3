//! The tags, events, versions and locks of a typed cache.

use super::Cache;
use crate::cache::{Auto, Codec, Error, Events, Key, Lock, Match, Newer, Options, Version};
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

impl<K: Key, V, C> Cache<K, V, C> {
    /// The tags of `key`, sorted; none if there is no such key.
    pub async fn tags(&self, key: &K::Borrowed) -> Result<Vec<String>, Error> {
        self.untyped.tags_of(&K::to_bytes(key)).await
    }

    /// Replaces the tags of `key`; returns whether it exists.
    pub async fn set_tags(&self, key: &K::Borrowed, tags: &[&str]) -> Result<bool, Error> {
        self.untyped.retag(&K::to_bytes(key), tags).await
    }

    /// The keys with any or all of `tags`, from all nodes and in no order. Those that are no `K` are left out.
    pub async fn keys_tagged(&self, how: Match, tags: &[&str]) -> Result<Vec<K>, Error> {
        Ok(self.untyped.select(how, tags).await?.iter().filter_map(|key| K::from_bytes(key)).collect())
    }

    /// Removes the keys with any or all of `tags` on all nodes; returns how many they were. An empty list of tags selects no key.
    pub async fn remove_tagged(&self, how: Match, tags: &[&str]) -> Result<u64, Error> {
        self.untyped.remove_tagged(how, tags).await
    }

    /// Subscribes to the changes of every `K` whose bytes begin with `prefix`, whoever makes them; `""` gives all. This needs the
    /// directive `notify-keyspace-events KA`.
    pub async fn events(&self, prefix: impl AsRef<[u8]>) -> Result<Events<K>, Error> {
        self.untyped.subscribe(prefix.as_ref(), K::from_bytes).await
    }
}

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    /// The value of `key` and its version.
    pub async fn get_versioned(&self, key: &K::Borrowed) -> Result<Option<(V, Version)>, Error> {
        Ok(self.get_if_newer(key, Version::MISSING).await?.changed())
    }

    /// The value of `key`, unless it still has the version `known`.
    pub async fn get_if_newer(&self, key: &K::Borrowed, known: Version) -> Result<Newer<V>, Error> {
        self.untyped.read_newer(&K::to_bytes(key), known, |bytes| self.decode(bytes)).await
    }

    /// Stores `value` at `key` if that has the `expected` version, and returns the new one; else [`Error::Conflict`].
    /// The key keeps its lifetime and its tags, unless `options` has others.
    pub async fn set_if_version(
        &self,
        key: &K::Borrowed,
        expected: Version,
        value: &V,
        options: &Options,
    ) -> Result<Version, Error> {
        self.untyped.store(&K::to_bytes(key), expected, self.encode(value)?, options).await
    }

    /// Locks `key`, which need not exist, for at most `hold`. If it is locked, this waits for at most `wait` and then
    /// returns [`Error::Locked`]. Waiters of all nodes are served in order.
    pub async fn lock(
        &self,
        key: &K::Borrowed,
        hold: Duration,
        wait: Duration,
    ) -> Result<TypedLock<V, C>, Error>
    where
        C: Clone,
    {
        let lock = self.untyped.acquire(&K::to_bytes(key), hold, wait, &[]).await?;
        Ok(TypedLock { lock, codec: self.codec.clone(), value: PhantomData })
    }
}

/// A [`Lock`] that reads and writes with the codec of its cache. Dropping it ends the lock in the background.
#[must_use = "the lock ends when this is dropped"]
pub struct TypedLock<V, C = Auto> {
    lock: Lock,
    codec: C,
    value: PhantomData<fn() -> V>,
}

impl<V, C: Codec<V>> TypedLock<V, C> {
    /// The value that the key had when it was locked.
    pub fn value(&self) -> Result<Option<V>, Error> {
        self.lock.value.as_deref().map(|bytes| self.codec.decode(bytes).map_err(Error::Decode)).transpose()
    }

    /// Lets the lock last for `hold` from now.
    pub async fn renew(&self, hold: Duration) -> Result<(), Error> {
        self.lock.renew(hold).await
    }

    /// Ends the lock; [`Error::LockLost`] if it had already ended.
    pub async fn unlock(self) -> Result<(), Error> {
        self.lock.unlock().await
    }

    /// Stores `value` and ends the lock in one step, as [`Lock::set_and_unlock`] does.
    pub async fn set_and_unlock(self, value: &V, options: &Options) -> Result<(), Error> {
        self.lock.store(self.codec.encode(value).map_err(Error::Encode)?, options).await
    }
}

impl<V, C> fmt::Debug for TypedLock<V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock.fmt(f)
    }
}
