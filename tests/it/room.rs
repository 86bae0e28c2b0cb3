//! Copies and `maxmemory`.

use crate::harness::cluster::{Cluster, member_with};
use shoal_testkit::Server;

fn used_memory(node: &Server) -> usize {
    let info = node.connect().line("INFO memory").unwrap();
    let text = String::from_utf8_lossy(info.text().unwrap()).into_owned();
    text.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

/// Copies were made whatever the limit of their node, which then refused all writes.
#[test]
fn copies_that_do_not_fit_are_made_once_there_is_room() {
    const LIMIT: usize = 24 << 20;
    let mut cluster = Cluster { nodes: vec![member_with(None, &[])] };
    let mut client = cluster.nodes[0].connect();
    for n in 0..600 {
        client.line(&format!("SETRANGE key{n} 60000 x")).unwrap();
    }
    client.line(&format!("SETRANGE huge {LIMIT} x")).unwrap();
    let small = member_with(Some(&cluster.nodes[0]), &["--maxmemory", &LIMIT.to_string()]);
    cluster.nodes.push(small);
    cluster.await_that("nothing more is copied", || {
        assert!(used_memory(&cluster.nodes[1]) < LIMIT + LIMIT / 8);
        let status = cluster.status();
        status.contains("no room: copies of") && status.contains("left to do: nothing")
    });
    assert!(used_memory(&cluster.nodes[1]) > LIMIT / 2);
    assert_eq!(client.line("DBSIZE").unwrap().int(), Some(601));
    cluster.nodes[1].connect().line("CONFIG SET maxmemory 200mb").unwrap();
    cluster.await_that("all is copied", || {
        let status = cluster.status();
        status.contains("; 0 with fewer") && !status.contains("no room")
    });
    assert!(cluster.status().contains("in proportion to memory"), "{}", cluster.status());
}
