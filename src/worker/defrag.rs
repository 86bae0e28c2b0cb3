//! Returns unused memory to the system, and moves data out of sparsely used pages, in the background.
//!
//! Each thread does that for its own heap (`memory/mimalloc.rs`): the workers, and the main thread, which adopts what
//! threads that have ended leave behind, such as loaded snapshots. The main thread also measures the *waste*, the resident
//! memory that is not in use. While there is much, a thread surveys its heap; if that has many holes, it passes over all
//! keys and moves what lies in its sparse pages. The copies fill the holes of other pages, so a pass needs no memory.
//!
//! A pass also shrinks tables, unless a snapshot or a full sync is walking them.

use crate::config::id;
use crate::memory::{self, Heap, Occupancy};
use crate::process;
use crate::process::until_due;
use crate::state::State;
use crate::store::db::Visit;
use crate::store::defrag::Mover;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The time between two looks at the waste.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The same while memory is being freed, so that a thread takes back little at once of what others free.
const FREEING_INTERVAL: Duration = Duration::from_millis(2);
/// The minimum time between two surveys, unless data was moved.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a survey returns memory before it lets others run.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(1);
/// Fewer bytes than these are not worth a pass, nor another survey.
const NOTABLE_BYTES: usize = 1 << 20;

/// The part that a thread has in this.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Worker,
    /// The main thread. No client waits for it.
    Main,
}

struct Defragmenter {
    state: Arc<State>,
    heap: Heap,
    role: Role,
    /// The heap at the last survey.
    occupancy: Occupancy,
    /// The holes that the last pass could not close, in bytes.
    lasting_holes: usize,
}

/// The process's memory and settings at some time.
#[derive(Clone, Copy, Default)]
struct Look {
    used: usize,
    waste: usize,
    is_enabled: bool,
}

/// Tends the heap of the calling thread for ever. Does nothing in a program with another allocator.
pub(crate) async fn run(state: Arc<State>, role: Role) {
    let Some(heap) = Heap::installed() else { return };
    let mut this = Defragmenter { state, heap, role, occupancy: Occupancy::default(), lasting_holes: 0 };
    let (mut purges, mut previous) = (0, Look::default());
    let (mut surveyed, mut surveyed_at) = (Look::default(), Instant::now());
    let mut is_freeing = false;
    loop {
        sleep(if is_freeing { FREEING_INTERVAL } else { until_due(LOOK_INTERVAL) }).await;
        let look = this.look();
        is_freeing = role == Role::Worker && look.used + (16 << 10) < previous.used;
        previous = look;
        let is_asked = std::mem::replace(&mut purges, memory::purges()) != purges;
        // What could not be returned before can be only after a change.
        let has_changed = look.used.abs_diff(surveyed.used) + look.waste.abs_diff(surveyed.waste)
            > NOTABLE_BYTES.max(look.used / 100)
            || look.is_enabled != surveyed.is_enabled;
        if is_asked || this.is_much(look) && has_changed && surveyed_at.elapsed() >= SURVEY_INTERVAL {
            this.tend(is_asked).await;
            (surveyed, surveyed_at) = (look, Instant::now());
        }
    }
}

impl Defragmenter {
    /// Takes back what other threads have freed, and looks at the memory.
    fn look(&self) -> Look {
        memory::take_back();
        let (used, shared) = (memory::used(), &self.state.defrag.waste);
        let mut look = Look { used, waste: shared.load(Ordering::Relaxed), is_enabled: self.is_enabled() };
        if self.role == Role::Main {
            let measure = || process::resident_data().saturating_sub(memory::used());
            let earlier = std::mem::replace(&mut look.waste, measure());
            // Otherwise a worker would empty the arenas soon, while its clients wait.
            if look.waste > earlier + NOTABLE_BYTES {
                self.heap.purge_shared();
                look.waste = measure();
            }
            shared.store(look.waste, Ordering::Relaxed);
        }
        look
    }

    fn is_enabled(&self) -> bool {
        self.state.config.flag(id::ACTIVEDEFRAG)
    }

    /// The waste that is tolerated beside `used` bytes, for one of `threads` threads.
    fn tolerated(&self, used: usize, threads: usize) -> usize {
        let config = &self.state.config;
        let share = used / 100 * config.size(id::ACTIVE_DEFRAG_THRESHOLD_LOWER);
        share.max(config.size(id::ACTIVE_DEFRAG_IGNORE_BYTES) / threads)
    }

    fn is_much(&self, look: Look) -> bool {
        look.waste > self.tolerated(look.used, 1)
    }

    /// Returns free memory, and moves data as long as that helps. If a client `is_asking`, neither thresholds nor
    /// `activedefrag no` apply.
    async fn tend(&mut self, is_asking: bool) {
        if self.role == Role::Main && (is_asking || self.is_enabled()) {
            self.heap.adopt_abandoned();
        }
        self.survey().await;
        if is_asking {
            self.lasting_holes = 0;
        }
        while self.is_worth_a_pass(is_asking) {
            let before = self.occupancy.holes;
            self.state.defrag.figures.lock().begin(Instant::now());
            let moved = self.pass(is_asking).await;
            self.survey().await;
            self.state.defrag.figures.lock().end();
            let Some(moved) = moved else { return };
            // Holes that were there before a pass that has moved little, and are still there, are around other things
            // than data.
            if moved < (before / 256).max(self.occupancy.used / 100) {
                self.lasting_holes = before.min(self.occupancy.holes);
            }
            if self.occupancy.holes + NOTABLE_BYTES > before {
                return;
            }
        }
    }

