//! `sentinel-port`, compared with a Redis Sentinel, and what StackExchange.Redis is told on the usual port.

mod agreement;

use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, Value};

use crate::harness::asking::reply_text;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{self, eventually, text};

fn free_addr() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port().expect("a free port")))
}

fn connect(addr: SocketAddr) -> Client {
    Client::connect(addr).expect("a connection")
}

/// Starts a node with a `sentinel-port`, whose address it also returns.
fn node(directives: &[&str]) -> (Server, SocketAddr) {
    let addr = free_addr();
    (harness::node(&[&["--sentinel-port", &addr.port().to_string()], directives].concat()), addr)
}

/// A reply with its types and the names of its fields, but no other values.
fn shape(reply: &Value) -> String {
    let field = |name: &Value, value: &Value| format!("{name}: {}", shape(value));
    match reply {
        Value::Map(pairs) => {
            format!("{{{:?}}}", pairs.iter().map(|(name, value)| field(name, value)).collect::<Vec<_>>())
        }
        Value::Array(items) if items.len() > 4 && items.len().is_multiple_of(2) => {
            format!("{:?}", items.chunks(2).map(|pair| field(&pair[0], &pair[1])).collect::<Vec<_>>())
        }
        Value::Array(items) => format!("{:?}", items.iter().map(shape).collect::<Vec<_>>()),
        Value::Error(_) => reply.to_string(),
        other => format!("{:?}", std::mem::discriminant(other)),
    }
}

/// Requests that a node answers exactly as a sentinel that monitors it.
const SAME: &[&str] = &[
    "PING",
    "PING text",
    "PING too many",
    "ROLE",
    "ROLE x",
    "AUTH secret",
    "AUTH nobody secret",
    "HELLO 4",
    "ACL WHOAMI",
    "ACL USERS",
    "CLIENT SETNAME shop",
    "CLIENT GETNAME",
    "CLIENT NO-TOUCH on",
    "CLIENT NOSUCH",
    "COMMAND COUNT",
    "COMMAND INFO get",
    "COMMAND DOCS get",
    "COMMAND GETKEYS get key",
    "COMMAND LIST FILTERBY PATTERN g*",
    "INFO replication",
    "INFO keyspace",
    "INFO sentinel",
    "PUBLISH news text",
    "PUBLISH news",
    "PUBLISH __sentinel__:hello text",
    "SHUTDOWN nonsense",
    "SENTINEL",
    "SENTINEL NOSUCH",
    "SENTINEL CKQUORUM mymaster",
    "SENTINEL CKQUORUM other",
    "SENTINEL CONFIG GET *",
    "SENTINEL CONFIG GET nosuch",
    "SENTINEL CONFIG NOSUCH x",
    "SENTINEL FAILOVER mymaster",
    "SENTINEL FAILOVER other",
    "SENTINEL FLUSHCONFIG",
    "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster",
    "SENTINEL GET-MASTER-ADDR-BY-NAME other",
    "SENTINEL GET-MASTER-ADDR-BY-NAME",
    "SENTINEL INFO-CACHE other",
    "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 1 0 *",
    "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 port 0 *",
    "SENTINEL MASTER other",
    "SENTINEL PENDING-SCRIPTS",
    "SENTINEL REMOVE other",
    "SENTINEL REPLICAS mymaster",
    "SENTINEL REPLICAS other",
    "SENTINEL RESET other*",
    "SENTINEL SENTINELS mymaster",
    "SENTINEL SENTINELS other",
    "SENTINEL SET other quorum 1",
    "SENTINEL SLAVES mymaster",
    "SUBSCRIBE +switch-master",
    "PSUBSCRIBE *nothing",
    "PING",
    "GET key",
    "UNSUBSCRIBE",
    "PUNSUBSCRIBE",
];

/// Requests whose replies differ in names, versions and times.
const ALIKE: &[&str] = &[
    "HELLO",
    "CLIENT ID",
    "SENTINEL MYID",
    "SENTINEL MASTERS",
    "SENTINEL MASTER mymaster",
    "SENTINEL INFO-CACHE mymaster",
];

