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

/// The stage of a database's migration from its upstream servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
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
    pub(crate) phase: Phase,
    /// True with `upstream-writes copy`, false with `remove`.
    pub(crate) copies: bool,
    /// A Redis may hold the only copy of its data, so a failed fetch is an error. At a memcached it is a miss for
    /// plain reads and deletions.
    pub(crate) is_redis: bool,
    /// See [`layout`].
    pub(crate) layout: u64,
    /// Whether the database has had another layout since warm mode began.
    pub(crate) has_moved: bool,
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
    let servers: Vec<_> =
        settings.servers.iter().map(|server| (server.address(), server.weight, &server.name)).collect();
    let placement = (servers.len() > 1).then_some((hash, distribution, hash_tag));
    let mut bytes = postcard::to_vec(&(kind.name(), &servers, placement, db)).expect("it is plain data");
    if let Some(name) = &settings.primary_name {
        bytes.extend(name.bytes());
    }
    if placement.is_some() {
        bytes.extend(settings.key_prefixes.join(&b' '));
    }
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// A list of servers that a database has had.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Listing {
    layout: u64,
    /// The address of each server, and the number of the database there.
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
    pub(crate) plan: Plan,
    /// The lists of servers since warm mode began, the latest last.
    used: Vec<Listing>,
    /// The layouts that have missed writes which the partitions have forgotten.
    outdated_layouts: BTreeSet<u64>,
    /// The unlisted servers that have missed writes which the partitions have forgotten.
    outdated_servers: BTreeSet<(String, Option<usize>)>,
}

impl History {
    /// Whether the history has no bearing on later settings, and need not be stored.
    pub(crate) fn is_blank(&self) -> bool {
        self.plan.phase == Phase::Off && self.outdated_layouts.is_empty() && self.outdated_servers.is_empty()
    }

    /// Whether `settings` continue the migration, so that their servers must get the remembered writes. After the end of warm
    /// mode, a list without any earlier server begins a new migration.
    pub(crate) fn continues_with(&self, settings: &Settings) -> bool {
        match self.plan.phase {
            Phase::Warm => true,
            Phase::Ended => self.has_used(&Listing::of(settings)),
            Phase::Off | Phase::Proxy => false,
        }
    }

    /// Whether the history `next` begins a new migration: see [`History::continues_with`].
    pub(crate) fn is_unrelated_to(&self, next: &History) -> bool {
        self.plan.phase == Phase::Ended && !next.used.iter().any(|listing| self.has_used(listing))
    }

    /// Whether an import may come from a server that lacks the written keys. Its address proves nothing: it may be another
    /// name, a replica, or a further node of a Redis Cluster.
    pub(crate) fn concerns_import(&self) -> bool {
        match self.plan.phase {
            Phase::Warm => true,
            Phase::Ended => self.plan.is_redis,
            Phase::Off | Phase::Proxy => false,
        }
    }

    fn has_used(&self, listing: &Listing) -> bool {
        self.used.iter().flat_map(|used| &used.servers).any(|server| listing.servers.contains(server))
    }

    /// Whether `settings` would read servers that have missed forgotten writes. It is true only once, so the operator can
    /// confirm the change by repeating it.
    pub(crate) fn take_warning(&mut self, settings: Option<&Settings>) -> bool {
        let Some(listing) = settings.filter(|settings| settings.mode == Mode::Warm).map(Listing::of) else {
            return false;
        };
        let mut has_missed_writes = self.outdated_layouts.remove(&listing.layout);
        for server in &listing.servers {
            has_missed_writes |= self.outdated_servers.remove(server);
        }
        has_missed_writes
    }

    fn configure(&mut self, settings: Option<&Settings>) {
        let Some(settings) = settings else {
            self.plan.phase = if self.used.is_empty() { Phase::Off } else { Phase::Ended };
            return;
        };
        if self.plan.phase == Phase::Ended && !self.continues_with(settings) {
            self.forget();
        }
        let is_warm = settings.mode == Mode::Warm;
        let new_layout = layout(settings);
        if is_warm || !self.used.is_empty() {
            self.used.retain(|earlier| earlier.layout != new_layout);
            self.used.push(Listing::of(settings));
        }
        self.plan = Plan {
            phase: if is_warm { Phase::Warm } else { Phase::Proxy },
            copies: settings.writes == Writes::Copy,
            is_redis: settings.kind != Kind::Memcached,
            layout: new_layout,
            has_moved: self.used.len() > 1,
        };
        // These servers are in use from now on. So far, only the node that got the command has cleared its warning.
        self.take_warning(Some(settings));
        // Nobody remembers the writes of proxy mode.
        if !is_warm {
            self.forget();
        }
    }

    /// Drops all lists but the one in use, and marks their layouts and servers as outdated.
    fn forget(&mut self) {
        let present = if self.plan.phase == Phase::Ended { None } else { self.used.pop() };
        let listed = present.as_ref().map(|listing| listing.servers.clone()).unwrap_or_default();
        for earlier in std::mem::replace(&mut self.used, Vec::from_iter(present)) {
            self.outdated_layouts.insert(earlier.layout);
            self.outdated_servers
                .extend(earlier.servers.into_iter().filter(|server| !listed.contains(server)));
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
    /// False while the history has only the settings that the node started with. A stored history may then replace it.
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
    /// Indexed by database. The last element stands for all further databases.
    all: RwLock<Vec<Database>>,
    version: AtomicU64,
    tracked: AtomicU64,
}

impl Plans {
    /// Applies the settings of each database. The previous ones enter the history only if the node `has_served` with them.
    pub(crate) fn configure(&self, configured: &[Option<Settings>], has_served: bool) {
        self.change(|all| {
            for (database, settings) in all.iter_mut().zip(configured) {
                if !has_served {
                    *database = Database::default();
                }
                if database.settings != *settings {
                    database.edit().configure(settings.as_ref());
                    database.settings = settings.clone();
                    database.is_known = has_served;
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

    /// Clears the history and the warnings of database `db`, which has been flushed outside warm mode.
    pub(crate) fn reset(&self, db: usize) {
        self.change(|all| {
            let history = all[db.min(MAX_CACHES)].edit();
            history.forget();
            history.outdated_layouts.clear();
            history.outdated_servers.clear();
        });
    }

    /// [`History::take_warning`] for all databases.
    pub(crate) fn take_warning(&self, configured: &[Option<Settings>]) -> bool {
        let mut has_warning = false;
        for (database, settings) in self.all.write().iter_mut().zip(configured) {
            has_warning |= Arc::make_mut(&mut database.history).take_warning(settings.as_ref());
        }
        has_warning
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
        self.all
            .read()
            .get(db.min(MAX_CACHES))
            .map(|database| Arc::clone(&database.history))
            .unwrap_or_default()
    }

    /// A number that grows whenever a plan may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// A bit for each database that is in warm mode, or still tracks its writes after the end of warm mode.
    #[inline(always)]
    pub(crate) fn tracked(&self) -> u64 {
        self.tracked.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
