//! Scopes: the groups of databases that share a memory limit, and whose keys are evicted when it is exceeded.
//!
//! A cache with a quota is a scope of its own. All other databases share what `maxmemory` leaves beside the quotas, whether or
//! not these are used. So a cache can fill its quota without evicting any key of another database.
//!
//! If the quotas leave less than an eighth of `maxmemory`, the other databases may use that eighth while it is free.
//! They evict first when the node is full. In a cluster, a cache can exceed its quota briefly, because only primaries
//! evict.

use crate::config::cache::{MAX_CACHES, POLICIES};
use crate::config::id;
use crate::state::State;
use crate::state::caches::members;
use crate::store::index::room::Room;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// Unused quotas leave the other databases one part in this many of `maxmemory`, at least.
const SHARED_DIVISOR: usize = 8;

/// Databases that have a limit together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// All that have no quota.
    Shared,
    /// The cache with this database.
    Cache(usize),
}

/// The order in which a policy evicts entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ranking {
    Lru,
    Lfu,
    Adaptive,
    Ttl,
    Random,
}

/// Which entries may be evicted, and which of them first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    /// Whether only entries with a TTL may be evicted.
    pub(crate) volatile: bool,
    pub(crate) order: Ranking,
}

impl Policy {
    /// The policy of database `db`; `None` for `noeviction`.
    pub(super) fn of(state: &State, db: usize) -> Option<Policy> {
        let name = POLICIES[state.caches.policy(&state.config, db)].as_bytes();
        let order = match name {
            // LRM differs in what it records as a use.
            [.., b'l', b'r', b'u' | b'm'] => Ranking::Lru,
            [.., b'i', b'v', b'e'] => Ranking::Adaptive,
            [.., b'l', b'f', b'u'] => Ranking::Lfu,
            [.., b't', b't', b'l'] => Ranking::Ttl,
            [.., b'd', b'o', b'm'] => Ranking::Random,
            _ => return None,
        };
        Some(Policy { volatile: name[0] == b'v', order })
    }
}

/// Whether the policy of database `db` evicts.
pub(crate) fn evicts_in(state: &State, db: usize) -> bool {
    Policy::of(state, db).is_some()
}

impl Scope {
    /// The scope of database `db`.
    #[inline]
    pub(crate) fn of(state: &State, db: usize) -> Scope {
        if state.caches.quota(db) == 0 { Scope::Shared } else { Scope::Cache(db) }
    }

    /// Its place in a list of the caches by database, followed by [`Scope::Shared`].
    #[inline]
    pub(super) fn place(self) -> usize {
        if let Scope::Cache(db) = self { db.min(MAX_CACHES) } else { MAX_CACHES }
    }

    /// All scopes that have a limit.
    pub(crate) fn all(state: &State) -> impl Iterator<Item = Scope> + use<> {
        let shared = (state.config.size(id::MAXMEMORY) != 0).then_some(Scope::Shared);
        members(state.caches.limited()).map(Scope::Cache).chain(shared)
    }

    /// Whether any scope has a limit.
    pub(crate) fn is_any_limited(state: &State) -> bool {
        Scope::all(state).next().is_some()
    }

    /// A range of databases that includes all of the scope's. For [`Scope::Shared`], it includes the caches too.
    pub(super) fn range(self, state: &State) -> Range<usize> {
        match self {
            Scope::Shared => 0..state.keyspace.databases(),
            Scope::Cache(db) => db..state.keyspace.databases().min(db + 1),
        }
    }

    /// The policy of database `db`, if that belongs to the scope and evicts.
    pub(super) fn policy(self, state: &State, db: usize) -> Option<Policy> {
        if Scope::of(state, db) == self { Policy::of(state, db) } else { None }
    }

    /// Whether any of its databases evicts.
    pub(crate) fn evicts(self, state: &State) -> bool {
        // A database beyond all caches has the node's policy.
        members(state.caches.named()).chain([usize::MAX]).any(|db| self.policy(state, db).is_some())
    }

    /// Its limit in bytes. A quota grows while the node holds the copies of another.
    #[inline(always)]
    pub(crate) fn limit(self, state: &State) -> usize {
        match self {
            Scope::Shared => state.config.size(id::MAXMEMORY),
            Scope::Cache(db) => match state.caches.quota(db) {
                0 => 0,
                quota => quota.saturating_add(state.eviction.copies.allowances[self.place()].load(Relaxed)),
            },
        }
    }

