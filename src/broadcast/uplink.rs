//! Both ends of an uplink: carries a node's notices and releases to the hub, and has that pass them on (`state/pubsub/hub.rs`).
//!
//! The hub acknowledges items once the subscribers' nodes have them. If it cannot take some, it closes the link, so that no later ones
//! overtake them. They are then sent again, to whichever node is the hub by then.

use super::subscriptions::{RETRY_DELAY, send_on};
use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::pubsub::hub::{self, Dispatch, Passage};
use crate::state::pubsub::notice::{self, Item, Origin};
use crate::state::pubsub::outbox::Batch;
use crate::state::replication::Waits;
use crate::transport::data::{NOT_UNDERSTOOD, connect, kind};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::future::poll_fn;
use std::rc::Rc;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;

/// Where a node's uplink leads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// This node is the hub.
    Here,
    To(NodeId),
    /// No hub can be had, so this node passes its items on itself. Subscribers' nodes may then get different orders.
    Direct,
}

/// Sends what the uplink holds, for ever.
pub(super) async fn run(worker: Rc<Worker>) {
    let (state, uplink) = (&*worker.state, &worker.state.audience.uplink);
    // The version of the map under which the hub has last failed.
    let mut failed_under = None;
    loop {
        uplink.rewind();
        // Most nodes never need a link to the hub.
        drop(poll_fn(|task| uplink.poll_batch(task)).await);
        uplink.rewind();
        let (seen, contacts) = (state.cluster.version(), state.audience.contacts.get());
        let chosen = way(state, failed_under);
        let has_changed = || way(state, failed_under) != chosen;
        match chosen {
            // The upkeep of neighbours counts as a contact, and follows each map.
            None => state.audience.contacts.wait_for(|now| now != contacts).await,
            Some(Way::To(node)) => tokio::select! {
                biased;
                () = state.audience.contacts.wait_for(|_| has_changed()) => {}
                () = send_to(&worker, node) => {}
            },
            Some(way) => pass_on_own(&worker, way, has_changed).await,
        }
        if chosen.is_some() && !has_changed() {
            failed_under = Some(seen);
            let _ = timeout(RETRY_DELAY, state.cluster.newer(seen)).await;
        }
    }
}

/// Where the uplink leads now; `None` if it has to wait.
fn way(state: &State, failed_under: Option<u64>) -> Option<Way> {
    let map = state.cluster.local_map();
    let hub = hub::node(&map);
    if state.uses_uplink() {
        return hub.filter(|node| *node != state.cluster.me()).map(Way::To);
    }
    // All members may be loading their files, and serve subscribers meanwhile.
    let is_early = state.snapshots.is_loading() && failed_under == Some(map.version);
    // A node of 0.4.0 would deliver some notices twice after a change of the hub.
    let is_upgrading = state.audience.reachable().iter().any(|node| node.knows_hub() == Some(false));
    if is_early || is_upgrading || hub::partition(&map).is_none() {
        return Some(Way::Direct);
    }
    match hub? {
        node if node == state.cluster.me() => Some(Way::Here),
        node => state.audience.neighbour(node)?.knows_hub().map(|_| Way::To(node)),
    }
}

/// Uses `node` as the hub until that fails.
async fn send_to(worker: &Worker, node: NodeId) {
    // A link of its own keeps long messages from delaying requests.
    let Some(link) = connect(worker, node).await else { return };
    let (state, sender) = (&worker.state, link.sender());
    let arrived = |batch: &Batch| {
        for (number, parcel) in batch.items.iter().filter(|(_, parcel)| parcel.route.to.is_none()) {
            state.deliver_uplinked(*number, parcel);
        }
    };
    tokio::select! {
        biased;
        Err(why) = send_on(state, &state.audience.uplink, &sender, kind::UPLINK, arrived) => {
            tracing::debug!("node {node:016x} passes no more messages on: {why}");
        }
        _ = link.run(|_, _| {}) => {}
    }
}

