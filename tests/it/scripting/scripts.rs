//! Scripts and transactions on three nodes do what they do on one, whichever keys they turn out to use.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::text;
use crate::requests::distributed::Talk;
use shoal_testkit::Value;
use shoal_testkit::resp::{Client, encode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a script on thousands of keys may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

fn eval(client: &mut Client, script: &str, rest: &[&str]) -> Value {
    client.send(&[&["EVAL", script], rest].concat()).expect("sent");
    client.recv_within(PATIENCE).expect("a running node").expect("a reply in time")
}

/// Sends all requests at once, and returns the replies as text.
pub fn pipeline<S: AsRef<str>>(client: &mut Client, lines: impl IntoIterator<Item = S>) -> Vec<String> {
    let lines: Vec<String> = lines.into_iter().map(|line| format!("{}\r\n", line.as_ref())).collect();
    let mut replies = Vec::new();
    for some in lines.chunks(1000) {
        client.send_raw(some.concat().as_bytes()).expect("sent");
        replies.extend(some.iter().map(|_| client.recv().expect("a reply").to_string()));
    }
    replies
}

#[test]
fn a_poller_that_first_meets_an_undeclared_key_keeps_its_job() {
    let cluster = Cluster::shared();
    for (turn, node) in cluster.nodes.iter().cycle().take(12).enumerate() {
        let (mut client, job) = (node.connect(), format!("job{turn}"));
        // No node has seen this text.
        let poll = format!(
            "local job = redis.call('zrange', KEYS[1], 0, 0)[1] if not job then return -{turn} end \
             redis.call('zrem', KEYS[1], job) return redis.call('lpush', 'queue:' .. job, job)"
        );
        assert_eq!(eval(&mut client, &poll, &["1", "schedule"]).int(), Some(-(turn as i64)));
        client.line(&format!("ZADD schedule 1 {job}")).expect("a reply");
        // What follows in the pipeline sees the script's work.
        let requests =
            [encode(&["EVAL", &poll, "1", "schedule"]), encode(&["LLEN", &format!("queue:{job}")])];
        client.send_raw(&requests.concat()).expect("sent");
        assert_eq!(
            [(); 2].map(|()| client.recv().expect("a reply").int()),
            [Some(1); 2],
            "{}",
            cluster.logs()
        );
        assert_eq!(client.line("EXISTS schedule").expect("a reply").int(), Some(0));
    }
}

#[test]
fn a_script_ends_at_a_failing_command_whose_reply_it_drops() {
    let cluster = Cluster::shared();
    let mut talk = Talk::new(&cluster);
    for turn in 0..6 {
        talk.check("FLUSHDB", "+OK");
        talk.check(&format!("SET text{turn} x"), "+OK");
        let script = "for i = 1, 9 do redis.call('incr', 'before' .. i) end \
                      redis.pcall('lpush', ARGV[1], 1) redis.call('incr', 'between') redis.call('sadd', ARGV[1], 1) \
                      for i = 1, 9 do redis.call('incr', 'after' .. i) end";
        let reply = eval(&mut talk.clients[turn % 3], script, &["0", &format!("text{turn}")]).to_string();
        assert!(reply.starts_with("-WRONGTYPE") && reply.contains("script:"), "{reply}");
        talk.check("MGET before1 before9 between after1 after9", r#"["1" "1" "1" nil nil]"#);
        talk.check("DBSIZE", ":11");
    }
}

#[test]
fn a_script_may_use_any_number_of_keys() {
    const COUNT: i64 = 3000;
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    // Each key names the next, so none can be fetched ahead.
    pipeline(&mut client, (0..COUNT).map(|i| format!("SET link{i} link{}", i + 1)));
    let walk =
        "local n, key = 0, 'link0' while key do n, key = n + 1, redis.call('getdel', key) end return n - 1";
    assert_eq!(eval(&mut client, walk, &["0"]).int(), Some(COUNT), "{}", cluster.logs());
    let fill = "for i = 1, ARGV[1] do redis.call('set', 'entry' .. i, i) redis.call('sadd', 'tag', i) end";
    assert!(!eval(&mut client, fill, &["0", "20000"]).is_error());
    assert_eq!(client.line("DBSIZE").expect("a reply").int(), Some(20_001));
    let flush = "for _, i in ipairs(redis.call('smembers', 'tag')) do redis.call('unlink', 'entry' .. i) end \
                 return redis.call('dbsize')";
    assert_eq!(eval(&mut client, flush, &["0"]).int(), Some(1));
}

#[test]
fn a_reply_that_differs_from_hundreds_before_it_is_seen() {
    let cluster = Cluster::shared();
    for (node, missing) in cluster.nodes.iter().zip([0, 200, 300]) {
        let mut client = node.connect();
        pipeline(&mut client, (1..=300).filter(|i| *i != missing).map(|i| format!("SET entry{i} x")));
        let script = "local n = 0 for i = 1, 300 do \
                      if redis.call('del', 'entry' .. i) == 1 then n = n + 1 else redis.call('rpush', 'missing', i) end \
                      end return n";
        assert_eq!(eval(&mut client, script, &["0"]).int(), Some(300 - i64::from(missing > 0)));
    }
    let replies = pipeline(&mut cluster.nodes[0].connect(), ["LRANGE missing 0 -1", "DBSIZE"]);
    assert_eq!(replies, [r#"["200" "300"]"#, ":1"]);
}

#[test]
fn commands_on_the_whole_keyspace_are_part_of_scripts_and_transactions() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    for turn in 0..3 {
        pipeline(&mut talk.clients[turn], (0..50).map(|i| format!("SET k{i} {i}")));
        let replies = pipeline(
            &mut talk.clients[turn],
            ["MULTI", "DBSIZE", "FLUSHDB", "SET a 2", "SWAPDB 0 1", "DBSIZE", "EXEC"],
        );
        assert_eq!(replies[6], "[:50 +OK +OK +OK :0]", "{}", cluster.logs());
        let script = "redis.call('swapdb', 0, 1) local a = redis.call('get', 'a') redis.call('set', 'b', 1) \
                      redis.call('flushall') redis.call('set', 'c', a) return redis.call('keys', '*')";
        assert_eq!(eval(&mut talk.clients[turn], script, &["0"]).to_string(), r#"["c"]"#);
        talk.check("MGET a b c", r#"[nil nil "2"]"#);
        // A flush is undone with the rest if the script has to start again.
        let script = "redis.call('incr', 'c') redis.call('flushdb') redis.call('set', 'd', 'x') redis.call('incr', 'd')";
        assert!(eval(&mut talk.clients[turn], script, &["0"]).is_error());
        talk.check("MGET c d", r#"[nil "x"]"#);
        talk.check("FLUSHALL", "+OK");
    }
}

#[test]
fn keys_are_listed_without_their_values() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    pipeline(&mut client, (0..120).map(|i| format!("SETRANGE page{i} 1000000 x")));
    let script = "return {redis.call('dbsize'), #redis.call('keys', 'page*'), #redis.call('scan', 0, 'count', 1000)[2]}";
    assert_eq!(eval(&mut client, script, &["0"]).to_string(), "[:120 :120 :120]", "{}", cluster.logs());
}

#[test]
fn nobody_hears_of_changes_that_were_undone() {
    let cluster = Cluster::start_with(3, &["--notify-keyspace-events", "KA"]);
    let (declared, other) = (key_at(&cluster.nodes[1], "k"), key_at(&cluster.nodes[2], "k"));
    let mut listener = cluster.nodes[0].connect();
    listener.line(&format!("SUBSCRIBE __keyspace@0__:{declared}")).expect("a reply");
    for (turn, node) in cluster.nodes.iter().enumerate() {
        let script = format!("redis.call('rpush', KEYS[1], {turn}) return redis.call('incr', '{other}')");
        let mut client = node.connect();
        assert_eq!(eval(&mut client, &script, &["1", &declared]).int(), Some(turn as i64 + 1));
        client.line(&format!("DEL {declared}")).expect("a reply");
        let events = [(); 2].map(|()| text(&listener.recv().expect("a message").items()[2]));
        assert_eq!(events, ["rpush", "del"], "{}", cluster.logs());
    }
}

#[test]
fn monitors_see_a_script_that_strays_once() {
    let cluster = Cluster::start(3);
    let (mut client, mut monitor) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let keys: Vec<String> = cluster.nodes.iter().map(|node| key_at(node, "k")).collect();
    monitor.line("MONITOR").expect("a reply");
    for (turn, key) in keys.iter().enumerate() {
        eval(&mut client, &format!("return redis.call('get', 'other{turn}')"), &["1", key]);
        for word in [r#""EVAL""#, r#"lua] "get""#] {
            let line = monitor.recv().expect("a line").to_string();
            assert!(line.contains(word), "{word}: {line}");
        }
    }
}

#[test]
fn a_blocked_client_gets_what_a_script_pushes_to_an_undeclared_key() {
    let cluster = Cluster::shared();
    for (turn, node) in cluster.nodes.iter().enumerate() {
        let mut worker = cluster.nodes[(turn + 1) % 3].connect();
        worker.send(&["BLPOP", "low", "high", "mail", "0"]).expect("sent");
        let script = "redis.call('hset', 'job', 'state', ARGV[1]) redis.call('rpush', 'high', 'job')";
        assert!(!eval(&mut node.connect(), script, &["0", &turn.to_string()]).is_error());
        assert_eq!(worker.recv().expect("a job").to_string(), r#"["high" "job"]"#);
        assert_eq!(text(&worker.line("HGET job state").expect("a reply")), turn.to_string());
    }
}

mod long {
    use super::*;

    /// They take their keys in opposite orders, and hold them nearly all the time.
    #[test]
    fn scripts_that_want_each_others_keys_starve_nobody() {
        const RUNS: i64 = 150;
        let cluster = Cluster::start(3);
        let keys: Vec<String> = cluster.nodes.iter().map(|node| key_at(node, "hot")).collect();
        let script =
            "for i = 1, 3 do local n = redis.call('get', ARGV[i]) or 0 redis.call('set', ARGV[i], n + 1) end";
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let scripts: Vec<_> = (0..6)
                .map(|number| {
                    let (mut client, keys) = (cluster.nodes[number % 3].connect(), &keys);
                    let mut order: Vec<&str> = keys.iter().map(String::as_str).collect();
                    order.rotate_left(number / 2);
                    if number % 2 == 1 {
                        order.reverse();
                    }
                    order.insert(0, "0");
                    scope.spawn(move || (0..RUNS).all(|_| !eval(&mut client, script, &order).is_error()))
                })
                .collect();
            for line in [format!("GET {}", keys[1]), "DBSIZE".into(), "KEYS *".into()] {
                let (mut client, is_over) = (cluster.nodes[0].connect(), &is_over);
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        assert!(!client.line(&line).expect("a reply in time").is_error());
                    }
                });
            }
            let all: Vec<_> = scripts.into_iter().map(|script| script.join()).collect();
            is_over.store(true, Ordering::Relaxed);
            assert!(all.iter().all(|ended| matches!(ended, Ok(true))), "{}", cluster.logs());
        });
        for key in &keys {
            assert_eq!(
                text(&cluster.nodes[0].connect().line(&format!("GET {key}")).expect("a reply")),
                (6 * RUNS).to_string()
            );
        }
    }

    #[test]
    fn a_pipeline_that_stores_and_queues_keeps_each_job_ahead_of_its_entry() {
        const JOBS: usize = 3000;
        let cluster = Cluster::start(3);
        for (turn, node) in cluster.nodes.iter().enumerate() {
            let (mut producer, mut worker) = (node.connect(), cluster.nodes[(turn + 1) % 3].connect());
            std::thread::scope(|scope| {
                scope.spawn(move || {
                    for n in 0..JOBS {
                        let job = text(&worker.line("BLPOP queue 0").expect("a job").items()[1]);
                        assert_eq!(job, format!("job{turn}:{n}"));
                        assert_eq!(
                            worker.line(&format!("DEL {job}")).expect("a reply").int(),
                            Some(1),
                            "{job}"
                        );
                    }
                });
                let lines = (0..JOBS).flat_map(|n| {
                    let job = format!("job{turn}:{n}");
                    [
                        format!("SET {job} x"),
                        format!("RPUSH queue {job}"),
                        format!("RPUSH log{turn} {n}"),
                        format!("LLEN log{turn}"),
                    ]
                });
                for (n, replies) in pipeline(&mut producer, lines).chunks(4).enumerate() {
                    assert_eq!(
                        [&replies[0], &replies[2], &replies[3]],
                        ["+OK", &format!(":{}", n + 1), &format!(":{}", n + 1)]
                    );
                }
            });
        }
    }
}
