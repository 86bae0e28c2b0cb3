//! At `cluster-client-port` a node is one shard of a Redis Cluster. At `port` it answers for all keys, whoever else is connected.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::PATIENT;
use crate::harness::asking::{node_text, reply_to, says};
use crate::harness::cluster::{Cluster, key_at, member_with, open_cluster_client_port, signal};
use crate::harness::{self, eventually, text};
use crate::security::tls::{Authority, tunnel};

const KEYS: usize = 300;

/// Three nodes with [`KEYS`] keys, and their ports for cluster-aware clients.
fn start() -> (Cluster, Vec<SocketAddr>) {
    let cluster = Cluster::start_with(3, &PATIENT);
    let ports = Vec::from_iter(cluster.nodes.iter().map(open_cluster_client_port));
    await_primaries(&cluster, &ports);
    let mut client = cluster.nodes[0].connect();
    (0..KEYS).for_each(|number| assert_eq!(says(&mut client, &format!("SET k{number} 1")), "+OK"));
    (cluster, ports)
}

fn connect(addr: &SocketAddr) -> Client {
    Client::connect(*addr).expect("a connection")
}

/// The ports of the primaries in CLUSTER SLOTS.
fn primaries(client: &mut Client) -> BTreeSet<u16> {
    let slots = reply_to(client, "CLUSTER SLOTS");
    slots.items().iter().map(|range| range.items()[2].items()[1].int().expect("a port") as u16).collect()
}

fn await_primaries(cluster: &Cluster, ports: &[SocketAddr]) {
    let ports: BTreeSet<u16> = ports.iter().map(SocketAddr::port).collect();
    cluster.await_that("all nodes announce the ports", || {
        cluster.nodes.iter().all(|node| primaries(&mut node.connect()) == ports)
    });
}

fn size(client: &mut Client) -> usize {
    reply_to(client, "DBSIZE").int().expect("a count") as usize
}

/// One call of SCAN. Adds to `keys`, and returns the next cursor.
fn step(client: &mut Client, cursor: &str, keys: &mut Vec<String>) -> String {
    let reply = reply_to(client, &format!("SCAN {cursor} COUNT 10"));
    keys.extend(reply.items()[1].items().iter().map(text));
    text(&reply.items()[0])
}

fn scan_from(client: &mut Client, cursor: &str) -> Vec<String> {
    let (mut cursor, mut keys) = (cursor.to_string(), Vec::new());
    for _ in 0..100 * KEYS {
        cursor = step(client, &cursor, &mut keys);
        if cursor == "0" {
            return keys;
        }
    }
    panic!("the scan does not end");
}

fn distinct(keys: &[String]) -> usize {
    BTreeSet::from_iter(keys).len()
}

/// Has `node` serve the half of the slots in `range`, and waits until all nodes know.
fn move_to(cluster: &Cluster, node: &Server, range: &str) {
    let id = node_text(node, "CLUSTER MYID");
    assert_eq!(node_text(node, &format!("CLUSTER MOVE {range} {id}")), "OK");
    cluster.await_that("the partitions are there", || {
        let is_done = |node| node_text(node, "CLUSTER STATUS").contains("128 partitions, 128 of them there");
        cluster.nodes.iter().all(is_done)
    });
}

