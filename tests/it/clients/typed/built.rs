//! Nodes of the builder, and `Cache<K, V>`.

use super::{MINUTE, eventually, in_time, plain_reply};
use shoal::cache::{Error, Eviction, Json, Match, Options, Postcard, Settings, Ttl};
use shoal::{Builder, Cache, Node};
use shoal_testkit::TempDir;
use shoal_testkit::server::free_port;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

fn builder() -> Builder {
    Node::builder().workers(1)
}

fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_port().expect("a port")).into()
}

fn member(dir: &TempDir) -> Builder {
    builder().dir(&**dir).listen(free_address()).set("cluster-port", free_address().port())
}

async fn refusal(builder: Builder) -> String {
    shoal::error::chain(&in_time(builder.start()).await.expect_err("it is refused"))
}

/// The test runs itself in a process of its own, which has a low limit and a directory with another program's file.
#[tokio::test]
async fn a_node_leaves_its_process_as_it_is() {
    const INNER: &str = "SHOAL_TEST_GUEST";
    if std::env::var_os(INNER).is_none() {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.join("dump.rdb"), "not ours").unwrap();
        let mut inner = std::process::Command::new("sh");
        inner
            .args(["-c", "ulimit -Sn 200 && exec \"$0\" a_node_leaves_its_process_as_it_is"])
            .arg(std::env::current_exe().unwrap());
        let output = inner.env(INNER, "1").current_dir(&*dir).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        assert_eq!(std::fs::read_dir(&*dir).unwrap().count(), 1);
        return assert_eq!(std::fs::read(dir.join("dump.rdb")).unwrap(), b"not ours");
    }
    // This counts threads, so no node may still be ending when it begins.
    starts_that_run_out_of_descriptors_leave_no_thread().await;
    nodes_that_have_stopped_leave_no_descriptor().await;
    let limits = || std::fs::read_to_string("/proc/self/limits").unwrap();
    let (before, node) = (limits(), builder().start().await.unwrap());
    assert_eq!((limits(), tcp_sockets()), (before.clone(), 0));
    assert!(plain_reply(&node, "SAVE").starts_with("ERR"));
    node.shutdown().await.unwrap();
    let _node = builder().listen(free_address()).max_clients(500).start().await.unwrap();
    // The kit reserves its ports with one more. The kernel's table may skip a line while other tests change it.
    eventually("it has no cluster port", async || tcp_sockets() == 2).await;
    assert_ne!(limits(), before);
}

/// A worker's descriptors are closed only once the node's state is freed.
async fn nodes_that_have_stopped_leave_no_descriptor() {
    let descriptors = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let run = async || builder().workers(2).start().await.unwrap().shutdown().await.unwrap();
    run().await;
    let before = descriptors();
    for _ in 0..5 {
        run().await;
    }
    eventually("they are closed", async || descriptors() <= before).await;
}

/// A start that fails halfway must end its workers.
async fn starts_that_run_out_of_descriptors_leave_no_thread() {
    let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
    let before = threads();
    for left in 0..20 {
        let mut files = Vec::from_iter(std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()));
        files.truncate(files.len() - left);
        let started = in_time(builder().start()).await;
        assert!(left > 0 || started.is_err());
        drop((files, started));
        eventually("its threads end", async || threads() == before).await;
    }
}

/// How many this process has.
fn tcp_sockets() -> usize {
    let table = ["tcp", "tcp6"]
        .map(|name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default())
        .concat();
    let files =
        std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|file| file.ok()?.path().read_link().ok());
    let inodes = Vec::from_iter(
        table.lines().filter_map(|line| Some(format!("socket:[{}]", line.split_whitespace().nth(9)?))),
    );
    // A listener may have several descriptors.
    BTreeSet::from_iter(files)
        .into_iter()
        .filter(|file| inodes.iter().any(|inode| file.as_os_str() == &**inode))
        .count()
}

