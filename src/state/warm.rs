//! Warm mode: a key that is missing here is fetched from upstream, and a key that is written here is removed or copied there.
//!
//! The node that serves a key does both, on the thread of `upstream/warm.rs`. A request waits for its fetches, is called again,
//! and stores what they found under the partition's lock (`keyspace/partition/warm.rs`).
//!
//! A change to a key leaves a *pending write* in the partition's notes (`notes.rs`). A *write-back* is one attempt to send it
//! upstream (`write_back.rs`). The command does not wait for that, but its reply waits for the first attempt (`receipt.rs`).

mod fetch;
pub(crate) mod listing;
pub(crate) mod notes;
pub(crate) mod plan;
mod receipt;
pub(crate) mod record;
mod restart;
pub(crate) mod switch;
pub(crate) mod write_back;

pub(crate) use fetch::{Fetch, Fetches, Outcome};
pub(crate) use receipt::{Promise, Receipt, Receipts, TransactionWaits};

use super::caches::bit;
use super::keyspace::partition::PartitionSet;
use super::stats::{Counter, Stats};
use super::sync::event_count::EventCount;
use super::sync::mailbox::Mailbox;
use crate::config::upstream::Settings;
use listing::Listing;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use write_back::Flush;

/// A hash of a server's address and database.
pub(crate) type ServerId = u64;

/// Maximum number of keys with a failed write-back. Beyond it, a node refuses writes to databases whose upstream is a Redis.
const MAX_FAILED: usize = 500_000;
/// The name that stands for all upstream servers.
pub(crate) const ALL_SERVERS: &str = "*";
/// The number of samples, one for each second, that the recent share of reads covers.
const RECENT_SAMPLES: usize = 10;

/// What a request does with a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    /// It only reads the key, but a write may build on what it finds.
    Source,
    /// It may change the key, and depends on its old value.
    Update,
    /// It deletes the key, whatever that holds.
    Delete,
    /// Neither its effect nor its reply depends on the old value.
    Replace,
}

impl Access {
    pub(crate) fn writes(self) -> bool {
        !matches!(self, Access::Read | Access::Source)
    }
}

/// Why a request cannot use a key. It has changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// The key's server has not answered, or is not ready.
    Silent,
    /// The key's server does not let Shoal read it.
    Denied,
    /// Shoal lacks the type of the value.
    UnknownType,
    /// There is no memory for the value.
    NoRoom,
    /// The servers have missed too many writes.
    FarBehind,
    /// The database is changing to proxy mode or to an import, or has just left warm mode.
    Switching,
}

impl Refusal {
    /// The error for a client of RESP.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Refusal::Silent => "ERR upstream: the key cannot be fetched, as its server does not answer",
            Refusal::Denied => "ERR upstream: the key cannot be fetched, as its server refuses that",
            Refusal::UnknownType => "ERR upstream: the key has a type that Shoal cannot hold",
            Refusal::NoRoom => "OOM upstream: the key cannot be fetched, as there is no memory for it",
            Refusal::FarBehind => "ERR upstream: the servers have missed too many writes",
            Refusal::Switching => "TRYAGAIN upstream: the mode is changing",
        }
    }

    /// The error without its code, for a client of memcached.
    pub(crate) fn reason(self) -> &'static str {
        self.text().split_once(' ').map_or("", |(_, reason)| reason)
    }
}

/// What keeps writes from beginning.
#[derive(Clone, Copy)]
pub(crate) struct WriteStops {
    /// A bit for each database whose servers are about to take over.
    switching: u64,
    /// Whether the servers have missed too many writes.
    pub(crate) is_far_behind: bool,
}

impl WriteStops {
    pub(crate) fn is_switching(self, db: usize) -> bool {
        self.switching & bit(db) != 0
    }
}

/// Work for the thread of warm mode. Dropping an unfinished job marks it as failed, so nobody waits for ever.
pub(crate) enum Job {
    Fetch(Arc<Fetch>),
    Flush {
        flush: Arc<Flush>,
        promise: Promise,
    },
    List(Arc<Listing>),
    /// Forgets the writes that the earlier servers of this database have missed.
    ForgetPast(usize),
}

impl Drop for Job {
    fn drop(&mut self) {
        match self {
            Job::Fetch(fetch) => fetch.end(Outcome::Failed(Refusal::Silent)),
            Job::Flush { flush, .. } => _ = flush.failed_at.set(vec![ALL_SERVERS.into()]),
            Job::List(listing) => listing.end(Err(listing::SILENT)),
            Job::ForgetPast(_) => {}
        }
    }
}

/// The counters of warm mode. Workers count the first two, and the thread that carries out the jobs the others.
#[derive(Default)]
pub(crate) struct WarmStats {
    pub(crate) reads: Counter,
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) fetch_errors: Counter,
    pub(crate) removals: Counter,
    pub(crate) copies: Counter,
    pub(crate) unfit: Counter,
}

impl WarmStats {
    pub(crate) fn reset(&self) {
        let all = [
            &self.reads,
            &self.hits,
            &self.misses,
            &self.fetch_errors,
            &self.removals,
            &self.copies,
            &self.unfit,
        ];
        all.into_iter().for_each(Counter::reset);
    }
}

/// What INFO reports, for the keys that this node serves.
#[derive(Clone, Copy, Default)]
pub(crate) struct Figures {
    /// Look-ups of keys in warm databases.
    pub(crate) reads: u64,
    /// Look-ups that got their value from upstream.
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) fetch_errors: u64,
    pub(crate) removals: u64,
    pub(crate) copies: u64,
    /// Writes that upstream could not hold.
    pub(crate) unfit: u64,
    pub(crate) removals_pending: u64,
    pub(crate) servers_abandoned: u64,
    pub(crate) read_share: f64,
    pub(crate) recent_read_share: f64,
}

