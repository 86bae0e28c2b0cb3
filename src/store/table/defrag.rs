//! Defragments a table, and merges the segments of one that has lost most of its items.

use super::{Keyed, SPLIT_AT, Segment, Table};
use crate::defrag::{Mover, join, split};

/// Segments are merged while the average one has fewer items than this.
const MERGE_BELOW: usize = SPLIT_AT / 4;
/// How many items ahead of the present one are prefetched.
const AHEAD: usize = 8;

impl<T: Keyed> Table<T> {
    /// Offers the table's own allocations, and has `visit` offer what the items own. Returns whether it is done.
    ///
    /// It `may_merge` segments only if nobody is visiting them by their numbers, or keeps a [`Place`](super::Place).
    pub(crate) fn defragment(
        &mut self,
        cursor: &mut u128,
        may_merge: bool,
        mover: &mut Mover,
        mut visit: impl FnMut(&mut T, &mut Mover),
    ) -> bool {
        if *cursor == 0 {
            if may_merge && !self.merge_sparse(mover) {
                return false;
            }
            mover.vec(&mut self.segments);
        }
        let (mut nth, mut index) = split(*cursor);
        while let Some(segment) = self.segments.get_mut(nth) {
            if index == 0 {
                mover.vec(&mut segment.tags);
                mover.vec(&mut segment.items);
            }
            while index < segment.items.len() && !mover.is_spent() {
                segment.items.get(index + AHEAD).inspect(|ahead| ahead.prefetch());
                visit(&mut segment.items[index], mover);
                index += 1;
            }
            if index >= segment.items.len() {
                (nth, index) = (nth + 1, 0);
            }
            if mover.is_spent() && nth < self.segments.len() {
                *cursor = join(nth, index);
                return false;
            }
        }
        true
    }

    /// The items with the hash `h`, and a few others.
    pub(crate) fn alike_mut(&mut self, h: u32) -> &mut [T] {
        let at = self.segment_of(h);
        self.segments.get_mut(at).map_or(&mut [], |segment| {
            let alike = segment.alike(h);
            &mut segment.items[alike]
        })
    }

    /// Undoes splits until the segments are well filled; returns whether they are.
    fn merge_sparse(&mut self, mover: &mut Mover) -> bool {
        while self.segments.len() > 1 && self.len < self.segments.len() * MERGE_BELOW {
            if mover.is_spent() {
                return false;
            }
            mover.spend(16 + self.merge_last() / 4);
        }
        if self.segments.len() * 4 <= self.segments.capacity() && self.segments.capacity() > 4 {
            self.segments.shrink_to_fit();
        }
        true
    }

    /// Merges the last segment into the one that it was split from; returns how many items that has then.
    fn merge_last(&mut self) -> usize {
        let high = self.segments.pop().expect("there are several segments");
        let half = self.mask >> 1;
        let at = self.segments.len() & half as usize;
        if self.segments.len() == half as usize + 1 {
            self.mask = half;
        }
        let low = std::mem::take(&mut self.segments[at]);
        let len = low.items.len() + high.items.len();
        let mut merged = Segment::with_room(len);
        let [mut low, mut high] = [low, high].map(|part| part.tags.into_iter().zip(part.items).peekable());
        while let Some((tag, item)) =
            low.next_if(|(tag, _)| high.peek().is_none_or(|(other, _)| tag <= other)).or_else(|| high.next())
        {
            merged.tags.push(tag);
            merged.items.push(item);
        }
        self.segments[at] = merged;
        self.widest = self.widest.max(len);
        len
    }
}
