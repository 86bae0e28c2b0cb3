//! Memory that counts as used before it is allocated.

use super::{Aside, SMALL_BYTES};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

static UNALLOCATED: AtomicUsize = AtomicUsize::new(0);

/// The bytes that count as used, but are not allocated yet.
pub(super) fn unallocated() -> usize {
    UNALLOCATED.load(Relaxed)
}

/// Counts a number of bytes as used until it is dropped. A value that allocates its parts on first use holds one for the
/// rest, so that `maxmemory` keeps room for them.
#[derive(Default)]
pub(crate) struct Unallocated(usize);

impl Unallocated {
    pub(crate) fn new(bytes: usize) -> Unallocated {
        let mut unallocated = Unallocated::default();
        unallocated.add(bytes);
        unallocated
    }

    fn add(&mut self, bytes: usize) {
        // Other processes count the weights of their values.
        if bytes > 0 && super::is_dedicated() {
            self.0 += bytes;
            UNALLOCATED.fetch_add(bytes, Relaxed);
            super::count(bytes as i64);
        }
    }

    /// Stops counting `bytes`, which are about to be allocated.
    pub(crate) fn redeem(&mut self, bytes: usize) {
        let bytes = bytes.min(self.0);
        if bytes > 0 {
            self.0 -= bytes;
            super::count(-(bytes as i64));
            UNALLOCATED.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Unallocated {
    fn drop(&mut self) {
        self.redeem(self.0);
    }
}

/// Keeps room for a large buffer that will be needed later, when it can neither be refused nor wait. Like that buffer, it does
/// not count against `maxmemory`.
#[derive(Default)]
pub(crate) struct Earmark {
    bytes: usize,
    // This must be dropped before `aside`, or its bytes would count against `maxmemory` for a moment.
    unallocated: Unallocated,
    aside: Aside,
}

impl Earmark {
    /// Keeps room for so many `bytes`, unless they are so few that the reserve has them.
    #[inline]
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = if bytes > SMALL_BYTES { bytes } else { 0 };
        if bytes != self.bytes {
            self.change(bytes);
        }
    }

    /// [`Earmark::set`], if that is more than it has.
    #[inline]
    pub(crate) fn raise_to(&mut self, bytes: usize) {
        self.set(bytes.max(self.bytes));
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Applies only the difference, so that other threads never see the rest as free.
    #[cold]
    fn change(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if super::is_dedicated() {
            self.unallocated.redeem(before.saturating_sub(bytes));
            self.aside.set(bytes);
            self.unallocated.add(bytes.saturating_sub(before));
        }
    }
}
