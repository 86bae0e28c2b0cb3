//! Scans miss nothing when their partitions get other primaries, whether or not the nodes share the seed of their hash function.

use shoal_testkit::resp::Client;
use std::collections::BTreeSet;

use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, serves, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::text;

const NAMES: usize = 2000;
/// All keys have one hash tag, so each scan is amid a table when that changes hands.
const SCANS: [&str; 6] = [
    "SCAN #",
    "CLUSTERSCAN # MATCH {t}*",
    "SSCAN {t}set #",
    "HSCAN {t}hash #",
    "ZSCAN {t}zset #",
    "SCAN # MATCH {t}*",
];

struct Scan {
    request: &'static str,
    cursor: String,
    /// The names that it has returned, without values and scores.
    names: Vec<String>,
}

impl Scan {
    /// Goes on until it has so many names, or ends.
    fn run_to(&mut self, client: &mut Client, count: usize) {
        for _ in 0..NAMES {
            let reply = reply_to(client, &format!("{} COUNT 100", self.request.replace('#', &self.cursor)));
            let [cursor, found] = reply.items() else { panic!("{}: {reply}", self.request) };
            self.names.extend(found.items().iter().map(text).filter(|name| name.starts_with("{t}name")));
            self.cursor = text(cursor);
            if self.cursor == "0" || self.names.len() >= count {
                return;
            }
        }
        panic!("{} does not end", self.request);
    }
}

/// Runs all scans, and lets `disturb` at the index of their primary halfway. Returns how many names each has returned.
fn scan_through(directives: &[&str], disturb: impl FnOnce(&Cluster, usize)) -> [usize; SCANS.len()] {
    let cluster = Cluster::start_with(3, &[&[MODERATE_LEASE], directives].concat());
    let primary = cluster.nodes.iter().position(|node| serves(node, "t")).expect("a primary");
    let mut client = cluster.nodes[(primary + 1) % 3].connect();
    for (command, before, after) in
        [("MSET", "", " 1"), ("SADD {t}set", "", ""), ("HSET {t}hash", "", " 1"), ("ZADD {t}zset", " 1", "")]
    {
        let names: String = (0..NAMES).map(|number| format!("{before} {{t}}name{number}{after}")).collect();
        assert!(!reply_to(&mut client, &format!("{command}{names}")).is_error());
    }
    let mut scans = SCANS.map(|request| Scan { request, cursor: "0".into(), names: Vec::new() });
    scans.iter_mut().for_each(|scan| scan.run_to(&mut client, NAMES / 2));
    assert!(scans.iter().all(|scan| scan.cursor != "0"));
    disturb(&cluster, primary);
    scans.map(|mut scan| {
        scan.run_to(&mut client, usize::MAX);
        assert_eq!(BTreeSet::from_iter(&scan.names).len(), NAMES, "{}", scan.request);
        scan.names.len()
    })
}

fn kill(cluster: &Cluster, primary: usize) {
    signal(&cluster.nodes[primary], "KILL");
}

#[test]
fn without_a_secret_a_scan_misses_nothing_through_a_failover() {
    scan_through(&[], kill);
}

#[test]
fn without_a_secret_a_scan_misses_nothing_through_a_move() {
    scan_through(&[], |cluster, primary| {
        let other = &cluster.nodes[(primary + 2) % 3];
        let slot = reply_to(&mut other.connect(), "CLUSTER KEYSLOT t").int().expect("a slot");
        let (first, id) = (slot / 64 * 64, node_text(other, "CLUSTER MYID"));
        assert_eq!(node_text(other, &format!("CLUSTER MOVE {first}-{} {id}", first + 63)), "OK");
        cluster.await_that("it serves the keys", || serves(other, "t"));
    });
}

#[test]
fn without_a_secret_a_scan_repeats_nothing_while_no_primary_changes() {
    assert_eq!(scan_through(&[], |_, _| {}), [NAMES; SCANS.len()]);
}

#[test]
fn with_a_secret_a_scan_repeats_nothing_through_a_failover() {
    assert_eq!(scan_through(&["--cluster-secret", "none of yours"], kill), [NAMES; SCANS.len()]);
}
