//! The table of regions: prefixes whose keys lie in one partition, their *home*, instead of the partitions of their slots.
//!
//! The table is a setting with a name that no directive has. A region grows and dissolves in *steps*, each for the keys of a
//! run of slots. A step is first agreed on, and gives the partitions that it concerns a new *stamp*. A partition serves
//! only while it is filed under its stamp, which it gets from the transaction that moves the keys
//! (`transaction/attempt/refile.rs`). So a crash in between, or a restart from an older file, needs no other repair.
//!
//! That repair may need all partitions. So while any partition has no primary, misfiled ones count as unserved too, and their
//! requests time out instead of waiting for ever.
//!
//! This module is pure. Invariant: a new table is accepted only if it was made from the present one.

use super::key::{Entry, Key};
use super::metadata::{Change, Metadata, PARTITIONS, Setting};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::VecSet;
use std::collections::BTreeMap;

/// The first byte of the setting.
const FORMAT: u8 = 1;
/// Maximum number of regions. It is small, as each step sends the whole table to all members.
pub const MAX_REGIONS: usize = 1024;
/// Maximum length of a region's prefix.
pub const MAX_PREFIX_BYTES: usize = 256;

const ALL: u16 = PARTITIONS as u16;
/// The distance between the homes of consecutive databases. Nodes mostly serve runs of neighbouring partitions, so this
/// spreads the first few over them.
const HOME_STRIDE: u8 = 187;

/// A prefix in one database whose keys lie in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    pub db: usize,
    pub prefix: Vec<u8>,
    home: u16,
    /// How far the move has come: a key is at the home if the partition of its slot has a lower number than this.
    moved: u16,
    /// Whether the cluster has created the region by itself, and may dissolve it.
    pub is_automatic: bool,
    /// Whether it is being dissolved.
    pub is_ending: bool,
}

/// All regions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regions {
    /// Increases with each change of the table, whether or not keys move.
    pub revision: u64,
    /// Changes with each step; 0 before the first. The lowest 16 bits count the steps. The others are random, so that a version
    /// in another cluster's files does not match by chance.
    pub version: u64,
    /// Sorted by database and prefix.
    all: Vec<Region>,
    /// For each partition, the version of the last step that involved it. Empty before the first step.
    stamps: Vec<u64>,
    /// How many steps each database has had.
    pub moves: BTreeMap<usize, u64>,
}

/// A change of the regions, and the partitions that it concerns.
#[derive(Debug)]
pub struct RegionChange {
    pub before: Regions,
    pub after: Regions,
    pub db: usize,
    /// The partitions that keys may leave.
    pub sources: VecSet<u8>,
    /// The partitions that keys may leave or reach.
    pub concerned: VecSet<u8>,
}

impl Region {
    /// A region that has no keys yet.
    pub fn new(db: usize, prefix: &[u8], home: u8, is_automatic: bool) -> Region {
        Region { db, prefix: prefix.into(), home: home.into(), moved: 0, is_automatic, is_ending: false }
    }

    /// The complete region with the empty prefix. All nodes must agree on its home, in all versions.
    pub fn whole(db: usize) -> Region {
        Region { moved: ALL, ..Region::new(db, b"", (db as u8).wrapping_mul(HOME_STRIDE), false) }
    }

    pub fn home(&self) -> u8 {
        self.home as u8
    }

    /// Whether any of its keys may be at its home.
    pub(crate) fn has_begun(&self) -> bool {
        self.moved > 0
    }

    /// Whether all of its keys are at its home.
    pub fn is_complete(&self) -> bool {
        self.moved == ALL
    }

    /// Whether it needs further steps.
    pub fn is_moving(&self) -> bool {
        self.is_ending || !self.is_complete()
    }

    /// Whether some key belongs both to it and to `prefix` in database `db`.
    pub fn overlaps(&self, db: usize, prefix: &[u8]) -> bool {
        self.db == db && (self.prefix.starts_with(prefix) || prefix.starts_with(&self.prefix))
    }
}

impl Regions {
    /// The table of `map`; `None` if a later version of Shoal has written it.
    pub fn read(map: &Metadata) -> Option<Regions> {
        map.value(Key::Regions).map_or(Some(Regions::default()), decode)
    }

    /// The table of `map`, or an empty one if it cannot be read. A change made from that empty table is refused.
    pub fn of(map: &Metadata) -> Regions {
        Regions::read(map).unwrap_or_default()
    }

    /// The change of the metadata that stores this table in place of the one that it was made from.
    pub fn change(&self) -> Change {
        Change::Set(vec![self.entry()])
    }

    /// The same as a part of a change.
    pub fn entry(&self) -> Entry {
        Key::Regions.entry(self.next_value())
    }

    /// The metadata entry that stores this table, marked with the `task` that proposes it. Without the mark, equal tables from
    /// two tasks would look like one repeated proposal. The mark follows the table, where readers ignore it.
    pub(crate) fn entry_by(&self, task: u64) -> Entry {
        Key::Regions.entry(
            self.next_value()
                .and_then(|mut value| postcard::to_extend(&task, &mut value).ok().map(|()| value)),
        )
    }

