//! Tests of proxy mode, in front of real servers. Those of this file use RESP on both sides.

mod cluster;
mod description;
mod ejection;
mod failover;
mod faults;
mod memcached;
mod nutcracker;
mod placement;
mod pubsub;
mod versions;

use std::io;

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value, missing, notation};

use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{self, eventually, text};

/// Starts `count` servers; `None` if their `program` is missing.
fn servers(program: &str, count: usize, args: &[&str]) -> Option<Vec<Server>> {
    let start = |_| match program {
        "memcached" => Server::memcached(&[&["-t", "1"], args].concat()),
        _ => Server::like_redis(program, args),
    };
    installed(program, (0..count).map(start).collect())
}

/// Starts a twemproxy with this `file`, whose last pool has this `port`.
fn twemproxy(file: &str, port: u16) -> Option<Server> {
    let (dir, statistics) =
        (shoal_testkit::TempDir::new().unwrap(), shoal_testkit::server::free_port().unwrap());
    std::fs::write(dir.join("pools.yml"), file).unwrap();
    let mut command = std::process::Command::new("nutcracker");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    command.arg("-c").arg(dir.join("pools.yml"));
    command.args(["-a", "127.0.0.1", "-s", &statistics.to_string(), "-o", "/dev/null"]);
    installed("nutcracker", Server::other(command, Some(([127, 0, 0, 1], port).into()), None))
}

fn installed<T>(program: &str, started: io::Result<T>) -> Option<T> {
    match started {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            missing(program);
            None
        }
        started => Some(started.expect("it starts")),
    }
}

/// The value of `upstream` for `servers` of this `kind`.
fn upstream(kind: &str, servers: &[Server]) -> String {
    let address =
        |server: &Server| if kind == "memcached" { server.memcached_addr() } else { server.resp_addr() };
    servers.iter().fold(kind.into(), |text, server| format!("{text} {}", address(server)))
}

/// Starts a node in proxy mode. Its timeout is longer than any stall of the machine.
fn proxy(upstream: &str, args: &[&str]) -> Server {
    let own = ["--upstream-mode", "proxy", "--upstream-hash-tag", "{}", "--upstream-timeout", "60000"];
    harness::node(&[&["--upstream", upstream], &own[..], args].concat())
}

#[track_caller]
fn assert_has(reply: &str, part: &str) {
    assert!(reply.contains(part), "{reply} lacks {part}");
}

/// The replies to requests that are sent at once. Semicolons separate them.
fn pipeline(client: &mut Client, lines: &str) -> Vec<Value> {
    let requests: Vec<_> =
        lines.split(';').map(|line| encode(&notation::words(line).expect("words"))).collect();
    client.send_raw(&requests.concat()).expect("sent");
    requests.iter().map(|_| client.recv().expect("a reply")).collect()
}

/// Checks that a `node` answers a pipeline as the `reference` does, in both versions of RESP.
fn assert_same_replies(node: &Server, reference: &Server, lines: &str) {
    for resp in [2, 3] {
        let [own, right] = [node, reference].map(|server| {
            let mut client = Client::connect_resp(server.resp_addr(), resp).expect("connected");
            assert_eq!(says(&mut client, "FLUSHALL"), "+OK");
            pipeline(&mut client, lines)
        });
        for ((own, right), line) in own.iter().zip(right).zip(lines.split(';')) {
            assert_eq!(*own, right, "RESP{resp}: {line}");
        }
    }
}

/// A key that a node has placed at this one of its servers.
fn key_at(node: &Server, server: &Server) -> String {
    let is_there = |key: &String| {
        says(&mut node.connect(), &format!("SET {key} here"));
        says(&mut server.connect(), &format!("EXISTS {key}")) == ":1"
    };
    (0..10_000).map(|n| format!("{n}:key")).find(is_there).expect("every server has keys")
}

