//! What warm mode does in each database, and what it remembers of earlier settings.
//!
//! A server that leaves the list, or whose keys go to another, misses writes. So after such a change, and after the end of warm
//! mode, partitions remember the written keys in case the earlier settings return. Once these are too many they are forgotten,
//! and the operator is warned before such a return.

use crate::config::cache::MAX_CACHES;
use crate::config::upstream::{Kind, Mode, Server, Settings, Writes};
use crate::state::caches::bit;
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

/// Where a database is in a move.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    #[default]
    Off,
    Warm,
    /// Warm mode has ended, and writes are still remembered.
    Ended,
    Proxy,
}

/// The settings of a database, as far as its partitions need them.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Plan {
    pub phase: Phase,
    /// Whether writes are made upstream too.
    pub copies: bool,
    /// A Redis may hold the only copy of its data, so a failed fetch is an error. At a memcached it is a miss.
    pub is_redis: bool,
    /// See [`layout`].
    pub layout: u64,
    /// Whether keys have been placed otherwise before.
    pub has_moved: bool,
}

/// A hash of the settings that decide where each key is. It is stored, so it must stay the same for the same settings.
pub(crate) fn layout(settings: &Settings) -> u64 {
    let Settings { kind, hash, distribution, hash_tag, db, .. } = settings;
    let servers: Vec<_> = settings.servers.iter().map(|it| (it.address(), it.weight, &it.name)).collect();
    let placement = (servers.len() > 1).then_some((hash, distribution, hash_tag));
    let bytes = postcard::to_stdvec(&(kind.name(), &servers, placement, db)).expect("it is plain data");
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

#[derive(Default)]
struct Database {
    plan: Plan,
    /// The settings that it has had since warm mode began, the latest last.
    used: Vec<Settings>,
    /// The layouts and the servers that have missed writes which nobody remembers.
    outdated: (BTreeSet<u64>, BTreeSet<String>),
}

impl Database {
    fn configure(&mut self, settings: Option<&Settings>) {
        let Some(settings) = settings else {
            self.plan.phase = if self.used.is_empty() { Phase::Off } else { Phase::Ended };
            return;
        };
        let (is_warm, own) = (settings.mode == Mode::Warm, layout(settings));
        if is_warm || !self.used.is_empty() {
            self.used.retain(|earlier| layout(earlier) != own);
            self.used.push(settings.clone());
        }
        self.plan = Plan {
            phase: if is_warm { Phase::Warm } else { Phase::Proxy },
            copies: settings.writes == Writes::Copy,
            is_redis: settings.kind != Kind::Memcached,
            layout: own,
            has_moved: self.used.len() > 1,
        };
        // Nobody remembers the writes of proxy mode.
        if !is_warm {
            self.forget();
        }
    }

    fn forget(&mut self) {
        let present = self.used.pop_if(|_| self.plan.phase != Phase::Ended);
        let listed: Vec<_> = present.iter().flat_map(|it| &it.servers).map(Server::address).collect();
        for earlier in std::mem::replace(&mut self.used, Vec::from_iter(present)) {
            self.outdated.0.insert(layout(&earlier));
            self.outdated
                .1
                .extend(earlier.servers.iter().map(Server::address).filter(|it| !listed.contains(it)));
        }
        self.plan.has_moved = false;
        if self.plan.phase == Phase::Ended {
            self.plan.phase = Phase::Off;
        }
    }
}

/// The plans of all databases.
#[derive(Default)]
pub(crate) struct Plans {
    /// The last stands for all further ones.
    all: RwLock<Vec<Database>>,
    version: AtomicU64,
    tracked: AtomicU64,
}

impl Plans {
    /// Takes over the settings of each database. Those before count only if the node `has_served` with them.
    pub(crate) fn configure(&self, configured: &[Option<Settings>], has_served: bool) {
        self.change(|all| {
            for (database, settings) in all.iter_mut().zip(configured) {
                if !has_served {
                    database.used.clear();
                }
                database.configure(settings.as_ref());
            }
        });
    }

    /// Forgets the earlier settings of database `db`, as its written keys are forgotten.
    pub(crate) fn forget(&self, db: usize) {
        self.change(|all| all[db.min(MAX_CACHES)].forget());
    }

    /// Lets database `db`, which has been emptied outside warm mode, begin anew.
    pub(crate) fn reset(&self, db: usize) {
        self.change(|all| {
            let database = &mut all[db.min(MAX_CACHES)];
            database.forget();
            database.outdated = Default::default();
        });
    }

    /// Whether `configured` would read servers that have missed forgotten writes. That is told only once.
    pub(crate) fn take_warning(&self, configured: &[Option<Settings>]) -> bool {
        let mut is_outdated = false;
        for (database, settings) in self.all.write().iter_mut().zip(configured) {
            let Some(settings) = settings.as_ref().filter(|it| it.mode == Mode::Warm) else { continue };
            is_outdated |= database.outdated.0.remove(&layout(settings));
            settings.servers.iter().for_each(|it| is_outdated |= database.outdated.1.remove(&it.address()));
        }
        is_outdated
    }

    fn change(&self, change: impl FnOnce(&mut [Database])) {
        let mut all = self.all.write();
        all.resize_with(MAX_CACHES + 1, Database::default);
        change(&mut all);
        let tracked = all.iter().enumerate().filter(|(_, database)| !database.used.is_empty());
        self.tracked.store(tracked.fold(0, |dbs, (db, _)| dbs | bit(db)), Ordering::Relaxed);
        self.version.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn of(&self, db: usize) -> Plan {
        self.all.read().get(db.min(MAX_CACHES)).map(|database| database.plan).unwrap_or_default()
    }

    /// The databases that have been in warm mode before a server with this port. Its host may go by several names.
    pub(crate) fn once_before(&self, port: u16) -> u64 {
        let has_port = |it: &Database| it.used.iter().flat_map(|it| &it.servers).any(|it| it.port == port);
        self.all
            .read()
            .iter()
            .enumerate()
            .filter(|(_, it)| has_port(it))
            .fold(0, |dbs, (db, _)| dbs | bit(db))
    }

    /// A number that grows whenever a plan may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The databases that are in warm mode, or remember it.
    #[inline(always)]
    pub(crate) fn tracked(&self) -> u64 {
        self.tracked.load(Ordering::Relaxed)
    }
}
