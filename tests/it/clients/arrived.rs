//! What has arrived runs, even if its client has gone, has closed its sending direction, or its node stops.

use crate::cluster::gateways::gateway;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::harness::{eventually, node, raw};
use crate::security::tls::{self, Authority};
use shoal_testkit::Server;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

/// So many requests take several reads of a node, and still fit into its socket.
const WRITES: usize = 4000;

fn lines(line: impl Fn(usize) -> String) -> String {
    (0..WRITES).map(|n| line(n) + "\r\n").collect()
}

/// Has `send` write to a `node` that stands still, so that all arrives before the first reply leaves.
fn while_stopped<T>(node: &Server, send: impl FnOnce() -> T) -> T {
    signal(node, "STOP");
    let sent = send();
    signal(node, "CONT");
    sent
}

fn send_and_close(addr: SocketAddr, requests: &str) {
    raw(addr).write_all(requests.as_bytes()).expect("sent");
}

#[track_caller]
fn await_keys(node: &Server, count: usize) {
    let mut client = node.connect();
    eventually("all writes have run", || says(&mut client, "DBSIZE") == format!(":{count}"));
}

#[test]
fn a_pipeline_runs_although_its_replies_cannot_be_sent() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (lone, gateway) = (node(&[]), gateway(&cluster, &[]));
    for node in [&lone, &cluster.nodes[0], &gateway] {
        assert_eq!(says(&mut node.connect(), "FLUSHALL"), "+OK");
        while_stopped(node, || {
            send_and_close(node.resp_addr(), &lines(|n| format!("SET resp:{n} 1")));
            send_and_close(node.memcached_addr(), &lines(|n| format!("set m{n} 0 0 1\r\n1")));
            // Each of these ends a batch.
            let waiting =
                (0..20).map(|n| format!("RPUSH q{n} a b\r\nBLPOP q{n} 0\r\nWAIT 0 0\r\nSET after{n} 1\r\n"));
            send_and_close(node.resp_addr(), &waiting.collect::<String>());
        });
        await_keys(node, 2 * WRITES + 40);
    }
}

#[test]
fn so_does_one_whose_client_resets_its_encrypted_connection() {
    let authority = Authority::new("reset");
    let (node, addr) = authority.node(&["--tls-auth-clients", "no"]);
    let mut stream = tls::connect(addr, &authority.client(None)).expect("let in");
    // A socket that is closed with an unread reply sends a reset.
    stream.write_all(b"PING\r\n").expect("sent");
    stream.sock.peek(&mut [0]).expect("a reply");
    stream.sock.set_nodelay(true).expect("a socket");
    while_stopped(&node, || {
        stream
            .write_all(lines(|n| format!("SET k{n} 1")).as_bytes())
            .and_then(|()| stream.flush())
            .expect("sent");
        drop(stream);
    });
    await_keys(&node, WRITES);
}

fn after_half_close(node: &Server, requests: &str) -> String {
    let (mut socket, mut replies) = (raw(node.resp_addr()), String::new());
    socket.write_all(requests.as_bytes()).and_then(|()| socket.shutdown(Shutdown::Write)).expect("sent");
    socket.read_to_string(&mut replies).expect("the node closes the connection");
    replies
}

#[test]
fn a_half_closed_connection_ends_only_at_a_request_that_has_to_wait() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let gateway = gateway(&cluster, &[]);
    for (nth, node) in [&cluster.nodes[0], &gateway].into_iter().enumerate() {
        for holder in &cluster.nodes {
            let (queue, other) = (key_at(holder, "queue"), key_at(&cluster.nodes[nth], "other"));
            for at_once in [
                format!("BLPOP {queue} 0"),
                format!("BLPOP {other} {queue} 0"),
                format!("BLMOVE {queue} {other} LEFT LEFT 0"),
                "WAIT 0 0".into(),
                "WAIT 1 0".into(),
                "WAITAOF 0 0 0".into(),
            ] {
                let replies = after_half_close(
                    node,
                    &format!("RPUSH {queue} a\r\n{at_once}\r\nDEL {queue} {other}\r\nPING\r\n"),
                );
                assert!(
                    replies.starts_with(":1\r\n") && replies.ends_with("+PONG\r\n"),
                    "{at_once}: {replies}"
                );
            }
            for endless in [format!("BLPOP {queue} 0"), "WAIT 5 0".into()] {
                assert_eq!(
                    after_half_close(node, &format!("PING\r\n{endless}\r\nPING\r\n")),
                    "+PONG\r\n",
                    "{endless}"
                );
            }
        }
    }
}

