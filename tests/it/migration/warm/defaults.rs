//! With only `upstream` set, the old servers lose no data, and their silence gives no wrong result.

use super::relay::{Mode, Relay};
use super::{PATIENT, ask_memcached, assert_refused, check, memcached, redis, run, set_upstream, upstream};
use crate::harness::cluster::Cluster;
use crate::harness::{self, eventually};
use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};

#[test]
fn the_old_server_keeps_a_key_that_is_written() {
    let old = redis();
    let node =
        harness::node(&["--upstream-timeout", "8000", "--upstream", &upstream("redis", &[old.resp_addr()])]);
    run(&old, &["HSET user mail a@example.com"]);
    run(&node, &["HINCRBY user visits 1"]);
    check(&mut old.connect(), &[("HMGET user mail visits", r#"["a@example.com" "1"]"#)]);
}

fn no_write_builds_on_silence(nodes: &[Server]) {
    let old = memcached();
    let relay = Relay::to(old.memcached_addr());
    assert_eq!(ask_memcached(&old, "set n 0 0 2|41"), "STORED");
    set_upstream(&nodes[0], &upstream("memcached", &[relay.addr]));
    relay.set(Mode::Dead);
    run(&nodes[0], &["MSET a 1 b 1 c 1"]);
    for node in nodes {
        for request in [
            "add n 0 0 1|x",
            "replace n 0 0 1|x",
            "append n 0 0 1|x",
            "cas n 0 0 1 7|x",
            "incr n 1",
            "touch n 5",
            "ma n N0",
            "mg n v N30",
            "ms n 1 ME|x",
            "md n C7",
        ] {
            assert!(ask_memcached(node, request).starts_with("SERVER_ERROR upstream"), "{request}");
        }
        for requests in [
            "INCR n",
            "SET n x NX",
            "SET n x GET",
            "MSETNX n x m x",
            "COPY n a REPLACE",
            "BITOP OR a b n",
            "RENAME n c",
            "WATCH n",
            "MULTI;SET a 2;APPEND n x;EXEC",
            r#"EVAL "redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)" 1 n"#,
            r#"EVAL "redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)" 0"#,
        ] {
            assert_refused(node, requests, "its server does not answer");
        }
        check(&mut node.connect(), &[("MGET n a", r#"[nil "1"]"#)]);
    }
    relay.set(Mode::Open);
    eventually("the counter goes on", || ask_memcached(&nodes[0], "incr n 1") == "42");
}

#[test]
fn one_node_takes_no_silence_for_a_miss() {
    no_write_builds_on_silence(&[harness::node(&PATIENT)]);
}

#[test]
fn three_nodes_take_no_silence_for_a_miss() {
    no_write_builds_on_silence(&Cluster::start_with(3, &PATIENT).nodes);
}

/// The node has neither replicas nor a log, so the keys would return after a crash.
#[test]
fn a_deletion_that_a_crash_would_undo_is_made_but_not_acknowledged() {
    let old = memcached();
    let relay = Relay::to(old.memcached_addr());
    let node =
        harness::node(&["--upstream-timeout", "8000", "--upstream", &upstream("memcached", &[relay.addr])]);
    let keys = "here there item meta binary queued scripted";
    for key in keys.split(' ') {
        assert_eq!(ask_memcached(&old, &format!("set {key} 0 0 1|x")), "STORED");
    }
    run(&node, &["MGET here item scripted"]);
    relay.set(Mode::Dead);
    let script = r#"EVAL "redis.call('del', KEYS[1])" 1 scripted"#;
    for requests in ["DEL here", "UNLINK there", "DEL here", "MULTI;SET queued 1;DEL queued;EXEC", script] {
        assert_refused(&node, requests, "has missed a deletion");
    }
    for request in ["delete item", "md meta"] {
        assert!(ask_memcached(&node, request).starts_with("SERVER_ERROR"), "{request}");
    }
    let mut binary = memcache_binary::Client::connect(node.memcached_addr()).expect("it listens");
    let replies = binary.exchange(&Packet::request(4, b"", b"binary", b"").bytes());
    assert_eq!(replies.err().map(|error| error.kind()), Some(std::io::ErrorKind::UnexpectedEof));
    check(&mut node.connect(), &[("SET other 1", "+OK"), (&format!("EXISTS {keys}"), ":0")]);
    relay.set(Mode::Open);
    eventually("the deletions are made up", || ask_memcached(&old, &format!("get {keys}")) == "END");
    check(&mut node.connect(), &[("DEL other", ":1")]);
}
