//! `upstream-writes copy`: the old servers get the same values and lifetimes.

use super::relay::{Mode, Relay};
use super::{
    COPY, COPY_ALL, PATIENT, ask_memcached, await_sync, check, contents, figure, memcached, node, redis, run,
    seconds_left, set_upstream, upstream,
};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::{self, eventually};
use shoal_testkit::Server;
use std::slice::from_ref;

const KEYS: [&str; 8] = ["text", "list", "other", "{list}2", "hash", "set", "zset", "stream"];
const EDITS: &[&str] = &[
    "APPEND text x",
    "SETRANGE text 3 y",
    "RPUSH list a b c d e",
    "LMOVE list other RIGHT LEFT",
    "RPOPLPUSH list {list}2",
    "BRPOP nothing list 0",
    "EXPIRE list 1000",
    "HSET hash a 1",
    "HINCRBY hash b 2",
    "SADD set a",
    "SPOP set 2",
    "ZADD zset 0.1 a -inf b",
    "ZINCRBY zset 0.2 a",
    "BZPOPMAX zset 0",
    "XADD stream MAXLEN ~ 5 * f v",
    "XADD stream * f v",
    "XREADGROUP GROUP g c COUNT 2 STREAMS stream >",
    "MULTI",
    "RPUSH list f",
    "RPUSH other g",
    "EXEC",
    r#"EVAL "redis.call('rpush', KEYS[1], 'h') redis.call('rpush', 'other', 'i')" 1 list"#,
];

/// Gives each of the [`KEYS`] a large value.
fn fill(node: &Server) {
    let words: String = (0..400).map(|n| format!(" {n} member{n}")).collect();
    for head in
        ["RPUSH list", "RPUSH other", "RPUSH {list}2", "HSET hash", "SADD set", "ZADD zset", "XADD stream *"]
    {
        run(node, &[&format!("{head}{words}")]);
    }
    run(node, &[&format!("SET text \"{words}\" EX 500"), "XGROUP CREATE stream g 0"]);
}

#[track_caller]
fn assert_same(nodes: &[Server], old: &Server) {
    await_sync(nodes);
    let (mut ours, mut theirs) = (nodes[0].connect(), old.connect());
    KEYS.iter().for_each(|key| assert_eq!(contents(&mut ours, key), contents(&mut theirs, key), "{key}"));
}

fn large_values_are_changed_in_steps(nodes: &[Server]) {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    run(&nodes[0], &[COPY]);
    set_upstream(&nodes[0], &upstream("redis", &[relay.addr]));
    fill(&nodes[0]);
    assert_same(nodes, &old);
    let wholes = || relay.count("RESTORE") + relay.count("SET\r");
    let before = wholes();
    run(&nodes[0], EDITS);
    assert_same(nodes, &old);
    assert_eq!(wholes(), before);
    // The next write repairs what the server has lost, also if it refuses RESTORE.
    for rights in ["+restore", "-restore"] {
        run(&old, &["FLUSHALL", &format!("ACL SETUSER default {rights}")]);
        run(&nodes[0], EDITS);
        assert_same(nodes, &old);
    }
}

#[test]
fn one_node_copies_large_values_in_steps() {
    large_values_are_changed_in_steps(&[harness::node(&PATIENT)]);
}

#[test]
fn three_nodes_copy_large_values_in_steps() {
    large_values_are_changed_in_steps(&Cluster::start_with(3, &PATIENT).nodes);
}

