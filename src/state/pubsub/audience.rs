//! The subscribers of the whole cluster, as one node knows them, and which nodes get a message.
//!
//! Each node tells all others its subscriptions, and confirms one when those that are up have it. It does not wait for a node that
//! is down. So a node relies on what it knows of another only if that has answered a probe under its present lease, and
//! otherwise sends it everything.
//!
//! A listed gateway tells the members its subscriptions, but is told none: the hub finds the nodes for its messages (`hub.rs`).

use super::Kind;
use super::beginning::Beginnings;
use super::coverage::{Coverage, OwnCoverage};
use super::era::Eras;
use super::neighbour::Neighbour;
use super::notice::{Cause, Item, Message, OVERHEAD_BYTES, Parcel, Publisher, ReleasedRequest, Route};
use super::order::Sequencer;
use super::outbox::{Arrivals, Outbox, Targets};
use super::relay::Uplinks;
use super::tracking::{Author, Tracker};
use crate::cluster::gateways::{self, is_gateway};
use crate::cluster::metadata::NodeId;
use crate::config::{id, notify};
use crate::state::State;
use crate::state::cluster::awaited;
use crate::state::replication::Waits;
use crate::state::sync::event_count::EventCount;
use crate::state::sync::read_mostly::ReadMostly;
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// About how many bytes of subscriptions make one item.
const ITEM_BYTES: usize = 64 << 10;

/// A node's part in the pub/sub of its cluster.
#[derive(Default)]
pub(crate) struct Audience {
    /// What this node has for its own subscribers as the hub, and for its caching clients as a primary.
    pub(crate) own: Arc<Outbox>,
    /// The notices and releases of this node, on their way to the hub.
    pub(crate) uplink: Arc<Outbox>,
    pub(crate) beginnings: Beginnings,
    pub(crate) coverage: OwnCoverage,
    pub(crate) eras: Eras,
    pub(super) uplinks: Mutex<Uplinks>,
    /// Whether gateways are listed that cannot have reached this member, as it has not been up yet.
    pub(super) lacks_gateways: AtomicBool,
    /// At a gateway: the token of its listing or 0, and the last one that it has asked the leader to end.
    pub(crate) token: AtomicU64,
    pub(super) withdrawn: AtomicU64,
    /// Grows when a gateway should have itself listed.
    pub(crate) wishes: EventCount,
    /// The other members and the listed gateways, by the map of `version`. A gateway has the members, and only while it is listed.
    pub(super) neighbours: ReadMostly<Vec<Arc<Neighbour>>>,
    pub(super) version: AtomicU64,
    /// The prefixes that they know. Locked while they are told of subscriptions, so that an older count never follows a newer one.
    prefixes: Mutex<Vec<Vec<u8>>>,
    /// Grows whenever this node may have got [in touch](State::is_in_touch), and with all that concerns a coverage.
    pub(crate) contacts: EventCount,
    /// The last lease epoch in which this node has been in touch.
    pub(super) checked_epoch: AtomicU64,
    pub(super) order: Mutex<Sequencer>,
    /// Whether anything waits in `order`.
    pub(super) is_holding: AtomicBool,
    /// Grows when less may wait there.
    pub(super) deliveries: EventCount,
}

impl Audience {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Audience {
        let uplink = Arc::new(Outbox::uplink());
        Audience { neighbours: ReadMostly::new(workers), uplink, ..Audience::default() }
    }

    /// Whether it has seen any map.
    pub(crate) fn knows_members(&self) -> bool {
        self.version.load(Ordering::Acquire) != 0
    }

    pub(crate) fn neighbour(&self, node: NodeId) -> Option<Arc<Neighbour>> {
        self.neighbours.read().iter().find(|other| other.outbox.node == node).cloned()
    }

    /// The neighbours that are up, or in touch with this node.
    pub(crate) fn reachable(&self) -> SmallVec<Arc<Neighbour>, 4> {
        self.neighbours.read().iter().filter(|node| node.outbox.is_open()).cloned().collect()
    }

