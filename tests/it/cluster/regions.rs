//! Regions: the keys with a prefix move to one partition and back, while clients go on.

mod automatic;
mod databases;
mod keyspace;

use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::{node, text};
use crate::requests::distributed::{Talk, texts};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The fields of each region, by its prefix.
fn regions(node: &Server) -> BTreeMap<String, BTreeMap<String, String>> {
    let shown = |value: &Value| value.int().map_or_else(|| text(value), |number| number.to_string());
    let fields = |region: &Value| -> BTreeMap<_, _> {
        region.items().chunks(2).map(|pair| (text(&pair[0]), shown(&pair[1]))).collect()
    };
    let all = node.connect().line("CLUSTER REGION LIST").expect("a reply");
    assert!(!all.is_error(), "{all}");
    all.items().iter().map(fields).map(|fields| (fields["prefix"].clone(), fields)).collect()
}

/// The index of the node that serves the region with `prefix`.
fn home_of(cluster: &Cluster, prefix: &str) -> usize {
    let address = &regions(&cluster.nodes[0])[prefix]["node"];
    cluster.nodes.iter().position(|node| node.resp_addr().to_string() == *address).expect("a member")
}

fn keys_served(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| info(&mut node.connect(), "shoal_keys_served")).collect()
}

/// What a client does each time, given its node, its connection and the number of the turn.
type Turn<'t> = &'t (dyn Fn(&Server, &mut Client, i64) + Sync);

/// Runs `clients`, each in a loop with a node of its own, while a region of `prefix` is made and dissolved several times.
/// Returns how often each has run.
fn while_keys_move(cluster: &Cluster, prefix: &str, clients: &[Turn]) -> Vec<i64> {
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let run = |(work, node): (&Turn, &Server)| {
            let mut client = node.connect();
            (1..).find(|turn| {
                work(node, &mut client, *turn);
                stop.load(Ordering::Relaxed)
            })
        };
        let pairs = clients.iter().zip(cluster.nodes.iter().cycle());
        let running: Vec<_> = pairs.map(|pair| scope.spawn(move || run(pair))).collect();
        let order =
            |(verb, node): (&str, &Server)| node.connect().call(&["CLUSTER", "REGION", verb, "0", prefix]);
        let orders = ["ADD", "DEL", "ADD", "DEL", "ADD"].into_iter().zip(cluster.nodes.iter().cycle());
        let replies: Vec<_> = orders.map(|pair| order(pair).map(|reply| reply.to_string()).ok()).collect();
        stop.store(true, Ordering::Relaxed);
        assert_eq!(replies, vec![Some("+OK".to_string()); 5], "{}", cluster.logs());
        running.into_iter().map(|client| client.join().expect("no client fails").expect("it ends")).collect()
    })
}

#[test]
fn keys_of_all_kinds_move_to_one_node_and_back_as_they_are() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    let fill = |i| {
        [
            format!("SET jobs:text:{i} {i} PXAT 99999999999999"),
            format!("HSET jobs:hash:{i} a 1 b 2"),
            format!("HPEXPIREAT jobs:hash:{i} 99999999999999 FIELDS 1 a"),
            format!("ZADD jobs:sorted:{i} 1.5 a"),
            format!("XADD jobs:stream:{i} 1-1 a b"),
            format!("XGROUP CREATE jobs:stream:{i} group 0"),
            format!("TAG.SET jobs:sorted:{i} red"),
        ]
    };
    let replies = pipeline(&mut talk.clients[0], (0..50).flat_map(fill));
    assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
    talk.clients[1].call(&["SET", "jobs:large", &"x".repeat(3 << 20)]).expect("a reply");
    let mut memcached = cluster.nodes[2].connect_memcached();
    memcached.exchange(b"set jobs:item 7 0 2\r\nhi\r\n").expect("a reply");
    let mut contents = |talk: &mut Talk| {
        let keys = texts(&talk.say("KEYS *"));
        // Each process has an order of its own for the fields of such a hash.
        let reads = keys.iter().flat_map(|key| {
            if key.contains(":hash:") {
                [format!("HMGET {key} a b"), format!("HPEXPIRETIME {key} FIELDS 2 a b")]
            } else {
                [format!("DUMP {key}"), format!("PEXPIRETIME {key}")]
            }
        });
        let read = pipeline(&mut talk.clients[1], reads);
        (
            keys,
            read,
            texts(&talk.say("TAG.KEYS ANY red")),
            memcached.exchange(b"gets jobs:item\r\n").expect("a reply"),
        )
    };
    let (before, spread) = (contents(&mut talk), keys_served(&cluster));
    assert_eq!((before.0.len(), before.2.len()), (202, 50));

    talk.check("CLUSTER REGION ADD 0 jobs:", "+OK");
    assert!(contents(&mut talk) == before);
    assert_eq!(keys_served(&cluster)[home_of(&cluster, "jobs:")], 202);
    let region = &regions(&cluster.nodes[1])["jobs:"];
    assert_eq!(
        [&*region["db"], &region["keys"], &region["made"], &region["state"]],
        ["0", "202", "by hand", "ready"]
    );
    assert!(
        region["memory"].parse::<u64>().unwrap() > 3 << 20
            && region["requests"].parse::<u64>().unwrap() >= 400
    );
    assert_eq!(talk.say("KEYS jobs:text:7").to_string(), r#"["jobs:text:7"]"#);
    assert!(!talk.say("CLUSTER SLOT-STATS SLOTSRANGE 0 16383").is_error());

    talk.check("CLUSTER REGION DEL 0 jobs:", "+OK");
    assert!(contents(&mut talk) == before);
    assert_eq!((keys_served(&cluster), regions(&cluster.nodes[2]).len()), (spread, 0));
}

