//! Errors and refused writes count once, at the client's node, whatever the protocol and wherever they arise.

use std::collections::BTreeMap;

use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};

use super::{Http, cluster, node, run};
use crate::harness::aspnet::{Site, open_port};
use crate::harness::cluster::{key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, text};

const SETQ: u8 = 0x11;
const GET: u8 = 0x00;

#[track_caller]
fn assert_errors(http: &Http, expected: &[(&str, u64)]) {
    let metrics = http.get("/metrics").body;
    let samples =
        metrics.lines().filter_map(|line| line.strip_prefix("redis_errors_total{err=\"")?.split_once("\"} "));
    let counts = samples.map(|(code, count)| (code, count.parse().expect("a number")));
    let counts: BTreeMap<&str, u64> = counts.filter(|(_, count)| *count > 0).collect();
    assert_eq!(counts, expected.iter().copied().collect());
}

fn binary(node: &Server, opcode: u8, key: &str) -> std::io::Result<Vec<Packet>> {
    let (extras, value): (&[u8], &[u8]) = if opcode == SETQ { (&[0; 8], b"x") } else { (b"", b"") };
    let request = Packet::request(opcode, extras, key.as_bytes(), value);
    memcache_binary::Client::connect(node.memcached_addr())?.exchange(&request.bytes())
}

/// Has three writes of memcached's clients refused, and two reads miss.
fn write_in_vain(node: &Server, key: &str) {
    let requests = format!("set {key} 0 0 1 noreply\r\nx\r\nget {key}\r\nset {key} 0 0 1\r\nx");
    let replies = node.connect_memcached().line(&requests).expect("replies");
    assert!(replies.starts_with("END\r\nSERVER_ERROR") && replies.lines().count() == 2, "{replies}");
    assert_eq!([SETQ, GET].map(|opcode| binary(node, opcode, key).expect("a reply").len()), [1, 1]);
}

/// The metrics must also show that a full node refuses memcached's clients.
#[test]
fn refusals_count_alike_for_keys_of_this_node_and_of_another() {
    let (cluster, all) = cluster(&[LONGEST_LEASE]);
    let here = &cluster.nodes[0];
    let keys = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    run(here, &["CACHE SET pages db=2", "CACHE SET sessions db=0 maxmemory=1mb policy=noeviction"]);
    let mut client = here.connect();
    let mut say = |line: &str| text(&client.line(line).expect("a reply"));
    for key in &keys {
        cluster
            .await_that("it is full", || say(&format!("SETRANGE {{{key}}}large 2000000 x")).contains("OOM"));
    }
    cluster.nodes.iter().for_each(|node| run(node, &["CONFIG RESETSTAT"]));
    for key in &keys {
        write_in_vain(here, key);
        assert!(
            here.connect_memcached().line(&format!("ms {key} 1 q\r\nx")).expect("a reply").contains("memory")
        );
        assert!(say(&format!("SET {key} 1")).contains("OOM"));
        assert!(say(&format!("EVAL return(redis.call('SET',KEYS[1],1)) 1 {key}")).contains("OOM"));
        // The answer may come when another cache is selected.
        let mut silent = here.connect();
        let requests = format!("CLIENT REPLY OFF\r\nSET {key} 1\r\nSELECT 2\r\nCLIENT REPLY ON\r\n");
        silent.send_raw(requests.as_bytes()).expect("sent");
        assert_eq!(text(&silent.recv().expect("a reply")), "OK");

        say("SELECT 2");
        say(&format!("ITEM.LOCK {key} 600000 CREATE"));
        assert!(say(&format!("ITEM.LOCK {key} 1000 WAIT 1")).contains("LOCKED"));
        say("SELECT 0");
    }
    assert_errors(&all[0], &[("OOM", 14), ("LOCKED", 2)]);
    all[1..].iter().for_each(|http| assert_errors(http, &[]));
    let info = say("INFO errorstats requests");
    assert!(info.contains("errorstat_OOM:count=14\r") && info.contains("refused_writes:14\r"), "{info}");
    for (cache, count) in [("sessions", 14.0), ("pages", 0.0)] {
        let series = format!("shoal_cache_refused_writes_total{{cache=\"{cache}\"}}");
        eventually(&series, || all[0].metric(&series) == Some(count));
    }
}

#[test]
fn a_proxy_counts_the_errors_of_its_servers() {
    let (server, _) = node(&[]);
    run(&server, &["CONFIG SET maxmemory 1"]);
    for (kind, address) in [("memcached", server.memcached_addr()), ("redis", server.resp_addr())] {
        let address = address.to_string();
        let (proxy, http) =
            node(&["--upstream", kind, &address, "--upstream-mode", "proxy", "--upstream-timeout", "20000"]);
        write_in_vain(&proxy, "key");
        assert_errors(&http, &[("OOM", 3)]);
        assert_eq!(http.metric("shoal_refused_writes_total"), Some(3.0));
    }
}

#[test]
fn malformed_requests_and_refused_transactions_count() {
    let (node, http) = node(&["--memcached-max-item-size", "2048"]);
    assert_eq!(http.metric(r#"redis_errors_total{err="OOM"}"#), Some(0.0));
    let requests = format!("nonsense\r\nincr a b noreply\r\nset a 0 0 3000 noreply\r\n{}", "x".repeat(3000));
    assert_eq!(node.connect_memcached().line(&requests).expect("a reply"), "ERROR\r\n");
    let port = open_port(&node);
    assert_eq!(Site::connect(port).request("POST session").status, 400);
    assert_errors(&http, &[("ERR", 4)]);

    let mut client = node.connect();
    ["MULTI", "SET a 1"].iter().for_each(|line| drop(client.line(line).expect("a reply")));
    run(&node, &["CONFIG RESETSTAT", "CONFIG SET maxmemory 1"]);
    assert!(client.line("EXEC").expect("a reply").is_error());
    assert_eq!(Site::connect(port).put("session", 1, b"cart"), 400);
    assert_errors(&http, &[("EXECABORT", 1), ("OOM", 1)]);
    assert_eq!(http.metric("shoal_refused_writes_total"), Some(2.0));
}

mod long {
    use super::*;

    #[test]
    fn requests_that_no_node_answers_count() {
        let (cluster, [http, ..]) = cluster(&["--cluster-lease-time", "1500"]);
        let here = &cluster.nodes[0];
        cluster.nodes[1..].iter().for_each(|node| signal(node, "KILL"));
        cluster.await_that("its lease has ended", || http.metric("shoal_without_lease_seconds") > Some(0.0));
        run(here, &["CONFIG RESETSTAT"]);
        std::thread::scope(|scope| {
            for line in ["SET a 1", "MGET a b c", "RENAME a b", "WATCH a"] {
                scope.spawn(move || here.connect().line(line));
            }
            for line in ["get a", "delete a noreply"] {
                scope.spawn(move || here.connect_memcached().line(line));
            }
            scope.spawn(|| binary(here, GET, "a"));
        });
        // A node that has stalled holds requests for longer than these clients wait.
        cluster.await_that("all have failed", || {
            http.metric(r#"redis_errors_total{err="CLUSTERDOWN"}"#) >= Some(7.0)
        });
        assert_errors(&http, &[("CLUSTERDOWN", 7)]);
    }
}
