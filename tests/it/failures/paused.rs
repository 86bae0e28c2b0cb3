//! What the clients of a node get when that node is paused until others have taken over its keys.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use shoal_testkit::memcache_binary::Packet;
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{raw, text};

/// Three nodes with one worker each: while that sleeps, the node sends nothing to replicas.
fn start() -> Cluster {
    Cluster::start_with(3, &["--workers", "1"])
}

/// Pauses the second node until the others have marked it down.
fn pause(cluster: &Cluster) {
    signal(&cluster.nodes[1], "STOP");
    let mut other = cluster.nodes[0].connect();
    let is_down = || text(&other.line("INFO cluster").expect("a reply")).contains("shoal_cluster_nodes_up:2");
    cluster.await_that("it is marked down", is_down);
    signal(&cluster.nodes[1], "CONT");
}

fn pipeline(lines: &[&str], tag: &str) -> Vec<u8> {
    let words = |line: &&str| line.split(' ').map(|word| word.replace('@', &format!("{{{tag}}}"))).collect();
    lines.iter().map(words).flat_map(|words: Vec<String>| encode(&words)).collect()
}

fn replies(client: &mut Client, count: usize) -> Vec<Value> {
    (0..count).map(|_| client.recv().expect("a reply")).collect()
}

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

fn is_unknown(reply: &Value) -> bool {
    reply.to_string().starts_with("-UNKNOWN ")
}

/// The value that a read must return after `write` has replaced "old" by "new", or may have.
fn written(node: &Server, key: &str, write: &Value) -> Value {
    let value = node.connect().call(&["GET", key]).expect("a reply");
    assert!(value == bulk("new") || is_unknown(write) && value == bulk("old"), "{value} after {write}");
    value
}

/// A read may wait for a replica to get a write, and its node lose the partition first. The read must not get UNKNOWN,
/// nor its connection be closed.
#[test]
fn reads_of_unconfirmed_writes_are_answered_by_the_next_primary() {
    let cluster = start();
    let node = &cluster.nodes[1];
    let (tag, far) = (key_at(node, "near"), key_at(&cluster.nodes[2], "far"));
    let (key, kept) = (format!("{{{tag}}}key"), format!("{{{tag}}}kept"));
    let [mut first, mut mixed, mut watching, mut blocked, mut last] = [(); 5].map(|()| node.connect());
    first.line(&format!("MSET {key} old {kept} same {far} there {{{tag}}}twice old")).expect("a reply");
    watching.call(&["WATCH", &kept]).expect("a reply");
    blocked.line("PING").expect("a reply");
    blocked.send_raw(&pipeline(&["XREAD BLOCK 2000 STREAMS @stream $"], &tag)).expect("sent");
    last.line("PING").expect("a reply");
    let [mut memcached, mut binary] = [(); 2].map(|()| raw(node.memcached_addr()));
    let far_read = format!("GET {far}");
    let lines = [
        "SET @key new",
        "GET @key",
        &far_read,
        "MGET @kept @key",
        "MULTI",
        "GET @kept",
        "EXEC",
        "GET @twice",
        "SET @twice new",
        "XADD @stream 1-1 field value",
        "GET @kept",
    ];

    // What arrives during the first sleep runs at one go, and the second sleep keeps it from the replica.
    first.send(&["DEBUG", "SLEEP", "0.3"]).expect("sent");
    std::thread::sleep(Duration::from_millis(100));
    mixed.send_raw(&pipeline(&lines, &tag)).expect("sent");
    watching.send_raw(&pipeline(&["MULTI", "GET @kept", "EXEC"], &tag)).expect("sent");
    memcached.write_all(format!("get {kept} {key}\r\nmg {kept} v\r\n").as_bytes()).expect("sent");
    binary.write_all(&Packet::request(0, b"", kept.as_bytes(), b"").bytes()).expect("sent");
    last.send(&["DEBUG", "SLEEP", "1.5"]).expect("sent");
    std::thread::sleep(Duration::from_millis(500));
    pause(&cluster);

    let got = replies(&mut mixed, lines.len());
    got.iter().for_each(|reply| println!("{reply}"));
    let value = written(node, &key, &got[0]);
    assert_eq!(got[1..4], [value.clone(), bulk("there"), Value::Array(vec![bulk("same"), value.clone()])]);
    assert_eq!(got[6], Value::Array(vec![bulk("same")]));
    // If this one ran again, it might return what the next request has written.
    assert!(got[7] == bulk("old") || is_unknown(&got[7]) && is_unknown(&got[8]), "{}", got[7]);
    assert_eq!(got[10], bulk("same"));
    assert_eq!(text(&mixed.line("PING").expect("the connection stays")), "PONG");

    let transaction = replies(&mut watching, 3).remove(2);
    assert!([Value::NullArray, Value::Array(vec![bulk("same")])].contains(&transaction), "{transaction}");
    let entries = blocked.recv().expect("a reply");
    let is_added = mixed.line(&format!("XLEN {{{tag}}}stream")).expect("a reply") == Value::Int(1);
    assert!(!entries.is_error() && (is_added || entries == Value::NullArray), "{entries}");

    let expected = |value: &str| {
        format!("VALUE {kept} 0 4\r\nsame\r\nVALUE {key} 0 3\r\n{value}\r\nEND\r\nVA 4\r\nsame\r\n")
    };
    let mut items = vec![0; expected("old").len()];
    memcached.read_exact(&mut items).expect("a reply");
    let items = String::from_utf8_lossy(&items);
    // This is another connection, whose read may have come before the write.
    assert!(items == expected(&text(&value)) || items == expected("old"), "{items}");
    let mut packet = [0; 24 + 4 + 4];
    binary.read_exact(&mut packet).expect("a reply");
    assert!(packet.ends_with(b"same"), "{packet:?}");
}

