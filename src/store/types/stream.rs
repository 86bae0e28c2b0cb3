//! A stream: entries ordered by id, each with fields and values, and the consumer groups that read them.
//!
//! Entries are stored in [nodes](node), several in each. The nodes are a plain sequence, because they are added and
//! removed at its ends: for a short stream, a tree would take more memory than the entries.
//!
//! Invariant: live entries ascend up to `last_id`, and those of a node are not below its first id; every node
//! has at least one live entry, and `len` counts them.

mod checkpoint;
mod group;
mod loose;
mod node;
mod patch;
mod producers;
mod progress;
#[cfg(test)]
mod tests;

pub(crate) use checkpoint::Checkpoint;
pub use group::{Group, LoosePending, Pending};
pub use loose::LooseNode;
pub(crate) use node::Pairs;
pub use patch::{Deletions, IdRange};
pub use producers::Producers;

use super::listpack::Listpack;
use crate::defrag::{Mover, Position, TreeKey};
use crate::prefetch::{prefetch, prefetch_lines};
use crate::table::LookupStage;
use checkpoint::Recording;
use node::{Node, Slot, packed_bytes};
use shoal_base::ordered::{ColdSort, CollectTree};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// Number of nodes from which the size of all is estimated.
const SAMPLES: usize = 16;

/// The id of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// Normally Unix time in ms.
    pub ms: u64,
    /// Sequence number that distinguishes entries of the same ms.
    pub seq: u64,
}

impl StreamId {
    /// The smallest id, which no entry can have.
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    /// The greatest id.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    /// Parses `ms` or `ms-seq`; `seq` is the default for a missing sequence number. Fails for texts longer
    /// than 127 bytes.
    pub fn parse(text: &[u8], seq: u64) -> Option<StreamId> {
        let number = shoal_base::text::number::parse_u64_as_c;
        if text.len() > 127 {
            return None;
        }
        match memchr::memchr(b'-', text) {
            None => Some(StreamId { ms: number(text)?, seq }),
            Some(at) => Some(StreamId { ms: number(&text[..at])?, seq: number(&text[at + 1..])? }),
        }
    }

    /// The id as clients see it, `ms-seq`.
    #[inline]
    pub fn spelled(self) -> SmallVec<u8, 48> {
        let mut number = itoa::Buffer::new();
        let mut text = SmallVec::from(number.format(self.ms).as_bytes());
        text.push(b'-');
        text.extend_from_slice_copy(number.format(self.seq).as_bytes());
        text
    }

    /// The next id.
    pub fn next(self) -> Option<StreamId> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(StreamId { seq, ..self }),
            None => self.ms.checked_add(1).map(|ms| StreamId { ms, seq: 0 }),
        }
    }

    /// The previous id.
    pub fn prev(self) -> Option<StreamId> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(StreamId { seq, ..self }),
            None => self.ms.checked_sub(1).map(|ms| StreamId { ms, seq: u64::MAX }),
        }
    }
}

impl TreeKey for StreamId {
    fn to_cursor(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    fn from_cursor(cursor: u128) -> Self {
        StreamId { ms: (cursor >> 64) as u64, seq: cursor as u64 }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.spelled().escape_ascii().fmt(f)
    }
}

/// Maximum size of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLimits {
    /// `stream-node-max-bytes`; 0 means no limit.
    pub max_bytes: usize,
    /// `stream-node-max-entries`; 0 means no limit.
    pub max_entries: usize,
}

impl Default for StreamLimits {
    fn default() -> Self {
        StreamLimits { max_bytes: 4096, max_entries: 100 }
    }
}

/// The entries that a trim keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// At most this many of the newest entries.
    Newest(u64),
    /// The entries from this id on.
    From(StreamId),
}

/// What deleting an entry does about the consumer groups that still refer to it: those it is pending in, and
/// those it was not delivered to yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum References {
    /// It stays pending there.
    #[default]
    Keep,
    /// It is no longer pending there, either.
    Delete,
    /// The entry is not deleted.
    Respect,
}

