//! The `flush_all` requests of this node's memcached clients, and whether new ones are held back for a step of a region (`regions/flushes.rs`).
//!
//! Invariant: no flush begins while `held_for` is set.

use crate::state::sync::ticket::{Ticket, WaitQueue};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// A flush that may have run in some partitions only. No region takes a step until it is dropped.
#[derive(Clone, Default)]
pub(crate) struct Flush(Arc<()>);

/// The flushes of a node.
#[derive(Default)]
pub(crate) struct Flushes {
    /// The revision of the table of regions that a step is about to replace.
    held_for: Mutex<Option<u64>>,
    /// Each running flush holds a clone of this, so its reference count tells whether any is running.
    original: Flush,
    waiting: WaitQueue,
}

impl Flushes {
    /// Begins a flush, unless it has to wait.
    pub(crate) fn begin(&self) -> Result<Flush, Ticket> {
        let held_for = self.held_for.lock();
        if held_for.is_none() { Ok(self.original.clone()) } else { Err(self.waiting.ticket()) }
    }

    /// Holds new flushes back for the step that follows `revision`. An earlier hold is not extended, so that flushes can run
    /// between two steps. Returns true for a new hold, which the caller must have released.
    pub(super) fn hold(&self, revision: u64) -> bool {
        let mut held_for = self.held_for.lock();
        let is_new = held_for.is_none();
        held_for.get_or_insert(revision);
        is_new
    }

    /// Lets new flushes begin again.
    pub(crate) fn release(&self) {
        *self.held_for.lock() = None;
        self.waiting.wake();
    }

    /// Whether flushes are held for the step that follows `revision`, and none is running.
    pub(super) fn allow_step(&self, revision: u64) -> bool {
        let is_allowed = *self.held_for.lock() == Some(revision) && Arc::strong_count(&self.original.0) == 1;
        // The count is read without ordering, and the step must see all that the flushes have done.
        fence(Ordering::Acquire);
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_waits_for_flushes_and_these_get_a_turn_before_the_next() {
        let flushes = Flushes::default();
        let running = flushes.begin();
        assert!(flushes.hold(1) && !flushes.allow_step(1));
        let mut ticket = flushes.begin().err().expect("it has to wait");
        drop(running);
        assert!(flushes.allow_step(1) && !flushes.hold(2) && !flushes.allow_step(2));
        assert!(!ticket.is_called());
        flushes.release();
        assert!(ticket.is_called() && flushes.begin().is_ok());
    }
}
