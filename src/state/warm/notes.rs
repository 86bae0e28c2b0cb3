//! What a partition remembers of a warm database: its fetches, and what is outdated upstream.
//!
//! A debt names a key and holds no value: it is paid with what the key has by then (`notes/paying.rs`). It is no entry, so it is
//! neither evicted nor does it expire. It is part of the effects of its write, so replicas, the log and snapshots have it.
//!
//! Invariant: if a server may have an outdated value of a key, a debt covers that key and no fetch asks that server.

mod paying;

pub(crate) use paying::Backlog;

use super::payment::{Change, Flush};
use super::plan::{Phase, Plan};
use super::record::{Debt, Record, Remark};
use super::{ALL_SERVERS, Fetch, Promise, ServerId};
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// Takes the records for replicas and the log.
pub(crate) type Tell<'t> = &'t mut dyn FnMut(Record);

/// Whether upstream has the keys that are here, apart from those with debts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// Unknown, as for keys from before warm mode. They may be older than upstream's, so they are not copied unasked.
    #[default]
    Apart,
    /// It may lack some. With `upstream-writes copy`, all are copied.
    Ahead,
    /// It has all.
    Mirrored,
}

/// Whether a request that was given up may still reach the server, and undo a later one.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Doubt {
    #[default]
    None,
    Raised,
    /// The server answers again. The key is copied once more at this Unix time in ms.
    Until(i64),
}

/// The debt of one key.
#[derive(Default)]
struct Owed {
    /// What no payment has taken along yet.
    unsent: Option<Change>,
    /// The payment in flight. There is at most one, which keeps the writes of a key in order.
    payment: Option<u64>,
    /// False if only the lifetime is outdated.
    is_value: bool,
    /// Whether a client has written it, so that the servers of earlier lists are outdated too.
    is_written: bool,
    confirmed: Vec<ServerId>,
    /// The servers at which the last payment has failed, and the number of failures in a row.
    failed_at: Vec<String>,
    failures: u32,
    /// The Unix time in ms before which it is not tried again.
    retry_ms: i64,
    doubt: Doubt,
    promises: Vec<Promise>,
}

impl Owed {
    fn add(&mut self, change: Change) {
        self.is_value |= !change.is_lifetime();
        self.unsent = Some(change.after(self.unsent.take()));
        self.confirmed.clear();
    }

    /// Has it paid in a way that builds on no earlier payment.
    fn start_over(&mut self) {
        self.unsent = Some(if self.is_value { Change::Whole } else { Change::Lifetime });
    }
}

/// A flush that upstream has not confirmed.
pub(crate) enum Flushing {
    Sent(Arc<Flush>),
    /// It has failed, or another process has sent it.
    Failed,
    /// It is being made up for key by key.
    Sweeping,
}

/// What a transaction or script has done that may yet be undone. Upstream hears of it at the commit.
#[derive(Default)]
pub(crate) struct Tentative {
    pub keys: HashMap<Box<[u8]>, (Change, Vec<Promise>)>,
    pub flush: Option<Arc<Flush>>,
}

impl Tentative {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.flush.is_none()
    }
}

/// The notes of one partition about one database.
#[derive(Default)]
pub(crate) struct Notes {
    /// The plan that they follow, and its version.
    pub plan: Plan,
    pub version: u64,
    pub fetches: HashMap<Box<[u8]>, Arc<Fetch>>,
    keys: HashMap<Box<[u8]>, Owed>,
    /// The keys to pay next.
    due: VecDeque<Box<[u8]>>,
    /// Written keys whose present servers are up to date, with those servers. Another list makes them debts again.
    resting: HashMap<Box<[u8]>, Vec<ServerId>>,
    pub tentative: Tentative,
    pub flush: Option<Flushing>,
    pub abandoned: Vec<String>,
    pub standing: Standing,
    /// The layout that `standing` and `resting` refer to; 0 for none.
    layout: u64,
    /// What the replicas know of the two.
    told: (u64, Standing),
    /// Whether the layout has changed. Unlike the plan, this notices a change at a restart.
    has_moved: bool,
    /// Whether upstream could not hold a key. That sets the standing apart once all others are copied.
    has_unfit: bool,
    /// How far the copying of all keys has come.
    cursor: u64,
    /// Until this Unix time in ms, a late flush may remove what is copied.
    flushed_until_ms: i64,
    /// The number of retries that have worked since the last round.
    recovered: usize,
}

impl Notes {
    /// Whether they hold anything that another copy of the partition needs.
    pub(crate) fn has_records(&self) -> bool {
        self.remembered() + self.abandoned.len() > 0
            || self.flush.is_some()
            || self.standing != Standing::Apart
            || self.told.1 != Standing::Apart
    }

    /// The number of keys that upstream has yet to confirm.
    pub(crate) fn pending(&self) -> usize {
        self.keys.len() + self.tentative.keys.len()
    }

