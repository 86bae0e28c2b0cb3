//! Resident memory: after deletes, of idle connections, and while a huge string arrives.

use crate::commands::keyspace::info;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{node, text};
use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::{Client, encode};
use std::time::{Duration, Instant};

const MB: usize = 1 << 20;

/// A figure of the node's process, in bytes.
fn status(node: &Server, name: &str) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect(name);
    line.trim_matches(|c: char| !c.is_ascii_digit()).parse::<usize>().unwrap() << 10
}

/// The node's resident memory beyond what it uses and its program.
fn waste(node: &Server) -> usize {
    status(node, "RssAnon:").saturating_sub(info(&mut node.connect(), "used_memory") as usize)
}

fn await_waste_below(node: &Server, bytes: usize, what: &str) {
    let began = Instant::now();
    while waste(node) >= bytes {
        assert!(began.elapsed() < Duration::from_secs(60), "{what}: {} bytes are wasted", waste(node));
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn pipeline<const N: usize>(client: &mut Client, requests: impl Iterator<Item = [String; N]>) {
    for some in requests.collect::<Vec<_>>().chunks(50) {
        client.send_raw(&some.iter().flat_map(|request| encode(request)).collect::<Vec<u8>>()).unwrap();
        some.iter().for_each(|request| assert!(!client.recv().unwrap().is_error(), "{}", request[0]));
    }
}

fn value(n: usize, len: usize) -> String {
    format!("{n:10}").repeat(len / 10)
}

/// Nine of ten numbers below `count`: those of the keys that are deleted.
fn most(count: usize) -> impl Iterator<Item = usize> {
    (0..count).filter(|n| !n.is_multiple_of(10))
}

/// Writes `count` strings of `len` bytes.
fn write_strings(client: &mut Client, count: usize, len: usize) {
    pipeline(client, (0..count).map(|n| ["SET".into(), format!("{len}:{n}"), value(n, len)]));
}

fn delete_strings(client: &mut Client, count: usize, len: usize) {
    pipeline(client, most(count).map(|n| ["DEL".into(), format!("{len}:{n}")]));
}

fn assert_strings_left(client: &mut Client, count: usize, len: usize) {
    for n in (0..count).step_by(70) {
        assert!(text(&client.line(&format!("GET {len}:{n}")).unwrap()) == value(n, len), "{len}:{n}");
    }
}

#[test]
fn memory_comes_back_after_most_keys_and_members_are_deleted() {
    let node = node(&["--activedefrag", "no", "--enable-debug-command", "yes"]);
    let (client, empty) = (&mut node.connect(), waste(&node));
    // Each of these takes 12 MB, in blocks of another size.
    let strings = [(4000, 3000), (1000, 12_000), (120, 100_000)];
    strings.into_iter().for_each(|(count, len)| write_strings(client, count, len));
    let named = |name: &str, key: &str, member: String| [name.into(), key.into(), member];
    pipeline(client, (0..6000).map(|n| named("SADD", "set", value(n, 2000))));
    pipeline(client, (0..7000).map(|n| ["ZADD".into(), "zset".into(), (n % 5).to_string(), value(n, 1700)]));
    pipeline(client, (0..8000).map(|n| ["HSET".into(), "hash".into(), n.to_string(), value(n, 1500)]));
    pipeline(client, (0..3000).map(|n| named("RPUSH", &format!("list:{n}"), value(n, 4000))));
    let entry = |n| ["XADD".into(), format!("stream:{n}"), "*".into(), "field".into(), value(n, 5000)];
    pipeline(client, (0..2400).map(entry));
    // These run on both workers, so that each frees memory of the other.
    let others = &mut [(); 4].map(|()| node.connect());
    strings.into_iter().for_each(|(count, len)| delete_strings(&mut others[3], count, len));
    pipeline(&mut others[3], most(6000).map(|n| named("SREM", "set", value(n, 2000))));
    pipeline(client, most(7000).map(|n| named("ZREM", "zset", value(n, 1700))));
    pipeline(client, most(8000).map(|n| named("HDEL", "hash", n.to_string())));
    pipeline(client, most(3000).map(|n| ["DEL".into(), format!("list:{n}")]));
    pipeline(client, most(2400).map(|n| ["DEL".into(), format!("stream:{n}")]));
    let digest = client.line("DEBUG DIGEST").unwrap();
    assert!(waste(&node) > 50 * MB && info(client, "active_defrag_hits") == 0);

    client.line("CONFIG SET activedefrag yes").unwrap();
    await_waste_below(&node, empty + 16 * MB, "all types");
    assert_eq!(client.line("DEBUG DIGEST").unwrap(), digest);
    assert!(info(client, "active_defrag_hits") > 1000 && info(client, "active_defrag_key_hits") > 500);
}

#[test]
fn memory_purge_defragments_what_a_snapshot_has_loaded() {
    let node = node(&["--activedefrag", "no", "--enable-debug-command", "yes"]);
    let (client, empty) = (&mut node.connect(), waste(&node));
    write_strings(client, 10_000, 3000);
    assert_eq!(text(&client.line("DEBUG RELOAD").unwrap()), "OK");
    delete_strings(client, 10_000, 3000);
    assert!(waste(&node) > 20 * MB);
    client.line("MEMORY PURGE").unwrap();
    await_waste_below(&node, empty + 14 * MB, "loaded keys");
    assert_strings_left(client, 10_000, 3000);
}

#[test]
fn replicas_give_memory_back_without_any_setting() {
    let cluster = Cluster::start_with(2, &[LONGEST_LEASE]);
    let (client, empty) = (&mut cluster.nodes[0].connect(), waste(&cluster.nodes[0]));
    write_strings(client, 800, 30_000);
    delete_strings(client, 800, 30_000);
    cluster.nodes.iter().for_each(|node| await_waste_below(node, empty + 12 * MB, "a member"));
    assert_strings_left(client, 800, 30_000);
}

/// The memory that each of some connections takes once it has sent `requests` and read the replies.
fn per_connection(node: &Server, requests: impl Fn(&mut Client)) -> usize {
    const CONNECTIONS: usize = 100;
    let open = |count| {
        let clients: Vec<Client> = (0..count)
            .map(|_| node.connect())
            .map(|mut client| {
                requests(&mut client);
                client
            })
            .collect();
        (clients, info(&mut node.connect(), "used_memory") as usize)
    };
    // The first ones have the workers allocate their buffers, and open links.
    let (_first, before) = open(24);
    let (_others, after) = open(CONNECTIONS);
    after.saturating_sub(before) / CONNECTIONS
}

#[test]
fn an_idle_connection_takes_little_memory_whatever_it_has_done() {
    let use_it = |client: &mut Client| {
        pipeline(client, (0..8).map(|n| ["SET".into(), n.to_string(), value(n, 1000)]));
        pipeline(client, (0..8).map(|n| ["GET".into(), n.to_string()]));
        client.call(&[&["MGET"][..], &["missing"; 300]].concat()).unwrap();
    };
    let listen = |client: &mut Client| {
        for line in ["HELLO 3", "SUBSCRIBE news", "PUBLISH news text"] {
            client.line(line).unwrap();
        }
        client.recv().unwrap();
        client.line("UNSUBSCRIBE").unwrap();
    };
    let (lone, cluster) = (node(&[]), Cluster::start_with(2, &[LONGEST_LEASE]));
    let figures = [
        per_connection(&lone, |client| drop(client.line("PING"))),
        per_connection(&lone, use_it),
        per_connection(&lone, listen),
    ];
    assert!(figures.iter().all(|bytes| *bytes < 4600), "{figures:?}");
    // The buffers of links come and go meanwhile.
    let in_cluster = per_connection(&cluster.nodes[0], use_it);
    assert!(in_cluster < 7000, "{in_cluster}");
}

#[test]
fn a_huge_string_is_in_memory_once() {
    const LEN: usize = 100 * MB;
    let node = node(&["--memcached-max-item-size", "128mb"]);
    let (client, before) = (&mut node.connect(), status(&node, "VmRSS:"));
    let huge = b"0123456789".repeat(LEN / 10);
    let check = |client: &mut Client, protocol: &str| {
        let peak = status(&node, "VmHWM:") - before;
        assert!(peak < LEN + LEN / 2, "{protocol}: {peak} bytes");
        assert_eq!(client.line("STRLEN huge").unwrap().int(), Some(LEN as i64), "{protocol}");
        assert_eq!(text(&client.line("GETRANGE huge -12 -1").unwrap()), "890123456789");
        assert_eq!(text(&client.line(&format!("GETRANGE huge {} {}", LEN / 3, LEN / 3)).unwrap()), "3");
        client.line("DEL huge").unwrap();
        client.line("MEMORY PURGE").unwrap();
        await_waste_below(&node, 20 * MB, protocol);
        assert!(info(client, "used_memory") < 10 << 20, "{protocol}");
    };
    client
        .send_raw(
            &[encode(&[&b"SET"[..], b"huge", &huge, b"EX", b"1000"]), encode(&["TTL", "huge"])].concat(),
        )
        .unwrap();
    assert!(text(&client.recv().unwrap()) == "OK" && client.recv().unwrap().int() > Some(0));
    check(client, "RESP");
    let request = [format!("set huge 0 0 {LEN}\r\n").as_bytes(), &huge, b"\r\n"].concat();
    assert_eq!(node.connect_memcached().exchange(&request).unwrap(), b"STORED\r\n");
    check(client, "memcached");
    let request = Packet::request(1, &[0; 8], b"huge", &huge).bytes();
    let replies =
        memcache_binary::Client::connect(node.memcached_addr()).unwrap().exchange(&request).unwrap();
    assert_eq!(replies[0].status, 0);
    check(client, "memcached's binary protocol");
}

#[test]
fn a_huge_string_that_lies_in_its_request_is_a_value_like_any_other() {
    const LEN: usize = 9 * MB;
    let node = node(&[]);
    let (client, huge) = (&mut node.connect(), vec![b'x'; LEN]);
    let requests: [&[&[u8]]; 9] = [
        &[b"SET", b"changed", &huge],
        &[b"SETRANGE", b"changed", b"1", b"y"],
        &[b"SET", b"changed", &huge, b"NX"],
        &[b"SET", b"grown", &huge],
        &[b"COPY", b"grown", b"copy"],
        &[b"SETEX", b"later", b"1000", &huge],
        &[b"EVAL", b"return redis.call('SET', KEYS[1], ARGV[1])", b"1", b"scripted", &huge],
        &[b"APPEND", b"appended", &huge],
        &[b"APPEND", b"grown", b"z"],
    ];
    client.send_raw(&requests.map(encode).concat()).unwrap();
    requests.iter().for_each(|_| assert!(!client.recv().unwrap().is_error()));
    client.line("SETRANGE later 0 a").unwrap();
    client.line("APPEND later b").unwrap();
    for (key, start, end) in [
        ("changed", "xy", "xx"),
        ("grown", "xx", "xz"),
        ("copy", "xx", "xx"),
        ("later", "ax", "xb"),
        ("appended", "xx", "xx"),
    ] {
        let reply = client.call(&["GET", key]).unwrap();
        let value = reply.text().unwrap();
        assert!(value.starts_with(start.as_bytes()) && value.ends_with(end.as_bytes()), "{key}");
        assert!(value[2..LEN - 1] == huge[2..LEN - 1], "{key}");
    }
    assert_eq!(client.line("STRLEN scripted").unwrap().int(), Some(LEN as i64));
    client.line("FLUSHALL SYNC").unwrap();
    client.line("SCRIPT FLUSH SYNC").unwrap();
    assert!(info(client, "used_memory") < 8 << 20);
}
