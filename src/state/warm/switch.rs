//! Changes of the settings, and whether the old servers could take over.
//!
//! Proxy mode and REPLICAOF put the servers' keys in place of Shoal's. So writes are held back first, until the servers have
//! everything; if they cannot get it, the change is refused.
//!
//! While writes are held back, a local request that has begun to write finishes, and a distributed transaction finishes or is undone.

use super::notes::{Notes, SyncState};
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

/// The interval at which a change of mode checks whether the servers have all writes.
pub(crate) const DRAIN_INTERVAL: Duration = Duration::from_millis(5);
/// How many checks a change of mode makes before it is refused.
const DRAIN_CHECKS: u32 = 400;
/// How long a change of mode waits for the servers to get all writes.
pub(crate) const DRAIN_TIMEOUT: Duration = DRAIN_INTERVAL.saturating_mul(DRAIN_CHECKS);
/// For how long writes are held back at most, should the change never come.
const HOLD_MS: i64 = 5000;
/// The total time that a change waits for locked partitions. It is bounded, as the change may run in a transaction that holds
/// some.
const LOCK_TIMEOUT_MS: usize = 200;
/// Why servers that have missed forgotten writes are refused.
pub(super) const OUTDATED: &str =
    "these servers have missed more writes than Shoal remembers, so deleted values could return";

/// How far the old servers are behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lag {
    /// The servers have all writes.
    None,
    /// The writes that the servers lack are on their way.
    Pending,
    /// The servers lack writes, and will not get them under the present settings.
    Lasting,
}

impl Lag {
    /// The lag for one partition and database.
    pub(crate) fn of(notes: &Notes) -> Lag {
        let is_ahead = notes.sync_state == SyncState::Ahead;
        let stays_ahead = is_ahead && !notes.plan.copies;
        if notes.sync_state == SyncState::Unknown || notes.distrusts_servers() || stays_ahead {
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

/// The databases that new settings switch between warm mode and proxy mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Switch {
    /// A bit for each database that goes from warm to proxy mode.
    pub(crate) to_proxy: u64,
    /// The databases that go from proxy to warm mode. They must be empty, as their keys have missed the writes of proxy mode.
    pub(crate) to_warm: Vec<usize>,
    /// Those that are to be in warm mode, where no key moves, and that the cluster has gathered by itself. They are spread first.
    pub(crate) gathered: Vec<usize>,
}

impl Switch {
    /// Adds database `db`, if the new `settings` switch its mode.
    pub(super) fn add(&mut self, db: usize, history: &History, settings: Option<&Settings>) {
        let Some(new) = settings else { return };
        match new.mode {
            Mode::Proxy if history.continues_with(new) => self.to_proxy |= bit(db),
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
    /// The databases whose mode a change to the `configured` servers would switch.
    pub(crate) fn switch_to(&self, configured: &[Option<Settings>]) -> Switch {
        let mut switch = Switch::default();
        for db in 0..self.keyspace.databases() {
            let settings = configured[db.min(MAX_CACHES)].as_ref();
            switch.add(db, &self.warm.plans.history(db), settings);
            if settings.is_some_and(|settings| settings.mode == Mode::Warm)
                && !self.is_warming(db)
                && self.keyspace.sharding().whole(db).is_some_and(|whole| whole.is_automatic)
            {
                switch.gathered.push(db);
            }
        }
        switch
    }

    /// Fails if the operator would have to confirm a change to the `configured` servers. It keeps the warning, so that an
    /// automatic retry does not count as a confirmation.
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
        let switch = self.switch_to(configured);
        let mut filled = None;
        if !switch.to_warm.is_empty() {
            self.align_partitions();
            let has_seen_all = self.each_unlocked(|_, partition| {
                filled = filled.or(switch.to_warm.iter().copied().find(|db| !partition.dbs[*db].is_empty()));
            });
            if !has_seen_all {
                return Err("a script or transaction is running".into());
            }
        }
        if let Some(db) = filled {
            return Err(Switch::not_empty(db));
        }
        if switch.to_proxy == 0 {
            return Ok(());
        }
        for _ in 0..DRAIN_CHECKS {
            if self.drain(switch.to_proxy) != Lag::Pending {
                break;
            }
            std::thread::sleep(DRAIN_INTERVAL);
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
        let worst = || (0..=u8::MAX).map(lag).max().unwrap_or(Lag::None);
        match worst() {
            // All requests that were allowed to write have ended, but a script may have written to a partition after its visit.
            Lag::None => worst(),
            behind => behind,
        }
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

    /// Stops remembering the writes that the earlier servers of database `db` have missed. It can safely be repeated.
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

    /// Applies the `configured` servers to the pools, the plans and the partitions.
    pub(crate) fn configure_upstreams(&self, configured: Vec<Option<Settings>>) {
        let has_served = !self.snapshots.is_loading() && !self.cluster.is_learning();
        let is_in_use = has_served && (self.warm.is_awake() || configured.iter().any(Option::is_some));
        // Settings may follow each other faster than maintenance comes round, and no partition may miss any.
        if is_in_use {
            self.align_partitions();
        }
        // The pools must have the new servers before a partition acts on the new plan.
        self.upstreams.configure(configured.clone(), &self.config);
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
        for _ in 0..LOCK_TIMEOUT_MS {
            left.retain(|number| {
                let Some(mut partition) = self.keyspace.try_enter(*number) else { return true };
                visit(*number, &mut partition);
                false
            });
            if left.is_empty() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }
}
