//! Version numbers of values: memcached's CAS values.
//!
//! A value gets a number when a client first asks for one, and loses it when it changes, so a client that has
//! the number of a value can tell whether the value is still the same.
//!
//! Some clients ignore numbers of more than 32 bits, so each partition counts on its own, from a small number.
//! Replicas follow the numbers of the values they receive. They miss those of values that were lost or are
//! gone, so the lowest bits of a number are those of the partition's epoch: the next 63 primaries cannot give
//! it again, whatever they know.

use super::partition::{PARTITIONS, partition_of};
use std::sync::atomic::{AtomicU64, Ordering};

/// The difference between consecutive numbers of a partition. The remainder is that of the epoch.
const STEP: u64 = 64;

/// The count at which a node starts is below this, and leaves nine tenths of the 32-bit numbers.
const MAX_START: u64 = 1 << 22;

/// Larger numbers are not counted: a client has chosen them, or a node that derives them from its clock.
const MAX_COUNTED: u64 = 1 << 48;

/// The source of version numbers.
pub struct Versions {
    /// The last number of each partition.
    last: [AtomicU64; PARTITIONS],
}

impl Versions {
    /// The numbers of a node that starts at this Unix time in ms. The first depends on the time, so that a
    /// number from before a restart is unlikely to fit another value.
    pub fn new(unix_ms: i64) -> Versions {
        let first = unix_ms.unsigned_abs() % MAX_START * STEP;
        Versions { last: std::array::from_fn(|_| AtomicU64::new(first)) }
    }

    /// Returns a number for the value of `key`, greater than all that this node knows of its partition.
    #[inline]
    pub fn next(&self, key: &[u8]) -> u64 {
        self.last[usize::from(partition_of(key))].fetch_add(STEP, Ordering::Relaxed) + STEP
    }

    /// Makes further numbers of `partition` those of `epoch`. The caller holds the partition.
    pub(crate) fn enter_epoch(&self, partition: u8, epoch: u64) {
        let last = &self.last[usize::from(partition)];
        last.store(last.load(Ordering::Relaxed) / STEP * STEP + epoch % STEP, Ordering::Relaxed);
    }

    /// Makes further numbers of `partition` greater than `version`, which another node has given. The caller
    /// holds the partition.
    #[inline]
    pub(crate) fn observe(&self, partition: u8, version: u64) {
        if (1..MAX_COUNTED).contains(&version) {
            let last = &self.last[usize::from(partition)];
            last.fetch_max(version / STEP * STEP + last.load(Ordering::Relaxed) % STEP, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const KEY: &[u8] = b"key";

    #[test]
    fn numbers_start_small_at_any_time() {
        for unix_ms in [0, -1, 1_700_000_000_000, MAX_START as i64 - 1, i64::MAX] {
            assert!((1..=1 << 28).contains(&Versions::new(unix_ms).next(KEY)), "{unix_ms}");
        }
    }

    #[test]
    fn no_number_is_given_by_two_primaries() {
        let mut given = BTreeSet::new();
        for epoch in 0..STEP {
            // All start at the same time and learn nothing from each other.
            let primary = Versions::new(1_700_000_000_000);
            primary.enter_epoch(partition_of(KEY), epoch);
            assert!((0..100).all(|_| given.insert(primary.next(KEY))), "{epoch}");
        }
    }

    #[test]
    fn numbers_increase_over_changes_of_primary() {
        let (nodes, partition) = ([Versions::new(5000), Versions::new(7)], partition_of(KEY));
        let mut last = 0;
        for epoch in 0..200 {
            let (primary, replica) = (&nodes[epoch % 2], &nodes[1 - epoch % 2]);
            nodes.iter().for_each(|node| node.enter_epoch(partition, epoch as u64));
            let next = primary.next(KEY);
            assert!(next > last, "{epoch}");
            replica.observe(partition, next);
            replica.observe(partition, u64::MAX);
            last = next;
        }
        assert!(last < 1 << 20);
    }
}
