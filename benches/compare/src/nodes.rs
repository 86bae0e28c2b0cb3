//! Clusters of Shoal nodes on this machine: start, observe, kill and restart them.
//!
//! Invariant: a [`Cluster`] has settled when its constructor returns; its processes and directories are
//! removed when it is dropped.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use shoal_testkit::network::Network;
use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::slow_way::{SlowWay, Speed};
use shoal_testkit::{Server, TempDir, Value};

use crate::contender;
use crate::workload::{Protocol, name};
use crate::{Failure, Options};

/// Maximum time for a cluster to settle.
const SETTLES: Duration = Duration::from_secs(120);
/// A cluster has settled if nothing moves for this long: there are short pauses between the steps of a move.
const CALM: Duration = Duration::from_millis(700);
/// Total number of slots.
pub const SLOTS: usize = 16384;
pub const PARTITION: usize = 64;

/// A member of a cluster.
pub struct Node {
    binary: PathBuf,
    directives: Vec<String>,
    cores: String,
    /// Its network namespace, if it has one.
    space: Option<String>,
    place: Place,
    memcached_port: u16,
    server: Option<Server>,
    /// Dropped last: the server uses it.
    _dir: TempDir,
}

impl Node {
    /// Starts a process at the node's ports and directory.
    pub fn start(&mut self) -> Result<(), Failure> {
        let mut command = Command::new("taskset");
        command.args(["-c", &self.cores]);
        if let Some(space) = &self.space {
            command.args(["ip", "netns", "exec", space]);
        }
        command.arg(&self.binary).args(&self.directives);
        self.place.tell(&mut command);
        command.args(["--memcached-port", &self.memcached_port.to_string()]);
        // Each process has a temporary directory; that of the node must persist.
        self.server = Some(Server::other(command, Some(self.addr()), None)?);
        Ok(())
    }

    /// The address for RESP.
    pub fn addr(&self) -> SocketAddr {
        self.place.addr
    }

    /// The address for `protocol`.
    pub fn addr_for(&self, protocol: Protocol) -> SocketAddr {
        match protocol {
            Protocol::Resp => self.addr(),
            Protocol::Memcached => SocketAddr::new(self.addr().ip(), self.memcached_port),
        }
    }

    /// The reply to a request line, as a single string.
    pub fn ask(&self, line: &str) -> io::Result<String> {
        Ok(match Client::connect(self.addr())?.line(line)? {
            Value::Bulk(text) => String::from_utf8_lossy(&text).into_owned(),
            other => other.to_string(),
        })
    }

    /// CPU time used, in nanoseconds.
    pub fn cpu_ns(&self) -> io::Result<u64> {
        self.server.as_ref().map_or(Ok(0), |server| contender::cpu_ns(server.pid()))
    }

    /// Sends a signal to its process.
    pub fn signal(&self, name: &str) -> Result<(), Failure> {
        let Some(server) = &self.server else { return Ok(()) };
        let sent = Command::new("kill").args([&format!("-{name}"), &server.pid().to_string()]).status()?;
        if sent.success() { Ok(()) } else { Err(format!("kill -{name}: {sent}").into()) }
    }

    /// Waits for the process to end.
    pub fn wait(&mut self) -> io::Result<()> {
        if let Some(mut server) = self.server.take() {
            server.wait(SETTLES)?;
        }
        Ok(())
    }
}

/// Nodes that are one cache.
pub struct Cluster {
    /// The nodes; the first one founded the cluster.
    pub nodes: Vec<Node>,
    copies: usize,
    /// How many of the nodes are to serve nothing.
    pub idle: usize,
    /// The namespaces, if each node has its own.
    pub network: Option<Network>,
    /// The speed of the links, if they lead through relays.
    speed: Option<Speed>,
}

impl Cluster {
    /// Starts a cluster of `size` nodes on `cores` with `copies` copies of each partition.
    pub fn start(size: usize, copies: usize, cores: &str, options: &Options) -> Result<Cluster, Failure> {
        Cluster::start_in(None, size, copies, cores, options)
    }

    /// Starts a cluster like [`Cluster::start`], each node in a namespace of `network` if there is one.
    pub fn start_in(
        network: Option<Network>,
        size: usize,
        copies: usize,
        cores: &str,
        options: &Options,
    ) -> Result<Cluster, Failure> {
        Cluster { nodes: Vec::new(), copies, idle: 0, network, speed: None }.grown(size, cores, &[], options)
    }

    /// Starts three nodes with two copies, whose links have `speed`.
    pub fn distant(speed: &Speed, directives: &[&str], options: &Options) -> Result<Cluster, Failure> {
        let empty =
            Cluster { nodes: Vec::new(), copies: 2, idle: 0, network: None, speed: Some(speed.clone()) };
        empty.grown(3, &contender::all_cores(), directives, options)
    }

    fn grown(
        mut self,
        size: usize,
        cores: &str,
        directives: &[&str],
        options: &Options,
    ) -> Result<Cluster, Failure> {
        for _ in 0..size {
            self.add(cores, directives, options)?;
        }
        self.settle()?;
        Ok(self)
    }

