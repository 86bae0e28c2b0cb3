//! Network namespaces for nodes, connected by a bridge, between which the network can be cut. Creating them needs root.

use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// The usual number of namespaces.
pub const NODES: usize = 3;

/// The namespaces of the nodes and the bridge between them.
pub struct Network {
    name: String,
    subnet: [u8; 3],
    size: usize,
}

fn ip(args: &[&str]) -> bool {
    let done = Command::new("ip").args(args).stdout(Stdio::null()).stderr(Stdio::null()).status();
    done.is_ok_and(|status| status.success())
}

impl Network {
    /// Creates a network of `NODES` nodes; `None` without permission.
    pub fn new() -> Option<Network> {
        Network::of(NODES)
    }

    /// The same with `size` nodes.
    pub fn of(size: usize) -> Option<Network> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = std::process::id() * 8 + NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("sh{:x}", number % 0xfffff);
        let subnet = [10, 64 + (number >> 8 & 0x3f) as u8, number as u8];
        let network = Network { name, subnet, size };
        let bridge = &network.name;
        if !ip(&["link", "add", bridge, "type", "bridge"]) {
            return None;
        }
        let mut made = ip(&["address", "add", &format!("{}/24", network.at(1)), "dev", bridge])
            && ip(&["link", "set", bridge, "up"]);
        for node in 0..size {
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

    /// Blocks all packets from node `from` to node `to`. A machine may know that it has no way to another, or its packets
    /// may vanish on theirs: the first happens if `from` is the lower number, the second otherwise.
    pub fn cut(&self, from: usize, to: usize) {
        self.block("replace", from, to);
    }

    /// Removes the block.
    pub fn heal(&self, from: usize, to: usize) {
        self.block("del", from, to);
    }

    /// Has a firewall at `node` answer the packets of all other nodes with resets, as if no process listened there. Its own
    /// packets to them get the same answer. This needs `nft`.
    pub fn reject(&self, node: usize) {
        for own in 0..self.size {
            let others = (0..self.size).filter(|other| (own == node) != (*other == node));
            let sources = Vec::from_iter(others.map(|other| self.node(other).to_string())).join(", ");
            // The resets of the other side have to pass.
            let rule = format!("ip saddr {{ {sources} }} tcp flags & rst == 0 reject with tcp reset");
            self.nft(
                own,
                &format!("table ip cut {{ chain cut {{ type filter hook input priority 0; {rule}; }}; }}"),
            );
        }
    }

    /// Removes that firewall.
    pub fn accept_all(&self) {
        for node in 0..self.size {
            self.nft(node, "delete table ip cut");
        }
    }

    fn nft(&self, node: usize, rules: &str) {
        assert!(ip(&["netns", "exec", &self.space(node), "nft", rules]), "nft {rules}");
    }

    fn block(&self, verb: &str, from: usize, to: usize) {
        const NOBODY: &str = "02:00:00:00:00:01";
        let (space, target) = (self.space(from), self.node(to).to_string());
        assert!(if from < to {
            ip(&["-n", &space, "route", verb, "blackhole", &target])
        } else {
            ip(&["-n", &space, "neighbour", verb, &target, "lladdr", NOBODY, "dev", "eth0"])
        });
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in 0..self.size {
            ip(&["netns", "del", &self.space(node)]);
        }
        ip(&["link", "del", &self.name]);
    }
}
