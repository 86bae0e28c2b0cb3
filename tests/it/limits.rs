//! No request ends a node, and neither scripts nor unread replies make it evict keys.

mod campaign;
mod clients;
mod crowds;
mod followers;
mod pipelines;
mod process;
mod replies;
mod requests;
mod sources;

use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{await_loaded, campaign_binary, eventually, node, patiently, raw, text};
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, Value};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::time::Duration;

/// How long work on hundreds of megabytes may take.
const LONG: Duration = Duration::from_secs(90);

/// Starts a node without persistence, unless `args` ask for it, to which the system refuses more than `megabytes` of memory.
pub(crate) fn capped(megabytes: u64, args: &[&str]) -> Server {
    let [port, memcached, bus] = [(); 3].map(|()| free_port().unwrap());
    let mut command = std::process::Command::new(campaign_binary());
    command.args(["--bind", "127.0.0.1", "--workers", "2", "--port", &port.to_string()]);
    command.args(["--save", ""]).args(args);
    command.args(["--memcached-port", &memcached.to_string(), "--cluster-port", &bus.to_string()]);
    let limit = libc::rlimit { rlim_cur: megabytes << 20, rlim_max: megabytes << 20 };
    // SAFETY: each closure makes one system call, which reads at most `limit`.
    unsafe {
        // Panics and failed allocations then show in the log.
        command.pre_exec(|| if libc::dup2(1, 2) < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) });
        command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_DATA, &limit) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
    let local = |port| Some(SocketAddr::from(([127, 0, 0, 1], port)));
    let node = Server::other(command, local(port), local(memcached)).unwrap();
    // Even an empty node is loading until its log is open.
    if args.contains(&"--appendonly") {
        await_loaded(&node);
    }
    node
}

/// Starts a node for each of these limits, in one cluster if they are several.
fn capped_cluster(megabytes: &[u64], args: &[&str]) -> Cluster {
    let mut cluster = Cluster { nodes: vec![capped(megabytes[0], args)] };
    let seed = cluster.nodes[0].resp_addr().to_string();
    cluster
        .nodes
        .extend(megabytes[1..].iter().map(|limit| capped(*limit, &[args, &["--join", &seed]].concat())));
    if megabytes.len() > 1 {
        cluster.settle(megabytes.len());
    }
    cluster
}

fn figure(client: &mut Client, name: &str) -> usize {
    let info = text(&client.line("INFO everything").unwrap());
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

fn assert_out_of_memory(reply: &Value, what: &str) {
    assert!(reply.is_error() && text(reply).contains("OOM "), "{what}: {:.200}", reply.to_string());
}

fn repeated<'a>(head: &[&'a str], tail: &[&'a str], times: usize) -> Vec<&'a str> {
    [head, &tail.repeat(times)].concat()
}

#[test]
fn a_script_that_allocates_without_end_gets_an_error() {
    let node = capped(300, &["--maxmemory", "20mb", "--maxmemory-policy", "allkeys-lru"]);
    let client = &mut node.connect();
    client.call(&["SET", "kept", &"x".repeat(1 << 20)]).unwrap();
    let start = "local s, t = ('x'):rep(2^20), {} for i = 1, 4000 do t[i] = s end";
    for runaway in [
        "for i = 1, 1e9 do t[i] = i .. s end",
        "for i = 1, 1e9 do t[i] = {} end",
        "while true do s = s .. s end",
        "while true do pcall(function() t[#t + 1] = #t .. s end) end",
        "coroutine.wrap(function() collectgarbage('stop') for i = 1, 1e9 do t[i] = i .. s end end)()",
        "s:rep(1e6)",
        "table.concat(t)",
        "s:gsub('.', s)",
        "cjson.encode(t)",
        "cjson.decode('[' .. ('[],'):rep(2e6) .. '1]')",
        "cmsgpack.pack(t)",
        "cmsgpack.unpack('\\221\\255\\255\\255\\255' .. ('\\144'):rep(5e6))",
        "struct.pack(('s'):rep(4000), unpack(t))",
        "loadstring(('do local function f() ' .. ('f = function() end '):rep(1000) .. 'end end '):rep(500))",
        "redis.log(redis.LOG_DEBUG, unpack(t))",
        "redis.call('RPUSH', 'list', unpack(t))",
        "for i = 1, 1e9 do t[i] = redis.call('GET', 'kept') .. i end",
        "for i = 1, #t do t[i] = 'kept' end redis.call('MGET', unpack(t))",
        "return t",
    ] {
        let reply = client.call(&["EVAL", &format!("{start} {runaway}"), "0"]).expect(runaway);
        assert_out_of_memory(&reply, runaway);
        assert!(figure(client, "used_memory") < 20 << 20, "{runaway}: the memory is not freed");
    }
    let library = "#!lua name=l\nlocal s = 'x' while true do s = s .. s end";
    assert_out_of_memory(&client.call(&["FUNCTION", "LOAD", library]).unwrap(), library);
    // Garbage does not count, even if Lua would not collect it.
    let wasteful = format!("{start} collectgarbage('stop') for i = 1, 300 do local _ = i .. s end return 1");
    assert_eq!(client.call(&["EVAL", &wasteful, "0"]).unwrap(), Value::Int(1));
    assert_eq!(figure(client, "evicted_keys"), 0);
}

#[test]
fn what_functions_keep_between_calls_is_limited() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    let library = "#!lua name=l\nlocal t = {} \
                   redis.register_function('f', function() t[#t + 1] = #t .. ('x'):rep(2^20) end)";
    client.call(&["FUNCTION", "LOAD", library]).unwrap();
    let refusal = (0..200).map(|_| client.line("FCALL f 0").unwrap()).find(Value::is_error);
    assert_out_of_memory(&refusal.expect("a call is refused"), library);
}

