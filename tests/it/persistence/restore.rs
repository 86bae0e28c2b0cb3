//! Backups, `shoal restore`, and a node that starts from a backup.

mod foreign;

use crate::harness::asking::{ask_node, says};
use crate::harness::cluster::{Cluster, member_with, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::slow_way::{SlowWay, Speed};
use crate::harness::{self, eventually, node, raw, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, TempDir};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

const LATE: &str = "4102444800000";

fn directory() -> TempDir {
    TempDir::new().expect("a directory")
}

/// A field of INFO; empty if there is none.
fn figure(client: &mut Client, name: &str) -> String {
    let info = text(&client.line("INFO default caches").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().into()
}

fn log(node: &Server) -> String {
    std::fs::read_to_string(node.dir().join("log")).unwrap_or_default()
}

/// Sets `count` keys to values of `len` bytes.
fn fill(server: &Server, count: usize, len: usize) {
    let lines: Vec<String> = (0..count).map(|n| format!("SET key:{n} {}", "v".repeat(len))).collect();
    pipeline(&mut server.connect(), lines);
}

/// Writes a backup of `node` to `dump.rdb` in `dir`.
fn back_up(node: &Server, dir: &Path) -> PathBuf {
    let (mut stream, mut head, mut file) = (BufReader::new(raw(node.resp_addr())), String::new(), Vec::new());
    stream.get_mut().write_all(b"SYNC\r\n").expect("it is sent");
    stream.read_line(&mut head).expect("a length");
    let len = head.trim()[1..].parse().unwrap_or_else(|_| panic!("{head}"));
    stream.take(len).read_to_end(&mut file).expect("a file");
    std::fs::write(dir.join("dump.rdb"), file).expect("it is written");
    dir.join("dump.rdb")
}

fn begin_restore(options: &[&str], files: &[&Path], target: &str) -> Child {
    let mut command = harness::command();
    command.arg("restore").args(options).args(files).arg(target);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts")
}

/// Waits for a restore, and checks its exit `code` and that it has `said` something.
#[track_caller]
fn assert_ends(restore: Child, code: i32, said: &str) {
    let output = restore.wait_with_output().expect("it ends");
    let all = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && all.contains(said), "{}: {all}", output.status);
}

#[track_caller]
fn assert_restore(options: &[&str], files: &[&Path], target: &Server, code: i32, said: &str) {
    assert_ends(begin_restore(options, files, &target.resp_addr().to_string()), code, said);
}

fn started_in(dir: &Path, args: &[&str]) -> Server {
    let node = member_with(None, &[&["--dir", &*dir.to_string_lossy()], args].concat());
    eventually("the data is loaded", || !ask_node(&node, "PING").starts_with("-LOADING"));
    node
}

#[test]
fn keys_become_evictable_only_if_they_were_or_the_user_insists() {
    const EVICTS: &[&str] = &["--maxmemory-policy", "allkeys-lru"];
    const PAGES: &[&str] = &["--cache", "pages db=0 policy=allkeys-adaptive"];
    for (of_source, of_target, options, said) in [
        (&[][..], PAGES, &[][..], "the cache 'pages'"),
        (&[], EVICTS, &[], "--allow-eviction"),
        (
            &["--cache", "jobs db=0 policy=noeviction", "--maxmemory-policy", "allkeys-lru"],
            PAGES,
            &[],
            "'pages'",
        ),
        (&["--cache", "jobs db=0 policy=noeviction"], EVICTS, &[], "restored"),
        (EVICTS, PAGES, &[], "restored"),
        (PAGES, EVICTS, &[], "restored"),
        (&[], PAGES, &["--allow-eviction"], "restored"),
    ] {
        let (source, target, dir) = (node(of_source), node(of_target), directory());
        fill(&source, 1, 1);
        let is_refused = said != "restored";
        assert_restore(options, &[&back_up(&source, &dir)], &target, is_refused.into(), said);
        assert_eq!(ask_node(&target, "DBSIZE"), if is_refused { ":0" } else { ":1" });
    }
}

/// RESTORE would lose flags, tags, locks and tombstones, and a cache would give the keys its default lifetime. The
/// backup of a cluster must have the tombstones too.
#[test]
fn all_that_a_backup_holds_arrives_and_is_copied() {
    let (source, dir) = (Cluster::start_with(2, &[MODERATE_LEASE]), directory());
    let (first, mut client) = (&source.nodes[0], source.nodes[0].connect());
    let writes = [
        "CACHE SET sessions db=1 ttl=1h tombstone=1h",
        "CACHE SET queues db=2 sharded=no",
        r##"FUNCTION LOAD "#!lua name=lib\nredis.register_function('answer', function() return 42 end)""##,
        &format!("SET tagged v PXAT {LATE} TAGS 2 a b"),
        "ITEM.LOCK tagged 3600000",
        "ITEM.LOCK missing 3600000 CREATE",
        &format!("HSETEX hash PXAT {LATE} FIELDS 1 f v"),
        "XADD stream IDMP p i * f v",
        "XGROUP CREATE stream group 0",
        "XREADGROUP GROUP group one STREAMS stream >",
        "SELECT 2",
        "RPUSH queue a b",
        "SELECT 1",
        "SET lasting v",
        "PERSIST lasting",
        "SET deleted v",
        "DEL deleted",
        "SELECT 0",
    ];
    for line in writes {
        assert!(!says(&mut client, line).starts_with('-'), "{line}");
    }
    let long: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(3 << 20).collect();
    client.call(&[&b"SET"[..], b"long", &long]).expect("a reply");
    first.connect_memcached().line("set flagged 77 0 1\r\nv").expect("a reply");
    let reads = [
        "SELECT 0",
        "DBSIZE",
        "FCALL answer 0",
        "PEXPIRETIME tagged",
        "TAG.GET tagged",
        "ITEM.GET tagged",
        "HPEXPIRETIME hash FIELDS 1 f",
        "XPENDING stream group",
        "XADD stream IDMP p i * f v",
        "DIGEST long",
        "CONFIG GET cache",
        "SELECT 2",
        "LRANGE queue 0 -1",
        "SELECT 1",
        "TTL lasting",
        "SET deleted again",
        "EXISTS deleted",
    ];
    let expected = pipeline(&mut client, reads);
    let file = back_up(first, &dir);
    drop(source);

    let small = ["--proto-max-bulk-len", "1mb", "--client-query-buffer-limit", "1mb"];
    let mut target = Cluster::start_with(2, &[&[MODERATE_LEASE][..], &small].concat());
    assert_restore(&[], &[&file], &target.nodes[0], 0, "; 1 tombstone restored");
    assert!(ask_node(&target.nodes[0], "CONFIG GET client-query-buffer-limit").contains("1048576"));
    // What the first node has served comes from its replica then.
    signal(&target.nodes[0], "TERM");
    target.nodes[0].wait(Duration::from_secs(30)).expect("it stops");
    let (second, mut client) = (&target.nodes[1], target.nodes[1].connect());
    assert_eq!(pipeline(&mut client, reads), expected);
    assert!(
        second.connect_memcached().line("get flagged").expect("a reply").starts_with("VALUE flagged 77 1")
    );
    for key in ["tagged", "missing"] {
        assert!(ask_node(second, &format!("ITEM.LOCK {key} 1000 CREATE")).starts_with("-LOCKED"), "{key}");
    }
}

#[test]
fn keys_of_the_target_are_replaced_unless_they_are_to_be_kept() {
    let (source, dir) = (node(&["--cache", "pages", "db=0", "ttl=1h"]), directory());
    ask_node(&source, "MSET a saved b saved c saved");
    let (file, target) = (back_up(&source, &dir), node(&["--cache", "pages", "db=0", "tombstone=1h"]));
    pipeline(&mut target.connect(), ["MSET a own b own other own", "DEL b"]);
    assert_restore(&["--keep-existing"], &[&file], &target, 0, "cache 'pages' is kept");
    assert_restore(
        &["--keep-existing"],
        &[&file],
        &target,
        0,
        "; 2 keys kept as on the target; 1 key left deleted",
    );
    assert_eq!(
        ask_node(&target, "MGET a b c other"),
        ask_node(&source, "EVAL \"return {'own', false, 'saved', 'own'}\" 0")
    );
    let mut piped = begin_restore(&[], &[Path::new("-")], &target.resp_addr().to_string());
    piped
        .stdin
        .take()
        .expect("a pipe")
        .write_all(&std::fs::read(&file).expect("a file"))
        .expect("it is read");
    assert_ends(piped, 0, "3 keys restored");
    assert_eq!(ask_node(&target, "MGET a b c"), ask_node(&source, "MGET a b c"));
    assert_eq!(ask_node(&target, "DBSIZE"), ":4");
    for parcel in
        ["", "\\x09", "\\x00\\x0a\\x00\\x00\\x00\\x00", "\\x00\\x0a\\x00\\x00\\x00\\x00\\x00\\x01b\\x01v"]
    {
        assert!(
            ask_node(&target, &format!("ITEM.RESTORE a REPLACE \"{parcel}\"")).starts_with("-ERR"),
            "{parcel}"
        );
    }
}

#[test]
fn the_exit_code_is_0_only_if_all_was_restored() {
    let (source, dir) = (node(&[]), directory());
    fill(&source, 3000, 4000);
    let file = back_up(&source, &dir);
    let (bytes, damaged, target) = (std::fs::read(&file).expect("a file"), dir.join("damaged"), node(&[]));
    let mut flipped = bytes.clone();
    *flipped.last_mut().expect("a checksum") ^= 1;
    let followed = [&bytes[..], b"*1\r\n$4\r\nPING\r\n"].concat();
    for (bytes, why) in
        [(&bytes[..bytes.len() - 20], "truncated"), (&flipped, "checksum"), (&followed, "more follows")]
    {
        std::fs::write(&damaged, bytes).expect("it is written");
        assert_restore(&[], &[&file, &damaged], &target, 1, why);
        assert_eq!(ask_node(&target, "DBSIZE"), ":0");
    }
    let mut client = target.connect();
    says(&mut client, "CONFIG SET maxmemory 8mb maxmemory-policy noeviction");
    assert_restore(&[], &[&file], &target, 1, "OOM");
    says(&mut client, "CONFIG SET maxmemory-policy allkeys-lru import-allow-eviction yes");
    assert_restore(&[], &[&file], &target, 1, "has evicted");
    says(&mut client, "CONFIG SET maxmemory 0 requirepass secret");
    assert_restore(&[], &[&file], &target, 1, "SHOAL_TARGET_PASSWORD");
    let url = format!("redis://:secret@{}", target.resp_addr());
    assert_ends(begin_restore(&[], &[&file], &url), 0, "3000 keys restored");
}

/// A target that has restarted lacks the keys that it has acknowledged, so a lost connection starts the restore over.
#[test]
fn all_keys_are_sent_again_after_a_lost_connection() {
    let (source, target, dir) = (node(&[]), node(&[]), directory());
    fill(&source, 2000, 10);
    let (file, mut client) = (back_up(&source, &dir), target.connect());
    let way = SlowWay::to(target.resp_addr().port(), &Speed::new(Duration::ZERO));
    says(&mut client, "CLIENT PAUSE 60000 WRITE");
    let restore = begin_restore(&[], &[&file], &format!("127.0.0.1:{}", way.port));
    // Before it writes, the restore asks CLUSTER EACH, which blocks too.
    let is_held = |line: &str| line.contains("flags=b") && !line.contains("cmd=cluster");
    eventually("a write waits", || text(&client.line("CLIENT LIST").expect("a reply")).lines().any(is_held));
    way.cut();
    says(&mut client, "CLIENT UNPAUSE");
    assert_ends(restore, 0, "sent again");
    assert_eq!(says(&mut client, "DBSIZE"), ":2000");
}

/// Copies the snapshots of all members to files that are named after `stem`.
fn copy_snapshots(cluster: &Cluster, stem: &Path) -> Vec<PathBuf> {
    let copy = |(at, node): (usize, &Server)| {
        let path = stem.with_extension(at.to_string());
        std::fs::copy(node.dir().join("dump.rdb"), &path).map(|_| path).expect("a snapshot")
    };
    cluster.nodes.iter().enumerate().map(copy).collect()
}

#[test]
fn files_from_before_keys_have_moved_do_not_mix_with_later_ones() {
    let (source, dir) = (Cluster::start_with(3, &[MODERATE_LEASE]), directory());
    fill(&source.nodes[0], 1000, 1);
    assert_eq!(ask_node(&source.nodes[0], "SAVE"), "+OK");
    let old = copy_snapshots(&source, &dir.join("old"));
    assert_eq!(ask_node(&source.nodes[0], "CLUSTER REGION ADD 0 key:"), "+OK");
    // Only the two copies of the region's home have keys then.
    assert_eq!(ask_node(&source.nodes[0], "SAVE"), "+OK");
    let (new, target) = (copy_snapshots(&source, &dir.join("new")), node(&[]));
    let without_home = new.iter().min_by_key(|path| path.metadata().unwrap().len()).expect("three files");
    let mixed: Vec<&Path> = old.iter().chain([without_home]).map(PathBuf::as_path).collect();
    assert_restore(&[], &mixed, &target, 1, "do not have the same regions");
    assert_eq!(ask_node(&target, "DBSIZE"), ":0");
    let all: Vec<&Path> = old.iter().chain(&new).map(PathBuf::as_path).collect();
    assert_restore(&[], &all, &target, 0, "1000 keys restored");
}

#[test]
fn each_partition_comes_from_its_latest_copy_among_the_files_of_members() {
    let (source, dir) = (Cluster::start_with(3, &[MODERATE_LEASE]), directory());
    let (first, mut client) = (&source.nodes[0], source.nodes[0].connect());
    let save = |name: &str| {
        assert_eq!(ask_node(first, "SAVE"), "+OK");
        copy_snapshots(&source, &dir.join(name))
    };
    fill(first, 1000, 1);
    let old = save("old");
    let deletes: Vec<String> = (0..900).map(|n| format!("DEL key:{n}")).collect();
    pipeline(&mut client, deletes);
    pipeline(&mut client, ["CACHE SET pages db=1 replicated=no", "SELECT 1", "MSET a 1 b 2 c 3 d 4 e 5 f 6"]);
    let (new, target) = (save("new"), node(&[]));
    assert_restore(&[], &[&new[0]], &target, 1, "partitions are in none of the files");
    assert_eq!(ask_node(&target, "DBSIZE"), ":0");
    assert_restore(&["--partial"], &[&new[0]], &target, 1, "keys restored");
    let all: Vec<&Path> = new.iter().chain(&old).chain(&new).map(PathBuf::as_path).collect();
    assert_restore(&[], &all, &target, 0, "106 keys restored");
    assert_eq!(ask_node(&target, "DBSIZE"), ":100");
}

/// This also holds for more than 100,000.
#[test]
fn a_backup_has_all_tombstones() {
    let (source, dir) = (node(&["--cache", "sessions", "db=0", "tombstone=1h"]), directory());
    let mut client = source.connect();
    for first in (0..110_000).step_by(1000) {
        let keys = || (first..first + 1000).map(|n| n.to_string());
        let pairs: Vec<String> = keys().map(|key| key + " v").collect();
        pipeline(
            &mut client,
            [format!("MSET {}", pairs.join(" ")), format!("DEL {}", keys().collect::<Vec<_>>().join(" "))],
        );
    }
    back_up(&source, &dir);
    let restored = started_in(&dir, &[]);
    assert!(
        figure(&mut restored.connect(), "cache_sessions").contains("remains=110000,"),
        "{}",
        log(&restored)
    );
}

/// Without the file, init scripts would take a loading node for dead.
#[test]
fn the_pid_file_is_there_while_loading_and_outlasts_a_second_start() {
    let (source, dir) = (node(&[]), directory());
    fill(&source, 1000, 1);
    back_up(&source, &dir);
    let (path, dir) = (dir.join("node.pid"), dir.to_string_lossy());
    let args = ["--dir", &dir, "--pidfile", &path.to_string_lossy()];
    let slow = ["--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024"];
    let loading = node(&[&args[..], &slow].concat());
    let mut second = harness::command();
    second.args(args).args(["--port", &loading.resp_addr().port().to_string(), "--memcached-port", "0"]);
    assert_eq!(second.output().expect("it starts").status.code(), Some(1));
    assert_eq!(std::fs::read_to_string(&path).expect("a pid file"), format!("{}\n", loading.pid()));
    assert_eq!(figure(&mut loading.connect(), "loading"), "1");
}

mod long {
    use super::*;

    /// A quota is per node. The one node that loads the backup of three must not evict a part of a cache before the
    /// others have joined.
    #[test]
    fn no_quota_evicts_what_has_fitted_a_cluster() {
        let cache = ["--cache", "sessions", "db=0", "maxmemory=2mb", "policy=allkeys-lru"];
        let (source, dir) = (Cluster::start_with(3, &[&[MODERATE_LEASE][..], &cache].concat()), directory());
        fill(&source.nodes[0], 2000, 1200);
        let file = back_up(&source.nodes[0], &dir);
        drop(source);

        let lone = node(&[]);
        assert_restore(&[], &[&file], &lone, 0, "once there are 3 nodes");
        assert_eq!(ask_node(&lone, "DBSIZE"), ":2000");
        ask_node(&lone, "CACHE SET sessions maxmemory=1mb");
        eventually("another quota applies at once", || ask_node(&lone, "DBSIZE").len() < ":1000".len());

        let mut command = harness::command();
        let port = shoal_testkit::server::free_port().expect("a port").to_string();
        command.args(["--port", &port, "--memcached-port", "0", "--maxmemory", "2mb", "--dir"]).arg(&*dir);
        assert_ends(
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts"),
            1,
            "shoal restore",
        );

        let mut cluster = Cluster { nodes: vec![started_in(&dir, &[MODERATE_LEASE])] };
        for size in 2..=3 {
            cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &[MODERATE_LEASE]));
            cluster.settle(size);
        }
        let first = &cluster.nodes[0];
        cluster.await_that("the quota applies again", || {
            !ask_node(first, "CONFIG GET cache-allowance").contains("sessions")
        });
        assert_eq!(ask_node(first, "DBSIZE"), ":2000", "{}", cluster.logs());
    }
}
