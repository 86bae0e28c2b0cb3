//! `compression yes`: less memory, and no difference that a client can see.

use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::aspnet::{Site, open_port};
use crate::harness::cluster::{Cluster, member_with, signal};
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::harness::{copies, eventually, eventually_within, node, patiently, text};
use crate::scripting::scripts::pipeline;
use shoal::config::Config;
use shoal_testkit::resp::Client;
use std::ops::Range;
use std::time::Duration;

const ON: [&str; 2] = ["--compression", "yes"];
/// So many [`record`]s take 40 MB, and about a tenth of that with a dictionary.
const MANY: usize = 10_000;
/// A limit under which they fit only compressed.
const LIMIT: [&str; 2] = ["--maxmemory", "24mb"];

/// A text of about `len` bytes. Those of one `kind` have most in common, and none repeats itself.
fn record_of(kind: u64, n: usize, len: usize) -> String {
    let (mut names, mut values) = (fastrand::Rng::with_seed(kind), fastrand::Rng::with_seed(n as u64));
    let mut text = String::new();
    while text.len() < len {
        text.extend(std::iter::repeat_with(|| names.lowercase()).take(60));
        text += &format!("={},", values.u8(..));
    }
    text
}

fn record(n: usize) -> String {
    record_of(1, n, 3900)
}

#[track_caller]
fn fill(client: &mut Client, numbers: Range<usize>) {
    let replies = pipeline(client, numbers.map(|n| format!("SET key{n} {}", record(n))));
    assert_eq!(replies.iter().find(|reply| *reply != "+OK"), None);
}

#[track_caller]
fn assert_whole(client: &mut Client, numbers: Range<usize>) {
    for some in Vec::from_iter(numbers).chunks(100) {
        let reply =
            patiently(client, &format!("MGET{}", String::from_iter(some.iter().map(|n| format!(" key{n}")))));
        assert!(
            reply.items().iter().map(text).eq(some.iter().map(|n| record(*n))),
            "from {}: {reply:.100}",
            some[0]
        );
    }
}

/// A figure of CACHE INFO.
fn of_cache(client: &mut Client, cache: &str, name: &str) -> i64 {
    let reply = client.line(&format!("CACHE INFO {cache}")).unwrap();
    let pair = reply.items().chunks(2).find(|pair| pair[0].text() == Some(name.as_bytes()));
    pair.and_then(|pair| pair[1].int()).unwrap_or_else(|| panic!("no {name} in {reply}"))
}

#[test]
fn every_way_to_a_string_finds_it_plain() {
    let nodes = [node(&[]), node(&ON)];
    let lines = [
        "GET K",
        "STRLEN K",
        "GETRANGE K 70 -70",
        "OBJECT ENCODING K",
        "DUMP K",
        "DIGEST K",
        "BITCOUNT K",
        "BITPOS K 0 9",
        "GETBIT K 801",
        "BITFIELD_RO K GET u8 800",
        "LCS K other LEN",
        "INCR K",
        "PFCOUNT K",
        "HGET K field",
        "EVAL return(redis.sha1hex(redis.call([[GET]],KEYS[1]))) 1 K",
        "SORT list BY nosort GET *",
        "APPEND K more",
        "SETRANGE K 5 changed",
        "SETBIT K 3 1",
        "BITOP NOT result K",
        "GETEX K EX 9000",
        "SET K new GET",
        "GETDEL K",
        "COPY K result",
        "RENAME K result",
        "MOVE K 1",
        "TAG.SET K red",
    ];
    for len in [200, 4090, 5000, 300_000] {
        let value = "<li>".repeat(20) + &record_of(1, 1, len);
        for (n, line) in lines.iter().enumerate() {
            // A new key each time, as one that is used often stays plain.
            let key = format!("key{len}:{n}");
            let replies = nodes.each_ref().map(|node| {
                let mut client = node.connect();
                let set_up = ["FLUSHALL", &format!("RPUSH list {key}"), "SET other li"];
                pipeline(&mut client, set_up);
                client.call(&["SET", &key, &value]).unwrap();
                let compressed = info(&mut client, "compressed_keys");
                let line = line.replace(" K", &format!(" {key}"));
                let after = [&line, &format!("GET {key}"), "GET result", "SELECT 1", &format!("GET {key}")];
                (compressed, pipeline(&mut client, after))
            });
            assert_eq!([replies[0].0, replies[1].0], [0, 1], "{line} on {len} bytes");
            assert!(replies[0].1 == replies[1].1, "{line} on {len} bytes: {:.200}", replies[1].1[0]);
        }
    }
}