/// Passes on this node's own items in this `way`, until that fails or `has_changed`.
async fn pass_on_own(worker: &Worker, way: Way, has_changed: impl Fn() -> bool) {
    let (state, uplink) = (&*worker.state, &worker.state.audience.uplink);
    let (passages, mut under_way) = unbounded_channel();
    let sending = async move {
        loop {
            let batch = poll_fn(|task| uplink.poll_batch(task)).await;
            if has_changed() {
                return;
            }
            let dispatches = batch.items.iter().filter_map(|(number, parcel)| {
                let item = match &parcel.item {
                    Item::Notice(notice) => Item::Notice(notice.clone()),
                    Item::Release(client, steps) => Item::Release(*client, steps.clone()),
                    Item::Begin { has_missed } => Item::Begin { has_missed: *has_missed },
                    _ => return None,
                };
                state.dispatch(state.own_origin(*number), item, &parcel.route)
            });
            let all = crate::memory::aside(|| dispatches.collect());
            let passage =
                if way == Way::Direct { Some(send_directly(all)) } else { order(worker, all).await };
            if passage.is_none_or(|passage| passages.send((passage, batch.last)).is_err()) {
                return;
            }
        }
    };
    // What is under way arrives before the way changes, so that it need not be sent twice.
    let acknowledging = async move {
        while let Some((passage, last)) = under_way.recv().await
            && passage.succeeds().await
        {
            uplink.acknowledge(last);
        }
    };
    let mut acknowledging = std::pin::pin!(acknowledging);
    tokio::select! {
        biased;
        () = &mut acknowledging => {}
        () = sending => acknowledging.await,
    }
}

fn send_directly(all: Vec<Dispatch>) -> Passage {
    let mut passage = Passage::default();
    all.iter().for_each(|one| one.send(&Waits::default(), &mut passage.arrivals));
    passage
}

/// Passes `all` these items on as the hub; `None` if this node is not that.
async fn order(worker: &Worker, all: Vec<Dispatch>) -> Option<Passage> {
    let state = &*worker.state;
    loop {
        let number = hub::partition(&state.cluster.local_map())?;
        let mut partition = worker.enter(number).await;
        if partition.is_paused {
            let mut ticket = partition.unsettled.ticket();
            drop(partition);
            ticket.called().await;
            continue;
        }
        if !state.may_relay() {
            return None;
        }
        if !partition.is_led() {
            drop(partition);
            return waits_for_disk(state).then(|| send_directly(all));
        }
        return Some(partition.replication.as_mut()?.pass_on(state, number, all));
    }
}

/// Whether this node is to be the hub, but waits for another's disk. That may take days, and messages need no data.
fn waits_for_disk(state: &State) -> bool {
    hub::node(&state.cluster.local_map()) == Some(state.cluster.me())
        && !state.cluster.missing_disks.lock().is_empty()
}

/// Starts the hub's end of an uplink on the link of `sender`, and returns where its frames go.
pub(crate) fn receive(worker: Rc<Worker>, sender: Sender) -> UnboundedSender<Frame> {
    let (frames, mut arrived) = unbounded_channel::<Frame>();
    spawn_local(async move {
        while let Some(frame) = arrived.recv().await {
            let Some(passage) = pass_on(&worker, &sender, &frame).await else { return sender.close() };
            let (sender, id) = (sender.clone(), frame.id);
            spawn_local(async move {
                tokio::select! {
                    biased;
                    has_arrived = passage.succeeds() => {
                        if has_arrived { sender.reply(id, &[]) } else { sender.close() }
                    }
                    _ = sender.ended() => {}
                }
            });
        }
    });
    frames
}

/// Passes on the items in a `frame` of another node's uplink; `None` if this node cannot.
async fn pass_on(worker: &Worker, sender: &Sender, frame: &Frame) -> Option<Passage> {
    let (state, peer) = (&*worker.state, sender.peer());
    let Ok(items) = notice::decode_items(&frame.payload) else {
        sender.refuse(frame.id, NOT_UNDERSTOOD);
        return None;
    };
    if !state.may_relay() {
        return None;
    }
    let dispatches = items.all.into_iter().filter_map(|(number, item, route)| {
        state.dispatch(Origin { node: peer.node, process: peer.incarnation, number }, item, &route)
    });
    let all = dispatches.collect();
    // A gateway of 0.4.0 sends its items to any member.
    if items.knows_hub { order(worker, all).await } else { Some(send_directly(all)) }
}
