//! Clusters with distance between their nodes.

use shoal_testkit::Server;
use shoal_testkit::server::free_port;
pub use shoal_testkit::slow_way::{SlowWay, Speed, Trap};

use super::cluster::Cluster;

/// A cluster with a node for each of `speeds`, which the links that others open to it have.
pub fn distant(speeds: &[Speed], directives: &[&str]) -> Cluster {
    let mut cluster = Cluster { nodes: Vec::new() };
    for speed in speeds {
        cluster.nodes.push(distant_member(cluster.nodes.first(), speed, directives));
    }
    cluster.settle(speeds.len());
    cluster
}

/// Starts one such node, which founds a cluster or joins that of `seed`.
pub fn distant_member(seed: Option<&Server>, speed: &Speed, directives: &[&str]) -> Server {
    let port = free_port().expect("a free port");
    let (announced, port) = (SlowWay::to(port, speed).port.to_string(), port.to_string());
    let seed = seed.map(|seed| seed.resp_addr().to_string());
    let mut args = vec!["--cluster-port", &port, "--cluster-announce-bus-port", &announced];
    args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
    args.extend(super::NO_REBUILD_DELAY);
    args.extend(directives);
    let node = super::node(&args);
    std::fs::write(node.dir().join("cluster-port"), &announced).expect("its directory is there");
    node
}
