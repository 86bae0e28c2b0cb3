//! Tests of commands on keys of several nodes, with ordinary clients.

use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::{eventually, text};

/// Sends `line` to the nodes in turn and checks the reply, which is compared as text.
pub struct Talk<'c> {
    cluster: &'c Cluster,
    pub clients: Vec<Client>,
    turn: usize,
}

impl<'c> Talk<'c> {
    pub fn new(cluster: &'c Cluster) -> Talk<'c> {
        Talk { cluster, clients: cluster.nodes.iter().map(Server::connect).collect(), turn: 0 }
    }

    pub fn say(&mut self, line: &str) -> Value {
        self.turn = (self.turn + 1) % self.clients.len();
        self.clients[self.turn].line(line).expect("a reply")
    }

    /// Every command here affects the next one, whichever node receives it.
    pub fn check(&mut self, line: &str, reply: &str) {
        let said = self.say(line).to_string();
        assert_eq!(said, reply, "{line}\n{}", self.cluster.logs());
    }
}

pub fn texts(value: &Value) -> Vec<String> {
    let mut all: Vec<String> = value.items().iter().map(text).collect();
    all.sort();
    all
}

/// Moves between keys and transactions run on the node of the keys, which may be too large to copy to the client's node.
#[test]
fn elements_move_between_partitions_without_their_keys() {
    let cluster = Cluster::shared();
    let mut client = cluster.nodes[0].connect();
    let mut check = |line: &str, reply: &str| {
        assert_eq!(client.line(line).expect("a reply").to_string(), reply, "{line}{}", cluster.logs());
    };
    for i in 0..30 {
        let (a, b) = (format!("a{i}"), format!("b{i}"));
        check(&format!("RPUSH {a} 1 2 3 4"), ":4");
        check(&format!("LMOVE {a} {b} LEFT RIGHT"), "\"1\"");
        check(&format!("RPOPLPUSH {a} {b}"), "\"4\"");
        check(&format!("BLMOVE {a} {b} RIGHT RIGHT 0"), "\"3\"");
        check(&format!("LRANGE {b} 0 -1"), "[\"4\" \"1\" \"3\"]");
        check(&format!("BRPOPLPUSH {a} {b} 0"), "\"2\"");
        check(&format!("EXISTS {a}"), ":0");
        check(&format!("LMOVE {a} {b} LEFT RIGHT"), "nil");
        check(&format!("BLMOVE {a} {b} LEFT RIGHT 0.01"), "nil[]");
        check(&format!("SET {a} x"), "+OK");
        let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
        check(&format!("LMOVE {a} {b} LEFT RIGHT"), wrong);
        check(&format!("LMOVE {b} {a} LEFT RIGHT"), wrong);
        check(&format!("SMOVE {b} {a} x"), wrong);
        check(&format!("SMOVE none {a} x"), ":0");
        check(&format!("DEL {a} {b}"), ":2");
        check(&format!("SADD {a} x y"), ":2");
        check(&format!("SMOVE {a} {b} x"), ":1");
        check(&format!("SMOVE {a} {b} x"), ":0");
        check(&format!("SMEMBERS {b}"), "[\"x\"]");
        check("MULTI", "+OK");
        for line in
            [format!("SADD {b} z"), format!("SCARD {a}"), format!("LPUSH {a} q"), format!("SCARD {b}")]
        {
            check(&line, "+QUEUED");
        }
        let wrong = format!("-{:?}", &wrong[1..]);
        check("EXEC", &format!("[:1 :1 {wrong} :2]"));
    }
}

/// A client that waits for several queues must not have all of them copied to its node for every job.
#[test]
fn one_of_several_keys_gives_its_element_wherever_it_is() {
    let cluster = Cluster::shared();
    let mut talk = Talk::new(&cluster);
    let mut check = |line: &str, reply: &str| talk.check(line, reply);
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    for i in 0..30 {
        let (a, b, c) = (format!("a{i}"), format!("b{i}"), format!("c{i}"));
        check(&format!("RPUSH {b} 1 2 3 4 5"), ":5");
        check(&format!("RPUSH {c} 6"), ":1");
        check(&format!("BRPOP {a} {b} {c} 0"), &format!("[\"{b}\" \"5\"]"));
        check(&format!("BLPOP {c} {b} {a} 0"), &format!("[\"{c}\" \"6\"]"));
        check(&format!("LMPOP 3 {a} {b} {c} RIGHT COUNT 2"), &format!("[\"{b}\" [\"4\" \"3\"]]"));
        check(&format!("BLMPOP 0 3 {a} {b} {c} LEFT COUNT 9"), &format!("[\"{b}\" [\"1\" \"2\"]]"));
        check(&format!("LMPOP 3 {a} {b} {c} LEFT"), "nil[]");
        check(&format!("BRPOP {a} {b} {c} 0.01"), "nil[]");
        check(&format!("EXISTS {a} {b} {c}"), ":0");
        check(&format!("ZADD {b} 1 x 2 y 3 z"), ":3");
        check(&format!("BZPOPMIN {a} {b} 0"), &format!("[\"{b}\" \"x\" \"1\"]"));
        check(&format!("ZMPOP 2 {a} {b} MAX COUNT 2"), &format!("[\"{b}\" [[\"z\" \"3\"] [\"y\" \"2\"]]]"));
        check(&format!("SET {b} x"), "+OK");
        check(&format!("RPUSH {c} 1"), ":1");
        check(&format!("BRPOP {a} {b} {c} 0"), wrong);
        check(&format!("BRPOP {c} {b} {a} 0"), &format!("[\"{c}\" \"1\"]"));
    }
}

/// Otherwise keys that are only read together with keys of other nodes would be evicted first.
#[test]
fn keys_read_across_nodes_count_as_used() {
    let exact_counters =
        ["--maxmemory-policy", "allkeys-lfu", "--lfu-log-factor", "0", "--lfu-decay-time", "0"];
    let cluster = Cluster::start_with(2, &exact_counters);
    let mut client = cluster.nodes[0].connect();
    let keys = cluster.nodes.iter().map(|node| key_at(node, "set")).collect::<Vec<_>>();
    let both = keys.join(" ");
    let mut say = |line: &str| client.line(line).expect("a reply").to_string();
    for key in &keys {
        assert_eq!(say(&format!("SADD {key} x")), ":1");
    }
    let script = "return redis.call('SCARD', KEYS[1]) + redis.call('SCARD', KEYS[2])";
    let requests = [(format!("SINTER {both}"), "[\"x\"]"), (format!("EVAL \"{script}\" 2 {both}"), ":2")];
    for (is_used, no_touch) in [(true, "OFF"), (false, "ON")] {
        assert_eq!(say(&format!("CLIENT NO-TOUCH {no_touch}")), "+OK");
        for (request, reply) in &requests {
            let before = keys.iter().map(|key| say(&format!("OBJECT FREQ {key}"))).collect::<Vec<_>>();
            assert_eq!(say(request), *reply);
            let after = keys.iter().map(|key| say(&format!("OBJECT FREQ {key}"))).collect::<Vec<_>>();
            assert!(before.iter().zip(&after).all(|(a, b)| (a != b) == is_used), "{before:?} {after:?}");
        }
    }
}

/// `maxmemory-clients` must also limit how many of them a client can leave unread.
#[test]
fn unread_replies_of_other_nodes_count_as_memory_of_clients() {
    let cluster = Cluster::start_with(2, &["--maxmemory-clients", "3000000"]);
    let (node, key) = (&cluster.nodes[0], key_at(&cluster.nodes[1], "large"));
    let mut client = node.connect();
    client.call(&["SET", &key, &"x".repeat(1_000_000)]).expect("a reply");
    let mut greedy = node.connect();
    // The sockets take some of the replies.
    let _ = (0..30).try_for_each(|_| greedy.send(&["GET", &key]));
    eventually("it is disconnected", || info(&mut client, "evicted_clients") == 1);
}

/// Requests that follow one which waits on another node run when that has ended, without further input from the client.
#[test]
fn pipelined_requests_wait_for_a_blocked_request_elsewhere() {
    let cluster = Cluster::start(3);
    let mut other = cluster.nodes[1].connect();
    let mut client = cluster.nodes[0].connect();
    for i in 0..12 {
        let queue = format!("queue{i}");
        let asked: [&[&str]; 3] = [&["BLPOP", &queue, "0.05"], &["RPUSH", &queue, "own"], &["LLEN", &queue]];
        asked.iter().for_each(|request| client.send(request).expect("sent"));
        for reply in ["nil[]", ":1", ":1"] {
            assert_eq!(client.recv().expect("a reply").to_string(), reply, "{queue}{}", cluster.logs());
        }
        let empty = format!("empty{i}");
        client.send(&["BLPOP", &empty, "0"]).expect("sent");
        // The next request must be sent after this one waits, on whatever node.
        let is_blocked =
            |node: &Server| text(&node.connect().line("INFO clients").unwrap()).contains("blocked_clients:1");
        while !is_blocked(&cluster.nodes[0]) {
            std::thread::sleep(Duration::from_millis(1));
        }
        client.send(&["ECHO", "behind"]).expect("sent");
        other.call(&["RPUSH", &empty, "theirs"]).expect("a reply");
        let replies = [client.recv(), client.recv()].map(|reply| reply.expect("a reply").to_string());
        assert_eq!(replies, [format!("[\"{empty}\" \"theirs\"]"), "\"behind\"".into()], "{}", cluster.logs());
    }
}

/// If several nodes answer a request, the part of the client's own node must also run before later requests. `GET a`
/// behind `DEL a b` finds nothing, and keys that are set right after a FLUSHALL stay.
#[test]
fn a_pipeline_is_run_in_its_order_whichever_nodes_have_parts_in_it() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        let mut client = node.connect();
        for i in 0..20 {
            let [a, b, c] = ["a", "bb", "ccc"].map(|name| format!("{name}{i}"));
            let asked: [&[&str]; 13] = [
                &["MSET", &a, "1", &b, "1", &c, "1"],
                &["GET", &a],
                &["DEL", &a, &b, &c],
                &["GET", &a],
                &["SET", &a, "2"],
                &["MGET", &a, &b, &c],
                &["SET", &a, "3"],
                &["FLUSHALL"],
                &["DBSIZE"],
                &["SET", &a, "4"],
                &["MULTI"],
                &["GET", &a],
                &["EXEC"],
            ];
            for request in asked {
                client.send(request).expect("sent");
            }
            let replies: Vec<String> =
                asked.iter().map(|_| client.recv().expect("a reply").to_string()).collect();
            let nil = "nil";
            let expected = [
                "+OK",
                "\"1\"",
                ":3",
                nil,
                "+OK",
                &format!("[\"2\" {nil} {nil}]"),
                "+OK",
                "+OK",
                ":0",
                "+OK",
                "+OK",
                "+QUEUED",
                "[\"4\"]",
            ];
            assert_eq!(replies, expected, "{}", cluster.logs());
        }
    }
}

