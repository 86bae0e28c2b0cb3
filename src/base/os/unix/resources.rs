//! Clocks, CPU time, memory and descriptors.

use crate::os::{self, CpuOf, LocalTime};
use std::ffi::{CStr, c_char};
use std::sync::LazyLock;
use std::time::Duration;

/// The time since the machine started, in ns. [`Instant`](std::time::Instant) stops while the machine sleeps,
/// so a lease would last too long; also, its arithmetic costs as much as reading the clock, which happens for
/// every command.
#[inline]
pub fn uptime_ns() -> u64 {
    clock_ns(os::UPTIME_CLOCK)
}

/// The time for which this thread has run, in ns. Unlike that of `getrusage`, it is exact between the scheduler's ticks.
pub fn thread_cpu_ns() -> u64 {
    clock_ns(libc::CLOCK_THREAD_CPUTIME_ID)
}

#[inline(always)]
fn clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing; both clocks always exist, so the call cannot fail.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The date and time in the machine's zone, which only the C library knows.
pub fn local_time(unix_s: u64) -> LocalTime {
    // SAFETY: a tm is plain data, valid when zeroed, and both arguments live through the call.
    let at = unsafe {
        let mut at = std::mem::zeroed();
        libc::localtime_r(&(unix_s as _), &mut at);
        at
    };
    LocalTime {
        year: 1900 + at.tm_year,
        month: at.tm_mon + 1,
        day: at.tm_mday,
        hour: at.tm_hour,
        minute: at.tm_min,
        second: at.tm_sec,
        offset_s: at.tm_gmtoff as _,
    }
}

/// CPU time spent in the kernel, and in user space.
pub fn cpu_times(of: CpuOf) -> (Duration, Duration) {
    let who = match of {
        CpuOf::Process => libc::RUSAGE_SELF,
        #[cfg(target_os = "linux")]
        CpuOf::Thread => libc::RUSAGE_THREAD,
        // Its `getrusage` knows no threads, so all counts as user time.
        #[cfg(target_os = "macos")]
        CpuOf::Thread => return (Duration::ZERO, Duration::from_nanos(thread_cpu_ns())),
        CpuOf::Children => libc::RUSAGE_CHILDREN,
    };
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is a struct of the type the call fills in.
    if unsafe { libc::getrusage(who, &mut usage) } != 0 {
        return Default::default();
    }
    let time = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    (time(usage.ru_stime), time(usage.ru_utime))
}

/// The system's name, release and machine, as `uname` prints them.
pub fn system() -> &'static str {
    static SYSTEM: LazyLock<String> = LazyLock::new(|| {
        // SAFETY: the struct consists of arrays of characters. Each ends with a NUL, before the call and after it.
        unsafe {
            let mut names: libc::utsname = std::mem::zeroed();
            libc::uname(&mut names);
            let text = |name: &[c_char]| CStr::from_ptr(name.as_ptr()).to_string_lossy().into_owned();
            format!("{} {} {}", text(&names.sysname), text(&names.release), std::env::consts::ARCH)
        }
    });
    &SYSTEM
}

/// The size of a page of memory.
pub fn page_bytes() -> usize {
    setting(libc::_SC_PAGESIZE)
}

/// The machine's memory, in bytes.
pub fn machine_memory() -> usize {
    setting(libc::_SC_PHYS_PAGES) * page_bytes()
}

/// Raises the process's limit of open descriptors towards `wanted`, as far as the system allows, and returns
/// the limit.
pub fn raise_descriptor_limit(wanted: u64) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a struct of the type the call fills in.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } != 0 {
        return u64::MAX;
    }
    if limit.rlim_cur >= wanted {
        return limit.rlim_cur;
    }
    for maximum in [limit.rlim_max.max(wanted), limit.rlim_max] {
        let raised = libc::rlimit { rlim_cur: wanted.min(maximum), rlim_max: maximum };
        // SAFETY: the call only reads `raised`.
        if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raised) } == 0 {
            return raised.rlim_cur;
        }
    }
    limit.rlim_cur
}

/// A system setting, by its `sysconf` number.
fn setting(name: libc::c_int) -> usize {
    // SAFETY: the call takes a number and returns a number.
    usize::try_from(unsafe { libc::sysconf(name) }).unwrap_or(0)
}
