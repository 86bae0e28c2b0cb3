//! The key browser: what it finds and shows, to whom, and that it leaves the keys as they were.

use serde_json::{Value as Json, json};

use super::{Http, cluster, list, node, run};
use crate::harness::cluster::key_at;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{self, eventually};

/// The keys on all pages of a search.
fn find(http: &Http, query: &str) -> Vec<Json> {
    let (mut all, mut cursor) = (Vec::new(), "0".to_string());
    loop {
        let page = http.get(&format!("/api/keys?{query}&cursor={cursor}")).json();
        assert!(list(&page, "keys").len() <= 250, "{query}: a page of {}", list(&page, "keys").len());
        all.extend_from_slice(list(&page, "keys"));
        cursor = page["cursor"].as_str().expect("a cursor").into();
        if cursor == "0" {
            return all;
        }
    }
}

fn names(http: &Http, query: &str) -> Vec<String> {
    let mut all: Vec<String> =
        find(http, query).iter().map(|key| key["key"].as_str().expect("text").into()).collect();
    all.sort();
    all
}

#[test]
fn keys_of_all_nodes_are_found_by_pattern_and_tag() {
    let (cluster, [http, ..]) = cluster(&[LONGEST_LEASE, "--cache", "pages", "db=1"]);
    let last = &cluster.nodes[2];
    let far = key_at(last, "far");
    let many: String = (0..1200).map(|n| format!(" key:{n} 1 {{together}}{n} 1")).collect();
    run(last, &["SELECT 1", &format!("MSET{many}"), "TAG.SET key:7 red"]);
    run(
        last,
        &["SELECT 1", &format!("SET {far} text EX 9000 TAGS 2 red blue"), &format!("ITEM.LOCK {far} 600000")],
    );
    run(last, &["CLUSTER REGION ADD 2 mail:", "SELECT 2", "MSET mail:1 a mail:2 b"]);
    cluster.nodes.iter().for_each(|node| run(node, &["CONFIG SET redirect moved"]));

    assert_eq!(names(&http, "db=1").len(), 2401);
    assert_eq!(names(&http, "db=1&pattern=*together*").len(), 1200);
    assert_eq!(names(&http, "db=1&pattern=key:*199"), ["key:1199", "key:199"]);
    assert_eq!(names(&http, "db=1&tag=red"), [&far, "key:7"]);
    assert_eq!(names(&http, "db=1&tag=red&pattern=k*"), ["key:7"]);
    assert_eq!(names(&http, "db=2"), ["mail:1", "mail:2"]);
    assert!(names(&http, "db=0").is_empty());

    let key = http.get(&format!("/api/key?db=1&key={far}")).json();
    assert_eq!([&key["value"], &key["tags"]], [&json!([["text"]]), &json!(["blue", "red"])]);
    assert!(key["left_ms"].as_i64() > Some(8_000_000) && key["lock"]["left_ms"].as_i64() > Some(0), "{key}");
    cluster.await_that("the nodes of a key and of a region are shown", || {
        let node_of = |query: &str| http.get(&format!("/api/key?{query}")).json()["node"].clone();
        let region = &http.get("/api/regions").json()["regions"][0];
        node_of(&format!("db=1&key={}", key_at(last, "far"))) == last.resp_addr().to_string()
            && (&region["prefix"], &region["keys"], &region["node"])
                == (&json!("mail:"), &json!(2), &node_of("db=2&key=mail:1"))
    });
}

#[test]
fn values_of_all_types_are_cut_and_shown_as_text() {
    let (node, http) = node(&[]);
    run(&node, &["SET string 12", "HSET hash f v", "RPUSH list a 2", "SADD set m", "ZADD zset 1.5 m"]);
    run(&node, &["XADD stream 1-1 a b", "XADD stream 2-1 c d", "SETRANGE large 5000000 x"]);
    let show = |name: &str| http.get(&format!("/api/key?key={name}")).json();
    for (kind, value) in [
        ("string", json!([["12"]])),
        ("hash", json!([["f", "v"]])),
        ("list", json!([["a"], ["2"]])),
        ("set", json!([["m"]])),
        ("zset", json!([["m", "1.5"]])),
        ("stream", json!([["2-1", "c", "d"], ["1-1", "a", "b"]])),
    ] {
        let key = show(kind);
        assert_eq!([&key["type"], &key["value"], &key["has_more"]], [&json!(kind), &value, &json!(false)]);
    }
    assert_eq!(show("missing")["type"], "none");
    let large = show("large");
    assert!(
        large["has_more"] == true
            && large["length"] == 5_000_001
            && large.to_string().len() < 60_000 + 2 * 8192
    );

    let (mut client, name) = (node.connect(), [&b"odd\xff\n"[..], &[b'k'; 5000]].concat());
    client
        .call(&[&[&b"RPUSH"[..], &name, b"\xfe<b>"][..], &[&[b'x'; 3000][..]; 200]].concat())
        .expect("a reply");
    let found = &find(&http, "pattern=odd*")[0];
    assert_eq!(found["key"], format!("odd\\xff\\n{}…", "k".repeat(251)));
    let key = http.get(&format!("/api/key?id={}", found["id"].as_str().expect("an id"))).json();
    assert_eq!(list(&key, "value")[..2], [json!(["\\xfe<b>"]), json!(["x".repeat(1023) + "…"])]);
    assert_eq!(list(&key, "value_hex")[..2], [json!(["fe3c623e"]), json!([null])]);
    assert!(list(&key, "value").len() == 100 && key["has_more"] == true && key["length"] == 201);
    client.call(&["SET", &"y".repeat(100_000), "v"]).expect("a reply");
    assert!(find(&http, "pattern=y*")[0].to_string().len() < 500);

    for path in
        ["key", "key?id=!", "key?id=YQ&key=a", "key?key=a&db=16", "keys?db=16", "keys?cursor=x", "keys?x=1"]
    {
        http.get(&format!("/api/{path}")).assert_is(400, "error");
    }
}

