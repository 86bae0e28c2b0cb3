//! The named caches of a node: by name for commands, and as plain numbers by database for every access to a key.
//!
//! The directive `cache` is the source of all this (`config/cache.rs`).

use super::State;
use crate::cluster::metadata::Setting;
use crate::config::allowance;
use crate::config::cache::{Cache, MAX_CACHES, POLICIES};
use crate::config::features::Features;
use crate::config::key_patterns::KeyPatterns;
use crate::config::{Config, id};
use crossbeam::sync::ShardedLock;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, PoisonError};

/// Renewals that would add less than one part in this many of `ttl` are left out, so that most reads write nothing.
const RENEWAL_STEPS: i64 = 100;

/// The bit of database `db` in a set of databases. The last bit stands for all from 63 on, which are no caches.
#[inline(always)]
pub(crate) fn bit(db: usize) -> u64 {
    1 << db.min(MAX_CACHES)
}

/// The numbers of the bits of a `set`, in ascending order.
pub(crate) fn members(set: u64) -> impl Iterator<Item = usize> {
    let rests = std::iter::successors(Some(set), |rest| Some(rest & rest.wrapping_sub(1)));
    rests.take_while(|rest| *rest != 0).map(|rest| rest.trailing_zeros() as usize)
}

/// What a cache does to its keys; see [`Cache`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Rules {
    pub(crate) ttl_ms: i64,
    pub(crate) sliding: bool,
    pub(crate) tombstone_ms: i64,
    pub(crate) stale_ms: i64,
}

impl Rules {
    /// The new expiry of a key that `expires_at` and is used at `now_ms`; `None` if that stays.
    pub(crate) fn renewal(self, expires_at: Option<i64>, now_ms: i64) -> Option<i64> {
        let (present_ms, renewed_ms) = (expires_at.filter(|at_ms| *at_ms > now_ms)?, now_ms + self.ttl_ms);
        (self.sliding && present_ms < renewed_ms - self.ttl_ms / RENEWAL_STEPS).then_some(renewed_ms)
    }
}

/// The settings of one database, readable without a lock; all are 0 unless it is a cache.
#[derive(Default)]
struct Settings {
    max_bytes: AtomicUsize,
    /// The place in [`POLICIES`], plus 1.
    policy: AtomicUsize,
    ttl_ms: AtomicI64,
    sliding: AtomicBool,
    tombstone_ms: AtomicI64,
    stale_ms: AtomicI64,
    has_patterns: AtomicBool,
}

/// The caches.
pub(crate) struct Caches {
    all: RwLock<Vec<Arc<Cache>>>,
    version: AtomicU64,
    /// Sets of databases: those that are caches, have a quota, and have no replicas.
    named: AtomicU64,
    limited: AtomicU64,
    unreplicated: AtomicU64,
    have_ports: AtomicBool,
    /// By database; the last stands for all further ones.
    settings: Box<[Settings; MAX_CACHES + 1]>,
    /// The keys that have rules, by database. Each thread reads them through a lock of its own.
    patterns: ShardedLock<Vec<KeyPatterns>>,
    /// Held by a command from reading the caches until it has changed them.
    pub(crate) changing: Mutex<()>,
}

impl Default for Caches {
    fn default() -> Caches {
        Caches {
            all: RwLock::default(),
            version: AtomicU64::new(0),
            named: AtomicU64::new(0),
            limited: AtomicU64::new(0),
            unreplicated: AtomicU64::new(0),
            have_ports: AtomicBool::new(false),
            settings: Box::new(std::array::from_fn(|_| Settings::default())),
            patterns: ShardedLock::new(vec![KeyPatterns::default(); MAX_CACHES + 1]),
            changing: Mutex::default(),
        }
    }
}

impl Caches {
    /// Takes over the caches of `config`.
    pub(crate) fn configure(&self, config: &Config) {
        let (configured, allowances) = (config.named_caches(), config.allowances());
        let (mut all, none) = (self.all.write(), Cache::default());
        *all = configured.iter().cloned().map(Arc::new).collect();
        let mut patterns = self.patterns.write().unwrap_or_else(PoisonError::into_inner);
        for (db, settings) in self.settings.iter().enumerate() {
            let cache = configured.iter().find(|cache| cache.db == db).unwrap_or(&none);
            patterns[db].clone_from(&cache.keys);
            settings.has_patterns.store(!cache.keys.is_all(), Relaxed);
            let policy = POLICIES.iter().position(|policy| Some(*policy) == cache.policy);
            settings.policy.store(policy.map_or(0, |place| place + 1), Relaxed);
            let allowed = allowances.iter().filter(|allowance| allowance.is_for(cache));
            settings.max_bytes.store(allowed.fold(cache.max_bytes, |most, one| most.max(one.bytes)), Relaxed);
            settings.ttl_ms.store(cache.ttl_ms, Relaxed);
            settings.sliding.store(cache.sliding, Relaxed);
            settings.tombstone_ms.store(cache.tombstone_ms, Relaxed);
            settings.stale_ms.store(cache.stale_ms, Relaxed);
        }
        // Whoever finds a database in these sets, or the new version, also finds its settings.
        self.named.store(configured.overriding(0, |_| Some(true)), Release);
        self.limited.store(configured.overriding(0, |cache| Some(cache.max_bytes > 0)), Release);
        config.switches.set(Features::QUOTAS, self.limited() != 0);
        self.unreplicated.store(configured.unreplicated(), Relaxed);
        self.have_ports.store(configured.iter().any(|cache| cache.port != 0), Relaxed);
        self.version.fetch_add(1, Release);
    }

