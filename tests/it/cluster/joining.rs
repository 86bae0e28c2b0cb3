//! Tests of how nodes join a cluster and come back to it: whom it lets in, and at which addresses.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use shoal::internals::cluster::link::{Connection, Identity, LinkError};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};

use tokio::io::AsyncWriteExt;

use crate::harness;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, cluster_port, member, member_with, signal};
use crate::harness::disk::Host;
use crate::harness::slow_way::{SlowWay, Speed};
use crate::scripting::scripts::pipeline;

/// Maximum time for a node to end.
const ENDS: Duration = Duration::from_secs(60);

fn write_keys(cluster: &Cluster) {
    let mut client = cluster.nodes[0].connect();
    for i in 0..200 {
        assert_eq!(client.line(&format!("SET k{i} {i}")).expect("a reply").to_string(), "+OK");
    }
}

fn assert_all_there(cluster: &Cluster) {
    for node in &cluster.nodes {
        let mut client = node.connect();
        for i in 0..200 {
            let reply = client.line(&format!("GET k{i}")).expect("a reply");
            assert_eq!(reply.text(), Some(i.to_string().as_bytes()), "k{i}: {reply}{}", cluster.logs());
        }
    }
}

/// Ends a node by a signal. Its directory is there until it is dropped.
fn stop(cluster: &mut Cluster, at: usize, name: &str) -> Server {
    let mut node = cluster.nodes.remove(at);
    signal(&node, name);
    node.wait(ENDS).expect("it ends");
    node
}

/// Starts a stopped node again, at another address.
fn start_elsewhere(stopped: &Server) -> Server {
    let addr = SocketAddr::from(([127, 0, 0, 2], stopped.resp_addr().port()));
    let mut again = harness::command();
    again.args(["--workers", "2"]);
    let cluster_port = cluster_port(stopped);
    Place { addr, cluster_port, dir: stopped.dir().to_owned() }
        .tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
    let node = Server::other(again, Some(addr), None).expect("it starts again");
    std::fs::write(node.dir().join("cluster-port"), cluster_port.to_string())
        .expect("its directory is there");
    node
}

/// The node that stayed has all the data, but no address of the others is right.
#[test]
fn nodes_that_move_together_find_the_one_that_stayed() {
    let mut cluster = Cluster::start(3);
    write_keys(&cluster);
    let first = stop(&mut cluster, 2, "TERM");
    cluster.settle(2);
    let second = stop(&mut cluster, 1, "TERM");
    cluster.nodes.extend([&first, &second].map(start_elsewhere));
    cluster.settle(3);
    assert_all_there(&cluster);
}

/// Of two nodes only one votes, and leads wherever it is. The other one finds it by the link that it opens.
#[test]
fn a_leader_that_moves_is_found() {
    let mut cluster = Cluster::start(2);
    write_keys(&cluster);
    let founder = stop(&mut cluster, 0, "KILL");
    cluster.nodes.push(start_elsewhere(&founder));
    cluster.settle(2);
    assert_all_there(&cluster);
}

/// A node that the leader cannot reach would never serve, so it must not be told that it has joined.
#[test]
fn a_node_that_cannot_be_reached_is_told_so() {
    let founder = member(None);
    let wrong = free_port().expect("a free port").to_string();
    let node = member_with(Some(&founder), &["--cluster-announce-bus-port", &wrong]);
    let why = format!("cannot be reached at 127.0.0.1:{wrong}");
    harness::eventually("it says why it may not join", || {
        let status = node.connect().line("CLUSTER STATUS").expect("a reply").to_string();
        status.contains("WAITING TO BE LET IN") && status.contains(&why)
    });
    let log = std::fs::read_to_string(node.dir().join("log")).expect("its log");
    assert!(log.contains(&why) && !log.contains("joined cluster"), "{log}");
}

/// Whether a program of this machine that knows nothing of a cluster but what a node tells everybody can open a
/// link to `node`.
fn admits_anybody(node: &Server, cluster: u64) -> bool {
    link(node, &stranger(cluster)).is_ok()
}

