//! How much memory copies of partitions may take. A copy must not make its node refuse writes, and keys are worth more
//! than a second copy.
//!
//! The reconciler knows why this node holds each copy (`replication/reconciler/holding.rs`), and says here what follows
//! from that: the [`Priority`] of new ones, how far quotas grow, and when eviction should wait as memory is about to be freed.

use super::scope::{Scope, beside_quotas, node_bytes};
use crate::config::cache::MAX_CACHES;
use crate::config::id;
use crate::memory::{self, For};
use crate::state::State;
use crate::state::caches::members;
use crossbeam::atomic::AtomicCell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Usual copies leave one part in this many of `maxmemory` free.
const USUAL_HEADROOM_DIVISOR: u64 = 32;
/// The same for extra copies, which stand in for those of another node.
const EXTRA_HEADROOM_DIVISOR: u64 = 8;
/// Extra copies are given up when less than one part in this many is free.
const SHED_DIVISOR: u64 = 16;
/// A node that takes back its copies, or is about to give some up, may exceed `maxmemory` by one part in this many.
const EXCESS_DIVISOR: usize = 4;
/// While partitions move, a limit may be exceeded by one part in this many before keys are evicted. A copy that is being
/// replaced is there twice, and one that turns out not to fit has partly arrived.
const MOVING_DIVISOR: usize = 16;
/// Copies that are behind are dropped once a limit is exceeded by one part in this many. Without that margin, a full node
/// would always drop them, and then need a full sync.
const KEPT_DIVISOR: usize = 8;
/// A process with this much free memory counts as unlimited. Its acknowledgements then need not carry its room.
const AMPLE_BYTES: u64 = 4 << 30;

/// Which memory a new copy may take. Unless said otherwise, keys that can be evicted count as free memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The node had it before it was away. Writes may have filled it a little beyond `maxmemory` by then.
    Returned,
    /// It is a part of the node's share.
    #[default]
    Usual,
    /// It stands in for a copy of another node, and leaves headroom in memory and on the disk.
    Extra,
    /// The same, while that node is expected back: no key is evicted for it.
    Free,
    /// It is the last copy of a node that leaves, and may take all there is.
    Last,
}

/// What the reconciler says about the copies of this node.
pub(crate) struct Copies {
    /// The priority of the copies that this node is being sent.
    pub(crate) priority: AtomicCell<Priority>,
    /// The priority of the copies that it gives up when clients need the memory, if it has any.
    pub(crate) giving_way: AtomicCell<Option<Priority>>,
    /// Whether it has copies that are behind, which give way before any key does.
    pub(crate) has_kept: AtomicBool,
    /// Whether it has a copy of a database that is being spread, as it may have grown quickly (`regions/watch.rs`).
    pub(crate) is_spreading: AtomicBool,
    /// Whether partitions move, or are about to.
    pub(crate) are_moving: AtomicBool,
    /// By database, the bytes beyond its quota that a cache may take for the copies of other nodes.
    pub(crate) allowances: [AtomicUsize; MAX_CACHES + 1],
    /// The `maxmemory` that the placement of partitions assumes; 0 if no other node could take them over.
    placed_for: AtomicUsize,
    /// The memory that the node used when it first exceeded a lower `maxmemory` than that; 0 before.
    lowered_at: AtomicUsize,
}

impl Default for Copies {
    fn default() -> Copies {
        Copies {
            priority: AtomicCell::default(),
            giving_way: AtomicCell::new(None),
            has_kept: AtomicBool::new(false),
            is_spreading: AtomicBool::new(false),
            are_moving: AtomicBool::new(false),
            allowances: std::array::from_fn(|_| AtomicUsize::new(0)),
            placed_for: AtomicUsize::new(0),
            lowered_at: AtomicUsize::new(0),
        }
    }
}

impl Copies {
    /// Whether they are about to take less memory in any scope, without the loss of a key.
    fn will_shrink(&self) -> bool {
        self.has_kept.load(Relaxed) || self.is_spreading.load(Relaxed)
    }

