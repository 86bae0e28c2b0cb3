//! One Shoal site that follows another.

use super::followers::{fill, syncs};
use super::restarts::hosts;
use super::*;
use crate::harness::cluster::{Writer, assert_nothing_lost};
use crate::harness::disk::Host;
use crate::harness::leases::LONG_LEASE;
use crate::harness::slow_way::{SlowWay, Speed};

const ONE_WAY: Duration = Duration::from_millis(40);

/// Waits until the standby of `node` has all writes so far. The node's own cluster has so many `replicas`.
fn await_standby(node: &Server, replicas: usize) {
    let wanted = replicas + 1;
    await_that(node, "the standby", || {
        ask_node(node, &format!("WAIT {wanted} 3000")) == format!(":{wanted}")
    });
}

fn lag_ms(standby: &Server) -> u64 {
    info(standby, "shoal_import_lag_ms").parse().expect("a number")
}

#[test]
fn sites_change_roles_with_their_tags_flags_caches_and_functions() {
    let port = format!("port={}", free_port().expect("a free port"));
    let first = harness::node(&["--cache", "sessions", "db=1", "ttl=1h", &port]);
    let second = harness::node(&[]);
    let write = |node: &Server, name: &str| {
        ask_node(node, &format!("SET {name} v TAGS 1 red"));
        ask_node(node, &format!("ITEM.LOCK {name} 100000"));
        node.connect_memcached()
            .exchange(format!("set {name}item 7 0 1\r\nv\r\n").as_bytes())
            .expect("a reply");
    };
    write(&first, "early");
    follow(&second, &first);
    await_info(&second, "master_link_status", "up");
    assert!(read(&second, "CLUSTER STATUS").contains("standby of") && info(&second, "shoal_standby") == "1");
    write(&first, "late");
    let mut client = first.connect();
    for line in ["DEBUG SET-ACTIVE-EXPIRE 0", "RPUSH gone a", "PEXPIRE gone 1"] {
        assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    }
    // The command that meets the expired key fails.
    await_that(&first, "its end", || ask_node(&first, "LSET gone 0 b").contains("no such key"));
    ask_node(&first, "ASPNET.SET visit cart 2000");
    assert!(!client.line("ASPNET.GET visit LOCK").expect("a reply").is_error());
    let session_tag = ask_node(&first, "TAG.GET visit");
    ask_node(&second, "CONFIG SET maxmemory 1gb");
    ask_node(&first, "CACHE SET pages db=2 maxmemory=2gb");
    await_info(&second, "shoal_import_warning", "quotas");
    ask_node(&second, "CONFIG SET maxmemory 0");
    await_that(&second, "the cache", || info(&second, "shoal_import_warning").is_empty());
    ask_node(&first, "CACHE SET pages db=2 maxmemory=8mb sharded=no");
    first.connect().call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply");
    cut_over(&second);
    follow(&first, &second);
    await_info(&first, "master_link_status", "up");
    Load::start(&second).end(&second, &first);
    for (node, port) in [(&first, format!(" {port}")), (&second, String::new())] {
        let caches = format!("sessions db=1 ttl=1h{port} pages db=2 maxmemory=8mb sharded=no");
        assert!(
            ask_node(node, "CONFIG GET cache").contains(&caches),
            "{}",
            ask_node(node, "CONFIG GET cache")
        );
        assert_eq!([ask_node(node, "FCALL one 0"), ask_node(node, "ITEM.LOCKS")], [":1", "[]"]);
        assert_eq!(ask_node(node, "TAG.GET visit"), session_tag);
        for name in ["early", "late"] {
            assert!(ask_node(node, "TAG.KEYS ANY red").contains(name));
            assert!(
                node.connect_memcached().line(&format!("get {name}item")).expect("a reply").contains(" 7 1")
            );
        }
    }
}

#[test]
fn a_standby_keeps_its_keys_when_all_nodes_of_a_cluster_come_back_empty() {
    let Some(mut site) = hosts(3, &[]) else { return };
    let standby = harness::node(&[]);
    fill(&mut site[0].server().connect(), 100, 1);
    follow(&standby, site[0].server());
    await_info(&standby, "master_link_status", "up");
    site.iter_mut().for_each(Host::kill);
    site.iter_mut().for_each(Host::spawn);
    await_info(&standby, "shoal_import_error", "restarted empty");
    let at_first_ms = lag_ms(&standby);
    await_that(&standby, "a growing lag", || lag_ms(&standby) > at_first_ms);
    assert_eq!([ask_node(&standby, "DBSIZE"), ask_node(site[0].server(), "DBSIZE")], [":100", ":0"]);
}

mod long {
    use super::*;

    #[test]
    fn a_distant_standby_outlasts_cuts_and_takes_over_when_its_site_is_killed() {
        let (site, standby) = (Cluster::start_with(3, &[LONG_LEASE]), Cluster::start_with(3, &[LONG_LEASE]));
        let (node, speed) = (&site.nodes[0], Speed::new(ONE_WAY));
        let (way, load) = (SlowWay::to(node.resp_addr().port(), &speed), Load::start(&site.nodes[1]));
        assert_eq!(ask_node(&standby.nodes[0], &format!("REPLICAOF 127.0.0.1 {}", way.port)), "+OK");
        await_info(&standby.nodes[1], "master_link_status", "up");
        load.go_on();
        way.cut();
        load.go_on();
        load.stop();
        await_standby(node, 1);
        assert_same(node, &standby.nodes[2]);
        assert!(lag_ms(&standby.nodes[2]) >= 2 * ONE_WAY.as_millis() as u64);
        assert_eq!(syncs(node), ["1", "1"], "{}", log(node));

        let writer = Writer::start("kept".into(), site.nodes[2].resp_addr(), 50);
        await_that(node, "a read at the standby", || ask_node(&standby.nodes[1], "EXISTS kept:0") == ":1");
        let written = writer.stop();
        await_standby(node, 1);
        // From here on, nothing arrives before the test has ended.
        speed.set(ONE_WAY, Duration::from_secs(10));
        fill(&mut node.connect(), 20, 100_000);
        await_that(node, "a lag", || lag_ms(&standby.nodes[1]) > 1000);
        drop(site);
        way.cut();
        cut_over(&standby.nodes[2]);
        assert_nothing_lost(&mut standby.nodes[0].connect(), "kept", &written);
        assert_eq!(
            [ask_node(&standby.nodes[1], "EXISTS filler0"), ask_node(&standby.nodes[1], "SET a 1")],
            [":0", "+OK"]
        );
    }

