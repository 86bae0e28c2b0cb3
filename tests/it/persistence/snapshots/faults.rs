//! Bad files, slow loading, kills and a full disk.

use super::*;
use crate::harness;
use crate::persistence::full_disk::Disk;
use shoal_testkit::server::free_port;

/// A directory with a snapshot of `count` keys of 1 KB in database 3.
fn saved(count: usize) -> TempDir {
    let dir = directory();
    let lines = ["SELECT 3", &format!("DEBUG POPULATE {count} key 1000"), "SAVE"];
    assert_eq!(pipeline(&mut node_in(&dir, &["--rdbcompression", "no"]).connect(), lines), ["+OK"; 3]);
    dir
}

#[test]
fn a_node_that_cannot_load_its_file_says_why_and_leaves_it_alone() {
    let dir = saved(3000);
    let path = dir.join("dump.rdb");
    let good = std::fs::read(&path).expect("a snapshot");
    let mut flipped = good.clone();
    flipped[good.len() - 20] ^= 1;
    let twice = b"REDIS0004\x00\x01k\x01v\x00\x01k\x01w\xff".to_vec();
    for (bytes, args, cause) in [
        (&good[..100_000].to_vec(), &[][..], "at offset 100000: unexpected end of file"),
        (&Vec::new(), &[], "at offset 0: unexpected end of file"),
        (&flipped, &[], "wrong checksum"),
        (
            &b"REDIS0099\x00\x01k\x01v\xf0\xff".to_vec(),
            &[],
            "RDB version 99, and it has the unknown opcode 240",
        ),
        (&twice, &[], "at offset 14: key \"k\" is there twice"),
        (&b"REDIS0004\xf5\x02no\xff".to_vec(), &[], "a function library: ERR Missing library metadata"),
        (&good, &["--databases", "2"], "is in database 3, but `databases` is only 2"),
        (&good, &["--maxmemory", "2mb"], "maxmemory-policy noeviction does not evict them"),
        (&good, &["--maxmemory", "2mb", "--maxmemory-policy", "volatile-lru"], "more than maxmemory"),
    ] {
        std::fs::write(&path, bytes).expect("room for it");
        let mut command = harness::command();
        command.args(["--bind", "127.0.0.1", "--port", &free_port().expect("a port").to_string()]);
        command.args(["--memcached-port", "0", "--save", "1 0"]).args(args).current_dir(&*dir);
        let output = command.output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains("dump.rdb") && said.contains(cause),
            "{cause}: {said}"
        );
        assert!(std::fs::read(&path).expect("it is there") == *bytes);
    }
    let evicting = node_in(&dir, &["--maxmemory", "2mb", "--maxmemory-policy", "allkeys-lru"]);
    let keys: usize = figure(&mut loaded(&evicting), "rdb_last_load_keys_loaded").parse().expect("a number");
    assert!((1500..2500).contains(&keys), "{keys}");
}

#[test]
fn clients_are_refused_while_a_node_loads_and_a_signal_ends_that() {
    let dir = saved(3000);
    let before = std::fs::read(dir.join("dump.rdb")).expect("a snapshot");
    let mut slow = node_in(&dir, &["--key-load-delay", "100000", "--save", "1 0"]);
    let mut client = slow.connect();
    for line in ["GET key", "PING", "SAVE", "DEBUG RELOAD"] {
        assert!(says(&mut client, line).starts_with("-LOADING"), "{line}");
    }
    assert_eq!(figure(&mut client, "loading"), "1");
    assert_eq!(figure(&mut client, "loading_total_bytes"), before.len().to_string());
    assert_eq!(
        slow.connect_memcached().line("get key").expect("a reply"),
        "SERVER_ERROR loading the dataset in memory\r\n"
    );
    signal(&slow, "TERM");
    assert!(slow.wait(EXIT).expect("it stops").success());
    assert!(std::fs::read(dir.join("dump.rdb")).expect("it is there") == before);
}

#[test]
fn a_kill_at_any_point_leaves_the_old_snapshot_or_the_new_one() {
    let (dir, mut random) = (saved(2000), fastrand::Rng::with_seed(27));
    let mut generation = 0;
    for round in 1..=10 {
        // This one is killed while it loads, or soon after.
        let interrupted = node_in(&dir, &["--key-load-delay", "1"]);
        std::thread::sleep(Duration::from_millis(random.u64(..30)));
        drop(interrupted);
        let node = node_in(&dir, &[]);
        let mut client = loaded(&node);
        let replies =
            pipeline(&mut client, ["INCRBY first 0", "INCRBY second 0", "SELECT 3", "DBSIZE", "SELECT 0"]);
        let found: usize = replies[0][1..].parse().expect("a number");
        assert!(
            [generation, round - 1].contains(&found) && replies[1] == replies[0] && replies[3] == ":2000"
        );
        generation = found;
        pipeline(&mut client, [format!("MSET first {round} second {round}"), "BGSAVE".into()]);
        std::thread::sleep(Duration::from_millis(random.u64(..20 * round as u64)));
    }
    assert_eq!(says(&mut loaded(&node_in(&dir, &[])), "SAVE"), "+OK");
    assert_eq!(files_in(&dir), ["dump.rdb"]);
}