    /// See [`Copies::place_for`].
    pub(crate) fn placed_for(&self) -> usize {
        self.placed_for.load(Relaxed)
    }

    /// Records that partitions are placed for this `limit`. Under a lower one, they move before keys are evicted.
    pub(crate) fn place_for(&self, limit: usize) {
        self.placed_for.store(limit, Relaxed);
        self.lowered_at.store(0, Relaxed);
    }
}

/// Grants `scope` some bytes beyond its limit without evicting, as copies are about to free that much. The first call under a
/// lowered limit fixes how many, since a write may come before the reconciler has seen that limit.
pub(super) fn grant_excess(state: &State, scope: Scope) -> usize {
    let copies = &state.eviction.copies;
    let limit = scope.limit(state);
    let moving = if copies.are_moving.load(Relaxed) { limit / MOVING_DIVISOR } else { 0 };
    let kept = if copies.will_shrink() { limit / EXCESS_DIVISOR } else { 0 };
    if scope != Scope::Shared {
        return moving.max(kept);
    }
    let giving_way =
        if copies.giving_way.load() == Some(Priority::Free) { limit / EXCESS_DIVISOR } else { 0 };
    let mut lowered = 0;
    if limit != 0 && limit < copies.placed_for() {
        // The node must not grow meanwhile: the limit may have been lowered because its machine is short of memory.
        let used = scope.used(state);
        let at = copies.lowered_at.compare_exchange(0, used, Relaxed, Relaxed).err().unwrap_or(used);
        lowered = (at + at / MOVING_DIVISOR).saturating_sub(limit);
    }
    moving.max(kept).max(giving_way).max(lowered)
}

/// Whether writes go on although `scope` has this `excess` and nothing to evict, as copies are about to give way.
pub(super) fn give_way_to(state: &State, scope: Scope, excess: usize) -> bool {
    let copies = &state.eviction.copies;
    (copies.will_shrink() || scope == Scope::Shared && copies.giving_way.load().is_some())
        && excess < scope.limit(state) / EXCESS_DIVISOR
}

/// Whether copies that are behind have to be dropped for their memory.
pub(crate) fn must_drop_kept(state: &State) -> bool {
    memory::is_short()
        || Scope::all(state).any(|scope| scope.excess(state) > scope.limit(state) / KEPT_DIVISOR)
}

/// The bytes of the cache with database `db` that cannot be evicted, if it takes so many `bytes`.
pub(crate) fn kept_in_cache(state: &State, db: usize, bytes: u64) -> u64 {
    unevictable(bytes, &state.eviction.of(Scope::Cache(db)).evictable, Priority::Extra)
}

/// How many of `bytes` cannot be evicted for a copy with this `priority`. `evictable` is in thousandths.
fn unevictable(bytes: u64, evictable: &AtomicUsize, priority: Priority) -> u64 {
    if priority == Priority::Free { bytes } else { bytes * (1000 - evictable.load(Relaxed) as u64) / 1000 }
}

/// A limit and the memory used under it, in bytes. Quotas have none, as they grow with the copies.
struct Fill {
    limit: u64,
    used: u64,
    /// The part of `used` that cannot be evicted for a copy.
    unevictable: u64,
}

impl Fill {
    /// The memory of a node that uses so many `bytes`, and the part of it that quotas leave to the other databases.
    fn all(state: &State, bytes: usize, priority: Priority) -> impl Iterator<Item = Fill> + use<> {
        let fill = |limit: usize, used: usize, evictable| Fill {
            limit: limit as u64,
            used: used as u64,
            unevictable: unevictable(used as u64, evictable, priority),
        };
        let max = state.config.size(id::MAXMEMORY);
        let quotas = state.caches.limited();
        // Without `maxmemory`, the quotas are what keeps the node within its machine. But they grow with the copies.
        let limit = if max == 0 && quotas != 0 { memory::system_limit() / 4 * 3 } else { max };
        let node = (limit != 0).then(|| fill(limit, bytes, &state.eviction.evictable));
        let shared = (max != 0 && quotas != 0).then(|| {
            let used = bytes.saturating_sub(members(quotas).map(|db| state.usage.of(db)).sum());
            let reserved = beside_quotas(state, bytes).saturating_sub(used);
            fill(max.saturating_sub(reserved), used, &state.eviction.of(Scope::Shared).evictable)
        });
        node.into_iter().chain(shared)
    }

