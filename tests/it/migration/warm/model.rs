//! Warm mode against a model: a server by itself, which gets each request that Shoal has not refused.
//!
//! Between random requests the old servers stall and fail, the settings change, keys are evicted and a node dies. Every reply
//! must be the model's, so no key vanishes or returns; and whenever Shoal says that it is in sync, the old server must have the
//! model's keys. `WARM_SEED` chooses another run.

use super::relay::{Mode, Relay};
use super::{await_sync, contents, evict, figure, redis, run};
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, eventually};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

const DIRECTIVES: [&str; 5] = ["--upstream-timeout", "150", LONG_LEASE, "--region-auto", "no"];
const KEYS_OF_A_TYPE: usize = 5;
/// `#` is the number of a key, and `$` a value, which may be long enough to be copied in steps.
const REQUESTS: &[&str] = &[
    "GET s#",
    "SET s# $",
    "SET s# $ NX",
    "APPEND s# $",
    "GETDEL s#",
    "MSET s# $ s# $",
    "RENAME s# s#",
    "DEL s#",
    "DEL l#",
    "DEL h#",
    "DEL z#",
    "RPUSH l# $ $",
    "LPOP l#",
    "LLEN l#",
    "LMOVE l# l# LEFT RIGHT",
    "COPY l# l# REPLACE",
    "HSET h# a $",
    "HINCRBY h# b 1",
    "HDEL h# a",
    "ZADD z# # $",
    "ZPOPMIN z#",
    "ZUNIONSTORE z# 2 z# z#",
    "EXPIREAT l# 400000#500",
    "PERSIST l#",
    "EXPIREAT s# 1",
    "MULTI;RPUSH l# $;APPEND s# $;LPOP l#;EXEC",
    r#"EVAL "redis.call('del', KEYS[1]) return redis.call('rpush', KEYS[2], '$')" 2 s# l#"#,
    r#"EVAL "return redis.call('append', KEYS[1], redis.call('lpop', 'l#') or 'x')" 1 s#"#,
];

/// Half of the requests, if the old servers have these commands.
const OF_MODULES: &[&str] = &[
    r#"JSON.SET j# . '{"a":["$"],"n":#}'"#,
    r#"JSON.ARRAPPEND j# .a '"$"'"#,
    "JSON.NUMINCRBY j# .n 1",
    "JSON.ARRPOP j# .a",
    "JSON.DEL j#",
    "COPY j# j# REPLACE",
    "BF.MADD f# # $",
    "BF.INSERT f# CAPACITY 1#00 ITEMS # $",
    "BF.INSERT f# CAPACITY 2 ITEMS # # #",
    "DEL f#",
];

#[derive(Clone, Copy, Debug)]
enum Event {
    Fault(Mode),
    StallOfOneNode,
    OtherWrites,
    OtherServer,
    /// Warm mode ends for some writes.
    Pause,
    /// Keys expire and are evicted in a pause.
    LossInPause,
    Proxy,
    Eviction,
    Flush,
    Failover,
}

struct Run {
    rng: fastrand::Rng,
    nodes: Vec<Server>,
    clients: Vec<Client>,
    model: Client,
    old: [(Server, Relay); 2],
    /// Which of them is listed.
    listed: usize,
    copies: bool,
    /// Whether there are edits from a pause, which are not copied unasked.
    is_apart: bool,
    refused: usize,
    has_modules: bool,
}

fn keys() -> impl Iterator<Item = String> {
    "slhzjf".chars().flat_map(|kind| (0..KEYS_OF_A_TYPE).map(move |n| format!("{kind}{n}")))
}

/// The last reply to requests with `;` between them.
fn reply(client: &mut Client, requests: &str) -> String {
    requests.split(';').fold(String::new(), |_, request| says(client, request))
}

/// [`contents`] without the end of the expiry, as each fetch takes its round trip off that.
fn rough(client: &mut Client, key: &str) -> String {
    let all = contents(client, key);
    if all.contains(":400000") { all[..all.len() - 7].into() } else { all }
}

impl Run {
    fn draw(&mut self, templates: &[&str]) -> String {
        let templates =
            if self.has_modules && templates == REQUESTS && self.rng.bool() { OF_MODULES } else { templates };
        let template = templates[self.rng.usize(..templates.len())];
        let fill = |char| match char {
            '#' => self.rng.usize(..KEYS_OF_A_TYPE).to_string(),
            '$' => format!("v{}", self.rng.u16(..)).repeat(if self.rng.u8(..3) == 0 { 200 } else { 1 }),
            other => other.to_string(),
        };
        template.chars().map(fill).collect()
    }

