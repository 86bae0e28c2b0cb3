//! Tests of the memcached port: keys shared with the RESP port, unusual clients, limits.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::thread;
use std::time::Duration;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::{Server, memcache, resp};

use crate::harness;
use crate::harness::cluster::{Cluster, key_at};

/// A node and a client for each of its protocols.
pub struct Both {
    pub node: Server,
    pub memcached: memcache::Client,
    pub redis: resp::Client,
}

impl Both {
    pub fn start(args: &[&str]) -> Both {
        let node = harness::node(args);
        Both { memcached: node.connect_memcached(), redis: node.connect(), node }
    }

    /// Sends lines, to which line ends are added, to the memcached port and compares the complete reply.
    pub fn memcached(&mut self, lines: &str, expected: &str) {
        let got = self.memcached.line(&lines.replace('\n', "\r\n")).expect("an answer");
        assert_eq!(got.replace("\r\n", "\n").trim_end_matches('\n'), expected, "to {lines}");
    }

    pub fn redis(&mut self, line: &str, expected: &str) {
        let got = self.redis.line(line).expect("a reply");
        assert_eq!(got.to_string(), expected, "to {line}");
    }

    /// The CAS version of `key`.
    pub fn version(&mut self, key: &str) -> u64 {
        let got = self.memcached.line(&format!("mg {key} c")).expect("an answer");
        let version = got.trim_end().strip_prefix("HD c").and_then(|rest| rest.split(' ').next());
        version.and_then(|version| version.parse().ok()).expect(&got)
    }

    /// One statistic from `stats`.
    pub fn stat(&mut self, name: &str) -> u64 {
        let got = self.memcached.line("stats").expect("an answer");
        let value = got.lines().find_map(|line| line.strip_prefix(&format!("STAT {name} ")));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {got}"))
    }
}

#[test]
fn values_are_shared_between_protocols() {
    let mut both = Both::start(&[]);
    both.memcached("set k 7 0 5\nhello", "STORED");
    both.redis("GET k", "\"hello\"");
    both.redis("APPEND k !", ":6");
    both.memcached("get k", "VALUE k 7 6\nhello!\nEND");
    both.redis("SET n 41", "+OK");
    both.memcached("incr n 1", "42");
    both.redis("INCR n", ":43");
    both.memcached("decr n 40\nget n", "3\nVALUE n 0 1\n3\nEND");
    both.redis("OBJECT ENCODING n", "\"int\"");
    both.redis("SET n -5", "+OK");
    both.memcached("incr n 1", "CLIENT_ERROR cannot increment or decrement non-numeric value");
    both.redis("EXPIRE k 100", ":1");
    both.memcached("mg k t f", "HD t100 f7");
    both.memcached("touch k 0", "TOUCHED");
    both.redis("TTL k", ":-1");
    both.memcached("ms YWIA 1 b\nx", "HD");
    both.redis("EXISTS \"ab\\x00\"", ":1");
}

#[test]
fn values_of_other_types_are_no_items() {
    const NO_STRING: &str = "SERVER_ERROR the key holds a value that is not a string";
    let mut both = Both::start(&[]);
    both.redis("RPUSH list a", ":1");
    both.memcached("set k 0 0 1\nv", "STORED");
    for line in ["get list", "gets list", "mg list v", "incr list 1", "ma list", "append list 0 0 1\nx"] {
        both.memcached(line, NO_STRING);
    }
    // In a request for several keys, a value of the wrong type counts as a miss.
    both.memcached("get k list k", "VALUE k 0 1\nv\nVALUE k 0 1\nv\nEND");
    both.memcached("gat 0 list k", "VALUE k 0 1\nv\nEND");
    both.memcached("mg k v q\nmg list v q\nmn", "VA 1\nv\nMN");
    both.memcached("add list 0 0 1\nx", "NOT_STORED");
    both.memcached("touch list 100", "TOUCHED");
    both.redis("TTL list", ":100");
    both.memcached("replace list 0 0 1\nx\nget list", "STORED\nVALUE list 0 1\nx\nEND");
    both.redis("RPUSH list2 a", ":1");
    both.memcached("delete list2", "DELETED");
    both.redis("EXISTS list2", ":0");
}