    /// The level up to which extra copies may fill it.
    fn mark(&self) -> u64 {
        self.limit - self.limit / EXTRA_HEADROOM_DIVISOR
    }
}

/// The bytes that copies with this `priority` may take; the greatest number if there is no limit.
pub(crate) fn room(state: &State, priority: Priority) -> u64 {
    let configured = room_by_settings(state, priority);
    match memory::room(For::Data) as u64 {
        in_process if in_process < AMPLE_BYTES && memory::is_dedicated() => configured.min(in_process),
        _ => configured,
    }
}

fn room_by_settings(state: &State, priority: Priority) -> u64 {
    let max = state.config.size(id::MAXMEMORY) as u64;
    let mark = match priority {
        Priority::Extra | Priority::Free => return room_with_headroom(state, priority),
        _ if max == 0 => return u64::MAX,
        Priority::Returned => max.saturating_add(max / EXCESS_DIVISOR as u64),
        Priority::Usual => max - max / USUAL_HEADROOM_DIVISOR,
        Priority::Last => max,
    };
    mark.saturating_sub(unevictable(node_bytes(state) as u64, &state.eviction.evictable, priority))
}

fn room_with_headroom(state: &State, priority: Priority) -> u64 {
    let on_disk = state.cluster.disk.free_bytes().filter(|_| state.log.is_on());
    if on_disk.is_none() && !Scope::is_any_limited(state) {
        return u64::MAX;
    }
    let bytes = node_bytes(state);
    // A copy holds keys of all caches, and probably in the proportion that the node does.
    let in_memory = Fill::all(state, bytes, priority).map(|fill| {
        let free = fill.mark().saturating_sub(fill.unevictable);
        let all = (u128::from(free) * bytes as u128).checked_div(fill.used.into());
        all.map_or(free, |all| u64::try_from(all).unwrap_or(u64::MAX))
    });
    // The next snapshot is written beside the last one, and takes about half as much as the memory.
    let on_disk = on_disk.map(|free| free.saturating_sub(bytes as u64 / 2));
    in_memory.chain(on_disk).min().unwrap_or(u64::MAX)
}

/// The room for the copies that this node is being given, and for a last copy.
pub(crate) fn room_at_present(state: &State) -> [u64; 2] {
    [state.eviction.copies.priority.load(), Priority::Last].map(|priority| room(state, priority))
}

/// Whether `count` copies would fit as [`Priority::Returned`], judging by the size of the `whole` ones that the node has
/// now. If they would not all fit, filling the node would only make it refuse writes.
pub(crate) fn would_fit(state: &State, count: usize, whole: usize) -> bool {
    let max = state.config.size(id::MAXMEMORY);
    let bytes = unevictable(node_bytes(state) as u64, &state.eviction.evictable, Priority::Returned);
    let all = (u128::from(bytes) * count as u128).checked_div(whole as u128);
    all.is_some_and(|all| all <= max as u128 + (max / EXCESS_DIVISOR) as u128)
}

/// How many of the `held` copies have to go for the headroom of this `priority` to be free again, if it is nearly used up.
pub(crate) fn copies_to_shed(state: &State, held: usize, priority: Priority) -> usize {
    let all = Fill::all(state, node_bytes(state), priority);
    all.filter(|fill| fill.unevictable > fill.limit - fill.limit / SHED_DIVISOR)
        .map(|fill| ((fill.unevictable - fill.mark()) * held as u64).div_ceil(fill.unevictable) as usize)
        .max()
        .unwrap_or(0)
}
