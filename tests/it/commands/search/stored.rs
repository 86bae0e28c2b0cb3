//! Indexes and aliases are there again after a restart, and those that were dropped are not.

use super::{CREATE, fill};
use crate::harness::asking::ask;
use crate::harness::cluster::{member, slots};
use crate::harness::disk::await_rewrite;
use crate::harness::{self, eventually};
use crate::scripting::scripts::pipeline;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

fn start(dir: &TempDir, directives: &[&str]) -> Server {
    let node = harness::node(&[&["--dir", &*dir.to_string_lossy()], directives].concat());
    eventually("it serves", || {
        pipeline(&mut node.connect(), ["DBSIZE", "FT._LIST"]).iter().all(|reply| !reply.starts_with('-'))
    });
    node
}

fn assert_kept(node: &Server) {
    let replies = pipeline(
        &mut node.connect(),
        ["FT._LIST", "FT.SEARCH other @parity:{odd} NOCONTENT", "SELECT 1", "FT._LIST"],
    );
    assert_eq!(replies, ["[+docs]", r#"[:2 "doc:1" "doc:3"]"#, "+OK", "[]"]);
}

#[test]
fn from_a_snapshot_a_log_and_the_metadata_of_a_cluster() {
    let port = free_port().expect("a free port").to_string();
    for (directives, midway, last) in [
        (&[][..], "PING", "SAVE"),
        (&["--appendonly", "yes"], "PING", "PING"),
        (&["--appendonly", "yes"], "BGREWRITEAOF", "PING"),
        (&["--cluster-port", &port], "SAVE", "PING"),
    ] {
        let dir = TempDir::new().expect("a directory");
        let node = start(&dir, directives);
        let mut client = node.connect();
        // A node is a cluster only once another has joined it.
        let other = directives.contains(&"--cluster-port").then(|| member(Some(&node)));
        eventually("it has joined", || {
            other.is_none() || slots(&node).is_ok_and(|all| all.iter().all(|(nodes, _)| nodes.len() == 2))
        });
        fill(&mut client, 4);
        for line in [CREATE, "FT.CREATE gone SCHEMA n TAG", "SELECT 1", CREATE, midway] {
            ask(&mut client, line);
        }
        await_rewrite(&mut client);
        for line in ["FLUSHDB", "SELECT 0", "FT.DROPINDEX gone", "FT.ALIASADD other docs", last] {
            ask(&mut client, line);
        }
        drop(node);
        assert_kept(&start(&dir, directives));
    }
}

#[test]
fn from_the_sample_of_a_snapshot() {
    let dir = TempDir::new().expect("a directory");
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/samples/shoal-1-index.rdb");
    std::fs::copy(sample, dir.join("dump.rdb")).expect("room for the file");
    assert_kept(&start(&dir, &[]));
}
