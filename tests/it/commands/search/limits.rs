//! Indexes and searches take only the memory that there is, and end with their clients.

use super::{CREATE, count, fill};
use crate::commands::keyspace::info;
use crate::harness::asking::ask;
use crate::harness::cluster::{Cluster, SETTLES};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{self, eventually, eventually_within, text};
use crate::limits::capped;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::{Client, encode};
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

fn words(count: usize, separator: &str) -> String {
    Vec::from_iter((0..count).map(|n| format!("W{n}"))).join(separator)
}

/// So many fields of a schema, which all index one `source`.
fn aliases(source: &str, kind: &str, count: usize) -> String {
    Vec::from_iter((0..count).map(|n| format!("{source} AS f{n} {kind}"))).join(" ")
}

/// The reply to a `line`, which may be an error.
fn call(client: &mut Client, line: &str) -> String {
    harness::patiently(client, line).to_string()
}

fn errors(client: &mut Client) -> String {
    ask(client, "FT.INFO docs").items().last().expect("the errors").to_string()
}

fn assert_out_of_memory(client: &mut Client, line: &str) {
    let reply = call(client, line);
    assert!(reply.starts_with("-OOM"), "{reply:.200}");
}

/// Indexing must take only the memory that there is, or the node would abort, and again whenever it has loaded its log.
#[test]
fn a_document_that_the_process_cannot_index_is_an_error_also_after_a_restart() {
    let mut node = capped(300, &["--appendonly", "yes"]);
    let mut client = node.connect();
    eventually("it has loaded", || info(&mut client, "loading") == 0);
    let vector = "VECTOR FLAT 6 TYPE FLOAT64 DIM 65536 DISTANCE_METRIC L2";
    assert_eq!(call(&mut client, &format!("FT.CREATE docs SCHEMA {}", aliases("v", vector, 1024))), "+OK");
    assert_eq!(call(&mut client, &format!("HSET large v {}", "x".repeat(8 << 16))), ":1");
    ask(&mut client, "HSET small other 1");
    let check = |client: &mut Client| {
        // While the large one is tried, it may hold the memory that the small one needs.
        eventually_within(SETTLES, "the small one is found", || {
            call(client, "FT.SEARCH docs * LIMIT 0 0") == "[:1]"
        });
        let errors = errors(client);
        assert!(errors.contains("failures :1") && errors.contains("OOM there is no memory"), "{errors}");
    };
    check(&mut client);
    client.send(&["SHUTDOWN"]).expect("sent");
    node.wait(Duration::from_secs(60)).expect("it ends");
    let node = node.start_again().expect("it starts");
    let mut client = node.connect();
    eventually("it has loaded", || info(&mut client, "loading") == 0);
    check(&mut client);
    assert_eq!(pipeline(&mut client, ["FT.DROPINDEX docs DD", "DBSIZE"]), ["+OK", ":0"]);
}

#[test]
fn a_document_beyond_the_quota_is_indexed_once_there_is_room() {
    let node = harness::node(&["--cache", "small db=0 maxmemory=2mb policy=noeviction"]);
    let mut client = node.connect();
    ask(&mut client, &format!("FT.CREATE docs SCHEMA {}", aliases("body", "TEXT", 30)));
    pipeline(&mut client, ["HSET a body w1", "HSET b body w1"]);
    assert_eq!(count(&mut client, "w1"), 2);
    ask(&mut client, &format!("HSET b body {}", words(5000, ",")));
    assert_eq!(count(&mut client, "w1"), 1);
    assert!(errors(&mut client).contains("key \"b\""));
    assert_eq!(pipeline(&mut client, ["SET other 1", "CACHE SET small maxmemory=50mb"]), ["+OK", "+OK"]);
    assert_eq!(count(&mut client, "w1"), 2);
    assert!(errors(&mut client).contains("failures :0"));
}

/// Such a document is no misfit, which would stay out of the index until its next write.
#[test]
fn a_document_whose_path_lacked_memory_is_indexed_once_there_is_room() {
    let node = capped(300, &[]);
    let mut client = node.connect();
    ask(&mut client, &format!("JSON.SET k $ [[{}0]]", "0,".repeat(600_000)));
    // The operand of the filter needs 67 MB to be free.
    let ballast = 0..(info(&mut client, "memory_limit") - info(&mut client, "used_memory")) / 1_000_000 - 58;
    pipeline(&mut client, ballast.clone().map(|n| format!("SETRANGE {n} 1000000 x")));
    ask(&mut client, "FT.CREATE docs ON JSON SCHEMA $[?(@[*])][0] AS n NUMERIC");
    eventually("it is left out", || errors(&mut client).contains("OOM there is no memory"));
    pipeline(&mut client, ballast.map(|n| format!("DEL {n}")));
    eventually("it is indexed", || call(&mut client, "FT.SEARCH docs * LIMIT 0 0") == "[:1]");
}

