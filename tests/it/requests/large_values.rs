//! Large values in a cluster: they travel in parts, and arrive whole.

mod dumps;
mod memory;
mod moves;

use crate::harness::cluster::{Cluster, key_at, member};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;
use std::time::Duration;

/// How long work on a large value may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

fn reply(client: &mut Client) -> Value {
    client.recv_within(PATIENCE).expect("the node runs").expect("a reply")
}

fn call(client: &mut Client, request: &[&[u8]]) -> Value {
    client.send(request).expect("the node runs");
    reply(client)
}

fn call_line(client: &mut Client, line: &str) -> Value {
    call(client, &Vec::from_iter(line.split(' ').map(str::as_bytes)))
}

fn digest(client: &mut Client, key: &str) -> String {
    text(&call_line(client, &format!("DEBUG DIGEST-VALUE {key}")).items()[0])
}

/// Bytes that cannot be compressed: they repeat only beyond the reach of LZF.
fn noise(len: usize) -> Vec<u8> {
    let block: Vec<u8> = (0..len.min(20_011)).map(|_| fastrand::u8(..)).collect();
    let mut noise = block.repeat(len.div_ceil(block.len()));
    noise.truncate(len);
    noise
}

/// Makes a value of this `kind` out of `count` times this `element`.
fn fill(client: &mut Client, key: &str, kind: &str, count: usize, element: &[u8]) {
    match kind {
        "json" => _ = call_line(client, &format!("JSON.SET {key} $ []")),
        "string" => _ = call(client, &[b"SET", key.as_bytes(), &element.repeat(count)]),
        _ => {}
    }
    let key = key.as_bytes();
    let letters = Vec::from_iter(element.iter().map(|byte| b'a' + byte % 26));
    let element = if kind == "json" { &letters[..] } else { element };
    for nth in 0..count {
        let number = nth.to_string().into_bytes();
        let element = &[&number, element].concat();
        let reply = match kind {
            "list" => call(client, &[b"RPUSH", key, element]),
            "set" => call(client, &[b"SADD", key, element]),
            "hash" => call(client, &[b"HSET", key, &number, element]),
            "zset" => call(client, &[b"ZADD", key, &number, element]),
            "stream" => call(client, &[b"XADD", key, b"*", b"job", element]),
            "json" => call(
                client,
                &[b"JSON.ARRAPPEND", key, b"$", &[b"{\"job\":\"", &element[..], b"\"}"].concat()],
            ),
            _ => return,
        };
        assert!(!reply.is_error(), "{kind}: {reply}");
    }
}

/// A value of several parts, no two of which are alike.
fn value(seed: u32) -> Vec<u8> {
    (0..800_000_u32).flat_map(|n| (n ^ seed).to_le_bytes()).collect()
}

#[test]
fn large_arguments_and_replies_pass_through_any_node_and_outlive_their_primary() {
    let mut cluster = Cluster::start_with(3, &["--memcached-max-item-size", "8mb"]);
    let key = |name: &str| key_at(&cluster.nodes[2], name).into_bytes();
    let mut reads: Vec<(Vec<Vec<u8>>, Vec<u8>)> = Vec::new();
    // The first node forwards, the last one serves.
    for at in [0, 2] {
        let (mut client, value) = (cluster.nodes[at].connect(), value(at as u32));
        let [text, list, queued, scripted, item] =
            ["t", "l", "q", "s", "i"].map(|name| key(&format!("{name}{at}:")));
        let pipeline: [&[&[u8]]; 8] = [
            &[b"SET", &text, b"earlier"],
            &[b"SET", &text, &value],
            &[b"APPEND", &text, b"later"],
            &[b"RPUSH", &list, b"first", &value],
            &[b"EVAL", b"return redis.call('SET', KEYS[1], ARGV[1])", b"1", &scripted, &value],
            &[b"MULTI"],
            &[b"HSET", &queued, b"field", &value],
            &[b"EXEC"],
        ];
        pipeline.iter().for_each(|request| client.send(request).unwrap());
        let replies: Vec<_> = pipeline.iter().map(|_| client.recv().unwrap()).collect();
        assert!(replies.iter().all(|reply| !reply.is_error()), "{replies:?}");
        assert_eq!(replies[2].int(), Some(value.len() as i64 + 5));
        let mut memcached = Client::connect(cluster.nodes[at].memcached_addr()).unwrap();
        let head = format!("set {} 0 0 {} noreply\r\n", item.escape_ascii(), value.len());
        memcached.send_raw(&[head.as_bytes(), &value, b"\r\n"].concat()).unwrap();
        cluster.await_that("the item is set", || client.call(&[b"EXISTS", &*item]).unwrap().int() == Some(1));
        reads.push((vec![b"GET".into(), text], [&value[..], b"later"].concat()));
        reads.push((vec![b"LINDEX".into(), list, b"1".into()], value.clone()));
        reads.push((vec![b"HGET".into(), queued, b"field".into()], value.clone()));
        reads.extend([scripted, item].map(|key| (vec![b"GET".into(), key], value.clone())));
    }
    assert!(!cluster.logs().contains("does not belong here"), "{}", cluster.logs());
    let mut client = cluster.nodes[1].connect();
    for is_gone in [false, true] {
        cluster.nodes.truncate(if is_gone { 2 } else { 3 });
        for (request, value) in &reads {
            assert!(client.call(request).unwrap().text() == Some(value), "{}", request[1].escape_ascii());
        }
    }
}

