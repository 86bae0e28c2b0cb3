//! Nodes that keep losing their leases or are slow serve nothing for a while; others are left alone.

use std::time::{Duration, Instant};

use shoal_testkit::server::Place;
use shoal_testkit::throttle::Throttle;
use shoal_testkit::{Server, TempDir};

use crate::harness;
use crate::harness::asking::node_text;
use crate::harness::cluster::{Cluster, SETTLES, Writer, assert_nothing_lost, signal, slots};
use crate::harness::slow_way::{self, Speed};

/// Whether `asked` says that the node with this `id` serves anything.
fn serves_any(asked: &Server, id: &str) -> bool {
    slots(asked).expect("a map").iter().any(|(holders, _)| holders.first().is_some_and(|first| first == id))
}

/// The line of the table of members that `asked` has for `node`.
fn row(asked: &Server, node: &Server) -> String {
    let (status, address) = (node_text(asked, "CLUSTER STATUS"), format!("  {}  ", node.resp_addr()));
    status.lines().find(|line| line.contains(&address)).unwrap_or_default().into()
}

fn is_named(asked: &Server, node: &Server, why: &str) -> bool {
    let warning = format!("({}) is on probation, as {why}", node.resp_addr());
    node_text(asked, "CLUSTER STATUS")
        .lines()
        .any(|line| line.starts_with("WARNING") && line.contains(&warning))
}

/// Pauses a node until another has seen it marked down, and waits until it is back and has its copies.
fn freeze(cluster: &Cluster, frozen: &Server, asked: &Server) {
    signal(frozen, "STOP");
    harness::eventually_within(SETTLES, "it is marked down", || row(asked, frozen).contains("DOWN"));
    signal(frozen, "CONT");
    cluster.await_that("it is back", || {
        let status = node_text(asked, "CLUSTER STATUS");
        !status.contains("DOWN") && status.contains("left to do: nothing")
    });
}

mod long {
    use super::*;

    /// If a node that freezes every few seconds got its partitions back each time, it would cause one failover after another.
    #[test]
    fn a_flapping_node_serves_nothing_under_any_leader_until_it_has_recovered() {
        let cluster = Cluster::start_with(3, &["--cluster-lease-time", "1000"]);
        // The founder leads at first.
        let [sick, others @ ..] = &cluster.nodes[..] else { unreachable!() };
        let id = node_text(sick, "CLUSTER MYID");
        let writer = Writer::start("key".into(), others[0].resp_addr(), 100);
        for losses in 1..=4 {
            freeze(&cluster, sick, &others[0]);
            assert_eq!(
                serves_any(&others[0], &id),
                losses < 3,
                "{losses}: {}{}",
                cluster.status(),
                cluster.logs()
            );
        }
        assert!(is_named(&others[0], sick, "it has lost its lease"), "{}", cluster.status());
        assert!(row(&others[0], sick).contains("probation"));
        assert!(node_text(&others[0], "INFO cluster").contains("shoal_cluster_nodes_on_probation:1\r"));
        let written = writer.stop();

        let leads = |node: &Server| {
            node_text(node, "CLUSTER STATUS").contains(&format!("led by {};", node.resp_addr()))
        };
        let leader = usize::from(leads(&others[1]));
        freeze(&cluster, &others[leader], &others[1 - leader]);
        assert!(!serves_any(&others[1 - leader], &id), "{}{}", cluster.status(), cluster.logs());

        cluster.settle(3);
        assert!(!cluster.status().contains("probation"));
        assert_nothing_lost(&mut sick.connect(), "key", &written);
    }

    /// If a node that runs a fifth of the time kept its share, most requests for several keys would wait for it.
    #[test]
    fn a_throttled_node_is_relieved_although_it_leads() {
        let cluster = Cluster::start_with(3, &["--cluster-lease-time", "2000"]);
        let (sick, healthy) = (&cluster.nodes[0], &cluster.nodes[1]);
        let id = node_text(sick, "CLUSTER MYID");
        let writer = Writer::start("key".into(), healthy.resp_addr(), 100);
        let throttle = Throttle::with_period(vec![sick.pid()], 0.2, 500);
        cluster.await_that("it is relieved", || {
            is_named(healthy, sick, "it is far slower") && !serves_any(healthy, &id)
        });
        drop(throttle);
        let written = writer.stop();
        assert!(written.errors.is_empty(), "{:?}", written.errors);
        cluster.settle(3);
        assert_nothing_lost(&mut sick.connect(), "key", &written);
    }

    #[test]
    fn neither_distance_nor_trouble_that_all_have_earns_a_probation() {
        let speeds = [(); 3].map(|()| Speed::new(Duration::ZERO));
        let cluster = slow_way::distant(&speeds, &["--cluster-lease-time", "2000"]);
        let watch = |seconds| {
            let until = Instant::now() + Duration::from_secs(seconds);
            cluster.await_that("the time has passed", || {
                assert!(!cluster.logs().contains("probation"), "{}", cluster.logs());
                Instant::now() > until
            });
        };
        // Other nodes ask the founder for their leases over this way.
        speeds[0].set(Duration::from_millis(100), Duration::ZERO);
        watch(6);
        speeds[0].set(Duration::ZERO, Duration::ZERO);
        let throttle = Throttle::with_period(cluster.nodes.iter().map(|node| node.pid()).collect(), 0.2, 500);
        watch(8);
        drop(throttle);
        // The nodes forget their stalls at slightly different times.
        watch(18);
        assert!(cluster.is_spread(3));
    }

    #[test]
    fn orderly_restarts_earn_no_probation_and_crashes_do() {
        let mut cluster = Cluster::start_with(2, &["--cluster-lease-time", "2000"]);
        let dir = TempDir::new().expect("a directory");
        let (place, seed) =
            (Place::new(dir.to_path_buf()).expect("free ports"), cluster.nodes[0].resp_addr());
        let start = || {
            let mut command = harness::command();
            place.tell(command.args(harness::NO_REBUILD_DELAY));
            command.args(["--workers", "1", "--join", &seed.to_string()]);
            Server::other(command, Some(place.addr), None).expect("a node starts")
        };
        cluster.nodes.push(start());
        for name in ["TERM", "TERM", "TERM", "TERM", "KILL", "KILL", "KILL"] {
            cluster.await_that("it serves", || {
                node_text(&cluster.nodes[2], "CLUSTER STATUS").contains("whose lease lasts")
            });
            cluster.settle(3);
            assert!(!cluster.logs().contains("probation"), "{}", cluster.logs());
            let mut node = cluster.nodes.remove(2);
            signal(&node, name);
            node.wait(SETTLES).expect("it ends");
            cluster.nodes.push(start());
        }
        cluster.await_that("it is named", || {
            is_named(&cluster.nodes[0], &cluster.nodes[2], "it has lost its lease 3 times")
        });
    }
}
