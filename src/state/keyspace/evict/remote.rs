//! Eviction for another node: what a full node asks of the primaries of its replicas, and what these do about it.

use super::removal::evict;
use super::scope::{Scope, node_excess};
use super::{Progress, REMOTE_TIMEOUT_MS, Room, census, copies};
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::state::stats::WorkerStats;
use crate::state::{State, unix_ms};
use std::sync::atomic::Ordering::Relaxed;

/// Other nodes are asked for all of an excess that is at most one part in this many of the limit.
const SMALL_EXCESS_DIVISOR: usize = 32;

/// The number of bytes that each other node must evict of the entries this node has copies of, accumulated
/// since the last call.
pub(crate) fn shares_in(state: &State, scope: Scope) -> Vec<(NodeId, usize)> {
    let progress = state.eviction.of(scope);
    if !scope.evicts(state) && (scope != Scope::Shared || state.caches.named() == 0) {
        progress.remote_share.store(0, Relaxed);
        progress.evictable.store(0, Relaxed);
        if scope == Scope::Shared {
            state.eviction.evictable.store(0, Relaxed);
        }
        return Vec::new();
    }
    let copies = census::take(state, scope).copies;
    let remote_entries: usize = copies.values().sum();
    let remote_bytes = take_remote_bytes(state, scope);
    let share = |copied: usize| remote_bytes.saturating_mul(copied) / remote_entries.max(1);
    copies.into_iter().map(|(node, copied)| (node, share(copied))).filter(|(_, bytes)| *bytes > 0).collect()
}

/// Whether this node has lately evicted more than its share, because other nodes evicted more slowly than clients wrote.
pub(crate) fn has_made_up_for_others(state: &State) -> bool {
    const LATELY_MS: u64 = 1000;
    let now_ms = unix_ms();
    Scope::all(state)
        .any(|scope| now_ms.abs_diff(state.eviction.of(scope).made_up_ms.load(Relaxed)) < LATELY_MS)
}

/// How many bytes the other nodes are to evict in this round.
///
/// They may be over their limits too. They then evict on their own, and ask this node to evict as well, so the same
/// excess could be freed once for each copy. To avoid that, they are never asked for more than the present excess, and
/// for only a part of a large one in each round.
fn take_remote_bytes(state: &State, scope: Scope) -> usize {
    let Progress { remote_bytes, tolerance, .. } = state.eviction.of(scope);
    let all = remote_bytes.swap(0, Relaxed);
    if all == 0 {
        return 0;
    }
    // A cache also evicts to make room on a full node.
    let excess =
        scope.excess(state).max(node_excess(state)).saturating_sub(copies::grant_excess(state, scope));
    let part = (excess / (state.config.size(id::COPIES) + 1)).max(scope.limit(state) / SMALL_EXCESS_DIVISOR);
    let all = all.min(excess);
    if all > part {
        remote_bytes.fetch_add(all - part, Relaxed);
        // Tolerate the rest until later rounds have asked for it, or this node would evict it from its own keys.
        tolerance.extend_to(unix_ms() + REMOTE_TIMEOUT_MS / 2);
    }
    all.min(part)
}

/// Evicts about `bytes` bytes of entries that `node` has copies of, because that node is out of memory.
/// Returns the bytes freed.
pub(crate) fn relieve(
    state: &State,
    stats: &WorkerStats,
    now_ms: i64,
    scope: Scope,
    node: NodeId,
    bytes: usize,
) -> (usize, Room) {
    if state.scripts.is_busy() || state.pause.at(now_ms).is_some() {
        return (0, Room::Made);
    }
    let pool = &mut state.eviction.evictor(scope, stats).lock().pool;
    // The pool may hold entries of which `node` has no copy.
    pool.candidates.clear();
    let (freed, room) = evict(state, stats, now_ms, pool, scope, Some(node), |freed| freed >= bytes as i64);
    (freed.bytes.max(0) as usize, room)
}
