//! What a partition remembers of a warm database: its fetches, and what is outdated upstream.
//!
//! A debt names a key and holds no value: it is paid with what the key has by then (`notes/paying.rs`). It is no entry, so it is
//! neither evicted nor does it expire. It is part of the effects of its write, so replicas, the log and snapshots have it.
//!
//! Invariant: if a server may have an outdated value of a key, a debt covers that key or it is withheld, and no fetch asks that
//! server. Only if Shoal has lost the key's newer value is the older one fetched again.

mod paying;
mod suspects;
mod telling;

pub(crate) use paying::Backlog;
pub(crate) use suspects::Trust;

use super::payment::{Change, Flush, Life};
use super::plan::{History, Phase, Plan};
use super::record::{Debt, Record};
use super::{ALL_SERVERS, Fetch, Promise, ServerId};
use crate::cluster::metadata::NodeId;
use crate::state::unix_ms;
use crate::store::db::Db;
use hashbrown::{HashMap, HashSet};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use suspects::Suspicion;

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
    /// `None` if the key is deleted, or is to be removed upstream anyway.
    life: Option<Life>,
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

    /// Whether the key has been lost if it is missing at `now_ms`, as it was neither deleted nor can it have expired.
    fn should_exist(&self, now_ms: i64) -> bool {
        self.life.is_some_and(|life| life.lasts_beyond(now_ms))
    }

    /// Has it paid in a way that builds on no earlier payment.
    fn start_over(&mut self) {
        self.unsent = Some(if self.is_value { Change::Whole } else { Change::Lifetime });
    }
}

/// A flush that upstream has not confirmed.
pub(crate) enum Flushing {
    Sent(Arc<Flush>),
    /// Another process has sent it, with an unknown outcome.
    Inherited,
}

/// A written key whose present servers are up to date. Another list makes it a debt again.
struct Resting {
    confirmed: Vec<ServerId>,
    life: Option<Life>,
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
    /// The history that ends in that plan.
    pub history: Arc<History>,
    /// Whether the keys come from an import, so that the history says nothing about them.
    pub is_imported: bool,
    pub fetches: HashMap<Box<[u8]>, Arc<Fetch>>,
    keys: HashMap<Box<[u8]>, Owed>,
    /// The keys to pay next.
    due: VecDeque<Box<[u8]>>,
    resting: HashMap<Box<[u8]>, Resting>,
    /// Keys for which either side may be outdated. They are neither fetched nor sent, until a client writes them or the operator
    /// has all keys copied.
    withheld: HashSet<Box<[u8]>>,
    pub tentative: Tentative,
    pub flush: Option<Flushing>,
    pub abandoned: Vec<String>,
    /// The nodes whose latest flush has failed. It may still arrive, and remove the copies of this partition.
    pub late_flushers: Vec<NodeId>,
    pub standing: Standing,
    /// The layout that `standing` and `resting` refer to; 0 for none.
    layout: u64,
    told: telling::Told,
    /// Whether the layout has changed. Unlike the plan, this notices a change at a restart.
    has_moved: bool,
    /// Whether upstream could not hold a key. That sets the standing apart once all others are copied.
    has_unfit: bool,
    /// How far the copying of all keys has come.
    cursor: u64,
    /// Whether an earlier flush has failed, and may still arrive after the present one.
    follows_failed_flush: bool,
    /// Until this Unix time in ms, a late flush may remove what is copied.
    flushed_until_ms: i64,
    /// The number of retries that have worked since the last round.
    recovered: usize,
    /// Whether `plan` is that of a snapshot. A change since then must not send the old values once more.
    has_saved_plan: bool,
    trust: Trust,
    /// The hashes of the suspects that are not withheld. A primary in warm mode lists them.
    suspects: Option<HashSet<u64>>,
    /// Whether upstream had all keys when the snapshot that they come from was taken.
    was_mirrored: bool,
}

impl Notes {
    /// Whether maintenance has anything to do for them.
    pub(crate) fn need_maintenance(&self) -> bool {
        self.remembered() > 0
            || self.distrusts_servers()
            || self.flush.is_some()
            || self.standing != Standing::Apart
            || self.trust.suspicion != Suspicion::None
    }

    /// Whether a key that the servers have confirmed may not come back from them.
    pub(crate) fn distrusts_servers(&self) -> bool {
        !self.abandoned.is_empty() || !self.late_flushers.is_empty()
    }

    /// The number of keys that upstream has yet to confirm.
    pub(crate) fn pending(&self) -> usize {
        self.keys.len() + self.withheld.len() + self.tentative.keys.len()
    }

    /// Whether the standing refers to the servers of the plan.
    pub(crate) fn is_of_planned_layout(&self) -> bool {
        self.layout == self.plan.layout
    }

    /// Whether `table` has a key that is to be copied, and that upstream may lack.
    pub(crate) fn has_uncopied(&self, table: &Db) -> bool {
        let mut pending = self.keys.keys().chain(&self.withheld).chain(self.tentative.keys.keys());
        let may_lack_any = self.standing == Standing::Ahead || self.distrusts_servers();
        self.plan.copies
            && !table.is_empty()
            && (may_lack_any || pending.any(|key| Life::of(table, key).is_some()))
    }

