//! Eviction: which entries are removed when memory is full.
//!
//! This file decides how much to free. `evict/scope.rs` says which databases have too much, `evict/sample.rs` finds their
//! least useful entries, and `evict/removal.rs` removes them. For the adaptive policies, `evict/model.rs` learns which those are.
//!
//! Whoever writes, evicts: each worker has an [`Evictor`] of its own. One call evicts for at most the time that
//! `maxmemory-eviction-tenacity` allows. If writes outrun that, they wait (`evict/lag.rs`).
//!
//! In a cluster, replicas take memory, too, but a node evicts only entries that it serves. So it evicts its
//! share of the excess, and asks the primaries of its replicas to evict theirs (`evict/remote.rs`): otherwise the
//! fuller of two nodes would end up with nothing but replicas.
//!
//! The caller must not hold a partition.

mod census;
pub(crate) mod copies;
mod lag;
mod model;
mod remote;
mod removal;
mod sample;
mod scope;
mod tolerance;
mod weights;

pub(crate) use remote::{has_made_up_for_others, relieve, shares_in};
pub(crate) use scope::{Scope, evicts_in, node_bytes};

use super::access::adaptive::Adaptive;
use crate::config::cache::{MAX_CACHES, POLICIES};
use crate::config::id;
use crate::state::State;
use crate::state::stats::WorkerStats;
use crossbeam::utils::CachePadded;
use lag::Lag;
use model::Model;
use parking_lot::Mutex;
use removal::{Freed, evict};
use sample::Pool;
use scope::{Policy, node_excess};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize};
use tolerance::{OwnTolerance, Tolerance};

/// How long memory may exceed the limit because notifications about evicted keys take more memory than the
/// keys did, in ms.
const OVERHEAD_TIMEOUT_MS: i64 = 1000;
/// How long memory may exceed the limit while other nodes are to evict their share, in ms.
const REMOTE_TIMEOUT_MS: i64 = 500;
/// While only entries served by other nodes are left to evict, memory may exceed its limit by one part in this many.
const REMOTE_EXCESS_DIVISOR: usize = 4;
/// A standby may exceed `maxmemory` by one part in this many.
const STANDBY_DIVISOR: usize = 4;
/// How many copies of an evicted key exist while notifications are sent: the key itself, the message, and the
/// buffer it is sent from.
const NOTIFICATION_COPIES: usize = 3;

/// The state of eviction.
pub(crate) struct Eviction {
    /// For the caches by database, then for [`Scope::Shared`].
    scopes: Box<[Progress]>,
    workers: usize,
    /// In the same order. Every access reads this, so it lies apart from what evictions write.
    adaptive: Box<[CachePadded<Adaptive>; MAX_CACHES + 1]>,
    /// The share of all entries that may be evicted, in thousandths.
    evictable: AtomicUsize,
    pub(crate) copies: copies::Copies,
}

/// The state of eviction in a scope.
#[derive(Default)]
struct Progress {
    /// One for each worker, and one for all other threads. Present once the scope has been full.
    evictors: OnceLock<Box<[CachePadded<Mutex<Evictor>>]>>,
    /// Held by the thread that searches again after a search has found nothing to evict.
    searching: Mutex<()>,
    lag: CachePadded<Mutex<Lag>>,
    /// Present once an adaptive policy has evicted. Whoever holds it must not wait for a partition.
    model: CachePadded<Mutex<Option<Box<Model>>>>,
    tolerance: Tolerance,
    /// When this node last evicted in the place of other nodes, as Unix time in ms.
    made_up_ms: AtomicI64,
    /// The [`settings_number`] under which the last eviction found nothing to evict; 0 if it found something.
    stuck_under: AtomicI64,
    /// The share of its entries that may be evicted, in thousandths.
    evictable: AtomicUsize,
    /// The share of evictable entries that other nodes serve, in thousandths.
    remote_share: AtomicUsize,
    /// The number of bytes that other nodes must evict but have not been told of yet.
    remote_bytes: AtomicUsize,
    /// Whether it has entries in copies that no eviction reaches, as after a restart.
    has_leftovers: AtomicBool,
    /// The latest counts of each partition.
    counts: Mutex<Vec<census::Counts>>,
}

/// What one thread keeps between its evictions in a scope.
#[derive(Default)]
struct Evictor {
    pool: Pool,
    /// Bytes not yet added to [`Progress::remote_bytes`]. They stay here while they are within the thread's slack.
    remote_bytes: usize,
    tolerance: OwnTolerance,
}

