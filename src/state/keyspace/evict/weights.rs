//! How many entries this node may evict in each partition, so that every entry is as likely to be sampled as any other.
//!
//! A partition that is sampled more often than its share soon has only keys that are in use, and then loses these too. Partitions
//! differ much: a member serves only some of them, and a hash tag or a region may put most keys into one.

use super::sample::evictable;
use super::scope::Scope;
use crate::state::State;
use crate::state::keyspace::partition::{PARTITIONS, Partition};

/// The counts are renewed once one entry in so many may have been evicted, and after so many ms.
const STALE_DIVISOR: usize = 16;
const STALE_MS: u64 = 100;

/// One thread's counts for a scope.
#[derive(Default)]
pub(super) struct Weights {
    /// For each partition, its entries and those of all before it.
    sums: Vec<usize>,
    counted_ms: i64,
    /// For how many more samples the counts will do.
    samples_left: usize,
}

impl Weights {
    /// Counts anew if that is due. Call this for each sample.
    pub(super) fn refresh(&mut self, state: &State, scope: Scope, now_ms: i64) {
        if self.samples_left > 0 && now_ms.abs_diff(self.counted_ms) < STALE_MS {
            self.samples_left -= 1;
            return;
        }
        self.sums.resize(PARTITIONS, 0);
        let (mut old_sum, mut new_sum) = (0, 0);
        for (number, sum) in (0..=u8::MAX).zip(&mut self.sums) {
            let old = *sum - std::mem::replace(&mut old_sum, *sum);
            // A partition that is in use keeps its count.
            new_sum +=
                state.keyspace.try_enter(number).map_or(old, |partition| count(state, scope, &partition));
            *sum = new_sum;
        }
        (self.counted_ms, self.samples_left) = (now_ms, new_sum / STALE_DIVISOR);
    }

    /// The partition of a random entry; `None` if there was none.
    pub(super) fn draw(&self, rng: &mut fastrand::Rng) -> Option<u8> {
        let nth = rng.usize(..*self.sums.last().filter(|all| **all > 0)?);
        Some(self.sums.partition_point(|sum| *sum <= nth) as u8)
    }
}

fn count(state: &State, scope: Scope, partition: &Partition) -> usize {
    let dbs = scope.range(state).filter(|db| partition.is_led() && !partition.dbs[*db].holds_nothing());
    dbs.filter_map(|db| Some(evictable(&partition.dbs[db], scope.policy(state, db)?))).sum()
}
