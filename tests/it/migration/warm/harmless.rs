//! Warm mode destroys nothing that it has not got, and no change of the settings loses a key or brings one back.

use super::relay::{Mode, Relay};
use super::{
    PATIENT, ask_memcached, assert_refused, await_sync, check, figure, memcached, node, redis, run,
    set_upstream, upstream,
};
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::{self, eventually};
use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};

/// LPOP and EXPIRE must not take such a key for missing, and remove it upstream.
fn what_cannot_be_fetched_stays(nodes: &[Server], old: &Server) {
    run(old, &["RPUSH jobs a b", "SET n 5", "ACL SETUSER default -dump -lrange -get"]);
    for node in nodes {
        for requests in [
            "LPOP jobs",
            "LLEN jobs",
            "EXPIRE jobs 100",
            "DEL jobs",
            "BLPOP none jobs 0",
            "RENAME jobs new",
            "INCR n",
            "MULTI;SET new 1;RPUSH jobs c;EXEC",
            r#"EVAL "redis.call('set', KEYS[1], 1) redis.call('lpop', KEYS[2])" 2 new jobs"#,
            r#"EVAL "redis.call('lpop', 'jobs')" 0"#,
        ] {
            assert_refused(node, requests, "its server refuses that");
        }
        for request in ["incr n 1", "add n 0 0 1|x", "delete n", "get n", "mg n v", "ma n"] {
            let reply = ask_memcached(node, &format!("{request}|delete n noreply|get none"));
            assert_eq!(
                reply,
                "SERVER_ERROR upstream: the key cannot be fetched, as its server refuses that|END"
            );
        }
        assert_eq!(ask_memcached(node, "get none n nothing"), "END");
        let mut binary = memcache_binary::Client::connect(node.memcached_addr()).expect("it listens");
        let replies = binary.exchange(&Packet::request(4, b"", b"n", b"").bytes()).expect("a reply");
        assert!(replies[0].value.starts_with(b"upstream: "));
    }
    run(old, &["ACL SETUSER default +@all"]);
    assert_eq!(super::arrived(&nodes[0]), 0);
    check(
        &mut nodes[0].connect(),
        &[("LREM jobs 0 z", ":0"), ("SETNX n 1", ":0"), ("EXPIREAT n 4000000000", ":1")],
    );
    check(&mut old.connect(), &[("LLEN jobs", ":2"), ("GET n", r#""5""#), ("EXPIRETIME n", ":4000000000")]);
}

fn the_servers_take_over_only_with_all_writes(nodes: &[Server], old: &Server) {
    let (node, follow) = (&nodes[0], format!("REPLICAOF 127.0.0.1 {}", old.resp_addr().port()));
    assert_eq!(ask_memcached(node, "set item 4 0 1|x"), "STORED");
    for node in nodes {
        assert_refused(node, &follow, "lack writes");
        assert_refused(node, "CONFIG SET upstream-mode proxy", "lack writes");
    }
    set_upstream(node, "");
    assert_refused(node, &follow, "lack writes");
    // The same server at another port.
    let relay = Relay::to(old.resp_addr());
    assert_refused(node, &format!("REPLICAOF 127.0.0.1 {}", relay.addr.port()), "lack writes");
    let relisted =
        format!("CONFIG SET upstream-mode proxy;CONFIG SET upstream \"redis {}\"", old.resp_addr());
    assert_refused(node, &relisted, "lack writes");
    run(node, &["CONFIG SET upstream-mode warm"]);
    set_upstream(node, &upstream("redis", &[old.resp_addr()]));
    run(node, &["CONFIG SET upstream-writes copy"]);
    await_sync(nodes);
    run(node, &["CONFIG SET upstream-mode proxy", "DEL jobs", "INCR n", "CONFIG SET upstream-mode warm"]);
    assert_eq!(ask_memcached(node, "get item jobs n"), "VALUE item 4 1|x|VALUE n 0 1|6|END");
    run(old, &["CONFIG SET repl-diskless-sync-delay 0"]);
    run(node, &["INCR n", &follow]);
    eventually("it follows", || {
        says(&mut node.connect(), "INFO replication").contains("master_link_status:up")
    });
    run(node, &["REPLICAOF NO ONE", "INCR n"]);
    check(&mut old.connect(), &[("GET n", r#""8""#)]);
}

fn nothing_is_destroyed(nodes: &[Server]) {
    let Ok(old) = Server::redis(&[]) else { return shoal_testkit::missing("redis-server") };
    set_upstream(&nodes[0], &upstream("redis", &[old.resp_addr()]));
    what_cannot_be_fetched_stays(nodes, &old);
    the_servers_take_over_only_with_all_writes(nodes, &old);
}

#[test]
fn one_node_destroys_nothing() {
    nothing_is_destroyed(&[harness::node(&PATIENT)]);
}

#[test]
fn a_full_node_leaves_the_keys_upstream() {
    let old = redis();
    let node = node("redis", &[old.resp_addr()]);
    run(&old, &["RPUSH jobs a", "SET item x"]);
    run(&node, &["CONFIG SET maxmemory-policy noeviction maxmemory 1", "LPOP none"]);
    assert_refused(&node, "LPOP jobs", "OOM upstream");
    assert!(ask_memcached(&node, "set item 0 0 1|y").starts_with("SERVER_ERROR"));
    check(&mut old.connect(), &[("EXISTS jobs item", ":2")]);
}

#[test]
fn keys_from_before_proxy_mode_do_not_return() {
    let (old, node) = (redis(), harness::node(&[]));
    let proxy = format!("CONFIG SET upstream-mode proxy upstream \"redis {}\"", old.resp_addr());
    run(&node, &["SET k own", &proxy, "DEL k"]);
    assert_refused(&node, "CONFIG SET upstream-mode warm", "keys from before proxy mode");
}

#[test]
fn a_deleted_key_does_not_return_with_an_earlier_ring() {
    let (first, second) = (redis(), redis());
    let (node, keys) =
        (node("redis", &[first.resp_addr()]), Vec::from_iter((0..40).map(|n| format!("{n}key"))));
    run(&first, &[&format!("MSET kept 1 {} 1", keys.join(" 1 "))]);
    set_upstream(&node, &upstream("redis", &[first.resp_addr(), second.resp_addr()]));
    run(&node, &["CONFIG SET upstream-hash md5", &format!("DEL {}", keys.join(" "))]);
    set_upstream(&node, &upstream("redis", &[first.resp_addr()]));
    check(&mut node.connect(), &[(&format!("EXISTS {}", keys.join(" ")), ":0"), ("EXISTS kept", ":1")]);
}

/// While one server is dead, a retry must not delete the key at all the others again.
#[test]
fn a_confirmed_removal_is_not_repeated_even_after_a_restart() {
    let (bad, good) = (memcached(), memcached());
    let relays = [&bad, &good].map(|old| Relay::to(old.memcached_addr()));
    let [first, second] = relays.each_ref().map(|relay| relay.addr.to_string());
    let directives = [
        "--appendonly",
        "yes",
        "--upstream-distribution",
        "all",
        "--upstream-timeout",
        "8000",
        "--upstream-writes",
        "remove",
        "--upstream",
        "memcached",
        &first,
        &second,
    ];
    let Some(mut host) = Host::new(&directives) else { return };
    await_rewrite(&mut host.start());
    relays[0].set(Mode::KeepsKeys);
    run(host.server(), &["SET k new", "BGREWRITEAOF"]);
    await_rewrite(&mut host.server().connect());
    eventually("it is tried again", || relays[0].count("delete k") > 1);
    host.kill();
    relays[0].set(Mode::Open);
    host.start();
    eventually("it is made up", || figure(host.server(), "removals") == 1.0);
    assert_eq!(relays[1].count("delete k"), 1);
}

mod long {
    use super::*;

    #[test]
    fn three_nodes_destroy_nothing() {
        let cluster = Cluster::start_with(3, &PATIENT);
        nothing_is_destroyed(&cluster.nodes);
    }

    #[test]
    fn a_server_that_has_missed_forgotten_writes_is_refused_once() {
        for cluster in [
            Cluster { nodes: vec![crate::harness::node(&crate::migration::warm::PATIENT)] },
            Cluster::start_with(2, &crate::migration::warm::PATIENT),
        ] {
            // In the cluster, the node that is asked has none of these keys.
            let (old, owner, asked) = (redis(), &cluster.nodes[0], cluster.nodes.last().expect("a node"));
            let tag = if cluster.nodes.len() > 1 {
                crate::harness::cluster::key_at(owner, "k")
            } else {
                "k".into()
            };
            let resume = format!("CONFIG SET upstream \"redis {}\"", old.resp_addr());
            run(owner, &[&resume]);
            set_upstream(owner, "");
            for batch in 0..101 {
                let words = Vec::from_iter(
                    ["DEL".into()].into_iter().chain((0..1000).map(|n| format!("{{{tag}}}{batch}:{n}"))),
                );
                assert_eq!(owner.connect().call(&words).expect("a reply").int(), Some(0));
            }
            let log = || std::fs::read_to_string(asked.dir().join("log")).expect("a log");
            cluster.await_that("they are forgotten", || log().contains("no longer remembers"));
            assert_refused(asked, &resume, "deleted values could return");
            run(asked, &[&resume]);
            run(owner, &["CONFIG SET upstream-timeout 7000"]);
        }
    }
}