    /// Those of them that are told this node's subscriptions.
    fn reachable_members(&self) -> SmallVec<Arc<Neighbour>, 4> {
        let neighbours = self.neighbours.read();
        neighbours
            .iter()
            .filter(|node| node.outbox.is_open() && !is_gateway(node.outbox.node))
            .cloned()
            .collect()
    }

    /// Whether `holds` for any of the [reachable](Audience::reachable) members.
    pub(super) fn any(&self, holds: impl Fn(&Neighbour) -> bool) -> bool {
        self.neighbours.read().iter().any(|node| node.outbox.is_open() && holds(node))
    }

    /// The neighbours whose barriers await an answer, with their numbers.
    pub(crate) fn barriers(&self) -> Vec<(Arc<Neighbour>, u64)> {
        let owed = |node: &Arc<Neighbour>| {
            let number = node.barrier_owed.load(Ordering::Acquire);
            (number != 0).then(|| (Arc::clone(node), number))
        };
        self.neighbours.read().iter().filter_map(owed).collect()
    }
}

impl State {
    /// The outbox for `node`, which may be this one.
    pub(crate) fn outbox_of(&self, node: NodeId) -> Option<Arc<Outbox>> {
        if node == self.cluster.me() {
            return Some(Arc::clone(&self.audience.own));
        }
        self.audience.neighbour(node).map(|node| Arc::clone(&node.outbox))
    }

    /// The outboxes for these `nodes`. A coordinator that does not know the subscribers' nodes names [`gateways::ALL`].
    pub(crate) fn outboxes_of(&self, nodes: &[NodeId]) -> Targets {
        let mut targets = Targets::default();
        nodes.iter().filter_map(|node| self.outbox_of(*node)).for_each(|outbox| targets.add(&outbox));
        if nodes.contains(&gateways::ALL) {
            self.add_listeners(&mut targets);
        }
        targets
    }

    /// Whether this node has a subscriber, or one could begin at any moment.
    fn listens(&self) -> bool {
        !self.pubsub.is_empty() || self.audience.coverage.asked() >= Coverage::Messages
    }

    /// Adds all nodes that may have a subscriber to the `targets`.
    pub(crate) fn add_listeners(&self, targets: &mut Targets) {
        if self.listens() {
            targets.add(&self.audience.own);
        }
        for node in self.audience.neighbours.read().iter() {
            if node.may_have_subscribers(self) && node.outbox.takes_news() {
                targets.add(&node.outbox);
            }
        }
    }

    /// See [`Neighbour::reader`].
    pub(crate) fn reader_for(&self, node: NodeId) -> Option<Arc<Tracker>> {
        self.audience.neighbour(node)?.reader(self)
    }

    /// The connection of `author`, as all nodes know it.
    pub(crate) fn publisher(&self, author: Author) -> Publisher {
        Publisher {
            node: if author.node == 0 { self.cluster.me() } else { author.node },
            client: author.client,
            generation: 0,
        }
    }

    /// A hold for a request of `author` that has no number. Like such a number, it tells the author's process.
    pub(crate) fn new_hold(&self, author: Author) -> u64 {
        awaited::spare_number(
            self.outbox_of(self.publisher(author).node).map_or(0, |outbox| outbox.process()),
        )
    }

    /// Whether this node can publish: it knows all subscriptions, or leaves that to the hub.
    pub(crate) fn is_in_touch(&self) -> bool {
        self.uses_uplink() || self.has_heard_all()
    }

    /// Whether all neighbours that are up have answered a probe in this lease epoch.
    pub(super) fn has_heard_all(&self) -> bool {
        let is_unheard = |node: &Neighbour| !node.is_current(self) && self.awaits(node);
        let lacks_gateways = self.audience.lacks_gateways.load(Ordering::Acquire);
        self.audience.knows_members() && !lacks_gateways && !self.audience.any(is_unheard)
    }

    /// Whether this node has to hear from `node`. Gateways keep in touch only with members that are up.
    fn awaits(&self, node: &Neighbour) -> bool {
        if is_gateway(node.outbox.node) {
            self.is_up()
        } else {
            self.cluster.local_map().is_up(node.outbox.node)
        }
    }

