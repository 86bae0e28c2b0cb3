//! The rules of caches for commands on keys of several nodes.

use super::{check, in_db};
use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::MODERATE_LEASE;
use crate::harness::text;
use shoal_testkit::resp::Client;

/// A move must not be turned into a push: a tombstone drops that, and the element would be in neither key. Copies need
/// the tombstones too, and only the keys that the command uses are renewed.
#[test]
fn a_command_follows_the_rules_wherever_its_keys_lie() {
    let cache = "c db=1 tombstone=1h ttl=1d sliding=yes";
    let cluster = Cluster::start_with(2, &[MODERATE_LEASE, "--cache", cache]);
    let [a, b] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    let mut client = in_db(&cluster.nodes[0], 1);
    for (add, command, rest) in
        [("RPUSH", "LMOVE", "LEFT LEFT"), ("RPUSH", "BRPOPLPUSH", "0"), ("SADD", "SMOVE", "job")]
    {
        for line in ["FLUSHDB".into(), format!("SET {b} 1"), format!("DEL {b}"), format!("{add} {a} job")] {
            says(&mut client, &line);
        }
        says(&mut client, &format!("{command} {a} {b} {rest}"));
        check(&mut client, &[(&format!("EXISTS {a}"), ":0"), (&format!("EXISTS {b}"), ":1")]);
    }
    check(
        &mut client,
        &[
            (&format!("DEL {b}"), ":1"),
            (&format!("MSETEX 2 {a} 1 {b} 2 EX 1000"), ":1"),
            (&format!("EXISTS {b}"), ":0"),
            (&format!("MSETNX {a} 3 {b} 4"), ":0"),
        ],
    );
    assert!(client.line(&format!("TTL {a}")).expect("a reply").int() <= Some(1000));
    says(&mut client, &format!("LCS {a} {b}"));
    assert!(client.line(&format!("TTL {a}")).expect("a reply").int() > Some(1000));
}

/// Whole values in the effects would show in the logs, which have what replicas are sent.
#[test]
fn a_pop_or_move_changes_only_its_elements_of_a_large_value() {
    const LEN: usize = 2000;
    let cluster = Cluster::start_with(2, &[MODERATE_LEASE, "--appendonly", "yes", "--appendfsync", "always"]);
    let mut client = cluster.nodes[0].connect();
    let keys = |name: &str| [0, 1].map(|at| key_at(&cluster.nodes[at], name));
    let ([list, far_list], [set, far_set], [none, far_zset]) = (keys("list"), keys("set"), keys("zset"));
    let name = |n: usize| format!("{n:0500}");
    let (members, scored): (String, String) =
        (0..LEN).map(|n| (format!(" {}", name(n)), format!(" {n} {}", name(n)))).unzip();
    for line in [
        format!("RPUSH {far_list}{members}"),
        format!("SADD {far_set}{members}"),
        format!("ZADD {far_zset}{scored}"),
    ] {
        check(&mut client, &[(&line, &format!(":{LEN}"))]);
    }
    let before = logged_bytes(&cluster);
    let last = |client: &mut Client, line: String| {
        let mut reply = client.line(&line).expect("a reply");
        while let Some(inner) = reply.items().last() {
            reply = inner.clone();
        }
        text(&reply)
    };
    assert_eq!(last(&mut client, format!("LMOVE {far_list} {list} RIGHT LEFT")), name(LEN - 1));
    assert_eq!(last(&mut client, format!("LMOVE {list} {far_list} LEFT LEFT")), name(LEN - 1));
    assert_eq!(last(&mut client, format!("BLPOP {none} {far_list} 0")), name(LEN - 1));
    assert_eq!(last(&mut client, format!("LMPOP 2 {none} {far_list} RIGHT COUNT 3")), name(LEN - 4));
    assert_eq!(last(&mut client, format!("ZMPOP 2 {none} {far_zset} MAX COUNT 2")), (LEN - 2).to_string());
    check(
        &mut client,
        &[
            (&format!("SMOVE {far_set} {set} {}", name(7)), ":1"),
            (&format!("SMOVE {set} {far_set} {}", name(7)), ":1"),
            (&format!("SCARD {far_set}"), &format!(":{LEN}")),
            (&format!("LLEN {far_list}"), &format!(":{}", LEN - 4)),
            (&format!("ZCARD {far_zset}"), &format!(":{}", LEN - 2)),
        ],
    );
    let bytes = logged_bytes(&cluster) - before;
    assert!(bytes < members.len() / 4, "{bytes} bytes");
}

/// The size of the first node's log.
fn logged_bytes(cluster: &Cluster) -> usize {
    let info = text(&cluster.nodes[0].connect().line("INFO persistence").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix("aof_current_size:")?.trim().parse().ok()).expect("a size")
}
