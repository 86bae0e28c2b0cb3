//! Counts how much memory the process has allocated, with a wrapper around the allocator.
//!
//! The binary installs [`Counting`] around mimalloc, so that `used_memory` and `maxmemory` refer to the
//! memory really taken, including rounding to size classes. Each thread counts separately and adds to the
//! common sum in steps, so the count costs no contention and is exact to [`STEP`] bytes per thread, plus the [slack](set_slack) of a worker.
//!
//! | memory that `maxmemory` would miss | is bounded in |
//! |---|---|
//! | input | `memory/upload.rs`, `connection/turn.rs` |
//! | a large request's copies | `engine/admit/process.rs` |
//! | what a command makes of large values | `engine/keys/grants.rs` |
//! | distributed transactions | `transaction/attempt/memory.rs`, `transaction/participant/copy.rs`, `transaction/participant/vote.rs` |
//! | tables that double | `memory/doubling.rs` |
//! | replies to many blocked readers | `engine/run/blocking.rs` |
//! | answers of other nodes | `routing/size.rs` |
//! | unread replies and queued commands | `state/clients/limits.rs` |
//! | feeds of external replicas | `export/limits.rs` |
//! | messages that are yet to be encoded for other nodes | `engine/settle/messages.rs`, `state/pubsub/outbox.rs` |
//! | what a primary sends | `replication/follower.rs` |

mod aside;
mod doubling;
mod limit;
mod line;
#[cfg_attr(not(feature = "mimalloc"), path = "memory/absent.rs")]
mod mimalloc;
mod permit;
mod reserve;
mod room;
mod unallocated;
mod upload;

pub use self::mimalloc::Heap;
#[cfg(feature = "mimalloc")]
pub use self::mimalloc::Mimalloc;
pub use aside::{Aside, aside, bytes_aside, set_aside};
pub use doubling::{list_growth, table_growth};
pub use limit::{
    ALWAYS_ALLOWED, Growth, cuts_reply, is_crowded, refresh_allowed, reserve_replies, system_limit,
};

pub use line::{Line, Precedence, Verdict, is_awaited, wake_first};
pub use permit::{
    CHANGES, MESSAGES, MIN_WINDOW_BYTES, Permit, REPLIES, SMALL_REPLY_BYTES, bytes_in_permits, fills_window,
    guess_replies, is_backed_up, is_beyond_budget, is_overdrawn, is_taken_by_others, window,
};

pub use reserve::{
    SMALL_BYTES, extend_capacity, is_critical, is_pressed, is_short, is_used_up, size_reserve, used_leaving,
};

pub use room::{Copies, For, fits, has_room, may_copy, room};
pub use unallocated::Unallocated;
pub use upload::Upload;

use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// A thread reports once its count differs by this many bytes.
const STEP: i64 = 8 * 1024;

static IS_DEDICATED: AtomicBool = AtomicBool::new(false);
static USED: AtomicI64 = AtomicI64::new(0);
static ALLOCATED: AtomicU64 = AtomicU64::new(0);
/// For each thread with slack, the bytes that are not in [`USED`] yet.
static HELD: Mutex<Vec<&AtomicI64>> = Mutex::new(Vec::new());
static SLACK: CachePadded<AtomicU64> = CachePadded::new(AtomicU64::new(0));
/// How often all threads were asked to return their free memory to the system.
static PURGES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static UNREPORTED: Cell<i64> = const { Cell::new(0) };
    static REPORTED: Cell<i64> = const { Cell::new(0) };
    /// Its part of [`HELD`], if it has slack.
    static OWN_HELD: Cell<Option<&'static AtomicI64>> = const { Cell::new(None) };
}

/// The memory of a heap's pages, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Occupancy {
    /// What is allocated.
    pub used: usize,
    /// The free blocks of sparse pages.
    pub holes: usize,
}

/// Declares that the process is one node and nothing else, with [`Counting`] as its allocator: all its memory counts against
/// `maxmemory`. Any other node counts the memory of its databases.
pub fn dedicate() {
    IS_DEDICATED.store(true, Ordering::Relaxed);
}

/// Whether [`dedicate`] was called.
pub fn is_dedicated() -> bool {
    IS_DEDICATED.load(Ordering::Relaxed)
}