    /// Whether this node has the names of all subscriptions. Otherwise PUBLISH and PUBSUB have to ask the others.
    pub(crate) fn counts_subscribers(&self) -> bool {
        self.uses_uplink() || !self.audience.any(|node| !node.subscribers.read().is_exact())
    }

    /// Whether any node may have a subscriber.
    pub(crate) fn has_subscribers(&self) -> bool {
        !self.pubsub.is_empty()
            || self.uses_uplink()
            || self.audience.any(|node| node.subscribers.read().has_any())
    }

    /// Whether keyspace events are on, and any node may have a subscriber for them.
    #[inline]
    pub(crate) fn are_events_heard(&self) -> bool {
        self.config.int(id::NOTIFY_KEYSPACE_EVENTS) & notify::CHANNELS != 0 && self.hears_events()
    }

    #[inline(never)]
    fn hears_events(&self) -> bool {
        let hears = |node: &Arc<Neighbour>| {
            (!node.is_current(self) || node.subscribers.read().hears_events()) && node.outbox.takes_news()
        };
        self.pubsub.hears_events()
            || (self.cluster.is_on()
                && (!self.audience.knows_members()
                    || self.audience.coverage.asked() == Coverage::Events
                    || self.uses_uplink()
                    || self.audience.neighbours.read().iter().any(hears)))
    }

    /// Adds the nodes that are to get `message` to the `targets`; false if there are none.
    pub(crate) fn find_targets(&self, message: &Message, targets: &mut Targets) -> bool {
        let Message { kind, channel, cause, .. } = message;
        let (is_event, is_for_all) = (matches!(cause, Cause::Event(_)), !self.cluster.has_lease());
        let coverage = if is_event { Coverage::Events } else { Coverage::Messages };
        let mut is_heard = self.audience.coverage.asked() >= coverage || self.pubsub.may_hear(*kind, channel);
        if is_heard {
            targets.add(&self.audience.own);
        }
        if self.uses_uplink() {
            targets.add(&self.audience.uplink);
            return true;
        }
        for node in self.audience.neighbours.read().iter() {
            let wants = is_for_all || !node.is_current(self) || {
                let subscribers = node.subscribers.read();
                if is_event {
                    subscribers.wants_event(channel)
                } else {
                    subscribers.wants_message(*kind, channel)
                }
            };
            if wants && node.outbox.takes_news() {
                targets.add(&node.outbox);
                is_heard = true;
            }
        }
        is_heard
    }

    /// Has all nodes deliver the `steps` of the connection `client`. Their messages are for the `targets`.
    pub(crate) fn release(&self, client: u64, steps: Vec<ReleasedRequest>, targets: &Targets) -> Arrivals {
        self.submit(client, steps, self.route_to(targets))
    }

    /// [`State::release`] for mere messages that this node's subscribers must have now, whatever place the hub gives them.
    pub(crate) fn release_now(
        &self,
        client: u64,
        steps: Vec<ReleasedRequest>,
        targets: &Targets,
    ) -> Arrivals {
        steps.iter().flat_map(|step| &step.messages).for_each(|message| self.deliver(u64::MAX, message));
        self.submit(client, steps, Route { returns: false, ..self.route_to(targets) })
    }

    fn route_to(&self, targets: &Targets) -> Route {
        // Without a lease, this node may not know all nodes with subscribers.
        let knows_all = !self.uses_uplink() && self.cluster.has_lease();
        let to = targets.addresses(self.cluster.me(), self.follows_map()).filter(|_| knows_all);
        Route { era: self.era(), ..Route::new(to) }
    }

    fn submit(&self, client: u64, steps: Vec<ReleasedRequest>, route: Route) -> Arrivals {
        let (audience, mut arrivals) = (&self.audience, Arrivals::default());
        let may_be_heard = steps.iter().any(|step| !step.messages.is_empty())
            || self.listens()
            || self.uses_uplink()
            || audience.any(|node| node.may_have_subscribers(self));
        let number =
            audience.uplink.submit(Parcel::routed(Item::Release(client, steps), route), Waits::default());
        if may_be_heard {
            arrivals.add(&audience.uplink, number);
        }
        arrivals
    }

