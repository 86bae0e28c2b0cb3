//! Clients that write and publish, alone or in pipelines.
//!
//! Each request has a number. It appends that to lists, which thus record the order of their writes, or sets a key of its
//! own, which causes a keyspace event. The text of a message is `name#number`, and tells where to find its write.

use std::collections::BTreeSet;

use fastrand::Rng;
use shoal_testkit::Value;

use super::checker::Outcome;
use super::checker::messages::{Message, MessageId, Topic};
use super::{Run, Stage};
use crate::applications::messages::shapes::Shape;
use crate::harness::asking::ask;
use crate::harness::text;
use crate::histories::driver::{Role, rest};
use crate::histories::nodes::NODES;

const PUBLISHERS: usize = 6;
const LISTS: usize = 12;
/// So many of the lists get most writes.
const HOT_LISTS: usize = 2;

pub(super) fn start(run: &Run) {
    for number in 0..PUBLISHERS {
        run.spawn(Role::Worker, move |stage, rng| publish(stage, number % NODES, rng));
    }
}

/// The number of the request that has sent a message with this text.
pub fn number_in(text: &str) -> u64 {
    text.rsplit('#').next().and_then(|number| number.parse().ok()).expect("a publisher's text")
}

/// A request that returns nil unless the write of the message with this text has taken effect.
pub fn proof_of(text: &str) -> Option<String> {
    match text.split_once('#')? {
        ("nothing", _) => None,
        (list, number) if list.starts_with("list:") => Some(format!("LPOS {list} {number} RANK -1")),
        _ => Some(format!("GET {text}")),
    }
}

/// Commands that take effect together.
struct Request {
    shape: Shape,
    lines: Vec<String>,
    messages: Vec<MessageId>,
}

impl Request {
    fn plain(line: String, message: MessageId) -> Request {
        Request { shape: Shape::Plain, lines: vec![line], messages: vec![message] }
    }
}

fn draw(number: u64, rng: &mut Rng) -> Vec<Request> {
    let (topic, publish) =
        if rng.u8(..4) == 0 { (Topic::Shard, "SPUBLISH shard") } else { (Topic::Channel, "PUBLISH news") };
    let message = (number, topic);
    match rng.u8(..6) {
        0 => vec![Request::plain(format!("{publish} nothing#{number}"), message)],
        1 => vec![
            Request::plain(format!("SET key#{number} 1"), (number, Topic::Event)),
            Request::plain(format!("{publish} key#{number}"), message),
        ],
        _ => vec![transaction(publish, message, rng)],
    }
}

fn transaction(publish: &str, message @ (number, _): MessageId, rng: &mut Rng) -> Request {
    let choice = if rng.bool() { HOT_LISTS } else { LISTS };
    let lists: BTreeSet<usize> = (0..rng.usize(1..4)).map(|_| rng.usize(..choice)).collect();
    let mut keys: Vec<String> = lists.iter().map(|list| format!("list:{list}")).collect();
    rng.shuffle(&mut keys);
    let mut commands: Vec<String> = keys.iter().map(|key| format!("RPUSH {key} {number}")).collect();
    // Also a message that is published first must not be heard before the writes can be read.
    commands.insert(rng.usize(..=keys.len()), format!("{publish} {}#{number}", keys[0]));
    let mut messages = vec![message];
    if rng.u8(..3) == 0 {
        let key = format!("{{{}}}#{number}", keys[0]);
        commands.push(format!("SET {key} 1"));
        keys.push(key);
        messages.push((number, Topic::Event));
    }
    let shape = if rng.bool() { Shape::Multi } else { rng.choice(Shape::ATOMIC).expect("there are some") };
    Request { shape, lines: shape.lines(&keys, &commands), messages }
}

fn publish(stage: &Stage, node: usize, rng: &mut Rng) -> Option<()> {
    let mut connection = stage.connect(node)?;
    let publisher = stage.number();
    let mut place = 0;
    while stage.runs(Role::Worker) {
        rest(rng, 40);
        let count = if rng.bool() { 1 } else { rng.usize(2..6) };
        let requests: Vec<Request> = (0..count).flat_map(|_| draw(stage.number(), rng)).collect();
        if requests[0].shape == Shape::Multi && rng.u8(..8) == 0 {
            // Other publishers abort some of these transactions.
            connection.round_trip("WATCH list:0")?;
        }
        let lines: Vec<&String> = requests.iter().flat_map(|request| &request.lines).collect();
        let sent_us = stage.now_us();
        let mut is_open = connection.send(&lines).is_some();
        for Request { shape, lines, messages } in requests {
            let reply = if is_open { connection.last_of(lines.len()) } else { None };
            is_open = reply.is_some();
            let outcome = match reply {
                None => Outcome::Unknown,
                Some(Value::NullArray) => Outcome::Aborted,
                Some(_) => Outcome::Done,
            };
            for id @ (_, topic) in messages {
                let is_plain_write = shape == Shape::Plain && topic == Topic::Event;
                let has_write = is_plain_write || shape != Shape::Plain;
                let message = Message { node, shape, publisher, place, has_write, sent_us, outcome };
                stage.history().messages.insert(id, message);
                place += 1;
            }
        }
        if !is_open {
            return None;
        }
    }
    Some(())
}

/// Records which writes have taken effect.
pub(super) fn read_effects(stage: &Stage) {
    let mut client = stage.observer();
    let mut numbers =
        |line: &str| Vec::from_iter(ask(&mut client, line).items().iter().map(|it| number_in(&text(it))));
    let mut writes: Vec<_> = (0..LISTS).map(|list| numbers(&format!("LRANGE list:{list} 0 -1"))).collect();
    writes.extend(numbers("KEYS key#*").into_iter().map(|number| vec![number]));
    stage.history().writes = writes;
}
