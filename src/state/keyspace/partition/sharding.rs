//! In which partition a key lies: that of its slot, or the *home* of its region (`cluster/regions.rs`). An unsharded
//! database is the region with the empty prefix, and so behaves as a single Redis does.
//!
//! Invariant: a node's sharding changes only while all partitions are locked.

use super::slots::{has_hash_tag, partition_of};
use crate::cluster::regions::{Region, Regions};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The distance between the homes of consecutive databases. Nodes mostly serve runs of neighbouring partitions, so this
/// spreads the first few over them.
const HOME_STRIDE: u8 = 187;

/// The databases that the directives make unsharded, one bit each; the last bit stands for all databases from 63 on. Files
/// name them in this form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unsharded(pub(crate) u64);

impl Unsharded {
    /// The home that database `db` has while it is unsharded. All nodes must agree on this, in all versions.
    #[inline]
    pub(crate) fn home_for(db: usize) -> u8 {
        (db as u8).wrapping_mul(HOME_STRIDE)
    }

    /// The home of database `db`; `None` if it is sharded.
    #[inline]
    pub(crate) fn home(self, db: usize) -> Option<u8> {
        (self.0 & 1 << db.min(63) != 0).then_some(Unsharded::home_for(db))
    }

    /// The partition of `key` in database `db`, without other regions.
    #[inline]
    pub(crate) fn partition_of(self, db: usize, key: &[u8]) -> u8 {
        self.home(db).unwrap_or_else(|| partition_of(key))
    }

    /// Those of `count` databases that are sharded otherwise in `other`.
    pub(crate) fn differences(self, other: Unsharded, count: usize) -> impl Iterator<Item = usize> + Clone {
        (0..count).filter(move |db| self.home(*db) != other.home(*db))
    }
}

/// Where all keys lie, at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sharding {
    /// Tells it from all others of the process: see `resharding.rs`.
    pub(in crate::state::keyspace) stamp: u64,
    pub(crate) unsharded: Unsharded,
    /// The version of the table of regions, by which nodes tell whether they agree.
    pub(crate) version: u64,
    /// That table, if any of its regions has begun.
    pub(in crate::state::keyspace) regions: Option<Arc<Regions>>,
}

impl Sharding {
    /// Whether all keys lie in the partitions of their slots.
    #[inline(always)]
    pub(crate) fn is_default(&self) -> bool {
        self.unsharded.0 == 0 && self.regions.is_none()
    }

    /// Whether it is that of a node which has never had regions.
    #[inline(always)]
    pub(crate) fn is_first(&self) -> bool {
        self.stamp == 0
    }

    /// The regions of database `db` that are in the table.
    #[inline]
    pub(crate) fn regions(&self, db: usize) -> &[Region] {
        self.regions.as_ref().map_or(&[], |regions| regions.of_database(db))
    }

    /// Whether some keys of database `db` may lie elsewhere than in the partitions of their slots.
    #[inline]
    pub(crate) fn has_regions(&self, db: usize) -> bool {
        self.unsharded.home(db).is_some() || !self.regions(db).is_empty()
    }

    /// The region with the empty prefix that the table has for database `db`. That is how keys move when the directives
    /// change its sharding.
    pub(crate) fn whole(&self, db: usize) -> Option<&Region> {
        self.regions(db).first().filter(|first| first.prefix.is_empty())
    }

    /// The partition that has all keys of database `db`, if it is unsharded.
    #[inline]
    pub(crate) fn home(&self, db: usize) -> Option<u8> {
        self.unsharded
            .home(db)
            .or_else(|| self.whole(db).filter(|whole| whole.is_complete()).map(Region::home))
    }

    /// Whether some key lies in another partition in database `one` than in the `other`.
    pub(crate) fn differs(&self, one: usize, other: usize) -> bool {
        match (self.home(one), self.home(other)) {
            (None, None) => one != other && (self.has_regions(one) || self.has_regions(other)),
            (one, other) => one != other,
        }
    }

    /// The homes of all regions of `count` databases, each with its database and prefix.
    pub(crate) fn homes(&self, count: usize) -> impl Iterator<Item = (u8, usize, &[u8])> {
        let listed = self.regions.iter().flat_map(|regions| regions.iter());
        let unsharded = self.unsharded.differences(Unsharded::default(), count);
        listed
            .map(|region| (region.home(), region.db, &region.prefix[..]))
            .chain(unsharded.map(|db| (Unsharded::home_for(db), db, &[][..])))
    }

    /// The partition of `key` in database `db`.
    #[inline]
    pub(crate) fn partition_of(&self, db: usize, key: &[u8]) -> u8 {
        self.unsharded.home(db).unwrap_or_else(|| self.correct(db, key, partition_of(key)))
    }

    /// The same for a key whose slot is known to be in partition `by_slot`.
    #[inline]
    pub(crate) fn correct(&self, db: usize, key: &[u8], by_slot: u8) -> u8 {
        let listed = || self.regions.as_ref()?.home_of(db, key, by_slot, || has_hash_tag(key));
        self.unsharded.home(db).or_else(listed).unwrap_or(by_slot)
    }

    /// The home of the region or unsharded database that has `key`, if any.
    pub(crate) fn home_of(&self, db: usize, key: &[u8]) -> Option<u8> {
        let listed = || self.regions.as_ref()?.home_of(db, key, partition_of(key), || has_hash_tag(key));
        self.unsharded.home(db).or_else(listed)
    }

    /// The partitions that may hold keys of database `db`.
    pub(crate) fn partitions(&self, db: usize) -> RangeInclusive<u8> {
        self.home(db).map_or(0..=u8::MAX, |home| home..=home)
    }
}
