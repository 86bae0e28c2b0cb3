//! Small databases stay on one node by themselves, and are spread again in time.

use super::{home_of, keys_served, regions};
use crate::cluster::gateways;
use crate::commands::keyspace::info;
use crate::harness::asking::says;
use crate::harness::cluster::{
    Cluster, assert_no_errors, assert_nothing_lost, open_cluster_client_port, signal, write_through_all,
};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::harness::node;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

/// These keys share no prefix.
const JOB: [&str; 6] = [
    "MULTI",
    "SADD queues mail",
    "LPUSH queue:mail job",
    "LTRIM queue:mail 0 9",
    "INCR stat:processed",
    "EXEC",
];

fn start(directives: &[&str]) -> Cluster {
    Cluster::start_with(3, &[&["--region-auto", "yes", "--workers", "1"], directives].concat())
}

fn gateway_of(cluster: &Cluster) -> Server {
    gateway_at(cluster, &cluster.nodes[0])
}

fn gateway_at(cluster: &Cluster, seed: &Server) -> Server {
    let gateway = gateways::gateway_of(&seed.resp_addr().to_string(), &["--workers", "2"]);
    cluster.await_that("the gateway does not serve", || says(&mut gateway.connect(), "EXISTS none") == ":0");
    gateway
}

fn run<S: AsRef<str>>(client: &mut Client, lines: impl IntoIterator<Item = S>) {
    let replies = pipeline(client, lines);
    assert_eq!(replies.iter().find(|reply| reply.starts_with('-')), None);
}

/// Repeats `work` until the status has this `line`.
fn until_status(cluster: &Cluster, line: &str, mut work: impl FnMut()) {
    cluster.await_that(line, || {
        (0..100).for_each(|_| work());
        cluster.status().contains(line)
    });
}

fn gather(cluster: &Cluster, client: &mut Client) {
    until_status(cluster, "database 0 lies on node", || run(client, JOB));
}

#[test]
fn transactions_on_unrelated_keys_come_to_need_one_partition_and_outlast_its_node() {
    let cluster = start(&[MODERATE_LEASE]);
    assert!(cluster.status().contains("all databases are spread: few of their requests span partitions"));
    let gateway = gateway_of(&cluster);
    let (mut client, mut jobs) = (gateway.connect(), 0);
    until_status(&cluster, "it is small, and its requests often span partitions", || {
        run(&mut client, JOB);
        jobs += 1;
    });
    let distributed = |client: &mut Client| {
        info(client, "shoal_transactions_locked") + info(client, "shoal_transactions_ordered")
    };
    cluster.await_that("they are still distributed", || {
        let before = distributed(&mut client);
        (0..20).for_each(|_| run(&mut client, JOB));
        jobs += 20;
        distributed(&mut client) == before && regions(&cluster.nodes[0])[""]["state"] == "ready"
    });
    let home = home_of(&cluster, "");
    assert_eq!((keys_served(&cluster)[home], &*regions(&gateway)[""]["made"]), (3, "automatically"));
    signal(&cluster.nodes[home], "KILL");
    assert_eq!(says(&mut client, "GET stat:processed"), format!("\"{jobs}\""));
}

#[test]
fn a_database_that_grows_is_spread_and_neither_refuses_nor_evicts_meanwhile() {
    const PAGES: usize = 3000;
    for policy in ["noeviction", "allkeys-lru"] {
        let cluster = start(&[LONGEST_LEASE, "--maxmemory", "64mb", "--maxmemory-policy", policy]);
        let mut client = cluster.nodes[1].connect();
        gather(&cluster, &mut client);
        // Together they exceed a node's limit.
        let page = "x".repeat(23_000);
        for first in (0..PAGES).step_by(100) {
            run(&mut client, (first..first + 100).map(|number| format!("SET page:{number} {page}")));
        }
        until_status(&cluster, "database 0 is spread: it has grown beyond region-max-size", || {});
        assert_eq!(says(&mut client, "DBSIZE"), format!(":{}", PAGES + 3), "{policy}");
    }
}

#[test]
fn a_swap_with_a_spread_database_or_a_region_by_hand_spreads_it_first() {
    let cluster = start(&[LONGEST_LEASE]);
    let (mut client, mut other) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    run(&mut other, ["SELECT 1"]);
    until_status(&cluster, "database 1 lies on node", || {
        [&mut client, &mut other].into_iter().for_each(|it| run(it, JOB))
    });
    gather(&cluster, &mut client);

    assert_eq!(says(&mut other, "CLUSTER REGION ADD 1 queue:"), "+OK");
    assert!(
        cluster
            .status()
            .contains("database 1 is spread, apart from one region: it has regions that were made by hand")
    );
    assert_eq!(says(&mut other, "FLUSHDB"), "+OK");

    run(
        &mut other,
        ["SELECT 2".into()].into_iter().chain((0..300).map(|number| format!("SET key:{number} x"))),
    );
    assert_eq!(says(&mut client, "SWAPDB 0 2"), "+OK");
    assert!(cluster.status().contains("database 0 is spread: SWAPDB"), "{}", cluster.status());
    assert_eq!([&mut client, &mut other].map(|client| says(client, "DBSIZE")), [":300", ":3"]);
    assert!(keys_served(&cluster).iter().all(|keys| *keys > 50));
}

