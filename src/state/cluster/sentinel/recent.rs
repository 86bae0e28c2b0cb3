//! The clients that have lately used this node as a sentinel. They keep their masters; all others are placed anew, which
//! is how a node that joins gets its share.

use super::Origin;
use crate::ordered::VecMap;
use parking_lot::Mutex;

/// How many origins a node remembers. Further ones replace none, so this also limits how often clients change the map.
pub(super) const MAX_ORIGINS: usize = 1024;
/// How long an origin is remembered after it was last seen.
pub(super) const LIFETIME_NS: u64 = 3600 * 1_000_000_000;

#[derive(Default)]
pub(crate) struct RecentClients(Mutex<VecMap<Origin, Visit>>);

#[derive(Default)]
struct Visit {
    seen_ns: u64,
    was_diverted: bool,
}

impl RecentClients {
    /// Records that `origin` has asked for its master, or listens for a new one.
    pub(crate) fn note(&self, origin: Origin, now_ns: u64) {
        let mut visits = self.0.lock();
        if visits.len() < MAX_ORIGINS || visits.contains_key(&origin) {
            visits.entry(origin).or_default().seen_ns = now_ns;
        }
    }

    /// Records that `origin` was given another master than the map has for it, as that seemed dead.
    pub(crate) fn note_diverted(&self, origin: Origin) {
        if let Some(visit) = self.0.lock().get_mut(&origin) {
            visit.was_diverted = true;
        }
    }

    /// Whether this node may have sent `origin` to a master that the map never had for it.
    pub(crate) fn may_have_diverted(&self, origin: Origin) -> bool {
        self.0.lock().get(&origin).is_none_or(|visit| visit.was_diverted)
    }

    /// Forgets the origins that have expired, and returns the others in order.
    pub(crate) fn current(&self, now_ns: u64) -> Vec<Origin> {
        let mut visits = self.0.lock();
        visits.retain(|_, visit| now_ns.saturating_sub(visit.seen_ns) < LIFETIME_NS);
        visits.keys().copied().collect()
    }
}
