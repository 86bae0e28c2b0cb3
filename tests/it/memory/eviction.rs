//! Eviction: how often the adaptive policies miss, what they tell of a key, LRM, and when a write is refused.

use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;
use fastrand::Rng;
use shoal_testkit::resp::Client;
use std::collections::{BTreeMap, HashMap};

/// A cache for about a thousand values of a kilobyte.
const CACHE: &str = "c db=0 maxmemory=1mb policy=allkeys-adaptive";
const REQUESTS: u64 = 24_000;
/// Reads that are sent together.
const BATCH: usize = 40;
const OOM: &str = "-OOM command not allowed when used memory > 'maxmemory'.";

fn number(client: &mut Client, line: &str) -> i64 {
    let reply = client.line(line).expect("a reply");
    reply.int().unwrap_or_else(|| panic!("{line}: {reply}"))
}

#[track_caller]
fn all_ok(client: &mut Client, lines: impl IntoIterator<Item = String>) {
    let replies = pipeline(client, lines);
    assert_eq!(replies.iter().find(|reply| *reply != "+OK"), None);
}

/// Writes the keys `name0`, `name1`, ... with a kilobyte each, and with the `options` of SET.
#[track_caller]
fn fill(client: &mut Client, name: &str, count: usize, options: &str) {
    let value = "x".repeat(1000);
    all_ok(client, (0..count).map(|n| format!("SET {name}{n} {value} {options}")));
}

/// One of `keys` keys, the n-th of which is drawn 1/n^0.9 times as often as the first.
fn zipf(rng: &mut Rng, keys: u64) -> u64 {
    (((keys as f64).powf(0.1) - 1.0) * rng.f64() + 1.0).powi(10) as u64
}

fn trace(mut key: impl FnMut(&mut Rng, u64) -> u64) -> Vec<u64> {
    let mut rng = Rng::with_seed(1);
    (0..REQUESTS).map(|n| key(&mut rng, n)).collect()
}

/// Reads the keys of `trace`, and writes those that are missing; returns their number.
fn misses(client: &mut Client, trace: &[u64], size: fn(u64) -> usize) -> usize {
    let mut misses = 0;
    for keys in trace.chunks(BATCH) {
        let lengths = pipeline(client, keys.iter().map(|key| format!("GETRANGE {key} 0 0")));
        let missing = keys.iter().zip(lengths).filter(|(_, found)| found != "\"x\"");
        let writes: Vec<_> =
            missing.map(|(key, _)| format!("SET {key} {}", "x".repeat(size(*key)))).collect();
        misses += writes.len();
        all_ok(client, writes);
    }
    misses
}

/// The [`misses`] of exact LRU with room for values of `bytes`.
fn misses_of_lru(trace: &[u64], size: fn(u64) -> usize, bytes: usize) -> usize {
    let (mut last_use, mut order) = (HashMap::new(), BTreeMap::new());
    let (mut misses, mut used, mut times) = (0, 0, 0..);
    for keys in trace.chunks(BATCH) {
        misses += keys.iter().filter(|key| !last_use.contains_key(*key)).count();
        for (key, time) in keys.iter().zip(&mut times) {
            order.insert(time, *key);
            match last_use.insert(*key, time) {
                Some(before) => drop(order.remove(&before)),
                None => used += size(*key),
            }
        }
        while used > bytes {
            let (_, key) = order.pop_first().expect("something uses the memory");
            last_use.remove(&key);
            used -= size(key);
        }
    }
    misses
}

/// Checks that the policy has at most `bound` times the misses of exact LRU, which has room for as many bytes.
#[track_caller]
fn check_against_lru(trace: &[u64], size: fn(u64) -> usize, bound: f64) {
    let node = node(&["--cache", CACHE]);
    let mut client = node.connect();
    let own = misses(&mut client, trace, size);
    let keys = client.line("KEYS *").expect("a reply");
    let bytes = keys.items().iter().map(|key| size(text(key).parse().expect("a number"))).sum();
    let ratio = own as f64 / misses_of_lru(trace, size, bytes) as f64;
    println!("{ratio:.3} times the misses of LRU, with {bytes} bytes");
    assert!(ratio < bound && bytes > 800_000, "{ratio} with {bytes} bytes");
}

