//! When the cluster gives partitions up, and whether it has lost any between two times, which imports and standby sites must know.
//!
//! The map says so of partitions whose nodes were given up. Nodes that come back empty before that tell it by a setting.

use super::Cluster;
use crate::cluster::key::Key;
use crate::cluster::lead::CUT_OFF_TIMEOUT_NS;
use crate::cluster::metadata::{Metadata, Settings};
use crate::cluster::returning::NO_TIMEOUT_S;
use crate::config::cache::{MAX_CACHES, POLICIES};
use crate::config::id;
use crate::state::State;
use std::sync::atomic::Ordering::Relaxed;

/// The latest version of the map under which a partition has begun empty, or from a copy that was behind.
fn last_loss(map: &Metadata) -> u64 {
    map.number(Key::LastLoss).unwrap_or(0)
}

impl State {
    /// For how many seconds this node waits for keys that only absent nodes have, and wants to be waited for.
    ///
    /// A partition has keys of all databases, and nobody knows which ones the absent nodes have. So one database that does not evict
    /// makes all wait.
    pub fn absence_timeout_s(&self) -> u64 {
        let evicts = |db| POLICIES[self.caches.policy(&self.config, db)].starts_with("allkeys");
        match self.config.int(id::CLUSTER_DISK_TIMEOUT) {
            // The databases beyond those of named caches have one policy.
            0 if (0..self.keyspace.databases().min(MAX_CACHES + 1)).all(evicts) => {
                CUT_OFF_TIMEOUT_NS / 1_000_000_000
            }
            0 => NO_TIMEOUT_S,
            timeout_s => timeout_s as u64,
        }
    }
}

impl Cluster {
    /// Counts a partition that this node serves from this `version` of the map on although all copies in sync are lost.
    pub(crate) fn note_begun_empty(&self, version: u64) {
        self.begun_empty.fetch_add(1, Relaxed);
        self.last_loss.fetch_max(version, Relaxed);
    }

    /// The setting that tells of that, if `map` lacks it.
    pub(crate) fn untold_loss(&self, map: &Metadata) -> Settings {
        let own = Some(self.last_loss.load(Relaxed)).filter(|own| *own > 0 && *own > last_loss(map));
        own.map(|own| Key::LastLoss.entry(Some(own.to_string().into()))).into_iter().collect()
    }

    /// A number that grows whenever a partition starts again, empty. Its new primary knows first.
    pub(crate) fn losses(&self) -> u64 {
        let map = self.map();
        let given_up: u64 = map.partitions.iter().map(|partition| partition.empty_since).sum();
        given_up + last_loss(&map).max(self.last_loss.load(Relaxed))
    }
}