    fn requests(&mut self, templates: &[&str], count: usize) {
        for _ in 0..count {
            let (request, at) = (self.draw(templates), self.rng.usize(..self.clients.len()));
            let ours = reply(&mut self.clients[at], &request);
            println!("{request:.90} -> {ours:.60}");
            if ours.contains("upstream: the key cannot be fetched") {
                self.refused += 1;
            } else if self.nodes.len() == 1 && ours.contains("has run, but a server has missed a deletion") {
                reply(&mut self.model, &request);
            } else {
                assert_eq!(ours, reply(&mut self.model, &request), "{request}");
            }
        }
    }

    fn set(&self, settings: &str) {
        run(&self.nodes[0], &[&format!("CONFIG SET {settings}")]);
    }

    fn list(&mut self) {
        let (old, relay) = &self.old[self.listed];
        let request = format!("CONFIG SET upstream \"redis {}\"", relay.addr);
        if says(&mut self.clients[0], &request).contains("flush them") {
            run(old, &["FLUSHALL"]);
        }
        run(&self.nodes[0], &[&request]);
    }

    /// Compares all keys, which also fetches them.
    fn audit(&mut self) {
        for key in keys() {
            let mut ours = String::new();
            eventually("the key can be read", || {
                ours = rough(&mut self.clients[0], &key);
                !["-ERR upstream", "-WRONGTYPE", "-CLUSTERDOWN"].iter().any(|error| ours.contains(error))
            });
            assert_eq!(ours, rough(&mut self.model, &key), "{key} in Shoal");
        }
    }

    /// Makes it safe to go back, and checks that it is.
    fn synchronize(&mut self) {
        if std::mem::take(&mut self.is_apart) {
            self.set("upstream-writes remove");
        }
        self.copies = true;
        self.set("upstream-writes copy");
        await_sync(&self.nodes);
        let mut old = self.old[self.listed].0.connect();
        keys().for_each(|key| {
            assert_eq!(rough(&mut old, &key), rough(&mut self.model, &key), "{key} upstream")
        });
    }

    fn during(&mut self, mode: Mode, work: impl FnOnce(&mut Run)) {
        let relay = self.old[self.listed].1.clone();
        relay.set(mode);
        work(self);
        relay.set(Mode::Open);
    }

    fn during_stall_of_one_node(&mut self, work: impl FnOnce(&mut Run)) {
        self.during(Mode::Open, |own| {
            own.old[own.listed].1.stall(&own.nodes[own.rng.usize(..own.nodes.len())]);
            work(own);
        });
    }

    fn during_pause(&mut self, work: impl FnOnce(&mut Run)) {
        self.audit();
        self.set("upstream \"\"");
        work(self);
        self.list();
        self.is_apart = true;
    }

    /// A flush that the server confirms to all nodes.
    fn flush(&mut self) {
        self.set("upstream-timeout 8000");
        self.requests(&["FLUSHDB"], 1);
        await_sync(&self.nodes);
        self.set("upstream-timeout 150");
    }

