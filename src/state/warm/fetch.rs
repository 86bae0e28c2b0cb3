//! The fetch of a key from upstream, which all requests for that key share, and the fetches of one client.

use super::listing::{Listing, Query};
use super::notes::Notes;
use super::{Refusal, ServerId, Warm};
use crate::memory::{self, For, SMALL_BYTES};
use crate::state::State;
use crate::state::keyspace::partition::DbKey;
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::Ticket;
use crate::store::entry::Entry;
use hashbrown::HashMap;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// How many fetches a client waits for at once, so that none times out in a queue. A request with more keys takes several
/// rounds.
const MIN_ROUND_FETCHES: usize = 1024;
/// Each round looks at all keys of its request, so the rounds of a large request grow up to this size.
const MAX_ROUND_FETCHES: usize = 16_384;

/// The bytes of the values that this process has fetched and not yet stored.
static UNSTORED: AtomicUsize = AtomicUsize::new(0);

/// One value's part of [`UNSTORED`].
struct Unstored(usize);

impl Drop for Unstored {
    fn drop(&mut self) {
        UNSTORED.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// How far a fetch has come.
pub(crate) enum Outcome {
    Pending,
    Found(Entry),
    /// A request has stored what was found.
    Taken,
    Missing,
    /// The servers lack a key that came from a snapshot. `is_deleted` is false if they may have evicted or lost it.
    Lacking {
        is_deleted: bool,
    },
    Failed(Refusal),
}

/// The fetch of one key.
pub(crate) struct Fetch {
    pub(crate) db: usize,
    pub(crate) key: Box<[u8]>,
    /// The partition's epoch when the fetch began. In a later epoch it is void, as another primary may have written the key.
    pub(crate) epoch: u64,
    /// The servers that must not be asked.
    pub(crate) abandoned: Vec<String>,
    /// If the key has been written: the servers that have confirmed the write. No others may be asked.
    pub(crate) sources: Option<Vec<ServerId>>,
    /// [`Notes::mirrored_ms`] if this fetch checks a key from a snapshot, and `None` for an ordinary fetch.
    pub(crate) check: Option<i64>,
    /// Whether the server has restarted since it got all keys, so that its value may be older than the snapshot's.
    pub(crate) may_be_older: AtomicBool,
    /// Set when the key is written. Earlier fetches of the key share the flag, as their clients may still rely on a miss.
    is_invalidated: Arc<AtomicBool>,
    /// Whether the value has no TTL upstream, and has been given the default TTL of its cache.
    pub(crate) has_default_ttl: AtomicBool,
    outcome: Mutex<Outcome>,
    unstored: Mutex<Option<Unstored>>,
    /// Becomes 1 when the fetch ends.
    ended: EventCount,
    blocked: Condvar,
}

impl Fetch {
    pub(crate) fn new(db: usize, key: &[u8], epoch: u64, notes: &Notes) -> Fetch {
        Fetch {
            db,
            key: key.into(),
            epoch,
            abandoned: notes.abandoned.clone(),
            sources: notes.sources(key).map(Vec::from),
            check: notes.awaits_check(key).then(|| notes.mirrored_ms()),
            may_be_older: false.into(),
            is_invalidated: notes
                .fetches
                .get(key)
                .map(|earlier| Arc::clone(&earlier.is_invalidated))
                .unwrap_or_default(),
            has_default_ttl: false.into(),
            outcome: Mutex::new(Outcome::Pending),
            unstored: Mutex::new(None),
            ended: EventCount::default(),
            blocked: Condvar::new(),
        }
    }

    pub(super) fn invalidate(&self) {
        self.is_invalidated.store(true, Ordering::Relaxed);
    }

    /// Whether a client or a job still refers to this fetch, or to an earlier fetch of the same key.
    pub(crate) fn is_in_use(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || Arc::strong_count(&self.is_invalidated) > 1
    }

    /// Takes memory for the fetched `entry`. Returns false if it does not fit together with all other values not yet stored.
    pub(crate) fn take_room(&self, state: &State, entry: &Entry) -> bool {
        let unstored = Unstored(entry.weight());
        let before = UNSTORED.fetch_add(unstored.0, Ordering::Relaxed);
        let all = before + unstored.0;
        // A request stores its values at once, and they become effects. As much again stays free for replies.
        let needed = all * if state.writes_effects() { 2 + state.copies_of_a_change() } else { 1 };
        // Measuring takes too long to do it for each small value.
        let fits = before / SMALL_BYTES == all / SMALL_BYTES || memory::fits(For::Work, needed);
        *self.unstored.lock() = fits.then_some(unstored);
        fits
    }

    /// Sets the outcome and wakes the waiters. Only the first call has an effect.
    pub(crate) fn end(&self, outcome: Outcome) {
        let mut current = self.outcome.lock();
        if matches!(*current, Outcome::Pending) {
            *current = outcome;
            drop(current);
            self.ended.set(1);
            self.blocked.notify_all();
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        matches!(*self.outcome.lock(), Outcome::Pending)
    }

    /// Whether the fetch has a result that no request has applied yet: a value, or the absence of a checked key.
    pub(crate) fn has_found(&self) -> bool {
        matches!(*self.outcome.lock(), Outcome::Found(_) | Outcome::Lacking { .. })
    }

    /// Blocks the thread until the fetch ends. After `timeout`, it ends the fetch as failed.
    pub(crate) fn block(&self, timeout: Duration) {
        let is_pending = |outcome: &mut Outcome| matches!(outcome, Outcome::Pending);
        self.blocked.wait_while_for(&mut self.outcome.lock(), is_pending, timeout);
        self.end(Outcome::Failed(Refusal::Silent));
    }

    /// Takes the fetched value. One that has expired by `now_ms` counts as missing upstream.
    pub(crate) fn take(&self, now_ms: i64) -> Option<Entry> {
        *self.unstored.lock() = None;
        let mut outcome = self.outcome.lock();
        match std::mem::replace(&mut *outcome, Outcome::Taken) {
            Outcome::Found(entry) if !entry.is_expired(now_ms) => return Some(entry),
            Outcome::Found(_) if self.check.is_some() => {
                *outcome = Outcome::Lacking { is_deleted: !self.may_be_older.load(Ordering::Relaxed) };
            }
            Outcome::Found(_) => *outcome = Outcome::Missing,
            other => *outcome = other,
        }
        None
    }

    /// Takes an [`Outcome::Lacking`], and returns its `is_deleted`. Returns `None` for any other outcome.
    pub(crate) fn take_lack(&self) -> Option<bool> {
        let mut outcome = self.outcome.lock();
        let Outcome::Lacking { is_deleted } = *outcome else { return None };
        *outcome = Outcome::Missing;
        Some(is_deleted)
    }
}

/// The fetches for the requests that a client has sent so far. A miss holds for these requests; later ones ask again.
#[derive(Default)]
pub(crate) struct Fetches(Option<Box<Joined>>);

#[derive(Default)]
struct Joined {
    all: HashMap<DbKey, Arc<Fetch>>,
    awaited: Vec<Arc<Fetch>>,
    /// The listing for the next request, and whether the client has yet to wait for it.
    listing: Option<(Arc<Listing>, bool)>,
}

impl Fetches {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Forgets the fetches. Call it once their requests have run.
    #[inline]
    pub(crate) fn clear(&mut self) {
        if self.0.is_some() {
            self.0 = None;
        }
    }

    /// Keeps the outcome of `fetch` for this client, which has to wait for it if it `is_awaited`.
    pub(crate) fn join(&mut self, fetch: &Arc<Fetch>, is_awaited: bool) {
        let joined = self.0.get_or_insert_default();
        let earlier = joined.all.insert((fetch.db, fetch.key.clone()), Arc::clone(fetch));
        if is_awaited && !earlier.is_some_and(|earlier| Arc::ptr_eq(&earlier, fetch)) {
            joined.awaited.push(Arc::clone(fetch));
        }
    }

    /// Whether the client has to wait for the listing of `query`, which this starts.
    pub(crate) fn need_listing(&mut self, warm: &Warm, query: Query) -> bool {
        let listing = self.take_listing(warm, query);
        let is_awaited = !listing.has_ended();
        self.0.get_or_insert_default().listing = Some((listing, is_awaited));
        is_awaited
    }

    /// The listing of `query`, which is started if the client has none. It serves one command, as the next may follow a write.
    pub(crate) fn take_listing(&mut self, warm: &Warm, query: Query) -> Arc<Listing> {
        match self.0.as_mut().and_then(|joined| joined.listing.take()) {
            Some((listing, _)) if listing.query == query => listing,
            _ => warm.start_listing(query),
        }
    }

    fn of(&self, db: usize, key: &[u8]) -> Option<&Arc<Fetch>> {
        self.0.as_ref()?.all.get(&(db, key.into()))
    }

    /// Whether the fetch of `key` has ended without a value, and need not be repeated.
    pub(crate) fn has_missed(&self, db: usize, key: &[u8]) -> bool {
        self.of(db, key).is_some_and(|fetch| match *fetch.outcome.lock() {
            // The key may have been written, copied and evicted since.
            Outcome::Missing => !fetch.is_invalidated.load(Ordering::Relaxed),
            Outcome::Failed(_) => true,
            Outcome::Pending | Outcome::Found(_) | Outcome::Lacking { .. } | Outcome::Taken => false,
        })
    }

    /// Why the fetch of `key` has failed, if it has.
    pub(crate) fn failure(&self, db: usize, key: &[u8]) -> Option<Refusal> {
        if let Outcome::Failed(why) = *self.of(db, key)?.outcome.lock() { Some(why) } else { None }
    }

    /// Whether the client has to wait before it starts another fetch.
    pub(crate) fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|joined| {
            joined.awaited.len() >= (joined.all.len() / 4).clamp(MIN_ROUND_FETCHES, MAX_ROUND_FETCHES)
        })
    }

    /// Whether the client has fetches to wait for with [`Fetches::ended`].
    pub(crate) fn are_awaited(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|joined| !joined.awaited.is_empty() || matches!(joined.listing, Some((_, true))))
    }

    /// Whether all awaited fetches have ended.
    pub(crate) fn have_ended(&mut self) -> bool {
        let Some(joined) = &mut self.0 else { return true };
        while joined.awaited.pop_if(|fetch| !fetch.is_pending()).is_some() {}
        if let Some((listing, is_awaited)) = &mut joined.listing {
            *is_awaited = !listing.has_ended();
        }
        !self.are_awaited()
    }

    /// A ticket for the end of all awaited fetches. Afterwards [`Fetches::have_ended`] makes room for the next ones.
    pub(crate) fn ticket(&self) -> Ticket {
        let awaited = self.0.as_ref().map_or_else(Vec::new, |joined| joined.awaited.clone());
        let listing = self.0.as_ref().and_then(|joined| joined.listing.clone());
        Ticket::new(async move {
            // The last one to begin tends to end last.
            for fetch in awaited.into_iter().rev() {
                fetch.ended.wait_for(|ended| ended == 1).await;
            }
            if let Some((listing, true)) = listing {
                listing.ended().await;
            }
        })
    }

    /// Waits until all awaited fetches have ended.
    pub(crate) async fn ended(&mut self) {
        while !self.have_ended() {
            self.ticket().called().await;
        }
    }
}
