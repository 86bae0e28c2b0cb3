//! What a member does when its metadata have forked from the leader's (`cluster/consensus/fork.rs`).
//!
//! It keeps its keys, forgets its metadata, and starts its membership over. The leader then sends it the cluster's, and its copies
//! compete with the others as after any restart. A process that has had roles cannot do that, as epochs never go back in it.

use super::{Membership, Setup};
use crate::cluster::consensus;
use crate::cluster::metadata::Member;
use std::sync::atomic::Ordering::Relaxed;

const CAUSE: &str = "most voters have started from earlier disks, and the cluster goes on without changes that this node has stored";

impl Membership {
    /// Ready once the metadata have forked, and their file is closed.
    pub(super) async fn forked(&self) {
        self.has_begun.notified().await;
        let Some(consensus) = self.consensus() else { return std::future::pending().await };
        consensus.forked().await;
        self.is_leaving.set(true);
        consensus.shutdown().await;
    }

    /// Forgets the forked metadata, and prepares `setup` for the next start of the membership. Fails if that takes a new process.
    pub(super) fn start_over_after_fork(&self, setup: &mut Setup) -> Result<(), String> {
        let map = self.map();
        if self.has_had_roles.get() || setup.owner.is_none() {
            return Err(format!(
                "{CAUSE}. Start this node again: it then takes the cluster's metadata, and keeps its files"
            ));
        }
        consensus::forget_log(&self.dir).map_err(|error| format!("{CAUSE}, but cannot remove: {error}"))?;
        tracing::warn!(
            "{CAUSE}. This node takes the cluster's metadata in place of its own, and keeps its keys. Repeat the changes of users \
             and shared settings that were made since those disks were saved"
        );
        self.state.cluster.has_forked.store(true, Relaxed);
        // Without a map it knows no member, and the leader may not know its present address.
        let others = map.members.values().filter(|member| member.id != self.id());
        setup.join.extend(others.map(Member::seed));
        Ok(())
    }
}
