//! Checks histories of lists, counters, queues and sets, as seen by many clients while nodes are repeatedly
//! killed, lose their disks, pause, shut down and are drained.
//!
//! Clients of all nodes append to lists and read them, increment counters, push to queues and wait for them,
//! and pop from sets, partly in scripts that span nodes. Their replies are compared with the final state:
//! acknowledged operations must have happened exactly once, rejected ones not at all, and those with an
//! unknown outcome at most once. Every read of a list must return a prefix of the final list that contains
//! everything acknowledged before.
//!
//! The faults are derived from a seed, which `SHOAL_HISTORY_SEED` can set; their timing relative to the
//! clients' requests is not reproducible. `serializable.rs` checks the order of transactions under the same faults,
//! and `delivery.rs` checks messages, invalidations and jobs.

mod checker;
mod delivery;
mod nodes;
mod serializable;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::{TempDir, Value};

use shoal::cluster::lease::LEASE_MS;

use nodes::{Fault, Node, PATIENCE, await_whole};

const FAULTS: usize = 6;
const WORKERS: usize = 6;
const CONSUMERS: usize = 3;
/// Number of keys of each kind.
const KEYS: usize = 4;

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Done,
    Refused,
    Unknown,
}

/// An element that was added to a key.
struct Put {
    key: String,
    element: String,
    asked: Instant,
    answered: Instant,
    outcome: Outcome,
}

/// An element that was requested.
struct Taken {
    element: Option<String>,
    outcome: Outcome,
}

struct Read {
    key: String,
    asked: Instant,
    elements: Vec<String>,
}

#[derive(Default)]
struct History {
    appended: Vec<Put>,
    read: Vec<Read>,
    /// For counters: the result of INCR, if known.
    counted: Vec<(String, Outcome, Option<i64>)>,
    pushed: Vec<Put>,
    popped: Vec<Taken>,
    added: Vec<Put>,
    drawn: Vec<Taken>,
    /// Errors that say that nothing was done but are not caused by a stopping node.
    wrong: Vec<String>,
}

fn text(value: &Value) -> Option<String> {
    value.text().map(|text| String::from_utf8_lossy(text).into_owned())
}

fn texts(value: &Value) -> Vec<String> {
    value.items().iter().filter_map(text).collect()
}

/// A client that reconnects to another node when it loses its connection.
struct Caller {
    rng: fastrand::Rng,
    nodes: Vec<SocketAddr>,
    client: Option<Client>,
    history: Arc<Mutex<History>>,
}

impl Caller {
    fn call(&mut self, request: &[&str]) -> (Outcome, Value) {
        let nothing = Value::NullBulk;
        if self.client.is_none() || self.rng.u32(..500) == 0 {
            self.client = Client::connect(self.nodes[self.rng.usize(..self.nodes.len())]).ok();
        }
        let Some(client) = &mut self.client else {
            std::thread::sleep(Duration::from_millis(10));
            return (Outcome::Refused, nothing);
        };
        let reply = client.send(request).and_then(|()| client.recv_within(PATIENCE));
        let reply = match reply {
            Ok(Some(reply)) => reply,
            Ok(None) | Err(_) => {
                self.client = None;
                return (Outcome::Unknown, nothing);
            }
        };
        if !reply.is_error() {
            return (Outcome::Done, reply);
        }
        let said = reply.to_string();
        if said.starts_with("-UNKNOWN ") {
            return (Outcome::Unknown, nothing);
        }
        self.note(|history| history.wrong.push(format!("{request:?}: {said}")));
        (Outcome::Refused, nothing)
    }

    fn note(&self, what: impl FnOnce(&mut History)) {
        what(&mut self.history.lock().expect("nobody panics"));
    }

    fn key(&mut self, kind: &str) -> String {
        format!("{kind}{}", self.rng.usize(..KEYS))
    }

    /// Adds an element to a key.
    fn put(&mut self, key: String, element: &str, request: &[&str]) -> Put {
        let asked = Instant::now();
        let (outcome, _) = self.call(request);
        Put { key, element: element.to_owned(), asked, answered: Instant::now(), outcome }
    }

