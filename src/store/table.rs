//! A hash table that grows in small steps, packs its items tightly, and supports cursor scans.
//!
//! Linear hashing (Litwin, 1980): the low bits of the hash choose a segment. Whenever the average segment is
//! full, one more segment is split, in a fixed order. An insert therefore moves at most a few hundred items,
//! whatever the size of the table.
//!
//! A segment is a sorted array. Its items are ordered by the high 16 bits of the hash, the *tag*. Tags are
//! evenly distributed, so interpolation search (Peterson, 1957) finds an item within a few steps. No slots
//! are kept empty for probing: with 8-byte items the table takes about 11 bytes per item, where open
//! addressing with power-of-two sizes takes 10 to 21.
//!
//! A scan ([`Table::scan`]) follows the *bit-reversed* hash. Splitting a segment halves its range of reversed
//! hashes and keeps the order, so an item that is present during the whole scan is visited exactly once,
//! whatever is inserted or removed meanwhile.
//!
//! Invariant: an item with hash `h` is in segment `segment_of(h)`; tags never decrease within a segment;
//! `len` is the sum of the segments' lengths.

mod defrag;

use super::hasher::hash;
use super::prefetch::prefetch;
use std::ops::Range;

/// Average number of items per segment that triggers a split. The fullest segments then hold twice as many.
const SPLIT_AT: usize = 192;
/// The average memory of a table of pointers, in bytes per item.
pub const BYTES_PER_ITEM: usize = 11;
/// The same with what the allocator adds to a short item that is pointed to.
pub(crate) const BYTES_PER_MEMBER: usize = BYTES_PER_ITEM + 4;

/// An item of a [`Table`], which knows its own key.
pub trait Keyed {
    /// The key of this item. It must not change while the item is in a table.
    fn key(&self) -> &[u8];

    /// Prefetches the data that the item points to.
    fn prefetch(&self) {}
}

impl Keyed for Box<[u8]> {
    fn key(&self) -> &[u8] {
        self
    }
}

/// The memory accesses of a lookup in a [`Table`], in order. Each address is found in the data of the
/// previous stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupStage {
    /// The table itself.
    Table,
    /// The segment's header.
    Segment,
    /// The item's part of the segment.
    Place,
    /// The data that the item points to.
    Item,
}

/// The position of an item in a [`Table`].
#[derive(Clone, Copy, Debug)]
pub struct Place {
    segment: u32,
    index: u32,
}

impl Place {
    /// A position without an item.
    pub const NOWHERE: Place = Place { segment: u32::MAX, index: u32::MAX };
}

/// How a [`Table`] was divided into segments at some time.
#[derive(Clone, Copy)]
pub(crate) struct Segments {
    mask: u32,
    count: usize,
}

impl Segments {
    pub(crate) fn count(self) -> usize {
        self.count
    }

    /// The segment of hash `h`.
    #[inline]
    pub(crate) fn of(self, h: u32) -> usize {
        let at = (h & self.mask) as usize;
        if at < self.count { at } else { at & (self.mask >> 1) as usize }
    }
}

/// A hash table of items with unique keys.
#[derive(Clone)]
pub(crate) struct Table<T> {
    segments: Vec<Segment<T>>,
    /// The number of segments rounded up to a power of two, minus one.
    mask: u32,
    len: usize,
    /// The most items any segment has ever had: the range of uniform random draws.
    widest: usize,
}

/// Items ordered by tag.
#[derive(Clone)]
struct Segment<T> {
    tags: Vec<u16>,
    items: Vec<T>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Table { segments: Vec::new(), mask: 0, len: 0, widest: 0 }
    }
}

impl<T> Default for Segment<T> {
    fn default() -> Self {
        Segment { tags: Vec::new(), items: Vec::new() }
    }
}

#[inline]
fn tag(h: u32) -> u16 {
    (h >> 16) as u16
}

