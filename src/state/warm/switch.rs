//! Changes of the settings, and whether the old servers could take over.
//!
//! Proxy mode and REPLICAOF put the servers' keys in place of Shoal's. So writes are held back first, until the servers have
//! everything; if they cannot get it, the change is refused.

use super::notes::{Notes, Standing};
use super::plan::{History, Phase};
use crate::cluster::metadata::NodeId;
use crate::config::cache::MAX_CACHES;
use crate::config::upstream::{Mode, Settings};
use crate::state::caches::bit;
use crate::state::keyspace::partition::Partition;
use crate::state::{State, unix_ms};
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often, and at what interval, a change looks whether the servers have everything.
pub(crate) const DRAIN: (usize, Duration) = (400, Duration::from_millis(5));
/// For how long writes are held back at most, should the change never come.
const HOLD_MS: i64 = 5000;
/// How many ms a change waits for locked partitions in all. The transaction that makes it may hold some.
const LOCK_PATIENCE_MS: usize = 200;
/// Why servers that have missed forgotten writes are refused.
pub(super) const OUTDATED: &str =
    "these servers have missed more writes than Shoal remembers, so deleted values could return";

/// How far the old servers are behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lag {
    /// They have everything.
    None,
    /// What they lack is on its way.
    Pending,
    /// They lack something, and will not get it.
    Lasting,
}

impl Lag {
    /// That of one partition and database.
    pub(crate) fn of(notes: &Notes) -> Lag {
        let is_ahead = notes.standing == Standing::Ahead;
        if notes.standing == Standing::Apart || notes.distrusts_servers() || is_ahead && !notes.plan.copies {
            Lag::Lasting
        } else if is_ahead || notes.pending() > 0 || notes.flush.is_some() {
            if notes.plan.phase == Phase::Warm { Lag::Pending } else { Lag::Lasting }
        } else {
            Lag::None
        }
    }

    /// Fails unless the servers can take over.
    pub(crate) fn check(self) -> Result<(), String> {
        match self {
            Lag::None => Ok(()),
            Lag::Pending => Err("the upstream servers have yet to confirm writes of warm mode: see INFO upstream".into()),
            Lag::Lasting => Err("the upstream servers lack writes of warm mode: change upstream-writes from remove to copy, and wait for upstream_in_sync:1. To drop Shoal's keys instead, flush it while it has no upstream".into()),
        }
    }
}

/// The databases that new settings concern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Switch {
    /// The set of those that go from warm to proxy mode.
    pub to_proxy: u64,
    /// Those that go the other way. They must have no keys, as these have missed the writes of proxy mode.
    pub to_warm: Vec<usize>,
}

impl Switch {
    /// Adds database `db`, if these `settings` concern it after its `history`.
    pub(super) fn add(&mut self, db: usize, history: &History, settings: Option<&Settings>) {
        let Some(new) = settings else { return };
        match new.mode {
            Mode::Proxy if history.owes(new) => self.to_proxy |= bit(db),
            Mode::Warm if history.plan.phase == Phase::Proxy => self.to_warm.push(db),
            Mode::Proxy | Mode::Warm => {}
        }
    }

    /// Why database `db` cannot leave proxy mode.
    pub(crate) fn not_empty(db: usize) -> String {
        format!(
            "database {db} has keys from before proxy mode, which may be outdated: remove its upstream servers, and then flush it"
        )
    }
}

impl State {
    /// What a change to the `configured` servers means.
    pub(crate) fn switch_to(&self, configured: &[Option<Settings>]) -> Switch {
        let mut switch = Switch::default();
        for db in 0..self.keyspace.databases() {
            switch.add(db, &self.warm.plans.history(db), configured[db.min(MAX_CACHES)].as_ref());
        }
        switch
    }

    /// Fails if a change to the `configured` servers would have to be confirmed by repeating it, which a retry must not do.
    pub(crate) fn check_unattended(&self, configured: &[Option<Settings>]) -> Result<(), String> {
        let warns = |(db, settings): (usize, &Option<Settings>)| {
            History::clone(&self.warm.plans.history(db)).take_warning(settings.as_ref())
        };
        if configured.iter().enumerate().any(warns) {
            return Err(format!("{OUTDATED}: flush them, then make this change by a command"));
        }
        Ok(())
    }

