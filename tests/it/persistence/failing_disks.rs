//! Members whose disks are full, broken or hang, and what CLUSTER STATUS says about disks.

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, member_with};
use crate::harness::disk::Host;
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use std::time::{Duration, Instant};

const KEYS: usize = 300;

/// Three members with logs. The first one has founded the cluster, and so leads it.
struct Three([Host; 3]);

impl Three {
    fn start(appendfsync: &str) -> Option<Three> {
        let args = [MODERATE_LEASE, "--appendonly", "yes", "--appendfsync", appendfsync];
        let mut three = Three([Host::new(&args)?, Host::new(&args)?, Host::new(&args)?]);
        three.0[0].start();
        let seed = three.0[0].place.addr.to_string();
        for host in &mut three.0[1..] {
            host.args.extend(["--join".into(), seed.clone()]);
            host.start();
        }
        three.await_holders([true; 3]);
        Some(three)
    }

    fn connect(&self, at: usize) -> Client {
        self.0[at].server().connect()
    }

    fn logs(&self) -> String {
        self.0.iter().map(|host| format!("\n--- {}\n{}", host.place.addr, host.log())).collect()
    }

    /// Waits until CLUSTER STATUS at the node `at` is as `holds` wants it.
    fn await_status(&self, at: usize, holds: impl Fn(&str) -> bool) -> String {
        let began = Instant::now();
        loop {
            let status = text(&self.connect(at).line("CLUSTER STATUS").expect("a reply"));
            if holds(&status) {
                return status;
            }
            assert!(began.elapsed() < SETTLES, "{status}{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The partitions that each node serves and has copies of, by `status`.
    fn held(&self, status: &str) -> [Option<(usize, usize)>; 3] {
        self.0.each_ref().map(|host| {
            let rows = status.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            let mut rows = rows.filter(|row| row.len() == 9 && row[1] == host.place.addr.to_string());
            rows.find_map(|row| Some((row[5].parse().ok()?, row[6].parse().ok()?)))
        })
    }

    /// Waits until just these nodes hold partitions, and nothing moves.
    fn await_holders(&self, holders: [bool; 3]) -> String {
        self.await_status(2, |status| {
            let holds = self.held(status).map(|held| held.map(|held| held != (0, 0)));
            holds == holders.map(Some)
                && status.contains("left to do: nothing")
                && status.contains("; 0 with fewer")
        })
    }

    /// Writes all keys through the node `at`, in one pipeline.
    fn write(&self, at: usize, value: &str) -> Vec<String> {
        pipeline(&mut self.connect(at), (0..KEYS).map(|nth| format!("SET key{nth} {value}")))
    }

    fn assert_writes(&self, at: usize, value: &str) {
        let replies = self.write(at, value);
        assert_eq!(replies.iter().find(|reply| *reply != "+OK"), None, "{}", self.logs());
    }
}

#[test]
fn no_copy_is_given_up_while_too_few_disks_work() {
    let Some(three) = Three::start("always") else { return };
    three.0[..2].iter().for_each(|host| host.set("full", true));
    // Writes that were under way at a node's own failure have an unknown outcome.
    three.write(2, "first");
    three.await_status(2, |status| three.held(status)[2] == Some((256, 0)));
    three.assert_writes(0, "second");
    three.0[2].set("full", true);
    // Forwarded writes that cannot be synced must not each be sent again for ten seconds.
    three.write(0, "third");
    let status = three.await_status(0, |status| status.matches("No other node can take").count() == 3);
    assert!(status.contains("; 0 with fewer"), "{status}");
    assert!(three.write(1, "refused").iter().all(|reply| reply.starts_with("-MISCONF")));
    assert_ne!(says(&mut three.connect(1), "GET key0"), r#""refused""#);
}

/// Other nodes can save, so the writes of its partitions need not be refused.
#[test]
fn a_node_that_cannot_save_hands_over_its_partitions_and_keeps_its_copies() {
    let (args, unusable) = ([MODERATE_LEASE, "--save", "900 1"], "x".repeat(250));
    let first = member_with(None, &[&args[..], &["--dbfilename", &unusable]].concat());
    let second = member_with(Some(&first), &args);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.settle(2);
    let mut client = cluster.nodes[0].connect();
    assert_eq!(says(&mut client, "BGSAVE"), "+Background saving started");
    cluster.await_that("it fails", || cluster.status().contains("fails: snapshots cannot be saved"));
    assert_eq!(pipeline(&mut client, (0..KEYS).map(|nth| format!("SET key{nth} 1"))), ["+OK"; KEYS]);
    assert!(cluster.status().contains("; 0 with fewer"), "{}", cluster.status());
}

#[test]
fn the_status_warns_if_nodes_differ_in_persistence() {
    let first = member_with(None, &[MODERATE_LEASE]);
    let second = member_with(Some(&first), &[MODERATE_LEASE, "--appendonly", "yes"]);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.settle(2);
    let (without, with) = (cluster.nodes[0].resp_addr(), cluster.nodes[1].resp_addr());
    let warning = format!("differ in persistence: a log (appendfsync everysec) at {with}; none at {without}");
    cluster.await_that("it warns", || cluster.status().contains(&warning));
    assert_eq!(says(&mut cluster.nodes[0].connect(), "CONFIG SET appendonly yes"), "+OK");
    cluster.await_that("it is content", || !cluster.status().contains("differ in persistence"));
}

mod long {
    use super::*;

    /// One full disk must fail neither the writes to its node's partitions nor those of its node's clients for as long
    /// as it is full.
    #[test]
    fn a_node_with_a_full_disk_hands_over_its_partitions_and_gets_them_back() {
        let Some(three) = Three::start("everysec") else { return };
        three.0[0].set("full", true);
        three.assert_writes(1, "first");
        three.assert_writes(0, "second");
        let status = three.await_holders([false, true, true]);
        let lines =
            ["PING", "MSET a 1 b 2 c 3", "RENAME a d", r#"EVAL "return redis.call('SET', KEYS[1], 1)" 1 e"#];
        assert_eq!(pipeline(&mut three.connect(0), lines), ["+PONG", "+OK", "+OK", "+OK"], "{status}");
        three.await_status(2, |status| {
            status.contains("fails: the log cannot be written (No space left on device)")
        });
        three.0[0].set("full", false);
        three.await_holders([true; 3]);
        let replies = pipeline(&mut three.connect(0), (0..KEYS).map(|nth| format!("GET key{nth}")));
        assert_eq!(replies, [r#""second""#; KEYS]);
    }

    /// With `always`, forwarded writes must not be sent again for ten seconds each, nor the node be cut off and given
    /// copies in turns.
    #[test]
    fn writes_that_wait_for_a_disk_that_is_broken_or_hangs_are_confirmed_by_another_node() {
        for fault in ["broken", "stuck"] {
            let Some(mut three) = Three::start("always") else { return };
            three.0[0].set(fault, true);
            three.assert_writes(1, "confirmed");
            three.await_holders([false, true, true]);
            three.0.iter_mut().for_each(Host::cut_power);
            three.0[0].set(fault, false);
            three.0.iter_mut().for_each(Host::spawn);
            three.await_status(1, |status| {
                status.contains(" 0 that nobody serves") && status.contains("lease lasts")
            });
            let replies = pipeline(&mut three.connect(1), (0..KEYS).map(|nth| format!("GET key{nth}")));
            assert_eq!(replies, [r#""confirmed""#; KEYS], "{}", three.logs());
        }
    }

    /// The status must not say "0 that nobody serves" while partitions wait for the disk of a node that is down.
    #[test]
    fn partitions_that_wait_for_a_disk_count_as_not_served_at_every_node() {
        let Some(mut three) = Three::start("everysec") else { return };
        three.assert_writes(0, "logged");
        three.0.iter_mut().for_each(Host::kill);
        three.0[..2].iter_mut().for_each(Host::spawn);
        let waiting = |status: &str| {
            let line = status.lines().find(|line| line.starts_with("not served yet"));
            line.filter(|_| status.contains("DOWN") && !status.contains(" 0 that nobody serves"))
                .map(String::from)
        };
        three.await_status(0, |status| {
            let other = text(&three.connect(1).line("CLUSTER STATUS").expect("a reply"));
            waiting(status).is_some() && waiting(status) == waiting(&other)
        });
        let info = text(&three.connect(1).line("INFO cluster").expect("a reply"));
        assert!(!info.contains("shoal_partitions_unserved:0\r"), "{info}");
        three.0[2].spawn();
        three.await_status(0, |status| status.contains(" 0 that nobody serves"));
    }
}
