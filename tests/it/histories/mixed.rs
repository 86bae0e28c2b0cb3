//! Clients append to lists and read them, increment counters, push to queues and wait for them, and pop from sets, partly in
//! scripts that span nodes.
//!
//! An acknowledged operation must have happened exactly once, and one with an unknown outcome at most once. `checker.rs`
//! judges the lists.

use std::collections::HashSet;

use fastrand::Rng;
use shoal_testkit::Value;

use super::campaign::{self, Faults};
use super::checker::{self, Element, End, Operation, Outcome, Step};
use super::connection::Connection;
use super::driver::{Role, Run, Stage, Workload, count, rest};
use super::nodes::{Fault, NODES, Setup};
use super::serializable::elements;
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;

const WORKERS: usize = 6;
const CONSUMERS: usize = 3;
/// Number of keys of each kind.
const KEYS: usize = 4;
/// Its two keys are usually on different nodes.
const SCRIPT: &str = "redis.call('incr', KEYS[2]) return redis.call('rpush', KEYS[1], ARGV[1])";

#[derive(Clone)]
struct Mixed;

#[derive(Default, Debug)]
struct History {
    lists: Vec<Operation>,
    reads: usize,
    counters: [Counter; KEYS],
    queues: Pool,
    sets: Pool,
}

#[derive(Default, Debug)]
struct Counter {
    sent: i64,
    acknowledged: i64,
    replies: HashSet<i64>,
}

/// Keys whose elements are taken in any order.
#[derive(Default, Debug)]
struct Pool {
    acknowledged: Vec<Element>,
    taken: Vec<Element>,
    /// Pops without a reply, each of which may have removed an element.
    unknown_pops: usize,
}

impl Pool {
    fn note_pop(&mut self, reply: Option<Value>) -> Option<()> {
        match &reply {
            None => self.unknown_pops += 1,
            Some(Value::NullArray | Value::NullBulk) => {}
            Some(reply) => self.taken.push(count(reply.items().last().unwrap_or(reply)) as Element),
        }
        reply.map(drop)
    }

    fn check(&self, name: &str, left: impl Iterator<Item = Element>) {
        let mut found = HashSet::new();
        for element in self.taken.iter().copied().chain(left) {
            assert!(found.insert(element), "{name}: {element} was there twice");
        }
        let lost = Vec::from_iter(self.acknowledged.iter().filter(|element| !found.contains(element)));
        assert!(
            lost.len() <= self.unknown_pops,
            "{name}: {} unknown pops, but lost: {lost:?}",
            self.unknown_pops
        );
    }
}

impl Workload for Mixed {
    type History = History;

    fn start(run: &Run<Self>) {
        for client in 0..WORKERS + CONSUMERS {
            let act = if client < WORKERS { work } else { consume };
            run.spawn(Role::Worker, move |stage, rng| {
                let mut connection = stage.connect(rng.usize(..NODES))?;
                while stage.runs(Role::Worker) && rng.u32(..500) > 0 {
                    act(stage, &mut connection, rng)?;
                }
                Some(())
            });
        }
    }

    fn progress(history: &History) -> Vec<(Option<usize>, usize)> {
        vec![(None, history.reads), (None, history.queues.taken.len()), (None, history.sets.taken.len())]
    }

    fn check(run: &Run<Self>, _: &Cluster) {
        let stage = &run.stage;
        let history = stage.history();
        let read = |line: String| elements(&ask(&mut stage.observer(), &line)).expect("elements");
        let lists = (0..KEYS).map(|key| (key, read(format!("LRANGE list{key} 0 -1")))).collect();
        for anomaly in checker::check(&history.lists, &End { lists, ..End::default() }) {
            stage.report(anomaly.kind, anomaly.lines.join("\n"));
        }
        history.queues.check("queues", (0..KEYS).flat_map(|key| read(format!("LRANGE queue{key} 0 -1"))));
        history.sets.check("sets", (0..KEYS).flat_map(|key| read(format!("SMEMBERS set{key}"))));
        for (key, counter) in history.counters.iter().enumerate() {
            let stored = count(&ask(&mut stage.observer(), &format!("GET count{key}")));
            let allowed = counter.acknowledged..=counter.sent;
            assert!(allowed.contains(&stored), "count{key} is {stored}, not of {allowed:?}");
        }
        // Even the node that has the fault refuses nothing.
        stage.timeline.forbid(|broken| broken.cause.is_refusal());
    }
}

