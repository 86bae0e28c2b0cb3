//! A node that stops does not take the last copy of anything with it, or says so.

use super::{KEYS, Three};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, SETTLES, signal};
use crate::harness::text;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;

fn fill(node: &Server, db: usize, count: usize, bytes: usize) {
    let (mut client, value) = (node.connect(), "v".repeat(bytes));
    assert_eq!(says(&mut client, &format!("SELECT {db}")), "+OK");
    let replies = pipeline(&mut client, (0..count).map(|nth| format!("SET key{nth} {value}")));
    assert!(replies.iter().all(|reply| reply == "+OK"), "{replies:?}");
}

fn log(node: &Server) -> String {
    std::fs::read_to_string(node.dir().join("log")).expect("its log")
}

/// Three nodes, of which each has the only copy of a third of the keys.
fn with_one_copy(directives: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(3, directives);
    assert_eq!(says(&mut cluster.nodes[0].connect(), "CLUSTER COPIES 1"), "+OK");
    cluster.await_that("the copies are dropped", || {
        cluster.status().contains("of 1 copies each") && cluster.status().contains("left to do: nothing")
    });
    cluster
}

mod long {
    use super::*;

    /// `shutdown-timeout` counts only the time without progress, also for a cache without replicas.
    #[test]
    fn the_hand_over_lasts_for_as_long_as_it_makes_progress() {
        let mut cluster =
            with_one_copy(&["--shutdown-timeout", "4", "--cache", "pages", "db=1", "replicated=no"]);
        (0..2).for_each(|db| fill(&cluster.nodes[0], db, 5000, 4000));
        for _ in 0..2 {
            let mut node = cluster.nodes.pop().expect("three nodes");
            signal(&node, "TERM");
            assert!(node.wait(SETTLES).expect("it ends").success(), "{}", log(&node));
        }
        let sizes = pipeline(&mut cluster.nodes[0].connect(), ["DBSIZE", "SELECT 1", "DBSIZE"]);
        assert_eq!(sizes, [":5000", "+OK", ":5000"], "{}", cluster.logs());
    }

    /// Two nodes must not hand their partitions to each other, nor one to a node that has just died.
    #[test]
    fn nothing_is_left_to_a_node_that_stops_too_or_has_just_died() {
        let Some(mut three) = Three::start(&[]) else { return };
        for first in ["TERM", "KILL"] {
            signal(three.0[1].server(), first);
            three.0[2].stop();
            if first == "TERM" {
                three.0[1].stop();
            }
            three.0[1].kill();
            three.0[1..].iter_mut().for_each(|host| host.spawn());
            three.await_settled(3);
            assert_eq!(three.existing(0), KEYS, "{first}{}", three.logs());
        }
    }

    #[test]
    fn a_node_that_has_to_leave_with_the_only_copy_fails_and_the_loss_is_counted() {
        let mut cluster = with_one_copy(&["--shutdown-timeout", "1"]);
        fill(&cluster.nodes[0], 0, 2000, 10);
        let mut node = cluster.nodes.pop().expect("three nodes");
        let id = text(&node.connect().line("CLUSTER MYID").expect("a reply"));
        cluster.nodes.iter().for_each(|other| signal(other, "STOP"));
        signal(&node, "TERM");
        let status = node.wait(SETTLES).expect("it ends");
        cluster.nodes.iter().for_each(|other| signal(other, "CONT"));
        let log = log(&node);
        assert_eq!(status.code(), Some(1), "{log}");
        let (_, lost) = log.split_once("has stopped with the only copy of ").expect(&log);
        let numbers: Vec<usize> = lost.split(' ').take(4).filter_map(|word| word.parse().ok()).collect();
        let &[keys, partitions] = &numbers[..] else { panic!("{lost}") };

        let mut client = cluster.nodes[0].connect();
        cluster.await_that("it is forgotten", || {
            says(&mut client, &format!("CLUSTER FORGET {id} FORCE")) == "+OK"
        });
        assert_eq!(says(&mut client, "DBSIZE"), format!(":{}", 2000 - keys));
        let begun_empty = |node: &Server| {
            let info = text(&node.connect().line("INFO cluster").expect("a reply"));
            let count = info
                .lines()
                .find_map(|line| line.strip_prefix("shoal_partitions_begun_empty:")?.parse().ok());
            count.unwrap_or(0_usize)
        };
        assert!(cluster.nodes.iter().map(begun_empty).sum::<usize>() >= partitions, "{}", cluster.logs());
    }
}
