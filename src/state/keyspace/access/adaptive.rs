//! What the adaptive policies record of each use of a key. `evict/model.rs` learns from it.
//!
//! The 24 access bits of an entry hold a logarithmic *count* of its uses and the *tick* of the last one. A second is too
//! coarse for a cache that is replaced within seconds, so the clock ticks with every second and also whenever a share of
//! the memory has been turned over. The ticks that it has gained on the wall clock are its *lead*. Each scope has a clock of
//! its own, as a small cache may be replaced thousands of times while a key of a large one waits for its next use.
//!
//! A key that moves to another node keeps its count, but not its idle time.

use super::passed;
use super::timeline::Timeline;
use crate::state::sync::worker::present_worker;
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// The number of different counts.
pub(crate) const COUNTS: usize = 8;
/// Up to this count, every use adds one. Beyond it, each step takes twice as many uses as the one before.
const EXACT_COUNT: u8 = 3;
/// Ticks wrap around after 24 days, so `access/ageing.rs` keeps ages below that.
const TICK_BITS: u32 = 21;
const TICK_MASK: u32 = (1 << TICK_BITS) - 1;
/// The number of ranges of ages that are told apart: four for each doubling.
pub(crate) const AGES: usize = 4 * (TICK_BITS as usize - 1);
/// By how many ticks the clock of a request may lag behind that of another. Keys that seem to be further in the future
/// count as very old, or a change of the clock would keep them from being evicted.
const REQUEST_LAG: u32 = 256;
/// The same for a snapshot, which keeps the time of its start.
const SNAPSHOT_LAG: u32 = 1 << 16;
/// Within so many ticks, every key is [held back](held_back) once.
pub(super) const SWEEP_TICKS: u32 = 1 << 16;
/// The age to which older keys are set back: 22 days. It leaves a sweep twice its time.
const MAX_AGE: u32 = TICK_MASK - SNAPSHOT_LAG - 2 * SWEEP_TICKS;
/// The clock ticks so often while keys of the size of the memory are created, and again while they are evicted.
const TICKS_PER_TURNOVER: usize = 48;
/// Turnover is counted in steps of this part of a tick, so that workers seldom write to the same memory.
const STEPS_PER_TICK: usize = 16;

/// The hits of keys, by their count and the [range](age_range) of their age.
type Hits = [[AtomicU32; AGES]; COUNTS];

/// The clock and the hit counters of a scope.
#[derive(Default)]
pub(crate) struct Adaptive {
    /// Invariant: the low bits of the lead of `turnover`'s timeline.
    lead: AtomicU32,
    /// Uses within one span of 2^n ticks count as one: a burst says little about a key's popularity.
    burst_bits: AtomicU32,
    /// One hit in 2^n is counted.
    sampling_bits: AtomicU32,
    /// For each worker. Present once a key has been evicted.
    hits: OnceLock<Box<[CachePadded<Hits>]>>,
    turnover: CachePadded<Mutex<Turnover>>,
}

#[derive(Default)]
struct Turnover {
    timeline: Timeline,
    /// The last second with a step, and the steps since the last tick.
    second: i64,
    steps: usize,
}

impl Adaptive {
    /// The present tick.
    #[inline]
    pub(crate) fn tick(&self, now_ms: i64) -> u32 {
        ((now_ms / 1000) as u32).wrapping_add(self.lead.load(Relaxed)) & TICK_MASK
    }

    /// The new bits of a key that had `bits` and is used. That is a hit to learn from if the key `may_be_evicted`.
    #[inline]
    pub(super) fn used(&self, bits: u32, may_be_evicted: bool, now_ms: i64) -> u32 {
        let tick = self.tick(now_ms);
        let age = age(bits, tick);
        if age == 0 {
            return bits;
        }
        let (count, random) = (count(bits), fastrand::u32(..));
        let weight = 1 << self.sampling_bits.load(Relaxed);
        if random & (weight - 1) == 0
            && may_be_evicted
            && let Some(hits) = self.hits.get().and_then(|all| all.get(present_worker().unwrap_or(0)))
        {
            hits[usize::from(count)][age_range(age)].fetch_add(weight, Relaxed);
        }
        let is_same_burst = ((bits ^ tick) & TICK_MASK) >> self.burst_bits.load(Relaxed) == 0;
        pack(if is_same_burst { count } else { raised(count, random) }, tick)
    }

