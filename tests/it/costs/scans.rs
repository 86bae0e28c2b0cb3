//! A SCAN that finds few keys asks all nodes at once, and lists each key once. A script that lists keys pays only for those that it changes.

use shoal_testkit::resp::Client;

use super::traffic;
use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;
use crate::scripting::scripts::pipeline;

/// The keys of a whole scan with these `options`, sorted.
fn scan(client: &mut Client, options: &str) -> Vec<String> {
    let (mut keys, mut cursor) = (Vec::new(), "0".to_owned());
    loop {
        let reply = ask(client, &format!("SCAN {cursor} {options}"));
        keys.extend(reply.items()[1].items().iter().map(text));
        cursor = text(&reply.items()[0]);
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

#[test]
fn a_small_database_is_scanned_in_a_few_round_trips() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let mut client = cluster.nodes[0].connect();
    // The first step, and one message to each other node. A busy machine may split messages.
    cluster.await_that("an empty database takes two round trips", || {
        traffic(&cluster, || assert_eq!(scan(&mut client, "COUNT 100"), [""; 0])).round_trips <= 3
    });
    for count in [10, 300, 5000] {
        let mut keys = Vec::from_iter((0..count).map(|n| format!("key{n}")));
        pipeline(&mut client, keys.iter().map(|key| format!("SET {key} 1")));
        keys.sort();
        for options in ["COUNT 1", "COUNT 10", "COUNT 200", "COUNT 100000"] {
            assert_eq!(scan(&mut client, options), keys, "{count} keys, {options}");
        }
        keys.retain(|key| key.ends_with("77"));
        assert_eq!(scan(&mut client, "MATCH *77 COUNT 50"), keys, "{count} keys");
    }
}

#[test]
fn only_the_partitions_that_a_script_with_keys_changes_have_to_vote() {
    const CLEAR: &str = "local all = redis.call('KEYS', 'old*') for _, key in ipairs(all) do redis.call('DEL', key) end return #all";
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let mut client = cluster.nodes[0].connect();
    for count in [0, 1, 10, 1000] {
        pipeline(&mut client, (0..count).map(|n| format!("MSET old{n} 1 new{n} 1")));
        let mut clear =
            || assert_eq!(client.call(&["EVAL", CLEAR, "0"]).expect("a reply").int(), Some(count));
        let cost = traffic(&cluster, &mut clear);
        assert!(count > 10 || cost.bytes < 25_000, "{count} keys: {cost:?}");
        assert_eq!(ask(&mut client, "DBSIZE").int(), Some(count));
    }
}

#[test]
fn a_script_with_keys_invalidates_what_it_changes_once() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let (mut client, mut caching) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    pipeline(&mut client, ["SET old 1"]);
    pipeline(&mut caching, ["HELLO 3", "CLIENT TRACKING on", "GET old"]);
    assert_eq!(
        pipeline(&mut client, ["EVAL \"return redis.call('DEL', redis.call('KEYS', 'o*')[1])\" 0"]),
        [":1"]
    );
    caching.send(&["PING"]).expect("sent");
    let [push, reply] = [(); 2].map(|()| caching.recv().expect("a reply").to_string());
    assert!(push.contains("invalidate") && push.contains("old") && reply == "+PONG", "{push} {reply}");
}
