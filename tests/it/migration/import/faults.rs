//! Imports with broken links, dying nodes, and sources that send what cannot be followed.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::encode;

use super::{Load, await_info, await_that, follow, info, log, read, source};
use crate::harness;
use crate::harness::asking::ask_node;
use crate::harness::cluster::{Cluster, signal};

#[test]
fn a_broken_link_and_a_failover_of_the_source_need_no_full_sync() {
    let Some(first) = source("redis-server", &[]) else { return };
    let (node, load) = (harness::node(&[]), Load::start(&first));
    let second = source("redis-server", &[]).expect("it is installed");
    follow(&second, &first);
    follow(&node, &first);
    await_info(&node, "master_link_status", "up");
    await_info(&second, "master_link_status", "up");
    for resumed in 1..=3 {
        ask_node(&first, "CLIENT KILL TYPE replica");
        await_info(&node, "shoal_import_resumed", &resumed.to_string());
        load.go_on();
    }
    await_info(&second, "master_link_status", "up");
    // As Sentinel does.
    let mut client = node.connect();
    for line in ["MULTI", &format!("SLAVEOF 127.0.0.1 {}", second.resp_addr().port()), "EXEC"] {
        client.line(line).expect("a reply");
    }
    await_info(&node, "shoal_import_shard0", &format!("{},state=following", second.resp_addr()));
    assert_eq!(info(&node, "shoal_import_full_syncs"), "1");
    follow(&node, &first);
    await_info(&node, "shoal_import_shard0", &format!("{},state=following", first.resp_addr()));
    load.end(&first, &node);
}

#[test]
fn data_that_does_not_fit_stops_the_import() {
    let Some(source) = source("redis-server", &[]) else { return };
    ask_node(&source, "DEBUG POPULATE 400 key 100000");
    ask_node(&source, "CONFIG SET rdbcompression no");
    let node = harness::node(&["--maxmemory", "24mb"]);
    follow(&node, &source);
    await_info(&node, "shoal_import_error", "does not fit into maxmemory");
    ask_node(&node, "CONFIG SET maxmemory 0");
    follow(&node, &source);
    await_info(&node, "master_link_status", "up");
    assert_eq!(ask_node(&node, "DBSIZE"), ":400");
}

/// If the import fails while it fetches the last changes, the cut-over must not answer OK.
#[test]
fn a_cut_over_that_misses_data_is_an_error() {
    let Some(source) = source("redis-server", &[]) else { return };
    ask_node(&source, "SET k text");
    let node = harness::node(&[]);
    follow(&node, &source);
    await_info(&node, "master_link_status", "up");
    // The next change cannot be applied, and the source makes it only once the cut-over has begun.
    ask_node(&node, "CONFIG SET maxmemory 1");
    let mut writer = source.connect();
    writer.line("PING").expect("a reply");
    harness::cluster::signal(&source, "STOP");
    writer.send(&["SET", "other", "text"]).expect("sent");
    std::thread::scope(|scope| {
        let cut_over = scope.spawn(|| ask_node(&node, "REPLICAOF NO ONE"));
        await_info(&node, "shoal_import_state", "ending");
        harness::cluster::signal(&source, "CONT");
        let reply = cut_over.join().unwrap();
        assert!(reply.contains("the import has stopped before it had all data"), "{reply}");
    });
    ask_node(&node, "CONFIG SET maxmemory 0");
    assert!(ask_node(&node, "SET k new").starts_with("-READONLY"));
    assert_eq!(ask_node(&node, "REPLICAOF NO ONE"), "+OK");
    assert_eq!(ask_node(&node, "SET k new"), "+OK");
}

/// An answer to PSYNC.
pub(super) fn full_sync(snapshot: &[u8], stream: &[u8]) -> Vec<u8> {
    [format!("+FULLRESYNC {} 0\r\n${}\r\n", "a".repeat(40), snapshot.len()).as_bytes(), snapshot, stream]
        .concat()
}

/// A node with the key `old` that follows a server which answers PSYNC with `answer`.
pub(super) fn following(answer: Vec<u8>, directives: &[&str]) -> Server {
    following_port(scripted(vec![("PSYNC", answer)]), directives)
}

/// The port of a server that has `answers` for the requests with certain words, and says OK to all others.
pub(super) fn scripted(answers: Vec<(&'static str, Vec<u8>)>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (answers, mut bytes) = (answers.clone(), [0; 4096]);
            std::thread::spawn(move || {
                while let Ok(len @ 1..) = stream.read(&mut bytes) {
                    let requests = String::from_utf8_lossy(&bytes[..len]);
                    for request in requests.split('*').skip(1).filter(|request| !request.contains("ACK")) {
                        let answer = answers.iter().find(|(word, _)| request.contains(word));
                        let _ = stream.write_all(answer.map_or(b"+OK\r\n", |(_, answer)| answer));
                    }
                }
            });
        }
    });
    port
}

