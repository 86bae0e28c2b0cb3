//! A node in front of a real Redis Cluster, while slots move and a primary dies.

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use super::failover::await_replica_read;
use super::pubsub::{assert_messages_pass, await_gap, next_message};
use super::{COMMANDS, assert_has, assert_same_replies, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::{eventually, text};
use crate::migration::import::cluster::redis_cluster;

const BY_NAME: [&str; 4] =
    ["--cluster-announce-hostname", "localhost", "--cluster-preferred-endpoint-type", "hostname"];

fn tell(node: &Server, line: &str) -> String {
    let reply = node.connect().line(line).expect("a reply");
    assert!(!reply.is_error(), "{line}: {reply}");
    text(&reply)
}

#[test]
fn clients_see_no_redirection_and_no_failover() {
    let (Some(mut nodes), Some(reference)) =
        (redis_cluster("redis-server", &BY_NAME), servers("redis-server", 1, &[]))
    else {
        return;
    };
    for node in &nodes {
        eventually("it knows all names", || tell(node, "CLUSTER NODES").matches("localhost").count() == 3);
    }
    // The first address is of no node.
    let seeds = upstream(&format!("redis-cluster 127.0.0.1:{}", free_port().unwrap()), &nodes[..1]);
    let node = proxy(&seeds, &[]);
    assert_same_replies(&node, &reference[0], COMMANDS);
    let mut client = node.connect();
    assert_has(&says(&mut client, "RENAME a b"), "needs all keys in one slot");
    assert_eq!(says(&mut client, "INFO upstream").matches("address=localhost:").count(), 3);
    assert_messages_pass(&node, &nodes[..2]);
    let (mut subscriber, mut of_shard) = (node.connect(), node.connect());
    says(&mut subscriber, "SUBSCRIBE news");
    says(&mut of_shard, "SSUBSCRIBE {b}");

    // The slot of {b} moves from the first primary to the second, one key before the other.
    let (giver, taker) = (tell(&nodes[0], "CLUSTER MYID"), tell(&nodes[1], "CLUSTER MYID"));
    let (port, mut count) = (nodes[1].resp_addr().port(), 0);
    for (at, line) in [
        (1, "PING".into()),
        (1, format!("CLUSTER SETSLOT 3300 IMPORTING {giver}")),
        (0, format!("CLUSTER SETSLOT 3300 MIGRATING {taker}")),
        (0, format!("MIGRATE 127.0.0.1 {port} {{b}}1 0 60000")),
        (0, format!("MIGRATE 127.0.0.1 {port} {{b}}2 0 60000")),
        (1, format!("CLUSTER SETSLOT 3300 NODE {taker}")),
        (0, format!("CLUSTER SETSLOT 3300 NODE {taker}")),
    ] {
        tell(&nodes[at], &line);
        let script = "EVAL \"return redis.call('INCR', KEYS[1])\" 1 {b}1";
        let replies =
            pipeline(&mut client, &format!("INCR {{b}}1;INCR {{b}}2;{script};MULTI;INCR {{b}}2;EXEC"));
        let all: Vec<String> = replies.iter().map(ToString::to_string).collect();
        let (odd, even) = (count + 1, count + 2);
        assert_eq!(all.join(" "), format!(":{odd} :{odd} :{even} +OK +QUEUED [:{even}]"), "after {line}");
        count = even;
    }

    assert!(of_shard.closes(), "a shard channel has a gap when it moves");
    assert_eq!(says(&mut client, "PUBLISH news stayed"), ":1");
    assert_eq!(next_message(&mut subscriber), "stayed");

    // The slot of {f} is the first primary's.
    says(&mut client, "SET {f} 1");
    let has_copy = || text(&pipeline(&mut nodes[2].connect(), "READONLY;GET {f}")[1]) == "1";
    eventually("the replica has the key", has_copy);
    await_replica_read(&mut proxy(&seeds, &["--upstream-read-replicas", "yes"]).connect(), "{f}", &nodes[2]);
    drop(nodes.remove(0));
    client.send(&["GET", "{f}"]).unwrap();
    tell(&nodes[1], "CLUSTER FAILOVER TAKEOVER");
    let reply = client.recv_within(std::time::Duration::from_secs(70)).unwrap();
    assert_eq!((reply.as_ref().map(text), says(&mut client, "INCR {f}")), (Some("1".into()), ":2".into()));
    await_gap(&mut subscriber, &node, &nodes[1]);
}

/// Subscriptions that followed the owner of slot 0 would lose messages at each move.
#[test]
fn a_resharding_loses_no_message() {
    let Some(nodes) = redis_cluster("redis-server", &[]) else { return };
    let node = proxy(&upstream("redis-cluster", &nodes[..1]), &["--workers", "2"]);
    let (mut subscriber, mut sent) = (node.connect(), 0);
    says(&mut subscriber, "SUBSCRIBE news");
    let listener =
        || nodes.iter().map(|node| tell(node, "CLIENT LIST TYPE pubsub").split(' ').next().map(String::from));
    let before = Vec::from_iter(listener());
    // This key lies in slot 0.
    let key = "k596";
    for (giver, taker) in [(0, 1), (1, 0), (0, 1)].map(|(giver, taker)| (&nodes[giver], &nodes[taker])) {
        let id = tell(taker, "CLUSTER MYID");
        tell(taker, &format!("CLUSTER SETSLOT 0 IMPORTING {}", tell(giver, "CLUSTER MYID")));
        tell(taker, &format!("CLUSTER SETSLOT 0 NODE {id}"));
        eventually("the slot has moved", || {
            says(&mut giver.connect(), &format!("GET {key}")).contains("MOVED 0 ")
        });
        // Each worker learns of the move from a redirection.
        for _ in 0..20 {
            let replies = pipeline(&mut node.connect(), &format!("GET {key};PUBLISH news {sent}"));
            assert_eq!((replies[1].int(), next_message(&mut subscriber)), (Some(1), sent.to_string()));
            sent += 1;
        }
    }
    assert_eq!(Vec::from_iter(listener()), before);
}

/// No request goes to the former primary, so the proxy must find out by itself that it answers again.
#[test]
fn a_node_that_is_back_as_a_replica_stops_failing() {
    let Some(mut nodes) = redis_cluster("redis-server", &[]) else { return };
    let node = proxy(&upstream("redis-cluster", &nodes[1..2]), &["--upstream-timeout", "500"]);
    let mut client = node.connect();
    eventually("it is used", || says(&mut client, "SET {f} 1") == "+OK");
    let mut former = nodes.remove(0);
    crate::harness::cluster::signal(&former, "KILL");
    former.wait(std::time::Duration::from_secs(20)).unwrap();
    says(&mut client, "GET {f}");
    tell(&nodes[1], "CLUSTER FAILOVER TAKEOVER");
    eventually("it is replaced", || says(&mut client, "SET {f} 2") == "+OK");
    assert_has(&says(&mut client, "INFO upstream"), "failing");
    let _back = former.start_again().unwrap();
    eventually("all are well", || says(&mut client, "INFO upstream").matches("state=ok").count() == 3);
}

/// The map of a removed node has no slots and no other nodes. A proxy that took it over would never ask another.
#[test]
fn a_seed_that_has_left_the_cluster_is_not_believed() {
    let Some(nodes) = redis_cluster("redis-server", &[]) else { return };
    let node = proxy(&upstream("redis-cluster", &nodes[2..]), &["--workers", "1"]);
    let mut client = node.connect();
    assert_eq!(pipeline(&mut client, "SET k v;PUBLISH news m")[1].int(), Some(0));
    let id = tell(&nodes[2], "CLUSTER MYID");
    tell(&nodes[2], "CLUSTER RESET");
    nodes[..2].iter().for_each(|node| drop(tell(node, &format!("CLUSTER FORGET {id}"))));
    tell(&nodes[2], "CONFIG RESETSTAT");
    eventually("it is asked", || tell(&nodes[2], "INFO commandstats").contains("cluster|nodes"));
    // Each of these first waits for a new map.
    (0..6).for_each(|_| assert_eq!(says(&mut client, "DBSIZE"), ":1"));
    assert_eq!(says(&mut client, "GET k"), "\"v\"");
}
