//! The large encoding of a list: a sequence of listpacks.
//!
//! The count of each listpack is stored beside it. Finding an index therefore reads a few bytes per listpack,
//! all in one block of memory, and accesses only the listpack that contains the element. [`ListLimits`]
//! determines the allowed sizes; the list decides when to convert a quicklist back to a single listpack.
//!
//! Invariant: no listpack is empty; `len` and `bytes` are the sums over all listpacks.

use super::{End, ListLimits, pop, push, remove};
use crate::defrag::Mover;
use crate::journal::Stamp;
use crate::types::listpack::{Listpack, Needle};
use std::collections::VecDeque;

/// Approximate minimum overhead of an element in a listpack, in bytes.
const ENTRY_OVERHEAD: usize = 8;

/// A list as a sequence of listpacks.
#[derive(Clone, Debug, Default)]
pub(super) struct Quicklist {
    nodes: VecDeque<Node>,
    len: usize,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Node {
    listpack: Listpack,
    /// `listpack.len()`.
    count: usize,
    stamp: Stamp,
}

impl From<Listpack> for Quicklist {
    fn from(listpack: Listpack) -> Self {
        let mut quicklist = Quicklist::default();
        if !listpack.is_empty() {
            quicklist.insert_listpack(0, listpack);
        }
        quicklist
    }
}

impl Quicklist {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.bytes + self.nodes.capacity() * size_of::<Node>()
    }

    pub(super) fn listpack(&self, nth: usize) -> Option<&Listpack> {
        self.nodes.get(nth).map(|node| &node.listpack)
    }

    pub(super) fn stamp(&mut self, nth: usize) -> Option<u64> {
        self.nodes.get_mut(nth).map(|node| node.stamp.number())
    }

    /// The listpack, if there is exactly one.
    pub(super) fn only_listpack(&self) -> Option<&Listpack> {
        if self.nodes.len() == 1 { self.listpack(0) } else { None }
    }

    /// Takes the only listpack out, or an empty one if there is none; `None` if there are several.
    pub(super) fn take_only_listpack(&mut self) -> Option<Listpack> {
        match self.nodes.len() {
            0 => Some(Listpack::new()),
            1 => Some(self.take_listpack(0)),
            _ => None,
        }
    }

    /// The listpack that contains the element at `index`, and the element's index in it. `index` must be
    /// below `len`.
    pub(super) fn locate(&self, index: usize) -> (usize, usize) {
        if index < self.len / 2 {
            let mut before = 0;
            for (nth, node) in self.nodes.iter().enumerate() {
                if index < before + node.count {
                    return (nth, index - before);
                }
                before += node.count;
            }
        } else {
            let mut start = self.len;
            for (nth, node) in self.nodes.iter().enumerate().rev() {
                start -= node.count;
                if index >= start {
                    return (nth, index - start);
                }
            }
        }
        unreachable!("index {index} of {} elements", self.len)
    }

    pub(super) fn push(&mut self, end: End, value: &[u8], limits: ListLimits) {
        let nth = match end {
            End::Front => 0,
            End::Back => self.nodes.len().saturating_sub(1),
        };
        if self.has_room(nth, value.len(), limits) {
            self.edit(nth, |listpack| push(listpack, end, value));
        } else {
            let place = if end == End::Front { 0 } else { self.nodes.len() };
            self.insert_listpack(place, Listpack::of([value]));
        }
    }

