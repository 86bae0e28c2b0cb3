//! Behaviour of a cluster while most of its nodes are down, and the remedies available to administrators.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, Value};

use crate::harness;
use crate::harness::cluster::{Cluster, cluster_port, key_at, member_with, signal};

/// Maximum waiting time for an expected state.
const PATIENCE: Duration = Duration::from_secs(60);

/// Sends one request over a new connection.
fn await_reply(addr: SocketAddr, request: &str) -> String {
    let mut client = Client::connect(addr).expect("it listens");
    client.send_raw(format!("{request}\r\n").as_bytes()).expect("sent");
    let answer = client.recv_within(PATIENCE).expect("the connection stays");
    answer.unwrap_or_else(|| panic!("no answer to {request}")).to_string()
}

/// Repeats a request until its reply is as expected.
fn eventually(addr: SocketAddr, request: &str, is_it: impl Fn(&str) -> bool) -> String {
    let until = Instant::now() + PATIENCE;
    loop {
        let answer = await_reply(addr, request);
        if is_it(&answer) {
            return answer;
        }
        assert!(Instant::now() < until, "{request}: {answer}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// The reply comes while the replica is still in sync, as the witness keeps what that lacks.
#[test]
fn a_witness_keeps_writes_for_a_silent_replica() {
    let lease = ["--cluster-lease-time", "5000"];
    let cluster = Cluster::start_with(2, &lease);
    let _witness = member_with(Some(&cluster.nodes[0]), &[lease, ["--witness", "yes"]].concat());
    harness::eventually("all keep hints", || cluster.status().contains("hint holders: 3"));
    let key = harness::cluster::key_at(&cluster.nodes[0], "k");
    signal(&cluster.nodes[1], "STOP");
    assert_eq!(cluster.nodes[0].connect().call(&["SET", &key, "v"]).expect("a reply").to_string(), "+OK");
    assert_eq!(harness::cluster::holders(&cluster.nodes[0], &key).len(), 2, "{}", cluster.logs());
}

/// A witness serves no keys, but PUBLISH must reach it too.
#[test]
fn subscribers_at_a_witness_hear_the_messages_of_all_nodes_once() {
    let mut cluster = Cluster::start(2);
    cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &["--witness", "yes"]));
    let mut subscriber = cluster.nodes[2].connect();
    subscriber.line("SUBSCRIBE news").expect("a reply");
    for node in &cluster.nodes {
        let (addr, text) = (node.resp_addr(), node.resp_addr().port().to_string());
        let mut hear = || subscriber.recv_within(Duration::from_millis(100)).expect("it stays open");
        // The witness may not have reached that node yet.
        harness::eventually_within(PATIENCE, "a message arrives", || {
            await_reply(addr, &format!("PUBLISH news early{text}"));
            std::iter::from_fn(&mut hear).any(|message| message.to_string().contains(&format!("early{text}")))
        });
        for word in ["first", "second"] {
            await_reply(addr, &format!("PUBLISH news {word}"));
        }
        let heard =
            std::iter::repeat_with(|| harness::text(&subscriber.recv().expect("a message").items()[2]));
        assert_eq!(
            Vec::from_iter(heard.filter(|text| !text.starts_with("early")).take(2)),
            ["first", "second"]
        );
    }
}

/// A request for many keys may be in progress when their node fails. It must go on even if different nodes serve the
/// keys afterwards, and one of them is the requesting node.
#[test]
fn requests_for_many_keys_go_on_at_those_who_take_over() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.nodes.remove(1);
    let keys: Vec<String> = (0..30).map(|i| format!("k{i}")).collect();
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} v")).collect();
    assert_eq!(await_reply(cluster.nodes[0].resp_addr(), &format!("MSET {}", pairs.join(" "))), "+OK");
    let begun = AtomicUsize::new(0);
    thread::scope(|scope| {
        for at in 0..24 {
            let (node, mut keys, begun) = (&cluster.nodes[at % 2], keys.clone(), &begun);
            scope.spawn(move || {
                let (mut rng, mut client) = (fastrand::Rng::with_seed(at as u64), node.connect());
                for _ in 0..300 {
                    rng.shuffle(&mut keys);
                    client.send_raw(format!("MGET {}\r\n", keys.join(" ")).as_bytes()).expect("sent");
                    begun.fetch_add(1, Ordering::Relaxed);
                    let found = client.recv_within(PATIENCE).expect("it stays open").expect("an answer");
                    assert_eq!(found.items().len(), keys.len(), "{found}");
                }
            });
        }
        harness::eventually("all have begun", || begun.load(Ordering::Relaxed) > 500);
        signal(&victim, "KILL");
    });
}