/// Commands that a pool answers as one Redis does.
const COMMANDS: &str = "SET a 1;INCR a;PING;GET a;GET nothing;NOSUCH;MSET 1k x 22k y 333k z 4444k w a 7;GET;\
    MGET 4444k no 1k a 333k 1k 22k;EXISTS a 1k 1k no 333k;DEL 1k 22k no;MSET a 1 a;HSET h f 1;HGETALL h;INCR h;\
    ZADD z 1.5 m;ZSCORE z m;ZRANGE z 0 -1 WITHSCORES;SADD {s}1 a;SADD {s}2 a;SINTER {s}1 {s}2;RENAME {s}1 {s}3;\
    MULTI;INCR {t}1;LPUSH {t}1 x;HGETALL {t}2;ECHO hi;EXEC;GET {t}1;MULTI;EXEC;MULTI;SET a 0;DISCARD;ECHO between;\
    EVAL \"return redis.call('INCR', KEYS[1])\" 1 a;SCRIPT LOAD \"return KEYS[1]\";EVAL \"return 1\" 0;\
    EVALSHA 4a2267357833227dd98abdedb8cf24b15a986445 1 333k;SCRIPT EXISTS 4a2267357833227dd98abdedb8cf24b15a986445 0;\
    RPUSH l 3 1 2;SORT l;BLPOP l 0;BLPOP none 0.01;XADD x 1-1 f v;XREAD STREAMS x 0;XREAD BLOCK 1 STREAMS x 1-1;\
    WATCH {w}1;WATCH {w}2;GET {w}1;MULTI;SET {w}1 a;EXEC;WATCH {w}1;SET {w}1 b;MULTI;SET {w}1 c;EXEC;\
    WATCH {w}1;UNWATCH;SET {w}1 d;WATCH {w}2;MULTI;GET {w}1;EXEC;OBJECT ENCODING a;SET big \"x\"*300000;GET big;\
    DBSIZE;KEYS 333*;FLUSHDB;RANDOMKEY;SET only 1;RANDOMKEY";

#[test]
fn a_pool_answers_as_one_redis() {
    let Some(all) = servers("redis-server", 4, &[]) else { return };
    let node = proxy(&upstream("redis", &all[1..]), &[]);
    assert_same_replies(
        &node,
        &all[0],
        &format!("{COMMANDS};SELECT 3;GET only;SET only 2;SELECT 0;GET only"),
    );

    let mut client = node.connect();
    client
        .send_raw(b"CLIENT REPLY SKIP\r\nINCR n\r\nCLIENT REPLY OFF\r\nINCR n\r\nCLIENT REPLY ON\r\n")
        .unwrap();
    assert_eq!(
        (client.recv().unwrap().to_string(), says(&mut client, "INCR n")),
        ("+OK".into(), ":3".into())
    );

    pipeline(&mut client, &(0..300).map(|n| format!("SET {n}:scanned v")).collect::<Vec<_>>().join(";"));
    assert!(all[1..].iter().all(|server| server.connect().line("DBSIZE").unwrap().int() > Some(10)));
    let (mut cursor, mut keys) = ("0".to_string(), std::collections::BTreeSet::new());
    while keys.is_empty() || cursor != "0" {
        let step = client.line(&format!("SCAN {cursor} MATCH *:scanned COUNT 40")).unwrap();
        keys.extend(step.items()[1].items().iter().map(text));
        cursor = text(&step.items()[0]);
    }
    assert_eq!(keys.len(), 300);
    assert_has(&text(&client.line("INFO").unwrap()), "upstream_db0:kind=redis,mode=proxy,servers=3");
}

