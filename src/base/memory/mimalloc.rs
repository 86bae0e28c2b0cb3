//! The allocator of the binary, and what it tells about its pages.
//!
//! In mimalloc 2 each thread has a heap: segments of 32 MB, cut into pages for blocks of one size. Only a heap's thread
//! may look at its pages, frees a page once it is empty, and returns the free parts of a segment to the system. Empty
//! segments go to *arenas* that all threads share. The segments of a thread that has ended are *abandoned*, until a thread
//! that needs one, or the main thread, adopts them.

mod mapped;

use super::Occupancy;
use crate::os::{self, pages};
use ::mimalloc::MiMalloc;
use libmimalloc_sys as mi;
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, Ordering};

/// The version whose options and segments are described here.
const KNOWN_VERSION: i32 = 20302;
const SEGMENT_BYTES: usize = 32 << 20;
/// Options that the bindings have no names for.
const PURGE_DELAY: mi::mi_option_t = 15;
const ARENA_PURGE_MULT: mi::mi_option_t = 24;
const PURGE_EXTEND_DELAY: mi::mi_option_t = 25;
const GENERIC_COLLECT: mi::mi_option_t = 36;

/// A page is sparse if at most this percentage of its blocks is in use.
const SPARSE_PERCENT: usize = 85;
/// A block of this size is returned to the system part by part while it is copied to a larger one.
const HUGE_BYTES: usize = 16 << 20;
const COPIED_AT_ONCE: usize = 1 << 20;
const WORD_BYTES: usize = size_of::<usize>();

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    /// Returns the free parts of a segment of the calling thread to the system. The public interface does that only for
    /// all segments at once, which takes 0.1 s for a gigabyte.
    fn _mi_segment_collect(segment: *mut c_void, force: bool);
}

/// mimalloc, but a huge block that grows is not resident twice, and a process with little memory keeps no large free blocks.
pub struct Mimalloc;