    /// Whether the servers of an earlier list may have keys.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved || self.plan.has_moved
    }

    fn remembered(&self) -> usize {
        self.keys.len() + self.resting.len()
    }

    /// The only servers that may be asked for `key`; `None` if all may.
    pub(crate) fn sources(&self, key: &[u8]) -> Option<&[ServerId]> {
        let is_flushing = self.flush.as_ref().is_some_and(|flush| match flush {
            Flushing::Sent(flush) => !flush.failed_at.get().is_some_and(Vec::is_empty),
            Flushing::Failed | Flushing::Sweeping => true,
        });
        if is_flushing || self.tentative.flush.is_some() || self.tentative.keys.contains_key(key) {
            return Some(&[]);
        }
        match self.keys.get(key) {
            Some(_) => Some(&[]),
            None => self.resting.get(key).map(Vec::as_slice),
        }
    }

    /// Whether `key` must not be evicted, as paying its debt would then remove it upstream as well.
    pub(crate) fn pins(&self, key: &[u8]) -> bool {
        let Plan { phase, copies, is_redis, .. } = self.plan;
        // A memcached that fails must not make a cache refuse writes.
        let is_needed = |owed: &Owed| (copies || !owed.is_value) && (is_redis || owed.failures == 0);
        let is_unread = self.flush.is_some() || !self.abandoned.is_empty();
        // A replica that has just taken over has no plan yet.
        self.version == 0 && self.keys.contains_key(key)
            || phase == Phase::Warm
                && (self.keys.get(key).is_some_and(is_needed) || copies && is_redis && is_unread)
    }

    /// Makes the fetches of `key` count for nothing.
    pub(crate) fn outdate_fetch(&mut self, key: &[u8]) {
        self.fetches.remove(key).iter().for_each(|fetch| fetch.outdate());
    }

    pub(crate) fn outdate_fetches(&mut self) {
        self.fetches.drain().for_each(|(_, fetch)| fetch.outdate());
    }

    fn owed(&mut self, key: &[u8]) -> &mut Owed {
        self.outdate_fetch(key);
        let was_resting = self.resting.remove(key).is_some();
        let owed = self.keys.entry(key.into()).or_default();
        owed.is_written |= was_resting;
        owed
    }

    /// Adds a committed `change` of `key`. The `promises` end with the first attempt to pay for it.
    pub(crate) fn owe(&mut self, key: &[u8], change: Change, promises: impl IntoIterator<Item = Promise>) {
        let is_warm = self.plan.phase == Phase::Warm;
        let owed = self.owed(key);
        let is_queued = owed.unsent.is_some() && !owed.promises.is_empty();
        owed.is_written |= !change.is_lifetime();
        owed.add(change);
        if is_warm && owed.retry_ms == 0 {
            owed.promises.extend(promises);
            if owed.payment.is_none() && !is_queued {
                self.due.push_back(key.into());
            }
        }
    }

    /// Has upstream get the state of `key`, which no client has changed.
    pub(crate) fn owe_copy(&mut self, key: &[u8], tell: Tell) {
        self.owed(key).add(Change::Whole);
        self.due.push_back(key.into());
        tell(Record::Owed(Debt::Key(key)));
    }

    /// Adds a committed flush.
    pub(crate) fn owe_flush(&mut self, flush: Arc<Flush>) {
        self.outdate_fetches();
        self.flush = Some(Flushing::Sent(flush));
        // A payment in flight may reach its server after the flush.
        self.keys.values_mut().for_each(|owed| owed.add(Change::Whole));
    }

    /// Forgets an evicted `key` that is only remembered for earlier settings: a later payment would take it for deleted.
    pub(crate) fn forget_evicted(&mut self, key: &[u8], tell: Tell) {
        let has_ended = self.plan.phase != Phase::Warm;
        if self.plan.copies
            && (self.resting.remove(key).is_some() || has_ended && self.keys.remove(key).is_some())
        {
            tell(Record::Paid(Debt::Key(key)));
        }
    }

    /// Notes that the partition has no key that upstream could lack.
    pub(crate) fn note_empty(&mut self) {
        (self.standing, self.cursor, self.has_unfit) = (Standing::Mirrored, 0, false);
    }

    /// Forgets the debts of the keys that are `chosen`.
    pub(crate) fn forget_keys(&mut self, chosen: impl Fn(&[u8]) -> bool, tell: Tell) {
        let owed = self.keys.extract_if(|key, _| chosen(key)).map(|(key, _)| key);
        let resting = self.resting.extract_if(|key, _| chosen(key)).map(|(key, _)| key);
        owed.chain(resting).for_each(|key| tell(Record::Paid(Debt::Key(&key))));
    }

    /// Forgets everything about upstream.
    pub(crate) fn forget_all(&mut self, tell: Tell) {
        self.forget_keys(|_| true, tell);
        self.abandoned.drain(..).for_each(|server| tell(Record::Paid(Debt::Abandoned(&server))));
        self.flush.take().iter().for_each(|_| tell(Record::Paid(Debt::Flush)));
        (self.standing, self.has_moved) = (Standing::Apart, false);
    }

    /// Forgets the keys that are only remembered for earlier settings.
    pub(crate) fn forget_past(&mut self, tell: Tell) {
        if self.plan.phase != Phase::Warm {
            return self.forget_all(tell);
        }
        std::mem::take(&mut self.resting).keys().for_each(|key| tell(Record::Paid(Debt::Key(key))));
        self.has_moved = false;
    }

    /// Follows another `plan`.
    pub(crate) fn adopt(&mut self, plan: Plan) {
        if std::mem::replace(&mut self.plan, plan) != plan {
            self.outdate_fetches();
            self.cursor = 0;
            self.keys.values_mut().for_each(|owed| (owed.failures, owed.retry_ms) = (0, 0));
        }
        match (plan.phase, self.standing) {
            (Phase::Off, _) | (Phase::Ended, Standing::Ahead) => self.standing = Standing::Apart,
            // So a change from `remove` to `copy` always copies all keys.
            (Phase::Warm, Standing::Apart) if !plan.copies => self.standing = Standing::Ahead,
            _ => {}
        }
        if plan.phase == Phase::Warm {
            self.move_to(plan.layout);
        }
    }

    fn move_to(&mut self, layout: u64) {
        if [0, layout].contains(&std::mem::replace(&mut self.layout, layout)) {
            return;
        }
        // Making up for the flush could empty servers that it was never meant for.
        if self.flush.take().is_some() {
            self.abandon(ALL_SERVERS, &mut |_| {});
        }
        self.has_moved = true;
        if self.standing == Standing::Mirrored {
            self.standing = Standing::Ahead;
        }
        for (key, confirmed) in std::mem::take(&mut self.resting) {
            self.keys.insert(key, Owed { confirmed, is_written: true, ..Owed::default() });
        }
        for owed in self.keys.values_mut() {
            owed.is_value |= owed.is_written;
            owed.start_over();
        }
    }

    /// Tells the standing, if that has changed.
    pub(crate) fn tell_standing(&mut self, tell: Tell) {
        if self.standing != Standing::Ahead && std::mem::take(&mut self.has_unfit) {
            self.standing = Standing::Apart;
        }
        if std::mem::replace(&mut self.told, (self.layout, self.standing)) != self.told {
            tell(Record::Remark(Remark::Standing(self.layout, self.standing)));
        }
    }

    /// Tells all that another copy of the partition needs.
    pub(crate) fn tell_all(&self, tell: Tell) {
        tell(Record::Remark(Remark::Standing(self.layout, self.standing)));
        for (key, owed) in &self.keys {
            tell(if owed.is_value {
                Record::Owed(Debt::Key(key))
            } else {
                Record::Remark(Remark::Lifetime(key.clone()))
            });
            if !owed.confirmed.is_empty() {
                tell(Record::Remark(Remark::Confirmed(key.clone(), owed.confirmed.clone())));
            }
        }
        for (key, confirmed) in &self.resting {
            tell(Record::Remark(Remark::Resting(key.clone(), confirmed.clone())));
        }
        self.flush.iter().for_each(|_| tell(Record::Owed(Debt::Flush)));
        self.abandoned.iter().for_each(|server| tell(Record::Owed(Debt::Abandoned(server))));
    }

    /// Applies what another process has told.
    pub(crate) fn follow(&mut self, record: Record) {
        match record {
            Record::Owed(Debt::Key(key)) => self.inherit(key, Change::Whole),
            Record::Remark(Remark::Lifetime(key)) => self.inherit(&key, Change::Lifetime),
            Record::Owed(Debt::Flush) => {
                self.outdate_fetches();
                self.flush = Some(Flushing::Failed);
            }
            Record::Owed(Debt::Abandoned(server)) => self.abandon(server, &mut |_| {}),
            Record::Paid(Debt::Key(key)) => drop((self.keys.remove(key), self.resting.remove(key))),
            Record::Paid(Debt::Flush) => self.flush = None,
            Record::Paid(Debt::Abandoned(server)) => self.abandoned.retain(|other| other != server),
            Record::Remark(Remark::Confirmed(key, confirmed)) => {
                if let Some(owed) = self.keys.get_mut(&key) {
                    owed.confirmed = confirmed;
                }
            }
            Record::Remark(Remark::Resting(key, confirmed)) => {
                self.keys.remove(&key);
                self.resting.insert(key, confirmed);
                self.has_moved = true;
            }
            Record::Remark(Remark::Standing(layout, standing)) => {
                self.move_to(layout);
                (self.standing, self.told) = (standing, (layout, standing));
            }
        }
        (self.version, self.cursor) = (0, 0);
    }

    fn inherit(&mut self, key: &[u8], change: Change) {
        let owed = self.owed(key);
        owed.is_written |= !change.is_lifetime();
        owed.add(change);
        // The other process may have a payment in flight.
        owed.doubt = Doubt::Raised;
    }

    fn abandon(&mut self, server: &str, tell: Tell) {
        if !self.abandoned.iter().any(|other| other == server) {
            self.abandoned.push(server.into());
            tell(Record::Owed(Debt::Abandoned(server)));
        }
    }
}

/// Whether `server` is among those that are `abandoned`.
pub(crate) fn is_abandoned(abandoned: &[String], server: &str) -> bool {
    abandoned.iter().any(|other| other == server || other == ALL_SERVERS)
}