/// Bytes allocated by the process; 0 if [`Counting`] is not the global allocator.
#[inline]
pub fn used() -> usize {
    usize::try_from(USED.load(Ordering::Relaxed)).unwrap_or(0)
}

/// The sum of all rises of [`used`]. It shows each copy of a large value, but no small block that is freed at once.
pub fn allocated() -> u64 {
    ALLOCATED.load(Ordering::Relaxed)
}

/// Bytes that count against `maxmemory`: those in use that are not [set aside](aside()).
#[inline]
pub fn counted() -> usize {
    // Another thread may allocate or free a buffer between two of these readings.
    let (before, used) = (bytes_aside(), used_and_unreported());
    used.saturating_sub(before.max(bytes_aside()))
}

/// Bytes allocated by the process, including what this thread has not reported yet.
#[inline]
pub(crate) fn used_and_unreported() -> usize {
    let unreported = UNREPORTED.try_with(Cell::get).unwrap_or(0);
    usize::try_from(
        USED.load(Ordering::Relaxed)
            + unreported
            + OWN_HELD.get().map_or(0, |held| held.load(Ordering::Relaxed)),
    )
    .unwrap_or(0)
}

/// Reports this thread's count, for a caller that needs an exact figure now.
pub fn report() {
    let unreported = UNREPORTED.try_with(|unreported| unreported.replace(0)).unwrap_or(0);
    add(unreported, 0);
}

/// Gives the calling thread [slack](set_slack).  It has to last as long as the node.
pub fn use_slack() {
    if is_dedicated() {
        let held: &AtomicI64 = Box::leak(Box::new(CachePadded::new(AtomicI64::new(0))));
        HELD.lock().push(held);
        OWN_HELD.set(Some(held));
    }
}

/// [`report`], and adds what all threads hold within their slack.
pub fn report_all() {
    report();
    let all = HELD.lock();
    publish(
        all.iter()
            .filter(|held| held.load(Ordering::Relaxed) != 0)
            .map(|held| held.swap(0, Ordering::Relaxed))
            .sum(),
    );
}

/// Lets each thread that [uses slack](use_slack) keep so many `bytes` out of the common sum. One that frees about as much as it
/// allocates then hardly ever writes to that sum, which all requests read under `maxmemory`.
pub fn set_slack(bytes: usize) {
    if SLACK.load(Ordering::Relaxed) != bytes as u64 {
        SLACK.store(bytes as u64, Ordering::Relaxed);
    }
}

#[inline(never)]
fn add_step(bytes: i64) {
    add(bytes, SLACK.load(Ordering::Relaxed));
}

fn add(mut bytes: i64, slack: u64) {
    REPORTED.set(REPORTED.get().wrapping_add(bytes));
    if let Some(held) = OWN_HELD.get() {
        if (held.fetch_add(bytes, Ordering::Relaxed) + bytes).unsigned_abs() <= slack {
            return;
        }
        bytes = held.swap(0, Ordering::Relaxed);
    }
    publish(bytes);
}

fn publish(bytes: i64) {
    let before = USED.fetch_add(bytes, Ordering::Relaxed);
    if bytes > 0 {
        reserve::note_allocated(ALLOCATED.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64);
    }
    reserve::note_used(usize::try_from(before + bytes).unwrap_or(0));
}

/// Bytes that this thread has allocated, less those it has freed, whichever thread allocated them. The
/// difference between two calls shows the memory taken in between.
pub fn of_thread() -> i64 {
    let reported = REPORTED.try_with(Cell::get).unwrap_or(0);
    reported.wrapping_add(UNREPORTED.try_with(Cell::get).unwrap_or(0))
}

/// Has the allocator take note of what other threads have freed of the calling thread's memory. mimalloc does that at
/// every hundredth allocation of more than a kilobyte, however much it is by then, and has no call for it.
pub fn take_back() {
    for _ in 0..100 {
        std::hint::black_box(Vec::<u8>::with_capacity(2048));
    }
}

/// Has every thread of a node return free memory.
pub fn purge() {
    PURGES.fetch_add(1, Ordering::Relaxed);
}

/// How often [`purge`] was called.
pub fn purges() -> u64 {
    PURGES.load(Ordering::Relaxed)
}

/// An allocator that counts what `A` hands out.
pub struct Counting<A>(pub A);

