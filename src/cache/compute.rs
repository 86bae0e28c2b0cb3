//! Get-or-compute: one computation of a missing value, however many ask for it.
//!
//! The tasks of a node take turns, and nodes take the key's lock. That is short, so that others soon take over from a
//! node that dies, and a worker renews it for as long as the computation lasts.

use super::lock::Lock;
use super::{Auto, Cache, Codec, Error, Options};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the lock lasts without a renewal.
const HOLD: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

impl Cache {
    /// The value of `key`. If there is none, or it cannot be decoded as the type has changed, this
    /// awaits `compute` and stores its result with `options`.
    ///
    /// Of all callers on all nodes, one computes and the others wait for its value. If it fails, panics or is
    /// cancelled, the next one computes; if its node dies, after at most three seconds. A value that somebody sets
    /// meanwhile is not overwritten. If `key` is removed meanwhile, the result is returned and not stored, as it may be out of
    /// date. A removal by tags does not count, as the key has no tags yet. `compute` must not itself ask for `key`, or lock it.
    ///
    /// A result that is larger than the whole cache is returned and not stored. A full cache that may not evict gives [`Error::OutOfMemory`].
    pub async fn get_or_compute<T, E>(
        &self,
        key: &str,
        options: &Options,
        compute: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: From<Error>,
    {
        self.read_or_compute(key.as_bytes(), &Auto, options, compute).await
    }

    /// [`Cache::get_or_compute`] for any key and `codec`.
    pub(super) async fn read_or_compute<T, E: From<Error>>(
        &self,
        key: &[u8],
        codec: &impl Codec<T>,
        options: &Options,
        compute: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let decode = |bytes: &[u8]| Ok(codec.decode(bytes).ok());
        if let Some(value) = self.read(key, decode).await?.flatten() {
            return Ok(value);
        }
        let turn = self.named.computations.take(key).await;
        if turn.has_waited
            && let Some(value) = self.read(key, decode).await?.flatten()
        {
            return Ok(value);
        }
        let mut lock = self.acquire(key, HOLD, Duration::MAX).await?;
        if let Some(value) = lock.value.as_deref().and_then(|bytes| codec.decode(bytes).ok()) {
            return Ok(value);
        }
        let _renewing = self.keep_renewing(&lock);
        let value = compute.await?;
        let bytes = codec.encode(&value).map_err(Error::Encode)?;
        if let Err(Error::OutOfMemory(_)) = self.named.check_size(&bytes).await {
            return Ok(value);
        }
        let stored = match lock.value.take() {
            Some(unreadable) => self.put(key, bytes, &[b"IFEQ", &unreadable], options).await.map(drop),
            None => lock.end(lock.filling(&bytes, options)).await,
        };
        match stored {
            Ok(()) | Err(Error::Conflict | Error::LockLost) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(value)
    }

    /// Renews `lock` until the result is dropped.
    fn keep_renewing(&self, lock: &Lock) -> oneshot::Sender<()> {
        let ((renewing, mut ended), holder) = (oneshot::channel(), lock.holder().clone());
        self.named.host.spawn(async move {
            while timeout(RENEW_INTERVAL, &mut ended).await.is_err() {
                if let Err(Error::LockLost) = holder.renew(HOLD).await {
                    break;
                }
            }
        });
        renewing
    }
}
