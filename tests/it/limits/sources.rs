//! A value of another server must not end a node that has no memory for it.

use super::{LONG, assert_out_of_memory, capped};
use crate::harness::{eventually, eventually_within, patiently, text};
use shoal_testkit::{Server, Value};

fn empty_source(args: &[&str]) -> Option<Server> {
    let redis = Server::redis(&[&["--repl-diskless-sync-delay", "0"], args].concat());
    redis.inspect_err(|_| shoal_testkit::missing("redis-server")).ok()
}

fn run_script(redis: &Server, script: &str) {
    assert!(!patiently(&mut redis.connect(), &format!("EVAL \"{script}\" 0")).is_error());
}

/// A Redis with a string of 300 MB, which it compresses well unless `args` say otherwise.
fn source(args: &[&str]) -> Option<Server> {
    let redis = empty_source(args)?;
    assert_eq!(redis.connect().line("SETRANGE huge 299999999 x").unwrap(), Value::Int(300_000_000));
    redis.connect().line("SET small 1").unwrap();
    Some(redis)
}

fn importer(source: &Server) -> Server {
    capped(300, &["--replicaof", "127.0.0.1", &source.resp_addr().port().to_string()])
}

fn await_failure(node: &Server, cause: &str) {
    eventually_within(LONG, cause, || {
        text(&node.connect().line("INFO replication").unwrap()).contains(cause)
    });
}

#[test]
fn warm_mode_refuses_a_value_that_does_not_fit() {
    let Some(redis) = source(&[]) else { return };
    let address = redis.resp_addr().to_string();
    let node = capped(300, &["--upstream", "redis", &address, "--upstream-timeout", "20000"]);
    assert_out_of_memory(&patiently(&mut node.connect(), "APPEND huge x"), "APPEND");
    assert_eq!(text(&node.connect().line("GET small").unwrap()), "1");
}

#[test]
fn an_import_stops_at_a_value_that_does_not_fit() {
    for compresses in ["yes", "no"] {
        let Some(redis) = source(&["--rdbcompression", compresses]) else { return };
        await_failure(&importer(&redis), "no memory for the value of key \"huge\"");
    }
}

/// Asks for the keys 0 to 599, of which the server at `address` has 500 KB each.
fn fetch_too_much(kind: &str, address: &str) {
    for logs in ["no", "yes"] {
        let dir = tempfile::tempdir().unwrap();
        let log = ["--appendonly", logs, "--dir", dir.path().to_str().unwrap()];
        let node = capped(
            300,
            &[&["--upstream", kind, address, "--upstream-timeout", "20000"][..], &log[..]].concat(),
        );
        let keys = Vec::from_iter((0..600).map(|key| key.to_string())).join(" ");
        assert_out_of_memory(&patiently(&mut node.connect(), &format!("EXISTS {keys}")), kind);
        eventually_within(LONG, "one of them fits", || {
            node.connect().line("STRLEN 599").unwrap() == Value::Int(500_000)
        });
    }
}

#[test]
fn warm_mode_refuses_more_values_of_redis_than_fit() {
    let Some(redis) = empty_source(&[]) else { return };
    run_script(&redis, "for i = 0, 599 do redis.call('SETRANGE', i, 499999, 'x') end");
    fetch_too_much("redis", &redis.resp_addr().to_string());
}

#[test]
fn warm_mode_refuses_more_items_of_memcached_than_fit() {
    let Ok(memcached) = Server::memcached(&["-m", "500"]) else { return shoal_testkit::missing("memcached") };
    let (mut client, value) = (memcached.connect_memcached(), "x".repeat(500_000));
    for key in 0..600 {
        assert_eq!(client.line(&format!("set {key} 0 0 500000\r\n{value}")).unwrap().trim_end(), "STORED");
    }
    fetch_too_much("memcached", &memcached.memcached_addr().to_string());
}

mod long {
    use super::*;

    #[test]
    fn an_import_stops_at_a_command_or_transaction_that_does_not_fit() {
        for script in [
            "redis.call('SET', 'huge', ('x'):rep(1e4):rep(1e4))",
            "local s = ('x'):rep(1e4) for i = 1, 1e4 do redis.call('SET', 'key', s) end",
            "for i = 1, 6e5 do redis.call('INCR', 'n') end",
        ] {
            let Some(redis) = empty_source(&[]) else { return };
            redis.connect().line("SET small 1").unwrap();
            let node = importer(&redis);
            eventually("it follows", || text(&node.connect().line("GET small").unwrap()) == "1");
            run_script(&redis, script);
            await_failure(&node, "no memory for a command");
        }
    }

    #[test]
    fn an_import_stops_once_the_process_is_full() {
        let Some(redis) = empty_source(&[]) else { return };
        run_script(&redis, "for i = 1, 15000 do redis.call('SETRANGE', i, 20000, 'x') end");
        await_failure(&importer(&redis), "does not fit");
    }
}