    /// Checks a change to the `configured` servers. In a cluster, `routing/distribute/redefine.rs` has checked the keys.
    pub(crate) fn check_upstreams(&self, configured: &[Option<Settings>]) -> Result<(), String> {
        if self.warm.plans.take_warning(configured) {
            return Err(format!("{OUTDATED}: flush them, then repeat this command"));
        }
        if self.cluster.is_on() || self.snapshots.is_loading() {
            return Ok(());
        }
        let (switch, mut filled) = (self.switch_to(configured), None);
        if !switch.to_warm.is_empty() {
            self.align_partitions();
            let has_seen_all = self.each_unlocked(|_, partition| {
                filled = filled.or(switch.to_warm.iter().copied().find(|db| !partition.dbs[*db].is_empty()));
            });
            if !has_seen_all {
                return Err("a script or transaction is running".into());
            }
        }
        filled.map_or(Ok(()), |db| Err(Switch::not_empty(db)))?;
        if switch.to_proxy == 0 {
            return Ok(());
        }
        for _ in 0..DRAIN.0 {
            if self.drain(switch.to_proxy) != Lag::Pending {
                break;
            }
            std::thread::sleep(DRAIN.1);
        }
        self.drain(switch.to_proxy).check().inspect_err(|_| self.warm.release_writes())
    }

    /// Holds back the writes to the set `dbs`, and tells how far their servers are behind this node.
    pub(crate) fn drain(&self, dbs: u64) -> Lag {
        self.warm.held_until_ms.store(unix_ms() + HOLD_MS, Ordering::SeqCst);
        self.warm.held.store(dbs, Ordering::SeqCst);
        let lag = |number| match self.keyspace.enter_unless_scripted(number) {
            Some(mut partition) => partition.lag(self, dbs),
            None => Lag::Pending,
        };
        (0..=u8::MAX).map(lag).max().unwrap_or(Lag::None)
    }

    /// [`Notes::note_flushed`] for database `db` in all partitions. The lag is pending if one of them has missed that.
    pub(crate) fn note_flushed(&self, db: usize, node: NodeId, has_failed: bool) -> Lag {
        let (map, now_ms) = (self.cluster.map(), unix_ms());
        let primaries = (0..=u8::MAX).filter_map(|at| map.primary(at)).collect();
        let work = |notes: &mut Notes| notes.note_flushed(node, has_failed, &primaries, now_ms);
        let note = |number| {
            let partition = self.keyspace.enter_unless_scripted(number);
            partition.is_some_and(|mut partition| partition.edit_warm_notes(self, number, db, work))
        };
        if (0..=u8::MAX).all(note) { Lag::None } else { Lag::Pending }
    }

    /// Gives up making up for what the earlier servers of database `db` have missed, unless that has happened already.
    pub(crate) fn forget_past(&self, db: usize) -> Lag {
        let plan = self.warm.plans.of(db);
        if plan.phase == Phase::Ended || plan.has_moved {
            self.warm.plans.forget(db);
            self.warm.start(super::Job::ForgetPast(db));
        }
        Lag::None
    }

    /// The set of the databases whose written keys may be missing at the source of a new import.
    pub(crate) fn endangered_by_import(&self) -> u64 {
        let tracked = (0..self.keyspace.databases()).filter(|db| self.tracks_writes(*db));
        tracked.filter(|db| self.warm.plans.history(*db).concerns_import()).fold(0, |dbs, db| dbs | bit(db))
    }

    /// Takes over the `configured` servers.
    pub(crate) fn configure_upstreams(&self, configured: Vec<Option<Settings>>) {
        let has_served = !self.snapshots.is_loading() && !self.cluster.is_learning();
        let is_in_use = has_served && (self.warm.is_awake() || configured.iter().any(Option::is_some));
        // Settings may follow each other faster than maintenance comes round, and no partition may miss any.
        if is_in_use {
            self.align_partitions();
        }
        // The pools must have the new servers before a partition acts on the new plan.
        self.upstreams.configure(configured.clone());
        self.wake_subscribers();
        self.warm.plans.configure(&configured, has_served);
        if is_in_use {
            self.align_partitions();
        }
        self.warm.release_writes();
        if self.warm.is_on() {
            self.warm.wake();
        }
    }

    fn align_partitions(&self) {
        self.each_unlocked(|number, partition| partition.align_notes(self, number));
    }

    /// Visits the partitions; false if some have stayed locked.
    fn each_unlocked(&self, mut visit: impl FnMut(u8, &mut Partition)) -> bool {
        let mut left: Vec<u8> = (0..=u8::MAX).collect();
        for _ in 0..LOCK_PATIENCE_MS {
            left.retain(|number| {
                self.keyspace.try_enter(*number).map(|mut own| visit(*number, &mut own)).is_none()
            });
            if left.is_empty() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }
}