    pub(super) fn pop<R>(&mut self, end: End, read: impl FnOnce(super::Element<'_>) -> R) -> Option<R> {
        let nth = match end {
            End::Front => 0,
            End::Back => self.nodes.len().checked_sub(1)?,
        };
        self.nodes.get(nth)?;
        self.edit(nth, |listpack| pop(listpack, end, read))
    }

    /// Replaces the element at `position` of the `nth` listpack.
    pub(super) fn replace(&mut self, nth: usize, position: usize, value: &[u8], limits: ListLimits) {
        let node = &self.nodes[nth];
        let old = node.listpack.at(position).packed_len();
        let new = super::Element::from(value).packed_len();
        let fits = !limits.too_big_to_share(value.len())
            && !limits.exceeded(node.listpack.byte_len() - old + new, node.count);
        if fits || node.count == 1 || new <= old {
            self.edit(nth, |listpack| listpack.replace(position, value));
        } else {
            // The listpack has at least one more element, so it is not removed.
            self.edit(nth, |listpack| listpack.remove(position));
            self.insert(nth, position, value, limits);
        }
    }

    /// Inserts `value` before the element at `position` of the `nth` listpack, or at that listpack's end.
    pub(super) fn insert(&mut self, nth: usize, position: usize, value: &[u8], limits: ListLimits) {
        let listpack = &self.nodes[nth].listpack;
        let (at_start, at_end) = (Some(position) == listpack.first(), listpack.is_end(position));
        if self.has_room(nth, value.len(), limits) {
            self.edit(nth, |listpack| listpack.insert_before(position, value));
        } else if at_start && nth > 0 && self.has_room(nth - 1, value.len(), limits) {
            self.edit(nth - 1, |listpack| listpack.push_back(value));
        } else if at_end && self.has_room(nth + 1, value.len(), limits) {
            self.edit(nth + 1, |listpack| listpack.push_front(value));
        } else if at_start {
            self.insert_listpack(nth, Listpack::of([value]));
        } else if at_end {
            self.insert_listpack(nth + 1, Listpack::of([value]));
        } else {
            let mut tail = self.edit(nth, |listpack| listpack.split_off(position));
            if limits.too_big_to_share(value.len()) {
                self.insert_listpack(nth + 1, Listpack::of([value]));
                self.insert_listpack(nth + 2, tail);
                self.merge_with_next(nth + 2, limits);
            } else {
                tail.push_front(value);
                self.insert_listpack(nth + 1, tail);
                self.merge_with_next(nth + 1, limits);
            }
            if nth > 0 {
                self.merge_with_next(nth - 1, limits);
            }
        }
    }

    /// Removes the `most` elements equal to `needle` that are nearest to `end`.
    pub(super) fn remove(&mut self, end: End, most: usize, needle: &Needle<'_>) -> usize {
        let mut left = most;
        let last = self.nodes.len().saturating_sub(1);
        for step in 0..self.nodes.len() {
            if left == 0 {
                break;
            }
            let nth = if end == End::Front { step } else { last - step };
            let stamp = self.nodes[nth].stamp;
            match self.edit_in_place(nth, |listpack| remove(listpack, end, left, needle)) {
                0 => self.nodes[nth].stamp = stamp,
                removed => left -= removed,
            }
        }
        let before = self.nodes.len();
        self.nodes.retain(|node| node.count > 0);
        self.bytes -= (before - self.nodes.len()) * Listpack::EMPTY_BYTES;
        debug_assert_eq!(self.len, self.nodes.iter().map(|node| node.count).sum::<usize>());
        debug_assert_eq!(self.bytes, self.nodes.iter().map(|node| node.listpack.byte_len()).sum::<usize>());
        self.shrink();
        most - left
    }

    /// Removes up to `count` elements from `end`.
    pub(super) fn cut(&mut self, end: End, count: usize) {
        let mut left = count.min(self.len);
        while left > 0 {
            let nth = if end == End::Front { 0 } else { self.nodes.len() - 1 };
            let own = self.nodes[nth].count;
            if own <= left {
                self.take_listpack(nth);
                left -= own;
            } else {
                let index = if end == End::Front { 0 } else { -(left as isize) };
                left -= self.edit(nth, |listpack| listpack.remove_range(index, left));
            }
        }
    }

    /// Appends the elements of a listpack of any size.
    pub(super) fn append_listpack(&mut self, listpack: Listpack, limits: ListLimits) {
        if listpack.is_empty() {
            return;
        }
        // A listpack built under looser limits is split, because changes to it would be too expensive.
        if listpack.len() > 1 && limits.exceeded(listpack.byte_len() / 4, listpack.len() / 4) {
            let mut buffer = itoa::Buffer::new();
            for element in &listpack {
                self.push(End::Back, element.as_bytes(&mut buffer), limits);
            }
        } else {
            self.insert_listpack(self.nodes.len(), listpack);
        }
    }

    /// Appends `listpacks`, and merges the first of them into the one before if there is room.
    pub(super) fn append_joined(&mut self, listpacks: Vec<Listpack>, limits: ListLimits) {
        let last = self.nodes.len().checked_sub(1);
        listpacks.into_iter().for_each(|listpack| self.append_listpack(listpack, limits));
        if let Some(last) = last {
            self.merge_with_next(last, limits);
        }
    }

    /// Removes and returns the first `count` elements; `None` if there are fewer.
    pub(super) fn take_front(&mut self, mut count: usize) -> Option<Vec<Listpack>> {
        let mut taken = Vec::new();
        while count > 0 {
            let own = self.nodes.front()?.count;
            taken.push(if own <= count {
                self.take_listpack(0)
            } else {
                self.edit(0, |listpack| listpack.take_front(count))?
            });
            count -= own.min(count);
        }
        Some(taken)
    }

    /// Whether an element of `len` bytes may be added to the `nth` listpack.
    fn has_room(&self, nth: usize, len: usize, limits: ListLimits) -> bool {
        let Some(node) = self.nodes.get(nth) else { return false };
        !limits.too_big_to_share(len)
            && !limits.exceeded(node.listpack.byte_len() + len + ENTRY_OVERHEAD, node.count + 1)
    }

    /// Merges the `nth` listpack with the next one if the result is small enough.
    fn merge_with_next(&mut self, nth: usize, limits: ListLimits) {
        let (Some(node), Some(next)) = (self.nodes.get(nth), self.nodes.get(nth + 1)) else { return };
        let bytes = node.listpack.byte_len() + next.listpack.byte_len() - Listpack::EMPTY_BYTES;
        if !limits.exceeded(bytes, node.count + next.count) {
            let next = self.take_listpack(nth + 1);
            self.edit(nth, |listpack| listpack.append(&next));
        }
    }

    /// Modifies the `nth` listpack and updates the sums; removes the listpack if it has become empty.
    pub(super) fn edit<R>(&mut self, nth: usize, change: impl FnOnce(&mut Listpack) -> R) -> R {
        let result = self.edit_in_place(nth, change);
        if self.nodes[nth].count == 0 {
            self.take_listpack(nth);
        }
        result
    }

    /// [`Quicklist::edit`] that leaves an empty listpack for the caller to remove.
    fn edit_in_place<R>(&mut self, nth: usize, change: impl FnOnce(&mut Listpack) -> R) -> R {
        let node = &mut self.nodes[nth];
        let (bytes, count) = (node.listpack.byte_len(), node.count);
        let result = change(&mut node.listpack);
        (node.count, node.stamp) = (node.listpack.len(), Stamp::default());
        self.len = self.len - count + node.count;
        self.bytes = self.bytes - bytes + node.listpack.byte_len();
        result
    }

    fn insert_listpack(&mut self, nth: usize, listpack: Listpack) {
        let count = listpack.len();
        debug_assert!(count > 0, "an empty listpack");
        self.len += count;
        self.bytes += listpack.byte_len();
        self.nodes.insert(nth, Node { listpack, count, stamp: Stamp::default() });
    }

    fn take_listpack(&mut self, nth: usize) -> Listpack {
        let node = self.nodes.remove(nth).expect("a listpack of the quicklist");
        self.len -= node.count;
        self.bytes -= node.listpack.byte_len();
        debug_assert!(!self.nodes.is_empty() || (self.len, self.bytes) == (0, 0), "the sums have drifted");
        self.shrink();
        node.listpack
    }

    /// Frees memory if many listpacks have been removed.
    fn shrink(&mut self) {
        if self.nodes.capacity() > 16 && self.nodes.len() < self.nodes.capacity() / 4 {
            self.nodes.shrink_to(self.nodes.len() * 2);
        }
    }

    /// Offers its allocations; returns whether it is done.
    pub(super) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        mover.queue(&mut self.nodes, cursor, |node, mover| node.listpack.defragment(mover))
    }
}
