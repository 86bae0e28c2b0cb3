//! DUMP of a large value lets others run, and answers with the value as it was at one instant.

use super::{call, call_line, digest, fill, noise, reply};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{node, text};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

const ARGS: [&str; 5] = ["--workers", "1", "--enable-debug-command", "yes", LONGEST_LEASE];

fn restore(client: &mut Client, key: &str, dump: &Value) {
    let request: [&[u8]; 5] = [b"RESTORE", key.as_bytes(), b"0", dump.text().expect("a dump"), b"REPLACE"];
    assert_eq!(text(&call(client, &request)), "OK");
}

#[test]
fn values_that_are_dumped_in_slices_are_restored_here_and_in_redis() {
    let (server, redis) = (node(&ARGS), Server::redis(&[]).ok());
    let mut client = server.connect();
    let compressible = [noise(200_000), noise(100).repeat(9000), vec![b'0'; 200_000]].concat();
    for kind in ["string", "list", "set", "hash", "zset", "stream", "json"] {
        for (count, element) in [(600, &noise(2000)), (2, &noise(1_100_000)), (2, &compressible)] {
            call_line(&mut client, "DEL big");
            fill(&mut client, "big", kind, count, element);
            let mut dump = call_line(&mut client, "DUMP big");
            assert!(
                dump == call_line(&mut client, "EVAL return(redis.call('DUMP',KEYS[1])) 1 big"),
                "{kind}"
            );
            if let Some(redis) = redis.as_ref().filter(|_| kind != "json") {
                restore(&mut redis.connect(), "big", &dump);
                dump = call_line(&mut redis.connect(), "DUMP big");
            }
            restore(&mut client, "copy", &dump);
            assert_eq!(digest(&mut client, "copy"), digest(&mut client, "big"), "{kind}");
        }
    }
}

/// Has `asked` dump a queue of `serving`, and sends `write` there before the dump is complete. A counter in the
/// same partition shows when that is.
fn dump_amid(asked: &Server, serving: &Server, key: &str, write: &str) -> Value {
    let (mut client, mut other) = (asked.connect(), serving.connect());
    let (marker, element) = (format!("{{{key}}}marker"), noise(100).repeat(600));
    for _ in 0..20 {
        call_line(&mut other, &format!("DEL {key} {marker}"));
        fill(&mut other, key, "list", 500, &element);
        client.send_raw(format!("INCR {marker}\r\nDUMP {key}\r\nINCR {marker}\r\n").as_bytes()).unwrap();
        let seen = (0..1_000_000)
            .find_map(|_| call_line(&mut other, &format!("GET {marker}")).text().map(<[u8]>::to_vec));
        assert!(!call_line(&mut other, write).is_error());
        let [_, dump, _] = [(); 3].map(|()| reply(&mut client));
        if seen.as_deref() == Some(b"1") {
            return dump;
        }
    }
    panic!("nobody is served during a dump");
}

#[test]
fn a_value_may_change_while_it_is_dumped() {
    let server = node(&ARGS);
    let mut client = server.connect();
    for write in ["LPOP big 9", "DEL big", "EVAL redis.call('LPOP','big',9) 0", "FLUSHALL", "SWAPDB 0 1"] {
        let dump = dump_amid(&server, &server, "big", write);
        if dump == Value::NullBulk && matches!(write, "FLUSHALL" | "SWAPDB 0 1") {
            continue;
        }
        restore(&mut client, "copy", &dump);
        assert_eq!(call_line(&mut client, "LLEN copy").int(), Some(500), "{write}");
    }
}

#[test]
fn a_forwarded_dump_lets_others_run() {
    let cluster = Cluster::start_with(2, &ARGS);
    let key = key_at(&cluster.nodes[1], "big");
    let dump = dump_amid(&cluster.nodes[0], &cluster.nodes[1], &key, &format!("LSET {key} 0 changed"));
    let mut client = cluster.nodes[0].connect();
    restore(&mut client, "copy", &dump);
    assert_eq!(call_line(&mut client, "LLEN copy").int(), Some(500));
}