impl Progress {
    /// Stores only a new value: all workers read this field, and a store would take its cache line from them.
    fn set_stuck_under(&self, settings: i64) {
        if self.stuck_under.load(Relaxed) != settings {
            self.stuck_under.store(settings, Relaxed);
        }
    }
}

impl Default for Eviction {
    fn default() -> Eviction {
        Eviction::new(1)
    }
}

impl Eviction {
    pub(crate) fn new(workers: usize) -> Eviction {
        let scopes = (0..=MAX_CACHES).map(|_| Progress::default()).collect();
        let adaptive = Box::new(std::array::from_fn(|_| CachePadded::default()));
        Eviction { scopes, workers, adaptive, evictable: AtomicUsize::new(0), copies: Default::default() }
    }

    /// The evictor of the thread that owns these `stats`.
    fn evictor(&self, scope: Scope, stats: &WorkerStats) -> &Mutex<Evictor> {
        &self.of(scope).evictors.get_or_init(|| (0..=self.workers).map(|_| CachePadded::default()).collect())
            [stats.worker]
    }

    /// Records that memory usage is below its limit, so that there may be something to evict next time.
    pub(crate) fn note_room_in(&self, scope: Scope) {
        self.of(scope).set_stuck_under(0);
    }

    /// What the adaptive policies record in `scope`.
    #[inline]
    pub(crate) fn adaptive(&self, scope: Scope) -> &Adaptive {
        &self.adaptive[scope.place()]
    }

    fn of(&self, scope: Scope) -> &Progress {
        &self.scopes[scope.place()]
    }
}

/// The result of an eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Room {
    /// There is enough memory, or will be once clients have been notified of evicted keys.
    Made,
    /// There is more to evict than was done in one call.
    Wanted,
    /// Nothing can be evicted: commands that need memory must be refused.
    None,
}

/// Whether memory usage exceeds `maxmemory`. Replies and scripts do not count: evicting keys would not free them.
#[inline]
pub(crate) fn is_over(state: &State) -> bool {
    Scope::Shared.is_over(state)
}

/// Whether a request in database `db` has to [`make_room_for`] itself.
#[inline(always)]
pub(crate) fn is_over_for(state: &State, db: usize) -> bool {
    Scope::Shared.limit(state) != 0 && is_over(state)
        || state.caches.limited() != 0 && Scope::Cache(db).is_over(state)
}

/// Whether database `db` is a cache whose quota is used up, and that has nothing to evict.
#[inline]
pub(crate) fn is_used_up(state: &State, db: usize) -> bool {
    is_stuck(state, Scope::Cache(db))
}

/// Whether the node or the cache with database `db` is full and has nothing to evict, or the process is near its limit.
pub(crate) fn has_no_room(state: &State, db: usize) -> bool {
    crate::memory::is_short()
        || is_stuck(state, if state.caches.quota(db) == 0 { Scope::Shared } else { Scope::Cache(db) })
}

/// Whether a value of this `weight` in database `db` may grow by `more` bytes at once. A short request can ask for more
/// than the limit, and all other keys would then be evicted for nothing.
pub(crate) fn may_grow(state: &State, db: usize, weight: usize, more: usize) -> bool {
    /// Any write may exceed a limit by so many bytes.
    const SLACK: usize = 64 << 10;
    let scope = Scope::of(state, db);
    let fits = || {
        let unevictable = match scope {
            _ if Policy::of(state, db).is_none() => scope.used(state),
            Scope::Shared => weight + scope::beside_quotas(state, 0),
            Scope::Cache(_) => weight,
        };
        unevictable + more <= scope.limit(state)
    };
    more <= SLACK || crate::memory::has_room(more) && (scope.limit(state) == 0 || fits())
}

/// Whether `scope` is over its limit and can free nothing, so that writes are refused.
#[inline]
pub(super) fn is_stuck(state: &State, scope: Scope) -> bool {
    scope.is_over(state)
        && (!scope.evicts(state)
            || state.eviction.of(scope).stuck_under.load(Relaxed) == settings_number(state))
        && !is_tolerated(state, scope, scope.excess(state))
        && !state.may_compress_more(scope)
}

