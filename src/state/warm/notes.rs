//! What a partition remembers of a warm database: its fetches, and what is outdated upstream.
//!
//! A *pending write* names a key and holds no value: its write-back sends what the key has by then (`notes/sending.rs`). It is
//! kept outside the table, so it is never evicted and never expires. It is part of the effects of its command, so replicas, the
//! log and snapshots have it (`notes/records.rs`).
//!
//! If Shoal cannot tell which side has the newer value, the key is *withheld*: it is neither fetched nor sent.
//!
//! - A key has at most one write-back in flight. The primary sends it only while it has its lease, and once replicas and the log have the write.
//! - For a large value, only the commands that changed it are sent. The whole value is sent after a failure, or if the server cannot repeat a command.
//! - A request that has timed out cannot be recalled, so its key is copied a second time after the server has recovered.
//! - A pending write notes its key's expiry, so a key that Shoal has lost is not taken for deleted.
//!
//! Invariant: if a server may have an outdated value of a key, the key has a pending write or is withheld, and no fetch asks
//! that server. The older value is fetched again only if Shoal has lost the newer one.

mod records;
mod sending;
mod suspects;

pub(crate) use sending::Backlog;
pub(crate) use suspects::Trust;

use super::plan::{History, Phase, Plan};
use super::record::{Outdated, Record};
use super::write_back::{Change, Flush, Life};
use super::{ALL_SERVERS, Fetch, Promise, ServerId};
use crate::cluster::metadata::NodeId;
use crate::state::unix_ms;
use crate::store::db::Db;
use hashbrown::{HashMap, HashSet};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use suspects::Suspicion;

/// A callback that appends a record to the effects for replicas and the log.
pub(crate) type Emit<'t> = &'t mut dyn FnMut(Record);

/// Whether upstream has the keys of a partition, apart from those with pending writes. Logs store the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum SyncState {
    /// Either side may have the newer values, as for keys from before warm mode. Keys are copied only if the operator asks.
    #[default]
    Unknown,
    /// Upstream may lack some keys. With `upstream-writes copy`, all keys are copied in the background.
    Ahead,
    /// Upstream has all keys.
    Mirrored,
}

/// Whether a write-back that has failed or timed out may still reach the server, and overwrite a later one.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Doubt {
    #[default]
    None,
    /// Such a write-back may be on its way, and none has succeeded since.
    Raised,
    /// The server answers again. The key is copied once more at this Unix time in ms.
    Until(i64),
}

/// A change to one key that upstream has not confirmed.
#[derive(Default)]
struct PendingWrite {
    /// The change since the latest write-back began.
    unsent: Option<Change>,
    /// The id of the write-back in flight. There is at most one, which keeps the writes of a key in order.
    write_back: Option<u64>,
    /// False if only the TTL is outdated upstream.
    is_value: bool,
    /// How long the key should exist. `None` if it is deleted, or is to be removed upstream anyway.
    life: Option<Life>,
    /// Whether a client has changed the value. If so, the servers of earlier `upstream` lists are outdated too.
    is_written: bool,
    /// The servers that have the latest change.
    confirmed: Vec<ServerId>,
    /// The servers at which the latest write-back has failed.
    failed_at: Vec<String>,
    /// The number of write-backs that have failed in a row.
    failures: u32,
    /// The earliest Unix time in ms for the next attempt; 0 for no delay.
    retry_ms: i64,
    doubt: Doubt,
    /// The replies that wait for the next write-back.
    promises: Vec<Promise>,
}

impl PendingWrite {
    fn add(&mut self, change: Change) {
        self.is_value |= !change.is_lifetime();
        self.unsent = Some(change.after(self.unsent.take()));
        self.confirmed.clear();
    }

    /// True if the key was not deleted and cannot have expired by `now_ms`. If it is missing anyway, Shoal has lost it.
    fn should_exist(&self, now_ms: i64) -> bool {
        self.life.is_some_and(|life| life.lasts_beyond(now_ms))
    }

    /// Makes the next write-back send the whole value or TTL, not commands that rely on an earlier write-back.
    fn start_over(&mut self) {
        self.unsent = Some(if self.is_value { Change::Whole } else { Change::Lifetime });
    }
}

