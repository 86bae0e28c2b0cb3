//! Keeps the small blocks that a machine's collector frees, for its next allocations of the same size.
//!
//! Every run creates tables and strings for its keys, arguments and replies. Allocating, counting and freeing these would
//! take a fifth of the time of a short script. A kept block counts as used.
//!
//! Invariant: a kept block begins with the address of the next one of its size.

use mlua::ffi;
use std::alloc::Layout;
use std::cell::Cell;
use std::ops::Range;
use std::ptr::null_mut;

/// The sizes of the blocks that are kept, in bytes.
const SIZES: Range<usize> = size_of::<*mut u8>()..129;
/// How many bytes are kept at most: more than the garbage of one cycle of the collector between short scripts.
const MAX_BYTES: usize = 128 << 10;

/// The kept blocks of one machine.
pub(super) struct Recycled {
    /// The first block of each size.
    first: [Cell<*mut u8>; SIZES.end],
    bytes: Cell<usize>,
}

impl Recycled {
    pub(super) fn new() -> Recycled {
        Recycled { first: [const { Cell::new(null_mut()) }; SIZES.end], bytes: Cell::new(0) }
    }

    /// A block of `size` bytes, if one is kept.
    #[inline(always)]
    pub(super) fn take(&self, size: usize) -> Option<*mut u8> {
        let first = self.first.get(size).filter(|first| !first.get().is_null())?;
        self.bytes.set(self.bytes.get() - size);
        // SAFETY: see the invariant.
        Some(first.replace(unsafe { first.get().cast::<*mut u8>().read() }))
    }

    /// Keeps `block`, unless it has another size than those kept or there are too many; returns whether it did.
    ///
    /// # Safety
    /// `block` must be unused, and allocated with `size` bytes and Lua's alignment.
    #[inline(always)]
    pub(super) unsafe fn keep(&self, block: *mut u8, size: usize) -> bool {
        let is_kept = SIZES.contains(&size) && !self.is_full();
        if is_kept {
            self.bytes.set(self.bytes.get() + size);
            // SAFETY: guaranteed by the caller; the block is large enough for an address.
            unsafe { block.cast::<*mut u8>().write(self.first[size].replace(block)) };
        }
        is_kept
    }

    /// Whether no more blocks are kept.
    #[inline(always)]
    pub(super) fn is_full(&self) -> bool {
        self.bytes.get() >= MAX_BYTES
    }

    /// Frees all blocks; returns the memory that they took.
    pub(super) fn free(&self) -> usize {
        let mut freed = 0;
        for size in SIZES {
            while let Some(block) = self.take(size) {
                // SAFETY: `keep` was promised this layout.
                unsafe {
                    std::alloc::dealloc(block, Layout::from_size_align_unchecked(size, ffi::SYS_MIN_ALIGN))
                };
                freed += shoal_base::memory::taken(size);
            }
        }
        debug_assert_eq!(self.bytes.get(), 0, "a list of kept blocks was cut short");
        freed
    }
}

impl Drop for Recycled {
    fn drop(&mut self) {
        self.free();
    }
}