/// With one budget for all fields, a document with many would be left out.
#[test]
fn each_field_has_its_own_budget_for_its_path() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let row = format!("[{}0]", "0,".repeat(127));
    ask(&mut client, &format!("JSON.SET k $ [{row}]"));
    let path = format!("$[0{0}][999{1}]", ",0".repeat(400), ",999".repeat(400));
    ask(&mut client, &format!("FT.CREATE docs ON JSON SCHEMA {}", aliases(&path, "NUMERIC", 5)));
    assert_eq!(call(&mut client, "FT.SEARCH docs * LIMIT 0 0"), "[:1]");
}

/// Its values are split in slices and get no postings. The other documents make a search go by postings.
#[test]
fn a_huge_document_is_found_while_it_keeps_changing() {
    let node = harness::node(&["--sharded", "no", "--workers", "1"]);
    let (mut client, mut other) = (node.connect(), node.connect());
    fill(&mut client, 100);
    ask(&mut client, CREATE);
    let huge = words(160_000, " , ");
    client.call(&["HSET", "doc:huge", "body", &huge, "parity", &huge]).expect("a reply");
    let phrase = format!("\"{}\" @parity:{{w159999}} w15999*", words(20_000, " "));
    client.send(&["FT.SEARCH", "docs", &phrase, "NOCONTENT"]).expect("sent");
    let found = loop {
        ask(&mut other, "HINCRBY doc:huge n 1");
        if let Some(found) = client.recv_within(Duration::from_millis(1)).expect("a connection") {
            break found;
        }
    };
    assert_eq!(found.to_string(), r#"[:1 "doc:huge"]"#);
    ask(&mut client, "HSET doc:huge body short");
    assert_eq!(["short", "w7", "@parity:{w7}"].map(|query| count(&mut client, query)), [1, 0, 1]);
}

/// Scoring tries every alternative, and must not try a pattern on documents that the query leaves out.
#[test]
fn scores_fail_no_search_beside_a_huge_document() {
    let node = harness::node(&[]);
    let client = &mut node.connect();
    pipeline(client, [CREATE, "HSET doc:1 parity odd body hello"]);
    ask(client, &format!("HSET doc:2 body {}", (words(1000, ",") + ",").repeat(350)));
    for (query, key) in
        [(words(1000, "|"), "doc:2"), (format!("@parity:{{odd}} (hello|w'*{}*')", "x".repeat(200)), "doc:1")]
    {
        assert_eq!(
            call(client, &format!("FT.SEARCH docs \"{query}\" NOCONTENT DIALECT 2")),
            format!("[:1 \"{key}\"]")
        );
    }
}

#[test]
fn definitions_queries_and_texts_that_grow_when_parsed_are_refused() {
    let node = capped(300, &[]);
    let mut client = node.connect();
    ask(&mut client, CREATE);
    assert_out_of_memory(&mut client, &format!("FT.SEARCH docs {}", "-x".repeat(500_000)));
    let create = |n| format!("FT.CREATE i{n} STOPWORDS 100000 {} SCHEMA g TAG", "x ".repeat(100_000));
    assert_eq!([0, 1].map(|n| call(&mut client, &create(n))), ["+OK", "+OK"]);
    assert_out_of_memory(&mut client, &create(2));
    let reply =
        client.call(&["JSON.SET", "k", "$", &format!("[{}0]", "[],".repeat(10 << 20))]).expect("a reply");
    assert!(text(&reply).starts_with("OOM"), "{reply}");
}

/// Each of these searches would end without an error, after a minute or so. The client's node counts the error only once all nodes have answered.
fn assert_searches_end(node: &Server) -> Vec<u8> {
    let mut other = node.connect();
    fill(&mut other, 20_000);
    ask(&mut other, CREATE);
    assert_eq!(call(&mut other, "FT.SEARCH docs * LIMIT 0 0 TIMEOUT 0"), "[:20000]");
    let endless = encode(&["FT.SEARCH", "docs", &"-*x* ".repeat(50_000), "TIMEOUT", "0"]);
    let mut leaving = node.connect();
    leaving.send_raw(&[&endless[..], b"SET behind 1\r\n"].concat()).expect("sent");
    drop(leaving);
    eventually_within(SETTLES, "the next request has run", || {
        ask(&mut other, "EXISTS behind").int() == Some(1)
    });
    eventually("the search has ended", || info(&mut other, "total_error_replies") == 1);
    let half_closed = after_half_close(node, b"FT.SEARCH docs word7 NOCONTENT\r\n").recv();
    assert_eq!(half_closed.expect("a reply").to_string(), r#"[:1 "doc:7"]"#);
    endless
}

fn after_half_close(node: &Server, requests: &[u8]) -> Client {
    let mut socket = harness::raw(node.resp_addr());
    socket.write_all(requests).and_then(|()| socket.shutdown(Shutdown::Write)).expect("sent");
    Client::over(socket)
}

#[test]
fn a_search_ends_with_its_client_even_in_a_transaction() {
    let node = harness::node(&[]);
    let endless = assert_searches_end(&node);
    let mut client =
        after_half_close(&node, &[b"MULTI\r\n", &endless[..], b"INCR behind\r\nEXEC\r\n"].concat());
    let [.., replies] = [(); 4].map(|()| client.recv().expect("a reply").to_string());
    assert_eq!(
        replies,
        r#"[-"ERR the search was given up, as its client has hung up or closed its sending direction" :2]"#
    );
}

#[test]
fn a_search_ends_at_all_nodes_when_its_client_hangs_up_or_is_killed() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let endless = assert_searches_end(&cluster.nodes[0]);
    let (mut killed, mut other) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let id = ask(&mut killed, "CLIENT ID").int().expect("a number");
    killed.send_raw(&endless).expect("sent");
    eventually("it searches", || {
        text(&ask(&mut other, &format!("CLIENT LIST ID {id}"))).contains("cmd=ft.search")
    });
    ask(&mut other, &format!("CLIENT KILL ID {id}"));
    eventually("the search has ended", || info(&mut other, "total_error_replies") == 2);
}

#[test]
fn a_search_outlasts_a_half_closed_unix_socket_but_not_a_closed_one() {
    let dir = shoal_testkit::TempDir::new().expect("a directory");
    let path = dir.join("socket");
    let node = harness::node(&["--unixsocket", &path.to_string_lossy()]);
    let mut other = node.connect();
    fill(&mut other, 20_000);
    ask(&mut other, CREATE);
    let send = |timeout_ms| {
        let mut socket = UnixStream::connect(&path).expect("a connection");
        let search = encode(&["FT.SEARCH", "docs", &"-*x* ".repeat(50_000), "TIMEOUT", timeout_ms]);
        socket.write_all(&search).and_then(|()| socket.shutdown(Shutdown::Write)).expect("sent");
        Client::over(socket)
    };
    assert_eq!(text(&send("1000").recv().expect("a reply")), "SEARCH_TIMEOUT Timeout limit was reached");
    drop(send("0"));
    eventually("the search has ended", || info(&mut other, "total_error_replies") == 2);
}

/// Checks the directives and the option TIMEOUT, also in a transaction and in a script.
fn assert_timeouts_are_obeyed(node: &Server) {
    let client = &mut node.connect();
    fill(client, 5000);
    ask(client, CREATE);
    let query = "-*x* ".repeat(5000);
    let long = format!("FT.SEARCH docs '{query}'");
    let assert_fails = |client: &mut Client, option: &str| {
        let search = format!("{long} {option}");
        let script = format!("EVAL 'return redis.call(unpack(ARGV))' 0 {search}");
        let [plain, scripted, _, _, queued] =
            [&*search, &*script, "MULTI", &*search, "EXEC"].map(|line| call(client, line));
        for reply in [plain, scripted, queued] {
            assert!(reply.contains("SEARCH_TIMEOUT"), "{reply:.200}");
        }
    };
    assert_fails(client, "TIMEOUT 1");
    assert!(call(client, &format!("FT.AGGREGATE docs '{query}' TIMEOUT 1")).contains("SEARCH_TIMEOUT"));
    ask(client, "CONFIG SET search-timeout 1");
    assert_fails(client, "");
    assert_eq!(call(client, &format!("FT.SEARCH docs '{query:.250}' LIMIT 0 0 TIMEOUT 0")), "[:5000]");
    ask(client, "CONFIG SET search-on-timeout return");
    assert!(count(client, &query) < 5000);
    ask(client, "HELLO 3");
    assert!(ask(client, &long).to_string().contains("Timeout limit was reached"));
    assert!(!ask(client, "FT.SEARCH docs * TIMEOUT 0").to_string().contains("Timeout"));
}

#[test]
fn timeouts_are_obeyed_on_one_node() {
    assert_timeouts_are_obeyed(&harness::node(&[]));
}

#[test]
fn timeouts_are_obeyed_on_three_nodes() {
    assert_timeouts_are_obeyed(&Cluster::start_with(3, &[LONGEST_LEASE]).nodes[0]);
}