    #[test]
    fn a_standby_goes_to_another_node_when_its_own_is_lost() {
        let (mut site, standby) = (Cluster::start_with(3, &[LONG_LEASE]), harness::node(&[]));
        let own = format!("REPLICAOF 127.0.0.1 {}", site.nodes[2].resp_addr().port());
        assert!(ask_node(&site.nodes[0], &own).contains("one of its cluster"));
        ask_node(&site.nodes[0], "SET early 1");
        follow(&standby, &site.nodes[2]);
        await_info(&standby, "master_link_status", "up");
        drop(site.nodes.pop());
        await_that(&standby, "another node", || {
            site.nodes.iter().any(|node| info(node, "slave0").contains("online"))
        });
        Load::start(&site.nodes[0]).end(&site.nodes[0], &standby);
    }

    #[test]
    fn a_standby_keeps_its_keys_when_the_site_comes_back_empty() {
        let (Some(mut site), Some(mut standby)) = (Host::new(&[]), Host::new(&["--appendonly", "yes"]))
        else {
            return;
        };
        fill(&mut site.start(), 10, 1);
        standby.start();
        follow(standby.server(), site.server());
        await_standby(site.server(), 0);
        let record = || std::fs::read_to_string(standby.dir.join("dump.rdb.import")).expect("a file");
        await_that(standby.server(), "a record", || !record().contains("current_ms\":null"));
        site.kill();
        await_that(standby.server(), "a lag", || lag_ms(standby.server()) > 2500);
        site.start();
        await_info(standby.server(), "shoal_import_error", "restarted empty");
        // The verdict outlasts the evidence, and a restart.
        standby.stop();
        fill(&mut site.server().connect(), 20, 1);
        ask_node(site.server(), "SAVE");
        site.kill();
        site.start();
        standby.start();
        await_info(standby.server(), "shoal_import_error", "restarted empty");
        assert_eq!(ask_node(standby.server(), "DBSIZE"), ":10");
        assert!(lag_ms(standby.server()) > 2000, "the lag has begun anew");
        follow(standby.server(), site.server());
        await_standby(site.server(), 0);
        assert_eq!(ask_node(standby.server(), "DBSIZE"), ":20");
    }

    #[test]
    fn a_standby_keeps_its_keys_when_the_site_loses_partitions() {
        let mut site = Cluster::start_with(3, &[LONG_LEASE]);
        let standby = harness::node(&[]);
        fill(&mut site.nodes[0].connect(), 100, 1);
        assert_eq!(ask_node(&site.nodes[0], "CLUSTER COPIES 1"), "+OK");
        site.await_that("one copy", || {
            site.nodes.iter().all(|node| info(node, "shoal_partitions_copied") == "0")
        });
        follow(&standby, &site.nodes[0]);
        await_standby(&site.nodes[0], 0);
        let forget = format!("CLUSTER FORGET {} FORCE", site.nodes.remove(2).resp_addr());
        site.await_that("it is forgotten", || ask_node(&site.nodes[0], &forget) == "+OK");
        await_info(&standby, "shoal_import_error", "lost partitions");
        assert_eq!([ask_node(&standby, "REPLICAOF NO ONE"), ask_node(&standby, "DBSIZE")], ["+OK", ":100"]);
    }

    #[test]
    fn a_standby_takes_over_from_a_site_without_a_majority() {
        let (mut site, standby) = (Cluster::start_with(3, &[LONG_LEASE]), harness::node(&[]));
        follow(&standby, &site.nodes[0]);
        fill(&mut site.nodes[1].connect(), 100, 1);
        await_standby(&site.nodes[0], 1);
        site.nodes.truncate(1);
        cut_over(&standby);
        assert_eq!(ask_node(&standby, "DBSIZE"), ":100");
        assert!(
            log(&standby).contains("ends with what it has received")
                && !log(&site.nodes[0]).contains("repl-timeout")
        );
    }

    #[test]
    fn a_standby_with_the_same_limits_holds_a_site_that_evicts() {
        let full = [
            LONG_LEASE,
            "--maxmemory",
            "24mb",
            "--maxmemory-policy",
            "allkeys-lru",
            "--import-allow-eviction",
            "yes",
        ];
        let (site, standby) = (Cluster::start_with(3, &full), Cluster::start_with(3, &full));
        let mut client = site.nodes[0].connect();
        client.line("CACHE SET pages db=1 maxmemory=2mb").expect("a reply");
        follow(&standby.nodes[0], &site.nodes[0]);
        await_standby(&site.nodes[0], 1);
        fill(&mut client, 2500, 20_000);
        client.line("SELECT 1").expect("a reply");
        fill(&mut client, 400, 20_000);
        assert_ne!(info(&site.nodes[0], "evicted_keys"), "0");
        await_standby(&site.nodes[0], 1);
        assert_same(&site.nodes[0], &standby.nodes[1]);
        assert_eq!(syncs(&site.nodes[0]), ["1", "0"], "{}", standby.logs());
    }
}
