//! Short requests that read or take much, at nodes with little free memory.

use super::{LONG, assert_out_of_memory, capped, capped_cluster, figure};
use crate::harness::cluster::{key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually, patiently, raw, text};
use shoal_testkit::Value;
use shoal_testkit::resp::Client;
use std::io::{BufRead, BufReader, Write};

/// Has a script run `statement` for each `i` up to `count`.
fn repeat(client: &mut Client, count: usize, statement: &str) {
    for first in (1..=count).step_by(200) {
        let script = format!("for i = {first}, {} do {statement} end", count.min(first + 199));
        assert!(!client.call(&["EVAL", &script, "0"]).unwrap().is_error(), "{script}");
    }
}

/// Writes until that is refused.
fn fill(client: &mut Client) {
    let is_refused = |key| client.line(&format!("SETRANGE filler:{key} 100000 x")).unwrap().is_error();
    assert!((0..5000).any(is_refused));
}

/// Has many clients of a small node send these `requests`, the first of which ends its reply with a large value.
fn pile_up(requests: &str) {
    // A read from the small node's own copy would not wait for the slow one.
    let directives = [LONGEST_LEASE, "--region-auto", "no", "--read-from", "primary"];
    let first_reply = |mut reader: Client| reader.recv_within(LONG).ok();
    // Answers of the first size come in parts.
    for (bytes, count) in [(3_000_000, 120), (800_000, 450)] {
        // The slow node may lose its partitions in a round, so each has a cluster of its own.
        let cluster = capped_cluster(&[300, 2000, 2000], &directives);
        let [small, quick, slow] = [0, 1, 2].map(|at| &cluster.nodes[at]);
        let (large, late) = (key_at(quick, "large"), key_at(slow, "late"));
        let requests = requests.replace("<late>", &late).replace("<large>", &large) + "\r\n";
        assert!(!patiently(&mut quick.connect(), &format!("SETRANGE {large} {bytes} x")).is_error());
        let mut readers = Vec::from_iter((0..count).map(|_| small.connect()));
        let last = [(); 4].map(|()| small.connect());
        let waits = || figure(&mut small.connect(), "request_memory_waits");
        let waits_before = waits();
        signal(slow, "STOP");
        for reader in &mut readers {
            reader.send_raw(requests.as_bytes()).unwrap();
        }
        // Their answers come behind the others.
        for mut client in last {
            client.send(&["GET", &large]).unwrap();
            let _ = client.recv_within(LONG);
        }
        signal(slow, "CONT");
        let mut served = 0;
        // A full node may also close those with unread replies.
        for reply in readers.into_iter().filter_map(first_reply) {
            let reply = reply.expect("a reply");
            if reply.is_error() {
                assert_out_of_memory(&reply, &requests);
            } else {
                assert_eq!(text(reply.items().last().unwrap_or(&reply)).len(), bytes + 1);
                served += 1;
            }
        }
        assert!(served > 0, "no answer of {bytes} bytes has arrived");
        assert!(waits() > waits_before, "the answers of {bytes} bytes have not filled the node");
        eventually("it reads again", || {
            text(&patiently(&mut small.connect(), &format!("GET {large}"))).len() > bytes
        });
    }
}

#[test]
fn one_entry_reaches_more_blocked_readers_than_memory_holds_copies() {
    for limits in [&[300][..], &[300; 2]] {
        let cluster = capped_cluster(limits, &[LONGEST_LEASE]);
        let value = "x".repeat(200_000);
        let mut readers = Vec::from_iter(cluster.nodes.iter().cycle().take(800).map(|node| node.connect()));
        for reader in &mut readers {
            reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "news", "0"]).unwrap();
        }
        let mut clients = Vec::from_iter(cluster.nodes.iter().map(|node| node.connect()));
        for client in &mut clients {
            eventually("they wait", || figure(client, "blocked_clients") >= 800 / limits.len());
        }
        let read = |mut reader: Client| {
            let reply = reader.recv_within(LONG).unwrap().unwrap();
            assert!(text(&reply.items()[0].items()[1].items()[0].items()[1].items()[1]) == value);
        };
        std::thread::scope(|scope| {
            for reader in readers {
                scope.spawn(move || read(reader));
            }
            clients[0].send(&["XADD", "news", "*", "text", &value]).unwrap();
        });
    }
}

#[test]
fn a_scan_is_bounded_like_any_reply() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    repeat(
        client,
        25_000,
        "local name = i .. ('x'):rep(2000) redis.call('SET', name, 1) redis.call('SADD', 'set', name)",
    );
    for line in ["SCAN 0 COUNT 1000000", "SSCAN set 0 COUNT 1000000"] {
        assert_out_of_memory(&client.line(line).unwrap(), line);
    }
    assert_eq!(client.line("SSCAN set 0 COUNT 100").unwrap().items().len(), 2);
}

