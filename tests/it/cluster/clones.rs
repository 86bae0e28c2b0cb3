//! A node that starts with a copy of a member's `dir`.

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, serves, signal};
use crate::harness::disk::Host;
use crate::harness::eventually;
use crate::harness::leases::LONG_LEASE;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use std::time::Duration;

const METADATA: &str = "shoal-cluster.redb";

fn clone_of(original: &Server, args: &[&str]) -> Option<Host> {
    let clone = Host::new(args)?;
    // A file that is copied while it changes may be torn.
    signal(original, "STOP");
    std::fs::copy(original.dir().join(METADATA), clone.dir.join(METADATA)).expect("it is a member");
    signal(original, "CONT");
    Some(clone)
}

/// The clone of the leader must not leave partitions unserved, nor that of another member displace it.
#[test]
fn a_clone_is_refused_while_its_original_runs() {
    let cluster = Cluster::start_with(3, &[LONG_LEASE]);
    let count = || pipeline(&mut cluster.nodes[2].connect(), (0..100).map(|n| format!("INCR k{n}")));
    assert_eq!(count(), [":1"; 100]);
    let seed = cluster.nodes[0].resp_addr().to_string();
    for original in &cluster.nodes {
        for args in [&["--join", &seed][..], &[]] {
            let Some(clone) = clone_of(original, args) else { return };
            let log = clone.refuses_to_start();
            assert!(
                log.contains("cloned machine") && log.contains("To add it as a new node, remove"),
                "{log}"
            );
        }
    }
    assert_eq!(count(), [":2"; 100]);
    let logs = cluster.logs();
    assert!(
        logs.contains("cloned machine")
            && !logs.contains("has no lease")
            && !logs.contains("no longer count"),
        "{logs}"
    );
}

mod long {
    use super::*;

    #[test]
    fn a_node_moves_while_its_old_process_is_silent_and_that_ends_when_it_wakes() {
        let mut cluster = Cluster::start(3);
        let Some(mut moved) = clone_of(&cluster.nodes[2], &[]) else { return };
        signal(&cluster.nodes[2], "STOP");
        let mut client = moved.start();
        eventually("it has moved", || {
            moved.sees_at_rest(3) && (0..20).any(|n| serves(moved.server(), &n.to_string()))
        });
        // The others must drop their links to the old process, and not send the copies there again and again.
        assert!(cluster.logs().matches("no longer acknowledges").count() <= 4, "{}", cluster.logs());
        signal(&cluster.nodes[2], "CONT");
        assert!(!cluster.nodes[2].wait(Duration::from_secs(30)).expect("it ends").success());
        assert_eq!(says(&mut client, "INCR k"), ":1");
    }
}
