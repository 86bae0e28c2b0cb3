//! What works in the cluster, as far as this node can tell, for CLUSTER STATUS and INFO.
//!
//! A node with a lease knows the map, give or take a moment. Without a majority the map stands still, whatever dies, so
//! a node without a lease corrects it by whom it reaches.

use crate::cluster::consensus::Voters;
use crate::cluster::metadata::{Assignment, Metadata, NodeId};
use crate::ordered::VecSet;
use crate::state::cluster::Cluster;
use crate::state::keyspace::partition::PartitionSet;
use std::sync::Arc;

/// The map, corrected by this node's observations.
pub(crate) struct Health {
    pub(crate) map: Arc<Metadata>,
    pub(crate) voters: Voters,
    /// The leader, unless this node knows none or does not reach it.
    pub(crate) leader: Option<NodeId>,
    /// Whether this node finds no majority with a leader, so that no key is served through it.
    pub(crate) is_stalled: bool,
    /// Partitions whose primary is up, but is still restoring them or waits for the copies of other nodes.
    pub(crate) waiting: PartitionSet,
    /// Members that are up according to the map, but serve nothing through this node.
    silent: VecSet<NodeId>,
    /// Members that this node has just failed to reach.
    doubted: VecSet<NodeId>,
    /// This node, if it has been without a lease for longer than an election takes.
    unleased: Option<NodeId>,
}

impl Health {
    pub(crate) fn of(cluster: &Cluster) -> Health {
        let (map, voters, unleased_ms) = (cluster.map(), cluster.contact.voters(), cluster.unleased_ms());
        let doubted = cluster.doubted();
        let silent = unleased_ms.map_or_else(VecSet::new, |_| doubted.clone());
        let leader = cluster.leader().filter(|leader| !silent.contains(leader));
        let is_long = unleased_ms.is_some_and(|ms| u128::from(ms) > 2 * cluster.lease_time().as_millis());
        let lacks_majority = unleased_ms.is_some() && !voters.has_majority(|node| !silent.contains(&node));
        Health {
            is_stalled: lacks_majority || is_long && leader.is_none(),
            unleased: is_long.then(|| cluster.me()),
            waiting: waiting(cluster, &map),
            map,
            voters,
            leader,
            silent,
            doubted,
        }
    }

    /// Whether `node` is a member that is believed to run.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.map.is_up(node) && !self.silent.contains(&node)
    }

    /// The node that serves a partition at present. Its `assignment` must be borrowed from [`Health::map`].
    pub(crate) fn server(&self, assignment: &Assignment) -> Option<NodeId> {
        let is_meant = |number: u8| std::ptr::eq(&self.map.partitions[usize::from(number)], assignment);
        let waits = self.waiting.iter().any(is_meant);
        let serves = |node: &NodeId| !waits && self.is_up(*node) && Some(*node) != self.unleased;
        assignment.primary().filter(|node| !self.is_stalled && self.map.is_served(assignment) && serves(node))
    }

    /// The number of partitions that nobody serves.
    pub(crate) fn unserved(&self) -> usize {
        self.map.partitions.iter().filter(|assignment| self.server(assignment).is_none()).count()
    }

    /// The number of partitions that have fewer copies than they should.
    pub(crate) fn degraded(&self) -> usize {
        // The map goes on listing the copies of a dead node until its lease has ended and their primaries have cut it off.
        let runs = |node: &&NodeId| self.map.is_up(**node) && !self.doubted.contains(node);
        let copies = |a: &Assignment| a.in_sync.iter().filter(runs).count();
        self.map.partitions.iter().filter(|assignment| copies(assignment) < self.map.copies).count()
    }

    /// Whether the members that stay might lose their majority if `node`, which is being drained, were stopped.
    pub(crate) fn needs_vote_of(&self, node: NodeId) -> bool {
        let stays = |voter| self.is_up(voter) && !self.map.is_draining(voter);
        let is_needed = self.voters.nodes.contains(&node) && !self.voters.has_majority(stays);
        self.voters.is_changing || is_needed
    }
}

/// The partitions that their primaries have told to be waiting.
fn waiting(cluster: &Cluster, map: &Metadata) -> PartitionSet {
    let told = |node: NodeId| {
        if node == cluster.me() {
            return cluster.loads.waiting();
        }
        cluster.loads.storage_of(node, cluster.now_ns()).map(|storage| storage.waiting).unwrap_or_default()
    };
    let led = |node| told(node).iter().filter(move |number| map.primary(*number) == Some(node));
    map.serving_nodes().flat_map(led).collect()
}
