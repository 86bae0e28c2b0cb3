//! A node in front of a real Redis Cluster, while slots move and a primary dies.

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use super::failover::await_replica_read;
use super::pubsub::{assert_messages_pass, await_news, next_message};
use super::{COMMANDS, assert_has, assert_same_replies, pipeline, proxy, servers, upstream};
use crate::harness::disk::says;
use crate::harness::{eventually, text};
use crate::import::cluster::redis_cluster;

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
    let mut subscriber = node.connect();
    pipeline(&mut subscriber, "SUBSCRIBE news;SSUBSCRIBE {b}");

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

    eventually("the subscription has moved, too", || says(&mut client, "SPUBLISH {b} moved") == ":1");
    assert_eq!(next_message(&mut subscriber), "moved");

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
    await_news(&mut subscriber, &nodes[1]);
}

/// No request went to the former primary, so nothing showed that it answered again.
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