/// A cluster without nodes would not tell the operator that all `join` addresses are unreachable.
#[test]
fn node_without_a_cluster_reports_the_addresses_it_tries() {
    let nobody = format!("127.0.0.1:{}", free_port().expect("a free port"));
    let port = free_port().expect("a free port").to_string();
    let node = member_with(None, &["--join", &nobody, "--cluster-port", &port]);
    let status = eventually(node.resp_addr(), "CLUSTER STATUS", |status| status.contains("refused"));
    assert!(
        status.contains("WAITING TO BE LET IN") && status.contains(&format!("It asks {nobody}")),
        "{status}"
    );
    assert!(await_reply(node.resp_addr(), "CLUSTER INFO").contains("cluster_state:fail"));
    let log = std::fs::read_to_string(node.dir().join("log")).expect("its log");
    assert!(log.contains(&format!("cannot join by {nobody}")), "{log}");
    assert!(log.contains(&format!("nor does {nobody} answer")), "{log}");
}

/// Such a node waits for ever, so its log must give the reason.
#[test]
fn node_that_is_told_to_join_itself_says_so() {
    let port = free_port().expect("a free port").to_string();
    let node = member_with(None, &["--join", &format!("127.0.0.1:1@{port}"), "--cluster-port", &port]);
    eventually(node.resp_addr(), "CLUSTER STATUS", |status| status.contains("names only this node itself"));
}

/// More copies than there are nodes are accepted, but with a warning.
#[test]
fn copies_that_no_node_can_hold_are_missed_aloud() {
    let cluster = Cluster::start(2);
    let addr = cluster.nodes[0].resp_addr();
    let reply = await_reply(addr, "CLUSTER COPIES 3");
    assert_eq!(reply, "+OK, but only 2 nodes can hold copies until more join or come back");
    let missing =
        "3 copies are wanted of each partition, but only 2 of the nodes can hold any: 256 are missing";
    eventually(addr, "CLUSTER STATUS", |status| status.contains(missing));
    let until = Instant::now() + PATIENCE;
    while !cluster.logs().contains("3 copies are wanted of each partition, but only 2 nodes can hold any") {
        assert!(Instant::now() < until, "{}", cluster.logs());
        thread::sleep(Duration::from_millis(20));
    }
    // Logs also identify a node by its address.
    assert!(cluster.logs().contains(&format!("({})", cluster.nodes[1].resp_addr())), "{}", cluster.logs());
}

/// A node that has lost its directory returns with a new name. The old member goes by itself, and FORGET with their
/// address does not take the new one instead.
#[test]
fn node_without_its_directory_replaces_its_former_member() {
    let mut cluster = Cluster::start(3);
    let addr = cluster.nodes[0].resp_addr();
    let mut gone = cluster.nodes.remove(2);
    signal(&gone, "KILL");
    gone.wait(PATIENCE).expect("it ends");
    eventually(addr, "CLUSTER STATUS", |status| {
        status.contains("holds nothing any more; if it does not come back")
    });
    let (place, dir) = (gone.resp_addr(), gone.dir().join("new"));
    std::fs::create_dir_all(&dir).expect("a directory");
    let mut again = harness::command();
    again.args(["--workers", "2", "--join", &addr.to_string()]);
    Place { addr: place, cluster_port: cluster_port(&gone), dir }
        .tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
    let again = Server::other(again, Some(place), None).expect("it starts again");
    eventually(addr, "CLUSTER STATUS", |status| !status.contains("DOWN") && !status.contains("not reached"));
    assert!(await_reply(addr, &format!("CLUSTER FORGET {place}")).starts_with("-ERR that node is up"));
    cluster.nodes.push(again);
    cluster.settle(3);
}

mod long {
    use super::*;

