//! Tests of commands that do not fit into a transcript, because they take long or their replies need closer
//! inspection.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::harness;

#[test]
fn the_sketches_test_themselves() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    client.send(&["PFSELFTEST"]).expect("sent");
    let reply = client.recv_within(Duration::from_secs(60)).expect("a running node");
    assert_eq!(reply, Some(Value::Simple(b"OK".to_vec())));
}

/// RESTORE accepts the result of DUMP for every type, small and large, with its TTL.
#[test]
fn dumped_values_can_be_restored() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let long = "x".repeat(10_000);
    let numbers: Vec<String> = (0..1000).map(|i| i.to_string()).collect();
    let pairs: Vec<String> = (0..1000).flat_map(|i| [i.to_string(), format!("m{i}")]).collect();
    let fill =
        |command: &str, key: &str, rest: &[String]| [&[command.to_string(), key.to_string()], rest].concat();
    let owned = |words: &[&str]| words.iter().map(|w| w.to_string()).collect::<Vec<_>>();
    let writes = [
        owned(&["SET", "string", "value"]),
        owned(&["SET", "number", "-12345"]),
        owned(&["SET", "long", &long]),
        owned(&["RPUSH", "list", "a", "1", ""]),
        fill("RPUSH", "longlist", &numbers),
        owned(&["SADD", "ints", "1", "2", "3"]),
        owned(&["SADD", "words", "a", "b"]),
        fill("SADD", "longset", &pairs),
        owned(&["HSET", "hash", "f", "v"]),
        fill("HSET", "longhash", &pairs),
        owned(&["ZADD", "zset", "1.5", "a", "-inf", "b"]),
        fill("ZADD", "longzset", &pairs),
        owned(&["XADD", "stream", "1-1", "f", "v"]),
        owned(&["PFADD", "sketch", "a", "b"]),
    ];
    for write in &writes {
        let reply = client.call(write).expect("a reply");
        assert!(!reply.is_error(), "{reply} to {write:?}");
        let key = &write[1];
        let dump = client.call(&["DUMP", key]).expect("a reply");
        let payload = dump.text().expect("a payload");
        let restore: [&[u8]; 4] = [b"RESTORE", b"copy", b"100000", payload];
        assert_eq!(client.call(&restore).expect("a reply").to_string(), "+OK", "{key}");
        let again = client.call(&["DUMP", "copy"]).expect("a reply");
        // Hash tables may be written in a different order; everything else is the same byte for byte.
        if !matches!(key.as_str(), "longset" | "longhash") {
            assert_eq!(again, dump, "{key}");
        }
        let same = |client: &mut shoal_testkit::resp::Client, command: &str| {
            let call = |client: &mut shoal_testkit::resp::Client, key: &str| {
                client.call(&[command, key]).expect("a reply")
            };
            assert_eq!(call(client, key), call(client, "copy"), "{command} {key}");
        };
        same(&mut client, "TYPE");
        let ttl = client.call(&["PTTL", "copy"]).expect("a reply").int().unwrap_or_default();
        assert!((90_000..=100_000).contains(&ttl), "{ttl}");
        assert_eq!(client.call(&["DEL", "copy"]).expect("a reply"), Value::Int(1));
    }
}

/// If a library already exists, the errors of RESTORE and LOAD quote its name differently.
#[test]
fn functions_can_be_dumped_and_restored() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let mut say = |words: &[&[u8]]| client.call(words).expect("a reply");
    let library: &[u8] = b"#!lua name='one'\nredis.register_function('f', function() return 1 end)";
    assert_eq!(say(&[b"FUNCTION", b"LOAD", library]).to_string(), "\"one\"");
    let dump = say(&[b"FUNCTION", b"DUMP"]);
    let payload = dump.text().expect("a payload");
    assert_eq!(say(&[b"FUNCTION", b"RESTORE", payload]).to_string(), "-ERR Library one already exists");
    let again = say(&[b"FUNCTION", b"LOAD", library]);
    assert_eq!(again.to_string(), "-ERR Library 'one' already exists");
    assert_eq!(say(&[b"FUNCTION", b"RESTORE", payload, b"REPLACE"]).to_string(), "+OK");
    assert_eq!(say(&[b"FCALL", b"f", b"0"]).to_string(), ":1");
}

