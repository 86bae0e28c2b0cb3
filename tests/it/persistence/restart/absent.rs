//! Keys that only an absent node has wait for it or for the operator, unless all keys may be evicted.

use super::{ALWAYS, KEYS, Three};
use crate::harness::asking::says;
use crate::harness::disk::Host;
use crate::harness::leases::LONGEST_LEASE;
use shoal_testkit::TempDir;
use std::fs;

/// A cluster whose third node is down with the only copies of some partitions.
fn without_the_third(args: &[&str]) -> Option<Three> {
    let mut three = Three::start_steady(args)?;
    assert_eq!(says(&mut three.connect(0), "CLUSTER COPIES 1"), "+OK");
    three.await_status(0, &["of 1 copies each", "left to do: nothing"], 3);
    three.0[2].kill();
    Some(three)
}

mod long {
    use super::*;

    #[test]
    fn the_status_tells_the_operator_how_to_end_the_wait() {
        let Some(three) = without_the_third(ALWAYS) else { return };
        let status = three.await_status(0, &["wait for it without a time limit", "as keys wait for it"], 2);
        let (_, command) = status.split_once("no other node has: ").expect("a step");
        assert_eq!(says(&mut three.connect(0), command.lines().next().expect("a command")), "+OK");
        assert!((1..KEYS).contains(&three.existing(0)));
    }

    #[test]
    fn nodes_that_start_without_their_volumes_cost_no_keys() {
        let Some(mut three) = Three::start_steady(ALWAYS) else { return };
        for _ in 0..2 {
            three.join(&[ALWAYS, &[LONGEST_LEASE, "--cluster-report-stalls", "no"]].concat());
        }
        three.await_status(0, &["5 up, 3 needed"], 5);
        let volumes = TempDir::new().expect("a directory");
        three.0[3..].iter_mut().for_each(Host::kill);
        for at in [3, 4] {
            let dir = &*three.0[at].dir;
            fs::rename(dir, volumes.join(at.to_string())).and_then(|()| fs::create_dir(dir)).expect("moved");
            three.0[at].spawn();
        }
        three.await_status(0, &["served by nobody", "wait for it without a time limit"], 5);
        for at in [3, 4] {
            three.0[at].stop();
            let dir = &*three.0[at].dir;
            fs::remove_dir_all(dir)
                .and_then(|()| fs::rename(volumes.join(at.to_string()), dir))
                .expect("moved");
        }
        three.0[3..].iter_mut().for_each(Host::spawn);
        assert_eq!(three.existing(0), KEYS, "{}", three.logs());
    }

    #[test]
    fn one_database_that_does_not_evict_makes_all_wait() {
        let Some(three) = without_the_third(&["--save", "", "--maxmemory-policy", "allkeys-lru"]) else {
            return;
        };
        three.await_status(0, &["wait for that for up to 600 s"], 2);
        assert_eq!(says(&mut three.connect(0), "CONFIG SET maxmemory-policy volatile-lru"), "+OK");
        three.await_status(0, &["wait for that without a time limit"], 2);

        let args =
            [ALWAYS, &["--maxmemory-policy", "allkeys-lru", "--cache", "jobs", "db=3", "policy=noeviction"]];
        let Some(three) = without_the_third(&args.concat()) else { return };
        three.await_status(0, &["wait for it without a time limit"], 2);
    }
}
