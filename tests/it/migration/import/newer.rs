//! Data of Redis 8.10 and later. No such server is at hand, so these are its bytes as its sources describe them.

use shoal_testkit::Server;
use shoal_testkit::resp::encode;

use super::faults::{following, full_sync, scripted};
use super::{await_info, await_that, read};
use crate::harness;
use crate::harness::asking::ask_node;
use crate::harness::cluster::Cluster;

/// A template, a small and a large hash of it, and a list.
const KEYS: &[u8] = b"\xf2\x07\x02\x03age\x04name\
    \x1e\x03ann\x10\x10\0\0\0\x03\0\x07\x01\x1e\x01\x83Ann\x04\xff\
    \x20\x03bob\x07\xc0\x28\x03Bob\
    \x01\x04jobs\x03\x01a\x01b\x01c";

fn file(header: &str, keys: &[u8]) -> Vec<u8> {
    [header.as_bytes(), keys, b"\xff\0\0\0\0\0\0\0\0"].concat()
}

fn assert_has_the_hashes(node: &Server) {
    assert_eq!(ask_node(node, "HGETALL ann"), r#"["age" "30" "name" "Ann"]"#);
    assert_eq!(ask_node(node, "HGETALL bob"), r#"["age" "40" "name" "Bob"]"#);
}

#[test]
fn a_cluster_follows_templates_and_the_commands_of_their_time() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[1];
    // HIMPORT SET comes as RESTORE without a checksum.
    let dump = b"\x1f\x01\x01\x04city\x04Rome\x0f\0\0\0\0\0\0\0\0\0";
    let stream = [
        encode(&[&b"RESTORE"[..], b"cid", b"0", dump, b"REPLACE"]),
        encode(&["LMOVEM", "jobs", "taken", "LEFT", "LEFT", "EXACTLY", "2", "OBO"]),
        encode(&["SET", "last", "1"]),
    ];
    let port = scripted(vec![("PSYNC", full_sync(&file("REDIS0015", KEYS), &stream.concat()))]);
    assert_eq!(ask_node(node, &format!("REPLICAOF 127.0.0.1 {port}")), "+OK");
    await_that(node, "it has the stream", || ask_node(node, "EXISTS last taken cid") == ":3");
    assert_has_the_hashes(node);
    assert_eq!([read(node, "HGET cid city"), ask_node(node, "LRANGE taken 0 -1")], ["Rome", r#"["b" "a"]"#]);
}

#[test]
fn a_later_version_is_refused_only_for_what_it_has() {
    for header in ["REDIS0016", "VALKEY099"] {
        let dump = b"\0\x01v\x63\0";
        let checksum = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(dump).to_le_bytes();
        let restore =
            [&b"RESTORE"[..], b"restored", b"0", &[&dump[..], &checksum].concat()].map(<[u8]>::to_vec);
        let node = following(full_sync(&file(header, b"\0\x01k\x01v"), &encode(&restore)), &[]);
        await_that(&node, "it has both keys", || ask_node(&node, "EXISTS old k restored") == ":2");
        assert!(
            harness::node(&[]).connect().call(&restore).unwrap().is_error(),
            "rdb-version-check holds for clients"
        );

        let node = following(full_sync(&file(header, b"\0\x01k\x01v\xf0\x01"), b""), &[]);
        await_info(&node, "shoal_import_error", "unknown opcode 240");
        assert_eq!(ask_node(&node, "KEYS *"), r#"["old"]"#);
    }
}

#[test]
fn a_file_with_templates_is_loaded_and_restored() {
    let dir = shoal_testkit::TempDir::new().unwrap();
    std::fs::write(dir.join("dump.rdb"), file("REDIS0015", KEYS)).unwrap();
    let restored = harness::node(&[]);
    let output = harness::command()
        .arg("restore")
        .arg(dir.join("dump.rdb"))
        .arg(restored.resp_addr().to_string())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_has_the_hashes(&restored);
    let loaded = harness::node(&["--dir", dir.join("").to_str().unwrap(), "--save", "3600 1"]);
    harness::patiently(&mut loaded.connect(), "DBSIZE");
    assert_has_the_hashes(&loaded);
}
