//! The locks that distributed transactions take on keys.
//!
//! A lock names its key by a fingerprint. Two keys with the same one only make their transactions wait for each other.

use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;

/// The fingerprint of `key` in database `db`. It is the same on all nodes, and logs store it.
pub(crate) fn fingerprint(db: usize, key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(key, db as u64)
}

/// How a transaction holds a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// Together with other readers.
    Read,
    /// Alone.
    Write,
    /// Together with other ordered transactions, each of which uses it only in its turn.
    Ordered,
    /// As [`Mode::Ordered`], but the transaction only reads, so other readers do not keep the key hot. Readers still
    /// take turns: if a later one could go first, a waiting plain write could get between the two.
    OrderedRead,
}

impl Mode {
    /// Whether two transactions cannot hold a key in these modes at once.
    pub(crate) fn excludes(self, other: Mode) -> bool {
        self.meets(other) == Mode::Write
    }

    /// How two transactions in these modes hold a key: as readers do, in turns ([`Mode::Ordered`]), or not at once
    /// ([`Mode::Write`]).
    pub(crate) fn meets(self, other: Mode) -> Mode {
        if (self, other) == (Mode::Read, Mode::Read) {
            Mode::Read
        } else if self.is_ordered() && other.is_ordered() {
            Mode::Ordered
        } else {
            Mode::Write
        }
    }

    /// Whether a key becomes hot if two transactions want it in these modes.
    pub(crate) fn contends(self, other: Mode) -> bool {
        !(self.only_reads() && other.only_reads())
    }

    pub(crate) fn only_reads(self) -> bool {
        matches!(self, Mode::Read | Mode::OrderedRead)
    }

    pub(crate) fn is_ordered(self) -> bool {
        matches!(self, Mode::Ordered | Mode::OrderedRead)
    }

    /// The mode of a transaction that needs a key in both of these modes.
    pub(crate) fn and(self, other: Mode) -> Mode {
        if self == other { self } else { Mode::Write }
    }
}

/// A lock that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Use {
    pub(crate) partition: u8,
    /// The fingerprint of the key; `None` for the whole partition, which is never shared.
    pub(crate) key: Option<u64>,
    pub(crate) mode: Mode,
}

impl Use {
    /// The lock on a whole `partition`.
    pub(crate) fn whole(partition: u8) -> Use {
        Use { partition, key: None, mode: Mode::Write }
    }

    /// The lock on `key` of database `db`, which lies in `partition`.
    pub(crate) fn of(partition: u8, db: usize, key: &[u8], mode: Mode) -> Use {
        Use { partition, key: Some(fingerprint(db, key)), mode }
    }
}

/// A transaction's locks in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyLocks {
    pub(crate) is_whole: bool,
    keys: Modes,
}

/// A map from keys to modes. Most maps have only one key, so the least key is stored inline and takes no allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Modes {
    least: Option<(u64, Mode)>,
    others: BTreeMap<u64, Mode>,
}

impl Modes {
    fn get(&self, key: u64) -> Option<Mode> {
        let (least, mode) = self.least?;
        if key == least { Some(mode) } else { self.others.get(&key).copied() }
    }

    fn insert(&mut self, key: u64, mode: Mode) {
        match self.least {
            Some((least, _)) if least < key => {
                self.others.insert(key, mode);
            }
            Some((least, least_mode)) if least > key => {
                self.others.insert(least, least_mode);
                self.least = Some((key, mode));
            }
            _ => self.least = Some((key, mode)),
        }
    }

    fn iter(&self) -> impl Iterator<Item = (u64, Mode)> {
        self.least.into_iter().chain(self.others.iter().map(|(key, mode)| (*key, *mode)))
    }
}

impl Serialize for Modes {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Modes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Modes, D::Error> {
        let mut modes = Modes::default();
        for (key, mode) in Vec::deserialize(from)? {
            modes.insert(key, mode);
        }
        Ok(modes)
    }
}

