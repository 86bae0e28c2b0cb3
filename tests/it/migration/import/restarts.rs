//! Imports during which Shoal or the source restarts.

use std::process::{Command, Stdio};

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use super::{LIBRARY, assert_same, await_info, await_that, cut_over, follow, info, read, source};
use crate::harness;
use crate::harness::asking::ask_node;
use crate::harness::disk::Host;
use crate::harness::leases::MODERATE_LEASE;

const LOG: [&str; 2] = ["--appendonly", "yes"];
const RULES: [&str; 2] = ["--save", "900 1"];

/// Kills a source, and starts another process with its port and directory.
fn restart(old: &mut Server, args: &[&str]) -> Server {
    let (addr, mut command) = (old.resp_addr(), Command::new("redis-server"));
    harness::cluster::signal(old, "KILL");
    old.wait(harness::cluster::SETTLES).expect("it ends");
    command.args(["--port", &addr.port().to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command
        .args(["--repl-diskless-sync-delay", "0", "--dir"])
        .arg(old.dir())
        .args(args)
        .stdout(Stdio::null());
    let new = Server::other(command, Some(addr), None).expect("it starts");
    harness::eventually("it has loaded", || ask_node(&new, "PING") == "+PONG");
    new
}

/// Starts `size` nodes with these directives, as a cluster if they are several.
pub(super) fn hosts(size: usize, args: &[&str]) -> Option<Vec<Host>> {
    let args = [args, &[MODERATE_LEASE]].concat();
    let mut hosts: Vec<Host> = (0..size).map(|_| Host::new(&args)).collect::<Option<_>>()?;
    let seed = hosts[0].place.addr.to_string();
    hosts[1..].iter_mut().for_each(|host| host.args.extend(["--join".into(), seed.clone()]));
    power_cycle(&mut hosts);
    Some(hosts)
}

fn power_cycle(hosts: &mut [Host]) {
    for host in &mut *hosts {
        if host.dir.join("synced").exists() && host.args.contains(&LOG[0].into()) {
            host.cut_power()
        } else {
            host.kill()
        }
    }
    hosts.iter_mut().for_each(Host::spawn);
    for node in hosts.iter().map(Host::server) {
        await_that(node, "it serves", || {
            ask_node(node, "DBSIZE").starts_with(':')
                && (hosts.len() == 1 || read(node, "CLUSTER STATUS").contains("left to do: nothing"))
        });
    }
}

/// A lone node must remember its import, and a cluster must not cut over with a part of the keys.
#[test]
fn a_part_of_the_keys_is_not_taken_for_all_after_a_restart() {
    for (size, args) in [(1, &LOG[..]), (1, &[]), (3, &LOG)] {
        let Some(source) = source("redis-server", &["--databases", "32"]) else { return };
        let Some(mut hosts) = hosts(size, args) else { return };
        ask_node(&source, "DEBUG POPULATE 1000");
        // The full sync gets no further than this key.
        ask_node(&source, "MOVE key:0 20");
        follow(hosts[0].server(), &source);
        await_info(hosts[0].server(), "shoal_import_error", "database 20");
        assert_eq!(ask_node(hosts[0].server(), "SAVE"), "+OK");
        drop(source);
        power_cycle(&mut hosts);
        let node = hosts[0].server();
        assert!(ask_node(node, "SET k v").starts_with("-READONLY"), "{}", hosts[0].log());
        assert!(ask_node(node, "REPLICAOF NO ONE").contains("before it had all data"), "{}", hosts[0].log());
        await_info(node, "shoal_import_error", "only a part");
        assert_eq!([ask_node(node, "REPLICAOF NO ONE"), ask_node(node, "SET k v")], ["+OK", "+OK"]);
    }
}

#[test]
fn an_import_goes_on_after_a_restart_and_its_cut_over_lasts() {
    for args in [LOG, RULES] {
        let Some(source) = source("redis-server", &[]) else { return };
        let Some(mut hosts) = hosts(1, &args) else { return };
        follow(hosts[0].server(), &source);
        hosts[0].kill();
        ask_node(&source, "DEBUG POPULATE 1000");
        power_cycle(&mut hosts);
        await_info(hosts[0].server(), "master_link_status", "up");
        cut_over(hosts[0].server());
        power_cycle(&mut hosts);
        assert_eq!(info(hosts[0].server(), "role"), "master");
        assert_same(&source, hosts[0].server());
    }
}

#[test]
fn an_import_neither_begins_nor_ends_unless_the_disk_says_so() {
    let Some(source) = source("redis-server", &[]) else { return };
    let Some(hosts) = hosts(1, &LOG) else { return };
    let (node, path) = (hosts[0].server(), hosts[0].dir.join("dump.rdb.import"));
    std::fs::create_dir(&path).unwrap();
    let reply = ask_node(node, &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
    assert!(reply.starts_with("-ERR cannot write") && info(node, "role") == "master", "{reply}");
    std::fs::remove_dir(&path).unwrap();
    follow(node, &source);
    await_that(node, "the sync is stored", || std::fs::read_to_string(&path).unwrap().contains("Whole"));
    std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(&path)).unwrap();
    assert!(ask_node(node, "REPLICAOF NO ONE").starts_with("-ERR"));
    assert!(info(node, "shoal_import_error").contains("cannot remove"));
    std::fs::remove_dir(&path).unwrap();
    cut_over(node);
}

/// The full sync from such a source would erase the last copy of its data.
#[test]
fn a_source_that_restarts_empty_is_followed_only_when_told() {
    for hidden in ["lolwut", "psync", "info"] {
        let args = ["--rename-command", hidden, ""];
        let Some(mut old) = source("redis-server", &args) else { return };
        let Some(mut hosts) = hosts(1, &LOG) else { return };
        ask_node(&old, "DEBUG POPULATE 100");
        old.connect().call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply");
        follow(hosts[0].server(), &old);
        await_info(hosts[0].server(), "master_link_status", "up");
        let new = restart(&mut old, &args);
        ask_node(&new, "SET new 1");
        await_info(hosts[0].server(), "shoal_import_error", "restarted empty");
        hosts[0].stop();
        hosts[0].start();
        let node = hosts[0].server();
        await_info(node, "shoal_import_error", "restarted empty");
        assert_eq!([ask_node(node, "DBSIZE"), ask_node(node, "FCALL one 0")], [":100", ":1"], "{hidden}");
        follow(node, &new);
        await_info(node, "master_link_status", "up");
        assert_eq!(ask_node(node, "DBSIZE"), ":1", "{hidden}");
    }
}

#[test]
fn a_source_that_restarts_with_its_data_or_is_flushed_is_followed() {
    let Some(mut old) = source("redis-server", &[]) else { return };
    let node = harness::node(&[]);
    ask_node(&old, "DEBUG POPULATE 100");
    ask_node(&old, "SAVE");
    follow(&node, &old);
    await_info(&node, "master_link_status", "up");
    let new = restart(&mut old, &["--enable-debug-command", "yes"]);
    ask_node(&new, "SET new 1");
    await_that(&node, "it is followed", || ask_node(&node, "DBSIZE") == ":101");
    let mut client = new.connect();
    for line in ["MULTI", "CLIENT KILL TYPE replica", "DEBUG CHANGE-REPL-ID", "FLUSHALL", "EXEC"] {
        client.line(line).expect("a reply");
    }
    await_that(&node, "the flush is followed", || ask_node(&node, "DBSIZE") == ":0");
}

#[test]
fn a_shard_that_restarts_empty_is_followed_only_when_told() {
    let buses = [(); 2].map(|()| free_port().expect("a free port").to_string());
    let args = |at: usize| {
        let scanner = ["--user", "scanner", "on", ">pw", "~*", "&*", "+@all", "-psync"];
        [&["--cluster-enabled", "yes", "--cluster-port", &buses[at]][..], &scanner].concat()
    };
    let [Some(first), Some(mut second)] = [0, 1].map(|at| source("redis-server", &args(at))) else { return };
    ask_node(&first, "CLUSTER ADDSLOTSRANGE 0 14000");
    ask_node(&second, "CLUSTER ADDSLOTSRANGE 14001 16383");
    ask_node(&first, &format!("CLUSTER MEET 127.0.0.1 {} {}", second.resp_addr().port(), buses[1]));
    for shard in [&first, &second] {
        await_that(shard, "the cluster is up", || read(shard, "CLUSTER INFO").contains("state:ok"));
        (0..50).for_each(|n| drop(ask_node(shard, &format!("SET k{n} v"))));
    }
    let Some(mut hosts) = hosts(1, &LOG) else { return };
    let scanner = harness::node(&["--masteruser", "scanner", "--masterauth", "pw"]);
    for node in [hosts[0].server(), &scanner] {
        follow(node, &first);
        await_info(node, "master_link_status", "up");
    }
    let _second = restart(&mut second, &args(1));
    await_info(hosts[0].server(), "shoal_import_error", "restarted empty");
    // A new session must not begin with the healthy shard, whose snapshot would remove all keys.
    hosts[0].stop();
    hosts[0].start();
    for node in [hosts[0].server(), &scanner] {
        await_info(node, "shoal_import_error", "restarted empty");
        assert_eq!(ask_node(node, "DBSIZE"), ":50");
        follow(node, &first);
        await_info(node, "master_link_status", "up");
        assert_eq!(ask_node(node, "DBSIZE"), ask_node(&first, "DBSIZE"));
    }
}

#[test]
fn the_sample_of_an_unfinished_import_is_taken_up() {
    let Some(mut host) = Host::new(&RULES) else { return };
    let port = free_port().expect("a free port").to_string();
    let sample = include_str!("../../samples/dump-1.rdb.import").replace("6379", &port);
    std::fs::write(host.dir.join("dump.rdb.import"), sample).expect("it is written");
    host.start();
    assert_eq!(info(host.server(), "master_port"), port);
    assert!(ask_node(host.server(), "REPLICAOF NO ONE").contains("before it had all data"));
}
