//! What the statistics, logs and monitors of a cluster's node say about requests that other nodes serve.

use std::collections::BTreeMap;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};

use crate::harness::asking::reply_text;
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{self, eventually, text};

const SCRIPT: &str =
    "redis.call('INCR',KEYS[1]) redis.pcall('LPOP',KEYS[1]) return redis.call('GET',KEYS[1])";

/// The figures of INFO that depend only on what clients have asked.
fn figures(info: &str) -> BTreeMap<String, String> {
    let is_wanted = |name: &str| {
        let starts = ["cmdstat_", "errorstat_", "latency_percentiles", "keyspace_", "total_error_replies"];
        starts.iter().any(|start| name.starts_with(start))
            && !name.contains("config")
            && !name.contains("info")
    };
    let fields = info.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| is_wanted(name));
    let counts = |value: &str| {
        value.split(',').filter(|pair| !pair.starts_with(['u', 'p'])).collect::<Vec<_>>().join(",")
    };
    fields.map(|(name, value)| (name.to_string(), counts(value))).collect()
}

/// Requests of every kind, in one pipeline. `@`, `%` and `&` stand for hash tags.
fn requests(tags: &[String; 3], digest: &str) -> Vec<Vec<String>> {
    let (by_digest, failing) =
        (format!("EVALSHA {digest} 1 @n"), "EVAL return(redis.call('LPOP',KEYS[1])) 1 @k");
    let lines = [
        "SET @k text",
        "GET @k",
        "GET @missing",
        "INCR @k",
        "MSET @a 1 %a 2 &a 3",
        "MGET @a %a &a %missing",
        "DEL @a %a &a",
        "DBSIZE",
        "KEYS *",
        "PUBLISH news hello",
        &by_digest,
        failing,
        "MULTI",
        "SET @t 1",
        "LPOP @t",
        &by_digest,
        "EXEC",
        "RPUSH @list x",
        "BLPOP @list 1",
        "BLPOP @list 0.01",
        "GET %last",
        "INFO all",
    ];
    let word = |word: &str| match "@%&".find(&word[..1]) {
        Some(at) => format!("{{{}}}{}", tags[at], &word[1..]),
        None => word.to_string(),
    };
    lines.iter().map(|line| line.split(' ').map(word).collect()).collect()
}

/// Sends the requests to `node`, after the counters of `all` are reset; returns the figures at their end.
fn counted(node: &Server, all: &[Server], tags: &[String; 3]) -> BTreeMap<String, String> {
    let mut client = node.connect();
    let requests = requests(tags, &text(&client.call(&["SCRIPT", "LOAD", SCRIPT]).expect("a reply")));
    let mut send = || {
        client.send_raw(&requests.iter().flat_map(|words| encode(words)).collect::<Vec<u8>>()).expect("sent");
        requests.iter().map(|_| client.recv().expect("a reply")).last().expect("there are some")
    };
    // The scripts are known from here on.
    send();
    all.iter().for_each(|node| drop(reply_text(&mut node.connect(), "CONFIG RESETSTAT")));
    figures(&text(&send()))
}

fn tags(cluster: &Cluster) -> [String; 3] {
    [1, 2, 0].map(|at| key_at(&cluster.nodes[at], "tag"))
}

/// A node counts what its own clients ask, and not what it serves for the clients of others.
#[test]
fn commands_count_at_their_clients_node_as_on_a_single_one() {
    let (cluster, single) = (Cluster::start(3), [harness::node(&[])]);
    let tags = tags(&cluster);
    let expected = counted(&single[0], &single, &tags);
    assert_eq!(expected["cmdstat_lpop"], "calls=4,rejected_calls=0,failed_calls=4");
    let mut got = counted(&cluster.nodes[0], &cluster.nodes, &tags);
    assert_eq!(got, expected);
    for other in &cluster.nodes[1..] {
        got = figures(&reply_text(&mut other.connect(), "INFO all"));
        got.retain(|_, value| value != "0");
        assert_eq!(got, BTreeMap::new());
    }
}

