//! Requests that must not end a node with a memory limit, with or without `maxmemory`.

use super::{LONG, assert_out_of_memory, await_loaded, capped, capped_cluster, figure};
use crate::harness::cluster::{key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, eventually_within, patiently, raw, text};
use shoal_testkit::Value;
use shoal_testkit::resp::{Client, PATIENCE};
use std::io::{Read, Write};

/// Sends `head`, with a new number for `#` and 100 KB for `@`, until that is refused; returns how often it was not.
fn repeat_until_full(client: &mut Client, head: &[&str]) -> usize {
    let padding = "x".repeat(100_000);
    for number in 0..10_000 {
        let words = head.iter().map(|word| word.replace('#', &number.to_string()).replace('@', &padding));
        let reply = client.call(&Vec::from_iter(words)).expect(head[0]);
        if reply.is_error() {
            assert_out_of_memory(&reply, head[0]);
            return number;
        }
    }
    panic!("{head:?} is never refused");
}

#[test]
fn a_node_without_maxmemory_refuses_writes_at_its_limit_and_starts_again() {
    let mut node = capped(300, &["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"]);
    let client = &mut node.connect();
    // A replay must not check for memory again, and leave this command out.
    assert_eq!(client.line("SETRANGE large 50000000 x").unwrap(), Value::Int(50_000_001));
    let count = repeat_until_full(client, &["SET", "key:#", "@"]);
    assert!(count > 700, "only {count} keys fit");
    // The buffers of the log may have been freed since.
    let (mut memcached, value) = (node.connect_memcached(), "x".repeat(900_000));
    let store = |n| memcached.line(&format!("set item:{n} 0 0 900000\r\n{value}")).unwrap();
    let items =
        (0..100).map(store).position(|reply| reply.starts_with("SERVER_ERROR out of memory")).unwrap();
    assert_eq!(text(&client.line("GET key:0").unwrap()).len(), 100_000);
    (0..200).for_each(|key| assert_eq!(client.line(&format!("DEL key:{key}")).unwrap(), Value::Int(1)));
    // This takes no memory, however large the string is.
    eventually_within(LONG, "it takes writes", || {
        client.line("SETBIT large 400000000 1").unwrap() == Value::Int(0)
    });
    signal(&node, "KILL");
    node.wait(PATIENCE).unwrap();
    let node = node.start_again().unwrap();
    await_loaded(&node);
    assert_eq!(node.connect().line("GETBIT large 400000000").unwrap(), Value::Int(1));
    assert_eq!(node.connect().line("DBSIZE").unwrap(), Value::Int((count + items) as i64 - 199));
}

#[test]
fn what_clients_keep_outside_the_data_is_bounded() {
    for request in [&["SCRIPT", "LOAD", "return '#@'"][..], &["SUBSCRIBE", "#@"], &["WATCH", "#@"]] {
        let node = capped(300, &["--maxmemory", "20mb"]);
        repeat_until_full(&mut node.connect(), request);
        assert_eq!(text(&node.connect().line("PING").unwrap()), "PONG");
    }
    let node = capped(300, &[]);
    let (client, name) = (&mut node.connect(), "x".repeat(3 << 20));
    (0..128).for_each(|n| assert!(client.call(&["AUTH", &format!("{n}{name}"), "no"]).unwrap().is_error()));
    assert!(figure(client, "used_memory") < 20 << 20);
}

#[test]
fn input_that_does_not_fit_is_refused() {
    let node = capped(300, &[]);
    for (head, body) in
        [("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$400000000\r\n", "xxxxxx"), ("*99999999\r\n", "$0\r\n\r\n")]
    {
        let (mut stream, mut reply) = (raw(node.resp_addr()), [0; 5]);
        let (mut sending, part) = (stream.try_clone().unwrap(), body.repeat(100_000));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                [head]
                    .into_iter()
                    .chain([&*part; 600])
                    .try_for_each(|part| sending.write_all(part.as_bytes()))
            });
            stream.read_exact(&mut reply).unwrap();
        });
        assert_eq!(&reply, b"-OOM ");
    }
    // Each of these fits alone.
    let unfinished = [&b"*2\r\n$4\r\nECHO\r\n$7000000\r\n"[..], &vec![b'x'; 6_900_000]].concat();
    let streams: Vec<_> = (0..60).map(|_| raw(node.resp_addr())).collect();
    streams.iter().for_each(|mut stream| _ = stream.write_all(&unfinished));
    eventually("some are closed", || figure(&mut node.connect(), "evicted_clients") > 30);
}

