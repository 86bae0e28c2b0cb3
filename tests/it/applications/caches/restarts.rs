//! What is left of caches after a restart.

use super::quotas::fill;
use super::{check, configured, figure, in_db};
use crate::commands::keyspace::info;
use crate::harness::cluster::signal;
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::{Server, TempDir};

const SESSIONS: &str = "sessions db=1 policy=noeviction ttl=1h sliding=yes tombstone=1h";

/// Starts a node in `dir`, and waits until it has loaded what is there.
fn start_in(dir: &TempDir, args: &[&str]) -> Server {
    let node = node(&[&["--dir", &*dir.to_string_lossy()], args].concat());
    let mut client = node.connect();
    eventually("it has loaded", || !client.line("DBSIZE").expect("a reply").is_error());
    node
}

fn write_sessions(node: &Server) {
    let lines = ["HSET plain f v", "SET read v EX 100", "GET read", "SET deleted v", "DEL deleted"];
    pipeline(&mut in_db(node, 1), lines);
}

fn check_sessions(node: &Server) {
    let mut client = in_db(node, 1);
    for key in ["plain", "read"] {
        let left_s = client.line(&format!("TTL {key}")).expect("a reply").int();
        assert!(left_s > Some(3000), "{key}: {left_s:?}");
    }
    check(&mut client, &[("SET deleted v", "+OK"), ("EXISTS deleted", ":0")]);
    check(&mut client, &[("EXPIRE plain 100 NX", ":1"), ("EXPIRE plain 100 NX", ":0")]);
}

#[test]
fn a_snapshot_has_the_caches_with_their_lifetimes_and_tombstones() {
    let dir = TempDir::new().expect("a directory");
    let first = start_in(&dir, &[]);
    let empty = info(&mut first.connect(), "used_memory");
    check(&mut first.connect(), &[(&format!("CACHE SET {SESSIONS}"), "+OK")]);
    write_sessions(&first);
    fill(&mut in_db(&first, 1), "k", 1000);
    fill(&mut first.connect(), "k", 2 * empty as usize / 1000);
    check(&mut first.connect(), &[("SAVE", "+OK")]);
    signal(&first, "KILL");
    // Not all keys fit, and the node's own policy would evict any.
    let limit = (empty + (2 << 20)).to_string();
    let second = start_in(&dir, &["--maxmemory", &limit, "--maxmemory-policy", "allkeys-lru"]);
    assert_eq!(configured(&mut second.connect()), SESSIONS);
    check_sessions(&second);
    assert_eq!(figure(&mut second.connect(), "sessions", "keys"), 1002);
}

#[test]
fn the_log_has_the_caches_with_their_lifetimes_tombstones_and_stale_values() {
    let (dir, logs) =
        (TempDir::new().expect("a directory"), ["--appendonly", "yes", "--appendfsync", "always"]);
    let mut first = start_in(&dir, &logs);
    let mut pages = in_db(&first, 2);
    let definitions =
        [&format!("CACHE SET {SESSIONS}"), "CACHE SET pages db=2 stale=1h replicated=no sharded=no"];
    check(&mut pages, &definitions.map(|line| (line, "+OK")));
    write_sessions(&first);
    check(&mut pages, &[("SET page old PX 1", "+OK")]);
    eventually("it expires", || figure(&mut pages, "pages", "remains") == 1);
    check(&mut pages, &[("SET last v", "+OK")]);
    // Reads that renew nothing write nothing.
    let (mut reader, size) = (in_db(&first, 1), info(&mut pages, "aof_current_size"));
    pipeline(&mut reader, ["GET read"; 1000]);
    assert_eq!(info(&mut pages, "aof_current_size"), size);
    signal(&first, "KILL");
    first.wait(std::time::Duration::from_secs(20)).expect("it ends");
    let second = start_in(&dir, &logs);
    assert_eq!(
        configured(&mut second.connect()),
        format!("{SESSIONS} pages db=2 sharded=no replicated=no stale=1h")
    );
    check_sessions(&second);
    assert_eq!(
        pipeline(&mut in_db(&second, 2), ["GET page", "GET page", "GET last"]),
        ["nil", "\"old\"", "\"v\""]
    );
}
