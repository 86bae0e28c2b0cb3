//! What a cluster does without requests.

use super::traffic;
use crate::harness::cluster::Cluster;
use std::time::{Duration, Instant};

/// Leases of any length were renewed every 50 ms, and three nodes sent 230 messages a second.
#[test]
fn long_leases_take_few_messages() {
    // Nodes that report stalls keep their pace, as they would on an overloaded machine.
    let cluster = Cluster::start_with(3, &["--cluster-lease-time", "5000", "--cluster-report-stalls", "no"]);
    cluster.await_that("the nodes send little", || {
        let began = Instant::now();
        let sent = traffic(&cluster, || std::thread::sleep(Duration::from_secs(1)));
        (1.0..110.0).contains(&(sent.messages as f64 / began.elapsed().as_secs_f64()))
    });
}
