//! State that only the memcached protocol needs: counters, scheduled flushes, counts by key prefix, logins
//! and watchers.

mod flushes;
pub(crate) mod logins;
pub(crate) mod tombstones;
pub(crate) mod watchers;

use super::keyspace::partition::PartitionSet;
use super::stats::Counter;
use crate::ordered::{ColdSort, VecMap};
use hashbrown::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};

/// The counters of memcached requests, by their names in `stats`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Count {
    Requests,
    CmdGet,
    CmdSet,
    CmdFlush,
    CmdTouch,
    CmdMeta,
    GetHits,
    GetMisses,
    GetExpired,
    DeleteHits,
    DeleteMisses,
    IncrHits,
    IncrMisses,
    DecrHits,
    DecrMisses,
    CasHits,
    CasMisses,
    CasBadval,
    TouchHits,
    TouchMisses,
    StoreTooLarge,
    StoreNoMemory,
    AuthCmds,
    AuthErrors,
    TotalItems,
    GetFlushed,
}

const COUNTS: usize = Count::GetFlushed as usize + 1;

/// The memcached counters of one worker.
#[derive(Default)]
pub struct Counts([Counter; COUNTS]);

impl Counts {
    /// Adds one. Only the owning worker may call this.
    #[inline]
    pub(crate) fn add(&self, count: Count) {
        self.of(count).add(1);
    }

    /// The counter for `count`.
    #[inline]
    pub(crate) fn of(&self, count: Count) -> &Counter {
        &self.0[count as usize]
    }

    /// All counters, in the order of [`Count`]. Nodes name them to each other by their indexes.
    pub(crate) fn all(&self) -> &[Counter] {
        &self.0
    }

    /// Resets all counters to 0.
    pub(crate) fn reset(&self) {
        self.0.iter().for_each(Counter::reset);
    }
}

/// A socket on which the node accepts connections.
pub(crate) struct Listener {
    /// Its address, with the transport: `tcp:127.0.0.1:11211`.
    pub(crate) address: String,
    /// Since when it has been open, as Unix time in ms.
    pub(crate) since_ms: i64,
}

/// The node's memcached state.
#[derive(Default)]
pub(crate) struct Memcache {
    /// Counts by key prefix.
    pub(crate) prefixes: Prefixes,
    /// Users that may connect, if a file lists them.
    pub(crate) logins: logins::Logins,
    /// Connections that watch events.
    pub(crate) watchers: watchers::Watchers,
    /// The sockets on which the node accepts connections of this protocol, by file descriptor.
    pub(crate) listeners: Mutex<VecMap<i32, Listener>>,
    /// The verbosity that a client has set. It has no effect but to be reported.
    pub(crate) verbosity: AtomicU32,
    /// When the TLS files were last reloaded, as Unix time in ms; 0 if not since the node started.
    pub(crate) certificates_ms: AtomicI64,
    /// Items that have just been flushed or expired.
    pub(crate) tombstones: tombstones::Tombstones,
    /// Databases to flush, with the Unix time in ms at which to do so.
    flushes: Mutex<BTreeMap<usize, i64>>,
    /// The flushes that have just been due. Held from before one is taken until it has run.
    pub(crate) flushing: Mutex<Vec<DueFlush>>,
}

/// A delayed flush whose time has come.
pub(crate) struct DueFlush {
    pub(crate) db: usize,
    pub(crate) at_ms: i64,
    /// The version of the map by then.
    pub(crate) version: u64,
    /// The partitions that are known to have had it.
    pub(crate) done: PartitionSet,
}

impl Memcache {
    /// Schedules a flush of database `db` at that Unix time in ms (`None`: never), replacing any earlier
    /// schedule.
    pub(crate) fn flush_at(&self, db: usize, at_ms: Option<i64>) {
        let mut flushes = self.flushes.lock();
        match at_ms {
            Some(at_ms) => flushes.insert(db, at_ms),
            None => flushes.remove(&db),
        };
    }

    /// Whether any flush is due by the Unix time `until_ms`.
    pub(crate) fn is_flush_due(&self, until_ms: i64) -> bool {
        self.flushes.lock().values().any(|at_ms| *at_ms <= until_ms)
    }

