//! Housekeeping of a worker's partitions, a little at a time.

use super::Worker;
use crate::cluster::gateways::is_gateway;
use crate::command::memcache;
use crate::config::id;
use crate::process::{until_due, uptime_ns};
use crate::state::State;
use crate::state::clients::{limits, monitors};
use crate::state::keyspace::access::Ageing;
use crate::state::keyspace::evict::{self, Room, Scope};
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::{PARTITIONS, free_spare_undo_logs};
use crate::state::stats::rates::Counts;
use crate::state::unix_ms;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum due keys handled per database and tick, so that a partition is locked for well under a
/// millisecond.
const LOOKS: usize = 256;

/// How long a tick may evict keys while no requests do so, for example after `maxmemory` was lowered.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a tick may compress old strings, or make them plain.
const SWEEP_TIMEOUT: Duration = Duration::from_millis(25);

/// How long housekeeping works on partitions before it lets others run, unless a single step takes longer.
const TURN_TIMEOUT: Duration = Duration::from_micros(500);

const TICKS_PER_SECOND: u64 = 10;

/// A cluster whose map has not changed for so many ticks has finished moving partitions.
const CALM_TICKS: u64 = 3 * TICKS_PER_SECOND;

/// Runs the housekeeping of `worker`, one of `workers`, for ever.
pub async fn run(worker: Rc<Worker>, workers: usize) {
    let mut ticks = 0u64;
    let (mut map_version, mut ageing) = (0, Ageing::default());
    let mut is_first = true;
    crate::memory::use_slack();
    loop {
        if !std::mem::take(&mut is_first) {
            tokio::time::sleep(until_due(Duration::from_millis(1000 / TICKS_PER_SECOND))).await;
        }
        let (state, began) = (&worker.state, Instant::now());
        let resting = state.housekeeping_paused_by.load(Ordering::Relaxed) != 0;
        memcache::flush_due(state, worker.stats());
        free_spare_undo_logs();
        // Each worker does this, as any other may be held up.
        if crate::memory::is_awaited() {
            crate::memory::wake_first();
            limits::close_stalled(state, worker.stats());
        }

        if worker.index == 0 {
            state.size_slack();
            crate::memory::size_reserve(state.config.size(id::MAXMEMORY));
            state.keyspace.catch_up();
            let sweeping = Instant::now();
            while ageing.step(state, unix_ms()) && sweeping.elapsed() < TURN_TIMEOUT {}
            state.exports.taps.tidy(state);
            // The node's own clock may be ahead.
            if !state.cluster.lacks_time() {
                state.pause.tidy(unix_ms());
            }
            let patience = state.cluster.stretched(monitors::PATIENCE);
            state.monitors.tick(patience.as_millis() as u64 * TICKS_PER_SECOND / 1000);
            take_figures(state);
            note_distance(&worker);
            sweep_readers(state).await;
            ticks += 1;
            if ticks.is_multiple_of(TICKS_PER_SECOND) {
                follow_memory_limit(state);
                state.forget_unused_dictionaries();
            }
            if ticks.is_multiple_of(CALM_TICKS) && state.cluster.is_on() {
                let version = state.cluster.version();
                if std::mem::replace(&mut map_version, version) == version {
                    state.end_allowances();
                }
            }
            if !resting && ticks.is_multiple_of(TICKS_PER_SECOND) {
                limits::sweep(state, worker.stats(), unix_ms());
            }
        }
        let paused = state.pause.at(unix_ms()).is_some();
        // While a script is paused, only that script may change data.
        let busy = state.scripts.is_busy();
        let paused = paused || busy || resting || state.snapshots.keep_keys();
        count_memory(&worker, workers).await;
        if state.compression.has_been_on() && !resting {
            compress(&worker, workers).await;
        }
        for scope in Scope::all(state).filter(|_| worker.index == 0 && !paused) {
            make_room(&worker, scope).await;
        }
        let housekeeping = &worker.stats().rounds.housekeeping_nanos;
        housekeeping.add(began.elapsed().as_nanos() as u64);
        let stays = state.keeps_expired()
            || state.cluster.lacks_time()
            || !state.active_expire.load(Ordering::Relaxed);
        if paused || stays {
            continue;
        }
        let worked = expire(&worker, workers).await;
        housekeeping.add(worked.as_nanos() as u64);
        let (threshold_ms, worked_ms) =
            (state.config.int(id::LATENCY_MONITOR_THRESHOLD), worked.as_millis() as u64);
        if threshold_ms > 0 && worked_ms >= threshold_ms as u64 {
            state.latency.note("expire-cycle", unix_ms() / 1000, worked_ms);
        }
        worker.state.settle_tracking();
    }
}

