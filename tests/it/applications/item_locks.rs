//! Versions and locks, where a request needs an earlier reply, or several clients and nodes take part.

mod caches;
mod stored;
mod tagged;

use crate::harness::asking::{ask, says};
use crate::harness::cluster::{Cluster, key_at, member, signal};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{self, eventually, text};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;

/// Locks a key, and returns the handle.
fn lock(client: &mut Client, arguments: &str) -> String {
    text(&ask(client, &format!("ITEM.LOCK {arguments}")).items()[1])
}

fn version(client: &mut Client, key: &str) -> i64 {
    ask(client, &format!("ITEM.GET {key}")).items()[1].int().expect("a version")
}

/// Has a new client of `node` wait for the only lock, behind `ahead` others.
fn queue_up(node: &Server, key: &str, ms: &str, ahead: usize) -> Client {
    let (mut waiter, mut observer) = (node.connect(), node.connect());
    waiter.send(&["ITEM.LOCK", key, ms, "WAIT", "60000", "CREATE"]).expect("sent");
    eventually("it waits", || {
        ask(&mut observer, "ITEM.LOCKS").items()[0].items()[5].int() == Some(ahead as i64 + 1)
    });
    waiter
}

#[test]
fn versions_are_those_of_memcached() {
    let node = harness::node(&[]);
    let (mut client, mut memcached) = (node.connect(), node.connect_memcached());
    memcached.line("set k 7 0 3\r\none").expect("a reply");
    let first = version(&mut client, "k");
    assert_eq!(memcached.line("gets k").expect("a reply"), format!("VALUE k 7 3 {first}\r\none\r\nEND\r\n"));
    let second = ask(&mut client, &format!("ITEM.SET k {first} two")).int().expect("a version");
    assert_eq!(memcached.line("gets k").expect("a reply"), format!("VALUE k 7 3 {second}\r\ntwo\r\nEND\r\n"));
    assert_eq!(memcached.line(&format!("cas k 0 0 1 {first}\r\nx")).expect("a reply"), "EXISTS\r\n");
    // A lock is no change.
    let handle = lock(&mut client, "k 60000");
    ask(&mut client, &format!("ITEM.UNLOCK k {handle}"));
    assert_eq!(memcached.line(&format!("cas k 0 0 1 {second}\r\nx")).expect("a reply"), "STORED\r\n");
    assert!(says(&mut client, &format!("ITEM.SET k {second} three")).starts_with("-CONFLICT"));
    memcached.line("ms k 1 E18446744073709551615\r\ny").expect("a reply");
    assert_eq!(version(&mut client, "k"), -1);
    ask(&mut client, "ITEM.SET k 18446744073709551615 z");
}

#[test]
fn a_handle_serves_as_long_as_its_lock() {
    let node = harness::node(&[]);
    let mut client = node.connect();
    let first = lock(&mut client, "k 60000 CREATE");
    ask(&mut client, &format!("ITEM.UNLOCK k {first}"));
    assert_eq!(says(&mut client, "EXISTS k"), ":0");
    let second = lock(&mut client, "k 60000 CREATE");
    assert!(says(&mut client, &format!("ITEM.UNLOCK k {first} VALUE stale")).starts_with("-NOTLOCKED"));
    ask(&mut client, &format!("ITEM.UNLOCK k {second} VALUE v EX 100 TAGS 1 t"));
    let third = lock(&mut client, "k 60000");
    ask(&mut client, &format!("ITEM.UNLOCK k {third} VALUE w"));
    assert_eq!([says(&mut client, "GET k"), says(&mut client, "TAG.GET k")], ["\"w\"", "[\"t\"]"]);
    assert!(ask(&mut client, "TTL k").int().is_some_and(|ttl| (50..=100).contains(&ttl)));

    let brief = lock(&mut client, "k 60000");
    ask(&mut client, &format!("ITEM.RENEW k {brief} 1"));
    eventually("the lock runs out", || ask(&mut client, "ITEM.LOCKS").items().is_empty());
    for late in [format!("ITEM.UNLOCK k {brief} VALUE late"), format!("ITEM.RENEW k {brief} 1000")] {
        assert!(says(&mut client, &late).starts_with("-NOTLOCKED"));
    }
    assert_eq!(says(&mut client, "GET k"), "\"w\"");
}

