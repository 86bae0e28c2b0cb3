//! An import makes no key evictable that its source would have kept.

use super::{await_info, read, source};
use crate::harness;
use crate::scripting::scripts::pipeline;

const PAGES: [&str; 2] = ["--cache", "pages db=2 policy=allkeys-adaptive"];

#[test]
fn replicaof_is_refused_unless_the_source_evicts_as_much_or_the_user_insists() {
    for (policy, insists, is_refused) in [
        ("noeviction", "no", true),
        ("volatile-lru", "no", true),
        ("allkeys-lru", "no", false),
        ("noeviction", "yes", false),
    ] {
        let Some(source) = source("redis-server", &["--maxmemory-policy", policy]) else { return };
        pipeline(&mut source.connect(), ["SELECT 2", "RPUSH queue job"]);
        let node = harness::node(&[&PAGES[..], &["--import-allow-eviction", insists]].concat());
        let reply = read(&node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
        assert_eq!(reply.contains("CACHE SET pages policy=noeviction"), is_refused, "{policy}: {reply}");
        if is_refused {
            assert_eq!(read(&node, "SET writable 1"), "OK");
        } else {
            await_info(&node, "db2", "keys=1");
        }
    }
}

#[test]
fn an_import_stops_when_the_source_begins_to_fill_a_cache_that_evicts() {
    for (hidden, line) in [
        ("lolwut", "MOVE queue 2"),
        ("lolwut", "COPY queue queue DB 2"),
        ("lolwut", "SWAPDB 0 2"),
        ("lolwut", "SELECT 2"),
        ("psync", "SELECT 2"),
    ] {
        let Some(source) = source("redis-server", &["--rename-command", hidden, ""]) else { return };
        let (node, mut client) = (harness::node(&PAGES), source.connect());
        pipeline(&mut client, ["RPUSH queue job"]);
        assert_eq!(read(&node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port())), "OK");
        await_info(&node, "db0", "keys=1");
        pipeline(&mut client, [line, "RPUSH queue job"]);
        await_info(&node, "shoal_import_error", "the cache 'pages'");
        assert_eq!(super::info(&node, "db2"), "", "{line}");
    }
}

#[test]
fn a_replicaof_directive_is_checked_too() {
    let Some(source) = source("redis-server", &[]) else { return };
    pipeline(&mut source.connect(), ["RPUSH queue job"]);
    let port = source.resp_addr().port().to_string();
    let node = harness::node(&["--maxmemory-policy", "allkeys-lru", "--replicaof", "127.0.0.1", &port]);
    await_info(&node, "shoal_import_error", "maxmemory-policy noeviction");
    assert_eq!(super::info(&node, "db0"), "");
}