/// Whether writes go on despite an `excess`: extra copies are about to be dropped, or this is a standby, whose source
/// evicts for it. A standby needs a margin, because the same keys take a little more or less memory than at the source.
/// It ignores quotas, because they apply per node, and it may have fewer nodes than the source.
#[cold]
fn is_tolerated(state: &State, scope: Scope, excess: usize) -> bool {
    if state.import.is_standby() && state.forbids_eviction() {
        let max = Scope::Shared.limit(state);
        return max == 0 || node_excess(state) < max / STANDBY_DIVISOR;
    }
    copies::give_way_to(state, scope, excess)
}

/// A number above 0 that changes with the policies.
fn settings_number(state: &State) -> i64 {
    state.caches.version() as i64 * POLICIES.len() as i64 + state.config.int(id::MAXMEMORY_POLICY) + 1
}

/// Evicts entries until memory usage is below `maxmemory`, or would be without the notifications about
/// evicted keys. Such a notification may take more memory than the entry did, and evicting more entries for
/// it would end with an empty node. So this excess is tolerated for a while.
pub(crate) fn make_room(state: &State, stats: &WorkerStats, now_ms: i64) -> Room {
    make_room_in(state, stats, now_ms, Scope::Shared)
}

/// [`make_room`] for any scope.
pub(crate) fn make_room_in(state: &State, stats: &WorkerStats, now_ms: i64, scope: Scope) -> Room {
    reduce(state, stats, now_ms, scope, || scope.excess(state))
}

/// Makes room for a request in database `db`, and tells whether there is any. If the node is full although the quota of
/// that database is not, a request that `grows` takes the place of older keys there.
pub(crate) fn make_room_for(state: &State, stats: &WorkerStats, now_ms: i64, db: usize, grows: bool) -> Room {
    let shared = if is_over(state) { make_room(state, stats, now_ms) } else { Room::Made };
    if state.caches.quota(db) == 0 {
        return shared;
    }
    let scope = Scope::Cache(db);
    let excess_of_node = || if grows && shared == Room::None { node_excess(state) } else { 0 };
    reduce(state, stats, now_ms, scope, || scope.excess(state).max(excess_of_node()))
}

/// Whether writes in database `db` have to wait for eviction. Ask this after [`Room::Wanted`].
pub(crate) fn is_outrun(state: &State, now_ms: i64, db: usize) -> bool {
    let scope = Scope::of(state, db);
    let allowed = scope.limit(state).saturating_add(copies::grant_excess(state, scope));
    // A cache also evicts to make room on a full node.
    let excess_of_node = if scope == Scope::Shared { 0 } else { node_excess(state) };
    let excess = scope.used(state).saturating_sub(allowed).max(excess_of_node);
    excess > state.eviction.of(scope).lag.lock().ceiling(allowed, excess, now_ms)
}

