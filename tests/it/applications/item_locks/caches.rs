//! Tags and locks under the rules of named caches.

use super::lock;
use crate::applications::tags::fill;
use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::{self, eventually};

#[test]
fn the_lock_of_a_missing_key_leaves_its_tombstone_and_its_stale_value() {
    let mut cluster = Cluster::start_with(3, &["--cache", "c db=0 tombstone=600s stale=600s"]);
    let [deleted, expired] = ["deleted", "expired"].map(|name| key_at(&cluster.nodes[0], name));
    let mut client = cluster.nodes[1].connect();
    for line in [format!("SET {deleted} v"), format!("DEL {deleted}"), format!("SET {expired} old PX 1")] {
        ask(&mut client, &line);
    }
    eventually("it expires", || says(&mut client, &format!("EXISTS {expired}")) == ":0");
    let handles = [&deleted, &expired].map(|key| lock(&mut client, &format!("{key} 600000 CREATE")));
    for dies in [false, true] {
        if dies {
            drop(cluster.nodes.remove(0));
        }
        ask(&mut client, &format!("SET {deleted} late"));
        assert_eq!(says(&mut client, &format!("EXISTS {deleted}")), ":0");
        eventually("a reader gets the stale value", || {
            says(&mut client, &format!("GET {expired}")) == "\"old\""
        });
        assert_eq!(ask(&mut client, "ITEM.LOCKS").items().len(), 2);
    }
    for (key, handle) in [&deleted, &expired].into_iter().zip(handles) {
        ask(&mut client, &format!("ITEM.UNLOCK {key} {handle} VALUE new"));
        assert_eq!(says(&mut client, &format!("GET {key}")), "\"new\"");
    }
    assert!(says(&mut client, "CACHE INFO c").contains("\"remains\" :0"));
}

#[test]
fn stale_values_are_deleted_by_tag_in_slices() {
    const KEYS: usize = 2000;
    let node = harness::node(&["--cache", "c db=0 sharded=no ttl=1s stale=600s"]);
    let mut client = node.connect();
    fill(&mut client, "key", KEYS);
    eventually("all expire", || says(&mut client, "DBSIZE") == ":0");
    for (tag, left) in [("none", KEYS), ("odd", KEYS / 2), ("all", 0)] {
        assert_eq!(says(&mut client, &format!("TAG.DEL ANY {tag}")), ":0");
        assert!(says(&mut client, "CACHE INFO c").contains(&format!("\"remains\" :{left} ")), "{tag}");
    }
}

#[test]
fn a_quota_evicts_no_locked_key_and_leaves_no_tag_behind() {
    let node = harness::node(&["--cache", "c db=0 maxmemory=1mb policy=allkeys-random"]);
    let mut client = node.connect();
    ask(&mut client, "SET locked v TAGS 1 all");
    lock(&mut client, "locked 600000");
    fill(&mut client, "key", 20_000);
    let mut left =
        || (ask(&mut client, "TAG.KEYS ANY all").items().len() as i64, ask(&mut client, "DBSIZE").int());
    eventually("the tagged keys are those that are left", || matches!(left(), (..15_000, _)));
    let (tagged, all) = left();
    assert_eq!((Some(tagged), says(&mut client, "GET locked")), (all, "\"v\"".to_string()));
}