#[test]
fn the_port_answers_as_a_sentinel_does() {
    let ((node, own), real) = (node(&[]), free_addr());
    let dir = TempDir::new().expect("a directory");
    let (file, master) = (dir.join("sentinel.conf"), node.resp_addr().port());
    let lines =
        format!("bind 127.0.0.1\nport {}\nsentinel monitor mymaster 127.0.0.1 {master} 1\n", real.port());
    std::fs::write(&file, lines).expect("written");
    let mut command = Command::new("redis-server");
    command.arg(&file).arg("--sentinel");
    let _sentinel = match Server::other(command, Some(real), None) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return shoal_testkit::missing("redis-server");
        }
        started => started.expect("it starts"),
    };
    let has_info = || {
        connect(real).line("SENTINEL INFO-CACHE mymaster").expect("a reply").to_string().contains("run_id")
    };
    eventually("it knows its master", has_info);

    let names = |client: &mut Client| {
        let mut names: Vec<String> =
            client.line("COMMAND LIST").expect("a reply").items().iter().map(text).collect();
        names.sort();
        names
    };
    let of_sentinel = names(&mut connect(real));
    let mut offered = names(&mut connect(own));
    // Redis 7.2 has added it.
    offered.retain(|name| name != "client|setinfo");
    assert_eq!(offered, of_sentinel);
    let mut lacking = names(&mut node.connect());
    lacking.retain(|name| !name.contains('|') && !of_sentinel.contains(name));
    assert!(lacking.len() > 200);

    for resp in [2, 3] {
        let mut clients = [own, real].map(|addr| Client::connect_resp(addr, resp).expect("a connection"));
        let mut ask = |line: &str| clients.each_mut().map(|client| client.line(line).expect("a reply"));
        for line in ALIKE {
            let [own, real] = ask(line).map(|reply| shape(&reply));
            assert_eq!(own, real, "{line}");
        }
        for line in ["INFO", "INFO all", "INFO everything", "INFO server cpu"] {
            let is_telling = |line: &&str| line.starts_with('#') || line.starts_with("redis_mode");
            let [own, real] =
                ask(line).map(|info| text(&info).lines().filter(is_telling).collect::<Vec<_>>().join(" "));
            assert_eq!(own, real, "{line}");
        }
        for line in
            lacking.iter().map(|name| format!("{name} key")).chain(SAME.iter().map(ToString::to_string))
        {
            let [own, real] = ask(&line);
            assert_eq!(own.to_string(), real.to_string(), "{line}");
        }
    }
}

#[test]
fn the_port_follows_the_configuration_and_tells_nothing_of_the_data() {
    let (node, first) = node(&["--requirepass", "secret", "--notify-keyspace-events", "KEA"]);
    let (mut admin, mut client) = (node.connect(), connect(first));
    for line in ["SENTINEL MASTERS", "PUBLISH __sentinel__:hello text", "INFO"] {
        assert!(reply_text(&mut client, line).starts_with("NOAUTH"), "{line}");
    }
    assert_eq!([reply_text(&mut admin, "AUTH secret"), reply_text(&mut client, "AUTH secret")], ["OK"; 2]);
    assert!(reply_text(&mut client, "INFO server").contains(&format!("tcp_port:{}\r\n", first.port())));
    assert!(reply_text(&mut client, "CLIENT TRACKING on BCAST").starts_with("ERR BCAST"));
    client.line("PSUBSCRIBE *").expect("a reply");
    reply_text(&mut admin, "SET key value");
    assert_eq!(admin.line("PUBLISH +switch-master forged").expect("a reply"), Value::Int(0));
    assert_eq!(text(&client.line("PING").expect("a reply").items()[0]), "pong");

    let second = free_addr();
    assert!(
        reply_text(&mut admin, &format!("CONFIG SET sentinel-port {}", node.resp_addr().port()))
            .starts_with("ERR")
    );
    assert_eq!(reply_text(&mut admin, &format!("CONFIG SET sentinel-port {}", second.port())), "OK");
    assert!(TcpStream::connect(first).is_err());
    let elsewhere = SocketAddr::from(([127, 0, 0, 2], second.port()));
    assert!(TcpStream::connect(elsewhere).is_err());
    assert_eq!(reply_text(&mut admin, "CONFIG SET bind \"127.0.0.1 127.0.0.2\""), "OK");
    let mut client = connect(elsewhere);
    reply_text(&mut client, "AUTH secret");
    let master = client.line("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").expect("a reply");
    assert_eq!(master.to_string(), format!("[\"127.0.0.2\" \"{}\"]", node.resp_addr().port()));
    assert_eq!(reply_text(&mut admin, "CONFIG SET sentinel-port 0"), "OK");
    assert!(TcpStream::connect(second).is_err());
}

