//! Rules that are meant for sessions and pages leave the locks and counters beside them alone.

use super::{check, figure, in_db, refused};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, node, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;

const CACHE: [&str; 3] = ["--cache", "c db=0 ttl=1000s tombstone=1h stale=1h", MODERATE_LEASE];

/// The lifetime of `key` in hundreds of seconds, rounded up; 0 if it has none.
fn hundreds(client: &mut Client, key: &str) -> i64 {
    (client.line(&format!("TTL {key}")).expect("a reply").int().expect("a number") + 99) / 100
}

/// The reply to a transaction.
fn exec(client: &mut Client, lines: &[String]) -> String {
    pipeline(client, [&["MULTI".into()], lines, &["EXEC".into()]].concat()).pop().expect("a reply")
}

/// Requests in which `$a` and `$b` stand for two keys.
struct Play {
    client: Client,
    keys: [String; 2],
}

impl Play {
    /// The reply to the last of some requests, which are separated by `;`.
    fn say(&mut self, lines: &str) -> String {
        let lines = lines.replace("$a", &self.keys[0]).replace("$b", &self.keys[1]);
        pipeline(&mut self.client, lines.split("; ")).pop().expect("a reply")
    }

    fn tombstones(&mut self) {
        for (lines, is_kept) in [
            ("INCR $a", true),
            ("DECRBY $a 2", true),
            ("INCRBYFLOAT $a 0.5", true),
            ("HINCRBY $a f 1", true),
            ("ZINCRBY $a 1 m", true),
            ("ZADD $a INCR 1 m", true),
            ("BITFIELD $a INCRBY u8 0 1", true),
            ("PFADD $a m", true),
            ("GETSET $a 1", true),
            ("MULTI; GET $a; SET $a 1; EXEC", true),
            ("MULTI; MGET $a $b; MSETEX 2 $a 1 $b 1 EX 100; EXEC", true),
            ("WATCH $a; GET $a; MULTI; SET $a 1; EXEC", true),
            ("WATCH $a; MULTI; SET $a 1; INCR $b; EXEC", true),
            (
                "EVAL \"if redis.call('exists', KEYS[1]) == 0 then redis.call('set', KEYS[1], 1) end\" 1 $a",
                true,
            ),
            (
                "EVAL \"redis.call('hlen', ARGV[1]) redis.call('incr', KEYS[1]) redis.call('hset', ARGV[1], 1, 1)\" 1 $b $a",
                true,
            ),
            ("MULTI; ZREMRANGEBYSCORE $a 0 1; ZADD $a 2 now; ZCARD $a; EXEC", true),
            ("MULTI; GETEX $a; SET $a 1; EXEC", true),
            ("GET $a; SET $a 1", false),
            ("MULTI; GET $a; GET $b; EXEC; MULTI; SET $a 1; GET $b; EXEC", false),
            ("MULTI; GET $b; HSET $a f 1; EXPIRE $a 100; HSET $a g 1; EXEC", false),
            ("MULTI; DEL $a; HSET $a f 1; EXEC", false),
            ("HSETNX $a f 1; RENAME $a $b; HSET $a g 1", false),
            ("HSETNX $a f 1; RENAMENX $a $b; HSET $a g 1", false),
            ("HSETNX $a f 1; MULTI; RENAME $a $b; HSET $a g 1; EXEC", true),
        ] {
            let exists = self.say(&format!("SETNX $a 1; SETNX $b 1; DEL $a $b; {lines}; EXISTS $a"));
            assert_eq!(exists == ":1", is_kept, "{lines} with {:?}", self.keys);
        }
    }

    fn lifetimes(&mut self) {
        let if_none = "redis.call('incr', KEYS[1]) redis.call('incr', ARGV[1]) \
                       if redis.call('pttl', KEYS[1]) == -1 then redis.call('expire', KEYS[1], 100) end";
        for (lines, expected) in [
            ("INCR $a", 10),
            ("INCR $a; INCR $a; EXPIRE $a 100 NX; EXPIRE $a 200 NX", 1),
            ("INCR $a; APPEND $a x; SET $a 1 KEEPTTL; PEXPIRE $a 2000000 NX", 20),
            ("INCR $b; RENAME $b $a; EXPIRE $a 100 NX", 1),
            ("INCR $a; INCREX $a EX 100 ENX; INCREX $a EX 200 ENX", 1),
            ("MULTI; INCR $a; INCR $b; EXPIRE $a 100 NX; EXEC", 1),
            ("MULTI; INCR $a; EXPIRE $a 1000; EXEC; EXPIRE $a 100 NX", 10),
            ("MULTI; INCR $a; INCR $b; EXPIRE $a 2000 LT; EXEC", 20),
            (&format!("EVAL \"{if_none}\" 1 $a $a"), 1),
            (&format!("EVAL \"{if_none}\" 1 $a $b"), 1),
            ("EVAL \"redis.call('incr', KEYS[1]) error('halfway')\" 1 $a", 10),
        ] {
            self.say(&format!("DEL $a $b; {lines}"));
            assert_eq!(hundreds(&mut self.client, &self.keys[0]), expected, "{lines} with {:?}", self.keys);
        }
        assert_eq!(
            self.say("FLUSHDB; MULTI; SADD $b m; SUNIONSTORE $a $b; TTL $a; TTL $b; EXEC"),
            "[:1 :1 :-1 :-1]"
        );
        assert_ne!(self.say("MULTI; TTL $a; EXISTS $b; EXEC"), "[:-1 :1]");
    }

