//! Caching and blocked clients take little memory, and none once they have gone.

use crate::commands::keyspace::info;
use crate::harness::asking::ask;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node, text};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

/// A failover or a new region would end the tracking of keys, and each worker has buffers of its own.
const CALM: [&str; 5] = [LONGEST_LEASE, "--region-auto", "no", "--workers", "1"];

fn total(nodes: &[Server], field: &str) -> u64 {
    nodes.iter().map(|node| info(&mut node.connect(), field)).sum()
}

fn names(prefix: &str, count: usize) -> String {
    (0..count).map(|n| format!("{prefix}{n} ")).collect()
}

/// A new client that caches these `keys`.
fn reader(node: &Server, keys: &str) -> Client {
    let mut client = node.connect();
    for line in ["HELLO 3", "CLIENT TRACKING ON", &format!("MGET {}", keys.trim_end())] {
        ask(&mut client, line);
    }
    client
}

/// The readers of keys that never change must not be kept for ever.
#[test]
fn caching_clients_that_have_gone_evict_no_keys() {
    let node = node(&[]);
    let mut client = node.connect();
    ask(&mut client, "SET page text");
    let limit = info(&mut client, "used_memory") + (8 << 20);
    ask(&mut client, &format!("CONFIG SET maxmemory {limit} maxmemory-policy allkeys-lru"));
    for n in 0..100 {
        reader(&node, &(names("setting:", 1000) + &names(&format!("own:{n}:"), 1000)));
    }
    assert_eq!(ask(&mut client, "DBSIZE"), Value::Int(1));
    eventually("no key is tracked", || info(&mut client, "tracking_total_keys") == 0);
}

#[test]
fn info_counts_each_reader_of_each_key() {
    let node = node(&[]);
    let _readers = [0; 3].map(|_| reader(&node, "a b a"));
    let mut client = node.connect();
    for (line, expected) in [("PING", [2, 6]), ("SET a 1", [1, 3]), ("FLUSHALL", [0, 0])] {
        ask(&mut client, line);
        let counts = ["tracking_total_keys", "tracking_total_items"].map(|field| info(&mut client, field));
        assert_eq!(counts, expected, "{line}");
    }
}

#[test]
fn all_nodes_forget_the_readers_that_have_gone_and_no_others() {
    let cluster = Cluster::start_with(3, &CALM);
    let nodes = &cluster.nodes[..];
    let kept = Vec::from_iter(nodes.iter().map(|node| key_at(node, "kept")));
    let mut staying = reader(&nodes[0], &kept.join(" "));
    let items = total(nodes, "tracking_total_items");
    let keys = names("key:", 1500) + &kept.join(" ");
    for (ending, node) in ["QUIT", "RESET", "CLIENT TRACKING OFF"].into_iter().zip(nodes) {
        let mut leaving = reader(node, &keys);
        assert!(total(nodes, "tracking_total_items") > items + 1500);
        ask(&mut leaving, ending);
        eventually(&format!("{ending:?} leaves no items"), || total(nodes, "tracking_total_items") == items);
    }
    assert_eq!(text(&ask(&mut staying, "PING")), "PONG");
    for key in &kept {
        ask(&mut nodes[1].connect(), &format!("SET {key} 1"));
        assert_eq!(text(&staying.recv().expect("an invalidation").items()[1].items()[0]), *key);
    }
}

/// This also holds for a client that waits for keys of other nodes.
#[test]
fn a_blocked_client_of_a_cluster_takes_little_memory() {
    const CLIENTS: u64 = 300;
    let cluster = Cluster::start_with(3, &CALM);
    let nodes = &cluster.nodes[..];
    let mut other = nodes[0].connect();
    for n in 0..CLIENTS {
        ask(&mut other, &format!("XGROUP CREATE stream:{n} group $ MKSTREAM"));
        ask(&mut other, &format!("SET locked:{n} 1"));
        ask(&mut other, &format!("ITEM.LOCK locked:{n} 3600000"));
    }
    let block = |request: &str| {
        let mut clients = Vec::from_iter(nodes.iter().cycle().take(CLIENTS as usize).map(Server::connect));
        for (n, client) in clients.iter_mut().enumerate() {
            client.send(&Vec::from_iter(request.replace('#', &n.to_string()).split(' '))).expect("sent");
        }
        eventually("all are blocked", || total(nodes, "blocked_clients") == CLIENTS);
        clients
    };
    // The first ones open the links.
    let mut clients = block("BLPOP first:# 0");
    for request in [
        "BLPOP queue:# 0",
        "BRPOP high:# default:# low:# 3600",
        "BLMOVE queue:# taken:# LEFT RIGHT 0",
        "BZPOPMIN due:# 0",
        "XREAD BLOCK 0 STREAMS stream:# $",
        "XREADGROUP GROUP group me BLOCK 0 STREAMS stream:# >",
        "ITEM.LOCK locked:# 1000 WAIT 3600000",
    ] {
        clients.clear();
        eventually("all have left", || total(nodes, "blocked_clients") == 0);
        let before = total(nodes, "used_memory");
        clients = block(request);
        // The buffers of links shrink after a while.
        eventually(&format!("{request} takes less than 10 KB"), || {
            total(nodes, "used_memory") < before + CLIENTS * 10_000
        });
    }
}
