//! Nobody can tell that the requests of a pipeline have run as one transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_testkit::{Server, Value};

use super::pipelines::{TURNS, turns};
use super::traffic;
use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;

fn start() -> Cluster {
    Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE, "--region-auto", "no"])
}

fn combined(node: &Server) -> usize {
    info(&mut node.connect(), "shoal_requests_combined") as usize
}

#[test]
fn each_request_is_answered_and_counted_as_on_one_node() {
    let (cluster, lone) = (start(), node(&[]));
    let lines = turns(
        "MSET a# 1 b# x; RENAME a# c#; INCR b#; RENAME a# d#; MULTI; INCR c#; GET a#; EXEC; MGET a# b# c#",
    );
    let [got, expected] = [&cluster.nodes[0], &lone].map(|node| {
        let mut client = node.connect();
        pipeline(&mut client, ["CONFIG RESETSTAT"]);
        let replies = pipeline(&mut client, &lines);
        let all = text(&client.line("INFO commandstats errorstats stats").expect("a reply"));
        let is_count =
            |line: &&str| ["cmdstat_", "errorstat_", "keyspace_"].iter().any(|start| line.starts_with(start));
        let counts = all
            .lines()
            .filter(is_count)
            .flat_map(|line| line.split(','))
            .filter(|field| !field.starts_with("usec"));
        (Vec::from_iter(counts.map(String::from)), replies)
    });
    assert_eq!(got.0, expected.0);
    assert_eq!(got.1, expected.1);
    assert!(combined(&cluster.nodes[0]) > TURNS);
}

#[test]
fn a_blocked_client_gets_its_element_before_the_pipeline_removes_it() {
    let cluster = start();
    let queue = key_at(&cluster.nodes[1], "queue");
    for node in &cluster.nodes {
        for removal in
            [format!("DEL {queue}"), format!("EVAL \"return redis.call('DEL', KEYS[1])\" 2 {queue} other")]
        {
            let mut worker = node.connect();
            eventually("nobody waits", || info(&mut cluster.nodes[1].connect(), "total_blocking_keys") == 0);
            worker.send(&["BLPOP", &queue, "0"]).expect("sent");
            eventually("it waits", || info(&mut cluster.nodes[1].connect(), "total_blocking_keys") == 1);
            let mut lines = turns("SET a# 1; RENAME a# b#");
            lines.splice(TURNS..TURNS, [format!("RPUSH {queue} job"), removal]);
            assert_eq!(pipeline(&mut cluster.nodes[0].connect(), lines)[TURNS + 1], ":0");
            assert_eq!(text(&worker.recv().expect("a job").items()[1]), "job");
        }
    }
}

#[test]
fn a_blocked_reader_gets_an_entry_before_the_pipeline_trims_it() {
    let cluster = start();
    let (stream, mut reader) = (key_at(&cluster.nodes[1], "stream"), cluster.nodes[1].connect());
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", &stream, "0"]).expect("sent");
    eventually("it waits", || info(&mut cluster.nodes[1].connect(), "blocked_clients") == 1);
    let mut lines = turns("SET a# 1; RENAME a# b#");
    lines.splice(TURNS..TURNS, [1, 2].map(|id| format!("XADD {stream} MAXLEN 1 {id}-0 field value")));
    pipeline(&mut cluster.nodes[0].connect(), lines);
    let read = reader.recv().expect("an entry");
    assert_eq!(text(&read.items()[0].items()[1].items()[0].items()[0]), "1-0");
}

#[test]
fn a_full_node_refuses_only_the_requests_that_need_its_memory() {
    let cluster = start();
    let (full, mut client) = (key_at(&cluster.nodes[1], "full"), cluster.nodes[0].connect());
    // The plan takes all other partitions away from a node without memory.
    let slot = client.call(&["CLUSTER", "KEYSLOT", &full]).expect("a reply").int().expect("a slot");
    assert_eq!(
        pipeline(
            &mut client,
            [format!("CLUSTER MOVE {}-{} {}", slot & !63, slot | 63, cluster.nodes[1].resp_addr())]
        ),
        ["+OK"]
    );
    pipeline(&mut client, turns("SADD a# x; SADD b# x"));
    assert_eq!(
        pipeline(&mut cluster.nodes[1].connect(), ["CONFIG SET maxmemory-policy noeviction maxmemory 1"]),
        ["+OK"]
    );
    let mut lines = turns("SINTERCARD 2 a# b#");
    lines.insert(50, format!("SET {full} x"));
    let mut replies = pipeline(&mut client, lines);
    assert!(replies.remove(50).contains("OOM"));
    assert_eq!(replies, [":1"; TURNS]);
}

