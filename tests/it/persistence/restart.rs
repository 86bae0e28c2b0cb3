//! A cluster that restarts from its disks.

mod absent;
mod by_default;
mod earlier_disks;
mod founder;
mod loading;
mod lost_metadata;
mod saved;
mod stopping;
mod syncs;

use crate::harness::asking::says;
use crate::harness::disk::{Host, await_rewrite, count_until_failure, counted};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::server::Place;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

const ALWAYS: &[&str] = &["--appendonly", "yes", "--appendfsync", "always"];
const KEYS: usize = 600;

/// The nodes of a cluster, three at first.
struct Three(Vec<Host>);

impl Three {
    /// Starts a cluster with [`KEYS`] keys, which the first node has before the others join.
    fn start(args: &[&str]) -> Option<Three> {
        Three::of(|| Host::new(args))
    }

    /// [`Three::start`] on these hosts.
    fn of(host: impl Fn() -> Option<Host>) -> Option<Three> {
        let mut three = Three(vec![host()?, host()?, host()?]);
        let sets = (0..KEYS).map(|nth| format!("SET key{nth} {nth}"));
        pipeline(&mut three.0[0].start(), sets);
        let seed = three.0[0].place.addr.to_string();
        for host in &mut three.0[1..] {
            host.args.extend(["--join".into(), seed.clone()]);
            host.spawn();
        }
        three.await_status(0, &["left to do: nothing", "(2 possible now); 0 with fewer"], 3);
        Some(three)
    }

    /// [`Three::start`] with long leases, so that a busy machine has no node marked down that the test has not stopped.
    fn start_steady(args: &[&str]) -> Option<Three> {
        Three::start(&[args, &[LONGEST_LEASE, "--cluster-report-stalls", "no"]].concat())
    }

    fn connect(&self, at: usize) -> Client {
        self.0[at].server().connect()
    }

    fn logs(&self) -> String {
        self.0.iter().map(|host| format!("\n--- {}\n{}", host.place.addr, host.log())).collect()
    }