#[test]
fn large_requests_take_turns() {
    let cluster = capped_cluster(&[400; 3], &[LONGEST_LEASE]);
    let value = "x".repeat(2 << 20);
    std::thread::scope(|scope| {
        for (number, node) in cluster.nodes.iter().cycle().take(60).enumerate() {
            let (key, value) = ((number % 6).to_string(), &value);
            scope.spawn(move || assert_eq!(text(&node.connect().call(&["SET", &key, value]).unwrap()), "OK"));
        }
    });
}

#[test]
fn a_copy_that_does_not_fit_is_not_begun() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    let padding = "x".repeat(100_000);
    for number in 0..550 {
        let member = format!("{number}{padding}");
        assert_eq!(client.call(&["SADD", "set", &member]).unwrap(), Value::Int(1));
        assert_eq!(client.call(&["GEOADD", "sorted", "1", "1", &member]).unwrap(), Value::Int(1));
    }
    for line in [
        "COPY set new",
        "SUNIONSTORE new set",
        "SINTERSTORE new set set",
        "SDIFFSTORE new set",
        "SUNION set none",
        "SPOP set 400",
        "SORT set ALPHA LIMIT 0 1",
        "ZUNIONSTORE new 2 set sorted",
        "ZRANGESTORE new sorted 0 -1",
        "GEOSEARCHSTORE new sorted FROMLONLAT 1 1 BYRADIUS 1 km",
    ] {
        assert_out_of_memory(&client.line(line).expect(line), line);
    }
    // These touch little of the values.
    for line in ["ZRANGESTORE new sorted 0 9", "SINTERSTORE new set none", "RENAME set other"] {
        assert!(!client.line(line).unwrap().is_error(), "{line}");
    }
}

/// Each command has room for its own copies, but the log gets those of all commands at once.
#[test]
fn the_values_that_a_transaction_has_stored_count_until_it_ends() {
    for (member_bytes, commands) in [(1 << 20, 40), (20_000, 1500)] {
        let node = capped(400, &["--appendonly", "yes"]);
        let client = &mut node.connect();
        for number in 0..10 {
            let member = number.to_string().repeat(member_bytes);
            assert_eq!(client.call(&["SADD", "set", &member]).unwrap(), Value::Int(1));
        }
        client.line("MULTI").unwrap();
        (0..commands).for_each(|_| drop(client.line("SUNIONSTORE new set none").unwrap()));
        let replies = client.line("EXEC").unwrap();
        assert_eq!(replies.items()[0], Value::Int(10));
        assert_out_of_memory(&replies.items()[commands - 1], "the last command");
        let peak_mb = super::campaign::peak_mb(&node).expect("it runs");
        assert!(peak_mb < 236, "{peak_mb} MB are beyond its memory limit");
    }
}

#[test]
fn a_message_is_not_copied_without_bound() {
    let node = capped(300, &[]);
    let (client, message) = (&mut node.connect(), "x".repeat(10 << 20));
    let mut subscribers: Vec<Client> = (0..40).map(|_| node.connect()).collect();
    subscribers.iter_mut().for_each(|subscriber| _ = subscriber.line("SUBSCRIBE news").unwrap());
    assert_eq!(client.call(&["PUBLISH", "news", &message]).unwrap(), Value::Int(40));
    subscribers.into_iter().for_each(|mut one| assert!(text(&one.recv().unwrap().items()[2]) == message));
    // Each pattern gets a message of its own.
    let mut greedy = node.connect();
    (1..100).for_each(|stars| _ = greedy.call(&["PSUBSCRIBE", &"*".repeat(stars)]).unwrap());
    assert!(client.call(&["PUBLISH", "other", &message]).unwrap().int().is_some());
    assert!(greedy.closes());
}

