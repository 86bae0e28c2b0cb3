//! What the threads that defragment memory share, and what INFO reports of them.
//!
//! `allocator_frag_*` is measured only above the thresholds, and each worker counts every key in `active_defrag_key_*`.

use crate::store::defrag::Moves;
use parking_lot::Mutex;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

/// The state of defragmentation.
#[derive(Default)]
pub(crate) struct Defrag {
    /// Resident memory that is not in use, in bytes, as the main thread has last measured it.
    pub(crate) waste: AtomicUsize,
    pub(crate) figures: Mutex<Figures>,
}

/// What all threads have done.
#[derive(Clone, Copy, Default)]
pub(crate) struct Figures {
    pub(crate) moves: Moves,
    /// The free blocks of sparse pages in bytes, as each thread has last measured them.
    pub(crate) holes: usize,
    /// How many threads are moving data, since when any has been, and the greatest percentage of its time that one
    /// has taken for that.
    running: usize,
    since: Option<Instant>,
    pub(crate) effort: u32,
    /// For how long data was being moved before.
    earlier: Duration,
}

impl Figures {
    /// Notes that a thread begins to move data.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.running += 1;
        self.since.get_or_insert(now);
    }

    /// Notes that a thread has made `moves`, with this `effort`.
    pub(crate) fn add(&mut self, moves: Moves, effort: u32) {
        self.moves.hits += moves.hits;
        self.moves.misses += moves.misses;
        self.moves.key_hits += moves.key_hits;
        self.moves.key_misses += moves.key_misses;
        self.effort = self.effort.max(effort);
    }

    /// Notes that a thread has stopped moving data.
    pub(crate) fn end(&mut self) {
        self.running -= 1;
        if self.running == 0 {
            (self.earlier, self.since, self.effort) = (self.total_time(), None, 0);
        }
    }

    /// For how long data has been moved without a break.
    pub(crate) fn current_time(&self) -> Duration {
        self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// For how long data has been moved in all.
    pub(crate) fn total_time(&self) -> Duration {
        self.earlier + self.current_time()
    }

    /// Resets the counters.
    pub(crate) fn reset(&mut self) {
        (self.moves, self.earlier) = Default::default();
    }
}
