//! How long a node keeps everybody waiting because its whole process stands still: it is throttled, swapped out or paused.
//!
//! The node measures that itself, by how late a timer fires on the thread that renews its leases. Round trips would also
//! count the distance to the node, and pauses of whoever measures them. Busy workers do not hold up that thread.

use serde::{Deserialize, Serialize};
use shoal_base::ordered::ColdSort;
use std::collections::VecDeque;

/// Waits are averaged over periods of at least this length, in ns. One long stall falls into a single period.
const PERIOD_NS: u64 = 1_000_000_000;
/// How many periods are remembered.
const PERIODS: usize = 16;
/// Shorter waits never make a node count as slow.
pub const SLOW_MS: u32 = 20;

/// How long a request that arrived at a random moment had to wait, in ms, in the worst of the recent periods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stalls {
    /// In the fourth worst period. A node is judged by this, so that it takes more than a few stalls.
    pub(crate) lasting_ms: u32,
    /// In the second worst. Other nodes are compared with this: trouble that hits all nodes shows here first and longest.
    pub peak_ms: u32,
}

/// Works out a node's [`Stalls`].
#[derive(Default)]
pub struct StallMeter {
    /// The mean wait in each period, the latest last.
    waits_ms: VecDeque<u32>,
    /// How long the present period has lasted, and the integral of the wait over that time in ns².
    passed_ns: u64,
    waited: u128,
    stalls: Stalls,
}

impl StallMeter {
    /// Records that a timer which was set to a random `delay_ns` has fired `late_ns` after its time.
    pub fn note(&mut self, delay_ns: u64, late_ns: u64) {
        // The timer stands for the requests during its delay. Those that came while it was late waited half as long.
        self.waited += u128::from(late_ns) * u128::from(delay_ns + late_ns / 2);
        self.passed_ns += delay_ns + late_ns;
        if self.passed_ns < PERIOD_NS {
            return;
        }
        let wait_ns = std::mem::take(&mut self.waited) / u128::from(std::mem::take(&mut self.passed_ns));
        if self.waits_ms.len() == PERIODS {
            self.waits_ms.pop_front();
        }
        self.waits_ms.push_back(u32::try_from(wait_ns / 1_000_000).unwrap_or(u32::MAX));
        let mut sorted = Vec::from(self.waits_ms.clone());
        sorted.cold_sort();
        let worst = |rank: usize| sorted.iter().nth_back(rank - 1).copied().unwrap_or(0);
        self.stalls = Stalls { lasting_ms: worst(4), peak_ms: worst(2) };
    }

    pub fn stalls(&self) -> Stalls {
        self.stalls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Measures for `seconds` a process that stands still for the first `paused_ms` of every `cycle_ms`.
    fn measure(meter: &mut StallMeter, paused_ms: u64, cycle_ms: u64, seconds: u64) -> u32 {
        let (mut random, mut now_ms) = (fastrand::Rng::with_seed(1), 0);
        while now_ms < seconds * 1000 {
            let delay_ms = random.u64(20..180);
            let late_ms = paused_ms.saturating_sub((now_ms + delay_ms) % cycle_ms);
            meter.note(delay_ms * MS, late_ms * MS);
            now_ms += delay_ms + late_ms;
        }
        meter.stalls().lasting_ms
    }

    #[test]
    fn stalls_of_any_rhythm_show_and_fade() {
        for (paused_ms, cycle_ms, seconds, expected) in
            [(400, 500, 6, 100..300), (80, 100, 16, 20..60), (1000, 4000, 16, 200..600)]
        {
            let mut meter = StallMeter::default();
            let wait_ms = measure(&mut meter, paused_ms, cycle_ms, seconds);
            assert!(expected.contains(&wait_ms), "{wait_ms} ms for {paused_ms} of {cycle_ms}");
            assert_eq!(measure(&mut meter, 0, 1, 20), 0);
        }
    }

    #[test]
    fn one_long_stall_does_not_count() {
        let mut meter = StallMeter::default();
        assert_eq!(measure(&mut meter, 60_000, 100_000, 65), 0);
        assert_eq!(meter.stalls().peak_ms, 0);
    }
}
