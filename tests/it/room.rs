//! Copies and `maxmemory`.

use crate::harness::cluster::{Cluster, member_with, signal};
use crate::scripts::pipeline;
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

/// The limit of each node in the tests below, in MB.
const LIMIT_MB: usize = 48;

fn write(n: usize) -> String {
    format!("SETRANGE key{n} 60000 x")
}

/// Starts three nodes, and writes until one has used so many `percent` of its limit; returns the number of keys.
fn filled(directives: &[&str], percent: usize) -> (Cluster, usize) {
    let directives = [&["--cluster-lease-time", "2000"], directives].concat();
    let first = member_with(None, &directives);
    let (second, third) = (member_with(Some(&first), &directives), member_with(Some(&first), &directives));
    let cluster = Cluster { nodes: vec![first, second, third] };
    cluster.await_that("the partitions are spread", || {
        let status = cluster.status();
        status.matches("  up  ").count() == 3 && status.contains("left to do: nothing")
    });
    let (mut client, mut keys) = (cluster.nodes[0].connect(), 0);
    while cluster.nodes.iter().map(used_memory).max() < Some((LIMIT_MB << 20) * percent / 100) {
        assert_eq!(pipeline(&mut client, (keys..keys + 20).map(write)), [":60001"; 20]);
        keys += 20;
    }
    (cluster, keys)
}

fn await_no_room(cluster: &Cluster) {
    cluster.await_that("nothing more is copied", || {
        let status = cluster.status();
        status.contains("no room: copies of") && status.contains("left to do: nothing")
    });
}

/// A `noeviction` cache at 73 % refused even rewrites once one of three nodes had died, as new copies filled the others.
#[test]
fn rebuilt_copies_leave_headroom_and_give_way_to_writes_that_fitted_before() {
    let (limit, quota) = (format!("{LIMIT_MB}mb"), format!("maxmemory={LIMIT_MB}mb"));
    for directives in [
        &["--maxmemory", &limit][..],
        &["--maxmemory", &limit, "--maxmemory-policy", "volatile-lru"],
        &["--cache", "jobs", "db=0", &quota, "policy=noeviction"],
    ] {
        let (mut cluster, keys) = filled(directives, 73);
        cluster.nodes.truncate(2);
        await_no_room(&cluster);
        let more = keys + keys / 5;
        let replies = pipeline(&mut cluster.nodes[0].connect(), (0..more).map(write));
        let refused: Vec<_> = replies.iter().filter(|reply| *reply != ":60001").collect();
        assert!(
            refused.is_empty(),
            "{directives:?}: {} times {}{}",
            refused.len(),
            refused[0],
            cluster.logs()
        );
    }
}

/// The headroom must not cost the keys that only a stopping node has.
#[test]
fn the_last_copy_of_a_node_that_stops_may_use_the_headroom() {
    let (mut cluster, keys) = filled(&["--maxmemory", &format!("{LIMIT_MB}mb"), "--copies", "1"], 62);
    let mut third = cluster.nodes.remove(2);
    signal(&third, "TERM");
    third.wait(crate::harness::cluster::SETTLES).expect("it stops");
    assert_eq!(cluster.nodes[0].connect().line("DBSIZE").unwrap().int(), Some(keys as i64));
}
