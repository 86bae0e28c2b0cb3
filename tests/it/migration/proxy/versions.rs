//! Servers that know less than Shoal, or more.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use shoal_testkit::Value;

use super::pubsub::next_message;
use super::{
    COMMANDS, assert_has, assert_same_replies, key_at, pipeline, proxy, servers, twemproxy, upstream,
};
use crate::harness::asking::says;
use crate::harness::eventually;

/// Commands whose replies have other types in RESP3.
const TYPED: &str = "ZADD z 1 a 2 b 3 c 4 d 5 e inf f;ZADD z INCR 0.5 a;ZINCRBY z 0 b;ZMSCORE z a no f;ZRANGE z 0 1;\
    ZREVRANGEBYSCORE z inf 2 WITHSCORES;ZUNION 1 z WITHSCORES;ZPOPMIN z;ZPOPMAX z 2;BZPOPMIN z 1;ZMPOP 1 z MIN;\
    ZRANDMEMBER z 1 WITHSCORES;ZPOPMIN no;HSET h f v;HRANDFIELD h 1 WITHVALUES;HRANDFIELD h -2;HMGET h f no;\
    SADD s 1;SMEMBERS s;SPOP s 1;SPOP s;GEOADD g 1 2 p;GEOPOS g p no;GEORADIUS g 1 2 5 km WITHDIST WITHCOORD;\
    XADD x 1-1 f v;XGROUP CREATE x g 0;XINFO STREAM x FULL;XREADGROUP GROUP g c STREAMS x >;XINFO GROUPS x;\
    MSET {l}1 ab {l}2 b;LCS {l}1 {l}2 IDX;EVAL \"return {1,{false}}\" 0";

#[test]
fn resp3_clients_get_resp3_from_servers_without_hello() {
    let (Some(mut old), Some(mut new)) =
        (servers("redis-server", 1, &["--rename-command", "HELLO", ""]), servers("redis-server", 2, &[]))
    else {
        return;
    };
    old.extend(new.pop());
    for pool in [&old[..1], &old] {
        assert_same_replies(&proxy(&upstream("redis", pool), &[]), &new[0], &format!("{COMMANDS};{TYPED}"));
    }
}

#[test]
fn unknown_commands_pass_if_the_server_names_their_keys() {
    let renamed = [
        ("INCR", "m.incr"),
        ("RENAME", "m.move"),
        ("ZUNION", "m.union"),
        ("TIME", "m.time"),
        ("BLPOP", "m.wait"),
    ];
    let args = renamed.map(|(old, new)| ["--rename-command", old, new]);
    let Some(all) = servers("redis-server", 3, args.as_flattened()) else { return };
    let node = proxy(&upstream("redis", &all[1..]), &[]);
    let lines = "M.INCR 1k;m.incr 22k;M.INCR 333k;MGET 1k 22k 333k;ZADD {z}1 1 a;M.UNION 2 {z}1 {z}2 WITHSCORES;\
        MULTI;M.MOVE {z}1 {z}2;M.UNION 1 {z}2;ZCARD {z}2;EXEC;MULTI;M.INCR 1k;NOSUCH 1k;EXEC;GET 1k";
    assert_same_replies(&node, &all[0], lines);
    let (a, b, mut client) = (key_at(&node, &all[1]), key_at(&node, &all[2]), node.connect());
    for (lines, error) in [
        (&*format!("M.MOVE {a} {b}"), "CROSSSLOT in proxy mode, 'm.move'"),
        (&format!("MULTI;GET {a};M.UNION 1 {b};EXEC"), "CROSSSLOT"),
        ("M.INCR", "wrong number of arguments"),
        ("M.TIME", "names no key"),
        ("M.WAIT q 0", "hold up"),
        ("ACL SETUSER app on >pw +@all ~own;AUTH app pw;M.INCR other", "unknown command"),
    ] {
        assert_has(&pipeline(&mut client, lines).last().map(Value::to_string).unwrap(), error);
    }
    let mut client = node.connect();
    pipeline(&mut client, "MULTI;M.INCR n");
    says(&mut node.connect(), "CONFIG SET upstream ''");
    assert_has(&says(&mut client, "EXEC"), "EXECABORT");
}