/// A script has few Lua instructions between slow commands, so counting those is not enough to check the time. Other
/// clients must get BUSY, and be able to kill it.
#[test]
fn a_script_that_only_runs_commands_can_be_ended() {
    let node = harness::node(&["--busy-reply-threshold", "50"]);
    let mut client = node.connect();
    let elements: Vec<String> = (0..50_000).map(|i| format!("element {i}")).collect();
    let push = [vec!["RPUSH".to_string(), "l".to_string()], elements].concat();
    assert_eq!(client.call(&push).expect("a reply").to_string(), ":50000");
    let mut runner = node.connect();
    let script = "while true do pcall(redis.call, 'LRANGE', KEYS[1], 0, -1) end";
    runner.send(&["EVAL", script, "1", "l"]).expect("sent");
    let until = Instant::now() + Duration::from_secs(60);
    while !client.line("PING").expect("a reply").to_string().starts_with("-BUSY") {
        assert!(Instant::now() < until, "nobody hears that a script runs");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(client.line("SCRIPT KILL").expect("a reply").to_string(), "+OK");
    let ended = runner.recv_within(Duration::from_secs(60)).expect("a running node").expect("a reply");
    assert!(ended.to_string().starts_with("-ERR Script killed by user with SCRIPT KILL."), "{ended}");
    assert_eq!(client.line("PING").expect("a reply").to_string(), "+PONG");
}

/// A result with the maximum nesting depth must not overflow the stack.
#[test]
fn scripts_may_return_deeply_nested_values() {
    let node = harness::node(&[]);
    let mut stream = TcpStream::connect(node.resp_addr()).expect("a running node");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a TCP socket");
    stream.write_all(b"EVAL \"local a = {}; a[1] = a; return a\" 0\r\n").expect("sent");
    let mut line = String::new();
    let mut reply = BufReader::new(&stream);
    while line.is_empty() || line.starts_with('*') {
        line.clear();
        reply.read_line(&mut line).expect("a reply");
    }
    assert_eq!(line, "-ERR reached lua stack limit\r\n");
    assert_eq!(node.connect().line("PING").expect("a reply").to_string(), "+PONG");
}

/// The invalidation messages for an evicted key may take more memory than the key. Evicting for them would remove all keys.
#[test]
fn telling_of_evicted_keys_evicts_no_more() {
    let node = harness::node(&["--maxmemory-policy", "allkeys-lru"]);
    let mut caching: Vec<_> = (0..10).map(|_| node.connect()).collect();
    for client in &mut caching {
        client.line("HELLO 3").expect("a reply");
        assert_eq!(client.line("CLIENT TRACKING ON").expect("a reply").to_string(), "+OK");
    }
    let mut client = node.connect();
    for at in 0..300 {
        let key = format!("{at}{}", "x".repeat(1000));
        assert_eq!(client.call(&["SET", &key, "v"]).expect("a reply").to_string(), "+OK");
        for client in &mut caching {
            assert_eq!(client.call(&["GET", &key]).expect("a reply").to_string(), "\"v\"");
        }
    }
    let info = client.line("INFO memory").expect("a reply");
    let info = String::from_utf8_lossy(info.text().expect("text")).into_owned();
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).expect("a figure");
    let limit = used.parse::<u64>().expect("a number") - 40_000;
    let set = client.call(&["CONFIG", "SET", "maxmemory", &limit.to_string()]).expect("a reply");
    assert_eq!(set.to_string(), "+OK");
    client.line("PING").expect("a reply");
    client.line("CONFIG SET maxmemory 0").expect("a reply");
    let left = client.line("DBSIZE").expect("a reply");
    assert!(matches!(left, Value::Int(100..=300)), "{left} keys are left");
}

