//! What the system reports about this process: memory, CPU time, descriptors.
//!
//! If the system reports nothing, a figure is 0, and a limit is absent.

mod groups;
pub mod title;
pub mod version;

use parking_lot::Mutex;
use std::io::{self, BufRead, BufReader, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

/// The time since the machine started, in ns. [`Instant`](std::time::Instant) stops while the machine sleeps,
/// so a lease would last too long; also, its arithmetic costs as much as reading the clock, which happens for
/// every command.
#[inline]
pub fn uptime_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing; CLOCK_BOOTTIME always exists, so the call cannot fail.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The time for which this thread has run, in ns. Unlike that of `getrusage`, it is exact between the scheduler's ticks.
pub(crate) fn thread_cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing; every thread has this clock, so the call cannot fail.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The time until periodic work with this `interval` is due. All such work is due at multiples of its interval, so that an idle
/// thread wakes up once for all of it: waking up costs more than most of that work.
pub(crate) fn until_due(interval: Duration) -> Duration {
    until_due_at(interval, uptime_ns())
}

/// [`until_due`] when [`uptime_ns`] is `now_ns`.
pub(crate) fn until_due_at(interval: Duration, now_ns: u64) -> Duration {
    let interval_ns = interval.as_nanos() as u64;
    // What is nearly due has just been done.
    let lead_ns = interval_ns / 10;
    Duration::from_nanos(lead_ns + interval_ns - (now_ns + lead_ns) % interval_ns)
}

/// The resident memory of the process, in bytes.
pub fn resident() -> usize {
    resident_and_of_files().0
}

/// The part of that which is not mapped from files, such as the program.
pub(crate) fn resident_data() -> usize {
    let (resident, of_files) = resident_and_of_files();
    resident.saturating_sub(of_files)
}

fn resident_and_of_files() -> (usize, usize) {
    memory_figures().map_or((0, 0), |bytes| (bytes[1], bytes[2]))
}

/// The first figures of `/proc/self/statm`, in bytes.
fn memory_figures() -> Option<[usize; 6]> {
    // One read gets the whole line. `read_to_string` takes three more system calls, ten times a second.
    let mut line = [0; 256];
    let len = std::fs::File::open("/proc/self/statm").ok()?.read(&mut line).ok()?;
    let mut words = str::from_utf8(&line[..len]).ok()?.split(' ');
    let mut figures = [0; 6];
    for bytes in &mut figures {
        *bytes = words.next()?.parse::<usize>().ok()? * page_bytes();
    }
    Some(figures)
}

/// The size of a page of memory.
pub(crate) fn page_bytes() -> usize {
    setting(libc::_SC_PAGESIZE)
}

/// The machine's memory, in bytes.
pub fn machine_memory() -> usize {
    setting(libc::_SC_PHYS_PAGES) * page_bytes()
}

/// The memory that the process may use, in bytes: the machine's with its swap space, unless a control group or a
/// resource limit allows less. Fails if that cannot be told just now.
pub(crate) fn allowed_memory() -> io::Result<usize> {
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
pub(crate) fn mapping_limits() -> [Option<usize>; 2] {
    [libc::RLIMIT_DATA, libc::RLIMIT_AS].map(|resource| {
        let mut limit = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: 0 };
        // SAFETY: `limit` is a struct of the type the call fills in.
        unsafe { libc::getrlimit(resource, &mut limit) };
        usize::try_from(limit.rlim_cur).ok().filter(|_| limit.rlim_cur != libc::RLIM_INFINITY)
    })
}

/// What the system counts against the limits of the process, in bytes.
pub(crate) struct Footprint {
    /// Without the pages of files, which the system can take back.
    pub(crate) resident: usize,
    /// What `ulimit -d` still allows it to map.
    pub(crate) mappable: usize,
}

/// The present [`Footprint`], if the system tells it.
pub(crate) fn footprint() -> Option<Footprint> {
    let [_, resident, of_files, _, _, data] = memory_figures()?;
    let mappable = mapping_limits()[0].unwrap_or(usize::MAX).saturating_sub(data);
    Some(Footprint { resident: resident.saturating_sub(of_files), mappable })
}

/// Keeps `ulimit -d` from counting the `len` bytes at `address`. It counts private memory as soon as that is mapped, so the
/// unused stacks of twenty waiting scripts would use up 300 MB.
///
/// # Safety
/// The caller must own these pages, whose contents are lost.
pub(crate) unsafe fn exempt_from_data_limit(address: usize, len: usize) {
    if let [Some(_), _] = mapping_limits() {
        let flags = libc::MAP_FIXED | libc::MAP_SHARED | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the new pages replace only the caller's.
        let mapped =
            unsafe { libc::mmap(address as _, len, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        assert_eq!(mapped.addr(), address, "mapped pages can be replaced");
    }
}

/// Whether the peer of the socket with this descriptor has closed it, although what it has sent may be unread. 0 stands for no
/// socket. Only one that `is_unix` tells this from a peer that has stopped sending and still reads.
pub(crate) fn has_hung_up(fd: usize, is_unix: bool) -> bool {
    let Ok(fd @ 1..) = i32::try_from(fd) else { return false };
    let mut socket =
        libc::pollfd { fd, events: if is_unix { libc::POLLHUP } else { libc::POLLRDHUP }, revents: 0 };
    // SAFETY: the call is given one struct of the type that it fills in.
    unsafe { libc::poll(&mut socket, 1, 0) > 0 }
}

/// The path of the program.
pub(crate) fn executable() -> &'static str {
    static PATH: LazyLock<String> =
        LazyLock::new(|| std::env::current_exe().unwrap_or_default().display().to_string());
    &PATH
}

/// The system's name, release and machine, as `uname` prints them.
pub fn system() -> &'static str {
    static SYSTEM: LazyLock<String> = LazyLock::new(|| {
        let read = |name: &str| {
            let text = std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
            text.trim().to_string()
        };
        format!("{} {} {}", read("ostype"), read("osrelease"), std::env::consts::ARCH)
    });
    &SYSTEM
}

/// Disables huge pages for this process. The kernel clears a huge page, of two megabytes, at the first
/// access, which stops a worker for up to three milliseconds each time that memory grows.
pub fn avoid_huge_pages() {
    // SAFETY: the call only takes numbers, and changes how memory is mapped, not its contents.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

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

/// CPU time spent in the kernel, and in user space.
pub fn cpu_times(of: CpuOf) -> (Duration, Duration) {
    let who = match of {
        CpuOf::Process => libc::RUSAGE_SELF,
        CpuOf::Thread => libc::RUSAGE_THREAD,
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

/// The bytes that this user may still write to the file system of `path`.
pub(crate) fn free_disk_bytes(path: &Path) -> Option<u64> {
    let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).ok()?;
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `path` ends with a zero, and `found` is a struct of the type the call fills in.
    let is_found = unsafe { libc::statvfs(path.as_ptr(), &mut found) } == 0;
    // Some file systems have no size, and say 0 for all.
    (is_found && found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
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

/// The addresses at which any process of this network namespace listens on the TCP port `port`.
pub(crate) fn listening(port: u16) -> Vec<SocketAddr> {
    /// The local address in a line of the kernel's table, if the socket listens.
    fn listener(line: &str) -> Option<SocketAddr> {
        const LISTEN: &str = "0A";
        let mut fields = line.split_ascii_whitespace();
        let (ip, port) = fields.nth(1)?.split_once(':')?;
        fields.nth(1).filter(|state| *state == LISTEN)?;
        // The address is printed in words of 32 bits, in the machine's byte order.
        let word = |at| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
        let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
        let ip = match <[u8; 4]>::try_from(bytes) {
            Ok(four) => IpAddr::from(four),
            Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        };
        Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
    }
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(std::fs::File::open).into_iter().flatten();
    // Listening sockets come first, so the connections, which may be many, are not read.
    let listeners = |table| BufReader::new(table).lines().skip(1).map_while(|line| listener(&line.ok()?));
    tables.flat_map(listeners).filter(|address| address.port() == port).collect()
}

/// A system setting, by its `sysconf` number.
fn setting(name: libc::c_int) -> usize {
    // SAFETY: the call takes a number and returns a number.
    usize::try_from(unsafe { libc::sysconf(name) }).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_plausible() {
        assert!(resident() > 100 * 1024);
        assert!(machine_memory() > resident());
        assert!(allowed_memory().expect("readable") > resident());
        assert!(system().starts_with("Linux "));
        let (_, of_thread) = cpu_times(CpuOf::Thread);
        assert!(cpu_times(CpuOf::Process).1 >= of_thread);
        assert!(raise_descriptor_limit(16) >= 16);
    }

    #[test]
    fn listening_sockets_are_found_by_their_port() {
        // Not every machine has IPv6.
        for socket in ["127.0.0.2:0", "[::1]:0"].map(std::net::TcpListener::bind).into_iter().flatten() {
            let address = socket.local_addr().expect("bound");
            assert!(listening(address.port()).contains(&address), "{address}");
        }
    }

    #[test]
    fn the_oom_score_comes_back() {
        let score =
            || std::fs::read_to_string("/proc/self/oom_score_adj").expect("readable").trim().to_string();
        let before = score();
        adjust_oom_score("no", 7).expect("nothing to do");
        assert_eq!(score(), before);
        adjust_oom_score("absolute", 900).expect("higher is allowed to all");
        assert_eq!(score(), "900");
        // Lowering the score again needs privileges.
        if adjust_oom_score("no", 0).is_ok() {
            assert_eq!(score(), before);
        }
    }
}
