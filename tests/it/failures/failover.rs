//! Tests of clusters whose nodes are killed, paused or stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::server::Place;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, Value};

use crate::harness::asking::ask;
use crate::harness::cluster::{
    Cluster, SETTLES, Writer, Written, assert_no_errors, assert_nothing_lost, cluster_port, key_at, serves,
    signal, write_through_all,
};
use crate::harness::{self, eventually};

/// Client libraries reconnect after a closed connection, but give up on unknown errors, which ends worker processes for
/// good. memcached's binary protocol has no such error, and without a reply spymemcached would take the next one for
/// it, and return other items' values.
#[test]
fn an_unknown_outcome_is_told_or_closes_the_connection() {
    let cluster = Cluster::start_with(3, &["--cache", "loose db=0 replicated=no"]);
    let [one, victim, other] = &cluster.nodes[..] else { panic!("three were started") };
    let text = |node: &Server, line: &str| {
        let reply = node.connect().line(line).expect("a reply");
        String::from_utf8_lossy(reply.text().unwrap_or_default()).into_owned()
    };
    assert_eq!(text(other, "CONFIG SET unknown-outcome close"), "OK");
    let (mut told, mut cut) = (one.connect(), other.connect());
    let binary = memcache_binary::Client::connect(one.memcached_addr()).expect("a connection");
    // There is no record of a read in a cache without replicas. The second time there is a link.
    let key = (0..).map(|i| format!("key{i}")).find(|key| serves(victim, key)).expect("it serves some");
    let [get, delete] = [0x00, 0x04].map(|opcode| Packet::request(opcode, b"", key.as_bytes(), b"").bytes());
    let version = Packet::request(0x0b, b"", b"", b"").bytes();
    for client in [&mut told, &mut cut] {
        assert_eq!(client.line(&format!("SET {key} 0")).expect("a reply").to_string(), "+OK");
    }
    signal(victim, "STOP");
    for client in [&mut told, &mut cut] {
        client.send_raw(format!("GET {key}\r\nSET {key} 1\r\n").as_bytes()).expect("sent");
    }
    let answers = std::thread::spawn(move || binary.last_words(&[get, delete, version].concat()));
    std::thread::sleep(Duration::from_millis(100));
    signal(victim, "KILL");
    assert_eq!(answers.join().expect("no panic").expect("it closes"), []);
    assert!(told.recv().expect("a reply").to_string().starts_with("-UNKNOWN "));
    assert!(cut.closes());
    assert!(
        text(other, "INFO cluster").contains("shoal_unknown_outcomes:unrecorded=0,forgotten=0,overtaken=1,")
    );
}

/// Clients of other nodes must not be told that the outcome is unknown: that ends worker processes which wait for jobs.
#[test]
fn what_a_killed_node_was_asked_is_answered_by_the_next() {
    let cluster = Cluster::start(3);
    let [one, other, victim] = &cluster.nodes[..] else { panic!("three were started") };
    let mut keys = (0..).map(|i| format!("key{i}")).filter(|key| serves(victim, key));
    let [count, queue, list, long] = [(); 4].map(|()| keys.next().expect("some are"));
    let many: Vec<String> = keys.take(20).collect();
    let job = "x".repeat(20_000);
    assert_eq!(one.connect().line(&format!("SET {long} {job}")).expect("a reply").to_string(), "+OK");
    assert_eq!(one.connect().line(&format!("INCR {count}")).expect("a reply").int(), Some(1));
    let mut blocked = one.connect();
    blocked.send(&["BLPOP", &queue, "0"]).expect("sent");
    harness::eventually("it waits there", || {
        let info = victim.connect().line("INFO clients").expect("a reply");
        String::from_utf8_lossy(info.text().unwrap_or_default()).contains("total_blocking_keys:1")
    });
    signal(victim, "STOP");
    let push = "return redis.call('RPUSH', KEYS[1], redis.call('LLEN', KEYS[1]))";
    let requests: [&[&str]; 2] = [&["INCR", &count], &["EVAL", push, "1", &list]];
    let mut clients = [one, other].map(Server::connect);
    for client in &mut clients {
        requests.iter().for_each(|request| client.send(request).expect("sent"));
    }
    let mut taker = other.connect();
    taker.send(&["GETDEL", &long]).expect("sent");
    let mset = ["MSET"].into_iter().chain(many.iter().flat_map(|key| [key, "1"])).collect::<Vec<_>>();
    let del = ["DEL"].into_iter().chain(many.iter().map(|key| &**key)).collect::<Vec<_>>();
    [&mset, &del, &mset, &del].into_iter().for_each(|request| taker.send(request).expect("sent"));
    std::thread::sleep(Duration::from_millis(100));
    signal(victim, "KILL");
    assert_eq!(taker.recv().expect("a reply").text(), Some(job.as_bytes()));
    let answers: Vec<String> = (0..4).map(|_| taker.recv().expect("a reply").to_string()).collect();
    assert_eq!(answers, ["+OK", ":20", "+OK", ":20"], "{answers:?}{}", cluster.logs());
    // Either client may come first.
    for made in [[2, 3], [1, 2]] {
        let mut answers = clients.each_mut().map(|client| client.recv().expect("a reply").int());
        answers.sort_unstable();
        assert_eq!(answers, made.map(Some), "{}", cluster.logs());
    }
    assert_eq!(other.connect().line(&format!("RPUSH {queue} job")).expect("a reply").int(), Some(1));
    assert_eq!(blocked.recv().expect("a reply").items().last().and_then(Value::text), Some(&b"job"[..]));
}

