//! This node's lease: until when it may serve the partitions that it is the primary of.

use super::Cluster;
use crate::cluster::lease::{LEASE_MS, stretch};
use crate::process::uptime_ns;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A node that is not seen to run for this long has stood still, in ns.
const STANDSTILL_NS: u64 = 2_000_000_000;

/// This node's lease.
#[derive(Default)]
pub(super) struct Lease {
    /// When it ends, by this node's clock.
    until_ns: AtomicU64,
    /// How often this node was granted a lease while it had none.
    epoch: AtomicU64,
    /// See [`Cluster::lease_time`]; 0 for the usual length.
    length_ms: AtomicU64,
    clock: Clock,
    /// When the node was last seen to run; 0 if it has not been yet.
    running_ns: AtomicU64,
    /// When it last went on after it had stood still; 0 if it never has.
    resumed_ns: AtomicU64,
}

/// A node's clock for leases, in ns. Readings are only compared within one process, so it may start anywhere.
#[derive(Default)]
enum Clock {
    /// The system's clock. It also runs while the machine sleeps, so a lease does not outlast that.
    #[default]
    Running,
    /// A clock that a simulation sets.
    ByHand(AtomicU64),
}

impl Cluster {
    /// A cluster state whose clock is set by [`Cluster::set_clock`], for simulations.
    pub fn with_clock_by_hand() -> Cluster {
        let clock = Clock::ByHand(AtomicU64::default());
        Cluster { lease: Lease { clock, ..Lease::default() }, ..Cluster::default() }
    }

    /// Sets the clock, in ns, if this node is simulated.
    pub fn set_clock(&self, now_ns: u64) {
        if let Clock::ByHand(clock) = &self.lease.clock {
            clock.store(now_ns, Ordering::Relaxed);
        }
    }

    /// This node's clock for leases, in ns.
    #[inline]
    pub fn now_ns(&self) -> u64 {
        match &self.lease.clock {
            Clock::Running => uptime_ns(),
            Clock::ByHand(clock) => clock.load(Ordering::Relaxed),
        }
    }

    /// How long leases are, or are about to be. Timeouts between nodes follow this; what is safe does not.
    pub(crate) fn lease_time(&self) -> Duration {
        Duration::from_millis(self.lease.length_ms.load(Ordering::Relaxed).max(LEASE_MS))
    }

    /// Sets [`Cluster::lease_time`].
    pub(crate) fn note_lease_time(&self, length_ms: u64) {
        self.lease.length_ms.store(length_ms, Ordering::Relaxed);
    }

    /// What corresponds to `usual`, a timeout for leases of the usual length, at their present length.
    pub(crate) fn stretched(&self, usual: Duration) -> Duration {
        Duration::from_nanos(self.stretched_ns(usual.as_nanos() as u64))
    }

    /// [`Cluster::stretched`] in ns.
    pub(crate) fn stretched_ns(&self, usual_ns: u64) -> u64 {
        stretch(usual_ns, self.lease_time().as_millis() as u64)
    }

    /// Lets this node serve until `until_ns`; returns whether it had no lease before.
    pub fn extend_lease(&self, until_ns: u64) -> bool {
        let had_none = !self.has_lease();
        if had_none {
            self.lease.epoch.fetch_add(1, Ordering::AcqRel);
            self.users.begin_lease(self.version());
        }
        self.lease.until_ns.fetch_max(until_ns, Ordering::AcqRel);
        if had_none {
            self.users.wake();
        }
        had_none
    }

    /// Ends the lease: this node serves nothing until it is extended.
    pub fn end_lease(&self) {
        self.lease.until_ns.store(self.now_ns(), Ordering::Release);
    }

    /// Begins to count the time without a lease.
    pub(super) fn miss_lease(&self) {
        self.lease.until_ns.fetch_max(self.now_ns(), Ordering::AcqRel);
    }

    /// Whether this node may serve at this moment.
    #[inline]
    pub fn has_lease(&self) -> bool {
        self.has_lease_at(self.now_ns())
    }

    /// [`Cluster::has_lease`] for a caller that has just read [`Cluster::now_ns`].
    #[inline]
    pub(crate) fn has_lease_at(&self, now_ns: u64) -> bool {
        now_ns < self.lease.until_ns.load(Ordering::Acquire)
    }

    /// The time until the lease ends unless it is renewed. Without one, that is the length of the next.
    pub(crate) fn until_lease_ends(&self) -> Duration {
        match self.lease.until_ns.load(Ordering::Acquire).saturating_sub(self.now_ns()) {
            0 => self.lease_time(),
            left_ns => Duration::from_nanos(left_ns),
        }
    }

    /// Counts how often this node was granted a lease while it had none. Read it before the data: if it has
    /// changed afterwards, the lease had lapsed in between, and the data may be out of date. (A script may
    /// run for longer than a lease lasts.)
    #[inline]
    pub(crate) fn lease_epoch(&self) -> u64 {
        self.lease.epoch.load(Ordering::Acquire)
    }