/// Evicts entries of `scope` until there is no `excess`.
fn reduce(state: &State, stats: &WorkerStats, now_ms: i64, scope: Scope, excess: impl Fn() -> usize) -> Room {
    if state.scripts.is_busy() || state.snapshots.keep_keys() {
        // A script that exceeds its time limit lets others run, but the keys it has seen must stay.
        return Room::Made;
    }
    // Nothing is evicted during CLIENT PAUSE.
    if state.pause.at(now_ms).is_some() {
        return Room::Made;
    }
    if state.compression.has_been_on()
        && let Some(room) = state.compress_for_room(scope, &excess)
    {
        return room;
    }
    let progress = state.eviction.of(scope);
    let settings = settings_number(state);
    // A search that finds nothing visits all partitions, so one thread at a time repeats it.
    let was_stuck = progress.stuck_under.load(Relaxed) == settings;
    let _searching = match was_stuck.then(|| progress.searching.try_lock()) {
        Some(None) if excess() > 0 => return Room::None,
        searching => searching,
    };
    let evictor = &mut *state.eviction.evictor(scope, stats).lock();
    let granted = if scope.evicts(state) { copies::grant_excess(state, scope) } else { 0 };
    let excess = || excess().saturating_sub(granted);

    // An earlier eviction may have left an excess that is still tolerated. Only the rest has to be freed.
    let tolerance = progress.tolerance.read(&mut evictor.tolerance, now_ms);
    let mut remote_share = progress.remote_share.load(Relaxed);
    let excess_before = excess();
    // If the other nodes evict more slowly than clients write, this one evicts all that is above this ceiling itself.
    let ceiling = if remote_share > 0
        && excess_before > lag::band(scope.limit(state))
        && !state.eviction.copies.are_moving.load(Relaxed)
        && !progress.has_leftovers.load(Relaxed)
    {
        progress.lag.lock().ceiling(scope.limit(state).saturating_add(granted), excess_before, now_ms)
    } else {
        usize::MAX
    };
    let tolerated_bytes = tolerance.bytes().min(ceiling);
    let wanted = excess_before.saturating_sub(tolerated_bytes);
    if wanted == 0 {
        progress.set_stuck_under(0);
        return Room::Made;
    }

    // Leftover copies are about to be replaced or dropped. The few replicas that are in sync must not be emptied for them.
    let may_ask_for_all = !progress.has_leftovers.load(Relaxed);
    // A node with nothing but replicas to evict must try too, as only its failure makes it ask their primaries.
    let min_bytes = usize::from(may_ask_for_all);
    let local_share_bytes = wanted - wanted.saturating_mul(remote_share) / 1000;
    let local_bytes = local_share_bytes.max(min_bytes).max(excess_before.saturating_sub(ceiling)) as i64;
    let is_enough = |freed: i64| freed >= local_bytes || excess() <= tolerated_bytes;
    let (Freed { bytes: freed, notified }, mut room) =
        evict(state, stats, now_ms, &mut evictor.pool, scope, None, is_enough);
    // This makes the node ask the others more often. A node with no keys of its own left must not do that: it asks for
    // its whole excess, and would ask for it again before they have evicted it.
    if excess_before > ceiling && room != Room::None {
        progress.made_up_ms.store(now_ms, Relaxed);
    }
    let excess_after = excess();

    // Other nodes must evict a proportional part, and the excess is tolerated until they have.
    let mut remote_bytes =
        (freed.max(0) as usize).saturating_mul(remote_share) / (1000 - remote_share).max(1);
    let max_remote_excess = scope.limit(state) / REMOTE_EXCESS_DIVISOR;
    let is_first_refusal = room == Room::None && progress.stuck_under.load(Relaxed) != settings;
    if is_first_refusal
        && remote_share == 0
        && excess_after < max_remote_excess
        && may_others_evict(state, scope)
    {
        // The replicas may have filled up since they were last counted.
        if !census::take(state, scope).has_seen_all {
            room = Room::Wanted;
        }
        remote_share = progress.remote_share.load(Relaxed);
    }
    // Only other nodes have anything left to evict. Writes go on meanwhile, unless the excess is large.
    if room == Room::None && remote_share > 0 {
        if may_ask_for_all {
            remote_bytes = excess_after;
        }
        if excess_after < max_remote_excess {
            room = Room::Made;
        }
    }
    if room == Room::None && is_tolerated(state, scope, excess_after) {
        progress.set_stuck_under(0);
        return Room::Made;
    }
    if room == Room::None && state.give_up_hot_strings(scope) {
        room = Room::Wanted;
    }
    progress.set_stuck_under(if room == Room::None { settings } else { 0 });
    if room == Room::None {
        state.usage.tighten();
    }
    evictor.remote_bytes += remote_bytes;
    if evictor.remote_bytes > state.usage.slack() {
        progress.remote_bytes.fetch_add(std::mem::take(&mut evictor.remote_bytes), Relaxed);
    }

    // Later calls must not evict again for what other nodes will free, or for notifications that have yet to be sent.
    let mut new_tolerated_bytes = match room {
        Room::None => 0,
        Room::Wanted => tolerated_bytes + remote_bytes,
        Room::Made if remote_share > 0 => excess_after.max(tolerated_bytes + remote_bytes),
        Room::Made if tolerance.is_in_period() => {
            excess_after.min(tolerated_bytes + notified).max(tolerated_bytes)
        }
        // What other workers have written meanwhile is theirs to evict.
        Room::Made => excess_after.min(notified) * NOTIFICATION_COPIES,
    };
    if remote_share > 0 {
        new_tolerated_bytes = new_tolerated_bytes.min(excess_after.max(lag::band(scope.limit(state))));
    }
    let period_ms = if remote_share > 0 { REMOTE_TIMEOUT_MS } else { OVERHEAD_TIMEOUT_MS };
    tolerance.set(new_tolerated_bytes, state.usage.slack(), remote_bytes, now_ms + period_ms);
    room
}

fn may_others_evict(state: &State, scope: Scope) -> bool {
    state.cluster.is_on() && scope.evicts(state) && !state.forbids_eviction()
}
