//! Get-or-compute: one computation of a missing value, however many ask for it.
//!
//! The tasks of a node take turns, and nodes take the key's lock. That is short, so that others soon take over from a
//! node that dies, and a worker renews it for as long as the computation lasts.

use super::error::Cause;
use super::lock::Lock;
use super::turns::Turn;
use super::{Auto, Cache, Codec, Error, Options};
use futures_util::TryFutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The least time for which the lock lasts without a renewal.
const MIN_HOLD: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a computation for [`get_or_compute_with`](crate::Cache::get_or_compute_with).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Computed<V> {
    /// Store it and return it.
    Store(V),
    /// Only return it, also to the callers of this node that are waiting for it.
    Skip(V),
}

/// What a computation leaves to the callers of this node that wait for it, if they will find no value in the cache.
#[derive(Clone)]
pub(super) enum Outcome {
    Unstored(Arc<[u8]>),
    Failed(Option<Cause>),
}

/// How the wait for a value ends.
enum Waited<T> {
    Found(T),
    /// The caller has to compute it. Without the lock, as in an outage, it must not store it.
    Missing(Option<Lock>),
}

/// What has become of a value that was computed under the lock.
enum Conclusion {
    /// The cache has it, or one that was set meanwhile.
    Stored,
    /// The key was removed meanwhile.
    Outdated,
    /// It is up to date, but too large or not meant for the cache.
    Unstored,
}

