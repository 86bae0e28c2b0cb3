//! Which keys are taken from which file.
//!
//! Backups and the files of other servers are taken whole. The files of the members of a cluster overlap, and may be of
//! different ages: each partition comes from its latest copy alone, as an older one may have keys that were deleted since.

use super::snapshot::Snapshot;
use crate::cluster::regions::steps_of;
use crate::ordered::ColdSort;
use crate::state::caches::bit;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::recent::EntryId;
use std::cmp::Reverse;

/// The files of one SAVE may seem to be made so many seconds apart, as each node has its own clock.
const SAME_SAVE_S: u64 = 2;

/// What is taken from a file.
pub(super) struct Share {
    pub(super) file: Snapshot,
    partitions: PartitionSet,
    /// The databases of the caches without replicas, and the partitions from which their keys are taken. Only one of
    /// several equal copies has these.
    unreplicated: (u64, PartitionSet),
    /// The databases whose sharding has changed since the file was made, without regions: they were empty then.
    emptied: u64,
    /// Whether its caches, `sharded`, libraries and indexes are taken.
    pub(super) has_settings: bool,
}

impl Share {
    /// Whether `key` of database `db` is taken, which a region may have `displaced` to a partition.
    pub(super) fn has(&self, db: usize, key: &[u8], displaced: Option<u8>) -> bool {
        self.has_partition(db, displaced.unwrap_or_else(|| self.file.sharding.partition_of(db, key)))
    }

    /// Whether no key is taken.
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty() && (self.unreplicated.0 == 0 || self.unreplicated.1.is_empty())
    }

    /// For each database, about how much memory the keys take that are taken.
    pub(super) fn memory(&self) -> impl Iterator<Item = (usize, usize)> {
        self.file.memory.iter().map(|(db, all)| {
            let taken = (0..=u8::MAX).zip(all).filter(|(partition, _)| self.has_partition(*db, *partition));
            (*db, taken.map(|(_, bytes)| bytes).sum())
        })
    }

    fn has_partition(&self, db: usize, partition: u8) -> bool {
        let partitions =
            if self.unreplicated.0 & bit(db) != 0 { &self.unreplicated.1 } else { &self.partitions };
        self.emptied & bit(db) == 0 && partitions.contains(partition)
    }
}

/// The shares of the `files`, in the order in which they are written, and the partitions that none of them has. Of keys
/// with the same name the newest wins, which is the first if the restore `keeps_existing` ones.
pub(super) fn select(
    mut files: Vec<Snapshot>,
    keeps_existing: bool,
) -> Result<(Vec<Share>, Vec<u8>), String> {
    files.cold_sort_by_key(|file| file.made_s);
    let members = || files.iter().filter_map(|file| Some((&file.name, file.member.as_ref()?.cluster)));
    let Some((first, cluster)) = members().next() else {
        let whole = |file| Share {
            file,
            partitions: PartitionSet::ALL,
            unreplicated: Default::default(),
            emptied: 0,
            has_settings: true,
        };
        let mut shares: Vec<Share> = files.into_iter().map(whole).collect();
        if keeps_existing {
            shares.cold_sort_by_key(|share| Reverse(share.file.made_s));
        }
        return Ok((shares, Vec::new()));
    };
    if let Some((other, _)) = members().find(|(_, other)| *other != cluster) {
        return Err(format!("{first} and {other} are of different clusters: restore one cluster at a time"));
    }
    let (mut shares, missing) = select_copies(files);
    if keeps_existing {
        shares.reverse();
    }
    Ok((shares, missing))
}

/// Two of the `shares` of members between which keys have moved for a region, the older first. Such keys may be in neither.
pub(super) fn across_move(shares: &[Share]) -> Option<[&Snapshot; 2]> {
    let regions = |file: &Snapshot| file.member.as_ref().map_or(0, |member| member.regions);
    let used = || shares.iter().filter(|share| !share.is_empty()).map(|share| &share.file);
    let newest = used().max_by_key(|file| (file.made_s, steps_of(regions(file))))?;
    // In one SAVE, a node may have heard of a step that concerns none of its partitions before the others have.
    let is_apart = |file: &&Snapshot| match steps_of(regions(newest)).wrapping_sub(steps_of(regions(file))) {
        0 => regions(newest) != regions(file),
        1 | u16::MAX => newest.made_s - file.made_s > SAME_SAVE_S,
        _ => true,
    };
    Some([used().find(is_apart)?, newest])
}

/// [`select`] for the `files` of members, from the oldest to the newest.
fn select_copies(files: Vec<Snapshot>) -> (Vec<Share>, Vec<u8>) {
    let newest = files.iter().rposition(|file| file.member.is_some()).expect("there is a member's file");
    let (sharding, unreplicated) = (files[newest].sharding, files[newest].caches.unreplicated());
    let moves_keys = files[newest].member.as_ref().is_some_and(|member| member.regions != 0);
    let share = |(at, file): (usize, Snapshot)| Share {
        partitions: PartitionSet::default(),
        unreplicated: (unreplicated, PartitionSet::default()),
        emptied: file.member.as_ref().filter(|_| !moves_keys).map_or(0, |own| own.sharding.0 ^ sharding.0),
        has_settings: at == newest,
        file,
    };
    let (mut shares, mut missing): (Vec<Share>, _) =
        (files.into_iter().enumerate().map(share).collect(), Vec::new());
    for share in shares.iter_mut().filter(|share| share.file.member.is_none()) {
        share.file.sharding = sharding;
    }
    for partition in 0..=u8::MAX {
        let copies = shares.iter().enumerate();
        let latest = copies.filter_map(|(at, share)| Some((last_entry(&share.file, partition)?, at))).max();
        let Some((entry, at)) = latest else {
            missing.push(partition);
            continue;
        };
        shares[at].partitions.insert(partition);
        let made_s = shares[at].file.made_s;
        let is_primarys = |file: &Snapshot| {
            let mut memory = file.memory.iter().filter(|(db, _)| unreplicated & bit(**db) != 0);
            last_entry(file, partition) == Some(entry)
                && made_s.abs_diff(file.made_s) <= SAME_SAVE_S
                && memory.any(|(_, bytes)| bytes[usize::from(partition)] > 0)
        };
        if let Some(at) = shares.iter().rposition(|share| is_primarys(&share.file)) {
            shares[at].unreplicated.1.insert(partition);
        }
    }
    (shares, missing)
}

/// The last entry of the copy of `partition` in `file`, if it has one. A file from outside the cluster, such as the one that
/// it was founded with, has the oldest copy of all partitions.
fn last_entry(file: &Snapshot, partition: u8) -> Option<EntryId> {
    match &file.member {
        Some(member) => member.copies[usize::from(partition)].as_ref().map(|(entry, _)| *entry),
        None => Some(EntryId::default()),
    }
}
