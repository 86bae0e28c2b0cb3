//! Unsharded databases: one node serves all their keys, and others keep copies.

use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, Writer, assert_nothing_lost, signal, write_through_all};
use crate::harness::disk::Host;
use crate::harness::{node, text};
use crate::requests::distributed::Talk;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;

fn keys_served(node: &Server) -> u64 {
    info(&mut node.connect(), "shoal_keys_served")
}

/// The nodes that serve any keys.
fn serving(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len()).filter(|at| keys_served(&cluster.nodes[*at]) > 0).collect()
}

#[test]
fn one_node_serves_the_database_and_another_takes_over() {
    let mut cluster = Cluster::start_with(3, &["--sharded", "no"]);
    let mut talk = Talk::new(&cluster);
    pipeline(&mut talk.clients[0], (0..200).map(|i| format!("SET k{i} {i}")));
    talk.check("RENAME k0 first", "+OK");
    talk.check("MGET first k1 k199", r#"["0" "1" "199"]"#);
    talk.check(
        r#"EVAL "for i = 1, 99 do redis.call('del', 'k' .. i) end return redis.call('dbsize')" 0"#,
        ":101",
    );
    talk.check("RPUSH order 150 100", ":2");
    talk.check("SORT order GET k*", r#"["100" "150"]"#);
    assert_eq!(talk.say("KEYS k1*").items().len(), 100);
    assert_eq!(talk.say("SCAN 0 COUNT 1000").items()[1].items().len(), 102);
    for node in &cluster.nodes {
        let mut memcached = node.connect_memcached();
        let reply = memcached.exchange(b"get k100 first k101\r\n").expect("a reply");
        assert_eq!(
            reply,
            b"VALUE k100 0 3\r\n100\r\nVALUE first 0 1\r\n0\r\nVALUE k101 0 3\r\n101\r\nEND\r\n"
        );
    }
    let [home] = serving(&cluster)[..] else { panic!("several nodes serve it{}", cluster.logs()) };
    signal(&cluster.nodes.remove(home), "KILL");
    let mut talk = Talk::new(&cluster);
    talk.check("MGET first k1 k199", r#"["0" nil "199"]"#);
    talk.check("DBSIZE", ":102");
}

#[test]
fn keys_move_between_sharded_and_unsharded_databases() {
    let cluster = Cluster::start_with(3, &["--sharded", "yes 1 no 2 no"]);
    for node in &cluster.nodes {
        let mut client = node.connect();
        pipeline(&mut client, (0..60).map(|i| format!("SET k{i} {i} EX 1000")));
        let mut check = |line: &str, reply: &str| {
            assert_eq!(client.line(line).expect("a reply").to_string(), reply, "{line}{}", cluster.logs());
        };
        check("MOVE k0 1", ":1");
        check("COPY k1 copy DB 2", ":1");
        check("SWAPDB 0 1", "+OK");
        check("MGET k0 k1", r#"["0" nil]"#);
        check("SWAPDB 1 2", "+OK");
        check("SELECT 2", "+OK");
        check("DBSIZE", ":59");
        check("MGET k0 k1 k59", r#"[nil "1" "59"]"#);
        check("PERSIST k59", ":1");
        check(
            r#"EVAL "redis.call('select', 1) local v = redis.call('get', 'copy') redis.call('select', 0) return v .. redis.call('get', 'k0')" 0"#,
            r#""10""#,
        );
        check("FLUSHALL", "+OK");
        check("DBSIZE", ":0");
    }
}

/// A script needs the partition that the key goes to, as well as the one that it leaves.
#[test]
fn scripts_move_and_copy_keys_between_sharded_and_unsharded_databases() {
    let sharding = ["--sharded", "yes 1 no 2 no"];
    let (cluster, lone) = (Cluster::start_with(3, &sharding), node(&sharding));
    let script = "redis.call('incr', KEYS[1]) redis.call('copy', KEYS[1], 'copy', 'db', ARGV[1], 'replace') \
                  return redis.call('move', KEYS[1], ARGV[1])";
    for node in cluster.nodes.iter().chain([&lone]) {
        let mut client = node.connect();
        let mut check = |line: &str, reply: &str| {
            assert_eq!(client.line(line).expect("a reply").to_string(), reply, "{line}{}", cluster.logs());
        };
        for key in ["a", "b", "c"] {
            for (count, db) in (1..).zip([1, 2, 0]) {
                check(&format!("EVAL \"{script}\" 1 {key} {db}"), ":1");
                check(&format!("EXISTS {key}"), ":0");
                check(&format!("SELECT {db}"), "+OK");
                check(&format!("MGET {key} copy"), &format!(r#"["{count}" "{count}"]"#));
            }
            check(&format!("EVAL \"return redis.call('move', KEYS[1], 1)\" 1 {key}"), ":1");
            check("SELECT 1", "+OK");
            check("MULTI", "+OK");
            check(&format!("EVAL \"return redis.call('move', '{key}', 0)\" 0"), "+QUEUED");
            check("EXEC", "[:1]");
            check("SELECT 0", "+OK");
            check(&format!("GETDEL {key}"), r#""3""#);
        }
    }
}

#[test]
fn the_sharding_of_an_empty_database_changes() {
    let cluster = Cluster::start(3);
    let mut talk = Talk::new(&cluster);
    talk.check("SET only 1", "+OK");
    assert!(talk.say("CONFIG SET sharded perhaps").to_string().contains("must be yes or no"));
    talk.check("CONFIG SET sharded \"yes 1 no\"", "+OK");
    talk.check("DEL only", ":1");
    for (value, nodes) in [("no", 1), ("yes", 3)] {
        talk.check(&format!("CONFIG SET sharded {value}"), "+OK");
        for client in &mut talk.clients {
            assert_eq!(text(&client.line("CONFIG GET sharded").expect("a reply").items()[1]), value);
            assert!(
                pipeline(client, (0..60).map(|i| format!("INCR k{i}")))
                    .iter()
                    .all(|reply| reply.starts_with(':'))
            );
        }
        talk.check("MGET k0 k59", r#"["3" "3"]"#);
        cluster.await_that("the keys are elsewhere", || serving(&cluster).len() == nodes);
        talk.check("FLUSHALL", "+OK");
    }
}

#[test]
fn the_example_for_queues_keeps_a_database_on_the_node_it_is_moved_to() {
    let cluster =
        Cluster::start_with(3, &["--include", concat!(env!("CARGO_MANIFEST_DIR"), "/conf/queues.conf")]);
    let mut client = cluster.nodes[0].connect();
    let jobs = (0..60).map(|i| format!("HSET job:{i} data {i}"));
    pipeline(&mut client, ["SELECT 1".to_string()].into_iter().chain(jobs));
    cluster.await_that("not one node serves it", || serving(&cluster).len() == 1);
    let other = (serving(&cluster)[0] + 1) % 3;
    let moved = client
        .line(&format!("CLUSTER MOVE 11968-12031 {}", cluster.nodes[other].resp_addr()))
        .expect("a reply");
    cluster.await_that(&format!("it has not moved: {moved}"), || serving(&cluster) == [other]);
    assert_eq!(pipeline(&mut client, ["DBSIZE", "HGET job:59 data"]), [":60", r#""59""#]);
}

#[test]
fn a_single_node_serves_unsharded_databases_like_any_other() {
    let node = node(&["--sharded", "no 1 yes"]);
    let lines = [
        "MSET a 1 b 2",
        "MOVE a 1",
        "SWAPDB 0 1",
        "MGET a b",
        "SELECT 1",
        "MGET a b",
        "CONFIG SET sharded yes",
        "SELECT 0",
        "MGET a b",
    ];
    let replies = pipeline(&mut node.connect(), lines);
    assert_eq!(replies[..6], ["+OK", ":1", "+OK", r#"["1" nil]"#, "+OK", r#"[nil "2"]"#]);
    assert_eq!(replies[6..], ["+OK", "+OK", r#"["1" nil]"#]);
}

#[test]
fn the_log_of_a_single_node_follows_a_change_of_sharding() {
    let Some(mut host) = Host::new(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    let mut client = host.start();
    for value in ["no", "yes", "no"] {
        pipeline(
            &mut client,
            (0..100).map(|i| format!("INCR k{i}")).chain([format!("CONFIG SET sharded {value}")]),
        );
    }
    pipeline(&mut client, ["INCR k0", "DEL k1"]);
    host.kill();
    assert_eq!(pipeline(&mut host.start(), ["MGET k0 k1 k99", "DBSIZE"]), [r#"["4" nil "3"]"#, ":99"]);
}

mod long {
    use super::*;

    #[test]
    fn the_sharding_of_a_database_with_keys_changes_while_clients_write() {
        let cluster = Cluster::start(3);
        let mut talk = Talk::new(&cluster);
        pipeline(&mut talk.clients[0], (0..2000).map(|i| format!("SET k{i} {i}")));
        let (names, writers) = write_through_all(&cluster, "w", 50);
        for (value, nodes) in [("no", 1), ("yes", 3), ("no", 1)] {
            talk.check(&format!("CONFIG SET sharded {value}"), "+OK");
            talk.check("MGET k0 k1000 k1999", r#"["0" "1000" "1999"]"#);
            assert_eq!(talk.say("KEYS k*").items().len(), 2000);
            cluster.await_that("the keys are elsewhere", || serving(&cluster).len() == nodes);
            assert_eq!(talk.say("CLUSTER REGION LIST").items().len(), if nodes == 1 { 16 } else { 0 });
        }
        for (name, written) in names.iter().zip(writers.into_iter().map(Writer::stop)) {
            assert!(written.errors.is_empty(), "{:?}{}", written.errors, cluster.logs());
            assert_nothing_lost(&mut talk.clients[0], name, &written);
        }
    }
}