/// Otherwise a client that goes back to them right after the reply could miss its own write.
#[test]
fn the_reply_to_a_distributed_transaction_waits_for_the_servers() {
    let (old, cluster) = (redis(), Cluster::start_with(3, &PATIENT));
    run(&cluster.nodes[0], &[COPY]);
    set_upstream(&cluster.nodes[0], &upstream("redis", &[old.resp_addr()]));
    let [a, b, c] = [(1, "a"), (2, "b"), (2, "c")].map(|(at, name)| key_at(&cluster.nodes[at], name));
    let (mut ours, mut theirs) = (cluster.nodes[0].connect(), old.connect());
    for (request, values) in [
        (format!("MSETNX {a} 1 {b} 2"), r#"["1" "2" nil]"#),
        (format!("RENAME {a} {b}"), r#"[nil "1" nil]"#),
        (format!("RENAME {b} {c}"), r#"[nil nil "1"]"#),
        (
            format!(r#"EVAL "redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])" 2 {a} {c}"#),
            r#"["1" nil "2"]"#,
        ),
    ] {
        check(&mut theirs, &[("CLIENT PAUSE 200 WRITE", "+OK")]);
        assert!(!ours.line(&request).expect("a reply").is_error(), "{request}");
        assert_eq!(says(&mut theirs, &format!("MGET {a} {b} {c}")), values, "{request}");
    }
}

#[test]
fn a_memcached_gets_items_with_their_flags_and_lifetimes() {
    let old = memcached();
    let node = node("memcached", &[old.memcached_addr()]);
    assert_eq!(ask_memcached(&node, "set early 3 0 1|x"), "STORED");
    assert_eq!(figure(&node, "in_sync"), 0.0);
    run(&node, &[COPY, "SET brief x PX 900"]);
    await_sync(from_ref(&node));
    ask_memcached(
        &node,
        "set n 7 1000 2|41|incr n 1|set gone 0 0 1|x|delete gone|ms YSBi 1 b F2|y|set stale 0 0 1|x|md stale I",
    );
    assert_eq!(
        ask_memcached(&old, "get early n gone brief stale|mg YSBi b v f"),
        "VALUE early 3 1|x|VALUE n 7 2|42|END|VA 1 f2|y"
    );
    assert!(matches!(seconds_left(&old, "n"), 900..=1000));
    run(&node, &["RPUSH list a", &format!("SET n {}", "x".repeat(2 << 20))]);
    assert_eq!(ask_memcached(&old, "get n"), "END");
    assert_eq!([figure(&node, "copies_unfit"), figure(&node, "in_sync")], [2.0, 0.0]);
}

#[test]
fn a_cache_copies_what_its_rules_and_tags_do() {
    let (old, node) = (redis(), harness::node(&PATIENT));
    let cache = format!(
        "CACHE SET c db=1 ttl=100s tombstone=100s upstream=redis,{} upstream-writes=copy",
        old.resp_addr()
    );
    run(&node, &[&cache, "SELECT 1", "SET k v", "SET tagged v TAGS 1 t", "TAG.DEL ANY t", "SET tagged late"]);
    run(&node, &["CACHE FLUSH c LOCAL"]);
    check(&mut old.connect(), &[("MGET k tagged", r#"["v" nil]"#)]);
    assert!(matches!(old.connect().line("TTL k").expect("a reply").int(), Some(1..=100)));
}

#[test]
fn a_blocked_move_fetches_a_destination_that_was_evicted() {
    let old = redis();
    let (node, mut theirs) = (node("redis", &[old.resp_addr()]), old.connect());
    run(&node, &[COPY, "RPUSH to a"]);
    let (mut waiter, mut client) = (node.connect(), node.connect());
    waiter.send(&["BLMOVE", "from", "to", "LEFT", "RIGHT", "0"]).expect("it is connected");
    eventually("it waits", || says(&mut client, "INFO clients").contains("blocked_clients:1"));
    run(&node, &["CONFIG SET maxmemory-policy allkeys-lru maxmemory 1"]);
    eventually("the key is evicted", || super::arrived(&node) == 0);
    run(&node, &["CONFIG SET maxmemory 0", "RPUSH from b"]);
    assert_eq!(waiter.recv().expect("a reply").to_string(), r#""b""#);
    await_sync(from_ref(&node));
    check(&mut theirs, &[("LRANGE to 0 -1", r#"["a" "b"]"#), ("EXISTS from", ":0")]);
}

#[test]
fn copies_that_fail_outlast_a_restart() {
    for (appendonly, last) in [("no", "SAVE"), ("yes", "PING")] {
        let old = redis();
        let relay = Relay::to(old.resp_addr());
        let address = relay.addr.to_string();
        let directives =
            ["--appendonly", appendonly, "--upstream-writes", "copy", "--upstream", "redis", &address];
        let Some(mut host) = Host::new(&directives) else { return };
        await_rewrite(&mut host.start());
        fill(host.server());
        relay.set(Mode::Dead);
        let reply = says(&mut host.server().connect(), "DEL hash");
        assert!(
            if appendonly == "yes" { reply == ":1" } else { reply.contains("has missed a deletion") },
            "{reply}"
        );
        run(host.server(), &["LPOP list", "EXPIRE set 1000", last]);
        assert_eq!(["writes_pending", "in_sync"].map(|name| figure(host.server(), name)), [3.0, 0.0]);
        host.kill();
        relay.set(Mode::Open);
        check(&mut host.start(), &[("EXISTS hash", ":0"), ("LLEN list", ":799")]);
        // A snapshot cannot tell whether they were made up before the crash, so that is left to the operator.
        if appendonly == "no" {
            assert_eq!(["writes_pending", "in_sync"].map(|name| figure(host.server(), name)), [3.0, 0.0]);
            run(host.server(), &COPY_ALL);
        }
        assert_same(from_ref(host.server()), &old);
    }
}

#[test]
fn going_from_remove_to_copy_refills_a_server_that_has_lost_its_keys() {
    let old = redis();
    let node = node("redis", &[old.resp_addr()]);
    run(&node, &[COPY]);
    fill(&node);
    await_sync(from_ref(&node));
    run(&old, &["FLUSHALL"]);
    run(&node, &COPY_ALL);
    assert_same(from_ref(&node), &old);
}

mod long {
    use super::*;

    #[test]
    fn a_redis_cluster_gets_the_writes_through_a_stall_and_a_failover() {
        let Some(mut shards) = crate::migration::import::cluster::redis_cluster("redis-server", &[]) else {
            return;
        };
        let [node, proxy] = [(); 2].map(|()| node("redis-cluster", &[shards[1].resp_addr()]));
        run(&proxy, &["CONFIG SET upstream-mode proxy"]);
        run(&node, &[COPY]);
        fill(&node);
        run(&node, EDITS);
        assert_same(from_ref(&node), &proxy);
        // These replies do not wait for long, but a missing key could not be fetched.
        let edits = Vec::from_iter(EDITS.iter().copied().filter(|edit| !edit.contains("nothing")));
        let edit_during_fault = || {
            run(&node, &["CONFIG SET upstream-timeout 100"]);
            run(&node, &edits);
            assert_eq!(figure(&node, "in_sync"), 0.0);
            run(&node, &["CONFIG SET upstream-timeout 2000"]);
        };
        run(&shards[1], &["CLIENT PAUSE 60000 WRITE"]);
        edit_during_fault();
        run(&shards[1], &["CLIENT UNPAUSE"]);
        assert_same(from_ref(&node), &proxy);
        let mut primary = shards[0].connect();
        check(&mut primary, &[("SET {b} last", "+OK")]);
        eventually("the replica has everything", || says(&mut primary, "WAIT 1 100") == ":1");
        drop(shards.remove(0));
        edit_during_fault();
        run(&shards[1], &["CLUSTER FAILOVER TAKEOVER"]);
        assert_same(from_ref(&node), &proxy);
    }
}
