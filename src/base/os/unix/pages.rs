//! Memory straight from the system, for the allocator.

use std::ffi::c_void;

/// A block of zeros; null if there is no memory.
#[cold]
pub fn map(size: usize) -> *mut u8 {
    let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: the system chooses an unused address.
    block(unsafe { libc::mmap(std::ptr::null_mut(), size, access, flags, -1, 0) })
}

/// # Safety
/// The block must be a mapped one of this `size`, and must not be used again.
#[cold]
pub unsafe fn unmap(at: *mut u8, size: usize) {
    // SAFETY: the caller's promise.
    unsafe { libc::munmap(at.cast(), size) };
}

/// Resizes a block without copying it. `None` if the system cannot do that; null if there is no memory.
///
/// # Safety
/// The block must be a mapped one of this `size`. If another is returned, it must not be used again.
#[cfg(target_os = "linux")]
pub unsafe fn remap(at: *mut u8, size: usize, new_size: usize) -> Option<*mut u8> {
    // SAFETY: the caller's promise.
    Some(block(unsafe { libc::mremap(at.cast(), size, new_size, libc::MREMAP_MAYMOVE) }))
}

/// # Safety
/// As on Linux.
#[cfg(target_os = "macos")]
pub unsafe fn remap(_: *mut u8, _: usize, _: usize) -> Option<*mut u8> {
    None
}

/// Lets the system take back whole pages, which stay mapped.
///
/// # Safety
/// The caller must own these pages, whose contents are lost.
pub unsafe fn discard(at: *mut u8, len: usize) {
    // SAFETY: the caller's promise.
    unsafe { libc::madvise(at.cast(), len, libc::MADV_DONTNEED) };
}

fn block(mapped: *mut c_void) -> *mut u8 {
    if mapped == libc::MAP_FAILED { std::ptr::null_mut() } else { mapped.cast() }
}
