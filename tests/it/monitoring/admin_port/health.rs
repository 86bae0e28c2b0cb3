//! The port's life, and what the health checks say in each state of a node.

use std::net::{TcpListener, TcpStream};

use shoal::Node;
use shoal::config::Config;

use super::{Http, cluster, node, run};
use crate::harness::cluster::signal;
use crate::harness::eventually;

#[test]
fn a_node_that_loads_is_alive_but_not_ready() {
    let (first, http) = node(&[]);
    http.get("/health/ready").assert_is(200, "ready");
    run(&first, &["DEBUG POPULATE 3000", "SAVE"]);
    let dir = first.dir().display().to_string();
    let slowly = ["--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024"];
    let (_loading, http) = node(&[&["--dir", &dir][..], &slowly].concat());
    http.get("/health/live").assert_is(200, "live");
    http.get("/health/ready").assert_is(503, "loading");
    assert_eq!(http.metric("shoal_ready"), Some(0.0));
    eventually("INFO answers", || http.metric("redis_loading_dump_file") == Some(1.0));
}

#[test]
fn a_node_that_waits_to_join_is_alive_but_not_ready() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let seed = silent.local_addr().expect("an address");
    let own = Http::at_free_port().port();
    let (_node, http) = node(&["--cluster-port", &own, "--join", &format!("{seed}@{}", seed.port())]);
    http.get("/health/live").assert_is(200, "live");
    http.get("/health/ready").assert_is(503, "joining");
    assert_eq!(http.get("/api/cluster").json()["unserved"], 256);
    http.post("/api/save", "{}").assert_is(503, "not joined");
}

#[test]
fn health_and_metrics_answer_while_a_script_holds_the_workers() {
    let (node, http) = node(&["--busy-reply-threshold", "10"]);
    let mut busy = node.connect();
    busy.send(&["EVAL", "while true do end", "1", "key"]).expect("sent");
    eventually("it is busy", || http.get("/health/ready").body.starts_with("busy"));
    assert_eq!(http.metric("redis_up"), Some(0.0));
    run(&node, &["SCRIPT KILL"]);
    eventually("it is ready", || http.get("/health/ready").status == 200);
    run(&node, &["CLIENT PAUSE 600000"]);
    http.get("/health/ready").assert_is(503, "paused");
}

#[test]
fn a_failover_the_new_copies_and_the_loss_of_the_majority_are_shown() {
    let (mut cluster, [http, ..]) = cluster(&[]);
    let killed = cluster.nodes.pop().expect("three nodes").resp_addr().to_string();
    cluster.await_that("the others have two copies of everything", || {
        let shown = http.get("/api/cluster").json();
        let nodes = shown["nodes"].as_array().expect("nodes");
        let Some(dead) = nodes.iter().position(|node| node["address"] == *killed && node["state"] == "down")
        else {
            return false;
        };
        shown["partitions"].as_array().expect("partitions").iter().all(|partition| {
            let copies = partition["copies"].as_array().expect("copies");
            copies.len() == 2 && copies[0] == partition["primary"] && !copies.contains(&dead.into())
        })
    });
    assert!(http.metric("shoal_failovers_total") >= Some(1.0));

    cluster.nodes.pop();
    cluster.await_that("it has no lease", || http.get("/health/ready").body.starts_with("no lease"));
    cluster.await_that("nothing is served", || http.metric("shoal_partitions_unserved") == Some(256.0));
    http.get("/health/live").assert_is(200, "live");
    assert_eq!(http.metric("redis_cluster_state"), Some(0.0));

    // It tries to hand over for seconds.
    signal(&cluster.nodes[0], "TERM");
    eventually("it is stopping", || http.get("/health/ready").body.starts_with("stopping"));
}

#[test]
fn the_port_opens_moves_and_closes_while_the_node_runs() {
    let (node, [first, second]) = (crate::harness::node(&[]), [(); 2].map(|()| Http::at_free_port()));
    let set = |port: &str| node.connect().call(&["CONFIG", "SET", "admin-port", port]).expect("a reply");
    assert!(!set(&first.port()).is_error());
    first.get("/health/ready").assert_is(200, "ready");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    assert!(set(&taken.local_addr().expect("an address").port().to_string()).is_error());
    first.get("/health/ready").assert_is(200, "ready");
    assert!(!set(&second.port()).is_error());
    second.get("/health/ready").assert_is(200, "ready");

    let other = Http::at(([127, 0, 0, 2], second.addr.port()).into());
    assert!(TcpStream::connect(other.addr).is_err());
    let mut client = node.connect();
    assert!(!client.line("CONFIG SET bind 127.0.0.2").expect("a reply").is_error());
    other.get("/health/ready").assert_is(200, "ready");
    assert!(!client.line("CONFIG SET admin-port 0").expect("a reply").is_error());
    assert!(TcpStream::connect(other.addr).is_err());
}

#[test]
fn an_embedded_node_has_the_port_too() {
    let (mut config, http) = (Config::default(), Http::at_free_port());
    for (name, value) in
        [("port", "0"), ("memcached-port", "0"), ("workers", "1"), ("admin-port", &http.port())]
    {
        config.set(name, value).expect("a directive");
    }
    let node = Node::start(config).expect("it starts");
    assert_eq!(node.admin_addresses()[0], http.addr);
    eventually("INFO answers", || http.metric("redis_up") == Some(1.0));
    node.leave();
}

#[test]
fn a_node_is_safe_while_it_could_die_without_loss_or_outage() {
    node(&[]).1.get("/health/safe").assert_is(503, "alone");
    let (mut cluster, [http, ..]) = cluster(&[]);
    let says = |part: &str| http.get("/health/safe").body.starts_with(part);
    cluster.await_that("all have their copies", || says("safe"));
    http.get("/health/safe").assert_is(200, "safe");
    run(&cluster.nodes[0], &["CLUSTER COPIES 1"]);
    cluster.await_that("it has the last copies", || says("last copy"));
    run(&cluster.nodes[0], &["CLUSTER COPIES 2"]);
    cluster.await_that("they are rebuilt", || says("safe"));
    cluster.nodes.pop();
    cluster.await_that("the other cannot go on alone", || says("majority"));
    http.get("/health/safe").assert_is(503, "majority");
}
