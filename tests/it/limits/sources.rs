//! A value of another server ended a node that had no memory for it.

use super::{assert_out_of_memory, capped};
use crate::harness::{eventually, text};
use shoal_testkit::{Server, Value};

/// A Redis with a string of 300 MB, which it compresses well unless `args` say otherwise.
fn source(args: &[&str]) -> Option<Server> {
    let redis = Server::redis(&[&["--repl-diskless-sync-delay", "0"], args].concat());
    let redis = redis.inspect_err(|_| shoal_testkit::missing("redis-server")).ok()?;
    assert_eq!(redis.connect().line("SETRANGE huge 299999999 x").unwrap(), Value::Int(300_000_000));
    redis.connect().line("SET small 1").unwrap();
    Some(redis)
}

fn importer(source: &Server) -> Server {
    capped(300, &["--replicaof", "127.0.0.1", &source.resp_addr().port().to_string()])
}

fn await_failure(node: &Server, cause: &str) {
    eventually(cause, || text(&node.connect().line("INFO replication").unwrap()).contains(cause));
}

#[test]
fn warm_mode_refuses_a_value_that_does_not_fit() {
    let Some(redis) = source(&[]) else { return };
    let address = redis.resp_addr().to_string();
    let node = capped(300, &["--upstream", "redis", &address, "--upstream-timeout", "20000"]);
    assert_out_of_memory(&node.connect().line("APPEND huge x").unwrap(), "APPEND");
    assert_eq!(text(&node.connect().line("GET small").unwrap()), "1");
}

#[test]
fn an_import_stops_at_a_value_that_does_not_fit() {
    for compresses in ["yes", "no"] {
        let Some(redis) = source(&["--rdbcompression", compresses]) else { return };
        await_failure(&importer(&redis), "no memory for the value of key \"huge\"");
    }
}

#[test]
fn an_import_stops_at_a_command_that_does_not_fit() {
    let Some(redis) = source(&[]) else { return };
    redis.connect().line("DEL huge").unwrap();
    let node = importer(&redis);
    eventually("it follows", || text(&node.connect().line("GET small").unwrap()) == "1");
    redis.connect().call(&["SET", "huge", &"x".repeat(120 << 20)]).unwrap();
    await_failure(&node, "no memory for a command");
}