    /// The bits of a key that was evicted with `count` and has been created again.
    pub(super) fn returned(&self, count: u8, now_ms: i64) -> u32 {
        pack(raised(count, fastrand::u32(..)), self.tick(now_ms))
    }

    /// The bits of a key with `count` that was last used `idle_s` ago.
    #[inline]
    pub(super) fn restored(&self, idle_s: u64, count: u8, now_ms: i64) -> u32 {
        let age = match idle_s.min(MAX_AGE.into()) as i64 {
            0 => 0,
            idle_s => self.turnover.lock().timeline.ticks_in(idle_s, now_ms / 1000).min(MAX_AGE.into()),
        };
        pack(count.min(COUNTS as u8 - 1), self.tick(now_ms).wrapping_sub(age as u32))
    }

    /// The seconds since the last use of a key with `bits`.
    pub(super) fn idle_s(&self, bits: u32, now_ms: i64) -> u64 {
        idle_s(&self.turnover.lock().timeline, bits, now_ms)
    }

    /// The history of the clock up to now.
    pub(super) fn timeline(&self) -> Timeline {
        self.turnover.lock().timeline.clone()
    }

    /// Advances the clock for a key of `bytes` that was created or evicted in a scope of `limit` bytes; 0 is no limit.
    pub(crate) fn turn_over(&self, bytes: usize, limit: usize, now_ms: i64) {
        let step_bytes = (limit / (TICKS_PER_TURNOVER * STEPS_PER_TICK)).max(1);
        // Rounded at random, which is right on average.
        let rounded = bytes.min(limit) + fastrand::usize(..step_bytes);
        if rounded < step_bytes {
            return;
        }
        let turnover = &mut *self.turnover.lock();
        if now_ms / 1000 > turnover.second {
            // The clock has ticked by itself.
            (turnover.second, turnover.steps) = (now_ms / 1000, 0);
        }
        turnover.steps += rounded / step_bytes;
        if let ticks @ 1.. = turnover.steps / STEPS_PER_TICK {
            turnover.steps %= STEPS_PER_TICK;
            debug_assert_eq!(self.lead.load(Relaxed), turnover.timeline.lead() as u32);
            turnover.timeline.gain(ticks as i64, turnover.second);
            self.lead.store(turnover.timeline.lead() as u32, Relaxed);
        }
    }

    /// Counts hits from now on, and forgets the earlier ones.
    pub(crate) fn count_hits_anew(&self, workers: usize) {
        let none = |_| CachePadded::new([const { [const { AtomicU32::new(0) }; AGES] }; COUNTS]);
        let all = self.hits.get_or_init(|| (0..workers).map(none).collect());
        let counters = all.iter().flat_map(|hits| hits.as_flattened());
        counters.filter(|hits| hits.load(Relaxed) != 0).for_each(|hits| hits.store(0, Relaxed));
    }

    /// The hits that all workers have counted.
    pub(crate) fn hits(&self) -> [[u64; AGES]; COUNTS] {
        let mut sums = [[0; AGES]; COUNTS];
        for hits in self.hits.get().into_iter().flatten() {
            for (sum, hits) in sums.as_flattened_mut().iter_mut().zip(hits.as_flattened()) {
                *sum += u64::from(hits.load(Relaxed));
            }
        }
        sums
    }

    /// Sets how many `ticks` make a burst, rounded down to a power of two.
    pub(crate) fn set_burst(&self, ticks: u32) {
        self.burst_bits.store(ticks.max(1).ilog2(), Relaxed);
    }