fn note_distance(worker: &Worker) {
    let links = worker.links.borrow();
    let open = links.iter().filter(|(node, link)| !is_gateway(**node) && link.closed().is_none());
    let farthest = open.map(|(_, link)| link.round_trip_ns()).try_fold(0, |max, ns| Some(ns?.max(max)));
    worker.state.cluster.distance_ns.store(farthest.unwrap_or(0), Ordering::Relaxed);
}

/// Counts the memory of the partitions of `worker`, as far as nobody has. That takes long for a database that has just
/// become a cache.
async fn count_memory(worker: &Worker, workers: usize) {
    let (state, mut began) = (&worker.state, Instant::now());
    if state.counted_databases() == 0 {
        return;
    }
    for number in (worker.index..PARTITIONS).step_by(workers) {
        if let Some(mut partition) = state.keyspace.glance(number as u8) {
            state.count_memory(&mut partition);
        }
        if began.elapsed() >= TURN_TIMEOUT {
            tokio::task::yield_now().await;
            began = Instant::now();
        }
    }
}

/// Tends the compression in the partitions of `worker`, letting others run in between.
async fn compress(worker: &Worker, workers: usize) {
    let (mut worked, mut began) = (Duration::ZERO, Instant::now());
    for number in (worker.index..PARTITIONS).step_by(workers) {
        let mut has_more = true;
        while has_more {
            has_more = worker.state.tend_compression(number as u8, worked < SWEEP_TIMEOUT);
            if began.elapsed() >= TURN_TIMEOUT {
                worked += began.elapsed();
                tokio::task::yield_now().await;
                began = Instant::now();
            }
        }
    }
}

/// Evicts keys if the memory of `scope` is used up, letting others run in between.
async fn make_room(worker: &Worker, scope: Scope) {
    let (state, began) = (&worker.state, Instant::now());
    if !scope.is_over(state) {
        return state.eviction.note_room_in(scope);
    }
    while scope.is_over(state) && began.elapsed() < EVICTION_TIMEOUT {
        let room = evict::make_room_in(state, worker.stats(), unix_ms(), scope);
        state.settle_tracking();
        if room != Room::Wanted {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Forgets caching clients that have gone, letting others run in between.
async fn sweep_readers(state: &State) {
    /// The rest of the housekeeping must go on while clients keep leaving.
    const MAX_SLICES: usize = 256;
    if !state.tracking.tick() {
        return;
    }
    for _ in 0..MAX_SLICES {
        if !state.sweep_readers() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Notices that the node's container has been resized.
fn follow_memory_limit(state: &State) {
    if !crate::memory::refresh_allowed() {
        return;
    }
    state.config.follow_system_limit();
    tracing::info!("the memory limit of this process is now {} bytes", crate::memory::system_limit());
    if let Some(warning) = state.config.maxmemory_warning() {
        tracing::warn!("{warning}");
    }
}

/// Samples the values of which INFO reports a rate or a peak, and ends a session of HOTKEYS whose time is up.
fn take_figures(state: &State) {
    let stats = &state.stats;
    let counts = Counts {
        commands: stats.commands_processed(),
        input: stats.sum(|worker| &worker.input_bytes),
        output: stats.sum(|worker| &worker.output_bytes),
        rounds: stats.sum(|worker| &worker.rounds.count),
        nanos: stats.sum(|worker| &worker.rounds.nanos),
    };
    state.rates.sample(unix_ms(), counts);
    state.used_memory();
    if state.monitors.tracks_keys() {
        state.order_hot_keys(&crate::state::stats::hot_keys::HotKeysAction::Check);
    }
}

/// Removes due keys in the partitions of `worker`, pausing regularly so that nothing else waits long. Returns
/// the time spent.
async fn expire(worker: &Worker, workers: usize) -> Duration {
    let (mut worked, mut began_ns, mut now_ms) = (Duration::ZERO, uptime_ns(), unix_ms());
    let since = |began_ns| Duration::from_nanos(uptime_ns() - began_ns);
    for partition in (worker.index..PARTITIONS).step_by(workers) {
        let mut more = true;
        while more {
            more = expire_some(worker, partition as u8, now_ms);
            let turn = since(began_ns);
            if more || turn >= TURN_TIMEOUT {
                worked += turn;
                tokio::task::yield_now().await;
                (began_ns, now_ms) = (uptime_ns(), unix_ms());
            }
        }
    }
    worked + since(began_ns)
}

/// Removes some keys of a partition that are due at `now_ms`; returns whether there are more.
pub(crate) fn expire_some(worker: &Worker, partition: u8, now_ms: i64) -> bool {
    let mut expiry = Expiry::new(&worker.state, worker.stats(), now_ms);
    // Leave a locked partition for the next tick.
    let Some(mut guard) = worker.state.keyspace.try_enter(partition) else { return false };
    let more = expiry.remove_due(partition, &mut guard, LOOKS);
    drop(guard);
    if !expiry.ready.is_empty() {
        worker.serve(std::mem::take(&mut expiry.ready).into());
    }
    more
}
