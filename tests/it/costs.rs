//! A request moves and copies about what it touches, and a pipeline takes a few round trips. These tests count; none measures time.

mod combined;
mod failover;
mod indexes;
mod loops;
mod operands;
pub mod pipelines;
mod renewals;
mod scans;
mod sweep;
mod undo;
mod watch;
mod without_requests;
mod workers;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;

/// What some work has cost all nodes together. Leases, pings, statistics and hints are not in it.
#[derive(Clone, Copy, Default, Debug)]
struct Traffic {
    /// Writes to other nodes. A busy machine may split the same bytes into a few more.
    messages: u64,
    bytes: u64,
    /// The messages with requests, of the node that has sent the most.
    round_trips: u64,
    /// Bytes, in steps of 8 KB. This one also has the buffers that nodes renew from time to time.
    allocated: u64,
}

/// The traffic during `work`.
fn traffic(cluster: &Cluster, work: impl FnOnce()) -> Traffic {
    Meter::new(&cluster.nodes).during(work)
}

/// Reads DEBUG COSTS of each node.
struct Meter(Vec<Client>);

impl Meter {
    fn new(nodes: &[Server]) -> Meter {
        Meter(nodes.iter().map(Server::connect).collect())
    }

    fn during(&mut self, work: impl FnOnce()) -> Traffic {
        let before = self.at_rest();
        work();
        let after = self.at_rest();
        let each = |at: usize| after.iter().zip(&before).map(move |(after, before)| after[at] - before[at]);
        Traffic {
            messages: each(0).sum(),
            bytes: each(1).sum(),
            round_trips: each(2).max().expect("a node"),
            allocated: each(3).sum(),
        }
    }

    /// Reads until no further message was sent, as a commit goes on after its reply. Beside a busy client, it gives up.
    fn at_rest(&mut self) -> Vec<[u64; 4]> {
        let mut last = self.read();
        for _ in 0..100 {
            let before = std::mem::replace(&mut last, self.read());
            if before.iter().zip(&last).all(|(before, now)| before[0] == now[0]) {
                break;
            }
        }
        last
    }

    fn read(&mut self) -> Vec<[u64; 4]> {
        self.0.iter_mut().for_each(|node| node.send(&["DEBUG", "COSTS"]).expect("it runs"));
        let replies = self.0.iter_mut().map(|node| node.recv().expect("a reply"));
        replies.map(|map| [1, 3, 5, 7].map(|at| map.items()[at].int().expect("a count") as u64)).collect()
    }
}

#[test]
fn the_counts_have_requests_and_nothing_that_idle_nodes_send() {
    let cluster = Cluster::start_with(3, &["--read-from", "primary", "--workers", "1", LONGEST_LEASE]);
    let (mut client, key) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[1], "page"));
    let set = traffic(&cluster, || drop(client.call(&["SET", &key, &"x".repeat(100_000)]).unwrap()));
    assert!((200_000..210_000).contains(&set.bytes) && set.allocated >= 200_000, "{set:?}");

    let mut all_messages = |way: &str| {
        let info = text(&client.line("CLUSTER INFO").unwrap());
        let count =
            info.lines().find_map(|line| line.strip_prefix(&format!("cluster_stats_messages_{way}:")));
        count.unwrap().parse::<u64>().unwrap()
    };
    // New members go on exchanging their subscriptions for a moment.
    cluster.await_that("a read takes two messages", || {
        let read = traffic(&cluster, || {
            assert_eq!(cluster.nodes[0].connect().call(&["STRLEN", &key]).unwrap().int(), Some(100_000));
            for way in ["sent", "received"] {
                let before = all_messages(way);
                cluster.await_that("idle nodes talk", || all_messages(way) > before + 10);
            }
        });
        (read.messages, read.round_trips) == (2, 1)
    });
}
