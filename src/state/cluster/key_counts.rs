//! How many keys each partition has, as its primary last told: INFO reports all keys of a cluster without asking
//! another node.
//!
//! Counts are kept by partition, so that one which moves is counted exactly once.

use crate::ordered::VecMap;
use crate::state::keyspace::partition::Partition;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The keys of one database in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DbCount {
    /// The database.
    pub(crate) db: usize,
    /// The number of keys.
    pub(crate) keys: usize,
    /// The number of keys with an expiry.
    pub(crate) volatile: usize,
    /// The number of hashes with expiring fields.
    pub(crate) fielded: usize,
    /// When one of the keys with an expiry expires, as Unix time in ms.
    pub(crate) sample_ms: Option<i64>,
}

impl DbCount {
    /// Counts the keys of each database that has any in `partition`.
    pub(crate) fn all_of(partition: &mut Partition) -> impl Iterator<Item = DbCount> {
        let used = partition.dbs.used().count();
        (0..used).filter_map(move |db| {
            let keys = partition.dbs.get(db).filter(|keys| !keys.is_empty())?;
            let mut count = DbCount {
                db,
                keys: keys.key_count(),
                volatile: keys.volatile_len() - keys.placeholders(),
                fielded: keys.fielded_len(),
                sample_ms: None,
            };
            if count.volatile > 0 {
                let sample = partition.dbs[db].draw_volatile(&mut fastrand::Rng::with_seed(0));
                count.sample_ms = sample.map(|(_, at_ms)| at_ms);
            }
            Some(count)
        })
    }
}

/// The keys of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PartitionCount {
    /// The epoch of the primary that has counted them.
    pub(crate) epoch: u64,
    /// The databases that have keys.
    pub(crate) dbs: Vec<DbCount>,
}

impl PartitionCount {
    /// Counts the keys of `partition`. The result is the same as long as they are.
    pub(crate) fn of(partition: &mut Partition) -> PartitionCount {
        let epoch = partition.replication.as_ref().map_or(0, |own| own.epoch);
        PartitionCount { epoch, dbs: DbCount::all_of(partition).collect() }
    }
}

/// Counts by partition.
pub(crate) type Counts = VecMap<u8, PartitionCount>;

/// The latest known counts.
#[derive(Default)]
pub(crate) struct KeyCounts(Mutex<Counts>);

impl KeyCounts {
    /// Takes over `counts`, except those of a primary that has been replaced.
    pub(crate) fn learn(&self, counts: Counts) {
        let mut known = self.0.lock();
        for (partition, count) in counts {
            if known.get(&partition).is_none_or(|known| known.epoch <= count.epoch) {
                known.insert(partition, count);
            }
        }
    }

    /// Takes over all that another node knows.
    pub(crate) fn replace(&self, counts: Counts) {
        *self.0.lock() = counts;
    }

    /// All counts.
    pub(crate) fn all(&self) -> Counts {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_late_count_of_a_former_primary_is_ignored() {
        let count = |epoch, keys| {
            let dbs = vec![DbCount { db: 0, keys, volatile: 0, fielded: 0, sample_ms: None }];
            Counts::from([(7, PartitionCount { epoch, dbs })])
        };
        let known = KeyCounts::default();
        [count(2, 10), count(2, 11), count(1, 5)].into_iter().for_each(|counts| known.learn(counts));
        assert_eq!(known.all(), count(2, 11));
    }
}