/// The smallest capacity of at least `len` items that fills one of the allocator's size classes (four per
/// doubling).
fn roomy(len: usize) -> usize {
    if len <= 4 {
        return len;
    }
    let step = (1usize << (len - 1).ilog2()) >> 2;
    len.next_multiple_of(step.max(1))
}

/// Whether two keys are equal. Most keys are so short that two loads from each, possibly overlapping, are
/// faster than a call.
#[inline(always)]
fn is_same(a: &[u8], b: &[u8]) -> bool {
    match (a.first_chunk::<8>(), b.first_chunk::<8>(), a.last_chunk::<8>(), b.last_chunk::<8>()) {
        (Some(a_first), Some(b_first), Some(a_last), Some(b_last)) if a.len() <= 16 && a.len() == b.len() => {
            a_first == b_first && a_last == b_last
        }
        _ => a == b,
    }
}

impl<T> Segment<T> {
    fn with_room(len: usize) -> Self {
        let room = roomy(len);
        Segment { tags: Vec::with_capacity(room), items: Vec::with_capacity(room) }
    }

    /// The approximate index of items with `tag`.
    #[inline]
    fn guess(&self, tag: u16) -> usize {
        (tag as usize * self.tags.len()) >> 16
    }

    /// The first index whose tag is at least `tag`.
    #[inline]
    fn start_of(&self, tag: u16) -> usize {
        let tags = &self.tags[..];
        let mut at = self.guess(tag);
        if at < tags.len() && tags[at] < tag {
            at += 1;
            while at < tags.len() && tags[at] < tag {
                at += 1;
            }
        } else {
            while at > 0 && tags[at - 1] >= tag {
                at -= 1;
            }
        }
        at
    }

    /// The range of items that have the same tag as `h`: those with hash `h` and a few others.
    #[inline]
    fn alike(&self, h: u32) -> Range<usize> {
        let tag = tag(h);
        let start = self.start_of(tag);
        let mut end = start;
        while self.tags.get(end) == Some(&tag) {
            end += 1;
        }
        start..end
    }

    #[inline]
    fn find(&self, h: u32, mut test: impl FnMut(&T) -> bool) -> Option<usize> {
        let tag = tag(h);
        let mut at = self.start_of(tag);
        while self.tags.get(at) == Some(&tag) {
            if test(&self.items[at]) {
                return Some(at);
            }
            at += 1;
        }
        None
    }

    fn insert(&mut self, h: u32, item: T) {
        let at = self.start_of(tag(h));
        if self.items.len() == self.items.capacity() {
            let more = roomy(self.items.len() + 1) - self.items.len();
            self.items.reserve_exact(more);
            self.tags.reserve_exact(more);
        }
        self.tags.insert(at, tag(h));
        self.items.insert(at, item);
    }

    fn remove(&mut self, at: usize) -> T {
        self.tags.remove(at);
        let item = self.items.remove(at);
        if self.items.capacity() > 16 && self.items.len() * 2 < self.items.capacity() {
            let room = roomy(self.items.len() * 5 / 4);
            self.tags.shrink_to(room);
            self.items.shrink_to(room);
        }
        item
    }

    fn allocated_bytes(&self) -> usize {
        self.tags.capacity() * size_of::<u16>() + self.items.capacity() * size_of::<T>()
    }
}

impl<T: Keyed> Table<T> {
    /// An empty table. Does not allocate.
    pub(crate) fn new() -> Self {
        Table::default()
    }

    /// Number of items.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Whether the table is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all items and frees all memory.
    pub(crate) fn clear(&mut self) {
        *self = Table::default();
    }

