//! How much memory new copies may take, so that they never make the node refuse writes.
//!
//! The copies that a node usually holds may fill it. *Extra* copies, which it holds in place of a missing node, leave
//! headroom under `maxmemory`, under every quota and on the disk, and give way when clients need their memory
//! (`replication/reconciler/room.rs`). The last copy of a node that leaves may take all there is.
//!
//! Entries that can be evicted count as free memory.

use super::scope::{Scope, beside_quotas, node_bytes};
use crate::config::id;
use crate::state::State;
use crate::state::caches::members;
use crate::state::snapshots::has_rules;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Usual copies leave one part in this many of `maxmemory` free, and extra ones of each limit.
const USUAL_HEADROOM_DIVISOR: u64 = 32;
const EXTRA_HEADROOM_DIVISOR: u64 = 8;
/// Extra copies are given up when less than one part in this many is free.
const SHED_DIVISOR: u64 = 16;

/// What the reconciler says about the copies of this node.
#[derive(Default)]
pub(crate) struct Copies {
    /// Whether those that it is being given are extra ones.
    pub(crate) are_extra: AtomicBool,
    /// Whether it has extra ones that it can give up.
    pub(crate) can_give_way: AtomicBool,
}

/// The bytes that new copies may take, by their kind; the greatest number if there is no limit.
#[derive(Clone, Copy)]
pub(crate) struct CopyRoom {
    pub(crate) usual: u64,
    pub(crate) extra: u64,
    pub(crate) last: u64,
}

/// How full a scope is, in bytes.
struct Fill {
    limit: u64,
    used: u64,
    /// What cannot be evicted.
    kept: u64,
}

impl Fill {
    /// The scopes that have a limit, at a node that uses so many `bytes`.
    fn all(state: &State, bytes: usize) -> impl Iterator<Item = Fill> {
        Scope::all(state).map(move |scope| {
            let (reserved, used) = match scope {
                Scope::Cache(db) => (0, state.usage.of(db)),
                Scope::Shared => {
                    let in_caches: usize = members(state.caches.limited()).map(|db| state.usage.of(db)).sum();
                    let used = bytes.saturating_sub(in_caches);
                    (beside_quotas(state, bytes).saturating_sub(used), used)
                }
            };
            let kept = kept(used as u64, state.eviction.of(scope).evictable.load(Relaxed));
            Fill { limit: scope.limit(state).saturating_sub(reserved) as u64, used: used as u64, kept }
        })
    }

    /// What extra copies may fill it to.
    fn mark(&self) -> u64 {
        self.limit - self.limit / EXTRA_HEADROOM_DIVISOR
    }
}

/// What stays of `bytes` if so many thousandths are `evictable`.
fn kept(bytes: u64, evictable: usize) -> u64 {
    bytes * (1000 - evictable as u64) / 1000
}

impl CopyRoom {
    /// The room at this node.
    pub(crate) fn of(state: &State) -> CopyRoom {
        let mut room = CopyRoom { usual: u64::MAX, extra: u64::MAX, last: u64::MAX };
        let on_disk =
            state.cluster.disk.free_bytes().filter(|_| state.log.is_on() || has_rules(&state.config));
        if on_disk.is_none() && Scope::all(state).next().is_none() {
            return room;
        }
        let (max, bytes) = (state.config.size(id::MAXMEMORY) as u64, node_bytes(state));
        if max != 0 {
            let kept = kept(bytes as u64, state.eviction.evictable.load(Relaxed));
            room.usual = (max - max / USUAL_HEADROOM_DIVISOR).saturating_sub(kept);
            room.last = max.saturating_sub(kept);
        }
        // A copy holds keys of all scopes, and probably in the proportion that the node does.
        let in_scopes = Fill::all(state, bytes).map(|fill| {
            let all = u128::from(fill.mark().saturating_sub(fill.kept)) * bytes as u128;
            all.checked_div(fill.used.into()).and_then(|all| u64::try_from(all).ok()).unwrap_or(u64::MAX)
        });
        // The next snapshot is written beside the last one, and takes about half as much as the memory.
        let on_disk = on_disk.map(|free| free.saturating_sub(bytes as u64 / 2));
        room.extra = in_scopes.chain(on_disk).fold(room.usual, u64::min);
        room
    }

    /// The room for the copies that this node is being given, and for a last copy.
    pub(crate) fn at_present(state: &State) -> [u64; 2] {
        let are_extra = state.eviction.copies.are_extra.load(Relaxed);
        if !are_extra && state.config.size(id::MAXMEMORY) == 0 {
            return [u64::MAX; 2];
        }
        let room = CopyRoom::of(state);
        [if are_extra { room.extra } else { room.usual }, room.last]
    }
}

/// How many of the `held` copies have to go for the headroom to be free again, if it is nearly used up.
pub(crate) fn copies_to_shed(state: &State, held: usize) -> usize {
    let tight =
        Fill::all(state, node_bytes(state)).filter(|fill| fill.kept > fill.limit - fill.limit / SHED_DIVISOR);
    tight
        .map(|fill| ((fill.kept - fill.mark()) * held as u64).div_ceil(fill.kept) as usize)
        .max()
        .unwrap_or(0)
}