/// Popping an element counts as one change, even if the list is removed; and clients that wait for a list are
/// not woken by the deletion of a stream.
#[test]
fn changes_by_blocked_clients_are_counted() {
    let node = harness::node(&[]);
    let (mut client, mut waiting, mut reading) = (node.connect(), node.connect(), node.connect());
    let mut figure = |section: &str, name: &str| {
        let info = client.call(&["INFO", section]).expect("a reply");
        let text = String::from_utf8_lossy(info.text().expect("a text")).into_owned();
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))?.parse::<u64>().ok());
        line.expect("a number")
    };
    let mut writer = node.connect();
    let before = figure("persistence", "rdb_changes_since_last_save");
    waiting.send(&["BLPOP", "k", "0"]).expect("sent");
    let began = Instant::now();
    while figure("clients", "total_blocking_keys") == 0 {
        assert!(began.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(figure("clients", "total_blocking_keys_on_nokey"), 0);
    writer.call(&["XGROUP", "CREATE", "stream", "g", "$", "MKSTREAM"]).expect("a reply");
    reading.send(&["XREADGROUP", "GROUP", "g", "c", "BLOCK", "0", "STREAMS", "stream", ">"]).expect("sent");
    while figure("clients", "total_blocking_keys") == 1 {
        assert!(began.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(figure("clients", "total_blocking_keys_on_nokey"), 1);
    writer.call(&["DEL", "stream"]).expect("a reply");
    assert!(reading.recv_within(Duration::from_secs(60)).expect("a reply").is_some());
    assert_eq!(figure("clients", "total_blocking_keys_on_nokey"), 0);
    let made = figure("persistence", "rdb_changes_since_last_save");
    assert!(made > before);
    writer.call(&["LPUSH", "k", "a"]).expect("a reply");
    assert!(waiting.recv_within(Duration::from_secs(60)).expect("a reply").is_some());
    assert_eq!(figure("persistence", "rdb_changes_since_last_save"), made + 2);
    writer.call(&["LPUSH", "k", "a"]).expect("a reply");
    writer.call(&["LMOVE", "k", "l", "LEFT", "LEFT"]).expect("a reply");
    assert_eq!(figure("persistence", "rdb_changes_since_last_save"), made + 4);
}

/// A client delayed by CLIENT PAUSE must count as blocked as soon as the pause is over, even if it has not resumed yet.
#[test]
fn client_blocked_after_a_pause_can_be_unblocked_at_once() {
    let node = harness::node(&[]);
    let mut admin = node.connect();
    for _ in 0..20 {
        let mut held = [node.connect(), node.connect()];
        let ids: Vec<i64> = held
            .iter_mut()
            .map(|client| client.line("CLIENT ID").expect("a reply").int().expect("an id"))
            .collect();
        admin.line("CLIENT PAUSE 100000 WRITE").expect("a reply");
        held.iter_mut().for_each(|client| client.send(&["BLPOP", "nothing", "0"]).expect("sent"));
        harness::eventually("both are held", || {
            let info = admin.line("INFO clients").expect("a reply").to_string();
            info.contains("blocked_clients:2")
        });
        assert_eq!(admin.line(&format!("CLIENT UNBLOCK {}", ids[0])).expect("a reply").int(), Some(0));
        admin.line("CLIENT UNPAUSE").expect("a reply");
        for id in &ids {
            assert_eq!(admin.line(&format!("CLIENT UNBLOCK {id}")).expect("a reply").int(), Some(1));
        }
        for client in &mut held {
            assert!(client.recv_within(Duration::from_secs(10)).expect("a running node").is_some());
        }
    }
}

/// CLIENT UNBLOCK waits until all paused requests have continued, but must not wait for itself.
#[test]
fn an_unblocking_client_may_be_paused_itself() {
    let node = harness::node(&[]);
    let mut clients = [node.connect(), node.connect()];
    assert_eq!(clients[0].line("CLIENT PAUSE 100 ALL").expect("a reply").to_string(), "+OK");
    clients.iter_mut().for_each(|client| client.send(&["CLIENT", "UNBLOCK", "0"]).expect("sent"));
    for client in &mut clients {
        let reply = client.recv_within(Duration::from_secs(10)).expect("a running node");
        assert_eq!(reply.and_then(|reply| reply.int()), Some(0));
    }
}

/// A wait that CLIENT UNBLOCK ends with an error has begun, so it does not count as rejected.
#[test]
fn a_wait_that_ends_with_an_error_has_failed() {
    let node = harness::node(&[]);
    let (mut admin, mut waiting) = (node.connect(), node.connect());
    let id = waiting.line("CLIENT ID").expect("a reply");
    waiting.send(&["BLPOP", "nothing", "0"]).expect("sent");
    let unblock = format!("CLIENT UNBLOCK {} ERROR", id.int().expect("an id"));
    harness::eventually("it waits", || admin.line(&unblock).expect("a reply").int() == Some(1));
    assert!(waiting.recv().expect("a reply").is_error());
    let stats = admin.line("INFO commandstats").expect("a reply").to_string();
    let (_, line) = stats.split_once("cmdstat_blpop:").expect("a line");
    assert!(line.contains("rejected_calls=0,failed_calls=1"), "{line}");
}

/// An administrator may allow strings longer than the memory. A short request must not end the process then.
#[test]
fn a_string_longer_than_the_memory_is_refused() {
    let node = harness::node(&["--proto-max-bulk-len", "1000000000000000000"]);
    let mut client = node.connect();
    for request in [
        "SETRANGE k 900000000000000000 x",
        "SETBIT k 4000000000000000000 1",
        "BITFIELD k SET u8 4000000000000000000 1",
        "DEBUG POPULATE 1 k 900000000000000000",
    ] {
        let reply = client.line(request).expect("a running node");
        let refusal = "ERR Insufficient memory, failed allocating the string";
        assert_eq!(reply.text(), Some(refusal.as_bytes()), "{request}");
    }
    for key in ["a", "b"] {
        client.line(&format!("SETRANGE {key} 20000000 x")).expect("a reply");
    }
    let reply = client.line("LCS a b").expect("a running node").to_string();
    assert!(reply.starts_with("-ERR Insufficient memory"), "{reply}");
}

/// DEBUG RELOAD restores values as a restart would: a list that has become short again is a single listpack.
#[test]
fn a_reload_reads_all_values_anew() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let mut says = |line: &str| client.line(line).expect("a reply").to_string();
    says("CONFIG SET list-max-listpack-size 3");
    says("RPUSH list a b c d");
    says("RPOP list");
    says("HSET hash f v g w");
    says("HPEXPIRE hash 100000 FIELDS 1 f");
    says("PEXPIRE hash 200000");
    says("SET past v PX 1");
    assert_eq!(says("OBJECT ENCODING list"), "\"quicklist\"");
    let digest = says("DEBUG DIGEST-VALUE list hash");
    assert_eq!(says("DEBUG RELOAD"), "+OK");
    assert_eq!(says("OBJECT ENCODING list"), "\"listpack\"");
    assert_eq!(says("DEBUG DIGEST-VALUE list hash"), digest);
    assert_eq!(says("INFO keyspace").matches("keys_with_volatile_items=1").count(), 1);
    assert_eq!(says("DEBUG RELOAD NOFLUSH"), "-ERR Error trying to load the RDB dump, check server logs.");
    assert_eq!(says("DEBUG RELOAD NOFLUSH MERGE"), "+OK");
}

/// FLUSHALL must also remove the tracking data of connections that no longer track, or it would be counted for ever.
#[test]
fn a_flush_forgets_what_was_remembered_for_those_who_are_gone() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let mut says = |line: &str| client.line(line).expect("a reply").to_string();
    says("HELLO 3");
    says("CLIENT TRACKING ON");
    says("GET k");
    says("CLIENT TRACKING OFF");
    says("FLUSHALL");
    assert!(says("INFO stats").contains("tracking_total_keys:0"));
}

/// INFO counts them although the number of scripts stays the same, and CONFIG RESETSTAT resets the count.
#[test]
fn scripts_that_make_room_are_counted() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    for number in 0..503 {
        client.line(&format!("EVAL 'return {number}' 0")).expect("a reply");
    }
    let evicted = |client: &mut Client| {
        let info = client.line("INFO stats").expect("a reply").to_string();
        let (_, rest) = info.split_once("evicted_scripts:").expect("a line");
        rest.chars().take_while(char::is_ascii_digit).collect::<String>()
    };
    assert_eq!(evicted(&mut client), "3");
    client.line("CONFIG RESETSTAT").expect("a reply");
    assert_eq!(evicted(&mut client), "0");
}

