//! Lets a subscription begin at one point, although the other nodes learn of it one by one.
//!
//! Programs subscribe on one connection, and go on with another without waiting for the reply. So a node's requests that may cause
//! messages wait until all nodes know its earlier subscriptions (`connection/messages.rs`).
//!
//! A request of another node may be heard before that. Its reply then waits, as this node acknowledges the message only afterwards
//! (`broadcast/subscriptions.rs`). Otherwise the next request could run at a node that does not know the subscriber, and leave a gap.
//!
//! So a message that is heard closes the gap for all that are published after its arrival. Three rules make that hold within a pipeline:
//! a request that another node may publish for waits for that arrival (`engine/place/messages.rs`), a message that has to wait for its
//! turn is dropped if it finds no subscriber on arrival (`delivery.rs`), and one that nobody awaits is not heard (`hub.rs`).

use crate::state::sync::event_count::EventCount;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The subscriptions of a node that others may not know yet.
#[derive(Default)]
pub(crate) struct Beginnings {
    /// How many requests have added subscriptions, and how many of the first of these all nodes know.
    made: AtomicU64,
    known: AtomicU64,
    /// How many requests wait to add any, as this node may lack messages.
    put_off: Arc<EventCount>,
}

/// Counts as a subscription that is put off, until it is dropped.
pub(crate) struct PutOff(Arc<EventCount>);

impl Drop for PutOff {
    fn drop(&mut self) {
        self.0.decrease();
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

    pub(crate) fn put_off(&self) -> PutOff {
        self.put_off.increase();
        PutOff(Arc::clone(&self.put_off))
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
