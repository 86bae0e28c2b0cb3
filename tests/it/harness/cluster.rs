//! Starts clusters, and clients that write to them.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::stalls::disturbed;
use shoal_testkit::{Server, Value};

use crate::harness;

/// Maximum time for a cluster to settle.
pub const SETTLES: Duration = Duration::from_secs(60);

/// A cluster that has settled: every partition has two copies, and every node serves some partitions.
pub struct Cluster {
    /// The nodes; the first one founded the cluster.
    pub nodes: Vec<Server>,
}

impl Cluster {
    /// Starts a cluster of `size` nodes and waits until it has settled.
    pub fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[])
    }

    /// Three nodes that other tests use meanwhile, with an empty database for this one. The test must reach them only by
    /// [`Server::connect`], leave settings, functions and statistics alone, and hold no partition for long. Its channels and the
    /// texts of its scripts must be its own. In a run without a shared cluster, the test gets its own.
    pub fn shared() -> Cluster {
        let nodes = shoal_testkit::shared::borrow().expect("the shared cluster runs");
        let Some(nodes) = nodes else { return Cluster::start(3) };
        let cluster = Cluster { nodes };
        cluster.settle(3);
        cluster
    }

    /// Starts a cluster like [`Cluster::start`], with additional directives for each node.
    pub fn start_with(size: usize, directives: &[&str]) -> Cluster {
        let mut cluster = Cluster { nodes: vec![member_with(None, directives)] };
        for _ in 1..size {
            let node = member_with(Some(&cluster.nodes[0]), directives);
            cluster.nodes.push(node);
        }
        cluster.settle(size);
        cluster
    }

    /// Waits until `serving` nodes serve, every partition has two copies, and nothing moves.
    pub fn settle(&self, serving: usize) {
        let until = Instant::now() + SETTLES;
        let mut calm = 0;
        loop {
            // The other nodes may learn of this a little later.
            calm = if self.is_spread(serving) && self.is_done() { calm + 1 } else { 0 };
            if calm == 3 {
                return;
            }
            let status = self.status();
            assert!(Instant::now() < until, "the cluster does not settle:\n{status}{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until `is_so` returns true.
    pub fn await_that(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let until = Instant::now() + SETTLES;
        while !is_so() {
            assert!(Instant::now() < until, "{what}: not soon:\n{}{}", self.status(), self.logs());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Whether `serving` nodes serve and every partition has two copies.
    pub fn is_spread(&self, serving: usize) -> bool {
        let slots = self.nodes.iter().filter_map(|node| slots(node).ok()).find(|slots| !slots.is_empty());
        let holders = || slots.iter().flatten().map(|(holders, _)| holders);
        let primaries: std::collections::BTreeSet<&String> =
            holders().filter_map(|holders| holders.first()).collect();
        primaries.len() == serving && holders().all(|holders| holders.len() == 2.min(serving))
    }

    fn is_done(&self) -> bool {
        self.status().contains("left to do: nothing")
    }

    /// The reply to CLUSTER STATUS.
    pub fn status(&self) -> String {
        let ask = |node: &Server| {
            Client::connect(node.resp_addr()).and_then(|mut client| client.line("CLUSTER STATUS"))
        };
        let answer = self.nodes.iter().find_map(|node| ask(node).ok());
        answer.map_or_else(String::new, |answer| answer.to_string())
    }

    /// The logs of all nodes.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| format!("\n--- {}\n{}", node.resp_addr(), log(node))).collect()
    }
}

fn log(node: &Server) -> String {
    ["earlier-log", "log"]
        .map(|name| std::fs::read_to_string(node.dir().join(name)).unwrap_or_default())
        .concat()
}

/// Has [`Cluster::logs`] show the log of a process that has `ended` before that of its `successor`.
pub fn inherit_log(successor: &Server, ended: &Server) {
    std::fs::write(successor.dir().join("earlier-log"), log(ended)).expect("its directory is there");
}

/// Starts a node that founds a cluster or joins that of `seed`.
pub fn member(seed: Option<&Server>) -> Server {
    member_with(seed, &[])
}

/// Starts a node like [`member`], with additional directives.
pub fn member_with(seed: Option<&Server>, directives: &[&str]) -> Server {
    joined(seed.map(|seed| seed.resp_addr().to_string()), directives)
}

/// Starts a node that joins although `seed` has a password and tells unauthenticated clients nothing: the
/// cluster port is given explicitly.
pub fn member_without_password(seed: &Server, directives: &[&str]) -> Server {
    joined(Some(format!("{}@{}", seed.resp_addr(), cluster_port(seed))), directives)
}

/// The cluster port of a node started by [`member`] or a similar function.
pub fn cluster_port(node: &Server) -> u16 {
    let port = std::fs::read_to_string(node.dir().join("cluster-port")).expect("written at its start");
    port.parse().expect("a port")
}

fn joined(seed: Option<String>, directives: &[&str]) -> Server {
    joined_by(harness::node, seed, directives)
}

/// Has `start` start a node that founds a cluster, or joins that at the address `seed`.
pub fn joined_by(start: impl Fn(&[&str]) -> Server, seed: Option<String>, directives: &[&str]) -> Server {
    let cluster_port = free_port().expect("a free port").to_string();
    let mut args = vec!["--cluster-port", &cluster_port];
    args.extend(harness::NO_REBUILD_DELAY);
    // The databases of tests are small, and most are meant to stay spread.
    args.extend(["--region-auto", "no"]);
    if let Some(seed) = &seed {
        args.extend(["--join", seed]);
    }
    args.extend(directives);
    let node = start(&args);
    std::fs::write(node.dir().join("cluster-port"), &cluster_port).expect("its directory is there");
    node
}

/// The reply to CLUSTER PARTITIONS, which the previous release gives to CLUSTER SHARDS.
pub fn partitions(client: &mut Client) -> std::io::Result<Value> {
    let answer = client.line("CLUSTER PARTITIONS")?;
    if answer.is_error() { client.line("CLUSTER SHARDS") } else { Ok(answer) }
}

/// For each range of slots, the nodes that hold it, the primary first, and the first slot; in order.
pub fn slots(node: &Server) -> std::io::Result<Vec<(Vec<String>, i64)>> {
    let answer = partitions(&mut Client::connect(node.resp_addr())?)?;
    let field = |pairs: &Value, name: &[u8]| {
        let at = pairs.items().chunks(2).find(|pair| pair[0].text() == Some(name));
        at.map_or(Value::NullBulk, |pair| pair[1].clone())
    };
    let mut all = Vec::new();
    for shard in answer.items() {
        let name = |node: &Value| {
            String::from_utf8_lossy(field(node, b"id").text().unwrap_or_default()).into_owned()
        };
        let holders: Vec<String> = field(shard, b"nodes").items().iter().map(name).collect();
        let firsts = field(shard, b"slots");
        let firsts = firsts.items().iter().step_by(2).map(|first| first.int().unwrap_or_default());
        all.extend(firsts.map(|first| (holders.clone(), first)));
    }
    all.sort_by_key(|(_, first)| *first);
    Ok(all)
}

/// The nodes that hold `key` according to `node`, the primary first.
pub fn holders(node: &Server, key: &str) -> Vec<String> {
    let slot = i64::from(shoal::internals::state::keyspace::partition::slot(key.as_bytes()));
    let all = slots(node).expect("a map");
    all.into_iter().rfind(|(_, first)| *first <= slot).expect("every slot is held").0
}

/// Whether `node` serves `key`.
pub fn serves(node: &Server, key: &str) -> bool {
    let id = node.connect().line("CLUSTER MYID").expect("a reply");
    holders(node, key).first().map(String::as_bytes) == id.text()
}

/// A key that begins with `name` and that `node` serves.
pub fn key_at(node: &Server, name: &str) -> String {
    (0..1000).map(|i| format!("{name}{i}")).find(|key| serves(node, key)).expect("it serves some")
}

/// Sends a signal to the process of `node`. After STOP, waits until all its threads have stopped: on a busy machine
/// some go on answering for a while.
pub fn signal(node: &Server, name: &str) {
    let sent = Command::new("kill").args([&format!("-{name}"), &node.pid().to_string()]).status();
    assert!(sent.expect("kill runs").success());
    if name == "STOP" {
        super::eventually("it has stopped", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("its threads");
            let mut states =
                threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            states.all(|state| state.contains(") T "))
        });
    }
}

/// A client that writes increasing numbers to its own keys through one node and records what was
/// acknowledged.
pub struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Written>,
}

/// The results of a writer.
#[derive(Default)]
pub struct Written {
    /// For each key, the last acknowledged number and the last one that may have been written.
    pub acknowledged: Vec<(i64, i64)>,
    /// The longest time without an acknowledgement.
    pub longest: Duration,
    /// The error replies.
    pub errors: Vec<String>,
}

/// Starts a writer at each node, each with `keys` keys of its own; returns them with the names of their keys.
pub fn write_through_all(cluster: &Cluster, name: &str, keys: usize) -> (Vec<String>, Vec<Writer>) {
    let start = |(at, node): (usize, &Server)| {
        let name = format!("{name}{at}");
        (name.clone(), Writer::start(name, node.resp_addr(), keys))
    };
    cluster.nodes.iter().enumerate().map(start).unzip()
}

impl Writer {
    /// Starts writing.
    pub fn start(name: String, addr: std::net::SocketAddr, keys: usize) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut written = Written { acknowledged: vec![(0, 0); keys], ..Written::default() };
            let mut client = Client::connect(addr).expect("a running server accepts connections");
            let mut last = Instant::now();
            for turn in 1.. {
                if stopped.load(Ordering::Relaxed) {
                    return written;
                }
                let key = turn % keys;
                written.acknowledged[key].1 = turn as i64;
                match client.line(&format!("SET {name}:{key} {turn}")) {
                    Ok(reply) if reply.to_string() == "+OK" => {
                        written.acknowledged[key].0 = turn as i64;
                        written.longest = written.longest.max(last.elapsed());
                        last = Instant::now();
                    }
                    Ok(reply) => written.errors.push(reply.to_string()),
                    Err(error) => {
                        written.errors.push(error.to_string());
                        match Client::connect(addr) {
                            Ok(again) => client = again,
                            // The writer's own node has stopped, so the writer ends.
                            Err(_) => return written,
                        }
                    }
                }
            }
            written
        });
        Writer { stop, thread }
    }

    /// Stops writing.
    pub fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the writer ends")
    }
}

