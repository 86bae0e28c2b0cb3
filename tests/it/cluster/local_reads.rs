//! `read-from local`: a node answers reads from its own copies, as the primary would.

mod faults;
mod order;
mod uses;

use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use crate::commands::keyspace::info;
use crate::harness::cluster::{Cluster, key_at, member_with, slots};
use crate::harness::leases::LONG_LEASE;
use crate::harness::slow_way::{Speed, distant};
use crate::harness::{eventually, text};
use crate::scripting::scripts::pipeline;

/// Three nodes, each with a copy of all keys.
fn start(directives: &[&str]) -> Cluster {
    let directives = [&["--copies", "3", LONG_LEASE, "--region-auto", "no"], directives].concat();
    let first = member_with(None, &directives);
    let [second, third] = [(); 2].map(|()| member_with(Some(&first), &directives));
    let cluster = Cluster { nodes: vec![first, second, third] };
    cluster.await_that("each node has all partitions, and serves a third", || {
        cluster.nodes.iter().all(|node| {
            slots(node).is_ok_and(|all| all.iter().all(|(holders, _)| holders.len() == 3))
                && info(&mut node.connect(), "shoal_partitions_served") >= 85
        })
    });
    cluster
}

/// Sends `lines`, separated by `; `, as a pipeline.
fn last_reply(client: &mut Client, lines: &str) -> String {
    pipeline(client, lines.split("; ")).pop().expect("a reply")
}

fn local_reads(node: &Server) -> u64 {
    info(&mut node.connect(), "shoal_local_reads")
}

/// Repeats a `read` until `node` answers it from its copies, and returns that reply.
fn read_locally(node: &Server, mut read: impl FnMut() -> String) -> String {
    let mut reply = String::new();
    eventually("the read is local", || {
        let before = local_reads(node);
        reply = read();
        local_reads(node) > before
    });
    reply
}

/// Waits until `node` has a lease on `key`, and that is clean. This does not count as a use of it.
fn await_lease(node: &Server, client: &mut Client, key: &str) {
    read_locally(node, || last_reply(client, &format!("EXISTS {key}")));
}

/// A cache that is filled again by another connection must not get the old value, which nothing would invalidate.
#[test]
fn after_an_invalidation_no_replica_answers_with_the_old_value() {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[(); 2].map(|()| speed.clone()), &[LONG_LEASE]);
    let [primary, replica] = [0, 1].map(|at| &cluster.nodes[at]);
    let key = key_at(primary, "key");
    let [mut cache, mut writer, mut reader] = [primary, primary, replica].map(Server::connect);
    for write in [format!("SET {key} new"), format!("DEL {key}"), "FLUSHALL".into()] {
        last_reply(&mut writer, &format!("SET {key} old"));
        let old = last_reply(&mut cache, &format!("HELLO 3; CLIENT TRACKING ON; GET {key}"));
        await_lease(replica, &mut reader, &key);
        speed.set(Duration::from_millis(20), Duration::ZERO);
        writer.send(&Vec::from_iter(write.split(' '))).expect("sent");
        assert!(cache.recv().expect("a push").to_string().contains("invalidate"));
        assert_ne!(last_reply(&mut reader, &format!("GET {key}")), old, "after {write}");
        speed.set(Duration::ZERO, Duration::ZERO);
        assert!(!writer.recv().expect("a reply").is_error());
        last_reply(&mut cache, "RESET");
    }
}

#[test]
fn commands_transactions_and_scripts_read_copies() {
    let cluster = start(&[]);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].connect());
    let [a, b, c] = [0, 1, 2].map(|at| key_at(&cluster.nodes[at], "key"));
    let lone = crate::harness::node(&[]);
    let library = "#!lua name=reads\nredis.register_function{function_name='peek', flags={'no-writes'}, \
                   callback=function(keys) return redis.call('GET', keys[1]) end}";
    for client in [&mut client, &mut lone.connect()] {
        last_reply(
            client,
            &format!("MSET {a} 1 {b} 2 {c} 3; SADD {{{b}}}s x y; SADD {{{c}}}s y; XADD {{{b}}}x 1-1 f v"),
        );
        assert_eq!(text(&client.call(&["FUNCTION", "LOAD", library]).unwrap()), "reads");
    }
    for lines in [
        format!("GET {b}"),
        format!("GET {{{b}}}missing"),
        format!("LLEN {b}"),
        format!("MGET {a} {b} {c}"),
        format!("SINTER {{{b}}}s {{{c}}}s"),
        format!("XREAD STREAMS {{{b}}}x 0"),
        format!("MULTI; GET {a}; PING; STRLEN {b}; GET {c}; EXEC"),
        format!("EVAL_RO \"return redis.call('MGET', unpack(KEYS))\" 3 {a} {b} {c}"),
        format!("EVAL \"#!lua flags=no-writes\\nreturn redis.call('GET', KEYS[1])\" 1 {b}"),
        format!("EVAL_RO \"return redis.pcall('DEL', KEYS[1])\" 1 {b}"),
        format!("MULTI; EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 {b}; GET {c}; EXEC"),
        format!("FCALL peek 1 {c}"),
    ] {
        println!("{lines}");
        assert_eq!(
            read_locally(node, || last_reply(&mut client, &lines)),
            last_reply(&mut lone.connect(), &lines)
        );
    }
    for script in ["for i = 1, 2e7 do end return 1", "return redis.call('OBJECT', 'REFCOUNT', KEYS[1]) and 1"]
    {
        await_lease(node, &mut client, &b);
        assert_eq!(last_reply(&mut client, &format!("EVAL_RO \"{script}\" 1 {b}")), ":1");
    }
    let strays = format!("EVAL_RO \"return redis.call('STRLEN', ARGV[1])\" 1 {b} {c}");
    assert_eq!(last_reply(&mut client, &strays), ":1");
}

