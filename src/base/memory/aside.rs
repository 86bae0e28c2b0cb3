//! Memory that is in use but does not count against `maxmemory`: replies, traffic between nodes, and scripts.
//!
//! Evicting keys frees none of it, so a few slow readers would otherwise empty the cache. A buffer is marked when it
//! is allocated, and stays set aside until it is freed, whoever owns it by then. Memory in small pieces is declared
//! with an [`Aside`] instead.
//!
//! Invariant: memory is set aside before it is counted as used, and until it is no longer counted. Other threads
//! may evict at any moment.

use std::cell::Cell;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

/// Smaller buffers are not marked, so that freeing a small block costs nothing more.
pub(super) const MIN_BYTES: usize = 16 << 10;
const BUCKETS: usize = 4096;

/// The addresses of marked buffers, and zeros. A buffer whose bucket is full is not set aside.
static MARKED: [[AtomicUsize; 8]; BUCKETS] = [const { [const { AtomicUsize::new(0) }; 8] }; BUCKETS];
static BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_MARKING: Cell<bool> = const { Cell::new(false) };
}

/// The bytes that are set aside.
#[inline]
pub fn bytes_aside() -> usize {
    BYTES.load(Acquire)
}

/// Calls `allocate`, and sets the large blocks that it allocates aside. They must not become part of a value.
#[inline]
pub fn aside<R>(allocate: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_MARKING.set(self.0);
        }
    }
    let _restore = Restore(IS_MARKING.replace(true));
    allocate()
}

/// Sets a `buffer` aside that may not have been allocated within [`aside`].
#[inline]
pub fn set_aside(mut buffer: Vec<u8>) -> Vec<u8> {
    // Another allocator would never remove the mark.
    if buffer.capacity() >= MIN_BYTES && super::is_dedicated() {
        let (block, bytes) = (buffer.as_mut_ptr(), super::taken(buffer.capacity()));
        let _earlier = unmark(block, bytes);
        mark(block, bytes);
    }
    buffer
}

/// Sets a number of bytes aside until it is dropped.
#[derive(Default)]
pub struct Aside(Cell<usize>);

impl Aside {
    /// How many bytes.
    pub fn bytes(&self) -> usize {
        self.0.get()
    }

    /// Changes the number of bytes.
    pub fn set(&self, bytes: usize) {
        let before = self.0.replace(bytes);
        if before != bytes {
            BYTES.fetch_add(bytes.wrapping_sub(before), AcqRel);
        }
    }
}

impl Drop for Aside {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Whether the calling thread is within [`aside`].
pub(super) fn is_marking() -> bool {
    IS_MARKING.get()
}

fn bucket(block: *mut u8) -> &'static [AtomicUsize; 8] {
    let hash = (block.addr() as u64 >> 12).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    &MARKED[(hash >> (u64::BITS - BUCKETS.ilog2())) as usize]
}

/// Sets a block of `bytes` aside.
pub(super) fn mark(block: *mut u8, bytes: usize) {
    if bucket(block).iter().any(|slot| slot.compare_exchange(0, block.addr(), Relaxed, Relaxed).is_ok()) {
        BYTES.fetch_add(bytes, AcqRel);
    }
}

/// Removes the mark of a block of `bytes`, if it has one. The bytes stay set aside until the result is dropped.
pub(super) fn unmark(block: *mut u8, bytes: usize) -> Option<Aside> {
    bucket(block).iter().find(|slot| slot.load(Relaxed) == block.addr())?.store(0, Release);
    Some(Aside(Cell::new(bytes)))
}
