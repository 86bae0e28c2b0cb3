//! `ttl`, `sliding`, `tombstone` and `stale`.

use super::{check, figure, in_db};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;

fn left_s(client: &mut Client, key: &str) -> i64 {
    client.line(&format!("TTL {key}")).expect("a reply").int().expect("a number")
}

#[track_caller]
fn lives(client: &mut Client, key: &str, about_s: i64) {
    let left_s = left_s(client, key);
    assert!((about_s * 6 / 10..=about_s).contains(&left_s), "{key} has {left_s} s left");
}

fn await_expiry(client: &mut Client, key: &str) {
    eventually("it expires", || left_s(client, key) == -2);
}

#[test]
fn keys_of_every_type_get_the_lifetime_unless_they_bring_their_own() {
    let node = node(&["--cache", "c db=0 ttl=1000s"]);
    let mut client = node.connect();
    let writes = [
        "SET string v",
        "INCR number",
        "HSET hash f v",
        "RPUSH list a b",
        "SADD set m",
        "ZADD zset 1 m",
        "XADD stream * f v",
        "PFADD hll a",
        "LMOVE list moved LEFT LEFT",
        "SUNIONSTORE union set",
        "EVAL \"redis.call('set', 'scripted', 1)\" 0",
        "SET own v EX 100",
        "SET lasting v",
        "PERSIST lasting",
        "SELECT 1",
        "MSET outside v entering v",
        "MOVE entering 0",
    ];
    assert!(pipeline(&mut client, writes).iter().all(|reply| !reply.starts_with('-')));
    check(&mut client, &[("TTL outside", ":-1"), ("SELECT 0", "+OK"), ("TTL lasting", ":-1")]);
    let mut items = node.connect_memcached();
    items.line("set item 0 0 1\r\nv\r\nset timed 0 100 1\r\nv\r\nmg vivified N0").expect("a reply");
    for key in
        "string number hash list set zset stream hll moved union scripted entering item vivified".split(' ')
    {
        lives(&mut client, key, 1000);
    }
    ["own", "timed"].iter().for_each(|key| lives(&mut client, key, 100));
}

#[test]
fn a_use_renews_a_sliding_lifetime_and_is_no_change() {
    let node = node(&["--cache", "c db=0 ttl=1000s sliding=yes"]);
    let (mut client, mut watcher) = (node.connect(), node.connect());
    pipeline(&mut client, ["SET s v", "HSET h f v", "RPUSH l a", "SET long v EX 5000"]);
    for (key, line, left_s) in [
        ("s", "GET s", 1000),
        ("s", "APPEND s w", 1000),
        ("s", "TOUCH s", 1000),
        ("h", "HGET h f", 1000),
        ("h", "HSET h f w", 1000),
        ("l", "LRANGE l 0 -1", 1000),
        ("s", "EXISTS s", 100),
        ("s", "SET s other NX", 100),
        ("s", "GETEX s EX 200", 200),
    ] {
        pipeline(&mut client, [&format!("EXPIRE {key} 100"), line]);
        lives(&mut client, key, left_s);
    }
    check(&mut watcher, &[("WATCH s", "+OK"), ("MULTI", "+OK")]);
    assert!(node.connect_memcached().line("get s").expect("a reply").contains("vw"));
    lives(&mut client, "s", 1000);
    check(&mut watcher, &[("EXEC", "[]"), ("GET long", "\"v\"")]);
    lives(&mut client, "long", 5000);
    // Reads in quick succession change nothing.
    let before = says(&mut client, "PEXPIRETIME s");
    std::thread::sleep(std::time::Duration::from_millis(5));
    check(&mut client, &[("GET s", "\"vw\""), ("PEXPIRETIME s", &before)]);
}

