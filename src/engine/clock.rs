//! A worker's clock: read once at the start of a batch and once after each command.
//!
//! The system's monotonic clock is read ten times a second. In between, the processor's cycle counter is
//! used: reading it takes half the time and, unlike the system's clock, does not make the processor finish
//! all pending instructions first. The length of a tick is measured again at each reading of the system's
//! clock.

use crate::process::uptime_ns;
use crate::state::{time, unix_ns};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// How often the system's clocks are read, so that changes to them are noticed; in ns.
const RESYNC_INTERVAL_NS: u64 = 100_000_000;
/// How long the counter is trusted without a reading of the system's clock, in ns. It may have jumped, if a
/// virtual machine was moved or the counters of two processors differ.
const COUNTER_TIMEOUT_NS: u64 = 2 * RESYNC_INTERVAL_NS;
/// Reading the system's clocks takes less than this unless the thread is interrupted, in ns.
const MAX_READING_NS: u64 = 20_000;

/// A worker's clock: a reading of the monotonic clock, and the Unix time that goes with it.
pub struct Clock {
    /// The last reading as Unix time in ms.
    pub(crate) unix_ms: i64,
    now_ns: u64,
    base_ns: u64,
    /// Unix time at `base_ns`, in ns: with whole milliseconds, two workers would differ by one.
    base_unix_ns: i64,
    /// [`time::changes`] before `base_unix_ns` was read.
    changes: u64,
    /// The processor's counter at `base_ns`, if it is usable.
    base_ticks: Option<u64>,
    /// Length of a tick in 2^-32 ns; 0 while unknown.
    tick: u64,
}

impl Clock {
    /// A clock set to the node's time.
    pub(crate) fn new() -> Clock {
        let read = || (uptime_and_ticks(), time::changes(), unix_ns());
        // If the thread is interrupted between the readings, this clock would be ahead of the others by that time.
        let undisturbed =
            (0..4).map(|_| read()).find(|((now_ns, _), ..)| uptime_ns() - now_ns < MAX_READING_NS);
        let ((now_ns, base_ticks), changes, base_unix_ns) = undisturbed.unwrap_or_else(read);
        let unix_ms = base_unix_ns / 1_000_000;
        Clock { unix_ms, now_ns, base_ns: now_ns, base_unix_ns, changes, base_ticks, tick: 0 }
    }

    /// Starts a batch: the time since the last reading counts for no command.
    #[inline]
    pub(crate) fn sync(&mut self) {
        let _ = self.lap();
        if self.now_ns - self.base_ns > RESYNC_INTERVAL_NS || self.changes != time::changes() {
            self.resync();
        }
    }

    #[cold]
    fn resync(&mut self) {
        let before = std::mem::take(self);
        // The counter may have run ahead of the system's clock, and a request may be measuring its time.
        self.now_ns = self.now_ns.max(before.now_ns);
        let (Some(from), Some(to)) = (before.base_ticks, self.base_ticks) else { return };
        let (passed_ns, ticks) = (self.base_ns - before.base_ns, to.wrapping_sub(from));
        // A counter that stood still or jumped is not used until the length of its ticks is known again.
        if (passed_ns / 10..=passed_ns.saturating_mul(10)).contains(&ticks) && ticks > 0 {
            self.tick = ((u128::from(passed_ns) << 32) / u128::from(ticks)) as u64;
        }
    }

    /// The last reading, in ns since some moment.
    pub(crate) fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Updates `unix_ms` in the middle of a command, without ending the command's lap.
    pub(crate) fn look(&mut self) {
        self.unix_ms = self.unix_ms_at(self.read_ns());
    }

    /// Reads the clock and returns the ns since the last reading.
    #[inline]
    pub(crate) fn lap(&mut self) -> u64 {
        // Never go back: the counters of several processors may be a few ticks apart.
        let now_ns = self.read_ns().max(self.now_ns);
        let passed = now_ns - self.now_ns;
        self.now_ns = now_ns;
        self.unix_ms = self.unix_ms_at(now_ns);
        passed
    }