    /// Adds a node with additional `directives`, which has no partitions yet.
    pub fn add(&mut self, cores: &str, directives: &[&str], options: &Options) -> Result<(), Failure> {
        let dir = TempDir::new()?;
        let mut place = Place::new(dir.to_path_buf())?;
        // The peers write nothing to disk either.
        let mut directives: Vec<String> =
            ["--save", ""].iter().chain(directives).map(ToString::to_string).collect();
        directives.extend(["--workers".into(), options.workers.to_string()]);
        directives.extend(["--copies".into(), self.copies.to_string()]);
        if let Some(seed) = self.nodes.first() {
            directives.extend(["--join".into(), seed.addr().to_string()]);
        }
        if let Some(speed) = &self.speed {
            let way = SlowWay::to(place.cluster_port, speed);
            directives.extend(["--cluster-announce-bus-port".into(), way.port.to_string()]);
        }
        let space = self.network.as_ref().map(|network| {
            place.addr.set_ip(network.node(self.nodes.len()).into());
            directives
                .extend(["--protected-mode", "no", "--cluster-secret", "a benchmark"].map(String::from));
            network.space(self.nodes.len())
        });
        let (binary, cores) = (options.shoal.clone(), cores.to_string());
        let mut node = Node {
            binary,
            directives,
            cores,
            space,
            place,
            memcached_port: free_port()?,
            server: None,
            _dir: dir,
        };
        node.start()?;
        self.nodes.push(node);
        Ok(())
    }

    /// Waits until all nodes serve, every partition has its copies, and nothing has moved for a moment.
    /// Returns when this state began.
    pub fn settle(&self) -> Result<Instant, Failure> {
        let until = Instant::now() + SETTLES;
        let mut since = None;
        loop {
            since = if self.is_settled() { since.or(Some(Instant::now())) } else { None };
            if let Some(since) = since.filter(|since| since.elapsed() > CALM) {
                return Ok(since);
            }
            if Instant::now() > until {
                let status = self.nodes[0].ask("CLUSTER STATUS").unwrap_or_default();
                return Err(format!("the cluster does not settle:\n{status}").into());
            }
            // A move may take less than a second. Looking more often would affect the measured latencies.
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn is_settled(&self) -> bool {
        // No partition is moving before the first step of a move, and between its steps.
        let is_done = |status: String| status.starts_with("alone") || status.contains("left to do: nothing");
        if !self.nodes[0].ask("CLUSTER STATUS").is_ok_and(is_done) {
            return false;
        }
        let Ok(holders) = self.holders() else { return false };
        let primaries: std::collections::BTreeSet<u16> =
            holders.iter().filter_map(|ports| ports.first().copied()).collect();
        let serving = self.nodes.len() - self.idle;
        let copies = self.copies.min(serving);
        primaries.len() == serving && holders.iter().all(|ports| ports.len() == copies)
    }

    /// The ports of the nodes that hold each partition, the primary first.
    pub fn holders(&self) -> Result<Vec<Vec<u16>>, Failure> {
        let mut answer = Err(io::Error::other("no node answers"));
        for node in self.nodes.iter().filter(|node| node.server.is_some()) {
            answer = Client::connect(node.addr()).and_then(|mut client| client.line("CLUSTER PARTITIONS"));
            if answer.is_ok() {
                break;
            }
        }
        let mut holders = vec![Vec::new(); SLOTS / PARTITION];
        for shard in answer?.items() {
            let nodes = field(shard, "nodes").ok_or("a shard without nodes")?;
            let port = |node| field(node, "port").and_then(Value::int).map(|port| port as u16);
            let ports: Vec<u16> = nodes.items().iter().filter_map(port).collect();
            let slots = field(shard, "slots").ok_or("a shard without slots")?;
            let slots: Vec<usize> =
                slots.items().iter().filter_map(|slot| Some(slot.int()? as usize)).collect();
            for range in slots.as_chunks::<2>().0 {
                holders[range[0] / PARTITION..=range[1] / PARTITION].fill(ports.clone());
            }
        }
        Ok(holders)
    }

    /// The index of the leader.
    pub fn leader(&self) -> Result<usize, Failure> {
        let status = self.nodes[0].ask("CLUSTER STATUS")?;
        let leads = |node: &Node| status.contains(&format!("led by {};", node.addr()));
        Ok(self.nodes.iter().position(leads).ok_or("nobody leads")?)
    }

    /// The numbers of the keys below `keys`, grouped by the node that serves them.
    pub fn keys_by_node(&self, keys: u64) -> Result<Vec<Vec<u64>>, Failure> {
        let holders = self.holders()?;
        let at: BTreeMap<u16, usize> =
            self.nodes.iter().enumerate().map(|(at, node)| (node.addr().port(), at)).collect();
        let mut by_node = vec![Vec::new(); self.nodes.len()];
        for key in 0..keys {
            let primary = holders[slot(&name(key)) / PARTITION].first().and_then(|port| at.get(port));
            by_node[*primary.ok_or("a slot that nobody serves")?].push(key);
        }
        Ok(by_node)
    }

    /// CPU time used by all nodes together, in nanoseconds.
    pub fn cpu_ns(&self) -> io::Result<u64> {
        self.nodes.iter().map(Node::cpu_ns).sum()
    }
}

/// The value after `name` in a list of names and values.
fn field<'v>(pairs: &'v Value, name: &str) -> Option<&'v Value> {
    let (pairs, _) = pairs.items().as_chunks::<2>();
    pairs.iter().find(|[found, _]| found.text() == Some(name.as_bytes())).map(|[_, value]| value)
}

/// The slot of a key without a hash tag: CRC16/XMODEM.
pub fn slot(key: &[u8]) -> usize {
    let crc = key.iter().fold(0u16, |crc, byte| {
        (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| crc << 1 ^ if crc >> 15 == 1 { 0x1021 } else { 0 })
    });
    usize::from(crc) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        // The check value of CRC16/XMODEM, and an example of Redis' documentation.
        assert_eq!(slot(b"123456789"), 0x31c3 % SLOTS);
        assert_eq!(slot(b"foo"), 12182);
    }
}
