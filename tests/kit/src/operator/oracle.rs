//! What each key may hold: now, and after all nodes have started again from their disks.
//!
//! Both are sets of states. A write that is not acknowledged adds to them, and a read narrows them. Nodes may save whenever
//! they like, so every state since the last one that is promised to be on disk may come back, and no earlier one.

use std::collections::BTreeSet;

/// A kind of cache. Its number is that of its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cache {
    /// A database without rules.
    Plain = 0,
    /// One node serves all its keys. They lie in partition 9, which a simulation with few partitions has, too.
    Unsharded = 11,
    /// Its keys have no replicas.
    OneCopy = 2,
    /// A delete leaves a tombstone, which outlasts the test.
    Tombstones = 3,
}

impl Cache {
    /// All kinds.
    pub const ALL: [Cache; 4] = [Cache::Plain, Cache::Unsharded, Cache::OneCopy, Cache::Tombstones];

    /// The value of the directive `cache` that makes it.
    pub fn directive(self) -> Option<&'static str> {
        match self {
            Cache::Plain => None,
            Cache::Unsharded => Some("queues db=11 sharded=no"),
            Cache::OneCopy => Some("pages db=2 replicated=no"),
            Cache::Tombstones => Some("sessions db=3 tombstone=1d"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Absent,
    Tombstone,
    Value(u64),
}

/// A change of a key. Doing it twice is the same as doing it once, so it can be sent until it is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    Set(u64),
    /// SET NX, which passes a tombstone.
    Add(u64),
    Delete,
    Flush,
}

#[derive(Clone)]
pub(super) struct Key {
    pub(super) cache: Cache,
    pub(super) name: String,
    now: BTreeSet<State>,
    /// Invariant: includes `now`.
    after_restart: BTreeSet<State>,
    /// Whether its state is the one that came from a disk.
    is_loaded: bool,
}

impl Key {
    pub(super) fn new(cache: Cache, name: String) -> Key {
        let absent = BTreeSet::from([State::Absent]);
        Key { cache, name, now: absent.clone(), after_restart: absent, is_loaded: false }
    }

    pub(super) fn write(&mut self, write: Write, is_acknowledged: bool) {
        let outcome = |state: &State| match (write, *state) {
            (Write::Set(_), State::Tombstone) | (Write::Add(_), State::Value(_)) => *state,
            (Write::Set(value) | Write::Add(value), _) => State::Value(value),
            (Write::Delete, State::Value(_)) if self.cache == Cache::Tombstones => State::Tombstone,
            (Write::Delete, State::Tombstone) => State::Tombstone,
            (Write::Delete | Write::Flush, _) => State::Absent,
        };
        let mut now: BTreeSet<State> = self.now.iter().map(outcome).collect();
        if !is_acknowledged {
            now.extend(&self.now);
        }
        self.change_to(now);
    }

    /// Notes that it was restored from a backup, in which it was `saved`.
    pub(super) fn restore(&mut self, saved: &Key) {
        self.change_to(saved.now.clone());
    }

    fn change_to(&mut self, now: BTreeSet<State>) {
        self.after_restart.extend(&now);
        (self.now, self.is_loaded) = (now, false);
    }

    /// Notes that its present state is promised to be on disk.
    pub(super) fn save(&mut self) {
        self.after_restart = self.now.clone();
    }

    /// Notes that a node has ended without handing over.
    pub(super) fn lose_node(&mut self) {
        if self.cache == Cache::OneCopy {
            self.now.insert(State::Absent);
            self.after_restart.insert(State::Absent);
        }
    }

    /// Notes that all nodes have ended. A node that `is_alone` loads all keys of its snapshot, as it must to restore a backup.
    pub(super) fn lose_all_nodes(&mut self, is_alone: bool) {
        self.lose_node();
        if self.cache != Cache::OneCopy || is_alone {
            (self.now, self.is_loaded) = (self.after_restart.clone(), true);
        }
    }

    /// Checks what a read has found.
    pub(super) fn read(&mut self, found: Option<u64>) -> Result<(), String> {
        let fits = |state: &State| match state {
            State::Value(value) => found == Some(*value),
            State::Absent | State::Tombstone => found.is_none(),
        };
        if !self.now.iter().any(fits) {
            let found = found.map_or(State::Absent, State::Value);
            return Err(format!("{} is {found:?}, not one of {:?}", self.name, self.now));
        }
        self.now.retain(fits);
        if self.is_loaded {
            self.save();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key that was 1, was saved as 2, and then set to 3.
    fn key(cache: Cache) -> Key {
        let mut key = Key::new(cache, "key".into());
        key.write(Write::Set(1), true);
        key.write(Write::Set(2), true);
        key.save();
        key.write(Write::Set(3), true);
        key
    }

    fn allowed(key: &Key) -> Vec<Option<u64>> {
        let candidates = [None, Some(1), Some(2), Some(3), Some(4)];
        candidates.into_iter().filter(|found| key.clone().read(*found).is_ok()).collect()
    }

    #[test]
    fn a_restart_goes_back_to_the_last_save_at_most_and_only_once() {
        let mut key = key(Cache::Plain);
        assert_eq!(allowed(&key), [Some(3)]);
        key.write(Write::Set(4), false);
        assert_eq!(allowed(&key), [Some(3), Some(4)]);
        key.lose_all_nodes(false);
        assert_eq!(allowed(&key), [Some(2), Some(3), Some(4)]);
        assert_eq!(key.read(Some(3)), Ok(()));
        key.lose_all_nodes(false);
        assert_eq!(allowed(&key), [Some(3)]);
    }

    #[test]
    fn a_key_with_one_copy_may_vanish_but_gets_no_older() {
        let mut key = key(Cache::OneCopy);
        key.lose_all_nodes(false);
        assert_eq!(allowed(&key), [None, Some(3)]);
    }

    #[test]
    fn a_tombstone_drops_only_a_plain_write() {
        let mut key = key(Cache::Tombstones);
        key.write(Write::Delete, true);
        key.write(Write::Set(4), true);
        assert_eq!(allowed(&key), [None]);
        key.write(Write::Add(4), true);
        assert_eq!(allowed(&key), [Some(4)]);
    }
}