#[test]
fn a_part_of_a_loop_that_does_not_fit_is_kept() {
    check_against_lru(&trace(|_, n| n % 1500), |_| 1000, 0.7);
}

#[test]
fn popular_keys_outlast_scans() {
    let trace = trace(|rng, n| if n % 4000 < 2800 { zipf(rng, 2000) } else { 10_000 + n });
    check_against_lru(&trace, |_| 1000, 0.93);
}

#[test]
fn keys_that_were_popular_make_way() {
    check_against_lru(&trace(|rng, n| n / 6000 * 10_000 + zipf(rng, 5000)), |_| 1000, 1.05);
}

#[test]
fn recent_keys_stay_where_only_recency_matters() {
    check_against_lru(&trace(|rng, n| n / 8 + rng.u64(..1300)), |_| 1000, 1.08);
}

#[test]
fn large_values_make_way_for_small_ones_that_are_as_popular() {
    check_against_lru(&trace(|rng, _| zipf(rng, 8000)), |key| [200, 200, 200, 3500][key as usize % 4], 0.9);
}

#[test]
fn a_bulk_load_evicts_old_keys_and_keeps_those_in_use_even_if_large() {
    let node = node(&["--cache", CACHE]);
    let mut client = node.connect();
    assert_eq!(says(&mut client, &format!("SET large {}", "x".repeat(5000))), "+OK");
    for round in 0..150 {
        fill(&mut client, &format!("k{round}-"), 20, "");
        assert_eq!(says(&mut client, "GETRANGE large 0 0"), "\"x\"", "round {round}");
    }
    let mut left = |round| client.line(&format!("KEYS k{round}-*")).expect("a reply").items().len();
    assert!((0..20).map(&mut left).sum::<usize>() < 20 && (140..150).map(&mut left).sum::<usize>() > 190);
}

#[test]
fn the_volatile_form_evicts_only_keys_that_expire() {
    let node = node(&["--cache", "c db=0 maxmemory=1mb policy=volatile-adaptive"]);
    let mut client = node.connect();
    fill(&mut client, "kept", 600, "");
    fill(&mut client, "k", 1500, "EX 1000");
    assert_eq!(client.line("KEYS kept*").expect("a reply").items().len(), 600);
    assert!(info(&mut client, "evicted_keys") > 1000);
}

#[test]
fn idle_time_and_frequency_survive_turnover_restore_move_and_snapshots() {
    let began = std::time::Instant::now();
    let node = node(&[
        "--enable-debug-command",
        "yes",
        "--cache",
        "c db=0 maxmemory=1mb policy=volatile-adaptive",
        "--cache",
        "lru db=1 policy=allkeys-lru",
    ]);
    let mut client = node.connect();
    assert_eq!(says(&mut client, "SET new v"), "+OK");
    let dump = client.line("DUMP new").expect("a reply");
    for (key, option, value) in [("old", "IDLETIME", "5000"), ("used", "FREQ", "9"), ("hot", "FREQ", "200")] {
        let payload = dump.text().expect("a payload");
        let args = [b"RESTORE", key.as_bytes(), b"0", payload, option.as_bytes(), value.as_bytes()];
        assert_eq!(client.call(&args).expect("a reply").to_string(), "+OK");
    }
    fill(&mut client, "k", 2000, "EX 1000");
    let check_idle = |client: &mut Client, key: &str, at_first: i64| {
        let idle = number(client, &format!("OBJECT IDLETIME {key}")) - at_first;
        assert!((0..=began.elapsed().as_secs() as i64 + 2).contains(&idle), "{key}: {idle}");
    };
    for step in ["PING", "DEBUG RELOAD"] {
        assert!(says(&mut client, step).starts_with('+'));
        check_idle(&mut client, "new", 0);
        check_idle(&mut client, "old", 5000);
        assert_eq!(
            ["old", "used", "hot"].map(|key| number(&mut client, &format!("OBJECT FREQ {key}"))),
            [5, 9, 12]
        );
    }
    let reply = node.connect_memcached().line("mg old l u").expect("a reply");
    assert!(reply.starts_with("HD l50"), "{reply}");
    let reply = node.connect_memcached().line("gat 0 old\r\nmg old l").expect("a reply");
    let idle: u64 =
        reply.trim_end().rsplit_once("HD l").and_then(|(_, idle)| idle.parse().ok()).expect(&reply);
    assert!(idle <= began.elapsed().as_secs() + 1, "{reply}");
    assert_eq!(pipeline(&mut client, ["MOVE hot 1", "SELECT 1"]), [":1", "+OK"]);
    check_idle(&mut client, "hot", 0);
}

