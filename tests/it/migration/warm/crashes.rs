//! A node that starts from a snapshot has older keys than the servers, and must not write those back.

mod failovers;
mod modules;
mod stored;

use super::relay::{Mode, Relay};
use super::{
    COPY_ALL, ask_memcached, assert_refused, await_sync, check, contents, figure, memcached, redis, run,
    set_upstream,
};
use crate::harness::asking::says;
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::{eventually, eventually_within, text};
use crate::scripting::scripts::pipeline;
use std::net::SocketAddr;
use std::slice::from_ref;
use std::time::Duration;

/// Writes that add the element `#` to a key of each type.
const EDITS: [&str; 7] = [
    "APPEND text #",
    "INCRBY number #",
    "RPUSH list #",
    "HSET hash # #",
    "SADD set #",
    "ZADD zset # #",
    "XADD stream #-0 f v",
];

/// A node without a cluster that copies its writes to the server at `old`.
fn host(kind: &str, old: SocketAddr) -> Option<Host> {
    let directives = format!(
        "--cluster-lease-time 3000 --upstream-timeout 8000 --upstream-writes copy --upstream {kind} {old}"
    );
    Host::new(&Vec::from_iter(directives.split(' ')))
}

/// So many of them in front of a Redis, which run and have joined the first.
fn started(nodes: usize, old: SocketAddr) -> Option<Vec<Host>> {
    let mut hosts = (0..nodes).map(|_| host("redis", old)).collect::<Option<Vec<_>>>()?;
    let seed = hosts[0].place.addr.to_string();
    hosts[1..].iter_mut().for_each(|host| host.args.extend(["--join".into(), seed.clone()]));
    hosts.iter_mut().for_each(Host::spawn);
    await_status(&hosts);
    Some(hosts)
}

fn edit_all(host: &Host, element: &str) {
    EDITS.iter().for_each(|edit| run(host.server(), &[&edit.replace('#', element)]));
}

fn crash(hosts: &mut [Host]) {
    eventually("the writes arrive", || {
        hosts.iter().all(|host| figure(host.server(), "writes_pending") == 0.0)
    });
    hosts.iter_mut().for_each(Host::kill);
    hosts.iter_mut().for_each(Host::spawn);
    await_status(hosts);
}

/// Waits until the `hosts` serve all keys, and nothing moves.
fn await_status(hosts: &[Host]) {
    let is_settled = |host: &Host| {
        (hosts.len() == 1 || host.sees_at_rest(hosts.len()))
            && says(&mut host.server().connect(), "SCAN 0 COUNT 1000000 KEEPSTALE LOCAL").starts_with('[')
    };
    eventually_within(Duration::from_secs(60), "the nodes serve", || hosts.iter().all(is_settled));
}

