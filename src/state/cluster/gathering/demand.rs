//! How many workers the load needs: a power of two, which rises at once and falls slowly. Pure.
//!
//! A worker serves the links of its namesakes at the other nodes. So a node can spread that work only if they all do, and the
//! greatest demand in the cluster counts.

/// Loads are in thousandths of a core.
pub(crate) const FULL_LOAD: u64 = 1000;
/// A worker with this load needs help. Fewer workers are used only if none would have more than the second figure.
const HIGH_LOAD: u64 = 850;
const EASY_LOAD: u64 = 650;
/// A load that was measured sooner after a rise is from before it.
const SETTLING_NS: u64 = 50_000_000;
/// If a rise has not helped within this time, the next is so many times as steep.
const SURGE_NS: u64 = 350_000_000;
const SURGE_FACTOR: usize = 4;
/// For how long the load has to be low before the demand falls, and for how long that of another node counts.
const CALM_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct Demand {
    /// The latest of each worker.
    loads: Vec<u64>,
    own: usize,
    raised_ns: Option<u64>,
    /// The most workers that were needed in the present period, and when that began.
    peak: usize,
    period_ns: u64,
    /// The greatest demand of another node, and until when it counts.
    heard: usize,
    heard_until_ns: u64,
}

impl Demand {
    pub(super) fn new(workers: usize) -> Demand {
        Demand { loads: vec![0; workers], own: 1, peak: 1, ..Demand::default() }
    }

    /// Notes the `load` of a `worker`. Returns true if the demand has risen.
    pub(crate) fn note_load(&mut self, worker: usize, load: u64, now_ns: u64) -> bool {
        self.loads[worker] = load;
        let (before, all) = (self.own, self.loads.len().next_power_of_two());
        let since_ns = self.raised_ns.map_or(u64::MAX, |at_ns| now_ns.saturating_sub(at_ns));
        if load >= HIGH_LOAD && since_ns >= SETTLING_NS {
            self.own =
                all.min(2 * self.of_cluster(now_ns) * if since_ns < SURGE_NS { SURGE_FACTOR } else { 1 });
            self.raised_ns = Some(now_ns);
        }
        let enough = (self.loads.iter().sum::<u64>().div_ceil(EASY_LOAD) as usize).next_power_of_two();
        self.peak = self.peak.max(if load > EASY_LOAD { all } else { enough });
        if now_ns.saturating_sub(self.period_ns) >= CALM_NS {
            (self.own, self.peak, self.period_ns) = (self.own.min(self.peak), 1, now_ns);
        }
        self.own > before
    }

    /// Notes the `demand` of another node.
    pub(crate) fn hear(&mut self, demand: usize, now_ns: u64) {
        if demand >= self.heard || now_ns >= self.heard_until_ns {
            (self.heard, self.heard_until_ns) = (demand, now_ns + CALM_NS);
        }
    }

    pub(crate) fn own(&self) -> usize {
        self.own
    }

    pub(super) fn of_cluster(&self, now_ns: u64) -> usize {
        if now_ns < self.heard_until_ns { self.own.max(self.heard) } else { self.own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_the_load_up_within_three_beats_and_down_again() {
        let (mut demand, mut now_ns) = (Demand::new(64), 0);
        let mut after = |beats: usize, total: u64| {
            for _ in 0..beats {
                now_ns += 100_000_000;
                let used = demand.own();
                for worker in 0..64 {
                    demand.note_load(
                        worker,
                        if worker < used { FULL_LOAD.min(total / used as u64) } else { 0 },
                        now_ns,
                    );
                }
            }
            demand.own()
        };
        assert_eq!(
            [after(50, 800), after(3, 60_000), after(21, 2400), after(21, 600), after(50, 1500)],
            [1, 64, 4, 1, 2]
        );
    }

    #[test]
    fn that_of_another_node_counts_for_a_while() {
        let mut demand = Demand::new(16);
        demand.hear(8, 0);
        demand.hear(2, 1);
        assert_eq!([demand.of_cluster(2), demand.of_cluster(CALM_NS), demand.own()], [8, 1, 1]);
    }
}
