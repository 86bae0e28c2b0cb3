//! Nodes in separate network namespaces, connected by a bridge. Creating these needs root.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use shoal_testkit::Server;

use super::BINARY;
use super::cluster::Cluster;

/// The port for clients in each namespace.
pub const PORT: u16 = 6379;
/// The number of namespaces.
pub const NODES: usize = 3;

/// The namespaces of the nodes and the bridge between them.
pub struct Network {
    name: String,
    subnet: [u8; 3],
}

fn ip(args: &[&str]) -> bool {
    let done = Command::new("ip").args(args).stdout(Stdio::null()).stderr(Stdio::null()).status();
    done.is_ok_and(|status| status.success())
}

impl Network {
    /// Creates a network of `NODES` nodes; `None` without permission.
    pub fn new() -> Option<Network> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = std::process::id() * 8 + NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("sh{:x}", number % 0xfffff);
        let subnet = [10, 64 + (number >> 8 & 0x3f) as u8, number as u8];
        let network = Network { name, subnet };
        let bridge = &network.name;
        if !ip(&["link", "add", bridge, "type", "bridge"]) {
            return None;
        }
        let mut made = ip(&["address", "add", &format!("{}/24", network.at(1)), "dev", bridge])
            && ip(&["link", "set", bridge, "up"]);
        for node in 0..NODES {
            let (space, port) = (network.space(node), format!("{bridge}p{node}"));
            made = made
                && ip(&["netns", "add", &space])
                && ip(&["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space])
                && ip(&["link", "set", &port, "master", bridge, "up"])
                && ip(&[
                    "-n",
                    &space,
                    "address",
                    "add",
                    &format!("{}/24", network.node(node)),
                    "dev",
                    "eth0",
                ])
                && ip(&["-n", &space, "link", "set", "eth0", "up"])
                && ip(&["-n", &space, "link", "set", "lo", "up"]);
        }
        made.then_some(network)
    }

    fn at(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(self.subnet[0], self.subnet[1], self.subnet[2], host)
    }

    /// The address of a node.
    pub fn node(&self, node: usize) -> Ipv4Addr {
        self.at(10 + node as u8)
    }

    /// The name of its namespace.
    pub fn space(&self, node: usize) -> String {
        format!("{}n{node}", self.name)
    }

    /// Blocks all packets from node `from` to node `to`.
    pub fn cut(&self, from: usize, to: usize) {
        let way = format!("{}/32", self.node(to));
        assert!(ip(&["-n", &self.space(from), "route", "add", "blackhole", &way]));
    }

    /// Removes the block.
    pub fn heal(&self, from: usize, to: usize) {
        let way = format!("{}/32", self.node(to));
        assert!(ip(&["-n", &self.space(from), "route", "del", "blackhole", &way]));
    }

    /// Starts a cluster with a node in each namespace.
    pub fn cluster(&self) -> Cluster {
        let mut cluster = Cluster { nodes: vec![self.start(0, None)] };
        cluster.nodes.extend((1..NODES).map(|node| self.start(node, Some(0))));
        cluster.settle(NODES);
        cluster
    }

    /// Starts a node in its namespace.
    pub fn start(&self, node: usize, seed: Option<usize>) -> Server {
        let addr = SocketAddr::new(IpAddr::V4(self.node(node)), PORT);
        let seed = seed.map(|seed| format!("{}:{PORT}", self.node(seed)));
        self.start_at(node, &addr.ip().to_string(), PORT, seed.as_deref())
    }

    /// Starts a node in a namespace that others may share, with these values of `bind`, `port` and `join`.
    pub fn start_at(&self, space: usize, bind: &str, port: u16, seed: Option<&str>) -> Server {
        let addr = SocketAddr::new(IpAddr::V4(self.node(space)), port);
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.space(space), BINARY]);
        command.args(["--bind", bind, "--port", &port.to_string()]);
        command.args(["--memcached-port", "0", "--workers", "2", "--protected-mode", "no"]);
        command.args(["--cluster-secret", "a secret of this test"]).env("NO_COLOR", "1");
        if let Some(seed) = seed {
            command.args(["--join", seed]);
        }
        Server::other(command, Some(addr), None).expect("a node starts in its namespace")
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in 0..NODES {
            ip(&["netns", "del", &self.space(node)]);
        }
        ip(&["link", "del", &self.name]);
    }
}
