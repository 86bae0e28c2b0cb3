//! The releases that reach this node from the uplink of another (`broadcast/uplink.rs`), directly or through a relay.

use super::notice::{Item, Parcel, Publisher, Relayed};
use super::outbox::{Arrivals, Targets};
use crate::cluster::gateways::is_gateway;
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::replication::Waits;
use hashbrown::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long the last number of an uplink is remembered, in ns. A relay that was paused may pass old items on when it wakes.
const REMEMBER_NS: u64 = 600_000_000_000;

/// The number of the last item of each uplink, and when it came, by node and process.
#[derive(Default)]
pub(super) struct Uplinks(HashMap<(NodeId, u64), (u64, u64)>);

impl Uplinks {
    fn is_new(&mut self, relayed: &Relayed, now_ns: u64) -> bool {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, (_, at_ns)| now_ns.saturating_sub(*at_ns) < REMEMBER_NS);
        }
        let (last, at_ns) = self.0.entry((relayed.node, relayed.process)).or_default();
        *at_ns = now_ns;
        std::mem::replace(last, relayed.number.max(*last)) < relayed.number
    }
}

impl State {
    /// Whether this node's messages go through its uplink, and their receivers are counted by another member.
    #[inline]
    pub(crate) fn uses_uplink(&self) -> bool {
        self.cluster.is_gateway() || (self.audience.lacks_gateways.load(Ordering::Acquire) && !self.is_up())
    }

    /// Whether this node reaches all subscribers.
    pub(crate) fn may_relay(&self) -> bool {
        !self.cluster.is_gateway()
            && self.cluster.has_lease()
            && !self.audience.lacks_gateways.load(Ordering::Acquire)
    }

    /// Delivers a release from an uplink, and passes it on to all other nodes that need it.
    pub(crate) fn relay(&self, relayed: Relayed) -> Arrivals {
        let (origin, mut targets) = (relayed.node, Targets::default());
        for message in relayed.steps.iter().flat_map(|step| &step.messages) {
            self.find_targets(message, &mut targets);
        }
        self.deliver_relayed(&relayed);
        let ends_holds = relayed.steps.iter().any(|step| !step.holds.is_empty());
        // It is passed on even if it has been here before, as the first relay may not have reached all nodes.
        self.pass_on(&Parcel::new(Item::Relayed(Box::new(relayed))), &targets, ends_holds, origin)
    }

    pub(super) fn deliver_relayed(&self, relayed: &Relayed) {
        // Locked to the end, as two relays may bring the items of one uplink at once.
        let mut uplinks = self.audience.uplinks.lock();
        if uplinks.is_new(relayed, self.cluster.now_ns()) {
            let generation = self.outbox_of(relayed.node).map_or(0, |outbox| outbox.generation_of(None));
            self.deliver_steps(
                Publisher { node: relayed.node, client: relayed.client, generation },
                &relayed.steps,
            );
        }
    }

    /// Releases the notices that are held for the clients of `gateway`, whose link has ended, here and at the other gateways.
    pub(crate) fn note_gateway_gone(&self, gateway: NodeId) {
        self.release_for(gateway, is_gateway);
    }

    /// Releases them at the other members too, as only its sponsor notices that a gateway hangs.
    pub(crate) fn note_gateway_hung(&self, gateway: NodeId) {
        if self.may_relay() {
            self.release_for(gateway, |_| true);
        }
    }

    fn release_for(&self, gateway: NodeId, is_told: fn(NodeId) -> bool) {
        if !self.audience.is_holding.load(Ordering::Acquire) && !self.has_subscribers() {
            return;
        }
        self.release_orphans_of(gateway);
        let parcel = Parcel::new(Item::GatewayGone(gateway));
        for node in self.audience.neighbours.read().iter() {
            if is_told(node.outbox.node) && node.outbox.node != gateway && node.subscribers.read().hears_any()
            {
                node.outbox.push(Arc::clone(&parcel), Waits::default());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_relay_brings_only_what_the_first_has_not() {
        let mut uplinks = Uplinks::default();
        let mut is_new = |(process, number)| {
            uplinks.is_new(&Relayed { node: 7, process, number, client: 1, steps: Vec::new() }, 0)
        };
        let arrivals = [(1, 2), (1, 3), (1, 2), (1, 3), (1, 5), (1, 4), (2, 2)];
        assert_eq!(arrivals.map(&mut is_new), [true, true, false, false, true, false, true]);
    }
}