/// A node's jobs and figures.
#[derive(Default)]
pub(crate) struct Warm {
    pub(crate) plans: plan::Plans,
    pub(crate) transactions: TransactionWaits,
    /// Increased to ask for a round of maintenance. It stays 0 on a node that has never used warm mode.
    pub(crate) woken: EventCount,
    /// The partitions with keys from a snapshot that have to be checked against upstream.
    pub(crate) unchecked: Mailbox<u8>,
    /// The partitions that may have write-backs to begin or to finish.
    due: Mutex<PartitionSet>,
    became_due: EventCount,
    /// A bit for each database whose writes are held back.
    held: AtomicU64,
    /// The Unix time in ms at which held writes are released, even if the mode has not changed.
    held_until_ms: AtomicI64,
    jobs: Mutex<Vec<Job>>,
    started: EventCount,
    listings: Mutex<Vec<Weak<Listing>>>,
    /// Reads and hits at recent times, the oldest first.
    samples: Mutex<VecDeque<(u64, u64)>>,
    /// The number of keys whose latest write-back has failed.
    failed: AtomicUsize,
    /// The number of servers that are no longer read.
    abandoned: AtomicUsize,
}

impl Warm {
    pub(crate) fn new(configured: &[Option<Settings>]) -> Warm {
        let warm = Warm::default();
        warm.plans.configure(configured, false);
        if warm.is_on() {
            warm.wake();
        }
        warm
    }

    /// Whether any database is in warm mode, or still tracks its writes after the end of warm mode.
    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.plans.tracked() != 0
    }

    /// Starts a round of maintenance now.
    pub(crate) fn wake(&self) {
        self.woken.increase();
    }

    /// Whether any partition may have notes.
    pub(crate) fn is_awake(&self) -> bool {
        self.woken.get() > 0
    }

    pub(crate) fn write_stops(&self) -> WriteStops {
        let held = self.held.load(Ordering::SeqCst);
        let is_holding = held != 0 && super::unix_ms() < self.held_until_ms.load(Ordering::SeqCst);
        WriteStops {
            switching: if is_holding { held } else { 0 },
            is_far_behind: self.failed.load(Ordering::Relaxed) > MAX_FAILED,
        }
    }

    pub(crate) fn release_writes(&self) {
        self.held.store(0, Ordering::SeqCst);
    }

    /// Asks the thread of warm mode to begin or finish the write-backs of `partition`.
    pub(crate) fn note_due(&self, partition: u8) {
        let mut due = self.due.lock();
        let is_first = due.is_empty();
        due.insert(partition);
        drop(due);
        if is_first {
            self.became_due.increase();
        }
    }

    /// Waits until some partitions have write-backs due, and takes their numbers.
    pub(crate) async fn next_due(&self) -> PartitionSet {
        self.became_due.wait_for(|_| !self.due.lock().is_empty()).await;
        std::mem::take(&mut *self.due.lock())
    }

    /// Starts `flush`, unless another partition has.
    pub(crate) fn start_flush(&self, flush: &Arc<Flush>) {
        if let Some(promise) = flush.unstarted.lock().take() {
            self.start(Job::Flush { flush: Arc::clone(flush), promise });
        }
    }

    /// Queues `job` for the thread of warm mode.
    pub(crate) fn start(&self, job: Job) {
        let mut jobs = self.jobs.lock();
        jobs.push(job);
        let is_first = jobs.len() == 1;
        drop(jobs);
        if is_first {
            self.started.increase();
        }
    }

    /// Takes the jobs, once there are any.
    pub(crate) async fn next_jobs(&self) -> Vec<Job> {
        self.started.wait_for(|_| !self.jobs.lock().is_empty()).await;
        std::mem::take(&mut *self.jobs.lock())
    }

    /// Samples the counters. Call it once per second.
    pub(crate) fn sample(&self, stats: &Stats) {
        let mut samples = self.samples.lock();
        if samples.len() == RECENT_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(reads_and_hits(stats));
    }

    /// Forgets the samples, as the counters start again.
    pub(crate) fn reset(&self) {
        self.samples.lock().clear();
    }

    /// Stores the counts from a round of maintenance, for INFO and [`Warm::write_stops`].
    pub(crate) fn note_backlog(&self, backlog: &notes::Backlog) {
        self.failed.store(backlog.failed, Ordering::Relaxed);
        self.abandoned.store(backlog.abandoned.len(), Ordering::Relaxed);
    }

    pub(crate) fn figures(&self, stats: &Stats) -> Figures {
        let share = |hits: u64, reads: u64| (hits as f64 / reads.max(1) as f64).min(1.0);
        let (earlier_reads, earlier_hits) = {
            let samples = self.samples.lock();
            if samples.len() == RECENT_SAMPLES { samples[0] } else { (0, 0) }
        };
        let (reads, hits) = reads_and_hits(stats);
        Figures {
            reads,
            hits,
            misses: stats.sum(|worker| &worker.warm.misses),
            fetch_errors: stats.sum(|worker| &worker.warm.fetch_errors),
            removals: stats.sum(|worker| &worker.warm.removals),
            copies: stats.sum(|worker| &worker.warm.copies),
            unfit: stats.sum(|worker| &worker.warm.unfit),
            removals_pending: self.failed.load(Ordering::Relaxed) as u64,
            servers_abandoned: self.abandoned.load(Ordering::Relaxed) as u64,
            read_share: share(hits, reads),
            recent_read_share: share(hits.saturating_sub(earlier_hits), reads.saturating_sub(earlier_reads)),
        }
    }
}

fn reads_and_hits(stats: &Stats) -> (u64, u64) {
    (stats.sum(|worker| &worker.warm.reads), stats.sum(|worker| &worker.warm.hits))
}
