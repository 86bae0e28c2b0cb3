//! `--shared`: one server for several programs.

use super::{Local, MINUTE, await_end, refusal, signal};
use crate::harness::eventually_within;
use serde_json::Value;
use shoal_testkit::TempDir;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

const SHARED: &[&str] = &["--shared", "run/cache"];

#[test]
fn workers_share_one_server_through_their_replacement_and_it_ends_after_the_last() {
    let dir = TempDir::new().unwrap();
    let held = Local::start(&dir, &["--shared", "held"]);
    let (mut count, mut pid) = (0, Value::Null);
    for _generation in 0..2 {
        for mut worker in [(); 8].map(|()| Local::spawn(&dir, SHARED)).map(Local::serving) {
            count += 1;
            assert_eq!(worker.plain_reply(0, "INCR k"), format!(":{count}"));
            worker.child.kill().unwrap();
            worker.ends();
            pid = worker.status["pid"].take();
        }
    }
    let listing = dir.join("run/cache/server.json");
    assert_eq!(listing.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    await_end(&pid);
    assert!(!listing.exists());
    // By now this one is older than ten seconds, so only its holder keeps it running.
    assert_eq!(held.plain_reply(0, "INCR k"), ":1");
    signal(&held.status["pid"], "-TERM");
}

#[test]
fn a_crashed_server_returns_at_its_url_and_one_that_is_shut_down_does_not() {
    let dir = TempDir::new().unwrap();
    let mut workers = [(); 3].map(|()| Local::spawn(&dir, SHARED)).map(Local::serving);
    assert!(workers[0].order("advance 1").is_err());
    signal(&workers[0].status["pid"], "-KILL");
    eventually_within(MINUTE, "a holder starts it again", || {
        let listed = serde_json::from_slice::<Value>(&fs::read(dir.join("run/cache/server.json")).unwrap());
        listed.is_ok_and(|listed| listed["pid"] != workers[0].status["pid"])
    });
    assert_eq!(workers[1].plain_reply(0, "INCR k"), ":1");
    assert!(workers[2].client(0).line("SHUTDOWN").is_err());
    assert!(workers.iter_mut().all(Local::ends));
}

#[test]
fn errors_of_the_server_and_the_directory_reach_the_program() {
    let dir = TempDir::new().unwrap();
    assert!(refusal(&dir, &[SHARED, &["--aclfile", "missing.acl"]].concat()).contains("missing.acl"));
    fs::set_permissions(dir.join("run/cache"), Permissions::from_mode(0o777)).unwrap();
    assert!(refusal(&dir, SHARED).contains("other users"));
    assert!(refusal(&dir, &["--shared", "run/cache/server.log"]).contains("not a directory"));
}

/// The server of the killed holder may go on starting. That must not make the server of the next one fail.
#[test]
fn a_worker_that_dies_while_it_starts_the_server_fails_no_other() {
    for _ in 0..5 {
        let dir = TempDir::new().unwrap();
        let mut first = Local::spawn(&dir, SHARED);
        eventually_within(MINUTE, "it starts the server", || dir.join("run/cache/server.log").exists());
        first.child.kill().unwrap();
        let mut second = Local::start(&dir, SHARED);
        assert!(second.client(0).line("SHUTDOWN").is_err());
        assert!(second.ends() && !first.ends());
    }
}

/// A member of the directory's group who could make `server.json` could then read the password in it.
#[test]
fn no_other_user_can_prepare_the_listing() {
    let dir = TempDir::new().unwrap();
    let shared = dir.join("run/cache");
    let listing = shared.join("server.json");
    let set_mode = |path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    fs::create_dir_all(&shared).unwrap();
    set_mode(&shared, 0o775);
    assert!(refusal(&dir, SHARED).contains("other users"));
    set_mode(&shared, 0o755);
    std::os::unix::fs::symlink(dir.join("elsewhere"), &listing).unwrap();
    assert!(refusal(&dir, SHARED).contains("symbolic link"));
    fs::remove_file(&listing).unwrap();
    fs::write(&listing, "").unwrap();
    set_mode(&listing, 0o664);
    assert!(refusal(&dir, SHARED).contains("other users"));
    set_mode(&listing, 0o644);
    let local = Local::start(&dir, SHARED);
    assert_eq!(listing.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    signal(&local.status["pid"], "-TERM");
}