/// SSUBSCRIBE must not be forwarded to the node of the channel's slot. That would subscribe the proxy connection
/// instead of the client, and all further requests between the two nodes would be rejected.
#[test]
fn shard_channels_are_heard_at_any_node() {
    let cluster = Cluster::shared();
    let mut talk = Talk::new(&cluster);
    for node in &cluster.nodes {
        let mut client = node.connect();
        for i in 0..12 {
            let mut say = |line: &str| client.line(line).expect("a reply").to_string();
            assert_eq!(say(&format!("SSUBSCRIBE shard{i}")), format!("[\"ssubscribe\" \"shard{i}\" :1]"));
            talk.check(&format!("SPUBLISH shard{i} hello"), ":1");
            assert_eq!(
                texts(&client.recv().expect("a message")),
                ["hello", &format!("shard{i}"), "smessage"]
            );
            let mut say = |line: &str| client.line(line).expect("a reply").to_string();
            assert_eq!(say(&format!("SUNSUBSCRIBE shard{i}")), format!("[\"sunsubscribe\" \"shard{i}\" :0]"));
            assert_eq!(say(&format!("SET a{i} 1")), "+OK");
        }
    }
}

#[test]
fn commands_span_nodes() {
    let cluster = Cluster::shared();
    let mut talk = Talk::new(&cluster);
    // Twelve sets of names, so that the keys are distributed over the nodes in every possible way.
    for i in 0..12 {
        let key = |name: &str| format!("{name}:{i}");
        let (a, b, c, d) = (key("a"), key("bb"), key("ccc"), key("dddd"));
        talk.check(&format!("MSETNX {a} 1 {b} 2 {c} 3"), ":1");
        talk.check(&format!("MSETNX {c} 1 {d} 2"), ":0");
        talk.check(&format!("EXISTS {d}"), ":0");
        talk.check(&format!("PEXPIRE {a} 1000000"), ":1");
        talk.check(&format!("RENAME {a} {d}"), "+OK");
        talk.check(&format!("EXISTS {a}"), ":0");
        assert_eq!(text(&talk.say(&format!("GET {d}"))), "1");
        assert!(talk.say(&format!("PTTL {d}")).int().is_some_and(|left| left > 900_000));
        talk.check(&format!("RENAMENX {d} {b}"), ":0");
        talk.check(&format!("COPY {b} {a}"), ":1");
        talk.check(&format!("COPY {b} {a}"), ":0");
        assert!(talk.say(&format!("RENAME nosuch:{i} {a}")).is_error());
        talk.check(&format!("DEL {a} {b} {c} {d}"), ":4");

        talk.check(&format!("SADD {a} x y z"), ":3");
        talk.check(&format!("SADD {b} y z w"), ":3");
        assert_eq!(texts(&talk.say(&format!("SUNION {a} {b}"))), ["w", "x", "y", "z"]);
        assert_eq!(texts(&talk.say(&format!("SINTER {a} {b}"))), ["y", "z"]);
        talk.check(&format!("SINTERSTORE {c} {a} {b}"), ":2");
        talk.check(&format!("SINTERCARD 2 {a} {b}"), ":2");
        talk.check(&format!("SMOVE {a} {b} x"), ":1");
        talk.check(&format!("SMOVE {a} {b} x"), ":0");
        assert_eq!(texts(&talk.say(&format!("SMEMBERS {b}"))), ["w", "x", "y", "z"]);
        talk.check(&format!("SDIFFSTORE {a} {c} {b}"), ":0");
        talk.check(&format!("EXISTS {a}"), ":0");
        talk.check(&format!("ZADD {d} 1 x 2 y"), ":2");
        talk.check(&format!("ZUNIONSTORE {a} 2 {b} {d}"), ":4");
        assert_eq!(text(&talk.say(&format!("ZSCORE {a} y"))), "3");
        talk.check(&format!("DEL {a} {b} {c} {d}"), ":4");

        talk.check(&format!("RPUSH {a} 3 1 2"), ":3");
        assert_eq!(text(&talk.say(&format!("LMOVE {a} {b} LEFT RIGHT"))), "3");
        assert_eq!(text(&talk.say(&format!("RPOPLPUSH {a} {b}"))), "2");
        assert_eq!(text(&talk.say(&format!("BLMOVE {a} {b} LEFT RIGHT 5"))), "1");
        talk.check(&format!("EXISTS {a}"), ":0");
        talk.check(&format!("SORT {b} STORE {c}"), ":3");
        assert_eq!(texts(&talk.say(&format!("LRANGE {c} 0 -1"))), ["1", "2", "3"]);
        talk.check(&format!("MSET w{i}_1 30 w{i}_2 20 w{i}_3 10"), "+OK");
        let sorted = talk.say(&format!("SORT {b} BY w{i}_* GET # GET w{i}_*"));
        let sorted: Vec<String> = sorted.items().iter().map(text).collect();
        assert_eq!(sorted, ["3", "10", "2", "20", "1", "30"]);
        talk.check(&format!("DEL {b} {c}"), ":2");

        // Waits for keys on several nodes; a push to any of them ends the wait.
        let (waiting, serving) = talk.clients.split_at_mut(1);
        waiting[0].send(&["BLPOP", &a, &b, &c, "60"]).expect("sent");
        assert!(waiting[0].recv_within(Duration::from_millis(20)).expect("nothing yet").is_none());
        let filled = [&a, &b, &c][i % 3];
        assert_eq!(serving[0].call(&["RPUSH", filled, "job"]).expect("a reply").int(), Some(1));
        let served: Vec<String> = waiting[0].recv().expect("a reply").items().iter().map(text).collect();
        assert_eq!(served, [filled, "job"]);
        waiting[0].send(&["BLMOVE", &a, &d, "LEFT", "LEFT", "60"]).expect("sent");
        assert_eq!(serving[1].call(&["RPUSH", &a, "job"]).expect("a reply").int(), Some(1));
        assert_eq!(text(&waiting[0].recv().expect("a reply")), "job");
        talk.check(&format!("BLPOP {a} {b} {c} 0.01"), "nil[]");
        // Only entries added after the request are new.
        talk.clients[0].send(&["XREAD", "BLOCK", "60000", "STREAMS", &a, &b, "$", "$"]).expect("sent");
        // It is not visible from outside when the request starts to wait.
        let read = (0..600).find_map(|_| {
            assert!(!talk.clients[1].call(&["XADD", &b, "*", "f", "v"]).expect("a reply").is_error());
            talk.clients[0].recv_within(Duration::from_millis(50)).expect("a reply or none")
        });
        assert_eq!(read.map(|read| text(&read.items()[0].items()[0])), Some(b.clone()));
        talk.check(&format!("DEL {b}"), ":1");
        talk.check(&format!("DEL {d}"), ":1");

        talk.check(&format!("MSET {a} foof {b} foobar"), "+OK");
        talk.check(&format!("BITOP AND {c} {a} {b}"), ":6");
        talk.check(&format!("LCS {a} {b} LEN"), ":3");
        talk.check(&format!("DEL {a} {b} {c}"), ":3");
        talk.check(&format!("PFADD {a} x y z"), ":1");
        talk.check(&format!("PFADD {b} z w"), ":1");
        talk.check(&format!("PFCOUNT {a} {b}"), ":4");
        talk.check(&format!("PFMERGE {c} {a} {b}"), "+OK");
        talk.check(&format!("PFCOUNT {c}"), ":4");
        talk.check(&format!("DEL {a} {b} {c}"), ":3");
    }
    talk.check("RENAME nosuch:1 nosuch:22", "-ERR no such key");
    talk.check("SINTERSTORE a", "-ERR wrong number of arguments for 'sinterstore' command");
}

