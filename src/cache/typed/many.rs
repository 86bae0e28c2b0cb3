//! Many keys at once. They travel in batches, so that no request holds up a node, however many there are.

use super::Cache;
use crate::cache::named::Named;
use crate::cache::request::{Request, array, integer, string};
use crate::cache::{Codec, Error, Key, Options};
use std::borrow::Borrow;

/// The most keys in a batch, and the bytes of values after which one ends.
pub(super) const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

impl<K: Key, V, C: Codec<V>> Cache<K, V, C> {
    /// The values of `keys`, in their order. This does not use the near cache, and a key that holds a collection counts as missing.
    pub async fn get_many(&self, keys: &[impl Borrow<K::Borrowed>]) -> Result<Vec<Option<V>>, Error> {
        let mut values = Vec::with_capacity(keys.len());
        for batch in keys.chunks(BATCH_KEYS) {
            let batch = Vec::from_iter(batch.iter().map(|key| K::to_bytes(key.borrow())));
            for (key, bytes) in batch.iter().zip(fetch(&self.untyped.named, &batch).await?) {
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

    /// Decodes one of many values, so its error names the `key`.
    pub(super) fn decode_at(&self, key: &[u8], bytes: &[u8]) -> Result<V, Error> {
        self.codec
            .decode(bytes)
            .map_err(|why| Error::Decode(format!("key \"{}\": {why}", key.escape_ascii()).into()))
    }
}

pub(super) async fn fetch(named: &Named, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Vec<u8>>>, Error> {
    array(named.read(Request::new("MGET").args(keys)).await?)?.into_iter().map(string).collect()
}