    fn cause(&mut self, event: Event) {
        println!("== {event:?}, copying: {}", self.copies);
        match event {
            Event::Fault(mode) => self.during(mode, |own| own.requests(REQUESTS, 15)),
            Event::StallOfOneNode => self.during_stall_of_one_node(|own| own.requests(REQUESTS, 20)),
            Event::OtherWrites => {
                self.copies = !self.copies;
                self.set(if self.copies { "upstream-writes copy" } else { "upstream-writes remove" });
            }
            Event::OtherServer => {
                // Keys that have not arrived would stay behind.
                self.audit();
                self.during(Mode::Dead, |own| {
                    own.requests(REQUESTS, 10);
                    own.listed = 1 - own.listed;
                    own.list();
                });
            }
            Event::Pause => self.during_pause(|own| own.requests(REQUESTS, 15)),
            Event::LossInPause => {
                self.requests(&["MSET s0 $ s1 $ s2 $"], 1);
                self.synchronize();
                self.during_pause(|own| {
                    own.requests(&["PEXPIRE s0 1;SET s1 $;APPEND s2 $"], 1);
                    eventually("it expires", || says(&mut own.clients[0], "GET s0") == "nil");
                    evict(&own.nodes, 0);
                    says(&mut own.model, "DEL s0 s1 s2");
                });
                self.audit();
            }
            Event::Proxy => {
                self.synchronize();
                self.set("upstream-mode proxy upstream-timeout 8000");
                self.requests(REQUESTS, 20);
                self.set("upstream-mode warm upstream-timeout 150");
            }
            Event::Eviction => {
                self.synchronize();
                self.during(Mode::Dead, |own| {
                    own.requests(REQUESTS, 10);
                    own.requests(&["SET s0 $"], 1);
                    // Only the keys that the server lacks stay.
                    let pending: f64 = own.nodes.iter().map(|node| figure(node, "writes_pending")).sum();
                    evict(&own.nodes, pending as usize);
                    assert_eq!(says(&mut own.clients[0], "GET s0"), says(&mut own.model, "GET s0"));
                });
                self.synchronize();
                evict(&self.nodes, 0);
            }
            Event::Flush => {
                self.during_stall_of_one_node(|own| {
                    own.requests(&["FLUSHDB"], 1);
                    own.requests(REQUESTS, 10);
                });
                self.audit();
                let behind = self.nodes.iter().filter(|node| figure(node, "in_sync") == 0.0).count();
                assert!(behind >= if self.copies { self.nodes.len() } else { 1 });
                self.flush();
                self.requests(REQUESTS, 15);
                self.synchronize();
            }
            Event::Failover if self.nodes.len() == 3 => {
                self.during(Mode::Stalls, |own| {
                    own.requests(REQUESTS, 15);
                    drop((own.nodes.pop(), own.clients.pop()));
                });
                self.audit();
            }
            Event::Failover => {}
        }
    }
}

fn follows_the_model(nodes: Vec<Server>, seed: u64, has_modules: bool) {
    use Event::{
        Eviction, Failover, Fault, Flush, LossInPause, OtherServer, OtherWrites, Pause, Proxy, StallOfOneNode,
    };
    let seed = std::env::var("WARM_SEED").map_or(seed, |seed| seed.parse().expect("a number"));
    println!("WARM_SEED={seed}");
    // Of the installed servers, only Shoal has JSON and Bloom filters.
    let redis = || if has_modules { harness::node(&[]) } else { redis() };
    let (model, clients) = (redis(), nodes.iter().map(Server::connect).collect());
    let old =
        [redis(), redis()].map(|old| (Relay::to(old.resp_addr()), old)).map(|(relay, old)| (old, relay));
    let rng = fastrand::Rng::with_seed(seed);
    let mut own = Run {
        rng,
        nodes,
        clients,
        model: model.connect(),
        old,
        listed: 0,
        copies: false,
        is_apart: false,
        refused: 0,
        has_modules,
    };
    let mut first = own.old[0].0.connect();
    for _ in 0..100 {
        let request = own.draw(REQUESTS);
        assert_eq!(reply(&mut first, &request), reply(&mut own.model, &request));
    }
    own.list();
    let mut events = [
        Fault(Mode::Dead),
        Fault(Mode::Holds),
        Fault(Mode::Stalls),
        OtherWrites,
        OtherWrites,
        OtherServer,
        OtherServer,
        StallOfOneNode,
        Pause,
        Pause,
        LossInPause,
        Proxy,
        Eviction,
        Flush,
        Failover,
    ];
    own.rng.shuffle(&mut events);
    for event in [Fault(Mode::Stalls)].into_iter().chain(events) {
        own.cause(event);
        own.requests(REQUESTS, 40);
    }
    own.synchronize();
    own.audit();
    assert!(own.refused > 0, "no fault has hit a request");
}

#[test]
fn one_node_follows_the_model() {
    follows_the_model(vec![harness::node(&DIRECTIVES)], 1, false);
}

#[test]
fn documents_and_filters_follow_the_model() {
    follows_the_model(vec![harness::node(&DIRECTIVES)], 3, true);
}

mod long {
    use super::*;

    #[test]
    fn three_nodes_follow_the_model() {
        follows_the_model(std::mem::take(&mut Cluster::start_with(3, &DIRECTIVES).nodes), 2, false);
    }
}
