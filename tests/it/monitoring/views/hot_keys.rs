//! HOTKEYS, beside Redis 8 and in a cluster.

use std::collections::BTreeMap;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::{PATIENT, field, pairs};
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::{self, eventually, text};

/// The map in the reply to HOTKEYS GET.
fn results(node: &Server) -> Value {
    reply_to(&mut node.connect(), "HOTKEYS GET").items()[0].clone()
}

fn ranking(results: &Value, name: &str) -> Vec<(String, i64)> {
    pairs(&field(results, name))
        .into_iter()
        .map(|(key, weight)| (key, weight.int().expect("a number")))
        .collect()
}

/// A reply without the figures that depend on time.
fn shape(reply: &Value) -> String {
    let [results @ (Value::Map(_) | Value::Array(_))] = reply.items() else { return reply.to_string() };
    let is_timed = |name: &str| name.ends_with("-us") || name.ends_with("-ms");
    let shown =
        |(name, value): (String, Value)| if is_timed(&name) { name } else { format!("{name}={value}") };
    format!(
        "{} {:?}",
        matches!(results, Value::Map(_)),
        pairs(results).into_iter().map(shown).collect::<Vec<_>>()
    )
}

#[test]
fn the_replies_are_those_of_redis_8() {
    let Ok(redis) = Server::like_redis("redis-server-8", &[]) else {
        return shoal_testkit::missing("redis-server-8");
    };
    let node = harness::node(&[]);
    let starts = "|metrics|metrics 1|foo 1 cpu|metrics 0 cpu|metrics 3 cpu net cpu|metrics x cpu|metrics 2 cpu|\
        metrics 2 cpu cpu|metrics 2 net net|metrics 1 foo|metrics 1 cpu net|metrics 1 cpu count|metrics 1 cpu count 0|\
        metrics 1 cpu count 65|metrics 1 cpu duration 0|metrics 1 cpu duration 1000001|metrics 1 cpu sample 0|\
        metrics 1 cpu sample 2147483648|metrics 1 cpu slots 1 1|metrics 1 cpu foo 1";
    let session = "hotkeys|hotkeys foo|hotkeys get|hotkeys get x|hotkeys stop|hotkeys reset|info hotkeys|\
        hotkeys start metrics 2 foo net sample 2|hotkeys get|hotkeys start|hotkeys reset|info hotkeys|hotkeys stop|\
        hotkeys stop|hotkeys start metrics 1 cpu|hotkeys get|hotkeys stop|hotkeys start metrics 2 net cpu count 1 count 3|\
        set a 1234567890|get a|ping|mget a b|eval return(redis.call('get','hidden')) 1 declared|\
        hotkeys get|hotkeys stop|get a|hotkeys get|multi|hotkeys reset|exec|hotkeys get";
    let starts = starts.split('|').map(|start| format!("hotkeys start {start}"));
    let requests: Vec<String> = starts.chain(session.split('|').map(String::from)).collect();
    for resp in [2, 3] {
        let [mut ours, mut theirs] =
            [&node, &redis].map(|server| Client::connect_resp(server.resp_addr(), resp).expect("it runs"));
        for request in &requests {
            let words: Vec<&str> = request.split_whitespace().collect();
            let [ours, theirs] = [&mut ours, &mut theirs].map(|client| client.call(&words).expect("a reply"));
            assert_eq!(shape(&ours), shape(&theirs), "{request}");
        }
    }
}

#[test]
fn a_session_ends_after_its_duration() {
    let node = harness::node(&[]);
    assert_eq!(node_text(&node, "HOTKEYS START METRICS 1 NET DURATION 1"), "OK");
    eventually("it has ended", || node_text(&node, "INFO hotkeys").contains("hotkeys-tracking-active:0"));
    node_text(&node, "GET late");
    let results = results(&node);
    assert!(field(&results, "collection-duration-ms").int() >= Some(1000), "{results}");
    assert_eq!(ranking(&results, "by-net-bytes"), []);
}

#[test]
fn a_session_counts_each_request_of_all_nodes_once() {
    let mut cluster = Cluster::start_with(3, &PATIENT);
    let nodes = &cluster.nodes;
    let [a, b, c, d] = [(0, "a"), (1, "b"), (2, "c"), (2, "d")].map(|(at, name)| key_at(&nodes[at], name));
    assert_eq!(node_text(&nodes[0], "HOTKEYS START METRICS 2 CPU NET"), "OK");
    assert_eq!(
        node_text(&nodes[1], "HOTKEYS START METRICS 1 CPU"),
        "ERR hotkey tracking session already in progress"
    );
    assert!(node_text(&nodes[2], "HOTKEYS RESET").ends_with("stop tracking first"));
    // A single node shows what the requests cost.
    let alone = harness::node(&[]);
    assert_eq!(node_text(&alone, "HOTKEYS START METRICS 2 CPU NET"), "OK");
    for node in nodes.iter().chain([&alone; 3]) {
        let mut client = node.connect();
        let lines = format!("SET {a} text|GET {a}|MGET {a} {b}|MULTI|SET {a} 1|SET {b} 2|EXEC|DEL {a} {b}");
        lines.split('|').for_each(|line| assert!(!reply_to(&mut client, line).is_error()));
        let mut memcached = node.connect_memcached();
        for request in [format!("get {c} {b}\r\n"), format!("delete {c}\r\n"), "mg aGk= b v\r\n".into()] {
            memcached.exchange(request.as_bytes()).expect("a reply");
        }
        let mut binary = memcache_binary::Client::connect(node.memcached_addr()).expect("it runs");
        binary.exchange(&Packet::request(0, &[], d.as_bytes(), &[]).bytes()).expect("a reply");
    }
    assert_eq!(node_text(&nodes[1], "HOTKEYS STOP"), "OK");
    let (found, expected) = (results(&nodes[2]), ranking(&results(&alone), "by-net-bytes"));
    assert_eq!(field(&found, "tracking-active").int(), Some(0));
    let by_net = BTreeMap::from_iter(ranking(&found, "by-net-bytes"));
    assert_eq!(by_net.keys().collect::<Vec<_>>(), [&a, &b, &c, &d, "hi"]);
    assert_eq!([by_net[&a], by_net[&d]], [&a, &d].map(|key| BTreeMap::from_iter(expected.clone())[key]));
    assert_eq!(ranking(&found, "by-cpu-time-us").len(), 5, "{found}");

    let slot = shoal::internals::state::keyspace::partition::slot(c.as_bytes());
    assert_eq!(node_text(&nodes[0], &format!("HOTKEYS START METRICS 1 NET SLOTS 1 {slot}")), "OK");
    node_text(&nodes[1], &format!("MGET {a} {c}"));
    let dead = cluster.nodes.pop().expect("three").resp_addr().to_string();
    let found = results(&cluster.nodes[0]);
    assert_eq!(
        ranking(&found, "by-net-bytes"),
        [(c, field(&found, "total-net-bytes").int().expect("a number"))]
    );
    assert_eq!(field(&found, "missing-nodes").items().iter().map(text).collect::<Vec<_>>(), [dead]);
}
