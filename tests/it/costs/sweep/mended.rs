//! The sweep looks only at costs. These tests check the results of requests that have a cheaper way because of it.

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;

const CALM: [&str; 3] = ["--workers", "1", LONGEST_LEASE];

/// Replicas are not sent the whole string when PFCOUNT caches its count, or ITEM.UNLOCK sets a lifetime or tags.
#[test]
fn a_replica_has_the_small_changes_of_long_strings() {
    let cluster = Cluster::start_with(2, &[&CALM[..], &["--read-from", "primary"]].concat());
    let key = key_at(&cluster.nodes[0], "visitors");
    let (mut primary, mut replica) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    replica.line("READONLY").unwrap();
    for (round, changes) in
        ["EX 9000 TAGS 2 red blue", "PERSIST", "TAGS 1 green", "PXAT 1"].iter().enumerate()
    {
        for line in
            [format!("PFADD {key} {round}"), format!("PFDEBUG TODENSE {key}"), format!("PFCOUNT {key}")]
        {
            assert!(!primary.line(&line).unwrap().is_error(), "{line}");
        }
        let handle = text(&primary.line(&format!("ITEM.LOCK {key} 90000")).unwrap().items()[1]);
        assert_eq!(text(&primary.line(&format!("ITEM.UNLOCK {key} {handle} {changes}")).unwrap()), "OK");
        for read in ["GET", "PEXPIRETIME", "TAG.GET"] {
            assert_eq!(
                replica.call(&[read, &key]).unwrap(),
                primary.call(&[read, &key]).unwrap(),
                "{changes}"
            );
        }
    }
}

/// Without BLOCK, XREAD and XREADGROUP take no round trip of their own.
#[test]
fn reads_of_streams_keep_their_places_in_a_pipeline() {
    let (cluster, alone) = (Cluster::start_with(3, &CALM), crate::harness::node(&[]));
    let lines = [
        "XREADGROUP GROUP g c STREAMS @ >",
        "XGROUP CREATE @ g 0 MKSTREAM",
        "XREAD STREAMS @ $",
        "XADD @ 1-1 job a",
        "XREAD STREAMS @ 0",
        "XADD @ 2-1 job b",
        "XREADGROUP GROUP g c STREAMS @ >",
        "XREADGROUP GROUP g c STREAMS @ >",
        "XACK @ g 1-1",
        "XREADGROUP GROUP g c STREAMS @ 0",
        "DEL @",
        "XREAD STREAMS @ 0",
    ];
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "jobs")));
    let requests =
        Vec::from_iter(keys.iter().flat_map(|key| lines.map(|line| line.replace('@', key) + "\r\n")));
    let [found, expected] = [&cluster.nodes[0], &alone].map(|node| {
        let mut client = node.connect();
        client.send_raw(requests.concat().as_bytes()).unwrap();
        Vec::from_iter(requests.iter().map(|_| client.recv().unwrap().to_string()))
    });
    assert_eq!(found, expected);
}