/// Sends writes that want no replies, and stops the `node` before it has seen them.
fn stop_behind_silent_writes(node: &mut Server) {
    let _open = while_stopped(node, || {
        send_and_close(node.memcached_addr(), &lines(|n| format!("set m{n} 0 0 1 noreply\r\n1")));
        let mut open = raw(node.resp_addr());
        let transactions = (0..50).map(|n| format!("MULTI\r\nSET a{n} 1\r\nSET b{n} 1\r\nEXEC\r\n"));
        let requests = format!("CLIENT REPLY OFF\r\n{}", lines(|n| format!("SET r{n} 1")));
        open.write_all((requests + &transactions.collect::<String>()).as_bytes()).expect("sent");
        signal(node, "TERM");
        open
    });
    assert!(node.wait(Duration::from_secs(60)).expect("it stops").success());
}

#[test]
fn a_node_that_stops_saves_what_has_arrived() {
    let mut node = node(&["--save", "3600 1"]);
    stop_behind_silent_writes(&mut node);
    let node = node.start_again().expect("it starts");
    await_keys(&node, 2 * WRITES + 100);
}

#[test]
fn a_gateway_or_member_that_stops_passes_on_what_has_arrived() {
    let mut cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (gateway, member) = (gateway(&cluster, &[]), cluster.nodes.pop().expect("three nodes"));
    let mut client = cluster.nodes[0].connect();
    for mut node in [gateway, member] {
        assert_eq!(says(&mut client, "FLUSHALL"), "+OK");
        stop_behind_silent_writes(&mut node);
        await_keys(&cluster.nodes[0], 2 * WRITES + 100);
    }
}

#[test]
fn a_connection_may_begin_with_a_request_that_runs_in_slices() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (mut client, page) =
        (cluster.nodes[0].connect(), Vec::from_iter((0..2 << 20).map(|_| fastrand::u8(..))));
    for node in &cluster.nodes {
        let key = key_at(node, "page");
        client.call(&[b"SET", key.as_bytes(), &page]).expect("a reply");
        let dump = node.connect().line(&format!("DUMP {key}")).expect("a reply");
        let restore = [b"RESTORE", key.as_bytes(), b"0", dump.text().expect("a dump"), b"REPLACE"];
        assert_eq!(node.connect().call(&restore).expect("a reply").to_string(), "+OK");
        assert_eq!(says(&mut node.connect(), &format!("COPY {key} {{{key}}}copy")), ":1");
        assert_eq!(says(&mut node.connect(), &format!("RENAME {{{key}}}copy {key}")), "+OK");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_deletion_that_times_out_in_a_failover_is_carried_out() {
        let cluster = Cluster::start_with(3, &[MODERATE_LEASE]);
        let [node, _, dying] = &cluster.nodes[..] else { unreachable!() };
        let key = key_at(dying, "stale");
        let mut client = node.connect();
        assert_eq!(says(&mut client, &format!("SET {key} old")), "+OK");
        signal(dying, "STOP");
        let mut impatient = node.connect();
        impatient.send(&["DEL", &key]).expect("sent");
        assert_eq!(impatient.recv_within(Duration::from_millis(250)).expect("it stays open"), None);
        drop(impatient);
        signal(dying, "KILL");
        cluster.await_that("the key is gone", || says(&mut client, &format!("EXISTS {key}")) == ":0");
    }
}