#[test]
fn a_request_that_writes_without_end_gets_an_error() {
    let node = capped(300, &["--maxmemory", "20mb"]);
    let client = &mut node.connect();
    let script = "local s = ('x'):rep(2^20) for i = 1, 1e9 do redis.pcall('SET', i, s) end";
    assert_out_of_memory(&client.call(&["EVAL", script, "0"]).unwrap(), script);
    client.line("FLUSHALL SYNC").unwrap();
    eventually("the memory is freed", || figure(client, "used_memory") < 10 << 20);
    client.line("MULTI").unwrap();
    (0..100).for_each(|key| _ = client.line(&format!("SETRANGE {key} 5000000 x")).unwrap());
    assert_out_of_memory(&client.line("EXEC").unwrap().items()[99], "EXEC");
    client.line("FLUSHALL SYNC").unwrap();
    eventually("the memory is freed", || figure(client, "used_memory") < 10 << 20);
    client.line("SETRANGE weight:x 1000000 x").unwrap();
    client.call(&repeated(&["RPUSH", "list"], &["x"], 1000)).unwrap();
    for line in ["SORT list BY weight:* ALPHA", "SORT list BY nosort GET weight:* STORE other"] {
        assert_out_of_memory(&client.line(line).unwrap(), line);
    }
    for line in ["SETRANGE k 500000000 x", "SETBIT k 4000000000 1"] {
        assert!(client.line(line).unwrap().is_error(), "{line}");
    }
}

/// Asks `client` for replies of a gigabyte about keys with the hash tag `tag`.
fn ask_for_too_much(client: &mut Client, tag: &str) {
    let value = "x".repeat(100_000);
    let [set, hash, sorted, list, stream] = ["s", "h", "z", "l", "x"].map(|name| format!("{{{tag}}}{name}"));
    client.call(&["SADD", &set, &value]).unwrap();
    client.call(&["HSET", &hash, "f", &value]).unwrap();
    client.call(&["ZADD", &sorted, "1", &value]).unwrap();
    client.call(&["XADD", &stream, "*", "f", &value]).unwrap();
    client.call(&repeated(&["RPUSH", &list], &["h"], 10_000)).unwrap();
    let pattern = format!("{{{tag}}}*->f");
    let script = "return redis.call('SRANDMEMBER', KEYS[1], -10000)";
    for request in [
        vec!["SRANDMEMBER", &set, "-10000"],
        vec!["HRANDFIELD", &hash, "-10000", "WITHVALUES"],
        vec!["ZRANDMEMBER", &sorted, "-10000"],
        repeated(&["HMGET", &hash], &["f"], 10_000),
        vec!["SORT", &list, "BY", "nosort", "GET", &pattern],
        [repeated(&["XREAD", "STREAMS"], &[&stream], 10_000), vec!["0"; 10_000]].concat(),
        vec!["EVAL", script, "1", &set],
    ] {
        assert_out_of_memory(&client.call(&request).expect(request[0]), request[0]);
    }
}

