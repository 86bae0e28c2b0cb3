//! A list of strings.
//!
//! A small list is one listpack. A larger one is a quicklist: a sequence of listpacks, each below the
//! configured size. A push or pop therefore moves the bytes of at most one listpack, and an index is found by
//! adding up counts instead of walking elements. An element too large to share a listpack gets one of its
//! own.
//!
//! Conversions follow Redis 7.2: a listpack that would exceed the limit becomes a quicklist, and a quicklist
//! with only one listpack becomes that listpack again once it is at most half the limit.
//!
//! The limits are passed in with every change, because they may be reconfigured while lists exist.

mod quicklist;
#[cfg(test)]
mod tests;

use super::listpack::{self, Element, Listpack, Needle};
use crate::defrag::{Mover, Position};
use crate::diff::Piece;
use quicklist::Quicklist;
use std::ops::Range;

/// Maximum size of a listpack in bytes if `list-max-listpack-size` limits the number of elements.
const SAFE_BYTES: usize = 8192;
/// The size limits in bytes that -1 to -5 represent.
const SIZES: [usize; 5] = [4096, 8192, 16_384, 32_768, 65_536];

/// Maximum size of the listpacks of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListLimits {
    /// `list-max-listpack-size`: elements per listpack if positive (0 means 1); -1 to -5 mean 4, 8, 16, 32,
    /// 64 KiB per listpack.
    pub max_listpack_size: i32,
}

impl Default for ListLimits {
    fn default() -> Self {
        ListLimits { max_listpack_size: -2 }
    }
}

impl ListLimits {
    /// The limit in bytes; `None` if the number of elements is limited.
    fn bytes(self) -> Option<usize> {
        let level = usize::try_from(-i64::from(self.max_listpack_size)).ok()?;
        level.checked_sub(1).map(|level| SIZES[level.min(SIZES.len() - 1)])
    }

    /// The limit in elements; meaningful only if [`ListLimits::bytes`] is `None`.
    fn count(self) -> usize {
        self.max_listpack_size.clamp(1, i32::from(i16::MAX)) as usize
    }

    /// Whether a listpack of this size exceeds the limit.
    fn exceeded(self, bytes: usize, count: usize) -> bool {
        match self.bytes() {
            Some(limit) => bytes > limit,
            None => bytes > SAFE_BYTES || count > self.count(),
        }
    }

    /// Whether an element of `len` bytes needs a listpack of its own.
    fn too_big_to_share(self, len: usize) -> bool {
        len > self.bytes().unwrap_or(SAFE_BYTES)
    }

    /// Whether the only listpack of a quicklist is small enough to replace it. `halved` applies half the
    /// limit, after removals, so that a list at the limit is not converted back and forth.
    fn stands_alone(self, listpack: &Listpack, halved: bool) -> bool {
        let by = if halved { 2 } else { 1 };
        match self.bytes() {
            Some(limit) => listpack.byte_len() <= limit / by,
            None => listpack.byte_len() <= SAFE_BYTES && listpack.len() <= self.count() / by,
        }
    }
}

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The head: index 0.
    Front,
    /// The tail: index -1.
    Back,
}

impl End {
    /// The next number towards this end.
    fn step(self, nth: usize) -> Option<usize> {
        match self {
            End::Front => nth.checked_sub(1),
            End::Back => nth.checked_add(1),
        }
    }
}

/// A sequence of strings with fast changes at both ends.
#[derive(Clone, Debug)]
pub struct List {
    form: Form,
}

#[derive(Clone, Debug)]
enum Form {
    Listpack(Counted),
    Quicklist(Box<Quicklist>),
}

/// A listpack and its length. The length of a queue is asked for often, and this saves a wait for the listpack's memory.
#[derive(Clone, Debug, Default)]
struct Counted {
    listpack: Listpack,
    len: usize,
}

impl Counted {
    fn edit<R>(&mut self, edit: impl FnOnce(&mut Listpack) -> R) -> R {
        let result = edit(&mut self.listpack);
        self.len = self.listpack.len();
        result
    }
}