    /// Sends a message that belongs to no write, and that no reply waits for.
    pub(crate) fn send_at_once(&self, message: Message) {
        let mut targets = Targets::default();
        if !self.cluster.is_on() {
            self.pubsub.publish(message.kind, &message.channel, &message.text);
        } else if self.find_targets(&message, &mut targets) {
            self.release(
                0,
                vec![ReleasedRequest { messages: vec![message], ..ReleasedRequest::default() }],
                &targets,
            );
        }
    }

    /// Sends a message to the members that are `chosen`, whatever they are known to want.
    pub(crate) fn send_to(&self, chosen: impl Fn(NodeId) -> bool, message: Message) {
        let parcel = Parcel::new(Item::Release(
            0,
            vec![ReleasedRequest { messages: vec![message], ..ReleasedRequest::default() }],
        ));
        for node in self.audience.neighbours.read().iter().filter(|node| chosen(node.outbox.node)) {
            node.outbox.push(Arc::clone(&parcel), Waits::default());
        }
    }

    /// Tells the other nodes what has changed in the subscriptions and the prefixes of this one's clients.
    pub(crate) fn note_interest(&self) {
        let mut known = self.audience.prefixes.lock();
        let (nodes, mut batch) = (self.audience.reachable_members(), Subscriptions::default());
        let changed = self.pubsub.take_changed();
        if nodes.is_empty() {
            return;
        }
        for (kind, name) in changed {
            batch.add(&nodes, kind, &name, self.pubsub.listeners(kind, &name));
        }
        batch.send(&nodes);
        let prefixes = self.tracking.own_prefixes();
        if *known != prefixes {
            tell_interest(&nodes, &Parcel::new(Item::Prefixes(prefixes.clone())));
            *known = prefixes;
        }
    }

    /// Asks the members for this `coverage`. They have been told all subscriptions that have begun under a wider one.
    pub(crate) fn ask_for(&self, coverage: Coverage) {
        let _telling = self.audience.prefixes.lock();
        if self.audience.coverage.note_asked(coverage) {
            tell_coverage(&self.audience.reachable_members(), coverage);
        }
    }

    /// Whether all members that are up have passed the barrier with this `number`. Those that lack it are sent it.
    pub(crate) fn have_members_passed(&self, number: u64) -> bool {
        self.holds_for_members(|node| node.has_passed(self, number))
    }

    /// Whether they all have answered a probe in this lease epoch.
    pub(crate) fn has_heard_members(&self) -> bool {
        self.holds_for_members(|node| node.is_current(self))
    }

    /// Whether it `holds` for all members that are up. It is called for each.
    fn holds_for_members(&self, holds: impl Fn(&Neighbour) -> bool) -> bool {
        if !self.knows_neighbours() {
            return false;
        }
        let neighbours = self.audience.neighbours.read();
        let members = neighbours.iter().filter(|node| !is_gateway(node.outbox.node) && self.awaits(node));
        members.filter(|node| !holds(node)).count() == 0
    }

    /// Whether the map has this node, and its neighbours are those of that map.
    fn knows_neighbours(&self) -> bool {
        let map = self.cluster.map();
        (map.members.contains_key(&self.cluster.me()) || self.is_up())
            && self.audience.version.load(Ordering::Acquire) == map.version
    }

    /// Opens the outbox of `node` if it is closed, and tells it all subscriptions.
    pub(super) fn open_to(&self, node: &Arc<Neighbour>) {
        let mut known = self.audience.prefixes.lock();
        if node.outbox.open() {
            node.doubt();
            self.list_subscriptions(node, &mut known);
            node.probe(self);
        }
    }

    /// Tells `node` all subscriptions again, as it has had no memory for them.
    pub(super) fn repeat_to(&self, node: &Arc<Neighbour>) {
        let mut known = self.audience.prefixes.lock();
        node.outbox.tell(Item::Begin { has_missed: false });
        self.list_subscriptions(node, &mut known);
    }

