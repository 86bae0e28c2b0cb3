//! A node's present [`Sharding`], and how it is replaced. Its regions are those of the cluster's table and of the directives.
//!
//! Each sharding has a *stamp*, which is odd unless all keys lie in the partitions of their slots. So a request reads one
//! word to learn that there are no regions, and again under its locks to learn that nothing has changed.

use super::partition::{Partition, Sharding, Unsharded, partition_of};
use super::{Held, Keyspace, SLEEP_INTERVAL};
use crate::cluster::regions::{Region, Regions};
use crate::ordered::VecMap;
use crate::state::log::item::Item;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::sync::read_mostly::{ReadMostly, WriteGuard};
use crate::state::{State, unix_ms};
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use parking_lot::RwLock;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The reasons for refusing a change of databases that pass by themselves.
pub(crate) const SCRIPT_IS_RUNNING: &str = "a script is running";
pub(crate) const UNSERVED: &str = "not all partitions are served; see CLUSTER STATUS";

/// The latest even stamp. A process may have several nodes.
static STAMPS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The sharding that this thread has last used, with a table whose references no other thread counts.
    static LOCAL: RefCell<Sharding> = RefCell::default();
}

/// The present sharding. It changes while all partitions are locked.
#[derive(Default)]
pub(super) struct Present {
    sharding: ReadMostly<Sharding>,
    /// Its stamp and its version, which need no lock.
    stamp: AtomicU64,
    version: AtomicU64,
    /// What it is made of. This changes before the version does.
    sources: RwLock<(Regions, Unsharded)>,
}

impl Present {
    pub(super) fn new(workers: usize) -> Present {
        Present { sharding: ReadMostly::new(workers), ..Present::default() }
    }
}

/// All partitions, and the right to replace the sharding.
struct Locked<'k> {
    held: Held<'k>,
    sharding: WriteGuard<'k, Sharding>,
    present: &'k Present,
}

/// Why the sharding of database `db` cannot change.
pub(crate) fn not_empty(db: usize) -> String {
    format!(
        "database {db} has keys, and its replication, or its sharding in warm mode, can change only while it is empty"
    )
}

impl Keyspace {
    /// Where keys lie. That holds as long as the caller holds a partition.
    #[inline(always)]
    pub(crate) fn sharding(&self) -> Sharding {
        match self.sharding_stamp() {
            0 => Sharding::default(),
            stamp => self.with_local(stamp, Sharding::clone),
        }
    }

    #[inline(never)]
    fn with_local<T>(&self, stamp: u64, read: impl Fn(&Sharding) -> T) -> T {
        let local = LOCAL.try_with(|local| {
            let mut local = local.borrow_mut();
            if local.stamp != stamp {
                *local = self.present.sharding.read().clone();
                local.regions = local.regions.as_deref().cloned().map(Arc::new);
            }
            read(&local)
        });
        // A thread of a program that embeds the node may read while it ends.
        local.unwrap_or_else(|_| read(&self.present.sharding.read()))
    }

    /// The stamp of the sharding.
    #[inline(always)]
    pub(crate) fn sharding_stamp(&self) -> u64 {
        self.present.stamp.load(Ordering::Acquire)
    }

    /// Whether all keys lie in the partitions of their slots, under the sharding with this `stamp`.
    #[inline(always)]
    pub(crate) fn is_by_slot(stamp: u64) -> bool {
        stamp & 1 == 0
    }

    /// Whether `sharding` is still the present one.
    #[inline(always)]
    pub(crate) fn is_sharded_as(&self, sharding: &Sharding) -> bool {
        self.sharding_stamp() == sharding.stamp
    }

    /// The version of the table of regions.
    #[inline]
    pub(crate) fn regions_version(&self) -> u64 {
        self.present.version.load(Ordering::Acquire)
    }

    /// How often keys of database `db` may have changed their partitions.
    pub(crate) fn moves(&self, db: usize) -> u64 {
        self.present.sources.read().0.moves.get(&db).copied().unwrap_or(0)
    }

    /// The databases that have a region from the directives.
    pub(crate) fn unsharded(&self) -> Unsharded {
        self.present.sources.read().1
    }

    /// Whether the cluster's table has all keys of database `db` in one region, so that the directives do not affect them.
    pub(crate) fn is_gathered(&self, db: usize) -> bool {
        self.present.sources.read().0.get(db, b"").is_some_and(Region::is_complete)
    }