/// INFO reports how workers spend their time.
#[test]
fn rounds_of_workers_are_counted() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let mut figure = |section: &str, name: &str| -> f64 {
        let info = client.line(&format!("INFO {section}")).expect("a reply");
        let info = String::from_utf8_lossy(info.text().expect("text")).into_owned();
        let line = info.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))).expect("there");
        line.parse().expect("a number")
    };
    harness::eventually("there are rounds", || figure("stats", "eventloop_cycles") > 0.0);
    let before = figure("stats", "eventloop_cycles");
    harness::eventually("there are more", || figure("stats", "eventloop_cycles") > before);
    assert!(figure("stats", "eventloop_duration_sum") > 0.0);
    assert!(figure("cpu", "used_active_time_main_thread") > 0.0);
    assert!(figure("debug", "eventloop_cmd_per_cycle_max") >= 1.0);
    harness::eventually("housekeeping is done", || figure("debug", "eventloop_duration_cron_sum") > 0.0);
}

/// For a script that only reads, the keys that it has read are tracked, and not all that it declares.
#[test]
fn read_only_scripts_track_only_the_keys_they_read() {
    let node = harness::node(&[]);
    let (mut client, mut other) = (node.connect(), node.connect());
    client.line("HELLO 3").expect("a reply");
    client.line("CLIENT TRACKING ON").expect("a reply");
    client.call(&["EVAL_RO", "return redis.call('get', KEYS[2])", "2", "k1", "k2"]).expect("a reply");
    other.line("MSET k1 v k2 v").expect("a reply");
    client.send(&["PING"]).expect("sent");
    let mut heard =
        || client.recv_within(Duration::from_secs(10)).expect("a running node").expect("in time").to_string();
    assert_eq!(heard(), ">[\"invalidate\" [\"k2\"]]");
    assert_eq!(heard(), "+PONG");
}