    fn list_subscriptions(&self, node: &Arc<Neighbour>, known: &mut Vec<Vec<u8>>) {
        if is_gateway(node.outbox.node) {
            return;
        }
        let (nodes, mut batch) = (std::slice::from_ref(node), Subscriptions::default());
        self.pubsub.each(|kind, name, clients| batch.add(nodes, kind, name, self.pubsub.count_of(clients)));
        batch.send(nodes);
        tell_coverage(nodes, self.audience.coverage.asked());
        // They may be from before this node had a cluster.
        *known = self.tracking.own_prefixes();
        tell_interest(&self.audience.reachable_members(), &Parcel::new(Item::Prefixes(known.clone())));
    }

    /// Answers a probe. That must not get between the items which list all subscriptions.
    pub(super) fn echo(&self, outbox: &Outbox, number: u64) {
        let _telling = self.audience.prefixes.lock();
        outbox.tell(Item::Echo(number));
    }

    /// What has to arrive before the other nodes know all that they have been told of subscriptions. `None` until this node is in
    /// touch with all that are up.
    pub(crate) fn interest_on_its_way(&self) -> Option<Arrivals> {
        let mut arrivals = Arrivals::default();
        if self.cluster.is_gateway() && !self.has_listeners() && !self.is_up() {
            return Some(arrivals);
        }
        if !self.knows_neighbours() {
            return None;
        }
        for node in self.audience.neighbours.read().iter() {
            if self.awaits(node) && !(node.outbox.is_open() && node.is_current(self)) {
                return None;
            }
            arrivals.add(&node.outbox, node.interest.load(Ordering::Acquire));
        }
        Some(arrivals)
    }
}

/// Collects counts of subscribers into items.
#[derive(Default)]
struct Subscriptions {
    counts: Vec<(Kind, ByteBuf, usize)>,
    bytes: usize,
}

impl Subscriptions {
    fn add(&mut self, nodes: &[Arc<Neighbour>], kind: Kind, name: &[u8], count: usize) {
        self.counts.push((kind, ByteBuf::from(name), count));
        self.bytes += OVERHEAD_BYTES + name.len();
        if self.bytes > ITEM_BYTES {
            std::mem::take(self).send(nodes);
        }
    }

    fn send(self, nodes: &[Arc<Neighbour>]) {
        if !self.counts.is_empty() {
            tell_interest(nodes, &Parcel::new(Item::Subscribers(self.counts)));
        }
    }
}

fn tell_coverage(nodes: &[Arc<Neighbour>], coverage: Coverage) {
    let route = Route { coverage: Some(coverage.into()), ..Route::default() };
    tell_interest(nodes, &Parcel::routed(Item::Subscribers(Vec::new()), route));
}

fn tell_interest(nodes: &[Arc<Neighbour>], parcel: &Arc<Parcel>) {
    for node in nodes {
        node.interest.fetch_max(node.outbox.push(Arc::clone(parcel), Waits::default()), Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::pubsub::notice::Items;

    fn add_neighbour(state: &State) -> Arc<Neighbour> {
        let node = Arc::new(Neighbour::new(7));
        state.audience.neighbours.write().push(Arc::clone(&node));
        state.open_to(&node);
        node
    }

    #[test]
    fn a_release_is_awaited_as_soon_as_any_node_may_have_a_subscriber() {
        let state = State::new(Default::default(), 1, Default::default());
        let node = add_neighbour(&state);
        let receive = |number, item| {
            let all = vec![(number, item, Route::default())];
            node.receive(&state, 0, Items { all, knows_hub: true, era: 0 })
        };
        let is_awaited = || {
            let step = ReleasedRequest { holds: vec![1], ..ReleasedRequest::default() };
            !state.release(1, vec![step], &Targets::default()).are_done()
        };
        assert!(is_awaited(), "its subscriptions are not known");
        receive(1, Item::Echo(state.cluster.lease_epoch()));
        assert!(!is_awaited(), "it is known to have none");
        receive(2, Item::Subscribers(vec![(Kind::Channel, ByteBuf::from("news"), 1)]));
        assert!(is_awaited(), "it has one");
    }
}
