//! Memory straight from the system, for the allocator.

use windows_sys::Win32::System::Memory::{
    MEM_COMMIT, MEM_RELEASE, MEM_RESERVE, MEM_RESET, PAGE_READWRITE, VirtualAlloc, VirtualFree,
};

#[cold]
pub fn map(size: usize) -> *mut u8 {
    // SAFETY: the system chooses an unused address.
    unsafe { VirtualAlloc(std::ptr::null(), size, MEM_RESERVE | MEM_COMMIT, PAGE_READWRITE) }.cast()
}

/// # Safety
/// As on Linux.
#[cold]
pub unsafe fn unmap(at: *mut u8, _: usize) {
    // SAFETY: the block is from `map`, and is not used again.
    unsafe { VirtualFree(at.cast(), 0, MEM_RELEASE) };
}

/// # Safety
/// As on Linux.
pub unsafe fn remap(_: *mut u8, _: usize, _: usize) -> Option<*mut u8> {
    None
}

/// # Safety
/// As on Linux.
pub unsafe fn discard(at: *mut u8, len: usize) {
    // SAFETY: the caller owns these pages, and gives up their contents.
    unsafe { VirtualAlloc(at.cast(), len, MEM_RESET, PAGE_READWRITE) };
}