    /// Keeps `sharding` the present one for a caller that holds no partition, until the result is dropped. `None` if it is not.
    pub(crate) fn keep_sharding(&self, sharding: &Sharding) -> Option<impl Sized + use<'_>> {
        Some(self.present.sharding.read()).filter(|present| present.stamp == sharding.stamp)
    }

    /// The partition of `key` in database `db`.
    #[inline]
    pub(crate) fn partition_of(&self, db: usize, key: &[u8]) -> u8 {
        match self.sharding_stamp() {
            stamp if Keyspace::is_by_slot(stamp) => partition_of(key),
            stamp => self.with_local(stamp, |sharding| sharding.partition_of(db, key)),
        }
    }

    /// The same for a key whose slot is known to be in partition `by_slot`.
    #[inline(never)]
    pub(crate) fn correct(&self, db: usize, key: &[u8], by_slot: u8) -> u8 {
        self.with_local(self.sharding_stamp(), |sharding| sharding.correct(db, key, by_slot))
    }

    /// Makes these the unsharded databases, and moves no key: for a node that does not serve yet.
    pub(crate) fn begin_with(&self, unsharded: Unsharded) {
        let mut locked = self.lock_for_resharding();
        self.present.sources.write().1 = unsharded;
        locked.renew(self.max_databases);
    }

    /// Moves the keys of `dbs` to the partitions in which `unsharded` looks for them, while files are loaded.
    pub(crate) fn refile(&self, dbs: &[usize], unsharded: Unsharded) {
        move_keys(&mut self.lock_for_resharding().held, dbs, unsharded);
    }

    fn lock_for_resharding(&self) -> Locked<'_> {
        loop {
            match self.try_lock_for_resharding() {
                Some(locked) => return locked,
                None => std::thread::sleep(SLEEP_INTERVAL),
            }
        }
    }

    fn try_lock_for_resharding(&self) -> Option<Locked<'_>> {
        let held = self.try_enter_every()?;
        // A writer that waited would keep out readers that hold the lock already.
        Some(Locked { held, sharding: self.present.sharding.try_write()?, present: &self.present })
    }
}

impl Locked<'_> {
    /// Whether a script has paused, and will go on with the partitions that it has found for its keys.
    fn is_scripted(&self) -> bool {
        self.held.iter().any(|(_, partition)| partition.is_paused)
    }

    /// Makes the sharding of `databases` databases anew from its sources, and returns the one before.
    fn renew(&mut self, databases: usize) -> Sharding {
        let (table, unsharded) = self.present.sources.read().clone();
        let table = unsharded.added_to(table, databases);
        let by_database = |last: &Region| (0..=last.db).map(|db| table.of_database(db).to_vec()).collect();
        let regions = table.iter().last().map(by_database).map(Arc::new);
        let is_first = regions.is_none() && table.version == 0;
        let even = if is_first { 0 } else { STAMPS.fetch_add(2, Ordering::Relaxed) + 2 };
        let next = Sharding { stamp: even | u64::from(regions.is_some()), version: table.version, regions };
        let mut homes: VecMap<u8, Vec<_>> = VecMap::new();
        for region in table.iter() {
            homes.entry(region.home()).or_default().push(region);
        }
        for (number, partition) in &mut self.held {
            partition.be_home_of(homes.get(number).map_or(&[], Vec::as_slice));
        }
        self.present.version.store(next.version, Ordering::Release);
        self.present.stamp.store(next.stamp, Ordering::Release);
        std::mem::replace(&mut self.sharding, next)
    }
}

