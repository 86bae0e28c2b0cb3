//! Tags agree with a model under random commands, are deleted in slices, and outlast moves and failures.

use crate::harness::asking::ask;
use crate::harness::cluster::{Cluster, member};
use crate::harness::{self, eventually, text};
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The strings of an array, sorted.
fn sorted(reply: &Value) -> Vec<String> {
    let mut all: Vec<String> = reply.items().iter().map(text).collect();
    all.sort();
    all
}

/// The keys that a whole TAG.SCAN finds, sorted. `query` has the arguments after the cursor.
fn scan(client: &mut Client, query: &str) -> Vec<String> {
    let (mut cursor, mut found) = ("0".to_string(), Vec::new());
    loop {
        let reply = ask(client, &format!("TAG.SCAN {cursor} {query}"));
        found.extend(sorted(&reply.items()[1]));
        cursor = text(&reply.items()[0]);
        if cursor == "0" {
            found.sort();
            return found;
        }
    }
}

/// Sets `count` keys that begin with `prefix`. All have the tag `all`, and every other one `even`.
pub fn fill(client: &mut Client, prefix: &str, count: usize) {
    let set =
        |n: usize| encode(&["SET", &format!("{prefix}{n}"), "v", "TAGS", "2", "all", ["even", "odd"][n % 2]]);
    for first in (0..count).step_by(1000) {
        let batch = first..count.min(first + 1000);
        client.send_raw(&batch.clone().flat_map(set).collect::<Vec<u8>>()).expect("sent");
        batch.for_each(|_| assert_eq!(client.recv().expect("a reply").to_string(), "+OK"));
    }
}

/// The tags of each key that exists.
type Model = BTreeMap<String, BTreeSet<String>>;

fn matching(model: &Model, mode: &str, wanted: &BTreeSet<String>) -> Vec<String> {
    let matches = |tags: &BTreeSet<String>| {
        if mode == "ALL" { wanted.is_subset(tags) } else { !wanted.is_disjoint(tags) }
    };
    model.iter().filter(|(_, tags)| matches(tags)).map(|(key, _)| key.clone()).collect()
}

/// Sends random commands, and compares every search with the model.
fn follows_the_model(nodes: &[Server], seed: u64, steps: usize) {
    let (mut rng, mut model) = (fastrand::Rng::with_seed(seed), Model::new());
    let mut clients: Vec<Client> = nodes.iter().map(Server::connect).collect();
    for step in 0..steps {
        let client = &mut clients[rng.usize(..nodes.len())];
        // Several keys share a partition.
        let [key, other] = [(); 2].map(|()| format!("{{{}}}{}", rng.u8(..4), rng.u8(..6)));
        let tags: BTreeSet<String> = (0..rng.u8(1..4)).map(|_| format!("tag{}", rng.u8(..6))).collect();
        let (count, listed) = (tags.len(), Vec::from_iter(tags.iter().cloned()).join(" "));
        let (mode, old) = (if rng.bool() { "ALL" } else { "ANY" }, model.get(&key).cloned());
        let (line, target, new) = match rng.u8(..16) {
            0..5 => (format!("SET {key} 1 TAGS {count} {listed}"), &key, Some(tags.clone())),
            5 => (format!("MSET {key} 2"), &key, Some(BTreeSet::new())),
            6 => (format!("TAG.SET {key} {listed}"), &key, old.map(|_| tags.clone())),
            7 => (format!("APPEND {key} 0"), &key, Some(old.unwrap_or_default())),
            8 => (format!("DEL {key}"), &key, None),
            9 => (format!("PEXPIREAT {key} 1"), &key, None),
            10 if old.is_some() && key != other => (format!("COPY {key} {other} REPLACE"), &other, old),
            11 if old.is_some() => (format!("RENAME {key} {other}"), &other, model.remove(&key)),
            // In a cluster, this is undone at the second key and runs again.
            12 => {
                let script =
                    "redis.call('set', KEYS[1], 3, 'tags', unpack(ARGV, 2)) redis.call('get', ARGV[1])";
                (
                    format!("EVAL \"{script} -- {step}\" 1 {key} {other} {count} {listed}"),
                    &key,
                    Some(tags.clone()),
                )
            }
            13 => {
                let gone = matching(&model, mode, &tags);
                let reply = ask(client, &format!("TAG.DEL {mode} {listed}"));
                assert_eq!(reply.int(), Some(gone.len() as i64), "seed {seed}, step {step}");
                model.retain(|key, _| !gone.contains(key));
                continue;
            }
            _ => {
                let expected = matching(&model, mode, &tags);
                let found = scan(client, &format!("{mode} {count} {listed} COUNT {}", rng.u8(1..5)));
                assert_eq!(found, expected, "seed {seed}, step {step}");
                assert_eq!(sorted(&ask(client, &format!("TAG.KEYS {mode} {listed}"))), expected);
                continue;
            }
        };
        ask(client, &line);
        let shown = sorted(&ask(client, &format!("TAG.GET {target}")));
        assert_eq!(
            BTreeSet::from_iter(shown),
            new.clone().unwrap_or_default(),
            "seed {seed}, step {step}: {line}"
        );
        match new {
            Some(tags) => model.insert(target.clone(), tags),
            None => model.remove(target),
        };
    }
}

#[test]
fn one_node_follows_the_model() {
    follows_the_model(&[harness::node(&[])], 1, 1500);
    follows_the_model(&[harness::node(&["--sharded", "no"])], 2, 500);
}