/// Checks that each key has the value last acknowledged to writer `name`, or a later one.
pub fn assert_nothing_lost(client: &mut Client, name: &str, written: &Written) {
    for (key, (acknowledged, tried)) in written.acknowledged.iter().enumerate() {
        let reply = client.line(&format!("GET {name}:{key}")).expect("a reply");
        let found: i64 =
            reply.text().and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0);
        assert!(
            (*acknowledged..=*tried).contains(&found),
            "{name}:{key} is {reply}, acknowledged was {acknowledged}, tried {tried}"
        );
    }
}

/// Checks that no writer has got an error or lost its connection. A failure counts as [`disturbed`].
#[track_caller]
pub fn assert_no_errors<'a>(cluster: &Cluster, written: impl IntoIterator<Item = &'a Written>) {
    let errors = Vec::from_iter(written.into_iter().flat_map(|written| &written.errors));
    if !errors.is_empty() {
        disturbed(format!("writers got {errors:?}{}", cluster.logs()));
    }
}

/// Gives `node` a `cluster-client-port`, and returns its address.
pub fn open_cluster_client_port(node: &Server) -> SocketAddr {
    let port = free_port().expect("a free port");
    assert_eq!(harness::asking::node_text(node, &format!("CONFIG SET cluster-client-port {port}")), "OK");
    SocketAddr::new(node.resp_addr().ip(), port)
}