    fn next_value(&self) -> Option<Vec<u8>> {
        let next = Regions { revision: self.revision + 1, ..self.clone() };
        postcard::to_vec(&(FORMAT, next)).ok()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Region> {
        self.all.iter()
    }

    /// The regions of database `db`.
    pub fn of_database(&self, db: usize) -> &[Region] {
        let start = self.all.partition_point(|region| region.db < db);
        &self.all[start..][..self.all[start..].partition_point(|region| region.db == db)]
    }

    fn position(&self, db: usize, prefix: &[u8]) -> Result<usize, usize> {
        self.all.binary_search_by(|region| (region.db, &region.prefix[..]).cmp(&(db, prefix)))
    }

    pub fn get(&self, db: usize, prefix: &[u8]) -> Option<&Region> {
        Some(&self.all[self.position(db, prefix).ok()?])
    }

    pub fn get_mut(&mut self, db: usize, prefix: &[u8]) -> Option<&mut Region> {
        let at = self.position(db, prefix).ok()?;
        Some(&mut self.all[at])
    }

    /// Adds `region`, unless there is one with its prefix.
    pub fn add(&mut self, region: Region) {
        if let Err(at) = self.position(region.db, &region.prefix) {
            self.all.insert(at, region);
        }
    }

    /// Adds `region`, in place of any with its prefix.
    pub fn replace(&mut self, region: Region) {
        match self.position(region.db, &region.prefix) {
            Ok(at) => self.all[at] = region,
            Err(at) => self.all.insert(at, region),
        }
    }

    /// The table without the regions that have moved no key yet, as these do not affect where keys lie.
    pub fn begun(mut self) -> Regions {
        self.all.retain(Region::has_begun);
        self
    }

    /// The version under which `partition` has to be filed.
    pub fn stamp(&self, partition: u8) -> u64 {
        self.stamps.get(usize::from(partition)).copied().unwrap_or(0)
    }

    /// The region that the next step is for. One that grows comes first, as it may take in the keys of one that ends.
    pub fn next_moving(&self, may_move: impl Fn(&Region) -> bool) -> Option<&Region> {
        self.iter()
            .filter(|region| region.is_moving() && may_move(region))
            .min_by_key(|region| region.is_ending)
    }

    /// The step that moves the keys of `region` for the slots of `width` partitions.
    pub fn step(&self, region: &Region, width: u16, random: u64) -> RegionChange {
        let mut after = self.clone();
        let mut next = region.clone();
        next.moved =
            if region.is_ending { region.moved.saturating_sub(width) } else { ALL.min(region.moved + width) };
        let slots = region.moved.min(next.moved)..region.moved.max(next.moved);
        let overlaps = |other: &&Region| *other != region && other.overlaps(region.db, &region.prefix);
        // Without the region, its keys are in the partitions of their slots, or at the homes of others.
        let away: VecSet<u8> =
            slots.map(|at| at as u8).chain(self.iter().filter(overlaps).map(Region::home)).collect();
        let concerned: VecSet<u8> = away.iter().copied().chain([region.home()]).collect();
        after.all.retain(|other| other != region);
        if next.has_begun() || !next.is_ending {
            after.add(next);
        }
        after.version = (random | 1) << 16 | u64::from(steps_of(self.version).wrapping_add(1));
        *after.moves.entry(region.db).or_default() += 1;
        after.stamps.resize(PARTITIONS, 0);
        for partition in concerned.iter() {
            after.stamps[usize::from(*partition)] = after.version;
        }
        let sources = if region.is_ending { VecSet::from([region.home()]) } else { away };
        RegionChange { before: self.clone(), after, db: region.db, sources, concerned }
    }
}

/// The home of `key`, whose slot is in partition `by_slot`, among `all` regions of its database. The empty prefix wins over
/// everything, as it keeps a database in one piece; then a hash tag; then the longest prefix.
pub fn home_of(all: &[Region], key: &[u8], by_slot: u8, has_tag: impl Fn() -> bool) -> Option<u8> {
    let has_moved = |region: &Region| u16::from(by_slot) < region.moved;
    if let Some(whole) = all.first().filter(|first| first.prefix.is_empty() && has_moved(first)) {
        return Some(whole.home());
    }
    let mut text = key;
    loop {
        // If some region is a prefix of `text`, the last region that sorts at or before `text` begins with that prefix too.
        // So the search can go on with the part that `nearest` and `text` have in common.
        let nearest = all[..all.partition_point(|region| *region.prefix <= *text)].last()?;
        let common = nearest.prefix.iter().zip(text).take_while(|(one, other)| one == other).count();
        let is_prefix = common == nearest.prefix.len();
        if is_prefix && has_moved(nearest) {
            return (!has_tag()).then_some(nearest.home());
        }
        text = &text[..common.checked_sub(is_prefix.into())?];
    }
}

/// How many steps have led to the table with this `version`. The count wraps.
pub fn steps_of(version: u64) -> u16 {
    version as u16
}

fn decode(value: &[u8]) -> Option<Regions> {
    postcard::from_bytes(value.strip_prefix(&[FORMAT])?).ok()
}

pub fn is_table(setting: &Setting) -> bool {
    Key::of(setting) == Some(Key::Regions)
}

/// Whether `setting` is the table of regions, and its new `value` was made from another table than the one in `map`.
pub(super) fn is_stale_table(map: &Metadata, setting: &Setting, value: Option<&[u8]>) -> bool {
    let revision = |value: &[u8]| Some(postcard::take_from_bytes::<u64>(value.get(1..)?).ok()?.0);
    let present = || map.settings.get(setting).and_then(Option::as_deref);
    is_table(setting)
        && present() != value
        && value.and_then(revision) != present().map_or(Some(0), revision).map(|revision| revision + 1)
}

#[cfg(test)]
mod tests;
