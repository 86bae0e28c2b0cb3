//! CLUSTER RECOVER FORCE: a cluster that has lost most of its voters serves again, and keeps its remaining keys, its
//! users and its settings.

use crate::harness::asking::says;
use crate::harness::disk::Host;
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use std::time::{Duration, Instant};

const KEYS: usize = 600;
const RECOVER: &str = "CLUSTER RECOVER FORCE";

struct Nodes(Vec<Host>);

impl Nodes {
    /// Starts a cluster with [`KEYS`] keys, a user and a setting. The nodes after the first `holders` are witnesses.
    fn start(count: usize, holders: usize, args: &[&str]) -> Option<Nodes> {
        let host = |at| {
            let witness = if at < holders { "no" } else { "yes" };
            Host::new(&[&[MODERATE_LEASE, "--witness", witness], args].concat())
        };
        let mut nodes = Nodes((0..count).map(host).collect::<Option<_>>()?);
        pipeline(&mut nodes.0[0].start(), (0..KEYS).map(|nth| format!("SET key{nth} {nth}")));
        (1..count).for_each(|at| nodes.join(at, 0));
        nodes.await_that("it settles", || {
            let status = text(&nodes.0[0].server().connect().line("CLUSTER STATUS").expect("a reply"));
            ["left to do: nothing", "; 0 with fewer"].iter().all(|part| status.contains(part))
                && nodes.0.iter().all(|host| status.contains(&host.place.addr.to_string()))
        });
        assert_eq!(nodes.says(0, "ACL SETUSER reader on >word"), "+OK");
        assert_eq!(nodes.says(0, "CONFIG SET notify-keyspace-events Ex"), "+OK");
        for at in 0..count {
            nodes.await_that("all know the user", || nodes.says(at, "AUTH reader word") == "+OK");
        }
        Some(nodes)
    }

    fn join(&mut self, at: usize, seed: usize) {
        let seed = self.0[seed].place.addr.to_string();
        self.0[at].args.extend(["--join".into(), seed]);
        self.0[at].spawn();
    }

    fn says(&self, at: usize, line: &str) -> String {
        says(&mut self.0[at].server().connect(), line)
    }

    fn await_that(&self, what: &str, holds: impl Fn() -> bool) {
        let began = Instant::now();
        while !holds() {
            let logs = || {
                self.0.iter().map(|it| format!("\n--- {}\n{}", it.place.addr, it.log())).collect::<String>()
            };
            assert!(began.elapsed() < Duration::from_secs(60), "{what}{}", logs());
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// How many of the keys exist, once all are served.
    fn existing(&self, at: usize) -> usize {
        let line = format!("EXISTS{}", (0..KEYS).map(|nth| format!(" key{nth}")).collect::<String>());
        let count = std::cell::Cell::new(None);
        self.await_that("all keys are served", || {
            count.set(self.says(at, &line).strip_prefix(':').and_then(|count| count.parse().ok()));
            count.get().is_some()
        });
        count.get().expect("it was awaited")
    }

    /// Recovers the cluster at a node, and checks that it has kept its users and settings. Returns the reply.
    fn recover(&self, at: usize) -> String {
        let reply = self.says(at, RECOVER);
        assert!(reply.starts_with("+OK"), "{reply}\n{}", self.0[at].log());
        self.await_that("it has the user", || self.says(at, "AUTH reader word") == "+OK");
        assert!(self.says(at, "CONFIG GET notify-keyspace-events").contains("xE"));
        reply
    }
}

#[test]
fn one_of_three_goes_on_and_turns_the_others_away() {
    let Some(mut nodes) = Nodes::start(3, 3, &["--appendonly", "yes"]) else { return };
    assert!(nodes.says(2, "CLUSTER RECOVER").contains("CLUSTER RECOVER FORCE"));
    nodes.0[0].kill();
    assert!(nodes.says(2, RECOVER).contains("most voters can be reached"));
    nodes.0[1].kill();
    let reply = nodes.recover(2);
    assert!(reply.contains("with 1 of its 3 nodes"), "{reply}");
    let kept = nodes.existing(2);
    assert!(kept > KEYS / 2, "{kept}: {reply}");
    assert_eq!(nodes.says(2, "SET after 1"), "+OK");

    nodes.0[2].kill();
    nodes.0[2].start();
    assert_eq!(nodes.existing(2), kept);
    assert!(nodes.0[0].refuses_to_start().contains("has gone on without this node"), "{}", nodes.0[0].log());
    std::fs::remove_file(nodes.0[0].dir.join("shoal-cluster.redb")).expect("it is there");
    nodes.join(0, 2);
    assert_eq!((nodes.existing(0), nodes.says(0, "GET after")), (kept, r#""1""#.into()));
}

#[test]
fn the_node_of_two_that_has_no_vote_goes_on_with_all_keys() {
    let Some(mut nodes) = Nodes::start(2, 2, &[]) else { return };
    nodes.0[0].kill();
    assert!(nodes.recover(1).contains(" 0 begin anew"));
    assert_eq!(nodes.existing(1), KEYS);
}

#[test]
fn two_of_five_go_on_from_their_disks_although_one_has_missed_changes() {
    let Some(mut nodes) = Nodes::start(5, 2, &["--save", "900 1"]) else { return };
    assert_eq!(nodes.says(0, "SAVE"), "+OK");
    nodes.0[1].kill();
    nodes.await_that("a change is made", || nodes.says(0, "ACL SETUSER later on >word") == "+OK");
    nodes.0.iter_mut().for_each(Host::kill);
    nodes.0[..2].iter_mut().for_each(|host| drop(host.start()));
    let reply = nodes.recover(1);
    assert!(reply.contains("with 2 of its 5 nodes") && reply.contains(" 0 begin anew"), "{reply}");
    assert_eq!((nodes.existing(1), nodes.says(1, "AUTH later word")), (KEYS, "+OK".into()));
}