/// Memory use stays below `maxmemory`, except for what a single request needs. That includes eviction candidates with
/// long names, memory that a thread has not reported yet, and the expiry records of each partition.
#[test]
fn memory_stays_under_its_limit() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let mut rng = fastrand::Rng::with_seed(1);
    for policy in ["allkeys-lru", "volatile-ttl", "allkeys-random"] {
        let used = |client: &mut shoal_testkit::resp::Client| -> usize {
            let info = client.line("INFO memory").expect("a reply");
            let info = String::from_utf8_lossy(info.text().expect("text")).into_owned();
            let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).expect("told");
            used.parse().expect("a number")
        };
        client.line("CONFIG SET maxmemory 0").expect("a reply");
        client.line("FLUSHALL").expect("a reply");
        let limit = used(&mut client) + 100 * 1024;
        client
            .call(&["CONFIG", "SET", "maxmemory", &limit.to_string(), "maxmemory-policy", policy])
            .expect("a reply");
        for n in 0..1500 {
            let key = format!("{n}{}", "x".repeat(rng.usize(..256)));
            assert_eq!(client.call(&["SETEX", &key, "10000", "x"]).expect("a reply").to_string(), "+OK");
            if n % 50 == 0 {
                let used = used(&mut client);
                assert!(used < limit + 4096, "{policy}: {used} of {limit} bytes after {n} keys");
            }
        }
    }
}

/// Time stands still while a script runs, but a script that waits for a moment must still end.
#[test]
fn a_script_may_wait_for_a_moment() {
    let node = harness::node(&["--busy-reply-threshold", "50"]);
    let script = "
        local function now() local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000 end
        local begun = now()
        while now() < begun + 100 do end
        return 'ended'";
    let mut client = node.connect();
    let reply = client.call(&["EVAL", script, "0"]).expect("a reply");
    assert_eq!(reply.to_string(), "\"ended\"");

    // A limit so short that every script exceeds it does not move the time.
    client.line("CONFIG SET busy-reply-threshold 1").expect("a reply");
    client.line("DEBUG SET-DISABLE-DENY-SCRIPTS 1").expect("a reply");
    let script = "
        local before = redis.call('TIME')
        redis.call('DEBUG', 'SLEEP', '0.02')
        local after = redis.call('TIME')
        return before[1] == after[1] and before[2] == after[2] and 'still'";
    let reply = client.call(&["EVAL", script, "0"]).expect("a reply");
    assert_eq!(reply.to_string(), "\"still\"");
}

/// Some configurations for `redis-server` use `rename-command` to restrict commands, and a node must start with them.
#[test]
fn commands_may_have_other_names_or_none() {
    let node = harness::node(&[
        "--rename-command",
        "FLUSHALL",
        "",
        "--rename-command",
        "CONFIG",
        "Settings",
        "--appendonly",
        "no",
    ]);
    let mut client = node.connect();
    let mut check = |line: &str, expected: &str| {
        let reply = client.line(line).expect("a reply").to_string();
        assert!(reply.starts_with(expected), "{line}: {reply}");
    };
    check("SET k v", "+OK");
    check("FLUSHALL", "-ERR unknown command 'FLUSHALL'");
    check("CONFIG GET port", "-ERR unknown command 'CONFIG'");
    check("settings GET appendonly", "[\"appendonly\" \"no\"]");
    check("EVAL \"return redis.call('flushall')\" 0", "-ERR Unknown command called from script");
    check("MULTI", "+OK");
    check("SETTINGS GET appendonly", "+QUEUED");
    check("EXEC", "[[\"appendonly\" \"no\"]]");
    check("GET k", "\"v\"");
    for wrong in [["NOSUCH", "x"], ["GET", "set"]] {
        let args = [
            "--port",
            "0",
            "--memcached-port",
            "0",
            "--unixsocket",
            "/nowhere",
            "--rename-command",
            wrong[0],
            wrong[1],
        ];
        let ended =
            std::process::Command::new(env!("CARGO_BIN_EXE_shoal")).args(args).output().expect("it runs");
        assert!(String::from_utf8_lossy(&ended.stderr).contains("rename-command: there is"), "{ended:?}");
    }
}
