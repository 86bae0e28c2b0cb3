//! Eviction and the rules of caches see the reads that replicas answer.

use super::{await_lease, last_reply, local_reads, read_locally, start};
use crate::harness::cluster::key_at;
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;

#[test]
fn the_primary_knows_when_and_how_often_a_key_was_read() {
    let cluster = start(&["--maxmemory-policy", "allkeys-lru", "--lfu-log-factor", "1"]);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].connect());
    let key = key_at(&cluster.nodes[1], "key");
    let number = |line: &str| node.connect().line(&format!("{line} {key}")).unwrap().int().unwrap();
    last_reply(&mut client, &format!("SET {key} x"));
    eventually("it is idle", || number("OBJECT IDLETIME") >= 3);
    await_lease(node, &mut client, &key);
    assert!(number("OBJECT IDLETIME") >= 3);
    read_locally(node, || last_reply(&mut client, &format!("GET {key}")));
    // If the lease runs out meanwhile, a request may overtake the report of a read.
    eventually("the primary has heard of it", || number("OBJECT IDLETIME") < 3);

    let mut memcached = node.connect_memcached();
    assert_eq!(memcached.line(&format!("mg {key} h u\r\nmg {key}")).unwrap(), "HD h0\r\nHD\r\n");
    eventually("it has been fetched", || memcached.line(&format!("mg {key} h u")).unwrap() == "HD h1\r\n");

    last_reply(&mut client, &format!("CONFIG SET maxmemory-policy allkeys-lfu; DEL {key}; SET {key} x"));
    for replica in [node, &cluster.nodes[2]] {
        let mut client = replica.connect();
        await_lease(replica, &mut client, &key);
        pipeline(&mut client, vec![format!("GET {key}"); 10_000]);
        last_reply(&mut client, &format!("OBJECT FREQ {key}"));
    }
    // 20,000 reads give 205 on average, and half of them 146.
    assert!(number("OBJECT FREQ") > 160);
}

#[test]
fn keys_that_only_a_replica_reads_are_not_evicted() {
    let cluster = start(&["--cache", "pages db=0 maxmemory=4mb policy=allkeys-lfu"]);
    let (node, mut client, page) = (&cluster.nodes[0], cluster.nodes[0].connect(), "x".repeat(1000));
    let each = |line: &str| Vec::from_iter((0..200).map(|number| line.replace('#', &number.to_string())));
    pipeline(&mut client, each(&format!("SET hot:# {page}")));
    await_lease(node, &mut client, &each("hot:#").join(" "));
    for round in 0..60 {
        pipeline(&mut client, each("STRLEN hot:#"));
        pipeline(&mut client, each(&format!("SET cold:{round}:# {page}")));
    }
    let left = |pattern| pipeline(&mut node.connect(), each(pattern)).iter().filter(|it| *it == ":1").count();
    // A quarter of the unread keys stays. So would half of the others, if only this node's own reads counted.
    let (cold, hot) = (left("EXISTS cold:0:#"), left("EXISTS hot:#"));
    assert!(local_reads(node) > 1000 && cold < 100 && hot > 140, "{cold} cold and {hot} hot keys are left");
}

#[test]
fn a_read_renews_a_sliding_lifetime_and_one_reader_refills_a_stale_value() {
    let cluster = start(&["--cache", "sessions db=0 ttl=1h sliding=yes", "--cache", "pages db=1 stale=1h"]);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].connect());
    let key = key_at(&cluster.nodes[1], "key");
    last_reply(&mut client, &format!("SET {key} x EX 100; SET {{{key}}}later x"));
    await_lease(node, &mut client, &format!("{{{key}}}later"));
    let value = last_reply(&mut client, &format!("GET {key}"));
    assert!(cluster.nodes[1].connect().line(&format!("TTL {key}")).unwrap().int() > Some(3000));
    assert_eq!(read_locally(node, || last_reply(&mut client, &format!("GET {key}"))), value);

    last_reply(&mut client, &format!("SELECT 1; SET {key} x PX 1"));
    eventually("it has expired", || last_reply(&mut client, &format!("EXISTS {key}")) == ":0");
    last_reply(&mut client, &format!("SET {{{key}}}later x"));
    let mut readers = [node, &cluster.nodes[2]].map(|node| (node, node.connect()));
    for (node, reader) in &mut readers {
        last_reply(reader, "SELECT 1");
        await_lease(node, reader, &format!("{{{key}}}later"));
    }
    assert_eq!(
        readers.map(|(_, mut reader)| last_reply(&mut reader, &format!("GET {key}")) == value),
        [false, true]
    );
}
