//! Tests of network partitions: nodes in separate network namespaces, connected by a bridge, some of whose
//! links are blocked for a while.
//!
//! Clients can reach every node at all times, including those of the minority. Each key has one writer, which
//! writes increasing numbers, and readers at all nodes. The history of such a key is linearizable if no read
//! returns less than what was acknowledged, or read by any client, before it began, nor more than what was
//! written before it ended.
//!
//! The tests need permission to create network namespaces (root); without it they print a message and do
//! nothing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use shoal_testkit::network::{NODES, Network};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::eventually;
use crate::harness::network::{PORT, cluster, start, start_at};

/// Keys of each writer.
const KEYS: usize = 40;
/// Duration of a network partition: much longer than a lease.
const CUT: Duration = Duration::from_secs(3);

/// The state of a key as known to its writer and readers.
#[derive(Default)]
struct Register {
    /// The last number that may have been written.
    asked: AtomicI64,
    /// The greatest number that was acknowledged or read by any client.
    known: AtomicI64,
}

/// Threads that write and read until they are stopped.
struct Load {
    stop: Arc<AtomicBool>,
    registers: Arc<Vec<Register>>,
    threads: Vec<JoinHandle<Outcome>>,
}

/// The results of one thread.
struct Outcome {
    /// The longest time without an answer.
    longest: Duration,
    answers: usize,
    wrong: Vec<String>,
}

impl Load {
    fn start(nodes: &[Server]) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let registers: Arc<Vec<Register>> =
            Arc::new((0..nodes.len() * KEYS).map(|_| Register::default()).collect());
        let mut threads = Vec::new();
        for (at, node) in nodes.iter().enumerate() {
            for writes in [true, false] {
                let (stop, registers, addr) = (Arc::clone(&stop), Arc::clone(&registers), node.resp_addr());
                threads.push(std::thread::spawn(move || run(at, writes, addr, &stop, &registers)));
            }
        }
        Load { stop, registers, threads }
    }

    fn stop(self) -> (Arc<Vec<Register>>, Vec<Outcome>) {
        self.stop.store(true, Ordering::Relaxed);
        let outcomes = self.threads.into_iter().map(|thread| thread.join().expect("it does not panic"));
        (self.registers, outcomes.collect())
    }
}

fn run(at: usize, writes: bool, addr: SocketAddr, stop: &AtomicBool, registers: &[Register]) -> Outcome {
    let mut outcome = Outcome { longest: Duration::ZERO, answers: 0, wrong: Vec::new() };
    let (mut client, mut last) = (None, Instant::now());
    for turn in 1.. {
        if stop.load(Ordering::Relaxed) {
            return outcome;
        }
        let Some(connected) = client.as_mut() else {
            client = Client::connect(addr).ok();
            continue;
        };
        let key = if writes { at * KEYS + turn % KEYS } else { turn % registers.len() };
        let register = &registers[key];
        let answered = if writes {
            register.asked.store(turn as i64, Ordering::SeqCst);
            let reply = connected.line(&format!("SET cut:{key} {turn}"));
            let is_ok = reply.is_ok_and(|reply| reply.to_string() == "+OK");
            if is_ok {
                register.known.fetch_max(turn as i64, Ordering::SeqCst);
            }
            is_ok
        } else {
            let least = register.known.load(Ordering::SeqCst);
            let number = match connected.line(&format!("GET cut:{key}")) {
                Ok(Value::NullBulk | Value::Null) => Some(0),
                Ok(reply) => reply.text().and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()),
                Err(_) => None,
            };
            number.inspect(|number: &i64| {
                let most = register.asked.load(Ordering::SeqCst);
                if !(least..=most).contains(number) {
                    outcome.wrong.push(format!("cut:{key} at node {at}: {number}, not of {least}..={most}"));
                }
                register.known.fetch_max(*number, Ordering::SeqCst);
            });
            number.is_some()
        };
        if answered {
            outcome.longest = outcome.longest.max(last.elapsed());
            outcome.answers += 1;
            last = Instant::now();
        } else {
            // After an error or no reply, the outcome is unknown.
            client = None;
        }
    }
    outcome
}

