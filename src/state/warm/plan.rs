//! What warm mode does in each database, and what it remembers of earlier settings.
//!
//! A server that leaves the list, or whose keys go to another, misses writes. So after such a change, and after the end of warm
//! mode, partitions remember the written keys in case the earlier settings return. Once these are too many they are forgotten,
//! and the operator is warned before such a return. Each partition stores this [`History`], so it outlasts a restart.

use crate::config::cache::MAX_CACHES;
use crate::config::upstream::{Kind, Mode, Settings, Writes};
use crate::ordered::CollectTree;
use crate::state::caches::bit;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Where a database is in a move.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Off,
    Warm,
    /// Warm mode has ended, and writes are still remembered.
    Ended,
    Proxy,
}

/// The settings of a database, as far as its partitions need them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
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

impl Plan {
    /// Whether the servers get the values that clients write.
    pub(crate) fn is_copying(self) -> bool {
        self.phase == Phase::Warm && self.copies
    }
}

/// A hash of the settings that decide where each key is. It is stored, so it must stay the same for the same settings.
pub(crate) fn layout(settings: &Settings) -> u64 {
    let Settings { kind, hash, distribution, hash_tag, db, .. } = settings;
    let servers: Vec<_> = settings.servers.iter().map(|it| (it.address(), it.weight, &it.name)).collect();
    let placement = (servers.len() > 1).then_some((hash, distribution, hash_tag));
    let mut bytes = postcard::to_stdvec(&(kind.name(), &servers, placement, db)).expect("it is plain data");
    bytes.extend(settings.primary_name.iter().flat_map(|name| name.bytes()));
    bytes.extend(placement.iter().flat_map(|_| settings.key_prefixes.join(&b' ')));
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// A list of servers that a database has had.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Listing {
    layout: u64,
    /// The address of each, and the database there.
    servers: Vec<(String, Option<usize>)>,
}

impl Listing {
    fn of(settings: &Settings) -> Listing {
        // The same Sentinels may watch several primaries.
        let primary = settings.primary_name.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
        let servers =
            settings.servers.iter().map(|server| (server.address() + &primary, settings.db)).collect_tree();
        Listing { layout: layout(settings), servers }
    }
}

/// The plan of a database, and the settings before it. Logs and snapshots store this.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct History {
    pub plan: Plan,
    /// The lists that it has had since warm mode began, the latest last.
    used: Vec<Listing>,
    /// The layouts and the servers that have missed writes which nobody remembers.
    outdated: (BTreeSet<u64>, BTreeSet<(String, Option<usize>)>),
}

impl History {
    /// Whether it has no bearing on later settings.
    pub(crate) fn is_blank(&self) -> bool {
        self.plan.phase == Phase::Off && self.outdated.0.is_empty() && self.outdated.1.is_empty()
    }

    /// Whether the servers of `settings` are owed the remembered writes. After the end of warm mode, a list without any
    /// earlier server belongs to another move.
    pub(crate) fn owes(&self, settings: &Settings) -> bool {
        self.plan.phase == Phase::Warm
            || self.plan.phase == Phase::Ended && self.has_used(&Listing::of(settings))
    }

    /// Whether the history `next` begins another move: see [`History::owes`].
    pub(crate) fn is_left_for(&self, next: &History) -> bool {
        self.plan.phase == Phase::Ended && !next.used.iter().any(|listing| self.has_used(listing))
    }

    /// Whether an import may come from a server that lacks the written keys. Its address proves nothing: it may be another
    /// name, a replica, or a further node of a Redis Cluster.
    pub(crate) fn concerns_import(&self) -> bool {
        self.plan.phase == Phase::Warm || self.plan.phase == Phase::Ended && self.plan.is_redis
    }

    fn has_used(&self, listing: &Listing) -> bool {
        self.used.iter().flat_map(|it| &it.servers).any(|server| listing.servers.contains(server))
    }

    /// Whether `settings` would read servers that have missed forgotten writes. That is told only once.
    pub(crate) fn take_warning(&mut self, settings: Option<&Settings>) -> bool {
        let Some(listing) = settings.filter(|it| it.mode == Mode::Warm).map(Listing::of) else {
            return false;
        };
        let is_outdated = self.outdated.0.remove(&listing.layout);
        listing.servers.iter().fold(is_outdated, |any, server| any | self.outdated.1.remove(server))
    }

