//! Gives all messages of a cluster one order.
//!
//! Every node puts its notices and releases into its *uplink*, an outbox that leads to the *hub*: the primary of the first partition.
//! The hub passes them on to the subscribers' nodes, its own included, in the order of their arrival (`broadcast/uplink.rs`).
//!
//! An order for each channel would not do. A subscriber of several channels sees how they interleave, and a pipeline or a script
//! that publishes on two would need a transaction of two partitions.
//!
//! A sender names the nodes for its messages, but may know of a subscription earlier or later than other senders. So the hub adds those
//! that it knows of by then, and a subscription begins at one place of its order. A message that goes to a node for no reason that the hub
//! knows is a *stray*. A new subscriber may hear it, so that node gets all messages until it has acknowledged it (`beginning.rs`).
//!
//! The hub may fail when only some nodes have an item. So it first records the item in an entry of its partition, and its successor
//! sends all that may not have arrived before anything new (`../replication/notices.rs`). An uplink keeps its items until they have
//! arrived, and sends them to the next hub too. The subscribers' nodes drop what they have had (`relay.rs`).

use super::notice::{Addresses, Cause, Item, Message, Notice, Origin, Parcel, Relayed, Route};
use super::outbox::{Arrivals, Outbox, Targets};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::state::State;
use crate::state::replication::Waits;
use smallvec::SmallVec;
use std::sync::Arc;

/// The partition whose primary is the hub. One that has lost all its copies is passed over, so that messages outlast it.
pub(crate) fn partition(map: &Metadata) -> Option<u8> {
    let is_alive = |holders: &[NodeId]| holders.iter().any(|node| map.is_up(*node));
    map.numbered().find(|(_, assignment)| is_alive(&assignment.in_sync)).map(|(number, _)| number)
}

/// The hub by this `map`, unless it is down.
pub(crate) fn node(map: &Metadata) -> Option<NodeId> {
    map.primary(partition(map)?).filter(|node| map.is_up(*node))
}

/// An item as it comes out of an uplink.
pub(crate) type Uplinked = (Origin, Item, Route);

/// An item that the hub passes on.
pub(crate) struct Dispatch {
    pub(crate) parcel: Arc<Parcel>,
    /// The nodes that want it come first. Each has the process that it had then.
    outboxes: SmallVec<(Arc<Outbox>, u64), 3>,
    /// How many want it. Nobody waits for the others.
    wanted: usize,
    /// The nodes for which it has a stray.
    strays: Targets,
}

impl Dispatch {
    /// A `parcel` for these `addresses`, which a hub has recorded.
    pub(crate) fn recorded(state: &State, parcel: Arc<Parcel>, addresses: &Addresses) -> Dispatch {
        let known = addresses.iter().filter_map(|(node, process)| Some((state.outbox_of(node)?, process)));
        let outboxes = SmallVec::from_iter(known);
        Dispatch { parcel, wanted: outboxes.len(), outboxes, strays: Targets::default() }
    }

    /// Its nodes, if this one is `me`.
    pub(crate) fn addresses(&self, me: NodeId) -> Addresses {
        self.outboxes.iter().map(|(outbox, process)| (outbox.node_or(me), *process)).collect()
    }

    /// Whether several nodes want it, which could disagree on its place.
    pub(crate) fn is_shared(&self) -> bool {
        self.wanted > 1
    }

    /// Queues it for its nodes, to be sent once the replicas in `waits` have acknowledged, and adds it to the `arrivals`.
    pub(crate) fn send(&self, waits: &Waits, arrivals: &mut Arrivals) {
        for (at, (outbox, process)) in self.outboxes.iter().enumerate() {
            if outbox.has_process(*process) {
                let number = outbox.push(Arc::clone(&self.parcel), waits.of_replicas());
                if at < self.wanted {
                    arrivals.add(outbox, number);
                }
                if self.strays.contains(outbox) {
                    outbox.note_stray(number);
                }
            }
        }
    }
}

/// What has to happen before the hub acknowledges items.
#[derive(Default)]
pub(crate) struct Passage {
    pub(crate) replicas: Waits,
    pub(crate) arrivals: Arrivals,
}

impl Passage {
    /// True once the items have arrived; false if they have to go to the hub again.
    pub(crate) async fn succeeds(mut self) -> bool {
        std::future::poll_fn(|task| self.arrivals.poll(task)).await;
        // An outbox skips the items whose stream is lost.
        !self.replicas.is_lost()
    }
}

impl State {
    /// Prepares those of these `items` that are for the subscribers' nodes. To keep one order, send them before others are prepared.
    pub(crate) fn dispatch(&self, items: Vec<Uplinked>) -> Vec<Dispatch> {
        let (audience, mut unsure) = (&self.audience, Targets::default());
        for outbox in audience.neighbours.read().iter().map(|node| &node.outbox).chain([&audience.own]) {
            if outbox.has_stray() {
                unsure.add(outbox);
            }
        }
        items.into_iter().filter_map(|item| self.dispatch_one(item, &mut unsure)).collect()
    }