    fn work(mut self, number: usize, stop: &AtomicBool) {
        for turn in 0.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            self.act(&format!("{number}:{turn}"));
            std::thread::sleep(Duration::from_micros(self.rng.u64(..4000)));
        }
    }

    fn act(&mut self, element: &str) {
        match self.rng.u32(..100) {
            0..20 => {
                let key = self.key("list");
                let put = self.put(key.clone(), element, &["RPUSH", &key, element]);
                self.note(|history| history.appended.push(put));
            }
            20..35 => {
                // The two keys are usually on different nodes.
                let (key, counter) = (self.key("list"), self.key("count"));
                let script = "redis.call('incr', KEYS[2]) return redis.call('rpush', KEYS[1], ARGV[1])";
                let put = self.put(key.clone(), element, &["EVAL", script, "2", &key, &counter, element]);
                self.note(|history| {
                    history.counted.push((counter, put.outcome, None));
                    history.appended.push(put);
                });
            }
            35..55 => {
                let (key, asked) = (self.key("list"), Instant::now());
                if let (Outcome::Done, reply) = self.call(&["LRANGE", &key, "0", "-1"]) {
                    let read = Read { key, asked, elements: texts(&reply) };
                    self.note(|history| history.read.push(read));
                }
            }
            55..70 => {
                let key = self.key("count");
                let (outcome, reply) = self.call(&["INCR", &key]);
                self.note(|history| history.counted.push((key, outcome, reply.int())));
            }
            70..85 => {
                let (key, how) = (self.key("queue"), if self.rng.bool() { "RPUSH" } else { "LPUSH" });
                let put = self.put(key.clone(), element, &[how, &key, element]);
                self.note(|history| history.pushed.push(put));
            }
            85..95 => {
                let key = self.key("set");
                let put = self.put(key.clone(), element, &["SADD", &key, element]);
                self.note(|history| history.added.push(put));
            }
            _ => {
                let key = self.key("set");
                let (outcome, reply) = self.call(&["SPOP", &key]);
                let element = text(&reply);
                self.note(|history| history.drawn.push(Taken { element, outcome }));
            }
        }
    }

    /// Waits for queues on one or several nodes.
    fn consume(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let first = self.rng.usize(..KEYS);
            let queues: Vec<String> =
                (0..=self.rng.usize(..KEYS)).map(|at| format!("queue{}", (first + at) % KEYS)).collect();
            let mut request = vec![if self.rng.bool() { "BLPOP" } else { "BRPOP" }];
            request.extend(queues.iter().map(String::as_str));
            request.push("0.4");
            let (outcome, reply) = self.call(&request);
            let element = texts(&reply).pop();
            self.note(|history| history.popped.push(Taken { element, outcome }));
        }
    }
}

/// Compares a history with the final state and returns the violations.
fn judge(history: &History, end: &mut dyn FnMut(&[&str]) -> Value) -> Vec<String> {
    let mut wrong = Vec::new();
    for number in 0..KEYS {
        judge_list(history, &format!("list{number}"), end, &mut wrong);
        judge_counter(history, &format!("count{number}"), end, &mut wrong);
    }
    let mut left: BTreeMap<&str, Vec<String>> = BTreeMap::from([("queue", Vec::new()), ("set", Vec::new())]);
    for number in 0..KEYS {
        left.entry("queue").or_default().extend(texts(&end(&[
            "LRANGE",
            &format!("queue{number}"),
            "0",
            "-1",
        ])));
        left.entry("set").or_default().extend(texts(&end(&["SMEMBERS", &format!("set{number}")])));
    }
    judge_taken("queues", &history.pushed, &history.popped, &left["queue"], &mut wrong);
    judge_taken("sets", &history.added, &history.drawn, &left["set"], &mut wrong);
    wrong
}

fn judge_list(history: &History, key: &str, end: &mut dyn FnMut(&[&str]) -> Value, wrong: &mut Vec<String>) {
    let all = texts(&end(&["LRANGE", key, "0", "-1"]));
    let places: HashMap<&str, usize> = all.iter().enumerate().map(|(at, element)| (&**element, at)).collect();
    if places.len() != all.len() {
        wrong.push(format!("{key}: something was appended twice"));
    }
    let mut acknowledged: Vec<(Instant, usize)> = Vec::new();
    for put in history.appended.iter().filter(|put| put.key == key) {
        match (put.outcome, places.get(&*put.element)) {
            (Outcome::Done, None) => wrong.push(format!("{key}: {} is lost", put.element)),
            (Outcome::Refused, Some(_)) => {
                wrong.push(format!("{key}: {} was refused and is there", put.element))
            }
            (Outcome::Done, Some(at)) => acknowledged.push((put.answered, *at)),
            _ => {}
        }
    }
    acknowledged.sort_unstable();
    // For each moment, the last position acknowledged before it.
    let mut last = 0;
    let reached: Vec<(Instant, usize)> = acknowledged
        .into_iter()
        .map(|(at, place)| {
            last = last.max(place + 1);
            (at, last)
        })
        .collect();
    let known_before = |moment: Instant| {
        let before = reached.partition_point(|(at, _)| *at < moment);
        before.checked_sub(1).map_or(0, |at| reached[at].1)
    };
    for read in history.read.iter().filter(|read| read.key == key) {
        if !all.starts_with(&read.elements) {
            wrong.push(format!(
                "{key}: {} elements were read that are no beginning of it",
                read.elements.len()
            ));
        } else if read.elements.len() < known_before(read.asked) {
            wrong.push(format!("{key}: {} elements were read, more were acknowledged", read.elements.len()));
        }
    }
    for put in history.appended.iter().filter(|put| put.key == key && put.outcome == Outcome::Done) {
        if places.get(&*put.element).is_some_and(|at| *at < known_before(put.asked)) {
            wrong.push(format!("{key}: {} stands before what was acknowledged earlier", put.element));
        }
    }
}

