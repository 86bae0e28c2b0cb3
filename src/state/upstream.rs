//! Which databases stand in front of other servers, and what this node has seen of those servers.
//!
//! The directives are the source of this (`config/upstream.rs`). The connections belong to the workers (`upstream/`).

use super::caches::bit;
use super::sync::event_count::EventCount;
use crate::config::cache::MAX_CACHES;
use crate::config::features::{Features, Switches};
use crate::config::upstream::{Mode, Server, Settings};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use tokio_rustls::TlsConnector;

/// What all workers have seen of one server.
#[derive(Default)]
pub(crate) struct ServerStats {
    /// Requests that it has answered.
    pub answered: AtomicU64,
    /// Requests that it has not answered, or that could not be sent.
    pub failed: AtomicU64,
    /// Connections that have been opened.
    pub connects: AtomicU64,
    /// Whether the last request has failed.
    pub is_failing: AtomicBool,
    /// When a failure was last logged, as Unix time in ms.
    pub logged_ms: AtomicI64,
}

/// The servers of one or more databases.
pub(crate) struct Upstream {
    pub settings: Settings,
    /// By address. Those of a Redis Cluster are added as they become known.
    stats: Mutex<BTreeMap<String, Arc<ServerStats>>>,
}

impl Upstream {
    fn new(settings: Settings) -> Upstream {
        let stats = settings.servers.iter().map(Server::address).map(|address| (address, Arc::default()));
        Upstream { stats: Mutex::new(stats.collect()), settings }
    }

    /// The statistics of the server at `address`.
    pub(crate) fn stats(&self, address: String) -> Arc<ServerStats> {
        Arc::clone(self.stats.lock().entry(address).or_default())
    }

    /// The addresses and statistics of all servers.
    pub(crate) fn all_stats(&self) -> BTreeMap<String, Arc<ServerStats>> {
        self.stats.lock().clone()
    }
}

/// The servers of all databases.
#[derive(Default)]
pub(crate) struct Upstreams {
    is_on: AtomicBool,
    switches: Switches,
    /// Sets of databases, by mode.
    warm: AtomicU64,
    proxied: AtomicU64,
    /// By database; the last stands for all further ones.
    all: RwLock<Vec<Option<Arc<Upstream>>>>,
    version: EventCount,
    /// The setup for new connections to servers that need TLS.
    pub tls: RwLock<Option<TlsConnector>>,
}

impl Upstreams {
    pub(crate) fn new(switches: Switches) -> Upstreams {
        Upstreams { switches, ..Upstreams::default() }
    }

    /// Takes over the settings of each database.
    pub(crate) fn configure(&self, configured: Vec<Option<Settings>>) {
        let mut all = self.all.write();
        let mut known: Vec<Arc<Upstream>> = all.drain(..).flatten().collect();
        let (mut warm, mut proxied) = (0, 0);
        for (db, settings) in configured.into_iter().enumerate() {
            all.push(settings.map(|settings| {
                *if settings.mode == Mode::Warm { &mut warm } else { &mut proxied } |= bit(db);
                let same = known.iter().find(|known| known.settings == settings).cloned();
                same.unwrap_or_else(|| {
                    known.push(Arc::new(Upstream::new(settings)));
                    Arc::clone(&known[known.len() - 1])
                })
            }));
        }
        if proxied != 0 {
            self.switches.set(Features::PROXY, true);
        }
        self.warm.store(warm, Relaxed);
        self.proxied.store(proxied, Relaxed);
        self.is_on.store(warm | proxied != 0, Relaxed);
        self.version.increase();
    }

    /// Whether any database has servers.
    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// The databases in warm mode.
    #[inline]
    pub(crate) fn warm(&self) -> u64 {
        self.warm.load(Relaxed)
    }

    /// Whether database `db` is in warm mode.
    #[inline]
    pub(crate) fn is_warm(&self, db: usize) -> bool {
        self.warm() & bit(db) != 0
    }

    /// Whether database `db` is in proxy mode.
    #[inline]
    pub(crate) fn is_proxied(&self, db: usize) -> bool {
        self.proxied.load(Relaxed) & bit(db) != 0
    }

    /// The servers of database `db`. They are the same object for as long as their settings stay.
    pub(crate) fn of(&self, db: usize) -> Option<Arc<Upstream>> {
        self.all.read().get(db.min(MAX_CACHES))?.clone()
    }

    /// A number that grows whenever the settings may have changed.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }

    /// Ready once the version is another than `since`.
    pub(crate) async fn changed(&self, since: u64) {
        self.version.wait_for(|version| version != since).await;
    }
}
