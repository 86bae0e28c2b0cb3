//! Clusters in which this release meets the previous one. `SHOAL_PREVIOUS` is the path of that release's binary;
//! `make test-upgrade` builds it.

mod under_load;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use shoal_testkit::server::{Place, free_port};
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, TempDir, Value};

use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, SETTLES, key_at, signal};
use crate::harness::{BINARY, eventually, text};
use crate::requests::contention::load::Load;
use crate::scripting::scripts::pipeline;

const PERSISTENT: &[&str] = &["--save", "1 1", "--appendonly", "yes"];
const SPREAD: &[&str] = &["--region-auto", "no"];

/// The ports and the directory of a node, which both releases use.
struct Seat {
    place: Place,
    memcached: SocketAddr,
    admin: SocketAddr,
    _dir: TempDir,
    /// Odd from just before the node is stopped until its successor runs.
    changes: AtomicU64,
}

impl Seat {
    fn new() -> Seat {
        let dir = TempDir::new().expect("a directory");
        let place = Place::new(dir.to_path_buf()).expect("free ports");
        let [memcached, admin] =
            [(); 2].map(|()| SocketAddr::new(place.addr.ip(), free_port().expect("a free port")));
        Seat { place, memcached, admin, _dir: dir, changes: AtomicU64::new(0) }
    }

    fn start(&self, binary: &Path, seed: &Seat) -> Server {
        self.start_with(binary, seed, PERSISTENT)
    }

    /// Starts a node, and waits until it has loaded its files.
    fn start_with(&self, binary: &Path, seed: &Seat, directives: &[&str]) -> Server {
        let mut command = Command::new(binary);
        self.place.tell(&mut command);
        command.args(["--workers", "2", "--memcached-port", &self.memcached.port().to_string()]);
        command.args(["--admin-port", &self.admin.port().to_string(), "--cluster-lease-time", "2000"]);
        command.args(directives);
        if seed.place.addr != self.place.addr {
            command.args(["--join", &seed.place.addr.to_string()]);
        }
        let node =
            Server::other(command, Some(self.place.addr), Some(self.memcached)).expect("the node starts");
        eventually("it has loaded its files", || {
            text(&node.connect().line("INFO persistence").expect("a reply")).contains("\nloading:0")
        });
        node
    }

    /// Whether `/health/safe` says that the next node may stop.
    fn is_safe(&self) -> io::Result<bool> {
        let (mut stream, mut response) = (TcpStream::connect(self.admin)?, String::new());
        stream.set_read_timeout(Some(SETTLES))?;
        stream.write_all(b"GET /health/safe HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut response)?;
        Ok(response.starts_with("HTTP/1.1 200"))
    }
}

/// A settled cluster of these `binaries`, and its seats, which must outlive it.
fn mixed(binaries: [&Path; 3], directives: &[&str]) -> ([Seat; 3], Cluster) {
    let seats = [(); 3].map(|()| Seat::new());
    let start = |(seat, binary): (&Seat, &Path)| seat.start_with(binary, &seats[0], directives);
    let cluster = Cluster { nodes: seats.iter().zip(binaries).map(start).collect() };
    cluster.settle(3);
    (seats, cluster)
}

/// Stops the clients, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn number(reply: &Value) -> i64 {
    reply.int().or_else(|| text(reply).parse().ok()).unwrap_or(0)
}

/// The binary of the previous release.
fn previous() -> Option<PathBuf> {
    let Some(path) = std::env::var_os("SHOAL_PREVIOUS") else {
        shoal_testkit::missing("SHOAL_PREVIOUS");
        return None;
    };
    Some(std::fs::canonicalize(path).expect("SHOAL_PREVIOUS names a file"))
}

