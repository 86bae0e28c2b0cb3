//! Tests of details that memcached's clients and operators rely on: expiration times, CAS values, the causes of
//! misses, and disabled commands.

use std::collections::BTreeMap;

use shoal_testkit::memcache::Client;
use shoal_testkit::memcache_binary::{self, Packet};

use crate::clients::memcache::Both;
use crate::harness::cluster::{Cluster, key_at};

const DENIED: &str = "CLIENT_ERROR permission denied";

/// libmemcached writes -1 as 4294967295, which Django uses for "expire now".
#[test]
fn an_expiration_time_is_a_signed_32_bit_number() {
    let mut both = Both::start(&[]);
    for past in ["4294967295", "2147483648", "-1"] {
        both.memcached(&format!("set k 0 {past} 1\nx\nms m 1 T{past}\nx\nget k m"), "STORED\nHD\nEND");
        for (request, reply) in [
            (format!("touch k {past}"), "TOUCHED"),
            (format!("gat {past} k"), "VALUE k 0 1\n1\nEND"),
            (format!("mg k T{past}"), "HD"),
            (format!("ma k T{past}"), "HD"),
            (format!("flush_all {past}"), "OK"),
        ] {
            both.memcached(&format!("ms k 1\n1\n{request}\nmg k"), &format!("HD\n{reply}\nEN"));
        }
    }
    both.memcached("set k 0 4294967396 1\nx\nmg k t", "STORED\nHD t100");
    both.memcached("set k 0 2147483647 1\nx", "STORED");
    both.redis("EXPIRETIME k", ":2147483647");
}

#[test]
fn misses_of_flushed_and_expired_items_are_counted_once() {
    let mut both = Both::start(&[]);
    both.memcached("set a 0 -1 1\nx\nget a a\nms b 1\nx\ntouch b -1\nmg b", "STORED\nEND\nHD\nTOUCHED\nEN");
    assert_eq!((both.stat("get_expired"), both.stat("get_flushed")), (2, 0));
    let keys: Vec<String> = (0..200).map(|key| format!("k{key}")).collect();
    keys.iter().for_each(|key| both.memcached(&format!("ms {key} 1\nx"), "HD"));
    both.memcached(&format!("flush_all\nget {0} {0} never", keys.join(" ")), "OK\nEND");
    assert_eq!((both.stat("get_expired"), both.stat("get_flushed")), (2, 200));
}

fn version(client: &mut Client, key: &str) -> u64 {
    let reply = client.line(&format!("mg {key} c")).expect("a reply");
    reply.trim_end().strip_prefix("HD c").and_then(|number| number.parse().ok()).expect(&reply)
}

/// meta-memcache drops a CAS value of 2^32 or more, and then writes without comparing.
#[test]
fn cas_values_are_small_and_outlive_their_primary() {
    let mut cluster = Cluster::start(3);
    let keys = ["kept", "changed", "appended"].map(|name| key_at(&cluster.nodes[2], name));
    let [kept, changed, appended] = &keys;
    let mut client = cluster.nodes[0].connect_memcached();
    let mut versions = BTreeMap::new();
    for key in &keys {
        for _ in 0..20 {
            assert_eq!(client.line(&format!("ms {key} 1\r\nx")).expect("a reply"), "HD\r\n");
            versions.insert(key, version(&mut client, key));
        }
    }
    assert_eq!(client.line(&format!("ms {changed} 1\r\ny")).expect("a reply"), "HD\r\n");
    let length = cluster.nodes[0].connect().line(&format!("APPEND {appended} y")).expect("a reply");
    assert_eq!(length.to_string(), ":2");

    cluster.nodes.remove(2);
    for (key, reply) in [(kept, "STORED\r\n"), (changed, "EXISTS\r\n"), (appended, "EXISTS\r\n")] {
        assert_eq!(
            client.line(&format!("cas {key} 0 0 1 {}\r\nz", versions[key])).expect("a reply"),
            reply,
            "{key}"
        );
        let next = version(&mut client, key);
        assert!(versions[key] < next && next < 1 << 32, "{key}: {}, then {next}", versions[key]);
    }
}

/// An administrator who disables FLUSHALL expects that memcached clients cannot flush either.
#[test]
fn disabled_commands_are_disabled_for_memcached_clients() {
    let refused: [(&str, &str, &[&str], &[u8]); 5] = [
        ("FLUSHALL", "", &["flush_all", "flush_all 1"], &[0x08, 0x18]),
        ("FLUSHDB", "only-ours", &["flush_all"], &[0x08]),
        ("DEL", "", &["delete k", "md k", "md k q"], &[0x04, 0x14]),
        ("KEYS", "", &["lru_crawler metadump all", "lru_crawler mgdump all", "stats cachedump 1 0"], &[]),
        ("CONFIG", "", &["cache_memlimit 8", "stats reset", "lru_crawler disable"], &[]),
    ];
    for (command, name, lines, opcodes) in refused {
        let mut both = Both::start(&["--rename-command", command, name]);
        both.memcached("ms k 1\nx", "HD");
        lines.iter().for_each(|line| both.memcached(line, DENIED));
        let mut binary = memcache_binary::Client::connect(both.node.memcached_addr()).expect("connected");
        for &opcode in opcodes {
            let key: &[u8] = if command == "DEL" { b"k" } else { b"" };
            let replies = binary.exchange(&Packet::request(opcode, b"", key, b"").bytes()).expect("a reply");
            assert_eq!(replies.iter().map(|reply| reply.status).collect::<Vec<_>>(), [0x20], "{command}");
        }
        both.memcached("mg k v", "VA 1\nx");
    }
    let mut both = Both::start(&["--rename-command", "SET", "", "--rename-command", "INCR", ""]);
    both.redis("MSET k 1", "+OK");
    for line in ["set k 0 0 1\n2", "add n 0 0 1\n2", "ms k 1\n2", "mg n N10", "incr k 1", "ma k"] {
        both.memcached(line, DENIED);
    }
    both.memcached("set k 0 0 1 noreply\n2\nget k n", "VALUE k 0 1\n1\nEND");
}