    /// All caches, in the order of their databases.
    pub(crate) fn all(&self) -> Vec<Arc<Cache>> {
        self.all.read().clone()
    }

    /// The cache with this `name`.
    pub(crate) fn find(&self, name: &[u8]) -> Option<Arc<Cache>> {
        self.all.read().iter().find(|cache| cache.name.as_bytes() == name).cloned()
    }

    /// Whether any cache has a port for RESP.
    #[inline]
    pub(crate) fn have_ports(&self) -> bool {
        self.have_ports.load(Relaxed)
    }

    /// A number that grows whenever a cache changes.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Acquire)
    }

    /// The databases that are caches.
    #[inline(always)]
    pub(crate) fn named(&self) -> u64 {
        self.named.load(Acquire)
    }

    /// Whether database `db` is a cache that keeps stale values.
    pub(crate) fn keeps_stale(&self, db: usize) -> bool {
        self.named() & bit(db) != 0 && self.rules(db).stale_ms > 0
    }

    /// The databases that have a quota.
    #[inline(always)]
    pub(crate) fn limited(&self) -> u64 {
        self.limited.load(Acquire)
    }

    /// The databases whose keys have no replicas.
    #[inline]
    pub(crate) fn unreplicated(&self) -> u64 {
        self.unreplicated.load(Relaxed)
    }

    /// The quota of database `db` in bytes, or its allowance while it has one; 0 if it has none.
    #[inline]
    pub(crate) fn quota(&self, db: usize) -> usize {
        self.of(db).max_bytes.load(Relaxed)
    }

    /// The eviction policy of database `db`, as its place in [`POLICIES`].
    #[inline]
    pub(crate) fn policy(&self, config: &Config, db: usize) -> usize {
        self.of(db).policy.load(Relaxed).checked_sub(1).unwrap_or_else(|| config.size(id::MAXMEMORY_POLICY))
    }

    /// The rules for `key` in database `db`.
    #[inline]
    pub(crate) fn rules_for(&self, db: usize, key: &[u8]) -> Rules {
        let is_exempt = self.of(db).has_patterns.load(Relaxed)
            && !self.patterns.read().unwrap_or_else(PoisonError::into_inner)[db].contains(key);
        if is_exempt { Rules::default() } else { self.rules(db) }
    }

    /// The rules of database `db`, for those of its keys that have any.
    #[inline]
    pub(crate) fn rules(&self, db: usize) -> Rules {
        let settings = self.of(db);
        Rules {
            ttl_ms: settings.ttl_ms.load(Relaxed),
            sliding: settings.sliding.load(Relaxed),
            tombstone_ms: settings.tombstone_ms.load(Relaxed),
            stale_ms: settings.stale_ms.load(Relaxed),
        }
    }

    #[inline]
    fn of(&self, db: usize) -> &Settings {
        &self.settings[db.min(MAX_CACHES)]
    }
}

impl State {
    /// Ends the allowances of the caches that fit their quotas, if this node is the one to do that. Call it only when the
    /// map has not changed for a while: more partitions may be about to move.
    pub(crate) fn end_allowances(&self) {
        let (map, all) = (self.cluster.map(), self.config.allowances());
        if all.is_empty() || self.cluster.leader() != Some(self.cluster.me()) || map.moving() > 0 {
            return;
        }
        let nodes =
            map.serving_nodes().filter(|node| map.numbered().any(|(_, one)| one.involves(*node))).count();
        let (ended, left): (Vec<_>, Vec<_>) = all.into_iter().partition(|allowance| allowance.nodes <= nodes);
        for allowance in &ended {
            tracing::info!(
                "cache '{}' has spread over {nodes} nodes: its quota applies again",
                allowance.name
            );
        }
        if !ended.is_empty() {
            let name = Setting::Directive(id::CACHE_ALLOWANCE.name().into());
            // If the members do not agree, the next call asks again.
            drop(self.cluster.propose_settings(vec![(name, Some(allowance::print(&left).into_bytes()))]));
        }
    }
}