#[test]
fn a_pop_whose_reply_does_not_fit_removes_nothing() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    repeat(
        client,
        25_000,
        "local job = i .. ('x'):rep(2000) redis.call('RPUSH', 'list', job) redis.call('ZADD', 'sorted', i, job)",
    );
    for line in [
        "LPOP list 25000",
        "BLMPOP 0 1 list RIGHT COUNT 24000",
        "ZPOPMIN sorted 25000",
        "ZMPOP 1 sorted MAX COUNT 24000",
    ] {
        assert!(text(&client.line(line).unwrap()).starts_with("OOM the command was not run"), "{line}");
    }
    for line in ["LLEN list", "ZCARD sorted"] {
        assert_eq!(client.line(line).unwrap(), Value::Int(25_000));
    }
}

#[test]
fn consumers_go_on_for_longer_than_producers_but_not_for_ever() {
    let node = capped(300, &[]);
    let client = &mut node.connect();
    repeat(client, 200_000, "redis.call('XADD', 'jobs', '*', 'n', i)");
    repeat(client, 50, "redis.call('XGROUP', 'CREATE', 'jobs', i, 0)");
    fill(client);
    assert!(!client.line("XREADGROUP GROUP 2 c COUNT 5 STREAMS jobs >").unwrap().is_error());
    assert_out_of_memory(&client.line("XREADGROUP GROUP 1 c STREAMS jobs >").unwrap(), "the whole backlog");
    assert_eq!(client.line("XPENDING jobs 1").unwrap().items()[0], Value::Int(0));
    let read =
        |n| client.line(&format!("XREADGROUP GROUP {} c COUNT 500 STREAMS jobs >", 1 + n % 50)).unwrap();
    let refusal = (0..20_000).map(read).find(Value::is_error).unwrap();
    assert_out_of_memory(&refusal, "a small read");
    assert_eq!(client.line("XGROUP DESTROY jobs 1").unwrap(), Value::Int(1));
}

#[test]
fn a_snapshot_fails_if_it_has_no_memory_for_the_groups_of_a_stream() {
    let node = capped(300, &["--stop-writes-on-bgsave-error", "no"]);
    let client = &mut node.connect();
    client.line("XGROUP CREATE jobs g 0 MKSTREAM").unwrap();
    repeat(client, 20_000, "redis.call('XGROUP', 'CREATECONSUMER', 'jobs', 'g', i .. ('x'):rep(4000))");
    assert!(client.line("SAVE").unwrap().is_error());
    client.line("XGROUP DESTROY jobs g").unwrap();
    assert_eq!(text(&client.line("SAVE").unwrap()), "OK");
}

/// A snapshot copies their names, so it must count them.
#[test]
fn a_snapshot_fails_if_it_has_no_memory_for_the_producers_of_a_stream() {
    for names in ["i .. ('x'):rep(40000), 'm'", "i, ('x'):rep(40000)"] {
        let node = capped(300, &["--stop-writes-on-bgsave-error", "no"]);
        let client = &mut node.connect();
        repeat(client, 2000, &format!("redis.call('XADD', 'jobs', 'IDMP', {names}, '*', 'f', 'v')"));
        assert!(client.line("SAVE").unwrap().is_error(), "{names}");
        client.line("DEL jobs").unwrap();
        assert_eq!(text(&client.line("SAVE").unwrap()), "OK");
    }
}

#[test]
fn other_commands_that_take_what_they_return_take_nothing_either() {
    let all_fields =
        format!("HGETDEL k FIELDS 3000{}", String::from_iter((1..=3000).map(|n| format!(" {n}"))));
    for (add, take, count) in [
        ("'SADD', 'k'", "SPOP k 3000", "SCARD k"),
        ("'SADD', 'k'", "SPOP k 2000", "SCARD k"),
        ("'HSET', 'k', i", &all_fields, "HLEN k"),
        (
            "'XADD', 'k', i, 'f'",
            "XREADGROUP GROUP g c NOACK STREAMS k >",
            "EVAL return(redis.call('XINFO','GROUPS','k')[1][12]) 0",
        ),
    ] {
        let node = capped(300, &[]);
        let client = &mut node.connect();
        repeat(client, 3000, &format!("redis.call({add}, i .. ('x'):rep(30000))"));
        client.line("XGROUP CREATE k g 0").unwrap();
        assert_out_of_memory(&client.line(take).unwrap(), add);
        assert_eq!(client.call(&Vec::from_iter(count.split(' '))).unwrap(), Value::Int(3000), "{add}");
    }
}

#[test]
fn a_long_acl_log_stays_within_the_memory() {
    let node = capped(300, &["--acllog-max-len", "1000000"]);
    let (client, name) = (&mut node.connect(), "x".repeat(16_000));
    // Near the limit, a long request is refused before it can be logged.
    let is_logged = |n: &usize| {
        text(&client.call(&["AUTH", &format!("{n}:{name}"), "wrong"]).unwrap()).starts_with("WRONGPASS")
    };
    let last = (0..20_000).filter(is_logged).max().unwrap();
    assert_out_of_memory(&patiently(client, "ACL LOG 1000000"), "the whole log");
    assert!(text(&patiently(client, "ACL LOG 1").items()[0].items()[9]).starts_with(&format!("{last}:")));
}

