//! `--check-config` fails for files with which no node starts, so that the operator learns of them before the first node is down.

use crate::harness;
use crate::harness::cluster::{SETTLES, Writer, member_with};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A directory with a `shoal.conf` that ends with some lines, and a file `junk`.
struct Trial {
    dir: TempDir,
    port: u16,
}

impl Trial {
    fn new(lines: &str) -> Trial {
        let (dir, [port, cluster_port]) = (TempDir::new().unwrap(), [(); 2].map(|()| free_port().unwrap()));
        let common = format!(
            "dir {}\nbind 127.0.0.1\nport {port}\ncluster-port {cluster_port}\nmemcached-port 0\nworkers 1",
            dir.display()
        );
        std::fs::write(dir.join("shoal.conf"), format!("{common}\n{lines}\n")).unwrap();
        std::fs::write(dir.join("junk"), "neither users nor keys\n").unwrap();
        Trial { dir, port }
    }

    /// Whether the program succeeds with these `args`, and what it prints. A node that starts is stopped after a minute.
    fn run(&self, args: &[&str]) -> (bool, String) {
        let mut command = Command::new("timeout");
        let ended = command
            .args(["60", harness::BINARY])
            .arg(self.dir.join("shoal.conf"))
            .args(args)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        assert!(matches!(ended.status.code(), Some(0 | 1)), "{said}");
        (ended.status.success(), said)
    }

    fn start(&self) -> Server {
        let mut command = harness::command();
        command.arg(self.dir.join("shoal.conf"));
        let node = Server::other(command, Some(SocketAddr::from(([127, 0, 0, 1], self.port))), None).unwrap();
        await_ok(&node, "SET first marker");
        node
    }

    /// Whether the check passes with these further `args`. It must change no file.
    #[track_caller]
    fn passes(&self, args: &[&str]) -> bool {
        let before = files_in(&self.dir);
        let (passes, said) = self.run(&[args, &["--check-config"]].concat());
        println!("{said}");
        assert!(files_in(&self.dir) == before, "a file has changed");
        passes
    }

    /// The file whose name has this `end`, and its bytes.
    fn file(&self, end: &str) -> (PathBuf, Vec<u8>) {
        files_in(&self.dir).into_iter().rfind(|(path, _)| path.to_string_lossy().ends_with(end)).expect(end)
    }

