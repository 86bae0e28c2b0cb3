//! What a primary does about records that a replica has refused. Their lane counts nothing further as arrived until no
//! reply can rest on them.
//!
//! | the replica has refused them as | what ends the wait |
//! |---|---|
//! | this node has handed the partition over | the map that says so. The replica was in a full sync, and begins again |
//! | this node has been deposed | the same map, under which all streams are lost, and what waits for them fails |
//! | they do not fit its copy | the map without that copy. The plan then makes a new one |
//!
//! The primary need not know which it is: the change that gives up the copy names the epoch, and fails in the first two cases.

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
                let Refused { partition, epoch } = refusal.of;
                let Some(mut guard) = state.keyspace.enter_unless_scripted(partition) else { continue };
                let own = guard.replication.as_mut().filter(|own| own.epoch == epoch);
                // A copy that was begun after these records is another one.
                let is_counted = own
                    .and_then(|own| own.replica(lane.node))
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