/// Links and replies share long values instead of copying them, so a later write must not show in an earlier reply.
#[test]
fn replies_of_all_sizes_keep_their_order_and_the_value_that_was_read() {
    let cluster = Cluster::start(2);
    let (mut client, mut stored) = (cluster.nodes[0].connect(), Vec::new());
    for len in [300_000, 10, 1_100_000, 20_000, 1_040_000, 100_000] {
        for node in &cluster.nodes {
            let (key, value) = (key_at(node, &format!("{len}:")), noise(len));
            assert!(!call(&mut client, &[b"SET", key.as_bytes(), &value]).is_error());
            stored.push((key, value));
        }
    }
    for (key, _) in &stored {
        client.send(&["GET", key]).unwrap();
        client.send(&["SETRANGE", key, "0", "changed"]).unwrap();
    }
    for (key, value) in &mut stored {
        assert!(reply(&mut client).text() == Some(&value[..]), "{key}");
        assert_eq!(reply(&mut client).int(), Some(value.len() as i64));
        value[..7].copy_from_slice(b"changed");
    }
    let keys = Vec::from_iter(stored.iter().map(|(key, _)| key.as_str())).join(" ");
    let all = call_line(&mut client, &format!("MGET {keys}"));
    assert!(all.items().iter().map(Value::text).eq(stored.iter().map(|(_, value)| Some(&value[..]))));
}

#[test]
fn a_large_set_is_copied_while_it_changes() {
    let mut cluster = Cluster { nodes: vec![member(None)] };
    let mut client = cluster.nodes[0].connect();
    let members: String = (0..30_000).map(|n| format!(" {n}")).collect();
    assert_eq!(client.line(&format!("SADD set{members}")).unwrap().int(), Some(30_000));
    let second = member(Some(&cluster.nodes[0]));
    cluster.nodes.push(second);
    let mut moved = 0;
    cluster.await_that("the second node has all copies", || {
        for line in [format!("SREM set {moved}"), format!("SADD set new{moved}")] {
            let reply = client.line(&line).unwrap();
            assert_eq!(reply.int(), Some(1), "{line}: {reply}");
        }
        moved += 1;
        cluster.is_spread(2)
    });
    // Under read leases, READONLY may leave a read to the primary.
    assert_eq!(text(&call_line(&mut client, "CONFIG SET read-from primary")), "OK");
    for node in &cluster.nodes {
        let mut reader = node.connect();
        reader.line("READONLY").unwrap();
        assert_eq!(reader.line("SCARD set").unwrap().int(), Some(30_000));
        let new: String = (0..moved).map(|n| format!(" new{n}")).collect();
        let found = reader.line(&format!("SMISMEMBER set{new}")).unwrap();
        assert!(found.items().iter().all(|is| is.int() == Some(1)), "{found}");
    }
}

mod long {
    use super::*;

    /// Such values are decoded on other threads, and found again by their bytes.
    #[test]
    fn large_collections_are_renamed_and_copied_between_nodes_and_reach_their_replicas() {
        let mut cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
        let mut client = cluster.nodes[0].connect();
        let mut expected = Vec::new();
        for (kind, read) in [("list", "LRANGE"), ("zset", "ZRANGE")] {
            let [first, far, near, copy] = [(1, "a"), (2, "b"), (2, "c"), (0, "d")]
                .map(|(at, name)| key_at(&cluster.nodes[at], &format!("{kind}{name}")));
            fill(&mut client, &first, kind, 40, &noise(50_000));
            let all = call_line(&mut client, &format!("{read} {first} 0 -1"));
            for line in [
                format!("RENAME {first} {far}"),
                format!("RENAME {far} {near}"),
                format!("COPY {near} {copy}"),
            ] {
                assert!(!call_line(&mut client, &line).is_error(), "{line}");
            }
            assert_eq!(call_line(&mut client, &format!("EXISTS {first} {far}")).int(), Some(0));
            expected.extend([near, copy].map(|key| (format!("{read} {key} 0 -1"), all.clone())));
        }
        for nodes in [3, 2] {
            cluster.nodes.truncate(nodes);
            expected.iter().for_each(|(line, all)| assert!(call_line(&mut client, line) == *all, "{line}"));
        }
    }
}
