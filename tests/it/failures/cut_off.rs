//! A node that is cut off from its cluster lets its clients go. Here its peers are stopped, which looks the same to it.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal::cache::Error;
use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use crate::harness::asking::says;
use crate::harness::aspnet::{self, Site};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{eventually, eventually_within, raw};

const PATIENCE: Duration = Duration::from_secs(40);
/// The opcodes of memcached's binary protocol.
const GET: u8 = 0x00;
const VERSION: u8 = 0x0b;

/// All that the node sends for `request`, up to the end of the connection.
fn last_words(addr: SocketAddr, request: &[u8]) -> String {
    let (mut stream, mut words) = (raw(addr), Vec::new());
    stream.set_read_timeout(Some(PATIENCE)).expect("a TCP socket");
    stream.write_all(request).expect("sent");
    let ended = stream.read_to_end(&mut words);
    let words = String::from_utf8_lossy(&words).into_owned();
    assert!(ended.is_ok(), "{} stays open after {words:?}", request.escape_ascii());
    words
}

/// A connection that has sent these `lines`, and has a reply to each.
fn after(node: &Server, lines: &[&str]) -> Client {
    let mut client = node.connect();
    for line in lines {
        assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    }
    client
}

/// Connections that wait for messages.
fn listeners(node: &Server) -> [Client; 3] {
    [&["SUBSCRIBE news"][..], &["HELLO 3", "PSUBSCRIBE n*"], &["HELLO 3", "CLIENT TRACKING ON", "GET cached"]]
        .map(|lines| after(node, lines))
}

/// Connections that are blocked on a key of the first node, on one of the second, and on both.
fn blocked(cluster: &Cluster) -> [Client; 3] {
    let [here, there] = [0, 1].map(|at| key_at(&cluster.nodes[at], "queue"));
    let clients = [here.clone(), there.clone(), format!("{here}x {there}x {here} {there}")].map(|keys| {
        let mut client = cluster.nodes[0].connect();
        client.send_raw(format!("BLPOP {keys} 0\r\n").as_bytes()).expect("sent");
        client
    });
    eventually("all are blocked", || {
        says(&mut cluster.nodes[0].connect(), "INFO clients").contains("blocked_clients:3")
    });
    clients
}

fn assert_is_let_go(mut client: Client) {
    loop {
        match client.recv_within(PATIENCE) {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the connection stays open"),
            Err(_) => return,
        }
    }
}

mod long {
    use super::*;

