//! Get-or-compute: one computation of a missing value, however many ask for it.
//!
//! The tasks of a node take turns, and nodes take the key's lock. That is short, so that others soon take over from a
//! node that dies, and a worker renews it for as long as the computation lasts.

use super::lock::Lock;
use super::versions::{Version, conditional_set};
use super::{Cache, Error, Options};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the lock lasts without a renewal.
const HOLD: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

impl Cache {
    /// The value of `key`. If there is none, this awaits `compute` and stores its result with `options`.
    ///
    /// Of all callers on all nodes, one computes and the others wait for its value. If it fails, panics or is
    /// cancelled, the next one computes; if its node dies, after at most three seconds. A value that somebody sets
    /// meanwhile is not overwritten. If `key` is removed meanwhile, the result is returned and not stored, as it may be out of
    /// date. `compute` must not itself ask for `key`, or lock it.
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
        if let Some(value) = self.get(key).await? {
            return Ok(value);
        }
        let turn = self.named.computations.take(key).await;
        if turn.has_waited
            && let Some(value) = self.get(key).await?
        {
            return Ok(value);
        }
        let mut lock = self.lock(key, HOLD, Duration::MAX).await?;
        if let Some(value) = lock.value()? {
            return Ok(value);
        }
        let _renewing = self.keep_renewing(&lock);
        let value = compute.await?;
        let request = lock.filling(&value, options)?;
        let stored = match lock.end(request).await {
            // The key's node is of the last release, which lacks that request.
            Err(Error::Refused(why)) if why == "ERR syntax error" => {
                let request = conditional_set(key, Version::MISSING, &value, options)?;
                self.store(key, request).await.map(drop)
            }
            stored => stored,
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
