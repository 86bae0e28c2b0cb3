//! All sentinels name the same master to one client, and go on doing so while it serves.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use socket2::{Domain, Socket, Type};

use super::free_addr;
use crate::harness::asking::reply_text;
use crate::harness::cluster::{Cluster, member_with, signal};
use crate::harness::leases::LONG_LEASE;
use crate::harness::text;

/// Enough that each of three nodes gets some.
const CLIENTS: usize = 48;

/// Connects from the loopback address of the client with this `number`.
fn connect_as(number: usize, to: SocketAddr) -> Client {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.bind(&SocketAddr::from(([127, 0, 1, number as u8 + 1], 0)).into()).expect("a loopback address");
    socket.connect(&to.into()).expect("a connection");
    Client::over(socket)
}

/// The port of each client's master according to the `sentinel`; empty while that has no lease.
fn masters(sentinel: SocketAddr) -> Vec<String> {
    let ask = |number| {
        let reply = connect_as(number, sentinel).line("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster");
        reply.expect("a reply").items().get(1).map(text).unwrap_or_default()
    };
    (0..CLIENTS).map(ask).collect()
}

fn port(node: &Server) -> String {
    node.resp_addr().port().to_string()
}

/// Redisson asks any sentinel every second, and takes each different answer for a failover.
#[test]
fn every_reply_of_every_sentinel_has_the_same_master() {
    let cluster = Cluster::start_with(3, &[LONG_LEASE]);
    let sentinel = free_addr();
    assert_eq!(
        reply_text(&mut cluster.nodes[0].connect(), &format!("CONFIG SET sentinel-port {}", sentinel.port())),
        "OK"
    );
    let named = masters(sentinel);
    assert_eq!(BTreeSet::from_iter(named.clone()), BTreeSet::from_iter(cluster.nodes.iter().map(port)));
    for node in &cluster.nodes {
        assert_eq!(masters(node.resp_addr()), named);
    }
    for (number, master) in named.iter().enumerate() {
        let mut client = connect_as(number, sentinel);
        assert!(reply_text(&mut client, "INFO sentinel").contains(&format!("address=127.0.0.1:{master},")));
        let mut ask = |line: &str| client.line(line).expect("a reply").to_string();
        let field = format!(r#""port" "{master}""#);
        assert!(ask("SENTINEL MASTERS").contains(&field));
        assert!(ask("SENTINEL MASTER mymaster").contains(&field));
        assert_eq!(
            ask("SENTINEL INFO-CACHE mymaster").contains("run_id"),
            *master == port(&cluster.nodes[0])
        );
        ask("CLIENT SETINFO lib-name SE.Redis");
        let replicas = ask("SENTINEL REPLICAS mymaster");
        assert_eq!(replicas.matches(&format!(r#""master-port" "{master}""#)).count(), 2, "{replicas}");
        assert!(!replicas.contains(&field), "{replicas}");
    }
}

#[test]
fn clients_move_when_their_master_goes_and_not_when_a_node_comes() {
    let mut cluster = Cluster::start_with(3, &[LONG_LEASE]);
    let sentinel = cluster.nodes[0].resp_addr();
    let gone = port(&cluster.nodes[2]);
    let first = masters(sentinel);
    let mut listeners: Vec<_> = (0..CLIENTS).map(|number| connect_as(number, sentinel)).collect();
    for listener in &mut listeners {
        listener.line("SUBSCRIBE +switch-master").expect("a reply");
    }
    // Of node-redis' patterns, none matches +switch-master.
    let mut node_redis =
        connect_as(first.iter().position(|master| *master == gone).expect("a client"), sentinel);
    node_redis.line("PSUBSCRIBE [-+]sdown").expect("a reply");

    let victim = cluster.nodes.remove(2);
    signal(&victim, "STOP");
    cluster.settle(2);
    let down = text(&node_redis.recv().expect("a message").items()[3]);
    assert_eq!(down, format!("master mymaster 127.0.0.1 {gone}"));
    let second = masters(sentinel);
    for ((listener, old), new) in listeners.iter_mut().zip(&first).zip(&second) {
        assert_eq!(old == new, *old != gone);
        let message = text(&listener.recv().expect("a message").items()[2]);
        assert_eq!(message, format!("mymaster 127.0.0.1 {gone} 127.0.0.1 {new}"));
    }

    signal(&victim, "CONT");
    let newcomer = member_with(Some(&cluster.nodes[0]), &[LONG_LEASE]);
    cluster.nodes.extend([victim, newcomer]);
    cluster.settle(4);
    for node in &cluster.nodes {
        cluster.await_that("all keep their masters", || masters(node.resp_addr()) == second);
    }

    let mut admin = cluster.nodes[1].connect();
    let id = reply_text(&mut admin, "CLUSTER MYID");
    assert!(!admin.line(&format!("CLUSTER DRAIN {id}")).expect("a reply").is_error());
    let drained = port(&cluster.nodes[1]);
    cluster.await_that("its clients have left", || !masters(sentinel).contains(&drained));
    for ((listener, old), new) in listeners.iter_mut().zip(&second).zip(masters(sentinel)) {
        if *old == drained {
            let message = text(&listener.recv().expect("a message").items()[2]);
            assert_eq!(message, format!("mymaster 127.0.0.1 {old} 127.0.0.1 {new}"));
        }
        assert_eq!(text(&listener.line("PING").expect("a reply").items()[0]), "pong");
    }
}
