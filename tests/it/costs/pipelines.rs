//! A pipeline takes a few round trips between nodes, and gets the replies of one node.

use super::traffic;
use crate::commands::keyspace::info;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::node;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;

pub(super) const TURNS: usize = 250;

/// The requests of a loop, with its counter in place of `#`.
pub(super) fn turns(shape: &str) -> Vec<String> {
    (0..TURNS).flat_map(|n| shape.split("; ").map(move |line| line.replace('#', &n.to_string()))).collect()
}

/// A round trip for each turn takes about three messages. A busy machine splits messages, so there are further tries.
fn assert_in_bulk(cluster: &Cluster, shape: &str, mut run: impl FnMut()) {
    let mut counts = Vec::new();
    while counts.last().is_none_or(|last| *last >= TURNS as u64) {
        assert!(counts.len() < 10, "{shape}: {counts:?} messages");
        counts.push(traffic(cluster, &mut run).messages);
    }
}

#[test]
fn functions_and_locks_that_do_not_wait_travel_in_bulk() {
    const LIBRARY: &str = "#!lua name=counts\nredis.register_function('count', function(keys) return redis.call('INCR', keys[1]) end)";
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let mut client = cluster.nodes[0].connect();
    assert!(!client.call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply").is_error());
    let mut calls = 0;
    assert_in_bulk(&cluster, "FCALL", || {
        calls += 1;
        assert_eq!(pipeline(&mut client, turns("FCALL count 1 hits#")), vec![format!(":{calls}"); TURNS]);
    });
    let locks = turns("ITEM.BREAK lock#; ITEM.LOCK lock# 90000 CREATE; ITEM.LOCK lock# 90000 WAIT 0");
    assert_in_bulk(&cluster, "ITEM.LOCK", || {
        for replies in pipeline(&mut client, &locks).chunks(3) {
            assert!(replies[1].starts_with("[nil") && replies[2].starts_with("-LOCKED"), "{replies:?}");
        }
    });
    let held = client.line("ITEM.LOCKS").expect("a reply");
    let id = client.line("CLIENT ID").expect("a reply").int();
    assert_eq!(Vec::from_iter(held.items().iter().map(|lock| lock.items()[2].int())), [id; TURNS]);
}

#[test]
fn loops_over_many_keys_travel_in_bulk() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let lone = node(&[]);
    let (mut client, mut oracle) = (cluster.nodes[0].connect(), lone.connect());
    let online = Vec::from_iter(
        (0..5000).flat_map(|n| [format!("SADD online user{n}"), format!("LPUSH waiting job{n}")]),
    );
    assert_eq!(pipeline(&mut client, &online), pipeline(&mut oracle, &online));
    for shape in [
        "LPUSH feed# post; LTRIM feed# 0 9",
        "ZREMRANGEBYSCORE rate# 0 1; ZADD rate# # a; ZCARD rate#; EXPIRE rate# 600",
        "XADD events# 1-* a b; EXPIRE events# 600",
        "SET job# body; LPUSH queue# job#; EXPIRE queue# 600",
        "LPUSH feed# post; ZADD active # user#; XADD audit 1-* a b",
        "MULTI; LPUSH feed# post; LTRIM feed# 0 9; EXEC",
        "SET job# body; MULTI; RPUSH queue job#; EXEC",
        "MULTI; INCR {#}count; LPUSH {#}feed post; EXEC",
        "EVAL \"return redis.call('INCR', KEYS[1])\" 1 hits#; EXPIRE hits# 600",
        "INCR a#; MGET a# b# c# d#; INCR b#; PING",
        "RPUSH body# text; ZADD due # body#",
        "MGET a0 b0 c0 d0; INCR a0",
        "SET draft# text; RENAME draft# page#; GET page#",
        "MULTI; SADD queues default; LPUSH queue job#; PUBLISH news job#; EXEC",
        "SADD one# a; SUNIONSTORE scratch one# two#; SCARD scratch; DEL scratch",
        "EVAL \"return redis.call('INCR', KEYS[1])\" 1 a#; EVAL \"return redis.call('GET', KEYS[1])\" 1 b#; GET c#",
        "EVAL \"return redis.call('INCRBY', KEYS[1], redis.call('INCR', KEYS[2]))\" 2 a# total",
        "SADD friends# user# nobody; SINTER friends# online",
        "SMOVE online away user#",
        "RPOPLPUSH waiting active",
        "EVAL \"return redis.call('INCRBY', KEYS[1], 1)\" 1 limit; SET draft# text; RENAME draft# page#",
        "MSET a# 1 b# 2; LPUSH queue a#; DEL c# d#; GET a#",
        "DEL page#",
        "DEL page#; SREM pages #",
        "SET page# text; DEL lock#",
        "DEL list#; RPUSH list# a b; EXPIRE list# 600",
        "DEL hash#; HSET hash# a b",
        "SET ordered# 1; INCR a#; GET b#",
        "GET a#; HGET hash# a; MGET b# c#",
    ] {
        let lines = turns(shape);
        assert_in_bulk(&cluster, shape, || {
            assert_eq!(pipeline(&mut client, &lines), pipeline(&mut oracle, &lines), "{shape}");
        });
    }
    let (mut client, mut oracle) = (cluster.nodes[0].connect_memcached(), lone.connect_memcached());
    for shape in [
        "incr a# 1; get a# b# hits#; incr b# 1; get b#",
        "set item# 0 0 1; x; delete lock#; get lock#",
        "delete item#; add item# 0 0 1; y; get item#",
    ] {
        let lines = turns(shape).join("\r\n");
        assert_in_bulk(&cluster, shape, || {
            assert_eq!(client.line(&lines).expect("replies"), oracle.line(&lines).expect("replies"));
        });
    }
}