    /// Checks that this `damage` to a file stops the check and a start, and undoes it.
    #[track_caller]
    fn assert_found(&self, end: &str, damage: fn(&mut Vec<u8>)) {
        let (path, intact) = self.file(end);
        let mut bytes = intact.clone();
        damage(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        assert!(!self.passes(&[]), "{end}");
        self.assert_refused(end);
        std::fs::write(&path, intact).unwrap();
        assert!(self.passes(&[]), "{end}");
    }

    #[track_caller]
    fn assert_refused(&self, cause: &str) {
        for args in [&["--check-config"][..], &[]] {
            let (passes, said) = self.run(args);
            assert!(!passes && said.contains(cause), "{cause} with {args:?}: {said}");
        }
    }
}

fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

fn await_ok(node: &Server, line: &str) {
    harness::eventually_within(SETTLES, line, || {
        node.connect().line(line).is_ok_and(|reply| !reply.is_error())
    });
}

fn halve(bytes: &mut Vec<u8>) {
    bytes.truncate(bytes.len() / 2);
}

/// Where the first key's value lies in a file.
fn marker_in(bytes: &[u8]) -> usize {
    bytes.windows(6).position(|found| found == b"marker").unwrap()
}

#[test]
fn the_check_and_a_start_fail_alike() {
    for (lines, cause) in [
        ("bind 127.0.0.1 # only this machine", "a comment must be on a line of its own"),
        ("admin-hosts cache #not *", "a comment must be on a line of its own"),
        ("maxmemory 1gb # half", "a comment must be on a line of its own"),
        ("bind 127.0.0.1 127.0.0.1", "cannot listen on 127.0.0.1"),
        ("port 0", "nobody could reach this node"),
        ("logfile none/log", "cannot write"),
        ("logfile .", "cannot write"),
        ("unixsocket none/socket", "unixsocket: cannot listen"),
        ("unixsocket none/", "unixsocket: cannot listen"),
        ("unixsocket both\npidfile both", "unixsocket"),
        ("memcached-unixsocket junk", "File exists"),
        (&format!("unixsocket {}", "s".repeat(110)), "unixsocket: cannot listen"),
        ("unixsocket socket\nunixsocketgroup no-such-group", "there is no group"),
        ("user app on +@reed", "+@reed"),
        ("aclfile none", "cannot read"),
        ("aclfile junk", "should start with user"),
        ("memcached-auth-file none", "cannot read"),
        ("rename-command gett other", "there is no command gett"),
        ("tls-cluster yes", "tls-cert-file"),
        ("tls-cluster yes\ntls-cert-file none\ntls-key-file none", "tls-cert-file"),
        ("appendonly yes\nappenddirname junk", "junk"),
        ("dbfilename junk", "cannot load"),
    ] {
        Trial::new(lines).assert_refused(cause);
    }
}

#[test]
fn the_check_leaves_no_file_and_passes_beside_the_running_node() {
    let trial = Trial::new(
        "logfile log\nunixsocket socket\nappendonly yes\nsave 3600 1\nuser default on nopass ~* +@all\nrequirepass new",
    );
    let (passes, said) = trial.run(&["--check-config"]);
    assert!(passes && said.contains("no effect here: requirepass") && !said.contains("Warning"), "{said}");
    assert_eq!(trial.dir.read_dir().unwrap().count(), 2);

    let node = trial.start();
    let address = node.resp_addr();
    await_ok(&node, "SAVE");
    let (passes, said) = trial.run(&["--check-config"]);
    assert!(passes && said.contains(&format!("no longer in use: {address}")), "{said}");
    std::os::unix::net::UnixStream::connect(trial.dir.join("socket")).unwrap();

    let (saved, other) = (std::fs::read(trial.dir.join("dump.rdb")).unwrap(), Trial::new(""));
    std::fs::write(other.dir.join("dump.rdb"), &saved).unwrap();
    assert!(other.run(&["--check-config"]).0);
    std::fs::write(other.dir.join("dump.rdb"), &saved[..saved.len() - 12]).unwrap();
    other.assert_refused("cannot load");
}

#[test]
fn damage_to_the_log_is_found_and_a_torn_end_is_left_as_it_is() {
    let trial = Trial::new("appendonly yes\nappendfsync always");
    let node = trial.start();
    ["SAVE", "SET second v", "SET third v"].iter().for_each(|line| await_ok(&node, line));
    drop(node);
    trial.assert_found(".shoal.log", |bytes| {
        let at = marker_in(bytes);
        bytes[at] ^= 1;
    });
    trial.assert_found(".shoal.log", Vec::clear);
    trial.assert_found(".shoal.rdb", halve);
    trial.assert_found(".shoal.manifest", halve);

    let (path, bytes) = trial.file(".shoal.log");
    std::fs::write(path, &bytes[..bytes.len() - 3]).unwrap();
    for end in [".shoal.manifest", ".shoal.lock"] {
        std::fs::remove_file(trial.file(end).0).unwrap();
    }
    // The log is newer than the snapshot, so it counts either way.
    for is_logged in ["yes", "no"] {
        assert!(trial.passes(&["--appendonly", is_logged]));
        assert!(!trial.passes(&["--appendonly", is_logged, "--aof-load-truncated", "no"]));
    }
    assert_eq!(trial.start().connect().line("EXISTS second").unwrap().int(), Some(1));
}

#[test]
fn damage_to_a_log_of_redis_is_found_and_to_a_snapshot_beside_no_log() {
    let trial = Trial::new("appendonly yes");
    let node = harness::node(&[]);
    await_ok(&node, "SAVE");
    let snapshot = std::fs::read(node.dir().join("dump.rdb")).unwrap();
    std::fs::write(trial.dir.join("dump.rdb"), &snapshot).unwrap();
    std::fs::create_dir(trial.dir.join("appendonlydir")).unwrap();
    std::fs::write(trial.dir.join("appendonlydir/notes"), "no log").unwrap();
    trial.assert_found("dump.rdb", halve);
    std::fs::remove_file(trial.dir.join("dump.rdb")).unwrap();

    let commands = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$6\r\nmarker\r\n".repeat(2);
    std::fs::write(trial.dir.join("appendonly.aof"), [snapshot, commands].concat()).unwrap();
    trial.assert_found("appendonly.aof", |bytes| bytes.truncate(20));
    trial.assert_found("appendonly.aof", |bytes| bytes.insert(marker_in(bytes), b'x'));
}

#[test]
fn a_pid_file_that_cannot_be_written_is_named() {
    let (passes, said) = Trial::new("pidfile none/pid").run(&["--check-config"]);
    assert!(passes && said.contains("Warning: cannot write pidfile"), "{said}");
}

mod long {
    use super::*;

    #[test]
    fn a_busy_member_passes_and_its_damaged_metadata_does_not() {
        let trial = Trial::new("appendonly yes\ncluster-lease-time 5000");
        let node = trial.start();
        let other = member_with(Some(&node), &["--cluster-lease-time", "5000"]);
        await_ok(&other, "SET joined v");
        let writer = Writer::start("w".into(), node.resp_addr(), 20);
        for round in 0..5 {
            await_ok(&node, "BGREWRITEAOF");
            let mut client = node.connect();
            client.send(&["ACL", "SETUSER", &format!("u{round}")]).unwrap();
            let (passes, said) = trial.run(&["--check-config"]);
            assert!(passes, "{said}");
        }
        writer.stop();
        drop((node, other));
        assert!(trial.passes(&[]));
        trial.assert_found("shoal-cluster.redb", Vec::clear);
        trial.assert_found("shoal-cluster.redb", |bytes| bytes[..4096].fill(0));
        trial.assert_found("shoal-cluster.redb", |bytes| bytes.truncate(5000));
        trial.assert_found("shoal-cluster.redb", |bytes| bytes[4096..].fill(7));
        trial.assert_found("shoal-cluster.redb", |bytes| bytes[0] ^= 1);
    }
}
