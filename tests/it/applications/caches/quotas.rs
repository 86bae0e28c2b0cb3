//! Memory: quotas, the node's own limit beside them, embedded nodes, and caches without replicas.

use super::{check, figure, in_db, refused};
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal::config::Config;
use shoal_testkit::resp::Client;

pub(super) const MB: i64 = 1 << 20;

/// Writes `count` keys of a kilobyte; returns how many were refused.
pub(super) fn fill(client: &mut Client, name: &str, count: usize) -> usize {
    let value = "x".repeat(1000);
    let replies = pipeline(client, (0..count).map(|n| format!("SET {name}{n} {value}")));
    assert!(replies.iter().all(|reply| reply == "+OK" || reply.starts_with("-OOM")), "{replies:?}");
    replies.iter().filter(|reply| *reply != "+OK").count()
}

#[test]
fn a_full_cache_evicts_or_refuses_by_its_own_policy_and_leaves_the_others_alone() {
    let caches =
        ["--cache", "pages db=0 maxmemory=1mb policy=allkeys-lfu", "--cache", "jobs db=1 maxmemory=1mb"];
    let node = node(&[&caches[..], &["--lfu-decay-time", "0"]].concat());
    let (mut pages, mut jobs, mut other) = (in_db(&node, 0), in_db(&node, 1), in_db(&node, 2));
    assert_eq!(fill(&mut other, "k", 2000), 0);
    let kept = 2000 - fill(&mut jobs, "k", 2000);
    assert!((900..1050).contains(&kept), "{kept}");
    pipeline(&mut pages, std::iter::once("SET hot v").chain(["GET hot"; 200]));
    assert_eq!(fill(&mut pages, "k", 4000), 0);
    let item = format!("set item 0 0 1000\r\n{}", "x".repeat(1000));
    assert_eq!(node.connect_memcached().line(&item).expect("a reply"), "STORED\r\n");
    check(&mut pages, &[("EXISTS hot", ":1")]);
    assert!(pages.line("OBJECT FREQ hot").expect("a reply").int() > Some(5));
    assert!((MB * 9 / 10..=MB).contains(&figure(&mut pages, "pages", "memory")));
    assert_eq!(figure(&mut pages, "pages", "keys") + figure(&mut pages, "pages", "evictions"), 4002);
    assert_eq!([figure(&mut jobs, "pages", "hits"), figure(&mut jobs, "jobs", "keys")], [201, kept as i64]);
    check(&mut other, &[("DBSIZE", ":2000")]);
    for line in
        ["MOVE k1999 1", "COPY k0 new DB 1", "EVAL \"redis.call('select', 1) redis.call('set', 'a', 1)\" 0"]
    {
        refused(&mut other, line, "OOM");
    }
    check(
        &mut jobs,
        &[("DEL k0 k1 k2", ":3"), ("SET a 1", "+OK"), ("CACHE SET pages maxmemory=100kb", "+OK")],
    );
    eventually("it shrinks", || figure(&mut jobs, "pages", "memory") <= 100 << 10);
}

#[test]
fn collections_count_with_about_what_the_allocator_gives_them() {
    let node = node(&["--cache", "c db=0"]);
    let mut client = node.connect();
    let long = "x".repeat(200);
    for (grow, shrink) in [
        ("HSET k field# value#", "HDEL k field#"),
        ("SADD k member#", "SREM k member#"),
        ("ZADD k # member#", "ZREM k member#"),
        (&format!("RPUSH k {long}"), "LPOP k"),
        (&format!("XADD k * f {long}"), "XTRIM k MAXLEN 0"),
        (&format!("APPEND k {long}"), "DEL k"),
        ("HSET k# a 1 b 2", "DEL k#"),
    ] {
        let before = info(&mut client, "used_memory") as i64;
        pipeline(&mut client, (0..10_000).map(|n| grow.replace('#', &n.to_string())));
        let (taken, counted) =
            (info(&mut client, "used_memory") as i64 - before, figure(&mut client, "c", "memory"));
        assert!((counted - taken).abs() < taken / 4 + 100_000, "{grow}: {counted} counted, {taken} taken");
        pipeline(&mut client, (0..10_000).map(|n| shrink.replace('#', &n.to_string())));
        assert!(figure(&mut client, "c", "memory") < counted / 20, "{shrink}");
        check(&mut client, &[("FLUSHDB SYNC", "+OK")]);
        assert_eq!(figure(&mut client, "c", "memory"), 0);
    }
}

#[test]
fn a_full_node_takes_no_key_and_no_room_from_a_cache_with_a_quota() {
    for policy in ["allkeys-lru", "noeviction"] {
        let node =
            node(&["--maxmemory-policy", policy, "--cache", "c db=1 maxmemory=2mb policy=allkeys-lru"]);
        let (mut cache, mut other, mut kept) = (in_db(&node, 1), in_db(&node, 0), in_db(&node, 2));
        check(&mut kept, &[("CACHE SET kept db=2 policy=noeviction", "+OK")]);
        let limit = info(&mut other, "used_memory") + 4 * MB as u64;
        check(&mut other, &[(&format!("CONFIG SET maxmemory {limit}"), "+OK")]);
        assert_eq!(fill(&mut cache, "early", 500) + fill(&mut kept, "k", 200), 0);
        assert_eq!(fill(&mut other, "k", 5000) > 0, policy == "noeviction");
        let others = other.line("DBSIZE").expect("a reply").int().expect("a number");
        assert!((500..2000).contains(&others), "{others}");
        assert_eq!(fill(&mut cache, "late", 1000), 0);
        check(&mut cache, &[("DBSIZE", ":1500"), ("SELECT 2", "+OK"), ("DBSIZE", ":200")]);
    }
}

