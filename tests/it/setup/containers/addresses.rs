//! The addresses that are announced for clients. Nothing connects to them.

use std::net::{Ipv6Addr, TcpListener};

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, text};
use crate::security::tls::{Authority, tunnel};

const MASTER: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

fn set(client: &mut Client, pairs: &str) {
    assert_eq!(says(client, &format!("CONFIG SET {pairs}")), "+OK");
}

fn announce(client: &mut Client, number: usize) {
    let host =
        format!("cluster-announce-client-ipv4 192.0.2.{number} cluster-announce-hostname n{number}.example");
    set(client, &format!("{host} cluster-announce-client-port 3000{number}"));
}

#[track_caller]
fn assert_has(client: &mut Client, request: &str, part: &str) {
    let reply = says(client, request);
    assert!(reply.contains(part), "{request} lacks {part}: {reply}");
}

/// The replies of CLUSTER are those that Valkey 9.1 gives with the same directives.
#[test]
fn each_type_of_endpoint_has_its_form() {
    let node = harness::node(&[]);
    let client = &mut Client::connect_resp(node.resp_addr(), 3).expect("a connection");
    announce(client, 1);
    let id = says(client, "CLUSTER MYID");
    for (preferred, endpoint, others, master) in [
        ("ip", "192.0.2.1", r#"{"hostname" "n1.example"}"#, "192.0.2.1"),
        ("unknown-endpoint", "", r#"{"ip" "192.0.2.1" "hostname" "n1.example"}"#, "192.0.2.1"),
        ("hostname", "n1.example", r#"{"ip" "192.0.2.1"}"#, "n1.example"),
    ] {
        set(client, &format!("cluster-preferred-endpoint-type {preferred}"));
        let slots = client.line("CLUSTER SLOTS").expect("a reply");
        let first = &slots.items()[0].items()[2].items()[0];
        assert_eq!(first.text(), Some(endpoint.as_bytes()).filter(|text| !text.is_empty()));
        assert_has(client, "CLUSTER SLOTS", &format!(" :30001 {id} {others}]"));
        assert_has(
            client,
            "CLUSTER SHARDS",
            &format!(r#""192.0.2.1" "endpoint" "{endpoint}" "hostname" "n1.example""#),
        );
        assert_has(client, "CLUSTER NODES", " 192.0.2.1:30001@");
        assert_has(client, "CLUSTER NODES", ",n1.example myself");
        assert_eq!(says(client, MASTER), format!(r#"["{master}" "30001"]"#));
    }
    set(client, "cluster-announce-hostname \"\"");
    assert_has(client, "CLUSTER SLOTS", r#"["192.0.2.1" :30001"#);
    assert_has(client, MASTER, "192.0.2.1");
}

#[test]
fn a_client_is_told_addresses_of_the_kind_that_it_uses() {
    let (authority, cache_port) = (Authority::new("announced"), free_port().expect("a free port"));
    let cache = format!("pages db=1 port={cache_port}");
    let (node, tls) =
        authority.node(&["--tls-auth-clients", "no", "--bind", "127.0.0.1 -::1", "--cache", &cache]);
    let (client, plain) = (&mut node.connect(), node.resp_addr());
    announce(client, 1);
    set(client, "cluster-announce-client-tls-port 30443 cluster-announce-client-ipv6 2001:db8::1");
    assert_has(client, "CLUSTER SHARDS", r#""port" :30001 "tls-port" :30443"#);
    let master = |addr| says(&mut Client::connect(addr).expect("a connection"), MASTER);
    assert_eq!(master(tunnel(tls, authority.client(None))), r#"["192.0.2.1" "30443"]"#);
    assert_eq!(master((plain.ip(), cache_port).into()), format!(r#"["192.0.2.1" "{cache_port}"]"#));
    // Not every machine has IPv6.
    if TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(master((Ipv6Addr::LOCALHOST, plain.port()).into()), r#"["2001:db8::1" "30001"]"#);
    }
}

#[test]
fn nodes_send_clients_to_what_the_others_announce() {
    let mut cluster = Cluster::start_with(3, &["--cluster-view", "cluster", LONG_LEASE]);
    // Of the nodes on a client's machine, the one with the lowest port is its master.
    cluster.nodes.sort_by_key(|node| node.resp_addr().port());
    let get = format!("GET {}", key_at(&cluster.nodes[1], "key"));
    cluster.nodes.iter().zip(1..).for_each(|(node, number)| announce(&mut node.connect(), number));
    let (mut client, mut listener) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let mut await_reply =
        |request: &str, part: &str| cluster.await_that(part, || says(&mut client, request).contains(part));
    await_reply("CLUSTER NODES", " 192.0.2.2:30002@");
    await_reply("CLUSTER SLOTS", r#"["192.0.2.3" :30003"#);
    await_reply("INFO replication", "slave0:ip=192.0.2.");
    for (preferred, endpoint) in
        [("ip", " 192.0.2.2"), ("unknown-endpoint", " "), ("hostname", " n2.example")]
    {
        set(&mut listener, &format!("redirect moved cluster-preferred-endpoint-type {preferred}"));
        await_reply(&get, &format!("{endpoint}:30002"));
    }
    await_reply("SENTINEL SENTINELS mymaster", r#""ip" "n3.example" "port" "30003""#);
    set(&mut cluster.nodes[1].connect(), "cluster-announce-client-port 0");
    await_reply(&get, &format!(" n2.example:{}", cluster.nodes[1].resp_addr().port()));

    listener.line("SUBSCRIBE +switch-master").expect("a reply");
    signal(&cluster.nodes[2], "TERM");
    cluster.await_that("the switch is announced", || {
        listener
            .recv()
            .is_ok_and(|message| text(&message.items()[2]) == "mymaster n3.example 30003 n1.example 30001")
    });
}
