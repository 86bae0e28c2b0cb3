//! A gateway answers as one server would.

use std::os::unix::net::UnixStream;

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, memcache};

use super::{converse, figure, gateway, next};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, cluster_port, key_at, member_with};
use crate::harness::{eventually, text};

#[test]
fn transactions_scripts_and_blocking_span_all_nodes() {
    let cluster = Cluster::start(3);
    let gateway = gateway(&cluster, &[]);
    let (mut client, mut other) = (gateway.connect(), cluster.nodes[1].connect());
    let [a, b, c] = [0, 1, 2].map(|node| key_at(&cluster.nodes[node], "key"));
    converse(
        &mut client,
        &[
            (&format!("MSET {a} 1 {b} 2 {c} 3"), "+OK"),
            ("DBSIZE", ":3"),
            (&format!("WATCH {a} {b}"), "+OK"),
            ("MULTI", "+OK"),
            (&format!("INCR {a}"), "+QUEUED"),
            (&format!("INCR {c}"), "+QUEUED"),
            ("EXEC", "[:2 :4]"),
            (&format!("EVAL \"return redis.call('incr', KEYS[1]) + redis.call('incr', '{b}')\" 1 {a}"), ":6"),
            ("EVAL \"return 7\" 0", ":7"),
            (&format!("WATCH {b}"), "+OK"),
        ],
    );
    assert_eq!(says(&mut other, &format!("INCR {b}")), ":4");
    converse(&mut client, &[("MULTI", "+OK"), ("PING", "+QUEUED"), ("EXEC", "nil[]"), ("FLUSHALL", "+OK")]);
    client.send(&["BLPOP", &a, &b, "0"]).expect("sent");
    assert_eq!(says(&mut other, &format!("RPUSH {b} job")), ":1");
    assert_eq!(next(&mut client), format!("[\"{b}\" \"job\"]"));
}

#[test]
fn a_flush_of_scripts_from_anywhere_reaches_all_gateways() {
    let cluster = Cluster::start(2);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    let (mut client, mut other) = (gateways[0].connect(), cluster.nodes[1].connect());
    for admin in [&gateways[0], &gateways[1], &cluster.nodes[0]] {
        let digest = text(&client.line("SCRIPT LOAD \"return 1\"").expect("a reply"));
        assert_eq!(says(&mut other, &format!("SCRIPT EXISTS {digest}")), "[:1]");
        assert_eq!(says(&mut admin.connect(), "SCRIPT FLUSH"), "+OK");
        assert_eq!(says(&mut other, &format!("SCRIPT EXISTS {digest}")), "[:0]");
        assert_eq!(says(&mut client, &format!("SCRIPT EXISTS {digest}")), "[:0]");
        assert!(says(&mut client, &format!("EVALSHA {digest} 0")).starts_with("-NOSCRIPT"));
    }
    // Only the gateway knows a script without keys, and it passes this transaction on whole.
    assert_eq!(says(&mut client, "EVAL \"return 2\" 0"), ":2");
    let digest = text(&client.line("EVAL \"return redis.sha1hex('return 2')\" 0").expect("a reply"));
    let queued = ["SET key 1", "SCRIPT FLUSH"].map(|line| (line, "+QUEUED"));
    converse(&mut client, &[("MULTI", "+OK"), queued[0], queued[1], ("EXEC", "[+OK +OK]")]);
    assert!(says(&mut client, &format!("EVALSHA {digest} 0")).starts_with("-NOSCRIPT"));
}

