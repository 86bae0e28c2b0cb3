//! The keys that belong to their blocked clients for now. Redis serves these before it runs another command, so other requests wait.
//!
//! A key belongs to them from its change until they have been served, which happens after its partition is unlocked. A guest is only
//! woken then, and keeps the key until it has fetched its part (`engine/run/blocking/promises.rs`).

use super::{DbKey, Partition};
use crate::state::pubsub::tracking::Author;
use crate::state::sync::ticket::{Hold, WaitQueue};
use crate::state::transaction::fingerprint;
use crate::store::types::list::End;
use crate::store::types::stream::StreamId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

/// Keys whose blocked clients have to be served.
#[derive(Default)]
pub(crate) struct ReadyKeys {
    pub(crate) keys: Vec<DbKey>,
    /// Those that wait until this is dropped.
    pub(crate) behind: Vec<WaitQueue>,
}

impl From<Vec<DbKey>> for ReadyKeys {
    fn from(keys: Vec<DbKey>) -> ReadyKeys {
        ReadyKeys { keys, behind: Vec::new() }
    }
}

impl ReadyKeys {
    /// A hold that lasts until they have been served.
    pub(crate) fn hold(&mut self) -> Hold {
        if self.behind.is_empty() {
            self.behind.push(WaitQueue::new());
        }
        self.behind[0].hold()
    }
}

/// What a blocked request is going to take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Portion {
    /// One element at this end of a list.
    Element(End),
    /// The entries of a stream from `first` on. So many were added `before` it.
    Entries {
        first: StreamId,
        before: i128,
    },
    Other,
}

impl Portion {
    /// As it is for a command that is judged before so many `others` of its transaction have run. Each may add an entry.
    pub(crate) fn behind(self, others: usize) -> Portion {
        match self {
            Portion::Entries { first, before } => Portion::Entries { first, before: before - others as i128 },
            other => other,
        }
    }
}

/// The guest to which something is promised.
pub(crate) struct Taker {
    pub(crate) author: Author,
    /// False if it only reads.
    pub(crate) changes: bool,
    pub(crate) portion: Portion,
    pub(crate) since_ns: u64,
}

pub(crate) struct Promise {
    pub(crate) hold: Hold,
    /// `None` until the blocked clients are served.
    pub(crate) taker: Option<Taker>,
    /// Whether a request waits for it. Pushes then wait too, as each may cause another promise.
    pub(crate) is_awaited: Cell<bool>,
}

/// The promises of a partition by the fingerprints of their keys, the oldest first. They end without its lock, and are removed later.
#[derive(Default)]
pub(crate) struct Promises(RefCell<BTreeMap<u64, VecDeque<Promise>>>);

impl Promises {
    /// False if there is certainly none.
    #[inline(always)]
    pub(crate) fn may_exist(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    pub(crate) fn exist(&self) -> bool {
        self.tidy(None);
        self.may_exist()
    }

    pub(crate) fn add(&self, db: usize, key: &[u8], hold: Hold, taker: Option<Taker>) {
        let print = fingerprint(db, key);
        self.tidy(Some(print));
        let promise = Promise { hold, taker, is_awaited: Cell::new(false) };
        self.0.borrow_mut().entry(print).or_default().push_back(promise);
    }

    /// Calls `look` with the promises of `key`, or of all keys.
    pub(crate) fn with<R>(
        &self,
        key: Option<u64>,
        look: impl FnOnce(&mut dyn Iterator<Item = &Promise>) -> R,
    ) -> R {
        self.tidy(key);
        let all = self.0.borrow();
        let wanted = all.range(key.unwrap_or(0)..=key.unwrap_or(u64::MAX));
        look(&mut wanted.flat_map(|(_, promises)| promises).filter(|promise| !promise.hold.is_over()))
    }

    /// Removes the ended promises of `key`, and of all keys before the first that has one left. Thousands of keys may have some.
    fn tidy(&self, key: Option<u64>) {
        let have_ended = |promises: &mut VecDeque<Promise>| {
            while promises.pop_front_if(|promise| promise.hold.is_over()).is_some() {}
            promises.is_empty()
        };
        let all = &mut *self.0.borrow_mut();
        if let Some(key) = key.filter(|key| all.get_mut(key).is_some_and(have_ended)) {
            all.remove(&key);
        }
        while let Some(mut first) = all.first_entry()
            && have_ended(first.get_mut())
        {
            first.remove();
        }
    }
}

impl Partition {
    /// Moves to `ready` the keys whose blocked clients had to wait for a transaction, and keeps others off them.
    pub(crate) fn release_deferred(&mut self, ready: &mut ReadyKeys) {
        let Some(ledger) = self.ledger.as_mut().filter(|ledger| !ledger.deferred.keys.is_empty()) else {
            return;
        };
        let deferred = std::mem::take(&mut ledger.deferred);
        for (db, key) in deferred.keys {
            self.promises.add(db, &key, deferred.served.hold(), None);
            ready.keys.push((db, key));
        }
        ready.behind.push(deferred.served);
    }
}
