//! The commands of Redis 8.10, for which no server is at hand. They are compared with what older commands do at a Redis.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value, missing};

use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::disk::figure;
use crate::harness::{self, eventually, patiently, text};

/// LMOVEM by pops and pushes. Its arguments are the ends, whether the count is exact, the count, and whether the order stays.
const MOVE: &str = "local len, count = redis.call('LLEN', KEYS[1]), tonumber(ARGV[4]) \
    if len == 0 or ARGV[3] == 'EXACTLY' and len < count then return {} end \
    local ttl = redis.call('PEXPIRETIME', KEYS[1]) \
    local taken, moved = redis.call(ARGV[1]:sub(1, 1) .. 'POP', KEYS[1], count), {} \
    for at = 1, #taken do \
        local element = taken[(ARGV[5] == 'BULK' and ARGV[1] == ARGV[2]) and #taken + 1 - at or at] \
        redis.call(ARGV[2]:sub(1, 1) .. 'PUSH', KEYS[2], element) \
        table.insert(moved, ARGV[2] == 'LEFT' and 1 or at, element) \
    end \
    if KEYS[1] == KEYS[2] and ttl > 0 then redis.call('PEXPIREAT', KEYS[1], ttl) end \
    return moved";

/// Two in one partition, and two anywhere.
const NAMES: [&str; 4] = ["{t}a", "{t}b", "c", "d"];

fn reference(program: &str) -> Option<Server> {
    Server::like_redis(program, &[]).inspect_err(|_| missing(program)).ok()
}

fn call(client: &mut Client, line: &str) -> Value {
    client.call(&Vec::from_iter(line.split(' '))).expect("a reply")
}

/// The reply to a `line`, which is sent by itself, in a transaction or in a script.
fn call_somehow(client: &mut Client, rng: &mut fastrand::Rng, line: &str) -> Value {
    match rng.u8(..4) {
        0 => {
            ["MULTI", "INCR elsewhere", line].iter().for_each(|line| drop(call(client, line)));
            call(client, "EXEC").items()[1].clone()
        }
        1 if !line.starts_with("HIMPORT") => {
            call(client, &format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}"))
        }
        _ => call(client, line),
    }
}

