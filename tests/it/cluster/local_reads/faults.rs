//! No read is stale while a replica stands still, and writes go on without it.

use super::{await_lease, last_reply, start};
use crate::harness::cluster::{Cluster, key_at, signal};

#[test]
fn a_replica_that_was_paused_does_not_read_what_it_has_missed() {
    // With two copies, hint holders stand in long before the replica's own lease ends.
    let cluster = Cluster::start_with(3, &["--cluster-lease-time", "5000", "--ack", "copy 1 primary"]);
    let (primary, replica) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (mut writer, mut reader) = (primary.connect(), replica.connect());
    let keys = Vec::from_iter((0..30).map(|number| key_at(primary, &format!("key:{number}:"))));
    let for_all = |line: &str| Vec::from_iter(keys.iter().map(|key| line.replace('#', key))).join("; ");
    let writes = [
        (for_all("SET # x"), ":1"),
        (for_all("DEL #"), ":0"),
        // This would not wait for replicas if it concerned only database 1.
        (format!("SELECT 1; {}", for_all("SET # x; MOVE # 0")), ":1"),
    ];
    for (write, expected) in writes {
        super::read_locally(replica, || last_reply(&mut reader, &for_all("EXISTS #")));
        signal(replica, "STOP");
        last_reply(&mut writer, &write);
        keys.iter().for_each(|key| reader.send(&["EXISTS", key]).unwrap());
        signal(replica, "CONT");
        keys.iter().for_each(|key| assert_eq!(reader.recv().unwrap().to_string(), expected, "{key}"));
    }
}

#[test]
fn reads_are_local_again_after_a_failover() {
    let cluster = start(&[]);
    let [own, lost] = [0, 2].map(|at| key_at(&cluster.nodes[at], "key"));
    await_lease(&cluster.nodes[2], &mut cluster.nodes[2].connect(), &own);
    await_lease(&cluster.nodes[1], &mut cluster.nodes[1].connect(), &lost);
    signal(&cluster.nodes[2], "KILL");
    assert_eq!(last_reply(&mut cluster.nodes[0].connect(), &format!("MSET {own} x {lost} x")), "+OK");
    let (node, mut reader) = (&cluster.nodes[1], cluster.nodes[1].connect());
    assert_eq!(last_reply(&mut reader, &format!("EXISTS {own} {lost}")), ":2");
    assert_eq!(super::read_locally(node, || last_reply(&mut reader, &format!("EXISTS {own} {lost}"))), ":2");
}
