//! All that differs between Linux, macOS and Windows. No other module names a system or its C library.
//!
//! Each system defines the same names, and `unix/` and `linux/` say what they mean. `fallback.rs` has what macOS and Windows do
//! in place of the things that only Linux has. This module knows no other part of Shoal.

#[cfg(not(any(target_os = "linux", target_os = "macos", windows)))]
compile_error!(
    "Shoal runs on Linux, macOS and Windows. On other systems, use a container: see the Dockerfile."
);

#[cfg(not(target_os = "linux"))]
mod fallback;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "macos")]
pub use {fallback::*, macos::*, unix::*};
#[cfg(windows)]
pub use {fallback::*, windows::*};
#[cfg(target_os = "linux")]
pub use {linux::*, unix::*};

/// Whose CPU time to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuOf {
    /// All threads of the process.
    Process,
    /// The calling thread.
    Thread,
    /// Ended child processes.
    Children,
}

/// The memory of this process, in bytes.
#[derive(Default)]
pub struct MemoryUse {
    pub resident: usize,
    /// The part of `resident` that is not mapped from files.
    pub resident_data: usize,
    /// What counts against `ulimit -d`.
    pub mapped_data: usize,
}

/// A date and time in the machine's zone. Months and days count from 1.
pub struct LocalTime {
    pub year: i32,
    pub month: i32,
    pub day: i32,
    pub hour: i32,
    pub minute: i32,
    pub second: i32,
    /// How far the zone is ahead of UTC.
    pub offset_s: i64,
}
