//! The lock of a partition.
//!
//! It is taken and released for every command, twice where requests are prefetched, and is hardly ever
//! contended. So it is optimized for that case: a flag, set by one exchange and cleared by a plain store. On
//! release, a general mutex checks for sleeping waiters with a second exchange, which costs as much as the
//! first, 18 cycles. A thread that waits here (housekeeping, the running script, ...) retries at growing
//! intervals.
//!
//! Invariant: a thread that has a [`Guard`] has exclusive access.

use super::platform::{AtomicBool, prefetch_to_write, sleep, spin_loop, yield_now};
use std::cell::UnsafeCell;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of attempts before a waiting thread yields the processor between them.
const SPINS: u32 = 100;
/// The number of attempts before it sleeps between them.
const YIELDS: u32 = 200;
/// How long it sleeps.
const SLEEP_INTERVAL: Duration = Duration::from_micros(50);

/// A value that one thread at a time may use.
pub struct Lock<T> {
    taken: AtomicBool,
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
    pub fn new(value: T) -> Lock<T> {
        Lock { taken: AtomicBool::new(false), value: UnsafeCell::new(value) }
    }

    /// Prefetches the lock. An exchange waits for all earlier ones, but several prefetches wait together.
    #[inline(always)]
    pub fn prefetch(&self) {
        prefetch_to_write(std::ptr::from_ref(&self.taken).cast());
    }

    /// Takes the lock if it is free.
    #[inline(always)]
    pub fn try_lock(&self) -> Option<Guard<'_, T>> {
        let is_mine = self.taken.compare_exchange(false, true, Ordering::Acquire, Ordering::Relaxed).is_ok();
        is_mine.then(|| Guard { lock: self })
    }

    /// Takes the lock, waiting until it is free.
    #[inline]
    pub fn lock(&self) -> Guard<'_, T> {
        self.try_lock().unwrap_or_else(|| self.wait())
    }

    #[cold]
    fn wait(&self) -> Guard<'_, T> {
        let mut attempts = 0;
        loop {
            // Check before the exchange: a failed exchange would take the cache line away from the lock's
            // holder.
            if !self.taken.load(Ordering::Relaxed)
                && let Some(guard) = self.try_lock()
            {
                return guard;
            }
            attempts += 1;
            match attempts {
                ..SPINS => spin_loop(),
                SPINS..YIELDS => yield_now(),
                YIELDS.. => sleep(SLEEP_INTERVAL),
            }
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
        self.lock.taken.store(false, Ordering::Release);
    }
}
