//! What cluster-aware clients are shown, and what they get from the nodes that they take for replicas.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{PATIENT, field};
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, signal};
use crate::harness::text;

fn library_at(node: &Server) -> Client {
    let mut client = node.connect();
    assert_eq!(text(&reply_to(&mut client, "CLIENT SETINFO LIB-NAME redis-py")), "OK");
    client
}

/// The names of the nodes in each range of CLUSTER SLOTS, the primary first.
fn holders(client: &mut Client) -> Vec<Vec<String>> {
    let mut all = Vec::new();
    for range in reply_to(client, "CLUSTER SLOTS").items() {
        all.push(range.items()[2..].iter().map(|node| text(&node.items()[2])).collect());
    }
    all
}

#[test]
fn all_nodes_show_the_same_single_shard() {
    let cluster = Cluster::start_with(3, &PATIENT);
    let shown = holders(&mut library_at(&cluster.nodes[0]));
    assert!(shown.len() == 1 && shown[0].len() == 3, "{shown:?}");
    let primary = &shown[0][0];
    for node in &cluster.nodes {
        let mut client = library_at(node);
        assert_eq!(holders(&mut client), shown);
        all_forms_name(primary, &mut client);
        // Lettuce reads from no replica that reports this.
        assert!(!text(&reply_to(&mut client, "INFO replication")).contains("master_repl_offset:0\r"));
    }
    for number in 0..30 {
        assert_eq!(node_text(&cluster.nodes[0], &format!("SET k{number} 1")), "OK");
    }
    for node in &cluster.nodes {
        assert_eq!(reply_to(&mut library_at(node), "DBSIZE").int(), Some(30));
    }
    directives_choose_the_map(&cluster.nodes[0]);

    let at =
        cluster.nodes.iter().position(|node| node_text(node, "CLUSTER MYID") == *primary).expect("a member");
    signal(&cluster.nodes[at], "KILL");
    let mut survivors = [1, 2].map(|step| library_at(&cluster.nodes[(at + step) % 3]));
    cluster.await_that("the others agree on another primary", || {
        let shown = holders(&mut survivors[0]);
        shown[0].len() == 2 && !shown[0].contains(primary) && holders(&mut survivors[1]) == shown
    });
    cluster.await_that("operators still find the dead node", || {
        let nodes = text(&reply_to(&mut survivors[0], "CLUSTER NODES"));
        nodes.lines().any(|line| line.starts_with(primary) && line.contains(" slave,fail "))
    });
}

fn all_forms_name(primary: &str, client: &mut Client) {
    let nodes = text(&reply_to(client, "CLUSTER NODES"));
    assert!(nodes.lines().any(|line| line.starts_with(primary) && line.ends_with(" 0-16383")), "{nodes}");
    assert_eq!(nodes.matches(format!("slave {primary} ").as_str()).count(), 2, "{nodes}");
    assert_eq!(reply_to(client, &format!("CLUSTER REPLICAS {primary}")).items().len(), 2);
    let shards = reply_to(client, "CLUSTER SHARDS");
    assert_eq!(shards.items().len(), 1, "{shards}");
    let members = field(&shards.items()[0], "nodes");
    assert_eq!(members.items().len(), 3, "{shards}");
    assert_eq!(text(&field(&members.items()[0], "id")), primary);
}

fn directives_choose_the_map(node: &Server) {
    // Whether a library, and a client without a name, see one shard.
    for (directives, expected) in [("redirect moved", [false, false]), ("redirect forward", [true, true])] {
        assert_eq!(node_text(node, &format!("CONFIG SET {directives}")), "OK");
        let found = [library_at(node), node.connect()].map(|mut client| holders(&mut client).len() == 1);
        assert_eq!(found, expected, "{directives}");
    }
}

/// `redis-cli --hotkeys` sends READONLY, and must not miss the keys of which its node has a replica.
#[test]
fn the_primary_counts_and_reports_uses_after_readonly() {
    let cluster = Cluster::start_with(3, &PATIENT);
    let counting = "CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0";
    assert_eq!(node_text(&cluster.nodes[0], counting), "OK");
    assert_eq!(node_text(&cluster.nodes[0], "SET hot 1"), "OK");
    let before = reply_to(&mut cluster.nodes[0].connect(), "OBJECT FREQ hot").int().expect("a count");
    let mut readers: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    for reader in &mut readers {
        assert_eq!(text(&reply_to(reader, "READONLY")), "OK");
        assert_eq!(reply_to(reader, "TOUCH hot").int(), Some(1));
    }
    for reader in &mut readers {
        assert_eq!(reply_to(reader, "OBJECT FREQ hot").int(), Some(before + 3));
    }
}
