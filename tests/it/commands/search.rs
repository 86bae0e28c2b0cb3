//! Search on real nodes: beside other clients, under the rules of caches, and through restarts, moves and failures. The replies
//! themselves are in `transcripts/search.txt`.

mod cursors;
mod limits;
mod model;
mod stored;

use crate::harness::asking::ask;
use crate::harness::cluster::{Cluster, member};
use crate::harness::{self, eventually, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::{Client, encode};
use std::sync::atomic::{AtomicBool, Ordering};

const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA parity TAG n NUMERIC body TEXT";

/// Stores the hashes `doc:0` and so on.
fn fill(client: &mut Client, count: usize) {
    let set = |n: usize| {
        let body = format!("word{n} and{} some more words that all documents have", n % 100);
        encode(&[
            "HSET",
            &format!("doc:{n}"),
            "parity",
            ["even", "odd"][n % 2],
            "n",
            &n.to_string(),
            "body",
            &body,
        ])
    };
    for first in (0..count).step_by(500) {
        let batch = first..count.min(first + 500);
        client.send_raw(&batch.clone().flat_map(set).collect::<Vec<u8>>()).expect("sent");
        batch.for_each(|_| assert_eq!(client.recv().expect("a reply").int(), Some(3)));
    }
}

fn count(client: &mut Client, query: &str) -> i64 {
    ask(client, &format!("FT.SEARCH docs '{query}' LIMIT 0 0")).items()[0].int().expect("a number")
}

/// The total and the keys of a search whose results have content.
fn page(client: &mut Client, line: &str) -> (usize, Vec<String>) {
    let reply = ask(client, line);
    (
        reply.items()[0].int().expect("a number") as usize,
        reply.items().iter().skip(1).step_by(2).map(text).collect(),
    )
}

/// These take many slices to pick and to write.
fn assert_far_pages(client: &mut Client, documents: usize) {
    let all = (7..documents).map(|n| format!("doc:{n}")).collect();
    assert_eq!(page(client, "FT.SEARCH docs * LIMIT 7 1000000"), (documents, all));
    for offset in [100, 101, documents - 2, documents, documents + 1] {
        let keys = (0..documents).rev().skip(offset).take(5).map(|n| format!("doc:{n}")).collect();
        assert_eq!(
            page(client, &format!("FT.SEARCH docs * SORTBY n DESC LIMIT {offset} 5")),
            (documents, keys)
        );
    }
}

/// The INCRs show a second client that the search has begun and not ended. There is one worker, and one partition.
#[test]
fn others_are_served_during_a_long_search() {
    let node = harness::node(&["--sharded", "no", "--workers", "1"]);
    let (mut searching, mut other) = (node.connect(), node.connect());
    fill(&mut searching, 5000);
    ask(&mut searching, CREATE);
    assert_far_pages(&mut searching, 5000);
    let search = [
        encode(&["INCR", "edges"]),
        encode(&["FT.SEARCH", "docs", "*99|*98", "LIMIT", "0", "0"]),
        encode(&["INCR", "edges"]),
    ];
    eventually("a request runs within a search", || {
        ask(&mut other, "SET edges 0");
        searching.send_raw(&search.concat()).expect("sent");
        let seen = std::iter::repeat_with(|| text(&ask(&mut other, "GET edges"))).find(|edges| edges != "0");
        assert_eq!([(); 3].map(|()| searching.recv().expect("a reply").to_string()), [":1", "[:100]", ":2"]);
        seen.as_deref() == Some("1")
    });
}

/// The prefix stands for more words than are counted one by one, and the page takes a round of its own.
#[test]
fn scores_are_the_same_at_every_node_and_in_transactions() {
    let (lone, cluster) = (harness::node(&["--sharded", "no"]), Cluster::start(3));
    for node in [&lone, &cluster.nodes[0]] {
        ask(&mut node.connect(), CREATE);
        fill(&mut node.connect(), 5000);
    }
    let search = "FT.SEARCH docs 'word*|and7|document|@parity:{odd}' WITHSCORES RETURN 1 n";
    let paged = format!("{search} LIMIT 2400 30");
    let expected = ask(&mut lone.connect(), &paged);
    assert_eq!(
        expected.items()[1..],
        ask(&mut lone.connect(), &format!("{search} LIMIT 0 2430")).items()[1 + 3 * 2400..]
    );
    for node in &cluster.nodes {
        assert_eq!(ask(&mut node.connect(), &paged), expected);
    }
    let client = &mut cluster.nodes[1].connect();
    assert_eq!(ask(client, &format!("EVAL 'return redis.call(unpack(ARGV))' 0 {paged}")), expected);
    pipeline(client, ["MULTI", &paged]);
    assert_eq!(ask(client, "EXEC").items(), [expected]);
}

#[test]
fn an_index_counts_against_its_quota_and_follows_eviction() {
    let node = harness::node(&[
        "--cache",
        "plain db=1 maxmemory=3mb policy=allkeys-lru",
        "--cache",
        "indexed db=2 maxmemory=3mb policy=allkeys-lru",
    ]);
    let mut client = node.connect();
    ask(&mut client, "SELECT 1");
    fill(&mut client, 8000);
    assert_eq!(ask(&mut client, "DBSIZE").int(), Some(8000));
    pipeline(&mut client, ["SELECT 2", CREATE]);
    fill(&mut client, 8000);
    eventually("keys are evicted", || {
        pipeline(&mut client, ["MULTI", "DBSIZE", "FT.SEARCH docs @parity:{even|odd} LIMIT 0 0"]);
        let both = ask(&mut client, "EXEC");
        let keys = both.items()[0].int().expect("a number");
        assert_eq!(both.items()[1].items()[0].int(), Some(keys));
        assert!(keys > 1000, "{keys}");
        keys < 6000
    });
    assert_eq!(
        pipeline(&mut client, ["CACHE FLUSH indexed", "FT.SEARCH docs *", "CACHE DROP indexed", "FT._LIST"]),
        ["+OK", "[:0]", "+OK", "[]"]
    );
}

#[test]
fn what_has_expired_is_not_found_before_it_is_removed() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    fill(&mut client, 4);
    ask(&mut client, CREATE);
    assert_eq!(count(&mut client, "@n:[0 9]"), 4);
    for line in
        ["DEBUG SET-ACTIVE-EXPIRE 0", "PEXPIRE doc:0 1", "HPEXPIRE doc:1 1 FIELDS 1 n", "SET later v PX 2"]
    {
        ask(&mut client, line);
    }
    eventually("the time has passed", || ask(&mut client, "EXISTS later").int() == Some(0));
    let found = pipeline(
        &mut client,
        ["FT.SEARCH docs '@n:[0 9]' NOCONTENT", "FT.SEARCH docs '-@n:[0 9]' RETURN 2 n parity"],
    );
    assert_eq!(found, [r#"[:2 "doc:2" "doc:3"]"#, r#"[:1 "doc:1" ["parity" "odd"]]"#]);
}

#[test]
fn every_search_is_complete_while_nodes_join_keys_move_and_a_node_dies() {
    const DOCUMENTS: usize = 2000;
    let mut cluster = Cluster { nodes: vec![member(None)] };
    cluster.await_that("it serves", || cluster.is_spread(1));
    let (mut client, mut searching) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    fill(&mut client, DOCUMENTS);
    ask(&mut client, CREATE);
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let searcher = std::thread::spawn(move || {
        for round in (1..).take_while(|_| !IS_OVER.load(Ordering::Relaxed)) {
            ask(&mut searching, &format!("HSET doc:{} body round{round}", round * 2 % DOCUMENTS));
            assert_eq!(
                count(&mut searching, &format!("round{round}|@parity:{{odd}}")),
                DOCUMENTS as i64 / 2 + 1
            );
            let best =
                page(&mut searching, &format!("FT.SEARCH docs round{round}|@parity:{{odd}} LIMIT 0 1")).1;
            assert_eq!(best, [format!("doc:{}", round * 2 % DOCUMENTS)]);
            let sum = ask(&mut searching, "FT.AGGREGATE docs * GROUPBY 0 REDUCE SUM 1 n AS sum");
            assert_eq!(sum.to_string(), r#"[:1 ["sum" "1999000"]]"#);
        }
    });
    for _ in 0..2 {
        let node = member(Some(&cluster.nodes[0]));
        cluster.nodes.push(node);
    }
    cluster.settle(3);
    assert_far_pages(&mut cluster.nodes[2].connect(), DOCUMENTS);
    ask(&mut client, "CLUSTER REGION ADD 0 doc:1");
    drop(cluster.nodes.remove(1));
    cluster.settle(2);
    IS_OVER.store(true, Ordering::Relaxed);
    searcher.join().expect("all searches were right");
    assert_eq!(pipeline(&mut cluster.nodes[1].connect(), ["FT.DROPINDEX docs DD", "DBSIZE"]), ["+OK", ":0"]);
}

/// The other nodes learn of a definition later than the next request of a pipeline or transaction reaches them.
#[test]
fn a_request_uses_the_definitions_that_the_ones_before_it_have_made() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[1].connect();
    let lines = [
        CREATE,
        "FT.ALIASADD other docs",
        "FT.SEARCH other * LIMIT 0 0",
        "FT.DROPINDEX docs",
        "FT.CREATE docs PREFIX 1 doc:1 SCHEMA n NUMERIC",
        "FT.DROPINDEX docs DD",
        CREATE,
        "FT.SEARCH docs * LIMIT 0 0",
        "FLUSHALL",
        "FT._LIST",
    ];
    let replies = ["+OK", "+OK", "[:100]", "+OK", "+OK", "+OK", "+OK", "[:89]", "+OK", "[]"];
    fill(&mut client, 100);
    assert_eq!(pipeline(&mut client, lines), replies);
    fill(&mut client, 100);
    ask(&mut client, "MULTI");
    pipeline(&mut client, lines);
    assert_eq!(ask(&mut client, "EXEC").to_string(), format!("[{}]", replies.join(" ")));
    // The coordinator takes INCR for a success. So the script runs again, and must not meet its own index.
    let script = "redis.call('ft.create', 'late', 'schema', 'n', 'tag') redis.call('incr', 'text') return 1";
    let replies = pipeline(&mut client, ["SET text x", &format!("EVAL \"{script}\" 0")]);
    assert!(replies[1].contains("not an integer"), "{replies:?}");
    assert_eq!(pipeline(&mut cluster.nodes[2].connect(), ["FT.SEARCH late *"]), ["[:0]"]);
}

#[test]
fn of_changes_at_several_nodes_none_is_lost() {
    let cluster = Cluster::start_with(3, &["--sharded", "no"]);
    let mut clients = Vec::from_iter(cluster.nodes.iter().map(|node| node.connect()));
    let mut successes = |line: &str| {
        for (client, nth) in clients.iter_mut().zip(0..) {
            client.send_raw(format!("{line} field{nth} TAG\r\n").as_bytes()).expect("sent");
        }
        clients
            .iter_mut()
            .map(|client| client.recv().expect("a reply"))
            .filter(|reply| !reply.is_error())
            .count()
    };
    assert_eq!(successes("FT.CREATE docs SCHEMA first AS"), 1);
    assert_eq!(successes("FT.ALTER docs SCHEMA ADD"), 2);
    // Each node runs these scripts like commands on one partition, or forwards them so.
    for client in &mut clients {
        let search = "EVAL \"return redis.call('ft.search', 'docs', '@field0:{x} @field1:{x} @field2:{x}', 'dialect', 2)\" 0";
        let create = "EVAL \"return redis.call('ft.create', 'other', 'schema', 'n', 'tag')\" 0";
        assert_eq!(pipeline(client, [search, create, "FT.DROPINDEX other"]), ["[:0]", "+OK", "+OK"]);
    }
}

#[test]
fn an_index_for_which_there_is_no_room_is_built_once_there_is() {
    let node = harness::node(&["--cache", "full db=0 maxmemory=2mb policy=noeviction"]);
    let mut client = node.connect();
    fill(&mut client, 8000);
    let replies = pipeline(&mut client, [CREATE, "FT.SEARCH docs *", "CACHE SET full maxmemory=20mb"]);
    assert!(replies[1].starts_with("-OOM the index is incomplete"), "{replies:?}");
    assert_eq!(count(&mut client, "*"), 8000);
}

#[test]
fn a_search_that_exceeds_its_timeout_fails_and_gives_no_partial_result() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    fill(&mut client, 5000);
    ask(&mut client, CREATE);
    let query = Vec::from_iter((0..100).map(|n| format!("*x{n}"))).join("|");
    let replies =
        pipeline(&mut client, [1, 0, u64::MAX].map(|ms| format!("FT.SEARCH docs {query} TIMEOUT {ms}")));
    assert_eq!(replies, ["-SEARCH_TIMEOUT Timeout limit was reached", "[:0]", "[:0]"]);
}

#[test]
fn keys_can_be_dropped_with_an_index_for_which_nothing_can_be_evicted() {
    let node = harness::node(&["--cache", "full db=0 maxmemory=2mb policy=volatile-lru sharded=no"]);
    let mut client = node.connect();
    fill(&mut client, 8000);
    let replies = pipeline(&mut client, [CREATE, "FT.SEARCH docs *", "FT.DROPINDEX docs DD", "DBSIZE"]);
    assert!(replies[1].starts_with("-OOM the index is incomplete"), "{replies:?}");
    assert_eq!(replies[2..], ["+OK", ":0"]);
}

#[test]
fn indexes_without_documents_take_nothing_of_a_quota() {
    let node = harness::node(&["--cache", "small db=0 maxmemory=2mb policy=noeviction"]);
    let mut client = node.connect();
    fill(&mut client, 1000);
    let creations = (0..100).map(|n| format!("FT.CREATE i{n} PREFIX 1 tenant{n}: SCHEMA g TAG"));
    assert_eq!(pipeline(&mut client, creations), ["+OK"; 100]);
    let replies = pipeline(
        &mut client,
        ["FT.SEARCH i7 *", "HSET tenant7:a g x", "FT.SEARCH i7 * NOCONTENT", "FT.SEARCH i70 *"],
    );
    assert_eq!(replies, ["[:0]", ":1", r#"[:1 "tenant7:a"]"#, "[:0]"]);
}

#[test]
fn at_the_limit_of_definitions_one_can_still_be_changed() {
    let node = harness::node(&[]);
    let (mut client, name) = (node.connect(), "f".repeat(250_000));
    let mut create = |n: usize| {
        client.call(&["FT.CREATE", &format!("i{n}"), "SCHEMA", &name, "TAG"]).expect("a reply").to_string()
    };
    (0..67).for_each(|n| assert_eq!(create(n), "+OK"));
    assert!(create(67).starts_with("-SEARCH_LIMIT_OVER Too many indexes"));
    assert_eq!(pipeline(&mut client, ["FT.ALTER i0 SCHEMA ADD g TAG"]), ["+OK"]);
}

#[test]
fn paths_that_would_stall_the_node_are_refused() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    client.call(&["JSON.SET", "k", "$", &format!("[{}0]", "0,".repeat(200))]).expect("a reply");
    // Each lookup by position counts as many visits, so this takes little time.
    let paths = Vec::from_iter((0..70).map(|n| format!("$[{}{n}]", "999,".repeat(10_000))));
    ask(&mut client, "FT.CREATE docs ON JSON SCHEMA $.g TAG");
    let request =
        ["FT.SEARCH", "docs", "*", "RETURN", "70"].into_iter().chain(paths.iter().map(String::as_str));
    let reply = client.call(&Vec::from_iter(request)).expect("a reply").to_string();
    assert!(reply.starts_with("-SEARCH_LIMIT_OVER There are too many paths"), "{reply:.200}");
}

#[test]
fn a_fast_load_into_a_small_cache_is_refused_before_searches_are() {
    let node = harness::node(&["--workers", "1", "--cache", "small db=4 maxmemory=1mb policy=noeviction"]);
    let mut client = node.connect();
    pipeline(&mut client, ["SELECT 4", CREATE]);
    let words = Vec::from_iter((0..60).map(|n| n.to_string())).join(",");
    let replies = pipeline(&mut client, (0..4000).map(|n| format!("HSET doc:{n} body {words}")));
    let stored = replies.iter().filter(|reply| *reply == ":1").count();
    assert!((100..4000).contains(&stored), "{stored}");
    assert_eq!(count(&mut client, "*"), stored as i64);
}

mod long {
    use super::*;

    /// If only the coordinator knew the old definitions, the keys would come back without their index.
    #[test]
    fn a_script_whose_node_dies_leaves_no_index_changed() {
        let mut cluster = Cluster::start(3);
        let (mut client, mut doomed) = (cluster.nodes[0].connect(), cluster.nodes[2].connect());
        fill(&mut client, 100);
        let setup = [CREATE, "FT.ALIASADD other docs", "CONFIG SET busy-reply-threshold 600000"];
        assert_eq!(pipeline(&mut doomed, setup), ["+OK"; 3]);
        let script = "redis.call('ft.alter', 'docs', 'schema', 'add', 'g', 'tag') redis.call('flushall') \
                      redis.call('ft.create', 'new', 'schema', 'n', 'tag') while redis.call('dbsize') == 0 do end";
        doomed.send(&["EVAL", script, "0"]).expect("sent");
        let names = |client: &mut Client| Vec::from_iter(ask(client, "FT._LIST").items().iter().map(text));
        eventually("the script has made its changes", || names(&mut client) == ["new"]);
        drop(cluster.nodes.remove(2));
        cluster.settle(2);
        let lines = ["FT.SEARCH other '@n:[0 99]' LIMIT 0 0", "FT.ALTER docs SCHEMA ADD g TAG"];
        assert_eq!(pipeline(&mut client, lines), ["[:100]", "+OK"]);
        assert_eq!(names(&mut client), ["docs"]);
    }
}
