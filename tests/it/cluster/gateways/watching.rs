//! What administrators see at the nodes of the requests of gateways' clients.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{converse, figure, gateway, next};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, key_at, signal};
use crate::harness::{eventually_within, text};

fn name_of(gateway: &Server) -> String {
    format!("gateway@{}", gateway.resp_addr())
}

/// The sum over these `nodes` of the number that follows `prefix` in INFO.
fn total<'a>(nodes: impl IntoIterator<Item = &'a Server>, prefix: &str) -> u64 {
    let of = |node: &Server| {
        let info = text(&node.connect().line("INFO everything").expect("a reply"));
        let rest = info.lines().find_map(|line| line.strip_prefix(prefix))?;
        rest.split(',').next()?.parse::<u64>().ok()
    };
    nodes.into_iter().filter_map(of).sum()
}

#[test]
fn the_nodes_count_each_request_once_also_if_its_gateway_stops() {
    let cluster = Cluster::start(3);
    let mut gateway = gateway(&cluster, &[]);
    let mut client = gateway.connect();
    let prefixes = ["cmdstat_get:calls=", "keyspace_hits:", "keyspace_misses:", "errorstat_WRONGTYPE:count="];
    let totals = || prefixes.map(|prefix| total(&cluster.nodes, prefix));
    converse(&mut client, &[("SET key 1", "+OK"), ("GET key", "\"1\""), ("GET none", "nil")]);
    assert!(says(&mut client, "LPUSH key 1").starts_with("-WRONGTYPE"));
    cluster.await_that("they are counted", || totals() == [2, 1, 1, 1]);
    assert_eq!(figure(&gateway, "keyspace_hits"), 1);
    let times = says(&mut client, "CLUSTER EACH LATENCY HISTOGRAM lpush");
    assert_eq!(times.matches("\"calls\" :1").count(), 1, "{times}");

    assert_eq!(gateway.connect_memcached().line("get none").expect("a reply"), "END\r\n");
    converse(&mut client, &[("GET key", "\"1\"")]);
    signal(&gateway, "TERM");
    gateway.wait(SETTLES).expect("it ends");
    assert_eq!([0, 3].map(|at| totals()[at]), [3, 1]);
    let stats = cluster.nodes.iter().map(|node| node.connect_memcached().line("stats").expect("a reply"));
    assert_eq!(stats.filter(|stats| stats.contains("STAT get_misses 1\r\n")).count(), 1);
}

#[test]
fn counting_goes_on_whichever_node_hangs() {
    let cluster = Cluster::start(3);
    let gateway = gateway(&cluster, &[]);
    let mut client = gateway.connect();
    // A command of its own for each round, as a count may arrive twice.
    for (node, command) in cluster.nodes.iter().zip(["echo", "ping", "select"]) {
        signal(node, "STOP");
        assert!(!client.line(&format!("{command} 0")).expect("a reply").is_error());
        let others = || cluster.nodes.iter().filter(|other| !std::ptr::eq(*other, node));
        eventually_within(SETTLES, "another node counts it", || {
            total(others(), &format!("cmdstat_{command}:calls=")) > 0
        });
        signal(node, "CONT");
        cluster.settle(3);
    }
}