#[test]
fn a_tombstone_drops_plain_writes_and_nothing_else() {
    let node = node(&["--cache", "c db=0 tombstone=1h", "--notify-keyspace-events", "EA"]);
    let (mut client, mut events) = (node.connect(), node.connect());
    pipeline(&mut client, ["SET k v", "DEL k"]);
    says(&mut events, "PSUBSCRIBE __keyevent*");
    let plain = [
        ("SET k v", "+OK"),
        ("SETEX k 100 v", "+OK"),
        ("HSET k a 1 b 2", ":2"),
        ("MSET k v k w", "+OK"),
        ("EVAL \"redis.call('hset', KEYS[1], 'f', 1) return redis.call('expire', KEYS[1], 9)\" 1 k", ":0"),
    ];
    for write in plain {
        check(&mut client, &[write, ("EXISTS k", ":0"), ("DBSIZE", ":0")]);
    }
    let mut items = node.connect_memcached();
    assert_eq!(items.line("set k 0 0 1\r\nv\r\nget k").expect("a reply"), "STORED\r\nEND\r\n");
    assert_eq!(figure(&mut client, "c", "dropped-writes"), 6);
    check(&mut client, &[("SET other v", "+OK")]);
    assert!(events.recv().expect("an event").to_string().contains("other"), "a dropped write has no event");
    // Locks, and keys that are deleted and written again on purpose.
    check(
        &mut client,
        &[("SET k 1 NX", "+OK"), ("SET k 2", "+OK"), ("GETDEL k", "\"2\""), ("SETNX k 3", ":1")],
    );
    let again = items.line("delete k\r\nadd k 0 0 1\r\n4\r\nget k").expect("a reply");
    assert_eq!(again, "DELETED\r\nSTORED\r\nVALUE k 0 1\r\n4\r\nEND\r\n");
    assert_eq!(pipeline(&mut client, ["MULTI", "DEL k", "SET k 5", "EXEC", "GET k"])[4], "\"5\"");
    check(&mut client, &[("DEL k", ":1"), ("RENAME other k", "+OK"), ("GET k", "\"v\"")]);
    check(&mut client, &[("SET other v", "+OK"), ("SETNX other v", ":1")]);
    // Neither an empty queue nor a key that never was leaves a tombstone.
    pipeline(&mut client, ["RPUSH q a", "LPOP q", "RPUSH q b", "DEL new", "SET new v"]);
    check(
        &mut client,
        &[("EXISTS q new", ":2"), ("CACHE SET c tombstone=50ms", "+OK"), ("DEL k q new other", ":4")],
    );
    eventually("they end", || figure(&mut client, "c", "remains") == 0);
    assert_eq!(figure(&mut client, "c", "memory"), 0);
    check(&mut client, &[("SET k v", "+OK"), ("EXISTS k", ":1")]);
}

/// A SET with NX behind its tags must be stored, and not answered with OK and dropped.
#[test]
fn an_option_behind_tags_passes_a_tombstone_and_a_tag_of_its_name_does_not() {
    let node = node(&["--cache", "c db=0 tombstone=1h"]);
    let mut client = node.connect();
    pipeline(&mut client, ["SET k v", "DEL k"]);
    check(&mut client, &[("SET k v TAGS 2 a nx", "+OK"), ("EXISTS k", ":0")]);
    check(&mut client, &[("SET k v TAGS 2 tags fields NX", "+OK"), ("DEL k", ":1")]);
    check(&mut client, &[("HSETEX k FIELDS 1 f fnx", ":1"), ("EXISTS k", ":0")]);
    check(&mut client, &[("HSETEX k FIELDS 1 f v FNX", ":1"), ("EXISTS k", ":1")]);
}

#[test]
fn only_an_option_makes_zadd_pass_a_tombstone() {
    let node = node(&["--cache", "c db=0 tombstone=1h"]);
    let mut client = node.connect();
    pipeline(&mut client, ["SET k v", "DEL k"]);
    check(&mut client, &[("ZADD k 1 nx", ":1"), ("EXISTS k", ":0")]);
    says(&mut client, "ZADD k CH INCR NX 1 member");
    check(&mut client, &[("EXISTS k", ":1")]);
}

#[test]
fn one_reader_refills_an_expired_string_while_the_others_get_the_old_one() {
    let node = node(&["--cache", "c db=0 stale=1h"]);
    let (mut client, mut items) = (node.connect(), node.connect_memcached());
    let keys = ["page", "item", "deleted", "tagged", "flushed"];
    pipeline(&mut client, keys.map(|key| format!("SET {key} old PX 1 TAGS 1 {key}")));
    await_expiry(&mut client, "flushed");
    let reads = ["GET page", "GET page", "MGET page none", "EXISTS page", "STRLEN page"];
    assert_eq!(pipeline(&mut client, reads), ["nil", "\"old\"", "[\"old\" nil]", ":0", ":0"]);
    let read = items.line("get item\r\nget item\r\nmg item v").expect("a reply");
    assert_eq!(read, "END\r\nVALUE item 0 3\r\nold\r\nEND\r\nVA 3 Z X\r\nold\r\n");
    assert_eq!(figure(&mut client, "c", "stale-hits"), 4);
    eventually("another reader is asked to refill it", || says(&mut client, "GET page") == "nil");
    // Whatever replaces or removes a key ends its old value.
    check(&mut client, &[("APPEND page new", ":3"), ("RENAME page away", "+OK")]);
    check(&mut client, &[("DEL deleted", ":0"), ("TAG.DEL ANY tagged", ":0")]);
    for key in ["page", "deleted", "tagged"] {
        assert_eq!(
            pipeline(&mut client, [format!("GET {key}"), format!("GET {key}")]),
            ["nil", "nil"],
            "{key}"
        );
    }
    assert_eq!(pipeline(&mut client, ["DEL away", "FLUSHDB", "GET flushed", "GET flushed"])[3], "nil");
    check(&mut client, &[("CACHE SET c stale=50ms", "+OK"), ("SET brief old PX 1", "+OK")]);
    eventually("it is freed", || figure(&mut client, "c", "memory") == 0);
}