#[test]
fn each_part_of_a_key_needs_the_right_to_its_command() {
    let (node, http) = node(&[]);
    run(
        &node,
        &[
            "SET my:a secret EX 9000 TAGS 1 red",
            "HSET my:h f v",
            "SET drop 1 TAGS 1 red",
            "SET other 1 TAGS 1 red",
        ],
    );
    run(&node, &["ACL SETUSER ada on >a ~my:* %W~drop +scan +tag.scan", "SELECT 1", "SET my:far 1"]);
    let ada = http.login("ada:a");
    let parts = |name: &str| ada.get(&format!("/api/key?key={name}")).json();
    assert_eq!(parts("my:a"), json!({ "db": 0, "key": "my:a", "id": "bXk6YQ" }));
    for (right, part) in [
        ("type", "type"),
        ("ttl", "left_ms"),
        ("get", "value"),
        ("tag.get", "tags"),
        ("item.locks", "lock"),
        ("memory|usage", "bytes"),
        ("cluster|slots", "node"),
    ] {
        assert!(parts("my:a").get(part).is_none(), "{part}");
        run(&node, &[&format!("ACL SETUSER ada +{right}")]);
        assert!(parts("my:a").get(part).is_some(), "{part}");
    }
    assert!(parts("my:h").get("value").is_none() && parts("my:h").get("value_hex").is_none());
    assert_eq!(names(&ada, "pattern=*"), ["my:a", "my:h"]);
    assert_eq!(names(&ada, "tag=red"), ["my:a"]);
    assert!(node.connect().line("ACL LOG").expect("a reply").items().is_empty());

    let assert_refused = || {
        for path in ["key?key=other", "key?key=missing", "key?key=drop", "key?db=1&key=my:far", "keys?db=1"] {
            ada.get(&format!("/api/{path}")).assert_is(403, "NOPERM");
        }
    };
    assert_refused();
    run(&node, &["ACL SETUSER ada +@all db=0"]);
    assert_refused();
    run(&node, &["ACL SETUSER ada (+get ~other)"]);
    assert_eq!(names(&ada, "pattern=*"), ["my:a", "my:h", "other"]);
    assert!(parts("other").get("value").is_some() && parts("other").get("lock").is_none());
}

#[test]
fn looking_is_no_use_of_a_key() {
    let (node, http) = node(&[]);
    run(&node, &["CACHE SET sessions db=1 ttl=9000s sliding=yes", "CACHE SET pages db=2 stale=9000s"]);
    run(&node, &["SELECT 1", "SET session v EX 3000", "SELECT 2", "SET page old PX 1"]);
    let mut client = node.connect();
    let mut ask = |db: u8, line: &str| {
        client.line(&format!("SELECT {db}")).expect("a reply");
        client.line(line).expect("a reply").to_string()
    };
    eventually("a key is idle, and another stale", || {
        ask(1, "OBJECT IDLETIME session") != ":0" && ask(2, "EXISTS page") == ":0"
    });
    let end = ask(1, "PEXPIRETIME session");
    run(&node, &["CONFIG RESETSTAT"]);

    assert_eq!(names(&http, "db=1"), ["session"]);
    assert_eq!(http.get("/api/key?db=1&key=session").json()["value"], json!([["v"]]));
    assert!(names(&http, "db=2").is_empty());
    assert_eq!(http.get("/api/key?db=2&key=page").json()["type"], "none");

    assert_ne!(ask(1, "OBJECT IDLETIME session"), ":0");
    eventually("nothing has counted as a read", || {
        ["hits", "misses"].map(|kind| http.metric(&format!("redis_keyspace_{kind}_total"))) == [Some(0.0); 2]
    });
    assert_eq!(ask(1, "PEXPIRETIME session"), end);
    assert_ne!(ask(2, "GET page"), "\"old\"", "the first reader is to refill it");
    eventually("the others get the stale value", || ask(2, "GET page") == "\"old\"");
}

#[test]
fn nothing_is_fetched_from_upstream() {
    let old = harness::node(&[]);
    run(&old, &["SET there v"]);
    let (node, http) =
        node(&["--upstream", "redis", &old.resp_addr().to_string(), "--upstream-mode", "warm"]);
    let mut client = node.connect();
    assert_eq!(http.get("/api/key?key=there").json()["type"], "none");
    eventually("a client's read fetches it", || {
        client.line("GET there").expect("a reply").to_string() == "\"v\""
    });
    assert_eq!(http.get("/api/key?key=there").json()["type"], "string");
}