#[test]
fn logs_and_monitors_name_the_client() {
    let cluster = Cluster::start(3);
    let [far, other, near] = tags(&cluster);
    let mut client = cluster.nodes[0].connect();
    reply_text(&mut client, "CLIENT SETNAME shop");
    let info = reply_text(&mut client, "CLIENT INFO");
    let addr = info.split(' ').find_map(|field| field.strip_prefix("addr=")).expect("an address");
    let logged = |node: &Server| -> Vec<String> {
        let entries = node.connect().line("SLOWLOG GET -1").expect("a reply");
        let line = |entry: &Value| {
            let words: Vec<String> = entry.items()[3].items().iter().map(text).collect();
            format!("{} {} {}", text(&entry.items()[4]), text(&entry.items()[5]), words.join(" "))
        };
        entries.items().iter().rev().map(line).filter(|line| line.contains("tag")).collect()
    };

    // The time for which a request runs counts, not that for which it waits.
    reply_text(&mut client, "CONFIG SET slowlog-log-slower-than 0");
    for _ in 0..2 {
        client.call(&["EVAL", "for i = 1, 3e6 do end", "1", &far]).expect("a reply");
    }
    reply_text(&mut client, &format!("BLPOP {far} 0.5"));
    let entries = client.line("SLOWLOG GET 2").expect("a reply");
    let took_us = |at: usize| entries.items()[at].items()[2].int().expect("a duration");
    assert!(took_us(0) < 500_000 && took_us(1) > 1000, "{entries}");

    let read = "return(redis.call('GET',KEYS[1]))";
    client.call(&["EVAL", read, "1", &far]).expect("a reply");
    let watch = |node: &Server| {
        let mut monitor = node.connect();
        for line in ["CONFIG SET slowlog-log-slower-than 0", "SLOWLOG RESET", "MONITOR"] {
            assert_eq!(reply_text(&mut monitor, line), "OK");
        }
        monitor
    };
    let mut monitors: Vec<Client> = cluster.nodes.iter().map(watch).collect();
    let lines = [format!("MSET {other} 1 {far} 2 {near} 3 {other} 4"), format!("EVAL {read} 1 {far}")];
    lines.iter().for_each(|line| drop(client.call(&line.split(' ').collect::<Vec<_>>()).expect("a reply")));
    let items = format!("get {other} {far} {near}");
    cluster.nodes[0].connect_memcached().line(&items).expect("a reply");

    let entries = logged(&cluster.nodes[0]);
    let expected = [&lines[0], &format!("GET {far}"), &lines[1]].map(|line| format!("{addr} shop {line}"));
    assert_eq!(entries[..3], expected);
    assert!(entries.len() == 4 && entries[3].ends_with(&items), "{entries:?}");
    for monitor in &mut monitors {
        for start in
            [format!("{addr}] \"MSET"), format!("{addr}] \"EVAL"), "lua] \"GET".into(), "] \"get".into()]
        {
            let line = text(&monitor.recv().expect("a line"));
            assert!(line.contains(&start), "{line} lacks {start}");
        }
    }
    cluster.nodes[1..].iter().for_each(|node| assert_eq!(logged(node), [""; 0]));
}

#[test]
fn memcached_requests_count_at_their_clients_node_as_on_a_single_one() {
    let counters = |stats: String| -> Vec<String> {
        let parts = ["cmd_", "_hits", "_misses", "cas_badval", "total_items", "store_"];
        stats.lines().filter(|line| parts.iter().any(|part| line.contains(part))).map(String::from).collect()
    };
    let counted = |node: &Server| {
        let mut binary = memcache_binary::Client::connect(node.memcached_addr()).expect("a connection");
        let mut requests = String::new();
        for n in 0..20 {
            binary
                .exchange(&Packet::request(0x09, b"", format!("k{n}").as_bytes(), b"").bytes())
                .expect("a reply");
            requests += &format!(
                "set k{n} 0 0 1 noreply\r\n1\r\nget k{n} none{n} k0\r\nincr k{n} 10\r\ndecr none{n} 1\r\n"
            );
            requests += &format!(
                "cas k{n} 0 0 1 1\r\n2\r\ntouch k{n} 99\r\nmg k{n} q\r\ngat 99 k{n}\r\ndelete none{n}\r\n"
            );
            requests += &format!("set large{n} 0 0 3000\r\n{}\r\n", "x".repeat(3000));
        }
        counters(
            node.connect_memcached()
                .line(&format!("{requests}flush_all\r\nget k1\r\nstats"))
                .expect("a reply"),
        )
    };
    let small = ["--memcached-max-item-size", "2048"];
    let (cluster, expected) = (Cluster::start_with(3, &small), counted(&harness::node(&small)));
    assert!(expected.contains(&"STAT get_hits 60".into()), "{expected:?}");
    assert_eq!(counted(&cluster.nodes[0]), expected);
    for other in &cluster.nodes[1..] {
        let counters = counters(other.connect_memcached().line("stats").expect("a reply"));
        assert!(counters.iter().all(|line| line.ends_with(" 0")), "{counters:?}");
    }
}

#[test]
fn info_counts_the_keys_that_dbsize_counts() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].connect();
    for n in 0..90 {
        reply_text(&mut client, &format!("SET k{n} v {}", if n < 30 { "EX 1000" } else { "" }));
    }
    ["SELECT 3", "MSET a 1 b 2 c 3 d 4"].iter().for_each(|line| drop(reply_text(&mut client, line)));
    let says = |node: &Server, parts: &[&str]| {
        let info = reply_text(&mut node.connect(), "INFO keyspace");
        parts.iter().all(|part| info.contains(part)) && info.matches("db").count() == parts.len()
    };
    let both = ["db0:keys=90,expires=30,avg_ttl=9", "db3:keys=4,expires=0,"];
    eventually("all count all keys", || cluster.nodes.iter().all(|node| says(node, &both)));
    let own = |node: &Server| -> usize {
        let info = reply_text(&mut node.connect(), "INFO");
        let count = info.lines().find_map(|line| line.strip_prefix("shoal_keys_served:"));
        count.expect("a field").parse().expect("a number")
    };
    assert_eq!(cluster.nodes.iter().map(own).sum::<usize>(), 94);

    reply_text(&mut client, "FLUSHDB");
    eventually("the database is gone", || cluster.nodes.iter().all(|node| says(node, &both[..1])));
    // Its partitions are counted once while it is silent, and while others take them over.
    let victim = cluster.nodes.remove(2);
    signal(&victim, "STOP");
    cluster.await_that("the others serve its keys", || {
        assert!(says(&cluster.nodes[0], &both[..1]));
        cluster.nodes.iter().map(own).sum::<usize>() == 90
    });

    ["SELECT 0", "CONFIG SET redirect moved"].iter().for_each(|line| drop(reply_text(&mut client, line)));
    eventually("it counts its own keys", || {
        let size = client.line("DBSIZE").expect("a reply").int().expect("a number");
        size < 90 && says(&cluster.nodes[0], &[&format!("db0:keys={size},")])
    });
}
