//! Memory that counts as used before it is allocated.

use super::{Aside, SMALL_BYTES};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

static PLEDGED: AtomicUsize = AtomicUsize::new(0);

/// The used bytes that the system does not know of yet.
pub(super) fn pledged() -> usize {
    PLEDGED.load(Relaxed)
}

/// Counts a number of bytes as used until it is dropped. A value that allocates its parts on first use holds one for the
/// rest, so that `maxmemory` keeps room for them.
#[derive(Default)]
pub(crate) struct Pledge(usize);

impl Pledge {
    pub(crate) fn new(bytes: usize) -> Pledge {
        // Other processes count the weights of their values.
        let bytes = if super::is_dedicated() { bytes } else { 0 };
        if bytes > 0 {
            PLEDGED.fetch_add(bytes, Relaxed);
            super::count(bytes as i64);
        }
        Pledge(bytes)
    }

    /// Stops counting `bytes`, which are about to be allocated.
    pub(crate) fn redeem(&mut self, bytes: usize) {
        let bytes = bytes.min(self.0);
        if bytes > 0 {
            self.0 -= bytes;
            super::count(-(bytes as i64));
            PLEDGED.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Pledge {
    fn drop(&mut self) {
        self.redeem(self.0);
    }
}

/// Keeps room for a large buffer that will be needed later, when it can neither be refused nor wait. Like that buffer, it does
/// not count against `maxmemory`.
#[derive(Default)]
pub(crate) struct Earmark {
    // The order of the fields keeps the bytes set aside for as long as they are counted.
    pledge: Pledge,
    aside: Aside,
}

impl Earmark {
    /// Keeps room for so many `bytes`, unless they are so few that the reserve has them.
    #[inline]
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = if bytes > SMALL_BYTES && super::is_dedicated() { bytes } else { 0 };
        if bytes != self.aside.bytes() {
            self.change(bytes);
        }
    }

    /// [`Earmark::set`], if that is more than it has.
    #[inline]
    pub(crate) fn raise_to(&mut self, bytes: usize) {
        self.set(bytes.max(self.aside.bytes()));
    }

    #[cold]
    fn change(&mut self, bytes: usize) {
        self.pledge = Pledge::default();
        self.aside.set(bytes);
        self.pledge = Pledge::new(bytes);
    }
}
