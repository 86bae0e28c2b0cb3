//! Locks on keys, held by a guard.
//!
//! A worker asks for the lock and hands the guard to the caller. So a lock that is granted just as the caller gives up
//! still has a guard, which ends it.

use super::named::{Changes, Named};
use super::request::{Options, Request, name, pair, string};
use super::{Cache, Error, value};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A lock on a key. Dropping it ends the lock in the background.
///
/// Locks are advisory: they keep out others who ask for the lock, not plain reads and writes. A locked key neither
/// expires nor is evicted.
#[must_use = "the lock ends when this is dropped"]
pub struct Lock {
    /// `None` once the lock is known to have ended.
    holder: Option<Holder>,
    pub(super) value: Option<Vec<u8>>,
}

/// What it takes to renew and end a lock.
#[derive(Clone)]
pub(super) struct Holder {
    named: Arc<Named>,
    key: Vec<u8>,
    handle: Vec<u8>,
}

impl Cache {
    /// Locks `key`, which need not exist, for at most `hold`. If it is locked, this waits for at most `wait` and then
    /// returns [`Error::Locked`]. Waiters of all nodes are served in order.
    pub async fn lock(&self, key: &str, hold: Duration, wait: Duration) -> Result<Lock, Error> {
        self.acquire(key.as_bytes(), hold, wait, &[]).await
    }

    /// If `key` is missing, a removal by one of the `tags` ends the lock.
    pub(super) async fn acquire(
        &self,
        key: &[u8],
        hold: Duration,
        wait: Duration,
        tags: &[String],
    ) -> Result<Lock, Error> {
        let request =
            Request::new("ITEM.LOCK").arg(key).millis(hold).arg("WAIT").millis(wait).arg("CREATE").tags(tags);
        let (named, key) = (Arc::clone(&self.named), key.to_owned());
        let (mut caller, granted) = oneshot::channel();
        self.named.host.spawn(async move {
            let lock = named.block(request, &mut caller).await.and_then(|reply| {
                // The holder expects to read what earlier ones have written.
                named.invalidate(Changes::Key(&key));
                let [value, handle] = pair(reply)?;
                let holder = Holder { named, key, handle: string(handle)?.unwrap_or_default() };
                Ok(Lock { holder: Some(holder), value: string(value)? })
            });
            drop(caller.send(lock));
        });
        self.named.host.unless_stopped(granted).await?.unwrap_or(Err(Error::Stopped))
    }
}

impl Lock {
    /// The value that the key had when it was locked.
    pub fn value<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        self.value.as_deref().map(value::decode).transpose()
    }

    /// Lets the lock last for `hold` from now.
    pub async fn renew(&self, hold: Duration) -> Result<(), Error> {
        self.holder().renew(hold).await
    }

    /// Ends the lock; [`Error::LockLost`] if it had already ended.
    pub async fn unlock(mut self) -> Result<(), Error> {
        let request = self.holder().request("ITEM.UNLOCK");
        self.end(request).await
    }

    /// Stores `value` and ends the lock in one step. If the lock had already ended, this stores nothing and returns
    /// [`Error::LockLost`]. The key keeps its lifetime and its tags, unless `options` has others.
    pub async fn set_and_unlock<T: Serialize + ?Sized>(
        self,
        value: &T,
        options: &Options,
    ) -> Result<(), Error> {
        self.store(value::encode(value)?, options).await
    }

    /// [`Lock::set_and_unlock`] for any format.
    pub(super) async fn store(mut self, value: Vec<u8>, options: &Options) -> Result<(), Error> {
        self.holder().named.check_size(&value).await?;
        let request = self.holder().request("ITEM.UNLOCK").arg("VALUE").arg(value).options(options);
        self.end(request).await
    }

    /// The request that ends the lock, and stores `value` if the key is still missing.
    pub(super) fn filling(&self, value: &[u8], options: &Options) -> Request {
        self.holder().request("ITEM.UNLOCK").arg("VALUE").arg(value).arg("NX").options(options)
    }

    pub(super) fn holder(&self) -> &Holder {
        self.holder.as_ref().expect("ending a lock consumes its guard")
    }

    /// Runs a `request` that ends the lock. After that, the guard can only be dropped.
    pub(super) async fn end(&mut self, request: Request) -> Result<(), Error> {
        let ended = self.holder().run(request).await;
        if matches!(ended, Ok(()) | Err(Error::LockLost)) {
            self.holder = None;
        }
        ended
    }
}

impl Holder {
    pub(super) async fn renew(&self, hold: Duration) -> Result<(), Error> {
        self.run(self.request("ITEM.RENEW").millis(hold)).await
    }

    fn request(&self, command: &str) -> Request {
        Request::new(command).arg(&self.key).arg(&self.handle)
    }

    async fn run(&self, request: Request) -> Result<(), Error> {
        self.named.write(request, Changes::Key(&self.key)).await.map(drop)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some(holder) = self.holder.take() {
            let host = Arc::clone(&holder.named.host);
            // If this fails, the lock runs out.
            host.spawn(async move { drop(holder.run(holder.request("ITEM.UNLOCK")).await) });
        }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("key", &name(&self.holder().key)).finish_non_exhaustive()
    }
}
