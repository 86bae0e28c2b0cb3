//! The flushes of this node's clients, and whether new ones are held back for a step of a region (`regions/flushes.rs`).
//!
//! Invariant: no flush begins while they are held.

use parking_lot::Mutex;
use std::sync::Arc;

/// A flush that may have run in some partitions only. No region takes a step until it is dropped.
#[derive(Clone, Default)]
pub(crate) struct Flush(Arc<()>);

/// The flushes of a node.
#[derive(Default)]
pub(crate) struct Flushes {
    /// The revision of the table of regions that a step is about to replace.
    held_for: Mutex<Option<u64>>,
    /// Each flush has a clone of this.
    original: Flush,
}

impl Flushes {
    /// Begins a flush; `None` if it has to wait.
    pub(crate) fn begin(&self) -> Option<Flush> {
        let held_for = self.held_for.lock();
        held_for.is_none().then(|| self.original.clone())
    }

    /// Holds new flushes back for the step that follows `revision`. If the result is true, the caller must have them released.
    pub(super) fn hold(&self, revision: u64) -> bool {
        let mut held_for = self.held_for.lock();
        let is_new = *held_for < Some(revision);
        if is_new {
            *held_for = Some(revision);
        }
        is_new
    }

    /// Ends that, unless they are held for a later step by now.
    pub(crate) fn release(&self, revision: u64) {
        self.held_for.lock().take_if(|held_for| *held_for == revision);
    }

    /// Whether all that have begun have ended.
    pub(super) fn have_ended(&self) -> bool {
        Arc::strong_count(&self.original.0) == 1
    }
}
