//! Copies and `maxmemory`.

use crate::harness::cluster::{Cluster, SETTLES, member_with, signal};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::ops::Range;

fn figure(node: &Server, name: &str) -> usize {
    let info = node.connect().line("INFO memory stats").unwrap();
    let text = String::from_utf8_lossy(info.text().unwrap()).into_owned();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().parse().unwrap()
}

fn used_memory(node: &Server) -> usize {
    figure(node, "used_memory")
}

/// A node that took copies beyond its limit would refuse all writes.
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

/// Only a node that takes back what it has held may exceed its limit.
#[test]
fn a_new_node_that_is_a_little_too_small_keeps_room_for_writes() {
    const LIMIT: usize = 24 << 20;
    let mut cluster = Cluster { nodes: vec![member_with(None, &[])] };
    let mut client = cluster.nodes[0].connect();
    for n in 0.. {
        if n % 10 == 0 && used_memory(&cluster.nodes[0]) > LIMIT + LIMIT / 10 {
            break;
        }
        client.line(&format!("SETRANGE key{n} 30000 x")).unwrap();
    }
    cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &["--maxmemory", &LIMIT.to_string()]));
    await_no_room(&cluster);
}

/// The limit of each node in the tests below, in MB.
const LIMIT_MB: usize = 48;

fn write(n: usize) -> String {
    format!("SETRANGE key{n} 60000 x")
}