#[tokio::test]
async fn start_and_shutdown_say_what_has_failed() {
    let (dir, silent) = (TempDir::new().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let taken = silent.local_addr().unwrap();
    assert!(refusal(builder().set("maxmemory", "much").workers(2)).await.contains("maxmemory"));
    assert!(refusal(builder().append_only(true)).await.contains("needs a `dir`"));
    assert!(refusal(builder().listen(taken)).await.contains("cannot listen"));
    let joining = member(&dir)
        .join([format!("{taken}@{}", taken.port())])
        .join_timeout(Some(Duration::from_millis(50)));
    assert!(refusal(joining).await.contains("has not reached its cluster"));

    let node = builder().dir(&*dir).snapshot_every(MINUTE * 60).start().await.unwrap();
    std::fs::create_dir(dir.join("dump.rdb")).unwrap();
    assert!(node.shutdown().await.unwrap_err().to_string().contains("without saving its data"));
    assert!(refusal(builder().dir(&*dir).snapshot_every(MINUTE)).await.contains("dump.rdb"));
}

#[tokio::test]
async fn caches_take_free_databases_and_keep_them_through_a_restart() {
    for keeps in [
        |builder: Builder| builder.snapshot_every(Duration::MAX),
        |builder: Builder| builder.append_only(true),
    ] {
        let dir = TempDir::new().unwrap();
        let start = || keeps(builder().dir(&*dir).set("databases", 4)).start();
        let node = start().await.unwrap();
        plain_reply(&node, "SET in-database-1 x");
        for name in ["a", "b"] {
            node.open::<u8, String>(name).await.unwrap().set(&1, &name.into()).await.unwrap();
        }
        assert!(node.open::<u8, u8>("c").await.unwrap_err().to_string().contains("no database is left"));
        node.shutdown().await.unwrap();
        let node = start().await.unwrap();
        for name in ["b", "a"] {
            assert_eq!(node.open::<u8, String>(name).await.unwrap().get(&1).await.unwrap().unwrap(), name);
        }
        node.shutdown().await.unwrap();
        // A directive for another cache must not hide the saved ones.
        for (ttl, saved) in [("1h", &["b", "a"][..]), ("2h", &["c", "b", "a"])] {
            let declared = format!("declared db=1 ttl={ttl}");
            let node = keeps(builder().dir(&*dir).set("cache", &declared)).start().await.unwrap();
            assert!(plain_reply(&node, "CONFIG GET cache").contains(&declared));
            for name in saved {
                assert_eq!(
                    node.open::<u8, String>(name).await.unwrap().get(&1).await.unwrap().unwrap(),
                    *name
                );
            }
            node.open::<u8, String>("c").await.unwrap().set(&1, &"c".into()).await.unwrap();
            node.shutdown().await.unwrap();
        }
    }
    let dir = TempDir::new().unwrap();
    let node = super::node(&[("dir", &dir.to_string_lossy()), ("appendonly", "yes")]);
    assert!(node.open::<u8, u8>("c").await.unwrap_err().to_string().contains("needs a database"));
    let node = builder().set("upstream", format!("redis {}", free_address())).start().await.unwrap();
    assert!(node.open::<u8, u8>("c").await.unwrap_err().to_string().contains("has upstream servers"));
}

#[tokio::test]
async fn visiting_the_keys_keeps_stale_values() {
    let node = builder().start().await.unwrap();
    let pages: Cache<u8, u8> =
        node.open_with("c", &Settings::new().time_to_live(Duration::ZERO).stale(MINUTE * 10)).await.unwrap();
    pages.set(&1, &7).await.unwrap();
    eventually("one reader misses it", async || pages.get(&1).await.unwrap().is_none()).await;
    assert_eq!(pages.keys().next().await.unwrap(), None);
    eventually("the others get it", async || pages.get(&1).await.unwrap() == Some(7)).await;
}

#[tokio::test]
async fn counters_lifetimes_and_quotas() {
    let node = builder().start().await.unwrap();
    assert!(matches!(node.open::<u8, u8>("two words").await, Err(Error::Refused(_))));
    assert!(
        node.open_with::<u8, u8>("c", &Settings::new().time_to_live(MINUTE).time_to_idle(MINUTE))
            .await
            .is_err()
    );
    let hits: Cache<String, i64> =
        node.open_with("hits", &Settings::new().database(1).time_to_live(MINUTE * 60)).await.unwrap();
    assert_eq!([hits.incr("a", 5).await.unwrap(), hits.incr("a", -7).await.unwrap()], [5, -2]);
    assert!(matches!(hits.ttl("a").await, Ok(Ttl::Left(left)) if left > MINUTE * 10));
    for (sum, ttl) in [(1, MINUTE * 10), (2, MINUTE * 20)] {
        assert_eq!(hits.incr_with_ttl("b", 1, ttl).await.unwrap(), sum);
        assert!(matches!(hits.ttl("b").await, Ok(Ttl::Left(left)) if left <= MINUTE * 10));
    }
    assert!(
        hits.incr("b", i64::MAX).await.is_err() && hits.incr_with_ttl("b", i64::MAX, MINUTE).await.is_err()
    );
    assert_eq!(hits.update("b", &Options::new(), |old| old.unwrap() * 21).await.unwrap(), 42);
    assert_eq!(plain_reply(&node, "GET b"), "42");
    assert_eq!(hits.untyped().database().await.unwrap(), 1);
    assert!(hits.persist("a").await.unwrap() && hits.remove("b").await.unwrap());
    assert_eq!([hits.ttl("a").await.unwrap(), hits.ttl("b").await.unwrap()], [Ttl::Unlimited, Ttl::Missing]);

    let entries = Vec::from_iter((0..300).map(|n| (n, "x".repeat(10_000))));
    for (eviction, fits) in [(Eviction::Never, false), (Eviction::Lru, true)] {
        let small: Cache<u32, String> =
            node.open_with("small", &Settings::new().max_memory(1 << 20, eviction)).await.unwrap();
        let stored = small.set_many(&entries, &Options::new()).await;
        assert!(
            if fits { stored.is_ok() } else { matches!(stored, Err(Error::OutOfMemory(_))) },
            "{stored:?}"
        );
        assert!((50..200).contains(&small.entry_count().await.unwrap()));
        // A value that can never fit must not evict the others.
        let (huge, options) = ("x".repeat(1 << 20), Options::new());
        assert!(small.set(&0, &huge).await.unwrap_err().to_string().contains("may hold only 1048576"));
        assert!(small.update(&0, &options, |_| huge.clone()).await.is_err());
        assert!(small.set_many(&[(0, huge.clone())], &options).await.is_err());
        assert!(small.get_or_compute(&1000, &options, async { Ok::<_, Error>(huge) }).await.is_ok() || !fits);
        assert!(small.entry_count().await.unwrap() >= 50);
    }
}

#[tokio::test]
async fn a_value_of_an_earlier_type_is_computed_again_unless_somebody_sets_it() {
    let node = builder().start().await.unwrap();
    let old =
        node.open_with::<u8, String>("c", &Settings::new().tombstone(MINUTE)).await.unwrap().with_codec(Json);
    let (new, options) = (old.untyped().typed::<u8, (u32, u32)>(), Options::new());
    old.set_many(&[(1, "one".into()), (2, "two".into())], &options).await.unwrap();
    assert!(matches!(new.get(&1).await, Err(Error::Decode(_))));
    assert!(
        matches!(new.get_many(&[3, 2]).await, Err(Error::Decode(why)) if why.to_string().contains("key \"2\""))
    );
    assert_eq!(new.get_or_compute(&1, &options, async { Ok::<_, Error>((1, 1)) }).await.unwrap(), (1, 1));
    let (mut entries, mut outcomes) = (new.entries(), Vec::new());
    while let Some(entry) = entries.next().await.transpose() {
        outcomes.push(entry.ok());
    }
    outcomes.sort();
    assert_eq!(outcomes, [None, Some((1, (1, 1)))]);
    let overtaken = async { new.set(&2, &(3, 3)).await.map(|()| (2, 2)) };
    assert_eq!(new.get_or_compute(&2, &options, overtaken).await.unwrap(), (2, 2));
    assert_eq!(new.get(&2).await.unwrap(), Some((3, 3)));
}

#[tokio::test]
async fn three_nodes_open_the_same_caches_at_once_and_keep_many_keys_when_one_dies() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let first = member(&dirs[0]).start().await.unwrap();
    let join = |dir| member(dir).join(first.addresses()).join_timeout(Some(MINUTE)).start();
    let (second, third) = tokio::try_join!(join(&dirs[1]), join(&dirs[2])).unwrap();
    eventually("the cluster settles", async || {
        [&first, &second, &third].into_iter().all(super::cluster::is_settled)
    })
    .await;
    let open = async |node: &Node, name| node.open::<Vec<u8>, f64>(name).await.unwrap().with_codec(Postcard);
    let (writer, reader, other) =
        tokio::join!(open(&first, "shared"), open(&second, "shared"), open(&third, "other"));
    let (keys, values): (Vec<_>, Vec<_>) =
        (0..700_u16).map(|n| (n.to_be_bytes().to_vec(), 1.0 / f64::from(n))).unzip();
    let all = Vec::from_iter(keys.iter().cloned().zip(values));
    writer.set_many(&all, &Options::new().tag("all")).await.unwrap();
    assert_eq!([reader.entry_count().await.unwrap(), other.entry_count().await.unwrap()], [700, 0]);
    eventually("a node may die", async || third.check_safe().is_ok()).await;
    drop(third);
    eventually("no further one may", async || first.check_safe().is_err()).await;

    // A task shows that the futures are `Send`.
    let reading = tokio::spawn(async move {
        let (reader, mut found) = (reader.with_near_cache(1 << 20), BTreeMap::new());
        let mut entries = reader.entries();
        while let Some((key, value)) = entries.next().await.unwrap() {
            assert_eq!(reader.get(&key).await.unwrap(), Some(value));
            found.insert(key, value);
        }
        assert!(Vec::from_iter(found) == all);
        assert_eq!(reader.remove_many(&keys[1..]).await.unwrap(), 699);
        assert_eq!(reader.get(b"\0\xff").await.unwrap(), None);
        reader.set_many(&all[1..2], &Options::new()).await.unwrap();
        assert_eq!(reader.get_many(&keys).await.unwrap()[..3], [Some(f64::INFINITY), Some(1.0), None]);
        assert_eq!(reader.untyped().remove_tagged(Match::Any, &["all"]).await.unwrap(), 1);
        assert_eq!(reader.update(&keys[1], &Options::new(), |old| old.unwrap() + 1.0).await.unwrap(), 2.0);
        assert_eq!(
            reader.get_or_compute(&keys[1], &Options::new(), async { Err(Error::Locked) }).await.unwrap(),
            2.0
        );
        assert_eq!(reader.keys().next().await.unwrap().unwrap(), b"\0\x01");
    });
    in_time(reading).await.unwrap();
}