#[test]
fn a_hash_tag_wins_and_then_the_longest_prefix() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    let names =
        ["a:", "a:b:", "a:{"].into_iter().flat_map(|start| (0..30).map(move |i| format!("{start}{i}}}")));
    pipeline(&mut talk.clients[0], names.map(|name| format!("SET {name} 1")));
    talk.check("CLUSTER REGION ADD 0 a:b:", "+OK");
    talk.check("CLUSTER REGION ADD 0 a:", "+OK");
    let all = regions(&cluster.nodes[0]);
    assert_eq!([&all["a:"]["keys"], &all["a:b:"]["keys"]], ["30", "30"]);
    assert_ne!(all["a:"]["node"], all["a:b:"]["node"]);
    talk.check("CLUSTER REGION DEL 0 a:b:", "+OK");
    assert_eq!(regions(&cluster.nodes[0])["a:"]["keys"], "60");
    for (line, reply) in [("SWAPDB 0 1", "+OK"), ("DBSIZE", ":0"), ("SWAPDB 1 0", "+OK"), ("DBSIZE", ":90")] {
        talk.check(line, reply);
    }
    talk.check("MGET a:1} a:b:2} a:{3}", r#"["1" "1" "1"]"#);
}

#[test]
fn wrong_orders_say_what_is_wrong() {
    let alone = node(&[]);
    assert!(says(&mut alone.connect(), "CLUSTER REGION ADD 0 a:").contains("this node is alone"));
    assert!(regions(&alone).is_empty());
    let cluster = Cluster::start_with(2, &["--sharded", "yes 1 no"]);
    let long = format!("CLUSTER REGION ADD 0 {}", "x".repeat(257));
    for (line, words) in [
        ("CLUSTER REGION ADD 16 a:", "DB index is out of range"),
        ("CLUSTER REGION ADD a: 0", "not an integer"),
        ("CLUSTER REGION ADD 0 {t}:", "this hash tag"),
        ("CLUSTER REGION ADD 0 bull:*", "not a pattern"),
        ("CLUSTER REGION ADD 0", "takes ADD db prefix"),
        ("CLUSTER REGION DEL 0 a:", "no such region"),
        ("CLUSTER REGION ADD 1 a:", "database 1 is unsharded"),
        ("CLUSTER REGION DEL 1 \"\"", "change that setting"),
        (&long, "at most 256 bytes"),
    ] {
        let reply = says(&mut cluster.nodes[1].connect(), line);
        assert!(reply.contains(words), "{line}: {reply}");
    }
    let unsharded = &regions(&cluster.nodes[0])[""];
    assert_eq!([&unsharded["db"], &unsharded["made"]], ["1", "by setting"]);
}

