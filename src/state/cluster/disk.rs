//! How this member's disk is doing, as far as requests and copies depend on it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The disk of this member. `replication/reconciler/disk.rs` watches it.
pub(crate) struct Disk {
    /// The free space when it was last measured; the greatest number if that is unknown.
    free_bytes: AtomicU64,
    is_hanging: AtomicBool,
    is_hand_over_late: AtomicBool,
}

impl Default for Disk {
    fn default() -> Disk {
        Disk { free_bytes: u64::MAX.into(), is_hanging: false.into(), is_hand_over_late: false.into() }
    }
}

impl Disk {
    /// The free space in `dir`, if it is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.free_bytes.load(Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }

    pub(crate) fn note_free_bytes(&self, bytes: Option<u64>) {
        self.free_bytes.store(bytes.unwrap_or(u64::MAX), Relaxed);
    }

    /// Whether the log has made no progress for seconds.
    pub(crate) fn is_hanging(&self) -> bool {
        self.is_hanging.load(Relaxed)
    }

    pub(crate) fn note_hanging(&self, is_hanging: bool) {
        self.is_hanging.store(is_hanging, Relaxed);
    }

    /// Whether writes that this node cannot store have waited long enough for another node to take over.
    pub(crate) fn is_hand_over_late(&self) -> bool {
        self.is_hand_over_late.load(Relaxed)
    }

    pub(crate) fn note_hand_over_late(&self, is_late: bool) {
        self.is_hand_over_late.store(is_late, Relaxed);
    }
}