mod long {
    use super::*;

    /// Each answer is within the limit of its request, but together they exceed the node's memory.
    #[test]
    fn answers_that_wait_for_a_slow_node_end_no_node() {
        pile_up("MGET <late> <large>");
    }

    #[test]
    fn answers_to_writes_that_wait_for_a_slow_node_end_no_node() {
        // Requests for different databases share no transaction, whose lock would let only one answer come at a time.
        pile_up("SET <large> new NX GET\r\nSELECT 1\r\nINCR <late>");
    }

    #[test]
    fn the_replies_of_a_transaction_on_several_nodes_add_up() {
        let cluster = capped_cluster(&[400; 2], &[LONGEST_LEASE]);
        let client = &mut cluster.nodes[0].connect();
        let [near, far] = [0, 1].map(|node| key_at(&cluster.nodes[node], "set"));
        for key in [&near, &far] {
            assert_eq!(client.call(&["SADD", key, &"x".repeat(900_000)]).unwrap(), Value::Int(1));
        }
        for line in [format!("SMEMBERS {near}"), format!("SMEMBERS {far}"), format!("SUNION {near} {far}")] {
            client.line("MULTI").unwrap();
            for _ in 0..400 {
                client.line(&line).unwrap();
            }
            client.line(&format!("EXISTS {near} {far}")).unwrap();
            let replies = patiently(client, "EXEC");
            let [first, .., last, exists] = replies.items() else {
                panic!("{line}: EXEC has failed: {replies}")
            };
            assert_eq!(
                (replies.items().len(), first.items().len(), exists),
                (401, 1, &Value::Int(2)),
                "{line}"
            );
            assert_out_of_memory(last, &line);
        }
    }

    #[test]
    fn a_small_third_node_does_not_limit_the_replies_of_a_transaction() {
        let cluster = capped_cluster(&[2000, 2000, 300], &[LONGEST_LEASE]);
        let client = &mut cluster.nodes[0].connect();
        let [near, far] = [0, 1].map(|node| key_at(&cluster.nodes[node], "jobs"));
        let job = "x".repeat(900_000);
        client.call(&["RPUSH", &far, &job]).unwrap();
        client.line("MULTI").unwrap();
        client.line(&format!("INCR {near}")).unwrap();
        for _ in 0..40 {
            client.line(&format!("LINDEX {far} 0")).unwrap();
        }
        client.line(&format!("LPOP {far}")).unwrap();
        assert_eq!(patiently(client, "EXEC").items().iter().filter(|reply| text(reply) == job).count(), 41);
    }

    #[test]
    fn a_dump_of_more_prefixes_than_fit_is_refused() {
        let node = capped(300, &[]);
        let mut stream = BufReader::new(raw(node.memcached_addr()));
        let mut ask = |line: &str| {
            let mut reply = String::new();
            stream.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
            stream.read_line(&mut reply).unwrap();
            reply
        };
        assert_eq!(ask("stats detail on"), "OK\r\n");
        for first in (0..350_000).step_by(100) {
            let keys = Vec::from_iter((first..first + 100).map(|n| format!("{n:0240}:")));
            assert_eq!(ask(&format!("get {}", keys.join(" "))), "END\r\n");
        }
        assert_eq!(ask("stats detail dump"), "SERVER_ERROR out of memory writing stats\r\n");
        assert_eq!([ask("stats reset"), ask("stats detail dump")], ["RESET\r\n", "END\r\n"]);
    }

    /// The lock makes a transaction copy the list, so that it can be undone.
    #[test]
    fn a_del_of_which_one_node_cannot_undo_its_part_removes_nothing() {
        let cluster = capped_cluster(&[900, 300], &["--maxmemory", "0", LONGEST_LEASE]);
        let [small, large] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
        let (client, job) = (&mut cluster.nodes[1].connect(), "x".repeat(60_000));
        for line in [format!("SET {small} 1"), format!("ITEM.LOCK {large} 600000 CREATE")] {
            assert!(!client.line(&line).unwrap().is_error(), "{line}");
        }
        for len in 1..=2000 {
            assert_eq!(client.call(&["RPUSH", &large, &job]).unwrap(), Value::Int(len));
        }
        let client = &mut cluster.nodes[0].connect();
        let reply = client.line(&format!("DEL {small} {large}")).unwrap();
        assert!(text(&reply).starts_with("OOM the command was not run"), "{reply}");
        assert_eq!(client.line(&format!("EXISTS {small} {large}")).unwrap(), Value::Int(2));
    }
}
