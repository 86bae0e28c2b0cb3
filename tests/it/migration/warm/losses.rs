//! A key that Shoal loses or drops is not a deleted key.

use super::relay::{Mode, Relay};
use super::{
    COPY, PATIENT, assert_refused, await_sync, check, evict, figure, node, redis, run, set_upstream, upstream,
};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::{self, eventually};
use crate::scripting::scripts::pipeline;
use std::slice::from_ref;

#[test]
fn proxy_mode_before_other_servers_drops_no_keys() {
    let (old, other) = (redis(), redis());
    let node = node("redis", &[old.resp_addr()]);
    let proxy = format!("CONFIG SET upstream-mode proxy upstream \"redis {}\"", other.resp_addr());
    run(&node, &[COPY, "SET k own", &proxy]);
    set_upstream(&node, "");
    check(&mut node.connect(), &[("GET k", r#""own""#)]);
}

#[test]
fn an_evicted_key_does_not_get_the_value_of_an_earlier_server() {
    let (first, second) = (redis(), redis());
    let node = node("redis", &[first.resp_addr()]);
    run(&node, &[COPY, "SET k old"]);
    set_upstream(&node, &upstream("redis", &[second.resp_addr()]));
    run(&node, &["SET k new"]);
    evict(from_ref(&node), 0);
    for (server, value) in [(&first, "nil"), (&second, r#""new""#)] {
        set_upstream(&node, &upstream("redis", &[server.resp_addr()]));
        await_sync(from_ref(&node));
        check(&mut node.connect(), &[("GET k", value)]);
    }
}

mod long {
    use super::*;

    /// The replica has the pending writes but not the keys, and must not send a DEL for each.
    #[test]
    fn a_failover_without_replicas_removes_only_deleted_and_expired_keys() {
        let (old, mut cluster) = (redis(), Cluster::start_with(3, &PATIENT));
        let relay = Relay::to(old.resp_addr());
        let cache =
            format!("CACHE SET c db=0 replicated=no upstream=redis,{} upstream-writes=copy", relay.addr);
        run(&cluster.nodes[0], &[&cache]);
        let keys = ["copied", "timed", "deleted", "expired"].map(|name| key_at(&cluster.nodes[2], name));
        keys.iter().for_each(|key| run(&cluster.nodes[0], &[&format!("SET {key} old")]));
        relay.set(Mode::Dead);
        for (key, request) in
            keys.iter().zip(["APPEND # er", "EXPIREAT # 4000000000", "DEL #", "SET # new PX 50"])
        {
            run(&cluster.nodes[0], &[&request.replace('#', key)]);
        }
        drop(cluster.nodes.pop());
        relay.set(Mode::Open);
        let (get, left) = (format!("MGET {}", keys.join(" ")), r#"["old" "old" nil nil]"#);
        cluster
            .await_that("the others take over", || crate::migration::warm::arrived(&cluster.nodes[0]) == 0);
        await_sync(&cluster.nodes);
        check(&mut old.connect(), &[(&get, left), (&format!("EXPIRETIME {}", keys[1]), ":4000000000")]);
        check(&mut cluster.nodes[0].connect(), &[(&get, left)]);
    }

    #[test]
    fn a_local_flush_drops_no_pending_write() {
        for nodes in
            [vec![harness::node(&PATIENT)], std::mem::take(&mut Cluster::start_with(3, &PATIENT).nodes)]
        {
            let (old, node) = (redis(), &nodes[0]);
            let relay = Relay::to(old.resp_addr());
            run(node, &[&format!("CACHE SET c db=0 upstream=redis,{} upstream-writes=copy", relay.addr)]);
            let others = Vec::from_iter((0..20).map(|n| format!("other{n}"))).join(" ");
            run(node, &[&format!("MSET {} 1", others.replace(' ', " 1 "))]);
            await_sync(&nodes);
            relay.set(Mode::Dead);
            run(node, &["SET k new"]);
            for node in &nodes {
                assert_refused(node, "CACHE FLUSH c LOCAL", "lack writes");
                assert_refused(node, "CACHE DROP c", "lack writes");
            }
            check(&mut node.connect(), &[(&format!("EXISTS {others}"), ":20")]);
            relay.set(Mode::Open);
            await_sync(&nodes);
            // A pending lifetime is passed on without its key.
            relay.set(Mode::Dead);
            run(
                node,
                &["CACHE SET c upstream-writes=remove", "EXPIREAT k 4000000000", "CACHE FLUSH c LOCAL"],
            );
            relay.set(Mode::Open);
            eventually("it is made up", || nodes.iter().all(|node| figure(node, "writes_pending") == 0.0));
            check(&mut old.connect(), &[("GET k", r#""new""#), ("EXPIRETIME k", ":4000000000")]);
        }
    }

    #[test]
    fn a_del_that_cannot_fetch_one_of_its_keys_removes_none() {
        let (cluster, old) = (Cluster::start_with(3, &PATIENT), redis());
        let (relay, node) = (Relay::to(old.resp_addr()), &cluster.nodes[0]);
        let [kept, lost] = [1, 2].map(|at| key_at(&cluster.nodes[at], "key"));
        run(node, &[&format!("CACHE SET c db=0 upstream=redis,{} upstream-writes=copy", relay.addr)]);
        run(node, &[&format!("MSET {kept} 1 {lost} 1")]);
        await_sync(&cluster.nodes);
        relay.set(Mode::Dead);
        let lines =
            ["MULTI", "CACHE FLUSH c LOCAL", &format!("SET {kept} 1"), &format!("DEL {kept} {lost}"), "EXEC"];
        let replies = pipeline(&mut node.connect(), lines);
        assert!(replies[4].contains("cannot be fetched"), "{replies:?}");
        check(&mut node.connect(), &[(&format!("GET {kept}"), r#""1""#)]);
    }
}
