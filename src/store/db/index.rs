//! The index of a database's tags and locks.
//!
//! Like the timing wheel, it knows keys only by their hashes, and tags too: a tag of a key takes one record of two
//! hashes, however long both are. The entries themselves decide whether they match. Records are ordered by tag and
//! then by key, so a key's hash is a cursor, and the keys of several tags are merged or intersected as they are read.
//!
//! Invariant: the records count exactly the tags and the locks of the entries in the table. A database that has
//! neither has no index.

use crate::attachment::{Attachment, Sorted, TagLimit, Tags, sorted};
use crate::defrag::Mover;
use crate::hasher::hash;
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::btree_map::{BTreeMap, Entry};

/// The memory that a record takes in a B-tree whose nodes are two thirds full, in bytes.
const TAG_RECORD_BYTES: usize = 20;
const LOCK_RECORD_BYTES: usize = 34;

/// Which keys a request on tags concerns.
pub struct Query<'a> {
    needs_all: bool,
    tags: Sorted<'a>,
    hashes: SmallVec<u32, 4>,
}

impl<'a> Query<'a> {
    /// The keys that have any of `tags`, or all of them. There must be at least one.
    pub fn new(
        needs_all: bool,
        tags: impl ExactSizeIterator<Item = &'a [u8]>,
    ) -> Result<Query<'a>, TagLimit> {
        let tags = sorted(tags)?;
        debug_assert!(!tags.is_empty());
        Ok(Query { needs_all, hashes: tags.iter().map(|tag| hash(tag)).collect(), tags })
    }

    /// The number of its tags.
    pub fn tag_count(&self) -> usize {
        self.tags.len()
    }

    /// Whether it concerns a key with these `tags`.
    pub fn matches(&self, tags: Tags) -> bool {
        let mut common = tags.iter().filter(|tag| self.tags.binary_search(tag).is_ok());
        if self.needs_all { common.count() == self.tags.len() } else { common.next().is_some() }
    }
}

/// The index. Records are counted, as different keys and tags may have the same hashes.
#[derive(Default, PartialEq, Debug)]
pub(super) struct Index {
    /// By the hash of the tag in the upper half, and that of the key in the lower one.
    tags: BTreeMap<u64, u16>,
    /// By the time at which the lock runs out, and the hash of the key.
    locks: BTreeMap<(i64, u32), u16>,
    /// The number of locks on missing keys.
    pub(super) placeholders: usize,
    /// The number of entries that must not be evicted, and of the sessions among them.
    pub(super) pinned: usize,
    pub(super) sessions: usize,
}

impl Index {
    /// Records that the key with hash `h` has `new` attached in place of `old`.
    pub(super) fn update(this: &mut Option<Box<Index>>, h: u32, old: Attachment, new: Attachment) {
        let index = this.get_or_insert_default();
        index.pinned = index.pinned + usize::from(new.pins()) - usize::from(old.pins());
        index.sessions = index.sessions + usize::from(new.is_of_session()) - usize::from(old.is_of_session());
        if old.tags != new.tags {
            index.retag(h, old.tags, new.tags);
        }
        if let Some(lock) = old.lock {
            uncount(&mut index.locks, (lock.until_ms, h));
            index.placeholders -= usize::from(lock.is_placeholder);
        }
        if let Some(lock) = new.lock {
            *index.locks.entry((lock.until_ms, h)).or_default() += 1;
            index.placeholders += usize::from(lock.is_placeholder);
        }
        if index.tags.is_empty() && index.locks.is_empty() {
            debug_assert_eq!(index.placeholders, 0, "a placeholder without a lock");
            *this = None;
        }
    }

    fn retag(&mut self, h: u32, old: Tags, new: Tags) {
        let mut old = old.iter().peekable();
        for tag in new.iter() {
            while let Some(gone) = old.next_if(|other| *other < tag) {
                uncount(&mut self.tags, record(hash(gone), h));
            }
            if old.next_if_eq(&tag).is_none() {
                *self.tags.entry(record(hash(tag), h)).or_default() += 1;
            }
        }
        old.for_each(|gone| uncount(&mut self.tags, record(hash(gone), h)));
    }

    /// The number of records of tags.
    pub(super) fn tag_records(&self) -> usize {
        self.tags.len()
    }

    /// For each lock, when it runs out and the hash of its key; the earliest first.
    pub(super) fn locks(&self) -> impl Iterator<Item = (i64, u32)> {
        self.locks.keys().copied()
    }

    /// Its estimated size in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.tags.len() * TAG_RECORD_BYTES + self.locks.len() * LOCK_RECORD_BYTES
    }

    /// Goes through hashes of keys from `from` on, in ascending order. `step` is told for each whether a key with
    /// that hash may match `query`, and returns false to stop. Returns the hash at which it did so.
    pub(super) fn search(
        &self,
        query: &Query,
        from: u32,
        step: impl FnMut(u32, bool) -> bool,
    ) -> Option<u32> {
        if query.needs_all && query.hashes.len() > 1 {
            self.intersect(&query.hashes, from, step)
        } else {
            self.merge(&query.hashes, from, step)
        }
    }

    /// The hashes of the keys with a tag, from `from` on.
    fn keys(&self, tag: u32, from: u32) -> impl Iterator<Item = u32> {
        self.tags.range(record(tag, from)..=record(tag, u32::MAX)).map(|(record, _)| *record as u32)
    }

    fn merge(&self, tags: &[u32], from: u32, mut step: impl FnMut(u32, bool) -> bool) -> Option<u32> {
        let mut lists: Vec<_> = tags.iter().map(|tag| self.keys(*tag, from)).collect();
        let firsts = lists.iter_mut().enumerate().filter_map(|(at, list)| Some(Reverse((list.next()?, at))));
        let (mut heads, mut last): (BinaryHeap<_>, _) = (firsts.collect(), None);
        while let Some(Reverse((h, at))) = heads.pop() {
            if last.replace(h) != Some(h) && !step(h, true) {
                return Some(h);
            }
            heads.extend(lists[at].next().map(|next| Reverse((next, at))));
        }
        None
    }

    /// A leapfrog join (Veldhuizen, 2014): each tag skips to where another has its next key, so the rarest tag
    /// determines the time.
    fn intersect(&self, tags: &[u32], mut from: u32, mut step: impl FnMut(u32, bool) -> bool) -> Option<u32> {
        let mut agreeing = 0;
        for tag in tags.iter().cycle() {
            let next = self.keys(*tag, from).next()?;
            if next > from {
                if !step(next - 1, false) {
                    return Some(next - 1);
                }
                (from, agreeing) = (next, 0);
            }
            agreeing += 1;
            if agreeing == tags.len() {
                if !step(from, true) {
                    return Some(from);
                }
                (from, agreeing) = (from.checked_add(1)?, 0);
            }
        }
        None
    }

    /// Offers the records of the tags; returns whether it is done. Those of locks are soon gone anyway.
    pub(super) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        mover.map(&mut self.tags, cursor)
    }
}

fn record(tag: u32, key: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(key)
}

fn uncount<K: Ord>(records: &mut BTreeMap<K, u16>, record: K) {
    let Entry::Occupied(mut count) = records.entry(record) else {
        unreachable!("whatever is attached to an entry has a record");
    };
    *count.get_mut() -= 1;
    if *count.get() == 0 {
        count.remove();
    }
}
