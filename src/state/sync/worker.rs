//! Which worker the present thread is. What all workers append to has a part for each, so that they write to no common
//! cache line.

use std::cell::Cell;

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