#[test]
fn scripts_that_change_nothing_are_answered_by_the_next_primary() {
    let cluster = start();
    let (node, read) = (&cluster.nodes[1], "return(redis.call('GET',KEYS[1]))");
    let (mut client, tag) = (node.connect(), key_at(node, "near"));
    let (plain, read_only) = (format!("EVAL {read} 1 @key"), format!("EVAL_RO {read} 1 @key"));
    client.send_raw(&pipeline(&["SET @key old", &plain, &plain], &tag)).expect("sent");
    replies(&mut client, 3);
    let sleep = "DEBUG SLEEP 1.5";
    let lines = [&read_only, "SET @key new", &read_only, &plain, "MULTI", &plain, "EXEC", "GET @key", sleep];
    client.send_raw(&pipeline(&lines, &tag)).expect("sent");
    std::thread::sleep(Duration::from_millis(300));
    pause(&cluster);

    let got = replies(&mut client, lines.len());
    got.iter().for_each(|reply| println!("{reply}"));
    let value = written(node, &format!("{{{tag}}}key"), &got[1]);
    assert_eq!(got[0], bulk("old"));
    assert_eq!([&got[2], &got[3], &got[7]], [&value; 3]);
    assert_eq!(got[6], Value::Array(vec![value]));
}

/// If the node is paused amid a pipeline of GETs, its lease has ended by the time the replies are to leave.
#[test]
fn reads_among_writes_to_other_keys_get_no_error() {
    let (cluster, is_over) = (start(), AtomicBool::new(false));
    let node = &cluster.nodes[1];
    let read = |writes: bool| {
        let mut client = node.connect();
        let pair =
            |n| [format!("GET read{n}"), if writes { format!("SET written{n} 1") } else { "PING".into() }];
        let lines: Vec<String> = (0..300).flat_map(pair).collect();
        let requests = pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>(), "");
        while !is_over.load(Ordering::Relaxed) {
            client.send_raw(&requests).expect("sent");
            for pair in replies(&mut client, lines.len()).chunks(2) {
                assert!(
                    pair[0] == Value::NullBulk && (!pair[1].is_error() || is_unknown(&pair[1])),
                    "{pair:?}"
                );
            }
        }
    };
    let read_items = || {
        let mut client = node.connect_memcached();
        let requests: String = (0..300).map(|n| format!("get read{n} other{n}\r\n")).collect();
        while !is_over.load(Ordering::Relaxed) {
            let reply = client.exchange(requests.as_bytes()).expect("a reply");
            assert_eq!(String::from_utf8_lossy(&reply), "END\r\n".repeat(300));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| read(false));
        scope.spawn(|| read(true));
        scope.spawn(read_items);
        let paused = scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(200));
            pause(&cluster);
        });
        let ended = paused.join();
        is_over.store(true, Ordering::Relaxed);
        ended.expect("the node was paused");
    });
}