#[test]
fn a_replica_at_its_limit_gives_up_copies() {
    let cluster = capped_cluster(&[2000, 250], &[LONGEST_LEASE]);
    let (client, key) = (&mut cluster.nodes[0].connect(), key_at(&cluster.nodes[0], "queue"));
    let job = "x".repeat(100_000);
    for len in 1..=3000 {
        assert_eq!(client.call(&["RPUSH", &key, &job]).unwrap(), Value::Int(len));
    }
    assert_eq!(cluster.nodes[1].connect().call(&["LLEN", &key]).unwrap(), Value::Int(3000));
    cluster.await_that("the status tells", || cluster.status().contains("1 with fewer"));
}

#[test]
fn scripts_that_wait_for_other_nodes_take_little_memory() {
    let cluster = capped_cluster(&[400; 2], &[LONGEST_LEASE]);
    let script = "for i = 1, 4 do redis.call('INCR', i) end return 1";
    let mut clients: Vec<Client> = (0..60).map(|_| cluster.nodes[0].connect()).collect();
    clients.iter_mut().for_each(|client| client.send(&["EVAL", script, "0"]).unwrap());
    clients.iter_mut().for_each(|client| assert_eq!(client.recv().unwrap(), Value::Int(1)));
}

#[test]
fn a_touch_does_not_log_the_value_again() {
    let mut node = capped(300, &["--appendonly", "yes"]);
    node.connect().line("SETRANGE item 20000000 x").unwrap();
    let version = node.connect_memcached().line("mg item c").unwrap();
    let (mut stream, mut replies) = (raw(node.memcached_addr()), String::new());
    write!(stream, "{}quit\r\n", "touch item 0\r\ntouch item 9000\r\n".repeat(50)).unwrap();
    stream.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "TOUCHED\r\n".repeat(100));
    signal(&node, "KILL");
    node.wait(PATIENCE).unwrap();
    let node = node.start_again().unwrap();
    eventually("it has its expiry", || node.connect().line("TTL item").unwrap().int() > Some(8000));
    assert_eq!(node.connect_memcached().line("mg item c").unwrap(), version);
}

#[test]
fn a_change_that_could_not_be_undone_for_lack_of_memory_is_refused() {
    let cluster = capped_cluster(&[300; 2], &[LONGEST_LEASE]);
    let (client, job) = (&mut cluster.nodes[0].connect(), "x".repeat(100_000));
    (1..=1000).for_each(|len| assert_eq!(client.call(&["RPUSH", "queue", &job]).unwrap(), Value::Int(len)));
    for script in [
        "return redis.call('LTRIM', KEYS[1], 0, 0)",
        "redis.call('INCR', 'n') return redis.call('LPOP', KEYS[1], 150)",
    ] {
        assert_out_of_memory(&client.call(&["EVAL", script, "1", "queue"]).unwrap(), script);
    }
    assert_eq!(client.line("LLEN queue").unwrap(), Value::Int(1000));
    assert_eq!(text(&client.line("LTRIM queue 0 0").unwrap()), "OK");
}

#[test]
fn an_item_is_deleted_if_there_is_no_memory_to_log_it_as_stale() {
    let node = capped(300, &["--appendonly", "yes"]);
    let (client, memcached) = (&mut node.connect(), &mut node.connect_memcached());
    for (len, reply) in [(1_000_000, "HD X W"), (70_000_000, "EN")] {
        assert_eq!(client.line(&format!("SETRANGE item {len} x")).unwrap(), Value::Int(len + 1));
        assert_eq!(memcached.line("md item I").unwrap().trim_end(), "HD");
        assert_eq!(memcached.line("mg item").unwrap().trim_end(), reply);
    }
}

