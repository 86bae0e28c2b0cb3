//! The optimistic update of one key of another node takes two forwarded requests, and no distributed transaction.

use super::traffic;
use crate::commands::keyspace::info;
use crate::failures::once::{FOR_EVER, PRIMARY, Roles};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::eventually;
use crate::harness::leases::LONGEST_LEASE;
use crate::scripting::scripts::pipeline;

#[test]
fn a_watch_travels_with_its_read_and_sees_every_change() {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE]);
    let (mut client, key) = (cluster.nodes[0].connect(), key_at(&cluster.nodes[1], "key"));
    let mut other = cluster.nodes[2].connect();
    let say = |client: &mut _, lines: &str| {
        pipeline(client, lines.replace('#', &key).split("; ")).pop().expect("a reply")
    };
    for (before, meanwhile, holds) in [
        ("SET # 1", "GET #", true),
        ("DEL #", "DEL #", true),
        ("SET # 1", "SET # 1", false),
        ("SET # 1", "EXPIRE # 600", false),
        ("DEL #", "SET # 1; DEL #", false),
        ("SET # 1", "MULTI; INCR #; INCR elsewhere; EXEC", false),
        ("SET # 1", "FLUSHALL", false),
    ] {
        say(&mut client, &format!("{before}; WATCH #; GET #"));
        say(&mut other, meanwhile);
        assert_eq!(say(&mut client, "WATCH #; MULTI; SET # 2; EXEC") == "[+OK]", holds, "{meanwhile}");
    }
    assert_eq!(say(&mut client, "WATCH #; UNWATCH; SET # 3; MULTI; INCR #; EXEC"), "[:4]");
    assert_ne!(say(&mut client, "WATCH #; SET # 3; MULTI; INCR #; EXEC"), "[:4]");
    cluster.await_that("it takes two round trips", || {
        traffic(&cluster, || assert_eq!(say(&mut client, "WATCH #; GET #; MULTI; SET # 5; EXEC"), "[+OK]"))
            .round_trips
            == 2
    });
    assert_eq!(info(&mut client, "shoal_transactions_locked"), 0);

    say(&mut client, "CONFIG RESETSTAT; WATCH #; DEL #; MULTI; INCR #; EXEC");
    assert!(!say(&mut client, "INFO commandstats").contains("cmdstat_incr"));
    // This must also succeed at the node with the key's replica.
    for node in &cluster.nodes {
        assert_eq!(say(&mut node.connect(), "READONLY; WATCH #; GET #; MULTI; SET # 6; EXEC"), "[+OK]");
    }
}

#[test]
fn a_watched_transaction_runs_once_or_not_at_all_through_a_failover() {
    let roles = Roles::of(shoal::internals::state::keyspace::partition::slot(b"a"), &[]);
    let [primary, _, other] = roles.nodes();
    let (mut done, mut late, mut observer) = (other.connect(), other.connect(), primary.connect());
    pipeline(&mut done, ["SET {a}text withheld", "WATCH {a}count"]);
    pipeline(&mut late, ["WATCH {a}count"]);
    roles.trap(PRIMARY, "withheld", FOR_EVER);
    done.send_raw(b"MULTI\r\nINCR {a}count\r\nGET {a}text\r\nEXEC\r\n").expect("sent");
    eventually("it has run", || pipeline(&mut observer, ["EXISTS {a}count"]) == [":1"]);
    signal(primary, "KILL");
    assert_eq!(pipeline(&mut late, ["MULTI", "INCR {a}count", "EXEC", "GET {a}count"])[3], "\"1\"");
    let replies = Vec::from_iter((0..4).map(|_| done.recv().expect("a reply").to_string()));
    assert_eq!(replies[3], "[:1 \"withheld\"]");
}
