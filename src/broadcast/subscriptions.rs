//! Carries subscriptions, messages and invalidations between nodes: sends what their outboxes hold (`state/pubsub/outbox.rs`).
//!
//! A node opens a link for this to each member that is up, and sends on that. A member that is down, as while it loads its files,
//! is reached by the link that it has opened itself. So is a gateway. Each batch of items is a request, whose answer acknowledges it.

use crate::cluster::gateways::is_gateway;
use crate::cluster::link::{CallError, Frame, Reply, Sender};
use crate::process::until_due;
use crate::state::State;
use crate::state::pubsub::neighbour::{Neighbour, Opener};
use crate::state::pubsub::notice;
use crate::state::pubsub::outbox::{Batch, Outbox};
use crate::state::pubsub::upkeep::Upkeep;
use crate::transport::data::{NOT_UNDERSTOOD, connect, connect_listed, kind};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Delay before a new attempt to reach a node.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often silent nodes and overdue notices are looked for. Replies wait for a silent gateway, so it is twice as often beside those.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(100);
/// No further batch is sent while so many bytes are unacknowledged.
const WINDOW_BYTES: usize = 4 << 20;

/// Keeps in touch with all members, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut upkeep) = (&worker.state, Upkeep::default());
    let mut served: Vec<(Arc<Neighbour>, [JoinHandle<()>; 2])> = Vec::new();
    spawn_local(deliver_own(Arc::clone(state)));
    spawn_local(super::uplink::run(Rc::clone(&worker)));
    spawn_local(super::coverage::run(Rc::clone(&worker)));
    spawn_local(super::coverage::answer(Rc::clone(&worker)));
    loop {
        let (map, wishes) = (state.cluster.map(), state.audience.wishes.get());
        let neighbours = upkeep.look(state, &map);
        // A client that has gone no longer waits for its subscriptions.
        let (beginnings, made) = (&state.audience.beginnings, state.audience.beginnings.made());
        if beginnings.are_on_their_way() && state.interest_on_its_way().is_some_and(|it| it.are_done()) {
            beginnings.note_known(made);
        }
        // Both lists have the order in which the neighbours were added.
        let mut unserved = neighbours.iter().peekable();
        for (_, tasks) in
            served.extract_if(.., |(node, _)| unserved.next_if(|next| Arc::ptr_eq(next, node)).is_none())
        {
            tasks.iter().for_each(JoinHandle::abort);
        }
        for node in unserved {
            let linking = spawn_local(keep_link(Rc::clone(&worker), Arc::clone(node)));
            served
                .push((Arc::clone(node), [linking, spawn_local(send(Arc::clone(state), Arc::clone(node)))]));
        }
        let has_gateways = neighbours.iter().any(|node| is_gateway(node.outbox.node));
        let interval = if has_gateways { UPKEEP_INTERVAL / 2 } else { UPKEEP_INTERVAL };
        tokio::select! {
            biased;
            () = state.cluster.newer(map.version) => {}
            () = state.audience.wishes.wait_for(|now| now != wishes) => {}
            () = sleep(until_due(interval)), if state.cluster.is_on() => {}
        }
    }
}

/// Delivers what this node passes on to its own subscribers.
async fn deliver_own(state: Arc<State>) {
    let outbox = &state.audience.own;
    loop {
        let batch = poll_fn(|task| outbox.poll_batch(task)).await;
        batch.items.iter().for_each(|(_, parcel)| state.deliver_own(parcel));
        outbox.acknowledge(batch.last);
        tokio::task::yield_now().await;
    }
}

