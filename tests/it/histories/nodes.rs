//! Three nodes that can be restarted, and the faults that they suffer one at a time.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use shoal_testkit::{Server, Value};

use crate::harness;
use crate::harness::cluster::signal;
use crate::harness::slow_way::{SlowWay, Speed};

const NODES: usize = 3;
/// Maximum time for a reply: longer than a node holds a request.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum time for the cluster to restore all copies.
const HEALS: Duration = Duration::from_secs(60);

/// A node that can be restarted.
pub struct Node {
    pub place: Place,
    directives: Vec<String>,
    lease_ms: u64,
    /// Counts when a process begins to end and when the next has started, so it is even while one runs.
    pub lives: Arc<AtomicUsize>,
    /// When its last fault ended or paused its process.
    pub signalled: Option<Instant>,
    server: Option<Server>,
    /// The logs of its previous processes.
    log: String,
}

impl Node {
    fn start(&mut self, seed: Option<SocketAddr>) {
        std::fs::create_dir_all(&self.place.dir).expect("a directory");
        let until = Instant::now() + HEALS;
        loop {
            let mut command = Command::new(harness::campaign_binary());
            command.args(["--workers", "2"]).args(&self.directives);
            command.args(["--cluster-lease-time", &self.lease_ms.to_string()]);
            self.place.tell(&mut command);
            if let Some(seed) = seed {
                command.args(["--join", &seed.to_string()]);
            }
            match Server::other(command, Some(self.place.addr), None) {
                Ok(server) => return self.server = Some(server),
                // Another process's connection may be using its port for a while.
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn end(&mut self, how: &str) {
        let Some(mut server) = self.server.take() else { return };
        self.lives.fetch_add(1, Ordering::SeqCst);
        signal(&server, how);
        self.signalled = Some(Instant::now());
        server.wait(PATIENCE).expect("it ends");
        self.log += &std::fs::read_to_string(server.dir().join("log")).unwrap_or_default();
    }

    fn ask(&self, line: &str) -> std::io::Result<Value> {
        Client::connect(self.place.addr)?.line(line)
    }

    pub fn all_logged(&self) -> String {
        let last = self.server.iter().map(|server| std::fs::read_to_string(server.dir().join("log")));
        let last: String = last.map(Result::unwrap_or_default).collect();
        format!("\n--- {}\n{}{last}", self.place.addr, self.log)
    }
}

/// Starts a cluster in `base`, and waits until it has all its copies. With a `speed`, its links lead through relays.
pub fn start(base: &Path, lease_ms: u64, speed: Option<&Speed>, directives: &[&str]) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..NODES {
        let place = Place::new(base.join(number.to_string())).expect("free ports");
        let mut directives: Vec<String> = directives.iter().map(|word| word.to_string()).collect();
        if let Some(speed) = speed {
            let way = SlowWay::to(place.cluster_port, speed);
            directives.extend(["--cluster-announce-bus-port".into(), way.port.to_string()]);
        }
        let mut node = Node {
            place,
            directives,
            lease_ms,
            lives: Arc::default(),
            signalled: None,
            server: None,
            log: String::new(),
        };
        node.start(nodes.first().map(|first| first.place.addr));
        nodes.push(node);
    }
    await_whole(&nodes, &[]);
    nodes
}

/// Repeats a request until it is accepted.
fn have(node: &Node, line: &str) {
    let until = Instant::now() + HEALS;
    loop {
        match node.ask(line).map(|reply| reply.to_string()).as_deref() {
            Ok("+OK") => return,
            other => assert!(Instant::now() < until, "{line}: {other:?}"),
        }
    }
}

/// What happens to one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// It is killed and restarted.
    Kill,
    /// It is killed, and restarted without its directory.
    Wipe,
    /// It shuts down in order and is restarted.
    Stop,
    /// Its process stands still for a while.
    Pause,
    /// It stands still until the others have taken over, and is then killed and restarted.
    Hang,
    /// It is given many partitions.
    Move,
    /// It is drained, and then takes partitions again.
    Drain,
}

impl Fault {
    pub fn any(rng: &mut fastrand::Rng) -> Fault {
        use Fault::*;
        [Kill, Kill, Wipe, Pause, Stop, Move, Drain][rng.usize(..7)]
    }

