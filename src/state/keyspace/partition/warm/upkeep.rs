//! What is done to a partition's notes between requests: payments, maintenance, and changes of the settings.

use crate::state::caches::bit;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::Partition;
use crate::state::pubsub::tracking::NOBODY;
use crate::state::replication::{Role, Waits};
use crate::state::snapshots::Condition;
use crate::state::warm::notes::{Backlog, Notes, Tell};
use crate::state::warm::payment::Payment;
use crate::state::warm::plan::Phase;
use crate::state::warm::switch::{DRAIN, Lag};
use crate::state::{State, unix_ms};
use crate::store::db::Db;
use crate::store::table::Keyed;
use smallvec::SmallVec;
use std::time::Duration;

impl Partition {
    /// Runs `work` on the notes of each database, and tells the replicas; false if this node has no say over them now.
    /// `number` is the partition's own.
    pub(crate) fn edit_notes(
        &mut self,
        state: &State,
        number: u8,
        mut work: impl FnMut(usize, &mut Notes, &Db, Tell),
    ) -> bool {
        // Until the node has started, the settings of the cluster may be missing.
        if !self.is_led() || self.is_paused || state.snapshots.is_loading() || state.cluster.is_learning() {
            return false;
        }
        for db in self.noted_databases() {
            self.with_notes(state, db, |notes, table, tell| {
                // A new layout has to reach the replicas before what is paid under it.
                notes.tell_standing(tell);
                work(db, notes, table, tell);
                notes.tell_standing(tell);
            });
        }
        self.replication.iter_mut().for_each(|own| own.commit(number));
        true
    }

    fn noted_databases(&self) -> SmallVec<[usize; 4]> {
        self.warm.keys().copied().collect()
    }

    /// Takes in the payments that have `ended`, and begins others of about `room` bytes. These must not be sent before the
    /// waits are over: a write that is lost with this node must not have removed or changed anything upstream.
    pub(crate) fn pay(
        &mut self,
        state: &State,
        number: u8,
        ended: &mut [Payment],
        mut room: usize,
    ) -> (Vec<Payment>, Waits) {
        let (mut begun, mut waits, now_ms, is_dirty) =
            (Vec::new(), Waits::default(), unix_ms(), self.is_dirty());
        let may_pay = !state.import.is_following() && (!state.cluster.is_on() || state.cluster.has_lease());
        let decides = self.edit_notes(state, number, |db, notes, table, tell| {
            ended.iter_mut().filter(|it| it.db == db).for_each(|payment| notes.settle(payment, now_ms, tell));
            notes.conclude_flush(now_ms, tell);
            if may_pay && !is_dirty {
                notes.catch_up(table, tell);
            }
            while may_pay
                && room > 0
                && let Some(payment) = notes.next_payment(db, table, now_ms, tell)
            {
                room = room.saturating_sub(payment.bytes);
                begun.push(payment);
            }
        });
        for (db, notes) in self.warm.iter_mut().filter(|_| !(decides && may_pay)) {
            ended.iter().filter(|it| it.db == *db).for_each(|payment| notes.give_up(payment));
            notes.suspend();
        }
        if let Some(own) = self.replication.as_ref().filter(|_| !begun.is_empty()) {
            own.add_waits(&mut waits, false);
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
            || self.replication.as_ref().is_some_and(|own| matches!(own.role, Role::Replica | Role::None))
        {
            return true;
        }
        state.warm.note_due(number);
        self.warm.entry(db).or_default();
        self.edit_notes(state, number, |own, notes, _, _| {
            if own == db {
                work(notes);
            }
        })
    }

    /// Whether payments wait for their turn.
    pub(crate) fn has_due(&self) -> bool {
        self.warm.values().any(Notes::has_due)
    }

    /// Drops the notes that are not needed any more, and makes failed payments due again.
    pub(crate) fn maintain_notes(&mut self, state: &State, number: u8, backlog: &mut Backlog) {
        self.align_notes(state, number);
        let now_ms = unix_ms();
        self.edit_notes(state, number, |db, notes, _, tell| notes.maintain(db, now_ms, backlog, tell));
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
        if self.replication.as_ref().is_some_and(|own| own.role == Role::Replica && own.restored.is_none())
            && !state.snapshots.is_loading()
        {
            self.warm.iter().for_each(|(db, notes)| state.warm.plans.recall(*db, &notes.history));
        }
        let (is_changing, mut given_back) = (self.is_changing(), Vec::new());
        self.edit_notes(state, number, |db, notes, table, tell| {
            notes.conclude_flush(unix_ms(), tell);
            notes.is_imported = state.import.is_following();
            if notes.is_imported {
                return notes.forget_all(tell);
            }
            if notes.plan.phase != Phase::Proxy || is_changing {
                return;
            }
            // Clients now write at the servers, so the keys here would be outdated, and a payment would undo their writes.
            let is_at_servers = notes.is_of_planned_layout() && Lag::of(notes) == Lag::None;
            given_back.extend((is_at_servers && !table.holds_nothing()).then_some(db));
            notes.forget_all(tell);
        });
        for db in given_back {
            let table = self.clear(db);
            if state.tracking.is_active() {
                table.iter().for_each(|entry| state.tracking.changed(self, entry.key(), NOBODY));
            }
            state.lazyfree.add(Garbage::Tables(vec![table]));
            self.tell_copies(number);
            state.count_memory(self);
        }
    }

    /// How far the servers of the set `dbs` are behind this partition, if this node answers for it.
    pub(crate) fn lag(&mut self, state: &State, dbs: u64) -> Lag {
        match self.replication.as_ref().map_or(Role::Primary, |own| own.role) {
            Role::Replica | Role::None => return Lag::None,
            Role::Promoting | Role::Demoting => return Lag::Pending,
            Role::Primary => {}
        }
        let mut worst = Lag::None;
        if self.is_changing() {
            self.want_whole(crate::state::transaction::Mode::Read, state.cluster.now_ns());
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

    /// Whether a snapshot that has `waited` so long should wait on, as upstream is about to confirm something. Whoever loads
    /// the snapshot would have to take that for failed.
    pub(crate) fn delays_snapshot(&self, state: &State, waited: Duration) -> bool {
        self.warm.iter().filter(|_| !state.is_stopping() && !state.snapshots.is_loading()).any(
            |(db, notes)| {
                let timeout = || state.upstreams.of(*db).map(|it| it.settings.timeout).unwrap_or_default();
                // Debts of keys only come to an end while requests are held, as they are before a node stops.
                let is_confirming =
                    notes.flush.is_some() || state.snapshots.is(Condition::Held) && notes.is_paying();
                is_confirming && waited < timeout().max(DRAIN.1 * DRAIN.0 as u32)
            },
        )
    }

    /// The notes as they were loaded, each with the number and the keys of its database.
    pub(crate) fn loaded_notes(&mut self) -> impl Iterator<Item = (usize, &mut Notes, &Db)> {
        self.warm.iter_mut().map(|(db, notes)| (*db, notes, &self.dbs[*db]))
    }

    /// [`Notes::withhold_all`] for a copy that comes from a snapshot.
    pub(crate) fn withhold_debts(&mut self) -> usize {
        self.loaded_notes().map(|(_, notes, table)| notes.withhold_all(table)).sum()
    }
}
