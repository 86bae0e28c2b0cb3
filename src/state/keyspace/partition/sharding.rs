//! In which partition a key lies: that of its slot, or the *home* of its region (`cluster/regions.rs`).
//!
//! Invariant: a node's sharding changes only while all partitions are locked.

use super::slots::{has_hash_tag, partition_of};
use crate::cluster::regions::{Region, Regions, home_of};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The databases to which the directives give a region with the empty prefix, one bit each; the last bit stands for all
/// databases from 63 on. Files name them in this form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unsharded(pub(crate) u64);

impl Unsharded {
    pub(crate) fn contains(self, db: usize) -> bool {
        self.0 & 1 << db.min(63) != 0
    }

    /// `table` with the regions of those of `count` databases that are unsharded.
    pub(crate) fn added_to(self, mut table: Regions, count: usize) -> Regions {
        (0..count).filter(|db| self.contains(*db)).for_each(|db| table.replace(Region::whole(db)));
        table
    }

    /// The partition of `key` in database `db`, without other regions.
    pub(crate) fn partition_of(self, db: usize, key: &[u8]) -> u8 {
        if self.contains(db) { Region::whole(db).home() } else { partition_of(key) }
    }

    /// Those of `count` databases that are sharded otherwise in `other`.
    pub(crate) fn differences(self, other: Unsharded, count: usize) -> impl Iterator<Item = usize> {
        (0..count).filter(move |db| self.contains(*db) != other.contains(*db))
    }
}

/// Where all keys lie, at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sharding {
    /// Tells it from all others of the process: see `resharding.rs`.
    pub(in crate::state::keyspace) stamp: u64,
    /// The version of the table of regions, by which nodes tell whether they agree.
    pub(crate) version: u64,
    /// The regions that have begun, by database; `None` if there are none.
    pub(in crate::state::keyspace) regions: Option<Arc<Vec<Vec<Region>>>>,
}

impl Sharding {
    /// Whether all keys lie in the partitions of their slots.
    #[inline(always)]
    pub(crate) fn is_default(&self) -> bool {
        self.regions.is_none()
    }

    /// Whether it is that of a node which has never had regions.
    #[inline(always)]
    pub(crate) fn is_first(&self) -> bool {
        self.stamp == 0
    }

    #[inline]
    fn regions(&self, db: usize) -> &[Region] {
        self.regions.as_ref().and_then(|all| all.get(db)).map_or(&[], Vec::as_slice)
    }

    /// Whether some keys of database `db` may lie elsewhere than in the partitions of their slots.
    #[inline]
    pub(crate) fn has_regions(&self, db: usize) -> bool {
        !self.regions(db).is_empty()
    }

    /// The region with the empty prefix in database `db`.
    #[inline]
    pub(crate) fn whole(&self, db: usize) -> Option<&Region> {
        self.regions(db).first().filter(|first| first.prefix.is_empty())
    }

    /// The partition that has all keys of database `db`, if there is one. Such a database behaves as a single Redis does.
    #[inline]
    pub(crate) fn home(&self, db: usize) -> Option<u8> {
        self.whole(db).filter(|whole| whole.is_complete()).map(Region::home)
    }

    /// Whether some key lies in another partition in database `one` than in the `other`.
    pub(crate) fn differs(&self, one: usize, other: usize) -> bool {
        match (self.home(one), self.home(other)) {
            (None, None) => one != other && (self.has_regions(one) || self.has_regions(other)),
            (one, other) => one != other,
        }
    }

    /// The homes of all regions.
    pub(crate) fn homes(&self) -> impl Iterator<Item = u8> {
        self.regions.iter().flat_map(|all| all.iter().flatten()).map(Region::home)
    }

    /// The partition of `key` in database `db`.
    #[inline]
    pub(crate) fn partition_of(&self, db: usize, key: &[u8]) -> u8 {
        self.home(db).unwrap_or_else(|| self.correct(db, key, partition_of(key)))
    }

    /// The same for a key whose slot is known to be in partition `by_slot`.
    #[inline]
    pub(crate) fn correct(&self, db: usize, key: &[u8], by_slot: u8) -> u8 {
        home_of(self.regions(db), key, by_slot, || has_hash_tag(key)).unwrap_or(by_slot)
    }

    /// The home of the region that has `key`, if any.
    pub(crate) fn home_of(&self, db: usize, key: &[u8]) -> Option<u8> {
        let regions = Some(self.regions(db)).filter(|regions| !regions.is_empty())?;
        self.home(db).or_else(|| home_of(regions, key, partition_of(key), || has_hash_tag(key)))
    }

    /// The partitions that may hold keys of database `db`.
    pub(crate) fn partitions(&self, db: usize) -> RangeInclusive<u8> {
        self.home(db).map_or(0..=u8::MAX, |home| home..=home)
    }
}
