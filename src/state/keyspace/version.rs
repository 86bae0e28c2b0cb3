//! Version numbers of values: memcached's CAS values.
//!
//! A value gets a number when a client first asks for one, and loses it when it changes, so a client that has
//! the number of a value can tell whether the value is still the same. Some clients ignore numbers of more than
//! 32 bits, so counting starts low.
//!
//! A node outside a cluster has one counter, like memcached, and gives even numbers. In a cluster each partition
//! has its own, of odd numbers, and replicas follow the numbers of the values they receive. They miss those of
//! values that were lost or are gone, so the lowest bits of a number tell the partition's epoch: the next 63
//! primaries cannot give it again, whatever they know.

use super::partition::PARTITIONS;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of consecutive epochs whose numbers all differ.
const EPOCHS: u64 = 64;

/// The difference between consecutive numbers of a partition.
const STEP: u64 = 2 * EPOCHS;

/// The distance at which the counters of partitions start, so that different keys seldom have the same number.
const SPREAD: u64 = 1 << 22;

/// A node's first number is at most this.
const MAX_FIRST: u64 = 1 << 24;

/// Larger numbers are not counted: a client has chosen them, or a node that derives them from its clock.
const MAX_COUNTED: u64 = 1 << 48;

/// The source of version numbers.
pub struct Versions {
    /// The last number given outside a cluster.
    alone: AtomicU64,
    /// The last number of each partition; 0 outside a cluster. It changes under the partition's lock.
    last: [AtomicU64; PARTITIONS],
}

impl Versions {
    /// The numbers of a node that starts at this Unix time in ms. The first depends on the time, so that a
    /// number from before a restart is unlikely to fit another value.
    pub(crate) fn new(unix_ms: i64) -> Versions {
        let alone = AtomicU64::new(unix_ms.unsigned_abs() % (MAX_FIRST / 2) * 2);
        Versions { alone, last: [const { AtomicU64::new(0) }; PARTITIONS] }
    }

    /// Returns a number for a value in `partition`, greater than all that this node knows of it.
    #[inline]
    pub(crate) fn next(&self, partition: u8) -> u64 {
        let last = &self.last[usize::from(partition)];
        let (counter, step) = if last.load(Ordering::Relaxed) == 0 { (&self.alone, 2) } else { (last, STEP) };
        counter.fetch_add(step, Ordering::Relaxed) + step
    }

    /// Makes further numbers of `partition` those of `epoch`.
    pub(crate) fn enter_epoch(&self, partition: u8, epoch: u64) {
        let last = &self.last[usize::from(partition)];
        let reached = match last.load(Ordering::Relaxed) {
            0 => self.alone.load(Ordering::Relaxed) + u64::from(partition) * SPREAD,
            reached => reached,
        };
        last.store(reached / STEP * STEP + epoch % EPOCHS * 2 + 1, Ordering::Relaxed);
    }

    /// Makes further numbers of `partition` greater than `version`, which another node or process has given.
    #[inline]
    pub(crate) fn observe(&self, partition: u8, version: u64) {
        let last = &self.last[usize::from(partition)];
        let reached = last.load(Ordering::Relaxed);
        if !(reached..MAX_COUNTED).contains(&version) {
        } else if reached == 0 {
            self.alone.fetch_max(version & !1, Ordering::Relaxed);
        } else {
            last.store(version / STEP * STEP + reached % STEP, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::keyspace::partition::partition_of;
    use std::collections::BTreeSet;

    const PARTITION: u8 = 195;

    #[test]
    fn numbers_start_small_at_any_time() {
        for unix_ms in [0, -1, 1_700_000_000_000, MAX_FIRST as i64 - 1, i64::MAX] {
            assert!((1..=MAX_FIRST).contains(&Versions::new(unix_ms).next(PARTITION)), "{unix_ms}");
        }
    }

    #[test]
    fn different_keys_get_different_numbers() {
        let versions = Versions::new(1_700_000_000_000);
        let numbers =
            || (0..10_000_u32).map(|key| versions.next(partition_of(&key.to_le_bytes()))).collect::<Vec<_>>();
        assert!(numbers().is_sorted_by(|a, b| a < b));
        (0..=u8::MAX).for_each(|partition| versions.enter_epoch(partition, 1));
        assert_eq!(numbers().into_iter().collect::<BTreeSet<_>>().len(), 10_000);
    }

    #[test]
    fn no_number_is_given_by_two_primaries() {
        let alone = Versions::new(1_700_000_000_000);
        let mut given: BTreeSet<u64> = (0..10_000).map(|_| alone.next(PARTITION)).collect();
        for epoch in 0..EPOCHS {
            // All start at the same time and learn nothing from each other.
            let primary = Versions::new(1_700_000_000_000);
            primary.enter_epoch(PARTITION, epoch);
            assert!((0..100).all(|_| given.insert(primary.next(PARTITION))), "{epoch}");
        }
    }

    #[test]
    fn numbers_increase_over_changes_of_primary() {
        let (nodes, partition) = ([Versions::new(5000), Versions::new(7)], PARTITION);
        let mut last = 0;
        for epoch in 0..200 {
            let (primary, replica) = (&nodes[epoch % 2], &nodes[1 - epoch % 2]);
            nodes.iter().for_each(|node| node.enter_epoch(partition, epoch as u64));
            let next = primary.next(PARTITION);
            assert!(next > last, "{epoch}");
            replica.observe(partition, next);
            replica.observe(partition, u64::MAX);
            last = next;
        }
        assert!(last < 1 << 31);
    }
}
