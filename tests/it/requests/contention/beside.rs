//! What other clients can do and see while transactions never let go of some keys.

use std::collections::BTreeSet;

use shoal_testkit::Server;

use super::load::{Kind, Load};
use super::{heated, order, three};
use crate::harness::asking::{calls, says};
use crate::harness::text;

#[test]
fn plain_commands_and_scans_get_their_turn() {
    let (cluster, load) = heated(&[]);
    let keys = load.keys.clone();
    let all: BTreeSet<String> =
        keys.own.iter().chain(&keys.twins).chain([&keys.shared, &keys.queue]).cloned().collect();
    let mut counts: Vec<i64> = Vec::new();
    for node in &cluster.nodes {
        let mut client = node.connect();
        assert_eq!(scan(node), all);
        assert_eq!(says(&mut client, "DBSIZE"), format!(":{}", all.len()));
        counts.push(client.line(&format!("INCR {}", keys.shared)).expect("a reply").int().expect("a count"));
        let reply = node.connect_memcached().line(&format!("incr {} 1", keys.shared)).expect("a reply");
        counts.push(reply.trim().parse().expect("a count"));
    }
    for node in &cluster.nodes {
        let mut client = node.connect();
        let queue = &keys.queue;
        assert_eq!(says(&mut client, &format!("LMOVE {queue} taken RIGHT LEFT")), r#""job""#);
        for line in [format!("BRPOP {queue} 0"), format!("BRPOP empty {queue} 0")] {
            // A transaction has to wake the client, unless it comes first.
            order(node, &format!("DEL {queue}"));
            assert_eq!(says(&mut client, &line), format!(r#"["{queue}" "job"]"#));
        }
        load.await_progress(&cluster);
    }
    load.add_counts(counts);
    load.stop(&cluster).assert_exact(&cluster);
}

fn scan(node: &Server) -> BTreeSet<String> {
    let mut client = node.connect();
    let mut cursor = "0".to_string();
    let mut keys = BTreeSet::new();
    loop {
        let reply = client.line(&format!("SCAN {cursor} COUNT 1000")).expect("a reply");
        let [next, found] = reply.items() else { panic!("{reply}") };
        keys.extend(found.items().iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return keys;
        }
    }
}

#[test]
fn no_transaction_undoes_a_set_or_a_flush() {
    const HIGH: i64 = 1_000_000_000;
    let (cluster, load) = heated(&[]);
    for node in &cluster.nodes {
        let count_after = |line: &str| -> i64 {
            order(node, line);
            load.await_progress(&cluster);
            let reply = node.connect().line(&format!("GET {}", load.keys.shared)).expect("a reply");
            text(&reply).parse().expect("a count")
        };
        assert!(count_after(&format!("SET {} {HIGH}", load.keys.shared)) > HIGH);
        assert!(count_after("FLUSHALL") < HIGH);
    }
    load.stop(&cluster);
}

#[test]
fn a_pause_stops_the_writes_and_lets_reads_pass() {
    let (cluster, load) = heated(&[]);
    order(&cluster.nodes[1], "CLIENT PAUSE 600000 WRITE");
    let before = load.keys.audit(&cluster.nodes[0]);
    for node in cluster.nodes.iter().cycle().take(30) {
        assert_eq!(load.keys.audit(node), before);
    }
    order(&cluster.nodes[2], "CLIENT UNPAUSE");
    load.stop(&cluster).assert_exact(&cluster);
}

#[test]
fn messages_events_and_statistics_come_once() {
    let cluster = three(&["--notify-keyspace-events", "K$"]);
    let mut messages = cluster.nodes[1].connect();
    let mut events = cluster.nodes[2].connect();
    says(&mut messages, "SUBSCRIBE counts");
    says(&mut events, "PSUBSCRIBE __keyspace@0__:hotshared* __keyspace@0__:hotown*");
    events.recv().expect("the second subscription");
    let load = Load::start(&cluster, "hot");
    load.await_ordered(&cluster);
    let tally = load.stop(&cluster);
    let scripts = tally.replies(Kind::Script);
    let multis = tally.replies(Kind::Multi).len();

    let expected: BTreeSet<String> = scripts.iter().map(|reply| reply[0].to_string()).collect();
    let heard: BTreeSet<String> =
        scripts.iter().map(|_| text(&messages.recv().expect("a message").items()[2])).collect();
    assert_eq!(heard, expected);
    for _ in 0..2 * (scripts.len() + multis) {
        assert_eq!(text(&events.recv().expect("an event").items()[3]), "incrby");
    }
    tally.assert_exact(&cluster);
    for subscriber in [&mut messages, &mut events] {
        assert_eq!(says(subscriber, "PING"), r#"["pong" ""]"#, "nothing more has come");
    }
    let scripts = scripts.len();
    for (command, expected) in
        [("eval", scripts), ("publish", scripts), ("incrby", 2 * scripts), ("incr", 4 * multis)]
    {
        assert_eq!(
            cluster.nodes.iter().map(|node| calls(&mut node.connect(), command)).sum::<usize>(),
            expected,
            "{command}"
        );
    }
}
