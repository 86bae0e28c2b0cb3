//! A node whose memory is mostly one value saves and loads it, and refuses what would need a second copy.

use super::{PATIENCE, call, call_line, digest, fill, noise, reply};
use crate::harness::{eventually_within, node, raw, text};
use crate::limits::capped;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

/// Starts a node with 300 MB from the files in `dir`.
fn start(dir: &Path, more: &[&str]) -> (Server, Client) {
    let args =
        ["--dir", dir.to_str().unwrap(), "--maxmemory", "0", "--save", "", "--enable-debug-command", "yes"];
    let server = capped(300, &[&args, more].concat());
    let mut client = server.connect();
    await_info(&mut client, &["\nloading:0"]);
    (server, client)
}

fn await_info(client: &mut Client, lines: &[&str]) {
    eventually_within(PATIENCE, lines[0], || {
        let info = text(&call_line(client, "INFO persistence"));
        lines.iter().all(|line| info.contains(line))
    });
}

/// Asks for a snapshot, and returns the stream and what follows the `$` before the file.
fn begin_sync(server: &Server, requests: &str) -> (BufReader<TcpStream>, String) {
    let mut stream = BufReader::new(raw(server.resp_addr()));
    stream.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
    stream.get_mut().write_all(requests.as_bytes()).unwrap();
    let head = (&mut stream).lines().find_map(|line| line.unwrap().strip_prefix('$').map(String::from));
    (stream, head.expect("a file"))
}

#[track_caller]
fn assert_refused(reply: &Value) {
    assert!(reply.is_error() && text(reply).starts_with("OOM "), "{:.200}", reply.to_string());
}

/// A snapshot must neither collect the value's whole record in memory, nor load that beside the value.
fn survives_all_snapshots(kind: &str, count: usize, write: &str) {
    let dir = tempfile::tempdir().unwrap();
    let roomy = node(&["--dir", dir.path().to_str().unwrap(), "--enable-debug-command", "yes"]);
    let mut client = roomy.connect();
    await_info(&mut client, &["\nloading:0"]);
    fill(&mut client, "big", kind, count, &noise(60_000));
    let expected = digest(&mut client, "big");
    assert_eq!(text(&call_line(&mut client, "SAVE")), "OK");
    drop(roomy);

    let (server, mut client) = start(dir.path(), &[]);
    assert_refused(&call_line(&mut client, "DUMP big"));
    assert!(text(&call_line(&mut client, "DEBUG OBJECT big")).contains("serializedlength:1"));
    assert!(!call_line(&mut client, "BGSAVE").is_error());
    assert!(!call_line(&mut client, write).is_error());
    await_info(&mut client, &["rdb_bgsave_in_progress:0", "rdb_saves:1"]);
    drop(server);

    let (server, _) = start(dir.path(), &[]);
    // A follower without modules gets no documents.
    let (stream, len) = begin_sync(&server, if kind == "json" { "SYNC\r\n" } else { "PSYNC ? -1\r\n" });
    let mut file = std::fs::File::create(dir.path().join("dump.rdb")).unwrap();
    std::io::copy(&mut stream.take(len.parse().unwrap()), &mut file).unwrap();
    drop(server);

    let (server, mut client) = start(dir.path(), &[]);
    assert_eq!(text(&call_line(&mut client, "CONFIG SET appendonly yes")), "OK");
    await_info(&mut client, &["aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0", "aof_rewrites:1"]);
    drop(server);

    std::fs::remove_file(dir.path().join("dump.rdb")).unwrap();
    let (_server, mut client) = start(dir.path(), &["--appendonly", "yes"]);
    assert_eq!(digest(&mut client, "big"), expected);
}

#[test]
fn a_queue_that_fills_its_node_is_saved_and_loaded() {
    survives_all_snapshots("list", 2100, "LPOP big");
}

#[test]
fn a_snapshot_fails_if_a_write_can_neither_wait_for_it_nor_copy_its_value() {
    let dir = tempfile::tempdir().unwrap();
    let (server, mut client) = start(dir.path(), &[]);
    fill(&mut client, "big", "hash", 1800, &noise(60_000));
    // The first write does not name its key. The second waits for a while.
    for write in ["EVAL return(redis.call('HDEL','big','1')) 0", "HDEL big 2"] {
        let (mut unread, _) = begin_sync(&server, "REPLCONF capa eof rdb-only 1\r\nSYNC\r\n");
        assert_eq!(call_line(&mut client, write).int(), Some(1));
        assert!(std::io::copy(&mut unread, &mut std::io::sink()).unwrap() < 80 << 20);
    }
    eventually_within(PATIENCE, "a later snapshot succeeds", || !call_line(&mut client, "SAVE").is_error());
}