impl Default for List {
    fn default() -> Self {
        List::new()
    }
}

impl List {
    /// An empty list.
    pub fn new() -> Self {
        List { form: Form::Listpack(Counted::default()) }
    }

    /// Builds a list from the elements of dumped listpacks, which may have any size; `None` if there are no
    /// elements.
    pub fn from_listpacks(listpacks: impl IntoIterator<Item = Listpack>, limits: ListLimits) -> Option<Self> {
        let mut quicklist = Quicklist::default();
        for listpack in listpacks {
            quicklist.append_listpack(listpack, limits);
        }
        List::from_quicklist(quicklist, limits)
    }

    /// The list that consists of `pieces`, which keep elements of this one by their indexes; `None` if they do not fit it.
    pub fn patched(self, pieces: Vec<Piece<Listpack>>, limits: ListLimits) -> Option<List> {
        let mut old = match self.form {
            Form::Listpack(only) => Quicklist::from(only.listpack),
            Form::Quicklist(quicklist) => *quicklist,
        };
        let mut all = Vec::with_capacity(pieces.len());
        let mut kept = Vec::new();
        for piece in pieces {
            match piece {
                Piece::New(listpack) => all.push(vec![listpack]),
                Piece::Kept(range) => {
                    kept.push((range.start, range.end, all.len()));
                    all.push(Vec::new());
                }
            }
        }
        // The old list is taken apart from its front, whatever the order of the pieces.
        kept.sort_unstable();
        let mut taken = 0;
        for (start, end, nth) in kept {
            old.take_front(start.checked_sub(taken)?)?;
            all[nth] = old.take_front(end.checked_sub(start)?)?;
            taken = end;
        }
        let mut new = Quicklist::default();
        all.into_iter().for_each(|listpacks| new.append_joined(listpacks, limits));
        List::from_quicklist(new, limits)
    }

    fn from_quicklist(quicklist: Quicklist, limits: ListLimits) -> Option<List> {
        (quicklist.len() > 0).then(|| {
            let mut list = List { form: Form::Quicklist(Box::new(quicklist)) };
            list.stand_alone(limits, false);
            list
        })
    }

    /// The number of its listpacks.
    pub fn node_count(&self) -> usize {
        match &self.form {
            Form::Listpack(_) => 1,
            Form::Quicklist(quicklist) => quicklist.node_count(),
        }
    }

    /// The listpacks of the list in order, for a dump.
    pub fn listpacks(&self) -> impl Iterator<Item = &Listpack> {
        (0..).map_while(|nth| self.listpack(nth))
    }

    /// The [stamp](crate::journal::Stamp) of the `nth` listpack of a quicklist.
    pub fn stamp(&mut self, nth: usize) -> Option<u64> {
        let Form::Quicklist(quicklist) = &mut self.form else { return None };
        quicklist.stamp(nth)
    }

    /// The listpack of a small list; `None` for a quicklist.
    pub fn as_listpack(&self) -> Option<&Listpack> {
        match &self.form {
            Form::Listpack(only) => Some(&only.listpack),
            Form::Quicklist(_) => None,
        }
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        match &self.form {
            Form::Listpack(only) => only.len,
            Form::Quicklist(quicklist) => quicklist.len(),
        }
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The encoding, as reported by OBJECT ENCODING.
    pub fn encoding(&self) -> &'static str {
        match self.form {
            Form::Listpack(_) => "listpack",
            Form::Quicklist(_) => "quicklist",
        }
    }

    /// Allocated bytes, in constant time.
    pub fn allocated_bytes(&self) -> usize {
        match &self.form {
            Form::Listpack(only) => only.listpack.byte_len(),
            Form::Quicklist(quicklist) => size_of::<Quicklist>() + quicklist.allocated_bytes(),
        }
    }

    /// Converts an index, which counts from the end if negative, to an index from the front; `None` if there
    /// is no such element.
    pub(crate) fn resolve(&self, index: i64) -> Option<usize> {
        let len = self.len();
        let from_front = if index < 0 { index.checked_add_unsigned(len as u64)? } else { index };
        usize::try_from(from_front).ok().filter(|&index| index < len)
    }

