//! The fetch of a key from upstream, which all requests for that key share, and the fetches of one client.

use super::notes::Notes;
use super::{Refusal, ServerId};
use crate::memory::{self, SMALL_BYTES};
use crate::state::State;
use crate::state::keyspace::partition::DbKey;
use crate::state::sync::event_count::EventCount;
use crate::store::entry::Entry;
use hashbrown::HashMap;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// How many fetches a client waits for at once, so that none times out in a queue. A request with more keys takes several
/// rounds, each of which looks at all keys; so they grow from the first number to the second.
const MAX_AWAITED: (usize, usize) = (1024, 16_384);

/// The bytes of the values that this process has fetched and not yet stored.
static UNSTORED: AtomicUsize = AtomicUsize::new(0);

/// One value's part of [`UNSTORED`].
struct Claim(usize);

impl Drop for Claim {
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
    /// The servers lack a key that is being checked. That only means that it `is_deleted` if they cannot have lost it.
    Lacking {
        is_deleted: bool,
    },
    Failed(Refusal),
}

/// The fetch of one key.
pub(crate) struct Fetch {
    pub db: usize,
    pub key: Box<[u8]>,
    /// The partition's epoch when it began. Another primary may have written the key by a later one.
    pub epoch: u64,
    /// The servers that must not be asked.
    pub abandoned: Vec<String>,
    /// The only ones that may be, if the key has been written.
    pub sources: Option<Vec<ServerId>>,
    /// For the check of a key from a snapshot: [`Notes::mirrored_ms`].
    pub check: Option<i64>,
    /// Whether the server has restarted since that time, so that its value may be older than the snapshot's.
    pub may_be_older: AtomicBool,
    /// Whether the key has been written since. Earlier fetches of the key share this, as their clients may still rely on a miss.
    is_outdated: Arc<AtomicBool>,
    /// Whether its cache has given a lifetime to a value that has none upstream.
    pub is_cut_short: AtomicBool,
    outcome: Mutex<Outcome>,
    claim: Mutex<Option<Claim>>,
    /// 1 once it has ended.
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
            is_outdated: notes
                .fetches
                .get(key)
                .map(|earlier| Arc::clone(&earlier.is_outdated))
                .unwrap_or_default(),
            is_cut_short: false.into(),
            outcome: Mutex::new(Outcome::Pending),
            claim: Mutex::new(None),
            ended: EventCount::default(),
            blocked: Condvar::new(),
        }
    }

    pub(super) fn outdate(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Whether anybody but its partition has it, or an earlier fetch of its key.
    pub(crate) fn is_in_use(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || Arc::strong_count(&self.is_outdated) > 1
    }

    /// Counts the `entry` that it has found; false if there is no memory to store that with all others that wait.
    pub(crate) fn claim_room(&self, state: &State, entry: &Entry) -> bool {
        let claim = Claim(entry.weight());
        let before = UNSTORED.fetch_add(claim.0, Ordering::Relaxed);
        let all = before + claim.0;
        // A request stores its values at once, and they become effects. As much again stays free for replies.
        let needed = all * if state.writes_effects() { 2 + state.copies_of_a_change() } else { 1 };
        // Measuring takes too long to do it for each small value.
        let fits = before / SMALL_BYTES == all / SMALL_BYTES || needed <= memory::room_before(needed);
        *self.claim.lock() = fits.then_some(claim);
        fits
    }

    /// Ends it, unless it has ended.
    pub(crate) fn end(&self, outcome: Outcome) {
        let mut own = self.outcome.lock();
        if matches!(*own, Outcome::Pending) {
            *own = outcome;
            drop(own);
            self.ended.set(1);
            self.blocked.notify_all();
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        matches!(*self.outcome.lock(), Outcome::Pending)
    }

    /// Whether it has found something that a request has yet to store: a value, or that a checked key is lacking.
    pub(crate) fn has_found(&self) -> bool {
        matches!(*self.outcome.lock(), Outcome::Found(_) | Outcome::Lacking { .. })
    }

    /// Blocks the thread until it has ended; it fails after `timeout`.
    pub(crate) fn block(&self, timeout: Duration) {
        let is_pending = |outcome: &mut Outcome| matches!(outcome, Outcome::Pending);
        self.blocked.wait_while_for(&mut self.outcome.lock(), is_pending, timeout);
        self.end(Outcome::Failed(Refusal::Silent));
    }

    /// Takes what it has found, unless that has expired by `now_ms`.
    pub(crate) fn take(&self, now_ms: i64) -> Option<Entry> {
        *self.claim.lock() = None;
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

    /// Takes the finding that the servers lack a checked key, and returns whether it is deleted.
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
}

impl Fetches {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Forgets them, as their requests have run.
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

    fn of(&self, db: usize, key: &[u8]) -> Option<&Arc<Fetch>> {
        self.0.as_ref()?.all.get(&(db, key.into()))
    }

    /// Whether the fetch of `key` has ended without a value, and need not be repeated.
    pub(crate) fn has_missed(&self, db: usize, key: &[u8]) -> bool {
        self.of(db, key).is_some_and(|fetch| match *fetch.outcome.lock() {
            // The key may have been written, copied and evicted since.
            Outcome::Missing => !fetch.is_outdated.load(Ordering::Relaxed),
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
            joined.awaited.len() >= (joined.all.len() / 4).clamp(MAX_AWAITED.0, MAX_AWAITED.1)
        })
    }

    /// Whether [`Fetches::ended`] has not been awaited since a request needed it.
    pub(crate) fn are_awaited(&self) -> bool {
        self.0.as_ref().is_some_and(|joined| !joined.awaited.is_empty())
    }

    /// Whether all have ended.
    pub(crate) fn have_ended(&mut self) -> bool {
        let Some(joined) = &mut self.0 else { return true };
        while joined.awaited.pop_if(|fetch| !fetch.is_pending()).is_some() {}
        joined.awaited.is_empty()
    }

    /// Ready once all have ended.
    pub(crate) async fn ended(&mut self) {
        while !self.have_ended() {
            if let Some(fetch) = self.0.as_ref().and_then(|joined| joined.awaited.last()) {
                fetch.ended.wait_for(|ended| ended == 1).await;
            }
        }
    }
}