#[test]
fn lifetimes_tombstones_and_stale_values_outlive_their_node() {
    let mut cluster =
        Cluster::start_with(2, &["--cache", "c db=1 ttl=1000s sliding=yes tombstone=1h stale=1h"]);
    let mut client = in_db(&cluster.nodes[0], 1);
    let each = |lines: &[&str]| -> Vec<String> {
        (0..60).flat_map(|n| lines.iter().map(move |line| line.replace('#', &n.to_string()))).collect()
    };
    // Some reach the third node in a full sync, the others as changes.
    for name in ["early", "late"] {
        let lines = [
            "HSET NAME:plain# f v",
            "SET NAME:read# v EX 100",
            "GET NAME:read#",
            "SET NAME:deleted# v",
            "DEL NAME:deleted#",
            "MSET NAME:deleted# v {NAME:deleted#}beside v",
            "SET NAME:stale# old PX 1",
        ];
        pipeline(&mut client, each(&lines).iter().map(|line| line.replace("NAME", name)));
        await_expiry(&mut client, &format!("{name}:stale59"));
        if name == "early" {
            cluster.nodes.push(crate::harness::cluster::member(Some(&cluster.nodes[0])));
            cluster.settle(3);
        }
    }
    // A script on keys of several nodes is undone once, and then runs as a transaction.
    let (near, far) = (key_at(&cluster.nodes[0], "near"), key_at(&cluster.nodes[1], "far"));
    let script = "redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1]) redis.call('set', ARGV[1], 1) \
                  redis.call('del', ARGV[1]) redis.call('set', ARGV[1], 2) return redis.call('set', KEYS[1], 3)";
    check(&mut client, &[(&format!("EVAL \"{script}\" 1 {near} {far}"), "+OK")]);
    // Reads in a transaction, and of copies of several nodes' keys, renew too.
    let across = ["SET ra v EX 100", "SET rb v EX 100", "MULTI", "GET ra", "GET rb", "EXEC"];
    let copied = ["SADD sa m", "SADD sb m", "EXPIRE sa 100", "EXPIRE sb 100", "SUNIONSTORE sc sa sb"];
    let spread = |line: &str| {
        let places = [("ra", 0), ("rb", 1), ("sa", 0), ("sb", 1), ("sc", 1)];
        let name = |word: &str| {
            places.iter().find(|(own, _)| *own == word).map(|(own, at)| key_at(&cluster.nodes[*at], own))
        };
        line.split(' ').map(|word| name(word).unwrap_or(word.into())).collect::<Vec<_>>().join(" ")
    };
    pipeline(&mut client, across.into_iter().chain(copied).map(spread));
    let renewed = spread("ra rb sa sb sc");
    eventually("all have expired", || figure(&mut client, "c", "remains") == 240);
    signal(&cluster.nodes.remove(1), "KILL");
    check(&mut client, &[(&format!("MGET {near} {far}"), r#"["3" "2"]"#)]);
    renewed.split(' ').for_each(|key| lives(&mut client, key, 1000));
    for name in ["early", "late"] {
        for n in 0..60 {
            ["plain", "read"].iter().for_each(|kind| lives(&mut client, &format!("{name}:{kind}{n}"), 1000));
            let (deleted, stale) = (format!("{name}:deleted{n}"), format!("GET {name}:stale{n}"));
            let lines = [
                format!("SET {deleted} v"),
                format!("EXISTS {deleted} {{{deleted}}}beside"),
                stale.clone(),
                stale,
            ];
            assert_eq!(pipeline(&mut client, lines), ["+OK", ":1", "nil", "\"old\""], "{deleted}");
        }
    }
}
