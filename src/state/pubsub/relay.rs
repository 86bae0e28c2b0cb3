//! The releases that reach this node from the uplink of another (`broadcast/uplink.rs`), directly or through a relay.
//!
//! An item may come again at any time, as a paused relay or gateway sends its old ones when it wakes. Its number tells, but gateways
//! come and go, and cannot all be remembered. So each item also names the time at which it was made, and one time stands for all that
//! are forgotten (Liskov et al., "Efficient At-Most-Once Messages Based on Synchronized Clocks", 1991). Only the items' own times are
//! compared, so no wrong clock can have one delivered twice.

use super::notice::{Item, Parcel, Publisher, Relayed};
use super::outbox::{Arrivals, Targets};
use crate::cluster::gateways::is_gateway;
use crate::cluster::metadata::NodeId;
use crate::ordered::ColdSort;
use crate::state::replication::Waits;
use crate::state::{State, unix_ms};
use hashbrown::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How many uplinks are remembered at most.
const MAX_UPLINKS: usize = 4096;

/// Tells which items have been delivered here.
#[derive(Default)]
pub(super) struct Uplinks {
    /// By node and process: the number of the last item, and the latest time at which one was made.
    last: HashMap<(NodeId, u64), (u64, i64)>,
    /// Invariant: no item that was delivered from a forgotten uplink was made later.
    forgotten_ms: i64,
}

/// Whether an item has been delivered before.
#[derive(Debug, PartialEq, Eq)]
enum Delivered {
    No,
    Yes,
    Unknown,
}

impl Uplinks {
    fn note(&mut self, relayed: &Relayed) -> Delivered {
        let uplink = (relayed.node, relayed.process);
        let made_ms = if relayed.made_ms == 0 { unix_ms() } else { relayed.made_ms };
        if !self.last.contains_key(&uplink) {
            if made_ms <= self.forgotten_ms {
                return Delivered::Unknown;
            }
            if self.last.len() >= MAX_UPLINKS {
                self.forget_older_half();
            }
        }
        let (number, latest_ms) = self.last.entry(uplink).or_default();
        if relayed.number <= *number {
            return Delivered::Yes;
        }
        (*number, *latest_ms) = (relayed.number, made_ms.max(*latest_ms));
        Delivered::No
    }

    fn forget_older_half(&mut self) {
        let mut times = Vec::from_iter(self.last.values().map(|(_, latest_ms)| *latest_ms));
        times.cold_sort_by_key(|latest_ms| *latest_ms);
        self.forgotten_ms = self.forgotten_ms.max(times[times.len() / 2]);
        self.last.retain(|_, (_, latest_ms)| *latest_ms > self.forgotten_ms);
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
        match uplinks.note(relayed) {
            Delivered::No => {
                let generation = self.outbox_of(relayed.node).map_or(0, |outbox| outbox.generation_of(None));
                let publisher = Publisher { node: relayed.node, client: relayed.client, generation };
                self.deliver_steps(publisher, &relayed.steps);
            }
            Delivered::Yes => {}
            Delivered::Unknown => self.close_subscribers(),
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
    use super::Delivered::{No, Yes};
    use super::*;
    use crate::state::clients::client_flag;
    use crate::state::pubsub::Kind;
    use crate::state::pubsub::notice::{Message, ReleasedRequest};

    const DAY_MS: i64 = 86_400_000;

    fn item(process: u64, number: u64, made_ms: i64) -> Relayed {
        Relayed { node: 7, process, number, client: 1, steps: Vec::new(), made_ms }
    }

    #[test]
    fn a_second_relay_brings_only_what_the_first_has_not() {
        let mut uplinks = Uplinks::default();
        let arrivals = [(1, 2), (1, 3), (1, 2), (1, 3), (1, 5), (1, 4), (2, 2)];
        let delivered = arrivals.map(|(process, number)| uplinks.note(&item(process, number, 0)));
        assert_eq!(delivered, [No, No, Yes, Yes, No, Yes, No]);
    }

    #[test]
    fn a_message_that_comes_again_after_years_of_other_gateways_is_not_delivered_twice() {
        let state = State::new(Default::default(), 1, Default::default());
        let subscriber = state.clients.add(String::new(), String::new(), 0);
        subscriber.set_flag(client_flag::RELIES_ON_MESSAGES, true);
        state.pubsub.subscribe(Kind::Channel, b"news", &subscriber);
        let publish = |number, day| {
            let messages = vec![Message::published(Kind::Channel, b"news", b"text")];
            let steps = vec![ReleasedRequest { messages, ..ReleasedRequest::default() }];
            state.deliver_relayed(&Relayed { steps, ..item(1, number, day * DAY_MS) });
            (subscriber.pushes_sent(), subscriber.has_flag(client_flag::HAS_GAP))
        };
        let pass = |days: std::ops::Range<i64>| {
            days.for_each(|day| state.deliver_relayed(&item(day as u64, 1, day * DAY_MS)));
            assert!(state.audience.uplinks.lock().last.len() <= MAX_UPLINKS);
        };
        assert_eq!(publish(1, 1), (1, false));
        pass(2..1000);
        assert_eq!(publish(1, 1), (1, false));
        pass(1000..10_000);
        assert_eq!(publish(2, 10_000), (2, false), "a forgotten gateway goes on");
        pass(10_000..20_000);
        assert_eq!(publish(2, 10_000), (2, true), "it may as well be one that the subscriber lacks");
    }
}