    fn is_worth_a_pass(&self, is_asking: bool) -> bool {
        let holes = self.occupancy.holes - self.lasting_holes;
        let tolerated = self.tolerated(self.occupancy.used, self.state.config.workers() + 1);
        holes > NOTABLE_BYTES && (is_asking || self.is_enabled() && holes > tolerated)
    }

    /// Returns the heap's free pages to the system, and measures the others.
    async fn survey(&mut self) {
        let mut seen = 0;
        let found = loop {
            memory::take_back();
            // The clock starts when the pages of the last attempt have been passed.
            let mut began = None;
            let mut is_time_up = || began.get_or_insert_with(Instant::now).elapsed() >= SURVEY_TIMEOUT;
            match self.heap.survey(seen, &mut is_time_up) {
                Ok(found) => break found,
                Err(pages) => seen = pages,
            }
            sleep(SURVEY_TIMEOUT).await;
        };
        if self.role == Role::Main {
            self.heap.purge_shared();
        }
        let mut figures = self.state.defrag.figures.lock();
        figures.holes = figures.holes + found.holes - self.occupancy.holes;
        (self.occupancy, self.lasting_holes) = (found, self.lasting_holes.min(found.holes));
    }

    /// Visits all keys once. Returns how many bytes were moved; `None` if it was switched off meanwhile.
    async fn pass(&self, is_asking: bool) -> Option<usize> {
        let (state, config) = (&*self.state, &self.state.config);
        let (mut walk, mut moved) = (Walk::new(), 0);
        let (mut requests, mut looked_at, mut is_idle) = (state.stats.activity(), Instant::now(), false);
        let mut effort = 0;
        while walk.partitions_left > 0 {
            if !is_asking && !self.is_enabled() {
                return None;
            }
            let (began, mut mover) = (Instant::now(), Mover::new(Heap::is_sparse));
            let slice = Duration::from_micros(config.size(id::ACTIVE_DEFRAG_CYCLE_US) as u64);
            while walk.step(state, &mut mover) && began.elapsed() < slice {}
            let worked = began.elapsed();
            moved += mover.moves.bytes;
            if looked_at.elapsed() >= LOOK_INTERVAL {
                let before = std::mem::replace(&mut requests, state.stats.activity());
                // A monitor that asks for INFO does not count.
                (looked_at, is_idle) = (Instant::now(), requests.abs_diff(before) < 20);
                self.look();
            }
            // The pass itself lowers the waste, which is no reason to slow down.
            effort = effort.max(self.effort(false));
            let effort = if is_idle || is_asking { self.effort(true) } else { effort };
            state.defrag.figures.lock().add(mover.moves, effort);
            // Timers fire half a millisecond late on average.
            let rest = (worked * (100 - effort) / effort).saturating_sub(Duration::from_micros(500));
            sleep(rest.clamp(Duration::from_micros(1), LOOK_INTERVAL)).await;
        }
        Some(moved)
    }

    /// The percentage of its time that the thread takes for a pass at the present waste, or the greatest one.
    fn effort(&self, is_greatest: bool) -> u32 {
        let size = |id| self.state.config.size(id);
        let (least, most) = (size(id::ACTIVE_DEFRAG_CYCLE_MIN), size(id::ACTIVE_DEFRAG_CYCLE_MAX));
        let (lower, upper) =
            (size(id::ACTIVE_DEFRAG_THRESHOLD_LOWER), size(id::ACTIVE_DEFRAG_THRESHOLD_UPPER));
        let percent = self.state.defrag.waste.load(Ordering::Relaxed) / (memory::used() / 100).max(1);
        let effort = if is_greatest || percent >= upper || least > most {
            most
        } else {
            least + (most - least) * percent.saturating_sub(lower) / upper.saturating_sub(lower).max(1)
        };
        effort as u32
    }
}

/// How far a pass has come.
struct Walk {
    partition: u8,
    partitions_left: usize,
    db: usize,
    visit: Visit,
}

impl Walk {
    /// Threads begin at different partitions, so that they do not wait for each other.
    fn new() -> Walk {
        let partitions_left = crate::state::keyspace::partition::PARTITIONS;
        Walk { partition: fastrand::u8(..), partitions_left, db: 0, visit: Visit::default() }
    }

    /// Takes a step; false at the end, or if it has to wait.
    fn step(&mut self, state: &State, mover: &mut Mover) -> bool {
        let rests = state.housekeeping_paused_by.load(Ordering::Relaxed) != 0;
        let entered =
            state.keyspace.glance(self.partition).filter(|partition| !rests && !partition.is_paused);
        let Some(mut partition) = entered else { return false };
        mover.renew();
        while let Some(db) = partition.dbs.get(self.db) {
            if !db.holds_nothing() && !partition.dbs[self.db].defragment(&mut self.visit, mover) {
                return true;
            }
            (self.db, self.visit) = (self.db + 1, Visit::default());
        }
        (self.partition, self.db) = (self.partition.wrapping_add(1), 0);
        self.partitions_left -= 1;
        self.partitions_left > 0
    }
}
