//! RENAME, MOVE, COPY and RESTORE of a large value let others run while they encode, copy or decode it.

use super::{PATIENCE, call, call_line, digest, fill, noise, reply};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{eventually_within, node, text};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::path::Path;

const ARGS: [&str; 5] = ["--workers", "1", "--enable-debug-command", "yes", LONGEST_LEASE];

fn logging(dir: &Path) -> (Server, Client) {
    let log = ["--dir", dir.to_str().unwrap(), "--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"];
    let server = node(&[&ARGS[..], &log, &["--save", ""]].concat());
    let mut client = server.connect();
    eventually_within(PATIENCE, "the log is open", || {
        let info = text(&call_line(&mut client, "INFO persistence"));
        ["\nloading:0", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0"]
            .iter()
            .all(|it| info.contains(it))
    });
    (server, client)
}

/// Sends `request`, which makes the key `new`, and has a bystander send `write` after five turns during it. False if the
/// bystander has not had as many. Both have been answered on return.
fn amid(server: &Server, request: &str, write: &str) -> bool {
    let (mut client, mut other) = (server.connect(), server.connect());
    call_line(&mut other, "DEL begun new");
    client.send_raw(format!("INCR begun\r\n{request}\r\n").as_bytes()).unwrap();
    let seen = (0..1_000_000).map(|_| call_line(&mut other, "EXISTS begun new").int());
    let turns = seen.take_while(|keys| *keys != Some(2)).filter(|keys| *keys == Some(1)).take(5).count();
    // The request rests for a moment before its first slice.
    std::thread::sleep(std::time::Duration::from_millis(3));
    assert!(!call_line(&mut other, write).is_error());
    (0..2).for_each(|_| _ = reply(&mut client));
    turns == 5
}

#[test]
fn a_bystander_gets_turns_and_its_writes_are_not_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (mut server, mut client) = logging(dir.path());
    // The script does not name its key, so it cannot wait.
    for write in ["LPOP big", "EVAL redis.call('LPOP','big') 0", "SWAPDB 0 1"] {
        for request in ["RENAME big new", "COPY big new"] {
            let has_had_turns = (0..20).any(|_| {
                call_line(&mut client, "FLUSHALL");
                fill(&mut client, "big", "list", 200, &noise(60_000));
                amid(&server, request, write)
            });
            assert!(has_had_turns, "nobody is served during {request}");
            let expected = ["big", "new"].map(|key| digest(&mut client, key));
            call_line(&mut client, "WAITAOF 1 0 0");
            drop(server);
            (server, client) = logging(dir.path());
            assert_eq!(["big", "new"].map(|key| digest(&mut client, key)), expected, "{request}, {write}");
        }
    }
}

#[test]
fn values_of_all_types_reach_the_log_with_their_lifetimes() {
    const KINDS: [&str; 7] = ["string", "list", "set", "hash", "zset", "stream", "json"];
    let dir = tempfile::tempdir().unwrap();
    let (server, mut client) = logging(dir.path());
    let digests = KINDS.map(|kind| {
        fill(&mut client, "big", kind, 30, &noise(40_000));
        call_line(&mut client, "HEXPIRE big 9000 FIELDS 1 7");
        call_line(&mut client, "XGROUP CREATE big workers 0");
        call_line(&mut client, "XREADGROUP GROUP workers one COUNT 2 STREAMS big >");
        call_line(&mut client, "EXPIRE big 9000");
        let (expected, dump) = (digest(&mut client, "big"), call_line(&mut client, "DUMP big"));
        let (key, dump) = (format!("{kind}0"), dump.text().unwrap());
        assert!(call(&mut client, &[b"RESTORE", key.as_bytes(), b"0", &dump[1..]]).is_error());
        assert_eq!(text(&call(&mut client, &[b"RESTORE", key.as_bytes(), b"9000000", dump])), "OK");
        assert_eq!(call_line(&mut client, &format!("RENAMENX big {kind}0")).int(), Some(0));
        assert_eq!(call_line(&mut client, &format!("COPY big {kind}1")).int(), Some(1));
        assert_eq!(call_line(&mut client, &format!("RENAMENX big {kind}2")).int(), Some(1));
        expected
    });
    let check = |client: &mut Client| {
        for nth in 0..3 {
            assert_eq!(KINDS.map(|kind| digest(client, &format!("{kind}{nth}"))), digests);
            assert!(call_line(client, &format!("TTL list{nth}")).int() > Some(0));
            assert!(call_line(client, &format!("HTTL hash{nth} FIELDS 1 7")).items()[0].int() > Some(0));
            assert_eq!(call_line(client, &format!("XPENDING stream{nth} workers")).items()[0].int(), Some(2));
        }
    };
    check(&mut client);
    call_line(&mut client, "WAITAOF 1 0 0");
    drop(server);
    check(&mut logging(dir.path()).1);
}

