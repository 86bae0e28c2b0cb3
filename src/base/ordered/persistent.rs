//! An ordered map whose clones share their entries, and which can tell how it differs from an earlier clone.
//!
//! A clone takes constant time, and a change copies one path of the tree. So a large map can be published after each change,
//! and its readers can follow it at the cost of what has changed.

use rpds::RedBlackTreeMapSync as Tree;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Numbers the changes of all maps. Two maps that have the same number in their journals were equal after that change.
static NEXT_CHANGE: AtomicU64 = AtomicU64::new(0);

/// An ordered map that is cheap to clone, and to compare with an earlier clone.
pub struct PersistentMap<K, V> {
    entries: Tree<Arc<K>, Arc<V>>,
    /// The keys of the latest changes. They are weak, as a key that no clone has any more makes no difference.
    journal: Tree<u64, Weak<K>>,
}

impl<K: Ord, V> PersistentMap<K, V> {
    pub fn len(&self) -> usize {
        self.entries.size()
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.shared(key).map(|value| &**value)
    }

    /// The value of `key`, as the clones share it.
    pub fn shared(&self, key: &K) -> Option<&Arc<V>> {
        self.entries.get(key)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.entries.contains_key(key)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, value)| (&**key, &**value))
    }

    pub fn range(&self, keys: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        self.entries.range::<K, _>(keys).map(|(key, value)| (&**key, &**value))
    }

    pub fn insert(&mut self, key: K, value: impl Into<Arc<V>>) {
        // The journal must point to the key that earlier clones keep alive.
        let key = self.stored_key(&key).unwrap_or_else(|| Arc::new(key));
        self.note_change(&key);
        self.entries.insert_mut(key, value.into());
    }

    /// Returns whether the key was there.
    pub fn remove(&mut self, key: &K) -> bool {
        let Some(stored) = self.stored_key(key) else { return false };
        self.note_change(&stored);
        self.entries.remove_mut(key)
    }

    /// The keys whose entries it does not share with `earlier`, some perhaps repeatedly. Unless that is a recent clone of this
    /// map, all keys are compared.
    pub fn changed_since(&self, earlier: &Self) -> Vec<Arc<K>> {
        let differs =
            |key: &Arc<K>| self.shared(key).map(Arc::as_ptr) != earlier.shared(key).map(Arc::as_ptr);
        match earlier.journal.last() {
            Some((last, _)) if self.journal.contains_key(last) => {
                self.journal.range(last + 1..).filter_map(|(_, key)| key.upgrade()).filter(differs).collect()
            }
            _ => {
                let removed = earlier.entries.keys().filter(|key| !self.contains_key(key));
                self.entries.keys().filter(|key| differs(key)).chain(removed).cloned().collect()
            }
        }
    }

    fn stored_key(&self, key: &K) -> Option<Arc<K>> {
        self.entries.get_key_value(key).map(|(stored, _)| Arc::clone(stored))
    }

    fn note_change(&mut self, key: &Arc<K>) {
        // After more changes than there are keys, comparing all keys is no slower.
        while self.journal.size() > self.len()
            && let Some((&oldest, _)) = self.journal.first()
        {
            self.journal.remove_mut(&oldest);
        }
        self.journal.insert_mut(NEXT_CHANGE.fetch_add(1, Ordering::Relaxed), Arc::downgrade(key));
    }
}

impl<K: Ord, V> Default for PersistentMap<K, V> {
    fn default() -> Self {
        PersistentMap { entries: Tree::new_sync(), journal: Tree::new_sync() }
    }
}

impl<K: Ord, V> Clone for PersistentMap<K, V> {
    fn clone(&self) -> Self {
        PersistentMap { entries: self.entries.clone(), journal: self.journal.clone() }
    }
}

/// Quick if the map on the right is an earlier clone.
impl<K: Ord, V: PartialEq> PartialEq for PersistentMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.changed_since(other).iter().all(|key| self.get(key) == other.get(key))
    }
}

impl<K: Ord, V: Eq> Eq for PersistentMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for PersistentMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord, V> Extend<(K, V)> for PersistentMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| self.insert(key, value));
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for PersistentMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn changes_are_found_between_earlier_later_and_diverged_clones() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut maps = vec![PersistentMap::<u8, u32>::default(); 3];
        for value in 0..20_000_u32 {
            let (one, other) = (rng.usize(..3), rng.usize(..3));
            match rng.u8(..10) {
                0 => maps[one] = maps[other].clone(),
                1..4 => _ = maps[one].remove(&rng.u8(..12)),
                _ => maps[one].insert(rng.u8(..12), value),
            }
            let found = BTreeSet::from_iter(maps[one].changed_since(&maps[other]).iter().map(|key| **key));
            assert_eq!(found, (0..12).filter(|key| maps[one].get(key) != maps[other].get(key)).collect());
            assert!(maps[one].journal.size() <= 13);
        }
    }
}