/// A flush that upstream has not confirmed.
pub(crate) enum Flushing {
    Sent(Arc<Flush>),
    /// An earlier primary, or this node before a restart, has sent it. The outcome is unknown.
    Inherited,
}

/// A written key that its present servers have confirmed. It becomes pending again if the list of servers changes.
struct Synced {
    confirmed: Vec<ServerId>,
    life: Option<Life>,
}

/// The changes of running transactions and scripts, which may yet be rolled back. They become pending writes at the commit.
#[derive(Default)]
pub(crate) struct Tentative {
    pub(crate) keys: HashMap<Box<[u8]>, (Change, Vec<Promise>)>,
    pub(crate) flush: Option<Arc<Flush>>,
}

impl Tentative {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.flush.is_none()
    }
}

/// The notes of one partition about one database.
#[derive(Default)]
pub(crate) struct Notes {
    /// The settings that these notes follow.
    pub(crate) plan: Plan,
    /// The version of the node's plans when `plan` was adopted. It is 0 at a replica, and after loading.
    pub(crate) version: u64,
    /// The settings that led up to `plan`.
    pub(crate) history: Arc<History>,
    /// Whether the keys come from an import, so that the history says nothing about them.
    pub(crate) is_imported: bool,
    pub(crate) fetches: HashMap<Box<[u8]>, Arc<Fetch>>,
    keys: HashMap<Box<[u8]>, PendingWrite>,
    /// The keys to write back next.
    due: VecDeque<Box<[u8]>>,
    synced: HashMap<Box<[u8]>, Synced>,
    /// Keys for which either side may be outdated. They are neither fetched nor sent, until a client writes them or the operator
    /// has all keys copied.
    withheld: HashSet<Box<[u8]>>,
    pub(crate) tentative: Tentative,
    pub(crate) flush: Option<Flushing>,
    /// The servers that are no longer read, as they have missed a flush or too many writes.
    pub(crate) abandoned: Vec<String>,
    /// The nodes whose latest flush has failed. It may still reach the servers, and remove what this partition has copied
    /// there.
    pub(crate) late_flushers: Vec<NodeId>,
    pub(crate) sync_state: SyncState,
    /// The layout that `sync_state` and `synced` refer to; 0 for none.
    layout: u64,
    emitted: records::Emitted,
    /// Whether the layout has changed. Unlike the plan, this notices a change at a restart.
    has_moved: bool,
    /// True if upstream could not store some key. Copying all keys then ends as `Unknown`, not `Mirrored`.
    has_unstorable: bool,
    /// The scan cursor of [`Notes::catch_up`].
    cursor: u64,
    /// Whether an earlier flush has failed, and may still arrive after the present one.
    follows_failed_flush: bool,
    /// Until this Unix time in ms, a late flush may remove what is copied.
    flushed_until_ms: i64,
    /// The number of retries that have succeeded since the last round of maintenance.
    recovered: usize,
    /// Whether `plan` was loaded from a snapshot. If the settings have changed since, that must not send the snapshot's old
    /// values.
    has_saved_plan: bool,
    trust: Trust,
    /// The hashes of the suspects (`notes/suspects.rs`) that are not withheld. `None` until a primary in warm mode lists them.
    suspects: Option<HashSet<u64>>,
    /// For notes from a snapshot: whether upstream had all keys when it was taken.
    was_mirrored: bool,
}

impl Notes {
    /// Whether these notes need further rounds of maintenance.
    pub(crate) fn need_maintenance(&self) -> bool {
        self.remembered() > 0
            || self.distrusts_servers()
            || self.flush.is_some()
            || self.sync_state != SyncState::Unknown
            || self.trust.suspicion != Suspicion::None
    }

    /// True if even a confirmed key may be impossible to fetch again: its server is abandoned, or a late flush may remove it.
    pub(crate) fn distrusts_servers(&self) -> bool {
        !self.abandoned.is_empty() || !self.late_flushers.is_empty()
    }

    /// The number of keys that upstream has yet to confirm.
    pub(crate) fn pending(&self) -> usize {
        self.keys.len() + self.withheld.len() + self.tentative.keys.len()
    }

