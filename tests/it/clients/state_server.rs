//! ASP.NET's State Server: what it answers, and whom it admits. `state_server/faults.rs` has failures and restarts.

mod faults;

use crate::harness::asking::says;
use crate::harness::aspnet::{PREFIX, Site, open_port};
use crate::harness::cluster::Cluster;
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{self, eventually, node};
use shoal_testkit::network::Network;
use shoal_testkit::server::free_port;
use std::io::Write;

/// A session as the protocol describes it.
#[derive(Clone)]
struct Session {
    body: Vec<u8>,
    timeout: i64,
    cookie: i64,
    is_locked: bool,
    is_uninitialized: bool,
}

/// A status, `ActionFlags`, `LockCookie`, `Timeout` and a body.
type Expected = (u16, [Option<i64>; 3], Vec<u8>);

/// Draws a request for the session `id`, applies it to the model, and returns its line, its body and its reply.
fn draw(rng: &mut fastrand::Rng, id: usize, slot: &mut Option<Session>) -> (String, Vec<u8>, Expected) {
    let cookie = slot.as_ref().filter(|_| rng.u8(..4) > 0).map_or(rng.i64(0..4), |old| old.cookie);
    let (kind, timeout) = (
        ["read", "acquire", "acquire", "release", "put", "put", "reserve", "delete", "head"][rng.usize(..9)],
        [20, 20, 30][rng.usize(..3)],
    );
    let stores = matches!(kind, "put" | "reserve");
    let body = vec![rng.u8(..); if stores { [0, 1, 30, 5000][rng.usize(..4)] } else { 0 }];
    let line = match kind {
        "read" => format!("GET {id}"),
        "acquire" => format!("GET {id} Exclusive:acquire"),
        "release" => format!("GET {id} Exclusive:release LockCookie:{cookie}"),
        "delete" => format!("DELETE {id} LockCookie:{cookie}"),
        "head" => format!("HEAD {id}"),
        _ => format!(
            "PUT {id} Timeout:{timeout} ExtraFlags:{} LockCookie:{cookie}",
            u8::from(kind == "reserve")
        ),
    };
    let new = Session {
        body: body.clone(),
        timeout,
        cookie: 1,
        is_locked: false,
        is_uninitialized: kind == "reserve",
    };
    let mut expected = (200, [None; 3], Vec::new());
    match (kind, slot.as_mut()) {
        (_, None) if stores => *slot = Some(new),
        (_, None) => expected.0 = 404,
        ("head" | "reserve", _) => {}
        (_, Some(old)) if old.is_locked && (cookie != old.cookie || matches!(kind, "read" | "acquire")) => {
            expected = (423, [None, Some(old.cookie), None], Vec::new());
        }
        ("release", Some(old)) => old.is_locked = false,
        ("delete", _) => *slot = None,
        ("put", Some(old)) if old.timeout == timeout => (old.body, old.is_locked) = (new.body, false),
        ("put", _) => *slot = Some(Session { cookie, ..new }),
        (_, Some(old)) => {
            old.is_locked = kind == "acquire";
            old.cookie += i64::from(old.is_locked);
            let flags = std::mem::take(&mut old.is_uninitialized).then_some(1);
            expected =
                (200, [flags, old.is_locked.then_some(old.cookie), Some(old.timeout)], old.body.clone());
        }
    }
    (line, body, expected)
}

/// Deals so many random requests among `sites`, and compares their replies with those of the `model`.
fn play(seed: u64, requests: usize, sites: &mut [Site], model: &mut [Option<Session>]) {
    let mut rng = fastrand::Rng::with_seed(seed);
    for step in 0..requests {
        let id = rng.usize(..model.len());
        let (line, body, expected) = draw(&mut rng, id, &mut model[id]);
        let answer = sites[rng.usize(..sites.len())].try_request(&line, &body).expect("a reply");
        let headers = ["ActionFlags", "LockCookie", "Timeout"].map(|name| answer.number(name));
        assert_eq!((answer.status, headers, answer.body), expected, "seed {seed}, step {step}: {line}");
    }
}

#[test]
fn three_nodes_answer_as_the_model_whatever_the_rules_of_the_cache() {
    let cache = "c db=0 ttl=14d sliding=yes tombstone=1h stale=1h";
    let cluster = Cluster::start_with(3, &["--cache", cache, "--redirect", "moved", MODERATE_LEASE]);
    let mut sites: Vec<Site> = cluster.nodes.iter().map(|node| Site::connect(open_port(node))).collect();
    play(1, 1500, &mut sites, &mut vec![None; 12]);
}

