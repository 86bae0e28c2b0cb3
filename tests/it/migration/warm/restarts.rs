//! A restart repeats nothing upstream, and gets around no check of the settings.

use super::relay::{Mode, Relay};
use super::{COPY, assert_refused, await_sync, check, figure, redis, run, set_upstream};
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::eventually;
use std::net::SocketAddr;
use std::slice::from_ref;

const PERSISTENCE: [[&str; 2]; 2] = [["--save", "900 1"], ["--appendonly", "yes"]];

/// A running node with this `persistence` before the Redis at `old`.
fn start(persistence: [&str; 2], old: SocketAddr, writes: &str) -> Option<Host> {
    let mut host = Host::new(&persistence)?;
    edit(&mut host, &format!("--upstream-timeout 8000 --upstream-writes {writes} --upstream redis {old}"));
    await_rewrite(&mut host.start());
    Some(host)
}

/// Replaces all directives but that of persistence.
fn edit(host: &mut Host, directives: &str) {
    host.args.splice(2.., directives.split_whitespace().map(String::from));
}

#[track_caller]
fn assert_no_start(host: &mut Host, directives: &str, why: &str) {
    edit(host, directives);
    let log = host.refuses_to_start();
    assert!(log.contains(why), "{directives}: {log}");
}

/// A snapshot, such as that of FLUSHALL itself, must not have the flush as a pending write, or the next process would
/// empty the server again.
#[test]
fn a_flush_is_not_repeated() {
    for (persistence, flush) in
        [(PERSISTENCE[0], "FLUSHALL"), (PERSISTENCE[0], "FLUSHDB"), (PERSISTENCE[1], "FLUSHDB")]
    {
        let old = redis();
        let relay = Relay::to(old.resp_addr());
        let Some(mut host) = start(persistence, relay.addr, "copy") else { return };
        run(&old, &["SET flushed 1", "CLIENT PAUSE 500 WRITE"]);
        let mut flusher = host.server().connect();
        flusher.send(&[flush]).expect("it is connected");
        eventually("the flush is on its way", || relay.count("FLUSHDB") > 0);
        if flush == "FLUSHDB" {
            run(host.server(), &["SAVE"]);
        }
        assert_eq!(flusher.recv().expect("a reply").to_string(), "+OK");
        await_sync(from_ref(host.server()));
        run(host.server(), &["SET later 1"]);
        host.kill();
        run(&old, &["SET theirs 1"]);
        let ours = host.start();
        await_sync(from_ref(host.server()));
        for mut client in [ours, old.connect()] {
            check(&mut client, &[("MGET flushed later theirs", r#"[nil "1" "1"]"#)]);
        }
    }
}

#[test]
fn a_flush_with_an_unknown_outcome_is_not_repeated() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let Some(mut host) = start(PERSISTENCE[1], relay.addr, "copy") else { return };
    run(host.server(), &["SET flushed 1"]);
    relay.set(Mode::Holds);
    let mut flusher = host.server().connect();
    flusher.send(&["FLUSHDB"]).expect("it is connected");
    eventually("the server has flushed", || relay.is_holding());
    // This reply waits for the log, which then has the flush too.
    run(host.server(), &["CONFIG SET upstream \"\"", "SET k 1"]);
    host.kill();
    relay.set(Mode::Open);
    run(&old, &["SET theirs 1"]);
    check(&mut host.start(), &[("GET flushed", "nil")]);
    eventually("it is abandoned", || figure(host.server(), "servers_abandoned") == 1.0);
    check(&mut old.connect(), &[("GET theirs", r#""1""#)]);
}

#[test]
fn the_pending_writes_of_a_snapshot_undo_no_later_writes() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let Some(mut host) = start(PERSISTENCE[0], relay.addr, "copy") else { return };
    run(host.server(), &["SET {k}deleted 1"]);
    relay.set(Mode::Dead);
    assert_refused(host.server(), "DEL {k}deleted", "has missed a deletion");
    run(host.server(), &["SET {k}set 1", "SAVE"]);
    relay.set(Mode::Open);
    run(host.server(), &["MSET {k}deleted 2 {k}set 2"]);
    await_sync(from_ref(host.server()));
    host.kill();
    check(&mut host.start(), &[("SET {k}later 1", "+OK")]);
    assert!(host.log().contains("had yet to confirm 2 keys"));
    check(&mut old.connect(), &[("MGET {k}deleted {k}set", r#"["2" "2"]"#)]);
    assert_eq!(["writes_pending", "in_sync"].map(|name| figure(host.server(), name)), [2.0, 0.0]);
}

#[test]
fn a_node_that_stops_lets_its_copies_arrive_first() {
    let old = redis();
    let relay = Relay::to(old.resp_addr());
    let Some(mut host) = start(PERSISTENCE[0], relay.addr, "copy") else { return };
    run(&old, &["CLIENT PAUSE 500 WRITE"]);
    let mut client = host.server().connect();
    client.send(&["SET", "k", "1"]).expect("it is connected");
    eventually("the copy is on its way", || relay.count("SET\r") == 1);
    host.stop();
    host.start();
    await_sync(from_ref(host.server()));
}

#[test]
fn edited_settings_are_checked_like_a_change_at_run_time() {
    for persistence in PERSISTENCE {
        let old = redis();
        let (address, port) = (old.resp_addr(), old.resp_addr().port());
        let Some(mut host) = start(persistence, address, "remove") else { return };
        let warm = format!("--upstream-timeout 8000 --upstream-writes remove --upstream redis {address}");
        let proxy = format!("{warm} --upstream-mode proxy");
        run(&old, &["SET deleted 1"]);
        run(host.server(), &["SET written 1"]);
        host.stop();
        assert_no_start(&mut host, &proxy, "lack writes");
        assert_no_start(&mut host, &format!("--replicaof 127.0.0.1 {port}"), "lack writes");
        // Without servers it is a pause.
        edit(&mut host, "");
        check(&mut host.start(), &[("DEL deleted", ":0")]);
        assert_refused(host.server(), &format!("REPLICAOF 127.0.0.1 {port}"), "lack writes");
        host.stop();
        edit(&mut host, &warm);
        check(&mut host.start(), &[("MGET written deleted", r#"["1" nil]"#), (COPY, "+OK")]);
        await_sync(from_ref(host.server()));
        host.stop();
        edit(&mut host, &proxy);
        check(&mut host.start(), &[("MGET written deleted", r#"["1" nil]"#)]);
    }
}

#[test]
fn edited_settings_bring_no_outdated_keys_back() {
    for persistence in PERSISTENCE {
        let (old, other) = (redis(), redis());
        let Some(mut host) = start(persistence, old.resp_addr(), "remove") else { return };
        set_upstream(host.server(), "");
        let proxy = format!("CONFIG SET upstream-mode proxy upstream \"redis {}\"", other.resp_addr());
        run(host.server(), &["SET k own", &proxy]);
        host.stop();
        for (server, why) in [(old, "deleted values could return"), (other, "keys from before proxy mode")] {
            assert_no_start(&mut host, &format!("--upstream redis {}", server.resp_addr()), why);
        }
    }
}

#[test]
fn a_snapshot_from_before_the_change_to_copy_overwrites_nothing() {
    let old = redis();
    let Some(mut host) = start(PERSISTENCE[0], old.resp_addr(), "remove") else { return };
    run(&old, &["SET k fetched"]);
    run(host.server(), &["GET k", "SAVE", COPY, "SET k later"]);
    await_sync(from_ref(host.server()));
    host.kill();
    edit(&mut host, &format!("--upstream-writes copy --upstream redis {}", old.resp_addr()));
    host.start();
    await_sync(from_ref(host.server()));
    check(&mut old.connect(), &[("GET k", r#""later""#)]);
}

#[test]
fn a_snapshot_from_before_another_list_overwrites_nothing() {
    let (old, new) = (redis(), redis());
    let Some(mut host) = start(PERSISTENCE[0], old.resp_addr(), "copy") else { return };
    run(host.server(), &["SET k saved", "SAVE"]);
    set_upstream(host.server(), &format!("redis {}", new.resp_addr()));
    run(host.server(), &["SET k later"]);
    await_sync(from_ref(host.server()));
    host.kill();
    edit(
        &mut host,
        &format!("--upstream-timeout 8000 --upstream-writes copy --upstream redis {}", new.resp_addr()),
    );
    host.start();
    run(host.server(), &["SET {k}next 1"]);
    assert_refused(host.server(), "CONFIG SET upstream-mode proxy", "lack writes");
    check(&mut new.connect(), &[("GET k", r#""later""#)]);
}
