//! Clusters that span zones.

use shoal_testkit::Server;

use super::PATIENT;
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, member_with};
use crate::harness::text;

fn in_zone(seed: Option<&Server>, zone: &str) -> Server {
    member_with(seed, &[&PATIENT[..], &["--availability-zone", zone]].concat())
}

mod long {
    use super::*;

    #[test]
    fn a_cluster_warns_until_it_can_lose_any_zone_and_then_does() {
        let mut cluster = Cluster { nodes: vec![in_zone(None, "a")] };
        for zone in ["a", "b", "b"] {
            cluster.nodes.push(in_zone(Some(&cluster.nodes[0]), zone));
        }
        cluster.settle(4);
        let critical = |node: &Server, count| {
            node_text(node, "INFO cluster").contains(&format!("zones_critical:{count}\r"))
        };
        let warning = "would stop the cluster, as the voters elsewhere are no majority";
        cluster.await_that("one zone has most voters, and the other half of the hint holders", || {
            critical(&cluster.nodes[0], 2)
                && cluster.status().contains(warning)
                && cluster.logs().contains(warning)
        });
        let mut client = cluster.nodes[0].connect();
        (0..100).for_each(|at| assert_eq!(text(&reply_to(&mut client, &format!("SET k{at} {at}"))), "OK"));

        assert_eq!(node_text(&cluster.nodes[3], "CONFIG SET availability-zone c"), "OK");
        cluster.await_that("no zone is critical", || cluster.nodes.iter().all(|node| critical(node, 0)));
        cluster.settle(4);
        // The voters of before are needed until the change is committed, as it is before any later one.
        assert_eq!(node_text(&cluster.nodes[2], "CONFIG SET lfu-log-factor 9"), "OK");
        cluster.nodes.drain(..2).for_each(drop);
        let mut client = cluster.nodes[0].connect();
        // The successors must not wait for the hint holders of the lost zone, which are no majority.
        for at in 0..100 {
            assert_eq!(
                text(&reply_to(&mut client, &format!("GET k{at}"))),
                at.to_string(),
                "{}",
                cluster.logs()
            );
        }
        assert_eq!(text(&reply_to(&mut client, "SET after 1")), "OK");
    }
}