#[test]
fn a_node_with_a_full_disk_refuses_writes_until_it_can_save_again() {
    let Some(disk) = Disk::new(512) else { return shoal_testkit::skip("no permission to mount") };
    let dir = disk.file("");
    let addr = std::net::SocketAddr::from(([127, 0, 0, 1], free_port().expect("a port")));
    let mut command = disk.command(harness::BINARY);
    command.args(["--bind", "127.0.0.1", "--port", &addr.port().to_string(), "--memcached-port", "0"]);
    command.args(["--save", "900 1", "--dir"]).arg(&disk.directory);
    let node = Server::other(command, Some(addr), None).expect("it starts");
    let mut client = node.connect();
    assert_eq!(pipeline(&mut client, ["SET key old", "SAVE", "SET key new"]), ["+OK"; 3]);
    let good = std::fs::read(dir.join("dump.rdb")).expect("a snapshot");
    disk.fill();
    assert!(says(&mut client, "SAVE").contains("No space left on device"));
    assert_eq!(says(&mut client, "SHUTDOWN"), "-ERR Errors trying to SHUTDOWN. Check logs.");
    assert_eq!(says(&mut client, "BGSAVE"), "+Background saving started");
    await_saved(&mut client);
    assert_eq!(figure(&mut client, "rdb_last_bgsave_status"), "err");
    for line in ["SET key newer", "PING", "EVAL \"return redis.call('DEL', 'key')\" 0"] {
        assert!(says(&mut client, line).starts_with("-MISCONF"), "{line}");
    }
    assert_eq!(says(&mut client, "GET key"), r#""new""#);
    assert!(std::fs::read(dir.join("dump.rdb")).expect("it is there") == good);
    disk.clear();
    eventually("it recovers", || says(&mut client, "SET key newer") == "+OK");
    assert_eq!(
        (figure(&mut client, "rdb_last_bgsave_status"), files_in(&dir)),
        ("ok".into(), vec!["dump.rdb".into()])
    );
}

/// A node with 60 MB in strings of `len` bytes, and the requests that replace them.
fn node_of_strings(len: usize, args: &[&str]) -> (Server, Vec<String>) {
    let (node, count) = (node(&[&["--rdbcompression", "no"], args].concat()), 60_000_000 / len);
    assert_eq!(says(&mut node.connect(), &format!("DEBUG POPULATE {count} key {len}")), "+OK");
    (node, (0..count).map(|n| format!("SET key:{n} new")).collect())
}

#[test]
fn writes_wait_for_a_slow_disk_before_they_take_much_memory() {
    for len in [20_000, 200_000] {
        let (node, writes) = node_of_strings(len, &["--rdb-key-save-delay", "100000000"]);
        let (mut client, mut writer) = (node.connect(), node.connect());
        assert_eq!(says(&mut client, "BGSAVE"), "+Background saving started");
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| pipeline(&mut writer, &writes));
            let mut backlog = || figure(&mut client, "current_cow_size").parse::<usize>().expect("a number");
            eventually("the old values pile up", || backlog() > 32 << 20);
            assert!(backlog() < 33 << 20 && !writing.is_finished());
            assert_eq!(
                pipeline(&mut client, ["GET key:0", "BGSAVE CANCEL"]),
                [r#""new""#, "+Background saving cancelled"]
            );
            assert!(writing.join().expect("it ends").iter().all(|reply| reply == "+OK"));
        });
    }
}

#[test]
fn a_client_that_does_not_read_its_snapshot_holds_up_neither_writes_nor_saving() {
    let (node, writes) = node_of_strings(20_000, &["--client-output-buffer-limit", "replica 1mb 0 0"]);
    let (mut client, mut stalled) = (node.connect(), node.connect());
    stalled.send_raw(b"REPLCONF capa eof\r\nSYNC\r\n").expect("it is sent");
    eventually("it has begun", || figure(&mut client, "current_save_keys_total") != "0");
    assert!(pipeline(&mut client, &writes).iter().all(|reply| reply == "+OK"));
    assert_eq!(says(&mut client, "SAVE"), "+OK");
}