impl State {
    /// Changes which databases are unsharded. A node that is alone moves their keys at once. In a cluster they must have none
    /// here, or the table of regions must see to them; if the change `is_agreed`, the node that made it has checked that. The
    /// caller must not hold a partition.
    pub(crate) fn set_unsharded(&self, unsharded: Unsharded, is_agreed: bool) -> Result<(), String> {
        let databases = self.keyspace.max_databases;
        let dbs: Vec<usize> = unsharded.differences(self.keyspace.unsharded(), databases).collect();
        if dbs.is_empty() {
            return Ok(());
        }
        let mut locked = self.keyspace.lock_for_resharding();
        if locked.is_scripted() {
            return Err(SCRIPT_IS_RUNNING.into());
        }
        let is_alone = !self.cluster.is_on();
        let has_keys =
            |db: &usize| locked.held.iter().any(|(_, own)| own.is_led() && !own.dbs[*db].is_empty());
        let may_move = |db: usize| {
            if is_alone { !self.is_warming(db) } else { is_agreed || self.keyspace.is_gathered(db) }
        };
        if let Some(db) = dbs.iter().copied().filter(has_keys).find(|db| !may_move(*db)) {
            return Err(not_empty(db));
        }
        if is_alone && move_keys(&mut locked.held, &dbs, unsharded) {
            // Scans have to begin again.
            let table = &mut locked.present.sources.write().0;
            dbs.iter().for_each(|db| *table.moves.entry(*db).or_default() += 1);
            table.version += 2;
        }
        if is_alone && self.log.is_on() {
            self.log.append(Item::Refile(unsharded.0));
        }
        locked.present.sources.write().1 = unsharded;
        let before = locked.renew(databases);
        for (number, partition) in &mut locked.held {
            self.release_clients((*number, partition), &dbs, &before, &locked.sharding);
            self.count_memory(partition);
        }
        drop(locked);
        self.settle_tracking();
        Ok(())
    }

    /// Takes over the cluster's table of regions; false if that must be tried again. The caller must not hold a partition.
    pub(crate) fn adopt_regions(&self, map: &crate::cluster::metadata::Metadata) -> bool {
        let Some(table) = Regions::read(map).map(Regions::begun) else {
            self.fail(
                "cannot be a member of the cluster: its regions are those of a later version of Shoal".into(),
            );
            return true;
        };
        if table.version == self.keyspace.regions_version() {
            return true;
        }
        let locked = self.keyspace.try_lock_for_resharding();
        let Some(mut locked) = locked.filter(|locked| !locked.is_scripted()) else { return false };
        locked.present.sources.write().0 = table.clone();
        let databases = self.keyspace.max_databases;
        let before = locked.renew(databases);
        let dbs = (0..databases).filter(|db| before.has_regions(*db) || locked.sharding.has_regions(*db));
        let dbs = Vec::from_iter(dbs);
        for (number, partition) in &mut locked.held {
            let stamp = table.stamp(*number);
            if std::mem::replace(&mut partition.filing.wanted, stamp) != stamp {
                partition.unsettled.wake();
                self.release_clients((*number, partition), &dbs, &before, &locked.sharding);
            }
        }
        drop(locked);
        self.settle_tracking();
        true
    }

    /// Lets go of the clients of the keys in `dbs` that lay in a partition `before`, and do not `after`. Nobody would tell them
    /// of changes in another partition.
    fn release_clients(
        &self,
        (number, partition): (u8, &mut Partition),
        dbs: &[usize],
        before: &Sharding,
        after: &Sharding,
    ) {
        let has_left =
            |db, key: &[u8]| before.partition_of(db, key) == number && after.partition_of(db, key) != number;
        for key in partition.release_clients(dbs, has_left) {
            self.tracking.forget(partition, &key, NOBODY);
        }
    }
}

/// Moves the keys and remains of `dbs` to where `unsharded` looks for them; returns whether there were any. All partitions are
/// `held`.
fn move_keys(held: &mut Held, dbs: &[usize], unsharded: Unsharded) -> bool {
    let (now_ms, mut has_moved) = (unix_ms(), false);
    for (from, db) in (0..=u8::MAX).flat_map(|from| dbs.iter().map(move |db| (from, *db))) {
        let leaving = |table: &Db| -> Vec<Box<[u8]>> {
            table
                .iter()
                .map(Keyed::key)
                .filter(|key| unsharded.partition_of(db, key) != from)
                .map(Box::from)
                .collect()
        };
        let table = &held[usize::from(from)].1.dbs[db];
        let (keys, remains) = (leaving(table), table.remains().map(leaving).unwrap_or_default());
        has_moved |= !keys.is_empty() || !remains.is_empty();
        for key in keys {
            let entry = held[usize::from(from)].1.dbs[db].remove(hash(&key), &key).expect("it was listed");
            held[usize::from(unsharded.partition_of(db, &key))].1.dbs[db].insert(entry, now_ms);
        }
        for key in remains {
            let entry =
                held[usize::from(from)].1.dbs[db].take_remains(hash(&key), &key).expect("it was listed");
            held[usize::from(unsharded.partition_of(db, &key))].1.dbs[db].put_remains(entry, now_ms);
        }
    }
    has_moved
}