#[test]
fn all_its_ports_serve_and_name_only_itself() {
    let port = free_port().expect("a free port");
    let cluster = Cluster::start(3);
    let dir = TempDir::new().expect("a directory");
    let socket = dir.join("socket");
    let directives = ["--sentinel-port", &port.to_string(), "--unixsocket", &socket.to_string_lossy()];
    let gateway = gateway(&cluster, &directives);
    let mut client = Client::over(UnixStream::connect(&socket).expect("it listens"));
    assert_eq!(gateway.connect_memcached().line("set item 0 0 1\r\n1").expect("a reply"), "STORED\r\n");
    assert_eq!(says(&mut client, "GET item"), "\"1\"");

    let own = format!("[\"127.0.0.1\" \"{}\"]", gateway.resp_addr().port());
    let mut sentinel = Client::connect(([127, 0, 0, 1], port).into()).expect("it listens");
    converse(
        &mut sentinel,
        &[("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", &own), ("SENTINEL SENTINELS mymaster", "[]")],
    );

    // After this, a node would take the client for one that asks each node for its own keys.
    let mut client = gateway.connect();
    let slots = client.line("CLUSTER SLOTS").expect("a reply");
    assert!(
        slots
            .to_string()
            .starts_with(&format!("[[:0 :16383 [\"127.0.0.1\" :{} ", gateway.resp_addr().port())),
        "{slots}"
    );
    (0..50).for_each(|key| assert_eq!(says(&mut client, &format!("SET {key} 1")), "+OK"));
    assert_eq!(client.line("KEYS *").expect("a reply").items().len(), 51);
    for line in ["CLUSTER MEET 127.0.0.1 1", "CLUSTER RECOVER FORCE", "BGREWRITEAOF"] {
        assert!(says(&mut client, line).starts_with("-ERR this is a gateway"), "{line}");
    }
}

#[test]
fn what_concerns_data_goes_to_the_nodes() {
    let cluster = Cluster::start_with(2, &["--appendonly", "yes"]);
    let gateway = gateway(&cluster, &[]);
    let mut client = gateway.connect();
    converse(&mut client, &[("SET key 1", "+OK"), ("WAITAOF 1 1 0", "[:1 :1]")]);
    assert!(says(&mut client, "CONFIG SET maxmemory 1gb").contains("a gateway holds no data"));
    assert_eq!(says(&mut client, "CONFIG SET appendfsync always"), "+OK");
    let replies = says(&mut client, "CLUSTER EACH CONFIG GET appendfsync");
    assert_eq!(replies.matches("always").count(), 2, "{replies}");
    let replies = client.line("CLUSTER EACH CONFIG SET maxmemory 1gb").expect("a reply");
    assert_eq!((replies.items().len(), replies.to_string().matches("+OK").count()), (4, 2), "{replies}");
}

#[test]
fn it_opens_the_ports_of_named_caches() {
    let ports = [(); 2].map(|()| free_port().expect("a free port"));
    let cache = format!("pages db=2 port={} memcached-port={}", ports[0], ports[1]);
    let cluster = Cluster { nodes: vec![member_with(None, &["--cache", &cache])] };
    // The node has the same ports at 127.0.0.1.
    let mut command = crate::harness::command();
    let join = format!("{}@{}", cluster.nodes[0].resp_addr(), cluster_port(&cluster.nodes[0]));
    command.args([
        "--gateway",
        "yes",
        "--join",
        &join,
        "--bind",
        "127.0.0.2",
        "--memcached-port",
        "0",
        "--port",
    ]);
    command.arg(cluster.nodes[0].resp_addr().port().to_string());
    let [resp, memcached] = ports.map(|port| ([127, 0, 0, 2], port).into());
    let _gateway = Server::other(command, Some(resp), None).expect("it opens the port");
    eventually("the other port opens", || memcache::Client::connect(memcached).is_ok());
    assert_eq!(says(&mut Client::connect(resp).expect("open"), "SET page 1"), "+OK");
    let mut memcached = memcache::Client::connect(memcached).expect("open");
    assert_eq!(memcached.line("get page").expect("a reply"), "VALUE page 0 1\r\n1\r\nEND\r\n");
    converse(&mut cluster.nodes[0].connect(), &[("SELECT 2", "+OK"), ("GET page", "\"1\"")]);
}

