//! A command on several keys, or on all, takes effect at one instant.

use crate::commands::keyspace::info;
use crate::harness::asking::{node_text, reply_to};
use crate::harness::cluster::{Cluster, holders, key_at, member_with, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::server::Server;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(super) const DIRECTIVES: [&str; 5] = ["--workers", "2", LONGEST_LEASE, "--region-auto", "no"];
const KEYS: usize = 12;
const ROUNDS: usize = 300;

/// The names of all keys, each followed by `suffix`.
fn keys(suffix: &str) -> String {
    Vec::from_iter((0..KEYS).map(|nth| format!("part{nth}{suffix}"))).join(" ")
}

/// Calls `check` many times, while a client of each of the `writers` keeps sending the lines that `write` makes of a number.
fn beside(writers: &[&Server], write: impl Fn(usize) -> String + Sync, mut check: impl FnMut()) {
    struct Done<'a>(&'a AtomicBool);
    impl Drop for Done<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_done, write) = (&AtomicBool::new(false), &write);
    std::thread::scope(|scope| {
        for (first, writer) in writers.iter().enumerate() {
            let (mut client, numbers) = (writer.connect(), (first..).step_by(writers.len()));
            scope.spawn(move || {
                for number in numbers.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let reply = reply_to(&mut client, &write(number));
                    assert!(!reply.is_error(), "{reply}");
                }
            });
        }
        let _done = Done(is_done);
        (0..ROUNDS).for_each(|_| check());
    });
}

/// Checks that reads at `reader` in both protocols find one value in all keys, while clients of the `writers` set them.
fn assert_one_value(writers: &[&Server], reader: &Server) {
    let (mut client, mut memcached) = (reader.connect(), reader.connect_memcached());
    let mset = |number| format!("MSET {}", keys(&format!(" {number}")));
    reply_to(&mut client, &mset(0));
    beside(writers, mset, || {
        let values = reply_to(&mut client, &format!("MGET {}", keys("")));
        assert!(
            values.items().len() == KEYS && values.items().iter().all(|it| *it == values.items()[0]),
            "{values}"
        );
        let items = memcached.exchange(format!("gets {}\r\n", keys("")).as_bytes()).expect("a reply");
        let items = String::from_utf8(items).expect("text");
        let values = Vec::from_iter(items.lines().skip(1).step_by(2));
        assert!(values.len() == KEYS && values.iter().all(|value| *value == values[0]), "{items}");
    });
}

#[test]
fn reads_of_three_nodes_find_the_values_of_one_mset() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    assert_one_value(&[&cluster.nodes[0], &cluster.nodes[1]], &cluster.nodes[2]);
    assert!(info(&mut cluster.nodes[2].connect(), "shoal_reads_repeated") > 0, "no read has met a write");
}

#[test]
fn reads_of_several_workers_find_the_values_of_one_mset() {
    let server = node(&["--workers", "3"]);
    assert_one_value(&[&server, &server], &server);
}

#[test]
fn keys_come_and_go_together() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let mut client = cluster.nodes[2].connect();
    let write = |number: usize| match number / 2 % 8 {
        1 => format!("DEL {}", keys("")),
        3 => format!("UNLINK {}", keys("")),
        5 => "FLUSHDB".into(),
        _ => format!("MSET {}", keys(" 1")),
    };
    let mut lines = [format!("EXISTS {}", keys("")), "DBSIZE".into(), "KEYS *".into()].into_iter().cycle();
    beside(&[&cluster.nodes[0], &cluster.nodes[1]], write, || {
        let line = lines.next().expect("they repeat");
        let reply = reply_to(&mut client, &line);
        let count = reply.int().map_or(reply.items().len(), |count| count as usize);
        assert!(!reply.is_error() && [0, KEYS].contains(&count), "{line}: {reply}");
    });
}

/// Checks that a client of `reader` finds all keys or none, while a memcached client of `flusher` removes them.
fn assert_flushed_at_once(flusher: &Server, reader: &Server) {
    let (mut client, mut memcached) = (reader.connect(), flusher.connect_memcached());
    for _ in 0..ROUNDS / 10 {
        reply_to(&mut client, &format!("MSET {}", keys(" 1")));
        std::thread::scope(|scope| {
            let flush = scope.spawn(|| memcached.line("flush_all").expect("a reply"));
            while !flush.is_finished() {
                let count = reply_to(&mut client, &format!("EXISTS {}", keys("")));
                assert!([Some(0), Some(KEYS as i64)].contains(&count.int()), "{count}");
            }
            assert_eq!(flush.join().expect("no panic"), "OK\r\n");
        });
        assert_eq!(reply_to(&mut client, "DBSIZE").int(), Some(0));
    }
    let stats = memcached.line("stats").expect("a reply");
    assert!(stats.contains(&format!("STAT cmd_flush {}\r\n", ROUNDS / 10)), "{stats}");
}