#[test]
fn short_requests_do_not_overrun_a_small_replica() {
    let cluster = capped_cluster(&[2000, 300], &[LONGEST_LEASE]);
    let (client, key) = (&mut cluster.nodes[0].connect(), key_at(&cluster.nodes[0], "bits"));
    let replica = cluster.nodes[1].resp_addr().to_string();
    let has_figures = |line: &str| line.starts_with(&replica) && !line.trim_end().ends_with('-');
    eventually("the replica has told its memory", || {
        text(&client.line("CLUSTER STATUS").unwrap()).lines().any(has_figures)
    });
    let replies =
        (0..6).map(|n| client.call(&["SETRANGE", &format!("{{{key}}}{n}"), "60000000", "x"]).unwrap());
    let stored = replies.filter(|reply| !reply.is_error()).count();
    assert!((1..=2).contains(&stored), "{stored} values are stored");
    let first = format!("{{{key}}}0");
    assert_eq!(cluster.nodes[1].connect().call(&["STRLEN", &first]).unwrap(), Value::Int(60_000_001));
}

/// A partition must not be sent the whole request.
#[test]
fn a_read_of_many_streams_is_split_among_their_partitions() {
    let cluster = capped_cluster(&[400; 2], &[LONGEST_LEASE]);
    let client = &mut cluster.nodes[0].connect();
    client.line("XADD 7 1 job 1").unwrap();
    let keys = String::from_iter((0..30_000).map(|key| format!(" {key}")));
    let reply = patiently(client, &format!("XREAD STREAMS{keys}{}", " 0".repeat(30_000)));
    assert_eq!(reply, client.line("XREAD STREAMS 7 0").unwrap());
}

#[test]
fn an_element_that_cannot_be_copied_stays_in_its_list() {
    let node = capped(400, &["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"]);
    let client = &mut node.connect();
    assert_eq!(client.call(&["RPUSH", "jobs", "small", &"x".repeat(20 << 20)]).unwrap(), Value::Int(2));
    let filler = "x".repeat(100_000);
    (0..1400).for_each(|n| assert_eq!(text(&client.call(&["SET", &n.to_string(), &filler]).unwrap()), "OK"));
    for line in ["RPOPLPUSH jobs taken", "LMOVE jobs jobs RIGHT LEFT", "BLMOVE jobs taken RIGHT LEFT 0"] {
        assert_out_of_memory(&client.line(line).expect(line), line);
        assert_eq!(client.line("LLEN jobs").unwrap(), Value::Int(2));
    }
    assert_eq!(text(&client.line("LMOVE jobs taken LEFT LEFT").unwrap()), "small");
}

/// A sample of the log's keys meets the large value in some starts, and would overrate the memory that they need.
#[test]
fn a_large_value_among_small_ones_does_not_keep_a_node_from_starting() {
    let mut node = capped(400, &["--appendonly", "yes", "--maxmemory", "30mb"]);
    let client = &mut node.connect();
    (0..63).for_each(|n| assert_eq!(text(&client.line(&format!("SET {{a}}{n} 1")).unwrap()), "OK"));
    assert_eq!(client.line("SETRANGE {a}large 20000000 x").unwrap(), Value::Int(20_000_001));
    for _ in 0..16 {
        signal(&node, "KILL");
        node.wait(PATIENCE).unwrap();
        node = node.start_again().unwrap();
        await_loaded(&node);
        assert_eq!(node.connect().line("DBSIZE").unwrap(), Value::Int(64));
    }
}

mod long {
    use super::*;

    /// A value must count with its full size even if its partition is in use, or if it grows while its readers wait for its lock.
    #[test]
    fn readers_that_have_waited_for_a_large_value_do_not_all_copy_it() {
        let cluster = capped_cluster(
            &[400; 2],
            &[LONGEST_LEASE, "--busy-reply-threshold", "90000", "--region-auto", "no"],
        );
        let [large, own, other] =
            [(0, "large"), (1, "own"), (1, "other")].map(|(at, name)| key_at(&cluster.nodes[at], name));
        let script = "redis.call('DEL', KEYS[1], KEYS[2]) redis.call('EXISTS', KEYS[1]) redis.log(redis.LOG_WARNING, 'holds ' .. KEYS[2]) \
            for i = 1, 1e8 do end \
            for i = 1, 10 do redis.call('SADD', KEYS[1], i .. ('x'):rep(1e3):rep(1e3)) end return 1";
        // On one partition the script holds that. On two nodes it locks its keys.
        for second in [&large, &other] {
            let mut writer = cluster.nodes[0].connect();
            let mut readers = Vec::from_iter((0..60).map(|_| cluster.nodes[1].connect()));
            writer.send(&["EVAL", script, "2", &large, second]).unwrap();
            eventually("the script runs", || cluster.logs().contains(&format!("holds {second}")));
            readers.iter_mut().for_each(|reader| reader.send(&["SINTERCARD", "2", &large, &own]).unwrap());
            for mut client in readers.into_iter().chain([writer]) {
                let reply = client.recv_within(LONG).unwrap().expect("a reply");
                if reply.int().is_none() {
                    assert_out_of_memory(&reply, second);
                }
            }
            for node in &cluster.nodes {
                let peak_mb = crate::limits::campaign::peak_mb(node).expect("it runs");
                assert!(peak_mb <= 400 / 4 * 3 - 64, "{second}: {peak_mb} MB are above the node's limit");
            }
        }
    }

