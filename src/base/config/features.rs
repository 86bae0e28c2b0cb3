//! One word of bits for the features that may keep a request from running, so that a request tests for all of them at once.
//!
//! Each part of a node that owns such a feature sets its bit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A set of features.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Features(pub u32);

impl Features {
    /// The conditions of snapshots and the log, with one bit each (`state/snapshots.rs`).
    pub const DISK: Features = Features(0xff);
    /// `rename-command`.
    pub const RENAMES: Features = Features(1 << 8);
    /// `maxmemory`.
    pub const MAXMEMORY: Features = Features(1 << 9);
    /// A cache has a quota.
    pub const QUOTAS: Features = Features(1 << 10);
    /// A script has exceeded its time limit.
    pub const SLOW_SCRIPT: Features = Features(1 << 11);
    /// A source is followed (REPLICAOF), or the caller is an importer.
    pub const IMPORT: Features = Features(1 << 12);
    /// `min-replicas-to-write`.
    pub const MIN_REPLICAS: Features = Features(1 << 13);
    /// CLIENT PAUSE.
    pub const PAUSE: Features = Features(1 << 14);
    /// A database is or has been in proxy mode. After that has ended, connections may still have requests for the servers,
    /// which later ones must not overtake.
    pub const PROXY: Features = Features(1 << 15);
    /// The caller has not logged in, or its user may not do everything.
    pub const ACL: Features = Features(1 << 16);
    /// The caller has subscriptions.
    pub const SUBSCRIBED: Features = Features(1 << 17);
    /// The caller is queueing a transaction.
    pub const MULTI: Features = Features(1 << 18);
    /// The caller has come by the port of a cache.
    pub const CACHE_PORT: Features = Features(1 << 19);
    /// The node is cut off from its cluster (`state/cluster/cut_off.rs`).
    pub const CUT_OFF: Features = Features(1 << 24);
    /// The node is a gateway that has never had a lease (`engine/admit/users.rs`).
    pub const NEW_GATEWAY: Features = Features(1 << 25);
    /// The request is large, or the process is short of memory (`engine/admit/process.rs`).
    pub const PROCESS_LIMIT: Features = Features(1 << 30);

    /// These, and `other` if `is_on`.
    #[inline(always)]
    pub const fn with(self, other: Features, is_on: bool) -> Features {
        Features(self.0 | (other.0 * is_on as u32))
    }

    /// Whether any of `other` is among them.
    #[inline(always)]
    pub const fn any(self, other: Features) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether there are none, except perhaps `ignored` ones.
    #[inline(always)]
    pub const fn are_at_most(self, ignored: Features) -> bool {
        self.0 & !ignored.0 == 0
    }

    /// These, but for `other`.
    #[inline(always)]
    pub const fn without(self, other: Features) -> Features {
        Features(self.0 & !other.0)
    }

    /// The features under which a request may mean something else than it says.
    pub const ALIASES: Features = Features::RENAMES.with(Features::CACHE_PORT, true);

    /// The features that limit memory.
    pub const MEMORY: Features = Features::MAXMEMORY.with(Features::QUOTAS, true);
}

/// The features that are on at a node. Clones share the word.
#[derive(Clone, Default)]
pub struct Switches(Arc<AtomicU32>);

impl Switches {
    /// The features that are on.
    #[inline(always)]
    pub fn on(&self) -> Features {
        Features(self.0.load(Ordering::Acquire))
    }

    /// Switches a feature on or off; returns whether it was on.
    pub fn set(&self, feature: Features, is_on: bool) -> bool {
        let before = if is_on {
            self.0.fetch_or(feature.0, Ordering::SeqCst)
        } else {
            self.0.fetch_and(!feature.0, Ordering::SeqCst)
        };
        Features(before).any(feature)
    }
}
