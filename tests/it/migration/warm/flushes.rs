//! Flushes that the old servers refuse, or get late.

use super::relay::{Mode, Relay};
use super::{COPY, PATIENT, await_sync, check, figure, node, redis, run, set_upstream, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::eventually;

/// Shoal must not get around the refusal by scanning the server and deleting its keys one by one.
#[test]
fn a_server_that_refuses_a_flush_keeps_its_keys() {
    let old = redis();
    let node = node("redis", &[old.resp_addr()]);
    run(&old, &["SET precious 1", "ACL SETUSER default -flushdb"]);
    run(&node, &[COPY]);
    super::assert_refused(&node, "FLUSHDB", "has missed a deletion");
    run(&node, &["SET new 1"]);
    eventually("it is abandoned", || figure(&node, "servers_abandoned") == 1.0);
    assert_eq!(figure(&node, "in_sync"), 0.0);
    check(&mut node.connect(), &[("GET precious", "nil")]);
    check(&mut old.connect(), &[("EXISTS precious new", ":2"), ("ACL SETUSER default +flushdb", "+OK")]);
    run(&node, &["FLUSHDB"]);
    await_sync(&[node]);
    check(&mut old.connect(), &[("DBSIZE", ":0")]);
}

/// A late flush removes what the other nodes have copied since their own. They must copy that again before they say
/// that they are in sync.
#[test]
fn the_late_flush_of_one_node_costs_no_copies() {
    let (old, cluster) = (redis(), Cluster::start_with(3, &PATIENT));
    let (relay, nodes) = (Relay::to(old.resp_addr()), &cluster.nodes);
    run(&nodes[0], &[COPY]);
    set_upstream(&nodes[0], &upstream("redis", &[relay.addr]));
    let (key, mut flusher) = (key_at(&nodes[0], "k"), nodes[2].connect());
    // This opens its links. Without them, it would ask one node after the other.
    check(&mut flusher, &[("DBSIZE", ":0")]);
    relay.stall(&nodes[2]);
    flusher.send(&["FLUSHDB"]).expect("it is connected");
    eventually("the others have flushed", || relay.count("FLUSHDB") == 2);
    run(&nodes[0], &[&format!("SET {key} new")]);
    await_sync(&nodes[..2]);
    relay.set(Mode::Open);
    assert_eq!(flusher.recv().expect("a reply").to_string(), "+OK");
    await_sync(nodes);
    assert_eq!((relay.count("FLUSHDB"), &*says(&mut old.connect(), &format!("GET {key}"))), (3, r#""new""#));
    // One that has timed out may arrive at any time, so no node can vouch for its copies.
    relay.stall(&nodes[2]);
    run(&nodes[0], &["CONFIG SET upstream-timeout 300", "FLUSHDB"]);
    eventually("it has abandoned the server", || figure(&nodes[2], "servers_abandoned") >= 1.0);
    run(&nodes[0], &[&format!("SET {key} newer")]);
    nodes.iter().for_each(|node| assert_eq!(figure(node, "in_sync"), 0.0));
    relay.set(Mode::Open);
    run(&nodes[0], &["CONFIG SET upstream-timeout 8000", "FLUSHDB"]);
    await_sync(nodes);
}
