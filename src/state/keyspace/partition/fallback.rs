//! The copy that a replica falls back on while its primary sends it another one.
//!
//! A new primary makes all in-sync replicas equal to itself: a replica with other entries gets a full sync.
//! The replica still counts as in sync, or is about to, so it may be promoted before the last part has arrived. Its
//! previous copy is complete and has every acknowledged write, since replies wait for that last part, and no
//! hint holder stands in for it.

use super::{Dbs, Partition};
use crate::state::keyspace::lazyfree::{Garbage, Lazyfree};
use crate::state::replication::completions::Completions;
use crate::state::replication::recent::EntryId;
use crate::state::transaction::Ledger;
use crate::state::warm::notes::Notes;
use std::collections::BTreeMap;

/// A complete copy of a partition, and its last entry.
pub(super) struct Fallback {
    dbs: Dbs,
    ledger: Option<Box<Ledger>>,
    filed: u64,
    warm: BTreeMap<usize, Notes>,
    completions: Completions,
    last: EntryId,
}

impl Partition {
    /// Empties this replica's copy, which is about to be synced again. The old copy is kept as a fallback if
    /// it is complete.
    pub fn begin_resync(&mut self, lazyfree: &Lazyfree) {
        let Some(own) = self.replication.as_mut().filter(|own| own.is_whole) else {
            return self.empty(lazyfree);
        };
        let (last, completions) = (own.last_entry(), std::mem::take(&mut own.completions));
        let empty = Dbs::new(self.dbs.count());
        let dbs = std::mem::replace(&mut self.dbs, empty);
        let (ledger, warm) = (self.ledger.take(), std::mem::take(&mut self.warm));
        let filed = std::mem::take(&mut self.filing.has);
        self.fallback = Some(Box::new(Fallback { dbs, ledger, filed, warm, completions, last }));
    }

    /// Whether it keeps a copy to fall back on.
    pub(crate) fn has_fallback(&self) -> bool {
        self.fallback.is_some()
    }

    /// Drops the fallback: the copy has been synced, or was given up.
    pub fn drop_fallback(&mut self, lazyfree: &Lazyfree) {
        if let Some(mut fallback) = self.fallback.take() {
            lazyfree.add(Garbage::Tables(fallback.dbs.iter_mut().map(std::mem::take).collect()));
        }
    }

    /// Restores the previous copy, if there is one: the primary that was syncing this replica is no longer
    /// primary.
    pub fn fall_back(&mut self, lazyfree: &Lazyfree) {
        let Some(fallback) = self.fallback.take() else { return };
        self.empty(lazyfree);
        (self.dbs, self.ledger, self.warm) = (fallback.dbs, fallback.ledger, fallback.warm);
        self.filing.has = fallback.filed;
        self.dbs.touch_all();
        if let Some(own) = &mut self.replication {
            (own.made_in, own.sequence) = (fallback.last.epoch, fallback.last.sequence);
            own.is_whole = true;
            own.completions = fallback.completions;
        }
    }
}
