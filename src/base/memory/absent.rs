//! The heap without the feature `mimalloc`. There is none to defragment, as in any program with an allocator of its own.

use super::Occupancy;
use std::convert::Infallible;

#[derive(Clone, Copy)]
pub struct Heap(Infallible);

impl Heap {
    pub fn installed() -> Option<Heap> {
        None
    }

    pub fn is_sparse(_: *const u8) -> bool {
        false
    }

    pub fn survey(self, _: usize, _: &mut dyn FnMut() -> bool) -> Result<Occupancy, usize> {
        match self.0 {}
    }

    pub fn purge_shared(self) {
        match self.0 {}
    }

    pub fn adopt_abandoned(self) {
        match self.0 {}
    }
}
