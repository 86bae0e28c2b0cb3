//! The latest entries that a replica has applied.
//!
//! When a primary fails, some of its replicas may have received entries that others lack. The new primary
//! first fetches the entries it lacks itself, and then sends each replica what that one lacks; a catch-up
//! would take further round trips, and reads all of each long value that differs. So the more a partition has, the more
//! is kept. A single replica cannot differ from others, so it keeps nothing.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The bounds of the memory that a partition's entries may take, in bytes.
const MIN_BYTES: usize = 48 << 10;
const MAX_BYTES: usize = 16 << 20;
/// A larger entry is not kept, as it has to fit into an answer to a new primary.
const MAX_ENTRY_BYTES: usize = 256 << 10;

/// Identifies an entry. Copies whose last entries are the same are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    /// The epoch of the primary that wrote it.
    pub(crate) epoch: u64,
    /// The entry's number within its partition.
    pub(crate) sequence: u64,
}

impl From<EntryId> for (u64, u64) {
    fn from(id: EntryId) -> (u64, u64) {
        (id.epoch, id.sequence)
    }
}

/// An applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Identifies the entry.
    pub id: EntryId,
    /// The entry's effects.
    pub(crate) effects: Vec<u8>,
}

/// The latest consecutive entries of one partition.
#[derive(Default)]
pub(crate) struct Recent {
    /// The entry before the first one.
    before: EntryId,
    entries: VecDeque<LogEntry>,
    /// The memory of the entries, and how much they may take besides [`MIN_BYTES`].
    bytes: usize,
    extra_bytes: usize,
    /// The last entry when it was last [aged](Recent::age).
    aged_at: EntryId,
}

impl LogEntry {
    fn bytes(&self) -> usize {
        size_of::<LogEntry>() + self.effects.len()
    }
}

impl Recent {
    /// Whether an entry with these effects can be kept.
    pub(crate) fn keeps(&self, effects: &[u8]) -> bool {
        effects.len() <= MAX_ENTRY_BYTES.min(self.limit()) && !super::effect::staged::refers(effects)
    }

    /// Adds the entry that was applied after `before`.
    pub(crate) fn push(&mut self, before: EntryId, entry: LogEntry) {
        if self.last() != before {
            self.clear();
            self.before = before;
        }
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
        self.shrink_to(self.limit());
    }

    /// Sets about how much memory the entries may take.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.extra_bytes = bytes.clamp(MIN_BYTES, MAX_BYTES) - MIN_BYTES;
    }

    /// Frees most of the memory if no entry has come since the last call. All replicas have them by then.
    pub(crate) fn age(&mut self) {
        let last = self.last();
        if std::mem::replace(&mut self.aged_at, last) == last && self.bytes > MIN_BYTES {
            self.shrink_to(MIN_BYTES);
            self.entries.shrink_to_fit();
        }
    }

    /// Removes all entries.
    pub(crate) fn clear(&mut self) {
        if !self.entries.is_empty() {
            *self = Recent { extra_bytes: self.extra_bytes, ..Recent::default() };
        }
    }

    fn limit(&self) -> usize {
        MIN_BYTES + self.extra_bytes
    }

    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(first) = self.entries.pop_front()
        {
            self.before = first.id;
            self.bytes -= first.bytes();
        }
    }

    /// The entries that a copy ending at `from` lacks compared with one ending at `to`; `None` if they are
    /// not known.
    pub(crate) fn between(&self, from: EntryId, to: EntryId) -> Option<impl Iterator<Item = &LogEntry>> {
        let skipped = if from == self.before {
            0
        } else {
            1 + self.entries.iter().position(|entry| entry.id == from)?
        };
        (self.last() == to).then(|| self.entries.range(skipped..))
    }

    fn last(&self) -> EntryId {
        self.entries.back().map_or(self.before, |entry| entry.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(epoch: u64, sequence: u64) -> EntryId {
        EntryId { epoch, sequence }
    }

    fn entry(id: EntryId, len: usize) -> LogEntry {
        LogEntry { id, effects: vec![0; len] }
    }

    #[test]
    fn entries_in_between_are_known_while_they_are_kept() {
        let mut recent = Recent::default();
        recent.push(id(1, 4), entry(id(1, 5), 10));
        recent.push(id(1, 5), entry(id(2, 6), 10));
        let between = |recent: &Recent, from, to| {
            recent.between(from, to).map(|entries| entries.map(|entry| entry.id.sequence).collect::<Vec<_>>())
        };
        assert_eq!(between(&recent, id(1, 4), id(2, 6)), Some(vec![5, 6]));
        assert_eq!(between(&recent, id(1, 5), id(2, 6)), Some(vec![6]));
        // The fifth entry of another primary is a different one.
        assert_eq!(between(&recent, id(2, 5), id(2, 6)), None);
        assert_eq!(between(&recent, id(1, 4), id(2, 7)), None);
        recent.push(id(2, 6), entry(id(2, 7), MIN_BYTES - size_of::<LogEntry>()));
        assert_eq!(between(&recent, id(1, 5), id(2, 7)), None);
        assert_eq!(between(&recent, id(2, 6), id(2, 7)), Some(vec![7]));
        // The replica was synced again in between.
        recent.push(id(2, 9), entry(id(2, 10), 1));
        assert_eq!(between(&recent, id(2, 9), id(2, 10)), Some(vec![10]));
        assert_eq!(between(&recent, id(2, 7), id(2, 10)), None);
    }

    #[test]
    fn a_large_partition_keeps_more_until_it_is_idle() {
        let mut recent = Recent::default();
        recent.set_limit(1 << 20);
        (1..=30).for_each(|sequence| recent.push(id(1, sequence - 1), entry(id(1, sequence), 40_000)));
        let knows = |recent: &Recent, from| recent.between(id(1, from), id(1, 30)).is_some();
        recent.age();
        assert!(knows(&recent, 4) && !knows(&recent, 3));
        recent.age();
        assert!(knows(&recent, 29) && !knows(&recent, 28));
    }
}
