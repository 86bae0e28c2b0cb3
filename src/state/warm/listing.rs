//! The names of keys that upstream has, for the commands that list or count keys. No value is fetched for them.
//!
//! Each node asks the servers itself, and keeps the names that belong to its partitions. Only it can tell which of them a
//! client has deleted.
//!
//! Invariant: a key whose deletion began before a listing is left out of it. Its pending write is still in the notes, or the
//! server lacked the key when the listing began, or the listing has been told of the removal.

use super::{Job, ServerId, Warm};
use crate::memory::Aside;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::sync::event_count::EventCount;
use hashbrown::HashSet;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The error of a listing for which a server has not answered, or not as it should.
pub(crate) const SILENT: &str = "ERR upstream: the keys cannot be listed, as a server does not answer";

/// How many of the keys a listing covers.
#[derive(PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    /// A few random ones.
    Sample,
    /// About `count` keys after a `bookmark`, which is 0 at the start, perhaps only those of one type.
    Page {
        bookmark: u32,
        count: usize,
        type_name: Option<Box<[u8]>>,
    },
}

/// What a command wants listed.
#[derive(PartialEq, Eq)]
pub(crate) struct Query {
    pub(crate) db: usize,
    pub(crate) extent: Extent,
    pub(crate) pattern: Option<Box<[u8]>>,
    pub(crate) partitions: PartitionSet,
}

/// A server that has listed keys.
pub(crate) struct Source {
    pub(crate) id: ServerId,
    pub(crate) name: String,
}

/// A key, and the place of its server among [`Names::sources`].
pub(crate) type Name = (Box<[u8]>, usize);

/// What the servers have listed.
#[derive(Default)]
pub(crate) struct Names {
    pub(crate) sources: Vec<Source>,
    /// By partition. A key may come more than once.
    pub(crate) keys: VecMap<u8, Vec<Name>>,
    /// The bookmark of the next page, or 0 after the last.
    pub(crate) bookmark: u32,
    /// The memory of the names, for which no key must be evicted.
    pub(crate) memory: Aside,
}

/// What has been removed upstream since a listing began.
#[derive(Default)]
struct Removed {
    keys: HashSet<Box<[u8]>>,
    is_flushed: bool,
}

/// One request's question to the servers.
pub(crate) struct Listing {
    pub(crate) query: Query,
    /// Set at each reply of a server.
    pub(crate) has_advanced: AtomicBool,
    outcome: Mutex<Option<Result<Names, &'static str>>>,
    removed: Mutex<Removed>,
    /// Becomes 1 when the listing ends.
    ended: EventCount,
    blocked: Condvar,
}

impl Listing {
    /// Sets the outcome and wakes the waiter. Only the first call has an effect.
    pub(crate) fn end(&self, outcome: Result<Names, &'static str>) {
        let mut current = self.outcome.lock();
        if !self.has_ended() {
            *current = Some(outcome);
            self.ended.set(1);
            self.blocked.notify_all();
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.get() == 1
    }

    pub(super) async fn ended(&self) {
        self.ended.wait_for(|ended| ended == 1).await;
    }

    /// Takes the outcome. The thread blocks until there is one, or until no server has replied for a `timeout`.
    pub(crate) fn take(&self, timeout: Duration) -> Result<Names, &'static str> {
        let mut outcome = self.outcome.lock();
        while self.blocked.wait_while_for(&mut outcome, |outcome| outcome.is_none(), timeout).timed_out()
            && self.has_advanced.swap(false, Ordering::Relaxed)
        {}
        outcome.take().unwrap_or(Err(SILENT))
    }

    /// Whether `key` has been removed upstream since the listing began.
    pub(crate) fn is_removed(&self, key: &[u8]) -> bool {
        let removed = self.removed.lock();
        removed.is_flushed || removed.keys.contains(key)
    }
}

impl Warm {
    /// Has the servers asked.
    pub(crate) fn start_listing(&self, query: Query) -> Arc<Listing> {
        let listing = Arc::new(Listing {
            query,
            has_advanced: false.into(),
            outcome: Mutex::default(),
            removed: Mutex::default(),
            ended: EventCount::default(),
            blocked: Condvar::new(),
        });
        let mut all = self.listings.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&listing));
        drop(all);
        self.start(Job::List(Arc::clone(&listing)));
        listing
    }

    /// Tells the listings of database `db` that `key`, or else every key, has been removed upstream. Call it before the notes
    /// learn of that.
    pub(crate) fn note_removed(&self, db: usize, key: Option<&[u8]>) {
        let all = self.listings.lock();
        for listing in all.iter().filter_map(std::sync::Weak::upgrade).filter(|it| it.query.db == db) {
            let mut removed = listing.removed.lock();
            removed.is_flushed |= key.is_none();
            removed.keys.extend(key.map(Box::from));
        }
    }
}