/// A node that knows no secret.
pub fn stranger(cluster: u64) -> Identity {
    Identity {
        cluster,
        node: 1,
        incarnation: 1,
        secret: Vec::new(),
        key: 0,
        is_open: true,
        password: Vec::new(),
        versions: shoal::internals::cluster::link::VERSIONS,
        tls: None,
    }
}

/// Performs the handshake with `node` as `me`.
pub fn link(node: &Server, me: &Identity) -> Result<(), LinkError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let address = SocketAddr::new(node.resp_addr().ip(), cluster_port(node));
    harness::eventually("it listens for nodes", || TcpStream::connect(address).is_ok());
    runtime.block_on(async {
        let mut stream = tokio::net::TcpStream::connect(address).await.expect("it listens");
        stream.write_all(b"D").await.expect("sent");
        Connection::open(stream, me, ENDS).await.map(drop)
    })
}

/// A program that can act as a node can read and change everything.
#[test]
fn a_password_keeps_other_programs_of_the_machine_out() {
    let alone = member_with(None, &["--requirepass", "secret"]);
    assert!(!admits_anybody(&alone, 0) && !admits_anybody(&alone, 5));
    // A node that knows the password may join.
    let joined = member_with(Some(&alone), &["--requirepass", "secret"]);
    // It ends connections that have logged in before it knew the users of its cluster.
    harness::eventually("it has joined", || {
        let mut client = joined.connect();
        ["AUTH secret", "SET k v"]
            .iter()
            .all(|line| client.line(line).is_ok_and(|reply| reply.to_string() == "+OK"))
    });

    // The nodes of a running cluster go on, and come back.
    let (mut cluster, mut stopped) = (Cluster::start(2), Vec::new());
    assert!(admits_anybody(&cluster.nodes[0], 0));
    let set = cluster.nodes[0].connect().line("ACL SETUSER default -debug").expect("a reply");
    assert_eq!(set.to_string(), "+OK");
    for _ in 0..2 {
        assert!(cluster.nodes.iter().all(|node| !admits_anybody(node, 0)));
        stopped.push(stop(&mut cluster, 0, "TERM"));
        cluster.nodes.push(start_elsewhere(&stopped[stopped.len() - 1]));
        cluster.settle(2);
    }
}

/// The leader must let a slow handshake finish, and not give it up for the next connection.
#[test]
fn a_slow_network_is_no_obstacle() {
    let port = free_port().expect("a free port");
    let way = SlowWay::to(port, &Speed::new(Duration::from_millis(20)));
    let founder = member(None);
    let (port, announced) = (port.to_string(), way.port.to_string());
    let node = harness::node(&[
        "--cluster-port",
        &port,
        "--cluster-announce-bus-port",
        &announced,
        "--join",
        &founder.resp_addr().to_string(),
    ]);
    let cluster = Cluster { nodes: vec![founder, node] };
    cluster.settle(2);
    way.cut();
    // The answer waits until both nodes know the user.
    let set = cluster.nodes[0].connect().line("ACL SETUSER bob on nopass").expect("a reply");
    assert_eq!(set.to_string(), "+OK", "{}", cluster.logs());
    cluster.settle(2);
}

/// Three new nodes that name each other. Each starts with a snapshot in which all keys have the value at its place, if any.
/// The snapshots are saved in this order, in different seconds.
fn start_together(values: [Option<&str>; 3]) -> Option<Vec<Host>> {
    let mut hosts = values.iter().map(|_| Host::new(&[])).collect::<Option<Vec<_>>>()?;
    let seeds = Vec::from_iter(hosts.iter().map(|host| host.place.addr.to_string())).join(" ");
    for (host, value) in hosts.iter_mut().zip(values) {
        if let Some(value) = value {
            let mut client = host.start();
            let second =
                |client: &mut Client| harness::text(&client.line("TIME").expect("a reply").items()[0]);
            let began = second(&mut client);
            harness::eventually("a second passes", || second(&mut client) != began);
            pipeline(&mut client, (0..200).map(|i| format!("SET k{i} {value}")));
            assert_eq!(pipeline(&mut client, ["CACHE SET jobs db=1", "SAVE"]), ["+OK", "+OK"]);
            host.kill();
        }
        host.args.extend(["--join".into(), seeds.clone()]);
    }
    hosts.iter_mut().for_each(Host::spawn);
    harness::eventually_within(ENDS, "all have joined", || hosts[0].sees_at_rest(3));
    Some(hosts)
}