    /// Two of three nodes fail at once. The survivor must answer all requests in time, including CLUSTER STATUS, and report the
    /// outage. When one node returns, the partitions that only the other has must not keep the rest from being copied.
    #[test]
    fn lone_survivor_reports_outage_and_recovers() {
        let mut cluster = Cluster::start(3);
        let addr = cluster.nodes[0].resp_addr();
        let mut client = cluster.nodes[0].connect();
        for i in 0..100 {
            assert_eq!(client.line(&format!("SET k{i} {i}")).expect("a reply").to_string(), "+OK");
        }
        let mut gone = cluster.nodes.split_off(1);
        gone.iter().for_each(|node| signal(node, "KILL"));
        for node in &mut gone {
            node.wait(PATIENCE).expect("it ends");
        }

        // Every request gets a reply, whether it was sent before or after the failure was detected.
        let many: Vec<String> = (0..100).map(|i| format!("k{i}")).collect();
        let requests: Vec<String> =
            ["SET k1 v", "GET k2", "DBSIZE", "KEYS *", "MSET k1 a k2 b k3 c k4 d", "WATCH k1 k2"]
                .into_iter()
                .chain([
                    "PUBLISH c m",
                    "SCRIPT LOAD return",
                    "FLUSHALL",
                    "RANDOMKEY",
                    "CONFIG SET requirepass \"\"",
                ])
                .map(String::from)
                .chain([format!("MGET {}", many.join(" "))])
                .collect();
        let asked = requests
            .iter()
            .cycle()
            .take(2 * requests.len())
            .cloned()
            .map(|request| thread::spawn(move || await_reply(addr, &request)));
        let asked: Vec<_> = asked.collect();
        let status = eventually(addr, "CLUSTER STATUS", |status| {
            status.contains("NO LEASE") && status.matches("not reached: node ").count() == 2
        });
        assert_eq!(status.matches("  unreached ").count(), 2, "{status}");
        assert!(await_reply(addr, "CLUSTER INFO").contains("cluster_state:fail"));
        assert!(await_reply(addr, "CLUSTER NODES").contains(",fail? "));
        eventually(addr, "INFO replication", |info| info.contains("connected_slaves:0"));
        asked.into_iter().for_each(|asked| assert!(!asked.join().expect("answered").is_empty()));
        let refused = eventually(addr, "GET k1", |answer| answer.starts_with('-'));
        assert!(
            refused.starts_with("-CLUSTERDOWN") && refused.contains("cannot reach a leader"),
            "{refused}"
        );

        // One node returns: all data of the survivor is served again and copied to it.
        let back = &gone[0];
        let place =
            Place { addr: back.resp_addr(), cluster_port: cluster_port(back), dir: back.dir().to_owned() };
        let mut again = harness::command();
        again.args(["--workers", "2"]);
        place.tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
        let back = Server::other(again, Some(place.addr), None).expect("it starts again");
        let lost = gone[1].resp_addr();
        let status = eventually(addr, "CLUSTER STATUS", |status| {
            status.contains("served by nobody, as all copies are at")
        });
        assert!(!status.contains("NO LEASE") && status.contains(&format!("({lost})")), "{status}");
        assert!(await_reply(addr, "CLUSTER INFO").contains("cluster_state:fail"));
        let refused = await_reply(addr, &format!("CLUSTER FORGET {lost}"));
        assert!(refused.contains("only copy of some partitions"), "{refused}");
        assert_eq!(await_reply(addr, &format!("CLUSTER FORGET {lost} FORCE")), "+OK");
        eventually(addr, "CLUSTER STATUS", |status| {
            status.contains(" 0 with fewer, 0 moving or being copied, 0 that nobody serves")
                && !status.contains(&lost.to_string())
        });
        assert!(await_reply(addr, "CLUSTER INFO").contains("cluster_state:ok"));
        for node in [addr, back.resp_addr()] {
            let mut client = Client::connect(node).expect("it listens");
            for i in 0..100 {
                assert_eq!(client.line(&format!("SET k{i} again")).expect("a reply").to_string(), "+OK");
            }
            assert_eq!(client.line("DBSIZE").expect("a reply"), Value::Int(100));
        }
    }

    /// If the error took the place of what is left of an earlier reply, a client would read it as part of a value.
    #[test]
    fn an_error_does_not_end_up_in_a_value() {
        let cluster = Cluster::start(3);
        let node = &cluster.nodes[0];
        let (big, other) = (key_at(node, "big"), key_at(node, "other"));
        let value = "v".repeat(32 << 20);
        assert_eq!(node.connect().call(&["SET", &big, &value]).expect("a reply").to_string(), "+OK");
        let mut stream = harness::raw(node.resp_addr());
        stream.write_all(&encode(&["GET", &big])).expect("sent");
        // The node has sent as much as the sockets take.
        let mut got = vec![0; 16];
        stream.read_exact(&mut got).expect("the start of the value");
        cluster.nodes[1..].iter().for_each(|node| signal(node, "STOP"));
        stream.write_all(&encode(&["SET", &other, "x"])).expect("sent");
        // On a busy machine the lease may end before the write begins. Then the node answers CLUSTERDOWN and keeps the
        // connection.
        stream.write_all(&encode(&["QUIT"])).expect("sent");
        thread::sleep(Duration::from_millis(200));
        let end = stream.read_to_end(&mut got);
        cluster.nodes[1..].iter().for_each(|node| signal(node, "CONT"));
        end.expect("the value, an error, the end");
        let reply = format!("${}\r\n{value}\r\n", value.len());
        let rest = got.strip_prefix(reply.as_bytes()).expect("the whole value");
        assert!(rest.starts_with(b"-") && rest.ends_with(b"\r\n"), "{}", String::from_utf8_lossy(rest));
    }
}
