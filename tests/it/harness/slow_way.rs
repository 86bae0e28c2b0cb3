//! Clusters with distance between their nodes.

use shoal_testkit::server::free_port;
pub use shoal_testkit::slow_way::{SlowWay, Speed, Trap};

use super::cluster::Cluster;

/// A cluster with a node for each of `speeds`, which the links that others open to it have.
pub fn distant(speeds: &[Speed], directives: &[&str]) -> Cluster {
    let mut cluster = Cluster { nodes: Vec::new() };
    for speed in speeds {
        let port = free_port().expect("a free port");
        let (announced, port) = (SlowWay::to(port, speed).port.to_string(), port.to_string());
        let seed = cluster.nodes.first().map(|first| first.resp_addr().to_string());
        let mut args = vec!["--cluster-port", &port, "--cluster-announce-bus-port", &announced];
        args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
        args.extend(super::NO_REBUILD_DELAY);
        args.extend(directives);
        cluster.nodes.push(super::node(&args));
    }
    cluster.settle(speeds.len());
    cluster
}
