//! Passes on the messages of a node that has no link to some subscribers: a gateway, or a member that is still loading.
//!
//! Such a node puts all its releases into one outbox, its *uplink*, and sends them to any member, the *relay*. That acknowledges them
//! once the subscribers' nodes have them. If the relay fails, another one gets them again, and those nodes drop what they have had.

use super::subscriptions::{RETRY_DELAY, send_on};
use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::pubsub::notice::{self, Item, Relayed};
use crate::state::pubsub::outbox::Arrivals;
use crate::transport::data::{NOT_UNDERSTOOD, connect, is_down, kind};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::future::poll_fn;
use std::rc::Rc;
use tokio::time::timeout;

/// Sends what the uplink holds, for ever.
pub(super) async fn run(worker: Rc<Worker>) {
    let (cluster, uplink) = (&worker.state.cluster, &worker.state.audience.uplink);
    loop {
        uplink.rewind();
        // Most nodes never need a relay.
        drop(poll_fn(|task| uplink.poll_batch(task)).await);
        uplink.rewind();
        let seen = cluster.version();
        if let Some(node) = cluster.any_member() {
            tokio::select! {
                () = send_to(&worker, node) => {}
                () = is_down(&worker, node) => {}
            }
        }
        let _ = timeout(RETRY_DELAY, cluster.newer(seen)).await;
    }
}

/// Uses `node` as the relay until that fails.
async fn send_to(worker: &Worker, node: NodeId) {
    // A link of its own keeps long messages from delaying requests.
    let Some(link) = connect(worker, node).await else { return };
    let sender = link.sender();
    tokio::select! {
        _ = link.run(|_, _| {}) => {}
        Err(why) = send_on(&worker.state.audience.uplink, &sender, kind::UPLINK) => {
            tracing::debug!("node {node:016x} passes no more messages on: {why}");
        }
    }
}

/// Passes on the items in a `frame` of another node's uplink.
pub(crate) fn relay(state: &State, sender: &Sender, frame: &Frame) {
    let Ok(items) = notice::decode_items(&frame.payload) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    if !state.may_relay() {
        // Later frames must not overtake this one.
        return sender.close();
    }
    let (origin, mut arrivals) = (sender.peer(), Arrivals::default());
    for (number, item) in items {
        if let Item::Release(client, steps, made_ms) = item {
            let relayed =
                Relayed { node: origin.node, process: origin.incarnation, number, client, steps, made_ms };
            arrivals.extend(&state.relay(relayed));
        }
    }
    let (sender, id) = (sender.clone(), frame.id);
    spawn_local(async move {
        tokio::select! {
            biased;
            () = poll_fn(|task| arrivals.poll(task)) => sender.reply(id, &[]),
            _ = sender.ended() => {}
        }
    });
}
