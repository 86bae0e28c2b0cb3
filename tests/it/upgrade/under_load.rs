//! Three nodes of the previous release are replaced one by one while clients use all of them, and no client gets an error.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Value, memcache};

use super::{Seat, Stop, number, previous};
use crate::harness::cluster::{Cluster, SETTLES, signal};
use crate::harness::{BINARY, text};

const ACCOUNTS: usize = 12;
const QUEUES: usize = 4;
/// Number of jobs that go round in the queues.
const JOBS: i64 = 40;
const CLIENTS_PER_NODE: usize = 2;
/// How often every client does every kind of work in each mix of releases.
const ROUNDS: u64 = 4;

/// Why a piece of work has ended early.
enum Failure {
    Connection(io::Error),
    Wrong(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Connection(error)
    }
}

type Outcome<T = ()> = Result<T, Failure>;

/// A client's connections to its node.
struct User {
    number: usize,
    resp: Client,
    /// The connection for blocking requests.
    waiter: Client,
    memcached: memcache::Client,
    rng: fastrand::Rng,
    subscriber: Client,
    /// Its name in messages, which is new with each restart of its node.
    name: String,
    /// The number of the last message from each publisher.
    heard: BTreeMap<String, u64>,
}

/// A kind of work. Each that succeeds increments the counter with the given key once.
type Work = fn(&mut User, &str) -> Outcome;

const WORK: &[(&str, Work)] = &[
    ("plain", User::plain),
    ("multi", User::multi),
    ("watch", User::watch),
    ("declared", User::declared),
    ("undeclared", User::undeclared),
    ("audit", User::audit),
    ("pop", User::pop),
    ("lmove", User::lmove),
    ("publish", User::publish),
    ("rename", User::rename),
    ("msetnx", User::msetnx),
    ("sunionstore", User::sunionstore),
    ("memcached", User::memcached),
];

fn require(what: &str, found: impl ToString, expected: impl ToString) -> Outcome {
    let (found, expected) = (found.to_string(), expected.to_string());
    if found == expected { Ok(()) } else { Err(Failure::Wrong(format!("{what}: {found}, not {expected}"))) }
}

fn without_error(what: &str, reply: Value) -> Outcome<Value> {
    let has_failed = reply.is_error() || reply.items().iter().any(Value::is_error);
    if has_failed { Err(Failure::Wrong(format!("{what}: {reply}"))) } else { Ok(reply) }
}

impl User {
    fn connect(number: usize, seat: &Seat) -> io::Result<User> {
        let mut subscriber = Client::connect(seat.place.addr)?;
        subscriber.line("SUBSCRIBE news")?;
        Ok(User {
            number,
            subscriber,
            name: format!("{number}/{}", seat.changes.load(SeqCst)),
            heard: BTreeMap::new(),
            resp: Client::connect(seat.place.addr)?,
            waiter: Client::connect(seat.place.addr)?,
            memcached: memcache::Client::connect(seat.memcached)?,
            rng: fastrand::Rng::with_seed(number as u64 * 100 + seat.changes.load(SeqCst)),
        })
    }

    fn ask(&mut self, line: &str) -> Outcome<Value> {
        without_error(line, self.resp.line(line)?)
    }

    fn expect(&mut self, line: &str, expected: impl ToString) -> Outcome {
        require(line, self.ask(line)?, expected)
    }

    fn transaction(&mut self, lines: impl IntoIterator<Item = String>) -> Outcome<Value> {
        self.ask("MULTI")?;
        lines.into_iter().try_for_each(|line| self.expect(&line, "+QUEUED"))?;
        self.ask("EXEC")
    }

    /// Two of the `count` keys that begin with `name` and that all clients use.
    fn shared(&mut self, name: &str, count: usize) -> (String, String) {
        let first = self.rng.usize(..count);
        (format!("{name}:{first}"), format!("{name}:{}", (first + self.rng.usize(1..count)) % count))
    }

    /// Keys that have not been used before.
    fn fresh(&mut self) -> [String; 3] {
        [(); 3].map(|()| format!("own:{}:{}", self.number, self.rng.u64(..)))
    }

