//! Nodes in separate network namespaces.

use std::ffi::OsStr;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use shoal_testkit::Server;
use shoal_testkit::network::{NODES, Network};

use super::BINARY;
use super::cluster::Cluster;

/// The port for clients in each namespace.
pub const PORT: u16 = 6379;
pub const SECRET: &str = "a secret of this test";

/// Starts a cluster with a node in each namespace.
pub fn cluster(network: &Network) -> Cluster {
    let mut cluster = Cluster { nodes: vec![start(network, 0, None)] };
    cluster.nodes.extend((1..NODES).map(|node| start(network, node, Some(0))));
    cluster.settle(NODES);
    cluster
}

/// Starts a node in its namespace.
pub fn start(network: &Network, node: usize, seed: Option<usize>) -> Server {
    let addr = SocketAddr::new(IpAddr::V4(network.node(node)), PORT);
    let seed = seed.map(|seed| format!("{}:{PORT}", network.node(seed)));
    start_at(network, node, &addr.ip().to_string(), PORT, seed.as_deref())
}

/// Starts a node in a namespace that others may share, with these values of `bind`, `port` and `join`.
pub fn start_at(network: &Network, space: usize, bind: &str, port: u16, seed: Option<&str>) -> Server {
    let addr = SocketAddr::new(IpAddr::V4(network.node(space)), port);
    let mut command = command(network, space, BINARY);
    command.args(["--bind", bind, "--port", &port.to_string(), "--memcached-port", "0", "--workers", "2"]);
    command.args(super::NO_REBUILD_DELAY);
    if let Some(seed) = seed {
        command.args(["--join", seed]);
    }
    Server::other(command, Some(addr), None).expect("a node starts in its namespace")
}

/// A command that runs `binary` in a namespace, open to the clients and nodes of the others.
pub fn command(network: &Network, space: usize, binary: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &network.space(space)]).arg(binary).env("NO_COLOR", "1");
    command.args(["--protected-mode", "no", "--cluster-secret", SECRET]);
    command
}
