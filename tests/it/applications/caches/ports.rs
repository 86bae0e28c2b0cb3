//! A client that has come by the port of a cache stays in that cache.

use super::{check, in_db, local};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use std::collections::BTreeSet;

fn connect(port: u16) -> Client {
    eventually("it listens", || Client::connect(local(port)).is_ok());
    Client::connect(local(port)).expect("it listens")
}

/// StackExchange.Redis selects database 0 after each transaction, and Laravel when it connects.
#[test]
fn database_0_is_the_cache_for_commands_rights_and_events() {
    let port = free_port().expect("a port");
    let node = node(&["--cache", &format!("c db=4 port={port}"), "--notify-keyspace-events", "E$"]);
    let (mut client, mut events) = (connect(port), connect(port));
    pipeline(
        &mut events,
        ["SUBSCRIBE __keyevent@0__:set", "SUBSCRIBE __keyevent@4__:set", "PSUBSCRIBE __key*"],
    );
    check(
        &mut node.connect(),
        &[("SET elsewhere 1", "+OK"), ("ACL SETUSER app on nopass ~* db=4 +@all", "+OK")],
    );
    check(&mut client, &[("SELECT 0", "+OK"), ("SET a 1", "+OK")]);
    for event in [
        r#"["message" "__keyevent@0__:set" "a"]"#,
        r#"["pmessage" "__key*" "__keyevent@0__:set" "a"]"#,
        r#"["message" "__keyevent@4__:set" "a"]"#,
    ] {
        assert_eq!(events.recv().expect("an event").to_string(), event);
    }
    assert!(says(&mut events, "PING").contains("pong"), "each subscription gets an event once");
    let lines = ["SELECT 1", "SET b 2", "COPY b c DB 0", "MOVE b 0", "MULTI", "SELECT 0", "SET d 3", "EXEC"];
    pipeline(&mut client, lines);
    check(&mut client, &[("AUTH app x", "+OK"), ("SELECT 0", "+OK"), ("DBSIZE", ":4")]);
    check(&mut in_db(&node, 4), &[("EXISTS a b c d", ":4"), ("SELECT 0", "+OK"), ("DBSIZE", ":1")]);
}

#[test]
fn every_address_that_a_cluster_names_there_leads_to_the_cache() {
    let mut cluster = Cluster::start_with(3, &[MODERATE_LEASE, "--cluster-view", "cluster"]);
    // Of the nodes on a client's machine, the one with the lowest port is its master.
    cluster.nodes.sort_by_key(|node| node.resp_addr().port());
    let mut ports = [(); 3].map(|()| free_port().expect("a port"));
    ports.sort_unstable();
    for (node, port) in cluster.nodes.iter().zip(ports) {
        check(&mut node.connect(), &[(&format!("CONFIG SET cache-port-offset {}", port - ports[0]), "+OK")]);
    }
    check(&mut cluster.nodes[0].connect(), &[(&format!("CACHE SET c db=1 port={}", ports[0]), "+OK")]);
    let mut client = connect(ports[0]);
    cluster.await_that("the slots have the cache's ports", || {
        let slots = client.line("CLUSTER SLOTS").expect("a reply");
        let holders = slots.items().iter().flat_map(|range| &range.items()[2..]);
        holders.filter_map(|holder| holder.items()[1].int()).collect::<BTreeSet<_>>()
            == ports.map(i64::from).into()
    });
    for line in ["CLUSTER NODES", "CLUSTER SHARDS", "SENTINEL SENTINELS mymaster"] {
        let reply = says(&mut client, line);
        assert!(ports[1..].iter().all(|port| reply.contains(&port.to_string())), "{reply}");
    }
    let own = format!(r#"["127.0.0.1" "{}"]"#, ports[0]);
    check(&mut client, &[("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", &own)]);

    // The node that a script is forwarded to does not know its client's port.
    for node in &cluster.nodes {
        let key = key_at(node, "key");
        let script = format!("EVAL \"redis.call('select', 0) return redis.call('incr', KEYS[1])\" 1 {key}");
        assert_eq!(pipeline(&mut client, [&script; 3]), [":1", ":2", ":3"]);
        assert_eq!(pipeline(&mut client, ["MULTI", &script, "EXEC", &format!("GET {key}")])[3], "\"4\"");
        assert_eq!(pipeline(&mut in_db(&cluster.nodes[0], 1), [&script; 2]), [":1", ":2"]);
    }

    let (mut usual, mut dotnet) = (cluster.nodes[0].connect(), connect(ports[0]));
    [&mut client, &mut usual].into_iter().for_each(|client| drop(says(client, "SUBSCRIBE +switch-master")));
    says(&mut dotnet, "SUBSCRIBE __Booksleeve_MasterChanged");
    signal(&cluster.nodes[2], "KILL");
    let usual_ports = [0, 2].map(|at| cluster.nodes[at].resp_addr().port());
    for (client, [to, from]) in [(&mut client, [ports[0], ports[2]]), (&mut usual, usual_ports)] {
        let message = text(&client.recv().expect("a message").items()[2]);
        assert_eq!(message, format!("mymaster 127.0.0.1 {from} 127.0.0.1 {to}"));
    }
    // StackExchange.Redis asks for the slots then, and must find the dead node gone.
    assert_eq!(text(&dotnet.recv().expect("a message").items()[2]), "*");
    let slots = connect(ports[0]).line("CLUSTER SLOTS").expect("a reply");
    assert!(slots.items().iter().all(|range| range.items()[2].items()[1].int() != Some(ports[2].into())));
}
