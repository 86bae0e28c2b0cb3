//! A node of 0.3.0 runs transactions as two-phase commits until it has had a link with every serving member. These tests keep it
//! in that state: they start it while a member is paused, and have until that member's lease ends.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use shoal::state::keyspace::partition::partition_of;
use shoal_testkit::resp::Client;

use super::{Seat, Stop, previous};
use crate::harness::cluster::{Cluster, holders, key_at, signal};
use crate::harness::{BINARY, text};

/// The nodes. The last two run 0.3.0, and `STARTED` is a witness, so that no partition moves.
const NEW: usize = 0;
const PAUSED: usize = 1;
const OLD: usize = 2;
const STARTED: usize = 3;

/// For how long the paused member certainly serves according to the map.
const WINDOW: Duration = Duration::from_secs(4);

struct Scene {
    cluster: Cluster,
    keys: Vec<String>,
    /// Two keys with the primary and the replica the other way round.
    mirrored: Vec<String>,
    paused_at: Instant,
    _seats: [Seat; 4],
}

impl Scene {
    /// Starts all nodes, and finds keys of different partitions that have their primary and their replica at the nodes in `copies`.
    fn new(previous: &Path, copies: [usize; 2]) -> Scene {
        let seats = [(); 4].map(|()| Seat::new());
        let start = |at: usize, binary: &Path| {
            let witness = if at == STARTED { "yes" } else { "no" };
            let directives = ["--cluster-lease-time", "5000", "--region-auto", "no", "--witness", witness];
            seats[at].start_with(binary, &seats[NEW], &directives)
        };
        let new = Path::new(BINARY);
        let mut cluster = Cluster { nodes: vec![start(NEW, new), start(PAUSED, new), start(OLD, previous)] };
        cluster.settle(3);
        let ids = copies.map(|at| text(&cluster.nodes[at].connect().line("CLUSTER MYID").expect("a reply")));
        let find = |ids: &[String], count: usize| {
            let names = (0..10_000).map(|number| format!("key{number}"));
            let mut partitions = BTreeSet::new();
            let names = names.filter(|key| partitions.insert(partition_of(key.as_bytes())));
            Vec::from_iter(names.filter(|key| holders(&cluster.nodes[NEW], key) == ids).take(count))
        };
        let keys = find(&ids, 24);
        let mirrored = find(&[ids[1].clone(), ids[0].clone()], 2);
        let paused_at = Instant::now();
        signal(&cluster.nodes[PAUSED], "STOP");
        cluster.nodes.push(start(STARTED, previous));
        let mut client = cluster.nodes[STARTED].connect();
        cluster.await_that("it forwards", || says(&mut client, &format!("DEL {}", keys[0])) == ":0");
        Scene { cluster, keys, mirrored, paused_at, _seats: seats }
    }

    /// Lets the paused member go on. Returns false if the machine was too slow, so that it may have been marked down.
    fn resume(&self) -> bool {
        signal(&self.cluster.nodes[PAUSED], "CONT");
        self.paused_at.elapsed() < WINDOW
    }
}

fn says(client: &mut Client, line: &str) -> String {
    client.line(line).expect("a reply").to_string()
}

/// Repeats `run` until it says that it was in time.
fn until_in_time(mut run: impl FnMut() -> bool) {
    assert!((0..5).any(|_| run()), "no run has ended within the paused member's lease");
}

#[test]
fn its_transactions_wait_and_give_no_error() {
    let Some(previous) = previous() else { return };
    until_in_time(|| {
        let scene = Scene::new(&previous, [NEW, OLD]);
        let [a, b, c, d, e, f, list, ..] = &scene.keys[..] else { panic!("too few keys") };
        let started = &scene.cluster.nodes[STARTED];
        let mut client = started.connect();
        assert_eq!(says(&mut client, &format!("RPUSH {list} first second")), ":2");
        assert_eq!(says(&mut client, &format!("BLPOP {list} 0")), format!(r#"["{list}" "first"]"#));
        let script = "return redis.call('incr', KEYS[1]) + redis.call('incr', KEYS[2])";
        // A read is a transaction only if it needs several nodes.
        let far = key_at(&scene.cluster.nodes[OLD], "far");
        let requests = [
            (format!("MSETNX {a} 1 {b} 2"), ":1"),
            (format!("EVAL \"{script}\" 2 {c} {d}"), ":2"),
            (format!("BLMOVE {list} {e} LEFT LEFT 0"), "\"second\""),
            (format!("SINTERCARD 2 {f} {far}"), ":0"),
        ];
        let mut sent = Vec::new();
        for (line, expected) in requests {
            let mut client = started.connect();
            client.send_raw(format!("{line}\r\n").as_bytes()).expect("sent");
            let early = client.recv_within(Duration::from_millis(100)).expect("a connection");
            sent.push((line, expected, client, early));
        }
        let is_in_time = scene.resume();
        for (line, expected, mut client, early) in sent {
            assert!(early.is_none() || !is_in_time, "{line} was not refused: {early:?}");
            let reply = early.unwrap_or_else(|| client.recv().expect("a reply"));
            assert_eq!(reply.to_string(), expected, "{line}\n{}", scene.cluster.logs());
        }
        is_in_time
    });
}

/// The replica inherits prepared changes and decisions, and has to tell the coordinator what its primary has committed.
#[test]
fn a_replica_takes_over_amid_its_transactions() {
    let Some(previous) = previous() else { return };
    until_in_time(|| {
        let scene = Scene::new(&previous, [OLD, NEW]);
        let cluster = &scene.cluster;
        // A new primary refuses two-phase commits, so this waits for as long as the coordinator uses them.
        let [a, b] = &scene.mirrored[..] else { panic!("too few keys") };
        let mut probe = cluster.nodes[STARTED].connect();
        probe.send_raw(format!("MSETNX {a} 1 {b} 2\r\n").as_bytes()).expect("sent");
        let stop = AtomicBool::new(false);
        let done = AtomicU64::new(0);
        let count = |mut client: Client, pair: &[String]| {
            let script = "return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}";
            let line = format!("EVAL \"{script}\" 2 {}", pair.join(" "));
            let mut count = 0;
            while !stop.load(SeqCst) {
                count += 1;
                assert_eq!(says(&mut client, &line), format!("[:{count} :{count}]"));
                done.fetch_add(1, SeqCst);
            }
            assert_eq!(says(&mut client, &line), format!("[:{0} :{0}]", count + 1));
        };
        std::thread::scope(|scope| {
            let _stop = Stop(&stop);
            for pair in scene.keys.chunks_exact(2) {
                let client = cluster.nodes[STARTED].connect();
                scope.spawn(|| count(client, pair));
            }
            cluster.await_that("transactions commit", || done.load(SeqCst) >= 30);
            let early = probe.recv_within(Duration::from_millis(100)).expect("a connection");
            signal(&cluster.nodes[OLD], "KILL");
            let is_in_time = scene.resume();
            assert!(early.is_none() || !is_in_time, "it did not commit in two phases: {early:?}");
            is_in_time
        })
    });
}