/// If a `get` for several keys includes a list, every node must still return all other items.
#[test]
fn get_of_many_keys_skips_other_types_on_all_nodes() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    let names: Vec<String> = (0..30).map(|i| format!("s{i} l{i}")).collect();
    for i in 0..30 {
        client.line(&format!("SET s{i} v")).expect("a reply");
        client.line(&format!("RPUSH l{i} v")).expect("a reply");
    }
    for node in &cluster.nodes {
        let mut client = node.connect_memcached();
        for request in [format!("get {}", names.join(" ")), format!("get {}", names[0]), "get s1 l2".into()] {
            let asked = request.matches(" s").count();
            let answer = client.line(&request).expect("an answer");
            assert_eq!(answer.matches("VALUE s").count(), asked, "{request}: {answer}");
            assert!(answer.ends_with("END\r\n") && !answer.contains("ERROR"), "{request}: {answer}");
        }
        assert_eq!(client.line("get l1 l2 l3").expect("an answer"), "END\r\n");
        let alone = client.line("get l1").expect("an answer");
        assert_eq!(alone, "SERVER_ERROR the key holds a value that is not a string\r\n");
    }
}

/// A long reply is sent in parts, and another node must not end its portion at the first pause.
#[test]
fn long_answers_come_whole_from_whichever_nodes() {
    let cluster = Cluster::start(3);
    let (count, value) = (60, "v".repeat(100_000));
    let mut client = cluster.nodes[0].connect_memcached();
    for i in 0..count {
        assert_eq!(
            client.line(&format!("set k{i} 0 0 {}\n{value}", value.len())).expect("said"),
            "STORED\r\n"
        );
    }
    let keys: Vec<String> = (0..count).map(|i| format!("k{i}")).collect();
    let item = |key: &String| format!("VALUE {key} 0 {}\r\n{value}\r\n", value.len());
    let expected = keys.iter().map(item).collect::<String>() + "END\r\n";
    for node in &cluster.nodes {
        let mut reader = harness::raw(node.memcached_addr());
        reader.write_all(format!("get {}\r\nquit\r\n", keys.join(" ")).as_bytes()).expect("sent");
        let mut answer = Vec::new();
        reader.read_to_end(&mut answer).expect("an answer, then the end");
        assert!(answer == expected.as_bytes(), "{} bytes instead of {}", answer.len(), expected.len());
    }
}

/// A client that closes only its sending direction, like `nc -N`, still reads the replies.
#[test]
fn half_closed_connections_get_their_replies() {
    let mut both = Both::start(&[]);
    let value = "v".repeat(900_000);
    both.memcached(&format!("set k 0 0 900000\n{value}"), "STORED");
    let mut client = harness::raw(both.node.memcached_addr());
    client.write_all("get k\r\n".repeat(20).as_bytes()).expect("sent");
    client.shutdown(Shutdown::Write).expect("half closed");
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).expect("answers, then the end");
    let expected = format!("VALUE k 0 900000\r\n{value}\r\nEND\r\n").repeat(20);
    assert!(answer == expected.as_bytes(), "{} bytes instead of {}", answer.len(), expected.len());
}

