//! Decides how much a node asks the others for. It has to get all messages before a subscription may begin there (`beginning.rs`).
//!
//! That costs little while there are few, so a node covers all messages by default, and its subscriptions begin at once. A busy
//! one asks only for those of its subscribers, and widens its coverage again when a client is about to subscribe.

use crate::state::State;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

/// For how long a node keeps the coverage that a client has needed, in ns. Programs often subscribe for the length of one job.
const LINGER_NS: u64 = 5_000_000_000;
/// A node is busy if so many notices and releases arrive within [`LINGER_NS`], and stays so for as long.
const BUSY_ITEMS: u64 = 16;

/// What a node is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(crate) enum Coverage {
    /// What its subscriptions match.
    Subscriptions = 0,
    /// Also all published messages.
    Messages = 1,
    /// Also all keyspace events.
    Events = 2,
}

/// A coverage in one lease epoch. A node without a lease may miss anything.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Leased {
    pub(crate) coverage: Coverage,
    epoch: u64,
}

/// A node's own coverage.
#[derive(Default)]
pub(crate) struct OwnCoverage {
    /// What the others have been asked for.
    asked: AtomicI32,
    arrivals: AtomicU64,
    demand: Mutex<Demand>,
}

#[derive(Default)]
struct Demand {
    /// Invariant: it is lowered before the others are asked for less.
    complete: Leased,
    messages_until_ns: u64,
    events_until_ns: u64,
    busy_until_ns: u64,
    /// When the arrivals were last a multiple of [`BUSY_ITEMS`].
    counted_ns: u64,
}

impl Demand {
    fn note_need(&mut self, coverage: Coverage, now_ns: u64) {
        match coverage {
            Coverage::Subscriptions => {}
            Coverage::Messages => self.messages_until_ns = now_ns + LINGER_NS,
            Coverage::Events => self.events_until_ns = now_ns + LINGER_NS,
        }
    }

    /// Notes that a further [`BUSY_ITEMS`] have arrived.
    fn note_items(&mut self, now_ns: u64) {
        if now_ns.saturating_sub(std::mem::replace(&mut self.counted_ns, now_ns)) < LINGER_NS {
            self.busy_until_ns = now_ns + LINGER_NS;
        }
    }

    /// A node that is not up covers only what its clients need, as others would wait for it.
    fn wanted(&self, now_ns: u64, is_up: bool) -> Coverage {
        if now_ns < self.events_until_ns {
            Coverage::Events
        } else if now_ns < self.messages_until_ns || (is_up && now_ns >= self.busy_until_ns) {
            Coverage::Messages
        } else {
            Coverage::Subscriptions
        }
    }
}

impl OwnCoverage {
    pub(crate) fn asked(&self) -> Coverage {
        self.asked.load(Ordering::Acquire).try_into().unwrap_or_default()
    }

    /// Returns whether it differs from the one before.
    pub(super) fn note_asked(&self, coverage: Coverage) -> bool {
        self.asked.swap(coverage.into(), Ordering::AcqRel) != i32::from(coverage)
    }

    pub(crate) fn is_complete(&self, leased: Leased) -> bool {
        self.demand.lock().complete == leased
    }

    /// Whether no subscription can begin until the next barriers are passed.
    pub(crate) fn is_narrow(&self) -> bool {
        self.demand.lock().complete.coverage == Coverage::Subscriptions
    }

    /// Notes that all messages which were made before the others knew of it have been delivered.
    pub(crate) fn note_complete(&self, leased: Leased) {
        self.demand.lock().complete = leased;
    }
}

impl State {
    /// Whether a subscription that needs this `coverage` may begin now. The node will have it for a while, at once or soon.
    pub(crate) fn covers(&self, coverage: Coverage) -> bool {
        if coverage == Coverage::Subscriptions || !self.cluster.is_on() {
            return true;
        }
        let mut demand = self.audience.coverage.demand.lock();
        demand.note_need(coverage, self.cluster.now_ns());
        let complete = demand.complete;
        drop(demand);
        // A member that is loading its files has no lease yet.
        complete.coverage >= coverage
            && complete.epoch == self.cluster.lease_epoch()
            && (self.cluster.has_lease() || !self.is_up())
    }

    /// The coverage that this node should have now. Whatever it has beyond that is given up.
    pub(crate) fn choose_coverage(&self) -> Leased {
        let (epoch, is_up) = (self.cluster.lease_epoch(), self.is_up());
        let mut demand = self.audience.coverage.demand.lock();
        let coverage = demand.wanted(self.cluster.now_ns(), is_up);
        let kept =
            if demand.complete.epoch == epoch { demand.complete.coverage } else { Coverage::Subscriptions };
        demand.complete = Leased { coverage: kept.min(coverage), epoch };
        Leased { coverage, epoch }
    }

    /// Counts a notice or release that has arrived.
    pub(super) fn note_arrival(&self) {
        let own = &self.audience.coverage;
        if (own.arrivals.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(BUSY_ITEMS) {
            let (mut demand, now_ns) = (own.demand.lock(), self.cluster.now_ns());
            demand.note_items(now_ns);
            if demand.wanted(now_ns, true) < own.asked() {
                self.audience.contacts.increase();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_node_covers_all_messages_unless_it_is_busy_and_nobody_has_subscribed_lately() {
        let mut demand = Demand::default();
        demand.note_items(100 * SECOND);
        assert_eq!(demand.wanted(100 * SECOND, true), Coverage::Messages);
        assert_eq!(demand.wanted(100 * SECOND, false), Coverage::Subscriptions);
        demand.note_items(101 * SECOND);
        assert_eq!(demand.wanted(101 * SECOND, true), Coverage::Subscriptions);
        demand.note_need(Coverage::Events, 102 * SECOND);
        demand.note_need(Coverage::Messages, 103 * SECOND);
        demand.note_items(105 * SECOND);
        let later = [106, 107, 108, 110].map(|seconds| demand.wanted(seconds * SECOND, true));
        assert_eq!(
            later,
            [Coverage::Events, Coverage::Messages, Coverage::Subscriptions, Coverage::Messages]
        );
    }
}
