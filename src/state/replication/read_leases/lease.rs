//! A replica's lease on one partition, and its dirty keys.
//!
//! Invariant: each change of an entry after `committed` is covered by `dirty` or by `all_dirty_at`.

use super::Grant;
use super::reads::Reads;
use crate::process::uptime_ns;
use crate::state::caches::bit;
use crate::state::replication::Replication;
use crate::store::hasher::hash;
use hashbrown::HashMap;
use std::cell::Cell;

/// The most dirty keys that are tracked singly. Beyond that, all keys count as dirty.
const MAX_DIRTY: usize = 4096;
/// The capacity to which the table of dirty keys shrinks at each renewal.
const USUAL_DIRTY: usize = 28;

/// A replica's right to answer reads of its copy. It ends with the epoch, and with a catch-up.
#[derive(Default)]
pub(crate) struct ReadLease {
    /// When the lease ends, by this node's clock.
    until_ns: u64,
    /// The databases that may be read, one bit each.
    databases: u64,
    /// The number of the last entry that is known to be committed.
    committed: u64,
    /// All keys count as dirty until the entry with this number is committed.
    all_dirty_at: u64,
    /// The last entry that has changed a key, by the key's hash, whatever its database.
    dirty: HashMap<u32, u64>,
    /// The [`uptime_ns`] at which a key has last become clean.
    cleaned_ns: u64,
    /// Whether a read has needed the lease since the last renewal.
    pub(crate) is_used: Cell<bool>,
    /// The reads that have yet to be reported to the primary.
    pub(crate) reads: Reads,
}

impl ReadLease {
    /// Call this before each renewal. If the lease is new or has lapsed, it marks all keys as dirty up to entry
    /// `sequence`, and frees the table of dirty keys.
    pub(crate) fn prepare(&mut self, sequence: u64, now_ns: u64) {
        if now_ns >= self.until_ns {
            self.all_dirty_at = sequence;
            self.dirty = HashMap::new();
        }
    }

    /// Whether clean keys of database `db` may be read at `now_ns`.
    #[inline]
    pub(crate) fn covers(&self, db: usize, now_ns: u64) -> bool {
        now_ns < self.until_ns && self.databases & bit(db) != 0
    }

    /// The time until it ends.
    pub(crate) fn left(&self, now_ns: u64) -> std::time::Duration {
        std::time::Duration::from_nanos(self.until_ns.saturating_sub(now_ns))
    }

    /// Whether the key with hash `key_hash` may have a change that is not committed.
    #[inline]
    pub(crate) fn is_dirty(&self, key_hash: u32) -> bool {
        self.all_dirty_at > self.committed || (!self.dirty.is_empty() && self.dirty.contains_key(&key_hash))
    }

    /// A time by which the last change of the key with this `hash` had taken effect; `None` if it is dirty.
    pub(crate) fn clean_since_ns(&self, hash: u32) -> Option<u64> {
        (!self.is_dirty(hash)).then_some(self.cleaned_ns)
    }

    /// Whether a grant that arrives at `at_ns` must name the last committed entry. It must if keys are dirty, or if the
    /// lease has lapsed by then.
    pub(crate) fn needs_committed_entry(&self, at_ns: u64) -> bool {
        at_ns >= self.until_ns || self.all_dirty_at > self.committed || !self.dirty.is_empty()
    }

    /// Extends the lease by a `grant` that was requested at `asked_ns`. If the grant names the partition's last
    /// `committed` entry, keys with no later change become clean.
    pub(crate) fn renew(&mut self, grant: &Grant, committed: Option<u64>, asked_ns: u64, now_ns: u64) {
        match committed {
            Some(committed) => {
                if self.needs_committed_entry(now_ns) {
                    self.cleaned_ns = uptime_ns();
                }
                self.committed = committed;
                self.dirty.retain(|_, sequence| *sequence > committed);
            }
            // The pledge may have lapsed too, and clients may know of writes that this copy lacks.
            None if now_ns >= self.until_ns => return,
            None => {}
        }
        self.dirty.shrink_to(USUAL_DIRTY);
        self.until_ns = asked_ns + grant.length_ns;
        self.databases = grant.databases;
    }

    fn note_dirty(&mut self, key: Option<&[u8]>, sequence: u64) {
        match key {
            Some(key) if self.dirty.len() < MAX_DIRTY => _ = self.dirty.insert(hash(key), sequence),
            _ => {
                self.all_dirty_at = sequence;
                self.dirty.clear();
            }
        }
    }
}

impl Replication {
    /// At a replica: marks `key` as dirty until the last entry is committed. `None` marks all keys.
    pub(crate) fn note_dirty(&mut self, key: Option<&[u8]>) {
        if let Some(lease) = &mut self.read_lease {
            lease.note_dirty(key, self.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        Grant { length_ns: 100, databases: bit(1), partitions: Default::default(), committed: Vec::new() }
    }

    #[test]
    fn a_lease_that_has_lapsed_goes_on_only_from_a_named_entry() {
        let mut lease = ReadLease::default();
        lease.renew(&grant(), Some(0), 0, 10);
        lease.renew(&grant(), None, 50, 99);
        assert!(lease.covers(1, 149) && !lease.covers(1, 150) && !lease.covers(0, 149));
        lease.renew(&grant(), None, 100, 150);
        assert!(!lease.covers(1, 150) && lease.needs_committed_entry(150));
    }

    #[test]
    fn a_key_is_dirty_until_its_last_change_is_committed() {
        let mut lease = ReadLease::default();
        lease.prepare(3, 0);
        [(b"a", 4), (b"b", 5), (b"a", 6)].iter().for_each(|(key, at)| lease.note_dirty(Some(*key), *at));
        let dirty = [2, 3, 5, 6].map(|committed| {
            lease.renew(&grant(), Some(committed), 0, 0);
            [b"a", b"b", b"c"].iter().filter(|key| lease.is_dirty(hash(**key))).count()
        });
        assert_eq!(dirty, [3, 2, 1, 0]);
    }

    #[test]
    fn too_many_dirty_keys_make_all_dirty() {
        let mut lease = ReadLease::default();
        (1..3 * MAX_DIRTY as u64).for_each(|at| lease.note_dirty(Some(&at.to_le_bytes()), at));
        assert!(lease.dirty.len() <= MAX_DIRTY && lease.is_dirty(hash(b"other")));
    }
}
