//! The append-only log of a lone node: what it restores, and what kills and bad disks do to it.

mod beside;
mod of_redis;

use crate::harness::asking::says;
use crate::harness::cluster::signal;
use crate::harness::disk::{Host, await_rewrite, count_until_failure, counted, figure};
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use std::fs;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

const ALWAYS: &[&str] = &["--appendonly", "yes", "--appendfsync", "always"];

/// Writes of many kinds that Redis 7.0 knows, too. They leave no key whose expiry depends on the clock.
const WRITES: &[&str] = &[
    "SET flushed 1",
    "FLUSHALL",
    "MSET a 1 b 2 c 3 gone 4",
    "DEL gone",
    "INCRBYFLOAT a 0.1",
    "RENAME b renamed",
    "SET late v PXAT 4102444800000",
    "RPUSH list 3 1 2 x",
    "LMOVE list other RIGHT LEFT",
    "SORT list STORE sorted",
    "SADD set a b c d e f",
    "SPOP set 2",
    "HSET hash f 1 g 2",
    "ZADD zset 1 a 2 b 3 c",
    "BZPOPMIN zset 0",
    "XADD stream * f v",
    "XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group reader STREAMS stream >",
    "PFADD estimate a b",
    r#"EVAL "for n = 1, 20 do redis.call('SET', 'script' .. n, redis.call('TIME')[2]) end" 0"#,
    r##"FUNCTION LOAD "#!lua name=gone\nredis.register_function('gone', function() return 1 end)""##,
    r##"FUNCTION LOAD "#!lua name=lib\nredis.register_function('answer', function() return 42 end)""##,
    "FUNCTION DELETE gone",
    "MULTI",
    "SELECT 3",
    "SET elsewhere 1",
    "SELECT 0",
    "APPEND c d",
    "EXEC",
    "SWAPDB 3 4",
];

fn write(client: &mut Client) {
    let replies = pipeline(client, WRITES);
    assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{replies:?}");
}

fn contents(client: &mut Client) -> Vec<String> {
    let lines = ["DEBUG DIGEST", "DBSIZE", "PEXPIRETIME late", "XPENDING stream group", "FCALL answer 0"];
    assert!(says(client, "FCALL gone 0").starts_with("-ERR Function not found"));
    pipeline(client, lines)
}

