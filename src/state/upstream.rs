//! Which databases stand in front of other servers, and what this node has seen of those servers.
//!
//! The directives are the source of this (`config/upstream.rs`). The connections belong to the workers (`upstream/`).

mod addresses;
pub(crate) mod description;
pub(crate) mod ejections;

use super::caches::bit;
use super::clients::Mail;
use super::sync::event_count::EventCount;
use super::{State, unix_ms};
use crate::config::Config;
use crate::config::cache::MAX_CACHES;
use crate::config::features::{Features, Switches};
use crate::config::upstream::{Kind, Mode, Server, Settings};
use crate::tls::TlsConnector;
use addresses::Addresses;
use description::{Description, Subject};
use ejections::Ejections;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::Duration;

/// The connections to a server are replaced at most once in this time because it refuses writes.
const RENEWAL_INTERVAL_MS: i64 = 250;

/// What all workers have seen of one server.
#[derive(Default)]
pub(crate) struct ServerStats {
    /// Requests that it has answered.
    pub(crate) answered: AtomicU64,
    /// Requests that it has not answered, or that could not be sent.
    pub(crate) failed: AtomicU64,
    /// How long its answers have taken lately, in µs.
    pub(crate) latency_us: AtomicU64,
    /// Connections that have been opened.
    pub(crate) connects: AtomicU64,
    /// Whether the last request has failed.
    pub(crate) is_failing: AtomicBool,
    /// When a failure was last logged, as Unix time in ms.
    pub(crate) logged_ms: AtomicI64,
    /// When `is_failing` was last set.
    pub(crate) failing_since_ms: AtomicI64,
    /// Whether it gets no requests until it has passed a check, and why.
    is_down: AtomicBool,
    pub(crate) why_down: Mutex<String>,
    /// Whether it is being checked because one client's connection has failed.
    pub(crate) is_suspected: AtomicBool,
    /// Whether it is no longer the Sentinels' primary or a member of its cluster, so that its state is unknown.
    pub(crate) is_retired: AtomicBool,
    /// [`Upstream::health_changes`].
    health_changes: Arc<AtomicU64>,
    /// How often its connections had to be replaced, and when last.
    pub(crate) renewals: AtomicU64,
    renewed_ms: AtomicI64,
    /// The addresses of its host name, when they are looked up next, and how often one has gone.
    pub(crate) addresses: Mutex<Addresses>,
    pub(crate) next_lookup_ms: AtomicI64,
    pub(crate) moves: AtomicU64,
}

impl ServerStats {
    #[inline]
    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Relaxed)
    }

    /// Returns whether that is a change.
    pub(crate) fn set_down(&self, is_down: bool) -> bool {
        let is_change = self.is_down.swap(is_down, Relaxed) != is_down;
        self.health_changes.fetch_add(is_change.into(), Release);
        is_change
    }

    /// Notes how long an answer has taken.
    pub(crate) fn note_latency(&self, time: Duration) {
        /// An answer counts for one part in so many.
        const SMOOTHING: u64 = 8;
        let (before_us, time_us) = (self.latency_us.load(Relaxed), time.as_micros() as u64);
        let mean_us =
            if before_us == 0 { time_us } else { (before_us * (SMOOTHING - 1) + time_us) / SMOOTHING };
        self.latency_us.store(mean_us, Relaxed);
    }

    /// Whether all requests have failed for this `time`.
    pub(crate) fn has_failed_for(&self, time: Duration) -> bool {
        self.is_failing.load(Acquire)
            && unix_ms() - self.failing_since_ms.load(Relaxed) > time.as_millis() as i64
    }

    /// Notes that it has answered as a replica. Its name or service address may lead to the new primary by now.
    pub(crate) fn note_demoted(&self) {
        if (unix_ms() - self.renewed_ms.load(Relaxed)).abs() >= RENEWAL_INTERVAL_MS {
            self.renewed_ms.store(unix_ms(), Relaxed);
            self.renewals.fetch_add(1, Relaxed);
        }
    }

    /// Notes the `present` addresses of its host name.
    pub(crate) fn note_addresses(&self, present: Vec<IpAddr>) {
        if self.addresses.lock().note_lookup(present) {
            self.renewals.fetch_add(1, Relaxed);
            self.moves.fetch_add(1, Relaxed);
        }
    }
}

/// What the servers have said, and when they were last asked, as Unix time in ms.
type Survey = (Arc<Description>, i64);

