//! Members that are forgotten by themselves, those that must not be, and their return.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::harness::cluster::{SETTLES, signal};
use crate::harness::disk::Host;
use crate::harness::leases::LONG_LEASE;
use crate::harness::text;

const KEYS: usize = 400;
/// Leases are long, so that a node which other tests keep waiting is not forgotten, too.
const TIMES: &[&str] = &["--cluster-forget-timeout", "1", LONG_LEASE];

struct Hosts(Vec<Host>);

impl Hosts {
    /// Starts a cluster with [`KEYS`] keys, and a node for each list of directives.
    fn start(directives: &[&[&str]]) -> Option<Hosts> {
        let new = |own: &&[&str]| Host::new(&[own, TIMES].concat());
        let mut hosts = Hosts(directives.iter().map(new).collect::<Option<_>>()?);
        hosts.0[0].start();
        hosts.await_reply(0, &format!("MSET {} value", keys(0..KEYS).join(" value ")), "+OK");
        let seed = hosts.0[0].place.addr.to_string();
        for host in &mut hosts.0[1..] {
            host.args.extend(["--join".into(), seed.clone()]);
            host.spawn();
        }
        hosts.settle(directives.len());
        Some(hosts)
    }

    fn logs(&self) -> String {
        self.0.iter().map(|host| format!("\n--- {}\n{}", host.place.addr, host.log())).collect()
    }

    fn status(&self) -> String {
        self.0[0].server().connect().line("CLUSTER STATUS").map(|reply| text(&reply)).unwrap_or_default()
    }

    fn await_that(&self, what: &str, holds: impl Fn() -> bool) {
        let began = Instant::now();
        while !holds() {
            assert!(began.elapsed() < 2 * SETTLES, "{what}\n{}{}", self.status(), self.logs());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn await_reply(&self, at: usize, request: &str, part: &str) {
        let reply = || self.0[at].server().connect().line(request);
        self.await_that(part, || reply().is_ok_and(|reply| reply.to_string().contains(part)));
    }

    /// Waits until there are so many members, all of them up, and nothing moves.
    fn settle(&self, members: usize) {
        self.await_that(&format!("{members} members"), || {
            let status = self.status();
            let is_calm = status.contains("left to do: nothing") && status.contains("; 0 with fewer");
            is_calm && status.matches("  up  ").count() + status.matches("  witness  ").count() == members
        });
        self.await_reply(0, "CLUSTER INFO", &format!("cluster_known_nodes:{members}"));
    }

    fn stop(&mut self, nodes: Range<usize>) {
        self.0[nodes.clone()].iter().for_each(|host| signal(host.server(), "TERM"));
        for host in &mut self.0[nodes] {
            crate::harness::eventually_within(2 * SETTLES, "it ends", || host.exit().is_some());
        }
    }

    fn delete_half(&self) {
        self.await_reply(0, &format!("DEL {}", keys(0..KEYS / 2).join(" ")), ":0");
    }

    fn await_half(&self, at: usize) {
        self.await_reply(at, &format!("EXISTS {}", keys(0..KEYS).join(" ")), &format!(":{}", KEYS / 2));
    }

    fn await_staying(&self, at: usize, why: &str) {
        let line = format!("({}) is not forgotten yet: {why}", self.0[at].place.addr);
        self.await_that(&line, || self.logs().contains(&line));
    }
}

fn keys(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("key{number}")).collect()
}

mod long {
    use super::*;

    #[test]
    fn two_of_five_are_forgotten_and_their_snapshots_bring_no_keys_back() {
        let Some(mut hosts) = Hosts::start(&[&["--save", "3600 1"][..]; 5]) else { return };
        hosts.await_reply(0, "SAVE", "+OK");
        hosts.stop(3..5);
        hosts.settle(3);
        hosts.delete_half();
        hosts.0[4].args.extend(["--lfu-log-factor".into(), "7".into()]);
        // The old files come back just when the cluster looks for the best ones.
        hosts.stop(0..3);
        hosts.0.iter_mut().rev().for_each(Host::spawn);
        hosts.settle(5);
        hosts.await_half(4);
        // Like any new member, it takes the cluster's settings.
        hosts.await_reply(4, "CONFIG GET lfu-log-factor", "10");
    }

    #[test]
    fn a_process_that_was_only_silent_joins_again() {
        let Some(hosts) = Hosts::start(&[&[][..]; 4]) else { return };
        signal(hosts.0[3].server(), "STOP");
        hosts.settle(3);
        hosts.delete_half();
        signal(hosts.0[3].server(), "CONT");
        hosts.settle(4);
        hosts.await_half(3);
    }

    #[test]
    fn the_only_log_and_the_third_vote_keep_their_members() {
        let Some(mut hosts) = Hosts::start(&[&[], &[], &["--witness", "yes"], &["--appendonly", "yes"]])
        else {
            return;
        };
        hosts.stop(3..4);
        hosts.await_staying(3, "its disk may have the last saved copy");
        hosts.await_reply(0, "CONFIG SET appendonly yes", "+OK");
        hosts.settle(3);
        hosts.stop(2..3);
        hosts.await_staying(2, "no other node has taken its vote");
    }
}