    /// Whether the sync state refers to the servers of the plan.
    pub(crate) fn is_of_planned_layout(&self) -> bool {
        self.layout == self.plan.layout
    }

    /// Whether `table` has a key that is to be copied, and that upstream may lack.
    pub(crate) fn has_uncopied(&self, table: &Db) -> bool {
        let mut pending = self.keys.keys().chain(&self.withheld).chain(self.tentative.keys.keys());
        let may_lack_any = self.sync_state == SyncState::Ahead || self.distrusts_servers();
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

    /// The number of keys that are pending, synced or withheld.
    fn remembered(&self) -> usize {
        self.keys.len() + self.synced.len() + self.withheld.len()
    }

    /// The servers that may be asked for the missing `key`: `None` for all, and an empty list if it must not be fetched.
    pub(crate) fn sources(&self, key: &[u8]) -> Option<&[ServerId]> {
        let is_flushing = self.flush.as_ref().is_some_and(|flush| match flush {
            Flushing::Sent(flush) => !flush.failed_at.get().is_some_and(Vec::is_empty),
            Flushing::Inherited => true,
        });
        if is_flushing || self.tentative.flush.is_some() || self.tentative.keys.contains_key(key) {
            return Some(&[]);
        }
        match self.keys.get(key) {
            // Shoal has lost the key. If no server has confirmed the write, an older value is better than none.
            Some(pending) if pending.should_exist(unix_ms()) => {
                if pending.confirmed.is_empty() {
                    None
                } else {
                    Some(&pending.confirmed)
                }
            }
            Some(_) => Some(&[]),
            None if self.withheld.contains(key) => Some(&[]),
            None => self.synced.get(key).map(|synced| &*synced.confirmed),
        }
    }

    /// Whether `key` must not be evicted, as upstream could not give it back.
    pub(crate) fn pins(&self, key: &[u8]) -> bool {
        let Plan { phase, copies, is_redis, .. } = self.plan;
        // A replica that has just taken over has no plan yet.
        if self.version == 0 && self.keys.contains_key(key) {
            return true;
        }
        if phase != Phase::Warm {
            return false;
        }
        if let Some(pending) = self.keys.get(key) {
            let write_back_needs_entry = copies || !pending.is_value;
            // A memcached that fails must not make a cache refuse writes.
            let is_worth_waiting = is_redis || pending.failures == 0;
            if write_back_needs_entry && is_worth_waiting {
                return true;
            }
        }
        let cannot_refetch = self.flush.is_some() || self.distrusts_servers() || self.withheld.contains(key);
        copies && is_redis && cannot_refetch
    }

    /// Invalidates the fetches of `key`, so that no request uses their results.
    pub(crate) fn invalidate_fetch(&mut self, key: &[u8]) {
        if let Some(fetch) = self.fetches.remove(key) {
            fetch.invalidate();
        }
    }

    pub(crate) fn invalidate_fetches(&mut self) {
        self.fetches.drain().for_each(|(_, fetch)| fetch.invalidate());
    }

    /// The pending write of `key`, created if there is none. The key stops being synced, withheld or a suspect.
    fn pending_write(&mut self, key: &[u8]) -> &mut PendingWrite {
        self.invalidate_fetch(key);
        self.clear_suspect(key);
        let was_synced = self.synced.remove(key).is_some();
        let was_withheld = self.withheld.remove(key);
        let pending = self.keys.entry(key.into()).or_default();
        pending.is_written |= was_synced || was_withheld;
        pending
    }

    /// The value of [`PendingWrite::life`] after a `change` of `key` in `table`.
    fn life_after(&self, change: &Change, table: &Db, key: &[u8]) -> Option<Life> {
        let is_value = || !change.is_lifetime() || self.keys.get(key).is_some_and(|pending| pending.is_value);
        if !self.plan.copies && is_value() { None } else { Life::of(table, key) }
    }

    /// Adds a committed `change` of `key` in `table`. The `promises` end with its first write-back, even if that fails.
    pub(crate) fn add_pending(
        &mut self,
        table: &Db,
        key: &[u8],
        change: Change,
        promises: impl IntoIterator<Item = Promise>,
    ) {
        if matches!(change, Change::Blind) {
            return self.withhold(key);
        }
        let is_warm = self.plan.phase == Phase::Warm;
        let life = self.life_after(&change, table, key);
        let pending = self.pending_write(key);
        pending.life = life;
        let is_queued = pending.unsent.is_some() && !pending.promises.is_empty();
        pending.is_written |= !change.is_lifetime();
        pending.add(change);
        if is_warm && pending.retry_ms == 0 {
            pending.promises.extend(promises);
            if pending.write_back.is_none() && !is_queued {
                self.due.push_back(key.into());
            }
        } else if is_warm {
            promises.into_iter().for_each(|promise| promise.fail());
        }
    }

    /// Queues a write-back of the whole value of `key`, although no client has changed it.
    fn add_pending_copy(&mut self, table: &Db, key: &[u8], emit: Emit) {
        self.emit_change(table, key, &Change::Whole, emit);
        let pending = self.pending_write(key);
        pending.life = Life::of(table, key);
        pending.add(Change::Whole);
        self.due.push_back(key.into());
    }

    fn withhold(&mut self, key: &[u8]) {
        self.invalidate_fetch(key);
        self.clear_suspect(key);
        self.keys.remove(key);
        self.synced.remove(key);
        self.withheld.insert(key.into());
        self.sync_state = SyncState::Unknown;
    }

    /// Withholds the keys that were pending in a snapshot, whose keys are in `table`. Upstream may have got them since, and
    /// later writes too, which another write-back would undo. Returns the number of withheld keys.
    pub(crate) fn withhold_all(&mut self, table: &Db) -> usize {
        self.was_mirrored = self.allow_checks();
        if !self.was_mirrored {
            self.trust.mirrored_ms = 0;
        }
        for (key, pending) in std::mem::take(&mut self.keys) {
            let is_lost = pending.should_exist(unix_ms()) && Life::of(table, &key).is_none();
            if !is_lost {
                self.withhold(&key);
            }
        }
        if self.sync_state == SyncState::Ahead {
            self.sync_state = SyncState::Unknown;
        }
        self.has_saved_plan = true;
        self.withheld.len()
    }

    /// Adds a committed flush, which takes the place of all that the servers have missed.
    pub(crate) fn add_pending_flush(&mut self, flush: Flushing) {
        self.invalidate_fetches();
        self.follows_failed_flush |= !std::mem::take(&mut self.abandoned).is_empty();
        self.flush = Some(flush);
        self.withheld.clear();
        self.clear_suspects();
        self.synced.values_mut().for_each(|synced| synced.life = None);
        // A write-back in flight may reach its server after the flush.
        for pending in self.keys.values_mut() {
            pending.life = None;
            pending.add(Change::Whole);
        }
    }

    /// Keeps upstream's outdated value of `key` from returning, now that the key is evicted from `table`. If it `had_tags`, any
    /// value is outdated: it would come back without them, even after TAG.DEL.
    pub(crate) fn note_eviction(&mut self, table: &Db, key: &[u8], had_tags: bool, emit: Emit) {
        let is_pending = self.keys.get(key).is_some_and(|pending| pending.life.is_some());
        let would_lose_tags = had_tags && self.plan.copies;
        if (is_pending || would_lose_tags) && !self.withholds(key) {
            let change = match self.plan.phase {
                Phase::Warm if self.suspects(key) => Change::Blind,
                Phase::Warm => Change::Whole,
                Phase::Ended => Change::Blind,
                Phase::Off | Phase::Proxy => return,
            };
            self.emit_change(table, key, &change, emit);
            self.add_pending(table, key, change, None);
        }
    }

    /// Notes that the partition has no key that upstream could lack.
    pub(crate) fn note_empty(&mut self) {
        self.clear_suspects();
        if self.withheld.is_empty() {
            self.note_mirrored();
            self.cursor = 0;
            self.has_unstorable = false;
        }
    }

    /// Forgets everything about upstream.
    pub(crate) fn forget_all(&mut self, emit: Emit) {
        self.forget_without_records();
        self.emit_forgotten(emit);
    }

    /// Forgets everything about upstream, and leaves the records of that to the next [`Notes::emit_sync_state`].
    fn forget_without_records(&mut self) {
        let keys = std::mem::take(&mut self.keys);
        let synced = std::mem::take(&mut self.synced);
        let all = keys.into_keys().chain(synced.into_keys()).chain(std::mem::take(&mut self.withheld));
        self.emitted.forgotten_keys.extend(all);
        self.emitted.forgotten_servers.append(&mut self.abandoned);
        self.late_flushers.clear();
        self.clear_suspects();
        self.emitted.has_forgotten_flush |= self.flush.take().is_some();
        self.sync_state = SyncState::Unknown;
        self.trust.mirrored_ms = 0;
        self.has_moved = false;
    }

    /// Forgets the keys that are only remembered for earlier settings.
    pub(crate) fn forget_past(&mut self, emit: Emit) {
        if self.plan.phase != Phase::Warm {
            return self.forget_all(emit);
        }
        std::mem::take(&mut self.synced).keys().for_each(|key| emit(Record::Cleared(Outdated::Key(key))));
        self.has_moved = false;
    }

    /// Applies a change of the settings: the notes follow the plan of `history` from now on.
    pub(crate) fn adopt(&mut self, history: Arc<History>) {
        let plan = history.plan;
        let is_from_snapshot = std::mem::take(&mut self.has_saved_plan);
        let was_removing = !is_from_snapshot && self.plan.phase == Phase::Warm && !self.plan.copies;
        let is_new_migration = self.history.is_unrelated_to(&history);
        self.history = history;
        if is_new_migration {
            self.forget_without_records();
            self.layout = 0;
        }
        if self.plan != plan {
            self.plan = plan;
            self.invalidate_fetches();
            self.cursor = 0;
            for pending in self.keys.values_mut() {
                pending.failures = 0;
                pending.retry_ms = 0;
            }
        }
        match (plan.phase, self.sync_state) {
            (Phase::Off, _) | (Phase::Ended, SyncState::Ahead) => {
                self.sync_state = SyncState::Unknown;
                self.trust.mirrored_ms = 0;
            }
            // These two arms ensure that a change from `remove` to `copy` always copies all keys.
            (Phase::Warm, SyncState::Unknown) if !plan.copies => self.sync_state = SyncState::Ahead,
            (Phase::Warm, SyncState::Mirrored) if was_removing && plan.copies => {
                self.sync_state = SyncState::Ahead
            }
            _ => {}
        }
        if plan.phase == Phase::Warm {
            if is_from_snapshot && self.layout != 0 && self.layout != plan.layout {
                std::mem::take(&mut self.synced).keys().for_each(|key| self.withhold(key));
                self.sync_state = if plan.copies { SyncState::Unknown } else { SyncState::Ahead };
            }
            self.move_to(plan.layout);
        } else {
            self.suspects = None;
        }
    }

    /// Changes to another list or placement of servers. Written keys become pending again, as their servers may be different
    /// now.
    fn move_to(&mut self, layout: u64) {
        let previous = std::mem::replace(&mut self.layout, layout);
        if previous == 0 || previous == layout {
            return;
        }
        // The outcome of an unconfirmed flush says nothing about the new servers, which may have the same keys.
        if self.flush.take().is_some() {
            self.abandon(ALL_SERVERS, &mut |_| {});
        }
        self.has_moved = true;
        if self.sync_state == SyncState::Mirrored {
            self.sync_state = SyncState::Ahead;
        }
        self.stop_checks();
        for (key, Synced { confirmed, life }) in std::mem::take(&mut self.synced) {
            self.keys
                .insert(key, PendingWrite { confirmed, life, is_written: true, ..PendingWrite::default() });
        }
        for pending in self.keys.values_mut() {
            pending.is_value |= pending.is_written;
            pending.start_over();
        }
    }

    fn abandon(&mut self, server: &str, emit: Emit) {
        if !self.abandoned.iter().any(|other| other == server) {
            self.abandoned.push(server.into());
            emit(Record::Pending(Outdated::Abandoned(server)));
        }
    }
}

/// Whether `server` is among those that are `abandoned`.
pub(crate) fn is_abandoned(abandoned: &[String], server: &str) -> bool {
    abandoned.iter().any(|other| other == server || other == ALL_SERVERS)
}

#[cfg(test)]
mod tests;
