//! Named caches: how they are defined, shared and reached. The modules test what their settings do.

mod between_nodes;
mod neighbours;
mod ports;
mod quotas;
mod restarts;
mod rules;
mod shop;

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, member_with, signal};
use crate::harness::{self, eventually, node, text};
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, memcache};
use std::net::{SocketAddr, TcpListener};

#[track_caller]
fn check(client: &mut Client, lines: &[(&str, &str)]) {
    for (line, reply) in lines {
        assert_eq!(says(client, line), *reply, "{line}");
    }
}

#[track_caller]
fn refused(client: &mut Client, line: &str, cause: &str) {
    let reply = client.line(line).expect("a reply");
    assert!(reply.is_error() && text(&reply).contains(cause), "{line}: {reply}");
}

/// The value of the directive.
fn configured(client: &mut Client) -> String {
    text(&client.line("CONFIG GET cache").expect("a reply").items()[1])
}

/// A number of CACHE INFO.
fn figure(client: &mut Client, cache: &str, name: &str) -> i64 {
    let info = client.line(&format!("CACHE INFO {cache}")).expect("a reply");
    let pair = info.items().chunks(2).find(|pair| text(&pair[0]) == name);
    pair.and_then(|pair| pair[1].int()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

/// A connection to database `db`.
fn in_db(node: &Server, db: usize) -> Client {
    let mut client = node.connect();
    check(&mut client, &[(&format!("SELECT {db}"), "+OK")]);
    client
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[test]
fn caches_are_set_changed_flushed_and_dropped() {
    let node = node(&["--cache", "pages", "db=2", "stale=30s", "--cache", "sessions db=1 ttl=1200"]);
    let mut client = in_db(&node, 2);
    check(
        &mut client,
        &[
            ("CACHE LIST", r#"["sessions" "pages"]"#),
            ("CACHE SET sessions sliding=yes", "+OK"),
            ("CACHE SET queues db=3 sharded=no", "+OK"),
            ("MSET a 1 b 2", "+OK"),
            ("MOVE b 3", ":1"),
            ("CACHE FLUSH pages", "+OK"),
            ("DBSIZE", ":0"),
            ("SELECT 3", "+OK"),
            ("DBSIZE", ":1"),
        ],
    );
    check(&mut client, &[("CACHE SET queues sharded=yes", "+OK"), ("GET b", r#""2""#)]);
    check(&mut client, &[("CACHE DROP queues", "+OK"), ("DBSIZE", ":0")]);
    assert_eq!(configured(&mut client), "sessions db=1 ttl=20m sliding=yes pages db=2 stale=30s");
    check(&mut client, &[("CONFIG SET cache 'a db=4 b db=5'", "+OK"), ("CACHE LIST", r#"["a" "b"]"#)]);
    assert!(says(&mut client, "COMMAND DOCS cache").contains("cache|flush"));
}

#[test]
fn bad_input_is_named_and_changes_nothing() {
    let taken = TcpListener::bind(local(0)).expect("a port");
    let taken = taken.local_addr().expect("its address").port();
    let node = node(&["--maxmemory", "100mb", "--cache", "a db=1 maxmemory=60mb"]);
    let mut client = node.connect();
    for (line, cause) in [
        ("CACHE SET b", "needs a database"),
        ("CACHE SET b db=1", "database 1 belongs to cache 'a'"),
        ("CACHE SET b db=16", "there is no database 16"),
        ("CACHE SET b db=-1", "db must be a number from 0 to 62"),
        ("CACHE SET a db=2", "cannot move"),
        ("CACHE SET a ttl=1s colour=red", "unknown setting 'colour'"),
        ("CACHE SET a ttl", "'ttl' is not of the form setting=value"),
        ("CACHE SET a ttl=soon", "ttl must be a duration"),
        ("CACHE SET a maxmemory=", "maxmemory must be a number of bytes"),
        ("CACHE SET a maxmemory=99999999999999gb", "maxmemory must be a number of bytes"),
        ("CACHE SET a policy=lru", "policy must be one of"),
        ("CACHE SET a sliding=yes", "needs a ttl"),
        ("CACHE SET a replicated=no ack=copy", "keeps none"),
        ("CACHE SET a keys=", "keys has an empty pattern"),
        ("CACHE SET a 'keys=a b'", "keys must have no spaces"),
        ("CACHE SET a port=1 state-server-port=1", "another of its ports"),
        ("CACHE SET a port=65536", "port must be a number"),
        ("CACHE SET b db=2 maxmemory=41mb", "add up to 101mb, and this node's maxmemory is 100mb"),
        ("CONFIG SET maxmemory 50mb", "add up to 60mb"),
        ("CONFIG SET cache 'x db=1 y db=1'", "belongs to cache 'x'"),
        ("CACHE SET '' db=2", "not a name"),
        (r#"CACHE SET "a b\r\n\xff" db=2"#, "not a name"),
        ("CACHE SET db=2", "not a name"),
        (&format!("CACHE SET {} db=2", "n".repeat(65)), "not a name"),
        (&format!("CACHE SET a port={taken}"), "in use"),
        (&format!("CACHE SET a port={}", node.resp_addr().port()), "is this node's port"),
        ("CACHE FLUSH A", "no such cache 'A'"),
        ("CACHE DROP b", "no such cache 'b'"),
    ] {
        refused(&mut client, line, cause);
        assert_eq!(configured(&mut client), "a db=1 maxmemory=60mb", "{line}");
    }
    for (args, cause) in [
        (["--cache", "a db=1", "--cache", "b db=1"], "belongs to cache 'a'"),
        (["--cache", "a db=1 maxmemory=2mb", "--maxmemory", "1mb"], "add up to 2mb"),
        (["--cache", "a db=1 sliding ttl=1s", "--hz", "10"], "'sliding' is not of the form"),
    ] {
        let ended = harness::command().args(args).arg("--check-config").output().expect("it runs");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(!ended.status.success() && said.contains(cause), "{said}");
    }
}

#[test]
fn a_rewritten_file_has_a_line_for_each_cache() {
    let dir = TempDir::new().expect("a directory");
    let (file, more) = (dir.join("shoal.conf"), dir.join("more.conf"));
    std::fs::write(&more, "cache included db=7\n").expect("written");
    std::fs::write(&file, format!("cache a db=1\ncache b db=2\ninclude {}\n", more.display()))
        .expect("written");
    let port = free_port().expect("a port");
    let mut command = harness::command();
    command.arg(&file).args(["--port", &port.to_string(), "--memcached-port", "0", "--workers", "1"]);
    let node = Server::other(command, Some(local(port)), None).expect("it starts");
    let changes = [r"CACHE SET b ttl=1h keys=Sé:{#}*,!a\*", "CACHE DROP included", "CONFIG REWRITE"];
    check(&mut node.connect(), &changes.map(|line| (line, "+OK")));
    assert!(
        std::fs::read_to_string(&file).expect("read").starts_with("cache a db=1\ncache b db=2 ttl=1h keys=")
    );
    let read = shoal::config::Config::load(&file).expect("a correct file");
    assert_eq!(read.get(&[b"cache"])[0].1, r"a db=1 b db=2 ttl=1h keys=Sé:{#}*,!a\*");
}

#[test]
fn a_user_reaches_only_the_caches_of_its_databases() {
    let node = node(&["--cache", "mine db=1", "--cache", "theirs db=2"]);
    let mut client = node.connect();
    let login = [("ACL SETUSER app on nopass ~* db=1 +@all", "+OK"), ("AUTH app x", "+OK")];
    check(&mut client, &login);
    check(&mut client, &[("CACHE FLUSH mine", "+OK")]);
    assert_eq!(figure(&mut client, "mine", "keys"), 0);
    for line in ["CACHE INFO theirs", "CACHE FLUSH theirs", "CACHE DROP theirs", "CACHE SET theirs ttl=1s"] {
        refused(&mut client, line, "NOPERM");
    }
}

#[test]
fn connections_to_the_ports_of_a_cache_begin_there() {
    let node = node(&[]);
    let (mut admin, [port, memcached]) = (in_db(&node, 4), [(); 2].map(|()| free_port().expect("a port")));
    check(&mut admin, &[(&format!("CACHE SET c db=4 port={port} memcached-port={memcached}"), "+OK")]);
    let mut client = Client::connect(local(port)).expect("it listens");
    check(&mut client, &[("SET a 1", "+OK"), ("SELECT 0", "+OK"), ("RESET", "+RESET"), ("GET a", "\"1\"")]);
    let mut items = memcache::Client::connect(local(memcached)).expect("it listens");
    assert_eq!(items.line("set b 0 0 1\r\n2").expect("a reply"), "STORED\r\n");
    check(&mut admin, &[("MGET a b", r#"["1" "2"]"#), ("CACHE SET c port=0", "+OK")]);
    assert!(Client::connect(local(port)).is_err());
    check(&mut node.connect(), &[("SET other 1", "+OK")]);
    let mut items = memcache::Client::connect(local(memcached)).expect("it still listens");
    assert_eq!(items.line("flush_all").expect("a reply"), "OK\r\n");
    check(&mut admin, &[("DBSIZE", ":0"), ("SELECT 0", "+OK"), ("DBSIZE", ":1")]);
}

#[test]
fn all_nodes_have_the_same_caches_and_take_over_their_ports() {
    let port = free_port().expect("a port");
    let line = format!("first db=1 port={port} maxmemory=600mb");
    let mut cluster = Cluster::start_with(2, &["--cache", &line]);
    let late = member_with(Some(&cluster.nodes[0]), &["--cache", "own db=9", "--maxmemory", "500mb"]);
    cluster.nodes.push(late);
    cluster.settle(3);
    // Changes that are asked of several nodes at once all last.
    std::thread::scope(|scope| {
        for (at, node) in cluster.nodes.iter().enumerate() {
            let line = format!("CACHE SET c{at} db={} sharded=no", at + 2);
            scope.spawn(move || check(&mut node.connect(), &[(&line, "+OK")]));
        }
    });
    for node in &cluster.nodes {
        check(&mut node.connect(), &[("CACHE LIST", r#"["first" "c0" "c1" "c2"]"#)]);
    }
    let mut client = in_db(&cluster.nodes[1], 2);
    // The last node is too small for the quota, which may shrink and not grow.
    check(&mut client, &[("CACHE SET first maxmemory=550mb", "+OK")]);
    refused(&mut client, "CACHE SET c0 maxmemory=1gb", "maxmemory is 500mb");
    check(&mut client, &[("MSET a 1 b 2", "+OK")]);
    refused(&mut client, "CACHE SET c0 replicated=no", "database 2 has keys");
    check(
        &mut client,
        &[("CACHE DROP c0", "+OK"), ("DBSIZE", ":0"), ("SELECT 1", "+OK"), ("SET k v", "+OK")],
    );
    signal(&cluster.nodes.remove(0), "KILL");
    eventually("another node has the port", || {
        let reply = Client::connect(local(port)).and_then(|mut client| client.line("GET k"));
        reply.is_ok_and(|reply| text(&reply) == "v")
    });
    // With an offset, a node has ports of its own.
    let own = std::iter::repeat_with(|| free_port().expect("a port"));
    let [low, high] = own.take(2).fold([u16::MAX, 0], |[low, high], port| [low.min(port), high.max(port)]);
    let offset = format!("CONFIG SET cache-port-offset {}", high - low);
    check(&mut client, &[(&format!("CACHE SET first port={low}"), "+OK"), (&offset, "+OK")]);
    check(&mut Client::connect(local(high)).expect("it listens"), &[("GET k", "\"v\"")]);
}