#[test]
fn warm_mode_or_a_port_for_cluster_clients_spreads_it() {
    let (cluster, old) = (start(&[LONGEST_LEASE]), node(&[]));
    let (mut client, mut other) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    run(&mut other, ["SELECT 1"]);
    until_status(&cluster, "database 1 lies on node", || {
        [&mut client, &mut other].into_iter().for_each(|it| run(it, JOB))
    });
    gather(&cluster, &mut client);

    let warm = format!("CACHE SET old db=1 upstream=redis,{} upstream-mode=warm", old.resp_addr());
    assert_eq!(says(&mut client, &warm), "+OK");
    let status = cluster.status();
    assert!(status.contains("database 1 is spread: it has been in warm mode"), "{status}");
    assert!(status.contains("database 0 lies on node"), "{status}");

    cluster.nodes.iter().for_each(|node| _ = open_cluster_client_port(node));
    until_status(&cluster, "database 0 is spread: clients at cluster-client-port", || {});
}

mod long {
    use super::*;

    #[test]
    fn a_database_that_scripts_without_keys_keep_busy_is_spread() {
        // Its node counts the scripts' own commands too, also those that a gateway hands over.
        for has_gateway in [false, true] {
            let cluster = start(&[LONGEST_LEASE]);
            gather(&cluster, &mut cluster.nodes[1].connect());
            let home = &cluster.nodes[home_of(&cluster, "")];
            let gateway = has_gateway.then(|| gateway_at(&cluster, home));
            let mut client = gateway.as_ref().unwrap_or(home).connect();
            cluster.await_that("it stays", || {
                run(&mut client, ["EVAL \"for i = 1, 3000 do redis.call('EXISTS', 'queues') end\" 0"; 100]);
                cluster.status().contains("spread: it would take more than half a core")
            });
        }
    }

    #[test]
    fn batches_of_unrelated_keys_gather_their_database_in_both_protocols() {
        let keys = || (0..10).map(|number| format!("key{number}"));
        let listed = |separator| Vec::from_iter(keys()).join(separator);
        let batches = [
            vec![format!("MSET {} x", listed(" x "))],
            vec![format!("MGET {}", listed(" "))],
            keys().map(|key| format!("GET {key}")).collect(),
            keys().map(|key| format!("INCR {key}")).collect(),
        ];
        let cluster = start(&[LONGEST_LEASE]);
        let gateway = gateway_of(&cluster);
        for (db, batch) in (1..).zip(batches) {
            let mut client = gateway.connect();
            run(&mut client, [format!("SELECT {db}")]);
            until_status(&cluster, &format!("database {db} lies on node"), || run(&mut client, &batch));
        }
        let (mut memcached, get) = (cluster.nodes[0].connect_memcached(), format!("get {}\r\n", listed(" ")));
        until_status(&cluster, "database 0 lies on node", || {
            memcached.exchange(get.as_bytes()).expect("a reply");
        });
    }

    #[test]
    fn a_large_database_stays_spread_and_the_status_says_why() {
        let cluster = start(&[LONGEST_LEASE, "--region-max-size", "1mb"]);
        let mut client = cluster.nodes[0].connect();
        run(&mut client, ["SETRANGE large 600000 x"]);
        let line = "database 0 is spread: it has more than half of region-max-size";
        until_status(&cluster, line, || run(&mut client, JOB));
        run(&mut client, ["DEL large"]);
        gather(&cluster, &mut client);
    }

    #[test]
    fn a_database_is_spread_when_other_keys_fill_its_node() {
        let cluster = start(&[LONGEST_LEASE, "--maxmemory", "64mb"]);
        let (mut client, mut other) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
        gather(&cluster, &mut client);
        run(&mut client, ["SETRANGE large 3000000 x"]);
        run(&mut other, ["SELECT 1"]);
        let mut number = 0;
        cluster.await_that("it stays", || {
            number += 10;
            pipeline(&mut other, (number..number + 10).map(|number| format!("SETRANGE {number} 60000 x")));
            says(&mut client, "LLEN queue:mail");
            cluster.status().contains("database 0 is spread: its node or a replica would be short of memory")
        });
    }

    #[test]
    fn a_database_that_keeps_its_node_busy_is_spread_while_its_writers_go_on() {
        const HEAVY: &str = "EVAL \"for i = 1, 300000 do end return redis.call('INCR', KEYS[1])\" 1 count";
        let cluster = start(&[LONGEST_LEASE]);
        let mut client = cluster.nodes[1].connect();
        let (names, writers) = write_through_all(&cluster, "writer", 500);
        gather(&cluster, &mut client);
        cluster.await_that("it stays", || {
            run(&mut client, [HEAVY; 500]);
            cluster.status().contains("database 0 is spread: it would take more than half a core")
        });
        let written = Vec::from_iter(writers.into_iter().map(|writer| writer.stop()));
        assert_no_errors(&cluster, &written);
        names
            .iter()
            .zip(&written)
            .for_each(|(name, written)| assert_nothing_lost(&mut client, name, written));
    }
}