/// The next write must not send the snapshot's value with its own change, or both sides would lose the elements in between.
fn later_writes_and_deletes_outlast_a_crash(nodes: usize) {
    let old = redis();
    let Some(mut hosts) = started(nodes, old.resp_addr()) else { return };
    edit_all(&hosts[0], "1");
    // These lie in all partitions, also in those that are handed over right after the restart.
    let unread = 0..1000;
    pipeline(&mut hosts[0].server().connect(), unread.clone().map(|key| format!("SET unread{key} 1")));
    run(hosts[0].server(), &["RPUSH done 1", "RPUSH from 1", "SET deleted 1", "TAG.SET text red"]);
    hosts.iter().for_each(|host| await_sync(from_ref(host.server())));
    run(hosts[0].server(), &["SAVE"]);
    edit_all(&hosts[0], "2");
    run(hosts[0].server(), &["LPOP done", "LSET from 0 2", "DEL deleted"]);
    pipeline(&mut hosts[0].server().connect(), unread.map(|key| format!("DEL unread{key}")));
    crash(&mut hosts);
    edit_all(&hosts[0], "3");
    let mut client = hosts[0].server().connect();
    check(
        &mut client,
        &[("RPUSH done 3", ":1"), ("LMOVE from done LEFT LEFT", r#""2""#), ("GET deleted", "nil")],
    );
    hosts.iter().for_each(|host| await_sync(from_ref(host.server())));
    let mut theirs = old.connect();
    check(
        &mut theirs,
        &[
            ("MGET text number deleted", r#"["123" "6" nil]"#),
            ("LRANGE list 0 -1", r#"["1" "2" "3"]"#),
            ("LRANGE done 0 -1", r#"["2" "3"]"#),
            ("HLEN hash", ":3"),
            ("SCARD set", ":3"),
            ("ZCARD zset", ":3"),
            ("XLEN stream", ":3"),
        ],
    );
    assert_eq!(contents(&mut client, "zset"), contents(&mut theirs, "zset"));
    check(&mut client, &[("TAG.KEYS ANY red", r#"["text"]"#)]);
    eventually("keys that nobody reads are checked too", || says(&mut client, "KEYS unread*") == "[]");
}

#[test]
fn a_lone_node_builds_on_the_later_writes() {
    later_writes_and_deletes_outlast_a_crash(1);
}

#[test]
fn items_of_a_memcached_are_checked_too() {
    let old = memcached();
    let Some(mut host) = host("memcached", old.memcached_addr()) else { return };
    host.start();
    run(host.server(), &["MSET count 1 deleted 1"]);
    await_sync(from_ref(host.server()));
    run(host.server(), &["SAVE", "INCR count", "DEL deleted"]);
    crash(std::slice::from_mut(&mut host));
    assert_eq!(ask_memcached(host.server(), "incr count 1|append deleted 0 0 1|x"), "3|NOT_STORED");
    assert_eq!(ask_memcached(&old, "get count deleted"), "VALUE count 0 1|3|END");
}

#[test]
fn a_key_that_the_server_may_have_lost_stays() {
    let old = redis();
    let Some(mut host) = host("redis", old.resp_addr()) else { return };
    host.start();
    run(host.server(), &["RPUSH list 1"]);
    await_sync(from_ref(host.server()));
    run(host.server(), &["SAVE"]);
    run(&old, &["CONFIG SET maxmemory-policy allkeys-lru maxmemory 1"]);
    eventually("it is evicted", || says(&mut old.connect(), "DBSIZE") == ":0");
    run(&old, &["CONFIG SET maxmemory 0"]);
    crash(std::slice::from_mut(&mut host));
    check(&mut host.server().connect(), &[("RPUSH list 2", ":2")]);
    check(&mut old.connect(), &[("LRANGE list 0 -1", r#"["1" "2"]"#)]);
}

#[test]
fn without_its_server_a_key_is_edited_only_after_an_orderly_stop() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let Some(mut host) = host("redis", relay.addr) else { return };
    host.args.extend(["--save".into(), "900 1".into()]);
    check(&mut host.start(), &[("RPUSH list 1", ":1")]);
    host.stop();
    relay.set(Mode::Dead);
    check(&mut host.start(), &[("RPUSH list 2", ":2")]);
    relay.set(Mode::Open);
    await_sync(from_ref(host.server()));
    // The snapshot of the orderly stop is loaded once more.
    host.kill();
    relay.set(Mode::Dead);
    let mut client = host.start();
    check(&mut client, &[("LLEN list", ":1")]);
    assert_refused(host.server(), "RPUSH list 3", "cannot be fetched");
    relay.set(Mode::Open);
    eventually("it is checked", || says(&mut client, "RPUSH list 3") == ":3");
    check(&mut old.connect(), &[("LRANGE list 0 -1", r#"["1" "2" "3"]"#)]);
}

#[test]
fn edits_are_withheld_if_either_side_may_be_right() {
    for is_from_before_warm_mode in [false, true] {
        let old = redis();
        let relay = Relay::to(old.resp_addr());
        let Some(mut host) = host("redis", relay.addr) else { return };
        let upstream = host.args.split_off(if is_from_before_warm_mode { 6 } else { host.args.len() });
        host.start();
        run(host.server(), &["RPUSH list 0", "RPUSH emptied 0", "SET replaced 0"]);
        relay.set(Mode::Dead);
        run(host.server(), &["LSET list 0 1", "LSET emptied 0 1", "SET replaced 1", "SAVE"]);
        relay.set(Mode::Open);
        set_upstream(host.server(), &format!("redis {}", relay.addr));
        run(host.server(), &["RPUSH list 2", "RPUSH emptied 2", "SET replaced 2"]);
        host.args.extend(upstream);
        crash(std::slice::from_mut(&mut host));
        run(host.server(), &["RPUSH list 3", "LPOP emptied", "SET replaced 3"]);
        let kept = [("LRANGE list 0 -1", r#"["1" "2"]"#), ("LLEN emptied", ":2"), ("GET replaced", r#""3""#)];
        check(&mut old.connect(), &kept);
        eventually("two keys are withheld", || figure(host.server(), "writes_pending") == 2.0);
        run(host.server(), &COPY_ALL);
        await_sync(from_ref(host.server()));
        check(&mut old.connect(), &[("LRANGE list 0 -1", r#"["1" "3"]"#), ("LLEN emptied", ":0")]);
    }
}

/// Kills a node and its server, so late that the uptime of the next server shows a restart.
fn kill_both(host: &mut Host, old: &mut Host) {
    let mut client = host.server().connect();
    let mut second = || text(&client.line("TIME").expect("a reply").items()[0]);
    let began = second();
    eventually("a second passes", || second() != began);
    host.kill();
    old.kill();
}

/// After a power cut, the server may have loaded a file that is older than the snapshot.
#[test]
fn a_server_that_has_restarted_replaces_no_value() {
    let Some(mut old) = Host::new(&[]) else { return };
    let Some(mut host) = host("redis", old.place.addr) else { return };
    old.start();
    host.start();
    run(host.server(), &["RPUSH same 1", "RPUSH newer 1"]);
    await_sync(from_ref(host.server()));
    run(old.server(), &["SAVE"]);
    run(host.server(), &["RPUSH newer 2"]);
    await_sync(from_ref(host.server()));
    run(host.server(), &["SAVE"]);
    kill_both(&mut host, &mut old);
    let mut theirs = old.start();
    check(&mut host.start(), &[("RPUSH newer 3", ":3"), ("RPUSH same 2", ":2")]);
    check(&mut theirs, &[("LLEN newer", ":1"), ("LLEN same", ":2")]);
    eventually("it is logged", || host.log().contains("may have the later value"));
}

/// Streams with the same entries may differ in their groups. If they counted as equal, the next edit would undo what
/// consumers have done since the snapshot.
#[test]
fn a_server_that_has_restarted_keeps_the_progress_of_consumers() {
    let Some(mut old) = Host::new(&[]) else { return };
    let Some(mut host) = host("redis", old.place.addr) else { return };
    old.start();
    host.start();
    for request in ["XADD # 1-0 f v", "XGROUP CREATE # g 0", "XREADGROUP GROUP g c STREAMS # >"] {
        run(host.server(), &[&request.replace('#', "same"), &request.replace('#', "done")]);
    }
    await_sync(from_ref(host.server()));
    run(host.server(), &["SAVE", "XACK done g 1-0"]);
    await_sync(from_ref(host.server()));
    run(old.server(), &["SAVE"]);
    kill_both(&mut host, &mut old);
    let mut theirs = old.start();
    host.start();
    run(host.server(), &["XADD same 2-0 f v", "XADD done 2-0 f v"]);
    check(&mut theirs, &[("XLEN same", ":2"), ("XPENDING done g - + 9", "[]")]);
}

/// Later snapshots of its partition must still be checked.
#[test]
fn a_key_that_was_withheld_prevents_no_later_checks() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let Some(mut host) = host("redis", relay.addr) else { return };
    host.start();
    run(host.server(), &["RPUSH {k}list 1"]);
    await_sync(from_ref(host.server()));
    relay.set(Mode::Dead);
    run(host.server(), &["SET {k}pending 1", "SAVE"]);
    relay.set(Mode::Open);
    crash(std::slice::from_mut(&mut host));
    run(host.server(), &["SET {k}pending 2", "RPUSH {k}list 2"]);
    // The checks end with a round of maintenance. Each failed copy of this key takes at least one to be repeated.
    for _ in 0..2 {
        relay.set(Mode::Dead);
        run(host.server(), &["SET {k}pending 3"]);
        relay.set(Mode::Open);
        eventually("it arrives", || figure(host.server(), "writes_pending") == 0.0);
    }
    run(host.server(), &["SAVE", "RPUSH {k}list 3"]);
    crash(std::slice::from_mut(&mut host));
    check(&mut host.server().connect(), &[("RPUSH {k}list 4", ":4")]);
    check(&mut old.connect(), &[("LLEN {k}list", ":4")]);
}

/// A node with these `items`, which come from a snapshot and cannot be checked, as they are from before warm mode.
fn with_suspects(kind: &str, old: SocketAddr, items: &str) -> Option<Host> {
    let mut host = host(kind, old)?;
    let upstream = host.args.split_off(6);
    host.start();
    run(host.server(), &[&format!("MSET {items}"), "SAVE"]);
    host.kill();
    host.args.extend(upstream);
    host.start();
    Some(host)
}

/// This holds for the next process and for the next primary.
#[test]
fn keys_that_were_written_since_are_not_suspected_again() {
    let old = redis();
    let Some(mut host) = with_suspects("redis", old.resp_addr(), "{k}old 1 {k}replaced 1") else { return };
    eventually("it is logged", || host.log().contains("may have the later value"));
    run(host.server(), &["CONFIG SET appendonly yes"]);
    await_rewrite(&mut host.server().connect());
    run(host.server(), &["SET {k}replaced 5", "INCR {k}new"]);
    eventually("the writes arrive", || figure(host.server(), "writes_pending") == 0.0);
    host.stop();
    host.args.extend(["--appendonly".into(), "yes".into()]);
    host.start();
    run(host.server(), &["INCR {k}old", "INCR {k}replaced", "INCR {k}new"]);
    eventually("only the edit of the old key is withheld", || {
        says(&mut old.connect(), "MGET {k}old {k}replaced {k}new") == r#"[nil "6" "2"]"#
    });
}

/// Upstream must hear of the expiry, or the key would be fetched again.
#[test]
fn a_suspect_that_a_client_lets_expire_stays_away() {
    let old = redis();
    run(&old, &["SET session theirs"]);
    let Some(host) = with_suspects("redis", old.resp_addr(), "session ours") else { return };
    let mut client = host.server().connect();
    check(&mut client, &[("PEXPIRE session 50", ":1")]);
    eventually("it expires", || says(&mut client, "GET session") != r#""ours""#);
    check(&mut client, &[("GET session", "nil")]);
}

#[test]
fn an_invalidation_sends_no_value_of_a_snapshot() {
    let old = memcached();
    assert_eq!(ask_memcached(&old, "set k 0 0 5|later"), "STORED");
    let Some(host) = with_suspects("memcached", old.memcached_addr(), "k saved") else { return };
    assert_eq!(ask_memcached(host.server(), "md k I|md k I"), "HD|HD");
    assert_eq!(ask_memcached(&old, "get k"), "VALUE k 0 5|later|END");
}

mod long {
    use super::*;

    #[test]
    fn a_cluster_builds_on_the_later_writes() {
        later_writes_and_deletes_outlast_a_crash(3);
    }
}
