//! A log beside other files: which one a node starts from, and that it gives up none of them unasked.

use crate::harness::asking::says;
use crate::harness::disk::{Host, await_rewrite};
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::encode;
use std::fs;
use std::time::{Duration, SystemTime};

const LOGS: &[&str] = &["--appendonly", "yes"];
const SAVES: &[&str] = &["--save", "900 1"];

fn set_args(host: &mut Host, args: &[&str]) {
    host.args = args.iter().map(|arg| arg.to_string()).collect();
}

/// Starts the node with `args`, runs `lines`, and kills it.
fn run(host: &mut Host, args: &[&str], lines: &[&str]) -> Vec<String> {
    set_args(host, args);
    let replies = pipeline(&mut host.start(), lines);
    host.kill();
    replies
}

/// A node may go on without its log and save snapshots. The old log must not beat them at the next start.
#[test]
fn the_newer_of_log_and_snapshot_is_loaded() {
    let Some(mut host) = Host::new(&[]) else { return };
    set_args(&mut host, LOGS);
    let mut client = host.start();
    pipeline(&mut client, ["SET k 1", "CONFIG SET appendonly no"]);
    eventually("the log is off", || {
        fs::File::open(host.dir.join("appendonlydir/appendonly.aof.shoal.lock"))
            .expect("it is there")
            .try_lock()
            .is_ok()
    });
    pipeline(&mut client, ["INCR k", "SAVE"]);
    host.kill();
    // Each run starts from the one before, whichever file that has left its data in.
    let runs: [(&[&str], &[&str]); 7] = [
        (LOGS, &["SAVE", "INCR k"]),
        (LOGS, &["INCR k"]),
        (SAVES, &["INCR k", "SAVE"]),
        (SAVES, &["INCR k", "SAVE"]),
        (LOGS, &["INCR k", "SAVE"]),
        (LOGS, &["INCR k"]),
        (&[], &[]),
    ];
    for (value, (args, lines)) in (2..).zip(runs) {
        set_args(&mut host, args);
        let mut client = host.start();
        assert_eq!(says(&mut client, "GET k"), format!(r#""{value}""#), "{}", host.log());
        pipeline(&mut client, lines);
        host.kill();
    }
    set_args(&mut host, &[]);
    let mut client = host.start();
    pipeline(&mut client, ["SET k saved", "SAVE", "SET k based", "BGREWRITEAOF"]);
    await_rewrite(&mut client);
    host.kill();
    assert_eq!(run(&mut host, LOGS, &["GET k"]), [r#""based""#], "{}", host.log());
}

/// The log may lose to a power cut what SAVE has saved, or lack it as its disk is full. It must not beat the snapshot then.
#[test]
fn what_was_saved_beside_a_log_stays_saved() {
    let Some(mut host) = Host::new(&["--appendonly", "yes", "--appendfsync", "no"]) else { return };
    pipeline(&mut host.start(), ["SET k 1", "SAVE"]);
    host.cut_power();
    let mut client = host.start();
    host.set("full", true);
    assert_eq!(says(&mut client, "INCR k"), ":2");
    assert_eq!(says(&mut client, "SAVE"), "+OK");
    host.kill();
    host.set("full", false);
    assert_eq!(says(&mut host.start(), "GET k"), r#""2""#, "{}", host.log());
}

/// An operator who puts a backup there does not expect the node to start from the log.
#[test]
fn a_backup_beside_a_log_is_refused_with_the_remedy() {
    let Some(mut host) = Host::new(&[]) else { return };
    let path = host.dir.join("dump.rdb");
    run(&mut host, LOGS, &["SET k old", "SAVE"]);
    let backup = fs::read(&path).expect("saved");
    run(&mut host, LOGS, &["SET k new", "SAVE"]);
    fs::write(&path, backup).expect("written");
    let log = host.refuses_to_start();
    assert!(log.contains("was not saved beside") && log.contains("shoal restore FILE"), "{log}");
    fs::rename(host.dir.join("appendonlydir"), host.dir.join("away")).expect("it is there");
    for _ in 0..2 {
        assert_eq!(run(&mut host, LOGS, &["GET k"]), [r#""old""#]);
    }
}

/// Redis may have run without its log for a while.
#[test]
fn a_log_of_redis_does_not_beat_a_later_snapshot() {
    let Some(mut host) = Host::new(&[]) else { return };
    run(&mut host, &[], &["SET k new", "SAVE"]);
    let path = host.dir.join("appendonly.aof");
    fs::write(&path, encode(&["SET", "k", "old"])).expect("written");
    let file = fs::File::open(&path).expect("it is there");
    file.set_modified(SystemTime::now() - Duration::from_secs(60)).expect("it is ours");
    assert_eq!(run(&mut host, LOGS, &["GET k"]), [r#""new""#], "{}", host.log());

    fs::remove_dir_all(host.dir.join("appendonlydir")).expect("it is there");
    file.set_modified(SystemTime::now()).expect("it is ours");
    assert_eq!(run(&mut host, LOGS, &["GET k"]), [r#""old""#]);
    assert!(host.log().contains("dump.rdb is not loaded"), "{}", host.log());
}

/// A node that starts without `appendonly` begins an empty log when that is turned on. The old one may have data that
/// exist nowhere else.
#[test]
fn a_log_that_was_not_loaded_is_kept_when_it_is_replaced() {
    let Some(mut host) = Host::new(&[]) else { return };
    run(&mut host, LOGS, &["SET k 1"]);
    set_args(&mut host, &[]);
    let mut client = host.start();
    assert_eq!(pipeline(&mut client, ["EXISTS k", "CONFIG SET appendonly yes"]), [":0", "+OK"]);
    await_rewrite(&mut client);
    host.kill();
    fs::rename(host.dir.join("appendonlydir/replaced"), host.dir.join("kept")).expect("it is there");
    assert_eq!(run(&mut host, &[LOGS, &["--appenddirname", "kept"]].concat(), &["EXISTS k"]), [":1"]);
}

/// If the log stayed behind at CONFIG SET dir, a start with the new directory would have no data.
#[test]
fn the_log_follows_a_change_of_dir() {
    let (Some(mut host), Some(mut other)) = (Host::new(LOGS), Host::new(LOGS)) else { return };
    host.args.extend(["--enable-protected-configs".into(), "yes".into()]);
    let (mut client, change) = (host.start(), format!("CONFIG SET dir {}", other.dir.display()));
    other.start();
    assert!(says(&mut client, &change).contains("another node writes its log there"));
    other.kill();
    assert_eq!(pipeline(&mut client, ["SET before 1", &change, "SET after 1"]), ["+OK"; 3]);
    await_rewrite(&mut client);
    host.kill();
    assert_eq!(says(&mut other.start(), "EXISTS before after"), ":2");
}

/// Two nodes with `save` in one directory would replace each other's snapshot.
#[test]
fn two_nodes_do_not_save_one_snapshot() {
    let (Some(mut first), Some(mut second)) = (Host::new(SAVES), Host::new(SAVES)) else { return };
    first.start();
    second.place.dir = first.dir.to_path_buf();
    second.refuses_to_start();
    assert!(first.log().contains("another node saves its snapshot as"), "{}", first.log());

    let dir = first.dir.to_string_lossy().into_owned();
    let cache = node(&["--dir", &dir, "--enable-protected-configs", "yes"]);
    let mut client = cache.connect();
    let is_refused = |reply: String| reply.contains("another node saves its snapshot as");
    assert!(is_refused(says(&mut client, "SAVE")));
    assert_eq!(says(&mut client, "SHUTDOWN SAVE"), "-ERR Errors trying to SHUTDOWN. Check logs.");
    assert!(is_refused(says(&mut client, r#"CONFIG SET save "900 1""#)));
    assert_eq!(says(&mut client, r#"CONFIG SET dbfilename other.rdb save "900 1""#), "+OK");
    assert!(is_refused(says(&mut client, "CONFIG SET dbfilename dump.rdb")));
    first.kill();
    assert_eq!(says(&mut client, "CONFIG SET dbfilename dump.rdb"), "+OK");
}

/// An error of the copy must stop the node, and not everything that is called `before-joining` is a copy of the present data.
#[test]
fn a_node_joins_only_with_a_whole_copy_of_its_present_files() {
    let (Some(mut host), Some(mut seed)) = (Host::new(&[]), Host::new(&[])) else { return };
    run(&mut host, LOGS, &["SET own 1", "SAVE"]);
    seed.start();
    let (address, saved) = (seed.place.addr.to_string(), fs::read(host.dir.join("dump.rdb")).expect("saved"));
    set_args(&mut host, &[LOGS, &["--join", &address]].concat());
    let (of_log, of_snapshot) =
        (host.dir.join("appendonlydir/before-joining"), host.dir.join("dump.rdb.before-joining"));
    fs::create_dir(&of_log).expect("created");
    fs::write(&of_snapshot, "older").expect("written");
    // A directory is in the way of the one copy, and a file in that of the other.
    let obstacles = [&of_snapshot, &of_log].map(|path| path.with_added_extension("unfinished"));
    fs::create_dir(&obstacles[0]).expect("created");
    assert!(host.refuses_to_start().contains("does not join a cluster"), "{}", host.log());
    fs::remove_dir(&obstacles[0]).expect("it is there");
    fs::write(&obstacles[1], "").expect("written");
    assert!(host.refuses_to_start().contains("cannot copy the log"), "{}", host.log());
    fs::remove_file(&obstacles[1]).expect("it is there");

    let mut client = host.start();
    eventually("it is a member", || says(&mut client, "EXISTS own") == ":0");
    host.kill();
    assert_eq!(fs::read(&of_snapshot).expect("kept"), saved);
    assert_eq!(fs::read(of_snapshot.with_added_extension("1")).expect("kept"), b"older");
    fs::rename(of_log, seed.dir.join("kept")).expect("it is there");
    seed.kill();
    seed.make_single();
    assert_eq!(run(&mut seed, &[LOGS, &["--appenddirname", "kept"]].concat(), &["EXISTS own"]), [":1"]);
}

/// A node without keys may join by CLUSTER MEET. Its next snapshot must not replace one that has some.
#[test]
fn a_node_that_is_met_keeps_its_snapshot_aside() {
    let (Some(mut host), Some(mut seed)) = (Host::new(&[]), Host::new(&[])) else { return };
    pipeline(&mut host.start(), ["SET own 1", "SAVE", "DEL own"]);
    let saved = fs::read(host.dir.join("dump.rdb")).expect("saved");
    let (mut client, meet) = (seed.start(), format!("CLUSTER MEET 127.0.0.1 {}", host.place.addr.port()));
    let obstacle = host.dir.join("dump.rdb.before-joining.unfinished");
    fs::create_dir(&obstacle).expect("created");
    assert!(says(&mut client, &meet).contains("cannot keep"));
    fs::remove_dir(&obstacle).expect("it is there");
    assert_eq!(says(&mut client, &meet), "+OK");
    assert_eq!(fs::read(host.dir.join("dump.rdb.before-joining")).expect("kept"), saved);
}