#[test]
fn a_cut_network_loses_nothing_and_shows_nothing_stale() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let cluster = cluster(&network);
    let load = Load::start(&cluster.nodes);
    let others = |node: usize| (0..NODES).filter(move |other| *other != node);
    // Each node in turn is isolated from the others, then prevented from sending to one of them; the leader
    // is among them.
    for node in 0..NODES {
        others(node).for_each(|other| {
            network.cut(node, other);
            network.cut(other, node);
        });
        std::thread::sleep(CUT);
        others(node).for_each(|other| {
            network.heal(node, other);
            network.heal(other, node);
        });
        cluster.settle(NODES);
        let other = (node + 1) % NODES;
        network.cut(node, other);
        std::thread::sleep(CUT);
        network.heal(node, other);
        cluster.settle(NODES);
    }
    let (registers, outcomes) = load.stop();
    for outcome in &outcomes {
        println!("{} answers, longest silence {:?}", outcome.answers, outcome.longest);
        assert!(outcome.wrong.is_empty(), "{:#?}\n{}", outcome.wrong, cluster.logs());
        assert!(outcome.answers > 0);
    }
    for node in &cluster.nodes {
        let mut client = node.connect();
        for (key, register) in registers.iter().enumerate() {
            let reply = client.line(&format!("GET cut:{key}")).expect("a reply");
            let number: i64 =
                reply.text().map_or(Ok(0), |text| String::from_utf8_lossy(text).parse()).expect("a number");
            let known = register.known.load(Ordering::SeqCst);
            let asked = register.asked.load(Ordering::SeqCst);
            assert!((known..=asked).contains(&number), "cut:{key} is {number}, {known} was acknowledged");
        }
    }
}

/// Clients of two nodes that reached a third one, but not each other, got no answer for each other's keys until the
/// network was mended.
#[test]
fn nodes_that_do_not_reach_each_other_are_linked_through_a_third() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let cluster = cluster(&network);
    let call = |node: usize, commands: &[&str]| {
        let mut client = cluster.nodes[node].connect();
        for (command, key) in commands.iter().flat_map(|command| (0..KEYS).map(move |key| (command, key))) {
            let reply = client.line(&format!("{command} relayed:{key}")).expect("a reply");
            assert!(!reply.is_error(), "{command} at node {node}: {reply}\n{}", cluster.logs());
        }
    };
    // The first pair does not include the leader, the second one does.
    for (one, other) in [(1, 2), (0, 1)] {
        let cuts = [(one, other), (other, one)];
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
        [one, other].iter().for_each(|node| call(*node, &["GET", "INCR"]));
        cuts.iter().for_each(|(from, to)| network.heal(*from, *to));
        cluster.settle(NODES);
    }
    // A change is made, but its answer is lost on the direct way.
    let count = format!("INCR {}", key_at(&cluster.nodes[2], "once"));
    let mut client = cluster.nodes[1].connect();
    assert_eq!(client.line(&count).expect("a reply").int(), Some(1));
    network.cut(2, 1);
    assert_eq!(client.line(&count).expect("a reply").int(), Some(2), "{}", cluster.logs());
    network.heal(2, 1);
    cluster.settle(NODES);
    let mut client = cluster.nodes[2].connect();
    for key in 0..KEYS {
        let reply = client.line(&format!("GET relayed:{key}")).expect("a reply");
        assert_eq!(reply.text(), Some(&b"4"[..]));
    }
}

/// Links ended a second after the network between two nodes was cut. Requests that cannot be repeated failed, and copies
/// were given up and made anew.
#[test]
fn links_outlive_a_cut_between_two_nodes() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let cluster = cluster(&network);
    // An answer of this size is not recorded, and so could not be asked for again.
    let value = |turn: usize| turn.to_string().repeat(100_000);
    let key = key_at(&cluster.nodes[2], "large");
    let mut client = cluster.nodes[1].connect();
    let mut swap = |turn: usize| {
        let before = client.call(&["GETSET", &key, &value(turn)]).expect("a reply");
        let is_right = turn == 0 || before.text() == Some(value(turn - 1).as_bytes());
        assert!(is_right, "turn {turn}: {before:.200}\n{}", cluster.logs());
    };
    let is_relayed = || {
        let status = cluster.nodes[1].connect().line("CLUSTER STATUS").expect("a reply");
        status.to_string().contains("reached only through another node")
    };
    swap(0);
    for (turn, (from, to)) in [(1, (2, 1)), (3, (1, 2))] {
        network.cut(from, to);
        swap(turn);
        eventually("the relay is reported", is_relayed);
        network.heal(from, to);
        eventually("the links are direct again", || !is_relayed());
        swap(turn + 1);
    }
}

/// A founder that was first reached from its own machine announced 127.0.0.1 to all members.
#[test]
fn nodes_of_one_machine_are_found_by_those_of_another() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let founder = start_at(&network, 0, "*", PORT, None);
    let neighbour = start_at(&network, 0, "*", PORT + 1, Some(&format!("127.0.0.1:{PORT}")));
    let mut cluster = Cluster { nodes: vec![founder, neighbour] };
    cluster.settle(2);
    assert!(cluster.status().contains(" 127.0.0.1:"), "{}", cluster.status());
    cluster.nodes.push(start(&network, 1, Some(0)));
    cluster.settle(3);
    assert!(!cluster.status().contains(" 127.0.0.1:"), "{}", cluster.status());
}
