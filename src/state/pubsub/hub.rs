//! Gives all messages of a cluster one order.
//!
//! Every node puts its notices and releases into its *uplink*, an outbox that leads to the *hub*: the primary of the first partition.
//! The hub passes them on to the subscribers' nodes, its own included, in the order of their arrival (`broadcast/uplink.rs`).
//!
//! An order for each channel would not do. A subscriber of several channels sees how they interleave, and a pipeline or a script
//! that publishes on two would need a transaction of two partitions.
//!
//! The hub may fail when only some nodes have an item. So it first records the item in an entry of its partition, and its successor
//! sends all that may not have arrived before anything new (`../replication/notices.rs`). An uplink keeps its items until they have
//! arrived, and sends them to the next hub too. The subscribers' nodes drop what they have had (`relay.rs`).

use super::notice::{Addresses, Item, Notice, Origin, Parcel, Relayed, Route};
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

/// An item that the hub passes on.
pub(crate) struct Dispatch {
    pub(crate) parcel: Arc<Parcel>,
    /// The nodes that want it come first. Each has the process that it had then.
    outboxes: SmallVec<(Arc<Outbox>, u64), 3>,
    /// How many want it. Nobody waits for the others.
    wanted: usize,
}

impl Dispatch {
    /// A `parcel` for these `addresses`, which a hub has recorded.
    pub(crate) fn recorded(state: &State, parcel: Arc<Parcel>, addresses: &Addresses) -> Dispatch {
        let known = addresses.iter().filter_map(|(node, process)| Some((state.outbox_of(node)?, process)));
        let outboxes = SmallVec::from_iter(known);
        Dispatch { parcel, wanted: outboxes.len(), outboxes }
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
    /// Prepares an `item` of an uplink for the subscribers' nodes; `None` if it is not for them.
    pub(crate) fn dispatch(&self, origin: Origin, item: Item, route: &Route) -> Option<Dispatch> {
        let mut targets = Targets::default();
        for (node, process) in route.to.iter().flat_map(Addresses::iter) {
            // A closed outbox may not know the present process, and has to note what that misses.
            let takes_it = |outbox: &Arc<Outbox>| outbox.has_process(process) || !outbox.is_open();
            if let Some(outbox) = self.outbox_of(node).filter(takes_it) {
                targets.add(&outbox);
            }
        }
        let Route { made_ms, abandoned_by, era, .. } = *route;
        let mut onward = Route { made_ms, abandoned_by, era, ..Route::default() };
        let mut unawaited = Targets::default();
        // A barrier has to wait for the held notices of all nodes, which only the hub sees (`broadcast/coverage.rs`).
        if matches!(&item, Item::Notice(notice) if notice.hold.is_some() && !self.is_of_former_primary(notice))
        {
            unawaited.add(&self.audience.own);
        }
        let (item, is_for_all, returns) = match item {
            Item::Notice(notice) if notice.entry.is_some() => {
                onward = Route { era, ..Route::default() };
                (Item::Notice(notice), false, true)
            }
            Item::Notice(notice) => {
                onward.origin = Some(origin);
                (Item::Notice(notice), false, true)
            }
            Item::Release(client, steps) => {
                for message in steps.iter().flat_map(|step| &step.messages).filter(|_| route.to.is_none()) {
                    self.find_targets(message, &mut targets);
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
            // The node of a key may know of a subscription before this one does.
            unawaited.add(&self.audience.own);
            self.audience.reachable().iter().for_each(|node| unawaited.add(&node.outbox));
        }
        let lacks_it = |outbox: &&Arc<Outbox>| returns || outbox.node_or(self.cluster.me()) != origin.node;
        let others = unawaited.iter().filter(|outbox| !targets.contains(outbox));
        let outboxes = targets.iter().chain(others).filter(lacks_it);
        Some(Dispatch {
            parcel: Parcel::routed(item, onward),
            outboxes: outboxes.map(|outbox| (Arc::clone(outbox), outbox.process())).collect(),
            wanted: targets.iter().filter(lacks_it).count(),
        })
    }

    /// Whether its partition has a new primary, which may repeat it after its release.
    pub(super) fn is_of_former_primary(&self, notice: &Notice) -> bool {
        let Some((partition, entry)) = notice.entry else { return false };
        self.cluster.map().partitions.get(usize::from(partition)).is_some_and(|now| entry.epoch < now.epoch)
    }
}
