//! The tracked keys of one partition, each with its readers. An *item* is one reader of one key.
//!
//! Invariant: each key has a reader.

use super::Reader;
use crate::store::hasher::wide_hash;
use foldhash::fast::FixedState;
use hashbrown::{HashSet, HashTable};

/// A table or set is shrunk once it has room for so many times its contents.
const SPARSE_FACTOR: usize = 4;

/// The order of keys and readers decides who is told first. So no table has a random seed of its own, or a simulation could not be
/// repeated.
type Readers = HashSet<Reader, FixedState>;
type TrackedKey = (Box<[u8]>, Readers);

/// Changed only through `Tracking::edit`, which counts the keys and items of all partitions.
#[derive(Default)]
pub(crate) struct ReaderTable {
    /// Not a map, as a sweep must be able to pause at a bucket: one partition may have all keys.
    keys: HashTable<TrackedKey>,
    items: usize,
}

/// One slice of a sweep.
#[derive(Default)]
pub(super) struct Slice {
    /// How many more buckets and items it may look at.
    pub(super) looks_left: usize,
    pub(super) seen_items: usize,
    pub(super) removed_items: usize,
}

impl ReaderTable {
    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn item_count(&self) -> usize {
        self.items
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(key, _)| &**key)
    }

    pub(super) fn any_key(&self) -> Option<Box<[u8]>> {
        self.keys().next().map(Box::from)
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        !self.keys.is_empty() && self.keys.find(wide_hash(key), |(other, _)| **other == *key).is_some()
    }

    pub(super) fn contains(&self, key: &[u8], reader: Reader) -> bool {
        let found = self.keys.find(wide_hash(key), |(other, _)| **other == *key);
        found.is_some_and(|(_, readers)| readers.contains(&reader))
    }

    /// The bytes by which the table grows for one more key.
    pub(super) fn growth(&self) -> usize {
        crate::memory::table_growth::<TrackedKey>(self.keys.len(), self.keys.capacity(), 1)
    }

    pub(super) fn insert(&mut self, key: &[u8], reader: Reader) {
        let entry =
            self.keys.entry(wide_hash(key), |(other, _)| **other == *key, |(other, _)| wide_hash(other));
        let (_, readers) = entry.or_insert_with(|| (key.into(), Readers::default())).into_mut();
        self.items += usize::from(readers.insert(reader));
    }

    /// Removes `key`, and returns its readers.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Readers> {
        if self.keys.is_empty() {
            return None;
        }
        let entry = self.keys.find_entry(wide_hash(key), |(other, _)| **other == *key).ok()?;
        let ((_, readers), _) = entry.remove();
        debug_assert!(!readers.is_empty(), "a key without a reader");
        self.items -= readers.len();
        Some(readers)
    }

    /// Removes the reads of `key` by `owner`; false if there are none.
    pub(super) fn remove_owner(&mut self, key: &[u8], owner: Reader) -> bool {
        let found = self.keys.find_entry(wide_hash(key), |(other, _)| **other == *key);
        let Ok(mut entry) = found else { return false };
        let (_, readers) = entry.get_mut();
        let removed = readers.extract_if(|reader| reader.owner() == owner).count();
        self.items -= removed;
        if readers.is_empty() {
            entry.remove();
            self.shrink();
        }
        removed > 0
    }

    /// Removes the readers that have gone, from the `first` bucket on, and reports each key that no client of this node caches any
    /// more. Returns the next bucket, if the `slice` ends before the table.
    pub(super) fn sweep(
        &mut self,
        first: usize,
        slice: &mut Slice,
        is_gone: impl Fn(Reader) -> bool,
        mut note_uncached: impl FnMut(&[u8]),
    ) -> Option<usize> {
        let has_client =
            |readers: &Readers| readers.iter().any(|reader| matches!(reader, Reader::Client(..)));
        for bucket in first..self.keys.num_buckets() {
            if self.keys.is_empty() {
                break;
            }
            if slice.looks_left == 0 {
                return Some(bucket);
            }
            slice.looks_left -= 1;
            let Ok(mut entry) = self.keys.get_bucket_entry(bucket) else { continue };
            let (key, readers) = entry.get_mut();
            debug_assert!(!readers.is_empty(), "a key without a reader");
            slice.looks_left = slice.looks_left.saturating_sub(readers.len());
            slice.seen_items += readers.len();
            let had_client = has_client(readers);
            let removed = readers.extract_if(|reader| is_gone(*reader)).count();
            slice.removed_items += removed;
            self.items -= removed;
            if had_client && !has_client(readers) {
                note_uncached(key);
            }
            if readers.is_empty() {
                entry.remove();
            } else if readers.capacity() > SPARSE_FACTOR * readers.len() {
                readers.shrink_to_fit();
            }
        }
        self.shrink();
        None
    }

    fn shrink(&mut self) {
        // The smaller table is allocated before the larger one is freed.
        if self.keys.num_buckets() > SPARSE_FACTOR * self.keys.len()
            && (self.keys.is_empty() || !crate::memory::is_short())
        {
            self.keys.shrink_to_fit(|(key, _)| wide_hash(key));
        }
    }
}
