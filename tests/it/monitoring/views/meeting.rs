//! CLUSTER MEET.

use shoal_testkit::Server;
use shoal_testkit::server::{Place, free_port};

use super::{PATIENT, ask, say};
use crate::harness::cluster::{Cluster, cluster_port, member_with, signal};
use crate::harness::{self, text};

fn lone(directives: &[&str]) -> Server {
    let node = member_with(None, &[&PATIENT, directives].concat());
    crate::harness::eventually("it has loaded its files", || !say(&node, "PING").starts_with("LOADING"));
    node
}

fn meet(node: &Server, other: &Server) -> String {
    say(node, &format!("CLUSTER MEET 127.0.0.1 {}", other.resp_addr().port()))
}

#[test]
fn empty_nodes_join_from_either_side_and_stay_members() {
    let mut cluster = Cluster { nodes: vec![lone(&[]), lone(&["--appendonly", "yes"]), lone(&[])] };
    let [first, second, third] = &cluster.nodes[..] else { unreachable!() };
    assert_eq!(say(first, "SET k v"), "OK");
    // These clients were there before their node joined.
    let (mut subscriber, mut waiting) = (second.connect(), second.connect());
    ask(&mut subscriber, "SUBSCRIBE news");
    waiting.send(&["BLPOP", "jobs", "0"]).expect("sent");
    cluster.await_that("it waits", || say(second, "INFO clients").contains("blocked_clients:1"));
    assert_eq!(meet(first, second), "OK");
    assert_eq!(say(second, "GET k"), "v");

    assert_eq!(say(third, "SET own 1"), "OK");
    for refusal in [meet(first, third), meet(third, second)] {
        assert!(
            refusal.contains("node holds keys (1)") && refusal.contains("is a member of cluster"),
            "{refusal}"
        );
    }
    assert_eq!(say(third, "GETDEL own"), "1");
    assert_eq!(meet(third, second), "OK");
    assert_eq!(say(third, "GET k"), "v");
    assert_eq!([meet(first, third), meet(first, first)], ["OK", "OK"]);
    cluster.settle(3);
    cluster
        .await_that("the message arrives", || ask(&mut first.connect(), "PUBLISH news hi").int() == Some(1));
    assert_eq!(text(&subscriber.recv().expect("a message").items()[2]), "hi");
    say(first, "RPUSH jobs one");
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
    cluster.await_that("it is back", || say(&cluster.nodes[2], "GET k") == "v");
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
        assert!(say(&other, "CLUSTER STATUS").starts_with("alone"));
    }
    let refusal = say(&node, &format!("CLUSTER MEET 127.0.0.1 {nobody} {nobody}"));
    assert!(refusal.starts_with(&format!("ERR cannot meet 127.0.0.1:{nobody}: ")), "{refusal}");
    assert!(say(&node, "CLUSTER STATUS").starts_with("alone"));

    // Two clusters of two. One node has waited for a cluster that does not exist.
    let others = [lone(&["--join", &format!("127.0.0.1:{nobody}@{nobody}")]), lone(&[]), lone(&[])];
    assert_eq!([meet(&node, &others[0]), meet(&others[1], &others[2])], ["OK", "OK"]);
    let refusal = meet(&node, &others[1]);
    assert_eq!(refusal.matches("is a member of cluster").count(), 2, "{refusal}");
}
