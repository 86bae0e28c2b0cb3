//! `maxmemory` beside the limit that the system sets.

use std::fs;
use std::process::Command;

use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use shoal_testkit::{Server, TempDir};

use crate::harness::asking::says;
use crate::harness::{self, BINARY, eventually, text};

const WARNING: &str = "maxmemory does not fit";

fn figure(client: &mut Client, name: &str) -> u64 {
    let info = text(&client.line("INFO memory").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

fn start(mut command: Command, dir: &TempDir) -> Server {
    let place = Place::new(dir.to_path_buf()).expect("free ports");
    place.tell(&mut command);
    command.args(["--workers", "1", "--logfile", "node.log"]);
    Server::other(command, Some(place.addr), None).expect("it starts")
}

fn await_warnings(dir: &TempDir, count: usize) {
    let log = || fs::read_to_string(dir.join("node.log")).unwrap_or_default();
    eventually("the log warns", || log().matches(WARNING).count() == count);
}

#[test]
fn a_percentage_is_read_as_bytes_and_rewritten_as_it_was_given() {
    let (dir, mut command) = (TempDir::new().expect("a directory"), harness::command());
    let file = dir.join("shoal.conf");
    fs::write(&file, "maxmemory 100%\n").expect("written");
    command.arg(&file);
    let node = start(command, &dir);
    await_warnings(&dir, 1);
    let mut client = node.connect();
    let limit = figure(&mut client, "memory_limit");
    assert_eq!(figure(&mut client, "maxmemory"), limit);
    // The same bytes in the other form are a change, too.
    for given in ["50%", &(limit / 2).to_string(), "50%"] {
        assert_eq!(says(&mut client, &format!("CONFIG SET maxmemory {given}")), "+OK");
        for bad in ["0%", "101%", "-5%", "7.5%", "%", "1gb cache \"big db=1 maxmemory=2gb\""] {
            assert!(
                says(&mut client, &format!("CONFIG SET maxmemory {bad}")).starts_with("-ERR CONFIG SET"),
                "{bad}"
            );
        }
        assert_eq!(says(&mut client, "CONFIG GET maxmemory"), format!("[\"maxmemory\" \"{}\"]", limit / 2));
        assert_eq!(says(&mut client, "CONFIG REWRITE"), "+OK");
        let written = fs::read_to_string(&file).expect("a file");
        assert_eq!(written.starts_with("maxmemory 50%\n"), given == "50%", "{written}");
    }
    assert_eq!(says(&mut client, &format!("CONFIG SET maxmemory {}", 2 * limit)), "+OK");
    await_warnings(&dir, 2);
}

#[test]
fn the_check_of_a_configuration_knows_resource_limits() {
    for (maxmemory, warns) in [("3gb", true), ("75%", false), ("0", false)] {
        let script = "ulimit -d 2000000 && exec \"$0\" --check-config --maxmemory $1";
        let output = Command::new("sh").args(["-c", script, BINARY, maxmemory]).output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains(WARNING), warns, "{output:?}");
    }
}

/// The node gets mounts of its own, in which a directory stands for the control groups of either version.
#[test]
fn a_percentage_follows_a_container_that_is_resized() {
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success())
    {
        return shoal_testkit::skip("this user may not make mount namespaces");
    }
    let (dir, groups) = (TempDir::new().expect("a directory"), TempDir::new().expect("a directory"));
    fs::create_dir(groups.join("memory")).expect("a directory");
    std::os::unix::fs::symlink("../memory.max", groups.join("memory/memory.limit_in_bytes")).expect("a link");
    let resize = |megabytes: u64| {
        fs::write(groups.join("next"), format!("{}\n", megabytes << 20)).expect("written");
        fs::rename(groups.join("next"), groups.join("memory.max")).expect("renamed");
    };
    resize(400);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /sys/fs/cgroup && exec "$@""#]);
    command.arg(&*groups).args([BINARY, "--maxmemory", "75%"]);
    let node = start(command, &dir);
    let mut client = node.connect();
    assert_eq!(["memory_limit", "maxmemory"].map(|name| figure(&mut client, name)), [400 << 20, 300 << 20]);
    resize(800);
    eventually("maxmemory grows", || figure(&mut client, "maxmemory") == 600 << 20);
    assert_eq!(says(&mut client, "CONFIG SET maxmemory 500mb"), "+OK");
    resize(400);
    await_warnings(&dir, 1);
    assert_eq!(figure(&mut client, "maxmemory"), 500 << 20);
}