/// If a value is too large for a key on another node, the old item is deleted there. The key must not be able to inject
/// a command into that request, such as `flush_all`.
#[test]
fn a_key_brings_no_command_to_another_node() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect_memcached();
    assert_eq!(client.line("set secret 0 0 3\r\nXYZ").expect("an answer"), "STORED\r\n");
    let data = "x".repeat(1_100_000);
    for i in 0..12 {
        let wire = base64(format!("i{i} noreply\r\nflush_all").as_bytes());
        assert_eq!(client.line(&format!("ms {wire} 3 b\r\nold")).expect("an answer"), "HD\r\n");
        let refused = client.line(&format!("ms {wire} {} b\r\n{data}", data.len())).expect("an answer");
        assert_eq!(refused, "SERVER_ERROR object too large for cache\r\n");
        assert_eq!(client.line(&format!("mg {wire} b v")).expect("an answer"), "EN\r\n");
    }
    assert_eq!(client.line("get secret").expect("an answer"), "VALUE secret 0 3\r\nXYZ\r\nEND\r\n");

    let mut binary =
        memcache_binary::Client::connect(cluster.nodes[0].memcached_addr()).expect("a connection");
    for i in 0..12 {
        let key = format!("k{i}");
        let store = Packet::request(0x01, &[0; 8], key.as_bytes(), data.as_bytes()).bytes();
        let answers = binary.exchange(&store).expect("it stays open");
        assert_eq!(answers.iter().map(|answer| answer.status).collect::<Vec<_>>(), [3], "{key}");
    }
}