    /// Such a node must neither keep its clients for ever, nor pass the health checks of load balancers.
    #[test]
    fn clients_of_all_kinds_are_let_go_and_administrators_are_not() {
        let (sentinel_port, admin_port) = (free_port().expect("a port"), free_port().expect("a port"));
        let cluster = Cluster::start(3);
        let node = &cluster.nodes[0];
        let (resp, memcached) = (node.resp_addr(), node.memcached_addr());
        let ports = format!("CONFIG SET sentinel-port {sentinel_port} admin-port {admin_port}");
        let mut admin = after(node, &[&ports, "CONFIG SET admin-without-password all"]);
        let [sentinel, http] = [sentinel_port, admin_port].map(|port| SocketAddr::new(resp.ip(), port));
        let mut site = Site::connect(aspnet::open_port(node));
        site.0.get_ref().set_read_timeout(Some(PATIENCE)).expect("a TCP socket");
        let (listeners, blocked) = (listeners(node), blocked(&cluster));
        let [here, there] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));

        cluster.nodes[1..].iter().for_each(|peer| signal(peer, "STOP"));
        eventually("the lease ends", || says(&mut admin, "CLUSTER STATUS").contains("NO LEASE"));
        std::thread::scope(|scope| {
            for (addr, request) in [
                (resp, format!("GET {here}\r\n")),
                (resp, format!("HELLO 3\r\nSET {there} 1\r\nGET {here}\r\n")),
                (resp, format!("MGET {here} {there}\r\n")),
                (resp, format!("MULTI\r\nINCR {here}\r\nINCR {there}\r\nEXEC\r\n")),
                (resp, format!("EVAL \"return redis.call('GET', KEYS[1])\" 1 {here}\r\n")),
                (resp, format!("BLPOP {here} 0\r\n")),
                (memcached, format!("get {here}\r\n")),
                (memcached, format!("ms {here} 1\r\nx\r\n")),
            ] {
                scope.spawn(move || {
                    let words = last_words(addr, request.as_bytes());
                    assert!(
                        words.contains("CLUSTERDOWN ") || words.contains("UNKNOWN "),
                        "{request}: {words}"
                    );
                });
            }
            scope.spawn(|| last_words(memcached, &Packet::request(GET, b"", here.as_bytes(), b"").bytes()));
            scope.spawn(|| {
                assert_eq!(site.request("GET session").status, 400);
                assert_eq!(site.0.read(&mut [0]).expect("the end"), 0);
            });
            for client in listeners.into_iter().chain(blocked) {
                scope.spawn(|| assert_is_let_go(client));
            }
        });

        for addr in [resp, sentinel] {
            assert!(last_words(addr, b"PING\r\n").starts_with("-CLUSTERDOWN "));
        }
        assert!(last_words(memcached, b"version\r\n").starts_with("SERVER_ERROR CLUSTERDOWN "));
        let binary = memcache_binary::Client::connect(memcached).expect("it listens");
        let replies = binary.last_words(&Packet::request(VERSION, b"", b"", b"").bytes()).expect("the end");
        assert_eq!(Vec::from_iter(replies.iter().map(|reply| reply.status)), [0x86]);
        // No other node can learn of it, so it is not confirmed.
        assert!(!last_words(resp, b"SUBSCRIBE again\r\n").contains("subscribe"));

        for line in [
            "CLUSTER STATUS",
            "CLUSTER NODES",
            "INFO",
            "CONFIG GET port",
            "CONFIG SET loglevel notice",
            "ROLE",
        ] {
            assert!(!admin.line(line).expect("it stays open").is_error(), "{line}");
        }
        assert!(admin.line("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").expect("a reply").items().is_empty());
        for (path, status) in [("health/ready", "503"), ("metrics", "200"), ("api/cluster", "200")] {
            let request = format!("GET /{path} HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n");
            assert_eq!(&last_words(http, request.as_bytes())[9..12], status, "{path}");
        }

        cluster.nodes[1..].iter().for_each(|peer| signal(peer, "CONT"));
        eventually_within(PATIENCE, "it serves again", || says(&mut node.connect(), "PING") == "+PONG");
        assert_eq!(says(&mut admin, &format!("SET {here} again")), "+OK");
    }

    #[test]
    fn a_short_loss_of_the_lease_closes_nothing() {
        let cluster = Cluster::start_with(3, &["--cluster-lease-time", "2000"]);
        let node = &cluster.nodes[0];
        let (listeners, blocked, mut client) = (listeners(node), blocked(&cluster), node.connect());
        cluster.nodes[1..].iter().for_each(|peer| signal(peer, "STOP"));
        let began = Instant::now();
        while !says(&mut client, "CLUSTER STATUS").contains("NO LEASE") {
            assert_eq!(says(&mut client, "PING"), "+PONG");
            assert!(began.elapsed() < PATIENCE, "the lease does not end");
            std::thread::sleep(Duration::from_millis(20));
        }
        client.send(&["SET", "key", "value"]).expect("sent");
        assert!(client.recv_within(Duration::from_secs(1)).expect("it stays open").is_none());
        cluster.nodes[1..].iter().for_each(|peer| signal(peer, "CONT"));
        assert_eq!(client.recv().expect("a reply").to_string(), "+OK");
        assert_eq!(says(&mut client, "PING"), "+PONG");
        for mut client in listeners.into_iter().chain(blocked) {
            while let Some(reply) = client.recv_within(Duration::from_millis(20)).expect("it stays open") {
                assert!(!reply.is_error(), "{reply}");
            }
        }
    }

    /// A program has no other node to turn to.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_typed_api_fails_meanwhile_and_recovers_by_itself() {
        let cluster = Cluster::start_with(2, &["--cache", "shop db=1", "--notify-keyspace-events", "KA"]);
        let (dir, mut config) = (TempDir::new().expect("a directory"), shoal::config::Config::default());
        let [port, link] = [(); 2].map(|()| free_port().expect("a port").to_string());
        let (seed, path) = (cluster.nodes[0].resp_addr().to_string(), dir.to_string_lossy());
        let ports =
            [("port", &*port), ("cluster-port", &link), ("memcached-port", "0"), ("bind", "127.0.0.1")];
        for (name, value) in ports.into_iter().chain([("workers", "1"), ("dir", &path), ("join", &seed)]) {
            config.set(name, value).expect("a directive");
        }
        let node = shoal::Node::start(config).expect("it starts");
        cluster.settle(3);
        let shop = node.cache("shop");
        shop.set("price", &1).await.expect("it is stored");
        let mut events = shop.events("news").await.expect("a subscription");

        cluster.nodes.iter().for_each(|peer| signal(peer, "STOP"));
        let says_pong =
            || says(&mut Client::connect(node.addresses()[0]).expect("it listens"), "PING") == "+PONG";
        eventually_within(PATIENCE, "it is cut off", || !says_pong());
        assert!(matches!(shop.get::<u32>("price").await, Err(Error::Unavailable(_))));
        cluster.nodes.iter().for_each(|peer| signal(peer, "CONT"));

        assert_eq!(shop.get::<u32>("price").await.expect("it is served"), Some(1));
        let heard = async {
            loop {
                shop.set("news", &1).await.expect("it is stored");
                if events.next().await.expect("an event") != shoal::cache::Event::Missed {
                    return;
                }
            }
        };
        tokio::time::timeout(PATIENCE, heard).await.expect("events go on");
    }

    /// The other clients have timed out and written elsewhere, so their old requests must not run when the node wakes.
    #[test]
    fn after_a_freeze_only_the_requests_of_clients_that_still_wait_are_run() {
        let cluster = Cluster::start(3);
        let frozen = &cluster.nodes[2];
        let [mut patient, mut early] = [frozen.connect(), frozen.connect()];
        assert_eq!(says(&mut patient, "PING"), says(&mut early, "PING"));
        signal(frozen, "STOP");
        patient.send(&["INCR", "awaited"]).unwrap();
        for mut impatient in [early, frozen.connect()] {
            impatient.send(&["MSET", "a", "late", "b", "late", "c", "late"]).unwrap();
        }
        assert!(patient.recv_within(Duration::from_secs(5)).unwrap().is_none());
        signal(frozen, "CONT");
        assert_eq!(patient.recv().unwrap().int(), Some(1));
        cluster.settle(3);
        assert_eq!(patient.line("EXISTS a b c").unwrap().int(), Some(0));
    }
}
