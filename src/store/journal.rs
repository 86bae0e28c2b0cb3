//! How a large collection that is copied little by little tells what has changed meanwhile.
//!
//! A table has a [`Journal`] of the names that changed. The nodes of lists and streams have a [`Stamp`] each, which
//! stands for their contents. Neither costs more than a test or a store while nothing is copied.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The name of a member or field, or the id of a pending entry.
pub type Name = Box<[u8]>;

/// They are sorted, so that a simulation cuts its parts alike in every run.
type Names = Mutex<BTreeSet<Name>>;

/// Tells its readers which names of a collection change. A clone has no readers.
#[derive(Debug, Default)]
pub struct Journal(Option<Box<Readers>>);

#[derive(Debug, Default)]
struct Readers(Vec<Weak<Names>>);

/// The names that have changed in a collection.
pub struct Changes(Arc<Names>);

impl Clone for Journal {
    fn clone(&self) -> Journal {
        Journal::default()
    }
}

impl Journal {
    /// Records that `name` is added, changed or removed.
    #[inline]
    pub(crate) fn note(&mut self, name: &[u8]) {
        if self.0.is_some() {
            self.tell(name);
        }
    }

    #[cold]
    fn tell(&mut self, name: &[u8]) {
        self.0.take_if(|readers| {
            readers.0.retain(|names| names.upgrade().map(|names| names.lock().insert(name.into())).is_some());
            readers.0.is_empty()
        });
    }

    /// Records changes from now on, until the result is dropped.
    pub fn follow(&mut self) -> Changes {
        let (names, readers) = (Arc::default(), &mut self.0.get_or_insert_default().0);
        readers.retain(|names| names.strong_count() > 0);
        readers.push(Arc::downgrade(&names));
        Changes(names)
    }

    /// Whether `changes` are those of this collection, and not of one that it has replaced.
    pub fn feeds(&self, changes: &Changes) -> bool {
        let mut readers = self.0.iter().flat_map(|readers| &readers.0);
        readers.any(|names| names.as_ptr() == Arc::as_ptr(&changes.0))
    }

    /// Whether the collection is being copied.
    pub(crate) fn is_followed(&self) -> bool {
        self.0.iter().flat_map(|readers| &readers.0).any(|names| names.strong_count() > 0)
    }
}

impl Changes {
    /// Takes the names that have changed since the last call.
    pub fn take(&self) -> Vec<Name> {
        std::mem::take(&mut *self.0.lock()).into_iter().collect()
    }
}

/// A number for the contents of a node, given when it is first asked for. A change sets the stamp to its default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamp(u64);

impl Stamp {
    /// The number. Nodes with the same number have the same contents.
    pub(crate) fn number(&mut self) -> u64 {
        if self.0 == 0 {
            self.0 = unique_number();
        }
        self.0
    }
}

/// A number above 0 that this process has not returned before.
pub fn unique_number() -> u64 {
    // All take the same room in effects, so that a simulation cuts its parts alike in every run.
    static NEXT: AtomicU64 = AtomicU64::new(1 << 42);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
