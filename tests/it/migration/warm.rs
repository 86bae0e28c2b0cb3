//! Tests of warm mode: misses are fetched from old servers, and writes remove or copy keys there.

mod copies;
mod crashes;
mod defaults;
mod faults;
mod flushes;
mod harmless;
mod listings;
mod losses;
mod model;
mod moving;
mod pauses;
mod relay;
mod restarts;
mod switches;

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, eventually};
use relay::{Mode, Relay};
use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::{Client, encode};
use std::net::SocketAddr;

/// Directives with which no stall of the machine decides a test. Writes remove their keys until it runs [`COPY`].
pub const PATIENT: [&str; 5] = ["--upstream-timeout", "8000", LONG_LEASE, "--upstream-writes", "remove"];

const COPY: &str = "CONFIG SET upstream-writes copy";
/// Has all keys copied over those of the servers.
const COPY_ALL: [&str; 2] = ["CONFIG SET upstream-writes remove", COPY];

/// A memcached, or else a node in its place.
fn memcached() -> Server {
    Server::memcached(&["-t", "1"]).unwrap_or_else(|_| stand_in("memcached"))
}

pub fn redis() -> Server {
    Server::redis(&[]).unwrap_or_else(|_| stand_in("redis-server"))
}

fn stand_in(program: &str) -> Server {
    shoal_testkit::missing(program);
    harness::node(&[])
}

/// The value of `upstream` for these servers.
fn upstream(kind: &str, servers: &[SocketAddr]) -> String {
    servers.iter().fold(kind.into(), |text, server| format!("{text} {server}"))
}

fn set_upstream(node: &Server, value: &str) {
    assert_eq!(says(&mut node.connect(), &format!("CONFIG SET upstream \"{value}\"")), "+OK");
}

/// A node in front of these servers.
fn node(kind: &str, servers: &[SocketAddr]) -> Server {
    let node = harness::node(&PATIENT);
    set_upstream(&node, &upstream(kind, servers));
    node
}

/// The reply to a memcached request, with `|` for the line ends.
fn ask_memcached(server: &Server, request: &str) -> String {
    let reply = server.connect_memcached().line(&request.replace('|', "\r\n")).expect("a reply");
    reply.trim_end().replace("\r\n", "|")
}

#[track_caller]
fn check(client: &mut Client, exchanges: &[(&str, &str)]) {
    for (request, reply) in exchanges {
        assert_eq!(says(client, request), *reply, "{request}");
    }
}

