//! The typed API on one node.

use super::{MINUTE, await_waiters, client, eventually, figure, in_time, node, node_from, plain_reply};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal::cache::{Cache, Error, Event, Match, Newer, Options, Version};
use shoal::config::Config;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Cart {
    items: Vec<String>,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(untagged)]
enum Either {
    Number(u32),
    Text(String),
}

async fn round_trip<T>(cache: &Cache, value: T, stored: &[u8])
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    cache.set("k", &value).await.unwrap();
    assert!(cache.get::<Vec<u8>>("k").await.unwrap().unwrap() == stored, "{value:?}");
    assert!(cache.get("k").await.unwrap() == Some(value));
}

#[tokio::test]
async fn values_return_as_they_were_and_other_clients_can_read_them() {
    let node = node(&[]);
    let shop = node.cache("shop");
    let (ascii, bytes): (String, Vec<u8>) = (('\0'..='\x7f').chain(['é']).collect(), (0..=255).collect());
    round_trip(&shop, ascii.clone(), ascii.as_bytes()).await;
    round_trip(&shop, String::new(), b"").await;
    round_trip(&shop, "-1".to_string(), b"-1").await;
    round_trip(&shop, Box::<str>::from("\"quoted\""), b"\"quoted\"").await;
    round_trip(&shop, bytes.clone(), &bytes).await;
    round_trip(&shop, "x".repeat(3 << 20), &vec![b'x'; 3 << 20]).await;
    round_trip(&shop, Either::Text("1".into()), b"\"1\"").await;
    round_trip(&shop, Either::Number(1), b"1").await;
    round_trip(&shop, None::<String>, b"null").await;
    round_trip(&shop, vec![1_u16, 2], b"[1,2]").await;
    round_trip(&shop, Cart { items: vec!["tea".into()] }, br#"{"items":["tea"]}"#).await;

    shop.set("text", &"hello").await.unwrap();
    shop.set("count", &41).await.unwrap();
    assert_eq!([plain_reply(&node, "GET text"), plain_reply(&node, "INCR count")], ["hello", ":42"]);
    assert_eq!(shop.get("count").await.unwrap(), Some(42));
    let long = "k".repeat(100_000);
    shop.set(&long, &1).await.unwrap();
    assert_eq!(shop.get(&long).await.unwrap(), Some(1));
}

#[tokio::test]
async fn keys_are_added_tagged_and_removed() {
    let node = node(&[]);
    let shop = node.cache("shop");
    let options = Options::new().ttl(MINUTE).tag("a");
    assert!(shop.add("one", &1, &options).await.unwrap());
    assert!(!shop.add("one", &2, &options).await.unwrap());
    shop.set_with("two", &2, &options.tag("b").ttl(Duration::MAX)).await.unwrap();
    assert_eq!(shop.tags("two").await.unwrap(), ["a", "b"]);
    assert_eq!(shop.keys_tagged(Match::All, &["a", "b"]).await.unwrap(), ["two"]);
    assert!(shop.set_tags("two", &["c"]).await.unwrap() && !shop.set_tags("none", &["c"]).await.unwrap());
    assert_eq!(shop.remove_tagged(Match::All, &[]).await.unwrap(), 0);
    assert_eq!(shop.remove_tagged(Match::Any, &["a", "b"]).await.unwrap(), 1);
    assert_eq!([shop.get("one").await.unwrap(), shop.get("two").await.unwrap()], [None, Some(2)]);

    assert!(shop.expire("two", Duration::from_nanos(1)).await.unwrap());
    eventually("it expires", async || shop.get::<u8>("two").await.unwrap().is_none()).await;
    shop.set("three", &3).await.unwrap();
    assert!(shop.remove("three").await.unwrap() && !shop.remove("three").await.unwrap());
    shop.set("four", &4).await.unwrap();
    shop.clear().await.unwrap();
    assert_eq!(plain_reply(&node, "DBSIZE"), ":0");
}

#[tokio::test]
async fn bad_input_gets_its_error_and_changes_nothing() {
    let node = node(&[("proto-max-bulk-len", "1mb")]);
    let (shop, later) = (node.cache("shop"), node.cache("later"));
    assert!(matches!(later.get::<u8>("k").await, Err(Error::UnknownCache(name)) if name == "later"));
    assert_eq!(plain_reply(&node, "CACHE SET later db=2"), "OK");
    later.set("k", &1).await.unwrap();
    plain_reply(&node, "CACHE DROP later");
    assert!(matches!(later.set("k", &1).await, Err(Error::UnknownCache(_))));

    shop.set("k", "text").await.unwrap();
    assert!(matches!(shop.get::<Cart>("k").await, Err(Error::Decode(_))));
    assert!(matches!(shop.set("k", &BTreeMap::from([((1, 2), 3)])).await, Err(Error::Encode(_))));
    for options in [Options::new().ttl(Duration::ZERO), Options::new().tag("t".repeat(5000))] {
        assert!(matches!(shop.set_with("k", &1, &options).await, Err(Error::Refused(_))));
    }
    assert!(matches!(shop.set("k", &"x".repeat(2 << 20)).await, Err(Error::Refused(_))));
    assert!(matches!(shop.events("").await, Err(Error::EventsOff)));
    assert_eq!(shop.get_versioned::<String>("k").await.unwrap().unwrap().0, "text");
    plain_reply(&node, "RPUSH list a");
    assert!(matches!(shop.get::<String>("list").await, Err(Error::WrongType)));
}

#[tokio::test]
async fn what_restricts_other_clients_does_not_restrict_the_program() {
    let dir = shoal_testkit::TempDir::new().unwrap();
    std::fs::write(dir.join("conf"), "rename-command GET fetch\nrename-command SET put\n").unwrap();
    let node = node_from(Config::load(dir.join("conf")).unwrap(), &[("requirepass", "secret")]);
    let shop = node.cache("shop");
    for round in 0..3 {
        shop.set("k", &round).await.unwrap();
        assert_eq!(shop.get("k").await.unwrap(), Some(round));
        assert_eq!(plain_reply(&node, "fetch k"), round.to_string());
        assert_ne!(plain_reply(&node, "CLIENT KILL TYPE normal"), ":0");
    }
}

/// The runtimes have neither timers nor sockets.
#[test]
fn reads_of_many_threads_are_local_and_all_counted() {
    let node = node(&[]);
    let shop = node.cache("shop");
    let bare = tokio::runtime::Builder::new_current_thread().build().unwrap();
    bare.block_on(shop.get_or_compute("k", &Options::new(), async { Ok::<_, Error>(7) })).unwrap();
    let first = std::pin::pin!(shop.get::<u8>("k"))
        .poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    assert!(matches!(first, std::task::Poll::Ready(Ok(Some(7)))));

    plain_reply(&node, "CONFIG RESETSTAT");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
                    for _ in 0..1000 {
                        assert_eq!(shop.get("k").await.unwrap(), Some(7));
                        assert_eq!(shop.get::<u8>("none").await.unwrap(), None);
                    }
                });
            });
        }
    });
    assert_eq!([figure(&node, "keyspace_hits"), figure(&node, "keyspace_misses")], [4000, 4000]);
    assert!(plain_reply(&node, "INFO commandstats").contains("cmdstat_get:calls=8000,"));
    let info = plain_reply(&node, "CACHE INFO shop");
    assert_eq!(info.matches("4000").count(), 2, "{info}");
}