/// WordPress's cache flushes a group like this.
#[test]
fn a_script_that_loops_over_scan_takes_few_round_trips() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let mut client = cluster.nodes[0].connect();
    let group = |n| ["rare", "common"].get(usize::from(n % 1000 != 0)).expect("a group");
    pipeline(&mut client, (0..20_000).map(|n| format!("SET {}:{n} x", group(n))));
    let flush = "local cursor, count = 0, 0 repeat local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1]) \
        if #page[2] > 0 then count = count + #page[2] redis.call('DEL', unpack(page[2])) end \
        cursor = tonumber(page[1]) until cursor == 0 return count";
    for (pattern, count) in [("rare:*", 20), ("common:*", 19_980)] {
        let cost = traffic(&cluster, || {
            assert_eq!(client.call(&["EVAL", flush, "0", pattern]).expect("a reply").int(), Some(count));
        });
        assert!(cost.round_trips < 250, "{pattern}: {cost:?}");
    }
    assert_eq!(pipeline(&mut client, ["DBSIZE"]), [":0"]);
}

/// The steps of a SCAN grow, but other commands with a cursor take no further COUNT.
#[test]
fn one_call_with_a_cursor_crosses_a_small_database_in_a_transaction() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let mut client = cluster.nodes[0].connect();
    pipeline(&mut client, ["SET only x", "TAG.SET only red"]);
    for line in ["SCAN 0 COUNT 1000", "TAG.SCAN 0 ANY 1 red COUNT 4", "BIGKEYS 0"] {
        let reply = pipeline(&mut client, ["MULTI", line, "EXEC"]).remove(2);
        assert!(reply.starts_with(r#"[["0" ["only""#), "{line}: {reply}");
    }
}

#[test]
fn random_pipelines_get_the_replies_of_one_node() {
    assert_replies_of_one_node(&Cluster::start(3).nodes);
}

/// Sends random pipelines to these `nodes` of an empty cluster.
pub fn assert_replies_of_one_node(nodes: &[Server]) {
    const STEPS: &[&str] = &[
        "INCR n#",
        "GET n#",
        "MGET n# n# n# n#",
        "MSET n# 1 n# 2",
        "DEL n# list# set#",
        "EXISTS n# list# set#",
        "LPUSH list# #",
        "RPUSH list# #",
        "LPOP list#",
        "ZADD set# 1 #",
        "ZPOPMIN set#",
        "INCR {list#}count",
        "MULTI; LPUSH list# a; PING; EXEC",
        "MULTI; INCR {list1}count; RPUSH list1 #; EXEC",
        "MULTI; MGET n# n#; EXEC",
        "RPOPLPUSH list# list#",
        "RENAME n# n#",
        "ZINTERSTORE set# 2 set# set#",
        "MULTI; ZDIFFSTORE set# 2 set# set#; LMOVE list# list# LEFT LEFT; ZCARD set#; LLEN n#; EXEC",
        "EVAL \"return redis.call('LLEN', KEYS[1])\" 1 list#",
        "EVAL \"return redis.call('LPUSH', KEYS[1], redis.call('INCR', KEYS[2]))\" 2 list# n#",
        "EVAL \"return redis.call('INCR', ARGV[1])\" 1 list# n#",
        "SELECT 1; INCR n#; SELECT 0",
        "WATCH list#; MULTI; INCR n#; EXEC",
    ];
    let (lone, mut random) = (node(&[]), fastrand::Rng::with_seed(1));
    for (node, kinds) in nodes.iter().cycle().zip([12, 14, 19, 21, STEPS.len(), STEPS.len()]) {
        let steps = Vec::from_iter((0..800).map(|_| STEPS[random.usize(..kinds)])).join("; ");
        let steps = String::from_iter(steps.chars().map(|it| if it == '#' { random.digit(10) } else { it }));
        let reads =
            (0..10).map(|n| format!("GET n{n}; ZRANGE set{n} 0 -1 WITHSCORES; LLEN n{n}; MGET n{n} none"));
        let reads = Vec::from_iter(reads).join("; ");
        let [got, expected] = [node, &lone].map(|node| {
            let mut client = node.connect();
            let replies = pipeline(&mut client, steps.split("; "));
            client.line("HELLO 3").expect("a reply");
            [replies, pipeline(&mut client, reads.split("; "))]
        });
        assert_eq!(got, expected);
    }
}

#[test]
fn random_pipelines_of_memcached_get_the_replies_and_counts_of_one_node() {
    let cluster = Cluster::start(3);
    assert_items_of_one_node(&cluster.nodes[0]);
    assert!(info(&mut cluster.nodes[0].connect(), "shoal_requests_combined") > 1000);
}

/// Sends random pipelines of memcached to a `member` of an empty cluster, which has had no such requests.
pub fn assert_items_of_one_node(member: &Server) {
    const STEPS: &[&str] = &[
        "set n# # 0 1; #",
        "set n# 0 0 2 noreply; ##",
        "add n# 1 600 1; #",
        "replace n# 2 0 1; #",
        "append n# 0 0 1; #",
        "prepend n# 0 0 1 noreply; #",
        "set n# 0 0 1; x",
        "incr n# #",
        "decr n# #",
        "delete n#",
        "touch n# -1",
        "get n#",
        "get n# n# n# n#",
        "gat 600 n# n# n#",
        "mg n# v f k s q",
        "mg n# v h",
        "ms n# 1 T600 MA q; #",
        "md n# I",
        "ma n# N0 J7 v",
        "version",
    ];
    let (lone, mut random) = (node(&[]), fastrand::Rng::with_seed(1));
    let mut clients = [member, &lone].map(|node| node.connect_memcached());
    for count in [3, 10, 30, 600].repeat(5) {
        let steps = Vec::from_iter((0..count).map(|_| STEPS[random.usize(..STEPS.len())])).join("; ");
        let steps = String::from_iter(steps.chars().map(|it| if it == '#' { random.digit(10) } else { it }));
        let [got, expected] =
            clients.each_mut().map(|client| client.line(&steps.replace("; ", "\r\n")).expect("replies"));
        assert_eq!(got, expected, "{steps}");
    }
    let [got, expected] = clients.each_mut().map(|client| {
        let stats = client.line("stats").expect("a reply");
        let is_count =
            |line: &&str| ["STAT cmd_", "_hits ", "_misses "].iter().any(|word| line.contains(word));
        Vec::from_iter(stats.lines().filter(is_count).map(String::from))
    });
    assert!(got.len() > 10);
    assert_eq!(got, expected);
}
