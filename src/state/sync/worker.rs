//! Which worker the present thread is. What all workers append to has a part for each, so that they write to no common
//! cache line.

use crossbeam::utils::CachePadded;
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Makes the present thread the worker with this `index`.
pub fn become_worker(index: usize) {
    INDEX.set(Some(index));
}

/// The index of the present thread, if that is a worker.
#[inline]
pub(crate) fn present_worker() -> Option<usize> {
    INDEX.get()
}

/// A value for each worker, in cache lines of its own. Other threads share the first worker's.
pub(crate) struct PerWorker<T>(Box<[CachePadded<T>]>);

impl<T> PerWorker<T> {
    /// Calls `make` for each of so many `workers`, and at least once.
    pub(crate) fn from_fn(workers: usize, mut make: impl FnMut() -> T) -> PerWorker<T> {
        PerWorker((0..workers.max(1)).map(|_| CachePadded::new(make())).collect())
    }

    /// The value of the present thread.
    #[inline]
    pub(crate) fn own(&self) -> &T {
        present_worker().and_then(|worker| self.0.get(worker)).unwrap_or(&self.0[0])
    }

    /// The values of all workers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &**padded)
    }
}

impl<T: Default> PerWorker<T> {
    /// The default value for each of so many `workers`.
    pub(crate) fn new(workers: usize) -> PerWorker<T> {
        PerWorker::from_fn(workers, T::default)
    }
}

impl<T: Default> Default for PerWorker<T> {
    fn default() -> PerWorker<T> {
        PerWorker::new(1)
    }
}

impl PerWorker<AtomicU64> {
    /// Adds `n` to the count of the present thread.
    pub(crate) fn add(&self, n: u64) {
        self.own().fetch_add(n, Ordering::Relaxed);
    }

    /// The sum of all counts.
    pub(crate) fn sum(&self) -> u64 {
        self.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Sets all counts to 0.
    pub(crate) fn reset(&self) {
        for count in self.iter() {
            count.store(0, Ordering::Relaxed);
        }
    }
}

/// Runs `work` as the worker with this `index`, and fails if it waits for the lock that the caller has `held`.
#[cfg(test)]
pub(crate) fn run_beside<G, R: Send>(held: G, index: usize, work: impl FnOnce() -> R + Send) -> R {
    let (sender, results) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            become_worker(index);
            _ = sender.send(work());
        });
        let result = results.recv_timeout(std::time::Duration::from_secs(30));
        drop(held);
        result.expect("the work succeeds without the lock")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_count_apart_and_other_threads_with_the_first() {
        let counts = PerWorker::<AtomicU64>::new(2);
        counts.add(1);
        run_beside((), 1, || counts.add(10));
        run_beside((), 2, || counts.add(100));
        assert_eq!(counts.own().load(Ordering::Relaxed), 101);
        assert_eq!(counts.sum(), 111);
        counts.reset();
        assert_eq!(counts.sum(), 0);
    }
}