    /// Each of its writes has room, but its commit copies them all, for the replicas and the logs.
    #[test]
    fn a_script_whose_commit_does_not_fit_is_refused() {
        let args =
            [LONGEST_LEASE, "--busy-reply-threshold", "90000", "--region-auto", "no", "--appendonly", "yes"];
        let cluster = capped_cluster(&[400; 3], &args);
        let mut client = cluster.nodes[0].connect();
        let mut write = |name: &str, count: usize| {
            let script = "for i = 1, ARGV[2] do redis.call('SET', ARGV[1] .. i, ARGV[3]) end return 1";
            client.send(&["EVAL", script, "0", name, &count.to_string(), &"x".repeat(1 << 20)]).unwrap();
            client.recv_within(LONG).unwrap().expect("a reply")
        };
        for nth in 0..30 {
            eventually("a small one fits", || write(&format!("old{nth}:"), 5).int() == Some(1));
        }
        assert_out_of_memory(&write("new", 300), "the script");
        for node in &cluster.nodes {
            let peak_mb = crate::limits::campaign::peak_mb(node).expect("it runs");
            assert!(peak_mb <= 400 / 4 * 3 - 64, "{peak_mb} MB are above the node's limit");
        }
    }

    #[test]
    fn a_value_that_cannot_be_returned_is_not_removed() {
        // A script needs a copy even of a long string.
        const SCRIPT: &str = "return redis.pcall(unpack(ARGV))";
        let large = "x".repeat(30 << 20);
        let kinds: [(&[&str], &[&str]); 7] = [
            (&["RPUSH k @"], &["RPOP k", "LPOP k 1", "BRPOP k 1", "BLMPOP 1 1 k LEFT"]),
            (&["SADD k @"], &["SPOP k", "SPOP k 1"]),
            (&["ZADD k 1 @"], &["ZPOPMIN k", "BZPOPMAX k 1"]),
            (&["HSET k f @"], &["HGETEX k PXAT 1 FIELDS 1 f", "HGETDEL k FIELDS 1 f"]),
            (&["SET k @"], &["GETDEL k", "GETSET k v", "SET k v GET", "GETEX k PXAT 1"]),
            (&["JSON.SET k $ [\"@\"]"], &["JSON.ARRPOP k"]),
            (&["XADD k 1 f @", "XGROUP CREATE k g 0"], &["XREADGROUP GROUP g c COUNT 1 NOACK STREAMS k >"]),
        ];
        for (setup, takers) in kinds {
            let node = capped(400, &[]);
            let client = &mut node.connect();
            for line in setup {
                let words = Vec::from_iter(line.split(' ').map(|word| word.replace('@', &large)));
                assert!(!client.call(&words).expect(line).is_error(), "{line}");
            }
            repeat_until_full(client, &["SETRANGE", "filler:#", "100000", "x"]);
            // The second round would find nothing if the first had taken it.
            for line in takers.repeat(2) {
                let head: &[&str] = if setup == ["SET k @"] { &["EVAL", SCRIPT, "0"] } else { &[] };
                let words = Vec::from_iter(head.iter().copied().chain(line.split(' ')));
                assert_out_of_memory(&client.call(&words).expect(line), line);
            }
        }
    }
}