    /// The item with this key.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&T> {
        self.find_hashed(hash(key), key)
    }

    /// Whether the table has an item with this key.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.find(key).is_some()
    }

    /// [`Table::find`] for a known hash: `h` is `hash(key)`.
    #[inline]
    pub(crate) fn find_hashed(&self, h: u32, key: &[u8]) -> Option<&T> {
        self.at(self.locate(h, key)?)
    }

    /// [`Table::find_mut`] for a known hash: `h` is `hash(key)`.
    #[inline]
    pub(crate) fn find_hashed_mut(&mut self, h: u32, key: &[u8]) -> Option<&mut T> {
        self.at_mut(self.locate(h, key)?)
    }

    /// The position of the item with this key, for access without another search; `h` is `hash(key)`.
    #[inline]
    pub(crate) fn locate(&self, h: u32, key: &[u8]) -> Option<Place> {
        let segment = self.segment_of(h);
        let index = self.segments.get(segment)?.find(h, |item| is_same(item.key(), key))?;
        Some(Place { segment: segment as u32, index: index as u32 })
    }

    /// [`Table::locate`] with a hint: `seen` is a recent position of the item. Searches only if the item is
    /// no longer there.
    #[inline(always)]
    pub(crate) fn locate_near(&self, h: u32, key: &[u8], seen: Place) -> Option<Place> {
        match self.at(seen) {
            Some(item) if is_same(item.key(), key) => Some(seen),
            _ => self.locate(h, key),
        }
    }

    /// The position of the first item with the tag of `h`, if there is one. With a probability of over 99 %
    /// it is the item with hash `h`.
    #[inline]
    pub(crate) fn likely(&self, h: u32) -> Place {
        let at = self.segment_of(h);
        match self.segments.get(at) {
            Some(segment) => Place { segment: at as u32, index: segment.start_of(tag(h)) as u32 },
            None => Place::NOWHERE,
        }
    }

    /// Prefetches the data of one `stage` of the lookup of hash `h`. The previous stages must have completed.
    pub(crate) fn approach(&self, stage: LookupStage, h: u32) {
        match stage {
            LookupStage::Table => prefetch(std::ptr::from_ref(self).cast()),
            LookupStage::Segment => prefetch(self.segments.as_ptr().wrapping_add(self.segment_of(h)).cast()),
            LookupStage::Place => self.prefetch(h),
            LookupStage::Item => {
                if let Some(item) = self.at(self.likely(h)) {
                    item.prefetch();
                }
            }
        }
    }

    /// Prefetches the part of the table that [`Table::likely`] reads.
    #[inline]
    pub(crate) fn prefetch(&self, h: u32) {
        if let Some(segment) = self.segments.get(self.segment_of(h)) {
            let guess = segment.guess(tag(h));
            prefetch(segment.tags.as_ptr().wrapping_add(guess).cast());
            prefetch(segment.items.as_ptr().wrapping_add(guess).cast());
        }
    }

    /// The item at `place`. The position is valid until the next insertion or removal.
    #[inline]
    pub(crate) fn at(&self, place: Place) -> Option<&T> {
        self.segments.get(place.segment as usize)?.items.get(place.index as usize)
    }

    /// The item at `place`, mutable. Its key must not change.
    #[inline]
    pub(crate) fn at_mut(&mut self, place: Place) -> Option<&mut T> {
        self.segments.get_mut(place.segment as usize)?.items.get_mut(place.index as usize)
    }

    /// Inserts `item` and returns the item it replaced.
    pub(crate) fn insert(&mut self, item: T) -> Option<T> {
        let h = hash(item.key());
        match self.find_hashed_mut(h, item.key()) {
            Some(old) => Some(std::mem::replace(old, item)),
            None => {
                self.insert_new(h, item);
                None
            }
        }
    }

    /// Inserts an item whose key is known to be absent; `h` is `hash(item.key())`.
    pub(crate) fn insert_new(&mut self, h: u32, item: T) {
        if self.segments.is_empty() {
            self.segments.push(Segment::default());
        }
        let at = self.segment_of(h);
        let segment = &mut self.segments[at];
        segment.insert(h, item);
        self.widest = self.widest.max(segment.items.len());
        self.len += 1;
        if self.len > self.segments.len() * SPLIT_AT {
            self.split();
        }
    }

    /// Removes and returns the item with this key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<T> {
        self.remove_hashed(hash(key), key)
    }

    /// [`Table::remove`] for a known hash: `h` is `hash(key)`.
    pub(crate) fn remove_hashed(&mut self, h: u32, key: &[u8]) -> Option<T> {
        let place = self.locate(h, key)?;
        Some(self.remove_at(place))
    }

    /// Removes and returns the first item with hash `h` that `test` accepts.
    pub(crate) fn remove_if(&mut self, h: u32, mut test: impl FnMut(&T) -> bool) -> Option<T> {
        let segment = self.segment_of(h);
        let index = self.segments.get(segment)?.find(h, |item| hash(item.key()) == h && test(item))?;
        Some(self.remove_at(Place { segment: segment as u32, index: index as u32 }))
    }

    fn remove_at(&mut self, place: Place) -> T {
        let item = self.segments[place.segment as usize].remove(place.index as usize);
        self.len -= 1;
        if self.len == 0 {
            debug_assert!(self.segments.iter().all(|segment| segment.items.is_empty()), "`len` has drifted");
            self.clear();
        }
        item
    }

    /// All items with hash `h`.
    pub(crate) fn with_hash(&self, h: u32) -> impl Iterator<Item = &T> {
        let segment = self.segments.get(self.segment_of(h));
        let alike = segment.map_or(&[][..], |segment| &segment.items[segment.alike(h)]);
        alike.iter().filter(move |item| hash(item.key()) == h)
    }

    /// All items, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.segments.iter().flat_map(|segment| segment.items.iter())
    }

    /// The items of segment `at`, counted from 0; `None` past the last segment. Later insertions move items
    /// only to segments with higher numbers, so a caller that visits the segments in order sees every item
    /// that was there at the start. Defragmentation must be kept from merging segments meanwhile.
    pub(crate) fn segment(&self, at: usize) -> Option<&[T]> {
        self.segments.get(at).map(|segment| &*segment.items)
    }

    /// [`Table::segment`] for a caller that is about to read all these items.
    pub(crate) fn prefetched_segment(&self, at: usize) -> Option<&[T]> {
        self.segment(at).inspect(|items| items.iter().for_each(T::prefetch))
    }

    /// How the table is divided at present.
    #[inline]
    pub(crate) fn segments(&self) -> Segments {
        Segments { mask: self.mask, count: self.segments.len() }
    }

    /// The items whose hashes belonged to the `nth` of the `earlier` segments. The table must not have been empty since.
    pub(crate) fn split_from(&self, earlier: Segments, nth: usize) -> impl Iterator<Item = &T> {
        let stride = (earlier.mask >> 1) as usize + 1;
        let parts =
            (nth..self.segments.len()).step_by(stride).filter(move |at| earlier.of(*at as u32) == nth);
        parts.flat_map(|at| &self.segments[at].items)
    }

    /// The keys of the items of [segment](Table::segment) `at`.
    pub(crate) fn keys_in(&self, at: usize) -> Option<Vec<Box<[u8]>>> {
        Some(self.segment(at)?.iter().map(|item| item.key().into()).collect())
    }

    /// Removes and returns all items.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> + use<T> {
        std::mem::take(self).segments.into_iter().flat_map(|segment| segment.items)
    }

    /// A uniformly random item.
    pub(crate) fn random(&self, rng: &mut fastrand::Rng) -> Option<&T> {
        self.random_run(rng, 1).first()
    }

    /// Up to `count` adjacent items, at a random position; empty only if the table is empty. Every item is
    /// equally likely to be included. Items are ordered by hash, so adjacent items are otherwise unrelated.
    ///
    /// Draws a random segment and index until there is an item. Only a table that has lost nearly all of its
    /// items is walked instead.
    pub(crate) fn random_run(&self, rng: &mut fastrand::Rng, count: usize) -> &[T] {
        if self.len == 0 {
            return &[];
        }
        let run_from =
            |segment: &'_ Segment<T>, start: usize| start..(start + count).min(segment.items.len());
        // Walking over eight segments takes as long as looking into a random one.
        for _ in 0..16 + self.segments.len() / 8 {
            let segment = &self.segments[rng.usize(..self.segments.len())];
            let start = rng.usize(..self.widest.div_ceil(count)) * count;
            if start < segment.items.len() {
                return &segment.items[run_from(segment, start)];
            }
        }
        let mut at = rng.usize(..self.len);
        for segment in &self.segments {
            if at < segment.items.len() {
                return &segment.items[run_from(segment, at - at % count)];
            }
            at -= segment.items.len();
        }
        unreachable!("`len` is the sum of all lengths")
    }

    /// Visits at least `count` items (fewer only at the end), starting at `cursor`, and returns the next
    /// cursor, which is 0 at the end. A scan starts with cursor 0. Cursors are below 2^32.
    pub(crate) fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&T)) -> u64 {
        let mut left = count.max(1);
        self.scan_until(cursor, |item| {
            visit(item);
            left = left.saturating_sub(1);
            left == 0
        })
    }

    /// [`Table::scan`] that stops once `visit` returns true and all items with the same hash have been
    /// visited. Items whose bit-reversed hash is less than a cursor precede it.
    pub(crate) fn scan_until(&self, cursor: u64, mut visit: impl FnMut(&T) -> bool) -> u64 {
        let Ok(mut at) = u32::try_from(cursor) else { return 0 };
        if self.segments.is_empty() {
            return 0;
        }
        let mut met: Vec<(u32, &T)> = Vec::new();
        let mut enough = None;
        loop {
            let index = self.segment_of(at.reverse_bits());
            met.clear();
            self.segments[index].items.iter().for_each(T::prefetch);
            let items = self.segments[index].items.iter().map(|item| (hash(item.key()).reverse_bits(), item));
            met.extend(items.filter(|(reversed, _)| *reversed >= at));
            met.sort_unstable_by_key(|(reversed, _)| *reversed);
            for (reversed, item) in &met {
                match enough {
                    Some(last) if last != *reversed => return u64::from(last) + 1,
                    Some(_) => drop(visit(item)),
                    None => enough = visit(item).then_some(*reversed),
                }
            }
            match self.last_reversed(index).checked_add(1) {
                None => return 0,
                Some(next) if enough.is_some() => return u64::from(next),
                Some(next) => at = next,
            }
        }
    }

    /// Number of items the table has capacity for.
    pub(crate) fn places(&self) -> usize {
        self.segments.iter().map(|segment| segment.items.capacity()).sum()
    }

    /// Bytes allocated for the table itself, without what its items own.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.segments.capacity() * size_of::<Segment<T>>()
            + self.segments.iter().map(Segment::allocated_bytes).sum::<usize>()
    }

    #[inline]
    fn segment_of(&self, h: u32) -> usize {
        self.segments().of(h)
    }

    /// The greatest bit-reversed hash that belongs to segment `index`.
    fn last_reversed(&self, index: usize) -> u32 {
        // A segment that has not been split in this round, and has no sibling above, is selected by one bit
        // fewer.
        let half = (self.mask >> 1) + 1;
        let split = self.segments.len() == self.mask as usize + 1
            || index as u32 >= half
            || index + (half as usize) < self.segments.len();
        let mask = if split { self.mask } else { self.mask >> 1 };
        (index as u32 | !mask).reverse_bits()
    }

    fn split(&mut self) {
        let new = self.segments.len();
        if new > self.mask as usize {
            self.mask = self.mask << 1 | 1;
        }
        let old = new & (self.mask >> 1) as usize;
        let full = std::mem::take(&mut self.segments[old]);
        debug_assert!(full.tags.is_sorted());
        let bit = (self.mask >> 1) + 1;
        let goes_up = |item: &T| hash(item.key()) & bit != 0;
        let up: Vec<bool> = full.items.iter().map(goes_up).collect();
        let high = up.iter().filter(|up| **up).count();
        let mut halves = [Segment::with_room(up.len() - high), Segment::with_room(high)];
        // Items are moved in order, so each half stays sorted.
        for ((item, tag), up) in full.items.into_iter().zip(full.tags).zip(up) {
            let half = &mut halves[usize::from(up)];
            half.tags.push(tag);
            half.items.push(item);
        }
        let [low, high] = halves;
        self.segments[old] = low;
        self.segments.push(high);
    }
}