#[inline]
fn count(bytes: i64) {
    // The counter of an ending thread is already gone; what the thread frees then does not matter.
    let _ = UNREPORTED.try_with(|unreported| {
        let sum = unreported.get() + bytes;
        if sum.abs() < STEP {
            unreported.set(sum);
        } else {
            unreported.set(0);
            add_step(sum);
        }
    });
}

/// The memory that an allocation of `size` bytes takes. mimalloc has size classes in steps of 16 bytes up to 64, then
/// four for each doubling up to 64 KB. A larger block takes whole pages.
#[inline]
pub const fn taken(size: usize) -> usize {
    let step = match size {
        0..=8 => 8,
        9..=64 => 16,
        65..=0x1_0000 => 1usize << (size - 1).ilog2() >> 2,
        _ => 4096,
    };
    (size + step - 1) & !(step - 1)
}

/// Counts a new `block` of `size` bytes unless it is null, and returns it.
#[inline]
fn count_new(block: *mut u8, size: usize, is_aside: impl FnOnce() -> bool) -> *mut u8 {
    if !block.is_null() {
        if size >= aside::MIN_BYTES && is_aside() {
            aside::mark(block, taken(size));
        }
        count(taken(size) as i64);
    }
    block
}

/// Removes the mark of a block that is about to be freed or moved.
#[inline]
fn unmark(block: *mut u8, size: usize) -> Option<Aside> {
    if size >= aside::MIN_BYTES { aside::unmark(block, taken(size)) } else { None }
}

impl<A: GlobalAlloc> Counting<A> {
    /// # Safety
    /// As for [`GlobalAlloc::dealloc`].
    #[inline(never)]
    unsafe fn dealloc_large(&self, at: *mut u8, layout: Layout) {
        let mark = unmark(at, layout.size());
        count(-(taken(layout.size()) as i64));
        drop(mark);
        // SAFETY: the caller upholds the contract of `A`.
        unsafe { self.0.dealloc(at, layout) }
    }
}

// SAFETY: every call is passed to `A` unchanged. Counting neither allocates nor panics.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Counting<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `A`.
        count_new(unsafe { self.0.alloc(layout) }, layout.size(), aside::is_marking)
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        if layout.size() >= aside::MIN_BYTES {
            // SAFETY: the contract is the same.
            return unsafe { self.dealloc_large(at, layout) };
        }
        count(-(taken(layout.size()) as i64));
        // SAFETY: the caller upholds the contract of `A`.
        unsafe { self.0.dealloc(at, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `A`.
        count_new(unsafe { self.0.alloc_zeroed(layout) }, layout.size(), aside::is_marking)
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let mark = unmark(at, layout.size());
        // SAFETY: the caller upholds the contract of `A`.
        let moved = unsafe { self.0.realloc(at, layout, size) };
        count(-(taken(layout.size()) as i64));
        if moved.is_null() {
            count_new(at, layout.size(), || mark.is_some());
        }
        count_new(moved, size, || mark.is_some() || aside::is_marking())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(feature = "mimalloc")]
    fn sizes_are_rounded_as_mimalloc_rounds_them() {
        for size in (1..70_000).chain((17..30).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1 << bits) + 1]))
        {
            // SAFETY: the call takes a number and returns a number.
            let class = unsafe { libmimalloc_sys::mi_good_size(size) };
            // Some machines have larger pages.
            assert!(taken(size) == class || size > 0x1_0000 && crate::os::page_bytes() != 4096, "{size}");
        }
        assert_eq!(taken(0), 0);
    }

    /// If a refused request for a petabyte stayed counted, all keys would be evicted for it.
    #[test]
    fn an_allocation_that_fails_is_not_counted() {
        let allocator = Counting(std::alloc::System);
        let (small, huge) = (Layout::new::<[u8; 64]>(), Layout::array::<u8>(1 << 60).unwrap());
        let before = of_thread();
        // SAFETY: no size is zero, and the one block is freed with its layout.
        unsafe {
            assert!(allocator.alloc(huge).is_null() && allocator.alloc_zeroed(huge).is_null());
            let block = allocator.alloc(small);
            assert!(allocator.realloc(block, small, huge.size()).is_null());
            assert_eq!(of_thread() - before, 64);
            allocator.dealloc(block, small);
        }
        assert_eq!(of_thread(), before);
    }
}