/// On a connection that subscribes in RESP3, the client's own node must run its part of such commands, as the other
/// nodes run theirs.
#[test]
fn subscribers_may_use_keys_of_all_nodes() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        let mut client = Client::connect_resp(node.resp_addr(), 3).expect("a connection");
        client.line("SUBSCRIBE news").expect("a reply");
        let pairs: String = (0..30).map(|i| format!(" k{i} v")).collect();
        let keys: String = (0..30).map(|i| format!(" k{i}")).collect();
        assert_eq!(client.line(&format!("MSET{pairs}")).expect("a reply").to_string(), "+OK");
        assert_eq!(client.line("DBSIZE").expect("a reply").int(), Some(30));
        assert_eq!(client.line(&format!("DEL{keys}")).expect("a reply").int(), Some(30));
    }
}

/// Otherwise the reader would wait for ever.
#[test]
fn readers_of_a_group_hear_that_their_stream_has_expired() {
    let node = crate::harness::node(&[]);
    let (mut reader, mut other) = (node.connect(), node.connect());
    other.line("XGROUP CREATE s g $ MKSTREAM").expect("a reply");
    reader.send_raw(b"XREADGROUP GROUP g c BLOCK 0 STREAMS s >\r\n").expect("sent");
    eventually("it waits", || info(&mut other, "blocked_clients") == 1);
    other.line("PEXPIRE s 10").expect("a reply");
    assert!(reader.recv().expect("a reply").is_error());
}

