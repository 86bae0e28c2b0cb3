//! Three nodes that can be restarted, and the faults that they suffer one at a time.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal_testkit::network::Network;
use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use shoal_testkit::throttle::Throttle;
use shoal_testkit::{Server, TempDir};

use super::connection::Timeline;
use super::driver::{NEEDLESS_FAILOVER, Run, Workload, setting};
use crate::harness::cluster::{Cluster, SETTLES, inherit_log, signal};
use crate::harness::slow_way::{SlowWay, Speed};
use crate::harness::{campaign_binary, network, text};

pub use shoal_testkit::network::NODES;

/// Maximum time for a reply: longer than a node holds a request.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// What happens to one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// It is killed and restarted.
    Kill,
    /// It is killed, and restarted without its directory.
    Wipe,
    /// It is killed. When the others' clients have gone on, a new node joins at another address.
    Replace,
    /// It is killed for good. No fault can follow.
    Lose,
    /// It shuts down in order and is restarted.
    Stop,
    /// It stands still too briefly for a failover.
    Hiccup,
    /// It stands still for a while, mostly for longer than its lease lasts.
    Pause,
    /// It stands still until the others' clients have gone on.
    Freeze,
    /// It stands still until the others have taken over, and is then killed and restarted.
    Hang,
    /// It is given many partitions.
    Move,
    /// It is drained, and then takes partitions again.
    Drain,
    /// No packets pass between it and the other nodes. Clients still reach it.
    Isolate,
    /// Its packets do not reach the next node.
    CutOneWay,
    /// A firewall resets and refuses all connections between it and the other nodes. Clients still reach it.
    Reject,
    /// It and all others run for only a fifth of the time, as under a CPU limit. That is no reason for a failover.
    Throttle,
}

impl Fault {
    /// The usual choice for random faults.
    pub const COMMON: &[Fault] =
        &[Fault::Kill, Fault::Kill, Fault::Wipe, Fault::Pause, Fault::Stop, Fault::Move, Fault::Drain];

    /// The faults of the network and the machines, for [`Links::Bridged`].
    pub const OF_SURROUNDINGS: &[Fault] = &[Fault::Isolate, Fault::Reject, Fault::Throttle];

    /// Whether the others lose touch with a process that later goes on.
    pub fn is_absence(self) -> bool {
        matches!(self, Fault::Pause | Fault::Isolate | Fault::Reject)
    }

    pub fn ends_process(self) -> bool {
        matches!(self, Fault::Kill | Fault::Wipe | Fault::Replace | Fault::Lose | Fault::Stop | Fault::Hang)
    }
}

/// What lies between the nodes.
#[derive(Clone, Copy)]
pub enum Links<'a> {
    Direct,
    /// Relays, in which a message takes 2 ms.
    Distant,
    /// A network that can be cut.
    Bridged(&'a Network),
}

#[derive(Clone, Copy)]
pub struct Setup<'a> {
    pub links: Links<'a>,
    pub directives: &'a [&'a str],
    /// Tests that differ in this draw different faults from one seed.
    pub variant: u64,
    /// Whether clients use gateways, one in each node's zone. No fault may then break their connections.
    pub has_gateways: bool,
}

impl Setup<'_> {
    /// What users get.
    pub const DEFAULT: Self =
        Setup { links: Links::Direct, directives: &[], variant: 0, has_gateways: false };
    pub const GATEWAYS: Self = Setup { has_gateways: true, ..Setup::DEFAULT };
}

pub struct Nodes<'a> {
    pub cluster: Cluster,
    gateways: Cluster,
    /// The place of each node, and the port at which the others reach it.
    places: Vec<(Place, u16)>,
    setup: Setup<'a>,
    base: TempDir,
}