/// An `add` that is too large and wants no reply must not silence the `get` before it.
#[test]
fn a_refused_value_silences_no_other_request() {
    let cluster = Cluster::start(3);
    for i in 0..12 {
        let mut client = harness::raw(cluster.nodes[0].memcached_addr());
        let data = "x".repeat(2_000_000);
        let requests =
            format!("get k{i}\r\nadd big 0 0 {} noreply\r\n{data}\r\nversion\r\nquit\r\n", data.len());
        client.write_all(requests.as_bytes()).expect("sent");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("answers, then the end");
        assert!(answer.starts_with("END\r\nVERSION "), "{i}: {answer}");
    }
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let group = |group: &[u8]| {
        let bits = group.iter().fold(0, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        let digit = |at: usize| {
            if at <= group.len() { char::from(DIGITS[(bits >> (18 - 6 * at) & 63) as usize]) } else { '=' }
        };
        (0..4).map(digit).collect::<String>()
    };
    bytes.chunks(3).map(group).collect()
}

#[test]
fn every_change_makes_another_version() {
    let mut both = Both::start(&[]);
    both.memcached("set k 0 0 1\n1", "STORED");
    let mut seen = BTreeSet::from([both.version("k")]);
    for change in ["SET k 2", "INCR k", "APPEND k 4", "SETRANGE k 0 9", "SETBIT k 0 1", "GETSET k 5"] {
        both.redis.line(change).expect("a reply");
        assert!(seen.insert(both.version("k")), "{change} left the version");
    }
    for change in [
        "set k 0 0 1\r\n1",
        "incr k 1",
        "append k 0 0 1\r\nx",
        "md k I",
        "md k I x",
        "ms k 1 E0\r\n1",
        "ma k",
    ] {
        both.memcached.line(change).expect("an answer");
        assert!(seen.insert(both.version("k")), "{change} left the version");
    }
    let version = both.version("k");
    both.redis("EXPIRE k 100", ":1");
    both.redis("GET k", "\"2\"");
    both.memcached("touch k 0", "TOUCHED");
    let after_touches = both.version("k");
    both.memcached(&format!("cas k 0 0 1 {after_touches}\na"), "STORED");
    both.memcached(&format!("cas k 0 0 1 {version}\nb"), "EXISTS");
    both.memcached("ms k 1 E77 c\nx", "HD c77");
    both.memcached("ms k 1 C77\ny", "HD");
}

#[test]
fn changes_are_seen_by_those_who_watch_or_listen() {
    let mut both = Both::start(&["--notify-keyspace-events", "KEA"]);
    let mut listener = both.node.connect();
    listener.line("PSUBSCRIBE __keyevent@0__:*").expect("a reply");
    both.redis("WATCH k", "+OK");
    both.redis("MULTI", "+OK");
    both.redis("PING", "+QUEUED");
    both.memcached("set k 0 100 1\nv", "STORED");
    let end = both.redis.line("EXEC").expect("a reply");
    assert!(end.items().is_empty() && !end.is_error(), "{end}");
    both.memcached(
        "incr nosuch 1\ntouch k 0\nappend k 0 0 1\nw\ndelete k",
        "NOT_FOUND\nTOUCHED\nSTORED\nDELETED",
    );
    for event in ["set", "expire", "persist", "append", "del"] {
        let message = listener.recv().expect("a message");
        assert_eq!(message.items()[2].to_string(), format!("\"__keyevent@0__:{event}\""));
    }
}

#[test]
fn requests_may_be_cut_anywhere() {
    let node = harness::node(&[]);
    let wire =
        b"set k 0 0 22\r\na value of some length\r\nget k nosuch k\r\nms m 2 T0\r\nhi\r\nmg m v\r\nfoo\r\n\
        set k 0 0 2000000\r\n";
    let mut wire = wire.to_vec();
    // The data is too large and is skipped, even if it looks like commands.
    wire.extend(b"get k\r\n".repeat(2_000_000 / 7 + 1).iter().take(2_000_000));
    wire.extend(b"\r\nset k 0 0 1\r\nx\r\nget k\r\n");
    let mut whole = harness::raw(node.memcached_addr());
    whole.write_all(&wire).expect("sent");
    whole.shutdown(Shutdown::Write).expect("half closed");
    let mut expected = Vec::new();
    whole.read_to_end(&mut expected).expect("replies, then the end");
    let text = String::from_utf8_lossy(&expected);
    assert!(
        text.ends_with("SERVER_ERROR object too large for cache\r\nSTORED\r\nVALUE k 0 1\r\nx\r\nEND\r\n"),
        "{text}"
    );
    for cut in (1..150).chain([1_000_000, wire.len() - 20]) {
        let mut stream = harness::raw(node.memcached_addr());
        stream.write_all(&wire[..cut]).expect("sent");
        thread::sleep(Duration::from_micros(300));
        stream.write_all(&wire[cut..]).expect("sent");
        stream.shutdown(Shutdown::Write).expect("half closed");
        let mut got = Vec::new();
        stream.read_to_end(&mut got).expect("replies, then the end");
        assert_eq!(String::from_utf8_lossy(&got), text, "cut at {cut}");
    }
}

/// The client requests more than the node buffers for a client that does not read.
#[test]
fn long_answers_wait_for_a_slow_client() {
    let mut both = Both::start(&[]);
    let value = "v".repeat(3000);
    for i in 0..1000 {
        both.memcached(&format!("set key{i} 0 0 3000\n{value}"), "STORED");
    }
    let keys: Vec<String> = (0..20_000).map(|i| format!("key{}", i % 1100)).collect();
    let mut slow = harness::raw(both.node.memcached_addr());
    slow.write_all(format!("get {}\r\nget key7\r\nquit\r\n", keys.join(" ")).as_bytes()).expect("sent");
    thread::sleep(Duration::from_millis(300));
    both.memcached("get key1", &format!("VALUE key1 0 3000\n{value}\nEND"));
    assert!(both.stat("bytes") < 40 << 20, "the answer lies in memory");
    let mut answer = Vec::new();
    slow.read_to_end(&mut answer).expect("an answer, then the end");
    let there = |i: &usize| i % 1100 < 1000;
    let mut expected: String =
        (0..20_000).filter(there).map(|i| format!("VALUE key{} 0 3000\r\n{value}\r\n", i % 1100)).collect();
    expected.push_str(&format!("END\r\nVALUE key7 0 3000\r\n{value}\r\nEND\r\n"));
    assert!(answer == expected.as_bytes(), "{} bytes instead of {}", answer.len(), expected.len());
}

#[test]
fn counting_together_loses_nothing() {
    let mut both = Both::start(&[]);
    both.memcached("set n 0 0 1\n0", "STORED");
    thread::scope(|scope| {
        for _ in 0..4 {
            let (mut memcached, mut redis) = (both.node.connect_memcached(), both.node.connect());
            scope.spawn(move || {
                for _ in 0..100 {
                    memcached.line(&"incr n 1\r\n".repeat(49)).expect("answers");
                    redis.line("INCR n").expect("a reply");
                    memcached.line("get n a b c d e f g h i j k l").expect("an answer");
                }
            });
        }
    });
    both.memcached("get n", "VALUE n 0 5\n20000\nEND");
}

#[test]
fn every_key_is_listed_once() {
    let mut both = Both::start(&[]);
    for i in 0..5000 {
        both.memcached(&format!("set key:{i} 0 0 1 noreply\nv\nmg key:{i}"), "HD");
    }
    both.redis("RPUSH list a", ":1");
    both.memcached("set gone 0 -1 1\nx", "STORED");
    let all: BTreeSet<String> = (0..5000).map(|i| format!("key:{i}")).collect();
    let dump = both.memcached.line("lru_crawler metadump all").expect("an answer");
    let found: Vec<String> = dump
        .lines()
        .filter_map(|line| line.strip_prefix("key=")?.split(' ').next())
        .map(|key| key.replace("%3A", ":"))
        .collect();
    assert_eq!((found.len(), found.into_iter().collect::<BTreeSet<_>>()), (5000, all.clone()));
    assert!(dump.starts_with("OK\r\nkey=") && dump.ends_with("END\r\n"));
    both.memcached(
        "mg none\nlru_crawler metadump all",
        "EN\nERROR cannot pipeline other commands before metadump",
    );
    let dump = both.memcached.line("lru_crawler mgdump all").expect("an answer");
    let found: BTreeSet<String> =
        dump.lines().filter_map(|line| line.strip_prefix("mg ")).map(String::from).collect();
    assert_eq!(found, all);
    // All items are in class 1.
    both.memcached("lru_crawler mgdump 2,3", "OK\nEN");
    both.memcached("lru_crawler metadump 2", "OK\nEND");
    let some = both.memcached.line("stats cachedump 1 10").expect("an answer");
    assert_eq!(some.lines().filter(|line| line.starts_with("ITEM key:")).count(), 10);
    let sizes = both.memcached.line("stats sizes").expect("an answer");
    let count = |line: &str| line.strip_prefix("STAT ")?.split(' ').nth(1)?.parse::<u64>().ok();
    assert_eq!(sizes.lines().filter_map(count).sum::<u64>(), 5000);
}

/// A key that a Redis client has set must neither end the list early nor add lines to it.
#[test]
fn lists_of_items_have_one_line_for_each() {
    let mut both = Both::start(&[]);
    both.redis("MSET \"a b\" 1 \"c\\r\\nEND\\r\\n\" 1 plain 22", "+OK");
    both.memcached("stats cachedump 1 0", "ITEM plain [2 b; 0 s]\nEND");
}

/// An item is not about to expire one millisecond after it is stored with this very TTL.
#[test]
fn a_fresh_item_is_not_to_be_refreshed() {
    let mut both = Both::start(&[]);
    both.memcached("ms k 1 T100\nx", "HD");
    thread::sleep(Duration::from_millis(20));
    both.memcached("mg k R100 t", "HD t100");
    both.memcached("mg k R101 t", "HD t100 W");
}

#[test]
fn a_full_node_refuses_items_and_still_serves() {
    let mut both = Both::start(&["--maxmemory", "24mb", "--maxmemory-policy", "noeviction"]);
    both.memcached("set old 0 0 1\nx", "STORED");
    let value = "v".repeat(100_000);
    let refused = (0..1000).find(|i| {
        let answer = both.memcached.line(&format!("set k{i} 0 0 100000\r\n{value}")).expect("an answer");
        assert!(
            ["STORED\r\n", "SERVER_ERROR out of memory storing object\r\n"].contains(&&*answer),
            "{answer}"
        );
        answer != "STORED\r\n"
    });
    assert!(refused.is_some_and(|i| i > 50), "{refused:?}");
    // After a failed replacement, the old value must not be readable.
    let request = format!("set old 0 0 100000\n{value}\nget old");
    both.memcached(&request, "SERVER_ERROR out of memory storing object\nEND");
    assert_eq!(both.stat("store_no_memory"), 2);
    both.redis("CONFIG SET maxmemory 2mb", "+OK");
    both.memcached("mg new N60 v", "EN");
    both.memcached("ma new N60", "SERVER_ERROR Out of memory allocating new item");
    both.redis("CONFIG SET maxmemory 24mb", "+OK");
    both.memcached("delete k0", "DELETED");
    both.memcached("delete k1\nset old 0 0 1\ny", "DELETED\nSTORED");
}

#[test]
fn the_largest_item_is_a_setting() {
    let mut both = Both::start(&["--memcached-max-item-size", "4mb"]);
    let value = "v".repeat(3 << 20);
    both.memcached(&format!("set k 0 0 {}\n{value}\ntouch k 0", value.len()), "STORED\nTOUCHED");
    both.memcached(&format!("append k 0 0 {}\n{value}", value.len()), "NOT_STORED");
    both.redis("CONFIG SET memcached-max-item-size 1mb", "+OK");
    both.memcached(
        &format!("set k 0 0 {}\n{value}\nget k", value.len()),
        "SERVER_ERROR object too large for cache\nEND",
    );
}

#[test]
fn a_flush_can_be_put_off() {
    let mut both = Both::start(&[]);
    both.memcached("set a 0 0 1\nx\nflush_all 2\nget a", "STORED\nOK\nVALUE a 0 1\nx\nEND");
    both.redis("SELECT 1", "+OK");
    both.redis("SET other 1", "+OK");
    thread::sleep(Duration::from_millis(1500));
    both.memcached("get a", "END");
    both.redis("GET other", "\"1\"");
    both.memcached("set a 0 0 1\nx\nflush_all 2\nflush_all\nset a 0 0 1\ny", "STORED\nOK\nOK\nSTORED");
    thread::sleep(Duration::from_millis(1500));
    both.memcached("get a", "VALUE a 0 1\ny\nEND");
}

#[test]
fn items_expire_to_the_second() {
    let mut both = Both::start(&[]);
    both.redis("DEBUG SET-ACTIVE-EXPIRE 0", "+OK");
    both.memcached("set a 0 1 1\nx\nset b 0 1 1\nx\ngat 100 b", "STORED\nSTORED\nVALUE b 0 1\nx\nEND");
    thread::sleep(Duration::from_millis(700));
    both.memcached("mg a t", "HD t1");
    thread::sleep(Duration::from_millis(500));
    both.memcached("get a b", "VALUE b 0 1\nx\nEND");
    assert_eq!((both.stat("get_expired"), both.stat("touch_hits")), (1, 1));
}

#[test]
fn a_pause_holds_writes() {
    let mut both = Both::start(&[]);
    both.redis("CLIENT PAUSE 400 WRITE", "+OK");
    both.memcached("get k", "END");
    let began = std::time::Instant::now();
    both.memcached("set k 0 0 1\nx", "STORED");
    assert!(began.elapsed() > Duration::from_millis(200));
}

/// A request that a pause delays at the item's node must still run and be answered, or the client would take the
/// next reply for it.
#[test]
fn a_pause_holds_writes_that_come_from_other_nodes() {
    let cluster = Cluster::start(2);
    let key = key_at(&cluster.nodes[1], "k");
    let mut client = cluster.nodes[0].connect_memcached();
    let paused = cluster.nodes[1].connect().line("DEBUG PAUSE-WRITES 400").expect("a reply");
    assert_eq!(paused.to_string(), "+OK");
    let began = std::time::Instant::now();
    assert_eq!(client.line(&format!("set {key} 0 0 1\r\nx")).expect("an answer"), "STORED\r\n");
    assert!(began.elapsed() > Duration::from_millis(200));
    assert_eq!(
        client.line(&format!("get {key}")).expect("an answer"),
        format!("VALUE {key} 0 1\r\nx\r\nEND\r\n")
    );
}

/// A client of the binary protocol that returns status and value of each reply.
pub struct Binary(pub memcache_binary::Client);

impl Binary {
    pub fn connect(node: &Server) -> Binary {
        Binary(memcache_binary::Client::connect(node.memcached_addr()).expect("a running node"))
    }

    pub fn exchange(&mut self, opcode: u8, extras: &[u8], key: &str, value: &[u8]) -> Vec<(u16, String)> {
        let request = Packet::request(opcode, extras, key.as_bytes(), value).bytes();
        let replies = self.0.exchange(&request).expect("an answer");
        let shown = |reply: Packet| (reply.status, String::from_utf8_lossy(&reply.value).into_owned());
        replies.into_iter().map(shown).collect()
    }
}

#[test]
fn the_first_byte_decides_on_the_binary_protocol() {
    let mut both = Both::start(&[]);
    let mut binary = Binary::connect(&both.node);
    let answer = |status, value: &str| vec![(status, value.to_owned())];
    assert_eq!(binary.exchange(0x01, &[0, 0, 0, 7, 0, 0, 0, 0], "k", b"one"), answer(0, ""));
    both.memcached("get k", "VALUE k 7 3\none\nEND");
    both.redis("GET k", "\"one\"");
    both.redis("RPUSH list a", ":1");
    assert_eq!(
        binary.exchange(0x00, b"", "list", b""),
        answer(0x84, "The key holds a value that is not a string")
    );
    assert_eq!(binary.exchange(0x09, b"", "nosuch", b""), []);
    assert_eq!(binary.exchange(0x09, b"", "list", b""), []);
    assert_eq!(binary.exchange(0x0b, b"", "", b""), answer(0, "1.6.45"));
    assert_eq!(binary.exchange(0x20, b"", "", b""), answer(0x81, "Unknown command"));
    // In the text protocol it is an ordinary byte.
    both.memcached("\u{80}x", "ERROR");
    let large = vec![b'x'; 2 << 20];
    assert_eq!(binary.exchange(0x01, &[0; 8], "k", &large), answer(3, "Too large."));
    both.memcached("get k", "END");
    let big = vec![b'x'; 1 << 19];
    assert_eq!(binary.exchange(0x01, &[0; 8], "big", &big), answer(0, ""));
    assert_eq!(binary.exchange(0x00, b"", "big", b""), answer(0, &"x".repeat(1 << 19)));
    let stats = binary.exchange(0x10, b"", "", b"");
    assert!(stats.len() > 60 && stats[stats.len() - 1] == (0, String::new()));
    assert_eq!(binary.exchange(0x10, b"", "nosuch", b""), answer(1, "Not found"));
    assert_eq!(binary.exchange(0x18, b"", "", b""), []);
    both.redis("DBSIZE", ":0");
    let quit = Packet::request(0x07, b"", b"", b"").bytes();
    assert_eq!(binary.0.last_words(&quit).expect("closes").len(), 1);
    let broken = Packet::request(0x00, b"", b"", b"").bytes();
    let last = Binary::connect(&both.node).0.last_words(&broken).expect("closes");
    assert_eq!((last.len(), last[0].status), (1, 4));
}

#[test]
fn a_unix_socket_serves_memcached_too() {
    let path = std::env::temp_dir().join(format!("shoal-memcached-{}", std::process::id()));
    let mut both = Both::start(&["--memcached-unixsocket", &path.to_string_lossy(), "--timeout", "60"]);
    both.memcached("set k 0 0 1\nv", "STORED");
    let mut stream = std::os::unix::net::UnixStream::connect(&path).expect("the node listens there");
    stream.write_all(b"get k\r\nstats conns\r\nquit\r\n").expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("answers, then closes");
    assert!(answer.starts_with("VALUE k 0 1\r\nv\r\nEND\r\n"), "{answer}");
    assert!(answer.contains(&format!(":addr unix:{}\r\n", path.display())), "{answer}");
    assert_eq!(both.stat("idle_kicks"), 0);
}

/// memcached sends no error either, and its test suite expects only a closed connection.
#[test]
fn an_endless_line_closes_the_connection_without_a_word() {
    let mut both = Both::start(&[]);
    assert!(
        both.memcached.closes_after(format!("incr {} 1", "x".repeat(2100)).as_bytes()).expect("no answer")
    );
}