impl KeyLocks {
    /// The lock on the whole partition.
    pub(crate) const WHOLE: KeyLocks =
        KeyLocks { is_whole: true, keys: Modes { least: None, others: BTreeMap::new() } };

    /// How `key` is held, if it is.
    pub(crate) fn mode_of(&self, key: u64) -> Option<Mode> {
        if self.is_whole { Some(Mode::Write) } else { self.keys.get(key) }
    }

    /// Adds a lock on `key`, or on the whole partition; false if the present locks already cover it.
    fn add(&mut self, key: Option<u64>, mode: Mode) -> bool {
        let Some(key) = key else { return !std::mem::replace(self, KeyLocks::WHOLE).is_whole };
        let old = self.mode_of(key);
        let new = old.map_or(mode, |old| old.and(mode));
        if old != Some(new) {
            self.keys.insert(key, new);
        }
        old != Some(new)
    }

    /// Adds all of `more`.
    pub(crate) fn extend(&mut self, more: &KeyLocks) {
        for (key, mode) in more.iter() {
            self.add(key, mode);
        }
    }

    /// Each key with its mode; the whole partition is `None`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Option<u64>, Mode)> {
        let whole = self.is_whole.then_some((None, Mode::Write));
        whole.into_iter().chain(self.keys.iter().map(|(key, mode)| (Some(key), mode)))
    }

    /// The keys that both sets lock, and at which their modes [meet](Mode::meets) as `mode`.
    pub(crate) fn common<'a>(&'a self, other: &'a KeyLocks, mode: Mode) -> impl Iterator<Item = u64> + 'a {
        let (few, many) =
            if self.keys.others.len() <= other.keys.others.len() { (self, other) } else { (other, self) };
        few.keys
            .iter()
            .filter_map(move |(key, held)| (held.meets(many.keys.get(key)?) == mode).then_some(key))
    }

    /// Whether two transactions cannot hold these locks at once.
    pub(crate) fn excludes(&self, other: &KeyLocks) -> bool {
        self.is_whole || other.is_whole || self.common(other, Mode::Write).next().is_some()
    }
}

/// A transaction's locks in any number of partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks(pub(crate) VecMap<u8, KeyLocks>);

impl Locks {
    /// The partitions in which anything is locked.
    pub fn partitions(&self) -> PartitionSet {
        self.0.keys().copied().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a lock; false if the present locks already cover it.
    pub(crate) fn add(&mut self, lock: Use) -> bool {
        self.0.entry(lock.partition).or_default().add(lock.key, lock.mode)
    }

    /// How the key of `lock` is held, if it is.
    pub(crate) fn mode_of(&self, lock: Use) -> Option<Mode> {
        let held = self.0.get(&lock.partition)?;
        match lock.key {
            Some(key) => held.mode_of(key),
            None => held.is_whole.then_some(Mode::Write),
        }
    }

    /// Whether these locks permit the access that `lock` stands for. [`Mode::Ordered`] permits writes, which happen in
    /// the holder's turn.
    pub(crate) fn allow(&self, lock: Use) -> bool {
        self.mode_of(lock).is_some_and(|mode| !mode.only_reads() || lock.mode.only_reads())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Use> {
        self.0
            .iter()
            .flat_map(|(&partition, keys)| keys.iter().map(move |(key, mode)| Use { partition, key, mode }))
    }

    /// Whether two transactions cannot hold these locks at once.
    pub(crate) fn excludes(&self, other: &Locks) -> bool {
        self.0
            .iter()
            .any(|(partition, keys)| other.0.get(partition).is_some_and(|other| keys.excludes(other)))
    }
}

impl Extend<Use> for Locks {
    fn extend<I: IntoIterator<Item = Use>>(&mut self, uses: I) {
        for lock in uses {
            self.add(lock);
        }
    }
}

impl FromIterator<Use> for Locks {
    fn from_iter<I: IntoIterator<Item = Use>>(uses: I) -> Locks {
        let mut locks = Locks::default();
        locks.extend(uses);
        locks
    }
}