#[test]
fn the_flush_of_a_cache_costs_the_others_no_key() {
    let node = node(&["--maxmemory-policy", "allkeys-lru", "--cache", "c db=1 maxmemory=24mb"]);
    let (mut cache, mut other) = (in_db(&node, 1), in_db(&node, 0));
    let limit = info(&mut other, "used_memory") + 34 * MB as u64;
    check(&mut other, &[(&format!("CONFIG SET maxmemory {limit}"), "+OK")]);
    assert_eq!(fill(&mut cache, "k", 20_000) + fill(&mut other, "k", 500), 0);
    check(&mut cache, &[("FLUSHDB SYNC", "+OK")]);
    eventually("it is freed", || info(&mut other, "lazyfreed_objects") == 20_000);
    check(&mut other, &[("DBSIZE", ":500")]);
}

#[test]
fn each_embedded_node_keeps_to_its_own_limit() {
    let start = |limit: &str| {
        let mut config = Config::default();
        let policy = ("maxmemory-policy", "allkeys-lru");
        for (name, value) in
            [("port", "0"), ("memcached-port", "0"), ("workers", "1"), ("maxmemory", limit), policy]
        {
            config.set(name, value).expect("a directive");
        }
        shoal::Node::start(config).expect("it starts")
    };
    let nodes = [start("1mb"), start("3mb")];
    let [mut small, mut large] = nodes.each_ref().map(|node| Client::over(node.connect().expect("it runs")));
    assert_eq!(fill(&mut small, "k", 2000) + fill(&mut large, "k", 2000), 0);
    assert!((MB * 9 / 10..=MB).contains(&(info(&mut small, "used_memory") as i64)));
    assert!((2_000_000..2_200_000).contains(&info(&mut large, "used_memory")));
    assert_eq!([info(&mut small, "evicted_keys") > 900, info(&mut large, "evicted_keys") > 0], [true, false]);
    check(&mut small, &[("CONFIG SET maxmemory-policy noeviction", "+OK"), ("FLUSHALL", "+OK")]);
    assert_eq!(info(&mut small, "used_memory"), 0);
    let pushed = pipeline(&mut small, (0..2000).map(|_| format!("RPUSH list {}", "x".repeat(1000))));
    assert!(pushed[800] == ":801" && pushed[1100].starts_with("-OOM"));
}

#[test]
fn a_cache_without_replicas_has_one_copy_that_moves_with_its_partitions_and_dies_with_its_node() {
    let mut cluster = Cluster::start_with(3, &["--cache", "c db=1 replicated=no", "--cache", "safe db=2"]);
    let mut client = in_db(&cluster.nodes[0], 1);
    fill(&mut client, "k", 1000);
    // Transactions do send their changes to replicas.
    let across = (0..50)
        .flat_map(|n| ["MULTI".into(), format!("APPEND k{n} a"), format!("APPEND k1{n} b"), "EXEC".into()]);
    assert!(pipeline(&mut client, across).iter().all(|reply| !reply.starts_with('-')));
    pipeline(&mut client, (900..1000).map(|n| format!("MOVE k{n} 2")));
    refused(&mut client, "SWAPDB 1 2", "replicated=no");
    let is_one_copy =
        |client: &mut Client| (900_000..1_000_000).contains(&figure(client, "c", "total-memory"));
    eventually("there is one copy", || is_one_copy(&mut client));
    let name = crate::harness::text(&cluster.nodes[1].connect().line("CLUSTER MYID").expect("a reply"));
    assert!(!says(&mut client, &format!("CLUSTER DRAIN {name}")).starts_with('-'));
    cluster.settle(2);
    check(&mut client, &[("DBSIZE", ":900"), ("STRLEN k7", ":1001")]);
    eventually("there is one copy", || is_one_copy(&mut client));
    pipeline(&mut client, (0..900).map(|n| format!("SET k{n} new")));
    signal(&cluster.nodes.remove(2), "KILL");
    let found = pipeline(&mut client, (0..900).map(|n| format!("GET k{n}")));
    let count = |reply: &str| found.iter().filter(|found| *found == reply).count();
    assert!(count("nil") > 200 && count("nil") + count("\"new\"") == 900 && count("nil") < 700, "{found:?}");
    check(&mut client, &[("SELECT 2", "+OK"), ("DBSIZE", ":100")]);
}

/// Each node evicts its share, and must not ask the others to evict what they have evicted already.
#[test]
fn a_lower_quota_evicts_only_the_excess() {
    let cache = "c db=0 maxmemory=20mb policy=allkeys-lru";
    let cluster = Cluster::start_with(3, &["--cache", cache, MODERATE_LEASE]);
    let mut client = cluster.nodes[0].connect();
    assert_eq!(fill(&mut client, "k", 15_000), 0);
    check(&mut client, &[("CACHE SET c maxmemory=3mb", "+OK")]);
    // Requests to evict may still be on their way when all nodes fit.
    let (mut last, mut calm) = (0, 0);
    cluster.await_that("eviction has ended", || {
        let evictions = figure(&mut client, "c", "evictions");
        calm = if std::mem::replace(&mut last, evictions) == evictions { calm + 1 } else { 0 };
        calm > 15 && figure(&mut client, "c", "memory") <= 3 * MB
    });
    let kept = figure(&mut client, "c", "total-memory");
    assert!(kept > 3 * 3 * MB * 3 / 4, "{kept} bytes");
}