#[test]
fn each_key_counts_once_at_these_ports_and_the_usual_one_has_all() {
    let (cluster, ports) = start();
    let mut shards = Vec::from_iter(ports.iter().map(connect));
    assert_eq!(primaries(&mut shards[1]), ports.iter().map(SocketAddr::port).collect());
    let nodes = text(&reply_to(&mut shards[1], "CLUSTER NODES"));
    assert!(
        ports.iter().all(|port| nodes.contains(&format!("{port}@"))) && !nodes.contains("slave"),
        "{nodes}"
    );

    let sizes = Vec::from_iter(shards.iter_mut().map(size));
    assert!(sizes.iter().sum::<usize>() == KEYS && !sizes.contains(&0), "{sizes:?}");
    for (shard, size) in shards.iter_mut().zip(sizes) {
        assert_eq!(reply_to(shard, "KEYS *").items().len(), size);
        assert!(says(shard, "INFO keyspace").contains(&format!("db0:keys={size},")));
    }
    let keys = Vec::from_iter(shards.iter_mut().flat_map(|shard| scan_from(shard, "0")));
    assert_eq!((keys.len(), distinct(&keys)), (KEYS, KEYS));

    let mut subscriber = cluster.nodes[0].connect();
    reply_to(&mut subscriber, "PSUBSCRIBE news");
    let patterns = shards.iter_mut().map(|shard| reply_to(shard, "PUBSUB NUMPAT").int());
    assert_eq!(Vec::from_iter(patterns), [Some(1), Some(0), Some(0)]);

    for node in &cluster.nodes {
        let mut client = node.connect();
        says(&mut client, "CLIENT SETINFO LIB-NAME redis-py");
        primaries(&mut client);
        assert_eq!((size(&mut client), scan_from(&mut client, "0").len()), (KEYS, KEYS));
    }
}

/// Without MOVED, most clients would never learn of another node.
#[test]
fn only_cluster_aware_clients_are_sent_to_these_ports() {
    let (cluster, ports) = start();
    let get = format!("GET {}", key_at(&cluster.nodes[1], "k"));
    let moved = says(&mut connect(&ports[0]), &get);
    assert!(moved.starts_with("-MOVED ") && moved.ends_with(&ports[1].to_string()), "{moved}");
    assert_eq!(says(&mut connect(&ports[1]), &get), "\"1\"");
    assert_eq!(says(&mut cluster.nodes[0].connect(), &get), "\"1\"");

    let usual: BTreeSet<u16> = cluster.nodes.iter().map(|node| node.resp_addr().port()).collect();
    let master = reply_to(&mut connect(&ports[0]), "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster");
    assert!(usual.contains(&text(&master.items()[1]).parse().expect("a port")), "{master}");
    let mut package = cluster.nodes[0].connect();
    says(&mut package, "CLIENT SETINFO LIB-NAME Shoal.Cache");
    assert!(primaries(&mut package).is_subset(&usual));

    let (seed, port) = (cluster.nodes[0].resp_addr().to_string(), free_port().expect("a free port"));
    let gateway =
        harness::node(&["--gateway", "yes", "--join", &seed, "--cluster-client-port", &port.to_string()]);
    let mut client = connect(&SocketAddr::new(gateway.resp_addr().ip(), port));
    assert_eq!((says(&mut client, &get), size(&mut client)), ("\"1\"".into(), KEYS));
    assert_eq!(primaries(&mut client), [port].into());
}

/// A client would add what that member lists at its usual port to the keys of the others.
#[test]
fn one_shard_is_shown_while_a_member_lacks_the_port() {
    let (cluster, mut ports) = start();
    assert_eq!(node_text(&cluster.nodes[2], "CONFIG SET cluster-client-port 0"), "OK");
    let usual = cluster.nodes.iter().map(Server::resp_addr).min().expect("three nodes");
    await_primaries(&cluster, &[usual]);
    assert_eq!(primaries(&mut connect(&ports[0])), [usual.port()].into());
    let moved = says(&mut connect(&ports[0]), &format!("GET {}", key_at(&cluster.nodes[1], "k")));
    assert!(moved.ends_with(&cluster.nodes[1].resp_addr().to_string()), "{moved}");
    ports[2] = open_cluster_client_port(&cluster.nodes[2]);
    await_primaries(&cluster, &ports);
}

