//! How far a group has read: the number of entries up to an id, as far as deleted entries let it be known.

use super::{Group, Stream, StreamId};

impl Stream {
    /// The number of entries not yet delivered to the group, if it can be determined. It is negative if the group was told
    /// that it has read more than it has.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        let Some(first) = self.first_id().filter(|_| self.entries_added > 0) else { return Some(0) };
        // Entries that were trimmed before the group read them will never be delivered.
        if group.last_id.max(self.max_deleted_id) < first {
            return Some(self.len as i64);
        }
        let counted = group.entries_read.filter(|_| !self.has_tombstones(group.last_id, None));
        let read = counted.or_else(|| self.added_until(group.last_id, Some(first)))?;
        Some(self.entries_added.wrapping_sub(read) as i64)
    }

    /// Number of entries added up to and including `id`, if it can be determined (for XINFO and the lag of a
    /// group).
    pub(crate) fn entries_read_at(&self, id: StreamId) -> Option<u64> {
        self.added_until(id, self.first_id())
    }

    /// Number of entries a group has read after it also receives `ids`. Before, it had read up to `last`,
    /// which was the `read`-th entry if known.
    pub fn entries_read_with(
        &self,
        ids: &[StreamId],
        mut last: StreamId,
        mut read: Option<u64>,
    ) -> Option<u64> {
        // Computed only once, because it requires decoding the entry's fields.
        let first = self.first_id();
        for id in ids {
            // If no entries are missing from there on, the group can continue to count.
            let goes_on = first.is_some_and(|first| last >= first) && !self.has_tombstones(last, None);
            read = match read {
                // A dump may contain any number.
                Some(read) if goes_on => Some(read.wrapping_add(1)),
                read if self.entries_added == 0 => read,
                _ => self.added_until(*id, first),
            };
            last = *id;
        }
        read
    }

    /// [`Stream::entries_read_at`] for a stream whose first entry is `first`.
    fn added_until(&self, id: StreamId, first: Option<StreamId>) -> Option<u64> {
        if self.entries_added == 0 {
            return Some(0);
        }
        if self.len == 0 && id < self.last_id {
            return Some(self.entries_added);
        }
        if id != StreamId::MIN && id < self.max_deleted_id {
            return None;
        }
        let newest = id.cmp(&self.last_id);
        if newest.is_eq() {
            return Some(self.entries_added);
        }
        if newest.is_gt() {
            return None;
        }
        let first = first?;
        // According to a dump, fewer entries may have been added than there are.
        let before = self.entries_added.saturating_sub(self.len);
        if self.max_deleted_id == StreamId::MIN || self.max_deleted_id < first {
            if id < first {
                return Some(before);
            }
            if id == first {
                return Some(before + 1);
            }
        }
        None
    }

    /// Whether an entry between `start` and `end` (default: the last id) was deleted.
    pub(crate) fn has_tombstones(&self, start: StreamId, end: Option<StreamId>) -> bool {
        let any = self.len > 0 && self.max_deleted_id != StreamId::MIN;
        any && self.max_deleted_id >= start && self.max_deleted_id <= end.unwrap_or(StreamId::MAX)
    }
}
