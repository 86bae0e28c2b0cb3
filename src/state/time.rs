//! The Unix time by which keys expire, and everything else that clients see.
//!
//! A process reads it from the system's clock until one of its nodes knows the time of a cluster (`cluster/time.rs`). From
//! then on it counts with the monotonic clock from a base, which only that node moves. The time belongs to the process and
//! not to a node, as too much code needs it that knows no node.

use super::State;
use super::clients::{Mail, client_flag};
use crate::process::uptime_ns;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The value of [`BASE_NS`] while the system's clock is used.
const NO_BASE: i64 = i64::MIN;
/// Two measurements of one base differ by less than this, in ns.
const NOISE_NS: u64 = 100_000;

/// The Unix time at which [`uptime_ns`] was 0, in ns.
static BASE_NS: AtomicI64 = AtomicI64::new(NO_BASE);
/// How many nodes of this process have set the base, and still exist.
static ANCHORS: Mutex<usize> = Mutex::new(0);
/// How far the process's clock is shifted forward, in ns.
static MOVED_NS: AtomicI64 = AtomicI64::new(0);
/// How often the base or the shift has changed.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// Unix time in ms.
pub(crate) fn unix_ms() -> i64 {
    unix_ns() / 1_000_000
}

/// Unix time in ns, shifted by [`move_time`].
pub(crate) fn unix_ns() -> i64 {
    let now_ns = match BASE_NS.load(Ordering::Relaxed) {
        NO_BASE => system_ns(),
        base_ns => base_ns.saturating_add_unsigned(uptime_ns()),
    };
    now_ns.saturating_add(moved_ns())
}

/// The same as the time since 1970.
pub(crate) fn unix_time() -> Duration {
    Duration::from_nanos(unix_ns().max(0) as u64)
}

/// The uptime of a process that has run for `elapsed` at Unix time `now_ms`. As in Redis, it is a difference of whole seconds, so that
/// the time less the uptime always gives the second of the start.
pub(crate) fn uptime_s(now_ms: i64, elapsed: Duration) -> i64 {
    now_ms / 1000 - (now_ms - elapsed.as_millis() as i64) / 1000
}

/// How far the clock is shifted, in ns.
#[inline]
pub(crate) fn moved_ns() -> i64 {
    MOVED_NS.load(Ordering::Relaxed)
}

/// Shifts the process's clock, forward or back, for tests.
pub(crate) fn move_time(seconds: i64) {
    MOVED_NS.fetch_add(seconds.saturating_mul(1_000_000_000), Ordering::Relaxed);
    CHANGES.fetch_add(1, Ordering::Release);
}

/// Why [`State::advance_time`] fails in a cluster, whose members would correct each other's clocks.
pub(crate) const NOT_ALONE: &str = "time can be advanced only on a single node, not in a cluster";
/// Unix time in ns overflows in the year 2262.
const MAX_ADVANCE_MS: u64 = 100 * 366 * 24 * 3600 * 1000;

impl State {
    /// Lets `ms` pass at once for lifetimes, locks and the timeouts of blocked requests.
    pub(crate) fn advance_time(&self, ms: u64) -> Result<(), &'static str> {
        if self.cluster.is_on() {
            return Err(NOT_ALONE);
        }
        let advanced = |moved_ns: i64| {
            let total_ms = ms.saturating_add(moved_ns.max(0) as u64 / 1_000_000);
            (total_ms <= MAX_ADVANCE_MS).then(|| moved_ns + ms as i64 * 1_000_000)
        };
        let moved = MOVED_NS.try_update(Ordering::Relaxed, Ordering::Relaxed, advanced);
        moved.map_err(|_| "time can be advanced by at most 100 years in all")?;
        CHANGES.fetch_add(1, Ordering::Release);
        for client in self.clients.all() {
            if client.waiter.lock().is_some() || client.has_flag(client_flag::PAUSED) {
                client.send(Mail::TimePassed(Duration::from_millis(ms)));
            }
        }
        Ok(())
    }
}

/// A number that changes when the time is set. Whoever counts on from an earlier reading must then take another.
#[inline]
pub(crate) fn changes() -> u64 {
    CHANGES.load(Ordering::Acquire)
}

fn system_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// The Unix time at which [`uptime_ns`] was 0 according to the system's clock, in ns.
pub(crate) fn system_base_ns() -> i64 {
    let measure = |_| {
        let (before_ns, unix_ns) = (uptime_ns(), system_ns());
        (uptime_ns() - before_ns, unix_ns.saturating_sub_unsigned(before_ns))
    };
    // The thread may be interrupted between two readings, so the quickest attempt counts.
    (0..3).map(measure).min().map_or(0, |(_, base_ns)| base_ns)
}

/// A node's hold on the time. The process returns to the system's clock when the last one that was set is dropped.
#[derive(Default)]
pub(crate) struct Anchor {
    is_set: AtomicBool,
}

impl Anchor {
    /// Makes the time count from `base_ns`.
    pub(crate) fn set(&self, base_ns: i64) {
        let mut anchors = ANCHORS.lock();
        if BASE_NS.load(Ordering::Relaxed).abs_diff(base_ns) > NOISE_NS {
            BASE_NS.store(base_ns, Ordering::Relaxed);
            CHANGES.fetch_add(1, Ordering::Release);
        }
        *anchors += usize::from(!self.is_set.swap(true, Ordering::Release));
    }

    /// The base, once it has been set.
    pub(crate) fn base_ns(&self) -> Option<i64> {
        self.is_set.load(Ordering::Acquire).then(|| BASE_NS.load(Ordering::Relaxed))
    }
}

impl Drop for Anchor {
    fn drop(&mut self) {
        if *self.is_set.get_mut() {
            let mut anchors = ANCHORS.lock();
            *anchors -= 1;
            if *anchors == 0 {
                BASE_NS.store(NO_BASE, Ordering::Relaxed);
                CHANGES.fetch_add(1, Ordering::Release);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the start seemed to move into the next second, a node in warm mode would take the Shoal behind it for restarted.
    #[test]
    fn the_time_less_the_uptime_is_the_second_of_the_start() {
        for elapsed_ms in [0, 99, 100, 999, 1000, 1100] {
            let now_ms = 45_900 + elapsed_ms as i64;
            assert_eq!(now_ms / 1000 - uptime_s(now_ms, Duration::from_millis(elapsed_ms)), 45);
        }
    }
}
