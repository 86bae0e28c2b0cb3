//! Sessions of the State Server through failovers, moves, restarts and full memory.

use super::play;
use crate::harness::aspnet::{Site, open_port};
use crate::harness::cluster::{Cluster, SETTLES, member_with, signal};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::{eventually, node};
use crate::scripting::scripts::pipeline;
use shoal_testkit::{Server, TempDir};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

fn start_in(dir: &TempDir, args: &[&str]) -> Server {
    let node = node(&[&["--dir", &*dir.to_string_lossy()], args].concat());
    eventually("it has loaded", || !node.connect().line("DBSIZE").expect("a reply").is_error());
    node
}

#[test]
fn the_log_and_a_snapshot_have_all_of_a_session() {
    for (args, last) in [(["--appendonly", "yes"], "PING"), (["--appendonly", "no"], "SAVE")] {
        let (dir, mut model) = (TempDir::new().expect("a directory"), vec![None; 40]);
        for seed in 5..7 {
            let mut node = start_in(&dir, &args);
            play(seed, 400, &mut [Site::connect(open_port(&node))], &mut model);
            assert!(!node.connect().line(last).expect("a reply").is_error());
            signal(&node, "KILL");
            node.wait(SETTLES).expect("it ends");
        }
    }
}

#[test]
fn full_memory_fails_the_page_and_evicts_no_session() {
    for policy in ["noeviction", "allkeys-lru", "volatile-ttl"] {
        let node = node(&["--workers", "1", "--cache", &format!("c db=0 maxmemory=1mb policy={policy}")]);
        let (mut site, body) = (Site::connect(open_port(&node)), [1; 4000]);
        pipeline(&mut node.connect(), (0..100).map(|n| format!("SET page{n} {} EX 5000", "x".repeat(1000))));
        let statuses: Vec<u16> = (0..400).map(|n| site.put(&n.to_string(), 0, &body)).collect();
        let stored = statuses.partition_point(|status| *status == 200);
        assert!(
            (100..300).contains(&stored) && statuses[stored..].iter().all(|status| *status == 400),
            "{policy}: {statuses:?}"
        );
        assert!((0..stored).all(|n| site.request(&format!("GET {n}")).body == body), "{policy}");
        let keys = node.connect().line("DBSIZE").expect("a reply").int();
        assert_eq!(keys, Some(stored as i64 + if policy == "noeviction" { 100 } else { 0 }), "{policy}");
        // A page that could not save leaves no lock behind, and its user can log out.
        assert_eq!([site.request("GET 0 Exclusive:acquire").status, site.put("0", 2, &body)], [200, 400]);
        assert_eq!(
            [site.request("GET 0 Exclusive:acquire").status, site.request("DELETE 0 LockCookie:3").status],
            [200; 2]
        );
    }
}

mod long {
    use super::*;

    #[test]
    fn sessions_and_locks_outlast_a_move_and_a_failover_and_an_outage_fails_the_page() {
        const PAGES: u64 = 150;
        let calm = [MODERATE_LEASE];
        let (mut cluster, mut model) = (Cluster::start_with(2, &calm), vec![None; 60]);
        let addr = open_port(&cluster.nodes[0]);
        let mut sites = [Site::connect(addr)];
        play(2, 400, &mut sites, &mut model);
        let dates = |site: &mut Site| -> Vec<_> {
            (0..12).map(|n| site.request(&format!("GET held{n}")).number("LockDate")).collect()
        };
        for n in 0..12 {
            assert_eq!(
                [sites[0].put(&format!("held{n}"), 0, b"x"), sites[0].put(&format!("sum{n}"), 0, b"0")],
                [200; 2]
            );
            sites[0].request(&format!("GET held{n} Exclusive:acquire"));
        }
        let before = dates(&mut sites[0]);
        cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &calm));
        play(3, 200, &mut sites, &mut model);
        cluster.settle(3);

        // An acquire that ran twice would find its own lock, and that session would never be counted in again.
        let done = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut site = Site::connect(addr);
                    for page in 0..PAGES {
                        cluster.await_that("it gets the lock", || {
                            site.count(&format!("sum{}", page % 12)).is_some()
                        });
                        done.fetch_add(1, SeqCst);
                    }
                });
            }
            cluster.await_that("pages run", || done.load(SeqCst) > 50);
            signal(&cluster.nodes[1], "KILL");
        });
        assert_eq!(
            (0..12).map(|n| sites[0].count(&format!("sum{n}"))).sum::<Option<u64>>(),
            Some(4 * PAGES + 12)
        );
        play(4, 400, &mut sites, &mut model);
        assert!(before.iter().all(Option::is_some) && dates(&mut sites[0]) == before);
        eventually("the lock ages", || sites[0].request("GET held0").number("LockAge") > Some(0));

        signal(&cluster.nodes[2], "KILL");
        cluster.await_that("a page fails", || {
            let status = Site::connect(addr).try_request("GET sum0", b"").map_or(400, |answer| answer.status);
            assert!([200, 400].contains(&status), "{status}");
            status == 400
        });
    }
}
