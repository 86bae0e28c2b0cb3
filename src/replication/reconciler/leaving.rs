//! Leaving the cluster: a node that is stopped first hands over the partitions it serves.

use super::Reconciler;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId};

impl Reconciler {
    /// The change that hands over every partition this node serves, and keeps others from handing any to this node.
    /// The plan first copies those that no other node has. `None` if there is nothing to hand over, or nobody to take
    /// it. From now on, copies are made in haste.
    pub fn hand_over_all(&mut self, map: &Metadata) -> Option<Change> {
        self.is_leaving = true;
        let may_take = |node: &NodeId| *node != self.me && map.takes_partitions(*node);
        if !self.leads_any(map) || !map.members.keys().any(may_take) {
            return None;
        }
        let heir = |a: &Assignment| a.replicas().iter().copied().find(|node| map.serves(*node));
        let led = map.numbered().filter(|(_, a)| a.primary() == Some(self.me));
        let handed = led.filter_map(|(partition, a)| {
            Some(Change::HandOver { partition, epoch: a.epoch, to: Some(heir(a)?) })
        });
        let drain = Change::Drain { node: self.me, drain: true };
        Some(Change::Several(std::iter::once(drain).chain(handed).collect()))
    }

    /// Whether this node is the primary of any partition. Other nodes may take over once this node announces
    /// that it leaves, even with copies that it does not know to be in sync.
    pub fn leads_any(&self, map: &Metadata) -> bool {
        map.partitions.iter().any(|a| a.primary() == Some(self.me))
    }
}
