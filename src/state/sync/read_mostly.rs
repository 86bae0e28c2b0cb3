//! A value that requests read all the time, and that seldom changes.
//!
//! The readers of an ordinary `RwLock` all write to its count of readers. Here each worker has a lock of its own, with a
//! reference to the one value. A writer takes all locks, and drops all references but one until it is done.
//!
//! Invariant: each lock has a reference, unless a writer holds them all.

use super::worker::PerWorker;
use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A lock for many readers, who write to no common cache line, or one writer.
pub(crate) struct ReadMostly<T>(PerWorker<RwLock<Option<Arc<T>>>>);

/// Exclusive access to the value of a [`ReadMostly`], until it is dropped.
pub(crate) struct WriteGuard<'a, T> {
    locks: Vec<RwLockWriteGuard<'a, Option<Arc<T>>>>,
}

impl<T: Default> ReadMostly<T> {
    /// The default value, for a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> ReadMostly<T> {
        let value = Arc::new(T::default());
        ReadMostly(PerWorker::from_fn(workers, || RwLock::new(Some(Arc::clone(&value)))))
    }
}

impl<T: Default> Default for ReadMostly<T> {
    fn default() -> ReadMostly<T> {
        ReadMostly::new(1)
    }
}

impl<T> ReadMostly<T> {
    /// Waits until there is no writer.
    pub(crate) fn read(&self) -> MappedRwLockReadGuard<'_, T> {
        RwLockReadGuard::map(self.0.own().read(), |value| value.as_deref().expect("there is no writer"))
    }

    /// Waits until there is no reader and no other writer.
    pub(crate) fn write(&self) -> WriteGuard<'_, T> {
        WriteGuard::new(self.0.iter().map(RwLock::write).collect())
    }

    /// [`ReadMostly::write`], unless that would wait.
    pub(crate) fn try_write(&self) -> Option<WriteGuard<'_, T>> {
        Some(WriteGuard::new(self.0.iter().map(RwLock::try_write).collect::<Option<_>>()?))
    }
}

impl<'a, T> WriteGuard<'a, T> {
    fn new(mut locks: Vec<RwLockWriteGuard<'a, Option<Arc<T>>>>) -> WriteGuard<'a, T> {
        for other in &mut locks[1..] {
            **other = None;
        }
        WriteGuard { locks }
    }
}

impl<T> Deref for WriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.locks[0].as_deref().expect("the first lock keeps its reference")
    }
}

impl<T> DerefMut for WriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.locks[0].as_mut().and_then(Arc::get_mut).expect("the first lock has the only reference")
    }
}

impl<T> Drop for WriteGuard<'_, T> {
    fn drop(&mut self) {
        let (first, others) = self.locks.split_first_mut().expect("there is a worker");
        for other in others {
            **other = Option::clone(first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sync::worker::{become_worker, run_beside};

    #[test]
    fn a_reader_takes_only_its_own_lock_which_keeps_out_writers() {
        let value = ReadMostly::<u32>::new(3);
        *value.write() = 7;
        assert_eq!(run_beside(value.0.own().write(), 2, || *value.read()), 7);
        run_beside((), 2, || {
            let _reading = value.read();
            assert!(value.try_write().is_none());
        });
        assert_eq!(value.try_write().as_deref(), Some(&7));
    }

    #[test]
    fn all_workers_see_whole_changes() {
        let value = &ReadMostly::<[u32; 2]>::new(4);
        std::thread::scope(|scope| {
            for worker in 0..4 {
                scope.spawn(move || {
                    become_worker(worker);
                    for _ in 0..500 {
                        value.write().iter_mut().for_each(|count| *count += 1);
                        let [one, other] = *value.read();
                        assert_eq!(one, other);
                    }
                });
            }
        });
        assert_eq!(*value.read(), [2000; 2]);
    }
}
