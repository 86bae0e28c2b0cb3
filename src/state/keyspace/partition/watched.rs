//! Keys that the clients of other nodes watch. The partition keeps no list of them: WATCH takes away a key's state, and EXEC brings it back.

use super::Partition;
use crate::state::transaction::{Seen, WatchedKey};
use crate::state::{State, unix_ms};
use crate::store::hasher::hash;

impl Partition {
    /// The state of `key`, which must not have expired. `number` is the partition's own.
    pub(crate) fn see(&mut self, state: &State, number: u8, db: usize, key: &[u8]) -> Seen {
        let (epoch, h, mut is_new) = (self.watch_epoch(number), hash(key), false);
        let version = self.dbs[db].version(h, key, || {
            is_new = true;
            state.versions.next(number)
        });
        // Clients that ask for the version later get this one, so it has to outlast a failover.
        if is_new {
            self.note_attachment(db, key);
        }
        match version {
            Some(version) => Seen::Version { epoch, version },
            None => Seen::Absent { epoch, removals: self.dbs[db].count_removals(h) },
        }
    }

    /// Whether a key has not changed since WATCH. `number` is the partition's own.
    pub(crate) fn is_unchanged(&self, number: u8, watched: &WatchedKey) -> bool {
        let Some(db) = self.dbs.get(watched.db) else { return false };
        let (epoch, h) = (self.watch_epoch(number), hash(&watched.key));
        let entry = db.find(h, &watched.key).filter(|entry| !entry.is_expired(unix_ms()));
        match (watched.seen, entry) {
            (Seen::Absent { epoch: then, removals }, None) => {
                then == epoch && Some(removals) == db.removals(h)
            }
            (Seen::Version { epoch: then, version }, Some(entry)) => {
                then == epoch && entry.extras().cas == version
            }
            _ => false,
        }
    }

    /// What changes whenever a watch may have missed something: the partition's epoch, and its stamp, as a key that a region has moved
    /// has no history in its new partition.
    fn watch_epoch(&self, number: u8) -> u64 {
        let epoch = self.replication.as_ref().map_or(0, |own| own.epoch);
        if self.filing.has == 0 {
            epoch
        } else {
            epoch ^ self.filing.has.rotate_left(16) ^ u64::from(number) << 56
        }
    }
}