#[test]
fn each_write_runs_once_and_each_read_is_whole_while_keys_move() {
    const KEYS: usize = 3000;
    let cluster = Cluster::start(3);
    pipeline(&mut cluster.nodes[0].connect(), (0..KEYS).map(|i| format!("SET app:fixed:{i} {i}")));
    let counters = |name: &'static str| (0..20).map(move |i| format!("app:{name}:{i}"));
    let increments = |_: &Server, client: &mut Client, turn: i64| {
        assert_eq!(
            pipeline(client, counters("count").map(|key| format!("INCR {key}"))),
            vec![format!(":{turn}"); 20]
        );
    };
    let several = |_: &Server, client: &mut Client, turn: i64| {
        let pairs: String = counters("pair").map(|key| format!(" {key} {turn}")).collect();
        let keys: String = counters("pair").map(|key| format!(" {key}")).collect();
        let replies = pipeline(client, [format!("MSET{pairs}"), format!("MGET{keys}"), format!("DEL{keys}")]);
        assert_eq!(
            replies,
            ["+OK".into(), format!("[{}]", vec![format!("\"{turn}\""); 20].join(" ")), ":20".into()]
        );
    };
    let script = |_: &Server, client: &mut Client, turn: i64| {
        let line =
            r#"EVAL "redis.call('incr', KEYS[1]) return redis.call('incr', 'app:other')" 1 app:declared"#;
        assert_eq!(says(client, line), format!(":{turn}"));
    };
    let items = |node: &Server, _: &mut Client, turn: i64| {
        let mut memcached = node.connect_memcached();
        let mut ask =
            |line: &str| String::from_utf8(memcached.exchange(line.as_bytes()).expect("a reply")).unwrap();
        if turn == 1 {
            ask("set app:item 0 0 1\r\n0\r\n");
        }
        assert_eq!(ask("incr app:item 1\r\n"), format!("{turn}\r\n"));
        assert_eq!(
            ask("get app:fixed:1 app:fixed:2 app:fixed:3 app:fixed:4\r\n").matches("VALUE").count(),
            4
        );
    };
    let lists = |_: &Server, client: &mut Client, _: i64| {
        assert_eq!(client.line("KEYS app:fixed:*").expect("a reply").items().len(), KEYS);
    };
    let scans = |_: &Server, client: &mut Client, _: i64| {
        let (mut cursor, mut found) = ("0".to_string(), BTreeSet::new());
        while found.is_empty() || cursor != "0" {
            let reply = client.line(&format!("SCAN {cursor} MATCH app:fixed:* COUNT 300")).expect("a reply");
            found.extend(texts(&reply.items()[1]));
            cursor = text(&reply.items()[0]);
        }
        assert_eq!(found.len(), KEYS);
    };
    let turns = while_keys_move(&cluster, "app:", &[&increments, &several, &script, &items, &lists, &scans]);
    assert_eq!(says(&mut cluster.nodes[1].connect(), "GET app:declared"), format!("\"{}\"", turns[2]));
}

