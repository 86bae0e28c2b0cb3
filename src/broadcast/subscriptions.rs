//! Subscriptions to other nodes, for this node's clients: events and messages they subscribe to, and changes
//! of keys they cache.
//!
//! A node keeps one dedicated link to each other node. It sends its clients' interests and receives
//! notifications in order (`state/pubsub/remote_subscribers.rs`). When such a link starts or ends, or a partition
//! gets another primary, notifications may have been missed: then clients are told to invalidate everything
//! they cache of it.

use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::keyspace::partition::{PartitionSet, partition_of};
use crate::state::pubsub::Kind;
use crate::state::pubsub::remote_subscribers::{INTEREST_TIMEOUT, Interest, Notification, RemoteSubscriber};
use crate::transport::data::{NOT_UNDERSTOOD, connect, kind};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Delay before a new attempt to subscribe to a node.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Subscribes to all serving nodes, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let cluster = &worker.state.cluster;
    let listening: Rc<RefCell<VecSet<NodeId>>> = Rc::default();
    let mut epochs: Vec<u64> = Vec::new();
    loop {
        let map = cluster.map();
        for node in cluster.serving_nodes() {
            if cluster.is_on() && node != cluster.me() && listening.borrow_mut().insert(node) {
                let (worker, listening) = (Rc::clone(&worker), Rc::clone(&listening));
                spawn_local(async move {
                    while worker.state.cluster.map().serves(node) {
                        listen_to(&worker, node).await;
                        sleep(RETRY_DELAY).await;
                    }
                    listening.borrow_mut().remove(&node);
                });
            }
        }
        if worker.state.tracking.is_active() {
            let moved = map.numbered().zip(&epochs).filter(|((_, now), before)| now.epoch != **before);
            forget(&worker.state, moved.map(|((partition, _), _)| partition));
        }
        epochs = map.partitions.iter().map(|assignment| assignment.epoch).collect();
        cluster.newer(map.version).await;
    }
}

/// Invalidates everything that clients have read of some partitions.
fn forget(state: &State, partitions: impl Iterator<Item = u8>) {
    let (mut partitions, sharding) = (PartitionSet::from_iter(partitions), state.keyspace.sharding());
    // What is read of other nodes is recorded by its slot, also if it belongs to a region.
    if sharding.homes(state.keyspace.databases()).any(|(home, ..)| partitions.contains(home)) {
        partitions = PartitionSet::ALL;
    }
    for number in partitions.iter() {
        state.tracking.forget_all(&mut state.keyspace.enter(number));
    }
}

/// Subscribes to `node` until the link ends.
async fn listen_to(worker: &Rc<Worker>, node: NodeId) {
    let Some(link) = connect(worker, node).await else { return };
    let (sender, subscribers) = (link.sender(), &worker.state.remote_subscribers);
    let hearing = link.run(|_, frame| hear(&worker.state, node, &frame));
    let telling = async {
        let mut seen = None;
        // Clients may have subscribed before this node had a cluster. From now on `node` believes what it is told of that, so
        // further ones wait for it.
        worker.state.note_interest();
        subscribers.note_told(node, Some(0));
        loop {
            if let Some(seen) = seen {
                poll_fn(|task| subscribers.poll_wanted(seen, task)).await;
            }
            let (interest, version) = subscribers.wanted_with_channels();
            let Ok(interest) = postcard::to_stdvec(&interest) else { return };
            if sender.request(kind::LISTEN, &interest).await.is_err() {
                return;
            }
            if seen.is_none() {
                // Until now, `node` may have sent notifications to an earlier link whose end it had not
                // noticed.
                forget_node(&worker.state, node);
            }
            subscribers.note_told(node, Some(version));
            seen = Some(version);
        }
    };
    tokio::select! {
        // After a stall, news must leave before any other sign of life.
        biased;
        () = telling => {}
        end = hearing => tracing::debug!("nothing is heard of node {node:016x} any more: {end}"),
    }
    subscribers.note_told(node, None);
    forget_node(&worker.state, node);
}

