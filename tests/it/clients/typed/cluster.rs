//! The typed API on three nodes, and its near cache.

use super::{MINUTE, await_waiters, client, eventually, in_time, node, plain_reply};
use shoal::Node;
use shoal::cache::{Cache, Error, Event, Match, Options};
use shoal_testkit::TempDir;
use shoal_testkit::server::free_port;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const KEYS: usize = 60;

/// Three nodes that serve a third of the keys each, and their files. Only the first is given `directives`.
pub(super) async fn three(directives: &[(&str, &str)]) -> ([Node; 3], TempDir) {
    let base = TempDir::new().expect("a directory");
    let member = |name: &str, directives: &[(&str, &str)]| {
        let (dir, [port, link]) =
            (base.join(name), [(); 2].map(|()| free_port().expect("a port").to_string()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let dir = dir.to_str().expect("a plain name");
        let own = [
            ("port", &*port),
            ("cluster-port", &link),
            ("dir", dir),
            ("cluster-secret", "of the test"),
            ("requirepass", "secret"),
            ("enable-debug-command", "yes"),
        ];
        node(&[&own[..], directives].concat())
    };
    let first = member("first", directives);
    let seed = first.addresses()[0].to_string();
    let nodes = [first, member("second", &[("join", &seed)]), member("third", &[("join", &seed)])];
    eventually("the cluster settles", async || nodes.iter().all(is_settled)).await;
    (nodes, base)
}

pub(super) fn is_settled(node: &Node) -> bool {
    plain_reply(node, "CLUSTER INFO").contains("cluster_size:3")
        && plain_reply(node, "CLUSTER STATUS").contains("left to do: nothing")
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|key| format!("key:{key}"))
}

async fn set_all(cache: &Cache, value: u32) {
    for key in keys() {
        cache.set_with(&key, &value, &Options::new().tag("all")).await.unwrap();
    }
}

async fn all_are(cache: &Cache, value: Option<u32>) -> bool {
    let mut are = true;
    for key in keys() {
        are &= cache.get(&key).await.unwrap() == value;
    }
    are
}

/// Sets all keys at `writer`, and reads them until `near` has this value for them and answers without other nodes.
async fn warm(near: &Cache, writer: &Cache, value: u32) {
    set_all(writer, value).await;
    eventually("the near cache answers", async || {
        let before = near.near_cache_stats();
        let (are_right, after) = (all_are(near, Some(value)).await, near.near_cache_stats());
        are_right && after.misses == before.misses && after.hits > before.hits
    })
    .await;
}

/// Waits until `near` shows `value` for all keys, which must be long before its entries are too old.
async fn follows(near: &Cache, value: Option<u32>, what: &str) {
    let shown = eventually(what, async || all_are(near, value).await);
    timeout(Duration::from_secs(15), shown).await.expect(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_share_values_tags_updates_computations_and_events() {
    let directives = [
        ("redirect", "moved"),
        ("notify-keyspace-events", "KA"),
        ("cluster-lease-time", "2000"),
        ("cache", "own db=2"),
    ];
    let (nodes, _files) = three(&directives).await;
    let caches = nodes.each_ref().map(|node| node.cache("shop"));
    nodes[2].cache("own").set("k", &1).await.unwrap();

    let mut events = caches[2].events("key:").await.unwrap();
    set_all(&caches[0], 1).await;
    let mut unheard: BTreeSet<String> = keys().collect();
    while !unheard.is_empty() {
        match in_time(events.next()).await.unwrap() {
            Event::Written(key) => assert!(unheard.remove(&key)),
            event => assert_eq!(event, Event::Missed),
        }
    }
    assert!(all_are(&caches[0], Some(1)).await && all_are(&caches[1], Some(1)).await);
    assert_eq!(caches[0].keys_tagged(Match::Any, &["all"]).await.unwrap().len(), KEYS);
    assert_eq!(caches[0].remove_tagged(Match::Any, &["all"]).await.unwrap(), KEYS as u64);
    assert!(all_are(&caches[2], None).await);

    let (runs, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    for task in 0..60 {
        let (cache, runs) = (caches[task % 3].clone(), Arc::clone(&runs));
        tasks.spawn(async move {
            let count = cache
                .update("count", &Options::new(), |old: Option<u32>| old.unwrap_or(0) + 1)
                .await
                .unwrap();
            assert!(cache.get("count").await.unwrap() >= Some(count));
            // It takes longer than its lock lasts without a renewal.
            let compute = async {
                sleep(Duration::from_millis(3500)).await;
                Ok::<_, Error>(runs.fetch_add(1, Ordering::Relaxed))
            };
            cache.get_or_compute("page", &Options::new(), compute).await.unwrap()
        });
    }
    assert_eq!(in_time(tasks.join_all()).await, [0; 60]);
    assert_eq!((caches[1].get("count").await.unwrap(), runs.load(Ordering::Relaxed)), (Some(60), 1));

    // At least one of the waiters waits at another node.
    let lock = caches[1].lock("lock", MINUTE * 10, MINUTE).await.unwrap();
    let waiters = caches
        .clone()
        .map(|cache| tokio::spawn(async move { cache.lock("lock", MINUTE, Duration::MAX).await }));
    await_waiters(&nodes[1], "lock", 3).await;
    waiters.iter().for_each(|waiter| waiter.abort());
    await_waiters(&nodes[1], "lock", 0).await;
    lock.unlock().await.unwrap();
}

#[tokio::test]
async fn the_near_cache_follows_changes_flushes_moves_and_expiry() {
    let (mut nodes, _files) = three(&[("cluster-lease-time", "2000")]).await;
    // The parts of a flush are answered in this order.
    nodes.sort_by_cached_key(|node| plain_reply(node, "CLUSTER MYID"));
    let (plain, other) = (nodes[0].cache("shop"), nodes[1].cache("shop"));
    let near = plain.with_near_cache(1 << 20);
    warm(&near, &other, 1).await;
    for key in keys() {
        plain.set(&key, &2).await.unwrap();
        assert_eq!(near.get(&key).await.unwrap(), Some(2));
    }
    set_all(&other, 3).await;
    follows(&near, Some(3), "writes").await;
    near.remove_tagged(Match::Any, &["all"]).await.unwrap();
    assert!(all_are(&near, None).await);

    for command in ["TAG.DEL ANY all", "SWAPDB 1 5", "FLUSHALL"] {
        warm(&near, &other, 4).await;
        plain_reply(&nodes[2], command);
        follows(&near, None, command).await;
    }

    // A flush that waits for a node has no effect until its commit, and then drops what was read meanwhile.
    warm(&near, &other, 4).await;
    plain_reply(&nodes[1], "DEBUG PAUSE-WRITES 60000");
    let mut flusher = client(&nodes[0]);
    flusher.send(&["FLUSHALL"]).unwrap();
    assert!(!all_are(&near, None).await && near.near_cache_stats().keys > 0);
    plain_reply(&nodes[1], "DEBUG PAUSE-WRITES 0");
    flusher.recv().unwrap();
    follows(&near, None, "a late flush").await;

    // The near cache stays a reader when the connections that have read for it end.
    warm(&near, &other, 5).await;
    plain_reply(&nodes[0], "CLIENT KILL TYPE normal");
    set_all(&other, 6).await;
    follows(&near, Some(6), "closed connections").await;

    // Reads race with writes, and the last write stays.
    let read_on = async {
        loop {
            all_are(&near, None).await;
            tokio::task::yield_now().await;
        }
    };
    let write = async {
        for value in 7..=10 {
            set_all(&other, value).await;
        }
    };
    tokio::select! {
        () = read_on => {}
        () = write => {}
    }
    follows(&near, Some(10), "races").await;

    warm(&near, &other, 11).await;
    let third = plain_reply(&nodes[2], "CLUSTER MYID");
    assert_eq!(plain_reply(&nodes[0], &format!("CLUSTER MOVE 0-8191 {third}")), "OK");
    eventually("the move ends", async || {
        nodes.iter().all(|node| plain_reply(node, "CLUSTER STATUS").contains("left to do: nothing"))
    })
    .await;
    set_all(&other, 12).await;
    follows(&near, Some(12), "a move").await;

    // No node removes the keys, so no invalidation comes.
    nodes.iter().for_each(|node| node.state().active_expire.store(false, Ordering::Relaxed));
    for key in keys() {
        plain.expire(&key, Duration::from_millis(300)).await.unwrap();
        near.get::<u32>(&key).await.unwrap();
    }
    sleep(Duration::from_millis(310)).await;
    assert!(all_are(&near, None).await);

    // Hits do not keep the reads of a sliding cache from its nodes.
    assert_eq!(plain_reply(&nodes[0], "CACHE SET shop db=1 ttl=10s sliding=yes"), "OK");
    set_all(&plain, 13).await;
    assert!(all_are(&near, Some(13)).await);
    sleep(Duration::from_millis(110)).await;
    let hits = near.near_cache_stats().hits;
    assert!(all_are(&near, Some(13)).await);
    assert_eq!(near.near_cache_stats().hits, hits);

    let small = plain.with_near_cache(32_000);
    for key in (0..600).map(|key| key.to_string()) {
        let value = key.repeat(if key.ends_with("00") { 10_000 } else { 100 });
        small.set(&key, &value).await.unwrap();
        assert_eq!(small.get(&key).await.unwrap(), Some(value));
        assert!(small.near_cache_stats().bytes <= 32_000);
    }
    assert!(small.near_cache_stats().bytes > 16_000);
}

mod long {
    use super::*;

    #[tokio::test]
    async fn calls_and_the_near_cache_go_on_through_a_failover_and_stop_without_a_majority() {
        let ([first, second, third], _files) = three(&[]).await;
        let (near, other) = (third.cache("shop").with_near_cache(1 << 20), second.cache("shop"));
        let (doomed, options) = (first.cache("shop"), Options::new());
        warm(&near, &doomed, 1).await;

        // The node dies in the middle of a computation, and another takes over.
        let die = async {
            first.stop();
            assert!(all_are(&other, Some(1)).await);
            set_all(&other, 2).await;
            follows(&near, Some(2), "a failover").await;
            assert_eq!(
                in_time(near.get_or_compute("page", &options, async { Ok::<_, Error>(2) })).await.unwrap(),
                2
            );
            Ok(1)
        };
        assert!(matches!(doomed.get_or_compute("page", &options, die).await, Err(Error::Stopped)));

        warm(&near, &other, 3).await;
        second.stop();
        eventually("the lease ends", async || !third.state().cluster.has_lease()).await;
        let mut reads = JoinSet::new();
        for key in keys() {
            let near = near.clone();
            reads.spawn(async move { near.get::<u32>(&key).await });
        }
        assert!(timeout(Duration::from_millis(200), reads.join_next()).await.is_err());
        third.stop();
        assert!(in_time(reads.join_all()).await.iter().all(|read| matches!(read, Err(Error::Stopped))));
    }

    /// The locks of the computations must last while their renewals wait for the new primary.
    #[tokio::test]
    async fn values_that_are_computed_during_a_slow_failover_are_stored() {
        let ([first, second, _third], _files) = three(&[("cluster-lease-time", "5000")]).await;
        let shop = second.cache("shop");
        let steps = Arc::new(tokio::sync::Barrier::new(KEYS + 1));
        let mut computations = JoinSet::new();
        for key in keys() {
            let (shop, steps) = (shop.clone(), Arc::clone(&steps));
            let compute = async move {
                steps.wait().await;
                steps.wait().await;
                Ok::<u32, Error>(1)
            };
            computations
                .spawn(async move { shop.get_or_compute(&key, &Options::new(), compute).await.unwrap() });
        }
        in_time(steps.wait()).await;
        first.stop();
        eventually("the others take over", async || {
            plain_reply(&second, "CLUSTER INFO").contains("cluster_size:2")
        })
        .await;
        in_time(steps.wait()).await;
        in_time(computations.join_all()).await;
        assert!(all_are(&shop, Some(1)).await);
    }
}
