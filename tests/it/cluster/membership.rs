//! Tests of how members agree: while a cluster shrinks, over slow networks, and without a majority.

use std::io::Write;
use std::time::{Duration, Instant};

use shoal_testkit::Server;

use crate::harness::asking::reply_to;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::slow_way::{self, Speed};
use crate::harness::{self, text, text_or_notation};

const KEYS: &str = "a b c d e f g h i j k l";

fn plain_reply(node: &Server, request: &str) -> String {
    text_or_notation(&reply_to(&mut node.connect(), request))
}

fn write_keys(node: &Server) {
    let pairs: Vec<String> = KEYS.split(' ').map(|key| format!("{key} 1")).collect();
    assert_eq!(plain_reply(node, &format!("MSET {}", pairs.join(" "))), "OK");
}

fn has_keys(node: &Server) -> bool {
    plain_reply(node, &format!("EXISTS {KEYS}")) == ":12"
}

/// Three nodes whose links have `speed`.
fn distant(speed: &Speed) -> Cluster {
    slow_way::distant(&[(); 3].map(|()| speed.clone()), &[])
}

fn set_lease_time(cluster: &Cluster, lease_ms: u64) {
    assert_eq!(plain_reply(&cluster.nodes[1], &format!("CONFIG SET cluster-lease-time {lease_ms}")), "OK");
    let knows =
        |node| plain_reply(node, "INFO cluster").contains(&format!("shoal_lease_time_ms:{lease_ms}\r"));
    cluster.await_that("leases have that length", || cluster.nodes.iter().all(knows));
}

/// Drained nodes must have given up their votes, or the last node would have no majority once they are stopped.
#[test]
fn nodes_that_are_said_to_be_drained_may_be_killed_together() {
    let mut cluster = Cluster::start(3);
    write_keys(&cluster.nodes[0]);
    let going = [0, 1].map(|at| cluster.nodes[at].resp_addr());
    for address in going {
        assert_eq!(plain_reply(&cluster.nodes[2], &format!("CLUSTER DRAIN {address}")), "OK");
    }
    cluster.await_that("both are drained", || {
        let status = plain_reply(&cluster.nodes[2], "CLUSTER STATUS");
        going.iter().all(|address| status.contains(&format!("drained: {address}")))
    });
    cluster.nodes.drain(..2);
    for address in going {
        let forget = format!("CLUSTER FORGET {address}");
        cluster.await_that("it is forgotten", || plain_reply(&cluster.nodes[0], &forget) == "OK");
    }
    assert!(has_keys(&cluster.nodes[0]));
}

#[test]
fn a_leader_is_replaced_at_round_trips_of_150_ms() {
    let speed = Speed::new(Duration::ZERO);
    let mut cluster = distant(&speed);
    write_keys(&cluster.nodes[0]);
    speed.set(Duration::from_millis(75), Duration::ZERO);
    cluster.nodes.remove(0);
    cluster.await_that("all keys are served", || cluster.nodes.iter().all(has_keys));
}

#[test]
fn a_large_library_reaches_all_nodes_at_4_mbit() {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&speed);
    speed.set(Duration::ZERO, Duration::from_micros(2));
    let code = format!(
        "#!lua name=l\nredis.register_function('f', function() return 1 end)\n--{}",
        "x".repeat(400_000)
    );
    let loaded = cluster.nodes[1].connect().call(&["FUNCTION", "LOAD", &code]).expect("a reply");
    assert_eq!(text(&loaded), "l", "{}", cluster.logs());
    cluster.await_that("all have it", || {
        cluster.nodes.iter().all(|node| plain_reply(node, "FCALL f 0") == ":1")
    });
    write_keys(&cluster.nodes[2]);
}

/// The map stands still without a majority, so by itself it would show all nodes up and all partitions served.
#[test]
fn status_and_info_tell_that_nothing_is_served_without_a_majority() {
    let cluster = Cluster::start(3);
    for survivor in [0, 2] {
        let others =
            || cluster.nodes.iter().enumerate().filter(|(at, _)| *at != survivor).map(|(_, node)| node);
        others().for_each(|node| signal(node, "STOP"));
        let node = &cluster.nodes[survivor];
        harness::eventually("INFO tells", || {
            let info = plain_reply(node, "INFO cluster");
            [
                "nodes_up:1",
                "partitions_unserved:256",
                "partitions_served:0",
                "degraded:256",
                "cluster_leader:",
            ]
            .iter()
            .all(|field| info.contains(&format!("_{field}\r")))
        });
        let status = plain_reply(node, "CLUSTER STATUS");
        for said in ["led by nobody", "1 up, 2 needed", "256 that nobody serves", "left to do: unknown"] {
            assert!(status.contains(said), "{said}: {status}");
        }
        others().for_each(|node| signal(node, "CONT"));
        cluster.settle(3);
        cluster
            .await_that("all are reached", || !plain_reply(node, "CLUSTER STATUS").contains("not reached"));
    }
}

mod long {
    use super::*;

    #[test]
    fn a_silent_node_keeps_its_keys_for_as_long_as_leases_last() {
        let cluster = Cluster::start(3);
        write_keys(&cluster.nodes[0]);
        set_lease_time(&cluster, 2000);
        let left_ms = || {
            let info = plain_reply(&cluster.nodes[0], "INFO cluster");
            info.lines().find_map(|line| line.strip_prefix("shoal_lease_left_ms:")?.parse::<u64>().ok())
        };
        let mut asked = Instant::now();
        cluster.await_that("it has a long lease", || {
            asked = Instant::now();
            left_ms() > Some(1800)
        });
        signal(&cluster.nodes[0], "STOP");
        // The others must wait for that lease, although they grant shorter ones by then.
        let mut admin = harness::raw(cluster.nodes[1].resp_addr());
        admin.write_all(b"CONFIG SET cluster-lease-time 500\r\n").expect("sent");
        let status = || plain_reply(&cluster.nodes[1], "CLUSTER STATUS");
        harness::eventually("it is marked down", || status().contains("  DOWN  "));
        assert!(asked.elapsed() > Duration::from_millis(1800));
        signal(&cluster.nodes[0], "CONT");
        set_lease_time(&cluster, 500);
        assert!(has_keys(&cluster.nodes[0]));
    }
}