#[test]
fn messages_come_in_the_order_of_the_requests() {
    let (cluster, lone) = (start(), node(&[]));
    for (events, shape, per_turn) in [
        ("\"\"", "MULTI; INCR a#; INCR total; PUBLISH news #; EXEC", 1),
        ("\"\"", "SET a# 1; RENAME a# b#; PUBLISH news #", 1),
        ("\"\"", "MULTI; INCR a#; INCR total; PUBLISH news #; EXEC; PUBLISH news after#", 2),
        ("KA", "MULTI; INCR a#; INCR total; EXEC", 2),
        (
            "KA",
            "MULTI; SET total 1 EX 600; SADD same x; SADD c# x; EXEC; SET d# 1; RENAME d# e#; DEL none#",
            6,
        ),
        (
            "EA",
            "EVAL \"redis.call('INCR', KEYS[2]) redis.call('SET', KEYS[1], 1) redis.call('INCR', KEYS[2])\" 2 f# total",
            3,
        ),
        ("KA", "MULTI; INCR a#; INCR total; EXEC; PUBLISH news after#", 3),
    ] {
        let [got, expected] = [[&cluster.nodes[0], &cluster.nodes[1]], [&lone; 2]].map(|nodes| {
            let [mut client, mut subscriber] = nodes.map(Server::connect);
            pipeline(&mut client, [format!("CONFIG SET notify-keyspace-events {events}")]);
            pipeline(&mut subscriber, ["PSUBSCRIBE *"]);
            let replies = pipeline(&mut client, turns(shape));
            let heard = Vec::from_iter(
                (0..per_turn * TURNS).map(|_| subscriber.recv().expect("a message").to_string()),
            );
            pipeline(&mut subscriber, ["PUNSUBSCRIBE"]);
            (replies, heard)
        });
        assert_eq!(got, expected, "{shape}");
    }
    assert!(combined(&cluster.nodes[0]) > TURNS);
}

#[test]
fn rules_tracking_and_subscribers_cost_few_round_trips() {
    let cluster = start();
    let (mut client, mut subscriber) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    let lines = turns("MULTI; HSET item# name x; SADD all item#; EXEC");
    let mut round_trips = |setting: &[&str]| {
        assert!(pipeline(&mut client, setting).iter().all(|reply| !reply.starts_with('-')), "{setting:?}");
        let run = |_| traffic(&cluster, || drop(pipeline(&mut client, &lines))).round_trips;
        (0..3).map(run).min().expect("three runs")
    };
    let plain = round_trips(&["CONFIG SET notify-keyspace-events KEA"]);
    pipeline(&mut subscriber, ["PSUBSCRIBE __key*__:*"]);
    for setting in [
        &[][..],
        &["CACHE SET main db=0 ttl=1h sliding=yes"],
        &["CACHE SET main tombstone=1m stale=1m"],
        &["HELLO 3", "CLIENT TRACKING ON"],
    ] {
        let count = round_trips(setting);
        assert!(count <= 3 * plain, "{setting:?}: {count}, not {plain}");
    }
}

#[test]
fn rules_treat_each_request_by_itself() {
    let (cluster, lone) = (start(), node(&[]));
    for (rule, shape) in [
        (
            "ttl=1000d",
            "SET a# 1; RENAME a# b#; EXPIRE b# 100000000000 LT; PERSIST b#; INCR c#; EXPIRE c# 5 XX; MULTI; DEL c#; DEL a#; EXEC",
        ),
        (
            "ttl=0 tombstone=1h",
            "SET d# 1; MULTI; DEL d#; INCR total; EXEC; SET d# 2; MULTI; GET d#; INCR total; EXEC; SET d# 3; GET d#",
        ),
        (
            "tombstone=1h",
            "MULTI; SET e# 1; INCR total; EXEC; SET e# 2 PXAT 1; MULTI; SET e# 3; INCR total; EXEC; GET e#",
        ),
    ] {
        let [got, expected] = [&cluster.nodes[0], &lone].map(|node| {
            assert_eq!(pipeline(&mut node.connect(), [format!("CACHE SET main db=0 {rule}")]), ["+OK"]);
            pipeline(&mut node.connect(), turns(shape))
        });
        assert_eq!(got, expected, "{rule}");
    }
}