#[test]
fn what_cannot_be_done_is_refused_by_name_and_rights_come_first() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &["--cache", "own db=5 upstream=none"]);
    let (a, b, mut client) = (key_at(&node, &all[0]), key_at(&node, &all[1]), node.connect());
    for (line, name) in [
        (format!("RENAME {a} {b}"), "CROSSSLOT in proxy mode, 'rename'"),
        (format!("MSETNX {a} 1 {b} 2"), "'msetnx'"),
        (format!("EVAL return 2 {a} {b}"), "'eval'"),
        (format!("SORT {a} BY w*"), "'sort'"),
        (format!("MOVE {a} 1"), "'move'"),
        (format!("COPY {a} {a} DB 99"), "'copy'"),
        (format!("DEBUG OBJECT {a}"), "'debug'"),
        ("SWAPDB 0 5".into(), "'swapdb'"),
        ("TAG.KEYS ANY t".into(), "'tag.keys'"),
        ("WAIT 0 0".into(), "'wait'"),
        ("BGSAVE".into(), "'bgsave'"),
        ("CLIENT TRACKING on".into(), "'client|tracking'"),
        ("SCRIPT KILL".into(), "'script|kill'"),
    ] {
        assert_has(&says(&mut client, &line), name);
    }
    assert_has(&pipeline(&mut client, &format!("MULTI;DEL {a};DEL {b};EXEC"))[3].to_string(), "CROSSSLOT");
    let replies = pipeline(&mut client, &format!("MULTI;DEL {a};DBSIZE;EXEC"));
    assert_has(&format!("{} {}", replies[2], replies[3]), "commands on keys -EXECABORT");
    let replies = pipeline(
        &mut client,
        "SELECT 5;SET own 1;DBSIZE;MOVE own 0;EVAL \"redis.call('SELECT',0)\" 0;SELECT 0",
    );
    assert_eq!(replies[2].int(), Some(1));
    replies[3..5].iter().for_each(|reply| assert_has(&reply.to_string(), "not available in proxy mode"));

    says(&mut client, &format!("ACL SETUSER app on >pw +@all -del ~{a}"));
    says(&mut client, "AUTH app pw");
    for line in
        [format!("MGET {a} {b}"), format!("DEL {a}"), format!("EVAL \"redis.call('DEL',KEYS[1])\" 1 {a}")]
    {
        assert_has(&says(&mut client, &line), "-NOPERM");
    }
    assert_eq!(says(&mut node.connect(), &format!("EXISTS {a} {b} own")), ":2");
}

#[test]
fn a_proxy_keeps_only_the_databases_that_are_declared() {
    let Some(all) = servers("memcached", 1, &[]) else { return };
    let port = shoal_testkit::server::free_port().unwrap();
    let items = format!("items db=3 memcached-port={port}");
    let node = proxy(&upstream("memcached", &all), &["--cache", "own db=5 upstream=none", "--cache", &items]);
    let mut client = node.connect();
    assert_has(&says(&mut client, "SELECT 1"), "declare a cache with db=1 upstream=none");
    assert_eq!(pipeline(&mut client, "SELECT 5;SET k v")[1].to_string(), "+OK");
    for line in [
        "MOVE k 1",
        "COPY k k DB 1",
        "SWAPDB 5 1",
        "EVAL \"redis.call('SELECT',1)\" 0",
        "EVAL \"redis.call('MOVE','k',1)\" 0",
    ] {
        assert_has(&says(&mut client, line), "database 1 has no upstream servers");
    }
    assert_has(&says(&mut client, "EVAL \"redis.call('MOVE','k',0)\" 0"), "not available in proxy mode");
    assert_has(&pipeline(&mut client, "MULTI;SELECT 1;SET k v;EXEC")[3].to_string(), "EXECABORT");
    let mut items = shoal_testkit::memcache::Client::connect(([127, 0, 0, 1], port).into()).unwrap();
    assert_has(&items.line("set k 0 0 1\r\nv").unwrap(), "SERVER_ERROR database 3 has no upstream servers");

    // A connection may be in the database already.
    assert_eq!(says(&mut node.connect(), "CACHE SET own upstream=default"), "+OK");
    for line in ["SET k v", "GET k", "KEYS *", "EVAL \"redis.call('SET','k','v')\" 0"] {
        assert_has(&says(&mut client, line), "database 5 has no upstream servers");
    }
    assert_eq!(says(&mut client, "SELECT 0"), "+OK");
}

#[test]
fn a_blocked_client_holds_up_nobody_and_takes_nothing_once_it_has_gone() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &["--workers", "1"]);
    let await_blocked = |count| {
        let field = format!("\nblocked_clients:{count}");
        eventually("so many wait", || text(&all[0].connect().line("INFO clients").unwrap()).contains(&field));
    };
    let (mut gone, mut waits, mut other) = (node.connect(), node.connect(), node.connect());
    gone.send(&["BLPOP", "queue", "0"]).unwrap();
    await_blocked(1);
    waits.send(&["BLPOP", "queue", "0"]).unwrap();
    await_blocked(2);
    waits.send(&["LLEN", "queue"]).unwrap();
    drop(gone);
    await_blocked(1);
    assert_eq!(says(&mut other, "RPUSH queue a b"), ":2");
    assert_eq!(format!("{} {}", waits.recv().unwrap(), waits.recv().unwrap()), r#"["queue" "a"] :1"#);

    // A watch ends with its connection.
    assert_eq!(says(&mut other, "WATCH queue"), "+OK");
    says(&mut all[0].connect(), "CLIENT KILL TYPE normal");
    assert!(pipeline(&mut other, "MULTI;DEL queue;EXEC")[2].items().is_empty());
    assert_eq!(says(&mut all[0].connect(), "LLEN queue"), ":1");
}

