//! What the API shows and does, on three nodes.

use serde_json::{Value as Json, json};

use super::{cluster, list, node, run};
use crate::harness::cluster::key_at;
use crate::harness::eventually;
use crate::harness::leases::LONGEST_LEASE;

/// A key that must stay text, and how it is shown.
const ODD: (&[u8], &str) = (b"<b>\"\xff\n\\", "<b>\"\\xff\\n\\\\");

#[test]
fn one_node_shows_and_steers_all() {
    let directives = [LONGEST_LEASE, "--cache", "pages", "db=1", "maxmemory=8mb"];
    let quiet = ["--slowlog-log-slower-than", "60000000"];
    let (cluster, [http, ..]) = cluster(&[&directives[..], &quiet].concat());
    let last = &cluster.nodes[2];
    let (address, far) = (last.resp_addr().to_string(), key_at(last, "far"));
    let mut client = last.connect();
    client.call(&[&b"SET"[..], ODD.0, &[b'x'; 20_000]]).expect("a reply");
    run(last, &["DEBUG POPULATE 3000", &format!("SETRANGE {far} 100000 x")]);
    run(last, &["SELECT 1", "MSET a 1 b 2 c 3 d 4", &format!("ITEM.LOCK {far} 600000 CREATE")]);
    run(last, &["CONFIG SET slowlog-log-slower-than 0", "CLIENT SETNAME <i>", "ECHO slow"]);
    run(last, &["CONFIG SET slowlog-log-slower-than -1"]);
    // The API covers all nodes even if clients are redirected.
    for node in &cluster.nodes {
        run(node, &["CONFIG SET redirect moved"]);
    }

    cluster.await_that("all nodes tell their figures", || {
        let shown = http.get("/api/nodes").json();
        let sum = |path: &str| {
            list(&shown, "nodes").iter().filter_map(|node| node.pointer(path)?.as_u64()).sum::<u64>()
        };
        let has_times = |node: &Json| node["latency_us"].as_object().is_some_and(|times| !times.is_empty());
        sum("/info/cache_pages/keys") == 4
            && sum("/info/cache_pages/maxmemory") == 3 << 23
            && list(&shown, "nodes").iter().all(has_times)
    });
    cluster.await_that("the slow command is shown", || {
        let is_it = |entry: &Json| {
            entry["command"] == json!(["ECHO", "slow"])
                && entry["node"] == *address
                && entry["client_name"] == "<i>"
        };
        list(&http.get("/api/slowlog").json(), "commands").iter().any(is_it)
    });
    cluster.await_that("the lock is shown", || {
        let shown = http.get("/api/locks").json();
        shown["count"] == 1 && shown["locks"][0]["key"] == *far && shown["locks"][0]["db"] == 1
    });

    let (mut biggest, mut cursor) = (Vec::new(), json!(0));
    while biggest.is_empty() || cursor != 0 {
        let step = http.get(&format!("/api/bigkeys?cursor={cursor}")).json();
        biggest.extend_from_slice(list(&step, "keys"));
        cursor = step["cursor"].clone();
    }
    biggest.sort_by_key(|key| std::cmp::Reverse(key["bytes"].as_u64()));
    assert_eq!([&biggest[0]["key"], &biggest[1]["key"], &biggest[1]["type"]], [&far, ODD.1, "string"]);
    assert!(biggest[0]["bytes"].as_u64() > Some(100_000));

    assert_eq!(http.get("/api/hotkeys").json(), json!({ "sample": null }));
    cluster.await_that("a hot key is shown", || {
        // This is refused while a sample is being taken.
        http.post("/api/hotkeys", "{}");
        run(last, &[&format!("GET {far}")]);
        http.get("/api/hotkeys").json()["sample"]["by_traffic"][0]["key"] == *far
    });

    http.post("/api/flush", r#"{"cache":"none"}"#).assert_is(409, "no such cache");
    http.post("/api/flush", r#"{"cache":"pages"}"#).assert_is(200, "OK");
    assert!(client.line("CACHE INFO pages").expect("a reply").to_string().contains("\"keys\" :0"));
    http.post("/api/save", "{}").assert_is(200, "Background saving");
    cluster.await_that("all have saved", || {
        cluster.nodes.iter().all(|node| node.dir().join("dump.rdb").exists())
    });

    let state = || {
        let shown = http.get("/api/cluster").json();
        list(&shown, "nodes").iter().find(|node| node["address"] == *address).expect("a member")["state"]
            .clone()
    };
    http.post("/api/drain", &json!({ "node": address, "dry_run": true }).to_string())
        .assert_is(200, "dry run");
    assert_eq!(state(), "up");
    http.post("/api/drain", &json!({ "node": address }).to_string()).assert_is(200, "OK");
    cluster.await_that("it is drained", || state() == "drained");
    http.post("/api/drain", &json!({ "node": address, "cancel": true }).to_string()).assert_is(200, "OK");
    cluster.await_that("it is back", || state() == "up");
    http.post("/api/rebalance", "{}").assert_is(200, "OK");
}

#[test]
fn a_lone_node_is_named_by_its_port_for_clients() {
    let (node, http) = super::node(&[]);
    http.get("/api/nodes").assert_is(200, &node.resp_addr().to_string());
    eventually("its disk is shown", || {
        http.get("/api/cluster").json()["nodes"][0]["disk"]["free_bytes"].is_u64()
    });
    http.post("/api/drain", r#"{"node":"n","cancel":true,"dry_run":true}"#)
        .assert_is(400, "exclude each other");
    assert!(
        node.connect().call(&["CONFIG", "SET", "availability-zone", "a\r\nb:1"]).expect("a reply").is_error()
    );
}

#[test]
fn many_clients_are_counted_and_few_are_listed() {
    let (node, http) = super::node(&[]);
    let mut clients: Vec<_> = (0..100).map(|_| node.connect()).collect();
    for (at, client) in clients.iter_mut().enumerate() {
        client.line(&format!("CLIENT SETNAME worker-{at}")).expect("a reply");
    }
    clients[42].line("PING").expect("a reply");
    eventually("the busiest is first", || {
        let shown = http.get("/api/clients").json();
        assert_eq!(list(&shown, "clients").len(), 20);
        shown["count"] == 100
            && shown["groups"][0]["count"] == 100
            && shown["clients"][0]["name"] == "worker-42"
    });
    assert_eq!(http.get("/api/clients?filter=worker-7&sort=idle").json()["matching"], 11);
    http.get("/api/clients?sort=colour").assert_is(400, "requests");
}

#[test]
fn the_slow_log_leaves_out_the_admin_port_but_not_a_client_of_that_name() {
    let (server, http) = node(&["--slowlog-log-slower-than", "0"]);
    run(&server, &["CLIENT SETNAME admin-port", "SLOWLOG RESET", "SET key value"]);
    for path in ["/metrics", "/api/nodes", "/api/keys", "/api/key?key=key", "/api/bigkeys", "/api/slowlog"] {
        assert_eq!(http.get(path).status, 200, "{path}");
    }
    let log = http.get("/api/slowlog").json();
    let mut names: Vec<_> =
        list(&log, "commands").iter().filter_map(|entry| entry["command"][0].as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["SET", "SLOWLOG"]);
}
