//! Regions of prefixes, which the cluster makes and dissolves by itself.

use super::{home_of, regions};
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;

const ADD: &str = "local id = redis.call('incr', KEYS[1]) redis.call('hset', ARGV[1] .. id, 'data', ARGV[2]) \
                   redis.call('hget', KEYS[3], 'paused') return redis.call('lpush', KEYS[2], id)";

/// A cluster whose first two databases are too large to stay together.
fn start(size: usize, directives: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(
        size,
        &[&["--region-auto", "yes", "--region-max-size", "1mb"], directives].concat(),
    );
    let fill = ["SETRANGE large 600000 x", "SELECT 1", "SETRANGE large 600000 x"];
    assert_eq!(pipeline(&mut cluster.nodes[0].connect(), fill), [":600001", "+OK", ":600001"]);
    cluster
}

/// Adds `count` jobs to the queue with this `prefix`, as BullMQ does.
fn add_jobs(client: &mut Client, prefix: &str, count: usize, data: &str) {
    let line = format!("EVAL \"{ADD}\" 3 {prefix}id {prefix}wait {prefix}meta {prefix} {data}");
    let replies = pipeline(client, std::iter::repeat_n(line, count));
    assert!(replies.iter().all(|reply| reply.starts_with(':')), "{replies:?}");
}

fn await_region(cluster: &Cluster, prefix: &str) {
    let is_ready = || regions(&cluster.nodes[0]).get(prefix).is_some_and(|region| region["state"] == "ready");
    cluster.await_that(&format!("{prefix} does not become a region"), is_ready);
}

mod long {
    use super::*;

    #[test]
    fn each_queue_gets_a_region_at_the_node_of_its_clients_until_it_is_too_large() {
        let cluster = start(3, &[]);
        for (at, prefix) in [(1, "bull:mail:"), (2, "bull:video:")] {
            add_jobs(&mut cluster.nodes[at].connect(), prefix, 600, "x");
            await_region(&cluster, prefix);
            assert_eq!(
                (home_of(&cluster, prefix), &*regions(&cluster.nodes[0])[prefix]["made"]),
                (at, "automatically")
            );
        }
        // After one more pipeline, its scripts are no distributed transactions, which count as no requests of the region.
        let mut client = cluster.nodes[1].connect();
        add_jobs(&mut client, "bull:mail:", 10, "x");
        add_jobs(&mut client, "bull:mail:", 90, "x");
        assert!(regions(&cluster.nodes[0])["bull:mail:"]["requests"].parse::<u64>().unwrap() >= 90);

        add_jobs(&mut client, "bull:mail:", 200, &"x".repeat(10_000));
        cluster.await_that("it is not dissolved", || !regions(&cluster.nodes[0]).contains_key("bull:mail:"));
        assert_eq!(pipeline(&mut client, ["LLEN bull:mail:wait", "DBSIZE"]), [":900", ":1505"]);
        assert_eq!(says(&mut client, "CONFIG SET region-auto no"), "+OK");
        cluster.await_that("the other one is not dissolved", || regions(&cluster.nodes[0]).is_empty());
    }

    #[test]
    fn a_region_includes_the_namespace_that_a_script_declares() {
        const CALL: &str = "EVAL \"redis.call('incr', KEYS[1] .. ':id') return redis.call('incr', KEYS[1] .. ':sent')\" 1 jobs";
        let cluster = start(3, &[]);
        let mut client = cluster.nodes[0].connect();
        pipeline(&mut client, [CALL; 600]);
        await_region(&cluster, "jobs");
        cluster.await_that("its calls are no distributed transactions", || {
            let before = info(&mut client, "shoal_transactions_locked");
            (0..20).for_each(|_| assert!(says(&mut client, CALL).starts_with(':')));
            info(&mut client, "shoal_transactions_locked") == before
        });
    }

    #[test]
    fn a_cache_stays_spread_although_transactions_use_its_keys_together() {
        let cluster = start(3, &[]);
        let mut client = cluster.nodes[0].connect();
        let indexed = |i| {
            ["MULTI".into(), format!("SET indexed:{i} x"), format!("SADD indexed:all {i}"), "EXEC".into()]
        };
        pipeline(&mut client, (0..600).flat_map(indexed));
        pipeline(&mut client, (0..600).map(|i| format!("MSET pairs:{i} x pairs:{i}:age 1")));
        pipeline(&mut client, (0..2000).map(|i| format!("SET counted:{i} x")));
        pipeline(&mut client, (0..600).map(|i| format!("MSET counted:hits {i} counted:misses {i}")));
        // Its trial begins after those of the others.
        add_jobs(&mut client, "bull:mail:", 600, "x");
        await_region(&cluster, "bull:mail:");
        assert_eq!(Vec::from_iter(regions(&cluster.nodes[0]).into_keys()), ["bull:mail:"]);
    }

    #[test]
    fn a_region_that_turns_out_to_be_a_cache_is_dissolved() {
        let cluster = start(3, &[]);
        let mut client = cluster.nodes[0].connect();
        add_jobs(&mut client, "app:", 600, "x");
        await_region(&cluster, "app:");
        cluster.await_that("it stays", || {
            pipeline(&mut client, (0..3000).map(|i| format!("GET app:page:{i}")));
            regions(&cluster.nodes[0]).is_empty()
        });
        assert_eq!(says(&mut client, "LLEN app:wait"), ":600");
    }

    /// A region that comes or goes makes a scan begin again, so a long one might otherwise never end.
    #[test]
    fn regions_wait_for_a_scan_that_has_had_to_begin_again() {
        let cluster = start(2, &[]);
        let (mut client, mut other) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
        let scan = |client: &mut Client, cursor: &str| {
            text(&client.line(&format!("SCAN {cursor} COUNT 1")).expect("a reply").items()[0])
        };
        pipeline(&mut client, (0..300).map(|i| format!("SET key:{i} x")));
        let outdated = scan(&mut client, "0");
        says(&mut other, "SELECT 1");
        for (client, prefix) in [(&mut client, "scanned:"), (&mut other, "other:")] {
            add_jobs(client, prefix, 600, "x");
            await_region(&cluster, prefix);
        }
        let cursor = scan(&mut client, &outdated);
        assert_eq!(says(&mut client, "CONFIG SET region-max-size 1"), "+OK");
        cluster.await_that("the region of the other database stays", || {
            scan(&mut client, &cursor);
            !regions(&cluster.nodes[0]).contains_key("other:")
        });
        assert_eq!(regions(&cluster.nodes[0])["scanned:"]["state"], "ready");
        cluster.await_that("it stays after the scan", || regions(&cluster.nodes[0]).is_empty());
    }

    #[test]
    fn regions_come_and_go_in_a_cluster_that_keeps_its_data() {
        let cluster = start(2, &["--save", "900 1"]);
        let mut client = cluster.nodes[0].connect();
        add_jobs(&mut client, "jobs:", 100, "x");
        assert_eq!(says(&mut client, "SAVE"), "+OK");
        add_jobs(&mut client, "jobs:", 600, "x");
        await_region(&cluster, "jobs:");
        assert_eq!(says(&mut client, "CONFIG SET region-max-size 1"), "+OK");
        cluster.await_that("it is not dissolved", || regions(&cluster.nodes[0]).is_empty());
    }
}