    /// Has it happen to one of the `nodes`, and reverts it. Returns its description.
    pub fn cause(self, rng: &mut fastrand::Rng, nodes: &mut [Node]) -> String {
        self.cause_at(rng.usize(..nodes.len()), rng, nodes)
    }

    /// [`Fault::cause`] for the node with the index `victim`.
    pub fn cause_at(self, victim: usize, rng: &mut fastrand::Rng, nodes: &mut [Node]) -> String {
        let other = (victim + rng.usize(1..nodes.len())) % nodes.len();
        let id = |node: &Node| harness::text(&node.ask("CLUSTER MYID").expect("it runs"));
        match self {
            Fault::Kill | Fault::Wipe | Fault::Stop => {
                nodes[victim].end(if self == Fault::Stop { "TERM" } else { "KILL" });
                std::thread::sleep(Duration::from_millis(rng.u64(50..2000)));
                if self == Fault::Wipe {
                    std::fs::remove_dir_all(&nodes[victim].place.dir).expect("it was there");
                }
                let seed = nodes[other].place.addr;
                nodes[victim].start(Some(seed));
                nodes[victim].lives.fetch_add(1, Ordering::SeqCst);
            }
            Fault::Pause => {
                let server = nodes[victim].server.as_ref().expect("it runs");
                signal(server, "STOP");
                let signalled = Instant::now();
                // Mostly for longer than its lease lasts.
                let lease_ms = nodes[victim].lease_ms;
                std::thread::sleep(Duration::from_millis(rng.u64(lease_ms / 5..2 * lease_ms + 2000)));
                signal(server, "CONT");
                nodes[victim].signalled = Some(signalled);
            }
            Fault::Hang => {
                signal(nodes[victim].server.as_ref().expect("it runs"), "STOP");
                let signalled = Instant::now();
                std::thread::sleep(Duration::from_millis(nodes[victim].lease_ms + rng.u64(500..2000)));
                Fault::Kill.cause_at(victim, rng, nodes);
                nodes[victim].signalled = Some(signalled);
            }
            Fault::Move => {
                let (me, first) = (id(&nodes[victim]), rng.u32(..128) * 64);
                // The move may be rejected while other moves are in progress; then nothing is moved.
                let _ = nodes[other].ask(&format!("CLUSTER MOVE {first}-{} {me}", first + 64 * 100 - 1));
            }
            Fault::Drain => {
                let me = id(&nodes[victim]);
                have(&nodes[other], &format!("CLUSTER DRAIN {me}"));
                std::thread::sleep(Duration::from_millis(rng.u64(500..2000)));
                have(&nodes[other], &format!("CLUSTER DRAIN {me} CANCEL"));
                have(&nodes[other], "CLUSTER REBALANCE");
            }
        }
        format!("{self:?} {victim}")
    }
}

/// Waits until every node knows that every partition has all its copies and a primary.
pub fn await_whole(nodes: &[Node], faults: &[String]) {
    let until = Instant::now() + HEALS;
    let is_whole = |node: &Node| {
        let status = node.ask("CLUSTER STATUS").map(|status| status.to_string()).unwrap_or_default();
        let copies =
            node.directives.iter().skip_while(|word| *word != "--copies").nth(1).map_or("2", String::as_str);
        let is_so = status.contains(&format!("({copies} possible now); 0 with fewer, 0 moving"))
            && status.contains(" 0 that nobody serves");
        is_so.then_some(()).ok_or(status)
    };
    loop {
        match nodes.iter().find_map(|node| is_whole(node).err()) {
            None => return,
            Some(status) => {
                let logs = || nodes.iter().map(Node::all_logged).collect::<String>();
                assert!(Instant::now() < until, "{faults:?}: copies are missing:\n{status}{}", logs());
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
