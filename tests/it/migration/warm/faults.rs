//! Warm mode with races, and with old servers and nodes that fail.

use super::relay::{Mode, Relay};
use super::{PATIENT, ask_memcached, assert_refused, check, figure, memcached, node, set_upstream, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at, member_with};
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::{self, eventually};
use shoal_testkit::Server;

/// An old server with these keys, behind a relay.
fn old_with(keys: &[&str]) -> (Server, Relay) {
    let old = memcached();
    keys.iter().for_each(|key| assert_eq!(ask_memcached(&old, &format!("set {key} 0 0 3|old")), "STORED"));
    let relay = Relay::to(old.memcached_addr());
    (old, relay)
}

/// Opens the `relay` for reads of `old`, and waits until each of the `nodes` fetches from it.
fn revive(relay: &Relay, old: &Server, mode: Mode, nodes: &[Server]) {
    relay.set(mode);
    for node in nodes {
        let key = if nodes.len() == 1 { "probe".into() } else { key_at(node, "probe") };
        assert_eq!(ask_memcached(old, &format!("set {key} 0 0 1|x")), "STORED");
        eventually("the server is read again", || says(&mut node.connect(), &format!("GET {key}")) != "nil");
    }
}

#[test]
fn a_fetch_never_overtakes_a_write() {
    for (write, removal) in [("SET k new PXAT 1", "delete k"), ("FLUSHDB", "flush_all")] {
        let (_old, relay) = old_with(&["k"]);
        let node = node("memcached", &[relay.addr]);
        let (mut reader, mut writer) = (node.connect(), node.connect());
        relay.set(Mode::Holds);
        reader.send(&["GET", "k"]).expect("it is connected");
        eventually("the old value is on its way", || relay.is_holding());
        writer.send(&write.split(' ').collect::<Vec<_>>()).expect("it is connected");
        eventually("the write has run", || relay.count(removal) == 1);
        relay.set(Mode::Open);
        assert_eq!(
            [&mut reader, &mut writer].map(|client| client.recv().expect("a reply").to_string()),
            ["nil", "+OK"]
        );
        check(&mut reader, &[("GET k", "nil")]);
    }
}

#[test]
fn a_failing_server_costs_only_its_own_keys() {
    for mode in [Mode::Dead, Mode::Garbles, Mode::Holds] {
        let ((_bad, relay), (good, _)) = (old_with(&["bad"]), old_with(&["good"]));
        let node = harness::node(&["--upstream-timeout", "100", "--upstream-distribution", "all"]);
        set_upstream(&node, &upstream("memcached", &[relay.addr, good.memcached_addr()]));
        relay.set(mode);
        eventually("the other server is read", || {
            ask_memcached(&node, "get bad good") == "VALUE good 0 3|old|END"
        });
        assert_eq!(ask_memcached(&node, "set bad 0 0 1|x|get bad none"), "STORED|VALUE bad 0 1|x|END");
        assert!(figure(&node, "fetch_errors") >= 2.0);
    }
}

#[test]
fn a_removal_that_fails_outlasts_eviction_and_expiry_and_is_made_up() {
    let (old, relay) = old_with(&["deleted", "expired", "evicted"]);
    let node = node("memcached", &[relay.addr]);
    let mut client = node.connect();
    relay.set(Mode::Dead);
    assert_refused(&node, "DEL deleted", "has missed a deletion");
    check(&mut client, &[("SET expired new PX 1", "+OK"), ("SET evicted new", "+OK")]);
    check(&mut client, &[("CONFIG SET maxmemory-policy allkeys-lru maxmemory 1", "+OK")]);
    eventually("all keys are gone", || says(&mut client, "DBSIZE") == ":0");
    check(&mut client, &[("CONFIG SET maxmemory 0", "+OK")]);
    revive(&relay, &old, Mode::KeepsKeys, std::slice::from_ref(&node));
    check(&mut client, &[("MGET deleted expired evicted", "[nil nil nil]")]);
    eventually("they are pending", || figure(&node, "removals_pending") == 3.0);
    relay.set(Mode::Open);
    eventually("they are made up", || ask_memcached(&old, "get deleted expired evicted") == "END");
    eventually("they are forgotten", || figure(&node, "removals_pending") == 0.0);
}

