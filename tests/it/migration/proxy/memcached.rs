//! Tests of proxy mode with memcached's protocols on one side or both.

use std::thread;

use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{Client, Packet};

use super::{assert_has, assert_same_replies, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::{self, text};

/// Requests whose replies have no versions. A bar stands for a line end.
const TEXT: &str = "set a 5 0 3|abc|get a|add a 0 0 1|x|replace no 0 0 1|x|append a 0 0 2 noreply|de|prepend a 9 0 1|_|\
    set 22n 0 100 2|10|set 333é 4294967295 0 0||version|get 333é no a 22n a|incr 22n 5|decr 22n 1 noreply|incr a 1|\
    incr no 1|bogus|touch a 100|touch no 1|gat 0 a no 22n 1 2 3 4 5 6 7 8 9 333é|cas a 0 0 1 2|x|cas no 0 0 1 2|x|\
    delete a noreply|delete a|delete 22n|ms m 2 F7 T0 q|hi|mg m v f t s k Oab|mg no v q|mg no v|ms m 1 MA|!|mg m v q|\
    ms m 1 ME|x|ma c N0 J7 v|ma c q|ma c MD D2 v|md no|md m q|mg m s|ms YSBi 1 b|x|mg YSBi b v k|set e 0 -1 1|x|get e|\
    flush_all|get c|";

fn binary_requests() -> Vec<u8> {
    let (flags, count) =
        (&[0, 0, 0, 7, 0, 0, 0, 0][..], [&[0; 7][..], &[2], &[0; 7], &[5], &[0; 4]].concat());
    let requests = [
        (0x01, flags, "a b", "one"),
        (0x11, flags, "22", "two"),
        (0x12, flags, "22", "again"),
        (0x19, &[], "22", "!"),
        (0x0d, &[], "no", ""),
        (0x0d, &[], "22", ""),
        (0x0b, &[], "", ""),
        (0x09, &[], "a b", ""),
        (0x00, &[], "no", ""),
        (0x05, &count, "333", ""),
        (0x15, &count, "333", ""),
        (0x24, &[0; 4], "333", ""),
        (0x1c, &[0; 4], "no", ""),
        (0x14, &[], "22", ""),
        (0x14, &[], "22", ""),
        (0x18, &[], "", ""),
        (0x0c, &[], "a b", ""),
    ];
    let packet = |(opaque, (opcode, extras, key, value)): (usize, (u8, &[u8], &str, &str))| {
        Packet { opaque: opaque as u32, ..Packet::request(opcode, extras, key.as_bytes(), value.as_bytes()) }
            .bytes()
    };
    requests.into_iter().enumerate().flat_map(packet).collect()
}

/// Checks that a `node` answers in all of memcached's protocols as one without servers does.
fn assert_serves_memcached_clients(node: &Server) {
    let reference = harness::node(&[]);
    let [own, right] = [node, &reference].map(|server| {
        let replies = server.connect_memcached().exchange(TEXT.replace('|', "\r\n").as_bytes()).unwrap();
        let mut packets =
            Client::connect(server.memcached_addr()).unwrap().exchange(&binary_requests()).unwrap();
        packets.iter_mut().for_each(|packet| packet.cas = packet.cas.min(1));
        (String::from_utf8(replies).unwrap(), packets)
    });
    assert_eq!(own, right);

    let mut client = node.connect_memcached();
    let stored = client.line("ms k 1 c F3\r\n1").unwrap();
    let version = stored.trim_end().strip_prefix("HD c").expect("a version");
    assert_eq!(client.line("gets k").unwrap(), format!("VALUE k 3 1 {version}\r\n1\r\nEND\r\n"));
    let swap = format!("cas k 0 0 1 {version}\r\n2");
    assert_eq!(client.line(&format!("{swap}\r\n{swap}")).unwrap(), "STORED\r\nEXISTS\r\n");
    let too_large = format!("set k 0 0 2000000\r\n{}\r\nget k", "x".repeat(2_000_000));
    assert_eq!(client.line(&too_large).unwrap(), "SERVER_ERROR object too large for cache\r\nEND\r\n");
    assert_has(&client.line("lru_crawler metadump all").unwrap(), "not available in proxy mode");
}

/// Has eight threads `count` 25 times each.
fn count_together(count: impl Fn() + Sync) {
    thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| (0..25).for_each(|_| count())))));
}

#[test]
fn memcached_clients_use_a_memcached_pool() {
    let Some(all) = servers("memcached", 3, &[]) else { return };
    let node = proxy(&upstream("memcached", &all), &[]);
    assert_serves_memcached_clients(&node);
    // memcached would end the line at the zero byte, and run the data.
    let replies = node
        .connect_memcached()
        .line("set kept 0 0 1\r\nx\r\nset a\0 0 0 9\r\nflush_all\r\nget kept")
        .unwrap();
    assert_has(&replies, "VALUE kept");
}