    fn count(&mut self, counter: &str) -> Outcome {
        self.ask(&format!("INCR {counter}")).map(drop)
    }

    fn plain(&mut self, counter: &str) -> Outcome {
        let [a, b, c] = self.fresh();
        self.expect(&format!("SET {a} 1 EX 1000"), "+OK")?;
        self.expect(&format!("MSET {b} 2 {c} 3"), "+OK")?;
        self.expect(&format!("MGET {a} {b} {c}"), r#"["1" "2" "3"]"#)?;
        self.expect(&format!("DEL {a} {b} {c}"), ":3")?;
        self.count(counter)
    }

    fn multi(&mut self, counter: &str) -> Outcome {
        let (from, to) = self.shared("account", ACCOUNTS);
        let lines = [format!("DECRBY {from} 7"), format!("INCRBY {to} 3"), format!("INCRBY {to} 4")];
        let reply = self.transaction(lines.into_iter().chain([format!("INCR {counter}")]))?;
        let amounts: Vec<i64> = reply.items().iter().map(number).collect();
        require("the second INCRBY", amounts[2], amounts[1] + 4)
    }

    fn watch(&mut self, counter: &str) -> Outcome {
        loop {
            let (from, to) = self.shared("account", ACCOUNTS);
            self.ask(&format!("WATCH {from} {to}"))?;
            let (a, b) = (self.ask(&format!("GET {from}"))?, self.ask(&format!("GET {to}"))?);
            let (a, b) = (number(&a) - 5, number(&b) + 5);
            let lines = [format!("SET {from} {a}"), format!("SET {to} {b}"), format!("INCR {counter}")];
            if !self.transaction(lines)?.items().is_empty() {
                return Ok(());
            }
        }
    }

    fn declared(&mut self, counter: &str) -> Outcome {
        let (from, to) = self.shared("account", ACCOUNTS);
        let script = "redis.call('decrby', KEYS[1], 3) local before = redis.call('incrby', KEYS[2], 3) \
                      redis.call('incr', KEYS[3]) return redis.call('get', KEYS[2]) - before";
        self.expect(&format!("EVAL \"{script}\" 3 {from} {to} {counter}"), ":0")
    }

    fn undeclared(&mut self, counter: &str) -> Outcome {
        let (from, to) = self.shared("account", ACCOUNTS);
        let script = "local all = redis.call('mget', ARGV[1], ARGV[2], KEYS[1]) \
                      redis.call('set', ARGV[1], (all[1] or 0) - 2) redis.call('set', ARGV[2], (all[2] or 0) + 2) \
                      redis.call('incr', KEYS[1]) return 1";
        self.expect(&format!("EVAL \"{script}\" 1 {counter} {from} {to}"), ":1")
    }

    fn audit(&mut self, counter: &str) -> Outcome {
        let sum = |reply: Value| reply.items().iter().map(number).sum::<i64>();
        require(
            "all accounts",
            sum(self.transaction((0..ACCOUNTS).map(|i| format!("GET account:{i}")))?),
            0,
        )?;
        require("all jobs", sum(self.transaction((0..QUEUES).map(|i| format!("LLEN queue:{i}")))?), JOBS)?;
        self.count(counter)
    }

    /// The first pop mostly has to wait, the second one never.
    fn pop(&mut self, counter: &str) -> Outcome {
        let keys = self.fresh();
        let (pushed, all) = (&keys[self.rng.usize(..3)], keys.join(" "));
        self.waiter.send(&["BLPOP", &keys[0], &keys[1], &keys[2], "0"])?;
        self.expect(&format!("EXISTS {all}"), ":0")?;
        self.expect(&format!("RPUSH {pushed} first second"), ":2")?;
        require("BLPOP", self.waiter.recv()?, format!(r#"["{pushed}" "first"]"#))?;
        self.expect(&format!("BRPOP {all} 0"), format!(r#"["{pushed}" "second"]"#))?;
        self.count(counter)
    }

    fn lmove(&mut self, counter: &str) -> Outcome {
        let (from, to) = self.shared("queue", QUEUES);
        self.ask(&format!("LMOVE {from} {to} LEFT RIGHT"))?;
        self.ask(&format!("BLMOVE {to} {from} LEFT RIGHT 0.01"))?;
        self.count(counter)
    }

    /// Reads the messages of all clients up to its own. None may be missing or come twice.
    fn publish(&mut self, counter: &str) -> Outcome {
        let next = self.heard.get(&self.name).map_or(0, |last| last + 1);
        self.ask(&format!("PUBLISH news {}:{next}", self.name))?;
        while self.heard.get(&self.name) != Some(&next) {
            let message = text(&self.subscriber.recv()?.items()[2]);
            let (publisher, number) = message.split_once(':').expect("a name and a number");
            if let Some(last) = self.heard.insert(publisher.into(), number.parse().expect("a number")) {
                require(&format!("the message of {publisher}"), number, last + 1)?;
            }
        }
        self.count(counter)
    }

    fn rename(&mut self, counter: &str) -> Outcome {
        let [a, b, _] = self.fresh();
        self.expect(&format!("HSET {a} field value"), ":1")?;
        self.expect(&format!("RENAME {a} {b}"), "+OK")?;
        self.expect(&format!("HGET {b} field"), r#""value""#)?;
        self.expect(&format!("DEL {a} {b}"), ":1")?;
        self.count(counter)
    }

    fn msetnx(&mut self, counter: &str) -> Outcome {
        let [a, b, c] = self.fresh();
        self.expect(&format!("MSETNX {a} 1 {b} 2"), ":1")?;
        self.expect(&format!("MSETNX {c} 3 {b} 4"), ":0")?;
        self.expect(&format!("MGET {a} {b}"), r#"["1" "2"]"#)?;
        self.expect(&format!("DEL {a} {b} {c}"), ":2")?;
        self.count(counter)
    }

    fn sunionstore(&mut self, counter: &str) -> Outcome {
        let [a, b, c] = self.fresh();
        self.transaction([format!("SADD {a} 1 2"), format!("SADD {b} 2 3")])?;
        self.expect(&format!("SUNIONSTORE {c} {a} {b}"), ":3")?;
        self.expect(&format!("SORT {c}"), r#"["1" "2" "3"]"#)?;
        self.expect(&format!("DEL {a} {b} {c}"), ":3")?;
        self.count(counter)
    }

    fn memcached(&mut self, counter: &str) -> Outcome {
        let [a, b, c] = self.fresh();
        for (request, reply) in [
            (format!("set {a} 5 0 1\r\n1"), "STORED".to_string()),
            (format!("add {b} 0 0 1\r\nx"), "STORED".to_string()),
            (format!("incr {a} 2"), "3".to_string()),
            (format!("get {a} {b} {c}"), format!("VALUE {a} 5 1\r\n3\r\nVALUE {b} 0 1\r\nx\r\nEND")),
            (format!("delete {a}"), "DELETED".to_string()),
        ] {
            require(&request, self.memcached.line(&request)?.trim_end(), reply)?;
        }
        self.count(counter)
    }
}

/// What a client has seen.
#[derive(Default)]
struct Report {
    /// For each counter, how often it was certainly incremented, and how often perhaps.
    counters: BTreeMap<String, (i64, i64)>,
    errors: Vec<String>,
}

/// Does all kinds of work in turn until `stop` is set, and counts the `rounds`.
fn work(number: usize, seat: &Seat, rounds: &AtomicU64, stop: &AtomicBool) -> Report {
    let (mut report, mut connected) = (Report::default(), None);
    while !stop.load(SeqCst) {
        let changes = seat.changes.load(SeqCst);
        if connected.is_none() && changes.is_multiple_of(2) {
            connected = User::connect(number, seat).ok().map(|user| (user, changes));
        }
        let Some((user, since)) = &mut connected else {
            std::thread::sleep(Duration::from_millis(10));
            continue;
        };
        let round = WORK.iter().try_for_each(|(name, work)| {
            let counter = format!("count:{number}:{name}");
            let outcome = work(user, &counter);
            let (certain, perhaps) = report.counters.entry(counter).or_default();
            *(if outcome.is_ok() { certain } else { perhaps }) += 1;
            outcome.map_err(|failure| (name, failure))
        });
        rounds.fetch_add(1, SeqCst);
        let Err((name, failure)) = round else { continue };
        let changes = seat.changes.load(SeqCst);
        let is_timeout =
            |error: &io::Error| matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock);
        let error = match failure {
            Failure::Connection(error) if changes != *since && !is_timeout(&error) => None,
            Failure::Connection(error) => Some(error.to_string()),
            Failure::Wrong(what) => Some(what),
        };
        report
            .errors
            .extend(error.map(|error| format!("client {number}, {name}, change {changes}: {error}")));
        connected = None;
    }
    if connected.is_some_and(|(user, _)| user.heard.len() < 3 * CLIENTS_PER_NODE) {
        report.errors.push(format!("client {number} has not heard all others"));
    }
    report
}

#[test]
fn a_rolling_upgrade_under_load_gives_no_error() {
    upgrade_under_load("yes");
}

#[test]
fn a_rolling_upgrade_of_an_unsharded_database_gives_no_error() {
    upgrade_under_load("no");
}

fn upgrade_under_load(sharded: &str) {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let mut cluster = Cluster { nodes: seats.iter().map(|seat| seat.start(&previous, &seats[0])).collect() };
    cluster.settle(3);
    let mut client = cluster.nodes[0].connect();
    assert_eq!(client.call(&["CONFIG", "SET", "sharded", sharded]).expect("a reply").to_string(), "+OK");
    for job in 0..JOBS {
        client.line(&format!("RPUSH queue:{} {job}", job as usize % QUEUES)).expect("a reply");
    }

    let (stop, mut old_logs) = (AtomicBool::new(false), String::new());
    let rounds = [(); 3 * CLIENTS_PER_NODE].map(|()| AtomicU64::new(0));
    let reports: Vec<Report> = std::thread::scope(|scope| {
        let (stopper, stop, seats) = (Stop(&stop), &stop, &seats);
        let start = |(number, rounds)| scope.spawn(move || work(number, &seats[number % 3], rounds, stop));
        let clients: Vec<_> = rounds.iter().enumerate().map(start).collect();
        let let_all_work = |cluster: &Cluster| {
            let goals = rounds.each_ref().map(|done| done.load(SeqCst) + ROUNDS);
            let are_reached = || rounds.iter().zip(goals).all(|(done, goal)| done.load(SeqCst) > goal);
            cluster.await_that("all clients make progress", are_reached);
        };
        let_all_work(&cluster);
        for (at, seat) in seats.iter().enumerate() {
            seat.changes.fetch_add(1, SeqCst);
            signal(&cluster.nodes[at], "TERM");
            assert!(cluster.nodes[at].wait(SETTLES).expect("the node stops").success());
            old_logs += &std::fs::read_to_string(cluster.nodes[at].dir().join("log")).expect("its log");
            cluster.nodes[at] = seat.start(Path::new(BINARY), &seats[0]);
            seat.changes.fetch_add(1, SeqCst);
            cluster.settle(3);
            let_all_work(&cluster);
        }
        drop(stopper);
        clients.into_iter().map(|client| client.join().expect("the client ends")).collect()
    });

    let errors: Vec<&str> = reports.iter().flat_map(|report| &report.errors).map(String::as_str).collect();
    assert!(errors.is_empty(), "{}\n--- previous release\n{old_logs}{}", errors.join("\n"), cluster.logs());
    let mut user = User::connect(0, &seats[0]).expect("the node runs");
    if let Err(Failure::Wrong(what)) = user.audit("audits") {
        panic!("{what}\n{}", cluster.logs());
    }
    for (counter, (certain, perhaps)) in reports.iter().flat_map(|report| &report.counters) {
        let found = number(&user.resp.line(&format!("GET {counter}")).expect("a reply"));
        assert!((*certain..=certain + perhaps).contains(&found), "{counter}: {found}, not {certain}");
    }
}