    /// Counts one of so many `hits` from now on, rounded down to a power of two.
    pub(crate) fn count_one_of(&self, hits: u32) {
        self.sampling_bits.store(hits.max(1).ilog2(), Relaxed);
    }
}

/// The count in `bits`.
#[inline]
pub(crate) fn count(bits: u32) -> u8 {
    (bits >> TICK_BITS) as u8 % COUNTS as u8
}

/// The ticks from the one in `bits` to `tick`.
#[inline]
pub(crate) fn age(bits: u32, tick: u32) -> u32 {
    passed(tick, bits, TICK_MASK, REQUEST_LAG)
}

/// New bits for a key with `bits` if it is so old at `tick` that its age could wrap around.
pub(super) fn held_back(bits: u32, tick: u32) -> Option<u32> {
    (age(bits, tick) > MAX_AGE).then(|| pack(count(bits), tick.wrapping_sub(MAX_AGE)))
}

/// The range that `age` lies in, below [`AGES`].
#[inline]
pub(crate) fn age_range(age: u32) -> usize {
    let dropped = (age | 4).ilog2() - 2;
    (4 * dropped + (age >> dropped)) as usize
}

/// The first age of a `range`.
pub(crate) fn first_age(range: usize) -> u32 {
    if range < 4 { range as u32 } else { (4 + range as u32 % 4) << (range / 4 - 1) }
}

/// The seconds since the last use of a key with `bits`, under a clock with this `timeline`.
pub(super) fn idle_s(timeline: &Timeline, bits: u32, now_ms: i64) -> u64 {
    let age = passed((now_ms / 1000 + timeline.lead()) as u32, bits, TICK_MASK, SNAPSHOT_LAG);
    timeline.seconds_in(age.into(), now_ms / 1000).max(0) as u64
}

#[inline]
fn pack(count: u8, tick: u32) -> u32 {
    u32::from(count) << TICK_BITS | tick & TICK_MASK
}

/// The count after one more use. Depends on the high bits of `random`.
#[inline]
fn raised(count: u8, random: u32) -> u8 {
    let grows = random.leading_zeros() >= u32::from((count + 1).saturating_sub(EXACT_COUNT));
    (count + u8::from(grows)).min(COUNTS as u8 - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    #[test]
    fn ranges_cover_all_ages_in_order() {
        for range in 0..AGES {
            assert_eq!([age_range(first_age(range)), age_range(first_age(range + 1) - 1)], [range; 2]);
        }
        assert_eq!(first_age(AGES), TICK_MASK + 1);
    }

    #[test]
    fn turnover_advances_the_clock_but_not_the_idle_time() {
        let adaptive = Adaptive::default();
        let bits = adaptive.restored(0, 0, NOW_MS);
        assert_eq!(adaptive.used(bits, true, NOW_MS), bits);
        for _ in 0..768 {
            adaptive.turn_over(1000, 768_000, NOW_MS + 2000);
        }
        assert_eq!(age(bits, adaptive.tick(NOW_MS + 3000)), 3 + TICKS_PER_TURNOVER as u32);
        assert_eq!(adaptive.idle_s(bits, NOW_MS + 3000), 3);
        let used = adaptive.used(bits, true, NOW_MS + 3000);
        assert_eq!((count(used), adaptive.idle_s(used, NOW_MS + 3000)), (1, 0));
        let restored = adaptive.restored(1000, 200, NOW_MS + 3000);
        assert_eq!((count(restored), adaptive.idle_s(restored, NOW_MS + 3000)), (7, 1000));
    }

    #[test]
    fn the_clock_of_a_slow_or_unlimited_cache_is_the_wall_clock() {
        let adaptive = Adaptive::default();
        for second in 0..1000 {
            adaptive.turn_over(1000, 768_000, NOW_MS + second * 1000);
            adaptive.turn_over(usize::MAX, 0, NOW_MS + second * 1000);
        }
        assert_eq!(adaptive.timeline().lead(), 0);
    }
}