#[test]
fn a_server_that_misses_too_much_is_abandoned() {
    for is_flush in [false, true] {
        let ((bad, relay), (good, _)) = (old_with(&["{a}0", "{a}untouched"]), old_with(&[]));
        let node = node("memcached", &[relay.addr, good.memcached_addr()]);
        let mut client = node.connect();
        check(&mut client, &[("CONFIG SET upstream-distribution all", "+OK")]);
        relay.set(Mode::Dead);
        let keys: String = (0..2000).map(|n| format!(" {{a}}{n}")).collect();
        let request = if is_flush { "FLUSHDB".into() } else { format!("DEL{keys}") };
        assert_refused(&node, &request, "has missed a deletion");
        eventually("it is abandoned", || figure(&node, "servers_abandoned") == 1.0);
        eventually("nothing else is remembered", || figure(&node, "removals_pending") == 0.0);
        relay.set(Mode::Open);
        assert_eq!(ask_memcached(&good, "set {a}good 0 0 1|x"), "STORED");
        eventually("the other server is read", || says(&mut client, "GET {a}good") != "nil");
        eventually("it is reached again", || {
            says(&mut client, "SET probe x") == "+OK" && relay.count("delete probe") > 0
        });
        check(&mut client, &[("MGET {a}0 {a}untouched", "[nil nil]")]);
        assert_eq!(ask_memcached(&bad, "mg {a}untouched"), "HD");
    }
}

#[test]
fn a_removal_that_fails_outlasts_a_restart() {
    let cases = [("no", "SAVE"), ("yes", "PING"), ("yes", "BGREWRITEAOF")];
    for (appendonly, last) in cases {
        let (old, relay) = old_with(&["k"]);
        let Some(mut host) =
            Host::new(&["--appendonly", appendonly, "--upstream", "memcached", &relay.addr.to_string()])
        else {
            return;
        };
        let mut client = host.start();
        await_rewrite(&mut client);
        relay.set(Mode::Dead);
        let reply = says(&mut client, "DEL k");
        assert!(
            if appendonly == "yes" { reply == ":0" } else { reply.contains("has missed a deletion") },
            "{reply}"
        );
        assert!(!client.line(last).expect("a reply").is_error());
        await_rewrite(&mut client);
        host.kill();
        let mut client = host.start();
        revive(&relay, &old, Mode::KeepsKeys, std::slice::from_ref(host.server()));
        assert_eq!(says(&mut client, "GET k"), "nil", "after {last}");
    }
}

/// The removal of both keys has failed, and that of `paid` was made up.
#[test]
fn the_sample_of_a_log_with_pending_writes_is_loaded() {
    let (old, relay) = old_with(&["owed", "paid"]);
    relay.set(Mode::KeepsKeys);
    let Some(mut host) =
        Host::new(&["--appendonly", "yes", "--upstream", "memcached", &relay.addr.to_string()])
    else {
        return;
    };
    host.restore_log("log-1-warm");
    let mut client = host.start();
    revive(&relay, &old, Mode::KeepsKeys, std::slice::from_ref(host.server()));
    assert_eq!(says(&mut client, "GET owed"), "nil");
    eventually("the other key is fetched", || says(&mut client, "GET paid") == "\"old\"");
}

mod long {
    use super::*;

    #[test]
    fn a_removal_that_fails_outlasts_moves_and_a_failover() {
        let keys: Vec<String> = (0..60).map(|n| format!("k{n}")).collect();
        let (old, relay) = old_with(&keys.iter().map(String::as_str).collect::<Vec<_>>());
        let mut cluster = Cluster::start_with(2, &PATIENT);
        set_upstream(&cluster.nodes[0], &upstream("memcached", &[relay.addr]));
        relay.set(Mode::Dead);
        let (mut client, exists) = (cluster.nodes[0].connect(), format!("EXISTS {}", keys.join(" ")));
        check(&mut client, &[(&format!("DEL {}", keys[..30].join(" ")), ":0")]);
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &PATIENT));
        cluster.settle(3);
        check(&mut client, &[(&format!("DEL {}", keys[30..].join(" ")), ":0")]);
        revive(&relay, &old, Mode::KeepsKeys, &cluster.nodes);
        check(&mut client, &[(&exists, ":0")]);
        drop(cluster.nodes.remove(1));
        cluster.await_that("others serve its keys", || {
            says(&mut cluster.nodes[0].connect(), &exists).starts_with(':')
        });
        check(&mut client, &[(&exists, ":0")]);
        assert_eq!(ask_memcached(&old, "mg k0|mg k59"), "HD|HD");
        relay.set(Mode::Open);
        eventually("the new primaries remove them", || {
            ask_memcached(&old, &format!("get {}", keys.join(" "))) == "END"
        });
    }
}
