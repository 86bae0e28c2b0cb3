//! What macOS has in its own way. `linux/` describes each name.

use super::MemoryUse;
use std::ffi::c_char;
use std::time::{Duration, UNIX_EPOCH};

pub const MULTIPLEXING_API: &str = "kqueue";

pub const UNSUPPORTED_DIRECTIVES: &[&str] = &["oom-score-adj", "oom-score-adj-values", "supervised"];
pub const UNSUPPORTED: &str = "this is not supported on macOS";

/// Unlike Linux's clock of this name, it runs on while the machine sleeps.
pub(super) const UPTIME_CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC_RAW;

pub fn memory_use() -> Option<MemoryUse> {
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut usage: libc::rusage_info_v0 = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is the struct that the call fills in for this version.
    if unsafe { libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, (&raw mut usage).cast()) } != 0 {
        return None;
    }
    // The footprint leaves out the pages of files, but counts those that were compressed or swapped out.
    let (resident, data) = (usage.ri_resident_size as usize, usage.ri_phys_footprint as usize);
    Some(MemoryUse { resident, resident_data: data.min(resident), mapped_data: data })
}

pub fn process_age(pid: u32) -> Option<Duration> {
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut info: libc::proc_bsdinfo = unsafe { std::mem::zeroed() };
    let (pid, len) = (pid.try_into().ok()?, size_of_val(&info) as i32);
    // SAFETY: the call writes at most `len` bytes to `info`.
    let written = unsafe { libc::proc_pidinfo(pid, libc::PROC_PIDTBSDINFO, 0, (&raw mut info).cast(), len) };
    let started = UNIX_EPOCH + Duration::from_secs(info.pbi_start_tvsec);
    (written == len && info.pbi_status != libc::SZOMB).then(|| started.elapsed().unwrap_or_default())
}

pub(super) unsafe fn first_argument_and_environment() -> (*mut c_char, *mut *mut c_char) {
    // SAFETY: the loader sets both lists, which end with null, before any code of the program runs.
    unsafe { (**libc::_NSGetArgv(), *libc::_NSGetEnviron()) }
}
