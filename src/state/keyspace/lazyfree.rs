//! Frees large values in a separate thread, so that no client waits for it.
//!
//! Dropping a value of a million elements takes tens of milliseconds. Code that takes such a value out of a
//! partition passes it on here. It is then queued for the thread that runs [`Lazyfree::run`] or, if the
//! settings require memory to be freed at once, kept by the caller until it has left its partitions.

use crate::state::sync::event_count::EventCount;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::index::Index;
use crate::store::value::Object;
use crossbeam::channel::{Receiver, Sender, unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Values with at most this many elements are dropped where they are: passing them on would cost as much.
const LIGHT: usize = 64;

/// The number of entries dropped at a time, and of the allocator's pages that they may lie in. Their memory returns to
/// the workers that allocated it, which take a microsecond for each such page.
const PORTION: usize = 256;
const PORTION_PAGES: usize = 24;
/// Size of such a page in bytes.
const PAGE: usize = 64 << 10;
/// The number of entries that are ordered by address before they are dropped, so that a portion concerns few pages.
const ORDERED: usize = 1 << 19;

/// Large data to be dropped.
pub(crate) enum Garbage {
    /// A value.
    Object(Object),
    /// Tables with all their entries.
    Tables(Vec<Db>),
}

impl Garbage {
    /// The number of keys that the data belonged to.
    fn len(&self) -> usize {
        match self {
            Garbage::Object(_) => 1,
            Garbage::Tables(tables) => tables.iter().map(Db::len).sum(),
        }
    }

    /// The approximate size in bytes.
    fn bytes(&self) -> usize {
        match self {
            Garbage::Object(object) => object.memory_bytes(),
            Garbage::Tables(tables) => tables.iter().map(Db::bytes_to_free).sum(),
        }
    }

    /// Drops the data, calling `rest` between portions.
    fn drop_slowly(self, rest: impl Fn()) {
        let Garbage::Tables(tables) = self else { return };
        let mut entries = tables.into_iter().flat_map(Db::into_entries).peekable();
        while entries.peek().is_some() {
            let mut ordered: Vec<Entry> = entries.by_ref().take(ORDERED).collect();
            ordered.sort_unstable_by_key(Entry::address);
            while let left @ 1.. = ordered.len() - last_portion(&ordered) {
                ordered[left..].iter().for_each(Entry::prefetch_head);
                ordered.truncate(left);
                rest();
            }
        }
    }
}

/// How many of the last entries are dropped together; they are in the order of their addresses.
fn last_portion(ordered: &[Entry]) -> usize {
    let most = &ordered[ordered.len().saturating_sub(PORTION)..];
    let pages = most.chunk_by(|one, next| one.address() / PAGE == next.address() / PAGE);
    pages.rev().take(PORTION_PAGES).map(<[Entry]>::len).sum()
}

enum Job {
    /// Data to drop, with its approximate size in bytes.
    Drop(Garbage, usize),
    Stop,
}

/// The queue of data to drop, with its counters.
pub(crate) struct Lazyfree {
    jobs: Sender<Job>,
    queue: Receiver<Job>,
    pending: AtomicUsize,
    pending_bytes: Arc<AtomicUsize>,
    freed: AtomicU64,
    portions: EventCount,
}

impl Default for Lazyfree {
    fn default() -> Self {
        let (jobs, queue) = unbounded();
        Lazyfree {
            jobs,
            queue,
            pending: AtomicUsize::new(0),
            pending_bytes: Arc::default(),
            freed: AtomicU64::new(0),
            portions: EventCount::default(),
        }
    }
}

/// Counts some bytes as about to be freed, until it is dropped.
pub(crate) struct Expected {
    pending_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Expected {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.pending_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Lazyfree {
    /// Counts the `bytes` that a transaction or a catch-up keeps until its end. Other keys would otherwise be evicted for them.
    pub(crate) fn expect(&self, bytes: usize) -> Expected {
        self.announce(bytes);
        Expected { pending_bytes: Arc::clone(&self.pending_bytes), bytes }
    }

    /// Queues `garbage` for the thread.
    pub(crate) fn add(&self, garbage: Garbage) {
        let bytes = garbage.bytes();
        self.announce(bytes);
        self.add_announced(garbage, bytes);
    }

    /// Counts `bytes` as about to be freed. [`Lazyfree::add_announced`] must follow.
    pub(crate) fn announce(&self, bytes: usize) {
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Queues `garbage`, for which so many `bytes` were announced.
    pub(crate) fn add_announced(&self, garbage: Garbage, bytes: usize) {
        self.pending.fetch_add(garbage.len(), Ordering::Relaxed);
        self.send(Job::Drop(garbage, bytes));
    }

    /// Disposes of a value. A small one is dropped at once. A large one is queued for the thread if
    /// `in_thread` is set, and otherwise returned to the caller, which drops it after leaving all partitions.
    #[inline]
    pub(crate) fn dispose(&self, object: Object, in_thread: bool) -> Option<Garbage> {
        if !is_large(&object) {
            return None;
        }
        let garbage = Garbage::Object(object);
        if in_thread {
            self.add(garbage);
            return None;
        }
        Some(garbage)
    }

    /// Disposes of an entry's value like [`Lazyfree::dispose`]; the rest of the entry is dropped at once.
    #[inline]
    pub(crate) fn dispose_entry(&self, entry: Entry, in_thread: bool) -> Option<Garbage> {
        self.dispose(entry.into_object()?, in_thread)
    }

    /// Drops queued data until [`Lazyfree::stop`] is called, with calls of `rest` in between if there is
    /// much.
    pub(crate) fn run(&self, rest: impl Fn()) {
        while let Ok(Job::Drop(garbage, bytes)) = self.queue.recv() {
            let len = garbage.len();
            garbage.drop_slowly(|| {
                self.portions.increase();
                rest();
            });
            crate::memory::report();
            // Whoever finds these bytes no longer pending must find them no longer used, or it would evict keys for them.
            self.pending_bytes.fetch_sub(bytes, Ordering::Release);
            self.pending.fetch_sub(len, Ordering::Relaxed);
            self.freed.fetch_add(len as u64, Ordering::Relaxed);
        }
    }

    /// Has the calling worker take back its memory after each portion that the thread drops, for ever. Otherwise it would
    /// take back many at some allocation, while its clients wait.
    pub(crate) async fn take_back(&self) {
        loop {
            let seen = self.portions.get();
            self.portions.wait_for(|portions| portions != seen).await;
            crate::memory::take_back();
        }
    }

    /// [Adds](Lazyfree::add) search indexes that are no longer needed.
    pub(crate) fn add_indexes(&self, indexes: Vec<Index>) {
        if indexes.iter().any(|index| index.len() > 0) {
            self.add(Garbage::Tables(vec![Db::owning(indexes)]));
        }
    }

    /// Ends the thread once it has dropped everything queued so far.
    pub(crate) fn stop(&self) {
        self.send(Job::Stop);
    }

    /// The number of values queued and not dropped yet.
    pub(crate) fn pending(&self) -> usize {
        self.pending.load(Ordering::Relaxed)
    }

    /// The approximate size of the queued values and of what is [expected](Lazyfree::expect), in bytes.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Acquire)
    }

    /// The number of values that the thread has dropped since the start or the last reset.
    pub(crate) fn freed(&self) -> u64 {
        self.freed.load(Ordering::Relaxed)
    }

    /// Resets the count of dropped values.
    pub(crate) fn reset_freed(&self) {
        self.freed.store(0, Ordering::Relaxed);
    }

    fn send(&self, job: Job) {
        self.jobs.send(job).expect("the receiver is held beside the sender");
    }
}

/// Whether dropping `object` takes many deallocations: packed collections occupy a block or two.
fn is_large(object: &Object) -> bool {
    object.len() > LIGHT && !matches!(object.encoding(), "listpack" | "intset")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::types::list::{End, List, ListLimits};
    use crate::store::value::Stored;

    fn list(len: usize) -> Object {
        let mut list = List::new();
        let values = vec![&b"0123456789"[..]; len];
        list.push(End::Back, values, ListLimits { max_listpack_size: 10 });
        list.into_object()
    }

    #[test]
    fn large_values_go_where_they_are_wanted() {
        let lazyfree = Lazyfree::default();
        assert!(lazyfree.dispose(list(5), true).is_none());
        assert_eq!(lazyfree.pending(), 0);
        assert!(lazyfree.dispose(list(1000), false).is_some());
        assert_eq!(lazyfree.pending(), 0);
        assert!(lazyfree.dispose(list(1000), true).is_none());
        assert_eq!(lazyfree.pending(), 1);
        assert!((10_000..50_000).contains(&lazyfree.pending_bytes()), "{}", lazyfree.pending_bytes());
        lazyfree.stop();
        lazyfree.run(|| {});
        assert_eq!((lazyfree.pending(), lazyfree.pending_bytes(), lazyfree.freed()), (0, 0, 1));
    }
}