/// An entry as returned by a range query.
pub struct Entry<'s> {
    /// The id of the entry.
    pub id: StreamId,
    /// The fields and their values.
    pub pairs: Pairs<'s>,
}

/// Entries ordered by id, with their consumer groups.
#[derive(Clone, Default)]
pub struct Stream {
    nodes: VecDeque<Node>,
    len: u64,
    /// The greatest id the stream has had.
    pub last_id: StreamId,
    /// The greatest id of a deleted entry.
    pub max_deleted_id: StreamId,
    /// Number of entries ever added.
    pub entries_added: u64,
    groups: BTreeMap<Box<[u8]>, Group>,
    /// What is known of idempotent producers, if there have been any.
    pub producers: Option<Box<Producers>>,
    recording: Recording,
}

impl Stream {
    /// A stream without entries.
    #[cfg(any(test, feature = "testing"))]
    pub fn new() -> Stream {
        Stream::default()
    }

    /// Builds a stream from dumped nodes and groups; `None` if the nodes are invalid.
    pub(crate) fn from_parts(
        mut dumped: Vec<(StreamId, Listpack)>,
        len: u64,
        last_id: StreamId,
        max_deleted_id: StreamId,
        entries_added: u64,
        groups: BTreeMap<Box<[u8]>, Group>,
    ) -> Option<Stream> {
        dumped.cold_sort_by_key(|(first, _)| *first);
        let (mut nodes, mut last) = (VecDeque::with_capacity(dumped.len()), None);
        for (first, dump) in dumped {
            if last.is_some_and(|last| last >= first) {
                return None;
            }
            // Redis keeps a node whose last live entry was trimmed if a deleted one follows it.
            if let (node, live @ Some(_)) = Node::from_dump(first, &dump)? {
                nodes.push_back(node);
                last = live;
            }
        }
        let living: u64 = nodes.iter().map(Node::len).sum();
        (living == len && last.is_none_or(|last| last <= last_id)).then_some(Stream {
            nodes,
            len,
            last_id,
            max_deleted_id,
            entries_added,
            groups,
            producers: None,
            recording: Recording::default(),
        })
    }

    /// Number of entries.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the stream has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The nodes as they are dumped, each with its first id.
    pub(crate) fn dump_nodes(&self) -> impl Iterator<Item = (StreamId, Listpack)> {
        self.nodes.iter().map(|node| (node.first, node.to_dump()))
    }

    /// The consumer groups by name.
    pub fn groups(&self) -> &BTreeMap<Box<[u8]>, Group> {
        &self.groups
    }

    /// The consumer groups by name, mutable. No checkpoint records changes made this way, so commands must not use it.
    pub fn groups_mut(&mut self) -> &mut BTreeMap<Box<[u8]>, Group> {
        &mut self.groups
    }

    /// The part of the stream that a reader needs who wants up to `count` entries after `after`, and those that are `pending`:
    /// these entries, the first of each of their nodes, and `group`, if given, without its other pending entries. Its counts are not
    /// valid, so a read of a group must be repeated on the stream itself.
    pub fn excerpt(
        &self,
        after: StreamId,
        count: usize,
        group: Option<&[u8]>,
        pending: &[StreamId],
    ) -> Stream {
        let mut positions =
            Vec::from_iter(pending.iter().filter_map(|id| self.nodes_until(*id).checked_sub(1)));
        let (mut at, mut found) = (self.nodes_until(after).saturating_sub(1), 0);
        while found < count
            && let Some(node) = self.nodes.get(at)
        {
            found += node.slots().filter(|slot| slot.id > after).count();
            positions.push(at);
            at += 1;
        }
        positions.sort_unstable();
        positions.dedup();
        let wanted: BTreeSet<StreamId> = pending.iter().copied().collect_tree();
        let mut new = 0;
        let mut is_wanted = |id| {
            new += usize::from(id > after);
            (id > after && new <= count) || wanted.contains(&id)
        };
        let nodes =
            VecDeque::from_iter(positions.into_iter().map(|at| self.nodes[at].excerpt(&mut is_wanted)));
        let len = nodes.iter().map(Node::len).sum();
        let group = group.and_then(|name| Some((name.into(), self.groups.get(name)?.excerpt(pending))));
        Stream {
            nodes,
            len,
            groups: group.into_iter().collect_tree(),
            producers: None,
            recording: Recording::default(),
            ..*self
        }
    }

