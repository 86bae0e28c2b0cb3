//! Reconciles the notes that a starting node has loaded with its present settings.

use super::notes::Notes;
use super::plan::{History, Phase};
use super::switch::{Lag, OUTDATED, Switch};
use crate::config::cache::MAX_CACHES;
use crate::config::upstream::Settings;
use crate::state::State;
use crate::store::db::Db;

impl State {
    /// [`Notes::withhold_all`] for a node that has loaded a snapshot.
    pub(crate) fn withhold_pending_writes(&self) {
        let keys: usize =
            (0..=u8::MAX).map(|number| self.keyspace.enter(number).withhold_pending_writes()).sum();
        if keys > 0 {
            tracing::warn!(
                "the upstream servers had yet to confirm {keys} keys of the snapshot, and may have newer values by now. These \
                 keys are neither fetched nor sent. If Shoal has lost later writes, do not send them. If it has all, as after \
                 an orderly stop, set upstream-writes to remove and then to copy, which overwrites the servers"
            );
        }
    }

    /// Suspects the keys of the snapshot from which a node outside a cluster starts, as later writes may have gone upstream.
    pub(crate) fn suspect_keys(&self) {
        self.keyspace.each(|_, partition| partition.suspect_keys(self, &mut Vec::new()));
    }

    /// Treats the settings of a lone node as a change from those that its data was stored with, and fails where CONFIG SET
    /// or REPLICAOF would. A member has the settings of its cluster instead.
    pub(crate) fn resume_warm_mode(&self) -> Result<(), String> {
        let configured = self.config.upstreams()?;
        for number in 0..=u8::MAX {
            let mut partition = self.keyspace.enter(number);
            for (db, notes, table) in partition.loaded_notes() {
                self.check_resumed(db, notes, table, configured[db.min(MAX_CACHES)].as_ref()).map_err(|why| {
                    format!(
                        "upstream, upstream-mode or replicaof have changed since the data was stored. Start with the earlier \
                         settings{}, and make the change at run time, as {why}",
                        if matches!(notes.history.plan.phase, Phase::Off | Phase::Ended) { " (no upstream)" } else { "" }
                    )
                })?;
                self.warm.plans.recall(db, &notes.history);
            }
            partition.align_notes(self, number);
        }
        Ok(())
    }

    fn check_resumed(
        &self,
        db: usize,
        notes: &Notes,
        table: &Db,
        settings: Option<&Settings>,
    ) -> Result<(), String> {
        if History::clone(&notes.history).take_warning(settings) {
            return Err(OUTDATED.into());
        }
        let mut switch = Switch::default();
        switch.add(db, &notes.history, settings);
        if !switch.to_warm.is_empty() && !table.is_empty() {
            return Err(Switch::not_empty(db));
        }
        let starts_import = self.import.is_following() && notes.history.concerns_import();
        if switch.to_proxy != 0 || starts_import {
            Lag::of(notes).check()?;
        }
        Ok(())
    }
}