impl<T: Keyed> FromIterator<T> for Table<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut table = Table::new();
        for item in items {
            table.insert(item);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeSet, HashMap};

    fn item(n: usize) -> Box<[u8]> {
        n.to_string().into_bytes().into()
    }

    #[test]
    fn behaves_as_a_map_under_random_operations() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut table = Table::new();
        let mut model = BTreeSet::new();
        for step in 0..200_000 {
            let n = rng.usize(..if step < 100_000 { 20_000 } else { 500 });
            if rng.u8(..3) < 2 {
                assert_eq!(table.insert(item(n)).is_none(), model.insert(n));
            } else {
                assert_eq!(table.remove(&item(n)).is_some(), model.remove(&n));
            }
            assert_eq!(table.len(), model.len());
        }
        assert!(model.iter().all(|&n| table.contains(&item(n))));
        assert_eq!(table.iter().count(), model.len());
        for n in model {
            table.remove(&item(n)).expect("in the model");
        }
        assert_eq!(table.allocated_bytes(), 0);
    }

    #[test]
    fn a_walk_meets_what_stays_exactly_once_while_the_table_grows() {
        for (size, count) in [(0, 10), (1, 1), (10, 3), (5_000, 10), (5_000, 1), (40_000, 100)] {
            let mut table: Table<Box<[u8]>> = (0..size).map(item).collect();
            let mut met: HashMap<Vec<u8>, usize> = HashMap::new();
            let (mut cursor, mut extra) = (0, size);
            loop {
                cursor = table.scan(cursor, count, |found| *met.entry(found.to_vec()).or_default() += 1);
                if cursor == 0 {
                    break;
                }
                if extra < size * 4 {
                    (0..40).for_each(|n| drop(table.insert(item(extra + n))));
                    extra += 40;
                    table.remove(&item(extra - 20));
                }
            }
            assert!((0..size).all(|n| met.get(&*item(n)) == Some(&1)), "size {size}, count {count}");
        }
    }

    #[test]
    fn draws_are_fair() {
        let table: Table<Box<[u8]>> = (0..1000).map(item).collect();
        let mut rng = fastrand::Rng::with_seed(1);
        let mut drawn = vec![0u32; 1000];
        for _ in 0..1_000_000 {
            let found = table.random(&mut rng).expect("not empty");
            drawn[std::str::from_utf8(found).unwrap().parse::<usize>().unwrap()] += 1;
        }
        // The expected count is 1,000 each; 160 is five standard deviations.
        assert!(drawn.iter().all(|&n| n.abs_diff(1000) < 160));
    }

    #[test]
    fn draws_from_a_nearly_empty_table_are_fair() {
        let mut table: Table<Box<[u8]>> = (0..100_000).map(item).collect();
        (10..100_000).for_each(|n| drop(table.remove(&item(n))));
        let mut rng = fastrand::Rng::with_seed(1);
        let mut drawn = [0u32; 10];
        for _ in 0..10_000 {
            let found = table.random(&mut rng).expect("not empty");
            drawn[usize::from(found[0] - b'0')] += 1;
        }
        // The expected count is 1,000 each; 150 is five standard deviations.
        assert!(drawn.iter().all(|&n| n.abs_diff(1000) < 150), "{drawn:?}");
    }
}