/// Invalidates everything that may have changed on `node` without a notification.
fn forget_node(state: &State, node: NodeId) {
    if state.tracking.is_active() {
        forget_keys_of(state, node);
        state.tracking.missed();
    }
}

/// Invalidates everything that clients have read of the partitions that `node` serves.
fn forget_keys_of(state: &State, node: NodeId) {
    let map = state.cluster.map();
    forget(state, (0..=u8::MAX).filter(|partition| map.primary(*partition) == Some(node)));
}

/// Passes the notifications of `node` to this node's clients.
fn hear(state: &State, node: NodeId, frame: &Frame) {
    if frame.kind != kind::HEARD {
        return;
    }
    let Ok(notifications) = postcard::from_bytes::<Vec<Notification>>(&frame.payload) else {
        return tracing::warn!("another node said something that cannot be understood");
    };
    for notification in notifications {
        match notification {
            Notification::Message { channel, text, is_shard } => {
                let kind = if is_shard { Kind::Shard } else { Kind::Channel };
                state.pubsub.publish(kind, &channel, &text);
            }
            Notification::Changed { key, by } => {
                let mut partition = state.keyspace.enter(partition_of(&key));
                state.tracking.changed_there(&mut partition, &key, by);
            }
            Notification::Replaced => forget_keys_of(state, node),
            Notification::Broadcast(keys) => {
                state.tracking.changed_elsewhere(keys.iter().map(|(key, by)| (key.as_slice(), *by)));
            }
        }
    }
}

/// Waits until the other nodes know this node's interests of this `version`.
pub(crate) async fn told(worker: &Worker, version: u64) {
    let (cluster, subscribers) = (&worker.state.cluster, &worker.state.remote_subscribers);
    let told = async {
        loop {
            // Do not wait for a node that fell silent.
            let map = cluster.map();
            tokio::select! {
                () = poll_fn(|task| subscribers.poll_told(version, |node| map.serves(node), task)) => return,
                () = cluster.newer(map.version) => {}
            }
        }
    };
    let _ = timeout(INTEREST_TIMEOUT, told).await;
}

/// Registers a peer as a subscriber, or updates its interests.
pub(crate) fn listen(
    worker: &Rc<Worker>,
    subscriber: &mut Option<Arc<RemoteSubscriber>>,
    sender: &Sender,
    frame: &Frame,
) {
    // The channels follow the interest.
    let Ok((interest, channels)) = postcard::take_from_bytes::<Interest>(&frame.payload) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    let state = &worker.state;
    let subscriber = subscriber.get_or_insert_with(|| {
        let subscriber = state.remote_subscribers.open(sender.peer().node, &state.tracking);
        spawn_local(speak(Arc::clone(&subscriber), sender.clone()));
        subscriber
    });
    state.remote_subscribers.set(subscriber, &interest, &state.tracking);
    state
        .remote_subscribers
        .set_channels(subscriber, postcard::from_bytes(channels).unwrap_or(PartitionSet::ALL));
    sender.reply(frame.id, &[]);
}

/// Sends a subscriber its notifications.
async fn speak(subscriber: Arc<RemoteSubscriber>, sender: Sender) {
    while let Some(notifications) = poll_fn(|task| subscriber.poll(task)).await {
        // Send pieces that fit into a frame.
        for notifications in notifications.chunks(1024) {
            let sent = match postcard::to_stdvec(notifications) {
                Ok(bytes) => sender.send(kind::HEARD, &bytes).await.is_ok(),
                Err(_) => false,
            };
            if !sent {
                return sender.close();
            }
        }
    }
    sender.close();
}

/// Removes a subscriber whose link has ended.
pub(crate) fn close(worker: &Worker, subscriber: &Arc<RemoteSubscriber>) {
    worker.state.remote_subscribers.close(subscriber, &worker.state.tracking);
}