/// A client writes data and announces it in one batch. Others must not hear of it before the key's node has written it.
#[test]
fn announcements_in_a_batch_follow_the_writes() {
    let cluster = Cluster::start(3);
    let (data, queue) = (key_at(&cluster.nodes[2], "data"), key_at(&cluster.nodes[0], "queue"));
    let mut listener = cluster.nodes[1].connect();
    let mut reader = cluster.nodes[2].connect();
    let mut worker = cluster.nodes[0].connect();
    listener.line("SUBSCRIBE news").expect("a confirmation");
    let mut writer = cluster.nodes[0].connect();
    for i in 0..300 {
        let batch = format!("SET {data} {i}\r\nPUBLISH news {i}\r\n");
        writer.send_raw(batch.as_bytes()).expect("a batch");
        listener.recv().expect("a message");
        assert_eq!(text(&reader.line(&format!("GET {data}")).expect("a value")), i.to_string());
        (0..2).for_each(|_| drop(writer.recv().expect("a reply")));
        for push in [format!("RPUSH {queue} x"), format!("MULTI\r\nRPUSH {queue} x\r\nEXEC")] {
            let value = format!("{i} {}", push.len());
            worker.send(&["BLPOP", &queue, "10"]).expect("a request");
            let batch = format!("SET {data} \"{value}\"\r\n{push}\r\n");
            writer.send_raw(batch.as_bytes()).expect("a batch");
            worker.recv().expect("an element");
            assert_eq!(text(&reader.line(&format!("GET {data}")).expect("a value")), value);
            push.lines().chain([""]).for_each(|_| drop(writer.recv().expect("a reply")));
        }
    }
}

