//! The undo logs that a thread has finished with. A transaction needs one in each of its partitions, and the allocator would hand out
//! memory that has left the processor's caches.

use super::Uncommitted;
use std::cell::RefCell;
use std::mem;

/// How many undo logs a thread keeps at most.
const MAX_COUNT: usize = 256;
/// One that has grown beyond so many records is not kept.
const MAX_RECORDS: usize = 16;

thread_local! {
    #[expect(clippy::vec_box, reason = "the boxes are what is reused")]
    static SPARE: RefCell<Vec<Box<Uncommitted>>> = const { RefCell::new(Vec::new()) };
}

/// An empty undo log.
pub(super) fn take() -> Box<Uncommitted> {
    SPARE.with_borrow_mut(Vec::pop).unwrap_or_default()
}

pub(super) fn give_back(mut used: Box<Uncommitted>) {
    if used.log.capacity().max(used.changed.capacity()) > MAX_RECORDS {
        return;
    }
    let (mut log, mut saved, mut changed) =
        (mem::take(&mut used.log), mem::take(&mut used.saved), mem::take(&mut used.changed));
    log.clear();
    saved.clear();
    changed.clear();
    *used = Uncommitted { log, saved, changed, ..Uncommitted::default() };
    SPARE.with_borrow_mut(|spare| {
        if spare.len() < MAX_COUNT {
            spare.push(used);
        }
    });
}

/// Frees the spare undo logs of this thread, as they count against `maxmemory`.
pub(crate) fn free() {
    SPARE.take();
}