#[test]
fn memcached_reads_copies_and_their_versions_hold() {
    let cluster = start(&[]);
    let [mut client, mut at_primary] = [0, 1].map(|at| cluster.nodes[at].connect_memcached());
    let [a, b] = [1, 2].map(|at| key_at(&cluster.nodes[at], "item"));
    client.line(&format!("set {a} 5 100 1\r\nx\r\nset {b} 0 0 1\r\ny")).unwrap();
    for line in [format!("get {a}"), format!("get {a} {b}"), format!("gets {a} {b}"), format!("mg {a} v f c")]
    {
        assert_eq!(
            read_locally(&cluster.nodes[0], || client.line(&line).unwrap()),
            at_primary.line(&line).unwrap()
        );
    }
    let version = client.line(&format!("gets {b}")).unwrap().split_whitespace().nth(4).unwrap().to_string();
    assert_eq!(client.line(&format!("cas {b} 0 0 1 {version}\r\nz")).unwrap(), "STORED\r\n");
    assert_eq!(client.line(&format!("mg {a} R200")).unwrap(), "HD W\r\n");
    await_lease(&cluster.nodes[0], &mut cluster.nodes[0].connect(), &a);
    assert_eq!(client.line(&format!("mg {a}")).unwrap(), "HD Z\r\n");
}

#[test]
fn a_read_does_not_overtake_the_writes_of_its_pipeline() {
    let cluster = start(&[]);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].connect());
    let [key, other] = ["key", "other"].map(|name| key_at(&cluster.nodes[1], name));
    let writes = [
        format!("SET {key} #"),
        format!("MSET {other} # {key} #"),
        format!("MULTI; SET {other} #; SET {key} #; EXEC"),
        format!("EVAL \"redis.call('SET', KEYS[1], ARGV[1])\" 1 {key} #"),
        format!("SET {other} #; RENAME {other} {key}"),
    ];
    for (len, write) in (1..).zip(writes.iter().chain(&writes)) {
        await_lease(node, &mut client, &key);
        let write = write.replace('#', &"x".repeat(len));
        assert_eq!(last_reply(&mut client, &format!("{write}; STRLEN {key}")), format!(":{len}"), "{write}");
    }
    await_lease(node, &mut client, &key);
    let replies = node.connect_memcached().line(&format!("set {key} 0 0 1 noreply\r\nm\r\nmg {key} s"));
    assert_eq!(replies.unwrap(), "HD s1\r\n");
}

#[test]
fn settings_and_watchers_keep_reads_at_the_primary() {
    let cluster = start(&["--cache", "far db=1 read-from=primary", "--cache", "hasty db=2 ack=primary"]);
    let (node, key) = (&cluster.nodes[0], key_at(&cluster.nodes[1], "key"));
    let is_forwarded_after = |lines: &str| {
        let (mut client, before) = (node.connect(), local_reads(node));
        assert_eq!(last_reply(&mut client, lines), "+OK");
        assert_eq!(last_reply(&mut client, &format!("EXISTS {key}")), ":0");
        assert_eq!(local_reads(node), before, "{lines}");
    };
    for lines in ["SELECT 1", "SELECT 2", "CLIENT TRACKING ON", &format!("WATCH {key}")] {
        await_lease(node, &mut node.connect(), &key);
        is_forwarded_after(lines);
    }
    let mut client = cluster.nodes[2].connect();
    await_lease(node, &mut node.connect(), &key);
    last_reply(&mut client, "CLIENT TRACKING ON BCAST PREFIX key");
    is_forwarded_after("SELECT 0");
    last_reply(&mut client, "CLIENT TRACKING OFF");
    await_lease(node, &mut node.connect(), &key);
    is_forwarded_after("CONFIG SET read-from primary");
    assert_eq!(last_reply(&mut client, "CACHE SET far read-from=local; SELECT 1"), "+OK");
    await_lease(&cluster.nodes[2], &mut client, &key);
    assert!(
        last_reply(&mut client, "CACHE SET hasty read-from=local")
            .contains("needs replicated=yes and ack=copy")
    );
}
