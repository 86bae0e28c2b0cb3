//! The files of nodes whose keys have moved. With `SHOAL_WRITE_SAMPLE` set, each test first writes its samples.

use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, serves, slots};
use crate::harness::disk::{Host, LOGGED, await_rewrite};
use crate::scripting::scripts::pipeline;
use shoal::internals::state::keyspace::partition::partition_of;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

const METADATA: &str = "shoal-cluster-2-regions.redb.gz";
const SNAPSHOT: &str = "shoal-1-regions.rdb";
const LOG: &str = "log-1-regions";
/// A Unix time before which the tombstones of the samples do not end. None can last for more than ten years.
const TOMBSTONES_LAST: Duration = Duration::from_secs(2_100_000_000);

pub(super) fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/samples").join(name)
}

pub(super) fn gzip(options: &str, from: &Path, to: &Path) {
    let output = Command::new("gzip").arg(options).arg(from).output().expect("gzip runs");
    assert!(output.status.success(), "{}", from.display());
    fs::write(to, output.stdout).expect("room for the file");
}

pub(super) fn await_that(host: &Host, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < SETTLES, "{}", host.log());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Keeps the files of the last node of a cluster. One region is in the base of its log, and the other in the records.
fn write_samples_of_member() -> Option<()> {
    let mut host = Host::new(&[LOGGED, &["--cache", "jobs db=0 tombstone=3650d"]].concat())?;
    let mut client = host.start();
    // Only partitions with replicas commit in one phase.
    let mut other = Host::new(&["--join", &host.place.addr.to_string()])?;
    other.start();
    await_that(&host, || {
        let all = slots(host.server()).unwrap_or_default();
        all.len() > 1 && all.iter().all(|(holders, _)| holders.len() == 2)
    });
    for prefix in ["based:", "logged:"] {
        assert!(says(&mut client, "BGREWRITEAOF").starts_with('+'));
        await_rewrite(&mut client);
        pipeline(&mut client, (0..=10).map(|i| format!("SET {prefix}{i} {i}")));
        let lines = [format!("DEL {prefix}10"), format!("CLUSTER REGION ADD 0 {prefix}")];
        assert_eq!(pipeline(&mut client, lines), [":1", "+OK"]);
    }
    let keys = (0..10).map(|i| format!("spread:{i}"));
    pipeline(&mut client, keys.clone().zip(0..).map(|(key, i)| format!("SET {key} {}", i - 1)));
    let (own, others): (Vec<_>, Vec<_>) = keys.partition(|key| serves(host.server(), key));
    for keys in [&own, &others] {
        let increments = keys.iter().map(|key| format!("INCR {key}"));
        pipeline(&mut client, ["MULTI".into()].into_iter().chain(increments).chain(["EXEC".into()]));
    }
    other.stop();
    let forget = format!("CLUSTER FORGET {}", other.place.addr);
    await_that(&host, || says(&mut client, &forget) == "+OK");
    assert_eq!(says(&mut client, "SAVE"), "+OK");
    host.stop();

    let mut partners = Vec::from_iter(own.iter().map(|key| u16::from(partition_of(key.as_bytes()))));
    partners.sort_unstable();
    partners.dedup();
    let effect = postcard::to_vec(&(14_u8, &partners)).expect("memory takes all bytes");
    let records = fs::read(&host.records()[0]).expect("a log");
    assert!(records.windows(effect.len()).any(|bytes| bytes == effect), "no commit in one phase");
    host.keep_log(LOG);
    host.keep_file("dump.rdb", SNAPSHOT);
    gzip("-9nc", &host.dir.join("shoal-cluster.redb"), &sample(METADATA));
    Some(())
}

