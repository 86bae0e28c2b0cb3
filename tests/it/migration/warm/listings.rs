//! Listings include the keys that only the old servers have, and none that a client has deleted.

use super::relay::{Mode, Relay};
use super::{COPY, PATIENT, arrived, assert_refused, check, evict, node, redis, run, set_upstream, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::{self, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};
use std::slice::from_ref;

fn numbered(count: usize) -> Vec<String> {
    sorted((0..count).map(|n| format!("{n}:key")))
}

fn sorted(keys: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut keys = Vec::from_iter(keys);
    keys.sort();
    keys
}

fn fill(server: &Server, keys: &[String]) {
    run(server, &[&format!("MSET {} 1", keys.join(" 1 "))]);
}

fn names(reply: &Value) -> Vec<String> {
    assert!(!reply.is_error(), "{reply}");
    sorted(reply.items().iter().map(text))
}

/// The keys of a whole scan, in which `step` stands for a call with the cursor `#`. `between` gets the keys so far.
fn scan_with(client: &mut Client, step: &str, mut between: impl FnMut(&[String])) -> Vec<String> {
    let (mut cursor, mut keys) = (String::from("0"), Vec::new());
    for _ in 0..10_000 {
        let reply = client.line(&step.replace('#', &cursor)).expect("a reply");
        let [next, found] = reply.items() else { panic!("{step}: {reply}") };
        keys.extend(names(found));
        cursor = text(next);
        assert!(cursor.parse::<u64>().is_ok_and(|cursor| cursor < 1 << 53), "{cursor} is no exact double");
        if cursor == "0" {
            return sorted(keys);
        }
        between(&keys);
    }
    panic!("{step} does not end")
}

fn scan(client: &mut Client, step: &str) -> Vec<String> {
    scan_with(client, step, |_| {})
}

#[track_caller]
fn assert_listed(node: &Server, expected: &[String]) {
    let mut client = node.connect();
    assert_eq!(scan(&mut client, "SCAN # COUNT 7"), expected);
    assert_eq!(scan(&mut client, r##"EVAL "return redis.call('scan', '#', 'count', 20)" 0"##), expected);
    for request in ["KEYS *", r#"EVAL "return redis.call('keys', '*')" 0"#] {
        assert_eq!(names(&client.line(request).expect("a reply")), expected, "{request}");
    }
    let size = format!(":{}", expected.len());
    check(
        &mut client,
        &[("DBSIZE", &size), ("MULTI", "+OK"), ("DBSIZE", "+QUEUED"), ("EXEC", &format!("[{size}]"))],
    );
    let random = text(&client.line("RANDOMKEY").expect("a reply"));
    assert!(expected.contains(&random), "{random}");
}

fn listings_are_complete(nodes: &[Server]) {
    let (old, mut keys) = (redis(), numbered(100));
    fill(&old, &keys);
    set_upstream(&nodes[0], &upstream("redis", &[old.resp_addr()]));
    nodes.iter().for_each(|node| assert_listed(node, &keys));
    assert_eq!(arrived(&nodes[0]), 0);
    // Keys on both sides, only here, and only upstream although they are deleted.
    run(&nodes[0], &[&format!("MGET {}", keys[..40].join(" ")), "RPUSH removed a", COPY, "RPUSH copied a"]);
    run(&old, &["ACL SETUSER default -del"]);
    for key in keys.drain(30..50) {
        says(&mut nodes[0].connect(), &format!("DEL {key}"));
    }
    let keys = sorted(keys.into_iter().chain(["removed".into(), "copied".into()]));
    nodes.iter().for_each(|node| assert_listed(node, &keys));
    run(&old, &["ACL SETUSER default +del", "SADD {tag}set a"]);
    for node in nodes {
        let mut client = node.connect();
        assert_eq!(scan(&mut client, "SCAN # TYPE set"), ["{tag}set"]);
        assert_eq!(scan(&mut client, "SCAN # MATCH {tag}*"), ["{tag}set"]);
        assert_eq!(scan(&mut client, "SCAN # MATCH 9?:* COUNT 1000").len(), 10);
        check(&mut client, &[("KEYS {tag}*", r#"["{tag}set"]"#)]);
    }
    // A listing right behind a deletion races with its write-back.
    let mut client = nodes[0].connect();
    for key in &keys {
        let replies = pipeline(&mut client, &[format!("DEL {key}"), format!("KEYS {key}*")]);
        assert_eq!(replies, [":1", "[]"], "{key}");
    }
    assert_eq!(pipeline(&mut client, &["FLUSHDB".to_owned(), "DBSIZE".to_owned()]), ["+OK", ":0"]);
    check(&mut client, &[("RANDOMKEY", "nil")]);
}

#[test]
fn one_node_lists_the_keys_of_the_old_server() {
    listings_are_complete(&[harness::node(&PATIENT)]);
}

#[test]
fn a_scan_misses_no_key_that_is_fetched_or_evicted_meanwhile() {
    let (old, keys) = (redis(), numbered(200));
    let node = node("redis", &[old.resp_addr()]);
    let fetch = format!("MGET {}", keys.join(" "));
    fill(&old, &keys);
    let mut found = scan_with(&mut node.connect(), "SCAN #", |_| run(&node, &[&fetch]));
    found.dedup();
    assert_eq!(found, keys);
    run(&node, &["CONFIG SET maxmemory-policy allkeys-lru maxmemory 1gb"]);
    let mut calls = 0;
    let mut found = scan_with(&mut node.connect(), "SCAN #", |_| {
        calls += 1;
        if calls == 5 {
            evict(from_ref(&node), 0);
        }
    });
    found.dedup();
    assert_eq!(found, keys);
}

/// Another Shoal has cursors that are too long for a client's.
#[test]
fn a_pool_lists_only_what_could_be_fetched() {
    let (olds, keys) = ([redis(), harness::node(&[])], numbered(100));
    olds.iter().for_each(|old| fill(old, &keys));
    assert_listed(&node("redis", &olds.each_ref().map(Server::resp_addr)), &keys);
}

#[test]
fn a_silent_server_fails_a_listing_and_one_that_forbids_it_is_left_out() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let node = node("redis", &[relay.addr]);
    run(&old, &["SET old 1", "ACL SETUSER default -scan"]);
    check(&mut node.connect(), &[("SET new 1", "+OK"), ("KEYS *", r#"["new"]"#)]);
    relay.set(Mode::Dead);
    for request in ["DBSIZE", "KEYS *", "SCAN 0", "RANDOMKEY"] {
        assert_refused(&node, request, "cannot be listed");
    }
    assert_eq!(scan(&mut node.connect(), "SCAN # LOCAL"), ["new"]);
}

mod long {
    use super::*;
    use crate::harness::cluster::member_with;

    #[test]
    fn three_nodes_list_the_keys_of_the_old_server() {
        listings_are_complete(&Cluster::start_with(3, &PATIENT).nodes);
    }

    #[test]
    fn a_scan_misses_no_key_of_a_partition_that_moves() {
        let (old, keys, mut cluster) = (redis(), numbered(300), Cluster::start_with(2, &PATIENT));
        fill(&old, &keys);
        set_upstream(&cluster.nodes[0], &upstream("redis", &[old.resp_addr()]));
        let mut found = scan_with(&mut cluster.nodes[0].connect(), "SCAN #", |so_far| {
            if so_far.len() > 200 && cluster.nodes.len() == 2 {
                cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &PATIENT));
                cluster.settle(3);
            }
        });
        found.dedup();
        assert_eq!((found, cluster.nodes.len()), (keys.clone(), 3));
        // Keys that have not arrived are no reason to refuse what needs an empty database.
        run(&cluster.nodes[0], &["CACHE SET whole db=0 sharded=no"]);
        cluster.nodes.iter().for_each(|node| assert_listed(node, &keys));
    }

    #[test]
    fn redirected_clients_get_each_key_from_one_node() {
        let (old, keys) = (redis(), numbered(100));
        let cluster = Cluster::start_with(3, &[&PATIENT[..], &["--redirect", "moved"]].concat());
        fill(&old, &keys);
        set_upstream(&cluster.nodes[0], &upstream("redis", &[old.resp_addr()]));
        assert_eq!(sorted(cluster.nodes.iter().flat_map(|node| scan(&mut node.connect(), "SCAN #"))), keys);
    }
}