#[test]
fn policies_can_be_switched_while_memory_is_full() {
    let node = node(&["--cache", "c db=0 maxmemory=300kb"]);
    let mut client = node.connect();
    for policy in ["lfu", "adaptive", "lru", "adaptive", "lrm", "random", "adaptive"] {
        assert_eq!(says(&mut client, &format!("CONFIG SET maxmemory-policy allkeys-{policy}")), "+OK");
        fill(&mut client, policy, 400, "");
        assert!((200..330).contains(&number(&mut client, "DBSIZE")), "{policy}");
    }
}

#[test]
fn under_lrm_only_writes_count_as_use() {
    let node = node(&["--maxmemory-policy", "allkeys-lrm"]);
    let mut client = node.connect();
    assert_eq!(says(&mut client, "SET k 1"), "+OK");
    let dump = client.line("DUMP k").expect("a reply");
    for (line, is_use) in
        [("GET k", false), ("TOUCH k", false), ("INCR k", true), ("SET k 2", true), ("EXPIRE k 9999", true)]
    {
        let args =
            [&b"RESTORE"[..], b"k", b"0", dump.text().expect("a payload"), b"REPLACE", b"IDLETIME", b"5000"];
        assert_eq!(client.call(&args).expect("a reply").to_string(), "+OK");
        assert!(!says(&mut client, line).starts_with('-'));
        assert_eq!(number(&mut client, "OBJECT IDLETIME k") < 5000, is_use, "{line}");
    }
}

#[test]
fn all_nodes_of_a_cluster_take_the_policy_and_keep_keys_that_only_their_primaries_see_read() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--cache", "c db=0 maxmemory=1mb"]);
    let mut client = cluster.nodes[1].connect();
    assert_eq!(says(&mut client, "CONFIG SET maxmemory-policy allkeys-adaptive"), "+OK");
    for node in &cluster.nodes {
        let policy = || says(&mut node.connect(), "CONFIG GET maxmemory-policy");
        cluster.await_that("the policy is shared", || policy().contains("allkeys-adaptive"));
    }
    let (value, mut lost) = ("x".repeat(1000), 0);
    fill(&mut client, "hot", 60, "");
    for round in 0..40 {
        // A node refuses writes if the primaries of its replicas stall.
        pipeline(&mut client, (0..100).map(|n| format!("SET k{round}-{n} {value}")));
        let found = pipeline(&mut client, (0..60).map(|n| format!("GETRANGE hot{n} 0 0")));
        lost = found.iter().filter(|reply| *reply != "\"x\"").count();
    }
    assert!(lost <= 10, "{lost}");
    cluster.await_that("keys are evicted", || number(&mut client, "DBSIZE") < 2000);
}