#[test]
fn memcached_clients_use_a_redis() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    assert_serves_memcached_clients(&node);
    let (mut client, mut resp) = (node.connect_memcached(), node.connect());
    client.line("set n 0 1000 1\r\n0").unwrap();
    count_together(|| drop(node.connect_memcached().line("incr n 1").unwrap()));
    let replies = pipeline(&mut resp, "GET n;TTL n;HSET h f v");
    assert!(text(&replies[0]) == "200" && (900..=1000).contains(&replies[1].int().unwrap()), "{replies:?}");
    assert_has(&client.line("incr h 1").unwrap(), "WRONGTYPE");
    assert_has(&client.line("mg n N30").unwrap(), "the flag N is not available");
    assert_has(&client.line("flush_all 10").unwrap(), "flush_all with a delay");
}

#[test]
fn resp_clients_use_a_memcached_pool() {
    let (Some(all), Some(redis)) = (servers("memcached", 3, &[]), servers("redis-server", 1, &[])) else {
        return;
    };
    let node = proxy(&upstream("memcached", &all), &[]);
    let lines = "SET a 1;GET a;GET no;SET a 2 NX;SET b 2 XX;SETNX b 3;SET a 4 GET;INCR a;DECRBY a 100;INCRBYFLOAT a 0.5;\
        INCR a;APPEND a xy;STRLEN a;GETRANGE a 1 3;MSET 1k x 22k y 1k z;MGET 22k no 1k;EXISTS 1k 1k no;DEL 1k 1k no 22k;\
        SET a 1 EX 0;SET a 1 EX x;GET a;SET a 1 PXAT 1;TYPE a;SETEX t 1000 v;PERSIST t;PERSIST t;TTL t;TTL no;\
        EXPIRE t 100 XX;EXPIRE t 100;EXPIRE no 1;EXPIRE t -1;TYPE t;TYPE b;GETDEL b;GETDEL b;SETBIT bits 9 1;BITCOUNT bits;\
        SET n 10;DECR n;GET n;SET n 18446744073709551615;INCR n;SET e '';GET e;FLUSHDB;GET e";
    assert_same_replies(&node, &redis[0], lines);
    let mut client = node.connect();
    says(&mut client, "SET n 0 EX 5000000");
    count_together(|| drop(says(&mut node.connect(), "INCR n")));
    let replies = pipeline(&mut client, "GET n;TTL n");
    assert!(text(&replies[0]) == "200" && replies[1].int().unwrap().abs_diff(5_000_000) < 100, "{replies:?}");
    assert_eq!(node.connect_memcached().line("get n").unwrap(), "VALUE n 0 3\r\n200\r\nEND\r\n");
    for (line, why) in [
        ("HSET h f v", "'hset' is not available"),
        ("DBSIZE", "'dbsize' is not available"),
        ("MSETNX a 1 b 2", "'msetnx' is not available"),
        ("SET \"a 0 0 0\\r\\n\\r\\nflush_all\" v", "without blanks"),
        ("SET big \"x\"*2000000", "too large"),
    ] {
        assert_has(&says(&mut client, line), why);
    }
}

#[test]
fn both_of_memcacheds_logins_work() {
    let server = harness::node(&["--requirepass", "two words"]);
    let node =
        proxy(&format!("memcached {}", server.memcached_addr()), &["--upstream-auth", "default two words"]);
    assert_eq!(node.connect_memcached().line("set k 0 0 1\r\nv").unwrap(), "STORED\r\n");
    let get = Packet::request(0, b"", b"k", b"").bytes();
    assert_eq!(Client::connect(node.memcached_addr()).unwrap().exchange(&get).unwrap()[0].value, b"v");
    says(&mut node.connect(), "CONFIG SET upstream-auth wrong");
    assert_has(&node.connect_memcached().line("get k").unwrap(), "password is not accepted");
}

#[test]
fn a_login_does_no_harm_to_a_memcached_that_wants_none() {
    let Some(all) = servers("memcached", 1, &[]) else { return };
    all[0].connect_memcached().line("set auth 0 0 1\r\nv").unwrap();
    let node = proxy(&upstream("memcached", &all), &["--upstream-auth", "pw"]);
    assert_eq!(says(&mut node.connect(), "GET auth"), "\"v\"");
    let get = Packet::request(0, b"", b"auth", b"").bytes();
    assert_eq!(Client::connect(node.memcached_addr()).unwrap().exchange(&get).unwrap()[0].value, b"v");
}

#[test]
fn arithmetic_accepts_a_number_that_memcached_has_padded() {
    let Some(all) = servers("memcached", 1, &[]) else { return };
    let node = proxy(&upstream("memcached", &all), &[]);
    for (line, result) in [("INCR n", "100"), ("decrby n 9", "90"), ("INCRBYFLOAT n 0.5", "99.5")] {
        says(&mut node.connect(), "SET n 1000");
        assert_eq!(node.connect_memcached().line("decr n 901").unwrap(), "99\r\n");
        let replies = pipeline(&mut node.connect(), &format!("{line};GET n"));
        assert_eq!(text(&replies[1]), result, "{replies:?}");
    }
}
