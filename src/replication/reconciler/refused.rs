//! What a primary does about records that a replica has refused. Nothing later in their lane counts as acknowledged
//! until no reply can depend on them.
//!
//! | why the replica refused them | what ends the wait |
//! |---|---|
//! | this node has handed the partition over | the map that says so. The replica was catching up, and begins again |
//! | this node has been deposed | the map that says so. All streams are then lost, and replies that wait for them fail |
//! | they do not fit its copy | the map without that copy. The plan then makes a new one |
//!
//! The primary need not know which case it is. It always proposes to drop the copy. That change names the epoch, so it
//! fails in the first two cases.

use super::Reconciler;
use crate::cluster::metadata::Change;
use crate::state::State;
use crate::state::replication::Refused;
use std::sync::Arc;

impl Reconciler {
    /// Dismisses the refusals of copies that no longer count; returns the change that gives up the others.
    pub(super) fn drop_refused(&self, state: &State) -> Option<Change> {
        let mut drops = Vec::new();
        for lane in self.streams.values().flat_map(|progress| progress.stream.lanes()) {
            for refusal in lane.refusals() {
                let Refused { partition, epoch } = refusal.refused;
                let Some(mut guard) = state.keyspace.enter_unless_scripted(partition) else { continue };
                let replication = guard.replication.as_mut().filter(|replication| replication.epoch == epoch);
                // The refusal does not concern a copy whose catch-up began after these records.
                let is_counted = replication
                    .and_then(|replication| replication.replica(lane.node))
                    .is_some_and(|replica| Arc::ptr_eq(replica.lane(), lane) && replica.first <= refusal.end);
                drop(guard);
                if is_counted {
                    drops.push(Change::DropCopy { partition, epoch, node: lane.node });
                } else {
                    lane.dismiss(refusal);
                }
            }
        }
        (!drops.is_empty()).then_some(Change::Several(drops))
    }
}