/// Clients of memcached must not get an unknown outcome either, which costs their connection in the binary protocol.
#[test]
fn changes_by_memcached_clients_are_answered_by_the_next_node_and_made_once() {
    let cluster = Cluster::start(3);
    let [one, other, victim] = &cluster.nodes[..] else { panic!("three were started") };
    let mut keys = (0..).map(|i| format!("key{i}")).filter(|key| serves(victim, key));
    let [count, text, version, read] = [(); 4].map(|()| keys.next().expect("some are"));
    let mut client = one.connect_memcached();
    let found = |key: &str, value: &str| format!("VALUE {key} 0 {}\r\n{value}\r\nEND\r\n", value.len());
    for key in [&count, &text, &version, &read] {
        assert_eq!(client.line(&format!("set {key} 0 0 1\r\n1")).expect("a reply"), "STORED\r\n");
    }
    assert_eq!(client.line(&format!("ms {version} 1 E77\r\n1")).expect("a reply"), "HD\r\n");
    let mut binary = memcache_binary::Client::connect(other.memcached_addr()).expect("a connection");
    let incr = Packet::request(0x05, &[&1u64.to_be_bytes()[..], &[0; 12]].concat(), count.as_bytes(), b"");
    signal(victim, "STOP");
    let counted = std::thread::spawn(move || binary.exchange(&incr.bytes()));
    let requests = [
        (format!("append {text} 0 0 1\r\n2"), "STORED\r\n".into()),
        (format!("cas {version} 0 0 1 77\r\n2"), "STORED\r\n".into()),
        (format!("gat 1000 {read}"), found(&read, "1")),
    ];
    let asked = requests.map(|(request, expected)| {
        let mut client = one.connect_memcached();
        (std::thread::spawn(move || client.line(&request)), expected)
    });
    std::thread::sleep(Duration::from_millis(100));
    signal(victim, "KILL");
    let counted = counted.join().expect("no panic").expect("replies");
    assert_eq!(counted[0].value, 2u64.to_be_bytes(), "{}", cluster.logs());
    for (answer, expected) in asked {
        let answer = answer.join().expect("no panic").expect("a reply");
        assert_eq!(answer, expected, "{}", cluster.logs());
    }
    assert_eq!(client.line(&format!("get {text}")).expect("a reply"), found(&text, "12"));
}