/// Clients that subscribe or cache may have unread messages at any time, and must still be answered when memory is used up.
#[test]
fn messages_keep_no_request_waiting_where_memory_is_used_up() {
    let cluster = Cluster::start(2);
    let mut client = Client::connect_resp(cluster.nodes[0].resp_addr(), 3).expect("a running node");
    client.line("CONFIG SET maxmemory 1mb maxmemory-policy noeviction").expect("a reply");
    client.line("SUBSCRIBE news").expect("a confirmation");
    for _ in 0..20 {
        client.send_raw(b"PUBLISH news x\r\nDBSIZE\r\n").expect("a batch");
        let mut replies = 0;
        while replies < 2 {
            let answer = client.recv_within(Duration::from_secs(10)).expect("a running node");
            let answer = answer.unwrap_or_else(|| panic!("no answer{}", cluster.logs()));
            replies += usize::from(!matches!(answer, Value::Push(_)));
        }
    }
}

mod long {
    use super::*;

    /// Readers of several streams are brought only what they ask for, and take it from the streams as they are.
    #[test]
    fn streams_of_several_nodes_are_read_together() {
        let cluster = Cluster::start(3);
        let mut other = cluster.nodes[1].connect();
        let mut talk = Talk::new(&cluster);
        let mut check = |line: &str, reply: &str| talk.check(line, reply);
        for i in 0..20 {
            let (a, b) = (format!("a{i}"), format!("b{i}"));
            for id in 1..=300 {
                check(&format!("XADD {a} {id}-0 f v"), &format!("\"{id}-0\""));
            }
            check(&format!("XADD {b} 7-0 f v"), "\"7-0\"");
            for key in [&a, &b] {
                check(&format!("XGROUP CREATE {key} g 0"), "+OK");
            }
            let entry = |id: usize| format!("[\"{id}-0\" [\"f\" \"v\"]]");
            let both = |of_a: usize| format!("[[\"{a}\" [{}]] [\"{b}\" [{}]]]", entry(of_a), entry(7));
            check(&format!("XREAD COUNT 1 STREAMS {a} {b} 250-0 0"), &both(251));
            check(&format!("XREAD STREAMS {a} {b} + +"), &both(300));
            check(&format!("XREAD STREAMS {a} {b} $ $"), "nil[]");
            check(&format!("XREADGROUP GROUP g c COUNT 1 STREAMS {a} {b} > >"), &both(1));
            let only_a = format!("[[\"{a}\" [{}]]]", entry(2));
            check(&format!("XREADGROUP GROUP g c COUNT 1 STREAMS {a} {b} > >"), &only_a);
            check(&format!("XREADGROUP GROUP g c COUNT 1 STREAMS {a} {b} 0 0"), &both(1));
            check(&format!("XREADGROUP GROUP g new BLOCK 1 STREAMS {b} {b} > >"), "nil[]");
            check(&format!("XLEN {a}"), ":300");
            check(&format!("XACK {a} g 1-0 2-0 3-0"), ":2");
            let missing =
                format!("-NOGROUP No such key '{a}' or consumer group 'h' in XREADGROUP with GROUP option");
            check(&format!("XREADGROUP GROUP h c STREAMS {a} {b} > >"), &missing);
            let wait = format!("XREAD BLOCK 0 STREAMS {a} {b} 300-0 7-0");
            other.send(&wait.split(' ').collect::<Vec<_>>()).expect("sent");
            let waits = || {
                text(&cluster.nodes[1].connect().line("INFO clients").unwrap()).contains("blocked_clients:1")
            };
            while !waits() {
                std::thread::yield_now();
            }
            check(&format!("XADD {b} 8-0 f v"), "\"8-0\"");
            let woken = other.recv().expect("a reply").to_string();
            assert_eq!(woken, format!("[[\"{b}\" [{}]]]", entry(8)));
        }
    }