    fn configure(&mut self, settings: Option<&Settings>) {
        let Some(settings) = settings else {
            self.plan.phase = if self.used.is_empty() { Phase::Off } else { Phase::Ended };
            return;
        };
        if self.plan.phase == Phase::Ended && !self.owes(settings) {
            self.forget();
        }
        let (is_warm, own) = (settings.mode == Mode::Warm, layout(settings));
        if is_warm || !self.used.is_empty() {
            self.used.retain(|earlier| earlier.layout != own);
            self.used.push(Listing::of(settings));
        }
        self.plan = Plan {
            phase: if is_warm { Phase::Warm } else { Phase::Proxy },
            copies: settings.writes == Writes::Copy,
            is_redis: settings.kind != Kind::Memcached,
            layout: own,
            has_moved: self.used.len() > 1,
        };
        // Only the node that was asked has warned of these servers, which are in use from now on.
        self.take_warning(Some(settings));
        // Nobody remembers the writes of proxy mode.
        if !is_warm {
            self.forget();
        }
    }

    fn forget(&mut self) {
        let present = self.used.pop_if(|_| self.plan.phase != Phase::Ended);
        let listed: Vec<_> = present.iter().flat_map(|it| &it.servers).cloned().collect();
        for earlier in std::mem::replace(&mut self.used, Vec::from_iter(present)) {
            self.outdated.0.insert(earlier.layout);
            self.outdated.1.extend(earlier.servers.into_iter().filter(|it| !listed.contains(it)));
        }
        self.plan.has_moved = false;
        if self.plan.phase == Phase::Ended {
            self.plan.phase = Phase::Off;
        }
    }
}

#[derive(Default)]
struct Database {
    history: Arc<History>,
    settings: Option<Settings>,
    /// False until the history has been recalled or changed. So far it only has the settings that the node has started with.
    is_known: bool,
}

impl Database {
    fn edit(&mut self) -> &mut History {
        self.is_known = true;
        Arc::make_mut(&mut self.history)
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
                    *database = Database::default();
                }
                if database.settings != *settings {
                    database.edit().configure(settings.as_ref());
                    (database.settings, database.is_known) = (settings.clone(), has_served);
                }
            }
        });
    }

    /// Goes on from the history that a partition has `stored` for database `db`, if this node has only just started or joined.
    pub(crate) fn recall(&self, db: usize, stored: &History) {
        let db = db.min(MAX_CACHES);
        if stored.is_blank() || self.all.read().get(db).is_some_and(|database| database.is_known) {
            return;
        }
        self.change(|all| {
            if !all[db].is_known {
                let mut history = stored.clone();
                history.configure(all[db].settings.as_ref());
                *all[db].edit() = history;
            }
        });
    }

    /// Forgets the earlier settings of database `db`, as its written keys are forgotten.
    pub(crate) fn forget(&self, db: usize) {
        self.change(|all| all[db.min(MAX_CACHES)].edit().forget());
    }

    /// Lets database `db`, which has been emptied outside warm mode, begin anew.
    pub(crate) fn reset(&self, db: usize) {
        self.change(|all| {
            let history = all[db.min(MAX_CACHES)].edit();
            history.forget();
            history.outdated = Default::default();
        });
    }

    /// [`History::take_warning`] for all databases.
    pub(crate) fn take_warning(&self, configured: &[Option<Settings>]) -> bool {
        let mut is_outdated = false;
        for (database, settings) in self.all.write().iter_mut().zip(configured) {
            is_outdated |= Arc::make_mut(&mut database.history).take_warning(settings.as_ref());
        }
        is_outdated
    }

    fn change(&self, change: impl FnOnce(&mut [Database])) {
        let mut all = self.all.write();
        all.resize_with(MAX_CACHES + 1, Database::default);
        change(&mut all);
        let tracked = all.iter().enumerate().filter(|(_, database)| !database.history.used.is_empty());
        self.tracked.store(tracked.fold(0, |dbs, (db, _)| dbs | bit(db)), Ordering::Relaxed);
        self.version.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn of(&self, db: usize) -> Plan {
        self.all.read().get(db.min(MAX_CACHES)).map(|database| database.history.plan).unwrap_or_default()
    }

    pub(crate) fn history(&self, db: usize) -> Arc<History> {
        self.all.read().get(db.min(MAX_CACHES)).map(|it| Arc::clone(&it.history)).unwrap_or_default()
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