    /// Whether it uses more memory than it may.
    #[inline]
    pub(crate) fn is_over(self, state: &State) -> bool {
        let limit = self.limit(state);
        limit != 0
            && match self {
                Scope::Shared if state.counted_databases() == 0 => crate::memory::counted() > limit,
                Scope::Shared => {
                    beside_quotas(state, state.usage.total().unwrap_or_else(crate::memory::counted)) > limit
                }
                Scope::Cache(db) => state.usage.of(db) > limit,
            }
    }

    /// The memory that search indexes may take in it. They may exceed its limit by a quarter, so that a node which was
    /// full can build them again after a restart. As long as eviction can free memory, they get at least that quarter.
    pub(crate) fn room_for_indexes(self, state: &State) -> Room {
        let system = crate::memory::system_limit();
        let (limit, free) = match self.limit(state).min(Room::ANY.free / 2) {
            0 => (system, Room::ANY.free),
            limit => {
                let least = if super::is_stuck(state, self) { 0 } else { limit / 4 };
                (limit.min(system), (limit + limit / 4).saturating_sub(self.used(state)).max(least))
            }
        };
        // They stop before the reserve of the process, at which writes and copies would be refused.
        Room { free, ceiling: crate::memory::used_leaving(5), large: limit / 16 }
    }

    /// Whether it is so far beyond its limit that indexes should wait for eviction.
    pub(crate) fn awaits_eviction(self, state: &State) -> bool {
        self.excess(state) > self.limit(state) / 4
            && !super::is_stuck(state, self)
            && !state.forbids_eviction()
    }

    /// By how many bytes it exceeds its limit, not counting memory that is about to be freed.
    pub(super) fn excess(self, state: &State) -> usize {
        self.used(state).saturating_sub(self.limit(state))
    }

    /// The bytes used outside the quotas, and the part of `maxmemory` that the quotas leave for that.
    pub(crate) fn outside_quotas(state: &State) -> (usize, usize) {
        let in_quotas: usize = members(state.caches.limited()).map(|db| state.usage.of(db)).sum();
        let left = Scope::Shared.limit(state).saturating_sub(beside_quotas(state, 0));
        (node_bytes(state).saturating_sub(in_quotas), left)
    }

    /// How many bytes count against its limit and are not about to be freed.
    pub(crate) fn used(self, state: &State) -> usize {
        match self {
            _ if self.limit(state) == 0 => 0,
            Scope::Shared => beside_quotas(state, node_bytes(state)),
            Scope::Cache(db) => state.usage.of(db),
        }
    }
}

/// The memory that counts against `maxmemory` and is not about to be freed, in bytes.
pub(crate) fn node_bytes(state: &State) -> usize {
    state.usage.total().unwrap_or_else(|| {
        // In the other order, bytes that are freed in between would count as staying.
        let pending = state.lazyfree.pending_bytes();
        crate::memory::counted().saturating_sub(pending)
    })
}

/// By how many bytes the whole node exceeds `maxmemory`; 0 without that limit. Unlike the excess of [`Scope::Shared`], it
/// does not count the free part of a quota as used.
pub(super) fn node_excess(state: &State) -> usize {
    match Scope::Shared.limit(state) {
        0 => 0,
        max => node_bytes(state).saturating_sub(max),
    }
}

/// What a node that uses `bytes` would use if its caches were at their quotas.
pub(super) fn beside_quotas(state: &State, bytes: usize) -> usize {
    let mut quotas = 0usize;
    let mut used = 0;
    // What the caches will use once they have evicted their excess.
    let mut staying = 0;
    for db in members(state.caches.limited()) {
        let quota = state.caches.quota(db);
        let own = state.usage.of(db);
        // A cache that is over its quota is about to evict, if it can.
        staying += if own > quota && Policy::of(state, db).is_some() && !super::is_used_up(state, db) {
            own.min(Scope::Cache(db).limit(state))
        } else {
            own
        };
        quotas = quotas.saturating_add(quota);
        used += own;
    }
    let max = state.config.size(id::MAXMEMORY);
    bytes.saturating_sub(used) + staying.max(quotas.min(max - max / SHARED_DIVISOR))
}
