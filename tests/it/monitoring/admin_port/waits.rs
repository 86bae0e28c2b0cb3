//! The times of requests: they include what clients have to wait for, and not what they ask to wait for.
//!
//! A time is compared only with a wait that the test has caused, and with what the client has measured around it.

use std::time::{Duration, Instant};

use shoal_testkit::Server;
use shoal_testkit::memcache_binary::{self, Packet};

use super::{Http, cluster, node, run};
use crate::harness::aspnet::{Site, open_port};
use crate::harness::cluster::{key_at, signal};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{eventually, text};

/// How long a test lets requests wait.
const HOLD: Duration = Duration::from_millis(200);
const PROTOCOLS: [&str; 3] = ["resp", "memcached", "state_server"];

/// The `count` or the `sum` of a protocol's histogram.
fn figure(http: &Http, name: &str, protocol: &str) -> f64 {
    http.metric(&format!("shoal_request_duration_seconds_{name}{{protocol=\"{protocol}\"}}"))
        .expect("it exists")
}

/// How many requests have taken more than half of [`HOLD`].
fn slow(http: &Http, protocol: &str) -> f64 {
    let quick = format!("shoal_request_duration_seconds_bucket{{protocol=\"{protocol}\",le=\"0.1\"}}");
    figure(http, "count", protocol) - http.metric(&quick).expect("a bucket")
}

/// Checks that a request which blocks for [`HOLD`] counts once, and without that time.
fn assert_block_is_left_out(node: &Server, http: &Http, line: &str) {
    let figures = || ["count", "sum"].map(|name| figure(http, name, "resp"));
    let (before, mut client, began) = (figures(), node.connect(), Instant::now());
    client.line(line).expect("a reply");
    let (took, after) = (began.elapsed(), figures());
    assert!(took > HOLD / 2, "{line} blocks");
    assert_eq!(after[0] - before[0], 1.0, "{line}");
    assert!(after[1] - before[1] < (took - HOLD / 2).as_secs_f64(), "{line}: {before:?} {after:?}");
}

#[test]
fn a_pause_shows_in_every_protocol() {
    let (node, http) = node(&[]);
    let port = open_port(&node);
    run(&node, &["CONFIG RESETSTAT", "CLIENT PAUSE 600000 WRITE"]);
    std::thread::scope(|scope| {
        scope.spawn(|| run(&node, &["SET a 1", "MULTI", "EVAL return(1) 0", "EXEC"]));
        scope.spawn(|| node.connect_memcached().line("set b 0 0 1 noreply\r\nx\r\nmg b v").expect("a reply"));
        scope.spawn(|| {
            let mut client = memcache_binary::Client::connect(node.memcached_addr()).expect("a connection");
            client.exchange(&Packet::request(0x01, &[0; 8], b"c", b"x").bytes()).expect("a reply")
        });
        scope.spawn(|| assert_eq!(Site::connect(port).put("session", 1, b"cart"), 200));
        eventually("all are held", || http.metric("redis_blocked_clients") == Some(4.0));
        std::thread::sleep(HOLD);
        run(&node, &["CLIENT UNPAUSE"]);
    });
    let info = text(&node.connect().line("INFO requests").expect("a reply"));
    // memcached's clients end each exchange with a no-op, and the binary one begins with another.
    for (protocol, (count, held)) in PROTOCOLS.into_iter().zip([(7, 1.0), (6, 5.0), (1, 1.0)]) {
        assert!(info.contains(&format!("requests_{protocol}:count={count},")), "{info}");
        assert!(figure(&http, "sum", protocol) >= held * HOLD.as_secs_f64(), "{info}");
        assert!(slow(&http, protocol) >= held, "{info}");
    }
}

#[test]
fn a_proxy_counts_the_wait_for_its_server_unless_that_was_asked_for() {
    let (server, of_server) = node(&[]);
    let address = server.resp_addr().to_string();
    let (proxy, http) =
        node(&["--upstream", "redis", &address, "--upstream-mode", "proxy", "--upstream-timeout", "60000"]);
    assert_block_is_left_out(&proxy, &http, "BLPOP list 0.2");
    run(&server, &["CLIENT PAUSE 600000 WRITE"]);
    let mut client = proxy.connect();
    client.send(&["SET", "a", "1"]).expect("sent");
    eventually("it is held", || of_server.metric("redis_blocked_clients") == Some(1.0));
    std::thread::sleep(HOLD);
    run(&server, &["CLIENT UNPAUSE"]);
    client.recv().expect("a reply");
    assert!(figure(&http, "sum", "resp") >= HOLD.as_secs_f64());
}

mod long {
    use super::*;

    /// A SET that waits two seconds for a failover must count with that time.
    #[test]
    fn a_failover_shows_at_the_clients_node_and_blocking_does_not() {
        let (cluster, [http, ..]) = cluster(&[LONG_LEASE]);
        let here = &cluster.nodes[0];
        let [near, far] = [0, 2].map(|at| key_at(&cluster.nodes[at], "key"));
        let mut lines = vec![format!("BLPOP {near} {far} 0.2"), "WAIT 5 200".into()];
        for key in [&near, &far] {
            run(here, &[&format!("ITEM.LOCK {{{key}}}lock 600000 CREATE")]);
            lines.push(format!("ITEM.LOCK {{{key}}}lock 1000 WAIT 200 CREATE"));
            lines.extend([format!("BLPOP {key} 0.2"), format!("XREAD BLOCK 200 STREAMS {key} 0")]);
        }
        lines.iter().for_each(|line| assert_block_is_left_out(here, &http, line));

        run(here, &["CONFIG SET latency-monitor-threshold 100", "CONFIG RESETSTAT"]);
        let mut monitor = here.connect();
        monitor.line("MONITOR").expect("a reply");
        // Without a majority, the failover cannot end before the test lets it.
        signal(&cluster.nodes[1], "STOP");
        signal(&cluster.nodes[2], "KILL");
        cluster.await_that("its lease has ended", || http.get("/health/ready").status != 200);
        let mut shared = here.connect();
        shared.send(&["GET", &far]).expect("sent");
        std::thread::scope(|scope| {
            // A request for a lock may block, but this one does not ask to.
            for line in [format!("SET {far} 1"), format!("ITEM.LOCK {near} 600000 CREATE")] {
                scope.spawn(move || here.connect().line(&line));
            }
            scope.spawn(|| here.connect_memcached().line(&format!("get {far}")));
            let lines = std::iter::repeat_with(|| text(&monitor.recv().expect("a line")));
            lines.filter(|line| line.contains("key")).take(4).for_each(drop);
            // These lie unread behind the request that waits.
            (0..20).for_each(|_| shared.send(&["PING"]).expect("sent"));
            std::thread::sleep(HOLD);
            signal(&cluster.nodes[1], "CONT");
        });
        // On a starved machine, the clients give up before the node answers.
        cluster.await_that("all count as slow", || {
            slow(&http, "resp") >= 23.0 && slow(&http, "memcached") >= 1.0
        });
        assert!(!here.connect().line("LATENCY HISTORY reply-wait").expect("a reply").items().is_empty());
    }
}
