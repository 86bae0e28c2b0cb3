//! Imports from a real Redis Cluster, while slots move and a primary fails over.

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use super::{assert_same, await_info, await_that, cut_over, follow, info, read, source};
use crate::harness;
use crate::harness::asking::ask_node;

/// Starts two primaries, of which the first has the slots up to 8191, and a replica of the first.
pub fn redis_cluster(program: &str, args: &[&str]) -> Option<Vec<Server>> {
    let mut nodes: Vec<Server> = Vec::new();
    for slots in ["0 8191", "8192 16383", ""] {
        let bus = free_port().expect("a free port").to_string();
        let own = ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-node-timeout", "3000"];
        let node = source(program, &[&own[..], args].concat())?;
        ask_node(&node, &format!("CLUSTER ADDSLOTSRANGE {slots}"));
        for other in &nodes {
            ask_node(other, &format!("CLUSTER MEET 127.0.0.1 {} {bus}", node.resp_addr().port()));
        }
        nodes.push(node);
    }
    let replicate = format!("CLUSTER REPLICATE {}", read(&nodes[0], "CLUSTER MYID"));
    await_that(&nodes[2], "it is a replica", || ask_node(&nodes[2], &replicate) == "+OK");
    for node in &nodes {
        let is_ready = || {
            read(node, "CLUSTER INFO").contains("state:ok") && read(node, "CLUSTER NODES").contains("slave")
        };
        await_that(node, "the cluster is up", is_ready);
    }
    Some(nodes)
}

/// Changes keys of all slots, and several of the slot of `{b}`, at whichever node takes them.
fn write(nodes: &[Server]) {
    let mut clients: Vec<_> = nodes.iter().map(Server::connect).collect();
    for line in (0..40).flat_map(|n| [format!("INCR n{n}"), format!("RPUSH {{b}}{} x", n % 4)]) {
        assert!(clients.iter_mut().any(|client| !client.line(&line).expect("a reply").is_error()), "{line}");
    }
}

/// Moves the slot of `{b}`.
fn migrate(from: &Server, to: &Server) {
    let (giver, taker, port) = (read(from, "CLUSTER MYID"), read(to, "CLUSTER MYID"), to.resp_addr().port());
    for (node, line) in [
        (to, format!("CLUSTER SETSLOT 3300 IMPORTING {giver}")),
        (from, format!("CLUSTER SETSLOT 3300 MIGRATING {taker}")),
        (from, format!("MIGRATE 127.0.0.1 {port} \"\" 0 5000 KEYS {{b}}0 {{b}}1 {{b}}2 {{b}}3")),
        (to, format!("CLUSTER SETSLOT 3300 NODE {taker}")),
        (from, format!("CLUSTER SETSLOT 3300 NODE {taker}")),
    ] {
        assert_eq!(ask_node(node, &line), "+OK", "{line}");
    }
}

#[test]
fn all_shards_are_followed_through_a_migration_and_a_failover() {
    let Some(nodes) = redis_cluster("redis-server", &[]) else { return };
    let node = harness::node(&[]);
    write(&nodes);
    follow(&node, &nodes[1]);
    await_info(&node, "master_link_status", "up");
    write(&nodes);
    // The node then reads the two streams in any order.
    harness::cluster::signal(&node, "STOP");
    migrate(&nodes[0], &nodes[1]);
    write(&nodes);
    harness::cluster::signal(&node, "CONT");
    await_info(&nodes[2], "master_link_status", "up");
    assert_eq!(ask_node(&nodes[2], "CLUSTER FAILOVER"), "+OK");
    await_info(&nodes[0], "role", "slave");
    write(&nodes);
    let following = format!("{},state=following", nodes[2].resp_addr());
    await_that(&node, "the new primary is followed", || read(&node, "INFO replication").contains(&following));
    assert_eq!(info(&node, "shoal_import_full_syncs"), "2");
    await_that(&node, "the keys are the same", || {
        read(&node, "GET n0") == "4" && ask_node(&node, "LLEN {b}0") == ":40"
    });
    ask_node(&nodes[2], "FLUSHALL");
    write(&nodes);
    cut_over(&node);
    assert_eq!(ask_node(&node, "LLEN {b}0"), ":50");
    assert_same(&nodes[1], &node);
}

#[test]
fn all_shards_are_scanned_if_they_refuse_psync() {
    let Some(nodes) = redis_cluster("valkey-server", &[]) else { return };
    await_info(&nodes[2], "master_link_status", "up");
    nodes.iter().for_each(|node| drop(ask_node(node, "ACL SETUSER default -psync")));
    let node = harness::node(&[]);
    write(&nodes);
    follow(&node, &nodes[0]);
    await_info(&node, "master_link_status", "up");
    assert_eq!(info(&node, "shoal_import_method"), "scan");
    migrate(&nodes[0], &nodes[1]);
    write(&nodes);
    cut_over(&node);
    assert_eq!(ask_node(&node, "DBSIZE"), ":44");
    assert_same(&nodes[0], &node);
}