    /// The element at `index`; negative indexes count from the end.
    pub fn get(&self, index: i64) -> Option<Element<'_>> {
        let (listpack, position) = self.locate(self.resolve(index)?);
        Some(self.listpack(listpack)?.at(position))
    }

    /// Iterates over all elements from front to back.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_from(0, End::Back)
    }

    /// Iterates from the element at `index`, counted from the front, towards `end`. Empty if there is no such
    /// element.
    pub fn iter_from(&self, index: usize, end: End) -> Iter<'_> {
        let none = Iter { list: self, next: None, current: listpack::Iter::default(), toward: end };
        if index >= self.len() {
            return none;
        }
        let (nth, position) = self.locate(index);
        let Some(listpack) = self.listpack(nth) else { return none };
        let current = match end {
            End::Back => listpack.iter_from(position),
            End::Front => listpack.iter_through(position),
        };
        Iter { next: end.step(nth), current, ..none }
    }

    /// Visits the existing elements of `range` in order. An iterator takes twice the instructions: it can go
    /// in either direction and has to check for each element which listpack it is in.
    pub fn visit(&self, range: Range<usize>, mut visit: impl FnMut(Element<'_>)) {
        let mut left = range.len();
        if range.start >= self.len() {
            return;
        }
        let (mut nth, position) = self.locate(range.start);
        let mut elements = self.listpack(nth).map(|listpack| listpack.iter_from(position));
        while let Some(here) = elements {
            for element in here.take(left) {
                visit(element);
                left -= 1;
            }
            if left == 0 {
                return;
            }
            nth += 1;
            elements = self.listpack(nth).map(Listpack::iter);
        }
    }

    /// The indexes of elements equal to `value`, as in LPOS. `rank` 1 starts at the first match, 2 at the
    /// second; negative ranks search from the end. Returns at most `most` indexes and compares at most
    /// `compared` elements.
    pub fn positions(&self, value: &[u8], rank: i64, most: usize, compared: usize) -> Vec<usize> {
        let needle = Needle::new(value);
        let last = self.len().saturating_sub(1);
        let (from, toward) = if rank < 0 { (last, End::Front) } else { (0, End::Back) };
        let skipped = usize::try_from(rank.unsigned_abs()).unwrap_or(usize::MAX).saturating_sub(1);
        self.iter_from(from, toward)
            .take(compared)
            .enumerate()
            .filter(|(_, element)| needle.matches(*element))
            .map(|(steps, _)| if rank < 0 { last - steps } else { steps })
            .skip(skipped)
            .take(most)
            .collect()
    }

    /// Maximum size of an element in bytes.
    pub const MAX_ELEMENT_BYTES: usize = Listpack::MAX_BYTES - 64;

    /// Pushes `values` one after the other at `end`.
    pub fn push<'a, I>(&mut self, end: End, values: I, limits: ListLimits)
    where
        I: IntoIterator<Item = &'a [u8]>,
        I::IntoIter: Clone,
    {
        let values = values.into_iter();
        let (bytes, count) = values.clone().fold((0, 0), |(sum, n), value| (sum + value.len(), n + 1));
        self.make_room(bytes, count, limits);
        for value in values {
            match &mut self.form {
                Form::Listpack(only) => only.edit(|listpack| push(listpack, end, value)),
                Form::Quicklist(quicklist) => quicklist.push(end, value, limits),
            }
        }
    }

    /// Removes the element at `end` after passing it to `read`; `None` if the list is empty.
    pub fn pop<R>(&mut self, end: End, limits: ListLimits, read: impl FnOnce(Element<'_>) -> R) -> Option<R> {
        let result = match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| pop(listpack, end, read))?,
            Form::Quicklist(quicklist) => quicklist.pop(end, read)?,
        };
        self.stand_alone(limits, true);
        Some(result)
    }

    /// Replaces the element at `index` (negative indexes count from the end); returns false if there is none.
    pub fn set(&mut self, index: i64, value: &[u8], limits: ListLimits) -> bool {
        let Some(index) = self.resolve(index) else { return false };
        self.make_room(value.len(), 1, limits);
        let (nth, position) = self.locate(index);
        match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| listpack.replace(position, value)),
            Form::Quicklist(quicklist) => quicklist.replace(nth, position, value, limits),
        }
        self.stand_alone(limits, true);
        true
    }

    /// Inserts `value` before the first element equal to `pivot`; returns false if there is none.
    pub fn insert_before(&mut self, pivot: &[u8], value: &[u8], limits: ListLimits) -> bool {
        self.insert(pivot, value, false, limits)
    }

    /// Inserts `value` after the first element equal to `pivot`; returns false if there is none.
    pub fn insert_after(&mut self, pivot: &[u8], value: &[u8], limits: ListLimits) -> bool {
        self.insert(pivot, value, true, limits)
    }

    /// Removes elements equal to `value`: the first `count` if positive, the last `-count` if negative, all
    /// if 0. Returns the number removed.
    pub fn remove(&mut self, count: i64, value: &[u8], limits: ListLimits) -> usize {
        let needle = Needle::new(value);
        let end = if count < 0 { End::Back } else { End::Front };
        let most = match count {
            0 => usize::MAX,
            count => usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX),
        };
        let removed = match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| remove(listpack, end, most, &needle)),
            Form::Quicklist(quicklist) => quicklist.remove(end, most, &needle),
        };
        if removed > 0 {
            self.stand_alone(limits, true);
        }
        removed
    }

    /// Removes all elements except those with indexes in `range`, counted from the front.
    pub fn trim(&mut self, range: Range<usize>, limits: ListLimits) {
        let len = self.len();
        let end = range.end.min(len);
        let start = range.start.min(end);
        match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| {
                listpack.remove_range(end as isize, len - end);
                listpack.remove_range(0, start);
            }),
            Form::Quicklist(quicklist) => {
                quicklist.cut(End::Back, len - end);
                quicklist.cut(End::Front, start);
            }
        }
        self.stand_alone(limits, true);
    }

    fn insert(&mut self, pivot: &[u8], value: &[u8], after: bool, limits: ListLimits) -> bool {
        let found = (0..).map_while(|nth| self.listpack(nth).map(|listpack| (nth, listpack))).find_map(
            |(nth, listpack)| {
                let position = listpack.find(pivot, listpack.first()?, 0)?;
                Some((nth, if after { listpack.end_of(position) } else { position }))
            },
        );
        let Some((nth, position)) = found else { return false };
        self.insert_in(nth, position, value, limits);
        true
    }

    /// Inserts `value` so that it gets `index`, which is at most the length.
    pub(crate) fn insert_at(&mut self, index: usize, value: &[u8], limits: ListLimits) {
        if index == self.len() {
            return self.push(End::Back, [value], limits);
        }
        let (nth, position) = self.locate(index);
        self.insert_in(nth, position, value, limits);
    }

    /// Removes the element at `index`, which must exist.
    pub(crate) fn remove_at(&mut self, index: usize) {
        let (nth, position) = self.locate(index);
        match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| listpack.remove(position)),
            Form::Quicklist(quicklist) => quicklist.edit(nth, |listpack| listpack.remove(position)),
        };
    }

    /// Inserts `value` at `position` of the `nth` listpack.
    fn insert_in(&mut self, nth: usize, position: usize, value: &[u8], limits: ListLimits) {
        self.make_room(value.len(), 1, limits);
        match &mut self.form {
            Form::Listpack(only) => only.edit(|listpack| listpack.insert_before(position, value)),
            Form::Quicklist(quicklist) => quicklist.insert(nth, position, value, limits),
        }
    }

    /// Converts a listpack to a quicklist if it would be too large after adding `count` elements with `bytes`
    /// bytes of text.
    fn make_room(&mut self, bytes: usize, count: usize, limits: ListLimits) {
        if let Form::Listpack(Counted { listpack, len }) = &mut self.form
            && limits.exceeded(listpack.byte_len().saturating_add(bytes), *len + count)
        {
            let quicklist = Quicklist::from(std::mem::take(listpack));
            self.form = Form::Quicklist(Box::new(quicklist));
        }
    }

    /// Converts a quicklist with only one, small listpack to that listpack.
    fn stand_alone(&mut self, limits: ListLimits, halved: bool) {
        if let Form::Quicklist(quicklist) = &mut self.form
            && quicklist.only_listpack().is_none_or(|listpack| limits.stands_alone(listpack, halved))
            && let Some(listpack) = quicklist.take_only_listpack()
        {
            self.form = Form::Listpack(Counted { len: listpack.len(), listpack });
        }
    }

    pub fn listpack(&self, nth: usize) -> Option<&Listpack> {
        match &self.form {
            Form::Listpack(only) => (nth == 0).then_some(&only.listpack),
            Form::Quicklist(quicklist) => quicklist.listpack(nth),
        }
    }

    /// The listpack that contains the element at `index`, and its position there; `index` must be below
    /// `len`.
    fn locate(&self, index: usize) -> (usize, usize) {
        let (nth, index) = match &self.form {
            Form::Listpack(_) => (0, index),
            Form::Quicklist(quicklist) => quicklist.locate(index),
        };
        let position = self.listpack(nth).and_then(|listpack| listpack.seek(index as isize));
        (nth, position.expect("an index below the length"))
    }

    /// See [`Object::defragment`](crate::value::Object::defragment).
    pub(crate) fn defragment(&mut self, at: &mut Position, mover: &mut Mover) -> bool {
        match &mut self.form {
            Form::Listpack(only) => {
                only.listpack.defragment(mover);
                true
            }
            Form::Quicklist(quicklist) => {
                mover.boxed(quicklist);
                at.part(0, |cursor| quicklist.defragment(cursor, mover))
            }
        }
    }
}