    /// Waits until CLUSTER STATUS at a node has all `parts`, and shows so many nodes `up`.
    fn await_status(&self, at: usize, parts: &[&str], up: usize) -> String {
        let began = Instant::now();
        loop {
            let status = text(&self.connect(at).line("CLUSTER STATUS").expect("a reply"));
            if parts.iter().all(|part| status.contains(part)) && status.matches("  up  ").count() == up {
                return status;
            }
            assert!(began.elapsed() < Duration::from_secs(60), "{parts:?}\n{status}{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// How many of the keys exist, once all are served.
    fn existing(&self, at: usize) -> usize {
        let (began, keys) = (Instant::now(), (0..KEYS).map(|nth| format!(" key{nth}")).collect::<String>());
        loop {
            let reply = self.connect(at).line(&format!("EXISTS{keys}"));
            if let Some(count) = reply.as_ref().ok().and_then(|reply| reply.int()) {
                return count as usize;
            }
            assert!(began.elapsed() < Duration::from_secs(60), "{reply:?}{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn delete(&self, at: usize, keys: std::ops::Range<usize>) {
        let count = keys.len();
        assert_eq!(
            pipeline(&mut self.connect(at), keys.map(|nth| format!("DEL key{nth}"))),
            vec![":1"; count]
        );
    }
}

#[test]
fn snapshots_restore_a_cluster_even_if_its_partitions_moved_while_it_was_stopped() {
    let Some(mut three) = Three::start(&[]) else { return };
    three.delete(0, 0..100);
    assert_eq!(says(&mut three.connect(1), "SAVE"), "+OK");
    three.0.iter_mut().for_each(Host::kill);
    three.0.iter_mut().for_each(Host::spawn);
    assert_eq!(three.existing(2), KEYS - 100, "{}", three.logs());
    three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);

    three.delete(0, 100..200);
    assert_eq!(says(&mut three.connect(1), "SAVE"), "+OK");
    three.0.iter_mut().for_each(Host::stop);
    three.0.iter_mut().rev().for_each(Host::spawn);
    assert_eq!(three.existing(0), KEYS - 200, "{}", three.logs());
}

#[test]
fn a_node_without_files_says_that_it_starts_empty() {
    let Some(mut three) = Three::start(&[]) else { return };
    three.0.iter_mut().for_each(Host::kill);
    three.0.iter_mut().for_each(Host::spawn);
    assert_eq!(three.existing(0), 0);
    assert!(three.0.iter().all(|host| host.log().contains("This node starts empty")), "{}", three.logs());
}

mod long {
    use super::*;

    #[test]
    fn all_nodes_lose_power_under_load_and_come_back_at_other_addresses() {
        for policy in ["always", "everysec"] {
            let Some(mut three) = Three::start(&["--appendonly", "yes", "--appendfsync", policy]) else {
                return;
            };
            let (mut client, large) = (three.connect(1), "x".repeat(1_500_000));
            assert_eq!(client.call(&["SET", "large", &large]).expect("a reply").to_string(), "+OK");
            assert_eq!(pipeline(&mut client, ["ACL SETUSER shared on nopass", "BGREWRITEAOF"])[0], "+OK");
            await_rewrite(&mut client);
            three.delete(2, 0..100);
            assert_eq!(says(&mut client, "WAITAOF 1 1 0"), "[:1 :1]");
            let done = AtomicI64::new(0);
            std::thread::scope(|scope| {
                let (client, began) = (three.connect(0), Instant::now());
                scope.spawn(|| count_until_failure(client, "n", &done));
                while done.load(Ordering::SeqCst) < 20 && began.elapsed() < Duration::from_secs(30) {
                    std::thread::sleep(Duration::from_millis(1));
                }
                three.0.iter_mut().for_each(Host::cut_power);
            });
            for host in &mut three.0 {
                host.place = Place::new(host.dir.to_path_buf()).expect("free ports");
            }
            let seeds: Vec<String> = three.0.iter().map(|host| host.place.addr.to_string()).collect();
            for host in three.0.iter_mut().rev() {
                host.args.truncate(4);
                host.args.extend(["--join".into(), seeds.join(" ")]);
                host.spawn();
            }
            assert_eq!(three.existing(0), KEYS - 100, "{}", three.logs());
            let mut client = three.connect(0);
            assert!(counted(&mut client, "n") >= done.load(Ordering::SeqCst).max(20));
            assert_eq!(says(&mut client, "STRLEN large"), ":1500000");
            assert!(says(&mut client, "ACL USERS").contains("shared"));
        }
    }

    #[test]
    fn an_old_disk_brings_no_deleted_key_back_and_a_missing_one_is_waited_for() {
        let Some(mut three) = Three::start(ALWAYS) else { return };
        // One node that is back at once finds its partitions alive.
        three.0[1].kill();
        three.0[1].spawn();
        assert_eq!(three.existing(1), KEYS, "{}", three.logs());
        three.await_status(0, &["left to do: nothing", "; 0 with fewer"], 3);
        let last = text(&three.connect(2).line("CLUSTER STATUS").expect("a reply"));
        let last = last.split("this is node ").nth(1).expect("its name")[..16].to_string();

        three.0[0].kill();
        three.await_status(1, &["DOWN", "left to do: nothing", "; 0 with fewer"], 2);
        three.delete(1, 0..300);
        three.0.iter_mut().for_each(Host::cut_power);
        three.0[0].spawn();
        three.0[1].spawn();
        three.await_status(
            1,
            &["WAITING FOR A DISK: 256 partitions", &format!("CLUSTER FORGET {last} FORCE")],
            2,
        );
        // Its copies count even after another restart.
        three.0[1].cut_power();
        three.0[1].spawn();
        three.await_status(1, &["WAITING FOR A DISK: 256 partitions"], 2);
        assert!(three.0[1].log().contains(&format!("wait for node {last}")));
        assert_eq!(says(&mut three.connect(0), &format!("CLUSTER FORGET {last} FORCE")), "+OK");
        assert_eq!(three.existing(0), KEYS - 300, "{}", three.logs());
    }
}
