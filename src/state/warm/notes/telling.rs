//! Turns notes into records (`state/warm/record.rs`) for replicas, the log and snapshots, and those back into notes.

use super::suspects::Suspicion;
use super::{Doubt, Flushing, Notes, Resting, Standing, Tell, Trust};
use crate::cluster::metadata::NodeId;
use crate::state::warm::payment::{Change, Life};
use crate::state::warm::plan::History;
use crate::state::warm::record::{Debt, Record, Remark};
use crate::store::db::Db;
use std::sync::Arc;

/// What the other copies know. A new plan may be adopted within a transaction, whose records a rollback would drop, so its
/// consequences are told later.
#[derive(Default)]
pub(super) struct Told {
    standing: (u64, Standing),
    trust: Trust,
    history: Option<Arc<History>>,
    late_flushers: Vec<NodeId>,
    /// The debts that only they still have.
    pub forgotten_keys: Vec<Box<[u8]>>,
    pub forgotten_servers: Vec<String>,
    pub has_forgotten_flush: bool,
    /// Whether they have yet to hear which keys are suspects.
    pub lacks_suspects: bool,
}

impl Notes {
    /// Whether they hold anything that another copy of the partition needs.
    pub(crate) fn has_records(&self) -> bool {
        self.need_maintenance()
            || self.told.standing.1 != Standing::Apart
            || self.told.history.is_some()
            || self.stored_history().is_some()
    }

    fn stored_history(&self) -> Option<&Arc<History>> {
        Some(&self.history).filter(|history| !self.is_imported && !history.is_blank())
    }

    /// Tells a `change` of `key` in `table`.
    pub(crate) fn tell_change(&self, table: &Db, key: &[u8], change: &Change, tell: Tell) {
        match change {
            Change::Blind => tell(Record::Remark(Remark::Withheld(key.into()))),
            _ => tell_debt(key, !change.is_lifetime(), self.life_after(change, table, key), tell),
        }
    }

    /// Tells a flush.
    pub(crate) fn tell_flush(&self, tell: Tell) {
        tell(Record::Owed(Debt::Flush));
        // A flush implies this, but the format of links and logs spells it out.
        self.abandoned.iter().for_each(|server| tell(Record::Paid(Debt::Abandoned(server))));
    }

    /// Tells which debts are forgotten, unless they have arisen again.
    pub(super) fn tell_forgotten(&mut self, tell: Tell) {
        for key in std::mem::take(&mut self.told.forgotten_keys) {
            if !self.keys.contains_key(&key) && !self.withheld.contains(&key) {
                tell(Record::Paid(Debt::Key(&key)));
            }
        }
        for server in self.told.forgotten_servers.drain(..).filter(|it| !self.abandoned.contains(it)) {
            tell(Record::Paid(Debt::Abandoned(&server)));
        }
        if std::mem::take(&mut self.told.has_forgotten_flush) && self.flush.is_none() {
            tell(Record::Paid(Debt::Flush));
        }
    }

    /// Tells the standing, the trust, the history and the late flushers, if they have changed.
    pub(crate) fn tell_standing(&mut self, tell: Tell) {
        self.tell_forgotten(tell);
        self.review_trust();
        if self.standing != Standing::Ahead && std::mem::take(&mut self.has_unfit) {
            self.standing = Standing::Apart;
        }
        if self.stored_history() != self.told.history.as_ref() {
            self.told.history = self.stored_history().cloned();
            tell(Record::Remark(Remark::History(self.told.history.as_deref().cloned().unwrap_or_default())));
        }
        if self.told.late_flushers != self.late_flushers {
            self.told.late_flushers.clone_from(&self.late_flushers);
            tell(Record::Remark(Remark::LateFlushers(self.late_flushers.clone())));
        }
        if std::mem::replace(&mut self.told.standing, (self.layout, self.standing)) != self.told.standing {
            tell(Record::Remark(Remark::Standing(self.layout, self.standing)));
            self.told.trust = Trust::default();
        }
        if std::mem::replace(&mut self.told.trust, self.trust) != self.trust {
            tell(Record::Trust(self.trust));
        }
        if std::mem::take(&mut self.told.lacks_suspects) {
            self.tell_suspects(tell);
        }
    }

