//! The heap without the feature `mimalloc`. There is none to defragment, as in any program with an allocator of its own.

use super::Occupancy;
use std::convert::Infallible;

#[derive(Clone, Copy)]
pub(crate) struct Heap(Infallible);

impl Heap {
    pub(crate) fn installed() -> Option<Heap> {
        None
    }

    pub(crate) fn is_sparse(_: *const u8) -> bool {
        false
    }

    pub(crate) fn survey(self, _: usize, _: &mut dyn FnMut() -> bool) -> Result<Occupancy, usize> {
        match self.0 {}
    }

    pub(crate) fn purge_shared(self) {
        match self.0 {}
    }

    pub(crate) fn adopt_abandoned(self) {
        match self.0 {}
    }
}
