//! CLIENT PAUSE covers all members and gateways.

use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::PATIENT;
use crate::cluster::gateways::gateway;
use crate::commands::keyspace::info;
use crate::harness::asking::{ask_node, says};
use crate::harness::cluster::{Cluster, SETTLES, key_at, member_with, signal};
use crate::harness::eventually;

/// A number in INFO.
fn figure(node: &Server, name: &str) -> u64 {
    info(&mut node.connect(), name)
}

/// Sends the `lines`, and returns the connection once `node` holds the last of them itself.
#[track_caller]
fn held(node: &Server, mut client: Client, lines: &str) -> Client {
    let before = figure(node, "blocked_clients");
    client.send_raw(format!("{lines}\r\n").as_bytes()).expect("sent");
    eventually("the request is held", || figure(node, "blocked_clients") > before);
    client
}

/// A write that `node` holds.
#[track_caller]
fn held_write(node: &Server) -> Client {
    let mut client = held(node, node.connect(), "INCR count");
    assert_eq!(client.recv_within(Duration::from_millis(20)).expect("a connection"), None);
    client
}

#[track_caller]
fn next(client: &mut Client) -> String {
    client.recv().expect("a reply").to_string()
}

#[test]
fn a_pause_at_any_node_holds_the_writes_of_all_until_it_is_ended_at_another() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let gateway = gateway(&cluster, &PATIENT);
    let all = [&cluster.nodes[0], &cluster.nodes[1], &gateway];
    for (round, node) in all.iter().enumerate() {
        assert_eq!(ask_node(node, "CLIENT PAUSE 600000 WRITE"), "+OK");
        // A short pause does not end a long one.
        assert_eq!(ask_node(all[(round + 1) % 3], "CLIENT PAUSE 0 WRITE"), "+OK");
        let mut writers = Vec::from(all.map(held_write));
        let mut items = all.map(|node| {
            let client = Client::connect(node.memcached_addr()).expect("a connection");
            held(node, client, &format!("set item{round} 0 0 1 noreply\r\nx\r\nquit"))
        });
        for node in all {
            assert_eq!(ask_node(node, &format!("EXISTS item{round}")), ":0");
            assert!(figure(node, "paused_timeout_milliseconds") > 500_000);
        }
        assert_eq!(ask_node(all[(round + 2) % 3], "CLIENT UNPAUSE"), "+OK");
        writers.iter_mut().for_each(|writer| assert!(next(writer).starts_with(':')));
        assert!(items.iter_mut().all(Client::closes));
        assert_eq!(
            ask_node(node, &format!("MGET count item{round}")),
            format!("[\"{}\" \"x\"]", 3 * round + 3)
        );
    }
}

/// No restart ends a cluster's pause, so an operator must be able to log in and end it.
#[test]
fn a_pause_of_all_requests_ends_by_its_timeout_or_by_unpause() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let gateway = gateway(&cluster, &PATIENT);
    assert_eq!(ask_node(&cluster.nodes[0], "ACL SETUSER admin on >word +@all"), "+OK");
    assert_eq!(ask_node(&gateway, "CLIENT PAUSE 600000"), "+OK");
    let mut clients = [&cluster.nodes[0], &cluster.nodes[1], &gateway].map(Server::connect);
    for client in &mut clients {
        client.send(&["PING"]).expect("sent");
        assert_eq!(client.recv_within(Duration::from_millis(100)).expect("a connection"), None);
    }
    let mut admin = cluster.nodes[1].connect();
    for line in ["AUTH admin word", "CLIENT UNPAUSE"] {
        assert_eq!(says(&mut admin, line), "+OK");
    }
    clients.iter_mut().for_each(|client| assert_eq!(next(client), "+PONG"));
    let began = std::time::Instant::now();
    assert_eq!(says(&mut admin, "CLIENT PAUSE 500"), "+OK");
    assert_eq!(says(&mut clients[2], "PING"), "+PONG");
    // The nodes' clocks agree only closely.
    assert!(began.elapsed() > Duration::from_millis(450));
}

#[test]
fn a_pause_holds_neither_its_own_transaction_nor_what_precedes_it() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let [near, far] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    let node = &cluster.nodes[0];
    let pause = "CLIENT PAUSE 600000 WRITE";
    for (lines, replies) in [
        (format!("SET {far} 1\r\n{pause}"), "+OK +OK"),
        (
            format!("MULTI\r\n{pause}\r\nSET {far} 1\r\nSET {near} 1\r\nEXEC"),
            "+OK +QUEUED +QUEUED +QUEUED [+OK +OK +OK]",
        ),
        (format!("MULTI\r\nSET {far} 1\r\n{pause}\r\nEXEC"), "+OK +QUEUED +QUEUED [+OK +OK]"),
        (format!("CLIENT REPLY SKIP\r\n{pause}\r\nPING"), "+PONG"),
    ] {
        let mut client = node.connect();
        client.send_raw(format!("{lines}\r\nINCR {far}\r\n").as_bytes()).expect("sent");
        let mut heard = next(&mut client);
        while heard.len() < replies.len() {
            heard += &format!(" {}", next(&mut client));
        }
        assert_eq!(heard, replies);
        let mut other = held_write(&cluster.nodes[1]);
        assert_eq!(client.recv_within(Duration::from_millis(20)).expect("a connection"), None);
        assert_eq!(ask_node(node, "CLIENT UNPAUSE"), "+OK");
        assert!(next(&mut client).starts_with(':') && next(&mut other).starts_with(':'));
    }
    let mut client = node.connect();
    for line in [&format!("WATCH {far}"), &format!("SET {far} 0"), "MULTI", pause] {
        says(&mut client, line);
    }
    assert_eq!(says(&mut client, "EXEC"), "nil[]");
    assert_eq!(figure(node, "paused_timeout_milliseconds"), 0);
}

