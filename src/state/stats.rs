//! Counters, with one set for each worker so that counting causes no contention.
//!
//! Only its worker writes a counter, with a plain load and store; readers add up the counters of all workers.

pub(crate) mod command_log;
pub(crate) mod errors;
pub(crate) mod handover;
pub(crate) mod histogram;
pub(crate) mod hot_keys;
pub(crate) mod latency;
pub(crate) mod rates;
pub(crate) mod requests;

use super::memcache::{Count, Counts};
use crate::config::cache::MAX_CACHES;
use crossbeam::utils::CachePadded;
use histogram::Histogram;
use parking_lot::Mutex;
use requests::{RequestTimes, Service};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A number that one thread changes and any thread may read.
#[derive(Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// A counter at 0.
    pub(crate) const fn zero() -> Counter {
        Counter(AtomicU64::new(0))
    }

    /// Adds `n`. Only the owning worker may call this.
    #[inline]
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Raises the value to at least `n`. Only the owning worker may call this.
    pub(crate) fn raise(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).max(n), Ordering::Relaxed);
    }

    /// Lowers the value to at most `n`, and returns by how much. Only the owning worker may call this.
    #[inline]
    pub(crate) fn lower_to(&self, n: u64) -> u64 {
        let excess = self.get().saturating_sub(n);
        if excess > 0 {
            self.0.store(n, Ordering::Relaxed);
        }
        excess
    }

    /// The current value.
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Resets the value to 0.
    pub(crate) fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// The counters of one command.
#[derive(Default)]
pub struct CommandStats {
    /// Calls that ran.
    pub(crate) calls: Counter,
    /// The total time of those calls, in ns.
    pub(crate) nanos: Counter,
    /// Calls refused before they ran.
    pub(crate) rejected: Counter,
    /// Calls that ran and returned an error.
    pub(crate) failed: Counter,
    /// The distribution of their durations, while `latency-tracking` is on.
    pub(crate) latency: OnceLock<Box<Histogram>>,
}

/// The counters of a named cache, at the node that serves the keys.
#[derive(Default)]
pub(crate) struct CacheStats {
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) evictions: Counter,
    pub(crate) expiries: Counter,
    /// Those of the hits that got a stale value.
    pub(crate) stale_hits: Counter,
    /// Writes that a tombstone has stopped.
    pub(crate) dropped_writes: Counter,
    /// Its part of [`WorkerStats::refused_writes`]. Unlike the others, this counts at the client's node.
    pub(crate) refused_writes: Counter,
}

impl CacheStats {
    /// The counters that CACHE INFO shows, with their names.
    pub(crate) fn named(&self) -> [(&'static str, &Counter); 6] {
        [
            ("hits", &self.hits),
            ("misses", &self.misses),
            ("evictions", &self.evictions),
            ("expiries", &self.expiries),
            ("stale-hits", &self.stale_hits),
            ("dropped-writes", &self.dropped_writes),
        ]
    }
}

/// The counters of one worker.
#[derive(Default)]
pub struct WorkerStats {
    /// The number of the worker; for any other thread, the number of workers.
    pub(crate) worker: usize,
    /// Counters by command number.
    pub(crate) commands: Box<[CommandStats]>,
    /// Connections accepted.
    pub(crate) connections: Counter,
    /// Connections refused because there were too many.
    pub(crate) rejected_connections: Counter,
    /// Bytes read from clients.
    pub(crate) input_bytes: Counter,
    /// Bytes written to clients.
    pub(crate) output_bytes: Counter,
    /// Keys found by reads.
    pub(crate) hits: Counter,
    /// Keys not found by reads.
    pub(crate) misses: Counter,
    /// Requests that were answered from copies of other nodes' keys, under read leases.
    pub(crate) local_reads: Counter,
    /// Keys that expired.
    pub(crate) expired: Counter,
    /// Expired keys that housekeeping found.
    pub(crate) expired_unasked: Counter,
    /// Fields of hashes that expired.
    pub(crate) expired_fields: Counter,
    /// Keys evicted.
    pub(crate) evicted: Counter,
    /// Error replies.
    pub(crate) errors: Counter,
    /// Those that [refuse a write](errors::refuses_write).
    pub(crate) refused_writes: Counter,
    /// How long clients have waited, by [`Service`].
    pub(crate) requests: [RequestTimes; Service::ALL.len()],
    /// Connections closed because all together used too much memory.
    pub(crate) evicted_clients: Counter,
    /// Scripts dropped to make room for others.
    pub(crate) evicted_scripts: Counter,
    /// Connections closed because their requests were too large.
    pub(crate) input_limit_disconnections: Counter,
    /// Connections closed because they were idle for too long.
    pub(crate) idle_disconnections: Counter,
    /// Connections closed because they did not read their replies.
    pub(crate) output_limit_disconnections: Counter,
    /// Reads from sockets.
    pub(crate) reads: Counter,
    /// Writes to sockets.
    pub(crate) writes: Counter,
    /// Counters of memcached requests.
    pub(crate) memcache: Counts,
    /// Counters of warm mode.
    pub(crate) warm: super::warm::WarmStats,
    /// Commands that ran.
    pub(crate) ran: Counter,
    /// Forwarded requests, or parts of them, that ran here and are counted at their clients' nodes.
    pub(crate) reported: Counter,
    /// The commands that their scripts have called.
    pub(crate) reported_calls: Counter,
    /// Steps of requests that run in slices.
    pub(crate) steps: Counter,
    /// How the worker's thread spends its time.
    pub(crate) rounds: Rounds,
    /// Changes to keys since the start: unlike the others, this counter is never reset.
    pub(crate) changes: Counter,
    /// Counters by database, once any cache is used.
    caches: OnceLock<Box<[CacheStats]>>,
}

/// A worker's event-loop cycles: in each it waits until there is work, and does all of it.
#[derive(Default)]
pub(crate) struct Rounds {
    /// The number of cycles.
    pub(crate) count: Counter,
    /// The total time of all cycles without waiting, in ns.
    pub(crate) nanos: Counter,
    /// The time spent on housekeeping, in ns.
    pub(crate) housekeeping_nanos: Counter,
    /// The longest cycle, in ns.
    pub(crate) longest_nanos: Counter,
    /// The most commands run in one cycle.
    pub(crate) most_commands: Counter,
    /// When the current cycle began, and the number of requests processed before it.
    began: Mutex<Option<(Instant, u64)>>,
}

impl WorkerStats {
    /// The counters of the cache with database `db`.
    #[inline]
    pub(crate) fn cache(&self, db: usize) -> &CacheStats {
        &self.caches.get_or_init(|| (0..=MAX_CACHES).map(|_| CacheStats::default()).collect())
            [db.min(MAX_CACHES)]
    }

