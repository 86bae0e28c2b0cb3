//! The State Server, proxy mode, warm mode and distant nodes through a gateway, each with a failover in the middle.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use shoal_testkit::Server;

use super::{converse, gateway, next};
use crate::harness::asking::says;
use crate::harness::aspnet::{Site, open_port};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::slow_way::{Speed, distant};
use crate::migration::warm::{await_sync, redis};

const CALM: [&str; 3] = [MODERATE_LEASE, "--upstream-timeout", "8000"];

/// Runs `step` with rising numbers, before, while and after the first node fails over. Returns how often it has run.
fn across_failover(cluster: &mut Cluster, mut step: impl FnMut(u64) + Send) -> u64 {
    const STEPS: u64 = 20;
    let (done, is_killed) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let steps = scope.spawn(|| {
            let mut left = STEPS;
            while left > 0 {
                left -= u64::from(is_killed.load(SeqCst));
                step(done.fetch_add(1, SeqCst));
            }
        });
        // Each step has a timeout.
        while done.load(SeqCst) < STEPS && !steps.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        signal(&cluster.nodes[0], "KILL");
        is_killed.store(true, SeqCst);
    });
    cluster.nodes.remove(0);
    done.into_inner()
}

/// A cluster whose database 1 is a cache with these `settings` before the server `old`, and a gateway.
fn in_front_of(old: &Server, settings: &str) -> (Cluster, Server) {
    let cluster = Cluster::start_with(3, &CALM);
    let gateway = gateway(&cluster, &[]);
    let create = format!("CACHE SET pages db=1 upstream=redis,{} upstream-db=0 {settings}", old.resp_addr());
    assert_eq!(says(&mut gateway.connect(), &create), "+OK");
    (cluster, gateway)
}

mod long {
    use super::*;

    #[test]
    fn a_cache_in_proxy_mode_has_its_keys_upstream() {
        let old = redis();
        let (mut cluster, gateway) = in_front_of(&old, "upstream-mode=proxy");
        let (own, mut client) = (key_at(&cluster.nodes[0], "own"), gateway.connect());
        let steps = across_failover(&mut cluster, |step| {
            let (incr, sum) = (format!("INCR {own}"), format!(":{}", step + 1));
            converse(
                &mut client,
                &[("SELECT 1", "+OK"), ("INCR sum", &sum), ("SELECT 0", "+OK"), (&incr, &sum)],
            );
        });
        converse(&mut old.connect(), &[("GET sum", &format!("\"{steps}\"")), ("DBSIZE", ":1")]);
    }

    #[test]
    fn a_cache_in_warm_mode_fetches_misses_and_copies_writes() {
        let old = redis();
        let (mut cluster, gateway) = in_front_of(&old, "upstream-mode=warm upstream-writes=copy");
        let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "sum")));
        let (mut client, mut theirs) = (gateway.connect(), old.connect());
        keys.iter().for_each(|key| assert_eq!(says(&mut theirs, &format!("SET {key} 100")), "+OK"));
        assert_eq!(says(&mut client, "SELECT 1"), "+OK");
        let steps = across_failover(&mut cluster, |step| {
            // The tag puts each new key at the node that fails.
            let missing = format!("{{{}}}{step}", keys[0]);
            assert_eq!(says(&mut theirs, &format!("SET {missing} old")), "+OK");
            assert_eq!(says(&mut client, &format!("GET {missing}")), "\"old\"");
            for key in &keys {
                assert_eq!(says(&mut client, &format!("INCR {key}")), format!(":{}", 101 + step));
            }
        });
        await_sync(&cluster.nodes);
        for key in &keys {
            assert_eq!(says(&mut theirs, &format!("GET {key}")), format!("\"{}\"", 100 + steps));
        }
    }

    #[test]
    fn sessions_of_the_state_server_keep_their_counts_and_locks() {
        const SESSIONS: u64 = 20;
        let mut cluster = Cluster::start_with(3, &CALM);
        let gateway = gateway(&cluster, &[]);
        let mut site = Site::connect(open_port(&gateway));
        for n in 0..SESSIONS {
            assert_eq!(
                [site.put(&format!("sum{n}"), 0, b"0"), site.put(&format!("held{n}"), 0, b"x")],
                [200; 2]
            );
            assert_eq!(site.request(&format!("GET held{n} Exclusive:acquire")).status, 200);
        }
        // An acquire that ran twice would find its own lock.
        across_failover(&mut cluster, |step| {
            assert_eq!(site.count(&format!("sum{}", step % SESSIONS)), Some(step / SESSIONS + 1));
        });
        assert!((0..SESSIONS).all(|n| site.request(&format!("GET held{n}")).status == 423));
    }

    /// A round trip takes longer here than a gateway waits at first before it asks another node for its lease.
    #[test]
    fn transactions_and_messages_reach_distant_nodes() {
        let speed = Speed::new(Duration::ZERO);
        let mut cluster = distant(&[(); 3].map(|()| speed.clone()), &CALM);
        let [a, b] = [0, 1].map(|node| key_at(&cluster.nodes[node], "sum"));
        speed.set(Duration::from_millis(30), Duration::ZERO);
        let gateway = gateway(&cluster, &[]);
        let (mut client, mut subscriber) = (gateway.connect(), gateway.connect());
        assert_eq!(says(&mut subscriber, "SUBSCRIBE news"), "[\"subscribe\" \"news\" :1]");
        across_failover(&mut cluster, |step| {
            assert_eq!(says(&mut client, "MULTI"), "+OK");
            for line in [format!("INCR {a}"), format!("INCR {b}"), format!("PUBLISH news {step}")] {
                assert_eq!(says(&mut client, &line), "+QUEUED");
            }
            assert_eq!(says(&mut client, "EXEC"), format!("[:{0} :{0} :1]", step + 1));
            assert_eq!(next(&mut subscriber), format!("[\"message\" \"news\" \"{step}\"]"));
        });
    }
}
