//! Redis and Valkey as replicas of Shoal.

use std::io::{BufRead, BufReader, Write};

use super::*;
use crate::harness::cluster::{key_at, member_with, signal};
use crate::harness::leases::{LONG_LEASE, LONGEST_LEASE};

/// Waits, as the manual says, until `follower` has all that `node` has been written.
pub(super) fn await_offset(node: &Server, follower: &Server) {
    await_info(follower, "master_link_status", "up");
    let offset = |server, field| info(server, field).parse::<u64>().expect("an offset");
    await_that(node, "equal offsets", || {
        offset(node, "master_repl_offset") <= offset(follower, "slave_repl_offset")
    });
}

pub(super) fn syncs(node: &Server) -> [String; 2] {
    [info(node, "sync_full"), info(node, "sync_partial_ok")]
}

/// Writes `count` strings of `bytes` each, which do not compress.
pub(super) fn fill(client: &mut Client, count: usize, bytes: usize) {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut value = vec![0; bytes];
    for number in 0..count {
        rng.fill(&mut value);
        let reply = client.call(&[b"SET", format!("filler{number}").as_bytes(), &value]).expect("a reply");
        assert_eq!(reply.to_string(), "+OK");
    }
}

/// Sends PSYNC as a replica that reads nothing after the first line, which is returned.
fn stalled_replica(node: &Server) -> (impl Sized + use<>, String) {
    let mut socket = harness::raw(node.resp_addr());
    socket.write_all(b"REPLCONF capa eof\r\nPSYNC ? -1\r\n").expect("sent");
    let mut lines =
        BufReader::new(socket).lines().map(|line| line.expect("a line")).filter(|line| !line.is_empty());
    let first = lines.nth(1).expect("a reply");
    (lines, first)
}

#[test]
fn an_application_moves_to_three_nodes_and_back_without_a_lost_write() {
    let Some(redis) = source("redis-server-8", &[]) else { return };
    let (cluster, load) = (Cluster::start_with(3, &[LONG_LEASE]), Load::start(&redis));
    let node = &cluster.nodes[1];
    follow(node, &redis);
    await_info(node, "master_link_status", "up");
    load.end(&redis, node);
    ask_node(node, "DEL rounds");
    let load = Load::start(&cluster.nodes[0]);
    follow(&redis, node);
    await_info(&redis, "master_link_status", "up");
    cluster.nodes[2].connect().call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply");
    fill(&mut cluster.nodes[2].connect(), 2, 3 << 20);
    cluster.nodes[2].connect().call(&["RPUSH", "large", &"x".repeat(3 << 20)]).expect("a reply");
    for _ in 0..200 {
        let pair = redis.connect().line("MGET left right").expect("a reply");
        assert_eq!(text(&pair.items()[0]), format!("-{}", text(&pair.items()[1])), "half a transaction");
    }
    load.go_on();
    let rounds = load.stop();
    await_offset(node, &redis);
    cut_over(&redis);
    assert_eq!([read(&redis, "GET rounds"), ask_node(&redis, "FCALL one 0")], [rounds, ":1".into()]);
    assert_same(node, &redis);
    assert_eq!(syncs(node), ["1", "0"], "{}", log(node));
}

/// How many clients run transactions at once.
const WRITERS: usize = 18;

/// Runs a transaction of the client with this `number`. Each keeps the sum of all counters at 0, and the MULTIs on shared
/// keys record their order.
fn transact(client: &mut Client, number: usize) {
    let own = format!("own{number}");
    let commands = match number % 3 {
        0 => format!("INCR {own};DECR other{number}"),
        1 => format!("INCR up;DECR down;RPUSH order {number}"),
        _ => {
            let script = "redis.call('incr', KEYS[1]); return redis.call('decr', KEYS[2])";
            let reply = client.call(&["EVAL", script, "2", own.as_str(), "down"]).expect("a reply");
            assert!(reply.int().is_some(), "{reply}");
            return;
        }
    };
    for line in std::iter::once("MULTI").chain(commands.split(';')) {
        assert!(!client.line(line).expect("a reply").is_error(), "{line}");
    }
    let reply = client.line("EXEC").expect("a reply");
    assert!(reply.items().len() >= 2, "{reply}");
}