#[test]
fn memcached_flushes_all_nodes_at_once() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    assert_flushed_at_once(&cluster.nodes[0], &cluster.nodes[1]);
}

#[test]
fn memcached_flushes_all_partitions_of_a_node_at_once() {
    let server = node(&["--workers", "3"]);
    assert_flushed_at_once(&server, &server);
}

#[test]
fn a_flush_of_memcached_waits_for_a_dead_node_and_then_takes_all_items() {
    let cluster = Cluster::start(3);
    let (mut client, mut memcached) = (cluster.nodes[1].connect(), cluster.nodes[0].connect_memcached());
    reply_to(&mut client, &format!("MSET {}", keys(" 1")));
    signal(&cluster.nodes[2], "KILL");
    assert_eq!(memcached.line("flush_all").expect("a reply"), "OK\r\n");
    assert_eq!(reply_to(&mut client, "DBSIZE").int(), Some(0));
}

#[test]
fn a_flush_that_one_member_forbids_removes_nothing() {
    let mut cluster = Cluster::start(2);
    cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &["--memcached-flush-all", "no"]));
    cluster.settle(3);
    let (mut client, mut memcached) = (cluster.nodes[0].connect(), cluster.nodes[0].connect_memcached());
    let mut says = |line| memcached.line(line).expect("a reply");
    eventually("the others know it", || says("stats settings").contains("flush_enabled no"));
    reply_to(&mut client, &format!("MSET {}", keys(" 1")));
    assert_eq!(says("flush_all"), "CLIENT_ERROR flush_all not allowed\r\n");
    assert_eq!(reply_to(&mut client, "DBSIZE").int(), Some(KEYS as i64));
}

#[test]
fn a_tagged_key_is_listed_once_while_it_is_renamed() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let mut client = cluster.nodes[2].connect();
    reply_to(&mut client, "SET job0 1 TAGS 1 due");
    beside(
        &[&cluster.nodes[0]],
        |number| format!("RENAME job{number} job{}", number + 1),
        || assert_eq!(reply_to(&mut client, "TAG.KEYS ANY due").items().len(), 1),
    );
}

#[test]
fn randomkey_finds_the_only_key_while_it_is_renamed() {
    let (cluster, server) = (Cluster::start_with(3, &DIRECTIVES), node(&["--workers", "3"]));
    for (writer, reader) in [(&cluster.nodes[0], &cluster.nodes[2]), (&server, &server)] {
        let mut clients = Vec::from_iter((0..6).map(|_| reader.connect()));
        reply_to(&mut clients[0], "SET job0 1");
        beside(
            &[writer],
            |number| format!("RENAME job{number} job{}", number + 1),
            || {
                for client in &mut clients {
                    let key = reply_to(client, "RANDOMKEY");
                    assert!(key.text().is_some_and(|key| key.starts_with(b"job")), "{key}");
                }
            },
        );
    }
}

#[test]
fn randomkey_takes_no_locks_while_it_finds_keys() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let mut client = cluster.nodes[2].connect();
    reply_to(&mut client, &format!("MSET {}", keys(" 1")));
    beside(
        &[&cluster.nodes[0]],
        |number| format!("INCR part{}", number % KEYS),
        || assert!(reply_to(&mut client, "RANDOMKEY").text().is_some_and(|key| key.starts_with(b"part"))),
    );
    assert_eq!(info(&mut client, "shoal_reads_repeated"), 0);
}

#[test]
fn several_workers_list_a_key_once_while_it_is_renamed() {
    let server = node(&["--workers", "3"]);
    let mut clients = Vec::from_iter((0..6).map(|_| server.connect()));
    pipeline(&mut clients[0], (0..2000).map(|nth| format!("SET other{nth} 1")).chain(["SET job0 1".into()]));
    beside(
        &[&server],
        |number| format!("RENAME job{number} job{}", number + 1),
        || {
            clients.rotate_left(1);
            assert_eq!(reply_to(&mut clients[0], "KEYS job*").items().len(), 1);
            assert_eq!(reply_to(&mut clients[0], "DBSIZE").int(), Some(2001));
        },
    );
}

#[test]
fn an_mset_that_one_node_has_no_memory_for_stores_nothing() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let names = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "setting")));
    assert_eq!(reply_to(&mut cluster.nodes[2].connect(), "CONFIG SET maxmemory 1").to_string(), "+OK");
    for node in &cluster.nodes {
        let mut client = node.connect();
        let reply = reply_to(&mut client, &format!("MSET {} 1", names.join(" 1 ")));
        assert!(reply.to_string().starts_with("-OOM"), "{reply}");
        assert_eq!(reply_to(&mut client, &format!("EXISTS {}", names.join(" "))).int(), Some(0));
    }
}