#[test]
fn a_caching_client_hears_of_changes_to_what_it_has_read_in_a_combined_pipeline() {
    let cluster = start();
    let mut client = cluster.nodes[0].connect();
    pipeline(&mut client, ["HELLO 3", "CLIENT TRACKING ON NOLOOP"]);
    for shape in [
        "MULTI; GET a#; INCR total; EXEC",
        "MULTI; INCR b#; GET b#; EXEC; MULTI; INCR d#; INCR total; EXEC",
        "MULTI; SET c# 1; INCR total; EXEC; GET c#",
    ] {
        pipeline(&mut client, turns(shape));
    }
    assert!(combined(&cluster.nodes[0]) > TURNS / 2);
    pipeline(&mut cluster.nodes[1].connect(), turns("SET a# 2; SET b# 2; SET c# 2"));
    let mut unheard = BTreeSet::from_iter(turns("a#; b#; c#"));
    while !unheard.is_empty() {
        let push = client.recv().unwrap_or_else(|_| panic!("{unheard:?}"));
        push.items()[1].items().iter().for_each(|key| _ = unheard.remove(&text(key)));
    }
}

#[test]
fn a_read_that_is_not_tracked_is_not_combined_with_those_that_are() {
    let cluster = start();
    let (mut client, first) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[1], "first"));
    pipeline(&mut client, ["HELLO 3", "CLIENT TRACKING ON OPTOUT", "CONFIG SET read-from primary"]);
    let lines =
        [vec!["CLIENT CACHING no".into(), format!("GET {first}")], turns("MULTI; GET a#; INCR total; EXEC")];
    pipeline(&mut client, lines.concat());
    pipeline(&mut cluster.nodes[1].connect(), turns("SET a# 2"));
    let mut unheard = BTreeSet::from_iter(turns("a#"));
    while !unheard.is_empty() {
        let push = client.recv().unwrap_or_else(|_| panic!("{unheard:?}"));
        push.items()[1].items().iter().for_each(|key| _ = unheard.remove(&text(key)));
    }
}

/// BullMQ's scripts build the names of their jobs' keys.
#[test]
fn scripts_with_undeclared_keys_share_their_locks() {
    let (cluster, lone) = (start(), node(&[]));
    let add = "local id = redis.call('INCR', KEYS[1]) redis.call('SET', 'job' .. id, id) return redis.call('LPUSH', KEYS[2], id)";
    let take = "local id = redis.call('RPOP', KEYS[2]) return {redis.call('GETDEL', 'job' .. id), redis.call('EXISTS', 'lock' .. id)}";
    // Its replies are mostly the same, but not always.
    let check = "return {redis.call('EXISTS', 'job' .. ARGV[1] * 0.01), redis.call('GET', 'job' .. ARGV[1] * 0.02) or 0}";
    let remove = "local job = 'job' .. ARGV[1] + 251 return redis.call('DEL', job, job .. ':logs', job)";
    // Its counts change midway.
    let count = "return redis.call('EXISTS', 'logs' .. ARGV[1], 'job' .. ARGV[1] * 2, 'job' .. ARGV[1] * 3)";
    for (script, per_request) in [(add, 1), (check, 2), (count, 4), (take, 2), (add, 1), (remove, 1)] {
        let (lines, before) = (turns(&format!("EVAL \"{script}\" 2 id wait #")), combined(&cluster.nodes[0]));
        let cost = traffic(&cluster, || {
            assert_eq!(
                pipeline(&mut cluster.nodes[0].connect(), &lines),
                pipeline(&mut lone.connect(), &lines)
            );
        });
        assert!(cost.round_trips < per_request * TURNS as u64, "{script}: {cost:?}");
        assert!(combined(&cluster.nodes[0]) > before + TURNS / 2);
    }
}

/// redis-py wraps a pipeline into MULTI.
#[test]
fn intersections_in_one_transaction_share_their_round_trips() {
    let cluster = start();
    let (online, mut client) = (key_at(&cluster.nodes[1], "online"), cluster.nodes[0].connect());
    pipeline(&mut client, (0..5000).map(|n| format!("SADD {online} user{n}")));
    pipeline(&mut client, turns("SADD friends# user# nobody"));
    let lines =
        [vec!["MULTI".into()], turns(&format!("SINTERCARD 2 friends# {online}")), vec!["EXEC".into()]]
            .concat();
    let cost = traffic(&cluster, || {
        assert_eq!(pipeline(&mut client, lines)[TURNS + 1].matches(":1").count(), TURNS)
    });
    assert!(cost.round_trips < 25, "{cost:?}");
}

