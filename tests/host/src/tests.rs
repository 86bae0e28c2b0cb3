//! What a node without features refuses and keeps. `SHOAL_BINARY` is the path of a `shoal` that has them all.

use shoal::Node;
use shoal::config::Config;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, Value};
use std::path::Path;
use std::time::{Duration, Instant};

const INCR: &str = "return redis.call('incr', KEYS[1])";
const LIBRARY: &str = "#!lua name=counters\nredis.register_function('up', function(keys) return redis.call('incr', keys[1]) end)";

fn start(dir: &Path, directives: &[(&str, &str)]) -> Result<Node, shoal::error::Error> {
    let mut config = Config::default();
    let usual =
        [("bind", "127.0.0.1"), ("port", "0"), ("memcached-port", "0"), ("dir", dir.to_str().unwrap())];
    for (name, value) in usual.iter().chain(directives) {
        config.set(name, value)?;
    }
    Node::start(config)
}

fn connect(node: &Node) -> Client {
    Client::over(node.connect().unwrap())
}

fn full_node(args: &[&str]) -> Server {
    let binary = std::env::var("SHOAL_BINARY").expect("`make test-host` sets SHOAL_BINARY");
    Server::shoal(binary.as_ref(), args).unwrap()
}

#[track_caller]
fn ok(client: &mut Client, request: &[&str]) -> Value {
    let reply = client.call(request).unwrap();
    assert!(!reply.is_error(), "{request:?}: {reply}");
    reply
}

#[track_caller]
fn assert_names(feature: &str, error: impl ToString) {
    let text = error.to_string();
    assert!(text.contains(&format!("cargo feature '{feature}'")) && !text.contains("; expected"), "{text}");
}

/// Repeats a request until its reply contains `wanted`.
#[track_caller]
fn until(client: &mut Client, request: &str, wanted: &str) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let reply = client.line(request).unwrap().to_string();
        if reply.contains(wanted) {
            return;
        }
        assert!(Instant::now() < deadline, "{request}: {reply}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn directives_name_their_feature() {
    let dir = TempDir::new().unwrap();
    let node = start(&dir, &[("tls-port", "0"), ("tls-cluster", "no"), ("admin-port", "0")]).unwrap();
    let (mut client, port) = (connect(&node), &*free_port().unwrap().to_string());
    let other = TempDir::new().unwrap();
    for (feature, name, value) in [
        ("admin", "admin-port", port),
        ("admin", "admin-hosts", "cache"),
        ("tls", "tls-port", port),
        ("tls", "tls-cluster", "yes"),
        ("tls", "tls-replication", "yes"),
        ("tls", "tls-cert-file", "node.pem"),
    ] {
        assert_names(feature, start(&other, &[(name, value)]).err().unwrap());
        assert_names(feature, client.call(&["CONFIG", "SET", name, value]).unwrap());
    }
    assert_names("tls", start(&other, &[("memcached-tls-port", port)]).err().unwrap());
    let upstream = &*format!("redis 127.0.0.1:{port}");
    assert_names("tls", start(&other, &[("upstream", upstream), ("upstream-tls", "yes")]).err().unwrap());
    assert_names(
        "tls",
        client.call(&["CONFIG", "SET", "upstream", upstream, "upstream-tls", "yes"]).unwrap(),
    );
}

#[test]
fn scripts_are_refused_and_libraries_are_kept() {
    let (full, dir) = (full_node(&[]), TempDir::new().unwrap());
    ok(&mut full.connect(), &["FUNCTION", "LOAD", LIBRARY]);
    ok(&mut full.connect(), &["SAVE"]);
    let (dump, file) = (ok(&mut full.connect(), &["FUNCTION", "DUMP"]), dir.join("dump.rdb"));
    std::fs::copy(full.dir().join("dump.rdb"), &file).unwrap();

    let node = start(&dir, &[]).unwrap();
    let mut client = connect(&node);
    for request in [
        &["EVAL", INCR, "1", "n"][..],
        &["EVALSHA_RO", &"0".repeat(40), "0"],
        &["SCRIPT", "LOAD", INCR],
        &["FCALL", "up", "1", "n"],
        &["FUNCTION", "LOAD", "REPLACE", LIBRARY],
        &["FUNCTION", "LIST"],
    ] {
        assert_names("lua", client.call(request).unwrap());
    }
    assert_names(
        "lua",
        client.call(&[&b"FUNCTION"[..], b"RESTORE", dump.text().unwrap(), b"FLUSH"]).unwrap(),
    );
    std::fs::remove_file(file).unwrap();
    ok(&mut client, &["SAVE"]);
    drop(node);

    let full = full_node(&["--dir", dir.to_str().unwrap()]);
    until(&mut full.connect(), "FCALL up 1 n", ":1");
}