#[test]
fn a_change_of_users_holds_at_all_gateways_once_it_is_confirmed() {
    let cluster = Cluster::start(3);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    for (round, admin) in [&cluster.nodes[2], &gateways[0]].into_iter().enumerate() {
        let mut admin = admin.connect();
        assert_eq!(says(&mut admin, &format!("ACL SETUSER app reset on >word{round} ~app:* +@all")), "+OK");
        for mut client in gateways.iter().map(|gateway| gateway.connect()) {
            assert!(says(&mut client, &format!("AUTH app word{}", 1 - round)).starts_with("-WRONGPASS"));
            converse(&mut client, &[(&format!("AUTH app word{round}"), "+OK"), ("SET app:1 1", "+OK")]);
            assert!(says(&mut client, "GET other").starts_with("-NOPERM"));
        }
    }
}

#[test]
fn its_clients_are_listed_and_killed_from_anywhere() {
    let cluster = Cluster::start(3);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    for mut admin in [cluster.nodes[1].connect(), gateways[1].connect()] {
        let mut worker = gateways[0].connect();
        assert_eq!(says(&mut worker, "CLIENT SETNAME worker"), "+OK");
        let id = worker.line("CLIENT ID").expect("a reply").int().expect("a number");
        eventually("it is listed", || says(&mut admin, "CLIENT LIST").contains("name=worker"));
        assert_eq!(says(&mut admin, &format!("CLIENT KILL ID {id}")), ":1");
        assert!(worker.closes());
    }
}

#[test]
fn its_reads_stay_in_its_zone_and_are_never_stale() {
    let in_zone = |zone| ["--copies", "3", "--availability-zone", zone];
    let mut cluster = Cluster { nodes: vec![member_with(None, &in_zone("a"))] };
    for zone in ["b", "c"] {
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &in_zone(zone)));
    }
    cluster.await_that("all have all keys", || {
        let status = cluster.status();
        status.contains("(3 possible now); 0 with fewer, 0 moving") && status.contains("left to do: nothing")
    });
    let gateway = gateway(&cluster, &["--availability-zone", "b"]);
    let (far, near) = (key_at(&cluster.nodes[0], "key"), key_at(&cluster.nodes[1], "key"));
    let (mut client, mut memcached, mut writer) =
        (gateway.connect(), gateway.connect_memcached(), cluster.nodes[0].connect());
    assert_eq!(says(&mut client, &format!("GET {near}")), "nil");
    for round in 0..5 {
        assert_eq!(says(&mut writer, &format!("SET {far} {round}")), "+OK");
        let (served, by_memcached) =
            (|| figure(&cluster.nodes[0], "shoal_requests_served_for_others"), round % 2 == 1);
        cluster.await_that("the primary is not asked", || {
            let before = served();
            if by_memcached {
                assert!(
                    memcached
                        .line(&format!("get {far}"))
                        .expect("a reply")
                        .contains(&format!("\r\n{round}\r\n"))
                );
            } else {
                assert_eq!(says(&mut client, &format!("GET {far}")), format!("\"{round}\""));
            }
            served() == before
        });
    }
}

mod long {
    use super::*;

    #[test]
    fn a_pipeline_may_return_more_than_one_request_may() {
        const READS: usize = 900;
        let cluster = Cluster::start(2);
        let gateway = gateway(&cluster, &[]);
        let (mut client, value) = (gateway.connect(), "x".repeat(1 << 20));
        assert_eq!(client.call(&["SET", "large", &value]).expect("a reply").to_string(), "+OK");
        // After short answers, a whole pipeline is sent at once.
        (0..60).for_each(|_| assert_eq!(says(&mut client, "GET missing"), "nil"));
        client.send_raw("GET large\r\n".repeat(READS).as_bytes()).expect("sent");
        for _ in 0..READS {
            let reply = client.recv_within(SETTLES).expect("no failure").expect("a reply");
            assert!(text(&reply) == value, "{:.200}", reply.to_string());
        }
    }
}