#[test]
fn a_request_keeps_the_user_that_has_sent_it() {
    let cluster = start();
    let (mut client, secret) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[1], "secret"));
    pipeline(&mut client, ["ACL SETUSER limited on nopass +@all ~a* ~b*"]);
    let lines =
        [vec![format!("SET {secret} 1"), "AUTH limited x".into()], turns("SINTERCARD 2 a# b#")].concat();
    assert_eq!(pipeline(&mut client, lines)[..3], ["+OK", "+OK", ":0"]);
    assert!(combined(&cluster.nodes[0]) > 0);
}

#[test]
fn repeated_moves_do_the_same_as_on_one_node() {
    let (cluster, lone, mut random) = (start(), node(&[]), fastrand::Rng::with_seed(1));
    let [from, to] = [1, 2].map(|at| key_at(&cluster.nodes[at], "key"));
    for (add, step, show) in [
        ("RPUSH @ #", "RPOPLPUSH A B", "LRANGE @ 0 -1"),
        ("RPUSH @ #", "LMOVE A B LEFT RIGHT", "LRANGE @ 0 -1"),
        ("RPUSH @ #", "LMPOP 2 A B LEFT COUNT 3", "LRANGE @ 0 -1"),
        ("ZADD @ 1 #", "ZMPOP 2 A B MAX COUNT 2", "ZRANGE @ 0 -1"),
        ("SADD @ #", "SMOVE A B #", "SORT @ ALPHA"),
    ] {
        for lens in [[60, 0], [40, 60], [41, 1], [39, 100], [200, 200]] {
            // Such elements keep the values out of a mirror.
            let fill = |line: &str, key: &str, n: usize| {
                line.replace('@', key).replace('#', &format!("{n}{}", "x".repeat(1000)))
            };
            let mut lines = vec![format!("DEL {from} {to}")];
            for (key, len) in [&from, &to].into_iter().zip(lens) {
                lines.extend((0..len).map(|n| fill(add, key, n)));
            }
            lines.push("MULTI".into());
            lines.extend(
                (0..40)
                    .map(|_| fill(&step.replace(" A B", &format!(" {from} {to}")), "", random.usize(..70))),
            );
            lines.extend(["EXEC".into(), fill(show, &from, 0), fill(show, &to, 0)]);
            let [got, expected] =
                [&cluster.nodes[0], &lone].map(|node| pipeline(&mut node.connect(), &lines));
            assert!(got == expected, "{step} on {lens:?}");
        }
    }
}

/// Bee-Queue listens for a job's result only once it has the reply with the job's id.
#[test]
fn a_transaction_that_runs_alone_is_answered_before_the_next_one_ends() {
    let cluster = start();
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "k"))).join(" ");
    let script =
        format!("EVAL \"while ARGV[1] do end redis.call('publish', 'jobs', 'new') return 7\" 3 {keys}");
    let mut client = cluster.nodes[0].connect();
    // Only a script that has run before shares its batch with later requests.
    pipeline(&mut client, ["CONFIG SET busy-reply-threshold 500", &script]);
    let mut subscriber = cluster.nodes[1].connect();
    subscriber.line("SUBSCRIBE jobs").expect("a reply");

    client.send_raw(format!("{script}\r\n{script} endless\r\nPING\r\n").as_bytes()).expect("sent");
    assert_eq!(client.recv().expect("the first reply"), Value::Int(7));
    assert_eq!(text(&subscriber.recv().expect("a message").items()[2]), "new");

    let mut operator = cluster.nodes[0].connect();
    eventually("it is killed", || !operator.line("SCRIPT KILL").expect("a reply").is_error());
    assert!(client.recv().expect("the second reply").to_string().contains("Script killed"));
    assert_eq!(client.recv().expect("the last reply").to_string(), "+PONG");
}

mod long {
    use super::*;

    #[test]
    fn the_transactions_of_a_batch_wait_for_lost_keys_only_once() {
        let cluster = Cluster::start_with(3, &["--region-auto", "no"]);
        let [one, other] = [1, 2].map(|at| key_at(&cluster.nodes[at], "set"));
        let mut client = cluster.nodes[0].connect();
        cluster.nodes[1..].iter().for_each(|node| signal(node, "KILL"));
        client.send_raw(format!("SMOVE {one} {other} x\r\n").repeat(15).as_bytes()).expect("sent");
        let reply = client.recv_within(Duration::from_secs(90));
        assert!(
            reply.as_ref().map_or(true, |reply| reply.as_ref().is_some_and(Value::is_error)),
            "{reply:?}"
        );
    }
}
