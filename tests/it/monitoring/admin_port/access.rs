//! Whom the port admits, and what a client can take of it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use shoal_testkit::Server;
use shoal_testkit::network::Network;

use super::{Http, node, run};
use crate::harness::{self, raw};
use crate::security::tls::Authority;

const VIEWS: [&str; 14] = [
    "/metrics",
    "/api/cluster",
    "/api/nodes",
    "/api/slowlog",
    "/api/locks",
    "/api/bigkeys",
    "/api/hotkeys",
    "/api/history",
    "/api/events",
    "/api/regions",
    "/api/clients",
    "/api/keys",
    "/api/keys?tag=a",
    "/api/key?key=a",
];
const ACTIONS: [(&str, &str); 6] = [
    ("/api/forget", r#"{"node":"a:1"}"#),
    ("/api/drain", r#"{"node":"a:1"}"#),
    ("/api/rebalance", "{}"),
    ("/api/save", "{}"),
    ("/api/flush", r#"{"cache":"pages"}"#),
    ("/api/hotkeys", "{}"),
];

/// Checks that all views and actions are refused, and that the health checks answer.
fn assert_refused(http: &Http, status: u16, why: &str) {
    VIEWS.iter().for_each(|path| http.get(path).assert_is(status, why));
    ACTIONS.iter().for_each(|(path, body)| http.post(path, body).assert_is(status, why));
    http.get("/health/live").assert_is(200, "live");
    http.get("/health/ready").assert_is(200, "ready");
}

/// A program that only fetches URLs gets no data and changes nothing, even if the URL names a user.
#[test]
fn without_a_password_only_health_and_metrics_are_served() {
    let http = Http::at_free_port();
    let node = harness::node(&["--admin-port", &http.port(), "--cache", "pages db=0"]);
    run(&node, &["SET a private", "ACL SETUSER open on nopass ~* +@all", "ACL SETUSER ada on >a ~* +@all"]);
    for http in [&http, &http.login("default:any"), &http.login("open:any")] {
        for path in VIEWS.into_iter().chain(["/", "/api/session"]).filter(|path| *path != "/metrics") {
            http.get(path).assert_is(401, "admin-without-password");
        }
        ACTIONS
            .iter()
            .for_each(|(path, body)| http.post(path, body).assert_is(401, "admin-without-password"));
        http.get("/metrics").assert_is(200, "redis_db_keys");
        http.get("/health/ready").assert_is(200, "ready");
    }
    http.login("ada:a").get("/api/key?key=a").assert_is(200, "private");
    run(&node, &["CONFIG SET admin-without-password all"]);
    http.get("/api/key?key=a").assert_is(200, "private");
}

#[test]
fn a_password_is_needed_whenever_clients_need_one() {
    let (node, http) = node(&[]);
    http.get("/").assert_is(200, "<title>");
    http.get("/login").assert_is(401, "password");
    let mut client = node.connect();
    client.line("CONFIG SET requirepass se:cret").expect("a reply");
    assert_refused(&http, 401, "password");
    for path in ["/", "/main.js", "/api/session", "/nothing", "/health/../metrics"] {
        assert!(http.get(path).head.contains("www-authenticate: Basic"), "{path}");
    }
    for header in ["Basic", "Basic !", "Basic ZGVmYXVsdA==", "Bearer se:cret"] {
        http.with("Authorization", header).get("/metrics").assert_is(401, "password");
    }
    assert_refused(&http.login("mallory:se:cret"), 401, "wrong user or password");
    let log = client.line("ACL LOG").expect("a reply").to_string();
    assert!(
        ["\"count\" :20", "\"auth\"", "mallory", "addr=127.0.0.1:"].iter().all(|part| log.contains(part)),
        "{log}"
    );
    for credentials in ["default:se:cret", ":se:cret"] {
        http.login(credentials).get("/metrics").assert_is(200, "redis_acl_access_denied_auth_total 20");
    }
    assert_eq!(http.login(":se:cret").get("/login").status, 303);
    client.line("ACL SETUSER default off nopass").expect("a reply");
    assert_refused(&http, 401, "password");
    assert_refused(&http.login("default:"), 401, "disabled");
}

#[test]
fn the_rights_of_the_user_decide() {
    let (node, http) = node(&["--cache", "pages", "db=1", "--rename-command", "BGSAVE", ""]);
    run(&node, &["ACL SETUSER ada on >a +set ~*", "MSET mine 1 theirs 2", "SELECT 1", "SET page 1"]);
    let ada = http.login("ada:a");
    ada.post("/api/save", "{}").assert_is(403, "rename-command");
    http.post("/api/save", "{}").assert_is(403, "rename-command");
    VIEWS.iter().for_each(|path| ada.get(path).assert_is(403, "NOPERM"));
    ACTIONS.iter().for_each(|(path, body)| assert_eq!(ada.post(path, body).status, 403, "{path}"));
    let may = &ada.get("/api/session").json()["may"];
    assert!(
        may.as_object().expect("rights").values().all(|may| *may == false || *may == serde_json::json!([]))
    );
    let log = node.connect().line("ACL LOG 100").expect("a reply").to_string();
    assert!(log.contains("cluster|status") && log.contains("cache|flush"), "{log}");

    run(&node, &["ACL SETUSER ada +info +bigkeys resetkeys ~mine"]);
    ada.get("/metrics").assert_is(200, "redis_db_keys{db=\"db1\"} 1");
    let found = ada.get("/api/bigkeys").body;
    assert!(found.contains("mine") && !found.contains("theirs"), "{found}");
    ada.get("/api/bigkeys?db=1").assert_is(403, "NOPERM");
    run(&node, &["ACL SETUSER ada +cache|flush db=0"]);
    ada.post("/api/flush", r#"{"cache":"pages"}"#).assert_is(403, "NOPERM");
    run(&node, &["ACL DELUSER ada"]);
    ada.get("/metrics").assert_is(401, "wrong user");
}

#[test]
fn pages_of_other_origins_can_neither_read_nor_act() {
    let (node, http) = node(&["--cache", "pages", "db=1"]);
    for name in
        ["evil.example", "evil.example:80", "localhost.evil.example", "127.0.0.1.evil.example", "evil"]
    {
        assert_refused(&http.with("Host", name), 403, "admin-hosts");
    }
    assert_refused(&http.with("Host", "evil.example@127.0.0.1"), 400, "Host");
    for origin in ["http://evil.example", "null", "http://127.0.0.1:1", ""] {
        assert_refused(&http.with("Origin", origin), 403, "other origins");
    }
    for site in ["cross-site", "same-site"] {
        let link = http.with("Sec-Fetch-Site", site).with("Sec-Fetch-Dest", "document");
        assert_refused(&link, 403, "other origins");
        assert_eq!((link.get("/").status, link.with("Sec-Fetch-Dest", "iframe").get("/").status), (200, 403));
    }
    for kind in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data"] {
        ACTIONS.iter().for_each(|(path, body)| {
            assert_eq!(http.with("Content-Type", kind).post(path, body).status, 415)
        });
    }
    assert_eq!(http.get("/api/save").status, 405);
    let head = http.get("/").head;
    assert!(head.contains("default-src 'none'") && !head.contains("access-control"), "{head}");

    let flush = |http: &Http| http.post("/api/flush", r#"{"cache":"pages"}"#).status;
    assert_eq!(flush(&http.with("Origin", &format!("http://{}", http.addr))), 200);
    let mut client = node.connect();
    client
        .call(&["CONFIG", "SET", "admin-hosts", "*.svc cache.example ported.example:8443"])
        .expect("a reply");
    assert_eq!(flush(&http.with("Host", "ported.example:8443")), 200);
    assert!(client.line("CONFIG SET admin-hosts http://cache.example/").expect("a reply").is_error());
    for name in ["localhost:9121", "[::1]:9121", "10.1.2.3", "shoal.ns.SVC:9121", "cache.example."] {
        assert_eq!(flush(&http.with("Host", name)), 200, "{name}");
    }
    // Behind a reverse proxy that replaces the host.
    assert_eq!(flush(&http.with("Origin", "https://cache.example")), 200);
    assert_eq!(flush(&http.with("Origin", "https://other.svc")), 403);
}

#[test]
fn protected_mode_admits_only_health_checks_from_other_machines() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let address = |port| SocketAddr::from((network.node(0), port));
    let mut command = Command::new("ip");
    command.args([
        "netns",
        "exec",
        &network.space(0),
        harness::BINARY,
        "--bind",
        &network.node(0).to_string(),
    ]);
    command.args([
        "--memcached-port",
        "0",
        "--workers",
        "1",
        "--admin-port",
        "9121",
        "--user",
        "ada",
        "on",
        ">a",
        "+@all",
    ]);
    let _node = Server::other(command, Some(address(6379)), None).expect("a node starts in its namespace");
    assert_refused(&Http::at(address(9121)), 403, "protected mode");
    assert_refused(&Http::at(address(9121)).login("ada:a"), 403, "protected mode");
}

#[test]
fn the_port_follows_the_tls_settings() {
    let (authority, http) = (Authority::new("admin"), Http::at_free_port());
    let (node, _) = authority.node(&["--admin-port", &http.port()]);
    let over_tls = |certificate| {
        let name = ServerName::try_from("localhost").expect("a name");
        let session = ClientConnection::new(authority.client(certificate), name).expect("a session");
        http.exchange(StreamOwned::new(session, raw(http.addr)), "GET", "/metrics", "")
            .map(|got| got.status)
            .ok()
    };
    assert_eq!((over_tls(Some((&authority, "node"))), over_tls(None)), (Some(200), None));
    assert_eq!(http.get("/metrics").status, 200);
    run(&node, &["CONFIG SET tls-auth-clients-user CN", "ACL SETUSER node on +get"]);
    assert_eq!(over_tls(Some((&authority, "node"))), Some(403));
    run(&node, &["CONFIG SET port 0 tls-auth-clients no"]);
    assert_refused(&http, 403, "https");
    assert_eq!(over_tls(None), Some(200));
}

#[test]
fn requests_and_connections_are_bounded() {
    let (_node, http) = node(&[]);
    assert_eq!(http.post("/api/flush", &format!(r#"{{"cache":"{}"}}"#, "x".repeat(5000))).status, 413);
    let long = http.with("Cookie", &"x".repeat(40_000));
    assert!(
        long.exchange(raw(http.addr), "GET", "/health/live", "").ok().is_none_or(|got| got.status == 431)
    );
    for body in ["", "{", "[1]", r#"{"cache":1}"#, r#"{"cache":"a","all":true}"#] {
        let refusal = http.post("/api/flush", body);
        assert!([400, 422].contains(&refusal.status) && refusal.body.contains("error"), "{body}");
    }
    for query in ["db=16", "db=-1", "cursor=x", "count=1"] {
        http.get(&format!("/api/bigkeys?{query}")).assert_is(400, "error");
    }
    http.get(&format!("/api/bigkeys?cursor={}", u64::MAX)).assert_is(200, r#""cursor":0"#);

    let begin = |_| {
        let mut stream = raw(http.addr);
        stream.write_all(b"GET /health/live HT").expect("sent");
        stream
    };
    let slow: Vec<TcpStream> = (0..200).map(begin).collect();
    http.get("/health/ready").assert_is(200, "ready");
    let goes_on = |mut stream: &TcpStream| {
        stream.write_all(b"TP/1.0\r\n\r\n").is_ok() && stream.read(&mut [0; 12]).is_ok_and(|read| read > 0)
    };
    assert!(slow.iter().filter(|stream| goes_on(stream)).count() <= 128);
}

/// The slow log must not show values that the key browser keeps from the same user.
#[test]
fn the_slow_log_shows_values_only_to_those_who_may_read_them() {
    let (node, http) = node(&["--slowlog-log-slower-than", "0"]);
    for (rules, sees_key, sees_value) in [
        ("~* +@read", true, true),
        ("~*", true, false),
        ("~* +@read -@hash", true, false),
        ("~own:* +@read", false, false),
        ("%W~* +@read", false, false),
        ("~* +@read db=0", true, false),
    ] {
        run(&node, &[&format!("ACL SETUSER ops reset on >word +select +slowlog|get +cluster|each {rules}")]);
        run(&node, &["SELECT 1", "HSET card number hush", "EVAL return 0 hush", "PUBLISH news rumour"]);
        node.connect_memcached().exchange(b"set item 0 0 4\r\nhush\r\n").expect("an answer");
        let shown = http.login("ops:word").get("/api/slowlog").json().to_string();
        assert_eq!(
            ["HSET", "card", "hush", "rumour"].map(|word| shown.contains(word)),
            [true, sees_key, sees_value, false],
            "{rules}"
        );
    }
}
