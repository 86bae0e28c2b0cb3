//! A subscriber gets each message once, in order and after its write, up to the point at which it is closed.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Anomaly, History, Kind, Outcome};
use crate::applications::messages::shapes::Shape;
use crate::histories::connection::RETURN_US;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Topic {
    Channel,
    Shard,
    Event,
}

/// The number of a request, which sends at most one message of each topic.
pub type MessageId = (u64, Topic);

#[derive(Debug)]
pub struct Message {
    pub node: usize,
    pub shape: Shape,
    /// The number of its connection.
    pub publisher: u64,
    /// How many messages that connection has sent before.
    pub place: usize,
    /// Whether it is one atomic step with a write.
    pub has_write: bool,
    pub sent_us: u64,
    pub outcome: Outcome,
}

/// One connection of a subscriber.
#[derive(Default, Debug)]
pub struct Subscription {
    pub node: usize,
    pub confirmed_us: BTreeMap<Topic, u64>,
    pub received: Vec<MessageId>,
    pub is_closed: bool,
}

/// For each request that took effect, its keys, each with the request's position among the writes of that key.
type Effects = HashMap<u64, BTreeMap<usize, usize>>;

pub fn check(history: &History) -> Vec<Anomaly> {
    let mut found = Vec::new();
    let mut effects = Effects::new();
    for (key, numbers) in history.writes.iter().enumerate() {
        for (position, number) in numbers.iter().enumerate() {
            if effects.entry(*number).or_default().insert(key, position).is_some() {
                found.push(Kind::WrongEffect.of(format!("request {number} ran twice")));
            }
        }
    }
    for (id, message) in &history.messages {
        let is_known = message.has_write && message.outcome != Outcome::Unknown;
        if is_known && effects.contains_key(&id.0) != (message.outcome == Outcome::Done) {
            found.push(Kind::WrongEffect.of(describe(history, *id)));
        }
    }
    for (id, is_seen) in &history.reads_on_receipt {
        // A plain PUBLISH also runs if the SET before it has failed.
        let is_bound = history.messages.get(id).is_some_and(|it| it.has_write || it.outcome == Outcome::Done);
        if is_bound && !is_seen {
            found.push(Kind::HeardEarly.of(describe(history, *id)));
        }
    }
    for (index, subscription) in history.subscriptions.iter().enumerate() {
        for (kind, id) in check_subscription(history, &effects, subscription) {
            let node = subscription.node;
            found
                .push(kind.of(format!("{}, for subscription {index} at node {node}", describe(history, id))));
        }
    }
    found
}

fn describe(history: &History, id: MessageId) -> String {
    match history.messages.get(&id) {
        Some(Message { node, shape, sent_us, outcome, .. }) => {
            format!("{id:?}, sent by {shape:?} to node {node} at {sent_us}, {outcome:?}")
        }
        None => format!("{id:?}, never sent"),
    }
}

/// Whether the node of `message` may have been down for the others while its pipeline ran. They do not wait for its order then.
fn spans_pause(history: &History, message: &Message) -> bool {
    let own = history.messages.values().filter(|other| other.publisher == message.publisher);
    let next_us = own.map(|other| other.sent_us).find(|sent_us| *sent_us > message.sent_us);
    history.incidents.iter().any(|incident| {
        incident.fault.is_absence()
            && incident.node == message.node
            && message.sent_us < incident.ended_us + RETURN_US
            && next_us.is_none_or(|next_us| next_us > incident.began_us)
    })
}

/// Whether any of the messages that were `heard` should have come after the one with this `id`, by the order of their connection.
/// The subscriber's own `node` has no excuse in a pause, as it must close its subscribers.
fn is_overtaken(history: &History, id: MessageId, node: usize, heard: &[MessageId]) -> bool {
    let message = &history.messages[&id];
    heard.iter().filter_map(|id| history.messages.get(id)).any(|other| {
        let is_excused =
            || other.sent_us == message.sent_us && node != message.node && spans_pause(history, message);
        other.publisher == message.publisher && other.place > message.place && !is_excused()
    })
}

fn check_subscription(
    history: &History,
    effects: &Effects,
    subscription: &Subscription,
) -> Vec<(Kind, MessageId)> {
    let mut found = Vec::new();
    let mut heard = HashSet::new();
    // For each publisher, how many of its messages should have come by now.
    let mut due = HashMap::<u64, usize>::new();
    // For each key, the position of the latest write that has been heard of.
    let mut latest = HashMap::<usize, usize>::new();
    for (at, &id) in subscription.received.iter().enumerate() {
        if !heard.insert(id) {
            found.push((Kind::HeardTwice, id));
            continue;
        }
        let effect = effects.get(&id.0);
        let Some(message) = history.messages.get(&id).filter(|it| !it.has_write || effect.is_some()) else {
            found.push((Kind::Phantom, id));
            continue;
        };
        let due = due.entry(message.publisher).or_default();
        if message.outcome == Outcome::Done
            && message.place < *due
            && is_overtaken(history, id, subscription.node, &subscription.received[..at])
        {
            found.push((Kind::PublisherOrder, id));
        }
        *due = message.place.max(*due);
        for (&key, &position) in effect.into_iter().flatten() {
            let latest = latest.entry(key).or_default();
            if position < *latest {
                found.push((Kind::KeyOrder, id));
            }
            *latest = position.max(*latest);
        }
    }
    for (&id, message) in &history.messages {
        let (number, topic) = &id;
        // A request that was sent before the confirmation may have run before it, however late its reply.
        let was_subscribed =
            subscription.confirmed_us.get(topic).is_some_and(|at_us| *at_us < message.sent_us);
        if !was_subscribed || heard.contains(&id) {
            continue;
        }
        let is_acknowledged = message.outcome == Outcome::Done;
        let has_run = is_acknowledged || (message.has_write && effects.contains_key(number));
        if has_run && !subscription.is_closed {
            found.push((Kind::Missed, id));
        } else if is_acknowledged
            && due.get(&message.publisher).is_some_and(|due| message.place < *due)
            && is_overtaken(history, id, subscription.node, &subscription.received)
        {
            found.push((Kind::Gap, id));
        }
    }
    found
}