#[test]
fn memcached_the_state_server_and_programs_find_it_plain_too() {
    let (node, value) = (node(&ON), "<td>".repeat(500));
    let (mut client, mut memcached) = (node.connect(), node.connect_memcached());
    assert_eq!(memcached.line(&format!("set item 7 0 2000\r\n{value}")).unwrap(), "STORED\r\n");
    let version = memcached.line("mg item c").unwrap();
    let mut site = Site::connect(open_port(&node));
    assert_eq!(site.put("visitor", 0, value.as_bytes()), 200);
    assert_eq!(info(&mut client, "compressed_keys"), 2);
    assert_eq!(memcached.line("mg item v").unwrap(), format!("VA 2000\r\n{value}\r\n"));
    memcached.line(&format!("set other 0 0 2000\r\n{value}\r\nappend other 0 0 1\r\n!")).unwrap();
    assert_eq!(memcached.line("mg other v").unwrap(), format!("VA 2001\r\n{value}!\r\n"));
    // Enough reads to make them plain.
    for _ in 0..10 {
        assert_eq!(memcached.line("get item").unwrap(), format!("VALUE item 7 2000\r\n{value}\r\nEND\r\n"));
        assert_eq!(memcached.line("mg item s").unwrap(), "HD s2000\r\n");
        assert_eq!(memcached.line("mg item c").unwrap(), version);
        assert_eq!(site.request("GET visitor").body, value.as_bytes());
    }

    let mut config = Config::default();
    for (name, value) in [("port", "0"), ("memcached-port", "0"), ("cache", "pages db=0 compression=yes")] {
        config.set(name, value).unwrap();
    }
    let embedded = shoal::Node::start(config).unwrap();
    let pages = embedded.open_blocking::<String, String>("pages", &shoal::cache::Settings::new()).unwrap();
    pages.set("home", &value).unwrap();
    assert_eq!(info(&mut Client::over(embedded.connect().unwrap()), "compressed_keys"), 1);
    assert_eq!(pages.get("home").unwrap(), Some(value));
}

#[test]
fn a_compressed_sketch_is_counted_and_merged() {
    let replies = [node(&[]), node(&ON)].map(|node| {
        let mut client = node.connect();
        let elements = String::from_iter((0..4000).map(|n| format!(" {n}")));
        pipeline(&mut client, [format!("PFADD made{elements}")]);
        let sketch = client.line("GET made").unwrap();
        for key in ["a", "b", "c"] {
            client.call(&[b"SET", key.as_bytes(), sketch.text().unwrap()]).unwrap();
        }
        let compressed = info(&mut client, "compressed_keys");
        (
            compressed,
            pipeline(&mut client, ["PFCOUNT a b", "PFCOUNT a", "PFADD b new", "PFMERGE c b", "GET c"]),
        )
    });
    assert!(replies[1].0 >= 3 && replies[0].1 == replies[1].1, "{}: {:?}", replies[1].0, &replies[1].1[..4]);
}

#[test]
fn a_script_that_is_taken_back_leaves_the_strings_as_they_were() {
    let cluster = Cluster::start_with(2, &ON);
    let mut client = cluster.nodes[0].connect();
    let value = |n: usize| "<td>".repeat(200 + 50 * n);
    pipeline(&mut client, (0..40).map(|n| format!("SET key{n} {}", value(n))));
    eventually("its copies have them too", || info(&mut client, "compressed_keys") == 40);
    // It declares only its first key, so it has changed that when it strays, and runs again.
    let script = "for n = 0, 39 do redis.call('APPEND', 'key' .. n, '!') end";
    assert!(!client.call(&["EVAL", script, "1", "key0"]).unwrap().is_error());
    assert!((0..40).all(|n| text(&client.line(&format!("GET key{n}")).unwrap()) == value(n) + "!"));
    copies::await_equal(&Vec::from_iter(&cluster.nodes), 2).unwrap();
}

