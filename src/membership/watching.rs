//! Finds out which members this node reaches, while the map cannot tell: it changes only with a majority.

use super::{Membership, encode, kind};
use crate::cluster::metadata::NodeId;
use crate::replication::reconciler::Question;
use crate::worker::tasks::erased;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The pause between two rounds.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

impl Membership {
    /// Asks all members for a sign of life while this node has no lease, and otherwise those that failed to give one.
    pub(super) async fn watch_members(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let cluster = &self.state.cluster;
        while !self.is_leaving.get() {
            let (map, unreached) = (self.map(), cluster.contact.unreached(self.now_ns()));
            let (voters, mut asked) = (consensus.voters(), JoinSet::new());
            for (node, member) in map.members.iter().filter(|(node, _)| **node != self.id()) {
                if !cluster.has_lease() || map.is_up(*node) && unreached.contains_key(node) {
                    asked.spawn_local(erased(Rc::clone(&self).ping(*node)));
                } else if map.is_up(*node) && voters.nodes.contains(node) {
                    // It may be the next leader, and over a long distance a handshake outlasts a lease.
                    self.links.prepare(member);
                }
            }
            asked.join_all().await;
            consensus.calm().tick(WATCH_INTERVAL).await;
        }
    }

    async fn ping(self: Rc<Self>, node: NodeId) {
        let cluster = &self.state.cluster;
        // Every version answers this at once, and it changes nothing.
        let Ok(nothing) = encode(&Vec::<Question>::new()) else { return };
        match timeout(cluster.lease_time(), self.ask(node, kind::POSITIONS, &nothing)).await {
            Ok(Ok(_)) => cluster.contact.reached(node),
            // A link that cannot be opened is recorded with its own reason.
            Ok(Err(_)) => {}
            Err(_) => cluster.contact.failed(node, "it does not answer".into(), self.now_ns()),
        }
    }
}
