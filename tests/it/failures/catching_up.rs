//! A node that was away gets what it has missed. The tests count bytes and syncs, and never time.
//!
//! A node that loses its lease three times is put on probation, so the steps of a test take the nodes in turn.

mod contents;
mod files;
mod long_values;
mod memory;
mod pauses;
mod rebuilds;

use crate::harness::asking::{ask, says};
use crate::harness::cluster::{SETTLES, key_at, signal};
use crate::harness::disk::Host;
use crate::harness::{copies, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::time::{Duration, Instant};

/// Enough keys for the fixed cost of a catch-up to stay well below 1 % of a node's data.
const KEYS: usize = 6000;
const VALUE_BYTES: usize = 4000;
/// With these, no copy moves unless a test asks for that.
const STEADY: &str =
    "--cluster-rebuild-delay 600 --cluster-lease-time 1500 --cluster-report-stalls no --region-auto no";
const COUNTERS: [&str; 4] = ["shoal_catch_ups", "shoal_full_syncs", "shoal_comparisons", "shoal_sync_bytes"];

/// How a node goes away.
#[derive(Clone, Copy, PartialEq)]
enum Away {
    Paused,
    Stopped,
    Killed,
}

/// What all nodes have done since the last [`Site::mark`].
#[derive(Debug)]
struct Cost {
    catch_ups: usize,
    full_syncs: usize,
    comparisons: usize,
    bytes: usize,
}

/// Three nodes, and a model of their numbered keys.
struct Site {
    hosts: Vec<Host>,
    away: [Option<Away>; 3],
    copies: usize,
    /// The round in which each key was last written; `None` if it is deleted.
    keys: Vec<Option<usize>>,
    round: usize,
    /// The [`COUNTERS`] of each node's process at the last mark.
    marks: [[usize; 4]; 3],
    /// The partitions that each node had at first.
    homes: [Vec<u8>; 3],
}

impl Site {
    /// Starts a cluster with so many `copies` of so many `keys`; `None` without a C compiler.
    fn start(copies: usize, keys: usize, directives: &[&str]) -> Option<Site> {
        let common = format!("{STEADY} --copies {copies}");
        let args = Vec::from_iter(common.split(' ').chain(directives.iter().copied()));
        let mut hosts = vec![Host::new(&args)?, Host::new(&args)?, Host::new(&args)?];
        hosts[0].start();
        let seed = hosts[0].place.addr.to_string();
        for host in &mut hosts[1..] {
            host.args.extend(["--join".into(), seed.clone()]);
            host.start();
        }
        let mut site = Site {
            hosts,
            away: [None; 3],
            copies,
            keys: Vec::new(),
            round: 0,
            marks: [[0; 4]; 3],
            homes: Default::default(),
        };
        site.await_rest();
        site.add_keys(keys);
        site.check();
        site.homes = [0, 1, 2].map(|at| site.partitions(at));
        Some(site)
    }

    fn node(&self, at: usize) -> &Server {
        self.hosts[at].server()
    }

    fn present(&self) -> impl Iterator<Item = usize> {
        (0..3).filter(|at| self.away[*at].is_none())
    }

    fn connect(&self) -> Client {
        self.node(self.present().next().expect("a node is left")).connect()
    }

    /// A field of a node's own INFO.
    fn figure(&self, at: usize, name: &str) -> usize {
        let info = text(&ask(&mut self.node(at).connect(), "INFO server memory persistence cluster"));
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
    }

    /// The partitions of which a node has a live copy.
    fn partitions(&self, at: usize) -> Vec<u8> {
        copies::at(self.node(at)).expect("a list of copies").into_keys().collect()
    }

    /// The status and the logs.
    fn report(&self) -> String {
        let log = |host: &Host| format!("\n--- {}\n{}", host.place.addr, host.log());
        let status = self.connect().line("CLUSTER STATUS").map(|status| text(&status)).unwrap_or_default();
        format!("\n{status}{}", self.hosts.iter().map(log).collect::<String>())
    }

    #[track_caller]
    fn await_that(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let until = Instant::now() + SETTLES;
        while !is_so() {
            assert!(Instant::now() < until, "{what}: not soon{}", self.report());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Repeats an administrator's command until the cluster accepts it.
    fn order(&self, line: &str) {
        self.await_that(line, || !says(&mut self.connect(), line).starts_with('-'));
    }

    /// Sends requests on one connection. None may fail.
    #[track_caller]
    fn run<S: AsRef<str>>(&self, lines: impl IntoIterator<Item = S>) -> Vec<String> {
        let replies = pipeline(&mut self.connect(), lines);
        assert_eq!(replies.iter().find(|reply| reply.starts_with('-')), None, "{}", self.report());
        replies
    }

    /// Gives the keys with these `numbers` the state that they have in the model.
    fn write(&self, numbers: impl Iterator<Item = usize>) {
        let padding = "x".repeat(VALUE_BYTES);
        self.run(numbers.map(|n| match self.keys[n] {
            Some(round) => format!("SET key{n} {padding}r{round}"),
            None => format!("DEL key{n}"),
        }));
    }

    fn add_keys(&mut self, count: usize) {
        let first = self.keys.len();
        self.keys.resize(first + count, Some(self.round));
        self.write(first..first + count);
    }

    /// Rewrites or deletes 1 % of the first [`KEYS`] keys.
    fn change(&mut self) {
        self.round += 1;
        let numbers = (0..self.keys.len().min(KEYS)).step_by(100);
        for (turn, n) in (self.round..).zip(numbers.clone()) {
            self.keys[n] = (!turn.is_multiple_of(4)).then_some(self.round);
        }
        self.write(numbers);
    }

    /// Gives a node a value that would exceed every bound if it were sent. Returns a write to its partition.
    fn add_large_value(&self, at: usize) -> String {
        let key = key_at(self.node(at), "large");
        self.run([format!("SETRANGE {key} {} x", self.node_bytes() / 4)]);
        format!("INCR {{{key}}}neighbour")
    }

    /// The size of one node's share of the numbered keys.
    fn node_bytes(&self) -> usize {
        self.keys.len() * VALUE_BYTES * self.copies / 3
    }

    fn take_away(&mut self, at: usize, how: Away) {
        match how {
            Away::Paused => signal(self.node(at), "STOP"),
            Away::Stopped => self.hosts[at].stop(),
            Away::Killed => self.hosts[at].kill(),
        }
        if how != Away::Paused {
            self.marks[at] = [0; 4];
        }
        self.away[at] = Some(how);
    }

    /// Sets a mark, takes a node away, and waits until the other two serve all partitions.
    fn fail_over(&mut self, at: usize, how: Away) {
        self.mark();
        self.take_away(at, how);
        self.await_that("the others take over", || {
            let served: usize =
                self.present().map(|other| self.figure(other, "shoal_partitions_served")).sum();
            served == 256 && self.present().all(|other| self.figure(other, "shoal_cluster_nodes_up") == 2)
        });
    }

    fn bring_back(&mut self, at: usize) {
        match self.away[at].take().expect("it is away") {
            Away::Paused => signal(self.node(at), "CONT"),
            Away::Stopped | Away::Killed => drop(self.hosts[at].start()),
        }
    }

    /// Has a node miss what happens `meanwhile`, and [checks](Site::check) the cluster after its return.
    #[track_caller]
    fn absence(&mut self, at: usize, how: Away, meanwhile: impl FnOnce(&mut Site)) {
        self.fail_over(at, how);
        meanwhile(self);
        self.bring_back(at);
        self.check();
    }

    /// Waits until the nodes that are present have all copies, and nothing moves.
    #[track_caller]
    fn await_rest(&self) {
        let is_at_rest = |at: usize| {
            self.hosts[at].sees_at_rest(self.present().count())
                && ["shoal_partitions_degraded", "shoal_partitions_unserved", "shoal_kept_copies"]
                    .iter()
                    .all(|name| self.figure(at, name) == 0)
        };
        self.await_that("all copies are back", || self.present().all(is_at_rest));
    }

    /// Waits until all copies are back and equal, and compares the keys with the model.
    #[track_caller]
    fn check(&self) {
        self.await_rest();
        let nodes = Vec::from_iter(self.present().map(|at| self.node(at)));
        assert_eq!(copies::await_equal(&nodes, self.copies), Ok(()), "{}", self.report());
        let found = self.run((0..self.keys.len()).map(|n| format!("GETRANGE key{n} {VALUE_BYTES} -1")));
        for (n, (found, round)) in found.iter().zip(&self.keys).enumerate() {
            let expected = round.map(|round| format!("r{round}")).unwrap_or_default();
            assert_eq!(found.trim_matches('"'), expected, "key{n}{}", self.report());
        }
    }

    fn mark(&mut self) {
        for at in Vec::from_iter(self.present()) {
            self.marks[at] = COUNTERS.map(|name| self.figure(at, name));
        }
    }

    fn cost(&self) -> Cost {
        let [catch_ups, full_syncs, comparisons, bytes] = [0, 1, 2, 3].map(|nth: usize| {
            self.present().map(|at| self.figure(at, COUNTERS[nth]) - self.marks[at][nth]).sum::<usize>()
        });
        Cost { catch_ups, full_syncs, comparisons, bytes }
    }

    /// Checks that copies have caught up for less than so many `percent` of a node's data, and that none has moved.
    #[track_caller]
    fn assert_caught_up(&self, percent: usize) -> Cost {
        let cost = self.cost();
        assert!(cost.catch_ups > 0 && cost.full_syncs == 0, "{cost:?}{}", self.report());
        assert!(cost.bytes * 100 < self.node_bytes() * percent, "{cost:?} for {} bytes", self.node_bytes());
        assert_eq!([0, 1, 2].map(|at| self.partitions(at)), self.homes, "{}", self.report());
        cost
    }

    fn id(&self, at: usize) -> String {
        text(&ask(&mut self.node(at).connect(), "CLUSTER MYID"))
    }

    /// Makes a node the primary of all partitions. With three copies, that copies nothing.
    fn serve_all_at(&self, at: usize) {
        self.order(&format!("CLUSTER MOVE 0-16383 {}", self.id(at)));
        self.await_that("it serves all", || self.figure(at, "shoal_partitions_served") == 256);
    }

    /// Has all live copies forget their histories by a flush of a spare database, so that older copies must be compared.
    fn forget_histories(&self) {
        let writes = numbered(2000, "SET spare# 1");
        self.run(["SELECT 9".to_string()].into_iter().chain(writes).chain(["FLUSHDB".to_string()]));
    }
}

/// So many copies of `line`, each with its number in place of `#`.
fn numbered(count: usize, line: &str) -> Vec<String> {
    (0..count).map(|n| line.replace('#', &n.to_string())).collect()
}
