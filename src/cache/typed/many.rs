//! Many keys at once, and all keys. They travel in batches, so that no request holds up a node, however many there are.

use super::Cache;
use crate::cache::request::{Request, array, integer, pair, string};
use crate::cache::{Auto, Codec, Error, Key, Options};
use std::borrow::Borrow;
use std::fmt;

/// The most keys in a batch, and the bytes of values after which one ends.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    /// The values of `keys`, in their order. This does not use the near cache, and a key that holds a collection counts as missing.
    pub async fn get_many(&self, keys: &[impl Borrow<K::Borrowed>]) -> Result<Vec<Option<V>>, Error> {
        let mut values = Vec::with_capacity(keys.len());
        for batch in keys.chunks(BATCH_KEYS) {
            let batch = Vec::from_iter(batch.iter().map(|key| K::to_bytes(key.borrow())));
            for (key, bytes) in batch.iter().zip(self.fetch(&batch).await?) {
                values.push(bytes.map(|bytes| self.decode_at(key, &bytes)).transpose()?);
            }
        }
        Ok(values)
    }

    /// Stores each value at its key, with these `options`. That is not atomic: after an error, any of them may be stored.
    pub async fn set_many(
        &self,
        entries: &[(impl Borrow<K::Borrowed>, V)],
        options: &Options,
    ) -> Result<(), Error> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (key, value) in entries {
            if batch.len() == BATCH_KEYS || bytes >= BATCH_BYTES {
                self.untyped.named.write_each(&std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            let value = self.encode(value)?;
            self.untyped.named.check_size(&value).await?;
            bytes += value.len();
            batch.push(Request::new("SET").arg(K::to_bytes(key.borrow())).arg(value).options(options));
        }
        self.untyped.named.write_each(&batch).await.map(drop)
    }

    /// Removes `keys`; returns how many existed. That is not atomic: after an error, any of them may be removed.
    pub async fn remove_many(&self, keys: &[impl Borrow<K::Borrowed>]) -> Result<u64, Error> {
        let mut removed = 0;
        for batch in keys.chunks(BATCH_KEYS) {
            let batch =
                Vec::from_iter(batch.iter().map(|key| Request::new("DEL").arg(K::to_bytes(key.borrow()))));
            for reply in self.untyped.named.write_each(&batch).await? {
                removed += integer(reply)?.unsigned_abs();
            }
        }
        Ok(removed)
    }

    /// The keys of all nodes, in no order. Those that are no `K` or hold a collection are left out.
    ///
    /// A key that exists all the while comes at least once. It may come twice if many keys are removed, or a node joins or fails.
    pub fn keys(&self) -> Keys<'_, K, V, C> {
        Keys { cache: self, cursor: Some(b"0".into()), batch: Vec::new() }
    }

    /// The [`keys`](Cache::keys) with their values. Reading them counts as a use, and so renews sliding lifetimes.
    pub fn entries(&self) -> Entries<'_, K, V, C> {
        Entries { keys: self.keys(), values: Vec::new() }
    }

    /// Decodes one of many values, so its error names the `key`.
    fn decode_at(&self, key: &[u8], bytes: &[u8]) -> Result<V, Error> {
        self.codec
            .decode(bytes)
            .map_err(|why| Error::Decode(format!("key \"{}\": {why}", key.escape_ascii()).into()))
    }

    async fn fetch(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let request = Request::new("MGET").args(keys);
        array(self.untyped.named.read(request).await?)?.into_iter().map(string).collect()
    }
}

/// The keys of a cache: see [`Cache::keys`].
#[must_use = "nothing is read until `next` is called"]
pub struct Keys<'c, K, V, C = Auto> {
    cache: &'c Cache<K, V, C>,
    /// That of SCAN; `None` at the end.
    cursor: Option<Vec<u8>>,
    /// The keys that come next, from the last.
    batch: Vec<Vec<u8>>,
}

impl<K: Key, V, C> Keys<'_, K, V, C> {
    /// The next key; `None` at the end. No key is skipped if this fails or is cancelled.
    pub async fn next(&mut self) -> Result<Option<K>, Error> {
        self.fill().await?;
        Ok(self.batch.pop().and_then(|key| K::from_bytes(&key)))
    }

    /// Scans until the batch has a key, or there are no more.
    async fn fill(&mut self) -> Result<(), Error> {
        while let Some(cursor) = self.cursor.as_ref().filter(|_| self.batch.is_empty()) {
            let scan =
                || Request::new("SCAN").arg(cursor).args(&["TYPE", "string", "COUNT"]).number(BATCH_KEYS);
            let named = &self.cache.untyped.named;
            let [cursor, keys] = pair(match named.read(scan().arg("KEEPSTALE")).await {
                // In proxy mode the upstream servers answer, which lack that option. Any other refusal just comes again.
                Err(Error::Refused(_)) => named.read(scan()).await?,
                reply => reply?,
            })?;
            for key in array(keys)? {
                self.batch.extend(string(key)?.filter(|key| K::from_bytes(key).is_some()));
            }
            self.cursor = string(cursor)?.filter(|cursor| cursor != b"0");
        }
        Ok(())
    }
}

/// The keys and values of a cache: see [`Cache::entries`].
#[must_use = "nothing is read until `next` is called"]
pub struct Entries<'c, K, V, C = Auto> {
    keys: Keys<'c, K, V, C>,
    /// Empty, or one for each key of the batch.
    values: Vec<Option<Vec<u8>>>,
}

impl<K: Key, V, C: Codec<V>> Entries<'_, K, V, C> {
    /// The next key and its value; `None` at the end. After an [`Error::Decode`] it goes on with the following key.
    pub async fn next(&mut self) -> Result<Option<(K, V)>, Error> {
        loop {
            self.keys.fill().await?;
            if self.keys.batch.is_empty() {
                return Ok(None);
            }
            if self.values.is_empty() {
                self.values = self.keys.cache.fetch(&self.keys.batch).await?;
            }
            // The key may have gone since the scan.
            if let Some((key, bytes)) = self.keys.batch.pop().zip(self.values.pop().flatten()) {
                return Ok(K::from_bytes(&key).zip(Some(self.keys.cache.decode_at(&key, &bytes)?)));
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
        f.debug_tuple("Entries").field(self.keys.cache).finish_non_exhaustive()
    }
}
