//! Turns notes into records (`state/warm/record.rs`) for replicas, the log and snapshots, and those back into notes.

use super::suspects::Suspicion;
use super::{Doubt, Emit, Flushing, Notes, SyncState, Synced, Trust};
use crate::cluster::metadata::NodeId;
use crate::state::warm::plan::History;
use crate::state::warm::record::{Outdated, Record, Remark};
use crate::state::warm::write_back::{Change, Life};
use crate::store::db::Db;
use std::sync::Arc;

/// What replicas and the log have been sent so far. A new plan may be adopted within a transaction, whose records a rollback
/// would drop. So its consequences are emitted later, by comparing the notes with this.
#[derive(Default)]
pub(super) struct Emitted {
    /// The layout, and the sync state under it.
    sync_state: (u64, SyncState),
    trust: Trust,
    history: Option<Arc<History>>,
    late_flushers: Vec<NodeId>,
    /// Keys that the notes have dropped, and that the replicas still list.
    pub(crate) forgotten_keys: Vec<Box<[u8]>>,
    pub(crate) forgotten_servers: Vec<String>,
    pub(crate) has_forgotten_flush: bool,
    /// Whether the list of suspects has yet to be emitted.
    pub(crate) lacks_suspects: bool,
}

impl Notes {
    /// Whether the notes hold anything that another copy of the partition needs.
    pub(crate) fn has_records(&self) -> bool {
        self.need_maintenance()
            || self.emitted.sync_state.1 != SyncState::Unknown
            || self.emitted.history.is_some()
            || self.stored_history().is_some()
    }

    fn stored_history(&self) -> Option<&Arc<History>> {
        if self.is_imported || self.history.is_blank() { None } else { Some(&self.history) }
    }

    /// Emits the records for a `change` of `key` in `table`.
    pub(crate) fn emit_change(&self, table: &Db, key: &[u8], change: &Change, emit: Emit) {
        match change {
            Change::Blind => emit(Record::Remark(Remark::Withheld(key.into()))),
            _ => emit_pending(key, !change.is_lifetime(), self.life_after(change, table, key), emit),
        }
    }

    /// Emits the records for a flush.
    pub(crate) fn emit_flush(&self, emit: Emit) {
        emit(Record::Pending(Outdated::Flush));
        // A flush implies this, but the format of links and logs spells it out.
        self.abandoned.iter().for_each(|server| emit(Record::Cleared(Outdated::Abandoned(server))));
    }

    /// Emits the end of what the notes have forgotten, unless it has become pending again.
    pub(super) fn emit_forgotten(&mut self, emit: Emit) {
        for key in std::mem::take(&mut self.emitted.forgotten_keys) {
            if !self.keys.contains_key(&key) && !self.withheld.contains(&key) {
                emit(Record::Cleared(Outdated::Key(&key)));
            }
        }
        for server in
            self.emitted.forgotten_servers.drain(..).filter(|server| !self.abandoned.contains(server))
        {
            emit(Record::Cleared(Outdated::Abandoned(&server)));
        }
        if std::mem::take(&mut self.emitted.has_forgotten_flush) && self.flush.is_none() {
            emit(Record::Cleared(Outdated::Flush));
        }
    }

    /// Emits the sync state, the trust, the history and the late flushers, if they have changed.
    pub(crate) fn emit_sync_state(&mut self, emit: Emit) {
        self.emit_forgotten(emit);
        self.review_trust();
        if self.sync_state != SyncState::Ahead && std::mem::take(&mut self.has_unstorable) {
            self.sync_state = SyncState::Unknown;
        }
        if self.stored_history() != self.emitted.history.as_ref() {
            self.emitted.history = self.stored_history().cloned();
            emit(Record::Remark(Remark::History(
                self.emitted.history.as_deref().cloned().unwrap_or_default(),
            )));
        }
        if self.emitted.late_flushers != self.late_flushers {
            self.emitted.late_flushers.clone_from(&self.late_flushers);
            emit(Record::Remark(Remark::LateFlushers(self.late_flushers.clone())));
        }
        if self.emitted.sync_state != (self.layout, self.sync_state) {
            self.emitted.sync_state = (self.layout, self.sync_state);
            emit(Record::Remark(Remark::SyncState(self.layout, self.sync_state)));
            self.emitted.trust = Trust::default();
        }
        if self.emitted.trust != self.trust {
            self.emitted.trust = self.trust;
            emit(Record::Trust(self.trust));
        }
        if std::mem::take(&mut self.emitted.lacks_suspects) {
            self.emit_suspects(emit);
        }
    }