/// Keeps a link open to `node` while that is up.
async fn keep_link(worker: Rc<Worker>, node: Arc<Neighbour>) {
    let (state, id) = (&worker.state, node.outbox.node);
    // This task ends with the listing.
    let token = state.audience.token.load(Ordering::Acquire);
    while !is_gateway(id) {
        let map = state.cluster.map();
        if !map.is_up(id) {
            state.cluster.newer(map.version).await;
            continue;
        }
        let link =
            if token == 0 { connect(&worker, id).await } else { connect_listed(&worker, id, token).await };
        if let Some(link) = link
            && node.attach(state, &link.sender(), Opener::This)
        {
            // A member opens no link to a gateway or to a node that is down, and learns of this one by its first frame.
            node.probe(state);
            let end = link.run(|sender, frame| take(state, sender, &frame, Opener::This)).await;
            tracing::debug!("nothing is heard of node {id:016x} any more: {end}");
            // Its invalidations may be long in coming.
            node.invalidate_all(state);
        }
        let _ = timeout(RETRY_DELAY, state.cluster.newer(map.version)).await;
    }
}

/// Sends `node` its items, on whichever link there is.
async fn send(state: Arc<State>, node: Arc<Neighbour>) {
    loop {
        let seen = node.linked.get();
        let relinked = node.linked.wait_for(|now| now != seen);
        let Some(sender) = node.link() else {
            node.outbox.note_lost_link();
            relinked.await;
            continue;
        };
        node.outbox.rewind();
        tokio::select! {
            biased;
            _ = sender.ended() => {}
            () = relinked => {}
            Err(error) = send_on(&state, &node.outbox, &sender, kind::NOTICES, |_| {}) => {
                sender.close();
                if matches!(error, CallError::Refused(_) | CallError::TooLarge(_)) {
                    tracing::warn!("messages for node {:016x} are dropped: {error}", node.outbox.node);
                    node.outbox.close();
                }
            }
        }
    }
}

/// Sends the items of `outbox` in frames of this `kind`, until that fails. Calls `arrived` with each batch that is acknowledged.
pub(super) async fn send_on(
    state: &State,
    outbox: &Outbox,
    sender: &Sender,
    kind: u8,
    arrived: impl Fn(&Batch),
) -> Result<Infallible, CallError> {
    // Each batch with its answer and its size.
    let mut sent: VecDeque<(Reply, Batch, usize)> = VecDeque::new();
    let mut sent_bytes = 0;
    poll_fn(|task| {
        loop {
            while let Some((reply, batch, bytes)) = sent.front_mut()
                && Pin::new(reply).poll(task)?.is_ready()
            {
                arrived(batch);
                outbox.acknowledge(batch.last);
                sent_bytes -= *bytes;
                sent.pop_front();
            }
            if sent_bytes >= WINDOW_BYTES {
                return Poll::Pending;
            }
            let batch = ready!(outbox.poll_batch(task));
            let payload =
                crate::memory::aside(|| notice::encode_items(&batch.items, state.audience.eras.latest()));
            let bytes = payload.len();
            sent.push_back((sender.force_request(kind, payload.into(), false)?, batch, bytes));
            sent_bytes += bytes;
        }
    })
    .await
}

/// Takes in a `frame` of another node, on a link of this `opener`.
pub(crate) fn take(state: &Arc<State>, sender: &Sender, frame: &Frame, opener: Opener) {
    let peer = sender.peer();
    // It tries again, and this node has a newer map by then.
    let Some(node) = state.audience.neighbour(peer.node).filter(|node| node.attach(state, sender, opener))
    else {
        return sender.close();
    };
    match notice::decode_items(&frame.payload) {
        Ok(items) => {
            node.receive(state, peer.incarnation, items);
            sender.reply(frame.id, &[]);
        }
        Err(_) => sender.refuse(frame.id, NOT_UNDERSTOOD),
    }
}

/// Waits until all nodes that are up know the subscriptions of this one.
pub(crate) async fn told(state: &State) {
    let made = state.audience.beginnings.made();
    loop {
        let seen = state.audience.contacts.get();
        let Some(mut arrivals) = state.interest_on_its_way() else {
            state.audience.contacts.wait_for(|now| now != seen).await;
            continue;
        };
        poll_fn(|task| arrivals.poll(task)).await;
        // They also end if their items are dropped.
        if state.interest_on_its_way().is_some() {
            return state.audience.beginnings.note_known(made);
        }
    }
}