/// Reads 200 keys all the time, while many more with this `prefix` are written once. Returns how many of the former are evicted.
fn hot_keys_lost(client: &mut Client, prefix: &str) -> usize {
    let (value, mut lost) = ("x".repeat(1000), 0);
    fill(client, "hot", 200, "");
    for round in 0..60 {
        // A node refuses writes if the primaries of its replicas stall.
        pipeline(client, (0..300).map(|n| format!("SET {prefix}{round}-{n} {value}")));
        let found = pipeline(client, (0..200).map(|n| format!("GETRANGE hot{n} 0 0")));
        lost = found.iter().filter(|reply| *reply != "\"x\"").count();
    }
    assert!(number(client, "DBSIZE") < 10_000, "keys are evicted");
    lost
}

const LFU_CACHE: [&str; 2] = ["--cache", "c db=0 maxmemory=4mb policy=allkeys-lfu"];

#[test]
fn a_cluster_keeps_the_keys_that_are_in_use() {
    for cache in [LFU_CACHE, ["--cache", "c db=0 maxmemory=4mb policy=allkeys-adaptive"]] {
        let alone = hot_keys_lost(&mut node(&cache).connect(), "once");
        let cluster = Cluster::start_with(3, &[&cache[..], &[LONGEST_LEASE]].concat());
        let lost = hot_keys_lost(&mut cluster.nodes[0].connect(), "once");
        assert!(lost <= alone + 2, "{cache:?}: {lost}, and {alone} at one node");
    }
}

#[test]
fn so_does_a_node_whose_other_keys_share_a_hash_tag() {
    let node = node(&LFU_CACHE);
    let lost = hot_keys_lost(&mut node.connect(), "{once}");
    assert!(lost <= 2, "{lost}");
}

/// A write must not be refused because the sampled entries are all locked.
#[test]
fn locked_keys_do_not_hide_those_that_can_be_evicted() {
    for (policy, lasting) in [("allkeys-random", 0), ("allkeys-adaptive", 0), ("volatile-lru", 1000)] {
        let node = node(&["--cache", &format!("c db=0 policy={policy}")]);
        let mut client = node.connect();
        all_ok(&mut client, (0..lasting).map(|n| format!("SET {{a}}lasting{n} v")));
        all_ok(&mut client, (0..400).map(|n| format!("SET {{a}}{n} v EX 1000")));
        let locks = pipeline(&mut client, (0..400).map(|n| format!("ITEM.LOCK {{a}}{n} 600000")));
        assert!(locks.iter().all(|reply| reply.starts_with('[')), "{locks:?}");
        let info = client.line("CACHE INFO c").expect("a reply");
        let memory =
            info.items().chunks(2).find(|pair| text(&pair[0]) == "memory").expect("a field")[1].int();
        assert_eq!(
            says(&mut client, &format!("CACHE SET c maxmemory={}", memory.expect("a number") + 3000)),
            "+OK"
        );
        fill(&mut client, "{a}new", 50, "EX 1000");
        assert_eq!(says(&mut client, "CACHE SET c maxmemory=1kb"), "+OK");
        eventually("only locked keys are left", || number(&mut client, "DBSIZE") == 400 + lasting);
        eventually("writes are refused", || says(&mut client, "SET more v EX 1000").starts_with(OOM));
    }
}

#[test]
fn the_error_of_a_full_cache_names_it() {
    let node = node(&["--cache", "jobs db=1 maxmemory=1kb"]);
    let mut client = node.connect();
    let named = format!("{OOM} Cache 'jobs' has used up its quota of 1kb.");
    assert_eq!(pipeline(&mut client, ["SET k v", "SELECT 1"]), ["+OK", "+OK"]);
    fill(&mut client, "first", 1, "");
    for line in ["SET a 1", "EVAL \"return redis.call('set', 'a', 1)\" 0", "EVAL \"#!lua\\nreturn 1\" 0"] {
        let reply = says(&mut client, line);
        assert!(reply.starts_with(&named), "{line}: {reply}");
    }
    let lines = ["SELECT 0", "MOVE k 1", "CACHE DROP jobs", "CONFIG SET maxmemory 1", "SET a 1"];
    let replies = pipeline(&mut client, lines);
    assert_eq!([&replies[1], &replies[4]], [&named, OOM]);
}