#[tokio::test]
async fn the_settings_of_the_cache_apply() {
    let node =
        node(&[("cache", "sessions db=2 ttl=1h sliding=yes tombstone=1m"), ("cache", "pages db=3 stale=1m")]);
    let sessions = node.cache("sessions");
    let mut client = client(&node);
    client.line("SELECT 2").unwrap();
    let mut ttl = || client.line("TTL k").unwrap().int().unwrap();
    sessions.set("k", &1).await.unwrap();
    assert!(ttl() > 3000);
    sessions.expire("k", MINUTE).await.unwrap();
    sessions.get::<u8>("k").await.unwrap();
    assert!(ttl() > 3000);
    sessions.remove("k").await.unwrap();
    sessions.set("k", &2).await.unwrap();
    assert_eq!(sessions.get::<u8>("k").await.unwrap(), None);
    assert!(sessions.add("k", &3, &Options::new()).await.unwrap());

    // One caller computes the page again, and the others get the old one meanwhile.
    let (pages, options) = (node.cache("pages"), Options::new().ttl(MINUTE));
    pages.set_with("page", &1, &Options::new().ttl(Duration::from_millis(20))).await.unwrap();
    let render = async || {
        let meanwhile =
            in_time(pages.get_or_compute("page", &options, pending::<Result<u8, Error>>())).await?;
        Ok::<_, Error>(meanwhile + 1)
    };
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert_eq!(pages.get_or_compute("page", &options, render()).await.unwrap(), 2);
    assert_eq!(pages.get("page").await.unwrap(), Some(2));
}