    // Not inlined in the test build, so that `make instructions` can exclude it from its counts by name.
    #[cfg_attr(debug_assertions, inline(never))]
    #[cfg_attr(not(debug_assertions), inline)]
    fn read_ns(&self) -> u64 {
        match self.base_ticks {
            Some(base) if self.tick > 0 => {
                let ticks = ticks().saturating_sub(base);
                let passed_ns = (u128::from(ticks) * u128::from(self.tick)) >> 32;
                if passed_ns < u128::from(COUNTER_TIMEOUT_NS) {
                    self.base_ns + passed_ns as u64
                } else {
                    uptime_ns()
                }
            }
            _ => uptime_ns(),
        }
    }

    #[inline]
    fn unix_ms_at(&self, now_ns: u64) -> i64 {
        (self.base_unix_ns + (now_ns - self.base_ns) as i64) / 1_000_000
    }
}

impl Default for Clock {
    fn default() -> Self {
        Clock::new()
    }
}

/// The processor's cycle counter; 0 where there is no known way to read it.
#[inline]
fn ticks() -> u64 {
    #[cfg(target_arch = "x86_64")]
    {
        // SAFETY: every such processor has the counter, and Linux lets programs read it.
        unsafe { std::arch::x86_64::_rdtsc() }
    }
    #[cfg(not(target_arch = "x86_64"))]
    0
}

/// The monotonic clock in ns and, if usable, the processor's counter at the same moment.
fn uptime_and_ticks() -> (u64, Option<u64>) {
    /// Two counter readings less than this far apart count as the same moment: about a microsecond.
    const MOMENT: u64 = 3000;
    for _ in 0..4 {
        let (before, now_ns, after) = (ticks(), uptime_ns(), ticks());
        // Otherwise the thread was interrupted in between.
        if after.wrapping_sub(before) < MOMENT && *IS_STEADY && !IS_SIMULATED.load(Ordering::Relaxed) {
            return (now_ns, Some(before));
        }
    }
    (uptime_ns(), None)
}

/// Whether a simulation sets the system's clock, which the counter would not follow.
pub(crate) static IS_SIMULATED: AtomicBool = AtomicBool::new(false);

/// Whether the processor guarantees that the counter runs at a constant rate (CPUID 0x8000_0007, bit 8 of
/// EDX).
static IS_STEADY: LazyLock<bool> = LazyLock::new(|| {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::__cpuid;
        __cpuid(0x8000_0000).eax >= 0x8000_0007 && __cpuid(0x8000_0007).edx & 1 << 8 != 0
    }
    #[cfg(not(target_arch = "x86_64"))]
    false
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_on_and_agrees_with_the_wall() {
        let mut clock = Clock::new();
        let mut passed = 0;
        while passed < 3_000_000 {
            passed += clock.lap();
        }
        assert!((clock.unix_ms - crate::state::unix_ms()).abs() < 1000);
    }

    #[test]
    fn between_two_looks_at_the_system_the_processor_counts_on() {
        let mut clock = Clock::new();
        let spin = || {
            let from_ns = uptime_ns();
            while uptime_ns() - from_ns < 3_000_000 {}
        };
        spin();
        clock.resync();
        let begun_ns = uptime_ns();
        let from_ns = clock.read_ns();
        let inner_ns = uptime_ns();
        spin();
        let inner_ns = uptime_ns() - inner_ns;
        let passed_ns = clock.read_ns() - from_ns;
        let outer_ns = uptime_ns() - begun_ns;
        let off = outer_ns / 500;
        assert!((inner_ns - off..=outer_ns + off).contains(&passed_ns), "{inner_ns} {passed_ns} {outer_ns}");
    }

    /// Two clocks may be set at different moments of a millisecond. If they differed, a key that one worker gives 100 s
    /// would have 100,001 ms to live for another.
    #[test]
    fn clocks_set_at_different_moments_agree() {
        let mut clocks: Vec<Clock> = Vec::new();
        let mut apart = 0;
        for _ in 0..50 {
            clocks.push(Clock::new());
            while clocks[0].lap() < 37_000 {}
            let now_ns = uptime_ns();
            let (first, last) = (clocks[0].unix_ms_at(now_ns), clocks[clocks.len() - 1].unix_ms_at(now_ns));
            apart += u32::from(first != last);
        }
        // The time between the two readings of a new clock may include the end of a millisecond.
        assert!(apart < 10, "{apart} of 50");
    }
}