#[test]
fn a_reply_larger_than_memory_becomes_an_error() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    ask_for_too_much(client, "t");
    // Each of these replies fits, but not all of them.
    let mut stream = raw(node.resp_addr());
    write!(stream, "MULTI\r\n{}SET last 1\r\nEXEC\r\nQUIT\r\n", "SRANDMEMBER {t}s -200\r\n".repeat(20))
        .unwrap();
    let mut replies = Vec::new();
    stream.read_to_end(&mut replies).unwrap();
    assert!(replies.len() > 20_000_000 && replies.ends_with(b"a request may take\r\n+OK\r\n+OK\r\n"));
    assert_eq!(text(&client.line("GET last").unwrap()), "1");
}

#[test]
fn a_reply_larger_than_memory_ends_no_node_of_a_cluster() {
    // A node that reads its own copy sends memcached's items one by one, and so needs no error.
    let cluster = capped_cluster(&[400; 3], &["--read-from", "primary"]);
    let client = &mut cluster.nodes[0].connect();
    let keys: Vec<String> = cluster.nodes.iter().map(|node| key_at(node, "k")).collect();
    ask_for_too_much(client, &keys[1]);
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    keys.iter().for_each(|key| _ = client.call(&["SET", key, &"x".repeat(500_000)]).unwrap());
    // With 60 times each key, no part is too large, but the whole is.
    for times in [60, 2000] {
        assert_out_of_memory(&client.call(&repeated(&["MGET"], &keys, times)).unwrap(), "MGET");
    }
    let reply = cluster.nodes[0].connect_memcached().line(&repeated(&["get"], &keys[1..2], 1000).join(" "));
    assert!(reply.unwrap().starts_with("SERVER_ERROR "));
    cluster.nodes.iter().for_each(|node| assert!(!node.connect().line("PING").unwrap().is_error()));
}

/// Has eight clients of each protocol ask for 10 MB and read nothing, while others go on.
fn assert_slow_readers_evict_nothing(nodes: &[Server], value_bytes: usize) {
    let client = &mut nodes[0].connect();
    let keys: Vec<String> = (0..10_000_000 / value_bytes).map(|n| format!("k{n}")).collect();
    let (keys, value): (Vec<&str>, _) = (keys.iter().map(String::as_str).collect(), "x".repeat(value_bytes));
    for some in keys.chunks(50) {
        some.iter().for_each(|key| client.send(&["SET", key, &value]).unwrap());
        some.iter().for_each(|_| assert!(!client.recv().unwrap().is_error()));
    }
    let mut readers = Vec::new();
    let requests = [
        (nodes[0].resp_addr(), encode(&[&["MGET"], &keys[..]].concat())),
        (nodes[0].memcached_addr(), format!("get {}\r\n", keys.join(" ")).into_bytes()),
    ];
    for (addr, request) in requests.iter().cycle().take(16) {
        readers.push(raw(*addr));
        readers.last().unwrap().write_all(request).unwrap();
    }
    for reader in &readers {
        client.line("SET other 1").unwrap();
        reader.peek(&mut [0]).unwrap();
    }
    assert_eq!(client.call(&[&["EXISTS"], &keys[..]].concat()).unwrap().int(), Some(keys.len() as i64));
    nodes.iter().for_each(|node| assert_eq!(figure(&mut node.connect(), "evicted_keys"), 0));
}

const EVICTING: &[&str] = &["--maxmemory", "24mb", "--maxmemory-policy", "allkeys-lru"];