#[test]
fn unknown_commands_hold_up_nobody_and_reveal_nothing() {
    let Some(all) = servers("redis-server", 1, &["--rename-command", "INCR", "m.incr"]) else { return };
    let node = proxy(&upstream("redis", &all), &["--workers", "1"]);
    let (mut client, mut monitor, mut admin) = (node.connect(), node.connect(), all[0].connect());
    says(&mut monitor, "MONITOR");
    pipeline(&mut client, "AUHT secret;M.INCR n;GET n");
    for name in ["M.INCR", "GET"] {
        assert_has(&monitor.recv().unwrap().to_string(), name);
    }
    says(&mut admin, "CLIENT PAUSE 60000 WRITE");
    client.send(&["M.INCR", "n"]).unwrap();
    eventually("it blocks", || says(&mut admin, "INFO clients").contains("blocked_clients:1"));
    assert_eq!(says(&mut node.connect(), "GET n"), "\"1\"");
    pipeline(&mut admin, "CLIENT UNPAUSE;ACL SETUSER default -command");
    assert_eq!(client.recv().unwrap().to_string(), ":2");
    assert_has(&says(&mut client, "M.OTHER n"), "-NOPERM");
    let lines = format!(
        "CONFIG SET upstream '';CLIENT TRACKING ON;CONFIG SET upstream '{}';M.INCR n",
        upstream("redis", &all)
    );
    assert_has(&pipeline(&mut client, &lines)[3].to_string(), "cannot be tracked");
}

#[test]
fn meta_commands_work_with_memcached_1_6_0() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = proxy(&format!("memcached {}", listener.local_addr().unwrap()), &["--workers", "1"]);
    std::thread::spawn(move || {
        let stream = listener.accept().unwrap().0;
        for line in BufReader::new(&stream).lines().map_while(Result::ok) {
            let answer = match &*line {
                "version" => "VERSION 1.6.0\r\n",
                "mg n v f t c" => "VA 1 f0 t-1 c7\r\n1\r\n",
                "ms k S2" | "cas n 0 -1 0 7" => "",
                "" => "STORED\r\n",
                "ma n C7 D1" | "hi" => "OK \r\n",
                _ => "CLIENT_ERROR invalid flag\r\n",
            };
            (&stream).write_all(answer.as_bytes()).unwrap();
        }
    });
    assert_eq!(["INCR n", "GETDEL n"].map(|line| says(&mut node.connect(), line)), [":2", "\"1\""]);
    assert_eq!(node.connect_memcached().exchange(b"ms k 2\r\nhi\r\nms k 2 q\r\nhi\r\n").unwrap(), b"HD\r\n");
}

/// twemproxy closes the connection at HELLO, PUBLISH and whatever else it lacks.
#[test]
fn before_twemproxy_resp3_works_and_messages_stay_here() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let port = shoal_testkit::server::free_port().unwrap();
    let file =
        format!("p:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n   - {}:1\n", all[0].resp_addr());
    let Some(old) = twemproxy(&file, port) else { return };
    let node = proxy(&format!("redis {}", old.resp_addr()), &[]);
    let mut subscriber = node.connect();
    says(&mut subscriber, "SUBSCRIBE news");
    let lines = "HELLO 3;HSET h f v;HGETALL h;NOSUCH k";
    assert_eq!(pipeline(&mut node.connect(), lines)[2..], pipeline(&mut all[0].connect(), lines)[2..]);
    assert_eq!(says(&mut node.connect(), "PUBLISH news here"), ":1");
    assert_eq!(next_message(&mut subscriber), "here");
}
