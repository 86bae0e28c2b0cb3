//! JSON documents and Bloom filters as ordinary types: their limits, the log, clusters, proxies and the configuration.
//! `migration/import/modules.rs` has what concerns other servers' files and streams.

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, member_with, signal};
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, eventually, node, text};
use shoal_testkit::resp::Client;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::{Server, TempDir};

/// Checks how the reply to each request begins.
#[track_caller]
pub fn expect(client: &mut Client, steps: &[(&str, &str)]) {
    for (request, start) in steps {
        let reply = says(client, request);
        assert!(reply.starts_with(start), "{request}: {reply:.300}");
    }
}

/// Makes a document and a filter that are saved and synced in parts.
pub fn fill(client: &mut Client, document: &str, filter: &str) {
    let rows: Vec<String> = (0..12_000).map(|n| format!(r#""row {n}":[{n}.5,"{n:0>100}"]"#)).collect();
    let items: String = (0..2000).map(|n| format!(" {n}")).collect();
    expect(
        client,
        &[
            (&format!(r#"JSON.SET {document} $ '{{"log":[],{}}}'"#, rows.join(",")), "+OK"),
            (&format!("BF.RESERVE {filter} 1e-60 40000"), "+OK"),
            (&format!("BF.MADD {filter}{items}"), "[:1 :1"),
        ],
    );
}

#[test]
fn a_filter_that_would_not_fit_is_refused_and_evicts_nothing() {
    let node = node(&["--maxmemory", "200mb", "--maxmemory-policy", "allkeys-lru"]);
    let (client, no_room) = (&mut node.connect(), "-OOM the filter would not fit");
    let items: String = (0..200).map(|n| format!(" {n}")).collect();
    expect(
        client,
        &[
            ("SET other 1", "+OK"),
            ("BF.RESERVE huge 1e-30 1000000000", "-ERR the filter would exceed the limit of 3gb"),
            ("BF.RESERVE large 0.01 200000000", no_room),
            ("BF.INSERT large CAPACITY 200000000 ITEMS a", no_room),
            // It counts in full before it has items.
            ("BF.RESERVE first 0.01 80000000", "+OK"),
            ("CONFIG SET maxmemory-policy noeviction", "+OK"),
            ("BF.RESERVE second 0.01 80000000", no_room),
            ("DBSIZE", ":2"),
        ],
    );
    let header = client.line("BF.SCANDUMP first 0").expect("a reply").items()[1].to_string();
    expect(client, &[(&format!("BF.LOADCHUNK second 1 {header}"), no_room), ("UNLINK first", ":1")]);
    eventually("its room is free again", || says(client, "BF.RESERVE second 0.01 80000000") == "+OK");
    expect(
        client,
        &[
            ("CACHE SET small db=1 maxmemory=2mb", "+OK"),
            ("SELECT 1", "+OK"),
            ("BF.RESERVE large 0.01 2000000", no_room),
            (&format!("BF.INSERT growing EXPANSION 32768 ITEMS{items}"), "[:1"),
            ("BF.ADD growing further", no_room),
            ("BF.CARD growing", ":100"),
        ],
    );
}

/// Copies share their bits, and must not take memory beyond the limit when they are written to.
#[test]
fn each_copy_of_a_filter_counts_in_full_until_it_is_gone() {
    let node = node(&[]);
    let client = &mut node.connect();
    let used = |client: &mut Client| -> f64 {
        let info = text(&client.line("INFO memory").expect("a reply"));
        info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse().ok()).expect("a number")
    };
    // So many items reach nearly all chunks of these 40 MB.
    let add = |key| format!("BF.MADD {key}{}", String::from_iter((0..100).map(|n| format!(" {key}{n}"))));
    let before = used(client);
    for (request, filters) in [
        ("BF.RESERVE a 1e-60 1100000", 1.0),
        (&add("a"), 1.0),
        ("COPY a b", 2.0),
        ("COPY b c", 3.0),
        (&add("b"), 3.0),
        ("DEL a", 2.0),
        (&add("c"), 2.0),
        ("DEL b c", 0.0),
    ] {
        assert!(!says(client, request).starts_with('-'));
        eventually(request, || ((used(client) - before) / 40e6).round() == filters);
    }
}

#[test]
fn the_log_restores_them_whatever_the_directives_are_by_then() {
    let Some(mut host) = Host::new(&["--appendonly", "yes"]) else { return };
    let client = &mut host.start();
    fill(client, "doc", "filter");
    says(client, "BGREWRITEAOF");
    await_rewrite(client);
    let items: String = (0..400).map(|n| format!(" {n}")).collect();
    expect(
        client,
        &[
            (
                "CONFIG SET bf-initial-size 300 bf-error-rate 1e-30 bf-expansion-factor 32768 maxmemory 100mb",
                "+OK",
            ),
            (&format!("BF.MADD stunted{items}"), "[:1"),
            ("BF.CARD stunted", ":300"),
            ("BF.ADD filter late", ":1"),
            ("JSON.ARRAPPEND doc .log 1", ":1"),
            ("TAG.SET doc red", ":1"),
        ],
    );
    let digest = says(client, "DEBUG DIGEST");
    host.stop();
    expect(&mut host.start(), &[("DEBUG DIGEST", &digest), ("TAG.GET doc", r#"["red"]"#)]);
}

/// The sample is the log of a node that has got both in the parts of a full sync, and then a write to each.
#[test]
fn a_log_with_the_parts_of_large_values_opens() {
    let Some(mut host) = Host::new(&["--appendonly", "yes"]) else { return };
    host.restore_log("log-1-modules");
    expect(
        &mut host.start(),
        &[
            ("BF.MEXISTS filter early late other", "[:1 :1 :0]"),
            ("JSON.ARRLEN doc .rows", ":200"),
            ("JSON.STRLEN doc .rows[199].text", ":9000"),
            ("JSON.GET doc .n", r#""2""#),
        ],
    );
}

#[test]
fn commands_on_any_type_and_categories_know_them() {
    let (node, other) = (node(&[]), node(&[]));
    let client = &mut node.connect();
    fill(client, "doc", "filter");
    for (key, kind, start) in
        [("doc", "ReJSON-RL", r#"[["{\"log\":[]"#), ("filter", "MBbloom--", r#"[["Capacity" "40000"]"#)]
    {
        let peek = says(client, &format!("ITEM.PEEK {key} WITHVALUE"));
        assert!(peek.contains(kind) && peek.contains(start) && peek.len() < 12_000, "{peek:.300}");
        assert!(says(client, "BIGKEYS 0").contains(kind));
        let bytes = client.line(&format!("MEMORY USAGE {key}")).expect("a reply").int().expect("bytes");
        assert!((1_200_000..2_500_000).contains(&bytes), "{key}: {bytes}");
        expect(
            client,
            &[
                (&format!("SCAN 0 COUNT 1000 TYPE {kind}"), &format!(r#"["0" ["{key}"]]"#)),
                (&format!("OBJECT ENCODING {key}"), r#""raw""#),
                (&format!("MIGRATE 127.0.0.1 {} {key} 0 60000 COPY", other.resp_addr().port()), "+OK"),
            ],
        );
        let dump = format!("DUMP {key}");
        assert!(says(client, &dump) == says(&mut other.connect(), &dump));
    }
    expect(
        client,
        &[
            ("COPY filter copy", ":1"),
            ("BF.ADD copy new", ":1"),
            ("ACL SETUSER reader on nopass %R~filter %W~copy ~doc +@bloom", "+OK"),
            ("AUTH reader any", "+OK"),
            ("BF.EXISTS filter new", ":0"),
            ("BF.ADD filter new", "-NOPERM"),
            ("BF.EXISTS copy new", "-NOPERM"),
            ("JSON.GET doc .log", "-NOPERM"),
        ],
    );
}

#[test]
fn a_proxy_passes_their_commands_on() {
    let server = node(&[]);
    let upstream = format!("redis {}", server.resp_addr());
    let proxy = node(&["--upstream", &upstream, "--upstream-mode", "proxy", "--upstream-timeout", "60000"]);
    let client = &mut Client::connect_resp(proxy.resp_addr(), 3).expect("it listens");
    expect(
        client,
        &[
            ("JSON.MSET a $ [1] b $ [2]", "+OK"),
            ("JSON.MGET a b c .[0]", r#"["1" "2" nil]"#),
            ("JSON.DEBUG MEMORY a", ":"),
            ("MULTI", "+OK"),
            ("BF.MADD filter x x", "+QUEUED"),
            ("JSON.ARRAPPEND a . 3", "+QUEUED"),
            ("EXEC", "[[#t #f] :2]"),
        ],
    );
    expect(&mut server.connect(), &[("JSON.GET a", r#""[1,3]""#), ("BF.CARD filter", ":1")]);
    let modules = says(client, "MODULE LIST");
    assert!(modules.contains("ReJSON") && !modules.contains("search"), "{modules}");
}

#[test]
fn warm_mode_moves_them_without_dump_and_restore() {
    let old = node(&["--rename-command", "dump", "", "--rename-command", "restore", ""]);
    fill(&mut old.connect(), "doc", "filter");
    let upstream = format!("redis {}", old.resp_addr());
    let new = node(&["--upstream", &upstream, "--upstream-writes", "copy", "--upstream-timeout", "60000"]);
    expect(
        &mut new.connect(),
        &[
            ("BF.MADD filter 7 new", "[:0 :1]"),
            ("JSON.ARRAPPEND doc .log 1", ":1"),
            ("RENAME filter filter2", "+OK"),
            ("RENAME doc doc2", "+OK"),
        ],
    );
    for read in ["JSON.GET doc2", "BF.SCANDUMP filter2 0", "BF.SCANDUMP filter2 1"] {
        eventually(read, || says(&mut old.connect(), read) == says(&mut new.connect(), read));
    }
}

#[test]
fn the_lines_for_bundled_modules_are_accepted_and_kept() {
    let dir = TempDir::new().expect("a directory");
    let lines = "loadmodule /usr/local/lib/redis/modules//redisbloom.so INITIAL_SIZE 500\n\
                 loadmodule modules/redisearch.so MAXSEARCHRESULTS 10\nloadmodule ./rejson.so\nloadmodule redistimeseries.so\n\
                 loadmodule /usr/lib/valkey/libjson.so\nloadmodule libvalkey_bloom.so\nloadmodule libsearch.so\n\
                 search-workers 4\nts-retention-policy 0\ncf-bucket-size 4\njson.max-path-limit 64\nbf-expansion-factor 3\n";
    let (file, port) = (dir.join("redis.conf"), shoal_testkit::server::free_port().expect("a free port"));
    std::fs::write(&file, lines).expect("room for the file");
    let mut command = harness::command();
    command.arg(&file).args(["--port", &port.to_string(), "--memcached-port", "0", "--admin-port", "0"]);
    let node = Server::other(command, Some(([127, 0, 0, 1], port).into()), None).expect("it starts");
    let client = &mut node.connect();
    expect(
        client,
        &[
            ("BF.ADD f a", ":1"),
            ("BF.INFO f CAPACITY", "[:500]"),
            ("BF.INFO f EXPANSION", "[:3]"),
            ("CONFIG REWRITE", "+OK"),
        ],
    );
    assert!(std::fs::read_to_string(&file).expect("it is there").starts_with(lines));
    let log = std::fs::read_to_string(node.dir().join("log")).expect("it has logged");
    for part in
        ["lacks APPLY", "lacks cuckoo filters", "lacks time series", "ts-retention-policy", "arguments of"]
    {
        assert!(log.contains(part), "{part}: {log}");
    }
    assert!(text(&client.line("INFO").expect("a reply")).contains("\nmodule:name=ReJSON,ver=80800,"));
}

mod long {
    use super::*;

    #[test]
    fn large_values_keep_changing_while_nodes_join_and_outlive_their_primary() {
        repeat_if_stalled(|| {
            let mut cluster = Cluster { nodes: vec![member_with(None, &[LONG_LEASE])] };
            let mut client = cluster.nodes[0].connect();
            fill(&mut client, "{a}doc", "{a}filter");
            for _ in 0..2 {
                cluster.nodes.push(member_with(cluster.nodes.first(), &[LONG_LEASE]));
            }
            let mut round = 0;
            let mut replies = Vec::new();
            cluster.await_that("the partitions are spread", || {
                round += 1;
                replies.push(says(&mut client, &format!("JSON.ARRAPPEND {{a}}doc .log {round}")));
                replies.push(says(&mut client, &format!("BF.ADD {{a}}filter round{round}")));
                cluster.is_spread(3)
            });
            cluster.settle(3);
            let dumps = |node: &Server| {
                ["doc", "filter"].map(|key| says(&mut node.connect(), &format!("DUMP {{a}}{key}")))
            };
            let before = dumps(&cluster.nodes[0]);
            let primary = cluster
                .nodes
                .iter()
                .position(|node| harness::cluster::serves(node, "{a}"))
                .expect("one serves it");
            signal(&cluster.nodes[primary], "KILL");
            cluster.nodes.remove(primary);
            cluster.settle(2);
            assert!(before.iter().all(|dump| dump.len() > 1 << 20) && dumps(&cluster.nodes[0]) == before);
            if let Some(error) = replies.iter().find(|reply| reply.starts_with('-')) {
                disturbed(error);
            }
            let moved = key_at(&cluster.nodes[1], "moved");
            let steps = [format!("RENAME {{a}}filter {moved}"), format!("BF.EXISTS {moved} 1999")];
            expect(&mut cluster.nodes[0].connect(), &[(&steps[0], "+OK"), (&steps[1], ":1")]);
        });
    }
}