#[test]
fn a_command_of_a_script_that_one_node_has_no_memory_for_changes_nothing() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let (list, free, full) = (
        key_at(&cluster.nodes[1], "list"),
        key_at(&cluster.nodes[1], "free"),
        key_at(&cluster.nodes[2], "full"),
    );
    let mut client = cluster.nodes[0].connect();
    reply_to(&mut client, &format!("RPUSH {list} job"));
    assert_eq!(reply_to(&mut cluster.nodes[2].connect(), "CONFIG SET maxmemory 1").to_string(), "+OK");
    for command in ["'MSET', KEYS[2], 1, KEYS[3], 1", "'LMOVE', KEYS[1], KEYS[3], 'LEFT', 'LEFT'"] {
        let script =
            format!("local r = redis.pcall({command}) return {{r.err, redis.call('EXISTS', KEYS[3])}}");
        let reply = client.call(&["EVAL", &script, "3", &list, &free, &full]).expect("a reply");
        let [error, exists] = reply.items() else { panic!("{command}: {reply}") };
        assert!(
            error.text().is_some_and(|text| text.starts_with(b"OOM")) && exists.int() == Some(0),
            "{reply}"
        );
        assert_eq!(
            pipeline(&mut client, [format!("LLEN {list}"), format!("EXISTS {free} {full}")]),
            [":1", ":0"]
        );
    }
}

#[test]
fn keys_that_nobody_changes_are_read_once_beside_writes_of_others() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    let mut client = cluster.nodes[0].connect();
    reply_to(&mut client, &format!("MSET {}", keys(" 1")));
    let mget = format!("MGET {}", keys(""));
    eventually("the MSET is long past", || {
        let before = info(&mut client, "shoal_reads_repeated");
        reply_to(&mut client, &mget);
        info(&mut client, "shoal_reads_repeated") == before
    });
    let before = info(&mut client, "shoal_reads_repeated");
    beside(
        &[&cluster.nodes[1]],
        |number| format!("SET other{number} 1"),
        || _ = reply_to(&mut client, &mget),
    );
    // A read that the machine has held up for long may find its keys' partitions changed many times.
    assert!(info(&mut client, "shoal_reads_repeated") - before < ROUNDS as u64 / 10);
}

#[test]
fn other_keys_stay_usable_while_such_commands_wait_for_a_silent_node() {
    let cluster = Cluster::start_with(3, &DIRECTIVES);
    // A write would wait for a replica at the silent node.
    let ids = Vec::from_iter(cluster.nodes.iter().map(|node| node_text(node, "CLUSTER MYID")));
    let others = [[0, 1], [1, 0]].map(|both| {
        let is_there = |key: &String| holders(&cluster.nodes[0], key).iter().eq(both.map(|at| &ids[at]));
        (0..1000).map(|nth| format!("other{nth}")).find(is_there).expect("the two share partitions")
    });
    let names = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "part")));
    signal(&cluster.nodes[2], "STOP");
    let lines =
        ["FLUSHALL".into(), "DBSIZE".into(), "KEYS *".into(), format!("MSET {} 1", names.join(" 1 "))];
    let mut waiting = lines.map(|line| {
        let mut client = cluster.nodes[0].connect();
        client.send(&Vec::from_iter(line.split(' '))).expect("it is sent");
        assert_eq!(client.recv_within(Duration::from_millis(50)).expect("it is connected"), None, "{line}");
        client
    });
    let mut client = cluster.nodes[1].connect();
    for key in &others {
        assert_eq!(reply_to(&mut client, &format!("SET {key} 1")).to_string(), "+OK");
    }
    for client in &mut waiting {
        assert_eq!(client.recv_within(Duration::from_millis(1)).expect("it is connected"), None);
    }
    signal(&cluster.nodes[2], "CONT");
    waiting.iter_mut().for_each(|client| assert!(!client.recv().expect("a reply").is_error()));
}

#[test]
fn a_read_of_changed_keys_does_not_see_later_writes_of_its_pipeline() {
    let (cluster, lone) = (Cluster::start_with(3, &DIRECTIVES), node(&[]));
    let (mut client, mut oracle) = (cluster.nodes[0].connect(), lone.connect());
    let [a, b] = [1, 2].map(|at| key_at(&cluster.nodes[at], "part"));
    let script = format!("EVAL \"return redis.call('INCR', '{b}')\" 1 {a}");
    for later in [format!("MSET {a} 0 {b} 0"), format!("DEL {a} {b}"), format!("INCR {b}"), script] {
        let turn = [format!("INCR {a}"), format!("MGET {a} {b}"), format!("GET {b}"), later];
        for _ in 0..20 {
            assert_eq!(pipeline(&mut client, &turn), pipeline(&mut oracle, &turn), "{turn:?}");
        }
    }
}