fn judge_counter(
    history: &History,
    key: &str,
    end: &mut dyn FnMut(&[&str]) -> Value,
    wrong: &mut Vec<String>,
) {
    let count: i64 = text(&end(&["GET", key])).map_or(0, |count| count.parse().expect("a number"));
    let of = |wanted: Outcome| {
        history.counted.iter().filter(move |(other, outcome, _)| other == key && *outcome == wanted)
    };
    let (done, unknown) = (of(Outcome::Done).count() as i64, of(Outcome::Unknown).count() as i64);
    if !(done..=done + unknown).contains(&count) {
        wrong.push(format!("{key} is {count}: {done} were acknowledged, {unknown} are unknown"));
    }
    let mut seen = HashSet::new();
    if !of(Outcome::Done).filter_map(|(_, _, answer)| *answer).all(|answer| seen.insert(answer)) {
        wrong.push(format!("{key}: INCR has answered the same twice"));
    }
}

fn judge_taken(what: &str, put: &[Put], taken: &[Taken], left: &[String], wrong: &mut Vec<String>) {
    let mut times: HashMap<&str, usize> = HashMap::new();
    let found = taken.iter().filter_map(|taken| taken.element.as_deref());
    found.chain(left.iter().map(String::as_str)).for_each(|element| *times.entry(element).or_default() += 1);
    for (element, times) in times.iter().filter(|(_, times)| **times > 1) {
        wrong.push(format!("{what}: {element} was there {times} times"));
    }
    let is_there = |put: &&Put| times.contains_key(&*put.element);
    for put in put.iter().filter(|put| put.outcome == Outcome::Refused).filter(is_there) {
        wrong.push(format!("{what}: {} was refused and is there", put.element));
    }
    // A client that requested an element and got no reply may have removed one.
    let unknown = taken.iter().filter(|taken| taken.outcome == Outcome::Unknown).count();
    let lost = put.iter().filter(|put| put.outcome == Outcome::Done).filter(|put| !is_there(put)).count();
    if lost > unknown {
        wrong.push(format!("{what}: {lost} elements are lost, {unknown} may have been taken unheard"));
    }
}

/// The number in the environment variable `name`.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

#[test]
fn replies_match_the_final_data_under_all_faults() {
    let seed = setting("SHOAL_HISTORY_SEED", 1);
    let mut rng = fastrand::Rng::with_seed(seed);
    let base = TempDir::new().expect("a directory");
    let mut nodes = nodes::start(&base, setting("SHOAL_HISTORY_LEASE_MS", LEASE_MS), None, &[]);

    let (stop, history) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(History::default())));
    let addrs: Vec<SocketAddr> = nodes.iter().map(|node| node.place.addr).collect();
    let threads: Vec<_> = (0..WORKERS + CONSUMERS)
        .map(|number| {
            let rng = fastrand::Rng::with_seed(seed << 8 | number as u64);
            let (nodes, history) = (addrs.clone(), Arc::clone(&history));
            let caller = Caller { rng, nodes, client: None, history };
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                if number < WORKERS { caller.work(number, &stop) } else { caller.consume(&stop) }
            })
        })
        .collect();
    let mut faults = Vec::new();
    for _ in 0..FAULTS {
        std::thread::sleep(Duration::from_millis(rng.u64(300..1000)));
        faults.push(Fault::any(&mut rng).cause(&mut rng, &mut nodes));
        await_whole(&nodes, &faults);
    }
    stop.store(true, Ordering::Relaxed);
    threads.into_iter().for_each(|thread| thread.join().expect("it does not panic"));

    let history = history.lock().expect("nobody panics");
    let mut client = Client::connect(nodes[0].place.addr).expect("it runs");
    let mut wrong = judge(&history, &mut |request| client.call(request).expect("a reply"));
    wrong.extend(history.wrong.iter().cloned());
    println!("{faults:?}: {} appended, {} popped", history.appended.len(), history.popped.len());
    let logs = || nodes.iter().map(Node::all_logged).collect::<String>();
    assert!(
        wrong.is_empty(),
        "seed {seed}, {faults:?}: {} faults: {:#?}{}",
        wrong.len(),
        &wrong[..wrong.len().min(20)],
        logs()
    );
    assert!(history.popped.iter().any(|taken| taken.element.is_some()) && !history.read.is_empty());
}