#[test]
fn clients_that_wait_watch_or_cache_follow_their_keys() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    for verb in ["ADD", "DEL"] {
        let mut clients = Vec::new();
        for (at, node) in cluster.nodes.iter().cycle().take(9).enumerate() {
            let (mut waiting, mut watching) = (node.connect(), node.connect());
            let mut caching = Client::connect_resp(node.resp_addr(), 3).expect("a connection");
            waiting.send(&["BLPOP", &format!("q:list:{at}"), "0"]).expect("sent");
            pipeline(&mut watching, [format!("WATCH q:watched:{at}")]);
            pipeline(&mut caching, ["CLIENT TRACKING ON".into(), format!("GET q:watched:{at}")]);
            clients.push((waiting, watching, caching));
        }
        talk.check(&format!("CLUSTER REGION {verb} 0 q:"), "+OK");
        for (at, (mut waiting, mut watching, mut caching)) in clients.into_iter().enumerate() {
            talk.say(&format!("RPUSH q:list:{at} job"));
            assert_eq!(waiting.recv().expect("a reply").to_string(), format!(r#"["q:list:{at}" "job"]"#));
            talk.check(&format!("SET q:watched:{at} 1"), "+OK");
            talk.check(&format!("DEL q:watched:{at}"), ":1");
            assert_eq!(pipeline(&mut watching, ["MULTI", "PING", "EXEC"])[2], "nil[]");
            let pushed = caching.recv_within(Duration::from_secs(10)).expect("it is connected");
            assert!(pushed.is_some_and(|pushed| pushed.to_string().contains("invalidate")), "{verb} {at}");
        }
    }
}

/// A client whose key moves just as it blocks must still get a reply by its timeout.
#[test]
fn short_waits_end_while_their_keys_move() {
    let cluster = Cluster::start(3);
    let waits = |_: &Server, client: &mut Client, turn: i64| {
        let lines = [format!("BLPOP q:{} 0.001", turn % 50), "PING".into()];
        assert_eq!(pipeline(client, lines), ["nil[]", "+PONG"]);
    };
    while_keys_move(&cluster, "q:", &[&waits as Turn; 12]);
}

#[test]
fn tombstones_move_with_their_keys() {
    let cluster = Cluster::start_with(3, &["--cache", "sessions db=0 tombstone=1h"]);
    let mut talk = Talk::new(&cluster);
    pipeline(&mut talk.clients[0], (0..30).flat_map(|i| [format!("SET s:{i} 1"), format!("DEL s:{i}")]));
    for verb in ["ADD", "DEL"] {
        talk.check(&format!("CLUSTER REGION {verb} 0 s:"), "+OK");
        pipeline(&mut talk.clients[1], (0..30).map(|i| format!("SET s:{i} late")));
        talk.check("DBSIZE", ":0");
    }
}

#[test]
fn a_region_goes_to_the_emptiest_nodes_and_is_moved_by_its_slots() {
    let cluster = Cluster::start_with(4, &["--cache", "jobs", "db=0", "maxmemory=4mb", "policy=noeviction"]);
    let (mut talk, value) = (Talk::new(&cluster), "x".repeat(8000));
    for prefix in ["a:", "b:"] {
        talk.check(&format!("CLUSTER REGION ADD 0 {prefix}"), "+OK");
        let replies = pipeline(&mut talk.clients[0], (0..400).map(|i| format!("SET {prefix}{i} {value}")));
        assert!(replies.iter().all(|reply| reply == "+OK"), "{prefix}");
    }
    talk.check("FLUSHALL", "+OK");
    let other = (home_of(&cluster, "a:") + 1) % 4;
    let slots = &regions(&cluster.nodes[0])["a:"]["slots"];
    assert!(!talk.say(&format!("CLUSTER MOVE {slots} {}", cluster.nodes[other].resp_addr())).is_error());
    cluster.await_that("it stays", || home_of(&cluster, "a:") == other);
}

mod long {
    use super::*;

    #[test]
    fn a_region_outlives_its_node_and_its_move_outlives_any() {
        let mut cluster = Cluster::start(4);
        pipeline(&mut cluster.nodes[0].connect(), (0..20_000).map(|i| format!("SET jobs:{i} {i}")));
        let mut ordering = cluster.nodes[1].connect();
        ordering.send(&["CLUSTER", "REGION", "ADD", "0", "jobs:"]).expect("sent");
        cluster.await_that("the keys do not begin to move", || !regions(&cluster.nodes[2]).is_empty());
        // The founder has the first partition, and so takes the steps.
        signal(&cluster.nodes.remove(0), "KILL");
        cluster.settle(3);
        cluster.await_that("the keys do not move on", || {
            regions(&cluster.nodes[1])["jobs:"]["state"] == "ready"
        });
        let home = home_of(&cluster, "jobs:");
        cluster.await_that("the keys are elsewhere", || keys_served(&cluster)[home] == 20_000);
        cluster.settle(3);
        signal(&cluster.nodes.remove(home), "KILL");
        let mut talk = Talk::new(&cluster);
        talk.check("MGET jobs:0 jobs:19999", r#"["0" "19999"]"#);
        talk.check("DBSIZE", ":20000");
    }

    #[test]
    fn a_region_that_would_not_fit_is_refused() {
        let cluster = Cluster::start_with(3, &["--maxmemory", "64mb"]);
        let (mut talk, value) = (Talk::new(&cluster), "x".repeat(10_000));
        pipeline(&mut talk.clients[0], (0..6000).map(|i| format!("SET big:{i} {value}")));
        let reply = talk.say("CLUSTER REGION ADD 0 big:").to_string();
        assert!(reply.contains("have room"), "{reply}");
        talk.check("DBSIZE", ":6000");
    }

    #[test]
    fn a_region_that_would_exceed_the_quota_of_its_cache_is_refused() {
        for (nodes, rule) in [(3, "policy=noeviction"), (3, "policy=allkeys-lru"), (2, "replicated=no")] {
            let cluster = Cluster::start_with(nodes, &["--cache", "jobs", "db=0", "maxmemory=4mb", rule]);
            let (mut talk, value) = (Talk::new(&cluster), "x".repeat(8000));
            pipeline(&mut talk.clients[0], (0..600).map(|i| format!("SET q:{i} {value}")));
            let reply = talk.say("CLUSTER REGION ADD 0 q:").to_string();
            assert!(reply.contains("Raise the cache's quota"), "{reply}");
            talk.check("DBSIZE", ":600");
        }
    }
}
