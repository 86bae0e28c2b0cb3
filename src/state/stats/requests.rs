//! How long clients have waited for their replies. `engine/record/stopwatch.rs` measures that.
//!
//! Unlike the histograms of commands, these have just the buckets that INFO and the metrics show, and reach beyond the
//! longest failover.

use super::{Counter, Stats};

/// The upper bounds of the buckets, in us.
pub(crate) const BOUNDS_US: [u64; 19] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];
/// The last bucket has no bound.
const BUCKETS: usize = BOUNDS_US.len() + 1;

/// The protocol by which a client has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Service {
    Resp,
    Memcached,
    StateServer,
}

impl Service {
    pub(crate) const ALL: [Service; 3] = [Service::Resp, Service::Memcached, Service::StateServer];

    /// Its name in INFO and in labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Service::Resp => "resp",
            Service::Memcached => "memcached",
            Service::StateServer => "state_server",
        }
    }
}

/// The requests of one worker in one protocol, by duration.
#[derive(Default)]
pub(crate) struct RequestTimes {
    /// In ns, the sum of many pipelines would overflow within months.
    sum_us: Counter,
    counts: [Counter; BUCKETS],
}

impl RequestTimes {
    /// Counts so many `requests`, each of which took `nanos` ns.
    #[inline]
    pub(crate) fn record(&self, requests: u64, nanos: u64) {
        let (micros, mut bucket) = (nanos.div_ceil(1000), 0);
        // Nearly all are in the first buckets.
        while bucket < BUCKETS - 1 && micros > BOUNDS_US[bucket] {
            bucket += 1;
        }
        self.counts[bucket].add(requests);
        self.sum_us.add(requests.wrapping_mul(micros));
    }

    pub(super) fn counters(&self) -> Vec<&Counter> {
        std::iter::once(&self.sum_us).chain(&self.counts).collect()
    }

    pub(super) fn reset(&self) {
        self.counters().into_iter().for_each(Counter::reset);
    }
}

/// The sum over all workers.
pub(crate) struct RequestTotals {
    pub(crate) sum_us: u64,
    /// The requests in each bucket, without those of the buckets before it.
    pub(crate) counts: [u64; BUCKETS],
}

impl Stats {
    /// The requests that have come by `service`.
    pub(crate) fn requests(&self, service: Service) -> RequestTotals {
        RequestTotals {
            sum_us: self.sum(|worker| &worker.requests[service as usize].sum_us),
            counts: std::array::from_fn(|at| {
                self.sum(|worker| &worker.requests[service as usize].counts[at])
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket_and_workers_add_up() {
        let stats = Stats::new(2, 0);
        for (worker, requests, nanos) in [(0, 3, 25_000), (1, 1, 0), (1, 2, 25_001), (0, 1, 60_000_000_000)] {
            stats.worker(worker).requests[Service::Memcached as usize].record(requests, nanos);
        }
        let RequestTotals { sum_us, counts } = stats.requests(Service::Memcached);
        assert_eq!((sum_us, counts[0], counts[1], counts[BUCKETS - 1]), (60_000_127, 4, 2, 1));
        assert_eq!(stats.requests(Service::Resp).counts, [0; BUCKETS]);
        stats.reset();
        assert_eq!(stats.requests(Service::Memcached).counts, [0; BUCKETS]);
    }
}