/// A node with the key `old` that follows the server at `port`.
pub(super) fn following_port(port: u16, directives: &[&str]) -> Server {
    let node = harness::node(directives);
    ask_node(&node, "SET old 1");
    assert_eq!(ask_node(&node, &format!("REPLICAOF 127.0.0.1 {port}")), "+OK");
    node
}

#[test]
fn what_cannot_be_followed_stops_the_import_with_its_cause() {
    const OF_VALKEY: &[u8] =
        b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x059e308\x00\x0b\x00\xca\xf2\xe7\x33\x04\xec\x04\x66";
    let sync = |keys: &[u8], stream: &[u8]| {
        full_sync(&[b"REDIS0010", keys, b"\xff\0\0\0\0\0\0\0\0"].concat(), stream)
    };
    let after_set = |rest: &[u8]| sync(b"", &[&encode(&["SET", "new", "1"]), rest].concat());
    let unknown =
        [encode(&["MULTI"]), encode(&["DEL", "new"]), encode(&["CF.ADD", "c", "1"]), encode(&["EXEC"])];
    for (answer, cause, key) in [
        (b"HTTP/1.1 400\r\n".to_vec(), "neither FULLRESYNC nor CONTINUE", "old"),
        (sync(b"\x07\x01m\x81\x6e\x5a\x28\x99\xf9\x6d\xac\x01\0", b""), "module type", "old"),
        (
            after_set(&encode(&[&b"RESTORE"[..], b"j", b"0", OF_VALKEY])),
            "invalid JSON: number out of range",
            "new",
        ),
        (sync(b"\0\x01k\x3fcut", b""), "at offset", "old"),
        (after_set(b"\x1b[2J"), r"a command begins with '\x1b'", "new"),
        (after_set(&unknown.concat()), "CF.ADD", "new"),
        (after_set(&encode(&["SHUTDOWN"])), "SHUTDOWN", "new"),
        (after_set(&encode(&["LPUSH", "new", "x"])), "LPUSH of the key \"new\" fails here: WRONGTYPE", "new"),
        (after_set(&[encode(&["SELECT", "16"]), encode(&["DEL", "new"])].concat()), "database 16", "new"),
    ] {
        let node = following(answer, &[]);
        await_info(&node, "shoal_import_error", cause);
        assert_eq!(
            [info(&node, "shoal_import_state"), info(&node, "master_link_status")],
            ["stopped", "down"]
        );
        assert_eq!([ask_node(&node, "DBSIZE"), read(&node, &format!("GET {key}"))], [":1", "1"], "{cause}");
        assert_eq!([ask_node(&node, "REPLICAOF NO ONE"), ask_node(&node, "SET a 1")], ["+OK", "+OK"]);
        assert!(
            log(&node).contains(&cause.replace("\"new\"", "*redacted*")) && log(&node).contains("incomplete")
        );
    }
}

mod long {
    use super::*;

    /// The node that imports is killed, or stopped until another has taken over, at a random point.
    #[test]
    fn another_node_goes_on_and_nothing_is_applied_twice() {
        for is_killed in [true, false] {
            let Some(source) = source("redis-server", &[]) else { return };
            ask_node(&source, "DEBUG POPULATE 3000");
            ask_node(&source, "ACL SETUSER mover on >s3cret ~* &* +@all");
            let (mut cluster, load) = (Cluster::start(3), Load::start(&source));
            ask_node(&cluster.nodes[2], "CONFIG SET masteruser mover masterauth s3cret");
            follow(&cluster.nodes[2], &source);
            let delay = Duration::from_millis(fastrand::u64(..800));
            eprintln!("killed: {is_killed}, after {delay:?}");
            std::thread::sleep(delay);
            let importer = info(&cluster.nodes[0], "shoal_import_node");
            let at = cluster
                .nodes
                .iter()
                .position(|node| read(node, "CLUSTER STATUS").contains(&format!("this is node {importer}")));
            let victim = cluster.nodes.remove(at.expect("one of them imports"));
            signal(&victim, if is_killed { "KILL" } else { "STOP" });
            let node = &cluster.nodes[0];
            await_that(node, "another node imports", || info(node, "shoal_import_node") != importer);
            await_info(node, "master_link_status", "up");
            if !is_killed {
                signal(&victim, "CONT");
                await_info(&victim, "master_link_status", "up");
            }
            load.go_on();
            load.end(&source, node);
        }
    }
}
