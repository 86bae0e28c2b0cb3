//! A pipeline takes a few round trips between nodes, and keeps the order that clients rely on.

use super::traffic;
use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;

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
    let (mut client, mut oracle) = (cluster.nodes[0].connect(), lone.connect());
    pipeline(&mut client, ["CONFIG SET pipeline-order all"]);
    let lines = turns("SET ordered# 1; INCR a#; GET b#");
    assert_in_bulk(&cluster, "all in order", || {
        assert_eq!(pipeline(&mut client, &lines), pipeline(&mut oracle, &lines))
    });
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
fn waves_change_no_reply() {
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
    let (cluster, lone, mut random) = (Cluster::start(3), node(&[]), fastrand::Rng::with_seed(1));
    let runs = [12, 14, 19, 21, STEPS.len()].map(|kinds| (kinds, "keys"));
    for (node, (kinds, order)) in
        cluster.nodes.iter().cycle().zip(runs.into_iter().chain([(STEPS.len(), "all")]))
    {
        pipeline(&mut node.connect(), [format!("CONFIG SET pipeline-order {order}")]);
        let steps = Vec::from_iter((0..800).map(|_| STEPS[random.usize(..kinds)])).join("; ");
        let steps = String::from_iter(steps.chars().map(|it| if it == '#' { random.digit(10) } else { it }));
        let [got, expected] = [node, &lone].map(|node| pipeline(&mut node.connect(), steps.split("; ")));
        assert_eq!(got, expected);
    }
}

/// The body of each job is held up on its way, and is stored only after a failover.
#[test]
fn a_push_waits_for_its_job_through_a_failover() {
    let roles = Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &[]);
    let [primary, replica, other] = roles.nodes();
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    let shapes = [
        "SET {a}# withheld; LPUSH # job; LTRIM # 0 9",
        "HSET {a}# body withheld; MULTI; RPUSH # job; EXPIRE # 600; EXEC",
        "ZADD {a}# 1 withheld; EXPIRE {a}# 600; LPUSH # job",
        "RPUSH {a}# withheld; ZADD # 1 job",
        "LPUSH {a}log withheld; SET {a}# body; LPUSH # job",
    ];
    let (mut observer, mut producers) = (replica.connect(), Vec::new());
    for (nth, shape) in shapes.into_iter().enumerate() {
        let (queue, sent) =
            (key_at(replica, &format!("queue{nth}-")), key_at(replica, &format!("sent{nth}-")));
        let (mut producer, lines) =
            (other.connect(), format!("{}; INCR {sent}; ", shape.replace('#', &queue)));
        producer.send_raw(lines.replace("; ", "\r\n").as_bytes()).expect("sent");
        eventually("the first wave has arrived", || {
            pipeline(&mut observer, [format!("EXISTS {sent}")]) == [":1"]
        });
        let seen = [queue.clone(), format!("{{a}}{queue}")]
            .map(|key| pipeline(&mut observer, [format!("EXISTS {key}")]));
        assert!(seen[0] <= seen[1], "{shape}");
        producers.push((producer, lines.matches("; ").count(), queue));
    }
    signal(primary, "KILL");
    for (mut producer, count, queue) in producers {
        assert!((0..count).all(|_| !producer.recv().expect("a reply").is_error()), "{queue}");
        assert_eq!(pipeline(&mut producer, [format!("EXISTS {queue} {{a}}{queue}")]), [":2"]);
    }
}