#[test]
fn a_long_string_is_not_unpacked_for_each_of_many_small_uses() {
    let node = node(&ON);
    let mut client = node.connect();
    pipeline(&mut client, ["SETRANGE read 1000000 x", "SETRANGE edited 1000000 x"]);
    assert_eq!(info(&mut client, "compressed_keys"), 2);
    assert_eq!(says(&mut client, "SETBIT edited 7 1"), ":0");
    assert_eq!(info(&mut client, "compressed_keys"), 1);
    let lines = [&["MULTI"][..], &["GETBIT read 7"; 10], &["MEMORY USAGE read", "EXEC"]].concat();
    pipeline(&mut client, &lines[..lines.len() - 1]);
    assert!(client.line("EXEC").unwrap().items()[10].int() > Some(1_000_000));
}

/// Together, these strings are far larger than the memory of the process.
#[test]
fn many_strings_at_once_are_unpacked_only_as_far_as_there_is_memory() {
    let node = crate::limits::capped(
        400,
        &[ON, ["--rdbcompression", "no"], ["--rdb-key-save-delay", "1000"]].concat(),
    );
    let mut client = node.connect();
    let keys = String::from_iter((0..1000).map(|n| format!(" key{n}")));
    pipeline(&mut client, (0..1000).map(|n| format!("SETRANGE key{n} 1000000 x")));
    assert_eq!(info(&mut client, "compressed_keys"), 1000);
    assert!(client.line(&format!("MGET{keys}")).unwrap().is_error());
    let moves = Vec::from_iter((0..1000).map(|n| format!("MOVE key{n} 1")));
    pipeline(&mut client, [vec!["MULTI".into()], moves, vec!["EXEC".into(), "SELECT 1".into()]].concat());
    assert!(!client.line("BGSAVE").unwrap().is_error());
    assert_eq!(says(&mut client, &format!("DEL{keys}")), ":1000");
    assert_eq!(says(&mut client, "PING"), "+PONG");
}

#[test]
fn a_snapshot_has_the_strings_that_change_while_it_is_saved() {
    let Some(mut host) = Host::new(&[ON, ["--rdb-key-save-delay", "200"]].concat()) else { return };
    let mut client = host.start();
    fill(&mut client, 0..2000);
    let changes = (0..2000).map(|n| format!("{} key{n}", ["DEL", "PERSIST"][n % 2]));
    let changes = changes.chain((0..2000).step_by(3).map(|n| format!("APPEND key{n} more")));
    assert!(!client.line("BGSAVE").unwrap().is_error());
    pipeline(&mut client, changes);
    eventually("it is saved", || info(&mut client, "rdb_bgsave_in_progress") == 0);
    host.kill();
    assert_whole(&mut host.start(), 0..2000);
}

#[test]
fn a_string_that_is_read_often_is_plain_for_a_while() {
    let node = node(&ON);
    let mut client = node.connect();
    client.call(&["SET", "page", &"<td>".repeat(500)]).unwrap();
    assert_eq!(info(&mut client, "compressed_keys"), 1);
    pipeline(&mut client, ["GET page"; 20]);
    assert_eq!(info(&mut client, "compressed_keys"), 0);
    eventually_within(Duration::from_secs(60), "it is compressed again", || {
        info(&mut client, "compressed_keys") == 1
    });
}

#[test]
fn hot_strings_take_only_their_share_and_none_once_they_are_deleted() {
    let node = node(&[&ON[..], &["--cache", "pages db=0 maxmemory=16mb policy=allkeys-lru"]].concat());
    let mut client = node.connect();
    // One at a time, these are within the share of a sixteenth.
    pipeline(&mut client, (0..300).map(|n| format!("SETRANGE key{n} 200000 x")));
    let keys = String::from_iter((0..300).map(|n| format!(" key{n}")));
    (0..8).for_each(|_| assert!(!client.line(&format!("MGET{keys}")).unwrap().is_error()));
    assert_eq!(info(&mut client, "evicted_keys"), 0);
    assert!(info(&mut client, "compressed_keys") >= 295);
    assert_eq!(says(&mut client, &format!("DEL{keys}")), ":300");
    pipeline(&mut client, ["SETRANGE new 500000 x"]);
    eventually_within(Duration::from_secs(60), "another string can be hot", || {
        pipeline(&mut client, ["STRLEN new", "GETBIT new 1"].repeat(8));
        info(&mut client, "compressed_keys") == 0
    });
}