#[test]
fn a_short_break_is_resumed_and_a_long_one_is_not() {
    let Some(redis) = source("redis-server", &[]) else { return };
    let mut node = harness::node(&["--repl-backlog-size", "1mb"]);
    let mut client = node.connect();
    follow(&redis, &node);
    await_info(&node, "slave0", &format!("port={},state=online", redis.resp_addr().port()));
    assert!(ask_node(&node, "ROLE").contains(&redis.resp_addr().port().to_string()));
    client.line("SELECT 2").expect("a reply");
    for (keys, expected) in [(1, ["1", "1"]), (30, ["2", "1"])] {
        client.line("INCR n").expect("a reply");
        assert_eq!(client.line("WAIT 1 9000").expect("a reply").int(), Some(1));
        signal(&redis, "STOP");
        assert_eq!(ask_node(&node, "CLIENT KILL TYPE replica"), ":1");
        await_info(&node, "shoal_follower0", "state=away");
        fill(&mut client, keys, 100_000);
        await_that(&node, "the backlog", || {
            info(&node, "repl_backlog_active") == if keys == 1 { "1" } else { "0" }
        });
        assert_eq!(client.line("WAIT 1 20").expect("a reply").int(), Some(0));
        signal(&redis, "CONT");
        await_info(&node, "slave0", "state=online");
        await_offset(&node, &redis);
        assert_eq!(syncs(&node), expected);
        assert_same(&node, &redis);
    }
    client.send_raw(b"SELECT 0\r\nSET last word\r\nSHUTDOWN\r\n").expect("sent");
    node.wait(SETTLES).expect("it stops");
    assert_eq!(read(&redis, "GET last"), "word");
}

#[test]
fn what_a_follower_cannot_hold_is_counted() {
    let Some(redis) = source("redis-server", &[]) else { return };
    let node = harness::node(&["--cache", "pages", "db=1", "replicated=no", "--repl-dialect", "common"]);
    let write = |name: &str| {
        let mut client = node.connect();
        for line in [
            "SET %tagged v TAGS 1 red",
            "HSETEX %hash EX 1000 FIELDS 1 f v",
            "ITEM.LOCK %list 100000 CREATE",
            "SELECT 1",
            "SET %page v",
        ] {
            assert!(!client.line(&line.replace('%', name)).expect("a reply").is_error(), "{line}");
        }
        node.connect_memcached()
            .exchange(format!("set {name}item 7 0 1\r\nv\r\n").as_bytes())
            .expect("a reply");
    };
    write("early");
    follow(&redis, &node);
    await_info(&redis, "master_link_status", "up");
    write("late");
    ask_node(&node, "RPUSH earlylist a");
    await_offset(&node, &redis);
    let counted = "left_out_caches=1,left_out_tags=2,left_out_flags=2,left_out_field_lifetimes=2,";
    assert!(info(&node, "shoal_follower0").contains(counted), "{}", info(&node, "shoal_follower0"));
    assert!(
        ["their tags", "their flags", "their field lifetimes", "'pages'"]
            .iter()
            .all(|said| log(&node).contains(said))
    );
    assert_eq!(
        [ask_node(&redis, "DBSIZE"), ask_node(&redis, "LLEN earlylist"), info(&redis, "db1")],
        [":7", ":1", ""]
    );
    assert_eq!([read(&redis, "HGET earlyhash f"), read(&redis, "GET lateitem")], ["v", "v"]);
}

