//! Members that start from disks of different moments, as from snapshots of their volumes, end up with one map.

use super::{ALWAYS, KEYS, Three};
use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, signal};
use crate::harness::disk::Host;
use crate::harness::{self, eventually_within};
use crate::scripting::scripts::pipeline;
use shoal_testkit::TempDir;
use std::path::Path;
use std::process::Command;

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().expect("cp runs").success());
}

/// Has the first two members make changes without the third, and takes the second back to its disk from before. Only the first
/// one runs afterwards. It alone has the user `later`, and the value `later` for all keys.
fn fork() -> Option<Three> {
    let (mut three, image) = (Three::start_steady(ALWAYS)?, TempDir::new().expect("a directory"));
    signal(three.0[1].server(), "STOP");
    copy(&three.0[1].dir, &image);
    three.0[2].kill();
    signal(three.0[1].server(), "CONT");
    // Each restart raises epochs and terms, which the restored cluster has to get past.
    for _ in 0..2 {
        three.await_status(0, &["DOWN", "left to do: nothing", "; 0 with fewer"], 2);
        three.0[..2].iter_mut().for_each(Host::kill);
        three.0[..2].iter_mut().for_each(Host::spawn);
        assert_eq!(three.existing(0), KEYS);
    }
    // The first member gets all writes only once it is in sync again.
    three.await_status(0, &["DOWN", "left to do: nothing", "; 0 with fewer"], 2);
    let changes =
        (0..KEYS).map(|nth| format!("SET key{nth} later")).chain(["ACL SETUSER later on nopass".into()]);
    assert_eq!(pipeline(&mut three.connect(0), changes), vec!["+OK"; KEYS + 1]);
    three.0[1].kill();
    three.0[1].wipe();
    copy(&image, &three.0[1].dir);
    Some(three)
}

fn start_restored(three: &mut Three) {
    three.0[1..].iter_mut().for_each(Host::spawn);
    three.await_status(1, &["WAITING FOR A DISK"], 2);
}

/// Checks that all members agree, and that a further restart keeps the writes from now on.
fn assert_one_history(three: &mut Three) {
    assert_eq!(three.existing(0), KEYS, "{}", three.logs());
    three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);
    assert!(
        three.0[0].log().contains("takes the cluster's metadata in place of its own"),
        "{}",
        three.logs()
    );
    eventually_within(SETTLES, "all have the same users", || {
        let users = [0, 1, 2].map(|at| says(&mut three.connect(at), "ACL USERS"));
        users.iter().all(|own| *own == users[0])
    });
    let values =
        |three: &Three, at| pipeline(&mut three.connect(at), (0..KEYS).map(|nth| format!("GET key{nth}")));
    let first = values(three, 0);
    assert!(values(three, 1) == first && values(three, 2) == first);
    // The partitions that have waited for the intact disk are two thirds.
    assert!(first.iter().filter(|value| value.contains("later")).count() > KEYS / 2, "{}", three.logs());
    three.delete(0, 0..100);
    three.0.iter_mut().for_each(Host::kill);
    three.0.iter_mut().for_each(Host::spawn);
    assert_eq!(three.existing(2), KEYS - 100, "{}", three.logs());
}

mod long {
    use super::*;

    #[test]
    fn an_intact_member_takes_the_metadata_of_restored_ones_and_keeps_its_keys() {
        let Some(mut three) = fork() else { return };
        let seeds = three.0.iter().map(|host| host.place.addr.to_string()).collect::<Vec<_>>().join(",");
        let gateway = harness::node(&["--gateway", "yes", "--join", &seeds]);
        three.0[0].kill();
        start_restored(&mut three);
        three.0[0].spawn();
        assert_one_history(&mut three);
        eventually_within(SETTLES, "the gateway follows", || {
            says(&mut gateway.connect(), "DBSIZE") == format!(":{}", KEYS - 100)
        });
    }

    #[test]
    fn a_member_that_has_run_through_the_fork_stops_and_returns_at_its_next_start() {
        let Some(mut three) = fork() else { return };
        signal(three.0[0].server(), "STOP");
        start_restored(&mut three);
        signal(three.0[0].server(), "CONT");
        eventually_within(SETTLES, "it stops", || three.0[0].exit().is_some());
        assert!(three.0[0].log().contains("Start this node again"), "{}", three.logs());
        three.0[0].spawn();
        assert_one_history(&mut three);
    }
}
