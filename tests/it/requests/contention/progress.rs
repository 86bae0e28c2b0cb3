//! Neither readers, nor a silent node, nor a script without end hold up a busy key for good.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use shoal::internals::state::keyspace::partition::slot;
use shoal_testkit::Server;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};

use super::load::CLIENTS;
use super::locks::far_keys;
use super::{exchange, three};
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal, slots};
use crate::harness::{patiently, text};

/// Clients that all repeat one transaction.
struct Crowd {
    threads: Vec<JoinHandle<()>>,
    done: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
}

impl Crowd {
    /// Has clients of these `nodes` run `command` on two keys.
    fn start(nodes: &[Server], command: &str, [a, b]: &[String; 2]) -> Crowd {
        let mut crowd = Crowd { threads: Vec::new(), done: Arc::default(), stop: Arc::default() };
        for node in nodes.iter().cycle().take(CLIENTS) {
            let (mut client, done, stop) = (node.connect(), Arc::clone(&crowd.done), Arc::clone(&crowd.stop));
            let lines = format!("MULTI\n{command} {a}\n{command} {b}\nEXEC");
            crowd.threads.push(thread::spawn(move || {
                while !stop.load(SeqCst) {
                    let reply = exchange(&mut client, &lines).expect("replies").remove(3);
                    assert_eq!(reply.items().len(), 2, "{reply}");
                    done.fetch_add(1, SeqCst);
                }
            }));
        }
        crowd
    }

    fn await_progress(&self, cluster: &Cluster) {
        let enough = self.done.load(SeqCst) + 3 * CLIENTS;
        cluster.await_that("transactions go on", || self.done.load(SeqCst) > enough);
    }

    /// Returns how many transactions they have done.
    fn stop(self) -> usize {
        self.stop.store(true, SeqCst);
        for thread in self.threads {
            thread.join().expect("no client fails");
        }
        self.done.load(SeqCst)
    }
}

fn ordered(nodes: &[Server]) -> u64 {
    nodes.iter().map(|node| info(&mut node.connect(), "shoal_transactions_ordered")).sum()
}

/// Waits until `nodes` have put more transactions in order than can be under way now.
fn await_ordered(cluster: &Cluster, nodes: &[Server]) {
    let enough = ordered(nodes) + 3 * CLIENTS as u64;
    cluster.await_that("transactions are put in order", || ordered(nodes) > enough);
}

/// Some reader always holds the key.
#[test]
fn overlapping_readers_do_not_starve_a_write() {
    let cluster = three(&[]);
    let keys = far_keys(&cluster, "key");
    let readers = Crowd::start(&cluster.nodes, "GET", &keys);
    for node in &cluster.nodes {
        for key in &keys {
            readers.await_progress(&cluster);
            assert_eq!(patiently(&mut node.connect(), &format!("SET {key} 1")).to_string(), "+OK");
        }
    }
    readers.stop();
}

#[test]
fn overlapping_readers_of_its_target_do_not_starve_a_blocked_move() {
    let cluster = three(&[]);
    let keys = far_keys(&cluster, "key");
    let source = format!("{{{}}}source", keys[0]);
    let (mut mover, mut other) = (cluster.nodes[1].connect(), cluster.nodes[1].connect());
    mover.send(&["BRPOPLPUSH", source.as_str(), keys[0].as_str(), "0"]).expect("sent");
    cluster.await_that("it is blocked", || info(&mut other, "blocked_clients") == 1);
    let readers = Crowd::start(&cluster.nodes, "LLEN", &keys);
    readers.await_progress(&cluster);
    assert!(!patiently(&mut other, &format!("LPUSH {source} job")).is_error());
    assert_eq!(text(&mover.recv().expect("a reply")), "job");
    readers.stop();
}

/// A key with this primary and this replica, by their positions.
fn key_held_by(cluster: &Cluster, holders: [usize; 2]) -> String {
    let ids = holders.map(|at| text(&cluster.nodes[at].connect().line("CLUSTER MYID").expect("a reply")));
    let ranges = slots(&cluster.nodes[0]).expect("a map");
    let is_held = |key: &String| {
        let own = i64::from(slot(key.as_bytes()));
        ranges.iter().rfind(|range| range.1 <= own).is_some_and(|range| range.0 == ids)
    };
    (0..10_000).map(|i| format!("key{i}")).find(is_held).expect("they share a partition")
}

/// An ordered transaction that waited for the horizons of all nodes would wait for the failover.
#[test]
fn a_silent_node_does_not_stop_the_hot_keys_of_others() {
    repeat_if_stalled(|| {
        let cluster = three(&[]);
        let keys = [[0, 1], [1, 0]].map(|holders| key_held_by(&cluster, holders));
        let (others, silent) = (&cluster.nodes[..2], &cluster.nodes[2]);
        let writers = Crowd::start(others, "INCR", &keys);
        await_ordered(&cluster, others);
        signal(silent, "STOP");
        await_ordered(&cluster, others);
        let is_before_failover = cluster.is_spread(3);
        signal(silent, "CONT");
        let count = writers.stop();
        for key in &keys {
            assert_eq!(text(&patiently(&mut others[0].connect(), &format!("GET {key}"))), count.to_string());
        }
        if !is_before_failover {
            disturbed("they have waited for the failover");
        }
    });
}

/// Its decider must find it slow, or others would wait for its key without a limit.
#[test]
fn a_delegated_script_without_end_can_be_killed() {
    const SCRIPT: &str =
        "redis.call('get', KEYS[1]) redis.log(redis.LOG_WARNING, 'spins ' .. 1) while true do end";
    let cluster = three(&["--busy-reply-threshold", "100"]);
    let (keys, cold) = (far_keys(&cluster, "hot"), key_at(&cluster.nodes[2], "cold"));
    let (first, write) = (&cluster.nodes[..1], format!("INCR {}", keys[0]));
    let (mut caller, mut other) = (first[0].connect(), cluster.nodes[2].connect());
    // On a slow machine, the key may cool down before the script comes.
    cluster.await_that("the script has run at the node of the hot key", || {
        let writers = Crowd::start(first, "INCR", &keys);
        await_ordered(&cluster, first);
        writers.stop();
        caller.send(&["EVAL", SCRIPT, "2", keys[0].as_str(), cold.as_str()]).expect("sent");
        cluster.await_that("it is found slow", || {
            patiently(&mut other, &write).to_string().starts_with("-BUSY")
        });
        cluster.await_that("it is killed", || says(&mut other, "SCRIPT KILL") == "+OK");
        let reply = caller.recv().expect("a reply").to_string();
        assert!(reply.contains("Script killed by user"), "{reply}");
        cluster.await_that("its key is free", || !patiently(&mut other, &write).is_error());
        std::fs::read_to_string(cluster.nodes[1].dir().join("log")).expect("a log").contains("spins 1")
    });
}

mod long {
    use super::*;

    /// Ordered readers take turns with each other, but that is no contention.
    #[test]
    fn readers_alone_do_not_keep_a_key_hot() {
        let cluster = three(&[]);
        let keys = far_keys(&cluster, "key");
        let [readers, writers] = ["GET", "INCR"].map(|command| Crowd::start(&cluster.nodes, command, &keys));
        await_ordered(&cluster, &cluster.nodes);
        writers.stop();
        cluster.await_that("the keys cool down", || {
            let before = ordered(&cluster.nodes);
            readers.await_progress(&cluster);
            ordered(&cluster.nodes) == before
        });
        readers.stop();
    }
}
