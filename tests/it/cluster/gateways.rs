//! Gateways: what their clients see, and what they cost the cluster. `histories.rs` also has its workloads go through them.

mod commands;
mod costs;
mod failures;
mod held_up;
mod messages;
mod restrictions;
mod uses;
mod watching;

use std::path::Path;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, cluster_port};
use crate::harness::{BINARY, text};

/// Starts a gateway that knows only the first node, and waits until it serves.
pub fn gateway(cluster: &Cluster, directives: &[&str]) -> Server {
    let seed = &cluster.nodes[0];
    let made = gateway_of(&format!("{}@{}", seed.resp_addr(), cluster_port(seed)), directives);
    cluster.await_that("the gateway serves", || log(&made).contains("this gateway may serve"));
    made
}

pub fn gateway_of(join: &str, directives: &[&str]) -> Server {
    let args = [&["--gateway", "yes", "--join", join], directives].concat();
    Server::shoal(Path::new(BINARY), &args).expect("the gateway starts")
}

pub fn log(server: &Server) -> String {
    std::fs::read_to_string(server.dir().join("log")).expect("a log")
}

/// Checks the reply to each line.
#[track_caller]
fn converse(client: &mut Client, lines: &[(&str, &str)]) {
    for (line, reply) in lines {
        assert_eq!(says(client, line), *reply, "{line}");
    }
}

/// A number in INFO.
fn figure(server: &Server, name: &str) -> u64 {
    let info = text(&server.connect().line("INFO everything").expect("a reply"));
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

#[track_caller]
fn next(client: &mut Client) -> String {
    client.recv().expect("a reply or message").to_string()
}