#[test]
fn a_client_that_subscribes_at_each_of_these_ports_hears_each_event_once() {
    let (cluster, ports) = start();
    let mut writer = cluster.nodes[0].connect();
    assert_eq!(says(&mut writer, "CONFIG SET notify-keyspace-events E$"), "+OK");
    let mut listeners = Vec::from_iter(ports.iter().map(connect).chain([cluster.nodes[0].connect()]));
    listeners.iter_mut().for_each(|listener| _ = reply_to(listener, "SUBSCRIBE __keyevent@0__:set"));
    (0..KEYS).for_each(|number| assert_eq!(says(&mut writer, &format!("SET k{number} 2")), "+OK"));
    reply_to(&mut writer, "PUBLISH __keyevent@0__:set end");
    let keys = |listener: &mut Client| {
        let events = std::iter::repeat_with(|| text(&listener.recv().expect("an event").items()[2]));
        Vec::from_iter(events.take_while(|key| key != "end"))
    };
    let heard = Vec::from_iter(listeners.iter_mut().map(keys));
    let of_shards = heard[..3].concat();
    assert_eq!((of_shards.len(), distinct(&of_shards), heard[3].len()), (KEYS, KEYS, KEYS));
}

/// Partitions go to the node that has been scanned: from one whose scan has begun, and from one whose scan has not.
#[test]
fn scans_of_node_after_node_miss_no_key_that_moves() {
    let (cluster, ports) = start();
    let mut shards = Vec::from_iter(ports.iter().map(connect));
    let first = scan_from(&mut shards[0], "0");
    let mut second = Vec::new();
    let cursor = step(&mut shards[1], "0", &mut second);
    move_to(&cluster, &cluster.nodes[0], "8192-16383");
    second.extend(scan_from(&mut shards[1], &cursor));
    assert_eq!(distinct(&second), KEYS);
    assert_eq!(distinct(&[first, scan_from(&mut shards[2], "0")].concat()), KEYS);
    // Later scans have each key once again.
    shards.iter_mut().for_each(|shard| drop(scan_from(shard, "0")));
    assert_eq!(shards.iter_mut().map(|shard| scan_from(shard, "0").len()).sum::<usize>(), KEYS);
}

#[test]
fn scans_of_the_survivors_miss_no_key_of_a_node_that_dies() {
    let (cluster, ports) = start();
    let mut shards = Vec::from_iter(ports[..2].iter().map(connect));
    let mut keys = scan_from(&mut shards[0], "0");
    let cursor = step(&mut shards[1], "0", &mut keys);
    signal(&cluster.nodes[2], "KILL");
    cluster.await_that("clients are shown two primaries", || primaries(&mut shards[1]).len() == 2);
    keys.extend(scan_from(&mut shards[1], &cursor));
    assert_eq!(distinct(&keys), KEYS);
}

/// Jedis sends a pattern with a hash tag only to the node of its slot.
#[test]
fn the_node_of_a_slot_lists_its_keys_in_an_unsharded_database() {
    let (cluster, ports) = start();
    let mut client = cluster.nodes[0].connect();
    assert_eq!(says(&mut client, "CONFIG SET sharded no"), "+OK");
    for (node, port) in cluster.nodes.iter().zip(&ports) {
        let tag = key_at(node, "tag");
        assert_eq!(says(&mut client, &format!("SET {{{tag}}}a 1")), "+OK");
        assert_eq!(says(&mut connect(port), &format!("KEYS {{{tag}}}*")), format!("[\"{{{tag}}}a\"]"));
    }
}

#[test]
fn the_port_has_tls_where_the_plain_port_is_off() {
    let authority = Authority::new("shards");
    let (node, tls) = authority.node(&["--tls-auth-clients", "no"]);
    let port = open_cluster_client_port(&node);
    let encrypted = |addr| connect(&tunnel(addr, authority.client(None)));
    assert_eq!(primaries(&mut connect(&port)), [port.port()].into());
    assert_eq!(primaries(&mut encrypted(tls)), [tls.port()].into());
    assert_eq!(says(&mut encrypted(tls), "CONFIG SET port 0"), "+OK");
    assert_eq!(primaries(&mut encrypted(tls)), [port.port()].into());
    assert_eq!(primaries(&mut encrypted(port)), [port.port()].into());
}

#[test]
fn directives_that_the_port_has_replaced_are_accepted_and_named_in_the_log() {
    let node = member_with(None, &["--cluster-map", "primaries", "--cluster-detect-clients", "yes"]);
    let cluster = Cluster { nodes: vec![node] };
    eventually("they are named", || cluster.logs().contains("cluster-map, cluster-detect-clients"));
}