/// The samples have the table of regions, stamps, keys and tombstones that regions have displaced, and commits in one phase.
#[test]
fn the_snapshot_and_the_log_of_a_member_with_regions() {
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        write_samples_of_member();
    }
    for (has_log, is_member) in [(false, true), (true, true), (false, false), (true, false)] {
        let Some(mut host) = Host::new(if has_log { LOGGED } else { &[] }) else { return };
        if has_log {
            host.restore_log(LOG);
        } else {
            host.restore_file("dump.rdb", SNAPSHOT);
        }
        if is_member {
            gzip("-dc", &sample(METADATA), &host.dir.join("shoal-cluster.redb"));
        }
        let mut client = host.start();
        await_that(&host, || says(&mut client, "DBSIZE") == ":30");
        for prefix in ["based:", "logged:", "spread:"] {
            let values = pipeline(&mut client, (0..10).map(|i| format!("GET {prefix}{i}")));
            assert_eq!(values, Vec::from_iter((0..10).map(|i| format!("\"{i}\""))), "{}", host.log());
        }
        let regions = says(&mut client, "CLUSTER REGION LIST");
        assert_eq!(regions.matches(r#""keys" :10 "#).count(), if is_member { 2 } else { 0 }, "{regions}");
        if UNIX_EPOCH.elapsed().is_ok_and(|now| now < TOMBSTONES_LAST) {
            pipeline(&mut client, ["SET based:10 late", "SET logged:10 late"]);
            assert_eq!(says(&mut client, "DBSIZE"), ":30", "{}", host.log());
        }
    }
}

/// The samples are those of a member of 0.4.0, and its table of regions is empty. Database 1 is unsharded in the base of its
/// log, and database 2 from a record on. `SHOAL_PREVIOUS` names the program that writes them.
#[test]
fn the_snapshot_and_the_log_of_a_member_with_unsharded_databases() {
    let [metadata, snapshot, log] =
        ["shoal-cluster-2-unsharded.redb.gz", "shoal-1-unsharded.rdb", "log-1-unsharded"];
    let in_database = |db: usize, command: &'static str| {
        [format!("SELECT {db}")].into_iter().chain((0..10).map(move |i| format!("{command} key:{i}")))
    };
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        let Some(mut host) = Host::new(LOGGED) else { return };
        host.binary = std::env::var_os("SHOAL_PREVIOUS").expect("the path of 0.4.0").into();
        let mut client = host.start();
        // A node becomes a member when another joins it.
        let Some(mut other) = Host::new(&["--join", &host.place.addr.to_string()]) else { return };
        other.binary = host.binary.clone();
        other.start();
        await_that(&host, || host.sees_at_rest(2));
        other.stop();
        let forget = format!("CLUSTER FORGET {}", other.place.addr);
        await_that(&host, || says(&mut client, &forget) == "+OK");
        assert_eq!(says(&mut client, "CONFIG SET sharded 'yes 1 no'"), "+OK");
        pipeline(&mut client, (0..2).flat_map(|db| in_database(db, "INCR")));
        assert!(says(&mut client, "BGREWRITEAOF").starts_with('+'));
        await_rewrite(&mut client);
        assert_eq!(says(&mut client, "CACHE SET jobs db=2 sharded=no"), "+OK");
        pipeline(&mut client, [0, 1, 2, 2].into_iter().flat_map(|db| in_database(db, "INCR")));
        assert_eq!(says(&mut client, "SAVE"), "+OK");
        host.stop();
        host.keep_log(log);
        host.keep_file("dump.rdb", snapshot);
        gzip("-9nc", &host.dir.join("shoal-cluster.redb"), &sample(metadata));
    }
    for (has_log, is_member) in [(false, true), (true, true), (false, false), (true, false)] {
        let Some(mut host) = Host::new(if has_log { LOGGED } else { &[] }) else { return };
        if has_log {
            host.restore_log(log);
        } else {
            host.restore_file("dump.rdb", snapshot);
        }
        if is_member {
            gzip("-dc", &sample(metadata), &host.dir.join("shoal-cluster.redb"));
        }
        let mut client = host.start();
        await_that(&host, || says(&mut client, "DBSIZE") == ":10");
        for db in 0..3 {
            assert_eq!(pipeline(&mut client, in_database(db, "GET"))[1..], [r#""2""#; 10], "{}", host.log());
        }
        if is_member {
            let regions = says(&mut client, "CLUSTER REGION LIST");
            let counts = [r#""keys" :10 "#, "by setting"].map(|text| regions.matches(text).count());
            assert_eq!(counts, [2, 2], "{regions}");
        }
    }
}

/// The sample has writes to the same keys before and after the item that moves them.
#[test]
fn the_log_of_a_lone_node_whose_sharding_has_changed() {
    let Some(mut host) = Host::new(LOGGED) else { return };
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        let lines = ["MSET a 1 b 2 c 3", "CONFIG SET sharded no", "INCR a", "DEL b"];
        assert_eq!(pipeline(&mut host.start(), lines), ["+OK", "+OK", ":2", ":1"]);
        host.stop();
        host.keep_log("log-1-refiled");
    }
    host.restore_log("log-1-refiled");
    let replies = pipeline(&mut host.start(), ["DBSIZE", "MGET a b c", "CONFIG GET sharded"]);
    assert_eq!(replies, [":2", r#"["2" nil "3"]"#, r#"["sharded" "no"]"#]);
}
