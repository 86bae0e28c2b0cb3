//! CLUSTER MEET.

use shoal_testkit::Server;
use shoal_testkit::server::{Place, free_port};

use super::PATIENT;
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, cluster_port, member_with, signal};
use crate::harness::{self, text};

fn lone(directives: &[&str]) -> Server {
    let node = member_with(None, &[&PATIENT, directives].concat());
    crate::harness::eventually("it has loaded its files", || {
        !node_text(&node, "PING").starts_with("LOADING")
    });
    node
}

fn meet(node: &Server, other: &Server) -> String {
    node_text(node, &format!("CLUSTER MEET 127.0.0.1 {}", other.resp_addr().port()))
}

#[test]
fn empty_nodes_join_from_either_side_and_stay_members() {
    let mut cluster = Cluster { nodes: vec![lone(&[]), lone(&["--appendonly", "yes"]), lone(&[])] };
    let [first, second, third] = &cluster.nodes[..] else { unreachable!() };
    assert_eq!(node_text(first, "SET k v"), "OK");
    // These clients were there before their node joined.
    let (mut subscriber, mut waiting) = (second.connect(), second.connect());
    reply_to(&mut subscriber, "SUBSCRIBE news");
    waiting.send(&["BLPOP", "jobs", "0"]).expect("sent");
    cluster.await_that("it waits", || node_text(second, "INFO clients").contains("blocked_clients:1"));
    assert_eq!(meet(first, second), "OK");
    assert_eq!(node_text(second, "GET k"), "v");

    assert_eq!(node_text(third, "SET own 1"), "OK");
    for refusal in [meet(first, third), meet(third, second)] {
        assert!(
            refusal.contains("node holds keys (1)") && refusal.contains("is a member of cluster"),
            "{refusal}"
        );
    }
    assert_eq!(node_text(third, "GETDEL own"), "1");
    assert_eq!(meet(third, second), "OK");
    assert_eq!(node_text(third, "GET k"), "v");
    assert_eq!([meet(first, third), meet(first, first)], ["OK", "OK"]);
    cluster.settle(3);
    cluster.await_that("the message arrives", || {
        reply_to(&mut first.connect(), "PUBLISH news hi").int() == Some(1)
    });
    assert_eq!(text(&subscriber.recv().expect("a message").items()[2]), "hi");
    node_text(first, "RPUSH jobs one");
    assert_eq!(text(&waiting.recv().expect("an element").items()[1]), "one");

    let mut stopped = cluster.nodes.remove(1);
    signal(&stopped, "TERM");
    stopped.wait(harness::cluster::SETTLES).expect("it ends");
    let mut again = harness::command();
    again.args(["--workers", "2", "--appendonly", "yes"]);
    let place =
        Place { addr: stopped.resp_addr(), cluster_port: cluster_port(&stopped), dir: stopped.dir().into() };
    place.tell(&mut again);
    cluster.nodes.push(Server::other(again, Some(place.addr), None).expect("it starts again"));
    cluster.await_that("it is back", || node_text(&cluster.nodes[2], "GET k") == "v");
}

#[test]
fn nodes_that_cannot_meet_stay_as_they_are() {
    let (node, nobody) = (lone(&[]), free_port().expect("a free port"));
    let dir = node.dir().to_str().expect("a path");
    for (directives, why) in [
        (["--databases", "4"], "that node has 4 databases, this one 16"),
        (["--cluster-secret", "another"], "another cluster-secret"),
        (["--dir", dir], "both nodes have the same `dir`"),
    ] {
        let other = lone(&directives);
        let refusal = meet(&node, &other);
        assert!(refusal.contains(why), "{refusal}");
        assert!(node_text(&other, "CLUSTER STATUS").starts_with("alone"));
    }
    let refusal = node_text(&node, &format!("CLUSTER MEET 127.0.0.1 {nobody} {nobody}"));
    assert!(refusal.starts_with(&format!("ERR cannot meet 127.0.0.1:{nobody}: ")), "{refusal}");
    assert!(node_text(&node, "CLUSTER STATUS").starts_with("alone"));

    // Two clusters of two. One node has waited for a cluster that does not exist.
    let others = [lone(&["--join", &format!("127.0.0.1:{nobody}@{nobody}")]), lone(&[]), lone(&[])];
    assert_eq!([meet(&node, &others[0]), meet(&others[1], &others[2])], ["OK", "OK"]);
    let refusal = meet(&node, &others[1]);
    assert_eq!(refusal.matches("is a member of cluster").count(), 2, "{refusal}");
}
