//! Keeps old messages from the new subscribers of a node that has missed them.
//!
//! A failover repeats messages that have arrived long ago. A node drops those that it has had, but it has not had what was sent while
//! it was down. So messages carry a logical clock, their *era*. A node without subscribers begins a new era, its barriers take that to
//! all members (`broadcast/coverage.rs`), and it drops whatever is of an earlier one.

use super::hub;
use super::notice::{Notice, Route};
use crate::state::State;
use std::sync::atomic::{AtomicU64, Ordering};

/// In place of an era: the sender may not have heard of the latest, so its item is never dropped.
const UNKNOWN: u64 = 0;

/// What a node knows of eras.
pub(crate) struct Eras {
    latest: AtomicU64,
    /// The last one that this node has begun. All its subscriptions are younger.
    own: AtomicU64,
}

impl Default for Eras {
    fn default() -> Eras {
        Eras { latest: AtomicU64::new(UNKNOWN + 1), own: AtomicU64::new(UNKNOWN) }
    }
}

impl Eras {
    pub(crate) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Acquire)
    }

    /// Notes the latest era of a neighbour.
    pub(super) fn note(&self, era: u64) {
        self.latest.fetch_max(era, Ordering::AcqRel);
    }

    /// Whether an item with this `route` is older than all subscriptions here.
    pub(super) fn is_past(&self, route: &Route) -> bool {
        route.era != UNKNOWN && route.era < self.own.load(Ordering::Acquire)
    }
}

impl State {
    /// The era of a message that is made now. No barrier waits for a node that is down, or for a gateway.
    pub(crate) fn era(&self) -> u64 {
        let is_told = !self.uses_uplink()
            && self.cluster.has_lease()
            && !self.audience.any(|node| !node.is_current(self));
        if is_told { self.audience.eras.latest() } else { UNKNOWN }
    }

    /// What takes the place of a `notice` of a past era. Its release may have come long ago, so only the hub holds it, for the barriers.
    pub(super) fn silenced(&self, notice: &Notice) -> Notice {
        let is_hub = hub::node(&self.cluster.local_map()) == Some(self.cluster.me());
        let (entry, publisher, parts) = (notice.entry, notice.publisher, notice.parts.clone());
        let hold = notice.hold.filter(|_| is_hub && !self.is_of_former_primary(notice));
        Notice { entry, publisher, hold, parts, ..Notice::default() }
    }

    /// Begins an era, unless there are subscribers. No subscription may begin until the next barriers are passed.
    pub(crate) fn begin_era(&self) {
        let (eras, _order) = (&self.audience.eras, self.audience.order.lock());
        if self.reliant_subscribers().is_empty() {
            let era = eras.latest().saturating_add(1);
            eras.note(era);
            eras.own.store(era, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::clients::{ClientShared, client_flag};
    use crate::state::pubsub::Kind;
    use crate::state::pubsub::notice::{Item, Message, Notice, Publisher, Relayed, ReleasedRequest};
    use std::sync::Arc;

    fn subscriber_of(state: &State) -> Arc<ClientShared> {
        let subscriber = state.clients.add(String::new(), String::new(), 0);
        subscriber.set_flag(client_flag::RELIES_ON_MESSAGES, true);
        state.pubsub.subscribe(Kind::Channel, b"news", &subscriber, 0);
        subscriber
    }

    /// Has a message arrive in a notice with this `hold`, and one in the release with this `number`.
    fn publish_twice(state: &State, era: u64, hold: Option<u64>, number: u64) {
        let messages = || vec![Message::published(Kind::Channel, b"news", b"text")];
        let publisher = Some(Publisher { node: 7, client: 1, generation: 0 });
        let notice = Notice { publisher, hold, messages: messages(), ..Notice::default() };
        let steps = vec![ReleasedRequest { messages: messages(), ..ReleasedRequest::default() }];
        let relayed = Relayed { node: 7, process: 1, number, client: 1, steps };
        for item in [Item::Notice(notice), Item::Relayed(Box::new(relayed))] {
            state.deliver_once(&item, &Route { era, ..Route::default() });
        }
    }

    #[test]
    fn a_new_subscriber_neither_hears_an_old_message_nor_waits_for_its_release() {
        let state = State::new(Default::default(), 1, Default::default());
        state.audience.eras.note(5);
        state.begin_era();
        let subscriber = subscriber_of(&state);
        publish_twice(&state, 5, None, 1);
        publish_twice(&state, 5, Some(9), 2);
        assert_eq!(subscriber.pushes_sent(), 0);
        assert!(state.audience.order.lock().is_empty());
        publish_twice(&state, 6, None, 3);
        publish_twice(&state, UNKNOWN, None, 4);
        assert_eq!(subscriber.pushes_sent(), 4);
    }

    #[test]
    fn no_era_begins_beside_a_subscriber() {
        let state = State::new(Default::default(), 1, Default::default());
        let (subscriber, era) = (subscriber_of(&state), state.audience.eras.latest());
        state.begin_era();
        publish_twice(&state, era, None, 1);
        assert_eq!(subscriber.pushes_sent(), 2);
    }
}