#[test]
fn an_import_takes_what_scripts_write_and_stops_at_a_library() {
    let (full, dir) = (full_node(&[]), TempDir::new().unwrap());
    let node = start(&dir, &[]).unwrap();
    let (mut there, mut here) = (full.connect(), connect(&node));
    ok(&mut here, &["REPLICAOF", "127.0.0.1", &full.resp_addr().port().to_string()]);
    for count in ["1", "2"] {
        ok(&mut there, &["EVAL", INCR, "1", "n"]);
        until(&mut here, "GET n", &format!("{count:?}"));
    }
    ok(&mut there, &["FUNCTION", "LOAD", LIBRARY]);
    until(&mut here, "CLUSTER STATUS", "cargo feature 'lua'");
}

#[test]
fn a_proxy_passes_scripts_on() {
    let (full, dir) = (full_node(&[]), TempDir::new().unwrap());
    let upstream = &*format!("redis {}", full.resp_addr());
    let directives = [("upstream", upstream), ("upstream-mode", "proxy"), ("upstream-timeout", "60000")];
    let node = start(&dir, &directives).unwrap();
    let mut client = connect(&node);
    ok(&mut client, &["SCRIPT", "LOAD", INCR]);
    assert_eq!(ok(&mut client, &["EVAL", INCR, "1", "n"]).int(), Some(1));
}

#[test]
fn a_full_node_runs_scripts_on_the_keys_of_one_without_lua() {
    let [port, link, full_link] = [(); 3].map(|()| free_port().unwrap().to_string());
    // The longest lease, for a machine that stalls.
    let full = full_node(&["--cluster-port", &full_link, "--cluster-lease-time", "5000"]);
    let (mut there, dir) = (full.connect(), TempDir::new().unwrap());
    ok(&mut there, &["FUNCTION", "LOAD", LIBRARY]);
    let seed = &*full.resp_addr().to_string();
    let directives =
        [("port", &*port), ("cluster-port", &link), ("cluster-lease-time", "5000"), ("join", seed)];
    let node = start(&dir, &directives).unwrap();
    let mut here = connect(&node);
    until(&mut here, "FUNCTION DUMP", "counters");
    until(&mut there, "CLUSTER INFO", "cluster_size:2");
    until(&mut there, "CLUSTER STATUS", "left to do: nothing");

    let digest = ok(&mut there, &["SCRIPT", "LOAD", INCR]);
    let digest = str::from_utf8(digest.text().unwrap()).unwrap();
    assert!(there.call(&["SCRIPT", "LOAD", "not Lua"]).unwrap().is_error());
    for number in 0..32 {
        let key = &*format!("key:{number}");
        // A node learns to run a script itself, so only a new one is sure to be forwarded.
        let new = |name| format!("{INCR} -- {name} {number}");
        assert_names("lua", here.call(&["EVAL", INCR, "1", key]).unwrap());
        ok(&mut there, &["EVAL", &new("alone"), "1", key]);
        ok(&mut there, &["EVALSHA", digest, "1", key]);
        ok(&mut there, &["FCALL", "up", "1", key]);
        for request in [&["MULTI"][..], &["INCR", key], &["EVAL", &new("queued"), "1", key], &["EXEC"]] {
            ok(&mut there, request);
        }
        assert_eq!(ok(&mut here, &["INCR", key]).int(), Some(6));
    }

    ok(&mut there, &["CONFIG", "SET", "upstream-auth", "sealed-word"]);
    until(&mut here, "CONFIG GET upstream-auth", "sealed-word");
}
