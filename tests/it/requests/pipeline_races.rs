//! Clients that race each other with pipelines see only what one server could show. No node fails here.

use super::bulk::DIRECTIVES;
use crate::cluster::gateways::gateway;
use crate::commands::keyspace::info;
use crate::harness::asking::node_text;
use crate::harness::cluster::{Cluster, key_at};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

const ROUNDS: u64 = 300;

/// Sets a key to a number, or without one reads it.
type Step<'k> = (&'k str, Option<u64>);
/// Sends steps in one pipeline, and returns what the reads have found. A missing key counts as 0.
type Connection = Box<dyn FnMut(&[Step]) -> Vec<u64> + Send>;

fn resp(server: &Server) -> Connection {
    let mut client = server.connect();
    Box::new(move |steps| {
        let line = |(key, number): &Step| number.map_or(format!("GET {key}"), |it| format!("SET {key} {it}"));
        let replies = pipeline(&mut client, steps.iter().map(line));
        assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{replies:?}");
        let reads = replies.iter().filter(|reply| *reply != "+OK");
        reads.map(|reply| reply.trim_matches('"').parse().unwrap_or(0)).collect()
    })
}

fn memcached(server: &Server) -> Connection {
    let mut client = server.connect_memcached();
    Box::new(move |steps| {
        let line = |(key, number): &Step| {
            number.map_or(format!("get {key}"), |it| format!("set {key} 0 0 6 noreply\r\n{it:06}"))
        };
        let lines = Vec::from_iter(steps.iter().map(line)).join("\r\n") + "\r\n";
        let replies = String::from_utf8(client.exchange(lines.as_bytes()).expect("replies")).expect("text");
        assert!(!replies.contains("ERROR"), "{replies}");
        let number = |item: &str| item.lines().nth(1).map_or(0, |value| value.parse().expect("a number"));
        replies.split_terminator("END\r\n").map(number).collect()
    })
}

/// Calls `race` for each protocol, with connections to two members or to a member and a gateway, and with new keys of each member.
fn each_pair(race: impl Fn([Connection; 2], [&str; 3])) -> Cluster {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let gateway = gateway(&cluster, &[]);
    let pairs = [[&cluster.nodes[0], &cluster.nodes[1]], [&cluster.nodes[2], &gateway]];
    for (nth, pair) in pairs.into_iter().enumerate() {
        for (name, connect) in [("resp", resp as fn(&Server) -> Connection), ("item", memcached)] {
            let keys = [0, 1, 2].map(|at| key_at(&cluster.nodes[at], &format!("{name}{nth}-")));
            race(pair.map(connect), keys.each_ref().map(String::as_str));
        }
    }
    cluster
}

#[test]
fn of_two_clients_that_write_and_then_read_one_sees_the_other() {
    each_pair(|[one, other], [first, second, _]| {
        let start = &Barrier::new(2);
        let play = |mut connection: Connection, own, foreign| {
            move || {
                let round = |number| {
                    start.wait();
                    connection(&[(own, Some(number)), (foreign, None)])[0] == number
                };
                Vec::from_iter((1..=ROUNDS).map(round))
            }
        };
        let [one, other] = std::thread::scope(|scope| {
            [scope.spawn(play(one, second, first)), scope.spawn(play(other, first, second))]
                .map(|thread| thread.join().expect("it ends"))
        });
        assert_eq!(one.iter().zip(other).position(|(one, other)| !one && !other), None, "both have missed");
    });
}

#[test]
fn a_later_read_is_never_older_and_each_is_counted_once() {
    let cluster = each_pair(|[mut reader, mut writer], keys| {
        let is_done = &AtomicBool::new(false);
        let wrong = std::thread::scope(|scope| {
            scope.spawn(move || {
                for number in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    // Single writes take no locks, so they can pass between the reads.
                    for steps in keys.map(|key| (key, Some(number))).chunks(1 + number as usize % 3) {
                        writer(steps);
                    }
                }
            });
            let reads = [2, 1, 0].map(|at| (keys[at], None));
            let reading =
                scope.spawn(move || (0..ROUNDS).map(|_| reader(&reads)).find(|seen| !seen.is_sorted()));
            let wrong = reading.join();
            is_done.store(true, Ordering::Relaxed);
            wrong.expect("it ends")
        });
        assert_eq!(wrong, None);
    });
    let reader = &cluster.nodes[0];
    assert!(info(&mut reader.connect(), "shoal_reads_repeated") > 0, "no read has met a write");
    let calls = node_text(reader, "INFO commandstats");
    assert!(calls.contains(&format!("cmdstat_get:calls={},", 3 * ROUNDS)), "{calls}");
}