#[test]
fn a_cluster_shares_the_settings_and_shows_no_password() {
    let Some(all) = servers("redis-server", 2, &["--requirepass", "Hunter2"]) else { return };
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--slowlog-log-slower-than", "0"]);
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    let (first, second) = (upstream("redis", &all[..1]), upstream("redis", &all[1..]).replace(' ', ","));
    for line in [
        format!(
            "CONFIG SET upstream '{first}' upstream-mode proxy upstream-auth Hunter2 upstream-timeout 60000"
        ),
        format!("CACHE SET pages db=2 upstream={second} upstream-auth=default,Hunter2 upstream-db=7"),
        "CACHE SET own db=1 upstream=none".into(),
    ] {
        assert_eq!(says(&mut clients[0], &line), "+OK", "{line}");
    }
    for (before, client) in clients.iter_mut().enumerate() {
        let replies =
            pipeline(client, "SELECT 1;INCR n;SELECT 0;INCR n;SELECT 1;INCR m;SELECT 2;INCR n;SELECT 0");
        assert!(
            replies[1..].iter().step_by(2).all(|reply| reply.int() == Some(before as i64 + 1)),
            "{replies:?}"
        );
    }
    assert_eq!(text(&pipeline(&mut all[1].connect(), "AUTH Hunter2;SELECT 7;GET n")[2]), "3");
    let shown =
        ["CACHE INFO pages", "SLOWLOG GET -1", "INFO everything"].map(|line| says(&mut clients[0], line));
    assert!(!(shown.concat() + &cluster.logs()).contains("Hunter2"));

    assert_eq!(says(&mut clients[1], "CONFIG SET upstream-auth Wrong2"), "+OK");
    assert_has(&says(&mut clients[2], "GET n"), "WRONGPASS");
    assert_eq!(says(&mut clients[1], "CONFIG SET upstream ''"), "+OK");
    // It is still a proxy for `pages`.
    assert_has(&says(&mut clients[2], "EXISTS n"), "database 0 has no upstream servers");
    assert_eq!(says(&mut clients[1], "CACHE SET plain db=0 upstream=none"), "+OK");
    assert_eq!(says(&mut clients[2], "EXISTS n"), ":0");
    let mut direct = all[0].connect();
    says(&mut direct, "AUTH Hunter2");
    eventually("the connections are closed", || {
        says(&mut direct, "INFO clients").contains(r"connected_clients:1\r")
    });
}

#[test]
fn wrong_settings_are_refused() {
    let node = harness::node(&[]);
    for (line, why) in [
        ("CONFIG SET upstream 'mysql h:1'", "memcached, redis or redis-cluster"),
        ("CONFIG SET upstream redis", "1 to 1024 servers"),
        ("CONFIG SET upstream 'redis h:1 other'", "a server is host:port"),
        ("CONFIG SET upstream 'redis h:1:0'", "a weight"),
        ("CONFIG SET upstream 'redis h:1 h:1'", "the same name"),
        ("CONFIG SET upstream 'redis h:1:1 old:1'", "write host:port=name"),
        ("CONFIG SET upstream 'redis-sentinel h:1 h:2'", "the name of the primary"),
        ("CONFIG SET upstream 'redis /a.sock' upstream-tls yes", "Unix socket"),
        ("CONFIG SET upstream-hash-tag {", "two characters"),
        ("CONFIG SET upstream 'redis h:1' upstream-mode proxy upstream-distribution all", "names no server"),
        ("CACHE SET c db=1 upstream=memcached,h:1 upstream-db=1", "must be 0"),
        ("CACHE SET c db=1 upstream-auth=user secret", "a word is not"),
    ] {
        assert_has(&says(&mut node.connect(), line), why);
    }
    let replies = pipeline(
        &mut node.connect(),
        "SELECT 1;CONFIG SET upstream 'Memcached a:1:1 one [::1]:2:3=b:2';CONFIG GET upstream",
    );
    assert_eq!(text(&replies[2].items()[1]), "memcached a:1=one [::1]:2:3=b:2");
}