fn work(stage: &Stage<Mixed>, connection: &mut Connection, rng: &mut Rng) -> Option<()> {
    rest(rng, 5);
    let key = rng.usize(..KEYS);
    let element = stage.number();
    let sent_us = stage.now_us();
    let note = |step, outcome| {
        let answered_us = stage.now_us();
        let operation = Operation {
            note: String::new(),
            steps: vec![step],
            follows: Vec::new(),
            sent_us,
            answered_us,
            outcome,
        };
        stage.history().lists.push(operation);
    };
    let mut append = |line: String| {
        let len = connection.round_trip(&line).map(|reply| count(&reply) as usize);
        note(Step::Append { list: key, element, len }, len.map_or(Outcome::Unknown, |_| Outcome::Done));
        len.map(drop)
    };
    match rng.u32(..100) {
        0..20 => append(format!("RPUSH list{key} {element}"))?,
        20..35 => {
            let counter = rng.usize(..KEYS);
            stage.history().counters[counter].sent += 1;
            append(format!("EVAL \"{SCRIPT}\" 2 list{key} count{counter} {element}"))?;
            stage.history().counters[counter].acknowledged += 1;
        }
        35..55 => {
            let seen = elements(&connection.round_trip(&format!("LRANGE list{key} 0 -1"))?).expect("a list");
            note(Step::Read { list: key, seen: Some(seen) }, Outcome::Done);
            stage.history().reads += 1;
        }
        55..70 => {
            stage.history().counters[key].sent += 1;
            let reply = count(&connection.round_trip(&format!("INCR count{key}"))?);
            let counter = &mut stage.history().counters[key];
            counter.acknowledged += 1;
            assert!(counter.replies.insert(reply), "INCR count{key} has returned {reply} twice");
        }
        70..85 => {
            connection.round_trip(&format!(
                "{} queue{key} {element}",
                if rng.bool() { "RPUSH" } else { "LPUSH" }
            ))?;
            stage.history().queues.acknowledged.push(element);
        }
        85..95 => {
            connection.round_trip(&format!("SADD set{key} {element}"))?;
            stage.history().sets.acknowledged.push(element);
        }
        _ => {
            let reply = connection.round_trip(&format!("SPOP set{key}"));
            stage.history().sets.note_pop(reply)?;
        }
    }
    Some(())
}

/// Waits for queues on one or several nodes.
fn consume(stage: &Stage<Mixed>, connection: &mut Connection, rng: &mut Rng) -> Option<()> {
    let first = rng.usize(..KEYS);
    let queues = Vec::from_iter((0..=rng.usize(..KEYS)).map(|at| format!("queue{}", (first + at) % KEYS)));
    let pop = if rng.bool() { "BLPOP" } else { "BRPOP" };
    let reply = connection.round_trip(&format!("{pop} {} 0.4", queues.join(" ")));
    stage.history().queues.note_pop(reply)
}

mod long {
    use super::*;

    #[test]
    fn replies_match_the_final_data_under_all_faults() {
        let due = &[Fault::Kill, Fault::Wipe, Fault::Pause, Fault::Stop, Fault::Move, Fault::Drain];
        // Its lists only grow, so a longer run would spend its time on reading them.
        campaign::run(Mixed, Setup::DEFAULT, Faults::Drawn { due, more: &[], seconds: 0 });
    }

    #[test]
    fn replies_of_gateways_match_the_final_data_under_all_faults() {
        let due = &[Fault::Kill, Fault::Replace, Fault::Hang, Fault::Stop, Fault::Move];
        campaign::run(Mixed, Setup::GATEWAYS, Faults::Drawn { due, more: &[], seconds: 0 });
    }
}