#[test]
fn both_releases_share_warm_mode() {
    let Some(previous) = previous() else { return };
    let Ok(upstream) = Server::redis(&[]) else { return shoal_testkit::missing("redis-server") };
    let (_seats, cluster) = mixed([&previous, Path::new(BINARY), &previous], PERSISTENT);
    let says = |server: &Server, line: &str| server.connect().line(line).expect("a reply").to_string();
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    // The cluster keeps the default of its founder, so that all nodes treat writes alike.
    let [theirs, ours] = [old, new].map(|node| says(node, "CONFIG GET upstream-writes"));
    assert_eq!(ours, theirs);
    let list = format!("CONFIG SET upstream-timeout 8000 upstream \"redis {}\"", upstream.resp_addr());
    for line in ["CONFIG SET upstream-writes COPY", "CONFIG SET upstream-writes remove", &list] {
        assert_eq!(says(new, line), "+OK", "{line}");
    }
    let [a, b, timed] = [(old, "a"), (new, "b"), (new, "timed")].map(|(node, name)| key_at(node, name));
    assert_eq!(says(&upstream, &format!("MSET {a} 1 {b} 2 {timed} 3")), "+OK");
    assert_eq!(says(&upstream, "ACL SETUSER default -del -unlink"), "+OK");
    assert_eq!(says(new, &format!("RENAME {a} {b}")), "+OK");
    assert_eq!(says(old, &format!("RENAME {b} {a}")), "+OK");
    assert_eq!(says(old, &format!("EXPIRE {timed} 1000")), ":1");
    // The older nodes inherit the removal that the server has refused.
    signal(new, "KILL");
    let get = format!("MGET {a} {b} {timed}");
    cluster.await_that("they take over", || !says(old, &get).starts_with('-'));
    assert_eq!(says(old, &get), r#"["1" nil "3"]"#);
    assert_eq!(says(&upstream, "ACL SETUSER default +@all"), "+OK");
    eventually("they make it up", || says(&upstream, &get) == r#"[nil nil "3"]"#);
}

#[test]
fn searches_are_complete_and_ranked_during_an_upgrade() {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let mut cluster = Cluster { nodes: seats.iter().map(|seat| seat.start(&previous, &seats[0])).collect() };
    cluster.settle(3);
    let says = |server: &Server, line: &str| server.connect().line(line).expect("a reply").to_string();
    assert_eq!(says(&cluster.nodes[0], "FT.CREATE notes SCHEMA t TEXT"), "+OK");
    for number in 0..200 {
        says(&cluster.nodes[0], &format!("HSET {number} t '{}'", "socks ".repeat(1 + number)));
    }
    for (at, seat) in seats.iter().enumerate() {
        for node in &cluster.nodes {
            assert_eq!(
                says(node, "FT.SEARCH notes socks RETURN 1 none LIMIT 150 2"),
                r#"[:200 "49" [] "48" []]"#
            );
        }
        signal(&cluster.nodes[at], "TERM");
        assert!(cluster.nodes[at].wait(SETTLES).expect("the node stops").success());
        cluster.nodes[at] = seat.start(Path::new(BINARY), &seats[0]);
        cluster.settle(3);
    }
    assert_eq!(says(&cluster.nodes[0], "FT.SEARCH notes sock NOCONTENT LIMIT 0 2"), r#"[:200 "199" "198"]"#);
}

/// The older nodes report each client that asks them for the slots, and have no `cluster-client-port`.
#[test]
fn listings_are_complete_beside_nodes_that_guess_at_their_clients() {
    const KEYS: usize = 3000;
    let Some(previous) = previous() else { return };
    let (seats, port) = ([(); 3].map(|()| Seat::new()), free_port().expect("a free port").to_string());
    let nodes = vec![
        seats[0].start_with(&previous, &seats[0], &[]),
        seats[1].start_with(Path::new(BINARY), &seats[0], &["--cluster-client-port", &port]),
        seats[2].start_with(&previous, &seats[0], &[]),
    ];
    let cluster = Cluster { nodes };
    cluster.settle(3);
    let [mut asker, mut new, mut old] = [0, 1, 2].map(|at| cluster.nodes[at].connect());
    assert_eq!(pipeline(&mut new, (0..KEYS).map(|number| format!("SET k{number} 1"))), ["+OK"; KEYS]);
    for client in [&mut asker, &mut new] {
        assert_eq!(pipeline(client, ["CLIENT SETINFO LIB-NAME redis-py"]), ["+OK"]);
    }
    assert!(asker.line("CLUSTER SLOTS").expect("a reply").items().len() >= 3);
    assert_eq!(new.line("CLUSTER SLOTS").expect("a reply").items().len(), 1);
    for client in [&mut new, &mut old] {
        let (mut cursor, mut count) = ("0".to_string(), 0);
        for _ in 0..KEYS {
            let reply = client.line(&format!("SCAN {cursor}")).expect("a reply");
            (cursor, count) = (text(&reply.items()[0]), count + reply.items()[1].items().len());
            if cursor == "0" {
                break;
            }
        }
        assert_eq!((cursor.as_str(), count), ("0", KEYS));
    }
}

/// A node of each release returns with an outdated log. All nodes have all partitions, so each can serve what it was sent.
#[test]
fn both_releases_catch_each_other_up() {
    const KEYS: usize = 1000;
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let binaries = [&previous, Path::new(BINARY), &previous];
    let start =
        |at: usize| seats[at].start_with(binaries[at], &seats[0], &["--appendonly", "yes", "--copies", "3"]);
    let mut cluster = Cluster { nodes: (0..3).map(start).collect() };
    let await_copies = |cluster: &Cluster| {
        cluster.await_that("all have their copies", || {
            let status = cluster.status();
            status.contains("(3 possible now); 0 with fewer") && status.contains("left to do: nothing")
        });
    };
    await_copies(&cluster);
    let mut client = cluster.nodes[0].connect();
    let for_all = |line: &'static str| (0..KEYS).map(move |n| line.replace('#', &n.to_string()));
    // It is long enough for a patch, which only the newer release knows.
    pipeline(&mut client, (0..2 * KEYS).map(|n| format!("RPUSH long {n:01000}")));
    for at in [1, 2] {
        assert_eq!(pipeline(&mut client, for_all("MSET {#}changed old {#}deleted old")), ["+OK"; KEYS]);
        signal(&cluster.nodes[at], "KILL");
        cluster.nodes[at].wait(SETTLES).expect("the node ends");
        cluster.await_that("it is down", || cluster.status().contains("DOWN"));
        assert_eq!(pipeline(&mut client, for_all("SET {#}changed new")), ["+OK"; KEYS]);
        assert_eq!(pipeline(&mut client, for_all("DEL {#}deleted")), [":1"; KEYS]);
        assert_eq!(pipeline(&mut client, [format!("LSET long 700 changed{at}")]), ["+OK"]);
        cluster.nodes[at] = start(at);
        await_copies(&cluster);

        let mut returned = cluster.nodes[at].connect();
        let order =
            format!("CLUSTER MOVE 0-16383 {}", text(&returned.line("CLUSTER MYID").expect("a reply")));
        cluster.await_that(&order, || pipeline(&mut client, [&order]) == ["+OK"]);
        cluster.await_that("it serves all", || info(&mut returned, "shoal_partitions_served") == 256);
        assert_eq!(pipeline(&mut returned, for_all("MGET {#}changed {#}deleted")), [r#"["new" nil]"#; KEYS]);
        let long = pipeline(&mut returned, ["LLEN long", "LINDEX long 700"]);
        assert_eq!(long, [format!(":{}", 2 * KEYS), format!(r#""changed{at}""#)]);
    }
    // The newer node was the primary of all partitions when the older one returned.
    assert!(info(&mut cluster.nodes[1].connect(), "shoal_catch_ups") >= 256, "{}", cluster.logs());
}

#[test]
fn a_gateway_of_the_previous_release_serves_through_an_upgrade() {
    let Some(previous) = previous() else { return };
    let seats = [(); 4].map(|()| Seat::new());
    let mut cluster =
        Cluster { nodes: seats[..3].iter().map(|seat| seat.start(&previous, &seats[0])).collect() };
    cluster.settle(3);
    let gateway = seats[3].start_with(&previous, &seats[0], &["--gateway", "yes"]);
    let mut client = gateway.connect();
    for (at, seat) in seats[..3].iter().enumerate() {
        signal(&cluster.nodes[at], "TERM");
        assert!(cluster.nodes[at].wait(SETTLES).expect("the node stops").success());
        cluster.nodes[at] = seat.start(Path::new(BINARY), &seats[0]);
        cluster.settle(3);
        let counts = pipeline(&mut client, (0..100).map(|n| format!("INCR key{n}")));
        assert_eq!(counts, vec![format!(":{}", at + 1); 100], "{}", cluster.logs());
    }
}

#[test]
fn a_monitor_sees_the_previous_release_and_a_pause_is_refused_until_that_is_gone() {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let mut cluster = Cluster {
        nodes: vec![seats[0].start(Path::new(BINARY), &seats[0]), seats[1].start(&previous, &seats[0])],
    };
    cluster.settle(2);
    let mut gateway = seats[2].start_with(&previous, &seats[0], &["--gateway", "yes"]);
    let (mut admin, mut monitor) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    assert_eq!(pipeline(&mut gateway.connect(), ["SET key 0"]), ["+OK"]);
    assert_eq!(pipeline(&mut monitor, ["MONITOR"]), ["+OK"]);
    for (count, node) in [&cluster.nodes[1], &gateway].into_iter().enumerate() {
        assert_eq!(pipeline(&mut node.connect(), [format!("SET key {count}")]), ["+OK"]);
        let line = text(&monitor.recv().expect("a line"));
        assert!(line.ends_with(&format!("] \"SET\" \"key\" \"{count}\"")), "{line}");
    }
    let mut pause = || pipeline(&mut admin, ["CLIENT PAUSE 600000 WRITE"]).remove(0);
    assert!(pause().contains("earlier release"));
    signal(&cluster.nodes[1], "TERM");
    assert!(cluster.nodes[1].wait(SETTLES).expect("the node stops").success());
    cluster.nodes[1] = seats[1].start(Path::new(BINARY), &seats[0]);
    cluster.settle(2);
    assert_eq!(pipeline(&mut gateway.connect(), ["INCR key"]), [":2"]);
    assert!(pause().contains("earlier release"));
    signal(&gateway, "TERM");
    gateway.wait(SETTLES).expect("the gateway stops");
    eventually("the pause is accepted", || pause() == "+OK");
}

#[test]
fn both_releases_watch_several_keys_for_each_other() {
    let Some(previous) = previous() else { return };
    let seats = [(); 2].map(|()| Seat::new());
    let binaries = [&previous, Path::new(BINARY)];
    let nodes = seats.iter().zip(binaries).map(|(seat, binary)| seat.start(binary, &seats[0])).collect();
    let cluster = Cluster { nodes };
    cluster.settle(2);
    for (node, other) in cluster.nodes.iter().zip(cluster.nodes.iter().rev()) {
        let tag = key_at(other, "tag");
        let keys = [format!("{{{tag}}}a"), format!("{{{tag}}}b"), key_at(other, "c"), key_at(node, "d")];
        for watched in [&keys[..2], &keys] {
            for changed in keys.iter().chain([&tag]) {
                let mut client = node.connect();
                let mut says = |line: &str| client.line(line).expect("a reply").to_string();
                assert_eq!(says(&format!("WATCH {}", watched.join(" "))), "+OK");
                assert!(other.connect().call(&["INCR", changed]).expect("a reply").int().is_some());
                let [_, _, reply] = ["MULTI", &format!("SET {tag} 1"), "EXEC"].map(says);
                assert_eq!(reply == "[+OK]", !watched.contains(changed), "{watched:?} {changed}: {reply}");
            }
        }
    }
}

/// A node of each release makes a database unsharded, and one of the other spreads it again.
#[test]
fn both_releases_find_all_keys_when_the_sharding_changes() {
    const KEYS: usize = 200;
    let Some(previous) = previous() else { return };
    let seats = [(); 2].map(|()| Seat::new());
    let nodes = vec![seats[0].start(Path::new(BINARY), &seats[0]), seats[1].start(&previous, &seats[0])];
    let cluster = Cluster { nodes };
    cluster.settle(2);
    let mut clients = [0, 1].map(|at| cluster.nodes[at].connect());
    // Unlike that of database 0, its home depends on the rule for homes.
    clients.iter_mut().for_each(|client| assert_eq!(pipeline(client, ["SELECT 3"]), ["+OK"]));
    let mut count = 0;
    for (at, sharded) in [(0, "no"), (1, "yes"), (1, "no"), (0, "yes")] {
        assert_eq!(pipeline(&mut clients[at], [format!("CONFIG SET sharded {sharded}")]), ["+OK"]);
        for client in &mut clients {
            count += 1;
            let counts = pipeline(client, (0..KEYS).map(|n| format!("INCR key{n}")));
            assert_eq!(counts, vec![format!(":{count}"); KEYS], "{}", cluster.logs());
        }
        let serving = clients.each_mut().map(|client| info(client, "shoal_keys_served"));
        assert_eq!(serving.contains(&0), sharded == "no", "{serving:?}");
    }
}

#[test]
fn both_releases_agree_on_the_eviction_policy() {
    let Some(previous) = previous() else { return };
    let (_seats, cluster) = mixed([Path::new(BINARY), Path::new(BINARY), &previous], PERSISTENT);
    for (at, policy) in
        [(0, "allkeys-adaptive"), (2, "volatile-lrm"), (1, "volatile-lru"), (2, "allkeys-lrm")]
    {
        let reply = cluster.nodes[at].connect().call(&["CONFIG", "SET", "maxmemory-policy", policy]);
        assert_eq!(reply.expect("a reply").to_string(), "+OK");
        for node in &cluster.nodes {
            let own =
                || text(&node.connect().line("CONFIG GET maxmemory-policy").expect("a reply").items()[1]);
            cluster.await_that(policy, || own() == policy);
        }
    }
}

#[test]
fn a_small_database_is_gathered_once_the_previous_release_is_gone() {
    let Some(previous) = previous() else { return };
    let (seats, mut cluster) =
        mixed([Path::new(BINARY), &previous, Path::new(BINARY)], &["--loglevel", "debug"]);
    let (mut client, mut jobs) = (cluster.nodes[0].connect(), 0);
    let mut work = || {
        let replies =
            pipeline(&mut client, ["MULTI", "SADD queues mail", "INCR processed", "EXEC"].repeat(20));
        assert_eq!(replies.iter().find(|reply| reply.starts_with('-')), None);
        jobs += 20;
    };
    cluster.await_that("it is turned down", || {
        (0..10).for_each(|_| work());
        cluster.logs().contains("is not made: a node of 0.4.0")
    });
    signal(&cluster.nodes[1], "TERM");
    assert!(cluster.nodes[1].wait(SETTLES).expect("the node stops").success());
    cluster.nodes[1] = seats[1].start_with(Path::new(BINARY), &seats[0], &[]);
    cluster.await_that("it is gathered", || {
        (0..10).for_each(|_| work());
        cluster.status().contains("database 0 lies on node")
    });
    assert_eq!(number(&cluster.nodes[1].connect().line("GET processed").expect("a reply")), jobs);
}

/// Every further command of a script had the partitions of the older node swapped or flushed once more.
#[test]
fn a_script_swaps_and_flushes_the_keys_of_an_older_node_once() {
    let Some(previous) = previous() else { return };
    let seats = [(); 2].map(|()| Seat::new());
    let nodes = vec![seats[0].start(Path::new(BINARY), &seats[0]), seats[1].start(&previous, &seats[0])];
    let cluster = Cluster { nodes };
    cluster.settle(2);
    let mut client = cluster.nodes[0].connect();
    let fill = "for i = 1, 30 do redis.call('incr', 'k' .. i) end";
    for (line, reply) in [
        (format!("EVAL \"{fill} return 1\" 0"), ":1"),
        ("EVAL \"redis.call('swapdb', 0, 1) return #redis.call('keys', '*')\" 0".into(), ":0"),
        ("DBSIZE".into(), ":0"),
        ("SELECT 1".into(), "+OK"),
        ("DBSIZE".into(), ":30"),
        (format!("EVAL \"redis.call('flushdb') {fill} return redis.call('dbsize')\" 0"), ":30"),
        ("DBSIZE".into(), ":30"),
        ("EVAL \"return redis.call('del', unpack(redis.call('keys', 'k1?')))\" 0".into(), ":10"),
        ("DBSIZE".into(), ":20"),
    ] {
        assert_eq!(client.line(&line).expect("a reply").to_string(), reply, "{line}");
    }
}

#[test]
fn hot_keys_count_exactly_through_a_rolling_upgrade() {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let mut cluster = Cluster { nodes: seats.iter().map(|seat| seat.start(&previous, &seats[0])).collect() };
    cluster.settle(3);
    for (at, seat) in seats.iter().enumerate() {
        let load = Load::start(&cluster, &format!("hot{at}"));
        load.expect_end_of(&cluster.nodes[at]);
        signal(&cluster.nodes[at], "TERM");
        assert!(cluster.nodes[at].wait(SETTLES).expect("the node stops").success());
        cluster.nodes[at] = seat.start(Path::new(BINARY), &seats[0]);
        cluster.settle(3);
        if at == seats.len() - 1 {
            load.await_ordered(&cluster);
        }
        load.stop(&cluster).assert_exact(&cluster);
    }
}

/// Partitions move with every stop, so the snapshots from before the upgrade soon lack keys of their nodes.
#[test]
fn what_was_saved_before_an_upgrade_outlasts_the_death_of_all_nodes() {
    const KEYS: usize = 1000;
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let start = |seat: &Seat, binary: &Path| seat.start_with(binary, &seats[0], &["--save", "900 1"]);
    let mut cluster = Cluster { nodes: seats.iter().map(|seat| start(seat, &previous)).collect() };
    cluster.settle(3);
    let (mut client, keys) = (cluster.nodes[0].connect(), (0..KEYS).map(|n| format!(" key:{n}")));
    let pairs: String = keys.clone().map(|key| key + " value").collect();
    for line in [&format!("MSET{pairs}"), "SAVE"] {
        assert_eq!(client.line(line).expect("a reply").to_string(), "+OK");
    }
    for (at, seat) in seats.iter().enumerate() {
        signal(&cluster.nodes[at], "TERM");
        assert!(cluster.nodes[at].wait(SETTLES).expect("the node stops").success());
        cluster.nodes[at] = start(seat, Path::new(BINARY));
        cluster.await_that("the next node may stop", || seat.is_safe().unwrap_or(false));
    }
    // Stopped first, so that none reacts to the death of another.
    for name in ["STOP", "KILL"] {
        cluster.nodes.iter().for_each(|node| signal(node, name));
    }
    for node in &mut cluster.nodes {
        node.wait(SETTLES).expect("the node ends");
    }
    cluster.nodes = seats.iter().map(|seat| start(seat, Path::new(BINARY))).collect();
    cluster.settle(3);
    let found =
        cluster.nodes[0].connect().line(&format!("EXISTS{}", keys.collect::<String>())).expect("a reply");
    assert_eq!(found.int(), Some(KEYS as i64), "{found}\n{}", cluster.logs());
}

/// Only excerpts of large values travel between the nodes.
#[test]
fn elements_of_large_values_move_between_releases() {
    let Some(previous) = previous() else { return };
    let seats = [(); 2].map(|()| Seat::new());
    let nodes = vec![seats[0].start(Path::new(BINARY), &seats[0]), seats[1].start(&previous, &seats[0])];
    let cluster = Cluster { nodes };
    cluster.settle(2);
    let (members, scored): (String, String) =
        (0..1000).map(|n| (format!(" {n:050}"), format!(" {n} {n:050}"))).unzip();
    for (near, far) in [(0, 1), (1, 0)].map(|(near, far)| (&cluster.nodes[near], &cluster.nodes[far])) {
        let ([list, set, zset], own) =
            (["list", "set", "zset"].map(|name| key_at(far, name)), key_at(near, "own"));
        let (mut client, last) = (near.connect(), format!("{:050}", 999));
        for (line, reply) in [
            (format!("RPUSH {list}{members}"), ":1000".into()),
            (format!("LMOVE {list} {own} RIGHT LEFT"), format!("\"{last}\"")),
            (format!("LMOVE {own} {list} LEFT LEFT"), format!("\"{last}\"")),
            (format!("BLPOP {own} {list} 0"), format!("[\"{list}\" \"{last}\"]")),
            (format!("LLEN {list}"), ":999".into()),
            (format!("ZADD {zset}{scored}"), ":1000".into()),
            (format!("BZPOPMAX {own} {zset} 0"), format!("[\"{zset}\" \"{last}\" \"999\"]")),
            (format!("ZCARD {zset}"), ":999".into()),
            (format!("SADD {set}{members}"), ":1000".into()),
            (format!("SMOVE {set} {own} {last}"), ":1".into()),
            (format!("SMOVE {own} {set} {last}"), ":1".into()),
            (format!("SCARD {set}"), ":1000".into()),
        ] {
            assert_eq!(client.line(&line).expect("a reply").to_string(), reply, "{line:.60}");
        }
    }
}

#[test]
fn clients_wait_for_keys_of_the_other_release() {
    let Some(previous) = previous() else { return };
    let seats = [(); 2].map(|()| Seat::new());
    let nodes = vec![seats[0].start(Path::new(BINARY), &seats[0]), seats[1].start(&previous, &seats[0])];
    let cluster = Cluster { nodes };
    cluster.settle(2);
    for (near, far) in [(0, 1), (1, 0)].map(|(near, far)| (&cluster.nodes[near], &cluster.nodes[far])) {
        let ([list, stream], own) = (["list", "stream"].map(|name| key_at(far, name)), key_at(near, "own"));
        let (push, add) = (format!("RPUSH {list} job"), format!("XADD {stream} * job 1"));
        let (mut client, mut producer) = (near.connect(), far.connect());
        let lock = key_at(far, "lock");
        assert!(!client.line(&format!("ITEM.LOCK {lock} 1 CREATE TAGS 1 t")).expect("a reply").is_error());
        assert!(client.line(&format!("BLPOP {list} 0.05")).is_ok_and(|reply| reply.text().is_none()));
        for (wait, give) in [
            (format!("XREAD BLOCK 0 STREAMS {stream} $"), &add),
            (format!("XREAD BLOCK 0 STREAMS {own} {stream} $ $"), &add),
            (format!("BLPOP {list} 0"), &push),
            (format!("BLPOP {own} {list} 0"), &push),
            (format!("BLMOVE {list} {own} LEFT LEFT 0"), &push),
        ] {
            producer.line(&format!("DEL {list}")).expect("a reply");
            client.send_raw(format!("{wait}\r\n").as_bytes()).expect("sent");
            // An entry that comes before `$` is pinned does not count.
            cluster.await_that(&wait, || {
                let reply = client.recv_within(Duration::from_millis(300)).expect("a connection");
                producer.line(give).expect("a reply");
                reply
                    .inspect(|reply| assert!(reply.to_string().contains("\"job\""), "{wait}: {reply}"))
                    .is_some()
            });
        }
    }
}

/// A replica that ran the command would find the cache's lifetime in the way of `EXPIRE ... NX`.
#[test]
fn an_older_replica_follows_the_rules_of_a_cache() {
    let Some(previous) = previous() else { return };
    let (_seats, cluster) = mixed([&previous, Path::new(BINARY), &previous], PERSISTENT);
    let ([mut old, mut new], key) =
        ([0, 1].map(|at| cluster.nodes[at].connect()), key_at(&cluster.nodes[1], "limit"));
    for line in ["CACHE SET c db=0 ttl=14d".into(), format!("INCR {key}"), format!("EXPIRE {key} 600 NX")] {
        assert!(!new.line(&line).expect("a reply").is_error(), "{line}");
    }
    for line in ["CACHE SET other db=1 keys=sess:*", "CONFIG SET upstream-eject yes"] {
        assert_eq!(new.line(line).expect("a reply").to_string(), "+OK", "{line}");
    }
    let ejects =
        || text(&cluster.nodes[0].connect().line("CONFIG GET upstream-eject").expect("a reply").items()[1]);
    cluster.await_that("the older node has the setting", || ejects() == "yes");
    for client in [&mut old, &mut new] {
        assert!(client.line("CACHE INFO c").expect("a reply").to_string().contains(r#""keys" :1 "#));
    }
    signal(&cluster.nodes[1], "KILL");
    assert!((1..=600).contains(&number(&old.line(&format!("TTL {key}")).expect("a reply"))));
}

#[test]
fn messages_counts_and_invalidations_pass_between_releases() {
    let Some(previous) = previous() else { return };
    repeat_if_stalled(|| {
        let (_seats, cluster) = mixed([&previous, Path::new(BINARY), Path::new(BINARY)], SPREAD);
        let outcome =
            catch_unwind(AssertUnwindSafe(|| crate::applications::messages::mixed::check(&cluster)));
        // A node that the machine stalls hands over its partitions, which invalidates all keys.
        if outcome.is_err() && cluster.logs().contains("probation") {
            disturbed(cluster.logs());
        }
        outcome.unwrap_or_else(|failure| resume_unwind(failure));
    });
}

#[test]
fn pipelines_get_the_replies_of_one_node_beside_the_previous_release() {
    let Some(previous) = previous() else { return };
    let (_seats, cluster) = mixed([&previous, Path::new(BINARY), Path::new(BINARY)], SPREAD);
    crate::costs::pipelines::assert_items_of_one_node(&cluster.nodes[1]);
    for node in &cluster.nodes {
        let mut client = node.connect();
        pipeline(&mut client, (0..30).map(|nth| format!("SET item{nth} 1")));
        assert_eq!(node.connect_memcached().line("flush_all").expect("a reply"), "OK\r\n");
        assert_eq!(pipeline(&mut client, ["DBSIZE"]), [":0"]);
    }
    assert_eq!(pipeline(&mut cluster.nodes[1].connect(), ["FLUSHALL"]), ["+OK"]);
    crate::costs::pipelines::assert_replies_of_one_node(&cluster.nodes[1..]);
}

/// In proxy mode, nodes publish and subscribe at the servers.
#[test]
fn proxies_of_both_releases_get_each_message_once() {
    let Some(previous) = previous() else { return };
    let (seats, server) = ([(); 2].map(|()| Seat::new()), crate::harness::node(&[]));
    let nodes =
        seats.iter().zip([&previous, Path::new(BINARY)]).map(|(seat, binary)| seat.start(binary, &seats[0]));
    let cluster = Cluster { nodes: nodes.collect() };
    cluster.settle(2);
    let line = format!(
        "CONFIG SET upstream-mode proxy upstream-timeout 60000 upstream 'redis {}'",
        server.resp_addr()
    );
    assert_eq!(text(&cluster.nodes[1].connect().line(&line).expect("a reply")), "OK");
    let mut subscribers = [0, 1].map(|at| cluster.nodes[at].connect());
    subscribers.iter_mut().for_each(|client| drop(client.line("SUBSCRIBE news").expect("a reply")));
    for number in 0..4 {
        cluster.nodes[number % 2].connect().line(&format!("PUBLISH news {number}")).expect("a reply");
        for client in &mut subscribers {
            assert_eq!(text(&client.recv().expect("a message").items()[2]), number.to_string());
        }
    }
}

#[test]
fn both_releases_hold_documents_and_filters() {
    let Some(previous) = previous() else { return };
    let seats = [(); 4].map(|()| Seat::new());
    let binaries = [Path::new(BINARY), Path::new(BINARY), &previous];
    let mut cluster = Cluster {
        nodes: seats.iter().zip(binaries).map(|(seat, binary)| seat.start(binary, &seats[0])).collect(),
    };
    cluster.settle(3);
    let alone = crate::harness::node(&[]);
    alone.connect().line("BF.ADD filter a").expect("a reply");
    let dump = alone.connect().line("DUMP filter").expect("a reply");
    let lines = [
        "BF.ADD filter a",
        "JSON.SET doc $ 1",
        r#"EVAL "return redis.call('bf.add', 'undeclared', 'a')" 0"#,
        &format!("RESTORE {} 0 {dump} REPLACE", key_at(&cluster.nodes[1], "restored")),
        "ACL SETUSER app on nopass +@json",
        "ACL SETUSER app (+bf.add ~*)",
    ];
    let mut client = cluster.nodes[0].connect();
    for line in lines {
        let reply = client.line(line).expect("a reply");
        assert!(!reply.is_error(), "{line}: {reply}");
    }
    for node in &cluster.nodes {
        let added = client.line(&format!("BF.ADD {} a", key_at(node, "own"))).expect("a reply");
        assert_eq!(added.int(), Some(1));
    }
    cluster.nodes.push(seats[3].start(&previous, &seats[0]));
    cluster.settle(4);
    let mut late = cluster.nodes[3].connect();
    assert_eq!(late.line("BF.EXISTS filter a").expect("a reply").int(), Some(1));
    assert_eq!(text(&late.line("JSON.GET doc").expect("a reply")), "1");
}

#[test]
fn edits_of_users_in_files_reach_an_older_node() {
    let Some(previous) = previous() else { return };
    let seats = [(); 3].map(|()| Seat::new());
    let start = |at: usize, rule| {
        seats[at].start_with(
            Path::new(BINARY),
            &seats[0],
            &["--user", "app", "on", "nopass", rule, "--user", &format!("own{at}{rule}"), rule],
        )
    };
    let says = |node: &Server, line: &str| node.connect().line(line).expect("a reply").to_string();
    let has_rule = |node: &Server, user| says(node, &format!("ACL GETUSER {user}")).contains("+@json");
    let stop = |node: &mut Server| {
        signal(node, "TERM");
        node.wait(SETTLES).expect("it ends");
    };
    let mut cluster = Cluster {
        nodes: vec![start(0, "+get"), start(1, "+get"), seats[2].start_with(&previous, &seats[0], &[])],
    };
    cluster.settle(3);
    stop(&mut cluster.nodes[1]);
    cluster.nodes[1] = start(1, "+@json");
    cluster.await_that("the edit applies", || {
        cluster.nodes.iter().all(|node| has_rule(node, "app") && has_rule(node, "own1+@json"))
    });
}