    /// Whether this node has held its lease without a gap since [`Cluster::lease_epoch`] returned
    /// `lease_epoch`. Data read in between was up to date.
    #[inline]
    pub(crate) fn has_lease_since(&self, lease_epoch: u64) -> bool {
        self.has_lease() && self.lease_epoch() == lease_epoch
    }

    /// Starts a new lease epoch, so that no read or write that is still unanswered counts as covered by the
    /// lease.
    pub(crate) fn end_lease_epoch(&self) {
        self.lease.epoch.fetch_add(1, Ordering::AcqRel);
    }

    /// Notes that this node runs. Call this several times a second.
    pub(crate) fn note_running(&self) {
        let now_ns = self.now_ns();
        if self.stands_still(now_ns) {
            self.lease.resumed_ns.store(now_ns, Ordering::Release);
        }
        self.lease.running_ns.store(now_ns, Ordering::Release);
    }

    fn stands_still(&self, now_ns: u64) -> bool {
        let running_ns = self.lease.running_ns.load(Ordering::Acquire);
        running_ns != 0 && now_ns.saturating_sub(running_ns) > STANDSTILL_NS
    }

    /// Whether this node's process or machine was stopped for seconds, and went on less than `span` ago.
    pub(crate) fn has_stood_still_within(&self, span: Duration) -> bool {
        let now_ns = self.now_ns();
        self.stands_still(now_ns) || {
            let resumed_ns = self.lease.resumed_ns.load(Ordering::Acquire);
            resumed_ns != 0 && Duration::from_nanos(now_ns.saturating_sub(resumed_ns)) < span
        }
    }

    /// The remaining time of the lease, in ms.
    pub(crate) fn lease_left_ms(&self) -> u64 {
        self.lease.until_ns.load(Ordering::Acquire).saturating_sub(self.now_ns()) / 1_000_000
    }

    /// How long this node has had no lease, in ms; `None` if it has one.
    pub(crate) fn unleased_ms(&self) -> Option<u64> {
        let (now_ns, until_ns) = (self.now_ns(), self.lease.until_ns.load(Ordering::Acquire));
        (now_ns >= until_ns).then(|| (now_ns - until_ns) / 1_000_000)
    }
}

/// Checks that this node has held its lease for as long as it read data for a few replies: otherwise the data
/// may have been out of date.
#[derive(Clone, Copy, Default)]
pub(crate) struct LeaseCheck {
    /// Whether there are replies to check.
    pub(crate) is_due: bool,
    /// The [`Cluster::lease_epoch`] before their requests ran.
    pub(crate) epoch: u64,
}

impl LeaseCheck {
    /// Call this before a request runs.
    #[inline]
    pub(crate) fn begin(&mut self, cluster: &Cluster) {
        if !self.is_due {
            self.epoch = cluster.lease_epoch();
        }
    }

    /// Whether all replies pass the check at this moment.
    pub(crate) fn passes(self, cluster: &Cluster) -> bool {
        !self.is_due || cluster.has_lease_since(self.epoch)
    }

    /// Checks the replies now if they pass; otherwise the check stays due.
    #[inline]
    pub(crate) fn try_pass(&mut self, cluster: &Cluster) {
        self.is_due = !self.passes(cluster);
    }

    /// Checks the replies and begins anew. Call this before awaiting anything: the lease may lapse during the
    /// wait, which does not make earlier reads stale.
    pub(crate) fn end(&mut self, cluster: &Cluster) -> bool {
        let passes = self.passes(cluster);
        *self = LeaseCheck { is_due: false, epoch: cluster.lease_epoch() };
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standstill_is_known_at_once_and_remembered() {
        let (cluster, second) = (Cluster::with_clock_by_hand(), 1_000_000_000);
        let at = |now_s: u64| {
            cluster.set_clock(now_s * second);
            let before = cluster.has_stood_still_within(Duration::from_secs(2));
            cluster.note_running();
            assert_eq!(cluster.has_stood_still_within(Duration::from_secs(2)), before);
            before
        };
        assert_eq!([50, 51, 70, 71, 72].map(at), [false, false, true, true, false]);
    }

    /// A node that has just started must not count the time since the machine started.
    #[test]
    fn time_without_a_lease_counts_from_the_start_or_the_end_of_the_last_one() {
        let (cluster, second) = (Cluster::with_clock_by_hand(), 1_000_000_000);
        cluster.set_clock(900 * second);
        cluster.turn_on(1);
        cluster.set_clock(902 * second);
        assert_eq!(cluster.unleased_ms(), Some(2000));
        cluster.extend_lease(905 * second);
        assert_eq!(cluster.unleased_ms(), None);
        cluster.end_lease();
        cluster.set_clock(903 * second);
        assert_eq!((cluster.has_lease(), cluster.unleased_ms()), (false, Some(1000)));
    }
}