#[test]
fn all_kinds_of_changes_outlast_a_power_cut_a_rewrite_and_a_reload() {
    let Some(mut host) = Host::new(ALWAYS) else { return };
    let mut client = host.start();
    write(&mut client);
    let more = [
        "SET brief 1 PX 300",
        "PERSIST brief",
        "SET expires 1 PX 1",
        "HSETEX hash PXAT 4102444800000 FIELDS 1 h 3",
    ];
    pipeline(&mut client, more.into_iter().chain(["SET tagged 1 TAGS 1 red", "SETRANGE large 3000000 x"]));
    assert_eq!(
        host.server().connect_memcached().line("set item 77 0 1\r\nx").expect("a reply"),
        "STORED\r\n"
    );
    eventually("it expires", || says(&mut client, "EXISTS expires") == ":0");
    let before = contents(&mut client);
    for step in ["power", "rewrite", "reload", "stop"] {
        match step {
            "power" => host.cut_power(),
            "stop" => host.stop(),
            "reload" => assert_eq!(says(&mut client, "DEBUG LOADAOF"), "+OK"),
            _ => {
                assert_eq!(
                    says(&mut client, "BGREWRITEAOF"),
                    "+Background append only file rewriting started"
                );
                await_rewrite(&mut client);
                eventually("the old files go", || host.records().len() == 1);
                host.cut_power();
            }
        }
        if step != "reload" {
            client = host.start();
        }
        assert_eq!(contents(&mut client), before, "{step}");
        assert_eq!(says(&mut client, "TAG.KEYS ANY red"), r#"["tagged"]"#, "{step}");
        let item = host.server().connect_memcached().line("get item").expect("a reply");
        assert_eq!(item, "VALUE item 77 1\r\nx\r\nEND\r\n", "{step}");
    }
}

#[test]
fn power_cuts_while_writing_compacting_and_loading_lose_no_acknowledged_transaction() {
    let Some(mut host) = Host::new(&[ALWAYS, &["--auto-aof-rewrite-min-size", "8kb"]].concat()) else {
        return;
    };
    let (mut rng, done) = (fastrand::Rng::with_seed(1), [AtomicI64::new(0), AtomicI64::new(0)]);
    for _ in 0..10 {
        let mut client = host.start();
        for (name, done) in ["a", "b"].iter().zip(&done) {
            let (found, acknowledged) = (counted(&mut client, name), done.load(Ordering::SeqCst));
            assert!(
                (acknowledged..=acknowledged + 1).contains(&found),
                "{found}, not {acknowledged}\n{}",
                host.log()
            );
            done.store(found, Ordering::SeqCst);
        }
        let goal = done[0].load(Ordering::SeqCst) + rng.i64(1..60);
        std::thread::scope(|scope| {
            for (name, done) in ["a", "b"].iter().zip(&done) {
                let client = host.server().connect();
                scope.spawn(move || count_until_failure(client, name, done));
            }
            eventually("it writes", || done[0].load(Ordering::SeqCst) >= goal);
            says(&mut client, "BGREWRITEAOF");
            std::thread::sleep(Duration::from_micros(rng.u64(..8000)));
            host.cut_power();
        });
        host.spawn();
        host.cut_power();
    }
    assert!(host.log().contains("rewrite finished"), "{}", host.log());
}

#[test]
fn the_log_is_switched_at_run_time_and_starts_from_a_snapshot() {
    let Some(mut host) = Host::new(&[]) else { return };
    let mut client = host.start();
    pipeline(&mut client, ["SET saved 1", "SAVE"]);
    assert!(!host.dir.join("appendonlydir").exists());
    host.kill();
    host.args = vec!["--appendonly".into(), "yes".into()];
    client = host.start();
    assert_eq!(says(&mut client, "CONFIG SET appendonly no"), "+OK");
    pipeline(&mut client, ["SET unlogged 1", "CONFIG SET appendonly yes", "CONFIG SET sharded \"yes 2 no\""]);
    await_rewrite(&mut client);
    let replies = pipeline(
        &mut client,
        ["SET logged 1", "SELECT 2", "MSET x 1 y 2", "WAITAOF 1 0 0", "WAITAOF 1 1 50"],
    );
    assert_eq!(replies[3..], ["[:1 :0]", "[:1 :0]"]);
    host.cut_power();
    fs::remove_file(host.dir.join("dump.rdb")).expect("it was saved");
    // The second time, the configuration overrules the sharding under which the keys were logged.
    for args in [&[][..], &["--sharded", "yes"], &[]] {
        host.args.extend(args.iter().map(|arg| arg.to_string()));
        let replies =
            pipeline(&mut host.start(), ["EXISTS saved unlogged logged", "SELECT 2", "INCR x", "GET y"]);
        assert_eq!((&*replies[0], &*replies[3]), (":3", r#""2""#), "{}", host.log());
        host.stop();
    }
    assert_eq!(pipeline(&mut host.start(), ["SELECT 2", "GET x"])[1], r#""4""#);
}

/// The first base may have to wait for a snapshot. Another CONFIG SET meanwhile must not leave a rewrite scheduled for ever.
#[test]
fn the_first_rewrite_ends_whatever_is_set_before_its_cut() {
    let Some(mut host) = Host::new(&["--rdb-key-save-delay", "300000"]) else { return };
    let mut client = host.start();
    pipeline(&mut client, ["SET key 1", "BGSAVE", "CONFIG SET appendonly yes"]);
    eventually("the rewrite has begun", || figure(&mut client, "aof_current_rewrite_time_sec") != "-1");
    assert_eq!(says(&mut client, "CONFIG SET hz 11"), "+OK");
    await_rewrite(&mut client);
}

#[test]
fn a_torn_end_is_cut_and_corruption_is_refused() {
    let Some(mut host) = Host::new(ALWAYS) else { return };
    let mut client = host.start();
    (0..50).for_each(|nth| assert_eq!(says(&mut client, &format!("SET key{nth} value")), "+OK"));
    host.cut_power();
    let path = host.records().pop().expect("a file");
    let whole = fs::read(&path).expect("it is there");

    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 4;
    fs::write(&path, &changed).expect("written");
    let log = host.refuses_to_start();
    assert!(log.contains("1.shoal.log: at offset ") && log.contains("does not match its checksum"), "{log}");
    assert_eq!(fs::read(&path).expect("it is there"), changed);

    fs::write(&path, &whole[..whole.len() - 3]).expect("written");
    host.args.extend(["--aof-load-truncated".into(), "no".into()]);
    assert!(host.refuses_to_start().contains("ends within a record"));
    host.args.truncate(ALWAYS.len());
    assert_eq!(pipeline(&mut host.start(), ["DBSIZE", "SET after 1"]), [":49", "+OK"]);
    assert!(host.log().contains("is truncated at offset"), "{}", host.log());
    host.kill();
    assert_eq!(says(&mut host.start(), "DBSIZE"), ":50");
    host.kill();

    fs::remove_file(&path).expect("it is there");
    assert!(host.refuses_to_start().contains("1.shoal.log: it is missing"));
}

#[test]
fn a_disk_that_fails_gives_misconf_until_it_works_again() {
    let Some(mut host) = Host::new(ALWAYS) else { return };
    let mut client = host.start();
    for (fault, cause) in [("full", "No space left on device"), ("broken", "Input/output error")] {
        assert_eq!(says(&mut client, "SET kept 1"), "+OK");
        host.set(fault, true);
        let refusal = format!("-MISCONF Errors writing to the AOF file: {cause}");
        for line in ["SET first 1", "SET refused 1", r#"EVAL "return redis.call('DEL', 'kept')" 0"#] {
            let reply = says(&mut client, line);
            assert!(reply.starts_with(&refusal), "{line}: {reply}");
        }
        assert_eq!(pipeline(&mut client, ["EXISTS kept refused", "GET first"]), [":1", r#""1""#]);
        assert_eq!(figure(&mut client, "aof_last_write_status"), "err");
        host.set(fault, false);
        eventually("it recovers", || says(&mut client, &format!("SET {fault} 1")) == "+OK");
        host.cut_power();
        client = host.start();
        assert_eq!(says(&mut client, &format!("EXISTS kept first refused {fault}")), ":3");
    }
}

#[test]
fn a_node_stops_although_the_disk_has_filled_up_during_its_first_base() {
    let Some(mut host) = Host::new(&["--rdb-key-save-delay", "100000"]) else { return };
    let mut client = host.start();
    host.set("full", true);
    assert_eq!(pipeline(&mut client, ["DEBUG POPULATE 20", "CONFIG SET appendonly yes"]), ["+OK"; 2]);
    eventually("writes are refused", || says(&mut client, "SET key 1").starts_with("-MISCONF"));
    signal(host.server(), "TERM");
    eventually("it stops", || host.log().contains("ready to exit"));
    let is_failure =
        |line: &str| line.contains("ERROR") && line.contains("lacks the latest changes: No space left");
    assert!(host.log().lines().any(is_failure), "{}", host.log());
}

#[test]
fn a_disk_that_hangs_holds_up_writers_and_nobody_else() {
    let Some(mut host) = Host::new(&["--appendonly", "yes"]) else { return };
    let (mut writer, mut reader) = (host.start(), host.server().connect());
    host.set("stuck", true);
    assert_eq!(pipeline(&mut writer, ["SET small 1", "WAITAOF 1 0 100"])[1], "[:0 :0]");
    let value = vec![b'x'; 4 << 20];
    let answered = (0..40).take_while(|_| {
        writer.send(&[&b"SET"[..], b"large", &value]).expect("sent");
        writer.recv_within(Duration::from_secs(2)).expect("still connected").is_some()
    });
    assert!(answered.count() < 10);
    assert_eq!(says(&mut reader, "STRLEN large"), format!(":{}", value.len()));
    host.set("stuck", false);
    assert_eq!(writer.recv().expect("a reply").to_string(), "+OK");
}

/// Replies go on while the writer waits for a sync, so it must go on appending too.
#[test]
fn a_process_that_is_killed_during_a_sync_loses_no_acknowledged_write() {
    let Some(mut host) = Host::new(&["--appendonly", "yes"]) else { return };
    let mut client = host.start();
    host.set("stuck", true);
    assert_eq!(pipeline(&mut client, ["SET n 0", "WAITAOF 1 0 100"])[1], "[:0 :0]");
    (1..=50).for_each(|nth| assert_eq!(says(&mut client, "INCR n"), format!(":{nth}")));
    host.kill();
    host.set("stuck", false);
    assert_eq!(says(&mut host.start(), "GET n"), r#""50""#);
}

/// `SHOAL_WRITE_SAMPLE=1` writes the sample. That is only for a new version of the format, in a new directory.
#[test]
fn the_sample_of_each_format_is_loaded() {
    let Some(mut host) = Host::new(ALWAYS) else { return };
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        let mut client = host.start();
        pipeline(&mut client, ["SELECT 9", "SET based 1", "BGREWRITEAOF", "SELECT 0"]);
        await_rewrite(&mut client);
        pipeline(&mut client, &WRITES[2..]);
        host.stop();
        host.keep_log("log-1");
    }
    host.restore_log("log-1");
    let reads =
        ["DBSIZE", "GET a", "LRANGE sorted 0 -1", "SCARD set", "FCALL answer 0", "SELECT 9", "GET based"];
    let replies = pipeline(&mut host.start(), reads);
    assert_eq!(replies, [":32", r#""1.1""#, r#"["1" "2" "3"]"#, ":4", ":42", "+OK", r#""1""#]);
}

/// A script's FLUSHALL also reaches the partitions that the script does not hold, and must not make a record of each.
#[test]
fn a_script_that_flushes_is_logged_as_a_whole() {
    let Some(mut host) = Host::new(ALWAYS) else { return };
    let script = r#"EVAL "redis.call('FLUSHALL') redis.call('SET', KEYS[1], 1)" 1 new"#;
    pipeline(&mut host.start(), ["MSET a 1 b 2 c 3 d 4", script]);
    host.cut_power();
    let file = fs::File::options().write(true).open(&host.records()[0]).expect("it is there");
    file.set_len(file.metadata().expect("it is open").len() - 1).expect("it is cut");
    assert_eq!(pipeline(&mut host.start(), ["EXISTS a b c d", "EXISTS new"]), [":4", ":0"]);
}

#[test]
fn a_first_base_is_finished_at_a_stop_and_found_without_its_manifest() {
    let Some(mut host) = Host::new(&["--rdb-key-save-delay", "100000"]) else { return };
    pipeline(&mut host.start(), ["MSET a 1 b 2 c 3", "CONFIG SET appendonly yes", "SET d 4"]);
    host.stop();
    fs::remove_file(host.dir.join("appendonlydir/appendonly.aof.shoal.manifest")).expect("it is there");
    host.args = vec!["--appendonly".into(), "yes".into()];
    assert_eq!(says(&mut host.start(), "DBSIZE"), ":4", "{}", host.log());
}

#[test]
fn a_node_that_joins_a_cluster_keeps_its_earlier_log_aside() {
    let (Some(mut host), Some(mut seed)) = (Host::new(ALWAYS), Host::new(&[])) else { return };
    assert_eq!(says(&mut host.start(), "SET own 1"), "+OK");
    host.kill();
    seed.start();
    host.args.extend(["--join".into(), seed.place.addr.to_string()]);
    let mut client = host.start();
    eventually("it is a member", || says(&mut client, "EXISTS own") == ":0");
    host.stop();
    fs::rename(host.dir.join("appendonlydir/before-joining"), host.dir.join("kept")).expect("it is there");
    host.make_single();
    host.args.splice(ALWAYS.len().., ["--appenddirname".into(), "kept".into()]);
    assert_eq!(says(&mut host.start(), "EXISTS own"), ":1");
}

#[test]
fn a_killed_process_loses_no_acknowledged_write_even_without_syncs() {
    let Some(mut host) = Host::new(&["--appendonly", "yes", "--appendfsync", "no"]) else { return };
    for round in 0..3 {
        let mut client = host.start();
        (1..=50).for_each(|nth| assert_eq!(says(&mut client, "INCR n"), format!(":{}", round * 50 + nth)));
        host.kill();
    }
}
