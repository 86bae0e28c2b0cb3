//! A copy that has caught up has all that its primary has. With three copies, the node that was away can then serve all keys.

use super::{Away, Site, numbered};
use crate::harness::asking::{ask, ask_node};
use crate::harness::text;
use shoal_testkit::Server;

/// The number of keys of each kind.
const EACH: usize = 10;

/// A write before the absence, one during it, a request afterwards, and its reply.
const KINDS: &[[&str; 4]] = &[
    ["SET text# a", "APPEND text# b", "GET text#", r#""ab""#],
    ["RPUSH list# a b", "LPOP list#", "LRANGE list# 0 -1", r#"["b"]"#],
    ["SADD set# a b", "SREM set# a", "SMEMBERS set#", r#"["b"]"#],
    ["ZADD sorted# 1 a", "ZINCRBY sorted# 2 a", "ZSCORE sorted# a", r#""3""#],
    ["HSET hash# a 1 b 2", "HDEL hash# a", "HGETALL hash#", r#"["b" "2"]"#],
    ["HSET field# a 1", "HEXPIRE field# 9000 FIELDS 1 a", "HPERSIST field# FIELDS 1 a", "[:1]"],
    ["XADD stream# 1-1 a b", "XGROUP CREATE stream# g 0", "XGROUP DESTROY stream# g", ":1"],
    ["JSON.SET json# $ [1]", "JSON.ARRAPPEND json# $ 2", "JSON.GET json#", r#""[1,2]""#],
    ["BF.ADD filter# a", "BF.ADD filter# b", "BF.MEXISTS filter# a b", "[:1 :1]"],
    ["PFADD distinct# a", "PFADD distinct# b", "PFCOUNT distinct#", ":2"],
    ["RPUSH retyped# a", "SET retyped# b", "GET retyped#", r#""b""#],
    ["SET from# a", "RENAME from# to#", "MGET from# to#", r#"[nil "a"]"#],
    ["SET timed# a", "EXPIREAT timed# 9999999999", "EXPIRETIME timed#", ":9999999999"],
    ["SET expired# a", "PEXPIRE expired# 1", "EXISTS expired#", ":0"],
    ["SET tagged# a TAGS 1 old#", "SET tagged# a TAGS 1 new#", "TAG.KEYS ANY new#", r#"["tagged#"]"#],
    ["SET untagged# a TAGS 1 gone#", "SET untagged# a", "TAG.KEYS ANY old# gone#", "[]"],
    ["HSET doc:# n -1", "HSET doc:# n #", "FT.SEARCH docs '@n:[# #]' NOCONTENT", r#"[:1 "doc:#"]"#],
    ["HSET doc:gone# n -1", "DEL doc:gone#", "FT.SEARCH docs '@n:[-1 -1]' NOCONTENT", "[:0]"],
    ["SET sess:# a", "DEL sess:#", "EXISTS sess:#", ":0"],
];

/// Locks a key, which may be missing. Returns the request that unlocks it.
fn lock(site: &Site, key: &str) -> String {
    let granted = ask(&mut site.connect(), &format!("ITEM.LOCK {key} 600000 CREATE"));
    format!("ITEM.UNLOCK {key} {}", text(&granted.items()[1]))
}

/// Changes keys of all kinds while a node is away, and calls `before_return`.
fn change_all_kinds(before_return: fn(&Site)) -> Option<Site> {
    let mut site = Site::start(3, 0, &["--cache", "sessions db=0 tombstone=1h keys=sess:*"])?;
    site.run(["FT.CREATE docs PREFIX 1 doc: SCHEMA n NUMERIC", "MSET held a released a locked a"]);
    site.run(KINDS.iter().flat_map(|[before, ..]| numbered(EACH, before)));
    let [held, released] = ["held", "released"].map(|key| lock(&site, key));

    site.fail_over(2, Away::Paused);
    site.run(KINDS.iter().flat_map(|[_, during, ..]| numbered(EACH, during)));
    site.run([released]);
    let unlocks = [held, lock(&site, "locked"), lock(&site, "missing")];
    let versions = site.run(numbered(EACH, "ITEM.GET text#"));
    before_return(&site);
    site.bring_back(2);
    site.check();
    site.serve_all_at(2);

    // The tombstones drop these writes.
    site.run(numbered(EACH, "SET sess:# late"));
    for [.., request, reply] in KINDS {
        assert_eq!(site.run(numbered(EACH, request)), numbered(EACH, reply), "{request}");
    }
    assert_eq!(site.run(numbered(EACH, "ITEM.GET text#")), versions);
    assert_eq!(ask(&mut site.connect(), "ITEM.LOCKS").items().len(), unlocks.len());
    site.run(unlocks);
    Some(site)
}

#[test]
fn the_history_names_changes_of_all_kinds() {
    let Some(site) = change_all_kinds(|_| {}) else { return };
    let cost = site.cost();
    assert!(cost.catch_ups >= 256 && cost.full_syncs == 0 && cost.comparisons == 0, "{cost:?}");
}

mod long {
    use super::*;

    #[test]
    fn a_comparison_finds_changes_of_all_kinds() {
        let Some(site) = change_all_kinds(Site::forget_histories) else { return };
        let cost = site.cost();
        assert!(cost.comparisons > 0 && cost.full_syncs == 0, "{cost:?}");
    }

    #[test]
    fn a_stale_value_keeps_its_tags_in_a_catch_up_and_a_new_region() {
        let Some(mut site) = Site::start(3, 0, &["--cache", "pages db=0 stale=1h"]) else { return };
        let stale =
            |site: &Site| site.run(["GET page:1", "GET page:2", "GET page:1", "GET page:2"]).split_off(2);
        site.absence(2, Away::Paused, |site| {
            site.run(["SET page:1 a PX 1 TAGS 1 first", "SET page:2 b PX 1 TAGS 1 second"]);
            site.await_that("both have expired", || site.run(["DBSIZE"]) == [":0"]);
        });
        site.serve_all_at(2);
        site.order("CLUSTER REGION ADD 0 page:");
        site.serve_all_at(1);
        assert_eq!(stale(&site), [r#""a""#, r#""b""#]);
        site.run(["TAG.DEL ANY first"]);
        assert_eq!(stale(&site), ["nil", r#""b""#]);
    }

    #[test]
    fn a_node_misses_a_swap_a_new_region_and_a_flush() {
        let Some(mut site) = Site::start(3, 2000, &[]) else { return };
        let sizes = |site: &Site| site.run(["DBSIZE", "SELECT 1", "DBSIZE", "SELECT 2", "DBSIZE"]).join(" ");
        site.run(["SELECT 1".to_string()].into_iter().chain(numbered(500, "SET swapped# #")));
        site.absence(2, Away::Paused, |site| drop(site.run(["SWAPDB 1 2"])));
        site.assert_caught_up(5);
        site.serve_all_at(2);
        assert_eq!(sizes(&site), ":2000 +OK :0 +OK :500");

        // Eleven keys have this prefix.
        site.absence(1, Away::Paused, |site| site.order("CLUSTER REGION ADD 0 key123"));
        site.assert_caught_up(5);
        site.serve_all_at(1);
        site.check();
        assert!(ask_node(site.node(1), "CLUSTER REGION LIST").contains(r#""keys" :11 "#));
        assert_eq!(sizes(&site), ":2000 +OK :0 +OK :500");

        site.absence(0, Away::Paused, |site| {
            site.run(["FLUSHALL"]);
            site.keys.fill(None);
            site.add_keys(10);
        });
        assert!(site.cost().bytes < site.node_bytes() / 20, "{:?}", site.cost());
        site.serve_all_at(0);
        assert_eq!(sizes(&site), ":10 +OK :0 +OK :0");
    }

    #[test]
    fn a_node_gets_the_pending_writes_of_warm_mode() {
        let Ok(upstream) = Server::redis(&[]) else { return shoal_testkit::missing("redis-server") };
        let Some(mut site) = Site::start(3, 0, &["--upstream-timeout", "8000"]) else { return };
        site.run([format!("CONFIG SET upstream-writes remove upstream \"redis {}\"", upstream.resp_addr())]);
        for line in ["MSET a 1 b 2", "ACL SETUSER default -del -unlink"] {
            assert_eq!(ask_node(&upstream, line), "+OK");
        }
        site.absence(2, Away::Paused, |site| drop(site.run(["RENAME a b"])));
        site.serve_all_at(2);
        assert_eq!(site.cost().full_syncs, 0);
        assert_eq!(site.run(["MGET a b"]), [r#"[nil "1"]"#]);
        assert_eq!(ask_node(&upstream, "ACL SETUSER default +@all"), "+OK");
        site.await_that("it removes the old keys", || ask_node(&upstream, "DBSIZE") == ":0");
    }
}
