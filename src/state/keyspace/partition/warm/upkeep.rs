//! What is done to a partition's notes between requests: write-backs, maintenance, and changes of the settings.

use crate::state::caches::bit;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::replication::{Role, Waits};
use crate::state::snapshots::Condition;
use crate::state::warm::notes::{Backlog, Emit, Notes};
use crate::state::warm::plan::Phase;
use crate::state::warm::switch::{DRAIN_TIMEOUT, Lag};
use crate::state::warm::write_back::WriteBack;
use crate::state::{State, unix_ms};
use crate::store::db::Db;
use crate::store::table::Keyed;
use smallvec::SmallVec;
use std::time::Duration;

impl Partition {
    /// Runs `work` on the notes of each database, and replicates the changes. Returns false, and does nothing, unless this node
    /// is the active primary. `number` is this partition's.
    pub(crate) fn edit_notes(
        &mut self,
        state: &State,
        number: u8,
        mut work: impl FnMut(usize, &mut Notes, &Db, Emit),
    ) -> bool {
        // Until the node has started, the settings of the cluster may be missing.
        if !self.is_led() || self.is_paused || state.snapshots.is_loading() || state.cluster.is_learning() {
            return false;
        }
        for db in self.noted_databases() {
            self.with_notes(state, db, |notes, table, emit| {
                // A new layout has to reach the replicas before the outcomes of write-backs under it.
                notes.emit_sync_state(emit);
                work(db, notes, table, emit);
                notes.emit_sync_state(emit);
            });
        }
        if let Some(replication) = &mut self.replication {
            replication.commit(number);
        }
        true
    }

    fn noted_databases(&self) -> SmallVec<usize, 4> {
        self.warm.keys().copied().collect()
    }

    /// Finishes the write-backs that have `ended`, and begins others of about `room` bytes. These must not be sent before the
    /// returned waits are over: a write that is lost with this node must not have changed anything upstream.
    pub(crate) fn advance_write_backs(
        &mut self,
        state: &State,
        number: u8,
        ended: &mut [WriteBack],
        mut room: usize,
    ) -> (Vec<WriteBack>, Waits) {
        let mut begun = Vec::new();
        let mut waits = Waits::default();
        let now_ms = unix_ms();
        let is_dirty = self.is_dirty();
        let may_send = !state.import.is_following() && (!state.cluster.is_on() || state.cluster.has_lease());
        let is_active_primary = self.edit_notes(state, number, |db, notes, table, emit| {
            for write_back in ended.iter_mut().filter(|write_back| write_back.db == db) {
                notes.finish_write_back(write_back, now_ms, emit);
            }
            notes.conclude_flush(now_ms, emit);
            if may_send && !is_dirty {
                notes.catch_up(table, emit);
            }
            while may_send
                && room > 0
                && let Some(write_back) = notes.next_write_back(db, table, now_ms, emit)
            {
                room = room.saturating_sub(write_back.bytes);
                begun.push(write_back);
            }
        });
        if !is_active_primary || !may_send {
            for (db, notes) in &mut self.warm {
                for write_back in ended.iter().filter(|write_back| write_back.db == *db) {
                    notes.give_up(write_back);
                }
                notes.suspend();
            }
        }
        if !begun.is_empty()
            && let Some(replication) = &self.replication
        {
            replication.add_waits(&mut waits, false);
        }
        (begun, waits)
    }

    /// [`Partition::edit_notes`] for database `db`, if that is in warm mode and this node answers for the partition; false if
    /// it cannot be done now.
    pub(crate) fn edit_warm_notes(
        &mut self,
        state: &State,
        number: u8,
        db: usize,
        work: impl Fn(&mut Notes),
    ) -> bool {
        if !state.is_warming(db)
            || self.replication.as_ref().is_some_and(|copy| matches!(copy.role, Role::Replica | Role::None))
        {
            return true;
        }
        state.warm.note_due(number);
        self.warm.entry(db).or_default();
        self.edit_notes(state, number, |notes_db, notes, _, _| {
            if notes_db == db {
                work(notes);
            }
        })
    }

    /// Whether write-backs wait for their turn.
    pub(crate) fn has_due(&self) -> bool {
        self.warm.values().any(Notes::has_due)
    }

    /// Drops the notes that are not needed any more, and makes failed write-backs due again.
    pub(crate) fn maintain_notes(&mut self, state: &State, number: u8, backlog: &mut Backlog) {
        self.align_notes(state, number);
        let now_ms = unix_ms();
        self.edit_notes(state, number, |db, notes, _, emit| notes.maintain(db, now_ms, backlog, emit));
        self.warm.retain(|db, notes| {
            notes.fetches.retain(|_, fetch| fetch.is_in_use());
            notes.has_records() || state.tracks_writes(*db)
        });
        if self.is_led() && self.warm.values().any(Notes::is_checking) {
            state.warm.unchecked.send(number);
        }
        if self.warm.values().any(Notes::need_maintenance) {
            backlog.has_notes = true;
            state.warm.note_due(number);
        }
    }