#[test]
fn a_million_tags_are_refused() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    ask(&mut client, "SET k v TAGS 1 old");
    let mut attach = |count: usize| {
        let tags = (0..count).map(|n| n.to_string());
        let request: Vec<String> = ["TAG.SET".to_string(), "k".to_string()].into_iter().chain(tags).collect();
        (client.call(&request).expect("a reply").to_string(), ask(&mut client, "TAG.GET k").items().len())
    };
    assert_eq!(attach(1_000_000), ("-ERR too many tags: the limit is 4096".to_string(), 1));
    assert_eq!(attach(4096), (":1".to_string(), 4096));
}

#[test]
fn memcached_replaces_tags_with_the_value_and_keeps_them_otherwise() {
    let node = harness::node(&[]);
    let (mut client, mut memcached) = (node.connect(), node.connect_memcached());
    for (request, keeps) in [
        ("append k 0 0 1\r\n0", true),
        ("prepend k 0 0 1\r\n1", true),
        ("incr k 18446744073709551000", true),
        ("touch k 100", true),
        ("gets k", true),
        ("set k 0 0 1\r\n1", false),
        ("replace k 0 0 1\r\n1", false),
        ("delete k", false),
    ] {
        ask(&mut client, "SET k 5 TAGS 1 t");
        memcached.line(request).expect("a reply");
        assert_eq!(ask(&mut client, "TAG.KEYS ANY t").items().len(), usize::from(keeps), "{request}");
    }
}

/// A transaction sees the keys of one moment: unless TAG.DEL lets others in, that is all or none of them.
#[test]
fn others_are_served_while_many_keys_are_deleted() {
    const KEYS: usize = 30_000;
    let node = harness::node(&["--sharded", "no"]);
    let (mut deleting, mut other) = (node.connect(), node.connect());
    fill(&mut deleting, "key", KEYS);
    deleting.send_raw(&[encode(&["TAG.DEL", "ANY", "all"]), encode(&["DBSIZE"])].concat()).expect("sent");
    let mut sizes = BTreeSet::new();
    eventually("all keys are deleted", || {
        sizes.insert(ask(&mut other, "DBSIZE").int().expect("a number"));
        sizes.contains(&0)
    });
    assert!(sizes.range(1..KEYS as i64).next().is_some(), "{sizes:?}");
    assert_eq!([(); 2].map(|()| deleting.recv().expect("a reply").int()), [Some(KEYS as i64), Some(0)]);
}

#[test]
fn tags_outlast_moves_and_a_failover() {
    const KEYS: usize = 6000;
    let mut cluster = Cluster { nodes: vec![member(None)] };
    cluster.await_that("it serves", || cluster.is_spread(1));
    let mut client = cluster.nodes[0].connect();
    fill(&mut client, "key", KEYS);
    // Large values reach new copies in parts.
    ask(&mut client, "SET long \"x\"*2000000 TAGS 1 large");
    ask(&mut client, "EVAL \"for i = 1, 10000 do redis.call('sadd', KEYS[1], 'member' .. i) end\" 1 wide");
    ask(&mut client, "TAG.SET wide large");
    for _ in 0..2 {
        let node = member(Some(&cluster.nodes[0]));
        cluster.nodes.push(node);
    }
    cluster.settle(3);
    ask(&mut client, "SET staged \"x\"*2000000 TAGS 1 large");
    assert_eq!(ask(&mut client, "TAG.DEL ALL all odd").int(), Some(KEYS as i64 / 2));
    follows_the_model(&cluster.nodes, 3, 300);
    let modelled = ask(&mut client, "TAG.KEYS ANY tag0 tag1 tag2");

    drop(cluster.nodes.remove(0));
    let mut client = cluster.nodes[0].connect();
    assert_eq!(sorted(&ask(&mut client, "TAG.KEYS ANY large")), ["long", "staged", "wide"]);
    assert_eq!(sorted(&ask(&mut client, "TAG.KEYS ANY tag0 tag1 tag2")), sorted(&modelled));
    assert_eq!(scan(&mut client, "ANY 2 even odd COUNT 500").len(), KEYS / 2);
    assert_eq!(ask(&mut client, "TAG.DEL ANY all").int(), Some(KEYS as i64 / 2));
    assert_eq!(sorted(&ask(&mut cluster.nodes[1].connect(), "KEYS key*")), [""; 0]);
}

/// Attempts must not nest for each partition that moves during the deletion, or the stack of the client's node would overflow.
#[test]
fn a_deletion_ends_although_its_keys_move_or_their_node_dies() {
    const KEYS: usize = 20_000;
    let mut cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    fill(&mut client, "key", KEYS);
    // So many tags make a deletion last longer than the moves.
    let absent: Vec<String> = (0..1000).map(|n| n.to_string()).collect();
    let delete = |client: &mut Client, tag: &str, meanwhile: &mut dyn FnMut()| {
        let request = ["TAG.DEL", "ANY", tag].into_iter().chain(absent.iter().map(String::as_str));
        client.send(&Vec::from_iter(request)).expect("sent");
        meanwhile();
        let reply = client.recv_within(Duration::from_secs(60)).expect("a connection").expect("a reply");
        reply.int().unwrap_or_else(|| panic!("{reply}"))
    };
    let moved =
        delete(&mut client, "odd", &mut || drop(ask(&mut cluster.nodes[1].connect(), "CLUSTER FAILOVER")));
    assert_eq!(moved, KEYS as i64 / 2);
    cluster.settle(3);
    // What the dead node has deleted may not be counted.
    assert!(delete(&mut client, "even", &mut || drop(cluster.nodes.remove(1))) <= KEYS as i64 / 2);
    assert_eq!(ask(&mut client, "DBSIZE").int(), Some(0));
}
