//! Visits all keys of a cache, in batches.

use super::Cache;
use super::many::{BATCH_KEYS, fetch};
use crate::cache::feed::{Feed, Source};
use crate::cache::named::Named;
use crate::cache::request::{Request, array, pair, string};
use crate::cache::{Auto, Codec, Error, Key};
use futures_util::{Stream, StreamExt};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    /// The keys of all nodes, in no order. Those that are no `K` or hold a collection are left out.
    ///
    /// A key that exists all the while comes at least once. It may come twice if many keys are removed, or a node joins or fails.
    pub fn keys(&self) -> Keys<'_, K, V, C> {
        Keys { cache: self, feed: Feed::new(self.scan()) }
    }

    /// The [`keys`](Cache::keys) with their values. Reading them counts as a use, and so renews sliding lifetimes.
    pub fn entries(&self) -> Entries<'_, K, V, C> {
        Entries { cache: self, feed: Feed::new(ValueScan { keys: self.scan(), values: Vec::new() }) }
    }

    fn scan(&self) -> Scan {
        let named = Arc::clone(&self.untyped.named);
        Scan {
            named,
            is_wanted: |key| K::from_bytes(key).is_some(),
            cursor: Some(b"0".into()),
            batch: Vec::new(),
        }
    }
}

/// The keys of a cache, also as a [`Stream`]: see [`Cache::keys`].
#[must_use = "nothing is read until `next` is called"]
pub struct Keys<'c, K, V, C = Auto> {
    cache: &'c Cache<K, V, C>,
    feed: Feed<Vec<u8>>,
}

impl<K: Key, V, C> Keys<'_, K, V, C> {
    /// The next key; `None` at the end. No key is skipped if this fails or is cancelled.
    pub async fn next(&mut self) -> Result<Option<K>, Error> {
        self.feed.resume();
        StreamExt::next(self).await.transpose()
    }
}

impl<K: Key, V, C> Stream for Keys<'_, K, V, C> {
    type Item = Result<K, Error>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let key = ready!(self.feed.poll(task)?);
        Poll::Ready(key.and_then(|key| K::from_bytes(&key)).map(Ok))
    }
}

/// The keys and values of a cache, also as a [`Stream`]: see [`Cache::entries`].
#[must_use = "nothing is read until `next` is called"]
pub struct Entries<'c, K, V, C = Auto> {
    cache: &'c Cache<K, V, C>,
    feed: Feed<(Vec<u8>, Vec<u8>)>,
}

impl<K: Key, V, C: Codec<V>> Entries<'_, K, V, C> {
    /// The next key and its value; `None` at the end. After an [`Error::Decode`] it goes on with the following key.
    pub async fn next(&mut self) -> Result<Option<(K, V)>, Error> {
        self.feed.resume();
        StreamExt::next(self).await.transpose()
    }
}

impl<K: Key, V, C: Codec<V>> Stream for Entries<'_, K, V, C> {
    type Item = Result<(K, V), Error>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some((key, bytes)) = ready!(self.feed.poll(task)?) else { return Poll::Ready(None) };
        let value = self.cache.decode_at(&key, &bytes)?;
        Poll::Ready(K::from_bytes(&key).map(|key| Ok((key, value))))
    }
}

struct Scan {
    named: Arc<Named>,
    is_wanted: fn(&[u8]) -> bool,
    /// That of SCAN; `None` at the end.
    cursor: Option<Vec<u8>>,
    /// The keys that come next, from the last.
    batch: Vec<Vec<u8>>,
}

impl Scan {
    /// Scans until the batch has a key, or there are no more.
    async fn fill(&mut self) -> Result<(), Error> {
        while let Some(cursor) = self.cursor.as_ref().filter(|_| self.batch.is_empty()) {
            let scan =
                || Request::new("SCAN").arg(cursor).args(&["TYPE", "string", "COUNT"]).number(BATCH_KEYS);
            let [cursor, keys] = pair(match self.named.read(scan().arg("KEEPSTALE")).await {
                // In proxy mode the upstream servers answer, which lack that option. Any other refusal just comes again.
                Err(Error::Refused(_)) => self.named.read(scan()).await?,
                reply => reply?,
            })?;
            for key in array(keys)? {
                self.batch.extend(string(key)?.filter(|key| (self.is_wanted)(key)));
            }
            self.cursor = string(cursor)?.filter(|cursor| cursor != b"0");
        }
        Ok(())
    }
}

impl Source for Scan {
    type Item = Vec<u8>;

    async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.fill().await?;
        Ok(self.batch.pop())
    }
}

struct ValueScan {
    keys: Scan,
    /// Empty, or one for each key of the batch.
    values: Vec<Option<Vec<u8>>>,
}

impl Source for ValueScan {
    type Item = (Vec<u8>, Vec<u8>);

    async fn next(&mut self) -> Result<Option<Self::Item>, Error> {
        loop {
            self.keys.fill().await?;
            if self.keys.batch.is_empty() {
                return Ok(None);
            }
            if self.values.is_empty() {
                self.values = fetch(&self.keys.named, &self.keys.batch).await?;
            }
            // The key may have gone since the scan.
            if let Some(entry) = self.keys.batch.pop().zip(self.values.pop().flatten()) {
                return Ok(Some(entry));
            }
        }
    }
}

impl<K, V, C> fmt::Debug for Keys<'_, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keys").field(self.cache).finish_non_exhaustive()
    }
}

impl<K, V, C> fmt::Debug for Entries<'_, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Entries").field(self.cache).finish_non_exhaustive()
    }
}
