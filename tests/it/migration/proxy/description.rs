//! What a proxy says about its servers and their data, and what it counts.

use super::pubsub::next_message;
use super::{assert_has, pipeline, proxy, servers, twemproxy, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::disk::figure;
use crate::harness::text;

#[test]
fn info_hello_and_config_describe_the_servers() {
    let Some(all) = servers("redis-server", 2, &["--maxmemory", "100mb"]) else { return };
    let node = proxy(&upstream("redis", &all), &["--cache", "own db=5 upstream=none"]);
    let (mut client, version) = (node.connect(), figure(&mut all[0].connect(), "redis_version"));
    assert_has(&says(&mut client, "HELLO 2"), &format!(r#""version" "{version}""#));
    assert_eq!(
        ["redis_version", "maxmemory", "maxmemory_policy"].map(|name| figure(&mut client, name)),
        [&version, "209715200", "noeviction"]
    );
    assert!(!says(&mut client, "INFO server").contains("valkey_version"));
    for line in ["HELLO 2", "MODULE LIST", "INFO modules"] {
        assert!(!says(&mut client, line).contains("ReJSON"), "{line}");
    }

    says(&mut all[1].connect(), "CONFIG SET maxmemory-policy allkeys-lru");
    let replies =
        pipeline(&mut client, "MSET 1a 1 22b 2 333c 3;EXPIRE 1a 100;INFO;CONFIG GET maxmemory-policy");
    assert_has(&text(&replies[2]), "\nmaxmemory_policy:allkeys-lru\r");
    assert_has(&text(&replies[2]), "\ndb0:keys=3,expires=1,");
    assert_eq!(text(&replies[3].items()[1]), "allkeys-lru");
    for line in [
        "CONFIG SET maxmemory-policy noeviction",
        "CONFIG SET appendonly yes",
        "CONFIG SET notify-keyspace-events Ex timeout 0",
    ] {
        assert_has(&says(&mut client, line), "the upstream servers have the data");
    }
    assert_eq!(says(&mut client, "CONFIG SET slowlog-max-len 7"), "+OK");

    // Monitoring goes on while a server hangs.
    signal(&all[0], "STOP");
    assert_eq!(figure(&mut client, "redis_version"), version);
    signal(&all[0], "CONT");
    says(&mut client, "SELECT 5");
    assert_ne!(figure(&mut client, "redis_version"), version);
    assert_eq!(says(&mut client, "CONFIG SET maxmemory-policy volatile-lru"), "+OK");
}

#[test]
fn events_are_switched_on_at_all_servers_or_refused() {
    let (Some(all), Some(memcached)) = (servers("redis-server", 2, &[]), servers("memcached", 1, &[])) else {
        return;
    };
    let node = proxy(&upstream("redis", &all), &[]);
    let (mut client, mut subscriber) = (node.connect(), node.connect());
    let replies = pipeline(
        &mut client,
        "CONFIG SET notify-keyspace-events Egx;CONFIG GET notify-keyspace-events;CONFIG SET notify-keyspace-events ?",
    );
    assert_eq!([replies[0].to_string(), text(&replies[1].items()[1])], ["+OK", "gxE"]);
    assert!(replies[2].is_error());
    says(&mut subscriber, "PSUBSCRIBE __keyevent@0__:expired");
    for key in all.iter().map(|server| super::key_at(&node, server)).collect::<Vec<_>>() {
        says(&mut client, &format!("PEXPIRE {key} 1"));
        assert_eq!(next_message(&mut subscriber), key);
    }

    let port = shoal_testkit::server::free_port().unwrap();
    let file = format!(
        "pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n   - {}:1\n",
        all[0].resp_addr()
    );
    let Some(other) = twemproxy(&file, port) else { return };
    for (servers, policy) in [
        (upstream("memcached", &memcached), "allkeys-lru"),
        (upstream("redis", std::slice::from_ref(&other)), "unknown"),
    ] {
        let node = proxy(&servers, &[]);
        let mut client = node.connect();
        assert_eq!(figure(&mut client, "maxmemory_policy"), policy);
        assert_has(&says(&mut client, "CONFIG SET notify-keyspace-events Ex"), "no such setting");
        assert_eq!(says(&mut client, "SET k v"), "+OK");
    }
}

#[test]
fn hits_misses_and_latency_are_counted_in_both_protocols() {
    for (kind, program) in [("redis", "redis-server"), ("memcached", "memcached")] {
        let Some(all) = servers(program, 2, &[]) else { return };
        let node = proxy(&upstream(kind, &all), &[]);
        let (mut client, mut items) = (node.connect(), node.connect_memcached());
        pipeline(&mut client, "SET a 1;GET a;GET b;MGET a b a;INCR a");
        assert_eq!(
            ["keyspace_hits", "keyspace_misses"].map(|name| figure(&mut client, name)),
            ["3", "2"],
            "{kind}"
        );
        items.line("set c 0 0 1\r\nx\r\nget c d e\r\nmg c v\r\nmg d v q\r\ndelete d").unwrap();
        let stats = items.line("stats").unwrap();
        for count in ["cmd_set 1", "cmd_get 5", "get_hits 2", "get_misses 3", "delete_misses 1"] {
            assert_has(&stats, &format!("STAT {count}\r"));
        }
        assert_eq!(
            ["keyspace_hits", "keyspace_misses"].map(|name| figure(&mut client, name)),
            ["5", "5"],
            "{kind}"
        );
        let section = text(&client.line("INFO upstream").unwrap());
        let latency_ms = |rest: &str| rest.lines().next().unwrap().parse::<f64>().unwrap();
        assert!(section.split("latency_ms=").skip(1).map(latency_ms).sum::<f64>() > 0.0, "{section}");
    }
}