/// A compressed string of about `megabytes`.
fn compressed(megabytes: u32) -> Vec<u8> {
    let runs = (megabytes << 20) / 264;
    let [stored, len] = [2 + 3 * runs, 1 + 264 * runs].map(u32::to_be_bytes);
    [b"\xc3\x80", &stored[..], b"\x80", &len, b"\0a", &b"\xe0\xff\0".repeat(runs as usize)].concat()
}

fn payload(head: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut payload = [head, rest, &[10, 0]].concat();
    payload.extend(crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&payload).to_le_bytes());
    payload
}

/// A payload of 5 MB may expand to 400 MB.
#[test]
fn a_payload_that_expands_beyond_the_memory_is_refused() {
    for log in ["no", "yes"] {
        let dir = tempfile::tempdir().unwrap();
        let (_server, mut client) = start(dir.path(), &["--appendonly", log]);
        let (one, many) = (compressed(400), compressed(1).repeat(400));
        let document = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05";
        for payload in [payload(b"\0", &one), payload(b"\x01\x41\x90", &many), payload(document, &one)] {
            assert_refused(&call(&mut client, &[b"RESTORE", b"key", b"0", &payload]));
        }
        assert_refused(&call(&mut client, &[b"FUNCTION", b"RESTORE", &payload(b"\xf5", &one)]));
        assert_refused(&call(&mut client, &[b"ITEM.RESTORE", b"k", b"KEEP", b"\0\x0a\0\0\0\0\0\x01k", &one]));
        let fitting = payload(b"\0", &compressed(10));
        assert_eq!(text(&call(&mut client, &[b"RESTORE", b"key", b"0", &fitting])), "OK");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_string_that_fills_its_node_is_saved_and_loaded() {
        survives_all_snapshots("string", 2100, "SETRANGE big 0 changed");
    }

    #[test]
    fn a_document_that_fills_its_node_is_saved_and_loaded() {
        survives_all_snapshots("json", 2000, "JSON.ARRPOP big");
    }

    /// A transfer that holds up a write for 5 s is ended, but not for the sake of a client that has left.
    #[test]
    fn a_write_whose_client_has_gone_ends_no_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (server, mut client) = start(dir.path(), &[]);
        fill(&mut client, "big", "hash", 1800, &noise(60_000));
        let (unread, _) = begin_sync(&server, "REPLCONF capa eof rdb-only 1\r\nSYNC\r\n");
        server.connect().send_raw(b"HDEL big 2\r\n").unwrap();
        // No event shows that the snapshot has outlasted its patience.
        std::thread::sleep(std::time::Duration::from_secs(9));
        let all = 1800 * 60_000;
        assert_eq!(std::io::copy(&mut unread.take(all), &mut std::io::sink()).unwrap(), all);
        eventually_within(PATIENCE, "the write runs", || {
            call_line(&mut client, "HLEN big").int() == Some(1799)
        });
    }

    #[test]
    fn dumps_that_only_fit_one_by_one_are_refused_together() {
        let (dir, target) = (tempfile::tempdir().unwrap(), node(&[]));
        let (_server, mut client) = start(dir.path(), &[]);
        fill(&mut client, "big", "list", 100, &noise(60_000));
        let migrate = format!("MIGRATE 127.0.0.1 {}  0 60000 REPLACE KEYS", target.resp_addr().port());
        assert_refused(&call_line(&mut client, &(migrate.clone() + &" big".repeat(60))));
        client.send_raw(format!("MULTI\r\n{}", "DUMP big\r\n".repeat(60)).as_bytes()).unwrap();
        (0..61).for_each(|_| assert!(!reply(&mut client).is_error()));
        assert_refused(&call_line(&mut client, "EXEC").items()[59]);
        assert_eq!(text(&call_line(&mut client, &(migrate + " big"))), "OK");
        assert_eq!(call_line(&mut target.connect(), "LLEN big").int(), Some(100));
    }
}
