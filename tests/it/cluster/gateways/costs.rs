//! What gateways leave alone in a cluster.

use std::fs;

use super::{figure, gateway, next};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};

#[test]
fn gateways_are_listed_apart_and_leave_nothing_behind() {
    let cluster = Cluster::start(3);
    let version = || figure(&cluster.nodes[0], "shoal_cluster_version");
    // Members change the map for reasons of their own, too. A change that gateways cause would show in every round.
    let leaves_the_map_alone = |_| {
        let before = version();
        come_and_go(&cluster, "MSET a 1 b 2 c 3");
        version() == before
    };
    assert!((0..5).any(leaves_the_map_alone), "the map has changed in every round\n{}", cluster.logs());

    come_and_go(&cluster, "SAVE");
    assert!(cluster.nodes.iter().all(|node| node.dir().join("dump.rdb").exists()));
}

/// Starts four gateways, sends each the `line`, and ends them by different signals.
fn come_and_go(cluster: &Cluster, line: &str) {
    let node = &cluster.nodes[0];
    let mut gateways = Vec::from_iter((0..4).map(|_| gateway(cluster, &[])));
    for gateway in &gateways {
        cluster.await_that("it is listed", || cluster.status().contains(&gateway.resp_addr().to_string()));
        assert_eq!(says(&mut gateway.connect(), line), "+OK");
    }
    assert_eq!((figure(node, "shoal_cluster_nodes"), figure(node, "shoal_cluster_gateways")), (3, 4));
    for (gateway, name) in gateways.iter_mut().zip(["TERM", "KILL", "INT", "KILL"]) {
        signal(gateway, name);
        gateway.wait(crate::harness::cluster::SETTLES).expect("it ends");
        let files =
            fs::read_dir(gateway.dir()).expect("its directory").map(|file| file.expect("a file").file_name());
        assert_eq!(Vec::from_iter(files), ["log"]);
    }
    cluster.await_that("they are gone", || !cluster.status().contains("gateway"));
}

/// A counter in each partition for every possible database would take 32 MB.
#[test]
fn named_caches_and_compression_cost_a_gateway_no_memory() {
    let cluster = Cluster::start_with(3, &["--cache", "pages db=1 maxmemory=10mb", "--compression", "yes"]);
    let gateway = gateway(&cluster, &[]);
    assert_eq!(says(&mut gateway.connect(), "SET k v"), "+OK");
    let cycles = figure(&gateway, "eventloop_cycles");
    cluster
        .await_that("it has done its housekeeping", || figure(&gateway, "eventloop_cycles") > cycles + 100);
    assert!(figure(&gateway, "used_memory") < 8 << 20);
}

#[test]
fn a_gateway_that_ends_or_hangs_keeps_no_lock_and_takes_no_job() {
    let cluster = Cluster::start(3);
    let [a, b] = [0, 1].map(|node| key_at(&cluster.nodes[node], "key"));
    let mut other = cluster.nodes[2].connect();
    for name in ["KILL", "STOP"] {
        let gateway = gateway(&cluster, &[]);
        let (mut consumer, mut client) = (gateway.connect(), gateway.connect());
        consumer.send(&["BLPOP", "jobs", "0"]).expect("sent");
        cluster.await_that("it blocks", || figure(&gateway, "blocked_clients") == 1);
        let script = "redis.call('set', KEYS[1], 1) redis.call('set', KEYS[2], 1) redis.call('get', KEYS[1]) \
                      redis.log(redis.LOG_WARNING, 'it has its locks') while true do end";
        client.send(&["EVAL", script, "2", &a, &b]).expect("sent");
        cluster.await_that("the script runs", || super::log(&gateway).contains("it has its locks"));
        signal(&gateway, name);
        cluster.await_that("the locks end", || says(&mut other, &format!("MGET {a} {b}")) == "[nil nil]");
        assert_eq!(says(&mut other, "RPUSH jobs one"), ":1");
        other.send(&["BLPOP", "jobs", "0"]).expect("sent");
        assert_eq!(next(&mut other), "[\"jobs\" \"one\"]");
    }
}
