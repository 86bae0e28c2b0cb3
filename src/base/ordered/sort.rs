//! A stable sort that is compiled once.
//!
//! It sorts the positions of the items through a `dyn` comparison, and then swaps the items into place. So each call
//! adds only its comparison and a loop to the binary. It takes O(n log n) time and up to three words of memory per item.

use std::cmp::Ordering;

/// Stable sorts for lists off the request path. Each gives the same order as the standard sort of the same name.
pub trait ColdSort<T> {
    /// Sorts by `compare`, which must be a total order.
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts by `key`, which is called for each comparison.
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts by `key`, which is called once for each item.
    fn cold_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    /// Sorts in ascending order.
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        Swaps::by(self.len(), &mut |one, other| compare(&self[one], &self[other])).apply(self);
    }

    fn cold_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        Swaps::of(&keys).apply(self);
    }
}

/// The swaps that sort a list: for each position in turn, the position to swap it with. Empty if the list is sorted.
pub(super) struct Swaps(Vec<usize>);

impl Swaps {
    /// The swaps that put `keys` in ascending order.
    pub(super) fn of<K: Ord>(keys: &[K]) -> Swaps {
        Swaps::by(keys.len(), &mut |one, other| keys[one].cmp(&keys[other]))
    }

    /// The swaps for a list of `len` items. `compare` takes the positions of two items.
    #[inline(never)]
    fn by(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Swaps {
        if (1..len).all(|at| compare(at - 1, at).is_le()) {
            return Swaps(Vec::new());
        }
        let mut sources: Vec<usize> = (0..len).collect();
        sources.sort_by(|one, other| compare(*one, *other));

        // Each swap displaces an item that belongs further back. So the position from which that item is taken changes.
        let mut targets = vec![0; len];
        for (target, source) in sources.iter().enumerate() {
            targets[*source] = target;
        }
        for at in 0..len {
            let (source, displaced_target) = (sources[at], targets[at]);
            sources[displaced_target] = source;
            targets[source] = displaced_target;
        }
        Swaps(sources)
    }

    /// Makes the swaps in `items`, which is as long as the list that was compared.
    pub(super) fn apply<T>(&self, items: &mut [T]) {
        for (at, source) in self.0.iter().enumerate() {
            items.swap(at, *source);
        }
    }
}
