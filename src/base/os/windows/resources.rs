//! Clocks, CPU time and memory.

use super::check;
use crate::os::{CpuOf, LocalTime, MemoryUse};
use std::os::windows::io::{AsRawHandle, HandleOrNull, OwnedHandle};
use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};
use windows_sys::Win32::Foundation::{FALSE, FILETIME, STILL_ACTIVE, SYSTEMTIME};
use windows_sys::Win32::Storage::FileSystem::FileTimeToLocalFileTime;
use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
use windows_sys::Win32::System::SystemInformation::{GetTickCount64, GlobalMemoryStatusEx, MEMORYSTATUSEX};
use windows_sys::Win32::System::Threading::{
    GetCurrentProcess, GetCurrentThread, GetExitCodeProcess, GetProcessTimes, GetThreadTimes, OpenProcess,
    PROCESS_QUERY_LIMITED_INFORMATION,
};
use windows_sys::Win32::System::Time::FileTimeToSystemTime;

/// The unit of a `FILETIME`.
const TICKS_PER_SECOND: u64 = 10_000_000;
/// Dates count from 1601.
const UNIX_EPOCH_S: u64 = 11_644_473_600;

/// The time since the machine started, in ns. Here [`Instant`] reads the performance counter, which includes sleep.
pub fn uptime_ns() -> u64 {
    // SAFETY: the call has no arguments.
    static FIRST: LazyLock<(Instant, u64)> = LazyLock::new(|| (Instant::now(), unsafe { GetTickCount64() }));
    let (first, uptime_ms) = *FIRST;
    uptime_ms * 1_000_000 + first.elapsed().as_nanos() as u64
}

/// It advances by ticks of the scheduler, of about 16 ms.
pub fn thread_cpu_ns() -> u64 {
    let (kernel, user) = cpu_times(CpuOf::Thread);
    (kernel + user).as_nanos() as u64
}

/// CPU time spent in the kernel, and in user space. That of children is not recorded.
pub fn cpu_times(of: CpuOf) -> (Duration, Duration) {
    let [start, end, kernel, user] = &mut [FILETIME::default(); 4];
    // SAFETY: both handles are always valid, and the calls fill in the four times.
    unsafe {
        match of {
            CpuOf::Process => GetProcessTimes(GetCurrentProcess(), start, end, kernel, user),
            CpuOf::Thread => GetThreadTimes(GetCurrentThread(), start, end, kernel, user),
            CpuOf::Children => return Default::default(),
        }
    };
    (duration(kernel), duration(user))
}

pub fn process_age(pid: u32) -> Option<Duration> {
    let [start, end, kernel, user] = &mut [FILETIME::default(); 4];
    let mut code = 0;
    // SAFETY: the first call returns null or a handle that is ours to close. The others fill in their arguments.
    unsafe {
        let process =
            HandleOrNull::from_raw_handle(OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, FALSE, pid));
        let process = OwnedHandle::try_from(process).ok()?;
        check(GetProcessTimes(process.as_raw_handle(), start, end, kernel, user)).ok()?;
        check(GetExitCodeProcess(process.as_raw_handle(), &mut code)).ok()?;
    }
    let started = UNIX_EPOCH + duration(start).saturating_sub(Duration::from_secs(UNIX_EPOCH_S));
    (code == STILL_ACTIVE as u32).then(|| started.elapsed().unwrap_or_default())
}

pub fn local_time(unix_s: u64) -> LocalTime {
    let ticks = (UNIX_EPOCH_S + unix_s) * TICKS_PER_SECOND;
    let utc = FILETIME { dwLowDateTime: ticks as u32, dwHighDateTime: (ticks >> 32) as u32 };
    let (mut local, mut at) = (utc, SYSTEMTIME::default());
    // SAFETY: each call reads one struct and fills in the other.
    unsafe {
        FileTimeToLocalFileTime(&utc, &mut local);
        FileTimeToSystemTime(&local, &mut at);
    }
    LocalTime {
        year: at.wYear.into(),
        month: at.wMonth.into(),
        day: at.wDay.into(),
        hour: at.wHour.into(),
        minute: at.wMinute.into(),
        second: at.wSecond.into(),
        offset_s: duration(&local).as_secs() as i64 - duration(&utc).as_secs() as i64,
    }
}

fn duration(time: &FILETIME) -> Duration {
    let ticks = u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime);
    Duration::new(ticks / TICKS_PER_SECOND, (ticks % TICKS_PER_SECOND) as u32 * 100)
}

/// The system's name and machine.
pub fn system() -> &'static str {
    static SYSTEM: LazyLock<String> = LazyLock::new(|| format!("Windows {}", std::env::consts::ARCH));
    &SYSTEM
}

/// It is the same on all processors that Windows runs on.
#[cfg(feature = "mimalloc")]
pub fn page_bytes() -> usize {
    4096
}

/// The machine's memory, in bytes.
pub fn machine_memory() -> usize {
    let mut status = MEMORYSTATUSEX { dwLength: size_of::<MEMORYSTATUSEX>() as u32, ..Default::default() };
    // SAFETY: `status` is a struct of the type the call fills in, and has its length.
    unsafe { GlobalMemoryStatusEx(&mut status) };
    status.ullTotalPhys as usize
}

pub fn memory_use() -> Option<MemoryUse> {
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let len = size_of_val(&counters) as u32;
    // SAFETY: the call writes at most `len` bytes to `counters`.
    check(unsafe { K32GetProcessMemoryInfo(GetCurrentProcess(), &mut counters, len) }).ok()?;
    let (resident, committed) = (counters.WorkingSetSize, counters.PagefileUsage);
    Some(MemoryUse { resident, resident_data: committed.min(resident), mapped_data: committed })
}

/// The limit of open handles, which is fixed.
pub fn raise_descriptor_limit(_wanted: u64) -> u64 {
    1 << 24
}