    /// Tells all that another copy of the partition needs.
    pub(crate) fn tell_all(&self, tell: Tell) {
        let standing = || Record::Remark(Remark::Standing(self.layout, self.standing));
        self.stored_history().iter().for_each(|it| tell(Record::Remark(Remark::History(History::clone(it)))));
        // A layout and a flush each act on the debts that come before them.
        tell(standing());
        self.flush.iter().for_each(|_| tell(Record::Owed(Debt::Flush)));
        self.abandoned.iter().for_each(|server| tell(Record::Owed(Debt::Abandoned(server))));
        if !self.late_flushers.is_empty() {
            tell(Record::Remark(Remark::LateFlushers(self.late_flushers.clone())));
        }
        for (key, owed) in &self.keys {
            tell_debt(key, owed.is_value, owed.life, tell);
            if !owed.confirmed.is_empty() {
                tell(Record::Remark(Remark::Confirmed(key.clone(), owed.confirmed.clone())));
            }
        }
        self.resting.iter().for_each(|(key, resting)| resting.tell(key, tell));
        if !self.withheld.is_empty() {
            self.withheld.iter().for_each(|key| tell(Record::Remark(Remark::Withheld(key.clone()))));
            // These records have set it apart.
            tell(standing());
        }
        if self.trust != Trust::default() {
            tell(Record::Trust(self.trust));
        }
        self.tell_suspects(tell);
    }

    /// Applies what another process has told.
    pub(crate) fn follow(&mut self, record: Record) {
        // A standing resets the trust, which the next record brings back.
        let awaits_trust = matches!(record, Record::Remark(Remark::Standing(..)));
        match record {
            Record::Owed(Debt::Key(key)) => self.inherit(key, Change::Whole),
            Record::Owed(Debt::Flush) => self.owe_flush(Flushing::Inherited),
            Record::Owed(Debt::Abandoned(server)) => self.abandon(server, &mut |_| {}),
            Record::Paid(Debt::Key(key)) => {
                drop((self.keys.remove(key), self.resting.remove(key), self.withheld.remove(key)));
            }
            Record::Paid(Debt::Flush) => self.flush = None,
            Record::Paid(Debt::Abandoned(server)) => self.abandoned.retain(|other| other != server),
            Record::Remark(remark) => self.follow_remark(remark),
            Record::Trust(trust) => self.follow_trust(trust),
            Record::Suspects(hashes) => self.suspects = Some(hashes.into_iter().collect()),
        }
        if self.trust.suspicion != Suspicion::All && !awaits_trust {
            self.suspects = None;
        }
        (self.version, self.cursor) = (0, 0);
    }

    fn follow_trust(&mut self, trust: Trust) {
        self.trust = trust;
        self.told.trust = trust;
    }

    fn follow_remark(&mut self, remark: Remark) {
        match remark {
            Remark::Lifetime(key) => self.inherit(&key, Change::Lifetime),
            Remark::Withheld(key) => self.withhold(&key),
            Remark::Alive(key, life) => {
                self.keys.get_mut(&key).into_iter().for_each(|owed| owed.life = Some(life));
                self.resting.get_mut(&key).into_iter().for_each(|resting| resting.life = Some(life));
            }
            Remark::Confirmed(key, confirmed) => {
                if let Some(owed) = self.keys.get_mut(&key) {
                    owed.confirmed = confirmed;
                }
            }
            Remark::Resting(key, confirmed) => {
                self.keys.remove(&key);
                self.resting.insert(key, Resting { confirmed, life: None });
                self.has_moved = true;
            }
            Remark::Standing(layout, standing) => {
                self.move_to(layout);
                (self.standing, self.told.standing) = (standing, (layout, standing));
                // The trust follows, unless the primary is of a version that does not keep it up to date.
                self.follow_trust(Trust::default());
            }
            Remark::LateFlushers(nodes) => {
                (self.told.late_flushers, self.late_flushers) = (nodes.clone(), nodes)
            }
            Remark::History(history) => {
                (self.plan, self.history, self.is_imported) = (history.plan, Arc::new(history), false);
                self.told.history = self.stored_history().cloned();
            }
        }
    }

    fn inherit(&mut self, key: &[u8], change: Change) {
        let owed = self.owed(key);
        owed.is_written |= !change.is_lifetime();
        owed.add(change);
        owed.life = None;
        // The other process may have a payment in flight.
        owed.doubt = Doubt::Raised;
    }
}

impl Resting {
    pub(super) fn tell(&self, key: &[u8], tell: Tell) {
        tell(Record::Remark(Remark::Resting(key.into(), self.confirmed.clone())));
        tell_life(key, self.life, tell);
    }
}

fn tell_debt(key: &[u8], is_value: bool, life: Option<Life>, tell: Tell) {
    tell(if is_value { Record::Owed(Debt::Key(key)) } else { Record::Remark(Remark::Lifetime(key.into())) });
    tell_life(key, life, tell);
}

fn tell_life(key: &[u8], life: Option<Life>, tell: Tell) {
    life.into_iter().for_each(|life| tell(Record::Remark(Remark::Alive(key.into(), life))));
}