/// Keys in an old log do not make their node the founder.
#[test]
fn a_backup_comes_before_a_log() {
    let (Some(logged), Some(saved)) = (Host::new(&["--appendonly", "yes", "--save", ""]), Host::new(&[]))
    else {
        return;
    };
    let mut hosts = [logged, saved];
    let seeds = Vec::from_iter(hosts.iter().map(|host| host.place.addr.to_string())).join(" ");
    assert_eq!(says(&mut hosts[0].start(), "SET k logged"), "+OK");
    hosts[0].stop();
    assert_eq!(pipeline(&mut hosts[1].start(), ["SET k saved", "SAVE"]), ["+OK", "+OK"]);
    hosts[1].kill();
    hosts.iter_mut().for_each(|host| host.args.extend(["--join".into(), seeds.clone()]));
    hosts.iter_mut().for_each(Host::spawn);
    harness::eventually_within(ENDS, "both have joined", || hosts[1].sees_at_rest(2));
    assert_eq!(says(&mut hosts[1].server().connect(), "GET k"), r#""saved""#);
}

mod long {
    use super::*;

    /// A node that restarts at another address must announce the new one. Otherwise two such restarts would lose all
    /// data, although one node keeps running.
    #[test]
    fn nodes_that_move_one_after_the_other_are_found() {
        let mut cluster = Cluster::start(3);
        write_keys(&cluster);
        let mut stopped = Vec::new();
        for _ in 0..3 {
            stopped.push(stop(&mut cluster, 0, "TERM"));
            cluster.nodes.push(start_elsewhere(&stopped[stopped.len() - 1]));
            cluster.settle(3);
        }
        assert!(!cluster.status().contains("127.0.0.1"), "{}", cluster.status());
        assert_all_there(&cluster);
    }

    /// The other nodes drop their keys, so the founder is chosen by its data and not by its identifier.
    #[test]
    fn nodes_that_start_together_restore_the_latest_backup() {
        let Some(hosts) = start_together([Some("older"), Some("later"), None]) else { return };
        let replies = pipeline(&mut hosts[2].server().connect(), ["DBSIZE", "GET k7", "CACHE LIST"]);
        assert_eq!(replies, [":200", r#""later""#, r#"["jobs"]"#]);
        let log = hosts[0].log();
        assert!(log.contains("drops its 200 keys") && log.contains("shoal restore --keep-existing"), "{log}");
        assert!(hosts[0].dir.join("dump.rdb.before-joining").exists());
    }

    /// Its cluster does not exist yet.
    #[test]
    fn a_node_that_waits_for_a_founder_is_not_said_to_be_cut_off() {
        const WARNING: &str = "this node is cut off";
        let lease = ["--cluster-lease-time", "2000"];
        let (Some(mut founder), Some(mut early)) = (Host::new(&lease), Host::new(&lease)) else { return };
        early.args.extend(["--join".into(), founder.place.addr.to_string()]);
        early.spawn();
        let ping = || says(&mut early.server().connect(), "PING");
        harness::eventually_within(ENDS, "it fails health checks", || ping().starts_with("-CLUSTERDOWN"));
        founder.spawn();
        harness::eventually_within(ENDS, "it has joined", || ping() == "+PONG");
        assert!(!early.log().contains(WARNING), "{}", early.log());
        founder.kill();
        harness::eventually_within(ENDS, "it is cut off", || early.log().contains(WARNING));
    }
}
