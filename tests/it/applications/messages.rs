//! Messages, their counts and invalidations are the same on three nodes as on one Redis.
//!
//! Checks without a fault share a cluster with the others of their topic. They run on Redis first, which shows that they
//! expect the right thing.

mod agreement;
mod beginning;
mod counts;
mod failover;
mod fields;
mod gaps;
pub mod mixed;
mod order;
mod outcomes;
mod redirect;
pub mod shapes;
mod tracking;

use std::panic::{AssertUnwindSafe, catch_unwind};

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at, member_with};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::harness::{eventually, text};
use shapes::{load_function, pipeline};

/// A busy machine is to cause no failover, and no region is to gather the keys.
const CALM: [&str; 3] = [LONGEST_LEASE, "--region-auto", "no"];
/// For tests that wait for a failover.
const FAILING: [&str; 3] = [MODERATE_LEASE, "--region-auto", "no"];

/// Three nodes, or one Redis three times.
struct Site<'s> {
    nodes: [&'s Server; 3],
    /// A key that each node serves. They begin with `key`, and are missing when a check begins.
    keys: [String; 3],
}

type Check = fn(&Site);

impl<'s> Site<'s> {
    fn of(cluster: &'s Cluster) -> Site<'s> {
        let nodes = [0, 1, 2].map(|at| &cluster.nodes[at]);
        Site::new(nodes, nodes.map(|node| key_at(node, "key")))
    }

    fn new(nodes: [&'s Server; 3], keys: [String; 3]) -> Site<'s> {
        load_function(&mut nodes[0].connect());
        Site { nodes, keys }
    }

    /// For a client of the first node: its own key, another node's, keys of both others, and keys of all.
    fn key_sets(&self) -> [&[String]; 4] {
        [&self.keys[..1], &self.keys[1..2], &self.keys[1..], &self.keys]
    }

    /// Runs all `checks`, also after one has failed.
    fn run(&self, name: &str, checks: &[Check]) {
        let mut client = self.nodes[0].connect();
        let mut failed = 0;
        for check in checks {
            ask(&mut client, &format!("DEL {}", self.keys.join(" ")));
            eventually("the subscribers of the last check are gone", || {
                ["CHANNELS", "SHARDCHANNELS", "NUMPAT"]
                    .map(|what| says(&mut client, &format!("PUBSUB {what}")))
                    == ["[]", "[]", ":0"]
            });
            failed += usize::from(catch_unwind(AssertUnwindSafe(|| check(self))).is_err());
        }
        assert!(failed == 0, "{failed} of {} checks have failed on {name}", checks.len());
    }
}

/// Runs `checks` on Redis, and on three nodes with additional `directives`.
fn on_redis_and_three_nodes(directives: &[&str], checks: &[Check]) {
    match Server::redis(&[]) {
        Ok(redis) => Site::new([&redis; 3], [0, 1, 2].map(|at| format!("key{at}"))).run("Redis", checks),
        Err(_) => shoal_testkit::missing("redis-server"),
    }
    Site::of(&Cluster::start_with(3, &[&CALM, directives].concat())).run("three nodes", checks);
}

/// A new connection that has sent these `lines`.
#[track_caller]
fn after(node: &Server, lines: &[&str]) -> Client {
    let mut client = node.connect();
    for line in lines {
        ask(&mut client, line);
    }
    client
}

fn send(client: &mut Client, lines: &[impl AsRef<str>]) {
    client.send_raw(&pipeline(lines)).expect("sent");
}

fn receive(client: &mut Client, count: usize) -> Vec<Value> {
    (0..count).map(|_| client.recv().expect("a reply or a message")).collect()
}

/// The replies to a pipeline.
fn exchange(client: &mut Client, lines: &[impl AsRef<str>]) -> Vec<Value> {
    send(client, lines);
    receive(client, lines.len())
}

fn payload(message: &Value) -> String {
    text(message.items().last().unwrap_or(message))
}

/// The texts of the next `count` messages.
fn hear(subscriber: &mut Client, count: usize) -> Vec<String> {
    receive(subscriber, count).iter().map(payload).collect()
}

/// Commands that increment all `keys`, and then `last`.
fn increments_and(keys: &[String], last: &str) -> Vec<String> {
    keys.iter().map(|key| format!("INCR {key}")).chain([last.to_string()]).collect()
}

#[test]
fn a_witness_serves_publishers_subscribers_and_caches_like_any_node() {
    let mut cluster = Cluster::start_with(2, &CALM);
    cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &[&CALM[..], &["--witness", "yes"]].concat()));
    cluster.await_that("the witness has joined", || cluster.status().contains("  witness  "));
    cluster.settle(2);
    let keys = [(0, "keya"), (1, "keyb"), (0, "keyc")].map(|(at, name)| key_at(&cluster.nodes[at], name));
    Site::new([2, 1, 0].map(|at| &cluster.nodes[at]), keys).run(
        "a witness",
        &[
            counts::every_shape_counts_all_subscribers,
            order::one_connection_keeps_its_order,
            tracking::own_invalidations_come_with_the_reply,
            redirect::invalidations_reach_a_connection_at_another_node,
        ],
    );
}
