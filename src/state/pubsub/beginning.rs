//! Lets a subscription begin at one place in the order of messages, although the other nodes learn of it one by one.
//!
//! Senders drop what nobody wants, and their messages reach their places in another order than they were made in. So a subscription
//! begins only at a node that gets all messages anyway, its *coverage* (`coverage.rs`), and only once those that were made for a
//! narrower one have been delivered (`broadcast/coverage.rs`). Until then, it is *put off*.
//!
//! Programs subscribe on one connection, and go on with another without waiting for the reply. So a node's requests that may cause
//! messages wait for its earlier subscriptions to begin, and for all nodes to count them (`connection/messages.rs`). Its other changes
//! wait briefly too, as they may start a job whose result is published.

use super::coverage::Coverage;
use crate::cluster::gateways;
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::{Ticket, WaitQueue};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// For how long subscriptions that are put off delay changes at most, in ns. A silent member must not stop the writes of other nodes.
const DELAY_NS: u64 = gateways::LEASE_NS / 2;

/// The subscriptions of a node that others may not know yet.
#[derive(Default)]
pub(crate) struct Beginnings {
    /// How many requests have added subscriptions, and how many of the first of these all nodes know.
    made: AtomicU64,
    known: AtomicU64,
    /// How many requests wait to add any, and since when some do.
    put_off: Arc<EventCount>,
    put_off_ns: AtomicU64,
    period: Mutex<Arc<Period>>,
}

/// The time between two barriers at a node. It is shared by all that have begun to choose among their messages in it, and have yet
/// to send them.
#[derive(Default)]
pub(crate) struct Period {
    /// Those that wait for it to be dropped.
    waiting: WaitQueue,
    /// Invariant: a period outlasts the one before.
    next: OnceLock<Arc<Period>>,
}

/// Counts as a subscription that is put off, until it is dropped.
pub(crate) struct PutOff {
    count: Arc<EventCount>,
    /// What its node has to cover.
    pub(crate) coverage: Coverage,
}

impl Drop for PutOff {
    fn drop(&mut self) {
        self.count.decrease();
    }
}

impl Beginnings {
    /// Notes a request whose subscriptions are on their way to the other nodes.
    pub(crate) fn note_made(&self) {
        self.made.fetch_add(1, Ordering::AcqRel);
    }

    /// The number of such requests so far.
    pub(crate) fn made(&self) -> u64 {
        self.made.load(Ordering::Acquire)
    }

    /// Notes that all nodes know the first `count` of them.
    pub(crate) fn note_known(&self, count: u64) {
        if self.known.load(Ordering::Acquire) < count {
            self.known.fetch_max(count, Ordering::AcqRel);
        }
    }

    /// Whether some node may lack a subscription that has been made.
    #[inline]
    pub(crate) fn are_on_their_way(&self) -> bool {
        self.known.load(Ordering::Acquire) < self.made()
    }

    /// Has barriers wait until the result is dropped.
    pub(crate) fn period(&self) -> Arc<Period> {
        Arc::clone(&self.period.lock())
    }

    /// Begins a new period. The ticket is called once nobody has an earlier one.
    pub(crate) fn end_period(&self) -> Ticket {
        let mut period = self.period.lock();
        let ticket = period.waiting.ticket();
        *period = Arc::clone(period.next.get_or_init(Arc::default));
        ticket
    }

    pub(crate) fn put_off(&self, coverage: Coverage, now_ns: u64) -> PutOff {
        if !self.are_put_off() {
            self.put_off_ns.store(now_ns, Ordering::Release);
        }
        self.put_off.increase();
        PutOff { count: Arc::clone(&self.put_off), coverage }
    }

    /// For how much longer the subscriptions that are put off delay changes.
    pub(crate) fn delay(&self, now_ns: u64) -> Duration {
        Duration::from_nanos((self.put_off_ns.load(Ordering::Acquire) + DELAY_NS).saturating_sub(now_ns))
    }

    #[inline]
    pub(crate) fn are_put_off(&self) -> bool {
        self.put_off.get() > 0
    }

    /// Waits until no subscription is put off.
    pub(crate) async fn all_made(&self) {
        self.put_off.wait_for(|count| count == 0).await;
    }

    /// Whether any subscription has yet to begin.
    #[inline]
    pub(crate) fn are_pending(&self) -> bool {
        // In this order: one that was put off is made before it stops counting.
        self.are_put_off() || self.are_on_their_way()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_barrier_waits_for_all_earlier_periods_and_for_no_later_one() {
        let beginnings = Beginnings::default();
        let early = beginnings.period();
        let mut tickets = [(); 2].map(|()| beginnings.end_period());
        let _late = beginnings.period();
        assert!(!tickets.iter_mut().any(Ticket::is_called));
        drop(early);
        assert!(tickets.iter_mut().all(Ticket::is_called));
    }
}