    /// Bytes the stream has allocated. Of a long stream, only some nodes are measured: most are equally full.
    pub(crate) fn allocated_bytes(&self) -> usize {
        let producers = self.producers.as_ref().map_or(0, |producers| producers.allocated_bytes());
        self.node_bytes()
            + producers
            + self.groups.iter().map(|(name, group)| name.len() + group.allocated_bytes()).sum::<usize>()
    }

    /// [`Stream::allocated_bytes`] without visiting consumers and producers.
    pub(crate) fn weight(&self) -> usize {
        let groups: usize = self.groups.values().map(Group::weight).sum();
        size_of::<Stream>()
            + self.node_bytes()
            + groups
            + self.producers.as_ref().map_or(0, |own| own.weight())
    }

    /// About the memory of its groups and producers, with their names.
    pub(crate) fn bytes_of_groups(&self) -> usize {
        let groups: usize =
            self.groups.iter().map(|(name, group)| name.len() + group.allocated_bytes()).sum();
        groups + self.producers.as_ref().map_or(0, |own| own.allocated_bytes())
    }

    /// About the memory of its entries.
    pub fn node_bytes(&self) -> usize {
        let step = self.nodes.len() / SAMPLES + 1;
        let measured = self.nodes.iter().step_by(step);
        let count = measured.len().max(1);
        let listpacks =
            measured.map(|node| node.listpack.byte_len()).sum::<usize>() * self.nodes.len() / count;
        listpacks + self.nodes.capacity() * size_of::<Node>()
    }

    /// The id of the first entry.
    pub fn first_id(&self) -> Option<StreamId> {
        self.nodes.front()?.slots().next().map(|slot| slot.id)
    }

    /// The id of the last entry.
    pub fn last_entry_id(&self) -> Option<StreamId> {
        self.nodes.back()?.slots().last().map(|slot| slot.id)
    }

    /// Whether an entry with these `pairs` fits into one node, as it must.
    pub fn can_hold<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> bool {
        packed_bytes(pairs) < Listpack::MAX_BYTES
    }