    /// Values of more than 64 MB must not interrupt replication, and must be readable from another node.
    #[test]
    fn huge_values_are_copied_and_passed_on() {
        let mut cluster = Cluster::start(3);
        let huge = vec![b'x'; 70 << 20];
        let keys = ["a", "b", "c", "d"];
        for (key, node) in keys.iter().zip(cluster.nodes.iter().cycle()) {
            let reply = node.connect().call(&[b"SET", key.as_bytes(), &huge]);
            assert_eq!(reply.expect("a reply").to_string(), "+OK", "{}", cluster.logs());
        }
        drop(cluster.nodes.remove(2));
        for key in keys {
            for node in &cluster.nodes {
                let len = node.connect().call(&["STRLEN", key]).expect("a reply");
                assert_eq!(len.int(), Some(huge.len() as i64), "{}", cluster.logs());
            }
        }
        let mut client = cluster.nodes[0].connect();
        for key in keys {
            assert!(
                client.call(&["GETDEL", key]).expect("a reply").text() == Some(&huge),
                "{}",
                cluster.logs()
            );
        }
        // The links must free the buffers that they have needed, or later values would be evicted for them.
        for node in &cluster.nodes {
            eventually("the memory is free", || info(&mut node.connect(), "used_memory") < 40 << 20);
        }
    }

