//! Warm mode: a key that is missing here is fetched from upstream, and a key that is written here is removed there.
//!
//! The node that serves a key does both, as [`Job`]s that `upstream/warm.rs` carries out. A request waits for its fetches,
//! is called again, and stores what they found under the partition's lock (`keyspace/partition/warm.rs`). A write does not
//! wait for its removal; only its reply does.

mod fetch;
pub(crate) mod notes;
mod removal;

pub(crate) use fetch::{Fetch, Fetches, Outcome};
pub(crate) use removal::{Removal, Removals};

use super::stats::{Counter, Stats};
use super::sync::event_count::EventCount;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The name that stands for all upstream servers.
pub(crate) const ALL_SERVERS: &str = "*";
/// The number of samples, one for each second, that the recent share of reads covers.
const RECENT_SAMPLES: usize = 10;

/// What a request does with a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    /// It may change the key, and depends on its old value.
    Update,
    /// Neither its effect nor its reply depends on the old value.
    Replace,
}

/// Work for the upstream servers. It has failed if it is dropped before its end, so nobody waits for ever.
pub(crate) enum Job {
    Fetch(Arc<Fetch>),
    Remove(Arc<Removal>),
}

impl Drop for Job {
    fn drop(&mut self) {
        match self {
            Job::Fetch(fetch) => fetch.end(Outcome::Failed),
            Job::Remove(removal) if removal.failed_at().is_none() => removal.end(vec![ALL_SERVERS.into()]),
            Job::Remove(_) => {}
        }
    }
}

/// The counters of warm mode. Workers count the first two, and the thread that carries out the jobs the others.
#[derive(Default)]
pub(crate) struct WarmStats {
    pub reads: Counter,
    pub hits: Counter,
    pub misses: Counter,
    pub fetch_errors: Counter,
    pub removals: Counter,
}

impl WarmStats {
    pub(crate) fn reset(&self) {
        let all = [&self.reads, &self.hits, &self.misses, &self.fetch_errors, &self.removals];
        all.into_iter().for_each(Counter::reset);
    }
}

/// What INFO reports, for the keys that this node serves.
#[derive(Clone, Copy, Default)]
pub(crate) struct Figures {
    /// Look-ups of keys in warm databases.
    pub reads: u64,
    /// Those that got a value from upstream.
    pub hits: u64,
    pub misses: u64,
    pub fetch_errors: u64,
    pub removals: u64,
    pub removals_pending: u64,
    pub servers_abandoned: u64,
    pub read_share: f64,
    pub recent_read_share: f64,
}

/// A node's jobs and figures.
#[derive(Default)]
pub(crate) struct Warm {
    jobs: Mutex<Vec<Job>>,
    started: EventCount,
    /// Reads and hits at recent times, the oldest first.
    samples: Mutex<VecDeque<(u64, u64)>>,
    /// The numbers of pending removals and of abandoned servers.
    backlog: Mutex<(usize, usize)>,
}

impl Warm {
    /// Has `job` carried out.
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

    /// Records what a round of maintenance has left.
    pub(crate) fn note_backlog(&self, backlog: &notes::Backlog) {
        *self.backlog.lock() = (backlog.removals, backlog.abandoned.len());
    }

    pub(crate) fn figures(&self, stats: &Stats) -> Figures {
        let share = |hits: u64, reads: u64| (hits as f64 / reads.max(1) as f64).min(1.0);
        let (earlier_reads, earlier_hits) = {
            let samples = self.samples.lock();
            samples.front().copied().filter(|_| samples.len() == RECENT_SAMPLES).unwrap_or_default()
        };
        let ((reads, hits), (pending, abandoned)) = (reads_and_hits(stats), *self.backlog.lock());
        Figures {
            reads,
            hits,
            misses: stats.sum(|worker| &worker.warm.misses),
            fetch_errors: stats.sum(|worker| &worker.warm.fetch_errors),
            removals: stats.sum(|worker| &worker.warm.removals),
            removals_pending: pending as u64,
            servers_abandoned: abandoned as u64,
            read_share: share(hits, reads),
            recent_read_share: share(hits.saturating_sub(earlier_hits), reads.saturating_sub(earlier_reads)),
        }
    }
}

fn reads_and_hits(stats: &Stats) -> (u64, u64) {
    (stats.sum(|worker| &worker.warm.reads), stats.sum(|worker| &worker.warm.hits))
}