#[test]
fn a_pause_undoes_a_transaction_that_has_written_and_goes_on_reading() {
    let cluster = Cluster::start_with(2, &[&PATIENT[..], &["--busy-reply-threshold", "0"]].concat());
    let [near, far] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    let script = "local key = '{' .. ARGV[1] .. '}' \
        for n = redis.call('INCR', ARGV[1]), 1e12 do if redis.call('GET', key .. n) then return end end";
    // The reader is at the key's primary, as a replica may answer with the old value until the commit.
    let [mut runner, mut reader] = [0, 1].map(|at| cluster.nodes[at].connect());
    runner.send(&["EVAL", script, "1", &near, &far]).expect("sent");
    eventually("the key is locked", || {
        assert_eq!(runner.recv_within(Duration::from_millis(1)).expect("a connection"), None);
        reader.send(&["GET", &far]).expect("sent");
        reader.recv_within(Duration::from_millis(500)).expect("a connection").is_none()
    });
    assert_eq!(ask_node(&cluster.nodes[1], "CLIENT PAUSE 600000 WRITE"), "+OK");
    assert_eq!(next(&mut reader), "nil");
}

#[test]
fn a_pause_is_confirmed_only_after_a_busy_script() {
    let cluster = Cluster::start_with(2, &[&PATIENT[..], &["--busy-reply-threshold", "10"]].concat());
    let key = key_at(&cluster.nodes[1], "key");
    let [mut runner, mut killer, mut admin] = [1, 1, 0].map(|at| cluster.nodes[at].connect());
    runner.send(&["EVAL", "while true do end", "1", &key]).expect("sent");
    eventually("the script is busy", || says(&mut killer, "PING").starts_with("-BUSY"));
    admin.send(&["CLIENT", "PAUSE", "600000", "WRITE"]).expect("sent");
    assert_eq!(admin.recv_within(Duration::from_millis(500)).expect("a connection"), None);
    assert_eq!(says(&mut killer, "SCRIPT KILL"), "+OK");
    assert_eq!(next(&mut admin), "+OK");
}

#[test]
fn no_key_expires_or_is_evicted_at_any_node_during_a_pause() {
    let cluster = Cluster::start_with(2, &[PATIENT[0], PATIENT[1], "--maxmemory-policy", "allkeys-lru"]);
    let mut client = cluster.nodes[0].connect();
    (0..100).for_each(|n| assert_eq!(says(&mut client, &format!("SET lasting{n} 1")), "+OK"));
    let brief = key_at(&cluster.nodes[1], "brief");
    assert_eq!(says(&mut client, &format!("SET {brief} 1 PX 1500")), "+OK");
    assert_eq!(says(&mut client, "CLIENT PAUSE 600000 WRITE"), "+OK");
    assert_eq!(ask_node(&cluster.nodes[1], "CONFIG SET maxmemory 1"), "+OK");
    eventually("its time is over", || says(&mut client, &format!("EXISTS {brief}")) == ":0");
    let sum = |name| cluster.nodes.iter().map(|node| figure(node, name)).sum::<u64>();
    assert_eq!([sum("expired_keys"), sum("evicted_keys")], [0, 0]);
    assert_eq!(says(&mut client, "CLIENT UNPAUSE"), "+OK");
    eventually("keys are evicted", || sum("evicted_keys") > 0);
}

mod long {
    use super::*;

    #[test]
    fn a_pause_holds_at_nodes_that_return_restart_join_or_take_over() {
        let mut cluster = Cluster::start_with(3, &PATIENT);
        let key = key_at(&cluster.nodes[2], "key");
        // The primary of this key misses the pause, and another takes over.
        let (mut early, mut frozen) = (cluster.nodes[0].connect(), cluster.nodes[2].connect());
        signal(&cluster.nodes[2], "STOP");
        assert_eq!(ask_node(&cluster.nodes[1], "CLIENT PAUSE 600000 WRITE"), "+OK");
        [&mut early, &mut frozen].into_iter().for_each(|client| client.send(&["INCR", &key]).expect("sent"));
        signal(&cluster.nodes[2], "CONT");
        cluster.settle(3);

        signal(&cluster.nodes[1], "KILL");
        let mut killed = cluster.nodes.remove(1);
        killed.wait(SETTLES).expect("it ends");
        cluster.nodes.push(killed.start_again().expect("it starts"));
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &PATIENT));
        let gateway = gateway(&cluster, &PATIENT);
        cluster.settle(4);
        let mut writers = Vec::from_iter(cluster.nodes.iter().chain([&gateway]).map(held_write));
        assert_eq!(ask_node(&gateway, &format!("EXISTS count {key}")), ":0");
        assert_eq!(ask_node(&cluster.nodes[3], "CLIENT UNPAUSE"), "+OK");
        writers.iter_mut().chain([&mut early]).for_each(|writer| assert!(next(writer).starts_with(':')));
    }

    #[test]
    fn a_pause_that_cannot_reach_all_nodes_is_refused() {
        let cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        cluster.nodes[1..].iter().for_each(|node| signal(node, "STOP"));
        client.send(&["CLIENT", "PAUSE", "600000", "WRITE"]).expect("sent");
        let reply = client.recv_within(SETTLES).expect("a connection").expect("a reply").to_string();
        assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
        cluster.nodes[1..].iter().for_each(|node| signal(node, "CONT"));
        cluster.settle(3);
        assert_eq!(figure(&cluster.nodes[0], "paused_timeout_milliseconds"), 0);
    }
}
