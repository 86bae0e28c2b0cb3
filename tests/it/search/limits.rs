//! Indexes and searches take only the memory that there is, and end with their clients.

use super::{CREATE, count, fill};
use crate::harness::cluster::Cluster;
use crate::harness::{self, eventually, text};
use crate::keyspace::info;
use crate::limits::capped;
use crate::scripts::pipeline;
use crate::tags::ask;
use shoal_testkit::Server;
use shoal_testkit::resp::{Client, encode};
use std::io::Write;
use std::net::Shutdown;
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
    client.line(line).expect("a reply").to_string()
}

fn errors(client: &mut Client) -> String {
    ask(client, "FT.INFO docs").items().last().expect("the errors").to_string()
}

fn assert_out_of_memory(client: &mut Client, line: &str) {
    let reply = call(client, line);
    assert!(reply.starts_with("-OOM"), "{reply:.200}");
}

/// Indexing took what it needed. The node aborted, and again whenever it had loaded its log.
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
        assert_eq!(count(client, "*"), 1);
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

/// Each of these searches would end without an error, after many seconds. The client's node counts the error only once all nodes have answered.
fn assert_searches_end(node: &Server) -> Vec<u8> {
    let mut other = node.connect();
    fill(&mut other, 2000);
    ask(&mut other, CREATE);
    assert_eq!(count(&mut other, "*"), 2000);
    let endless = encode(&["FT.SEARCH", "docs", &"-*x* ".repeat(50_000), "TIMEOUT", "0"]);
    let mut leaving = node.connect();
    leaving.send_raw(&[&endless[..], b"SET behind 1\r\n"].concat()).expect("sent");
    drop(leaving);
    eventually("the next request has run", || ask(&mut other, "EXISTS behind").int() == Some(1));
    assert_eq!(info(&mut other, "total_error_replies"), 1);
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
    assert_eq!(replies, r#"[-"ERR the search was given up, as its client has hung up" :2]"#);
}

#[test]
fn a_search_ends_at_all_nodes_when_its_client_hangs_up_or_is_killed() {
    let cluster = Cluster::start(3);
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
