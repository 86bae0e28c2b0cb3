//! The memory that the process uses, and its limits.

use super::groups;
use crate::os::{MemoryUse, page_bytes};
use parking_lot::Mutex;
use std::io::{self, Read};

/// The memory of this process, if the system tells it.
pub fn memory_use() -> Option<MemoryUse> {
    // One read gets the whole line. `read_to_string` takes three more system calls, ten times a second.
    let mut line = [0; 256];
    let len = std::fs::File::open("/proc/self/statm").ok()?.read(&mut line).ok()?;
    let mut words = str::from_utf8(&line[..len]).ok()?.split(' ');
    let mut figures = [0; 6];
    for bytes in &mut figures {
        *bytes = words.next()?.parse::<usize>().ok()? * page_bytes();
    }
    let [_, resident, of_files, _, _, mapped_data] = figures;
    Some(MemoryUse { resident, resident_data: resident.saturating_sub(of_files), mapped_data })
}

/// The memory that the process may use, in bytes: the machine's with its swap space, unless a control group or a
/// resource limit allows less. Fails if that cannot be told just now.
pub fn allowed_memory() -> io::Result<usize> {
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut machine: libc::sysinfo = unsafe { std::mem::zeroed() };
    // SAFETY: `machine` is a struct of the type the call fills in.
    unsafe { libc::sysinfo(&mut machine) };
    let machine = (machine.totalram + machine.totalswap) as usize * machine.mem_unit as usize;
    // These count what is mapped: also stacks, and the allocator's segments of 32 MB however little they hold.
    let resources =
        mapping_limits().into_iter().flatten().map(|bytes| (bytes / 4 * 3).saturating_sub(64 << 20).max(1));
    let limits = resources.chain([machine, groups::memory_limit()?]);
    Ok(limits.filter(|bytes| *bytes > 0).min().unwrap_or(usize::MAX))
}

/// The limits of `ulimit -d` and `ulimit -v`, in bytes.
pub fn mapping_limits() -> [Option<usize>; 2] {
    [libc::RLIMIT_DATA, libc::RLIMIT_AS].map(|resource| {
        let mut limit = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: 0 };
        // SAFETY: `limit` is a struct of the type the call fills in.
        unsafe { libc::getrlimit(resource, &mut limit) };
        usize::try_from(limit.rlim_cur).ok().filter(|_| limit.rlim_cur != libc::RLIM_INFINITY)
    })
}

/// Keeps `ulimit -d` from counting the `len` bytes at `address`. It counts private memory as soon as that is mapped, so the
/// unused stacks of twenty waiting scripts would use up 300 MB.
///
/// # Safety
/// The caller must own these pages, whose contents are lost.
pub unsafe fn exempt_from_data_limit(address: usize, len: usize) {
    if let [Some(_), _] = mapping_limits() {
        let flags = libc::MAP_FIXED | libc::MAP_SHARED | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the new pages replace only the caller's.
        let mapped =
            unsafe { libc::mmap(address as _, len, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        assert_eq!(mapped.addr(), address, "mapped pages can be replaced");
    }
}

/// Disables huge pages for this process. The kernel clears a huge page, of two megabytes, at the first
/// access, which stops a worker for up to three milliseconds each time that memory grows.
pub fn avoid_huge_pages() {
    // SAFETY: the call only takes numbers, and changes how memory is mapped, not its contents.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

/// Sets how readily the kernel kills this process when memory runs out: `value` more than before the first
/// call (`relative` or `yes`), `value` itself (`absolute`), or the original score (`no`).
pub fn adjust_oom_score(mode: &str, value: i32) -> io::Result<()> {
    const PATH: &str = "/proc/self/oom_score_adj";
    static BEFORE: Mutex<Option<i32>> = Mutex::new(None);
    let mut before = BEFORE.lock();
    if mode == "no" && before.is_none() {
        return Ok(());
    }
    let base = match *before {
        Some(score) => score,
        None => std::fs::read_to_string(PATH)?.trim().parse().map_err(io::Error::other)?,
    };
    let score = match mode {
        "no" => base,
        "absolute" => value,
        _ => base + value,
    };
    std::fs::write(PATH, score.clamp(-1000, 1000).to_string())?;
    *before = (mode != "no").then_some(base);
    Ok(())
}