/// Lets clients ask again and again, with the number of the turn, while `victim` falls silent; returns how long each has
/// waited at most.
fn ask_while_silent(victim: &Server, clients: Vec<Box<dyn FnMut(i64) + Send>>) -> Vec<Duration> {
    let (is_silent, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let (is_silent, done) = (&is_silent, &done);
    std::thread::scope(|scope| {
        let clients: Vec<_> = clients
            .into_iter()
            .map(|mut ask| {
                scope.spawn(move || {
                    let mut longest = Duration::ZERO;
                    for turn in 1.. {
                        let (began, is_last) = (Instant::now(), is_silent.load(Ordering::Relaxed));
                        ask(turn);
                        longest = longest.max(began.elapsed());
                        done.fetch_add(1, Ordering::Relaxed);
                        if is_last {
                            break;
                        }
                    }
                    longest
                })
            })
            .collect();
        eventually("all are at work", || done.load(Ordering::Relaxed) > 500);
        signal(victim, "STOP");
        is_silent.store(true, Ordering::Relaxed);
        clients.into_iter().map(|client| client.join().expect("it is answered")).collect()
    })
}

/// Plain clients know one address. Those set up for Redis Sentinel ask it for another one when that node dies.
#[test]
fn clients_set_up_for_sentinel_find_another_node() {
    let mut cluster = Cluster::start_with(3, &["--cluster-lease-time", "2000"]);
    let address = |node: &Server| {
        let reply = node.connect().call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]);
        reply.expect("a reply").to_string()
    };
    let of = |node: &Server| format!("[\"127.0.0.1\" \"{}\"]", node.resp_addr().port());
    // Of the nodes on a client's machine, the one with the lowest port is its master.
    cluster.nodes.sort_by_key(|node| node.resp_addr().port());
    cluster.nodes.iter().for_each(|node| assert_eq!(address(node), of(&cluster.nodes[0])));
    let (victim, other) = (cluster.nodes.remove(0), &cluster.nodes[0]);
    let ports = [&victim, other].map(|node| node.resp_addr().port());
    let mut client = other.connect();
    client.call(&["SUBSCRIBE", "+switch-master"]).expect("a reply");
    signal(&victim, "KILL");
    let heard = client.recv().expect("a message").to_string();
    let switch = format!("mymaster 127.0.0.1 {} 127.0.0.1 {}", ports[0], ports[1]);
    assert_eq!(heard, format!("[\"message\" \"+switch-master\" \"{switch}\"]"));
}

#[test]
fn a_node_that_is_stopped_hands_over_first() {
    hands_over(|node| signal(node, "TERM"));
}

#[test]
fn a_node_that_is_told_to_shut_down_hands_over_first() {
    hands_over(|node| {
        let mut client = node.connect();
        client.send(&["SHUTDOWN"]).expect("sent");
        assert!(client.closes(), "the answer is the end of the connection");
    });
}

/// Only one of two nodes has a vote. It must hand that over when it stops, or the other would serve nothing until it is back.
#[test]
fn either_of_two_nodes_may_be_restarted() {
    for leaving in [0, 1] {
        let mut cluster = Cluster::start(2);
        let mut victim = cluster.nodes.remove(leaving);
        let mut client = cluster.nodes[0].connect();
        let mut write = |from: usize| {
            for i in from..from + 300 {
                let reply = client.line(&format!("SET k{i} {i}")).expect("a reply").to_string();
                assert_eq!(reply, "+OK", "k{i}{}", cluster.logs());
            }
        };
        write(0);
        signal(&victim, "TERM");
        write(300);
        victim.wait(SETTLES).expect("it ends");
        write(600);
    }
}

/// With only one copy left, writes are accepted unless the configuration forbids it.
#[test]
fn writes_are_refused_where_too_few_copies_are_left() {
    let mut cluster = Cluster::start(2);
    let victim = cluster.nodes.remove(1);
    let mut client = cluster.nodes[0].connect();
    let mut ask = |line: &str| client.line(line).expect("a reply").to_string();
    assert_eq!(ask("CONFIG SET min-replicas-to-write 2"), "+OK");
    assert!(ask("SET k new").starts_with("-NOREPLICAS"), "{}", cluster.logs());
    assert_eq!(ask("CONFIG SET min-replicas-to-write 1"), "+OK");
    assert_eq!(ask("MSET k old l old"), "+OK");
    assert_eq!(ask("EVAL \"return redis.call('set', KEYS[1], 'old')\" 1 k"), "+OK");
    signal(&victim, "TERM");
    eventually("the copy is missed", || ask("SET k old").starts_with("-NOREPLICAS"));
    assert!(ask("DEL k l").starts_with("-NOREPLICAS"));
    let mut memcached = cluster.nodes[0].connect_memcached();
    let few = "SERVER_ERROR not enough good replicas to write\r\n";
    for line in ["set k 0 0 1\r\nx", "touch k 1", "md k", "flush_all"] {
        assert_eq!(memcached.line(line).expect("an answer"), few);
    }
    assert_eq!(memcached.line("get k").expect("an answer"), "VALUE k 0 3\r\nold\r\nEND\r\n");
    assert_eq!(ask("MGET k l"), "[\"old\" \"old\"]");
    assert_eq!(ask("CONFIG SET min-replicas-to-write 0"), "+OK");
    assert_eq!(ask("SET k new"), "+OK");
}

