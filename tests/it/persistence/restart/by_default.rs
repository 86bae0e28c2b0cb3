//! Without any directive, a node keeps what Redis would keep, and a member keeps its data by its log.

use super::{KEYS, Three};
use crate::cluster::gateways::gateway_of;
use crate::harness::asking::says;
use crate::harness::disk::{Host, await_rewrite, count_until_failure, counted, figure};
use crate::harness::{eventually, node, patiently};
use crate::scripting::scripts::pipeline;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const DEFAULT_RULES: &str = r#"["save" "3600 1 300 100 60 10000"]"#;

fn has_files(host: &Host) -> (bool, bool) {
    (host.dir.join("dump.rdb").exists(), !host.records().is_empty())
}

#[test]
fn a_lone_node_saves_when_it_stops_so_deleted_keys_stay_deleted() {
    let Some(mut host) = Host::saving(&[]) else { return };
    assert_eq!(pipeline(&mut host.start(), ["MSET a 1 b 2", "CONFIG GET save"]), ["+OK", DEFAULT_RULES]);
    host.stop();
    assert_eq!(has_files(&host), (true, false));
    assert_eq!(pipeline(&mut host.start(), ["MGET a b", "DEL a"]), [r#"["1" "2"]"#, ":1"]);
    host.stop();
    assert_eq!(says(&mut host.start(), "MGET a b"), r#"[nil "2"]"#);
}

#[test]
fn a_node_that_was_asked_for_something_else_writes_no_file() {
    let server = node(&[]);
    let upstream = format!("redis {}", server.resp_addr());
    let options = shoal_testkit::TempDir::new().expect("a directory");
    let memcached = options.join("memcached.conf").display().to_string();
    fs::write(&memcached, "-m 64\n").expect("room for the file");
    let proxy = ["--upstream-mode", "proxy", "--upstream", &upstream];
    for args in [&["--save", ""][..], &["--include", &memcached], &proxy] {
        let Some(mut host) = Host::saving(args) else { return };
        host.spawn();
        assert_eq!(patiently(&mut host.server().connect(), "SET key 1").to_string(), "+OK", "{args:?}");
        host.stop();
        assert_eq!(has_files(&host), (false, false), "{args:?}");
    }
}

#[test]
fn a_node_that_cannot_save_says_so_when_it_starts() {
    let Some(mut host) = Host::saving(&["--dbfilename", &"x".repeat(250)]) else { return };
    host.start();
    assert!(host.log().contains("This node cannot keep its data"), "{}", host.log());
}

#[test]
fn members_keep_their_data_by_their_logs_alone() {
    let Some(mut three) = Three::of(|| Host::saving(&[])) else { return };
    let mut client = three.connect(0);
    await_rewrite(&mut client);
    assert_eq!(figure(&mut client, "aof_enabled"), "1");
    three.delete(1, 0..100);
    three.kill_and_start_all();
    three.assert_keys(KEYS - 100);
    three.await_settled(3);
    three.0.iter_mut().for_each(Host::stop);
    assert!(three.0.iter().all(|host| has_files(host) == (false, true)), "{}", three.logs());
}

#[test]
fn rules_that_are_set_make_backups_and_transactions_come_back_whole_after_two_crashes() {
    let Some(mut three) = Three::start(&["--save", "1 1"]) else { return };
    let (client, done) = (three.connect(1), Arc::new(AtomicI64::new(0)));
    let counting = Arc::clone(&done);
    let writer = std::thread::spawn(move || count_until_failure(client, "n", &counting));
    eventually("all have saved", || three.0.iter().all(|host| has_files(host) == (true, true)));
    let saved = done.load(Ordering::SeqCst);
    eventually("more is written", || done.load(Ordering::SeqCst) > saved + 5);
    three.0[1..].iter_mut().for_each(Host::kill);
    writer.join().expect("the writer ends");
    three.0[1..].iter_mut().for_each(Host::spawn);
    three.assert_keys(KEYS);
    assert!(counted(&mut three.connect(0), "n") >= done.load(Ordering::SeqCst));
}

/// No file names the setting, so the nodes have to know it before they load.
#[test]
fn config_set_at_a_gateway_or_a_node_covers_all_nodes_through_a_crash() {
    for (line, is_at_gateway) in [("CONFIG SET appendonly yes", true), ("CONFIG SET save '900 1'", false)] {
        let Some(mut three) = Three::start(&[]) else { return };
        let place = &three.0[0].place;
        let gateway = gateway_of(&format!("{}@{}", place.addr, place.cluster_port), &[]);
        let mut client = if is_at_gateway { gateway.connect() } else { three.connect(2) };
        assert_eq!(patiently(&mut client, "GET key1").to_string(), r#""1""#);
        assert_eq!(says(&mut client, "CONFIG GET save"), r#"["save" ""]"#);
        assert_eq!(says(&mut client, line), "+OK");
        await_rewrite(&mut client);
        three.delete(0, 0..100);
        three.kill_and_start_all();
        three.assert_keys(KEYS - 100);
        assert_eq!(fs::read_dir(gateway.dir()).expect("its dir").count(), 1, "a gateway has only its output");
    }
}

#[test]
fn members_go_by_their_own_files_until_a_command_decides_for_all() {
    let Some(mut three) = Three::start(&[]) else { return };
    let logs = |three: &Three| [0, 1, 2].map(|at| figure(&mut three.connect(at), "aof_enabled") == "1");
    let restart_with = |three: &mut Three, at: usize, value: &str| {
        three.0[at].args.extend(["--appendonly".into(), value.into()]);
        three.restart(at);
    };
    restart_with(&mut three, 1, "yes");
    restart_with(&mut three, 2, "no");
    assert_eq!(logs(&three), [false, true, false]);
    // The node that is asked has that value already.
    assert_eq!(says(&mut three.connect(1), "CONFIG SET appendonly yes"), "+OK");
    assert_eq!(logs(&three), [true; 3]);
    three.restart(2);
    assert_eq!(logs(&three), [true; 3]);
    restart_with(&mut three, 0, "no");
    eventually("the edit applies to all", || logs(&three) == [false; 3]);
}

#[test]
fn a_log_that_was_turned_on_at_a_lone_node_covers_the_nodes_that_join_it() {
    let Some(mut first) = Host::new(&[]) else { return };
    assert_eq!(says(&mut first.start(), "CONFIG SET appendonly yes"), "+OK");
    let Some(mut second) = Host::new(&["--join", &first.place.addr.to_string()]) else { return };
    let mut client = second.start();
    eventually("it has a log", || figure(&mut client, "aof_enabled") == "1");
    assert_eq!(figure(&mut first.server().connect(), "aof_enabled"), "1");
}

/// The sample is from a member of 0.4.0 with `save`. It was drained, and only its earlier snapshot has the keys.
#[test]
fn a_member_that_has_only_snapshots_starts_from_them_once_more() {
    let Some(host) = Host::saving(&[]) else { return };
    for name in ["dump.rdb", "dump.rdb.kept-1", "shoal-snapshot.origin", "shoal-cluster.redb.gz"] {
        host.restore_file(name, &format!("member-1-kept/{name}"));
    }
    let unpacked = Command::new("gzip").arg("-d").arg(host.dir.join("shoal-cluster.redb.gz")).status();
    assert!(unpacked.expect("gzip runs").success());
    let mut one = Three(vec![host]);
    let mut client = one.0[0].start();
    eventually("it recovers", || says(&mut client, "CLUSTER RECOVER FORCE").contains(" 0 begin anew"));
    one.assert_keys(KEYS);
    one.delete(0, 0..100);
    one.kill_and_start_all();
    one.assert_keys(KEYS - 100);
    one.save();
    assert!(!one.0[0].dir.join("dump.rdb.kept-1").exists());
}
