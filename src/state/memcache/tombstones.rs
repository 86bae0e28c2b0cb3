//! Items that a client has just flushed or expired, for the statistics `get_flushed` and `get_expired`.
//!
//! memcached keeps such items until a read or its background thread finds them, and counts the read. Here they
//! are removed at once, so the hashes of their keys are kept instead: for a moment, and up to a fixed number.

use super::Count;
use crate::store::hasher::hash;
use hashbrown::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// How long a tombstone is kept.
const KEPT_MS: i64 = 2000;

/// Number of locks, so that misses on different workers seldom wait for each other.
const SHARDS: usize = 16;

/// Maximum number of tombstones.
pub(crate) const MAX_TOMBSTONES: usize = 1 << 14;

/// The tombstones of a node.
#[derive(Default)]
pub(crate) struct Tombstones {
    shards: [Shard; SHARDS],
}

#[derive(Default)]
struct Shard {
    /// Whether `stones` has any, so that most misses take no lock. It changes under that lock.
    has_any: AtomicBool,
    /// By database and hash of the key.
    stones: Mutex<HashMap<(usize, u32), Tombstone>>,
}

struct Tombstone {
    cause: Count,
    until_ms: i64,
}

impl Tombstones {
    /// Notes that the next miss of `key` counts as `cause`.
    pub(crate) fn add(&self, db: usize, key: &[u8], cause: Count, now_ms: i64) {
        let (shard, h) = self.shard(key);
        let mut stones = shard.stones.lock();
        if stones.len() < MAX_TOMBSTONES / SHARDS {
            stones.insert((db, h), Tombstone { cause, until_ms: now_ms + KEPT_MS });
            shard.has_any.store(true, Ordering::Relaxed);
        }
    }

    /// Removes the tombstone of `key`; returns what its miss counts as.
    pub(crate) fn take(&self, db: usize, key: &[u8]) -> Option<Count> {
        let (shard, h) = self.shard(key);
        if !shard.has_any.load(Ordering::Relaxed) {
            return None;
        }
        shard.stones.lock().remove(&(db, h)).map(|stone| stone.cause)
    }

    /// Removes the tombstones whose time is over.
    pub(crate) fn sweep(&self, now_ms: i64) {
        for shard in self.shards.iter().filter(|shard| shard.has_any.load(Ordering::Relaxed)) {
            let mut stones = shard.stones.lock();
            stones.retain(|_, stone| stone.until_ms > now_ms);
            if stones.is_empty() {
                stones.shrink_to_fit();
                shard.has_any.store(false, Ordering::Relaxed);
            }
        }
    }

    fn shard(&self, key: &[u8]) -> (&Shard, u32) {
        let h = hash(key);
        // The first keys of a table have similar bits at both ends of their hashes.
        (&self.shards[(h >> 16) as usize % SHARDS], h)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tombstone_counts_once_and_not_for_long() {
        let stones = Tombstones::default();
        stones.add(0, b"a", Count::GetFlushed, 1000);
        stones.add(0, b"b", Count::GetExpired, 1000);
        stones.sweep(1000 + KEPT_MS - 1);
        assert_eq!(stones.take(1, b"a"), None);
        assert_eq!([b"a"; 2].map(|key| stones.take(0, key)), [Some(Count::GetFlushed), None]);
        stones.sweep(1000 + KEPT_MS);
        assert_eq!(stones.take(0, b"b"), None);
    }

    #[test]
    fn their_number_is_limited() {
        let stones = Tombstones::default();
        (0..3 * MAX_TOMBSTONES).for_each(|key| stones.add(0, &key.to_le_bytes(), Count::GetFlushed, 0));
        assert_eq!(
            stones.shards.iter().map(|shard| shard.stones.lock().len()).sum::<usize>(),
            MAX_TOMBSTONES
        );
    }
}