#[test]
fn a_locked_key_is_neither_expired_nor_evicted() {
    let node = harness::node(&["--maxmemory-policy", "allkeys-random"]);
    let mut client = node.connect();
    ask(&mut client, "MSET kept v lost v extended v");
    let (kept, extended) = (lock(&mut client, "kept 60000"), lock(&mut client, "extended 60000"));
    ask(&mut client, "CONFIG SET maxmemory 1");
    eventually("the other key is evicted", || says(&mut client, "DBSIZE") == ":2");
    assert!(says(&mut client, "SET more v").starts_with("-OOM"));
    ask(&mut client, "CONFIG SET maxmemory 0");
    ask(&mut client, "SET witness v");
    for key in ["kept", "extended", "witness"] {
        ask(&mut client, &format!("PEXPIRE {key} 1"));
    }
    eventually("the unlocked key expires", || says(&mut client, "DBSIZE") == ":2");
    assert_eq!(says(&mut client, "MGET kept extended"), "[\"v\" \"v\"]");
    ask(&mut client, &format!("ITEM.UNLOCK kept {kept}"));
    ask(&mut client, &format!("ITEM.UNLOCK extended {extended} EX 100"));
    eventually("the overdue key expires unasked", || says(&mut client, "DBSIZE") == ":1");
    assert_eq!(says(&mut client, "GET extended"), "\"v\"");
}

/// Each lock on `key` ends in another way, and the next waiter finds what the one before has written.
fn waiters_are_served_in_order(nodes: &[Server], key: &str) {
    let mut client = nodes[0].connect();
    let mut handle = lock(&mut client, &format!("{key} 60000 CREATE"));
    let waiters: Vec<Client> =
        (0..6).map(|at| queue_up(&nodes[at % nodes.len()], key, "60000", at)).collect();
    for (at, mut waiter) in waiters.into_iter().enumerate() {
        ask(&mut client, &format!("SET {key} {at} TAGS 1 queued"));
        let (ending, is_deleted) = match at {
            0 => (format!("ITEM.UNLOCK {key} {handle}"), false),
            1 => (format!("ITEM.RENEW {key} {handle} 1"), false),
            2 => (format!("DEL {key}"), true),
            3 => (format!("ITEM.BREAK {key}"), false),
            4 => ("TAG.DEL ANY queued".to_string(), true),
            _ => (format!("EVAL \"redis.call('item.unlock', '{key}', '{handle}')\" 1 other"), false),
        };
        ask(&mut client, &ending);
        assert!(
            says(&mut client, &format!("ITEM.LOCK {key} 60000 CREATE")).starts_with("-LOCKED"),
            "{ending}"
        );
        let granted = waiter.recv().expect("the lock");
        assert_eq!(text(&granted.items()[0]), if is_deleted { String::new() } else { at.to_string() });
        handle = text(&granted.items()[1]);
        let holder = ask(&mut client, "ITEM.LOCKS").items()[0].clone();
        assert_eq!(holder.items()[2], ask(&mut waiter, "CLIENT ID"));
        let address = nodes[at % nodes.len()].resp_addr().port().to_string();
        assert_eq!(text(&holder.items()[1]).contains(&address), nodes.len() > 1, "{holder}");
    }
    ask(&mut client, &format!("ITEM.UNLOCK {key} {handle}"));
}

/// Clients count in one key, without any other protection than its lock.
fn locks_exclude_each_other(nodes: &[Server], key: &str) {
    const CLIENTS: usize = 6;
    const ROUNDS: usize = 40;
    let count = |mut client: Client| {
        for _ in 0..ROUNDS {
            let granted = ask(&mut client, &format!("ITEM.LOCK {key} 60000 WAIT 60000 CREATE"));
            let (value, handle) = (text(&granted.items()[0]), text(&granted.items()[1]));
            let next = value.parse().unwrap_or(0) + 1;
            ask(&mut client, &format!("ITEM.UNLOCK {key} {handle} VALUE {next}"));
        }
    };
    std::thread::scope(|scope| {
        for client in nodes.iter().cycle().take(CLIENTS).map(Server::connect) {
            scope.spawn(move || count(client));
        }
    });
    assert_eq!(text(&ask(&mut nodes[0].connect(), &format!("GET {key}"))), (CLIENTS * ROUNDS).to_string());
}