    /// Whether Shoal's state of `key` is known to supersede upstream's.
    pub(crate) fn supersedes(&self, key: &[u8]) -> bool {
        match self.tentative.keys.get(key) {
            Some((change, _)) => !matches!(change, Change::Blind),
            None => self.keys.contains_key(key),
        }
    }

    pub(crate) fn withholds(&self, key: &[u8]) -> bool {
        match self.tentative.keys.get(key) {
            Some((change, _)) => matches!(change, Change::Blind),
            None => self.withheld.contains(key),
        }
    }

    /// Whether the servers of an earlier list may have keys.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved || self.plan.has_moved
    }

    fn remembered(&self) -> usize {
        self.keys.len() + self.resting.len() + self.withheld.len()
    }

    /// The only servers that may be asked for the missing `key`; `None` if all may.
    pub(crate) fn sources(&self, key: &[u8]) -> Option<&[ServerId]> {
        let is_flushing = self.flush.as_ref().is_some_and(|flush| match flush {
            Flushing::Sent(flush) => !flush.failed_at.get().is_some_and(Vec::is_empty),
            Flushing::Inherited => true,
        });
        if is_flushing || self.tentative.flush.is_some() || self.tentative.keys.contains_key(key) {
            return Some(&[]);
        }
        match self.keys.get(key) {
            Some(owed) if owed.should_exist(unix_ms()) => Some(&*owed.confirmed).filter(|it| !it.is_empty()),
            Some(_) => Some(&[]),
            None if self.withheld.contains(key) => Some(&[]),
            None => self.resting.get(key).map(|resting| &*resting.confirmed),
        }
    }

    /// Whether `key` must not be evicted, as upstream could not give it back.
    pub(crate) fn pins(&self, key: &[u8]) -> bool {
        let Plan { phase, copies, is_redis, .. } = self.plan;
        // A memcached that fails must not make a cache refuse writes.
        let is_needed = |owed: &Owed| (copies || !owed.is_value) && (is_redis || owed.failures == 0);
        let is_unsafe = self.flush.is_some() || self.distrusts_servers() || self.withheld.contains(key);
        // A replica that has just taken over has no plan yet.
        self.version == 0 && self.keys.contains_key(key)
            || phase == Phase::Warm
                && (self.keys.get(key).is_some_and(is_needed) || copies && is_redis && is_unsafe)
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
        self.clear_suspect(key);
        let was_written = self.resting.remove(key).is_some() | self.withheld.remove(key);
        let owed = self.keys.entry(key.into()).or_default();
        owed.is_written |= was_written;
        owed
    }

    /// What the debt for a `change` of `key` in `table` keeps of the key's life.
    fn life_after(&self, change: &Change, table: &Db, key: &[u8]) -> Option<Life> {
        let is_value = || !change.is_lifetime() || self.keys.get(key).is_some_and(|owed| owed.is_value);
        if !self.plan.copies && is_value() { None } else { Life::of(table, key) }
    }

    /// Adds a committed `change` of `key` in `table`. The `promises` end with the first attempt to pay for it.
    pub(crate) fn owe(
        &mut self,
        table: &Db,
        key: &[u8],
        change: Change,
        promises: impl IntoIterator<Item = Promise>,
    ) {
        if matches!(change, Change::Blind) {
            return self.withhold(key);
        }
        let (is_warm, life) = (self.plan.phase == Phase::Warm, self.life_after(&change, table, key));
        let owed = self.owed(key);
        owed.life = life;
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

    /// Has upstream get the state of `key` in `table`, which no client has changed.
    fn owe_copy(&mut self, table: &Db, key: &[u8], tell: Tell) {
        self.tell_change(table, key, &Change::Whole, tell);
        let owed = self.owed(key);
        owed.life = Life::of(table, key);
        owed.add(Change::Whole);
        self.due.push_back(key.into());
    }

    fn withhold(&mut self, key: &[u8]) {
        self.outdate_fetch(key);
        self.clear_suspect(key);
        self.keys.remove(key);
        self.resting.remove(key);
        self.withheld.insert(key.into());
        self.standing = Standing::Apart;
    }

    /// Withholds what a snapshot with the keys of `table` says is owed. It may have been paid since, and upstream may have
    /// later writes, which a second payment would undo. Returns the number of withheld keys.
    pub(crate) fn withhold_all(&mut self, table: &Db) -> usize {
        self.was_mirrored = self.allow_checks();
        if !self.was_mirrored {
            self.trust.mirrored_ms = 0;
        }
        for (key, owed) in std::mem::take(&mut self.keys) {
            let is_lost = owed.should_exist(unix_ms()) && Life::of(table, &key).is_none();
            if !is_lost {
                self.withhold(&key);
            }
        }
        if self.standing == Standing::Ahead {
            self.standing = Standing::Apart;
        }
        self.has_saved_plan = true;
        self.withheld.len()
    }

    /// Adds a committed flush, which takes the place of all that the servers have missed.
    pub(crate) fn owe_flush(&mut self, flush: Flushing) {
        self.outdate_fetches();
        self.follows_failed_flush |= !std::mem::take(&mut self.abandoned).is_empty();
        self.flush = Some(flush);
        self.withheld.clear();
        self.clear_suspects();
        self.resting.values_mut().for_each(|resting| resting.life = None);
        // A payment in flight may reach its server after the flush.
        for owed in self.keys.values_mut() {
            owed.life = None;
            owed.add(Change::Whole);
        }
    }

    /// Keeps upstream's outdated value of `key` from returning, now that the key is evicted from `table`. If it `had_tags`, any
    /// value is outdated: it would come back without them, even after TAG.DEL.
    pub(crate) fn note_eviction(&mut self, table: &Db, key: &[u8], had_tags: bool, tell: Tell) {
        let is_outdated = self.keys.get(key).is_some_and(|owed| owed.life.is_some());
        if (is_outdated || had_tags && self.plan.copies) && !self.withholds(key) {
            let change = match self.plan.phase {
                Phase::Warm if self.suspects(key) => Change::Blind,
                Phase::Warm => Change::Whole,
                Phase::Ended => Change::Blind,
                Phase::Off | Phase::Proxy => return,
            };
            self.tell_change(table, key, &change, tell);
            self.owe(table, key, change, None);
        }
    }

    /// Notes that the partition has no key that upstream could lack.
    pub(crate) fn note_empty(&mut self) {
        self.clear_suspects();
        if self.withheld.is_empty() {
            self.note_mirrored();
            self.cursor = 0;
            self.has_unfit = false;
        }
    }

    /// Forgets everything about upstream.
    pub(crate) fn forget_all(&mut self, tell: Tell) {
        self.forget_untold();
        self.tell_forgotten(tell);
    }

    /// The same, but the replicas hear of it only with the standing.
    fn forget_untold(&mut self) {
        let (keys, resting) = (std::mem::take(&mut self.keys), std::mem::take(&mut self.resting));
        let all = keys.into_keys().chain(resting.into_keys()).chain(std::mem::take(&mut self.withheld));
        self.told.forgotten_keys.extend(all);
        self.told.forgotten_servers.append(&mut self.abandoned);
        self.late_flushers.clear();
        self.clear_suspects();
        self.told.has_forgotten_flush |= self.flush.take().is_some();
        (self.standing, self.trust.mirrored_ms, self.has_moved) = (Standing::Apart, 0, false);
    }

    /// Forgets the keys that are only remembered for earlier settings.
    pub(crate) fn forget_past(&mut self, tell: Tell) {
        if self.plan.phase != Phase::Warm {
            return self.forget_all(tell);
        }
        std::mem::take(&mut self.resting).keys().for_each(|key| tell(Record::Paid(Debt::Key(key))));
        self.has_moved = false;
    }

    /// Follows the plan of another `history`.
    pub(crate) fn adopt(&mut self, history: Arc<History>) {
        let (plan, is_saved) = (history.plan, std::mem::take(&mut self.has_saved_plan));
        let has_removed = !is_saved && self.plan.phase == Phase::Warm && !self.plan.copies;
        if std::mem::replace(&mut self.history, history).is_left_for(&self.history) {
            self.forget_untold();
            self.layout = 0;
        }
        if std::mem::replace(&mut self.plan, plan) != plan {
            self.outdate_fetches();
            self.cursor = 0;
            self.keys.values_mut().for_each(|owed| (owed.failures, owed.retry_ms) = (0, 0));
        }
        match (plan.phase, self.standing) {
            (Phase::Off, _) | (Phase::Ended, Standing::Ahead) => {
                (self.standing, self.trust.mirrored_ms) = (Standing::Apart, 0);
            }
            // So a change from `remove` to `copy` always copies all keys.
            (Phase::Warm, Standing::Apart) if !plan.copies => self.standing = Standing::Ahead,
            (Phase::Warm, Standing::Mirrored) if has_removed && plan.copies => {
                self.standing = Standing::Ahead
            }
            _ => {}
        }
        if plan.phase == Phase::Warm {
            if is_saved && ![0, plan.layout].contains(&self.layout) {
                std::mem::take(&mut self.resting).keys().for_each(|key| self.withhold(key));
                self.standing = if plan.copies { Standing::Apart } else { Standing::Ahead };
            }
            self.move_to(plan.layout);
        } else {
            self.suspects = None;
        }
    }

    fn move_to(&mut self, layout: u64) {
        if [0, layout].contains(&std::mem::replace(&mut self.layout, layout)) {
            return;
        }
        // Its outcome says nothing about the new servers, which may have the same keys.
        if self.flush.take().is_some() {
            self.abandon(ALL_SERVERS, &mut |_| {});
        }
        self.has_moved = true;
        if self.standing == Standing::Mirrored {
            self.standing = Standing::Ahead;
        }
        self.stop_checks();
        for (key, Resting { confirmed, life }) in std::mem::take(&mut self.resting) {
            self.keys.insert(key, Owed { confirmed, life, is_written: true, ..Owed::default() });
        }
        for owed in self.keys.values_mut() {
            owed.is_value |= owed.is_written;
            owed.start_over();
        }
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