// SAFETY: a block's layout tells whether it is mimalloc's or mapped, and `realloc` keeps their contents.
unsafe impl GlobalAlloc for Mimalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if mapped::takes(layout.size(), layout.align()) {
            return pages::map(layout.size());
        }
        // Asking for no alignment saves a third of the instructions.
        // SAFETY: the caller's contract is the same, and all blocks have the alignment of a word.
        unsafe {
            if layout.align() <= WORD_BYTES {
                mi::mi_malloc(layout.size()).cast()
            } else {
                MiMalloc.alloc(layout)
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if mapped::takes(layout.size(), layout.align()) {
            return pages::map(layout.size());
        }
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller's contract is the same.
        unsafe {
            if mapped::takes(layout.size(), layout.align()) {
                pages::unmap(at, layout.size())
            } else {
                MiMalloc.dealloc(at, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller's contract is the same, and the block is live.
        unsafe {
            if mapped::takes(layout.size().max(size), layout.align()) {
                return mapped::resize(at, layout, size);
            }
            if layout.size() >= HUGE_BYTES && size > mi::mi_usable_size(at.cast()) {
                return grow_huge(at, layout, size);
            }
            MiMalloc.realloc(at, layout, size)
        }
    }
}

/// # Safety
/// As for [`GlobalAlloc::realloc`], and `size` must not be less than before.
#[cold]
unsafe fn grow_huge(old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    let page = os::page_bytes();
    // SAFETY: both blocks have the bytes that are copied. Only whole pages within the copied part of the old block lose
    // their contents, and that block is freed next.
    unsafe {
        let new = MiMalloc.alloc(Layout::from_size_align_unchecked(size, layout.align()));
        if new.is_null() {
            return new;
        }
        for done in (0..layout.size()).step_by(COPIED_AT_ONCE) {
            let (from, len) = (old.add(done), COPIED_AT_ONCE.min(layout.size() - done));
            new.add(done).copy_from_nonoverlapping(from, len);
            let skipped = from.align_offset(page).min(len);
            pages::discard(from.add(skipped), (len - skipped) / page * page);
        }
        MiMalloc.dealloc(old, layout);
        new
    }
}

impl Mimalloc {
    /// Lets the node of this process defragment its memory, and store huge strings where they have arrived.
    ///
    /// # Safety
    /// The global allocator must be `Counting<Mimalloc>`, no other thread may run yet, and no block may have 256 KB.
    pub unsafe fn install() {
        // SAFETY: the caller's promise.
        unsafe { mapped::begin() };
        IS_INSTALLED.store(true, Ordering::Relaxed);
        if !is_known() {
            return;
        }
        // The next large request needs the pages that the last one has freed, and a page fault costs more than filling its
        // page. But a small process has none to spare, and a longer delay lengthens the pauses after mass deletes.
        let delay_ms = if super::system_limit() > mapped::MAX_LIMIT_BYTES { 40 } else { 10 };
        // SAFETY: these are options of this version, and no other thread reads them.
        unsafe {
            mi::mi_option_set(PURGE_DELAY, delay_ms);
            // The delay runs from the first free page of a segment, so that they do not add up to a long pause.
            mi::mi_option_set(PURGE_EXTEND_DELAY, 0);
            // Whichever thread finds the arenas due empties them. After a second, the main thread has done that.
            mi::mi_option_set(ARENA_PURGE_MULT, 1000 / delay_ms);
            // A thread would visit all its pages after every hundredth call of `take_back`.
            mi::mi_option_set(GENERIC_COLLECT, 1_000_000);
        }
    }
}

fn is_known() -> bool {
    // SAFETY: the call returns a number.
    cfg!(target_pointer_width = "64") && unsafe { mi::mi_version() } == KNOWN_VERSION
}

/// Whether [`Mimalloc::install`] was called.
pub(super) fn is_installed() -> bool {
    IS_INSTALLED.load(Ordering::Relaxed)
}

/// The heap of whichever thread calls its methods.
#[derive(Clone, Copy)]
pub struct Heap(());

struct Survey<'a> {
    found: Occupancy,
    /// The pages seen so far, and how many an earlier attempt has seen.
    pages: usize,
    seen_before: usize,
    /// The segment of the last page, and whether segments can be returned one by one.
    segment: usize,
    is_known: bool,
    is_time_up: &'a mut dyn FnMut() -> bool,
}

impl Heap {
    /// The heap, unless the process has another allocator.
    pub fn installed() -> Option<Heap> {
        is_installed().then_some(Heap(()))
    }

    /// Whether `within` lies in a sparse page of the calling thread, other than the one that it allocates from.
    ///
    /// # Safety
    /// `within` must point into a live block of mimalloc, of at most 64 KB.
    pub unsafe fn is_sparse(within: *const u8) -> bool {
        // SAFETY: the block is live, so its page is. The first call reads only the page's heap, atomically; the
        // second reads what no other thread changes in a page of this one.
        unsafe {
            let heap = mi::mi_heap_get_default();
            mi::mi_heap_contains_block(heap, within.cast())
                && mi::mi_unsafe_heap_page_is_under_utilized(heap, within.cast_mut().cast(), SPARSE_PERCENT)
        }
    }

    /// Returns the free parts of the heap's segments to the system, and measures its pages.
    ///
    /// If time is up before the end, returns the number of pages seen, which the next attempt gets as `seen_before`.
    /// mimalloc cannot resume a visit; so that attempt passes those pages again, which is quick, and gets further.
    pub fn survey(
        self,
        seen_before: usize,
        is_time_up: &mut dyn FnMut() -> bool,
    ) -> Result<Occupancy, usize> {
        let (found, is_known) = (Occupancy::default(), is_known());
        let mut survey = Survey { found, pages: 0, seen_before, segment: 0, is_known, is_time_up };
        // SAFETY: it is the calling thread's heap, and `visit_page` gets the argument that it expects.
        let is_complete = unsafe {
            if !is_known {
                mi::mi_collect(true);
            }
            let argument = (&raw mut survey).cast();
            mi::mi_heap_visit_blocks(mi::mi_heap_get_default(), false, Some(visit_page), argument)
        };
        // The visit of a heap without pages fails.
        if is_complete || survey.pages == 0 { Ok(survey.found) } else { Err(survey.pages) }
    }

    /// Returns the arenas' free memory to the system, and that of abandoned segments. This takes long.
    pub fn purge_shared(self) {
        // SAFETY: the heap is new, so nothing is allocated in it. Collecting the main thread's own would adopt segments.
        unsafe {
            let empty = mi::mi_heap_new();
            mi::mi_heap_collect(empty, true);
            mi::mi_heap_delete(empty);
        }
    }

    /// On the main thread, makes all abandoned segments part of its heap. This takes long.
    pub fn adopt_abandoned(self) {
        // SAFETY: any thread may call this at any time.
        unsafe { mi::mi_collect(true) }
    }
}

/// # Safety
/// `area` must describe a page of the calling thread, and `survey` must be a [`Survey`] that nothing else borrows.
unsafe extern "C" fn visit_page(
    _: *const mi::mi_heap_t,
    area: *const mi::mi_heap_area_t,
    _: *mut c_void,
    _: usize,
    survey: *mut c_void,
) -> bool {
    /// Pages between two looks at the clock.
    const PAGES_PER_LOOK: usize = 64;
    // SAFETY: the caller's promise.
    let (page, survey) = unsafe { (&*area, &mut *survey.cast::<Survey>()) };
    let used = page.used * page.full_block_size;
    survey.found.used += used;
    if page.committed == page.reserved && used <= page.committed / 100 * SPARSE_PERCENT {
        survey.found.holes += page.committed - used;
    }
    survey.pages += 1;
    let segment = page.blocks.map_addr(|address| (address - 1) & !(SEGMENT_BYTES - 1));
    let is_other = std::mem::replace(&mut survey.segment, segment.addr()) != segment.addr();
    if is_other && survey.is_known {
        // SAFETY: in this version, that is the page's segment, and so the calling thread's. No page is changed.
        unsafe { _mi_segment_collect(segment, true) };
    }
    let looks =
        survey.pages > survey.seen_before && (is_other || survey.pages.is_multiple_of(PAGES_PER_LOOK));
    !(looks && (survey.is_time_up)())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another version works, but returns memory in long pauses. Read its options and segments, then name it here.
    #[test]
    fn the_version_is_the_known_one() {
        assert!(is_known());
    }

    #[test]
    fn a_huge_block_keeps_its_contents_when_it_grows() {
        let (before, after) = (HUGE_BYTES + 12_345, 3 * HUGE_BYTES);
        let layout = |size| Layout::from_size_align(size, 1).unwrap();
        let bytes = Vec::from_iter(0..251_u8).repeat(before / 251 + 1);
        // SAFETY: the block is used within its size, and freed with its layout.
        unsafe {
            let block = Mimalloc.alloc(layout(before));
            block.copy_from_nonoverlapping(bytes.as_ptr(), before);
            let block = Mimalloc.realloc(block, layout(before), after);
            assert!(std::slice::from_raw_parts(block, before) == &bytes[..before]);
            Mimalloc.dealloc(block, layout(after));
        }
    }
}
