//! The lock of a partition.
//!
//! It is taken and released for every command, twice where requests are prefetched, and is hardly ever
//! contended. So it is optimized for that case: a flag, set by one exchange and cleared by a plain store. On
//! release, a general mutex checks for sleeping waiters with a second exchange, which costs as much as the
//! first, 18 cycles. A thread that waits here (housekeeping, the running script, ...) retries at growing
//! intervals.
//!
//! A request that waits its turn (`queue.rs`) *closes* the lock to newcomers.
//!
//! Invariant: a thread that has a [`Guard`] has exclusive access.

use super::platform::{AtomicU8, prefetch_to_write, sleep, spin_loop, yield_now};
use parking_lot::{FairMutex, FairMutexGuard};
use std::cell::UnsafeCell;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of attempts before a waiting thread yields the processor between them.
const SPINS: u32 = 100;
/// The number of attempts before it sleeps between them.
pub(crate) const YIELDS: u32 = 200;
/// How long it sleeps.
const SLEEP_INTERVAL: Duration = Duration::from_micros(50);

const FREE: u8 = 0;
const TAKEN: u8 = 1;
/// Taken, by a holder that has outlasted a waiter.
const SLOW: u8 = 2;
/// A state that no lock ever has.
const NEVER: u8 = 3;

/// A value that one thread at a time may use.
pub struct Lock<T> {
    state: AtomicU8,
    /// The state in which a newcomer may take the lock. The exchange compares with this in place of a constant, so it
    /// needs no further instruction to test for a closed lock.
    ///
    /// Invariant: [`FREE`] or [`NEVER`].
    admits_at: AtomicU8,
    /// The right to close the lock. It goes to the thread that has waited longest.
    turn: FairMutex<()>,
    value: UnsafeCell<T>,
}

// SAFETY: the value is only accessible through a guard, of which there is one at a time, so sharing the lock
// amounts to sending the value between threads.
unsafe impl<T: Send> Sync for Lock<T> {}

/// Exclusive access to the value of a [`Lock`], until it is dropped.
pub struct Guard<'a, T> {
    lock: &'a Lock<T>,
}

// SAFETY: a shared guard only gives out shared references to the value.
unsafe impl<T: Sync> Sync for Guard<'_, T> {}

impl<T> Lock<T> {
    /// A lock that is free.
    pub(crate) fn new(value: T) -> Lock<T> {
        Lock {
            state: AtomicU8::new(FREE),
            admits_at: AtomicU8::new(FREE),
            turn: FairMutex::new(()),
            value: UnsafeCell::new(value),
        }
    }

    /// Prefetches the lock. An exchange waits for all earlier ones, but several prefetches wait together.
    #[inline(always)]
    pub(crate) fn prefetch(&self) {
        prefetch_to_write(std::ptr::from_ref(&self.state).cast());
    }

    /// Takes the lock if it is free, and not closed.
    #[inline(always)]
    pub(crate) fn try_lock(&self) -> Option<Guard<'_, T>> {
        self.take_at(self.admits_at.load(Ordering::Relaxed))
    }

    /// Takes the lock if it is free, even if it is closed.
    pub(crate) fn overtake(&self) -> Option<Guard<'_, T>> {
        // A failed exchange would take the cache line away from the lock's holder.
        if self.is_taken() { None } else { self.take_at(FREE) }
    }

    #[inline(always)]
    fn take_at(&self, state: u8) -> Option<Guard<'_, T>> {
        let is_mine = self.state.compare_exchange(state, TAKEN, Ordering::Acquire, Ordering::Relaxed).is_ok();
        is_mine.then(|| Guard { lock: self })
    }

    /// Takes the lock, even if it is closed, waiting until it is free.
    #[inline]
    pub(crate) fn lock(&self) -> Guard<'_, T> {
        self.take_at(FREE).unwrap_or_else(|| retry(|_| self.overtake()))
    }

    /// Waits for the right to close and open the lock, which lasts until the result is dropped.
    pub(super) fn await_turn(&self) -> FairMutexGuard<'_, ()> {
        self.turn.lock()
    }

    /// Makes [`Lock::try_lock`] fail until [`Lock::open`].
    pub(super) fn close(&self) {
        self.admits_at.store(NEVER, Ordering::Relaxed);
    }

    pub(super) fn open(&self) {
        self.admits_at.store(FREE, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.admits_at.load(Ordering::Relaxed) == NEVER
    }

    pub(super) fn is_taken(&self) -> bool {
        self.state.load(Ordering::Relaxed) != FREE
    }

    /// Marks the present holder, if there is one. The mark goes when it releases the lock.
    pub(super) fn mark_slow(&self) {
        _ = self.state.compare_exchange(TAKEN, SLOW, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(super) fn is_slow(&self) -> bool {
        self.state.load(Ordering::Relaxed) == SLOW
    }
}

/// Calls `attempt` at growing intervals until it returns something. It is told how often it has failed.
#[cold]
pub(crate) fn retry<R>(mut attempt: impl FnMut(u32) -> Option<R>) -> R {
    let mut failures = 0;
    loop {
        if let Some(result) = attempt(failures) {
            return result;
        }
        failures = failures.saturating_add(1);
        match failures {
            ..SPINS => spin_loop(),
            SPINS..YIELDS => yield_now(),
            YIELDS.. => sleep(SLEEP_INTERVAL),
        }
    }
}

impl<T> Deref for Guard<'_, T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: this is the only guard, and it is borrowed shared.
        unsafe { &*self.lock.value.get() }
    }
}

impl<T> DerefMut for Guard<'_, T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: this is the only guard, and it is borrowed exclusively.
        unsafe { &mut *self.lock.value.get() }
    }
}

impl<T> Drop for Guard<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        self.lock.state.store(FREE, Ordering::Release);
    }
}