/// The servers of one or more databases.
pub(crate) struct Upstream {
    pub(crate) settings: Settings,
    /// By address. Those of a Redis Cluster are added as they become known.
    stats: Mutex<BTreeMap<String, Arc<ServerStats>>>,
    health_changes: Arc<AtomicU64>,
    /// Whether the servers take only commands on keys, as other proxies do, and until when that need not be found out.
    is_limited: AtomicBool,
    pub(crate) probed_until_ms: AtomicI64,
    /// The id of the node of a Redis Cluster at which messages are published and awaited.
    pub(crate) messenger: Mutex<String>,
    /// By [`Subject`].
    descriptions: Mutex<[Option<Survey>; 2]>,
    /// By database. They outlast other settings for the same servers.
    ejections: Arc<Mutex<BTreeMap<usize, Arc<Ejections>>>>,
}

impl Upstream {
    /// `before` is what its database has had so far.
    fn new(settings: Settings, before: Option<&Upstream>) -> Upstream {
        let (stats, health_changes, is_limited, descriptions) = Default::default();
        let same = before.filter(|before| settings.ejects && before.settings.servers == settings.servers);
        let ejections = same.map(|same| Arc::clone(&same.ejections)).unwrap_or_default();
        let messenger = Mutex::new(before.map(|before| before.messenger.lock().clone()).unwrap_or_default());
        let probed_until_ms = AtomicI64::new(if settings.kind == Kind::Redis { 0 } else { i64::MAX });
        let upstream = Upstream {
            settings,
            stats,
            health_changes,
            is_limited,
            probed_until_ms,
            messenger,
            descriptions,
            ejections,
        };
        for address in upstream.settings.servers.iter().map(Server::address) {
            upstream.stats(address);
        }
        upstream
    }

    /// How often a server has gone down or come back.
    pub(crate) fn health_changes(&self) -> u64 {
        self.health_changes.load(Acquire)
    }

    /// What the servers have last said on a `subject`.
    pub(crate) fn description(&self, subject: Subject) -> Option<Arc<Description>> {
        self.descriptions.lock()[subject as usize].as_ref().map(|(description, _)| Arc::clone(description))
    }

    /// Whether the caller is to ask them, as that was last done over `lifetime_ms` ago. Others go on with what is known meanwhile.
    pub(crate) fn claim_survey(&self, subject: Subject, lifetime_ms: u64) -> bool {
        let Some((_, asked_ms)) = &mut self.descriptions.lock()[subject as usize] else { return true };
        let is_due = unix_ms().abs_diff(*asked_ms) > lifetime_ms;
        if is_due {
            *asked_ms = unix_ms();
        }
        is_due
    }

    pub(crate) fn note_description(&self, subject: Subject, new: Description) {
        self.descriptions.lock()[subject as usize] = Some((Arc::new(new), unix_ms()));
    }

    pub(crate) fn ejections(&self, db: usize) -> Arc<Ejections> {
        Arc::clone(self.ejections.lock().entry(db).or_default())
    }

    /// The addresses of the servers that any database has ejected.
    pub(crate) fn ejected(&self) -> Vec<String> {
        let all = self.ejections.lock();
        all.values().flat_map(|own| own.ejected()).map(|at| self.settings.servers[at].address()).collect()
    }

    /// Warns of the servers that have missed changes of database `db`, which are now forgotten for this `reason`.
    fn warn_of_old_values(&self, db: usize, reason: &str) {
        let all = self.ejections.lock();
        // The settings of the last database hold for all further ones.
        let databases = all.iter().filter(|(own, _)| (**own).min(MAX_CACHES) == db);
        for (db, at) in databases.flat_map(|(db, own)| own.outdated().into_iter().map(move |at| (db, at))) {
            tracing::warn!(
                "{} is ejected, and has old values of keys that were changed meanwhile in database {db}. They can no longer be \
                 deleted, as {reason}: flush that server before it is used again",
                self.settings.servers[at].address()
            );
        }
    }

    /// The statistics of the server at `address`.
    pub(crate) fn stats(&self, address: String) -> Arc<ServerStats> {
        let new = || ServerStats { health_changes: Arc::clone(&self.health_changes), ..Default::default() };
        Arc::clone(self.stats.lock().entry(address).or_insert_with(|| Arc::new(new())))
    }

    /// The addresses and statistics of all servers in use.
    pub(crate) fn all_stats(&self) -> BTreeMap<String, Arc<ServerStats>> {
        let mut all = self.stats.lock().clone();
        all.retain(|_, stats| !stats.is_retired.load(Relaxed));
        all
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
    proxied_to_redis: AtomicU64,
    /// The databases that a proxy would keep in its own memory, although nobody has asked for that.
    undeclared: AtomicU64,
    /// By database; the last stands for all further ones.
    all: RwLock<Vec<Option<Arc<Upstream>>>>,
    version: EventCount,
    /// The setup for new connections to servers that need TLS.
    pub(crate) tls: RwLock<Option<TlsConnector>>,
}

impl Upstreams {
    pub(crate) fn new(switches: Switches) -> Upstreams {
        Upstreams { switches, ..Upstreams::default() }
    }

