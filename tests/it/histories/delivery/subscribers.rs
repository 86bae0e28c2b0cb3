//! Subscribers of each kind at each node, which subscribe again when they are closed.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use fastrand::Rng;
use shoal_testkit::Value;

use super::checker::messages::{MessageId, Subscription, Topic};
use super::publishers::{number_in, proof_of};
use super::{Run, Stage};
use crate::harness::text;
use crate::histories::driver::Role;
use crate::histories::nodes::NODES;

const KINDS: [&[&str]; 5] = [
    &["SUBSCRIBE news"],
    &["PSUBSCRIBE n*"],
    &["SSUBSCRIBE shard"],
    &["PSUBSCRIBE __keyevent@*:set"],
    &["SUBSCRIBE news", "SSUBSCRIBE shard", "SUBSCRIBE __keyevent@0__:set"],
];

/// A message that has just arrived, and the request that reads its write.
type Receipt = (MessageId, String);

pub(super) fn start(run: &Run) {
    // Reads wait during a failover. They have their own threads, so that a subscriber notices at once when it is closed.
    let readers: [SyncSender<Receipt>; NODES] = std::array::from_fn(|node| {
        let (reader, receipts) = sync_channel(0);
        run.spawn(Role::Listener, move |stage, _| read(stage, node, &receipts));
        reader
    });
    for node in 0..NODES {
        for lines in KINDS {
            let readers = readers.clone();
            run.spawn(Role::Listener, move |stage, rng| listen(stage, node, lines, &readers, rng));
        }
    }
}

fn topic_of(channel: &Value) -> Topic {
    match text(channel).as_str() {
        "news" | "n*" => Topic::Channel,
        "shard" => Topic::Shard,
        _ => Topic::Event,
    }
}

fn listen(
    stage: &Stage,
    node: usize,
    lines: &[&str],
    readers: &[SyncSender<Receipt>],
    rng: &mut Rng,
) -> Option<()> {
    let mut connection = stage.connect(node)?.listening();
    connection.round_trip(&format!("HELLO {}", rng.u8(2..=3)))?;
    connection.send(lines)?;
    let index = {
        let subscriptions = &mut stage.history().subscriptions;
        subscriptions.push(Subscription { node, ..Subscription::default() });
        subscriptions.len() - 1
    };
    let mut unconfirmed = lines.len();
    while stage.runs(Role::Listener) {
        let next = if unconfirmed > 0 {
            connection.receive().map(Some)
        } else {
            connection.poll(Duration::from_millis(100))
        };
        let Some(next) = next else {
            stage.history().subscriptions[index].is_closed = true;
            return None;
        };
        let Some(push) = next else { continue };
        let [.., channel, last] = push.items() else { panic!("{push} is no message") };
        if last.int().is_some() {
            unconfirmed -= 1;
            stage.history().subscriptions[index].confirmed_us.insert(topic_of(channel), stage.now_us());
            continue;
        }
        let id = (number_in(&text(last)), topic_of(channel));
        if let Some(proof) = proof_of(&text(last)) {
            // A busy reader leaves this one out, as a late read would prove nothing.
            let _ = readers[rng.usize(..NODES)].try_send((id, proof));
        }
        stage.history().subscriptions[index].received.push(id);
    }
    Some(())
}

fn read(stage: &Stage, node: usize, receipts: &Receiver<Receipt>) -> Option<()> {
    let mut connection = stage.connect(node)?;
    for (id, proof) in receipts {
        let is_seen = connection.round_trip(&proof)? != Value::NullBulk;
        stage.history().reads_on_receipt.push((id, is_seen));
    }
    Some(())
}