#[tokio::test]
async fn versions_detect_changes() {
    let node = node(&[]);
    let (shop, options) = (node.cache("shop"), Options::new());
    assert_eq!(shop.get_versioned::<u8>("k").await.unwrap(), None);
    let first = shop.set_if_version("k", Version::MISSING, &1, &Options::new().tag("t")).await.unwrap();
    assert_eq!(shop.get_if_newer::<u8>("k", first).await.unwrap(), Newer::Unchanged);
    let second = shop.set_if_version("k", first, &2, &options).await.unwrap();
    assert!(matches!(shop.set_if_version("k", first, &3, &options).await, Err(Error::Conflict)));
    assert_eq!(shop.get_if_newer("k", first).await.unwrap(), Newer::Changed(2, second));

    let mut seen = Vec::new();
    let interrupted = |old: Option<u8>| {
        seen.push(old);
        if seen.len() == 1 {
            plain_reply(&node, "INCRBY k 10");
        }
        old.unwrap() + 1
    };
    assert_eq!(shop.update("k", &options, interrupted).await.unwrap(), 13);
    assert_eq!(seen, [Some(2), Some(12)]);
    assert_eq!(shop.tags("k").await.unwrap(), ["t"]);
}

#[tokio::test]
async fn locks_are_awaited_in_order_and_end_with_their_guards() {
    let node = node(&[]);
    let (shop, options) = (node.cache("shop"), Options::new());
    let lock = shop.lock("k", MINUTE, Duration::ZERO).await.unwrap();
    for wait in [Duration::ZERO, Duration::from_millis(10)] {
        assert!(matches!(shop.lock("k", MINUTE, wait).await, Err(Error::Locked)));
    }
    let mut waiters = Vec::new();
    for number in 0..3_u8 {
        let shop = shop.clone();
        waiters.push(tokio::spawn(async move {
            let lock = shop.lock("k", MINUTE * 10, Duration::MAX).await.unwrap();
            let order = [lock.value().unwrap().unwrap_or(Vec::new()), vec![number]].concat();
            lock.set_and_unlock(&order, &Options::new()).await.unwrap();
        }));
        await_waiters(&node, "k", waiters.len()).await;
    }
    waiters.remove(1).abort();
    await_waiters(&node, "k", 2).await;
    drop(lock);
    in_time(waiters.pop().unwrap()).await.unwrap();
    assert_eq!(shop.get("k").await.unwrap(), Some(vec![0_u8, 2]));

    let lock = shop.lock("k", MINUTE, Duration::ZERO).await.unwrap();
    lock.renew(MINUTE).await.unwrap();
    plain_reply(&node, "ITEM.BREAK k");
    assert!(matches!(lock.renew(MINUTE).await, Err(Error::LockLost)));
    assert!(matches!(lock.set_and_unlock("late", &options).await, Err(Error::LockLost)));
    assert_eq!(shop.get("k").await.unwrap(), Some(vec![0_u8, 2]));

    // The caller is gone before the lock is granted.
    for _ in 0..50 {
        tokio::select! {
            biased;
            _ = shop.lock("k", MINUTE * 10, Duration::MAX) => {}
            () = async {} => {}
        }
    }
    in_time(shop.lock("k", MINUTE, Duration::MAX)).await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn a_value_that_was_computed_before_a_removal_is_not_stored() {
    let node = node(&[]);
    let shop = node.cache("shop");
    let outdated = async { shop.remove("k").await.map(|_| 1) };
    assert_eq!(shop.get_or_compute("k", &Options::new(), outdated).await.unwrap(), 1);
    assert_eq!(shop.get::<u8>("k").await.unwrap(), None);
    for (removed, stored) in [("price", None), ("other", Some(2))] {
        let compute = async { shop.remove_tagged(Match::Any, &[removed]).await.map(|_| 2) };
        assert_eq!(shop.get_or_compute("k", &Options::new().tag("price"), compute).await.unwrap(), 2);
        assert_eq!(shop.get::<u8>("k").await.unwrap(), stored);
    }
}

#[tokio::test]
async fn a_computation_that_fails_or_is_cancelled_leaves_its_turn_to_the_next() {
    let node = node(&[]);
    let (shop, options) = (node.cache("shop"), Options::new());
    let failed =
        shop.get_or_compute::<u8, Box<dyn std::error::Error>>("k", &options, async { Err("no".into()) });
    assert_eq!(failed.await.unwrap_err().to_string(), "no");

    let (runs, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    let mut ask_for = |is_stuck: bool| {
        let (shop, runs) = (shop.clone(), Arc::clone(&runs));
        let compute = async move {
            let run = runs.fetch_add(1, Ordering::Relaxed);
            if is_stuck { pending().await } else { Ok::<_, Error>(run) }
        };
        tasks.spawn(async move { shop.get_or_compute("k", &Options::new(), compute).await.unwrap() })
    };
    let stuck = ask_for(true);
    eventually("it computes", async || runs.load(Ordering::Relaxed) == 1).await;
    let waiting: Vec<_> = (0..1000).map(|_| ask_for(false)).collect();
    tokio::task::yield_now().await;
    waiting[0].abort();
    stuck.abort();
    let mut values = Vec::new();
    while let Some(ended) = in_time(tasks.join_next()).await {
        values.extend(ended.ok());
    }
    assert_eq!((values, runs.load(Ordering::Relaxed)), (vec![1; 999], 2));

    let overtaken = async { shop.set("other", "newer").await.map(|()| "older".to_string()) };
    shop.get_or_compute("other", &options, overtaken).await.unwrap();
    assert_eq!(plain_reply(&node, "GET other"), "newer");
}

#[tokio::test]
async fn events_tell_of_changes_and_of_gaps() {
    let node = node(&[("notify-keyspace-events", "KA"), ("cache", "other db=2")]);
    let shop = node.cache("shop");
    let mut events = shop.events("[a]:").await.unwrap();
    node.cache("other").set("[a]:1", &1).await.unwrap();
    shop.set("a:1", &1).await.unwrap();
    shop.set_with("[a]:1", &1, &Options::new().ttl(MINUTE).tag("t")).await.unwrap();
    shop.lock("[a]:1", MINUTE, MINUTE).await.unwrap().unlock().await.unwrap();
    plain_reply(&node, "RENAME [a]:1 [a]:2");
    shop.expire("[a]:2", Duration::from_millis(1)).await.unwrap();
    let (one, two) = (String::from("[a]:1"), String::from("[a]:2"));
    for event in [Event::Written(one.clone()), Event::Removed(one.clone()), Event::Written(two.clone())] {
        assert_eq!(in_time(events.next()).await.unwrap(), event);
    }
    assert_eq!(in_time(events.next()).await.unwrap(), Event::Expired(two));
    for gap in ["FLUSHDB", "CLIENT KILL TYPE pubsub"] {
        plain_reply(&node, gap);
        assert_eq!(in_time(events.next()).await.unwrap(), Event::Missed, "{gap}");
    }
    shop.set(&one, &1).await.unwrap();
    assert_eq!(in_time(events.next()).await.unwrap(), Event::Written(one));
}

#[tokio::test]
async fn a_stopped_node_ends_all_calls() {
    let node = node(&[("notify-keyspace-events", "KA")]);
    let shop = node.cache("shop");
    let (lock, mut events) = (shop.lock("k", MINUTE, MINUTE).await.unwrap(), shop.events("").await.unwrap());
    let stop = async {
        await_waiters(&node, "k", 1).await;
        node.leave();
    };
    let (waiter, event, ()) =
        in_time(async { tokio::join!(shop.lock("k", MINUTE, Duration::MAX), events.next(), stop) }).await;
    assert!(matches!((waiter, event), (Err(Error::Stopped), Err(Error::Stopped))));
    assert!(matches!(shop.get::<u8>("k").await, Err(Error::Stopped)));
    assert!(matches!(shop.set("k", &1).await, Err(Error::Stopped)));
    assert!(matches!(in_time(shop.lock("k", MINUTE, MINUTE)).await, Err(Error::Stopped)));
    assert!(matches!(lock.unlock().await, Err(Error::Stopped)));
}

/// This program has the system's allocator.
#[tokio::test]
async fn maxmemory_counts_the_node_and_not_the_program() {
    const LIMIT: u64 = 8 << 20;
    let heap = std::hint::black_box(vec![1_u8; 100 << 20]);
    let node = node(&[("maxmemory", "8mb"), ("maxmemory-policy", "allkeys-lru")]);
    let (shop, value) = (node.cache("shop"), "v".repeat(10_000));
    for key in 0..2000 {
        shop.set(&key.to_string(), &value).await.unwrap();
        if key == 400 {
            assert_eq!(figure(&node, "evicted_keys"), 0);
        }
    }
    let (used, kept) = (figure(&node, "used_memory"), 2000 - figure(&node, "evicted_keys"));
    assert!((LIMIT * 3 / 4..LIMIT + 100_000).contains(&used), "{used}");
    assert!((LIMIT / 2..LIMIT).contains(&(kept * 10_000)), "{kept}");

    plain_reply(&node, "CONFIG SET maxmemory-policy noeviction maxmemory 4mb");
    assert!(matches!(shop.set("more", &value).await, Err(Error::OutOfMemory(_))));
    assert_eq!(shop.get("1999").await.unwrap(), Some(value));
    drop(heap);
}