    /// The nodes that are `unsure` have strays on their way.
    fn dispatch_one(&self, (origin, item, route): Uplinked, unsure: &mut Targets) -> Option<Dispatch> {
        let mut targets = Targets::default();
        for (node, process) in route.to.iter().flat_map(Addresses::iter) {
            if let Some(outbox) = self.outbox_of(node).filter(|outbox| outbox.has_process(process)) {
                targets.add(&outbox);
            }
        }
        let mut onward =
            Route { made_ms: route.made_ms, abandoned_by: route.abandoned_by, ..Route::default() };
        let has_messages =
            matches!(&item, Item::Release(_, steps) if steps.iter().any(|step| !step.messages.is_empty()));
        let (item, is_for_all, returns) = match item {
            Item::Notice(notice) if notice.entry.is_some() => {
                onward = Route::default();
                (Item::Notice(notice), false, true)
            }
            Item::Notice(notice) => {
                onward.origin = Some(origin);
                (Item::Notice(notice), false, true)
            }
            Item::Release(client, steps) => {
                let messages = steps.iter().flat_map(|step| &step.messages);
                for event in messages.filter(|message| route.to.is_none() && is_event(message)) {
                    self.find_targets(event, &mut targets);
                }
                let ends_holds = steps.iter().any(|step| !step.holds.is_empty());
                let Origin { node, process, number } = origin;
                let relayed = Relayed { node, process, number, client, steps };
                (Item::Relayed(Box::new(relayed)), ends_holds, route.returns)
            }
            Item::Begin { has_missed: true } => (Item::MarkedDown, true, true),
            _ => return None,
        };
        if is_for_all {
            self.add_listeners(&mut targets);
        }
        let strays = match &item {
            Item::Notice(notice) if !route.is_repeat && !self.is_of_former_primary(notice) => {
                self.add_receivers(&notice.messages, &mut targets, unsure)
            }
            Item::Relayed(relayed) if !route.is_repeat || route.to.is_none() => {
                self.add_receivers(relayed.steps.iter().flat_map(|step| &step.messages), &mut targets, unsure)
            }
            _ => Targets::default(),
        };
        let mut unawaited = Targets::default();
        if is_for_all {
            // The node of a key may know of a subscription before this one does.
            unawaited.add(&self.audience.own);
            self.audience.reachable().iter().for_each(|node| unawaited.add(&node.outbox));
            // A new subscriber at one of those must not hear its messages, as the next ones would not wait for their arrival.
            onward.to = targets.addresses(self.cluster.me()).filter(|_| has_messages);
        }
        let lacks_it = |outbox: &&Arc<Outbox>| returns || outbox.node_or(self.cluster.me()) != origin.node;
        let others = unawaited.iter().filter(|outbox| !targets.contains(outbox));
        let outboxes = targets.iter().chain(others).filter(lacks_it);
        Some(Dispatch {
            parcel: Parcel::routed(item, onward),
            outboxes: outboxes.map(|outbox| (Arc::clone(outbox), outbox.process())).collect(),
            wanted: targets.iter().filter(lacks_it).count(),
            strays,
        })
    }

    /// Whether its partition has a new primary, which may have repeated it long ago.
    fn is_of_former_primary(&self, notice: &Notice) -> bool {
        let Some((partition, entry)) = notice.entry else { return false };
        self.cluster.map().partitions.get(usize::from(partition)).is_some_and(|now| entry.epoch < now.epoch)
    }

    /// Adds the nodes that are to get any of the published ones among these `messages` to the `targets` of their item. Returns those for
    /// which it has a stray, and which are `unsure` from now on.
    fn add_receivers<'m>(
        &self,
        messages: impl IntoIterator<Item = &'m Message>,
        targets: &mut Targets,
        unsure: &mut Targets,
    ) -> Targets {
        let (mut want_all, mut strays) = (None::<Targets>, Targets::default());
        // No reply waits for some events, so they may be older than a subscription.
        for message in messages.into_iter().filter(|message| !is_event(message)) {
            let mut nodes = Targets::default();
            self.find_targets(message, &mut nodes);
            targets.extend(&nodes);
            nodes.retain(|node| want_all.as_ref().is_none_or(|all| all.contains(node)));
            want_all = Some(nodes);
        }
        if let Some(want_all) = want_all {
            strays.extend(targets);
            strays.retain(|node| !want_all.contains(node));
            // These are no strays themselves, or a node would never cease to be unsure.
            targets.extend(unsure);
            unsure.extend(&strays);
        }
        strays
    }
}

fn is_event(message: &Message) -> bool {
    matches!(message.cause, Cause::Event(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::pubsub::Kind;

    /// Passes on a message whose sender has `named` this node, or no node. Returns whether this one gets it.
    fn gets(state: &State, named: bool, is_repeat: bool) -> bool {
        let to = named.then_some((state.cluster.me(), 0)).into_iter().collect();
        let messages = vec![Message::published(Kind::Channel, b"news", b"text")];
        let item = Item::Notice(Notice { messages, ..Notice::default() });
        let route = Route { is_repeat, ..Route::new(Some(to)) };
        let mut arrivals = Arrivals::default();
        state.dispatch(vec![(state.own_origin(1), item, route)])[0].send(&Waits::default(), &mut arrivals);
        !arrivals.are_done()
    }

    fn hub() -> State {
        let state = State::new(Default::default(), 1, Default::default());
        state.audience.own.open();
        state
    }

    #[test]
    fn a_subscriber_that_the_sender_did_not_know_gets_its_message_unless_that_is_old() {
        let state = hub();
        assert!(!gets(&state, false, false));
        state.pubsub.subscribe(Kind::Channel, b"news", &state.clients.add(String::new(), String::new(), 0));
        assert!(gets(&state, false, false) && !gets(&state, false, true));
    }

    #[test]
    fn a_node_gets_all_messages_until_it_has_acknowledged_a_stray() {
        let state = hub();
        let outbox = &state.audience.own;
        assert!(gets(&state, true, false) && gets(&state, false, false));
        let task = &mut std::task::Context::from_waker(std::task::Waker::noop());
        let std::task::Poll::Ready(batch) = outbox.poll_batch(task) else { panic!("it has two messages") };
        outbox.acknowledge(batch.last - 1);
        assert!(!gets(&state, false, false));
    }
}