/// Starts three nodes, and writes until one has used so many `percent` of its limit; returns the number of keys.
fn filled(directives: &[&str], percent: usize) -> (Cluster, usize) {
    let directives = [&[MODERATE_LEASE], directives].concat();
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

/// The headroom must not cost the keys that only a stopping node has.
#[test]
fn the_last_copy_of_a_node_that_stops_may_use_the_headroom() {
    let (mut cluster, keys) = filled(&["--maxmemory", &format!("{LIMIT_MB}mb"), "--copies", "1"], 62);
    let mut third = cluster.nodes.remove(2);
    signal(&third, "TERM");
    third.wait(SETTLES).expect("it stops");
    assert_eq!(cluster.nodes[0].connect().line("DBSIZE").unwrap().int(), Some(keys as i64));
}

/// Three nodes with these directives, and with keys that expire in a day until one has used so many `percent` of its limit.
fn filled_with_sessions(directives: &[&str], percent: usize) -> (Cluster, i64) {
    let limit = format!("{LIMIT_MB}mb");
    let cluster = Cluster::start_with(3, &[&[MODERATE_LEASE, "--maxmemory", &limit], directives].concat());
    let (mut client, mut keys) = (cluster.nodes[0].connect(), 0);
    while cluster.nodes.iter().map(used_memory).max() < Some((LIMIT_MB << 20) * percent / 100) {
        write_sessions(&mut client, keys..keys + 100);
        keys += 100;
    }
    (cluster, keys)
}

fn write_sessions(client: &mut Client, numbers: Range<i64>) {
    let value = "x".repeat(4000);
    let replies = pipeline(client, numbers.map(|n| format!("SET session{n} {value} EX 86400")));
    assert!(replies.iter().all(|reply| reply == "+OK"), "{replies:?}");
}

fn assert_keys(cluster: &Cluster, keys: i64) {
    let found = cluster.nodes[0].connect().line("DBSIZE").unwrap().int();
    assert_eq!(found, Some(keys), "{}{}", cluster.status(), cluster.logs());
}

/// Ends the first node by a signal, and starts it again as the last one once `meanwhile` has returned.
fn restart(cluster: &mut Cluster, how: &str, meanwhile: impl FnOnce(&Cluster)) {
    let mut node = cluster.nodes.remove(0);
    signal(&node, how);
    node.wait(SETTLES).expect("it ends");
    meanwhile(cluster);
    cluster.nodes.push(node.start_again().expect("it starts"));
    cluster.settle(3);
}

/// Waits until the cluster says that the copies of a missing node are not made.
fn await_sparing(cluster: &Cluster) {
    cluster.await_that("copies wait for the node", || {
        let status = cluster.status();
        status.contains("is expected back") && status.contains("left to do: nothing")
    });
}

/// The node's share of each cache follows its memory, so its quota must too.
#[test]
fn quotas_hold_as_much_when_one_node_gets_more_memory_or_less() {
    let cache = ["--cache", "pages", "db=0", "maxmemory=3mb", "policy=allkeys-lru"];
    let cluster = Cluster::start_with(3, &[&[MODERATE_LEASE, "--maxmemory", "40mb"], &cache[..]].concat());
    write_sessions(&mut cluster.nodes[0].connect(), 0..950);
    for mb in [70, 20] {
        set_limit(&cluster, 0, mb);
        assert_keys(&cluster, 950);
    }
}

/// The node has all copies from the start, so their number does not grow. But it ends up serving four fifths of the keys.
#[test]
fn a_quota_without_replicas_grows_with_the_partitions_that_a_node_serves() {
    let cache = ["--cache", "pages", "db=0", "maxmemory=3mb", "policy=allkeys-lru", "replicated=no"];
    let cluster = Cluster::start_with(2, &[&[LONGEST_LEASE, "--maxmemory", "40mb"], &cache[..]].concat());
    let mut client = cluster.nodes[0].connect();
    write_sessions(&mut client, 0..1100);
    set_limit(&cluster, 0, 160);
    write_sessions(&mut client, 1100..1200);
    assert_keys(&cluster, 1200);
}

/// Gives the node `at` a limit of so many MB, and waits until the partitions are placed for that.
fn set_limit(cluster: &Cluster, at: usize, mb: usize) {
    let reply = cluster.nodes[at].connect().line(&format!("CONFIG SET maxmemory {mb}mb")).unwrap();
    assert_eq!(reply.to_string(), "+OK");
    cluster.await_that("the limit is known", || cluster.status().contains(&format!(" {mb} MB")));
    cluster.settle(cluster.nodes.len());
}

mod long {
    use super::*;

    /// When one of three nodes dies, new copies could fill the others. A `noeviction` cache at 73 % must still accept rewrites.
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
            // A quota grows with the copies.
            if directives[0] == "--cache" {
                cluster.settle(2)
            } else {
                await_no_room(&cluster)
            }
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

    /// The other two must not evict keys to make room for its copies.
    #[test]
    fn a_full_cache_keeps_its_keys_while_each_node_restarts_or_hangs() {
        for directives in [
            &["--maxmemory-policy", "allkeys-lru"][..],
            &["--maxmemory-policy", "volatile-lfu", "--appendonly", "yes"],
        ] {
            let (mut cluster, keys) = filled_with_sessions(directives, 97);
            for how in ["TERM", "KILL"] {
                restart(&mut cluster, how, await_sparing);
                assert_keys(&cluster, keys);
            }
            let hung = cluster.nodes.remove(0);
            signal(&hung, "STOP");
            await_sparing(&cluster);
            signal(&hung, "CONT");
            cluster.nodes.push(hung);
            cluster.settle(3);
            assert_keys(&cluster, keys);
        }
    }

    #[test]
    fn copies_that_stand_in_for_a_node_give_way_to_new_keys() {
        let (mut cluster, keys) = filled_with_sessions(&["--maxmemory-policy", "allkeys-lru"], 65);
        cluster.nodes.truncate(2);
        await_sparing(&cluster);
        let more = keys + keys / 4;
        write_sessions(&mut cluster.nodes[0].connect(), keys..more);
        cluster.await_that("copies are given up", || {
            cluster.nodes.iter().all(|node| used_memory(node) < LIMIT_MB << 20)
        });
        assert_keys(&cluster, more);
    }

    #[test]
    fn keys_are_evicted_for_the_copies_of_a_node_that_stays_away_or_is_drained() {
        for is_drained in [false, true] {
            let (mut cluster, _) = filled_with_sessions(&["--maxmemory-policy", "allkeys-lru"], 95);
            let order = if is_drained {
                format!("CLUSTER DRAIN {}", cluster.nodes[2].resp_addr())
            } else {
                cluster.nodes.truncate(2);
                await_sparing(&cluster);
                "CONFIG SET cluster-evict-delay 1".into()
            };
            assert_eq!(cluster.nodes[0].connect().line(&order).unwrap().to_string(), "+OK");
            cluster.settle(2);
            cluster.await_that("keys are evicted", || figure(&cluster.nodes[0], "evicted_keys") > 0);
        }
    }

    /// If a returning node left a part of its memory free, the cluster would have fewer copies after each restart.
    #[test]
    fn a_node_that_evicts_nothing_takes_back_all_that_it_held() {
        let (mut cluster, mut keys) = filled_with_sessions(&[], 90);
        let (mut client, value) = (cluster.nodes[0].connect(), "x".repeat(4000));
        for round in 0.. {
            let replies = pipeline(&mut client, (0..50).map(|n| format!("SET job{round}:{n} {value}")));
            match replies.iter().filter(|reply| *reply == "+OK").count() {
                0 => break,
                accepted => keys += accepted as i64,
            }
        }
        for how in ["TERM", "KILL", "TERM"] {
            restart(&mut cluster, how, await_sparing);
            assert!(!cluster.status().contains("no room"), "{}", cluster.status());
        }
        assert_keys(&cluster, keys);
    }

    /// A full cache of 1 MB must not keep partitions at one copy, as they also have the keys of all other caches.
    #[test]
    fn full_quotas_keep_no_partition_from_being_copied_and_lose_no_key() {
        let caches = [("jobs", "db=1", "policy=noeviction"), ("pages", "db=2", "policy=allkeys-lru")];
        let caches = caches.map(|(name, db, policy)| ["--cache", name, db, "maxmemory=2mb", policy]).concat();
        let mut cluster =
            Cluster::start_with(3, &[&[MODERATE_LEASE, "--maxmemory", "200mb"], &caches[..]].concat());
        let (mut client, value) = (cluster.nodes[0].connect(), "x".repeat(1000));
        for (db, count) in [(1, 5000), (2, 2300)] {
            client.line(&format!("SELECT {db}")).unwrap();
            pipeline(&mut client, (0..count).map(|n| format!("SET key{n} {value}")));
        }
        let sizes = |cluster: &Cluster| {
            pipeline(&mut cluster.nodes[0].connect(), ["SELECT 1", "DBSIZE", "SELECT 2", "DBSIZE"])
        };
        let before = sizes(&cluster);
        assert!(before[1] != ":5000" && before[3] == ":2300", "{before:?}");
        restart(&mut cluster, "KILL", |others| others.settle(2));
        assert_eq!(sizes(&cluster), before);
    }

    #[test]
    fn a_node_whose_limit_is_lowered_gives_away_partitions_instead_of_evicting() {
        let (cluster, keys) = filled_with_sessions(&["--maxmemory-policy", "allkeys-lru"], 50);
        let lower = |node: &Server, mb: usize| {
            assert_eq!(
                node.connect().line(&format!("CONFIG SET maxmemory {mb}mb")).unwrap().to_string(),
                "+OK"
            );
        };
        let fits = |node: &Server, mb: usize| {
            used_memory(node) < (mb << 20) + figure(node, "mem_not_counted_for_evict")
        };
        lower(&cluster.nodes[2], 16);
        cluster.await_that("it is within its limit", || fits(&cluster.nodes[2], 16));
        cluster.settle(3);
        assert_keys(&cluster, keys);
        // Nothing fits elsewhere any more.
        cluster.nodes.iter().for_each(|node| lower(node, 12));
        cluster.await_that("all are within their limits", || cluster.nodes.iter().all(|node| fits(node, 13)));
    }

    #[test]
    fn a_small_node_whose_limit_is_lowered_evicts_nothing_that_fits_elsewhere() {
        let directives = [LONGEST_LEASE, "--maxmemory", "24mb", "--maxmemory-policy", "allkeys-lru"];
        let cluster = Cluster::start_with(4, &directives);
        let mut client = cluster.nodes[0].connect();
        (0..65).for_each(|batch| write_sessions(&mut client, batch * 100..(batch + 1) * 100));
        set_limit(&cluster, 3, 10);
        let small = &cluster.nodes[3];
        cluster.await_that("it is within its limit", || {
            used_memory(small) < (10 << 20) + figure(small, "mem_not_counted_for_evict")
        });
        assert_keys(&cluster, 6500);
    }
}
