//! Which databases are sharded. The keys of a sharded database lie in the partitions of their slots; an unsharded one
//! keeps all its keys in one partition, its *home*, and so behaves as a single Redis does.
//!
//! Invariant: the sharding of a database changes only while all partitions are locked, and those that this node leads
//! have none of its keys.

use super::partition_of;
use std::ops::RangeInclusive;

/// The distance between the homes of consecutive databases. Nodes mostly serve runs of neighbouring partitions, so this
/// spreads the first few over them.
const HOME_STRIDE: u8 = 187;

/// The unsharded databases, one bit each; the last bit stands for all databases from 63 on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sharding(pub(crate) u64);

impl Sharding {
    /// Whether all databases are sharded.
    #[inline(always)]
    pub(crate) fn is_default(self) -> bool {
        self.0 == 0
    }

    /// The home of database `db`; `None` if it is sharded. All nodes must agree on this, in all versions.
    #[inline]
    pub(crate) fn home(self, db: usize) -> Option<u8> {
        (self.0 & 1 << db.min(63) != 0).then_some((db as u8).wrapping_mul(HOME_STRIDE))
    }

    /// The partition of `key` in database `db`.
    #[inline]
    pub(crate) fn partition_of(self, db: usize, key: &[u8]) -> u8 {
        self.home(db).unwrap_or_else(|| partition_of(key))
    }

    /// The partitions that may hold keys of database `db`.
    pub(crate) fn partitions(self, db: usize) -> RangeInclusive<u8> {
        self.home(db).map_or(0..=u8::MAX, |home| home..=home)
    }

    /// Those of `count` databases that are sharded otherwise in `other`.
    pub(crate) fn differences(self, other: Sharding, count: usize) -> impl Iterator<Item = usize> + Clone {
        (0..count).filter(move |db| self.home(*db) != other.home(*db))
    }
}
