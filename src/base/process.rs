//! What the system reports about this process: memory, CPU time, descriptors.
//!
//! If the system reports nothing, a figure is 0, and a limit is absent.

pub mod title;
pub mod version;

pub use crate::os::avoid_huge_pages;
pub use crate::os::{
    CpuOf, adjust_oom_score, cpu_times, machine_memory, raise_descriptor_limit, system, uptime_ns,
};

pub(crate) use crate::os::allowed_memory;
pub use crate::os::{
    exempt_from_data_limit, free_disk_bytes, has_hung_up, listening, silence_before_end, thread_cpu_ns,
    unread_for,
};

use crate::os;
use std::sync::LazyLock;
use std::time::Duration;

/// The time until periodic work with this `interval` is due. All such work is due at multiples of its interval, so that an idle
/// thread wakes up once for all of it: waking up costs more than most of that work.
pub fn until_due(interval: Duration) -> Duration {
    until_due_at(interval, uptime_ns())
}

/// [`until_due`] when [`uptime_ns`] is `now_ns`.
pub fn until_due_at(interval: Duration, now_ns: u64) -> Duration {
    let interval_ns = interval.as_nanos() as u64;
    // What is nearly due has just been done.
    let lead_ns = interval_ns / 10;
    Duration::from_nanos(lead_ns + interval_ns - (now_ns + lead_ns) % interval_ns)
}

/// The resident memory of the process, in bytes.
pub fn resident() -> usize {
    os::memory_use().unwrap_or_default().resident
}

/// The part of that which is not mapped from files, such as the program.
pub fn resident_data() -> usize {
    os::memory_use().unwrap_or_default().resident_data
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
    let used = os::memory_use()?;
    let mappable = os::mapping_limits()[0].unwrap_or(usize::MAX).saturating_sub(used.mapped_data);
    Some(Footprint { resident: used.resident_data, mappable })
}

/// The path of the program.
pub fn executable() -> &'static str {
    static PATH: LazyLock<String> =
        LazyLock::new(|| std::env::current_exe().unwrap_or_default().display().to_string());
    &PATH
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
        // The kernel only estimates the parts of user and system, for each of the two anew.
        let [of_thread, of_process] =
            [CpuOf::Thread, CpuOf::Process].map(cpu_times).map(|(system, user)| system + user);
        assert!(of_process >= of_thread);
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