#[test]
fn slow_readers_evict_nothing() {
    assert_slow_readers_evict_nothing(&[node(EVICTING)], 4000);
}

#[test]
fn slow_readers_evict_nothing_in_a_cluster() {
    assert_slow_readers_evict_nothing(&Cluster::start_with(3, EVICTING).nodes, 10_000);
}

#[test]
fn slow_readers_are_closed_before_memory_runs_out() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    client.call(&["SADD", "s", &"x".repeat(100_000)]).unwrap();
    let readers: Vec<_> = (0..20).map(|_| raw(node.resp_addr())).collect();
    for mut reader in &readers {
        reader.write_all(&b"SRANDMEMBER s -70\r\n".repeat(3)).unwrap();
        let _ = reader.peek(&mut [0]);
    }
    assert!(figure(client, "evicted_clients") > 0);
}

#[test]
fn no_text_of_a_client_begins_a_line_of_the_log() {
    let node = node(&[]);
    let script = "redis.log(redis.LOG_WARNING, ARGV[1])";
    node.connect().call(&["EVAL", script, "0", "a\nb\rc\x1b[2Kd\u{2028}\u{85}\u{e4}"]).unwrap();
    node.connect().call(&["EVAL", script, "0", &"y".repeat(1 << 20)]).unwrap();
    let log = std::fs::read_to_string(node.dir().join("log")).unwrap();
    assert!(log.contains(" a\\nb\\rc\\u{1b}[2Kd\\u{2028}\\u{85}\u{e4}\n"), "{log:.2000}");
    assert!(log.ends_with("yyy...\n") && log.len() < 20_000);
}

#[test]
fn sighup_reopens_the_log() {
    let node = node(&["--logfile", "own.log"]);
    let log = node.dir().join("own.log");
    let has = |words| std::fs::read_to_string(&log).is_ok_and(|log| log.contains(words));
    eventually("the node is ready", || has("Ready to accept"));
    std::fs::rename(&log, node.dir().join("own.log.1")).unwrap();
    signal(&node, "HUP");
    eventually("the log is there again", || has("SIGHUP"));
    assert_eq!(text(&node.connect().line("PING").unwrap()), "PONG");
}

/// Otherwise a client that reads its own cache right after the reply would find the keys that it has flushed.
#[test]
fn the_invalidation_for_a_flush_precedes_its_reply() {
    let (single, cluster) = (node(&[]), Cluster::start(2));
    for node in [&single, &cluster.nodes[1]] {
        for flush in ["FLUSHALL", "FLUSHDB SYNC"] {
            let mut client = Client::connect_resp(node.resp_addr(), 3).unwrap();
            client.line("CLIENT TRACKING ON").unwrap();
            client.line("GET k").unwrap();
            let mut reply = client.line(flush).unwrap();
            assert_eq!(reply, Value::Push(vec![Value::Bulk("invalidate".into()), Value::Null]), "{flush}");
            while matches!(reply, Value::Push(_)) {
                reply = client.recv().unwrap();
            }
            assert_eq!(text(&reply), "OK");
        }
    }
}

/// A snapshot must not copy a stream's node.
#[test]
fn a_snapshot_takes_no_memory_for_a_large_entry_of_a_stream() {
    let node = capped(1000, &[]);
    let client = &mut node.connect();
    for len in [1, 70_000, 3, 40 << 20, 2] {
        assert!(!client.call(&["XADD", "s", "*", "f", &"x".repeat(len)]).unwrap().is_error());
    }
    let file = |name: &str| format!("/proc/{}/{name}", node.pid());
    let peak_kb = || -> usize {
        let status = std::fs::read_to_string(file("status")).unwrap();
        status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap().parse().unwrap()
    };
    // This resets the peak.
    std::fs::write(file("clear_refs"), "5").unwrap();
    let before_kb = peak_kb();
    assert_eq!(patiently(client, "SAVE").to_string(), "+OK");
    assert!(peak_kb() < before_kb + (30 << 10), "{before_kb} KB have become {}", peak_kb());
}