    /// Adds an entry. Its id must be greater than [`Stream::last_id`].
    pub fn add<'a>(
        &mut self,
        id: StreamId,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
        limits: StreamLimits,
    ) {
        debug_assert!(id > self.last_id || self.entries_added == 0);
        if !self.nodes.back().is_some_and(|node| node.has_room(pairs.clone(), limits)) {
            if self.nodes.is_empty() {
                // Most streams have only one node.
                self.nodes.reserve_exact(1);
            }
            self.recording.save_node(id, || None);
            self.nodes.push_back(Node::new(id, pairs.clone()));
        }
        let node = self.nodes.back_mut().expect("a node was just made");
        self.recording.save_node(node.first, || Some(node.clone()));
        node.push(id, pairs);
        self.len += 1;
        self.last_id = id;
        // A dump may contain any number.
        self.entries_added = self.entries_added.wrapping_add(1);
    }

    /// Prefetches the data of one `step` on the way to the last entry: the stream, its last node, the master entry of
    /// that, and its end. Likewise for the first group, as most streams have no other.
    pub(crate) fn approach(&self, step: LookupStage) {
        let start = match step {
            LookupStage::Table => Some(std::ptr::from_ref(self).cast()),
            LookupStage::Segment => self.nodes.back().map(|node| std::ptr::from_ref(node).cast()),
            LookupStage::Place => self.nodes.back().map(|node| node.listpack.start()),
            LookupStage::Item => {
                self.nodes.back().map(|node| node.listpack.start().wrapping_add(node.listpack.end()))
            }
        };
        if let Some(start) = start {
            prefetch_lines(start, 2);
        }
        if !matches!(step, LookupStage::Table)
            && let Some((name, group)) = self.groups.first_key_value()
        {
            prefetch(name.as_ptr());
            group.approach(step);
        }
    }

    /// The entries from `start` to `end`, both inclusive.
    pub fn range(&self, start: StreamId, end: StreamId) -> impl Iterator<Item = Entry<'_>> {
        self.nodes_between(start, end)
            .flat_map(|node| node.slots().map(move |slot| (node, slot)))
            .skip_while(move |(_, slot)| slot.id < start)
            .take_while(move |(_, slot)| slot.id <= end)
            .map(|(node, slot)| node.entry(&slot))
    }

    /// The entries from `end` back to `start`, both inclusive.
    pub fn range_back(&self, start: StreamId, end: StreamId) -> impl Iterator<Item = Entry<'_>> {
        self.nodes_between(start, end).rev().flat_map(move |node| {
            let slots: Vec<Slot> = node.slots().filter(|slot| slot.id >= start && slot.id <= end).collect();
            slots.into_iter().rev().map(|slot| node.entry(&slot))
        })
    }

    /// Number of nodes whose first id is `id` or less.
    fn nodes_until(&self, id: StreamId) -> usize {
        // Readers are usually at the end of the stream.
        match self.nodes.back() {
            Some(last) if last.first <= id => self.nodes.len(),
            _ => self.nodes.partition_point(|node| node.first <= id),
        }
    }

    /// The nodes that may contain entries from `start` to `end`, both inclusive.
    fn nodes_between(&self, start: StreamId, end: StreamId) -> impl DoubleEndedIterator<Item = &Node> {
        let from = self.nodes_until(start).saturating_sub(1);
        let to = self.nodes_until(end).max(from);
        self.nodes.range(from..to)
    }

    /// Frees the space of removed nodes once it is most of the capacity.
    fn give_back(&mut self) {
        if self.nodes.capacity() > 16 && self.nodes.len() < self.nodes.capacity() / 4 {
            self.nodes.shrink_to(self.nodes.capacity() / 2);
        }
    }

    /// Whether the stream has an entry with this id.
    pub fn contains(&self, id: StreamId) -> bool {
        self.range(id, id).next().is_some()
    }

    /// Removes the entry with this id; returns false if there is none.
    pub fn remove(&mut self, id: StreamId) -> bool {
        let Some(at) = self.nodes_until(id).checked_sub(1) else { return false };
        let node = &mut self.nodes[at];
        let Some(slot) = node.slots().find(|slot| slot.id == id) else { return false };
        self.recording.save_node(node.first, || Some(node.clone()));
        node.delete(&[slot]);
        if node.len() == 0 {
            self.nodes.remove(at);
            self.give_back();
        }
        self.len -= 1;
        debug_assert_eq!(self.nodes.is_empty(), self.len == 0);
        self.max_deleted_id = self.max_deleted_id.max(id);
        true
    }

    /// Whether a consumer group still refers to this id; see [`References`].
    pub(crate) fn is_referenced(&self, id: StreamId) -> bool {
        self.groups.values().any(|group| group.pending().contains_key(&id))
            || self.groups.values().any(|group| group.last_id < id)
    }

    /// Removes the entry with this id unless `references` forbids it; returns whether it did, or `None` if it
    /// is still referenced.
    pub fn remove_referenced(&mut self, id: StreamId, references: References) -> Option<bool> {
        match references {
            References::Keep => {}
            References::Delete => {
                for (name, group) in &mut self.groups {
                    if group.pending().contains_key(&id) {
                        self.recording.enter_group(name, group);
                        group.forget(id);
                    }
                }
            }
            References::Respect if self.is_referenced(id) => return None,
            References::Respect => {}
        }
        Some(self.remove(id))
    }

    /// Removes the oldest entries that `references` allows to remove until `keep` is satisfied, but at most
    /// `limit` (0 means no limit); returns their ids.
    pub fn trim_one_by_one(&mut self, keep: Keep, references: References, limit: u64) -> Vec<StreamId> {
        let most = if limit > 0 { limit } else { u64::MAX };
        let excess = match keep {
            Keep::Newest(newest) => self.len.saturating_sub(newest).min(most),
            Keep::From(_) => most,
        };
        // Every group still refers to what it has not read: there is no need to look at all of that.
        let read_by_all = self.groups.values().map(|group| group.last_id).min();
        let read_by_all = read_by_all.filter(|_| references == References::Respect);
        let is_old = |id: StreamId| {
            !matches!(keep, Keep::From(first) if id >= first) && read_by_all.is_none_or(|last| id <= last)
        };
        let may_go = |id: StreamId| references != References::Respect || !self.is_referenced(id);
        let old = self.range(StreamId::MIN, StreamId::MAX).map(|entry| entry.id).take_while(|id| is_old(*id));
        let doomed: Vec<StreamId> = old.filter(|id| may_go(*id)).take(excess as usize).collect();
        // Unlike XDEL, trimming leaves no gap in the middle, so it is not recorded.
        let max_deleted_id = self.max_deleted_id;
        for id in &doomed {
            self.remove_referenced(*id, references);
        }
        self.max_deleted_id = max_deleted_id;
        doomed
    }

    /// Removes entries from the front until `keep` is satisfied; returns the number removed.
    ///
    /// With `approximate`, removes only whole nodes, and at most `limit` entries (0 means no limit).
    pub fn trim(&mut self, keep: Keep, approximate: bool, limit: u64) -> u64 {
        let mut gone = 0;
        loop {
            let next = self.nodes.get(1).map(|node| node.first);
            let Some(node) = self.nodes.front_mut() else { return gone };
            let living = node.len();
            let all = match keep {
                Keep::Newest(most) if self.len <= most => return gone,
                Keep::Newest(most) => self.len - living >= most,
                Keep::From(id) if next.is_some_and(|next| next <= id) => true,
                Keep::From(id) => node.slots().all(|slot| slot.id < id),
            };
            if limit > 0 && gone + living > limit {
                return gone;
            }
            if all {
                let first = node.first;
                let node = self.nodes.pop_front();
                self.recording.save_node(first, || node);
                self.give_back();
                self.len -= living;
                gone += living;
                continue;
            }
            if approximate {
                return gone;
            }
            let doomed: Vec<Slot> = match keep {
                Keep::Newest(most) => node.slots().take((self.len - most) as usize).collect(),
                Keep::From(id) => node.slots().take_while(|slot| slot.id < id).collect(),
            };
            self.recording.save_node(node.first, || Some(node.clone()));
            node.delete(&doomed);
            debug_assert!(node.len() > 0, "a node without a live entry");
            self.len -= doomed.len() as u64;
            return gone + doomed.len() as u64;
        }
    }

    /// Offers its nodes and its groups from `at` on; returns whether it is done.
    pub(crate) fn defragment(&mut self, at: &mut Position, mover: &mut Mover) -> bool {
        let has_moved_own = at.part(0, |cursor| {
            let is_done = mover.queue(&mut self.nodes, cursor, |node, mover| node.listpack.defragment(mover));
            if is_done {
                mover.small_map(&mut self.groups);
            }
            is_done
        });
        if !has_moved_own {
            return false;
        }
        let mut groups = (1..).zip(self.groups.values_mut()).skip(at.parts_done() - 1);
        groups.all(|(nth, group)| at.part(nth, |cursor| !mover.is_spent() && group.defragment(cursor, mover)))
    }
}