#[test]
fn sentinels_name_each_other_and_announce_a_new_master() {
    let (cluster, addrs) = (Cluster::start_with(3, &[MODERATE_LEASE]), [(); 2].map(|()| free_addr()));
    // The third node has no such port.
    for (node, addr) in cluster.nodes.iter().zip(addrs) {
        assert_eq!(
            reply_text(&mut node.connect(), &format!("CONFIG SET sentinel-port {}", addr.port())),
            "OK"
        );
    }
    let ports = |client: &mut Client| -> Vec<String> {
        let others = client.line("SENTINEL SENTINELS mymaster").expect("a reply");
        others.items().iter().map(|fields| text(&fields.items()[5])).collect()
    };
    let (mut client, mut listener) = (connect(addrs[0]), connect(addrs[0]));
    cluster.await_that("it knows the other", || ports(&mut client) == [addrs[1].port().to_string()]);
    cluster
        .await_that("the usual port names usual ports", || ports(&mut cluster.nodes[0].connect()).len() == 2);
    // Only what StackExchange.Redis sends there makes the other nodes replicas.
    assert_eq!(client.line("SENTINEL REPLICAS mymaster").expect("a reply").to_string(), "[]");
    for line in [
        "SENTINEL MASTERS",
        "INFO replication",
        "INFO server",
        "PING",
        "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster",
    ] {
        assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    }
    // Of the nodes on a client's machine, the one with the lowest port is its master.
    let usual = [0, 1, 2].map(|at| cluster.nodes[at].resp_addr().port());
    let master = usual.into_iter().min().expect("a node");
    cluster.await_that("it names their usual ports", || {
        let replicas = client.line("SENTINEL REPLICAS mymaster").expect("a reply").to_string();
        usual.iter().all(|port| replicas.contains(&format!(r#""port" "{port}""#)) == (*port != master))
    });
    listener.line("SUBSCRIBE +switch-master").expect("a reply");
    signal(&cluster.nodes[1], "KILL");
    let expected = format!("mymaster 127.0.0.1 {} 127.0.0.1 {}", usual[1], usual[0].min(usual[2]));
    while text(&listener.recv().expect("a message").items()[2]) != expected {}
    assert_eq!(ports(&mut client), [""; 0]);
}

/// StackExchange.Redis takes every node in CLUSTER NODES for another master, and deals its commands among them, so HSET and
/// EXPIRE could change places. Without the right to INFO, it would take a node that answers SENTINEL for a sentinel.
#[test]
fn stackexchange_redis_finds_a_standalone_server() {
    let node = harness::node(&[]);
    let probes = ["CLUSTER NODES", "CLUSTER SLOTS", "CLUSTER SHARDS", "SENTINEL MASTERS"];
    let refused = |introduction: &str| {
        let mut client = node.connect();
        assert!(!client.line(introduction).expect("a reply").is_error(), "{introduction}");
        probes.map(|line| client.line(line).expect("a reply").is_error())
    };
    for introduction in [
        "CLIENT SETINFO lib-name SE.Redis",
        "CLIENT SETINFO LIB-NAME SE.Redis-aspnet-DC",
        "CLIENT SETNAME WEB01(SE.Redis-v2.6.66.47313)",
        "HELLO 3 SETNAME WEB01(SE.Redis-v2.8.16.12844)",
    ] {
        assert_eq!(refused(introduction), [true; 4], "{introduction}");
    }
    assert_eq!(refused("CLIENT SETINFO lib-name redis-py"), [false; 4]);
    assert_eq!(reply_text(&mut node.connect(), "CONFIG SET cluster-view cluster"), "OK");
    assert_eq!(refused("CLIENT SETINFO lib-name SE.Redis"), [false, false, false, true]);

    let (_node, addr) = self::node(&[]);
    let mut client = connect(addr);
    reply_text(&mut client, "CLIENT SETINFO lib-name SE.Redis");
    assert_eq!(client.line("SENTINEL MASTERS").expect("a reply").items().len(), 1);
}
