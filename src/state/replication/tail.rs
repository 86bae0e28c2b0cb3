//! The latest entries of a partition, kept while other servers follow the cluster (`state/export.rs`).
//!
//! Every copy keeps entries until the followers' feeds have pulled them, so after a failover the new primary can supply
//! those that the old one did not. A node that gives up its copy also keeps them, because a copy made by a catch-up
//! lacks the entries from before that sync.

use super::effect::staged;
use super::recent::EntryId;
use super::{Replication, Role};
use crate::state::State;
use crate::state::keyspace::partition::Partition;
use std::collections::VecDeque;

/// The largest buffer that an empty tail keeps allocated, in bytes.
const MAX_IDLE_CAPACITY: usize = 4 << 10;

/// Consecutive entries of one partition that followers may still need.
pub(crate) struct Tail {
    /// The entry before the first one.
    before: EntryId,
    /// The id of each entry, and the length of its effects.
    entries: VecDeque<(EntryId, usize)>,
    /// The effects of all entries, one after the other.
    effects: Vec<u8>,
    /// How many bytes at the front of `effects` belong to entries that were dropped.
    dropped_bytes: usize,
}

impl Tail {
    fn after(before: EntryId) -> Tail {
        Tail { before, entries: VecDeque::new(), effects: Vec::new(), dropped_bytes: 0 }
    }

    /// The entry before the first one.
    pub(crate) fn before(&self) -> EntryId {
        self.before
    }

    fn last(&self) -> EntryId {
        self.entries.back().map_or(self.before, |(id, _)| *id)
    }

    /// The memory that its entries take.
    pub(crate) fn bytes(&self) -> usize {
        self.effects.len() - self.dropped_bytes + self.entries.len() * size_of::<(EntryId, usize)>()
    }

    /// Empties the tail unless it ends with `last`. Any other end means that the copy has been replaced.
    pub(crate) fn end_with(&mut self, last: EntryId) {
        if self.last() != last {
            *self = Tail::after(last);
        }
    }

    /// Adds the entry `id`, which follows `previous`. The `staged` strings that the entry may refer to are copied in
    /// front of its effects, so that it can be read alone.
    #[inline(never)]
    pub(super) fn push<'t>(
        &mut self,
        (previous, id): (EntryId, EntryId),
        effects: &[u8],
        staged: impl Iterator<Item = (u64, &'t [u8])>,
    ) {
        self.end_with(previous);
        let start = self.effects.len();
        crate::memory::aside(|| {
            for (number, text) in staged {
                staged::write_text(&mut self.effects, number, text.len(), 0, text);
            }
            crate::memory::extend_capacity(&mut self.effects, effects.len());
            self.effects.extend_from_slice(effects);
            self.entries.push_back((id, self.effects.len() - start));
        });
    }

    /// Drops the entries up to `last`.
    pub(crate) fn trim(&mut self, last: EntryId) {
        while let Some((id, len)) = self.entries.pop_front_if(|(id, _)| *id <= last) {
            self.before = id;
            self.dropped_bytes += len;
        }
        if 2 * self.dropped_bytes >= self.effects.len() {
            self.effects.drain(..std::mem::take(&mut self.dropped_bytes));
        }
        if self.entries.is_empty() && self.effects.capacity() > MAX_IDLE_CAPACITY {
            *self = Tail::after(self.before);
        }
    }

    /// The entries after `from`, with their effects. `None` if `from` is neither in the tail nor directly before it.
    pub(crate) fn since(&self, from: EntryId) -> Option<impl Iterator<Item = (EntryId, &[u8])>> {
        let skipped = if from == self.before {
            0
        } else {
            1 + self.entries.binary_search_by_key(&from, |(id, _)| *id).ok()?
        };
        let all = self.entries.iter().scan(&self.effects[self.dropped_bytes..], |rest, (id, len)| {
            Some((*id, rest.split_off(..*len)?))
        });
        Some(all.skip(skipped))
    }
}

impl Replication {
    /// Whether this is a primary whose changes go to other servers.
    #[inline]
    pub(crate) fn is_followed(&self) -> bool {
        self.tail.is_some() && self.role == Role::Primary
    }

    /// At a replica: keeps the entry `id`, which is about to be applied.
    #[inline]
    pub(crate) fn keep_in_tail(&mut self, id: EntryId, effects: &[u8]) {
        let previous = self.last_entry();
        if let Some(tail) = &mut self.tail {
            let staged = staged::refers(effects).then(|| self.staged.texts());
            tail.push((previous, id), effects, staged.into_iter().flatten());
        }
    }
}

impl Partition {
    /// See [`Replication::is_followed`].
    #[inline]
    pub(crate) fn is_followed(&self) -> bool {
        self.replication.as_ref().is_some_and(|replication| replication.is_followed())
    }

    /// Whether no script or transaction has made changes that are not yet an entry. Only then may a tail begin.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.is_paused && !self.is_dirty()
    }

    /// Starts to keep a tail, unless the partition has one already.
    pub(crate) fn begin_tail(&mut self, state: &State) {
        if !state.cluster.is_on() {
            self.replication.get_or_insert_with(|| Box::new(Replication::alone()));
        }
        if let Some(replication) = &mut self.replication
            && replication.tail.is_none()
        {
            if !replication.is_copied() {
                // Discard changes that were recorded while nothing consumed them.
                replication.take_changed();
                replication.effects.clear();
            }
            replication.count_unnumbered();
            replication.tail = Some(Box::new(Tail::after(replication.last_entry())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(epoch: u64, sequence: u64) -> EntryId {
        EntryId { epoch, sequence }
    }

    fn since(tail: &Tail, from: EntryId) -> Option<Vec<u8>> {
        Some(tail.since(from)?.flat_map(|(_, effects)| effects).copied().collect())
    }

    #[test]
    fn only_entries_of_the_same_history_are_handed_out() {
        let mut tail = Tail::after(id(1, 4));
        tail.push((id(1, 4), id(1, 5)), b"a", std::iter::empty());
        tail.push((id(1, 5), id(2, 6)), b"bc", std::iter::empty());
        assert_eq!(since(&tail, id(1, 4)), Some(b"abc".to_vec()));
        assert_eq!(since(&tail, id(1, 6)), None);
        tail.trim(id(1, 5));
        assert_eq!((since(&tail, id(1, 4)), since(&tail, id(1, 5))), (None, Some(b"bc".to_vec())));
        // A catch-up has replaced the copy.
        tail.push((id(2, 9), id(2, 10)), b"d", std::iter::empty());
        assert_eq!((since(&tail, id(2, 6)), since(&tail, id(2, 9))), (None, Some(b"d".to_vec())));
    }
}