    fn stale_values(&mut self) {
        for (clear, is_ended) in [
            ("KEYS *a*", true),
            ("MULTI; KEYS *a*; EXEC", true),
            ("EVAL \"return redis.call('keys', '*a*')\" 0", true),
            ("EVAL \"return redis.call('scan', 0, 'match', '*a*', 'count', 1000)\" 0", true),
            ("EVAL \"return redis.call('scan', 0, 'type', 'hash', 'count', 1000)\" 0", false),
            ("EXPIRE $a 0", true),
            ("WATCH $a; UNWATCH", true),
            // It is never the reader that refills, nor one that gets the old value.
            (
                "EVAL \"redis.call('get', KEYS[1]) if redis.call('get', KEYS[1]) then redis.call('del', KEYS[1]) end\" 1 $a",
                false,
            ),
        ] {
            self.say("FLUSHDB; SET $a old PX 1; SET $b old PX 1");
            eventually("they expire", || self.say("EXISTS $a $b") == ":0");
            self.say(clear);
            let expected = if is_ended { r#"[nil nil nil "old"]"# } else { r#"[nil "old" nil "old"]"# };
            assert_eq!(self.say("MGET $a $a $b $b"), expected, "{clear} with {:?}", self.keys);
        }
    }

    fn values_being_made(&mut self) {
        for delete in
            ["DEL $a $b", "UNLINK $a", "GETDEL $a", "EXPIRE $a 0", "MULTI; DEL $a; INCR $b; EXEC", "FLUSHDB"]
        {
            self.say("DEL $a $b");
            let locked =
                self.client.line(&format!("ITEM.LOCK {} 100000 CREATE", self.keys[0])).expect("a reply");
            self.say(delete);
            let unlock = format!("ITEM.UNLOCK {} {} VALUE old", self.keys[0], text(&locked.items()[1]));
            refused(&mut self.client, &unlock, "NOTLOCKED");
        }
    }

    fn all(mut self) {
        self.tombstones();
        self.lifetimes();
        self.stale_values();
        self.values_being_made();
    }
}

#[test]
fn on_one_node() {
    let node = node(&CACHE);
    Play { client: node.connect(), keys: ["a".into(), "b".into()] }.all();
}

#[test]
fn a_scan_in_small_steps_ends_exactly_the_stale_values_that_match() {
    let node = node(&CACHE);
    let mut client = node.connect();
    let lines =
        |n| [format!("SET shop:{n} v PX 1"), format!("SET blog:{n} v PX 1"), format!("SET live:{n} v")];
    pipeline(&mut client, (0..2000).flat_map(lines));
    eventually("the last has expired", || says(&mut client, "EXISTS blog:1999") == ":0");
    let mut cursor = "0".to_string();
    while {
        cursor =
            text(&client.line(&format!("SCAN {cursor} MATCH shop:* COUNT 3")).expect("a reply").items()[0]);
        cursor != "0"
    } {}
    eventually("only the others are left", || figure(&mut client, "c", "expiries") == 4000);
    assert_eq!(figure(&mut client, "c", "remains"), 2000);
    check(&mut client, &[("MGET shop:7 shop:7 blog:7 blog:7", r#"[nil nil nil "v"]"#)]);
}

#[test]
fn only_keys_that_match_have_rules_by_either_protocol() {
    let node =
        node(&["--cache", "c db=0 ttl=1000s sliding=yes tombstone=1h stale=1h keys=Sess:*,cart:?,!*_LOCK"]);
    let (mut client, mut items) = (node.connect(), node.connect_memcached());
    for (key, has_rules) in [("Sess:1", true), ("cart:1", true), ("sess:1", false), ("Sess:1_LOCK", false)] {
        items.line(&format!("set {key} 0 0 1\r\nv")).expect("a reply");
        assert_eq!(hundreds(&mut client, key), if has_rules { 10 } else { 0 }, "{key}");
        pipeline(&mut client, [format!("EXPIRE {key} 100"), format!("GET {key}")]);
        assert_eq!(hundreds(&mut client, key), if has_rules { 10 } else { 1 }, "{key}");
        says(&mut client, &format!("PEXPIRE {key} 1"));
        eventually("it expires", || says(&mut client, &format!("EXISTS {key}")) == ":0");
        assert_eq!(says(&mut client, &format!("MGET {key} {key}")) != "[nil nil]", has_rules, "{key}");
        items
            .line(&format!("set {key} 0 0 1\r\nv\r\ndelete {key}\r\nset {key} 0 0 1\r\nv"))
            .expect("a reply");
        assert_eq!(says(&mut client, &format!("EXISTS {key}")) == ":0", has_rules, "{key}");
    }
    assert!(says(&mut client, "CACHE INFO c").contains(r#""key-patterns" "Sess:*,cart:?,!*_LOCK""#));
    // Counting does not prolong a limiter's window.
    pipeline(&mut client, ["INCR Sess:n", "EXPIRE Sess:n 100 NX", "INCR Sess:n"]);
    items.line("incr Sess:n 1").expect("a reply");
    assert_eq!(hundreds(&mut client, "Sess:n"), 1);
    check(
        &mut client,
        &[("CACHE SET c keys=other:*", "+OK"), ("SET Sess:1 v", "+OK"), ("TTL Sess:1", ":-1")],
    );
}

#[test]
fn a_delete_by_memcached_passes_the_lock_of_a_missing_key_to_the_next() {
    let node = node(&[]);
    let (mut first, mut next) = (in_db(&node, 0), node.connect());
    says(&mut first, "ITEM.LOCK report 100000 CREATE");
    next.send(&["ITEM.LOCK", "report", "100000", "WAIT", "100000", "CREATE"]).expect("sent");
    eventually("it waits", || says(&mut first, "ITEM.LOCKS").ends_with(":1]]"));
    assert_eq!(node.connect_memcached().line("delete report").expect("a reply"), "NOT_FOUND\r\n");
    let unlock =
        format!("ITEM.UNLOCK report {} VALUE late NX", text(&next.recv().expect("the lock").items()[1]));
    check(
        &mut first,
        &[("SET report new", "+OK"), (&unlock, "nil"), ("GET report", "\"new\""), ("ITEM.LOCKS", "[]")],
    );
}

#[test]
fn warm_mode_gives_a_lifetime_that_yields_and_only_to_keys_that_match() {
    let upstream = node(&[]);
    check(&mut upstream.connect(), &[("MSET sess:count 1 config 2", "+OK")]);
    let cache =
        format!("c db=0 ttl=1000s keys=sess:* upstream=redis,{} upstream-mode=warm", upstream.resp_addr());
    let node = node(&["--cache", &cache]);
    let lines = [
        ("GET config", "\"2\""),
        ("TTL config", ":-1"),
        ("INCR sess:count", ":2"),
        ("EXPIRE sess:count 100 NX", ":1"),
    ];
    check(&mut node.connect(), &lines);
    check(&mut upstream.connect(), &[("EXISTS config", ":1")]);
}

mod long {
    use super::*;

    #[test]
    fn wherever_the_keys_lie_and_after_a_failover() {
        let mut cluster = Cluster::start_with(3, &CACHE);
        for [a, b] in [[0, 1], [1, 0], [1, 2]] {
            let keys = [key_at(&cluster.nodes[a], "a"), key_at(&cluster.nodes[b], "b")];
            Play { client: cluster.nodes[0].connect(), keys }.all();
        }
        let mut client = cluster.nodes[0].connect();
        let [given, own, counted, page, scripted, made] =
            ["given", "own", "counted", "page", "scripted", "made"]
                .map(|name| key_at(&cluster.nodes[1], name));
        pipeline(&mut client, [&given, &own, &counted].map(|key| format!("INCR {key}")));
        pipeline(&mut client, [&page, &scripted].map(|key| format!("SET {key} old PX 1")));
        pipeline(
            &mut client,
            [
                format!("EXPIRE {own} 100 NX"),
                format!("INCREX {counted} EX 100 ENX"),
                format!("ITEM.LOCK {made} 100000 CREATE"),
                format!("DEL {made}"),
            ],
        );
        eventually("they expire", || says(&mut client, &format!("EXISTS {page} {scripted}")) == ":0");
        check(&mut client, &[("KEYS *page*", "[]")]);
        assert_eq!(exec(&mut client, &["KEYS *scripted*".into()]), "[[]]");
        let same = key_at(&cluster.nodes[1], "same");
        exec(&mut client, &[format!("INCR {same}"), format!("EXPIRE {same} 1000 NX")]);
        signal(&cluster.nodes.remove(1), "KILL");
        for (key, expected) in [(same, 10), (given, 2), (own, 1), (counted, 1)] {
            says(&mut client, &format!("EXPIRE {key} 200 NX"));
            assert_eq!(hundreds(&mut client, &key), expected, "{key}");
        }
        check(
            &mut client,
            &[
                (&format!("MGET {page} {page} {scripted} {scripted}"), "[nil nil nil nil]"),
                ("ITEM.LOCKS", "[]"),
            ],
        );
    }
}