    /// Counts `calls` calls of the command numbered `row`, which took `nanos` ns in total.
    #[inline]
    pub(crate) fn note_calls(&self, row: usize, calls: u64, nanos: u64) {
        let counts = &self.commands[row];
        counts.calls.add(calls);
        counts.nanos.add(nanos);
        self.ran.add(calls);
    }

    /// The number of requests this worker has run.
    pub(crate) fn processed(&self) -> u64 {
        self.ran.get() + self.memcache.of(Count::Requests).get()
    }

    /// Begins a cycle: the worker has something to do.
    pub(crate) fn begin_round(&self, now: Instant) {
        *self.rounds.began.lock() = Some((now, self.processed()));
    }

    /// Ends the cycle: the worker has nothing more to do.
    pub(crate) fn end_round(&self, now: Instant) {
        let rounds = &self.rounds;
        let Some((began, processed)) = rounds.began.lock().take() else { return };
        let nanos = now.saturating_duration_since(began).as_nanos() as u64;
        rounds.count.add(1);
        rounds.nanos.add(nanos);
        rounds.longest_nanos.raise(nanos);
        rounds.most_commands.raise(self.processed().saturating_sub(processed));
    }
}

/// How many threads of the program that embeds the node can count at the same time.
pub(crate) const EMBEDDED_SETS: usize = 64;

type LazySet = OnceLock<Box<CachePadded<WorkerStats>>>;

/// The counters of all workers.
pub(crate) struct Stats {
    workers: Box<[CachePadded<WorkerStats>]>,
    /// Those of the program that embeds the node, for the requests that it runs on its own threads.
    /// A server has none, so its sums need not look at each.
    embedded: OnceLock<[LazySet; EMBEDDED_SETS]>,
    /// What gateways have handed over (`handover.rs`).
    of_gateways: LazySet,
}

impl Stats {
    /// Creates counters of `commands` commands, for `workers` workers and, in the last set, for all other
    /// threads.
    pub(crate) fn new(workers: usize, commands: usize) -> Stats {
        let workers = (0..=workers).map(|worker| Stats::set(worker, commands)).collect();
        Stats { workers, embedded: OnceLock::new(), of_gateways: OnceLock::new() }
    }

    fn set(worker: usize, commands: usize) -> CachePadded<WorkerStats> {
        CachePadded::new(WorkerStats {
            worker,
            commands: (0..commands).map(|_| CommandStats::default()).collect(),
            ..WorkerStats::default()
        })
    }

    /// One of the [`EMBEDDED_SETS`] sets of counters. Only one thread at a time may count in it.
    #[inline]
    pub(crate) fn embedded(&self, index: usize) -> &WorkerStats {
        self.embedded.get_or_init(|| [const { OnceLock::new() }; EMBEDDED_SETS])[index]
            .get_or_init(|| self.further_set())
    }

