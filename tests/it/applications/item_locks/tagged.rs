//! A removal by tag ends the lock of a missing key, so that a value that was computed before it is not stored.

use super::{lock, queue_up};
use crate::harness;
use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at, member};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

fn has_ended(client: &mut Client, key: &str, handle: &str) -> bool {
    says(client, &format!("ITEM.RENEW {key} {handle} 600000")).starts_with("-NOTLOCKED")
}

fn each_removal_ends_the_lock(node: &Server, key: &str) {
    let mut client = node.connect();
    let removals: [&[&str]; 3] = [
        &["TAG.DEL ANY price"],
        &["MULTI", "TAG.DEL ALL price wait", "EXEC"],
        &["EVAL \"return redis.call('TAG.DEL', 'ANY', 'wait')\" 0"],
    ];
    for removal in removals {
        let handle = lock(&mut client, &format!("{key} 600000 CREATE TAGS 2 wait price"));
        let mut waiter = queue_up(node, key, "600000", 0);
        assert_eq!(says(&mut client, "TAG.KEYS ANY price"), "[]");
        assert_eq!(says(&mut client, &format!("TAG.GET {key}")), "[]");
        assert_eq!(says(&mut client, "TAG.DEL ALL price other"), ":0");
        assert!(!has_ended(&mut client, key, &handle));
        for line in removal {
            ask(&mut client, line);
        }
        assert!(has_ended(&mut client, key, &handle), "{removal:?}");
        assert!(!waiter.recv().unwrap().is_error());
        assert_eq!(says(&mut client, &format!("ITEM.BREAK {key}")), ":1");
    }
}

#[test]
fn on_one_node() {
    let node = harness::node(&[]);
    each_removal_ends_the_lock(&node, "k");
    let mut client = node.connect();
    for wrong in ["TAGS 1 t", "CREATE TAGS 1 t WAIT 1", "CREATE TAGS 2 t"] {
        assert!(says(&mut client, &format!("ITEM.LOCK k 1000 {wrong}")).starts_with("-ERR"), "{wrong}");
    }
    for write in ["SET k v", "INCR k", "RPUSH k v"] {
        lock(&mut client, "k 600000 CREATE TAGS 1 t");
        ask(&mut client, write);
        assert_eq!(says(&mut client, "TAG.GET k"), "[]", "{write}");
        ask(&mut client, "DEL k");
    }
}

#[test]
fn a_write_that_a_tombstone_drops_does_not_hide_the_lock() {
    let node = harness::node(&["--cache", "pages db=1 tombstone=10m"]);
    let mut client = node.connect();
    for line in ["SELECT 1", "SET k v", "DEL k"] {
        ask(&mut client, line);
    }
    let handle = lock(&mut client, "k 600000 CREATE TAGS 1 price");
    for line in ["SET k late", "TAG.DEL ANY price", "SET k later"] {
        ask(&mut client, line);
    }
    assert!(has_ended(&mut client, "k", &handle));
    assert_eq!(says(&mut client, "EXISTS k"), ":0");
}

#[test]
fn through_moves_and_a_failover() {
    let mut cluster = Cluster { nodes: vec![member(None)] };
    cluster.await_that("it serves", || cluster.is_spread(1));
    ask(&mut cluster.nodes[0].connect(), "CACHE SET pages db=0 tombstone=10m");
    let lock_many = |node: &Server, tag: &str| {
        let mut client = node.connect();
        for key in 0..20 {
            // A tombstone travels behind the lock of its key.
            if key % 2 == 0 {
                ask(&mut client, &format!("SET {tag}{key} v"));
                ask(&mut client, &format!("DEL {tag}{key}"));
            }
            lock(&mut client, &format!("{tag}{key} 600000 CREATE TAGS 1 {tag}"));
        }
    };
    lock_many(&cluster.nodes[0], "moved");
    for _ in 0..2 {
        let node = member(Some(&cluster.nodes[0]));
        cluster.nodes.push(node);
    }
    cluster.settle(3);
    lock_many(&cluster.nodes[1], "replicated");
    lock_many(&cluster.nodes[1], "ended");
    let mut client = cluster.nodes[2].connect();
    ask(&mut client, "TAG.DEL ANY ended");
    drop(cluster.nodes.remove(0));
    assert_eq!(ask(&mut client, "ITEM.LOCKS").items().len(), 40);
    assert_eq!(says(&mut client, "TAG.DEL ANY moved replicated"), ":0");
    assert_eq!(says(&mut client, "ITEM.LOCKS"), "[]");
    each_removal_ends_the_lock(&cluster.nodes[0], &key_at(&cluster.nodes[1], "far"));
}