    /// Takes a database whose flush is due, with the time of that.
    pub(crate) fn due_flush(&self, now_ms: i64) -> Option<(usize, i64)> {
        self.flushes.lock().extract_if(.., |_, at_ms| *at_ms <= now_ms).next()
    }

    /// Whether a delayed flush runs, or is due before a step of a region that begins now can be expected to end.
    pub(crate) fn is_flush_near(&self, now_ms: i64) -> bool {
        const NEAR_MS: i64 = 5000;
        self.is_flush_due(now_ms + NEAR_MS) || self.flushing.is_locked()
    }
}

/// The counters of all keys that share a prefix.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct PrefixCounts {
    /// Keys requested.
    pub(crate) get: u64,
    /// Keys found.
    pub(crate) hit: u64,
    /// Keys stored.
    pub(crate) set: u64,
    /// Keys that clients asked to delete.
    pub(crate) del: u64,
}

/// Counters by key prefix, the part of a key before its first colon, while they are enabled.
#[derive(Default)]
pub(crate) struct Prefixes {
    on: AtomicBool,
    counts: Mutex<HashMap<Box<[u8]>, PrefixCounts>>,
}

impl Prefixes {
    /// Whether counting is enabled.
    #[inline]
    pub(crate) fn are_counted(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Enables or disables counting.
    pub(crate) fn switch(&self, on: bool) {
        self.on.store(on, Ordering::Relaxed);
    }

    /// Updates the counters of the prefix of `key`, if it has one.
    #[cold]
    pub(crate) fn count(&self, key: &[u8], count: impl FnOnce(&mut PrefixCounts)) {
        let Some(end) = memchr::memchr(b':', key) else { return };
        let mut counts = self.counts.lock();
        if let Some(known) = counts.get_mut(&key[..end]) {
            return count(known);
        }
        let growth =
            crate::memory::table_growth::<(Box<[u8]>, PrefixCounts)>(counts.len(), counts.capacity(), 1);
        // Reads add prefixes too, and nothing refuses those.
        if !crate::memory::is_short() && crate::memory::has_room(growth) {
            count(counts.entry(key[..end].into()).or_default());
        }
    }

    /// The bytes of all prefixes, with `extra` ones for each.
    pub(crate) fn bytes(&self, extra: usize) -> usize {
        self.counts.lock().keys().map(|prefix| prefix.len() + extra).sum()
    }

    /// All counters, by prefix.
    pub(crate) fn all(&self) -> Vec<(Box<[u8]>, PrefixCounts)> {
        let counts = self.counts.lock();
        let mut all: Vec<_> = counts.iter().map(|(prefix, counts)| (prefix.clone(), *counts)).collect();
        all.cold_sort_by(|a, b| a.0.cmp(&b.0));
        all
    }

    /// Removes all counters.
    pub(crate) fn reset(&self) {
        self.counts.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_is_due_once_and_the_last_one_asked_for_counts() {
        let memcache = Memcache::default();
        assert_eq!(memcache.due_flush(1000), None);
        memcache.flush_at(0, Some(500));
        memcache.flush_at(0, Some(2000));
        memcache.flush_at(3, Some(1500));
        assert_eq!(memcache.due_flush(1000), None);
        assert_eq!(memcache.due_flush(1500), Some((3, 1500)));
        assert_eq!(memcache.due_flush(2000), Some((0, 2000)));
        assert_eq!(memcache.due_flush(2000), None);
        memcache.flush_at(0, Some(3000));
        memcache.flush_at(0, None);
        assert_eq!(memcache.due_flush(4000), None);
    }

    #[test]
    fn prefixes_end_at_the_first_colon() {
        let prefixes = Prefixes::default();
        prefixes.count(b"a:b:c", |counts| counts.get += 1);
        prefixes.count(b"a:", |counts| counts.set += 1);
        prefixes.count(b"plain", |counts| counts.set += 1);
        assert_eq!(
            prefixes.all(),
            [(Box::from(*b"a"), PrefixCounts { get: 1, set: 1, ..Default::default() })]
        );
    }
}
