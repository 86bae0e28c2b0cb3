//! Logs that end amid transactions.
//!
//! Each sample is from one of two members, whose clients kept incrementing pairs of keys while it rewrote its log. The other member
//! was then forgotten, and the log cut after a record. The expected counts follow from the votes and decisions before the cut.

use super::regions::{await_that, gzip, sample};
use crate::harness::asking::says;
use crate::harness::disk::{Host, LOGGED};
use std::collections::BTreeMap;

/// Opens the samples of this `name`, in which each pair of keys has so many `committed` transactions.
fn open(name: &str, committed: &[(&str, &str, u64)]) {
    let Some(mut host) = Host::new(LOGGED) else { return };
    host.restore_log(&format!("log-1-{name}"));
    gzip("-dc", &sample(&format!("shoal-cluster-2-{name}.redb.gz")), &host.dir.join("shoal-cluster.redb"));
    let mut counts = BTreeMap::<&str, u64>::new();
    for &(one, other, count) in committed {
        *counts.entry(one).or_default() += count;
        *counts.entry(other).or_default() += count;
    }
    // The second start must not complete them again.
    for start in 1..=2 {
        let mut client = host.start();
        await_that(&host, || says(&mut client, "DBSIZE") == format!(":{}", counts.len()));
        for (key, count) in &counts {
            // A write also shows that no lock is left.
            let reply = says(&mut client, &format!("INCR {key}"));
            assert_eq!(reply, format!(":{}", count + start), "{key}\n{}", host.log());
        }
        host.stop();
    }
}

/// The base and the records both have votes and commits. Beside finished transactions of each way, the log ends with:
///
/// - three locking ones and an ordered one that have all votes and no commit;
/// - a locking one and two delegated ones that only one partition has committed;
/// - an ordered one that lacks a vote, and a delegated one that its decider has not run. These two do not count.
#[test]
fn a_log_with_votes_and_commits() {
    let committed = [
        ("left0", "right0", 21),
        ("left1", "right1", 15),
        ("left2", "right2", 15),
        ("left3", "right3", 21),
        ("ordered", "ordered0", 13),
        ("ordered", "ordered1", 7),
        ("ordered", "ordered2", 8),
        ("delegated", "delegated0", 12),
        ("delegated", "delegated1", 7),
        ("delegated", "delegated2", 8),
    ];
    open("votes", &committed);
}

/// Each transaction has also published a message for a subscriber, which is in its vote and in its notices. This log is whole.
#[test]
fn a_log_with_messages() {
    open("messages", &[("left", "right", 5), ("{one}a", "{one}b", 5), ("{two}a", "{two}b", 5)]);
}

/// The sample is from version 0.2.0. It ends with:
///
/// - four commits in one phase that all partners have prepared, of which one is applied in one partition;
/// - three commits in two phases that only their deciders have applied;
/// - one that is prepared and not decided, and does not count.
#[test]
fn a_log_with_two_phase_commits() {
    let committed = [
        ("left0", "right0", 20),
        ("left1", "right1", 14),
        ("left2", "right2", 13),
        ("left3", "right3", 16),
        ("from0", "to0", 9),
        ("from1", "to1", 8),
        ("in0", "out0", 12),
        ("in1", "out1", 16),
        ("up", "down", 9),
        ("east", "west", 7),
    ];
    open("prepared", &committed);
}