fn hands_over(stop: impl Fn(&Server)) {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start_with(3, &["--cache", "loose db=1 replicated=no"]);
        // Writers notice no failover either. But keys without replicas survive only a hand-over.
        let mut loose = cluster.nodes[1].connect();
        ask(&mut loose, "SELECT 1");
        for i in 0..500 {
            ask(&mut loose, &format!("SET k{i} 1"));
        }
        // The first node founded the cluster, so it is probably the leader.
        let mut victim = cluster.nodes.remove(0);
        let (names, writers) = write_through_all(&cluster, "t", 100);
        std::thread::sleep(Duration::from_millis(300));
        stop(&victim);
        assert_eq!(victim.wait(SETTLES).expect("it ends").code(), Some(0));
        cluster.settle(2);
        let written: Vec<Written> = writers.into_iter().map(Writer::stop).collect();
        for (name, written) in names.iter().zip(&written) {
            assert!(written.errors.iter().all(|error| error.starts_with("-UNKNOWN")), "{:?}", written.errors);
            for node in &cluster.nodes {
                assert_nothing_lost(&mut node.connect(), name, written);
            }
        }
        assert_no_errors(&cluster, &written);
        let kept = ask(&mut loose, "DBSIZE");
        if kept != Value::Int(500) {
            disturbed(format!("{kept} of 500 keys without replicas are left{}", cluster.logs()));
        }
    });
}

mod long {
    use super::*;

    #[test]
    fn a_killed_node_loses_nothing_acknowledged() {
        repeat_if_stalled(|| {
            let mut cluster = Cluster::start(3);
            let (names, writers) = write_through_all(&cluster, "w", 200);
            std::thread::sleep(Duration::from_millis(500));
            let victim = cluster.nodes.remove(2);
            signal(&victim, "KILL");
            std::thread::sleep(Duration::from_secs(3));
            let written: Vec<Written> = writers.into_iter().map(Writer::stop).collect();
            drop(victim);
            let mut client = cluster.nodes[0].connect();
            for (name, written) in names.iter().zip(&written) {
                println!("{name}: longest silence {:?}, errors {:?}", written.longest, written.errors);
                assert_nothing_lost(&mut client, name, written);
            }
            // Clients of the remaining nodes experienced nothing but a delay.
            assert_no_errors(&cluster, &written[..2]);
            cluster.settle(2);
        });
    }

