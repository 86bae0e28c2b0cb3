//! What a cluster does without requests.

use crate::harness::cluster::Cluster;
use crate::harness::text;
use shoal_testkit::Server;
use std::time::Instant;

/// All messages that `node` has sent. DEBUG COSTS leaves out those of idle nodes.
fn messages_sent(node: &Server) -> u64 {
    let info = text(&node.connect().line("CLUSTER INFO").unwrap());
    let count = info.lines().find_map(|line| line.strip_prefix("cluster_stats_messages_sent:"));
    count.unwrap().parse().unwrap()
}

/// A long lease needs no renewal every 50 ms, which would take over 200 messages a second on three nodes.
#[test]
fn long_leases_take_few_messages() {
    // Nodes that report stalls keep their pace, as they would on an overloaded machine.
    let cluster = Cluster::start_with(3, &["--cluster-lease-time", "5000", "--cluster-report-stalls", "no"]);
    let sent = || cluster.nodes.iter().map(messages_sent).sum::<u64>();
    cluster.await_that("the nodes send little", || {
        let began = Instant::now();
        let before = sent();
        cluster.await_that("the nodes talk", || sent() >= before + 100);
        (sent() - before) as f64 / began.elapsed().as_secs_f64() < 130.0
    });
}