#[test]
fn a_bystander_gets_turns_while_a_payload_is_decoded() {
    let server = node(&ARGS);
    let (mut client, mut other) = (server.connect(), server.connect());
    call_line(&mut client, "EVAL for\tn=1,1e5\tdo\tredis.call('SADD','big',n)\tend 0");
    let dump = call_line(&mut client, "DUMP big");
    let has_had_turns = (0..20).any(|_| {
        call_line(&mut other, "DEL new");
        client.send(&[b"RESTORE", &b"new"[..], b"0", dump.text().unwrap()]).unwrap();
        // The node has a thread of this name only while it decodes.
        let is_decoding = || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().flatten();
            threads
                .flat_map(|thread| std::fs::read(thread.path().join("comm")))
                .any(|name| name == b"decode\n")
        };
        let waiting = (0..1_000_000).take_while(|_| call_line(&mut other, "EXISTS new").int() == Some(0));
        let turns = waiting.filter(|_| is_decoding()).count();
        assert_eq!(text(&reply(&mut client)), "OK");
        turns >= 2
    });
    assert!(has_had_turns);
    assert_eq!(call_line(&mut client, "SCARD new").int(), Some(100_000));
}

#[test]
fn a_request_is_not_refused_for_the_memory_of_its_own_result() {
    let server = node(&ARGS);
    let mut client = server.connect();
    fill(&mut client, "big", "list", 400, &noise(60_000));
    let info = text(&call_line(&mut client, "INFO memory"));
    let used: usize = info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse().ok()).unwrap();
    let limit = format!("CONFIG SET maxmemory-policy noeviction maxmemory {}", used + (8 << 20));
    assert_eq!(text(&call_line(&mut client, &limit)), "OK");
    assert_eq!(call_line(&mut client, "COPY big new").int(), Some(1));
    assert!(text(&call_line(&mut client, "COPY big more")).starts_with("OOM "));
}

#[test]
fn a_transaction_that_changes_a_value_moves_the_changed_one() {
    let cluster = Cluster::start_with(2, &[&ARGS[..], &["--read-from", "primary"]].concat());
    let mut client = cluster.nodes[0].connect();
    let from = key_at(&cluster.nodes[1], "from");
    for to in cluster.nodes.iter().map(|node| key_at(node, "to")) {
        fill(&mut client, &from, "list", 30, &noise(60_000));
        for line in ["MULTI", &format!("LPOP {from}"), &format!("COPY {from} {to}"), "EXEC"] {
            assert!(!call_line(&mut client, line).is_error());
        }
        assert_eq!(call_line(&mut client, &format!("LLEN {to}")).int(), Some(29));
        call_line(&mut client, &format!("LPOP {from}"));
        assert_eq!(text(&call_line(&mut client, &format!("RENAME {from} {to}"))), "OK");
        for mut reader in cluster.nodes.iter().map(Server::connect) {
            call_line(&mut reader, "READONLY");
            eventually_within(PATIENCE, "each copy has it", || {
                call_line(&mut reader, &format!("LLEN {to}")).int() == Some(28)
            });
        }
    }
}
