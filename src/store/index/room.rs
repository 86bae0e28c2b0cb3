//! The memory that indexes may take, and the documents for which there was none.

use shoal_base::memory;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// With less room than this, nothing is built.
pub(crate) const LEAST_BYTES: usize = 64 << 10;
/// What [`LeftOut`] takes for a document.
const RECORD_BYTES: usize = 96;

/// All figures are bytes. The default has no room.
#[derive(Clone, Copy, Default)]
pub struct Room {
    /// What `maxmemory` or the quota leaves.
    pub free: usize,
    /// How much the process may use with its indexes.
    pub ceiling: usize,
    /// If a document that needs more does not fit, searches go on without it. If a smaller one does not, the node is full.
    pub large: usize,
}

impl Room {
    pub const ANY: Room = Room { free: usize::MAX / 2, ceiling: usize::MAX, large: usize::MAX };

    /// Whether the process can allocate `bytes`. The allocator rounds up, and other workers allocate too.
    pub(super) fn can_allocate(self, bytes: usize) -> bool {
        memory::used() + bytes + bytes / 2 <= self.ceiling
    }

    pub(super) fn has(self, bytes: usize) -> bool {
        bytes <= self.free && self.can_allocate(bytes)
    }

    pub(crate) fn is_used_up(self) -> bool {
        !self.has(self.large.clamp(1, LEAST_BYTES))
    }

    /// Whether a document that has `needed` too much is worth another try.
    pub(crate) fn is_ample_for(self, needed: usize) -> bool {
        // A path asks the process for a third more. An embedded node has no ceiling, and would otherwise try for ever.
        self.has(needed + needed / 4) && !self.is_used_up() && memory::has_room(needed + needed / 3)
    }
}

/// Two hashes of a key, which may itself be too long to copy. The first is that of the table.
type Name = (u32, u64);

/// The documents that an index lacks for want of memory, with the bytes that each needs at least.
#[derive(Default)]
pub struct LeftOut {
    by_name: BTreeMap<Name, usize>,
    by_need: BTreeSet<(usize, Name)>,
}

impl LeftOut {
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.len() * RECORD_BYTES
    }

    /// The lowest need, and the hash of that document's key.
    pub(crate) fn smallest(&self) -> Option<(usize, u32)> {
        self.by_need.first().map(|(needed, (h, _))| (*needed, *h))
    }

    pub(super) fn add(&mut self, h: u32, key: &[u8], needed: usize) {
        let name = (h, xxh3_64(key));
        self.by_name.insert(name, needed);
        self.by_need.insert((needed, name));
    }

    pub(super) fn remove(&mut self, h: u32, key: &[u8]) {
        if self.len() > 0
            && let Some((name, needed)) = self.by_name.remove_entry(&(h, xxh3_64(key)))
        {
            self.by_need.remove(&(needed, name));
        }
    }
}