#[test]
fn a_follower_that_tells_no_version_gets_the_ttls_of_fields() {
    let Some(redis) = source("redis-server-8", &["--repl-rdb-channel", "no"]) else { return };
    let node = harness::node(&[]);
    follow(&redis, &node);
    await_offset(&node, &redis);
    for key in ["first", "second"] {
        ask_node(&node, &format!("HSETEX {key} EXAT 4000000000 FIELDS 1 f v"));
        let expiry = format!("HEXPIRETIME {key} FIELDS 1 f");
        await_that(&node, "the TTL", || ask_node(&redis, &expiry) == "[:4000000000]");
    }
    assert_eq!(info(&node, "sync_full"), "2");
}

#[test]
fn replication_stops_rather_than_leave_out_a_document_or_the_ttl_of_a_field() {
    for (write, why) in
        [("HSETEX k EX 1000 FIELDS 1 f v", "repl-dialect"), ("JSON.SET k $ 1", "repl-modules")]
    {
        let Some(redis) = source("redis-server", &[]) else { return };
        let node = harness::node(&[]);
        follow(&redis, &node);
        await_offset(&node, &redis);
        ask_node(&node, write);
        await_that(&node, "a second full sync", || info(&node, "sync_full") != "1");
        await_that(&node, "its end", || log(&node).matches("is disconnected").count() > 1);
        assert!(log(&node).contains(why), "{}", log(&node));
        assert_eq!([info(&redis, "master_link_status"), ask_node(&redis, "EXISTS k")], ["down", ":0"]);
    }
}

#[test]
fn a_follower_that_reads_nothing_holds_up_neither_clients_nor_saving() {
    let node =
        harness::node(&["--repl-backlog-size", "1mb", "--rdbcompression", "no", "--rdbchecksum", "no"]);
    ask_node(&node, "CONFIG SET client-output-buffer-limit \"replica 4mb 0 0\"");
    (0..20).for_each(|number| drop(ask_node(&node, &format!("SETRANGE large{number} 1000000 x"))));
    let (_socket, first) = stalled_replica(&node);
    assert!(first.starts_with("+FULLRESYNC"), "{first}");
    await_that(&node, "a snapshot", || ask_node(&node, "BGSAVE").contains("started"));
    await_info(&node, "rdb_saves", "1");
    assert!(info(&node, "shoal_follower0").contains("state=syncing"));
    fill(&mut node.connect(), 50, 100_000);
    await_that(&node, "its end", || info(&node, "mem_replication_backlog") == "0");
    assert!(log(&node).contains("client-output-buffer-limit"), "{}", log(&node));
}

#[test]
fn a_node_that_may_lack_keys_refuses_followers() {
    let Some(redis) = source("redis-server", &[]) else { return };
    let warm =
        harness::node(&["--upstream", "redis", &redis.resp_addr().to_string(), "--upstream-mode", "warm"]);
    let importing = harness::node(&[]);
    follow(&importing, &redis);
    for (node, why) in [(&warm, "upstream"), (&importing, "REPLICAOF NO ONE")] {
        let (_, first) = stalled_replica(node);
        assert!(first.starts_with("-NOMASTERLINK") && first.contains(why), "{first}");
    }
    let mut client = warm.connect();
    for (line, reply) in [
        ("PSYNC ? x", "-ERR value is not"),
        ("REPLCONF listening-port 70000", "-ERR Invalid"),
        ("REPLCONF ip-address \"a\\r\\nrole:slave\"", "-ERR REPLCONF"),
        ("REPLCONF listening-port 1", "+OK"),
        ("SYNC", "-NOMASTERLINK"),
    ] {
        assert!(client.line(line).expect("a reply").to_string().starts_with(reply), "{line}");
    }
}

#[test]
fn the_sample_of_a_log_that_was_written_for_a_follower_is_loaded() {
    let Some(mut host) = harness::disk::Host::new(&["--appendonly", "yes"]) else { return };
    host.restore_log("log-1-followed");
    host.start();
    let found =
        ["DBSIZE", "LLEN list", "HINCRBY hash f 0", "EXISTS a b"].map(|line| ask_node(host.server(), line));
    assert_eq!(found, [":4", ":2", ":2", ":2"]);
}

mod long {
    use super::*;