#[test]
fn an_administrator_sees_sessions_and_breaks_their_locks() {
    let port = free_port().expect("a port");
    let cache = format!("web db=3 ttl=14d sliding=yes tombstone=1h stale=1h state-server-port={port}");
    let node = node(&["--cache", &cache, "--requirepass", "secret"]);
    eventually("it listens", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    let (mut site, mut admin, key) =
        (Site::connect(([127, 0, 0, 1], port).into()), node.connect(), format!("{PREFIX}ann"));
    let mut say = |line: &str| admin.line(&line.replace('#', &key)).expect("a reply");
    ["AUTH secret", "SELECT 3"].into_iter().for_each(|line| drop(say(line)));
    assert_eq!(site.put("ann", 0, b"cart"), 200);
    assert_eq!(say("GET #").text(), Some(&b"cart"[..]));
    // Each request renews the session's own timeout, also one that is refused.
    for (line, status) in
        [("GET ann", 200), ("GET ann Exclusive:acquire", 200), ("GET ann", 423), ("HEAD ann", 200)]
    {
        say("EXPIRE # 100");
        assert_eq!(site.request(line).status, status, "{line}");
        assert!((Some(1100)..=Some(1200)).contains(&say("TTL #").int()), "{line}");
    }
    let locks = say("ITEM.LOCKS");
    assert_eq!(
        (harness::text(&locks.items()[0].items()[0]), &locks.items()[0].items()[4]),
        (key.clone(), &say("PEXPIRETIME #"))
    );
    let tags = say("TAG.GET #");
    assert_eq!((say("TAG.SET # ann").int(), say("TAG.GET #")), (None, tags));
    assert_eq!(say("ITEM.BREAK #").int(), Some(1));
    assert_eq!(site.request("GET ann Exclusive:acquire").number("LockCookie"), Some(3));
    assert_eq!([site.put("ann", 2, b"late"), site.put("ann", 3, b"more")], [423, 200]);
    say("DEL #");
    assert_eq!(
        [site.request("GET ann").status, site.put("ann", 0, b"again"), site.request("GET ann").status],
        [404, 200, 200]
    );
    say("PEXPIRE # 1");
    eventually("it expires", || say("EXISTS #").int() == Some(0));
    assert_eq!([site.request("GET ann").status, site.request("GET ann").status], [404; 2]);
    // Other keys of the cache are out of its reach.
    say("SET token secret");
    site.0.get_mut().write_all(b"GET token HTTP/1.1\r\n\r\n").expect("sent");
    assert_eq!(site.answer().expect("a reply").status, 404);
    assert!(say("CLIENT KILL NAME state-server").int() > Some(0));
    assert!(site.answer().is_err());
}

#[test]
fn bad_and_broken_requests_change_nothing() {
    let node = node(&["--proto-max-bulk-len", "10mb"]);
    let (addr, large) = (open_port(&node), vec![7; 10 << 20]);
    let mut site = Site::connect(addr);
    assert_eq!(site.put("ann", 0, &large), 200);
    for line in ["POST ann", "PUT ann Timeout:soon", "PUT ann Origin:null", "GET ann Exclusive:release"] {
        assert_eq!(
            site.try_request(line, b"DELETE ann HTTP/1.1\r\n\r\n").expect("a reply").status,
            400,
            "{line}"
        );
    }
    for line in
        ["PUT ann Content-Length:10485761", "PUT ann nonsense", &format!("GET {}", "a".repeat(100_000))]
    {
        let mut site = Site::connect(addr);
        assert_eq!(site.request(line).status, 400, "{line:.40}");
        assert!(site.answer().is_err(), "{line:.40}");
    }
    harness::raw(addr).write_all(b"PUT half HTTP/1.1\r\nContent-Length:10\r\n\r\n12345").expect("sent");
    assert!(site.request("GET ann").body == large);
    let mut admin = node.connect();
    eventually("the others have gone", || {
        crate::commands::keyspace::info(&mut admin, "connected_clients") == 2
    });
    assert_eq!(admin.line("DBSIZE").expect("a reply").int(), Some(1));
    let log = std::fs::read_to_string(node.dir().join("log")).expect("its log");
    assert!(log.contains("its verb is not GET"), "{log}");
}

#[test]
fn other_machines_need_the_list_unless_the_node_is_open_to_all() {
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let node = harness::network::start(&network, 0, None);
    let (addr, mut admin) = (open_port(&node), node.connect());
    let own = harness::raw(addr).local_addr().expect("its address").ip();
    for (setting, is_admitted) in [
        ("protected-mode no".into(), true),
        ("protected-mode yes".into(), false),
        ("requirepass secret".into(), false),
        ("protected-mode no".into(), false),
        ("state-server-allow 192.0.2.0/24".into(), false),
        (format!("protected-mode yes state-server-allow \"192.0.2.0/24 {own}/31\""), true),
        ("maxclients 1".into(), false),
    ] {
        assert!(says(&mut admin, &format!("CONFIG SET {setting}")).contains("OK"), "{setting}");
        assert_eq!(Site::connect(addr).try_request("GET ann", b"").is_ok(), is_admitted, "{setting}");
    }
}

#[test]
fn a_page_that_has_given_up_takes_no_lock_and_open_connections_follow_the_settings() {
    let node = node(&[]);
    let (addr, mut admin) = (open_port(&node), node.connect());
    let mut sites = [(); 2].map(|()| Site::connect(addr));
    assert_eq!(sites.each_mut().map(|site| site.put("ann", 0, b"cart")), [200; 2]);
    says(&mut admin, "CLIENT PAUSE 100000 WRITE");
    let mut impatient = Site::connect(addr);
    impatient.0.get_ref().set_read_timeout(Some(std::time::Duration::from_millis(1))).expect("a socket");
    assert!(impatient.try_request("GET ann Exclusive:acquire", b"").is_err());
    eventually("it has arrived", || crate::commands::keyspace::info(&mut admin, "connected_clients") == 4);
    drop(impatient);
    eventually("it has gone", || crate::commands::keyspace::info(&mut admin, "connected_clients") == 3);
    says(&mut admin, "CLIENT UNPAUSE");
    assert_eq!(sites[0].request("GET ann").status, 200);
    for (site, settings) in
        sites.iter_mut().zip(["state-server-allow 192.0.2.1", "state-server-allow '' state-server-port 0"])
    {
        assert_eq!(says(&mut admin, &format!("CONFIG SET {settings}")), "+OK");
        assert_eq!(site.request("GET ann").status, 400, "{settings}");
    }
}
