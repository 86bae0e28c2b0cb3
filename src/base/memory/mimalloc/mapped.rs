//! Blocks that are large beside the memory limit of the process. Each is mapped by itself, and returned as soon as it is freed.
//!
//! mimalloc keeps a freed block for up to a second, or until its own thread runs, and keeps it mapped for as long as anything
//! else lies in its segment. That saves page faults, but a few such blocks are all that a small container has to spare.

use super::Mimalloc;
use crate::os::{self, pages};
use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A block is mapped if it takes one part in this many of the limit, and has at least [`MIN_BYTES`].
const LIMIT_DIVISOR: usize = 256;
const MIN_BYTES: usize = 256 << 10;
/// Under a higher limit nothing is: the reserve covers free blocks, and unmapping huge ones would hold up workers.
pub(super) const MAX_LIMIT_BYTES: usize = 4 << 30;
/// A mapping is aligned to at least this.
const PAGE_BYTES: usize = 4096;

/// The size from which blocks are mapped.
static FROM_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Decides which blocks are mapped from now on.
///
/// # Safety
/// No block of [`MIN_BYTES`] may be live.
pub(super) unsafe fn begin() {
    let limit = crate::memory::system_limit();
    if limit <= MAX_LIMIT_BYTES {
        let counts_mappings = os::mapping_limits().iter().any(Option::is_some);
        FROM_BYTES.store(if counts_mappings { MIN_BYTES } else { limit / LIMIT_DIVISOR }, Relaxed);
    }
}

/// Whether such a block is mapped.
#[inline(always)]
pub(super) fn takes(size: usize, align: usize) -> bool {
    size >= MIN_BYTES && size >= FROM_BYTES.load(Relaxed) && align <= PAGE_BYTES
}

/// # Safety
/// As for [`GlobalAlloc::realloc`].
#[cold]
pub(super) unsafe fn resize(at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    let kept = layout.size().min(size);
    // SAFETY: the block is remapped only if it is mapped with both sizes. Otherwise both blocks have the bytes that are copied.
    unsafe {
        if takes(kept, layout.align())
            && let Some(block) = pages::remap(at, layout.size(), size)
        {
            return block;
        }
        let new = Mimalloc.alloc(Layout::from_size_align_unchecked(size, layout.align()));
        if !new.is_null() {
            new.copy_from_nonoverlapping(at, kept);
            Mimalloc.dealloc(at, layout);
        }
        new
    }
}