    /// Brings the notes in line with the settings.
    pub(crate) fn align_notes(&mut self, state: &State, number: u8) {
        for db in 0..state.keyspace.databases() {
            let has_servers = || matches!(state.warm.plans.of(db).phase, Phase::Warm | Phase::Proxy);
            if self.is_led() && !self.dbs[db].is_empty() && !self.warm.contains_key(&db) && has_servers() {
                self.warm.entry(db).or_default();
                state.warm.wake();
            }
        }
        // A replica has to remember writes from the moment at which it takes over.
        if self.replication.as_ref().is_some_and(|copy| copy.role == Role::Replica && copy.restored.is_none())
            && !state.snapshots.is_loading()
        {
            self.warm.iter().for_each(|(db, notes)| state.warm.plans.recall(*db, &notes.history));
        }
        let is_changing = self.is_changing();
        let mut dbs_to_clear = Vec::new();
        self.edit_notes(state, number, |db, notes, table, emit| {
            notes.conclude_flush(unix_ms(), emit);
            notes.is_imported = state.import.is_following();
            if notes.is_imported {
                return notes.forget_all(emit);
            }
            if notes.plan.phase != Phase::Proxy || is_changing {
                return;
            }
            // Clients now write at the servers, so the keys here would be outdated, and a write-back would undo their writes.
            let is_at_servers = notes.is_of_planned_layout() && Lag::of(notes) == Lag::None;
            if is_at_servers && !table.holds_nothing() {
                dbs_to_clear.push(db);
            }
            notes.forget_all(emit);
        });
        for db in dbs_to_clear {
            let table = self.clear(db);
            if state.tracking.is_active() {
                table.iter().for_each(|entry| state.tracking.changed(self, db, entry.key(), NOBODY));
            }
            state.lazyfree.add(Garbage::Tables(vec![table]));
            self.tell_copies(number);
            state.count_memory(self);
        }
    }

    /// How far the servers of the set `dbs` are behind this partition, if this node answers for it.
    pub(crate) fn lag(&mut self, state: &State, dbs: u64) -> Lag {
        match self.replication.as_ref().map_or(Role::Primary, |copy| copy.role) {
            Role::Replica | Role::None => return Lag::None,
            Role::Promoting | Role::Demoting => return Lag::Pending,
            Role::Primary => {}
        }
        let mut worst = Lag::None;
        if self.is_changing() {
            self.want_rest(state.cluster.now_ns());
            worst = Lag::Pending;
        }
        for db in (0..state.keyspace.databases()).filter(|db| dbs & bit(*db) != 0) {
            if self.warm.contains_key(&db) || !self.dbs[db].is_empty() {
                worst = worst.max(Lag::of(self.notes(state, db)));
            }
        }
        worst
    }

    /// The number of keys of warm databases that upstream has yet to confirm.
    pub(crate) fn pending_upstream(&self, state: &State) -> usize {
        self.warm.iter().filter(|(db, _)| state.is_warming(**db)).map(|(_, notes)| notes.pending()).sum()
    }

    /// Whether a snapshot should wait longer than it has `waited`, as upstream is about to confirm a write or a flush. A node
    /// that loads the snapshot has to treat whatever is unconfirmed in it as failed.
    pub(crate) fn delays_snapshot(&self, state: &State, waited: Duration) -> bool {
        if state.is_stopping() || state.snapshots.is_loading() {
            return false;
        }
        self.warm.iter().any(|(db, notes)| {
            let timeout =
                || state.upstreams.of(*db).map(|upstream| upstream.settings.timeout).unwrap_or_default();
            // Pending writes drain only while requests are held, as they are before a node stops.
            let is_draining = || state.snapshots.is(Condition::Held) && notes.is_writing_back();
            let is_confirming = notes.flush.is_some() || is_draining();
            is_confirming && waited < timeout().max(DRAIN_TIMEOUT)
        })
    }

    /// The notes as they were loaded, each with the number and the keys of its database.
    pub(crate) fn loaded_notes(&mut self) -> impl Iterator<Item = (usize, &mut Notes, &Db)> {
        self.warm.iter_mut().map(|(db, notes)| (*db, notes, &self.dbs[*db]))
    }

    /// [`Notes::withhold_all`] for a copy that comes from a snapshot.
    pub(crate) fn withhold_pending_writes(&mut self) -> usize {
        self.loaded_notes().map(|(_, notes, table)| notes.withhold_all(table)).sum()
    }
}