impl Cache {
    /// The value of `key`. If there is none, or it cannot be decoded as the type has changed, this
    /// awaits `compute` and stores its result with `options`.
    ///
    /// Of all callers on all nodes, one computes and the others wait for its value. If it fails, those that wait at its node get
    /// [`Error::ComputeFailed`], and one at another node tries next. If it panics or is
    /// cancelled, the next one computes; if its node dies, after three seconds, or three times
    /// `cluster-lease-time` if that is longer. A value that somebody sets
    /// meanwhile is not overwritten. If `key` is removed meanwhile, also by a tag of `options`, the result is returned and not
    /// stored, as it may be out of date. `compute` must not itself ask for `key`, or lock it.
    ///
    /// A result that is larger than the whole cache is returned and not stored. A full cache that may not evict gives [`Error::OutOfMemory`].
    /// See also [`Options::max_wait`] and [`Options::fail_open`].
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
        self.read_or_compute(key.as_bytes(), &Auto, options, compute.map_ok(Computed::Store), |_| None).await
    }

    /// [`Cache::get_or_compute`] for any key and `codec`. Other callers learn the `cause` of an error.
    pub(super) async fn read_or_compute<T, E: From<Error>>(
        &self,
        key: &[u8],
        codec: &impl Codec<T>,
        options: &Options,
        compute: impl Future<Output = Result<Computed<T>, E>>,
        cause: fn(&E) -> Option<Cause>,
    ) -> Result<T, E> {
        let host = &self.named.host;
        let is_tolerated = |error: &Error| options.fails_open && error.is_outage();
        let mut turn = None;
        let waited = match host
            .within(options.max_wait, self.find_or_lock(key, codec, &options.tags, &mut turn))
            .await
        {
            // The source of the value has the most to bear during an outage, so this node's callers still take turns.
            // They queue apart from the computation that they may have given up on.
            Err(error) if is_tolerated(&error) => {
                turn = None;
                let turn = turn.insert(self.named.fallbacks.take(key).await);
                inherit(turn, codec)?.map_or(Waited::Missing(None), Waited::Found)
            }
            waited => waited?,
        };
        let lock = match waited {
            Waited::Found(value) => return Ok(value),
            Waited::Missing(lock) => lock,
        };
        let turn = turn.expect("a value is looked for in a turn");
        let _renewing = lock.as_ref().map(|lock| self.keep_renewing(lock));
        let early_waiters = turn.waiters();
        let computed =
            compute.await.inspect_err(|error| turn.share(Outcome::Failed(cause(error)), turn.waiters()))?;
        let storing = matches!(computed, Computed::Store(_)).then_some(options);
        let (Computed::Store(value) | Computed::Skip(value)) = computed;
        let bytes = codec.encode(&value).map_err(Error::Encode)?;
        let waiters = turn.waiters();
        let concluded = match lock {
            Some(lock) => {
                Some(host.within(options.max_wait, self.conclude(key, lock, &bytes, storing)).await)
            }
            None => None,
        };
        match concluded {
            Some(Ok(Conclusion::Stored | Conclusion::Outdated)) => {}
            Some(Ok(Conclusion::Unstored)) => turn.share(Outcome::Unstored(bytes.into()), waiters),
            Some(Err(error)) if !is_tolerated(&error) => return Err(error.into()),
            // No lock tells whether the key was removed meanwhile, so the value may be too old for later callers.
            Some(Err(_)) | None => turn.share(Outcome::Unstored(bytes.into()), early_waiters),
        }
        Ok(value)
    }

    /// Waits until there is a value, or this caller is the one in the cluster to compute it. It then has its `turn`.
    async fn find_or_lock<'a, T>(
        &'a self,
        key: &'a [u8],
        codec: &impl Codec<T>,
        tags: &[String],
        turn: &mut Option<Turn<'a, Outcome>>,
    ) -> Result<Waited<T>, Error> {
        let decode = |bytes: &[u8]| Ok(codec.decode(bytes).ok());
        if let Some(value) = self.read(key, decode).await?.flatten() {
            return Ok(Waited::Found(value));
        }
        let turn = turn.insert(self.named.computations.take(key).await);
        if let Some(value) = inherit(turn, codec)? {
            return Ok(Waited::Found(value));
        }
        if turn.has_waited()
            && let Some(value) = self.read(key, decode).await?.flatten()
        {
            return Ok(Waited::Found(value));
        }
        let lock = self.acquire(key, self.lock_duration(), Duration::MAX, tags).await?;
        Ok(match lock.value.as_deref().and_then(|bytes| codec.decode(bytes).ok()) {
            Some(value) => Waited::Found(value),
            None => Waited::Missing(Some(lock)),
        })
    }

    /// Ends the `lock` of a computation, and stores its `bytes` if there are options for `storing`.
    async fn conclude(
        &self,
        key: &[u8],
        mut lock: Lock,
        bytes: &[u8],
        storing: Option<&Options>,
    ) -> Result<Conclusion, Error> {
        let fits = !matches!(self.named.check_size(bytes).await, Err(Error::OutOfMemory(_)));
        let ended = match (storing.filter(|_| fits), lock.value.take()) {
            (None, _) => lock.unlock().await.map(|()| Conclusion::Unstored),
            (Some(options), Some(unreadable)) => self
                .put(key, bytes.into(), &[b"IFEQ", &unreadable], options)
                .await
                .map(|_| Conclusion::Stored),
            (Some(options), None) => {
                lock.end(lock.filling(bytes, options)).await.map(|()| Conclusion::Stored)
            }
        };
        match ended {
            Err(Error::Conflict | Error::LockLost) => Ok(Conclusion::Outdated),
            ended => ended,
        }
    }

    /// How long the lock lasts without a renewal. It must outlast a failover of its key, during which renewals wait.
    /// A failover takes up to about two lease times.
    fn lock_duration(&self) -> Duration {
        MIN_HOLD.max(3 * self.named.host.state.cluster.lease_time())
    }

    /// Renews `lock` until the result is dropped.
    fn keep_renewing(&self, lock: &Lock) -> oneshot::Sender<()> {
        let ((renewing, mut ended), holder) = (oneshot::channel(), lock.holder().clone());
        let hold = self.lock_duration();
        self.named.host.spawn(async move {
            while timeout(RENEW_INTERVAL, &mut ended).await.is_err() {
                if let Err(Error::LockLost) = holder.renew(hold).await {
                    break;
                }
            }
        });
        renewing
    }
}

/// Takes what an earlier caller of this node has left to this `turn`.
fn inherit<T>(turn: &Turn<Outcome>, codec: &impl Codec<T>) -> Result<Option<T>, Error> {
    match turn.shared() {
        Some(Outcome::Failed(cause)) => Err(Error::ComputeFailed(cause)),
        Some(Outcome::Unstored(bytes)) => Ok(codec.decode(&bytes).ok()),
        None => Ok(None),
    }
}
