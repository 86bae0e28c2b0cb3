//! Files, logs and streams of Redis 8.8 and Valkey 9.1, with their newest commands and with values that Shoal cannot hold.

use super::{assert_restore, directory, figure, log, started_in};
use crate::harness::asking::{ask_node, says};
use crate::harness::{self, eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::server::free_port;
use std::path::Path;

/// Writes that a log has in another form than clients send them in. A server refuses those that it lacks.
const NEWER: &[&str] = &[
    "XADD once IDMP p first * a 1",
    "XCFGSET once IDMP-DURATION 5000 IDMP-MAXSIZE 50",
    "XADD once IDMP p second * a 2",
    "XADD limited MAXLEN ~ 100 LIMIT 10 * a 1",
    "XADD jobs 1-0 a 1",
    "XADD jobs 2-0 a 2",
    "XADD jobs 3-0 a 3",
    "XADD jobs 4-0 a 4",
    "XGROUP CREATE jobs group 0",
    "XREADGROUP GROUP group one STREAMS jobs >",
    "XNACK jobs group FAIL IDS 1 1-0",
    "XNACK jobs group FATAL IDS 1 2-0",
    "XACKDEL jobs group DELREF IDS 1 3-0",
    "XDELEX jobs ACKED IDS 1 4-0",
    "XGROUP CREATE empty group $ MKSTREAM",
    "HSETEX hash EX 1000 FIELDS 3 a 1 b 2 c 3",
    "HGETEX hash EX 500 FIELDS 1 b",
    "HGETDEL hash FIELDS 1 c",
    "HINCRBYFLOAT hash a 1.5",
    "MSETEX 2 m 1 n 2 EX 1000",
    "DELEX m IFEQ 1",
    "DELIFEQ m 1",
    "SET n 3 IFEQ 2 KEEPTTL",
    "SET o 1 IFNE 2",
    "INCREX i BYINT 5 EX 1000",
];
const READS: &[&str] = &[
    "DBSIZE",
    "XRANGE once - +",
    "XRANGE limited - +",
    "XRANGE jobs - +",
    "XINFO GROUPS jobs",
    "XINFO GROUPS empty",
    "HMGET hash a b c",
    "HPEXPIRETIME hash FIELDS 2 a b",
    "MGET m n o i",
    "PEXPIRETIME n",
];

/// Starts `program` in `dir`, if it is installed.
fn other(program: &str, dir: &Path, args: &[&str]) -> Option<Server> {
    // It ends by a kill. With `everysec`, it would put off writing its log while a sync is running.
    let own = ["--dir", &dir.to_string_lossy(), "--repl-diskless-sync-delay", "0", "--appendfsync", "always"];
    Server::like_redis(program, &[&own[..], args].concat())
        .inspect_err(|_| shoal_testkit::missing(program))
        .ok()
}

fn rewrite(server: &Server) {
    let mut client = server.connect();
    says(&mut client, "BGREWRITEAOF");
    eventually("it is rewritten", || figure(&mut client, "aof_rewrite_in_progress") == "0");
}

/// What a node in `dir` says as it refuses to start.
fn refusal(dir: &Path, args: &[&str]) -> String {
    let (mut command, port) = (harness::command(), free_port().expect("a port").to_string());
    let output =
        command.args(["--port", &port, "--memcached-port", "0", "--dir"]).arg(dir).args(args).output();
    String::from_utf8_lossy(&output.expect("it starts").stderr).into()
}

/// XIDMPRECORD must not stop the start, and an XADD with LIMIT must not be passed over.
#[test]
fn logs_with_the_newest_commands_load() {
    for program in ["redis-server-8", "valkey-server"] {
        for is_rewritten in [false, true] {
            let (dir, logs) = (directory(), ["--appendonly", "yes", "--aof-use-rdb-preamble", "no"]);
            let Some(source) = other(program, &dir, &logs) else { return };
            pipeline(&mut source.connect(), NEWER.iter().copied());
            if is_rewritten {
                rewrite(&source);
            }
            let mut reads = READS.to_vec();
            if program == "redis-server-8" {
                reads.extend(["XADD once IDMP p second * a 2", "XPENDING jobs group"]);
            }
            let expected = pipeline(&mut source.connect(), reads.iter().copied());
            drop(source);
            let node = started_in(&dir, &logs[..2]);
            assert_eq!(pipeline(&mut node.connect(), reads), expected, "{program}\n{}", log(&node));
            assert!(!log(&node).contains("passed over"), "{}", log(&node));
        }
    }
}

/// Gives Redis two arrays and a vector set, which is a module's, between ordinary keys.
fn write_unknown(source: &Server) {
    let writes = [
        "SET before 1",
        "ARSET array 0 text 7 1.5",
        "ARINSERT ring x",
        "VADD vectors VALUES 2 1 2 e",
        "SET after 1",
    ];
    pipeline(&mut source.connect(), writes.into_iter().chain(["EXPIRE array 1000", "EXPIRE vectors 1000"]));
}

/// Has Redis replace three ordinary keys by arrays, and set the key `last`.
fn replace_by_unknown(source: &Server) {
    let mut client = source.connect();
    pipeline(&mut client, ["MSET a 1 b 1 c 1", "COPY array a REPLACE", "RENAME ring b"]);
    let dump = client.line("DUMP array").expect("a reply");
    client.call(&[&b"RESTORE"[..], b"c", b"0", dump.text().expect("a dump"), b"REPLACE"]).expect("a reply");
    pipeline(&mut client, ["MULTI", "ARSET array 9 x", "SET last 1", "EXEC"]);
}

#[test]
fn a_snapshot_loads_and_is_restored_without_its_unknown_types() {
    let dir = directory();
    let Some(source) = other("redis-server-8", &dir, &[]) else { return };
    write_unknown(&source);
    ask_node(&source, "SAVE");
    assert!(refusal(&dir, &[]).contains("skip-unknown-types yes"));
    let (file, target) = (dir.join("dump.rdb"), node(&[]));
    assert_restore(&[], &[&file], &target, 1, "skip-unknown-types yes");
    assert_restore(&["--skip-unknown-types"], &[&file], &target, 0, "(array=2,vectorset=1)");
    ask_node(&target, "CONFIG SET skip-unknown-types yes");
    assert_restore(&[], &[&file], &target, 0, "key \"vectors\" of database 0 is left out");
    let loaded = started_in(&dir, &["--skip-unknown-types", "yes", "--hide-user-data-from-log", "no"]);
    assert_eq!(figure(&mut loaded.connect(), "shoal_skipped_types"), "array=2,vectorset=1");
    assert!(log(&loaded).contains("\"ring\""), "{}", log(&loaded));
    for node in [&loaded, &target] {
        assert_eq!(
            pipeline(&mut node.connect(), ["DBSIZE", "TTL before", "TTL after"]),
            [":2", ":-1", ":-1"]
        );
    }
}

#[test]
fn a_log_loads_without_its_unknown_types() {
    let (dir, logs) = (directory(), ["--appendonly", "yes"]);
    let Some(source) = other("redis-server-8", &dir, &logs) else { return };
    write_unknown(&source);
    replace_by_unknown(&source);
    drop(source);
    assert!(refusal(&dir, &logs).contains("skip-unknown-types yes"));
    let node = started_in(&dir, &["--appendonly", "yes", "--skip-unknown-types", "yes"]);
    assert_eq!(pipeline(&mut node.connect(), ["DBSIZE", "EXISTS before after last"]), [":3", ":3"]);
    assert_eq!(figure(&mut node.connect(), "shoal_skipped_keys"), "4");
}

#[test]
fn an_import_goes_on_without_the_unknown_types() {
    for args in [&[][..], &["--rename-command", "PSYNC", ""]] {
        let dir = directory();
        let Some(source) = other("redis-server-8", &dir, args) else { return };
        write_unknown(&source);
        let (node, follow) = (node(&[]), format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
        let mut client = node.connect();
        says(&mut client, &follow);
        eventually("it stops", || {
            figure(&mut client, "shoal_import_error").contains("skip-unknown-types yes")
        });
        pipeline(&mut client, ["CONFIG SET skip-unknown-types yes", &follow]);
        eventually("it follows", || figure(&mut client, "shoal_import_state") == "following");
        replace_by_unknown(&source);
        assert_eq!(says(&mut client, "REPLICAOF NO ONE"), "+OK", "{}", log(&node));
        assert_eq!(pipeline(&mut client, ["DBSIZE", "EXISTS before after last"]), [":3", ":3"]);
        assert_ne!(figure(&mut client, "shoal_skipped_keys"), "0");
    }
}
