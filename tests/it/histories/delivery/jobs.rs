//! Producers, and consumers that block for their jobs and sometimes hang up.

use std::time::Duration;

use fastrand::Rng;
use shoal_testkit::Value;

use super::checker::jobs::{BrokenWait, Delivery, Job, Queue};
use super::{Run, Stage};
use crate::applications::messages::shapes::Shape;
use crate::harness::asking::ask;
use crate::harness::text;
use crate::histories::driver::{Role, rest};
use crate::histories::nodes::NODES;

/// The queues for which each kind of consumer waits.
const KINDS: [&[Queue]; 5] = [
    &[Queue::List(0)],
    &[Queue::List(1), Queue::List(2), Queue::List(0)],
    &[Queue::Moved],
    &[Queue::Sorted],
    &[Queue::Stream],
];
const QUEUES: [Queue; 6] =
    [Queue::List(0), Queue::List(1), Queue::List(2), Queue::Moved, Queue::Sorted, Queue::Stream];

fn key(queue: Queue) -> String {
    format!("jobs:{queue:?}")
}

pub(super) fn start(run: &Run) {
    ask(&mut run.stage.observer(), &format!("XGROUP CREATE {} workers 0 MKSTREAM", key(Queue::Stream)));
    // One for each queue, so that the others get jobs while one waits for a failover.
    for queue in QUEUES {
        run.spawn(Role::Worker, move |stage, rng| produce(stage, queue, rng));
    }
    for node in 0..NODES {
        for queues in KINDS {
            run.spawn(Role::Consumer, move |stage, rng| consume(stage, node, queues, rng));
        }
    }
}

/// Pushes a few jobs through any node.
fn produce(stage: &Stage, queue: Queue, rng: &mut Rng) -> Option<()> {
    // Consumers that vanish during this lull have no job on its way to them, and so excuse no loss.
    rest(rng, 600);
    let mut node = rng.usize(..NODES);
    // A hung node would soon hold all producers, and no job would be pushed while its consumers seem to wait.
    if stage.timeline.has_fault(node) {
        node = (node + 1) % NODES;
    }
    let mut connection = stage.connect(node)?;
    let key = key(queue);
    for _ in 0..rng.usize(1..20) {
        rest(rng, 20);
        let number = stage.number();
        let push = match queue {
            Queue::List(_) | Queue::Moved => format!("LPUSH {key} job#{number}"),
            Queue::Sorted => format!("ZADD {key} {number} job#{number}"),
            Queue::Stream => format!("XADD {key} * name job#{number}"),
        };
        let lines = rng.choice(Shape::ALL).expect("there are some").lines(&[&key], &[push]);
        let sent_us = stage.now_us();
        let reply = connection.send(&lines).and_then(|()| connection.last_of(lines.len()));
        stage.history().jobs.insert(number, Job { queue, sent_us, is_acknowledged: reply.is_some() });
        reply?;
    }
    Some(())
}

fn pop(queues: &[Queue], timeout_ms: u32) -> String {
    let keys = Vec::from_iter(queues.iter().copied().map(key)).join(" ");
    let seconds = f64::from(timeout_ms) / 1000.0;
    match queues[0] {
        Queue::List(_) => format!("BRPOP {keys} {seconds}"),
        Queue::Moved => format!("BLMOVE {keys} kept RIGHT LEFT {seconds}"),
        Queue::Sorted => format!("BZPOPMIN {keys} {seconds}"),
        Queue::Stream => format!("XREADGROUP GROUP workers me COUNT 1 BLOCK {timeout_ms} STREAMS {keys} >"),
    }
}

fn consume(stage: &Stage, node: usize, queues: &'static [Queue], rng: &mut Rng) -> Option<()> {
    let mut connection = stage.connect(node)?;
    while stage.runs(Role::Consumer) {
        // Short waits end while jobs arrive, and long ones outlast a failover.
        let timeout_ms = if rng.u8(..4) == 0 { 20 } else { 8000 };
        let mut wait = BrokenWait { node, queues, sent_us: stage.now_us(), ended_us: 0, has_hung_up: false };
        connection.send(&[pop(queues, timeout_ms)])?;
        let reply = if rng.u8(..15) == 0 {
            connection.poll(Duration::from_millis(rng.u64(..50)))
        } else {
            connection.receive().map(Some)
        };
        if let Some(Some(reply)) = &reply {
            let at_us = stage.now_us();
            stage.history().deliveries.extend(jobs_in(reply).into_iter().map(|job| Delivery { job, at_us }));
            continue;
        }
        drop(connection);
        wait.has_hung_up = reply.is_some();
        if wait.has_hung_up {
            // However busy the machine, the node has had a turn to notice once it has answered another client.
            let _ = stage.connect(node).and_then(|mut other| other.round_trip("PING"));
        }
        wait.ended_us = stage.now_us();
        stage.history().broken_waits.push(wait);
        return None;
    }
    Some(())
}

/// The numbers of the jobs anywhere in a reply.
fn jobs_in(reply: &Value) -> Vec<u64> {
    match text(reply).strip_prefix("job#") {
        Some(number) => vec![number.parse().expect("a number")],
        None => reply.items().iter().flat_map(jobs_in).collect(),
    }
}

/// Records which jobs are still queued, and which BLMOVE has kept.
pub(super) fn read_remains(stage: &Stage) {
    let mut client = stage.observer();
    for queue in QUEUES {
        let line = match queue {
            Queue::List(_) | Queue::Moved => format!("LRANGE {} 0 -1", key(queue)),
            Queue::Sorted => format!("ZRANGE {} 0 -1", key(queue)),
            Queue::Stream => format!("XREADGROUP GROUP workers last STREAMS {} >", key(queue)),
        };
        let queued = jobs_in(&ask(&mut client, &line));
        stage.history().queued.extend(queued);
    }
    stage.history().kept = jobs_in(&ask(&mut client, "LRANGE kept 0 -1"));
}