impl<'l> IntoIterator for &'l List {
    type Item = Element<'l>;
    type IntoIter = Iter<'l>;

    fn into_iter(self) -> Iter<'l> {
        self.iter()
    }
}

/// Iterator from an element of a list towards one of its ends.
#[derive(Clone)]
pub struct Iter<'l> {
    list: &'l List,
    /// The index of the listpack to visit after `current`; it may not exist.
    next: Option<usize>,
    current: listpack::Iter<'l>,
    toward: End,
}

impl<'l> Iterator for Iter<'l> {
    type Item = Element<'l>;

    fn next(&mut self) -> Option<Element<'l>> {
        loop {
            let element = match self.toward {
                End::Back => self.current.next(),
                End::Front => self.current.next_back(),
            };
            if element.is_some() {
                return element;
            }
            let nth = self.next?;
            self.current = self.list.listpack(nth)?.iter();
            self.next = self.toward.step(nth);
        }
    }
}

fn push(listpack: &mut Listpack, end: End, value: &[u8]) {
    match end {
        End::Front => listpack.push_front(value),
        End::Back => listpack.push_back(value),
    }
}

fn pop<R>(listpack: &mut Listpack, end: End, read: impl FnOnce(Element<'_>) -> R) -> Option<R> {
    let position = match end {
        End::Front => listpack.first()?,
        End::Back => listpack.last()?,
    };
    let result = read(listpack.at(position));
    listpack.remove(position);
    Some(result)
}

/// Removes the `most` elements equal to `needle` that are nearest to `end`; returns the number removed.
fn remove(listpack: &mut Listpack, end: End, most: usize, needle: &Needle<'_>) -> usize {
    let mut left = most;
    if end == End::Front {
        return listpack.retain(|element| {
            let is_removed = left > 0 && needle.matches(element);
            left -= usize::from(is_removed);
            !is_removed
        });
    }
    let mut at = listpack.last();
    while left > 0
        && let Some(position) = at
    {
        at = listpack.prev(position);
        if needle.matches(listpack.at(position)) {
            listpack.remove(position);
            left -= 1;
        }
    }
    most - left
}
