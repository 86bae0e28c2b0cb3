//! MONITOR shows the clients of all members and gateways.

use std::collections::BTreeMap;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::PATIENT;
use crate::cluster::gateways::gateway;
use crate::commands::keyspace::info;
use crate::harness::asking::{ask_node, node_text, reply_text, says};
use crate::harness::cluster::{Cluster, SETTLES, key_at, member_with, signal};
use crate::harness::{eventually, text};

fn monitor_at(node: &Server) -> Client {
    let mut monitor = node.connect();
    assert_eq!(says(&mut monitor, "MONITOR"), "+OK");
    monitor
}

/// The client's address in the next line, and its words without their quotes. The line must be as in Redis.
#[track_caller]
fn next_line(monitor: &mut Client) -> (String, String) {
    let line = text(&monitor.recv().expect("a line"));
    let parts = line.split_once(" [0 ").and_then(|(time, rest)| Some((time, rest.split_once("] \"")?)));
    let (time, (addr, words)) = parts.unwrap_or_else(|| panic!("{line:.200}"));
    assert!(time.parse::<f64>().is_ok() && !addr.contains(' '), "{line:.200}");
    (addr.into(), words.replace('"', ""))
}

fn address_of(client: &mut Client) -> String {
    let info = reply_text(client, "CLIENT INFO");
    info.split(' ').find_map(|field| field.strip_prefix("addr=")).expect("an address").into()
}

#[test]
fn a_monitor_at_any_node_sees_each_command_of_every_client_once_and_in_order() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let gateways = [(); 2].map(|()| gateway(&cluster, &PATIENT));
    let all = Vec::from_iter(cluster.nodes.iter().chain(&gateways));
    let [a, b] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    let script = "return(redis.call('GET',KEYS[1]))";
    let lines = format!(
        "SET {a} 1;SET {b} 2;MSET {a} 3 {b} 4;GET {a};MGET {b} {a};MULTI;INCR {a};INCR {b};EXEC;GET {b};MULTI;INCR {b};EXEC;\
         DBSIZE;PUBLISH news text;EVAL {script} 1 {a};EVAL {script} 1 {b};COPY {a} {b};DEL {a} {b};ECHO {};ECHO last",
        "x".repeat(3 << 20)
    );
    let lines = Vec::from_iter(lines.split(';'));
    let mut clients = Vec::from_iter(all.iter().map(|node| node.connect()));
    let addresses = Vec::from_iter(clients.iter_mut().map(address_of));
    let mut monitors = [all[0], all[3]].map(monitor_at);
    for client in &mut clients {
        lines.iter().for_each(|line| client.send(&Vec::from_iter(line.split(' '))).expect("sent"));
        lines.iter().for_each(|line| assert!(!client.recv().expect("a reply").is_error(), "{line:.50}"));
    }
    for monitor in &mut monitors {
        let (mut seen, mut ended) = (BTreeMap::<String, Vec<String>>::new(), 0);
        while ended < all.len() {
            let (addr, words) = next_line(monitor);
            ended += usize::from(words == "ECHO last");
            seen.entry(addr).or_default().push(words);
        }
        for addr in &addresses {
            let brief = Vec::from_iter(seen[addr].iter().map(|words| format!("{words:.50}")));
            assert!(seen[addr] == lines, "{addr}: {brief:?}");
        }
        assert_eq!(seen["lua"].len(), 2 * all.len());
        assert_eq!(seen.len(), all.len() + 1);
    }
    for node in all {
        node.connect_memcached().line(&format!("get {a} {b}")).expect("a reply");
        assert_eq!(next_line(&mut monitors[0]).1, format!("get {a} {b}"));
        assert_eq!(next_line(&mut monitors[0]).1, "mn");
    }
}

#[test]
fn a_monitor_that_does_not_read_is_closed() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let mut monitor = monitor_at(&cluster.nodes[0]);
    let (mut client, key) = (cluster.nodes[1].connect(), "k".repeat(100_000));
    cluster.await_that("it is closed", || {
        (0..50).for_each(|_| assert_eq!(client.call(&["EXISTS", &key]).expect("a reply").int(), Some(0)));
        !node_text(&cluster.nodes[0], "CLIENT LIST").contains("flags=O")
    });
    while monitor.recv().is_ok() {}
    assert!(monitor.closes());
    let is_freed = |node: &Server| info(&mut node.connect(), "used_memory") < 24 << 20;
    eventually("no lines are kept", || cluster.nodes.iter().all(is_freed));
}

/// It must not go on as if it had seen everything.
#[test]
fn a_monitor_that_misses_a_line_is_closed() {
    let cluster = Cluster::start_with(2, &PATIENT);
    let mut monitor = monitor_at(&cluster.nodes[0]);
    let reply = cluster.nodes[1].connect().call(&["EXISTS", &"\0".repeat(9 << 20)]).expect("a reply");
    assert_eq!(reply.int(), Some(0));
    assert!(monitor.closes());
}

mod long {
    use super::*;

    #[test]
    fn a_monitor_sees_the_first_requests_at_nodes_that_join_or_restart() {
        let mut cluster = Cluster::start_with(3, &PATIENT);
        let mut monitor = monitor_at(&cluster.nodes[0]);
        let mut write_at = |node: &Server, value: &str| {
            assert_eq!(ask_node(node, &format!("SET key {value}")), "+OK");
            let mut lines = std::iter::repeat_with(|| next_line(&mut monitor).1);
            assert_eq!(lines.find(|words| words.starts_with("SET")), Some(format!("SET key {value}")));
        };
        write_at(&gateway(&cluster, &PATIENT), "gateway");
        write_at(&cluster.nodes[2], "before");
        signal(&cluster.nodes[2], "KILL");
        let mut killed = cluster.nodes.remove(2);
        killed.wait(SETTLES).expect("it ends");
        write_at(&cluster.nodes[1], "meanwhile");
        cluster.nodes.push(killed.start_again().expect("it starts"));
        write_at(&cluster.nodes[2], "restarted");
        write_at(&member_with(Some(&cluster.nodes[0]), &PATIENT), "joined");
    }
}