#[test]
fn logs_clients_and_hot_keys_cover_gateways() {
    let cluster = Cluster::start(2);
    let gateways = [(); 2].map(|()| gateway(&cluster, &["--slowlog-log-slower-than", "0"]));
    let mut client = gateways[0].connect();
    converse(&mut client, &[("CLIENT SETNAME shop", "+OK"), ("SET slow 1", "+OK")]);
    for mut admin in [&cluster.nodes[1], &gateways[0], &gateways[1]].map(Server::connect) {
        let mut own_reply = |line| {
            let replies = admin.line(line).expect("a reply");
            let mut pairs = replies.items().chunks(2);
            pairs.find(|pair| text(&pair[0]) == name_of(&gateways[0])).map(|pair| pair[1].to_string())
        };
        cluster.await_that("it is asked", || own_reply("CLUSTER EACH SLOWLOG LEN").is_some());
        let log = own_reply("CLUSTER EACH SLOWLOG GET 100").unwrap_or_default();
        assert!(log.contains("[\"SET\" \"slow\" \"1\"]"), "{log}");
        assert!(own_reply("CLUSTER EACH CLIENT LIST").is_some_and(|list| list.contains("name=shop")));
        assert_eq!(own_reply("CLUSTER EACH DBSIZE"), None);

        assert_eq!(says(&mut admin, "HOTKEYS START METRICS 1 NET"), "+OK");
        assert_eq!(says(&mut client, "GET hot"), "nil");
        assert_eq!(says(&mut admin, "HOTKEYS STOP"), "+OK");
        let report = says(&mut admin, "HOTKEYS GET");
        assert!(report.contains("\"hot\"") && !report.contains("missing-nodes"), "{report}");
    }
}

#[test]
fn a_monitor_of_all_nodes_sees_gateways_and_their_silence() {
    let cluster = Cluster::start(2);
    let gateways = [(); 2].map(|()| gateway(&cluster, &[]));
    let (mut client, name) = (gateways[0].connect(), name_of(&gateways[0]));
    let is_known = |node| figure(node, "shoal_cluster_gateways") == 2;
    cluster.await_that("all know both", || cluster.nodes.iter().all(is_known));
    for watcher in [&cluster.nodes[1], &gateways[1]] {
        let mut monitor = watcher.connect();
        assert_eq!(says(&mut monitor, "MONITOR EACH"), "+OK");
        for node in &cluster.nodes {
            let key = key_at(node, "key");
            assert_eq!(says(&mut client, &format!("SET {key} 1")), "+OK");
            let line = std::iter::repeat_with(|| next(&mut monitor)).find(|line| line.contains("SET"));
            assert!(
                line.as_ref().is_some_and(|line| line.contains(&format!("[{name}] \"SET\""))),
                "{line:?}"
            );
        }
        // Its line has four times the size, which is more than a node keeps.
        assert!(!client.call(&["EXISTS", &"\0".repeat(9 << 20)]).expect("a reply").is_error());
        await_news(&mut monitor, &format!("+UNREACHABLE node {name}"));
        await_news(&mut monitor, &format!("+REACHED node {name}"));
        signal(&gateways[0], "STOP");
        await_news(&mut monitor, &format!("+UNREACHABLE node {name}"));
        signal(&gateways[0], "CONT");
        await_news(&mut monitor, &format!("+REACHED node {name}"));
    }
}

#[track_caller]
fn await_news(monitor: &mut Client, news: &str) {
    assert!(
        std::iter::repeat_with(|| next(monitor)).take(10_000).any(|line| line.starts_with(news)),
        "{news}"
    );
}

mod long {
    use super::*;

    #[test]
    fn a_gateway_that_was_away_for_long_is_monitored_again_and_follows_a_flush_of_scripts() {
        let cluster = Cluster::start(3);
        let (gateway, node) = (gateway(&cluster, &[]), &cluster.nodes[0]);
        let (mut client, mut admin, mut monitor) = (gateway.connect(), node.connect(), node.connect());
        let digest = text(&client.line("SCRIPT LOAD return(1)").expect("a reply"));
        cluster.await_that("it is known", || figure(node, "shoal_cluster_gateways") == 1);
        assert_eq!(says(&mut monitor, "MONITOR EACH"), "+OK");
        signal(&gateway, "STOP");
        cluster.await_that("it counts no longer", || figure(node, "shoal_cluster_gateways") == 0);
        assert_eq!(says(&mut admin, "SCRIPT FLUSH"), "+OK");
        signal(&gateway, "CONT");
        await_news(&mut monitor, &format!("+REACHED node {}", name_of(&gateway)));
        cluster
            .await_that("it has flushed", || says(&mut client, &format!("SCRIPT EXISTS {digest}")) == "[:0]");
    }
}