impl<'a> Nodes<'a> {
    /// Starts a cluster, and waits until it has all its copies.
    pub fn start(setup: Setup<'a>) -> Nodes<'a> {
        let base = TempDir::new().expect("a directory");
        let [cluster, gateways] = [(); 2].map(|()| Cluster { nodes: Vec::new() });
        let mut nodes = Nodes { cluster, gateways, places: Vec::new(), setup, base };
        for node in 0..NODES {
            nodes.places.push(nodes.new_place(node));
            nodes.cluster.nodes.push(nodes.spawn(node, (node > 0).then_some(0)));
        }
        nodes.await_whole("the start");
        if setup.has_gateways {
            nodes.gateways.nodes = (0..NODES).map(|node| nodes.spawn_gateway(node)).collect();
        }
        nodes
    }

    /// Starts the clients of a `workload`.
    pub fn run<W: Workload>(&self, workload: W) -> Run<W> {
        if !self.setup.has_gateways {
            return Run::start(workload, &self.cluster);
        }
        Run::through_gateways(workload, &self.gateways)
    }

    /// Has a `fault` happen to the `victim`, reverts it, and waits until the cluster is whole.
    pub fn suffer<W: Workload>(&mut self, fault: Fault, victim: usize, run: &Run<W>, rng: &mut Rng) {
        let timeline = &run.stage.timeline;
        W::before_fault(&run.stage, &self.cluster);
        // With so many clients, connections gather on one worker during the fault, and spread again after it.
        let crowded = self.cluster.nodes.iter().filter(|_| rng.bool());
        let _idle = Vec::from_iter(crowded.map(|node| [(); 9].map(|()| node.connect())));
        timeline.begin(fault, victim);
        self.cause(fault, victim, run, rng);
        if fault != Fault::Lose {
            timeline.end();
        }
        self.await_whole(&timeline.to_string());
        timeline.recover();
    }

    fn cause<W: Workload>(&mut self, fault: Fault, victim: usize, run: &Run<W>, rng: &mut Rng) {
        let other = (victim + rng.usize(1..NODES)) % NODES;
        let lease_ms = lease_ms();
        let node = &self.cluster.nodes[victim];
        let id = || text(&node.connect().line("CLUSTER MYID").expect("it runs"));
        let strike = |name| {
            signal(node, name);
            run.stage.timeline.strike();
        };
        match fault {
            Fault::Kill | Fault::Wipe | Fault::Stop => {
                strike(if fault == Fault::Stop { "TERM" } else { "KILL" });
                self.restart(fault, victim, other, rng.u64(50..2000));
            }
            Fault::Hang => {
                strike("STOP");
                sleep_ms(lease_ms + rng.u64(500..2000));
                signal(node, "KILL");
                self.restart(fault, victim, other, rng.u64(50..2000));
            }
            Fault::Replace => {
                strike("KILL");
                run.await_progress(&self.cluster);
                self.places[victim] = self.new_place(victim);
                self.restart(fault, victim, other, 0);
                if !self.setup.has_gateways {
                    run.stage.addrs.lock()[victim] = self.addr(victim);
                }
                self.cluster.await_that("the new node serves", || self.cluster.is_spread(NODES));
            }
            Fault::Lose => {
                strike("KILL");
                self.cluster.nodes.remove(victim);
                self.cluster.settle(NODES - 1);
            }
            Fault::Pause => {
                strike("STOP");
                sleep_ms(rng.u64(lease_ms / 5..2 * lease_ms + 2000));
                signal(node, "CONT");
            }
            Fault::Hiccup | Fault::Freeze => {
                strike("STOP");
                if fault == Fault::Hiccup {
                    sleep_ms(lease_ms / 5)
                } else {
                    run.await_progress(&self.cluster)
                }
                signal(node, "CONT");
                self.cluster.settle(NODES);
            }
            Fault::Move => {
                let first = rng.u32(..128) * 64;
                // The move may be rejected while other moves are in progress; then nothing is moved.
                self.reply_or_error(
                    other,
                    &format!("CLUSTER MOVE {first}-{} {}", first + 64 * 100 - 1, id()),
                );
            }
            Fault::Drain => {
                let order =
                    |line: &str| self.cluster.await_that(line, || self.reply_or_error(other, line) == "+OK");
                order(&format!("CLUSTER DRAIN {}", id()));
                sleep_ms(rng.u64(500..2000));
                order(&format!("CLUSTER DRAIN {} CANCEL", id()));
                order("CLUSTER REBALANCE");
            }
            Fault::Isolate | Fault::CutOneWay | Fault::Reject => self.cut(fault, victim, &run.stage.timeline),
            Fault::Throttle => self.throttle(run),
        }
    }

    /// Cuts the network at the `victim`, for much longer than a lease.
    fn cut(&self, fault: Fault, victim: usize, timeline: &Timeline) {
        let Links::Bridged(network) = self.setup.links else { panic!("these links cannot be cut") };
        let last = || {
            timeline.strike();
            sleep_ms(lease_ms() + 2500);
        };
        if fault == Fault::Reject {
            network.reject(victim);
            last();
            network.accept_all();
        } else {
            let [next, third] = [1, 2].map(|step| (victim + step) % NODES);
            let all = [(victim, next), (next, victim), (victim, third), (third, victim)];
            let pairs = if fault == Fault::CutOneWay { &all[..1] } else { &all };
            pairs.iter().for_each(|(from, to)| network.cut(*from, *to));
            last();
            pairs.iter().for_each(|(from, to)| network.heal(*from, *to));
        }
        self.cluster.settle(NODES);
    }

    /// Throttles all nodes for several leases. Their clients must go on, and no node may lose its lease or its copies.
    fn throttle<W: Workload>(&self, run: &Run<W>) {
        let losses = || {
            let logs = self.cluster.nodes.iter().map(|node| std::fs::read_to_string(node.dir().join("log")));
            let logs = String::from_iter(logs.map(|log| log.expect("a log")));
            ["is marked down", "no longer count as in sync"].map(|sign| logs.matches(sign).count())
        };
        let before = losses();
        let throttle = Throttle::start(self.cluster.nodes.iter().map(Server::pid).collect(), 0.2);
        sleep_ms(lease_ms() + 2500);
        run.await_progress(&self.cluster);
        drop(throttle);
        let after = losses();
        if after != before {
            run.stage.report(
                NEEDLESS_FAILOVER,
                format!("nodes down and cut-offs rose from {before:?} to {after:?}"),
            );
        }
    }

    /// Waits for the end of a `node`, and starts it again.
    fn restart(&mut self, fault: Fault, node: usize, seed: usize, away_ms: u64) {
        self.cluster.nodes[node].wait(PATIENCE).expect("it ends");
        sleep_ms(away_ms);
        if matches!(fault, Fault::Wipe | Fault::Replace) {
            std::fs::remove_dir_all(&self.places[node].0.dir).expect("it was there");
        }
        let next = self.spawn(node, Some(seed));
        inherit_log(&next, &self.cluster.nodes[node]);
        self.cluster.nodes[node] = next;
    }

    fn new_place(&self, node: usize) -> (Place, u16) {
        let mut place = Place::new(self.base.join(node.to_string())).expect("free ports");
        let mut port = place.cluster_port;
        match self.setup.links {
            Links::Direct => {}
            Links::Distant => port = SlowWay::to(port, &Speed::new(Duration::from_millis(2))).port,
            Links::Bridged(network) => place.addr.set_ip(network.node(node).into()),
        }
        (place, port)
    }

    fn spawn(&self, node: usize, seed: Option<usize>) -> Server {
        let (place, port) = &self.places[node];
        std::fs::create_dir_all(&place.dir).expect("a directory");
        let until = Instant::now() + SETTLES;
        loop {
            let mut command = match self.setup.links {
                Links::Bridged(bridge) => network::command(bridge, node, campaign_binary()),
                Links::Direct | Links::Distant => Command::new(campaign_binary()),
            };
            command.args(["--workers", "4", "--cluster-lease-time", &lease_ms().to_string()]);
            // Some faults end before the rebuild begins, some during it, and some after it.
            command.args(["--cluster-rebuild-delay", "1", "--enable-debug-command", "yes"]);
            place.tell(command.args(self.setup.directives));
            if self.setup.has_gateways {
                command.args(["--availability-zone", &format!("zone{node}")]);
            }
            if *port != place.cluster_port {
                command.args(["--cluster-announce-bus-port", &port.to_string()]);
            }
            if let Some(seed) = seed {
                command.args(["--join", &self.addr(seed).to_string()]);
            }
            match Server::other(command, Some(place.addr), None) {
                Ok(server) => return server,
                // Another process's connection may be using its port for a while.
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
            sleep_ms(100);
        }
    }

    fn spawn_gateway(&self, node: usize) -> Server {
        let (join, zone) = (self.addr(node).to_string(), format!("zone{node}"));
        let mut args =
            vec!["--gateway", "yes", "--join", &join, "--availability-zone", &zone, "--workers", "2"];
        if matches!(self.setup.links, Links::Bridged(_)) {
            args.extend(["--cluster-secret", network::SECRET]);
        }
        let gateway = Server::shoal(&campaign_binary(), &args).expect("it starts");
        self.cluster.await_that("the gateway serves", || {
            gateway.connect().line("DBSIZE").is_ok_and(|it| !it.is_error())
        });
        gateway
    }

    fn addr(&self, node: usize) -> SocketAddr {
        self.cluster.nodes[node].resp_addr()
    }

    /// The reply, or why there is none.
    fn reply_or_error(&self, node: usize, line: &str) -> String {
        let reply = Client::connect(self.addr(node)).and_then(|mut client| client.line(line));
        reply.map_or_else(|error| error.to_string(), |reply| reply.to_string())
    }

    /// Waits until every node knows that every partition has all its copies and a primary.
    fn await_whole(&self, after: &str) {
        let copies =
            self.setup.directives.iter().skip_while(|word| **word != "--copies").nth(1).unwrap_or(&"2");
        let whole = format!("({copies} possible now); 0 with fewer, 0 moving");
        self.cluster.await_that(&format!("all copies are there after {after}"), || {
            let mut all =
                (0..self.cluster.nodes.len()).map(|node| self.reply_or_error(node, "CLUSTER STATUS"));
            all.all(|status| status.contains(&whole) && status.contains(" 0 that nobody serves"))
        });
    }
}

/// A network for [`Links::Bridged`]; `None` if the test has to be skipped.
pub fn bridge() -> Option<Network> {
    if Command::new("nft").arg("--version").output().is_err() {
        shoal_testkit::missing("nft");
        return None;
    }
    let network = Network::new();
    if network.is_none() {
        shoal_testkit::skip("this user may not make network namespaces");
    }
    network
}

fn lease_ms() -> u64 {
    setting("SHOAL_HISTORY_LEASE_MS", shoal::internals::cluster::lease::LEASE_MS)
}

fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}
