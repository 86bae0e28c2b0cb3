//! Hot keys under the rules of caches, and beside eviction and expiry.

use super::load::Load;
use super::{heated, order, three, total};
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, holders, key_at};
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

#[test]
fn keys_of_a_hot_partition_expire_unread() {
    let (cluster, load) = heated(&[]);
    let sets = (0..50).map(|n| format!("SET {{{}}}{n} v PX 100", load.keys.shared));
    assert_eq!(pipeline(&mut cluster.nodes[0].connect(), sets), ["+OK"; 50]);
    cluster.await_that("they expire", || info(&mut cluster.nodes[0].connect(), "expired_keys") >= 50);
    load.stop(&cluster).assert_exact(&cluster);
}

/// Makes `db` a cache with room for 18 values, and stores `count` in one partition. Returns a client of that cache.
fn fill_one_partition(node: &Server, db: usize, count: usize) -> Client {
    order(node, &format!("CACHE SET c{db} db={db} maxmemory=1mb policy=volatile-lru"));
    let set = "redis.call('set', '{hot}' .. n, string.rep('v', 55000), 'EX', 3600)";
    let lines = [format!("SELECT {db}"), format!("EVAL \"for n = 1, {count} do {set} end\" 1 hot")];
    let mut client = node.connect();
    assert_eq!(pipeline(&mut client, lines), ["+OK", "nil"]);
    client
}

#[test]
fn a_node_that_a_replica_has_just_filled_takes_writes() {
    let cluster = three(&[]);
    // One of the nodes has the replica, and no key of its own to evict.
    for (db, node) in cluster.nodes.iter().enumerate() {
        let counter = key_at(node, "counter");
        let mut client = fill_one_partition(node, db, 20);
        assert_eq!(says(&mut client, &format!("INCR {counter}")), ":1");
    }
    cluster.await_that("the primary evicts", || total(&cluster, "evicted_keys") >= 3);
}

#[test]
fn a_node_with_only_replicas_to_evict_keeps_to_its_quota() {
    let cluster = three(&[]);
    let node = &cluster.nodes[0];
    let hot = holders(node, "hot");
    // These keys fill the node with the replica. The primary keeps room, and evicts only if it is asked to.
    let tag = (0..1000).map(|n| n.to_string()).find(|tag| {
        let holders = holders(node, tag);
        holders[0] == hot[1] && holders[1] != hot[0]
    });
    let tag = tag.expect("the two other nodes share a partition");
    let mut client = fill_one_partition(node, 0, 10);
    let value = "v".repeat(55_000);
    let mut stored = 0;
    cluster.await_that("keys without lifetimes have displaced all others", || {
        let reply = client.call(&["SET", &format!("{{{tag}}}{stored}"), &value]).expect("a reply");
        let is_refused = text(&reply).starts_with("OOM");
        stored += usize::from(!is_refused);
        assert!(stored < 54, "the cache holds three times its quota");
        is_refused && total(&cluster, "evicted_keys") == 10
    });
}

/// Stores values in the partition of the shared counter until many have been evicted. Only they have lifetimes.
fn evict(cluster: &Cluster, load: Load) {
    let mut client = cluster.nodes[0].connect();
    let value = "v".repeat(50_000);
    let mut keys = (0_u32..).map(|n| format!("{{{}}}{n}", load.keys.shared));
    let evicts = (0..200).any(|_| {
        for key in keys.by_ref().take(20) {
            let reply = client.call(&["SET", &key, &value, "EX", "3600"]).expect("a reply");
            assert_eq!(reply.to_string(), "+OK");
        }
        total(cluster, "evicted_keys") >= 200
    });
    assert!(evicts, "200 MB have evicted hardly anything");
    load.stop(cluster).assert_exact(cluster);
}

mod long {
    use super::*;

    #[test]
    fn each_rule_of_a_cache_holds() {
        let cluster = three(&[]);
        let node = &cluster.nodes[1];
        let rules = [
            "ttl=1h",
            "ttl=1h sliding=yes",
            "ttl=1h stale=1h",
            "tombstone=1h",
            "ack=primary",
            "replicated=no",
            "sharded=no",
        ];
        for rule in rules {
            println!("{rule}");
            order(node, &format!("CACHE SET c db=0 {rule}"));
            let load = Load::start(&cluster, "hot");
            let mut client = node.connect();
            let touch = format!("INCRBY {} 0", load.keys.shared);
            pipeline(&mut client, ["SET session 1", "DEL session"]);
            let replies = pipeline(&mut client, ["MULTI", touch.as_str(), "SET session late", "EXEC"]);
            assert!(replies[3].ends_with("+OK]"), "{replies:?}");
            assert_eq!(says(&mut client, "GET session") == "nil", rule.contains("tombstone"));

            let tally = load.stop(&cluster);
            // A read of the values could renew their lifetimes, so these come first.
            for key in tally.keys.own.iter().chain(&tally.keys.twins).chain([&tally.keys.shared]) {
                let ttl = client.line(&format!("TTL {key}")).expect("a reply").int().expect("a number");
                assert_eq!(ttl > 0, rule.contains("ttl"), "{key} lives for {ttl}");
            }
            tally.assert_exact(&cluster);
            order(node, "CACHE DROP c");
        }
    }

    #[test]
    fn a_full_quota_evicts_from_a_hot_partition() {
        let (cluster, load) = heated(&[]);
        order(&cluster.nodes[0], "CACHE SET c db=0 maxmemory=4mb policy=volatile-lru");
        evict(&cluster, load);
    }

    #[test]
    fn a_full_node_evicts_from_a_hot_partition() {
        let (cluster, load) = heated(&["--maxmemory", "48mb", "--maxmemory-policy", "volatile-lru"]);
        evict(&cluster, load);
    }

    /// At least one node keeps room, and must not run its part of what another refuses.
    #[test]
    fn a_full_quota_refuses_transactions_whole() {
        let (cluster, load) = heated(&[]);
        load.expect_refusals();
        order(&cluster.nodes[0], "CACHE SET c db=0 maxmemory=2mb policy=noeviction");
        let mut client = cluster.nodes[0].connect();
        let value = "v".repeat(50_000);
        let refusal = (0..1000).find_map(|n| {
            let key = format!("{{{}}}{n}", load.keys.shared);
            Some(client.call(&["SET", &key, &value]).expect("a reply")).filter(|reply| reply.is_error())
        });
        assert!(text(&refusal.expect("the quota is reached")).starts_with("OOM"));
        order(&cluster.nodes[0], "CACHE SET c maxmemory=1mb");
        cluster.await_that("all clients are refused", || load.is_refused());
        order(&cluster.nodes[0], "CACHE SET c maxmemory=0");
        load.stop(&cluster).assert_exact(&cluster);
    }
}