#[test]
fn one_node_grants_locks_in_order() {
    let nodes = [harness::node(&[])];
    waiters_are_served_in_order(&nodes, "key");
    locks_exclude_each_other(&nodes, "counter");
}

#[test]
fn three_nodes_grant_locks_in_order() {
    let cluster = Cluster::start_with(3, &[LONG_LEASE]);
    let key = key_at(&cluster.nodes[1], "key");
    waiters_are_served_in_order(&cluster.nodes, &key);
    locks_exclude_each_other(&cluster.nodes, "counter");
    // A copy has no version to give.
    ask(&mut cluster.nodes[1].connect(), &format!("SET {key} v"));
    let seen = [0, 2, 1].map(|at| {
        let mut client = cluster.nodes[at].connect();
        ask(&mut client, "READONLY");
        version(&mut client, &key)
    });
    assert_eq!(seen, [seen[2]; 3]);
}

#[test]
fn locks_and_versions_outlast_moves_and_a_failover() {
    let mut cluster = Cluster { nodes: vec![member(None)] };
    cluster.await_that("it serves", || cluster.is_spread(1));
    let mut client = cluster.nodes[0].connect();
    ask(&mut client, "SET long \"x\"*2000000");
    let keys: Vec<String> = (0..20).map(|n| format!("early{n}")).chain(["long".to_string()]).collect();
    keys.iter().take(10).for_each(|key| drop(ask(&mut client, &format!("SET {key} v"))));
    let handles: Vec<String> =
        keys.iter().map(|key| lock(&mut client, &format!("{key} 600000 CREATE"))).collect();
    for _ in 0..2 {
        let node = member(Some(&cluster.nodes[0]));
        cluster.nodes.push(node);
    }
    cluster.settle(3);
    for (key, handle) in keys.iter().zip(handles) {
        ask(&mut client, &format!("ITEM.UNLOCK {key} {handle}"));
    }
    assert_eq!(says(&mut client, "DBSIZE"), ":11");

    let [locked, versioned, watched] =
        ["locked", "versioned", "watched"].map(|name| key_at(&cluster.nodes[0], name));
    ask(&mut client, &format!("MSET {locked} v {versioned} \"x\"*2000000 {watched} v"));
    ask(&mut cluster.nodes[1].connect(), &format!("WATCH {watched}"));
    let given_for_watch = version(&mut client, &watched);
    let (handle, known) = (lock(&mut client, &format!("{locked} 600000")), version(&mut client, &versioned));
    let mut waiter = queue_up(&cluster.nodes[1], &locked, "600000", 0);
    drop(cluster.nodes.remove(0));
    let mut client = cluster.nodes[1].connect();
    assert!(says(&mut client, &format!("ITEM.LOCK {locked} 1000")).starts_with("-LOCKED"));
    assert!(ask(&mut client, &format!("ITEM.SET {versioned} {known} short")).int() > Some(known));
    assert_eq!(version(&mut client, &watched), given_for_watch);
    ask(&mut client, &format!("ITEM.UNLOCK {locked} {handle} VALUE new"));
    assert_eq!(text(&waiter.recv().expect("the lock").items()[0]), "new");
    assert!(says(&mut client, &format!("ITEM.UNLOCK {locked} {handle}")).starts_with("-NOTLOCKED"));
}

/// Replicas must get the version of a `gets` by itself, as a large value is not sent to them again for that.
#[test]
fn the_version_that_a_memcached_client_has_seen_survives_a_failover() {
    let mut cluster = Cluster::start(3);
    let keys = ["small", "large"].map(|name| key_at(&cluster.nodes[2], name));
    let (mut client, mut memcached) = (cluster.nodes[0].connect(), cluster.nodes[0].connect_memcached());
    for (key, bytes) in keys.iter().zip([10, 2 << 20]) {
        ask(&mut client, &format!("SETRANGE {key} {bytes} x"));
    }
    let mut head =
        |key| memcached.line(&format!("gets {key}")).expect("a reply").lines().next().map(String::from);
    let before = keys.each_ref().map(&mut head);
    assert!(
        before.iter().all(|line| line.as_ref().is_some_and(|line| line.starts_with("VALUE"))),
        "{before:?}"
    );
    signal(&cluster.nodes.remove(2), "KILL");
    cluster.settle(2);
    assert_eq!(keys.each_ref().map(head), before);
}