    #[test]
    fn a_follower_stays_current_through_moves_regions_and_a_failover() {
        let Some(valkey) = source("valkey-server", &[]) else { return };
        let mut cluster = Cluster::start_with(3, &[LONG_LEASE]);
        let load = Load::start(&cluster.nodes[0]);
        follow(&valkey, &cluster.nodes[0]);
        await_info(&valkey, "master_link_status", "up");
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &[LONG_LEASE]));
        cluster.settle(4);
        assert_eq!(ask_node(&cluster.nodes[1], "CLUSTER REGION ADD 0 list"), "+OK");
        load.go_on();
        drop(cluster.nodes.remove(1));
        cluster.settle(3);
        let mut client = cluster.nodes[1].connect();
        for line in [
            "SWAPDB 3 5",
            "CACHE SET one db=6 sharded=no",
            "SELECT 6",
            "SET a 1",
            "MULTI",
            "FLUSHDB",
            "SET b 1",
            "EXEC",
        ] {
            assert!(!client.line(line).expect("a reply").is_error(), "{line}");
        }
        load.go_on();
        load.stop();
        await_offset(&cluster.nodes[0], &valkey);
        assert_same(&cluster.nodes[0], &valkey);
        assert_eq!(syncs(&cluster.nodes[0]), ["1", "0"], "{}", cluster.logs());

        // While a node is silent, nobody knows what the follower lacks.
        let key = key_at(&cluster.nodes[0], "k");
        signal(&cluster.nodes[1], "STOP");
        signal(&cluster.nodes[2], "STOP");
        await_info(&cluster.nodes[0], "shoal_follower0", "lag_bytes=1,");
        cluster.nodes[1..].iter().for_each(|node| signal(node, "CONT"));
        cluster.await_that("a write", || ask_node(&cluster.nodes[0], &format!("SET {key} last")) == "+OK");
        await_offset(&cluster.nodes[0], &valkey);
        assert_eq!(read(&valkey, &format!("GET {key}")), "last");
    }

    #[test]
    fn a_follower_shows_no_half_of_many_concurrent_transactions() {
        let Some(redis) = source("redis-server", &[]) else { return };
        // A region would bring the keys to one node.
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--region-auto", "no"]);
        let node = &cluster.nodes[0];
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        let mut read_all = String::from("MGET up down");
        for number in 0..WRITERS {
            read_all += &format!(" own{number} other{number}");
            let mut client = cluster.nodes[number / 3 % 3].connect();
            let stop = Arc::clone(&stop);
            writers.push(std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    transact(&mut client, number);
                }
            }));
        }
        // The snapshot, too, is cut among the transactions.
        follow(&redis, node);
        await_info(&redis, "master_link_status", "up");
        let mut reader = redis.connect();
        let mut shared_count = || {
            let reply = reader.line(&read_all).expect("a reply");
            let counts: Vec<i64> =
                reply.items().iter().map(|count| text(count).parse().unwrap_or(0)).collect();
            let sums: Vec<i64> = counts.chunks(2).map(|pair| pair[0] + pair[1]).collect();
            let are_pairs_whole = sums[1..].iter().step_by(3).all(|sum| *sum == 0);
            assert!(are_pairs_whole && sums.iter().sum::<i64>() == 0, "half a transaction: {counts:?}");
            counts[0]
        };
        for _ in 0..100 {
            let before = shared_count();
            await_that(node, "more transactions", || shared_count() > before);
        }
        // The feed must catch up although some transaction is always under way.
        let mut client = node.connect();
        client.line("SET awaited 1").expect("a reply");
        await_that(node, "WAIT", || client.line("WAIT 2 1000").expect("a reply").int() == Some(2));
        assert_eq!(read(&redis, "GET awaited"), "1");
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().expect("its transactions succeed");
        }
        await_offset(node, &redis);
        assert_same(node, &redis);
        assert_eq!(syncs(node), ["1", "0"], "{}", cluster.logs());
    }
}