#[test]
fn hot_strings_are_compressed_again_if_nothing_can_be_evicted() {
    let node = node(&[&ON[..], &["--cache", "pages db=0 maxmemory=16mb policy=volatile-lru"]].concat());
    let (mut client, mut rng) = (node.connect(), fastrand::Rng::with_seed(1));
    pipeline(&mut client, ["SETRANGE hot 900000 x"]);
    let mut set_noise = |client: &mut Client, key: &str| {
        let noise = Vec::from_iter(std::iter::repeat_with(|| rng.u8(..)).take(100_000));
        client.call(&[b"SET", key.as_bytes(), &noise]).unwrap().to_string()
    };
    let fitting = (0..).take_while(|n| set_noise(&mut client, &format!("noise{n}")) == "+OK").count();
    pipeline(&mut client, (fitting - 10..fitting).map(|n| format!("DEL noise{n}")));
    pipeline(&mut client, ["GETBIT hot 1"; 20]);
    assert_eq!(info(&mut client, "compressed_keys"), 0);
    assert_eq!(["a", "b", "c", "d", "e", "f"].map(|key| set_noise(&mut client, key)), ["+OK"; 6]);
}

#[test]
fn a_full_cache_compresses_before_it_evicts_or_refuses() {
    for policy in ["noeviction", "allkeys-lru"] {
        let node = node(&[&LIMIT[..], &["--maxmemory-policy", policy]].concat());
        let mut client = node.connect();
        let mut written = 0;
        while info(&mut client, "used_memory") < 23 << 20 {
            fill(&mut client, written..written + 50);
            written += 50;
        }
        assert_eq!(says(&mut client, "CONFIG SET compression yes"), "+OK");
        // These do not shrink, and their few partitions have nothing else to compress.
        let mut rng = fastrand::Rng::with_seed(1);
        for n in 0..8 {
            let noise = Vec::from_iter(std::iter::repeat_with(|| rng.u8(..)).take(500_000));
            assert_eq!(client.call(&[&b"SET"[..], &[n], &noise]).unwrap().to_string(), "+OK");
        }
        fill(&mut client, written..MANY);
        assert_whole(&mut client, 0..MANY);
        assert_eq!(info(&mut client, "evicted_keys"), 0);
    }
}

#[test]
fn turning_it_off_unpacks_what_has_room_and_loses_nothing() {
    let node = node(&[ON, LIMIT].concat());
    let mut client = node.connect();
    fill(&mut client, 0..MANY);
    let compressed = info(&mut client, "compressed_keys");
    assert_eq!(says(&mut client, "CONFIG SET compression no"), "+OK");
    eventually("some strings are plain", || info(&mut client, "compressed_keys") < compressed - 500);
    assert_whole(&mut client, 0..MANY);
    fill(&mut client, 0..10);
    assert!(info(&mut client, "compressed_keys") > 0 && info(&mut client, "used_memory") < 24 << 20);
    assert_eq!(says(&mut client, "CONFIG SET maxmemory 0"), "+OK");
    eventually("all are", || info(&mut client, "compressed_keys") == 0);
    assert_eq!(info(&mut client, "compression_saved_bytes"), 0);
    assert_whole(&mut client, 0..MANY);
}

