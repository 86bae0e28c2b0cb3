//! The part of a value that is allocated on first use. It counts as used from the start, so that `maxmemory` keeps room for it.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

static UNALLOCATED: AtomicUsize = AtomicUsize::new(0);

/// The bytes that count as used, but are not allocated yet.
pub(super) fn unallocated() -> usize {
    UNALLOCATED.load(Relaxed)
}

/// Counts a number of bytes as used until it is dropped.
#[derive(Default)]
pub struct Unallocated(usize);

impl Unallocated {
    pub fn new(bytes: usize) -> Unallocated {
        // Other processes count the weights of their values.
        if bytes == 0 || !super::is_dedicated() {
            return Unallocated(0);
        }
        UNALLOCATED.fetch_add(bytes, Relaxed);
        super::count(bytes as i64);
        Unallocated(bytes)
    }

    /// Stops counting `bytes`, which are about to be allocated.
    pub fn redeem(&mut self, bytes: usize) {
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