    /// Takes over the `configured` settings of each database, which come from `config`.
    pub(crate) fn configure(&self, configured: Vec<Option<Settings>>, config: &Config) {
        let mut all = self.all.write();
        let before = std::mem::take(&mut *all);
        let mut known = Vec::from_iter(before.iter().flatten().cloned());
        let (mut warm, mut proxied, is_proxy) = (0, 0, config.is_proxy_of(&configured));
        for (db, settings) in configured.into_iter().enumerate() {
            all.push(settings.map(|settings| {
                *if settings.mode == Mode::Warm { &mut warm } else { &mut proxied } |= bit(db);
                let same = known.iter().find(|known| known.settings == settings).cloned();
                same.unwrap_or_else(|| {
                    known.push(Arc::new(Upstream::new(settings, before.get(db).and_then(Option::as_deref))));
                    Arc::clone(&known[known.len() - 1])
                })
            }));
        }
        if proxied != 0 {
            self.switches.set(Features::PROXY, true);
        }
        let known = proxied | warm | config.without_upstream();
        self.undeclared.store(if is_proxy { !known } else { 0 }, Relaxed);
        for (db, old) in before.iter().enumerate().filter_map(|(db, old)| Some((db, old.as_ref()?))) {
            let new = all.get(db).and_then(Option::as_ref);
            if !new.is_some_and(|new| Arc::ptr_eq(&new.ejections, &old.ejections)) {
                old.warn_of_old_values(db, "its pool has changed");
            }
        }
        self.warm.store(warm, Relaxed);
        self.proxied.store(proxied, Relaxed);
        self.proxied_to_redis.store(before_redis(&all), Relaxed);
        self.is_on.store(warm | proxied != 0, Release);
        self.version.increase();
    }

    /// Tells the operator of the deletions that ejected servers now miss for good.
    pub(crate) fn note_stop(&self) {
        for (db, upstream) in self.all.read().iter().enumerate() {
            if let Some(upstream) = upstream {
                upstream.warn_of_old_values(db, "this node stops");
            }
        }
    }

    /// Whether this is a proxy that refuses database `db`, as that has neither servers nor `upstream=none`.
    #[inline]
    pub(crate) fn is_undeclared(&self, db: usize) -> bool {
        self.undeclared.load(Relaxed) & bit(db) != 0
    }

    /// Notes that the servers of an `upstream` take only commands on keys.
    pub(crate) fn note_limited(&self, upstream: &Upstream) {
        let all = self.all.write();
        upstream.is_limited.store(true, Relaxed);
        self.proxied_to_redis.store(before_redis(&all), Relaxed);
        self.version.increase();
    }

    /// Whether it has yet to be found out if the servers of database `db` are limited in that way.
    pub(crate) fn need_probe(&self, db: usize) -> bool {
        self.is_proxied_to_redis(db)
            && self.of(db).is_some_and(|it| it.probed_until_ms.load(Relaxed) < unix_ms())
    }

    /// Whether any database has servers.
    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Acquire)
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

    /// Whether database `db` is in proxy mode, and its servers speak RESP and are not limited to commands on keys.
    #[inline]
    pub(crate) fn is_proxied_to_redis(&self, db: usize) -> bool {
        self.proxied_to_redis.load(Relaxed) & bit(db) != 0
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

/// The set of databases for [`Upstreams::is_proxied_to_redis`].
fn before_redis(all: &[Option<Arc<Upstream>>]) -> u64 {
    let fits = |it: &Upstream| {
        it.settings.mode == Mode::Proxy && it.settings.kind != Kind::Memcached && !it.is_limited.load(Relaxed)
    };
    (0..all.len()).filter(|db| all[*db].as_deref().is_some_and(fits)).fold(0, |set, db| set | bit(db))
}

impl State {
    /// Has subscribers open their mail, and so notice that their messages now go through upstream servers.
    pub(super) fn wake_subscribers(&self) {
        self.pubsub.each(|_, _, subscriptions| {
            let clients = subscriptions.iter().map(|it| &it.client);
            for client in clients.filter(|it| self.upstreams.is_proxied_to_redis(it.db.load(Relaxed))) {
                client.send(Mail::Push(Arc::default()));
            }
        });
    }
}
