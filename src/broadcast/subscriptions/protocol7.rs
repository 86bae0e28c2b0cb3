//! Pub/sub and client-side caching beside a node of link protocol 7.
//!
//! There, a node sends a summary of its subscriptions on the link that it has opened, and gets notifications back on that one.
//! Nothing is acknowledged or sent again. PUBLISH itself goes to all nodes (`engine/place/whole.rs`).

use crate::cluster::link::{CallError, Frame, Sender};
use crate::state::State;
use crate::state::pubsub::Kind;
use crate::state::pubsub::neighbour::{Neighbour, Opener};
use crate::state::pubsub::notice::{Item, Message, Notice};
use crate::state::pubsub::remote_subscribers::Summary;
use crate::state::transaction::encode;
use crate::transport::data::kind;
use serde::{Deserialize, Serialize};
use std::future::poll_fn;

/// The payload of [`kind::LISTEN`]. A set of channels may follow; without it, all are wanted.
#[derive(PartialEq, Serialize, Deserialize)]
struct Interest {
    events: bool,
    messages: bool,
    prefixes: Vec<Vec<u8>>,
}

/// The payload of [`kind::HEARD`] is a list of these.
#[derive(Serialize, Deserialize)]
enum Notification<'a> {
    Message { channel: &'a [u8], text: &'a [u8], is_shard: bool },
    Changed { key: &'a [u8], by: u64 },
    Broadcast(Vec<(Vec<u8>, u64)>),
    Replaced,
}

/// The items that a `frame` of `node` stands for.
pub(super) fn read(node: &Neighbour, frame: &Frame) -> postcard::Result<Vec<(Option<u64>, Item)>> {
    if frame.kind == kind::LISTEN {
        let (Interest { events, messages, prefixes }, _) = postcard::take_from_bytes(&frame.payload)?;
        node.sum_up(Summary { events, messages });
        return Ok(vec![(None, Item::Prefixes(prefixes))]);
    }
    let item = |notification| match notification {
        Notification::Message { channel, text, is_shard } => {
            let message =
                Message::published(if is_shard { Kind::Shard } else { Kind::Channel }, channel, text);
            Item::Notice(Notice { messages: vec![message], ..Notice::default() })
        }
        Notification::Changed { key, by } => Item::Changed(key.to_vec().into(), by),
        Notification::Broadcast(keys) => Item::Broadcast(keys),
        Notification::Replaced => Item::Replaced,
    };
    let all: Vec<Notification> = postcard::from_bytes(&frame.payload)?;
    Ok(all.into_iter().map(|notification| (None, item(notification))).collect())
}

/// Sends `node` what it understands of its items, until the link of `sender` ends or there is another one.
pub(super) async fn send(state: &State, node: &Neighbour, sender: &Sender) {
    let (seen, mut told) = (node.linked.get(), None);
    // It listens only to nodes that serve keys.
    if node.link_of(Opener::Neighbour).is_none() {
        node.sum_up(Summary { events: false, messages: true });
    }
    let mut last = 0;
    while tell_interest(state, node, &mut told).await.is_ok() {
        node.outbox.acknowledge(last);
        let batch = tokio::select! {
            biased;
            _ = sender.ended() => return,
            () = node.linked.wait_for(|now| now != seen) => return,
            batch = poll_fn(|task| node.outbox.poll_batch(task)) => batch,
        };
        last = batch.last;
        let all = Vec::from_iter(batch.items.iter().flat_map(|(_, parcel)| notifications(&parcel.item)));
        if let Some(listener) = node.link_of(Opener::Neighbour).filter(|_| !all.is_empty())
            && listener.send(kind::HEARD, &encode(&all)).await.is_err()
        {
            listener.close();
        }
    }
    node.outbox.acknowledge(last);
    sender.close();
}

/// Tells `node` what this node's clients want, if that is not what it was `told`.
async fn tell_interest(
    state: &State,
    node: &Neighbour,
    told: &mut Option<Interest>,
) -> Result<(), CallError> {
    let (events, prefixes) = (state.pubsub.hears_events(), state.tracking.own_prefixes());
    let interest = Interest { events, messages: !state.pubsub.is_empty(), prefixes };
    if let Some(sender) = node.link_of(Opener::This).filter(|_| told.as_ref() != Some(&interest)) {
        sender.request(kind::LISTEN, &encode(&interest)).await?;
        // Until now, it may have sent invalidations on an earlier link whose end it had not noticed.
        if told.replace(interest).is_none() {
            node.invalidate_all(state);
        }
    }
    Ok(())
}

fn notifications(item: &Item) -> Vec<Notification<'_>> {
    fn of_message(Message { kind, channel, text, .. }: &Message) -> Notification<'_> {
        Notification::Message { channel, text, is_shard: *kind == Kind::Shard }
    }
    match item {
        Item::Notice(notice) => notice.messages.iter().map(of_message).collect(),
        Item::Release(_, steps) => steps.iter().flat_map(|step| &step.messages).map(of_message).collect(),
        Item::Changed(key, by) => vec![Notification::Changed { key, by: *by }],
        Item::Broadcast(keys) => vec![Notification::Broadcast(keys.clone())],
        Item::Replaced | Item::Begin { has_missed: true } => vec![Notification::Replaced],
        _ => Vec::new(),
    }
}