#[test]
fn each_cache_has_its_own_quota_setting_and_dictionary() {
    let caches = ["pages db=0 maxmemory=12mb policy=noeviction", "other db=1", "plain db=2 compression=no"];
    let node = node(&[&ON[..], &caches.map(|cache| ["--cache", cache]).concat()].concat());
    let mut client = node.connect();
    fill(&mut client, 0..MANY);
    eventually("the dictionary is used", || {
        of_cache(&mut client, "pages", "compression_saved_bytes") > 32 << 20
    });
    assert_eq!(of_cache(&mut client, "pages", "compressed_keys"), MANY as i64);

    let size_in = |client: &mut Client, db: usize, n: usize| {
        let lines =
            [format!("SELECT {db}"), format!("SET probe{n} {}", record(n)), format!("MEMORY USAGE probe{n}")];
        pipeline(client, lines)[2][1..].parse::<usize>().unwrap()
    };
    let [pages, other, plain] = [0, 1, 2].map(|db| size_in(&mut client, db, 1));
    assert!(3 * pages < other && other < plain, "{pages} {other} {plain}");
    assert_eq!(["other", "plain"].map(|cache| of_cache(&mut client, cache, "compressed_keys")), [1, 0]);
    // A dictionary does not follow a key into another cache, nor outlive a flush.
    assert_eq!(pipeline(&mut client, ["SELECT 0", "MOVE key5 1", "SELECT 1"])[1], ":1");
    assert!(client.line("MEMORY USAGE key5").unwrap().int() > Some(3 * pages as i64));
    pipeline(&mut client, ["SELECT 0", "FLUSHDB SYNC"]);
    assert_eq!(size_in(&mut client, 0, 1), other);
    // Nor does it serve the keys that are swapped into its database.
    fill(&mut client, 0..1000);
    eventually("there is a new one", || {
        client.line("MEMORY USAGE key0").unwrap().int() < Some(other as i64 / 2)
    });
    assert_eq!(says(&mut client, "SWAPDB 0 1"), "+OK");
    assert_eq!(size_in(&mut client, 0, 1), other);
}

#[test]
fn what_fits_only_compressed_loads_from_a_snapshot_and_from_the_log() {
    for (log, end) in [("no", "SAVE"), ("yes", "PING"), ("yes", "BGREWRITEAOF")] {
        let Some(mut host) = Host::new(&[ON, LIMIT, ["--appendonly", log]].concat()) else { return };
        let mut client = host.start();
        fill(&mut client, 0..MANY);
        // The log may have grown enough for a rewrite of its own.
        await_rewrite(&mut client);
        assert!(!client.line(end).unwrap().is_error());
        await_rewrite(&mut client);
        host.stop();
        let mut client = host.start();
        assert!(info(&mut client, "used_memory_peak") < 36 << 20, "{end}");
        assert_whole(&mut client, 0..MANY);
    }
}

/// Writes 2,000 strings of this `kind`, which take 8 MB without their own dictionary.
#[track_caller]
fn fill_with(client: &mut Client, kind: u64) {
    let replies = pipeline(client, (0..2000).map(|n| format!("SET {kind}:{n} {}", record_of(kind, n, 3900))));
    assert_eq!(replies.iter().find(|reply| *reply != "+OK"), None, "kind {kind}");
}

#[test]
fn strings_of_a_new_shape_fit_into_a_small_cache_and_load_from_its_log() {
    let cache = ["--cache", "pages db=0 maxmemory=8mb policy=noeviction"];
    let Some(mut host) = Host::new(&[ON, cache, ["--appendonly", "yes"]].concat()) else { return };
    let mut client = host.start();
    (1..=5).for_each(|kind| fill_with(&mut client, kind));
    host.stop();
    let mut client = host.start();
    assert!(of_cache(&mut client, "pages", "compression_saved_bytes") > 31 << 20);
    assert_eq!(pipeline(&mut client, ["DBSIZE", "SET more 1"]), [":10000", "+OK"]);
}

const KINDS: u64 = 10;

/// Writes 4 MB of each kind, one kind after the other. Returns a `maxmemory` that leaves a quarter more than they take then.
fn fill_kind_by_kind(client: &mut Client) -> String {
    for kind in 1..=KINDS {
        let replies =
            pipeline(client, (0..1000).map(|n| format!("SET {kind}:{n} {}", record_of(kind, n, 3900))));
        assert_eq!(replies.iter().find(|reply| *reply != "+OK"), None, "kind {kind}");
    }
    // Kinds that have come too quickly for their dictionaries get them when they are written again.
    eventually_within(Duration::from_secs(60), "all kinds have dictionaries", || {
        for kind in 1..=KINDS {
            if client.line(&format!("MEMORY USAGE {kind}:0")).unwrap().int().is_some_and(|bytes| bytes > 600)
            {
                pipeline(client, (0..1000).map(|n| format!("SET {kind}:{n} {}", record_of(kind, n, 3900))));
            }
        }
        info(client, "compression_saved_bytes") > 34 << 20
    });
    (info(client, "used_memory") / 4 * 5).to_string()
}