    fn of_gateways(&self) -> &WorkerStats {
        self.of_gateways.get_or_init(|| self.further_set())
    }

    fn further_set(&self) -> Box<CachePadded<WorkerStats>> {
        Box::new(Stats::set(self.worker_count(), self.workers[0].commands.len()))
    }

    /// The counters of each worker.
    pub(crate) fn workers(&self) -> impl Iterator<Item = &WorkerStats> {
        let further = self.embedded.get().into_iter().flatten().chain([&self.of_gateways]);
        self.workers.iter().chain(further.filter_map(|set| set.get().map(Box::as_ref))).map(|set| &**set)
    }

    /// The number of the node's workers.
    pub(crate) fn worker_count(&self) -> usize {
        self.workers.len() - 1
    }

    /// The counters of one worker.
    pub(crate) fn worker(&self, index: usize) -> &WorkerStats {
        &self.workers[index]
    }

    /// The number of commands and requests run by all workers.
    pub(crate) fn commands_processed(&self) -> u64 {
        self.workers().map(|worker| worker.processed()).sum()
    }

    /// For how long its workers have had something to do, in ns. A worker that is never idle ends no cycle.
    pub(crate) fn busy_ns(&self) -> u64 {
        let busy_ns = |rounds: &Rounds| {
            let began = rounds.began.lock();
            rounds.nanos.get() + began.map_or(0, |(at, _)| at.elapsed().as_nanos() as u64)
        };
        self.workers().map(|worker| busy_ns(&worker.rounds)).sum()
    }

    /// A number that grows while the node has clients, also if they are those of other nodes or gateways.
    pub(crate) fn activity(&self) -> u64 {
        self.commands_processed() + self.sum(|worker| &worker.reported)
    }

    /// The commands of this node's clients, and those that it has run for others, with those of their scripts.
    pub(crate) fn own_commands(&self) -> u64 {
        let of_gateways = self.of_gateways.get().map_or(0, |set| set.processed());
        self.activity().saturating_sub(of_gateways) + self.sum(|worker| &worker.reported_calls)
    }

    /// Resets all counters to 0. One that its worker changes at the same moment may keep its old value.
    pub(crate) fn reset(&self) {
        for worker in self.workers() {
            for command in &worker.commands {
                for counter in [&command.calls, &command.nanos, &command.rejected, &command.failed] {
                    counter.reset();
                }
                if let Some(latency) = command.latency.get() {
                    latency.reset();
                }
            }
            let all = [
                &worker.connections,
                &worker.rejected_connections,
                &worker.input_bytes,
                &worker.output_bytes,
                &worker.hits,
                &worker.misses,
                &worker.expired,
                &worker.expired_unasked,
                &worker.local_reads,
                &worker.expired_fields,
                &worker.evicted,
                &worker.errors,
                &worker.refused_writes,
                &worker.evicted_clients,
                &worker.evicted_scripts,
                &worker.input_limit_disconnections,
                &worker.idle_disconnections,
                &worker.output_limit_disconnections,
                &worker.reads,
                &worker.writes,
                &worker.ran,
                &worker.reported,
                &worker.reported_calls,
                &worker.rounds.count,
                &worker.rounds.nanos,
                &worker.rounds.housekeeping_nanos,
                &worker.rounds.longest_nanos,
                &worker.rounds.most_commands,
            ];
            all.into_iter().for_each(Counter::reset);
            worker.memcache.reset();
            worker.warm.reset();
            worker.requests.iter().for_each(RequestTimes::reset);
        }
        (0..MAX_CACHES).for_each(|db| self.reset_cache(db));
    }

    /// Resets the counters of the cache with database `db` to 0.
    pub(crate) fn reset_cache(&self, db: usize) {
        for cache in self.workers().filter_map(|worker| worker.caches.get()?.get(db)) {
            cache.named().iter().for_each(|(_, counter)| counter.reset());
            cache.refused_writes.reset();
        }
    }

    /// Resets the counters of memcached requests to 0.
    pub(crate) fn reset_memcache(&self) {
        self.workers().for_each(|worker| worker.memcache.reset());
    }

    /// The greatest value of a counter among all workers.
    pub(crate) fn greatest(&self, counter: impl Fn(&WorkerStats) -> &Counter) -> u64 {
        self.workers().map(|worker| counter(worker).get()).max().unwrap_or(0)
    }

    /// The sum of a counter over all workers.
    pub(crate) fn sum(&self, counter: impl Fn(&WorkerStats) -> &Counter) -> u64 {
        self.workers().map(|worker| counter(worker).get()).sum()
    }
}