#[test]
fn servers_are_reached_with_tls() {
    let authority = crate::security::tls::Authority::new("upstream");
    authority.sign("server");
    let port = shoal_testkit::server::free_port().unwrap().to_string();
    let [cert, key, ca] = ["server.crt", "server.key", "ca.crt"].map(|file| authority.path(file));
    let files = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
    let server = harness::node(&[&files[..], &["--tls-port", &port]].concat());
    let node = proxy(&format!("redis 127.0.0.1:{port}"), &[&files[..], &["--upstream-tls", "yes"]].concat());
    let replies = pipeline(&mut node.connect(), "SET k \"x\"*3000000;GET k");
    assert_eq!((text(&replies[1]).len(), says(&mut server.connect(), "DBSIZE")), (3_000_000, ":1".into()));
}

#[tokio::test]
async fn an_embedded_cache_is_a_client_of_the_servers() {
    let Some(all) = servers("memcached", 1, &[]) else { return };
    let cache = format!("c db=1 upstream=memcached,{} upstream-mode=proxy", all[0].memcached_addr());
    let mut config = shoal::config::Config::default();
    for (name, value) in
        [("port", "0"), ("memcached-port", "0"), ("upstream-timeout", "60000"), ("cache", &cache)]
    {
        config.set(name, value).unwrap();
    }
    let node = shoal::Node::start(config).unwrap();
    node.cache("c").set("k", &7).await.unwrap();
    assert_eq!(node.cache("c").get("k").await.unwrap(), Some(7));
    assert_has(&all[0].connect_memcached().line("get k").unwrap(), "VALUE k");
}

/// Scripts run at the server, which knows nothing of what `rename-command` has disabled here.
#[test]
fn scripts_obey_rename_command() {
    for program in ["redis-server", "redis-server-8", "valkey-server"] {
        let Some(all) = servers(program, 1, &[]) else { continue };
        let node = proxy(
            &upstream("redis", &all),
            &["--rename-command", "FLUSHALL", "", "--rename-command", "INCR", "Plus"],
        );
        let mut client = node.connect();
        let counts = r##""#!lua\nreturn redis.call('pLUS', KEYS[1])""##;
        let digest = says(&mut client, &format!("SCRIPT LOAD {counts}"));
        let replies = pipeline(&mut client, &format!("MULTI;EVALSHA {digest} 1 n;EVAL {counts} 1 n;EXEC"));
        assert_eq!(replies[3].to_string(), "[:1 :2]", "{program}");
        assert_eq!(says(&mut client, "EVAL \"return redis.status_reply(redis.call('get', 'n'))\" 0"), "+2");
        for call in [
            "redis.call('Flush' .. 'All')",
            "redis.pcall('incr', 'n')",
            "server.call('flushall')",
            "_G.redis.call('flushall')",
            "getfenv(0).redis.call('flushall')",
            "loadstring('return redis')().call('flushall')",
            "getmetatable(redis).__index(0, 'call')('flushall')",
            "end",
        ] {
            let line = format!("EVAL \"return {call}\" 0");
            let replies = pipeline(&mut client, &format!("{line};MULTI;{line};EXEC"));
            assert!(replies[0].is_error() && replies[3].items()[0].is_error(), "{program}: {call}");
        }
        let unguarded = says(&mut all[0].connect(), "SCRIPT LOAD \"redis.call('flushall')\"");
        assert_has(&says(&mut client, &format!("EVALSHA {unguarded} 0")), "-NOSCRIPT");
        assert_eq!(says(&mut client, &format!("SCRIPT EXISTS {digest} {unguarded}")), "[:1 :0]");
        assert_has(&says(&mut client, "FCALL f 0"), "rename-command");
        assert_eq!(says(&mut client, "GET n"), "\"2\"");

        let node = proxy(&upstream("redis", &all), &["--rename-command", "CONFIG", ""]);
        assert_has(&says(&mut node.connect(), "FCALL f 0"), "Function not found");
    }
}