    /// Emits the records from which a new copy of the partition rebuilds these notes.
    pub(crate) fn emit_all(&self, emit: Emit) {
        let sync_state = || Record::Remark(Remark::SyncState(self.layout, self.sync_state));
        if let Some(history) = self.stored_history() {
            emit(Record::Remark(Remark::History(History::clone(history))));
        }
        // The layout and the flush go first, as applying them alters the pending writes that are already there.
        emit(sync_state());
        if self.flush.is_some() {
            emit(Record::Pending(Outdated::Flush));
        }
        self.abandoned.iter().for_each(|server| emit(Record::Pending(Outdated::Abandoned(server))));
        if !self.late_flushers.is_empty() {
            emit(Record::Remark(Remark::LateFlushers(self.late_flushers.clone())));
        }
        for (key, pending) in &self.keys {
            emit_pending(key, pending.is_value, pending.life, emit);
            if !pending.confirmed.is_empty() {
                emit(Record::Remark(Remark::Confirmed(key.clone(), pending.confirmed.clone())));
            }
        }
        self.synced.iter().for_each(|(key, synced)| synced.emit(key, emit));
        if !self.withheld.is_empty() {
            self.withheld.iter().for_each(|key| emit(Record::Remark(Remark::Withheld(key.clone()))));
            // Applying a `Withheld` record resets the sync state to `Unknown`.
            emit(sync_state());
        }
        if self.trust != Trust::default() {
            emit(Record::Trust(self.trust));
        }
        self.emit_suspects(emit);
    }

    /// Applies a `record` from the primary, the log or a snapshot.
    pub(crate) fn follow(&mut self, record: Record) {
        // A sync state resets the trust, which the next record brings back.
        let awaits_trust = matches!(record, Record::Remark(Remark::SyncState(..)));
        match record {
            Record::Pending(Outdated::Key(key)) => self.inherit(key, Change::Whole),
            Record::Pending(Outdated::Flush) => self.add_pending_flush(Flushing::Inherited),
            Record::Pending(Outdated::Abandoned(server)) => self.abandon(server, &mut |_| {}),
            Record::Cleared(Outdated::Key(key)) => {
                self.keys.remove(key);
                self.synced.remove(key);
                self.withheld.remove(key);
            }
            Record::Cleared(Outdated::Flush) => self.flush = None,
            Record::Cleared(Outdated::Abandoned(server)) => self.abandoned.retain(|other| other != server),
            Record::Remark(remark) => self.follow_remark(remark),
            Record::Trust(trust) => self.follow_trust(trust),
            Record::Suspects(hashes) => self.suspects = Some(hashes.into_iter().collect()),
        }
        if self.trust.suspicion != Suspicion::All && !awaits_trust {
            self.suspects = None;
        }
        self.version = 0;
        self.cursor = 0;
    }

    fn follow_trust(&mut self, trust: Trust) {
        self.trust = trust;
        self.emitted.trust = trust;
    }

    fn follow_remark(&mut self, remark: Remark) {
        match remark {
            Remark::Lifetime(key) => self.inherit(&key, Change::Lifetime),
            Remark::Withheld(key) => self.withhold(&key),
            Remark::Alive(key, life) => {
                if let Some(pending) = self.keys.get_mut(&key) {
                    pending.life = Some(life);
                }
                if let Some(synced) = self.synced.get_mut(&key) {
                    synced.life = Some(life);
                }
            }
            Remark::Confirmed(key, confirmed) => {
                if let Some(pending) = self.keys.get_mut(&key) {
                    pending.confirmed = confirmed;
                }
            }
            Remark::Synced(key, confirmed) => {
                self.keys.remove(&key);
                self.synced.insert(key, Synced { confirmed, life: None });
                self.has_moved = true;
            }
            Remark::SyncState(layout, sync_state) => {
                self.move_to(layout);
                self.sync_state = sync_state;
                self.emitted.sync_state = (layout, sync_state);
                // A `Trust` record follows, except in old logs.
                self.follow_trust(Trust::default());
            }
            Remark::LateFlushers(nodes) => {
                self.emitted.late_flushers.clone_from(&nodes);
                self.late_flushers = nodes;
            }
            Remark::History(history) => {
                self.plan = history.plan;
                self.history = Arc::new(history);
                self.is_imported = false;
                self.emitted.history = self.stored_history().cloned();
            }
        }
    }

    /// Adds a pending write that another process has recorded.
    fn inherit(&mut self, key: &[u8], change: Change) {
        let pending = self.pending_write(key);
        pending.is_written |= !change.is_lifetime();
        pending.add(change);
        pending.life = None;
        // The other process may have a write-back in flight.
        pending.doubt = Doubt::Raised;
    }
}

impl Synced {
    pub(super) fn emit(&self, key: &[u8], emit: Emit) {
        emit(Record::Remark(Remark::Synced(key.into(), self.confirmed.clone())));
        emit_life(key, self.life, emit);
    }
}

fn emit_pending(key: &[u8], is_value: bool, life: Option<Life>, emit: Emit) {
    emit(if is_value {
        Record::Pending(Outdated::Key(key))
    } else {
        Record::Remark(Remark::Lifetime(key.into()))
    });
    emit_life(key, life, emit);
}

fn emit_life(key: &[u8], life: Option<Life>, emit: Emit) {
    if let Some(life) = life {
        emit(Record::Remark(Remark::Alive(key.into(), life)));
    }
}