/// Runs a random command at a node, and its equivalent at the `redis`.
fn step(own: &mut Client, redis: &mut Client, rng: &mut fastrand::Rng) {
    let [one, other] = [(); 2].map(|()| NAMES[rng.usize(..NAMES.len())]);
    let count = if rng.bool() { rng.usize(1..5) } else { rng.usize(1..400) };
    let elements = |rng: &mut fastrand::Rng| {
        String::from_iter((0..count).map(|_| format!(" {:0>1$}", rng.u16(..900), count % 90)))
    };
    let line = match rng.u8(..12) {
        0 | 1 => format!("RPUSH list:{one}{}", elements(rng)),
        2 => format!("SADD set:{one}{}", elements(rng)),
        3 => format!("PEXPIREAT list:{one} 41024448000{:02}", count % 100),
        4..8 => {
            let mut any = |words: [&'static str; 2]| words[rng.usize(..2)];
            let ends =
                format!("list:{one} list:{other} {} {}", any(["LEFT", "RIGHT"]), any(["LEFT", "RIGHT"]));
            let options = format!("{} {count} {}", any(["COUNT", "EXACTLY"]), any(["OBO", "BULK"]));
            let line = if rng.bool() {
                format!("LMOVEM {ends} {options}")
            } else {
                format!("BLMOVEM {ends} 0.001 {options}")
            };
            let words = ["EVAL", MOVE, "2"].into_iter().chain(ends.split(' ')).chain(options.split(' '));
            let expected = redis.call(&Vec::from_iter(words)).expect("a reply");
            return assert_eq!(call_somehow(own, rng, &line).items(), expected.items(), "{line}");
        }
        8 | 9 => {
            let (name, limit) = (["SUNION", "SDIFF"][count % 2], [0, count][rng.usize(..2)]);
            let len = call(redis, &format!("{name} set:{one} set:{other} set:c")).items().len();
            let line = format!("{name}CARD 3 set:{one} set:{other} set:c LIMIT {limit}");
            let expected = if limit == 0 { len } else { len.min(limit) };
            return assert_eq!(call_somehow(own, rng, &line).int(), Some(expected as i64), "{line}");
        }
        10 => format!("HSET hash:{one} {count} v"),
        _ => {
            let value = "v".repeat(count);
            call(redis, &format!("DEL hash:{one}"));
            call(redis, &format!("HSET hash:{one} name {value} n {count}"));
            return assert_eq!(
                call_somehow(own, rng, &format!("HIMPORT SET hash:{one} pair {value} {count}")).to_string(),
                "+OK"
            );
        }
    };
    assert_eq!(call(own, &line), call(redis, &line), "{line}");
}

fn contents(server: &Server) -> Vec<String> {
    let mut client = server.connect();
    let lines = NAMES.iter().flat_map(|name| {
        [
            format!("LRANGE list:{name} 0 -1"),
            format!("PEXPIRETIME list:{name}"),
            format!("HMGET hash:{name} name n"),
            format!("HLEN hash:{name}"),
        ]
    });
    lines.map(|line| patiently(&mut client, &line).to_string()).collect()
}

#[test]
fn replicas_and_a_redis_that_follows_end_with_what_older_commands_give() {
    let (Some(redis), Some(follower)) = (reference("redis-server"), reference("redis-server")) else {
        return;
    };
    let cluster = Cluster::start_with(3, &["--list-max-listpack-size", "8"]);
    says(&mut follower.connect(), &format!("REPLICAOF 127.0.0.1 {}", cluster.nodes[1].resp_addr().port()));
    eventually("it follows", || says(&mut follower.connect(), "ROLE").contains("connected"));
    let (mut clients, mut rng) =
        (Vec::from_iter(cluster.nodes.iter().map(Server::connect)), fastrand::Rng::with_seed(8));
    clients.iter_mut().for_each(|client| assert_eq!(says(client, "HIMPORT PREPARE pair name n"), "+OK"));
    let mut direct = redis.connect();
    for _ in 0..600 {
        step(&mut clients[rng.usize(..3)], &mut direct, &mut rng);
    }
    let expected = contents(&redis);
    assert_eq!(contents(&cluster.nodes[0]), expected);
    eventually("the follower has the same", || contents(&follower) == expected);
    let victim =
        cluster.nodes.iter().position(|node| harness::cluster::serves(node, "{t}")).expect("one serves it");
    signal(&cluster.nodes[victim], "KILL");
    assert_eq!(contents(&cluster.nodes[(victim + 1) % 3]), expected);
}

#[test]
fn the_log_and_the_servers_of_warm_mode_get_the_same() {
    let (Some(redis), Some(upstream)) = (reference("redis-server"), reference("redis-server")) else {
        return;
    };
    let servers = format!("redis {}", upstream.resp_addr());
    let warm =
        harness::node(&["--upstream", &servers, "--upstream-mode", "warm", "--upstream-writes", "copy"]);
    let logged = harness::node(&["--appendonly", "yes", "--appendfsync", "always"]);
    for node in [&warm, &logged] {
        let (mut own, mut direct, mut rng) = (node.connect(), redis.connect(), fastrand::Rng::with_seed(10));
        says(&mut own, "HIMPORT PREPARE pair name n");
        says(&mut direct, "FLUSHALL");
        (0..300).for_each(|_| step(&mut own, &mut direct, &mut rng));
    }
    let expected = contents(&redis);
    eventually("upstream has the same", || contents(&upstream) == expected);
    let mut logged = logged;
    signal(&logged, "KILL");
    logged.wait(std::time::Duration::from_secs(60)).expect("it ends");
    let logged = logged.start_again().expect("it starts");
    harness::await_loaded(&logged);
    assert_eq!(contents(&logged), expected);
}

/// The bytes of a reply that has only arrays and strings.
fn size_of_reply(reply: &Value) -> usize {
    let head = |len: usize| format!("*{len}\r\n").len();
    match reply.text() {
        Some(text) => head(text.len()) + text.len() + 2,
        None => head(reply.items().len()) + reply.items().iter().map(size_of_reply).sum::<usize>(),
    }
}

#[test]
fn a_group_with_a_budget_gets_each_entry_once_also_after_a_failover() {
    let cluster = Cluster::start(3);
    let (mut client, mut rng, streams) =
        (cluster.nodes[0].connect(), fastrand::Rng::with_seed(3), NAMES.join(" "));
    for name in NAMES {
        says(&mut client, &format!("XGROUP CREATE {name} g 0 MKSTREAM"));
        (1..=100).for_each(|n| {
            drop(says(&mut client, &format!("XADD {name} {n}-0 of {name}{}", "x".repeat(rng.usize(..200)))))
        });
    }
    let (mut seen, mut has_failed_over) = (std::collections::BTreeSet::new(), false);
    while seen.len() < 400 {
        if seen.len() > 100 && !std::mem::replace(&mut has_failed_over, true) {
            let victim = cluster
                .nodes
                .iter()
                .position(|node| harness::cluster::serves(node, "c"))
                .expect("one serves it");
            signal(&cluster.nodes[victim], "KILL");
            client = cluster.nodes[(victim + 1) % 3].connect();
            NAMES
                .iter()
                .for_each(|name| drop(patiently(&mut client, &format!("XADD {name} NOMKSTREAM 1-0 is old"))));
        }
        let (count, bytes, block) = (rng.usize(1..9), rng.usize(1..1500), ["", " BLOCK 0"][rng.usize(..2)]);
        // The last stream first, so that each is read while others still have entries.
        let order =
            if rng.bool() { streams.clone() } else { Vec::from_iter(streams.split(' ').rev()).join(" ") };
        let reply = call(
            &mut client,
            &format!("XREADGROUP GROUP g c MAXCOUNT {count} MAXSIZE {bytes}{block} STREAMS {order} > > > >"),
        );
        let before = seen.len();
        for stream in reply.items() {
            for entry in stream.items()[1].items() {
                assert!(seen.insert((text(&stream.items()[0]), text(&entry.items()[0]))), "{entry} again");
            }
        }
        let entries = seen.len() - before;
        assert!(
            (1..=count).contains(&entries) && (entries == 1 || size_of_reply(&reply) <= bytes),
            "{count}, {bytes}: {reply}"
        );
    }
}

/// A stream may seem to have news although an attempt has found none. That must not cause one attempt on all streams
/// after the other.
#[test]
fn a_reader_with_a_budget_waits_without_attempts() {
    let cluster = Cluster::start(3);
    let (mut reader, mut client) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    NAMES.iter().for_each(|name| drop(says(&mut client, &format!("XGROUP CREATE {name} g 0 MKSTREAM"))));
    let line = "XREADGROUP GROUP g c MAXCOUNT 1 CLAIM 999999 BLOCK 0 STREAMS c d > >";
    reader.send(&Vec::from_iter(line.split(' '))).expect("sent");
    eventually("it waits", || figure(&mut client, "blocked_clients") == "1");
    let before = info(&mut client, "eventloop_cycles");
    assert!(reader.recv_within(std::time::Duration::from_secs(1)).expect("a connection").is_none());
    // An idle member wakes about 50 times a second.
    let cycles = info(&mut client, "eventloop_cycles") - before;
    assert!(cycles < 500, "{cycles} cycles");
    says(&mut client, "XADD d 1-0 f v");
    assert_eq!(text(&reader.recv().expect("a reply").items()[0].items()[0]), "d");
}

#[test]
fn replaced_values_have_the_events_of_redis() {
    let Some(redis) = reference("redis-server-8") else { return };
    let cluster = Cluster::start_with(3, &["--notify-keyspace-events", "EAoc"]);
    says(&mut redis.connect(), "CONFIG SET notify-keyspace-events EAoc");
    let [own, right] = [&cluster.nodes[0], &redis].map(|server| {
        let (mut client, mut subscriber, mut events) = (server.connect(), server.connect(), Vec::new());
        says(&mut subscriber, "PSUBSCRIBE __keyevent*");
        for before in ["DEL k", "SET k 1", "SADD k 1"] {
            for line in [
                "SET k 2 EX 100",
                "MSET k 2",
                "INCRBYFLOAT k 1",
                "APPEND k 1",
                "BITOP NOT k text",
                "RENAME text k",
                "COPY set k REPLACE",
                "SUNIONSTORE k set",
            ] {
                for line in
                    ["DEL k", "SET text 1", "SADD set 1", before, line, "SET k last EX 100", "PERSIST k"]
                {
                    says(&mut client, line);
                }
                while events.last().is_none_or(|event: &String| !event.ends_with("persist")) {
                    let message = subscriber.recv().expect("an event");
                    events.extend((text(&message.items()[3]) == "k").then(|| text(&message.items()[2])));
                }
                events.push(format!("after {before} and {line}"));
            }
        }
        events
    });
    assert_eq!(own, right);
}
