//! The named caches of a node: by name for commands, and as plain numbers by database for every access to a key.
//!
//! The directive `cache` is the source of all this (`config/cache.rs`).

use crate::config::cache::{Cache, Caches as Configured};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The bit of database `db` in a set of databases. The last bit stands for all from 63 on, which are no caches.
#[inline(always)]
pub(crate) fn bit(db: usize) -> u64 {
    1 << db.min(63)
}

/// The caches.
#[derive(Default)]
pub(crate) struct Caches {
    all: RwLock<Vec<Arc<Cache>>>,
    version: AtomicU64,
    /// The databases with a `ttl`, `tombstone` or `stale`.
    ruled: AtomicU64,
    /// Held by a command from reading the caches until it has changed them.
    pub changing: Mutex<()>,
}

impl Caches {
    /// Takes over the `configured` caches.
    pub(crate) fn configure(&self, configured: &Configured) {
        let mut all = self.all.write();
        *all = configured.iter().cloned().map(Arc::new).collect();
        let has_rules =
            |cache: &Cache| Some(cache.ttl_ms > 0 || cache.tombstone_ms > 0 || cache.stale_ms > 0);
        self.ruled.store(configured.overriding(0, has_rules), Relaxed);
        self.version.fetch_add(1, Relaxed);
    }

    /// All caches, in the order of their databases.
    pub(crate) fn all(&self) -> Vec<Arc<Cache>> {
        self.all.read().clone()
    }

    /// The cache with this `name`.
    pub(crate) fn find(&self, name: &[u8]) -> Option<Arc<Cache>> {
        self.all.read().iter().find(|cache| cache.name.as_bytes() == name).cloned()
    }

    /// A number that grows whenever a cache changes.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    /// Whether `ttl`, `sliding`, `tombstone` or `stale` apply in database `db`.
    #[inline]
    pub(crate) fn has_rules(&self, db: usize) -> bool {
        self.ruled.load(Relaxed) & bit(db) != 0
    }
}