/// A field of INFO upstream.
fn figure(node: &Server, name: &str) -> f64 {
    let info = harness::text(&node.connect().line("INFO upstream").expect("a reply"));
    let value =
        info.lines().find_map(|line| line.strip_prefix("upstream_")?.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

/// The lifetime of an item at a memcached; -1 if it has none.
fn seconds_left(old: &Server, key: &str) -> i64 {
    let reply = ask_memcached(old, &format!("mg {key} t"));
    reply.strip_prefix("HD t").and_then(|left| left.parse().ok()).unwrap_or_else(|| panic!("{key}: {reply}"))
}

/// Runs requests, none of which may fail.
#[track_caller]
fn run(server: &Server, requests: &[&str]) {
    let mut client = server.connect();
    for request in requests {
        let reply = says(&mut client, request);
        assert!(!reply.starts_with('-'), "{request}: {reply}");
    }
}

#[track_caller]
fn assert_refused(node: &Server, requests: &str, why: &str) {
    let mut client = node.connect();
    let reply = requests.split(';').fold(String::new(), |_, request| says(&mut client, request));
    assert!(reply.starts_with('-') && reply.contains(why), "{requests}: {reply}");
}

/// The number of keys that are in Shoal itself, up to a million.
fn arrived(node: &Server) -> usize {
    let reply = node.connect().line("SCAN 0 COUNT 1000000 KEEPSTALE LOCAL").expect("a reply");
    reply.items().get(1).map_or(usize::MAX, |keys| keys.items().len())
}

/// Has the `nodes` evict all that they may, which leaves no more than `kept` keys.
fn evict(nodes: &[Server], kept: usize) {
    nodes.iter().for_each(|node| run(node, &["CONFIG SET maxmemory-policy allkeys-lru maxmemory 1"]));
    eventually("the keys are evicted", || arrived(&nodes[0]) <= kept);
    nodes.iter().for_each(|node| run(node, &["CONFIG SET maxmemory 0"]));
}

pub fn await_sync(nodes: &[Server]) {
    eventually("upstream has everything", || nodes.iter().all(|node| figure(node, "in_sync") == 1.0));
}

/// The value of `key` and its expiry, in a form that is the same for all servers.
fn contents(client: &mut Client, key: &str) -> String {
    let reads: &[&str] = match &*says(client, &format!("TYPE {key}")) {
        "+list" => &["LRANGE # 0 -1"],
        "+set" => &["SORT # ALPHA"],
        "+zset" => &["ZRANGE # 0 -1 WITHSCORES"],
        "+hash" => &["HLEN #", "HMGET # a b c"],
        "+stream" => &["XRANGE # - +", "XPENDING # g"],
        "+ReJSON-RL" => &["JSON.GET #"],
        "+MBbloom--" => &["BF.DEBUG #", "BF.SCANDUMP # 1"],
        _ => &["GET #"],
    };
    reads.iter().chain(&["PEXPIRETIME #"]).map(|read| says(client, &read.replace('#', key)) + " ").collect()
}

fn items_arrive_and_leave(node: &Server, old: &Server) {
    let keys =
        ["a", "b", "c", "add", "incr", "append", "touch", "delete", "set", "meta", "binary", "gat", "flush"];
    for key in keys {
        assert_eq!(ask_memcached(old, &format!("set {key} 7 1000 2|41")), "STORED");
    }
    assert_eq!(ask_memcached(old, "ms YSBi 1 b|x"), "HD");
    for (request, reply) in [
        ("get a nothing b c", "VALUE a 7 2|41|VALUE b 7 2|41|VALUE c 7 2|41|END"),
        ("add add 0 0 1|x", "NOT_STORED"),
        ("incr incr 1", "42"),
        ("append append 0 0 1|x|get append", "STORED|VALUE append 7 3|41x|END"),
        ("touch touch -1|get touch", "TOUCHED|END"),
        ("gat 5000 gat", "VALUE gat 7 2|41|END"),
        ("delete delete|get delete", "DELETED|END"),
        ("set set 0 -1 1|x|get set", "STORED|END"),
        ("mg meta v f", "VA 2 f7|41"),
        ("mg YSBi b v t|md YSBi b|mg YSBi b v", "VA 1 t-1|x|HD|EN"),
    ] {
        assert_eq!(ask_memcached(node, request), reply, "{request}");
    }
    let mut binary = memcache_binary::Client::connect(node.memcached_addr()).expect("it listens");
    let replies = binary.exchange(&Packet::request(0, b"", b"binary", b"").bytes()).expect("a reply");
    assert_eq!((&replies[0].extras[..], &replies[0].value[..]), (&[0, 0, 0, 7][..], &b"41"[..]));
    let left = node.connect().line("TTL a").expect("a reply").int();
    assert!(matches!(left, Some(900..=1000)), "{left:?}");
    // Only what has changed is gone.
    assert_eq!(ask_memcached(old, "get incr append touch delete set|mg YSBi b"), "END|EN");
    assert_eq!(ask_memcached(old, "mg a|mg add"), "HD|HD");
    assert!(matches!(seconds_left(old, "gat"), 4900..=5000));
    // A miss is not remembered.
    assert_eq!(ask_memcached(old, "set nothing 0 0 1|x"), "STORED");
    assert_eq!(ask_memcached(node, "get nothing"), "VALUE nothing 0 1|x|END");
    assert_eq!(ask_memcached(node, "flush_all|get a flush"), "OK|END");
    assert_eq!(ask_memcached(old, "get a flush"), "END");
}

fn values_arrive_and_leave(node: &Server, old: &Server) {
    let (mut ours, mut theirs) = (node.connect(), old.connect());
    for has_dump in [true, false] {
        let made = [
            ("SET text hello PX 1000000", "GET text"),
            ("RPUSH list a b 3", "LRANGE list 0 -1"),
            ("HSET hash f v", "HGETALL hash"),
            ("SADD set 1 2 3", "SMEMBERS set"),
            ("ZADD zset 1.5 a -inf b", "ZRANGE zset 0 -1 WITHSCORES"),
            ("XADD stream 1-1 f v", "XRANGE stream - +"),
            ("XGROUP CREATE stream g 0", "EXISTS stream"),
            ("XREADGROUP GROUP g c STREAMS stream >", "XPENDING stream g"),
        ];
        made.iter().for_each(|(write, _)| assert!(!theirs.line(write).expect("a reply").is_error()));
        for (_, read) in made {
            assert_eq!(says(&mut ours, read), says(&mut theirs, read), "{read}, with DUMP: {has_dump}");
        }
        assert!(matches!(ours.line("TTL text").expect("a reply").int(), Some(900..=1000)));
        check(&mut ours, &[("TTL list", ":-1"), ("FLUSHALL", "+OK"), ("EXISTS text list", ":0")]);
        let acl = format!("ACL SETUSER default {}dump", if has_dump { '-' } else { '+' });
        check(&mut theirs, &[("DBSIZE", ":0"), (&acl, "+OK")]);
    }
    let strings: String = ('a'..='r').map(|key| format!(" {key} 1")).collect();
    check(
        &mut theirs,
        &[(&format!("MSET{strings}"), "+OK"), ("HSET hash f v", ":1"), ("RPUSH queue x y", ":2")],
    );
    check(&mut theirs, &[("SADD s1 1 2", ":2"), ("SADD s2 2 3", ":2"), ("SET {z}1 1", "+OK")]);
    check(
        &mut ours,
        &[
            ("MGET a nothing b", r#"["1" nil "1"]"#),
            ("HSET hash g w", ":1"),
            ("HLEN hash", ":2"),
            ("SET c 2 NX", "nil"),
            ("DEL d e nothing", ":2"),
            ("MSET f 2 g 2", "+OK"),
            ("RENAME h renamed", "+OK"),
            ("SUNIONSTORE i s1 s2", ":3"),
            ("BLPOP queue 0", r#"["queue" "x"]"#),
            ("MOVE r 1", ":1"),
            ("WATCH j k l", "+OK"),
            ("MULTI", "+OK"),
            ("INCR j", "+QUEUED"),
            ("INCR m", "+QUEUED"),
            ("GET k", "+QUEUED"),
            ("EXEC", r#"[:2 :2 "1"]"#),
            (r#"EVAL "return redis.call('incr', KEYS[1])" 1 n"#, ":2"),
            (
                r#"EVAL "return {redis.call('incr', KEYS[1]), redis.call('incr', 'p'), redis.call('get', 'no')}" 1 o"#,
                "[:2 :2 nil]",
            ),
            (r#"EVAL "return redis.call('incr', '{z}1')" 1 {z}2"#, ":2"),
            ("MGET d e h j o p r", r#"[nil nil nil "2" "2" "2" nil]"#),
            ("SWAPDB 0 1", "-ERR a database in warm mode cannot be swapped: some of its keys are upstream"),
        ],
    );
    let written = "EXISTS hash d e f g h i queue j m n o p r {z}1";
    eventually("the written keys are gone upstream", || says(&mut theirs, written) == ":0");
    check(&mut theirs, &[("EXISTS a b c k l s1 s2", ":7")]);
    set_upstream(node, "");
    check(&mut ours, &[("MGET a q", r#"["1" nil]"#), ("DEL a", ":1")]);
    check(&mut theirs, &[("EXISTS a", ":1")]);
}

fn a_miss_is_fetched_once(nodes: &[Server], old: &Server, relay: &Relay) {
    assert_eq!(ask_memcached(old, "set hot 0 0 1|x"), "STORED");
    let mut clients: Vec<Client> = nodes.iter().cycle().take(12).map(Server::connect).collect();
    relay.set(Mode::Holds);
    clients.iter_mut().for_each(|client| client.send(&["GET", "hot"]).expect("it is connected"));
    eventually("the key is asked for", || relay.is_holding());
    relay.set(Mode::Open);
    clients.iter_mut().for_each(|client| assert_eq!(client.recv().expect("a reply").to_string(), r#""x""#));
    assert_eq!(relay.count("mg hot"), 1);
}

/// All keys of a pipeline are asked for before the first is answered. That may take several tries: the lookahead passes over
/// a locked partition, and requests go one by one while a link between nodes is opened.
fn a_pipeline_is_fetched_together(node: &Server, old: &Server, relay: &Relay) {
    let mut client = node.connect();
    let is_together = (0..30).any(|_| {
        let name = format!("{{p}}{}:", fastrand::u64(..));
        assert_eq!(ask_memcached(old, &format!("set {name}9 0 0 1|y")), "STORED");
        relay.set(Mode::Holds);
        let requests = (0..10).flat_map(|n| encode(&["GET", &format!("{name}{n}")]));
        client.send_raw(&requests.collect::<Vec<u8>>()).expect("it is connected");
        let asked = || relay.count(&format!("mg {name}"));
        let is_together = (0..30).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            asked() == 10
        });
        relay.set(Mode::Open);
        for n in 0..10 {
            assert_eq!(client.recv().expect("a reply").to_string(), if n == 9 { r#""y""# } else { "nil" });
        }
        assert_eq!(asked(), 10);
        is_together
    });
    assert!(is_together);
}

fn everything_works(nodes: &[Server]) {
    let (items, values) = (memcached(), redis());
    let relay = Relay::to(items.memcached_addr());
    set_upstream(&nodes[0], &upstream("memcached", &[relay.addr]));
    a_miss_is_fetched_once(nodes, &items, &relay);
    nodes.iter().for_each(|node| a_pipeline_is_fetched_together(node, &items, &relay));
    items_arrive_and_leave(&nodes[0], &items);
    set_upstream(&nodes[0], &upstream("redis", &[values.resp_addr()]));
    values_arrive_and_leave(&nodes[0], &values);
}

#[test]
fn one_node_takes_keys_over() {
    everything_works(&[harness::node(&PATIENT)]);
}

#[test]
fn three_nodes_take_keys_over() {
    let cluster = Cluster::start_with(3, &PATIENT);
    everything_works(&cluster.nodes);
    // A replica's miss is not the last word, and dropping a cache leaves the old server as it is.
    let (old, key) = (memcached(), key_at(&cluster.nodes[1], "k"));
    assert_eq!(ask_memcached(&old, &format!("set {key} 0 0 1|x")), "STORED");
    for node in [&cluster.nodes[0], &cluster.nodes[2]] {
        let create = format!("CACHE SET c db=5 upstream=memcached,{}", old.memcached_addr());
        let mut client = node.connect();
        assert!(!client.line(&create).expect("a reply").is_error());
        check(
            &mut client,
            &[
                ("SELECT 5", "+OK"),
                ("READONLY", "+OK"),
                (&format!("GET {key}"), r#""x""#),
                ("CACHE DROP c", "+OK"),
            ],
        );
    }
}

#[test]
fn info_tells_the_share_of_reads_from_upstream() {
    let old = memcached();
    let node = node("memcached", &[old.memcached_addr()]);
    assert_eq!(ask_memcached(&old, "set k 0 0 1|x"), "STORED");
    check(&mut node.connect(), &[("MGET k k k nothing", r#"["x" "x" "x" nil]"#), ("SET k y", "+OK")]);
    let figures = ["reads", "hits", "misses", "removals", "read_share"].map(|name| figure(&node, name));
    assert_eq!(figures, [4.0, 1.0, 1.0, 1.0, 0.25]);
    check(&mut node.connect(), &[("CONFIG RESETSTAT", "+OK"), ("GET k", r#""y""#)]);
    assert_eq!(["reads", "read_share", "read_share_recent"].map(|name| figure(&node, name)), [1.0, 0.0, 0.0]);
}

#[test]
fn a_server_without_meta_commands_is_read_with_get() {
    let old = memcached();
    let relay = Relay::to(old.memcached_addr());
    relay.set(Mode::WithoutMeta);
    let node = node("memcached", &[relay.addr]);
    assert_eq!(ask_memcached(&old, "set k 7 0 1|x"), "STORED");
    assert_eq!(ask_memcached(&node, "get k nothing"), "VALUE k 7 1|x|END");
    assert!(matches!(node.connect().line("TTL k").expect("a reply").int(), Some(3500..=3600)));
}

#[tokio::test]
async fn a_named_cache_of_an_embedded_node_has_its_own_servers() {
    let old = memcached();
    assert_eq!(ask_memcached(&old, "set a 0 0 2|41|set b 0 0 1|1"), "STORED|STORED");
    let cache = format!("shop db=1 ttl=100s upstream=memcached,{}", old.memcached_addr());
    let mut config = shoal::config::Config::default();
    let directives = [
        ("port", "0"),
        ("memcached-port", "0"),
        ("workers", "1"),
        ("upstream-timeout", "8000"),
        ("cache", &cache),
    ];
    directives.into_iter().for_each(|(name, value)| _ = config.set(name, value).expect("a directive"));
    let node = shoal::Node::start(config).expect("it starts");
    let shop = node.cache("shop");
    assert_eq!(shop.get::<u8>("a").await.expect("a reply"), Some(41));
    assert!(shop.remove("b").await.expect("a reply"));
    assert_eq!(shop.get::<u8>("b").await.expect("a reply"), None);
    assert_eq!(ask_memcached(&old, "get b"), "END");
    let mut client = Client::over(node.connect().expect("the node runs"));
    check(&mut client, &[("GET a", "nil"), ("SELECT 1", "+OK")]);
    assert!(matches!(client.line("TTL a").expect("a reply").int(), Some(1..=100)));
    harness::eventually("it cannot outlive that upstream", || matches!(seconds_left(&old, "a"), 1..=100));
}

#[test]
fn a_node_is_not_its_own_upstream() {
    let node = harness::node(&[]);
    for own in [
        format!("redis {}", node.resp_addr()),
        format!("memcached localhost:{}", node.memcached_addr().port()),
    ] {
        let refused = says(&mut node.connect(), &format!("CONFIG SET upstream \"{own}\""));
        assert!(refused.contains("is this node itself"), "{refused}");
    }
}