/// The program's `shutdown` must not replace a snapshot that an operator wants to keep.
#[tokio::test]
async fn shutdown_keeps_to_what_a_client_has_ordered() {
    let dir = TempDir::new().unwrap();
    let start = || builder().dir(&*dir).snapshot_every(MINUTE * 60).start();
    let node = start().await.unwrap();
    assert_eq!(["SET k saved", "SAVE", "SET k mistake"].map(|line| plain_reply(&node, line)), ["OK"; 3]);
    assert!(super::client(&node).line("SHUTDOWN NOSAVE").is_err());
    in_time(node.stopped()).await.unwrap();
    node.shutdown().await.unwrap();
    assert_eq!(plain_reply(&start().await.unwrap(), "GET k"), "saved");
}

/// The removal of its directive must not drop the cache from the cluster, or `open` would make an empty one.
#[tokio::test]
async fn members_may_open_a_cache_instead_of_declaring_it_and_the_other_way_round() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let first = member(&dirs[0]).set("cache", "carts db=1").start().await.unwrap();
    let start = |caches| {
        member(&dirs[1]).set("cache", caches).join([format!("{0},{0}", first.addresses()[0])]).start()
    };
    let second = start("carts db=1").await.unwrap();
    second.open::<u8, u8>("carts").await.unwrap().set(&1, &7).await.unwrap();
    eventually("the cluster settles", async || {
        plain_reply(&second, "CLUSTER INFO").contains("cluster_size:2")
            && plain_reply(&second, "CLUSTER STATUS").contains("left to do: nothing")
    })
    .await;
    second.shutdown().await.unwrap();

    let second = start("pages db=3").await.unwrap();
    second.open::<u8, u8>("pages").await.unwrap();
    assert_eq!(second.open::<u8, u8>("carts").await.unwrap().get(&1).await.unwrap(), Some(7));
    assert!(plain_reply(&second, "CONFIG GET cache").contains("carts db=1 pages db=3"));
    second.shutdown().await.unwrap();

    let second = start("renamed db=3").await.unwrap();
    second.open::<u8, u8>("renamed").await.unwrap();
    assert!(plain_reply(&second, "CONFIG GET cache").contains("carts db=1 renamed db=3"));
}

#[tokio::test]
async fn a_gateway_needs_no_directory_and_its_near_cache_hears_of_changes() {
    let (dir, address) = (TempDir::new().unwrap(), free_address());
    let node = member(&dir).listen(address).cluster_secret("secret").start().await.unwrap();
    let gateway = in_time(builder().gateway([address]).cluster_secret("secret").start()).await.unwrap();
    let near: Cache<String, u32> = gateway.open("counts").await.unwrap();
    let (near, far) = (near.with_near_cache(1 << 20), node.open::<String, u32>("counts").await.unwrap());
    for count in 0..3 {
        far.set("key", &count).await.unwrap();
        eventually("it sees the change", async || near.get("key").await.unwrap() == Some(count)).await;
        let hits = near.near_cache_stats().hits;
        eventually("it keeps the value", async || {
            near.get("key").await.unwrap() == Some(count) && near.near_cache_stats().hits > hits
        })
        .await;
    }
    gateway.shutdown().await.unwrap();
    assert_eq!(far.get("key").await.unwrap(), Some(2));
}
