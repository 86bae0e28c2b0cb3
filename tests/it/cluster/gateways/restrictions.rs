//! What the nodes forbid their clients is forbidden at a gateway too.

use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use super::{converse, gateway, gateway_of};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, member_with};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{self, eventually};

const RENAMES: [&str; 6] = ["--rename-command", "FLUSHALL", "", "--rename-command", "DBSIZE", "count"];

fn memcached_says(server: &Server, request: &str) -> String {
    server.connect_memcached().line(request).unwrap_or_else(|error| error.to_string())
}

#[test]
fn the_names_of_the_nodes_hold_in_requests_transactions_and_scripts() {
    let cluster = Cluster::start_with(2, &RENAMES);
    let gateway = gateway(&cluster, &["--workers", "2", "--rename-command", "KEYS", ""]);
    let [a, b] = [0, 1].map(|node| key_at(&cluster.nodes[node], "key"));
    let mut client = gateway.connect();
    assert_eq!(says(&mut client, &format!("MSET {a} 1 {b} 2")), "+OK");
    for (line, refusal) in [
        ("FLUSHALL", "unknown command"),
        ("DBSIZE", "unknown command"),
        ("KEYS *", "unknown command"),
        ("CLUSTER EACH DBSIZE", "unknown command"),
        (&format!("EVAL \"return redis.call('flushall')\" 1 {a}"), "Unknown command"),
        (&format!("EVAL \"return redis.call('flushall')\" 2 {a} {b}"), "Unknown command"),
        ("MULTI", "+OK"),
        ("FLUSHALL", "unknown command"),
        ("EXEC", "EXECABORT"),
    ] {
        let reply = says(&mut client, line);
        assert!(reply.contains(refusal), "{line}: {reply}");
    }
    assert_ne!(memcached_says(&gateway, "flush_all"), "OK\r\n");
    converse(
        &mut client,
        &[("COUNT", ":2"), (&format!("EVAL \"return redis.call('count')\" 2 {a} {b}"), ":2")],
    );
}

#[test]
fn a_gateway_follows_the_restrictions_of_the_nodes_as_they_change() {
    let dir = TempDir::new().expect("a directory");
    let logins = dir.join("logins");
    std::fs::write(&logins, "app:word\n").expect("written");
    let mut cluster = Cluster::start_with(2, &["--memcached-flush-all", "no", MODERATE_LEASE]);
    let gateway = gateway(&cluster, &[]);
    let mut stranger = gateway.connect_memcached();
    assert_eq!(stranger.line("set key 0 0 1\r\n1").expect("a reply"), "STORED\r\n");
    for request in ["flush_all", "flush_all 1"] {
        assert_eq!(memcached_says(&gateway, request), memcached_says(&cluster.nodes[0], request));
    }

    let logins = ["--memcached-auth-file", logins.to_str().expect("UTF-8")];
    cluster.nodes.push(member_with(cluster.nodes.first(), &[&RENAMES[..], &logins].concat()));
    eventually("the open connection ends", || stranger.line("get key").is_err());
    assert!(says(&mut gateway.connect(), "FLUSHALL").contains("unknown command"));
    for login in ["", "set auth 0 0 9\r\napp wrong\r\n"] {
        let mut client = harness::raw(gateway.memcached_addr());
        let reply = exchange(&mut client, &format!("{login}get key\r\n"));
        assert!(reply.starts_with("CLIENT_ERROR"), "{reply}");
    }
    let reply = memcached_says(&gateway, "set auth 0 0 8\r\napp word\r\nget key");
    assert_eq!(reply, "STORED\r\nVALUE key 0 1\r\n1\r\nEND\r\n");

    assert_eq!(says(&mut cluster.nodes[2].connect(), "CONFIG SET memcached-auth-file \"\""), "+OK");
    eventually("no login is needed", || {
        exchange(&mut harness::raw(gateway.memcached_addr()), "get key\r\n").starts_with("VALUE")
    });
}

/// The first line of the reply to `request`.
fn exchange(stream: &mut std::net::TcpStream, request: &str) -> String {
    use std::io::{BufRead, BufReader, Write};
    stream.write_all(request.as_bytes()).expect("sent");
    BufReader::new(stream).lines().next().expect("a reply").expect("a line")
}

#[test]
fn a_request_that_waits_for_the_cluster_does_not_get_past_its_names() {
    let [port, cluster_port] = [(); 2].map(|()| free_port().expect("a free port").to_string());
    let gateway = gateway_of(&format!("127.0.0.1:{port}@{cluster_port}"), &[]);
    let mut early = gateway.connect();
    converse(&mut early, &[("MULTI", "+OK"), ("FLUSHALL", "+QUEUED")]);
    let (dir, mut command) = (TempDir::new().expect("a directory"), harness::command());
    command.args(["--port", &port, "--cluster-port", &cluster_port, "--memcached-port", "0"]);
    command.args(RENAMES).arg("--dir").arg(&*dir);
    let addr = format!("127.0.0.1:{port}").parse().expect("an address");
    let node = Server::other(command, Some(addr), None).expect("it starts");
    eventually("the gateway serves", || super::log(&gateway).contains("this gateway may serve"));
    assert_eq!(says(&mut gateway.connect(), "SET key 1"), "+OK");
    assert!(early.line("EXEC").is_err());
    assert_eq!(says(&mut node.connect(), "GET key"), "\"1\"");
}

/// The gateway allows both, and its client is local to it.
#[test]
fn the_nodes_keep_their_switches_for_debug_and_protected_directives() {
    let cluster =
        Cluster::start_with(2, &["--enable-debug-command", "local", "--enable-protected-configs", "local"]);
    let gateway = gateway(&cluster, &["--enable-protected-configs", "yes"]);
    let mut client = gateway.connect();
    for (line, refusal) in [
        ("DEBUG POPULATE 10", "DEBUG command not allowed"),
        ("CLUSTER EACH CONFIG SET dbfilename other.rdb", "protected config"),
    ] {
        let reply = says(&mut client, line);
        assert!(reply.contains(refusal), "{line}: {reply}");
    }
    assert_eq!(says(&mut client, "DBSIZE"), ":0");
}
