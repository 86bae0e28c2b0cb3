//! Files that released versions have written open whole. `samples/` has one of each format.

mod regions;
mod transactions;

use crate::harness::disk::{Host, LOGGED};
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::TempDir;
use shoal_testkit::server::free_port;
use std::process::Command;

/// The sample has a cache with `keys`, a lifetime that it has given, and a locked session of the State Server.
#[test]
fn a_snapshot_with_the_lifetime_of_a_cache_and_a_session() {
    let (sample, dir) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/samples/shoal-1-sessions.rdb"),
        TempDir::new().expect("a directory"),
    );
    std::fs::copy(sample, dir.join("dump.rdb")).expect("room for the file");
    let node = node(&["--dir", &dir.to_string_lossy()]);
    let mut client = node.connect();
    eventually("it has loaded", || pipeline(&mut client, ["DBSIZE"]) == [":3"]);
    let lines = [
        "CONFIG GET cache",
        "EXPIRE sess:given 100 NX",
        "EXPIRE sess:own 100 NX",
        "ITEM.BREAK aspnet:ann",
        "ASPNET.GET aspnet:ann",
    ];
    let replies =
        [r#"["cache" "c db=0 ttl=3650d keys=sess:*"]"#, ":1", ":0", ":1", r#"["found" :2 :45 :0 "cart"]"#];
    assert_eq!(pipeline(&mut client, lines), replies);
}

/// The sample is from version 0.1.0: the last node of a cluster with a user, a library and a shared directive.
#[test]
fn cluster_metadata_of_record_format_2() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/samples/shoal-cluster-2.redb.gz");
    let unpacked = Command::new("gzip").args(["-dc", sample]).output().expect("gzip runs");
    let dir = TempDir::new().expect("a directory");
    std::fs::write(dir.join("shoal-cluster.redb"), unpacked.stdout).expect("room for the file");
    let port = free_port().expect("a free port").to_string();
    // The cluster is older than this directive, so its keys are sharded whatever a node is told.
    let node = node(&["--dir", &dir.to_string_lossy(), "--cluster-port", &port, "--sharded", "no"]);
    let mut client = node.connect();
    assert_eq!(pipeline(&mut client, ["SET shop:a 1"]), ["+OK"]);
    assert!(text(&client.line("CLUSTER MYID").expect("a reply")).ends_with("12ca6e8a5d309c25"));
    let lines = [
        "FCALL answer 0",
        "CONFIG GET maxmemory-policy",
        "CONFIG GET sharded",
        "AUTH shop secret",
        "GET shop:a",
    ];
    let replies = [":42", r#"["maxmemory-policy" "allkeys-lfu"]"#, r#"["sharded" "yes"]"#, "+OK", r#""1""#];
    assert_eq!(pipeline(&mut client, lines), replies);
    assert!(client.line("GET other").expect("a reply").to_string().starts_with("-NOPERM"));
}

/// The sample is from one of two members. A client of the other has renewed a string and a hash, and changed an item.
#[test]
fn a_log_with_quotes_and_amended_items() {
    let Some(mut host) = Host::new(LOGGED) else { return };
    host.restore_log("log-1-quotes");
    let mut client = host.start();
    regions::await_that(&host, || pipeline(&mut client, ["DBSIZE"]) == [":2"]);
    let replies = [format!("\"<{}>\"", "x".repeat(5000)), ":5000".into()];
    assert_eq!(pipeline(&mut client, ["GET {a}item", "HSTRLEN {a}hash data"]), replies);
}