    /// The requests after the slow ones are routed by a newer map than those before, some to this node itself.
    #[test]
    fn a_pipeline_keeps_its_order_when_the_map_changes_in_its_midst() {
        let cluster = Cluster::start(3);
        let [node, _, victim] = &cluster.nodes[..] else { panic!("three were started") };
        let keys: Vec<String> = (0..8).map(|i| key_at(victim, &format!("{i}-"))).collect();
        let (mut client, near) = (node.connect(), key_at(node, "near"));
        client.call(&["SET", &near, &"ab".repeat(300)]).expect("a reply");
        let mset = ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key, "new"])).collect::<Vec<_>>();
        let slow = vec![encode(&["LCS", &near, &near, "LEN"]); 100];
        let reads = keys.iter().map(|key| encode(&["GET", key]));
        let requests: Vec<_> = [encode(&mset)].into_iter().chain(slow).chain(reads).collect();
        signal(victim, "KILL");
        client.send_raw(&requests.concat()).expect("sent");
        let replies: Vec<String> =
            requests.iter().map(|_| client.recv().expect("a reply").to_string()).collect();
        assert_eq!(replies[0], "+OK");
        assert_eq!(replies[101..], ["\"new\""; 8]);
    }

    /// A node that takes over from a silent one must find out how its transactions have ended, as the coordinator may have told
    /// only the silent one. Other requests for these keys must not wait longer than the failover, and no client may get UNKNOWN.
    #[test]
    fn transactions_on_several_nodes_outlive_one_of_them() {
        let cluster = Cluster::start(3);
        let [one, victim, other] = &cluster.nodes[..] else { panic!("three were started") };
        let client = |i: usize| -> Box<dyn FnMut(i64) + Send> {
            let mut client = one.connect();
            let [here, there, elsewhere] = [one, victim, other].map(|node| key_at(node, &format!("{i}-")));
            let empty = key_at(victim, "empty");
            let (requests, reply): (_, fn(i64) -> String) = match i % 5 {
                // These only show how long it takes until another node serves the keys.
                0 => (format!("INCR {there}"), |turn| format!(":{turn}")),
                1 => (format!("MULTI,INCR {here},INCR {there},EXEC"), |turn| format!("[:{turn} :{turn}]")),
                2 => {
                    (format!("MULTI,INCR {there},INCR {elsewhere},EXEC"), |turn| format!("[:{turn} :{turn}]"))
                }
                3 => (format!("MULTI,EXISTS {here},INCR {there},EXEC"), |turn| format!("[:0 :{turn}]")),
                _ => (format!("RPUSH {there} job,BLMPOP 0 2 {empty} {there} LEFT,LLEN {there}"), |_| {
                    ":0".into()
                }),
            };
            Box::new(move |turn| {
                let replies = requests.split(',').map(|line| client.line(line).expect("a reply").to_string());
                let replies: Vec<String> = replies.collect();
                assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{requests}: {replies:?}");
                assert_eq!(replies.last(), Some(&reply(turn)), "{requests}");
            })
        };
        let longest = ask_while_silent(victim, (0..15).map(client).collect());
        let plain = longest.iter().step_by(5).max().expect("there are some");
        let allowed = *plain + Duration::from_millis(1500);
        assert!(longest.iter().all(|one| *one < allowed), "{longest:?}{}", cluster.logs());
    }

    #[test]
    fn a_node_that_restarts_empty_wipes_nothing() {
        let mut cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        for i in 0..500 {
            assert_eq!(client.line(&format!("SET k{i} {i}")).expect("a reply").to_string(), "+OK");
        }
        let victim = &mut cluster.nodes[1];
        signal(victim, "KILL");
        // Its ports are in use until the process has ended.
        victim.wait(SETTLES).expect("it ends");
        let (addr, cluster_port) = (victim.resp_addr(), cluster_port(victim));
        let mut again = harness::command();
        again.args(["--workers", "2"]);
        Place { addr, cluster_port, dir: victim.dir().to_owned() }
            .tell(again.args(harness::NO_REBUILD_DELAY).args(["--save", ""]));
        let reborn = Server::other(again, Some(addr), None).expect("it starts again");
        for i in 0..500 {
            let reply = client.line(&format!("GET k{i}")).expect("a reply");
            assert_eq!(reply.text(), Some(i.to_string().as_bytes()), "k{i}: {reply}\n{}", cluster.logs());
        }
        cluster.settle(3);
        let mut client = reborn.connect();
        for i in 0..500 {
            assert_eq!(
                client.line(&format!("GET k{i}")).expect("a reply").text(),
                Some(i.to_string().as_bytes())
            );
        }
    }

    #[test]
    fn a_paused_node_acknowledges_nothing_it_cannot_keep() {
        repeat_if_stalled(|| {
            let cluster = Cluster::start(3);
            let (names, writers) = write_through_all(&cluster, "p", 100);
            std::thread::sleep(Duration::from_millis(300));
            signal(&cluster.nodes[1], "STOP");
            std::thread::sleep(Duration::from_secs(4));
            signal(&cluster.nodes[1], "CONT");
            std::thread::sleep(Duration::from_secs(1));
            let written: Vec<Written> = writers.into_iter().map(Writer::stop).collect();
            cluster.settle(3);
            for node in &cluster.nodes {
                let mut client = node.connect();
                for (name, written) in names.iter().zip(&written) {
                    assert_nothing_lost(&mut client, name, written);
                }
            }
            assert_no_errors(&cluster, [&written[0], &written[2]]);
        });
    }

    /// Other nodes may have executed these requests already, so their clients must get the results.
    #[test]
    fn a_node_that_stops_answers_what_its_clients_have_begun() {
        repeat_if_stalled(|| {
            let mut cluster = Cluster::start(3);
            let mut victim = cluster.nodes.remove(0);
            let begun = Arc::new(AtomicUsize::new(0));
            let counting: Vec<_> = (0..32)
                .map(|i| {
                    let (mut client, begun) = (victim.connect(), Arc::clone(&begun));
                    std::thread::spawn(move || {
                        let mut heard = 0;
                        loop {
                            match client.line(&format!("INCR n{i}")) {
                                Ok(Value::Int(number)) => heard = number,
                                end => {
                                    return (
                                        heard,
                                        end.map_or_else(|end| end.to_string(), |end| end.to_string()),
                                    );
                                }
                            }
                            begun.fetch_add(1, Ordering::Relaxed);
                        }
                    })
                })
                .collect();
            eventually("all have begun", || begun.load(Ordering::Relaxed) > 5000);
            signal(&victim, "TERM");
            victim.wait(SETTLES).expect("it ends");
            let mut unknown = 0;
            for (i, counting) in counting.into_iter().enumerate() {
                let (heard, end) = counting.join().expect("it ends");
                let counted =
                    cluster.nodes[0].connect().line(&format!("INCRBY n{i} 0")).expect("a reply").int();
                let counted = counted.unwrap_or_else(|| panic!("no number{}", cluster.logs()));
                let is_told = end.contains("UNKNOWN") && counted == heard + 1;
                assert!(
                    counted == heard || is_told,
                    "n{i} is {counted}, not {heard}: {end}{}",
                    cluster.logs()
                );
                unknown += usize::from(end.contains("UNKNOWN"));
            }
            if unknown > 0 {
                disturbed(format!("{unknown} clients got UNKNOWN{}", cluster.logs()));
            }
        });
    }

    #[test]
    fn many_clients_of_a_paused_node_are_answered_by_what_lasts() {
        let cluster = Cluster::start(3);
        let mut clients: Vec<Client> = (0..64).map(|_| cluster.nodes[1].connect()).collect();
        signal(&cluster.nodes[1], "STOP");
        let state = format!("/proc/{}/stat", cluster.nodes[1].pid());
        while std::fs::read_to_string(&state).is_ok_and(|stat| !stat.contains(") T ")) {
            std::thread::yield_now();
        }
        for (i, client) in clients.iter_mut().enumerate() {
            client.send(&["SET", &format!("c{i}"), "theirs"]).expect("sent");
        }
        let patiently = |node: &Server, request: &str, is_it: &dyn Fn(&Value) -> bool| {
            let until = Instant::now() + SETTLES;
            loop {
                let reply = Client::connect(node.resp_addr()).and_then(|mut client| client.line(request));
                match reply {
                    Ok(reply) if is_it(&reply) => return reply,
                    other => assert!(Instant::now() < until, "{request}: {other:?}{}", cluster.logs()),
                }
            }
        };
        // Other nodes serve its keys, and what they acknowledge is not lost.
        for i in 0..clients.len() {
            let request = format!("SET c{i} ours");
            patiently(&cluster.nodes[2 * (i % 2)], &request, &|reply| reply.to_string() == "+OK");
        }
        signal(&cluster.nodes[1], "CONT");
        let answers: Vec<bool> = clients
            .iter_mut()
            .map(|client| {
                client.recv_within(SETTLES).ok().flatten().is_some_and(|reply| reply.to_string() == "+OK")
            })
            .collect();
        cluster.settle(3);
        for (i, is_ok) in answers.into_iter().enumerate() {
            let values: Vec<Value> = cluster
                .nodes
                .iter()
                .map(|node| patiently(node, &format!("GET c{i}"), &|reply| !matches!(reply, Value::Error(_))))
                .collect();
            // The request was sent to the stopped node before, and its reply arrived after the others had
            // written; an error leaves the outcome open.
            let first = values[0].text().unwrap_or_default();
            assert!(
                first == b"theirs" || first == b"ours" && !is_ok,
                "c{i} is {values:?}, its answer was OK: {is_ok}"
            );
            assert!(values.iter().all(|value| value.text() == Some(first)), "c{i} is {values:?}");
        }
    }
}