    /// A few bytes can ask for gigabytes. The key's node must not write all answers at once, nor the client's node collect them.
    #[test]
    fn large_answers_do_not_pile_up() {
        let cluster = Cluster::start(3);
        let (key, value) = (key_at(&cluster.nodes[1], "large"), vec![b'x'; 1 << 20]);
        let mut client = cluster.nodes[0].connect();
        client.call(&[b"SET", key.as_bytes(), &value]).expect("a reply");
        client.send_raw(format!("GET {key}\r\n").repeat(200).as_bytes()).expect("sent");
        for _ in 0..200 {
            assert!(client.recv().expect("a reply").text() == Some(&value));
        }
        for node in &cluster.nodes {
            let peak = info(&mut node.connect(), "used_memory_peak");
            assert!(peak < 130 << 20, "{peak}");
        }
    }

    /// Such a client gets no error when one of its keys has another type, and is served once there is an element.
    #[test]
    fn blocked_clients_wait_on_while_keys_have_another_type() {
        let (cluster, alone) = (Cluster::start(3), crate::harness::node(&[]));
        for node in cluster.nodes.iter().chain([&alone]) {
            for turn in 0..4 {
                let (a, b) = (format!("a{turn}"), format!("b{turn}"));
                for (ask, then, end) in [
                    (format!("BLMOVE {a} {b} LEFT LEFT 0"), format!("RPUSH {a} x"), "\"x\"".to_string()),
                    (
                        format!("XREAD BLOCK 0 STREAMS {a} {b} $ $"),
                        format!("XADD {b} 1-1 f v"),
                        format!("[[\"{b}\" [[\"1-1\" [\"f\" \"v\"]]]]]"),
                    ),
                ] {
                    let (mut waiting, mut other) = (node.connect(), node.connect());
                    other.line(&format!("DEL {a} {b}")).expect("a reply");
                    waiting.send_raw(format!("{ask}\r\n").as_bytes()).expect("sent");
                    eventually("it waits", || info(&mut other, "blocked_clients") == 1);
                    // It is counted from the start, before other nodes have looked at the keys.
                    std::thread::sleep(Duration::from_millis(100));
                    other.line(&format!("ZADD {a} 1 x")).expect("a reply");
                    let early = waiting.recv_within(Duration::from_millis(50)).expect("a connection");
                    assert!(early.is_none(), "{ask}: {early:?}");
                    other.line(&format!("DEL {a}")).expect("a reply");
                    other.line(&then).expect("a reply");
                    assert_eq!(waiting.recv().expect("a reply").to_string(), end, "{ask}");
                }
            }
        }
    }
}