#[test]
fn many_kinds_of_strings_fit_again_in_the_order_of_a_file() {
    for (log, end, policy) in [("no", "SAVE", "allkeys-lru"), ("yes", "BGREWRITEAOF", "noeviction")] {
        let settings = [ON, ["--appendonly", log], ["--maxmemory-policy", policy]].concat();
        let mut first = node(&settings);
        let mut client = first.connect();
        let limit = fill_kind_by_kind(&mut client);
        // The log may have grown enough for a rewrite of its own.
        await_rewrite(&mut client);
        assert!(!client.line(end).unwrap().is_error());
        await_rewrite(&mut client);
        signal(&first, "TERM");
        first.wait(Duration::from_secs(60)).unwrap();
        let dir = first.dir().display().to_string();
        let second = node(&[&settings[..], &["--dir", &dir, "--maxmemory", &limit]].concat());
        let mut client = second.connect();
        eventually_within(Duration::from_secs(60), "it has loaded", || {
            says(&mut client, "EXISTS none") == ":0"
        });
        assert_eq!(pipeline(&mut client, ["SET more 1", "DBSIZE"]), ["+OK", ":10001"], "{end}");
    }
}

#[test]
fn a_member_with_caches_remembers_that_it_compresses() {
    let directives = [LIMIT, ["--save", "3600 1"]].concat();
    let mut cluster = Cluster::start_with(3, &directives);
    let mut node = cluster.nodes.pop().unwrap();
    let mut client = node.connect();
    for line in ["CONFIG SET compression yes", "CACHE SET pages db=1"] {
        assert_eq!(patiently(&mut client, line).to_string(), "+OK");
    }
    fill(&mut client, 0..MANY);
    assert_eq!(says(&mut client, "SAVE"), "+OK");
    signal(&node, "KILL");
    node.wait(Duration::from_secs(20)).unwrap();
    let node = node.start_again().unwrap();
    crate::harness::await_loaded(&node);
    assert_whole(&mut node.connect(), 0..MANY);
}

#[test]
fn what_fits_only_compressed_is_copied_to_a_new_node_and_loads_there_again() {
    // No node's own configuration has it.
    let directives = [&LIMIT[..], &["--save", "3600 1", MODERATE_LEASE]].concat();
    let mut cluster = Cluster { nodes: vec![member_with(None, &directives)] };
    let mut client = cluster.nodes[0].connect();
    assert_eq!(patiently(&mut client, "CONFIG SET compression yes").to_string(), "+OK");
    fill(&mut client, 0..MANY);
    for _ in 0..2 {
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &directives));
        cluster.settle(cluster.nodes.len());
    }
    let mut away = cluster.nodes.pop().unwrap();
    assert_eq!(says(&mut away.connect(), "SAVE"), "+OK");
    signal(&away, "KILL");
    away.wait(Duration::from_secs(20)).unwrap();
    cluster.settle(2);
    assert_whole(&mut client, 0..MANY);
    fill(&mut client, MANY..MANY + 500);
    cluster.nodes.push(away.start_again().unwrap());
    cluster.settle(3);
    copies::await_equal(&Vec::from_iter(&cluster.nodes), 2).unwrap();
    assert_whole(&mut cluster.nodes[2].connect(), 0..MANY + 500);
    assert!(cluster.nodes.iter().all(|node| info(&mut node.connect(), "compressed_keys") > MANY as u64 / 3));
}

mod long {
    use super::*;

    #[test]
    fn many_kinds_of_strings_fit_at_the_node_that_copies_them() {
        let directives = [&ON[..], &["--maxmemory-policy", "allkeys-lru", LONGEST_LEASE]].concat();
        let mut cluster = Cluster { nodes: vec![member_with(None, &directives)] };
        let mut client = cluster.nodes[0].connect();
        let limit = fill_kind_by_kind(&mut client);
        let directives = [&directives[..], &["--maxmemory", &limit]].concat();
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &directives));
        cluster.await_that("all is copied", || cluster.status().contains("(2 possible now); 0 with fewer"));
        copies::await_equal(&Vec::from_iter(&cluster.nodes), 2).unwrap();
        assert_eq!(says(&mut client, "DBSIZE"), ":10000");
    }
}
