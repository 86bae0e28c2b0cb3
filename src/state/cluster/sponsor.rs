//! The member that grants this gateway its lease and tells it the map: its *sponsor* (`membership/gateway.rs`).

use super::Cluster;
use crate::cluster::gateways;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::state::sync::event_count::EventCount;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// What a gateway knows of its sponsor.
#[derive(Default)]
pub(crate) struct Sponsor {
    /// 0 before the first lease.
    node: AtomicU64,
    /// Grows when it should be asked without delay.
    pub(crate) urgent: EventCount,
    /// How many gateways it knows.
    pub(crate) gateways: AtomicUsize,
}

impl Sponsor {
    pub(crate) fn node(&self) -> NodeId {
        self.node.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, node: NodeId) {
        self.node.store(node, Ordering::Relaxed);
    }
}

impl Cluster {
    /// Whether this node is a gateway.
    #[inline]
    pub(crate) fn is_gateway(&self) -> bool {
        gateways::is_gateway(self.me())
    }

    /// Another member to ask for what any member can do.
    pub(crate) fn any_member(&self) -> Option<NodeId> {
        let (map, sponsor) = (self.local_map(), self.sponsor.node());
        if map.is_up(sponsor) && self.has_lease() {
            return Some(sponsor);
        }
        let others = map.members.keys().copied().filter(|node| *node != self.me() && map.is_up(*node));
        fastrand::choice(Vec::from_iter(others))
    }

    /// How many gateways the cluster has.
    pub(crate) fn gateway_count(&self) -> usize {
        if self.is_gateway() {
            self.sponsor.gateways.load(Ordering::Relaxed)
        } else {
            self.gateways.count(self.now_ns())
        }
    }

    /// Has a gateway drop its map and its lease, before it follows maps whose versions begin anew.
    pub(crate) fn start_over(&self) {
        self.end_lease();
        self.learn_settings();
        self.publish(Arc::new(Metadata::default()));
        self.settled.set(0);
        self.users.start_over();
    }

    /// The version of the map whose settings this node has applied.
    pub(crate) fn settled_version(&self) -> u64 {
        self.settled.get()
    }
}
