//! Delivers each item of an uplink once, although it may arrive several times (`hub.rs`).
//!
//! An item may come again at any time, as a paused hub or gateway sends its old ones when it wakes. Its number tells, but gateways
//! come and go, and cannot all be remembered. So each item also names the time at which it was made, and one time stands for all that
//! are forgotten (Liskov et al., "Efficient At-Most-Once Messages Based on Synchronized Clocks", 1991). Only the items' own times are
//! compared, so no wrong clock can have one delivered twice.

use super::notice::{Item, Origin, Parcel, Publisher, ReleasedRequest, Route};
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
    fn note(&mut self, origin: Origin, made_ms: i64) -> Delivered {
        let uplink = (origin.node, origin.process);
        let made_ms = if made_ms == 0 { unix_ms() } else { made_ms };
        if !self.last.contains_key(&uplink) {
            if made_ms <= self.forgotten_ms {
                return Delivered::Unknown;
            }
            if self.last.len() >= MAX_UPLINKS {
                self.forget_older_half();
            }
        }
        let (number, latest_ms) = self.last.entry(uplink).or_default();
        if origin.number <= *number {
            return Delivered::Yes;
        }
        (*number, *latest_ms) = (origin.number, made_ms.max(*latest_ms));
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
    /// Whether this node lacks subscriptions or subscribers' nodes, so that another member has to count and find its receivers.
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

    /// Delivers a notice or a relayed release, unless it has been here before.
    pub(super) fn deliver_once(&self, item: &Item, route: &Route) {
        match (item, route.origin) {
            (Item::Notice(notice), origin) => {
                let past = self.audience.eras.is_past(route).then(|| self.silenced(notice));
                let deliver = || self.deliver_notice(past.as_ref().unwrap_or(notice));
                origin.map_or_else(deliver, |origin| self.if_new(origin, route, deliver));
            }
            (Item::Relayed(relayed), _) => {
                let origin = Origin { node: relayed.node, process: relayed.process, number: relayed.number };
                self.deliver_release(origin, relayed.client, &relayed.steps, route);
            }
            _ => return,
        }
        self.note_arrival();
    }

    /// Delivers the acknowledged item with this `number` in this node's uplink, unless it has come back. A member of 0.4.0 sends none back.
    pub(crate) fn deliver_uplinked(&self, number: u64, parcel: &Parcel) {
        if let Item::Release(client, steps) = &parcel.item
            && parcel.route.returns
        {
            self.deliver_release(self.own_origin(number), *client, steps, &parcel.route);
        }
    }

    /// Names the item with this `number` in this node's uplink.
    pub(crate) fn own_origin(&self, number: u64) -> Origin {
        Origin { node: self.cluster.me(), process: self.cluster.incarnation().unwrap_or(0), number }
    }

    fn deliver_release(&self, origin: Origin, client: u64, steps: &[ReleasedRequest], route: &Route) {
        self.if_new(origin, route, || {
            if let Some(absentee) = route.abandoned_by {
                return self.deliver_abandoned(absentee, steps);
            }
            // A release may outlive the process that has made it.
            let hold = steps.iter().find_map(|step| step.holds.first().copied());
            let generation = self.outbox_of(origin.node).map_or(0, |outbox| outbox.generation_of(hold));
            let publisher = Publisher { node: origin.node, client, generation };
            if !self.audience.eras.is_past(route) {
                return self.deliver_steps(publisher, steps);
            }
            // Its notices may be of a later era, and wait here.
            let silenced = |step: &ReleasedRequest| ReleasedRequest { messages: Vec::new(), ..step.clone() };
            self.deliver_steps(publisher, &Vec::from_iter(steps.iter().map(silenced)));
        });
    }

    fn if_new(&self, origin: Origin, route: &Route, deliver: impl FnOnce()) {
        // Locked to the end, as a hub and its successor may bring the same items at once.
        let mut uplinks = self.audience.uplinks.lock();
        match uplinks.note(origin, route.made_ms) {
            Delivered::No => deliver(),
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
    use crate::state::pubsub::notice::Message;

    const DAY_MS: i64 = 86_400_000;

    fn origin(process: u64, number: u64) -> Origin {
        Origin { node: 7, process, number }
    }

    fn on_day(day: i64) -> Route {
        Route { made_ms: day * DAY_MS, ..Route::default() }
    }

    #[test]
    fn a_second_hub_brings_only_what_the_first_has_not() {
        let mut uplinks = Uplinks::default();
        let arrivals = [(1, 2), (1, 3), (1, 2), (1, 3), (1, 5), (1, 4), (2, 2)];
        let delivered = arrivals.map(|(process, number)| uplinks.note(origin(process, number), 0));
        assert_eq!(delivered, [No, No, Yes, Yes, No, Yes, No]);
    }

    #[test]
    fn a_message_that_comes_again_after_years_of_other_gateways_is_not_delivered_twice() {
        let state = State::new(Default::default(), 1, Default::default());
        let subscriber = state.clients.add(String::new(), String::new(), 0);
        subscriber.set_flag(client_flag::RELIES_ON_MESSAGES, true);
        state.pubsub.subscribe(Kind::Channel, b"news", &subscriber, 0);
        let publish = |number, day| {
            let messages = vec![Message::published(Kind::Channel, b"news", b"text")];
            let steps = vec![ReleasedRequest { messages, ..ReleasedRequest::default() }];
            state.deliver_release(origin(1, number), 1, &steps, &on_day(day));
            (subscriber.pushes_sent(), subscriber.has_flag(client_flag::HAS_GAP))
        };
        let pass = |days: std::ops::Range<i64>| {
            days.for_each(|day| state.deliver_release(origin(day as u64, 1), 1, &[], &on_day(day)));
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
