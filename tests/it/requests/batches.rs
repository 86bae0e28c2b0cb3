//! Tests of what nodes do together for many clients, and of the messages that they spare each other.

use std::time::Duration;

use shoal::internals::state::keyspace::partition::partition_of;
use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Server, Value};

use crate::harness::asking::says;
use crate::harness::cluster::{Cluster, cluster_port, key_at, member_with};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::slow_way::{Speed, Trap, distant};
use crate::harness::text;

/// No node is taken for dead on a busy machine, and one worker has all clients.
const STEADY: [&str; 3] = ["--workers", "1", LONGEST_LEASE];

fn figure(node: &Server, name: &str) -> u64 {
    let info = text(&node.connect().line("INFO stats").expect("a reply"));
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).expect("a number")
}

/// The requests of many connections travel under one header. Each must still run in its own database, with its own rights,
/// and be answered in its own protocol, whatever its size and its spelling.
#[test]
fn clients_that_ask_at_once_get_their_own_answers() {
    let cluster = Cluster::start_with(3, &STEADY);
    let node = &cluster.nodes[0];
    assert_eq!(says(&mut node.connect(), "ACL SETUSER narrow on >word ~own:* +@all"), "+OK");
    let (clients, keys, rounds) = (70, 6, 3);
    let mut all: Vec<Client> = (0..clients)
        .map(|at| {
            let mut client =
                Client::connect_resp(node.resp_addr(), 2 + (at / 3 % 2) as u8).expect("a connection");
            assert_eq!(says(&mut client, &format!("SELECT {}", at / 2 % 3)), "+OK");
            if at % 5 == 0 {
                assert_eq!(says(&mut client, "AUTH narrow word"), "+OK");
            }
            client
        })
        .collect();
    let value = |at: usize, key: usize| format!("{at}/{key}\r\n").repeat([1, 30, 3000][(at + key) % 3]);
    let absent: Vec<Value> =
        all.iter_mut().map(|client| client.line("GET own:none").expect("a reply")).collect();
    let before = ["keyspace_hits", "keyspace_misses"].map(|name| figure(node, name));
    for round in 1..=rounds {
        for (at, client) in all.iter_mut().enumerate() {
            let mut pipeline = Vec::new();
            for key in 0..keys {
                let name = format!("own:{at}:{key}");
                pipeline.extend(encode(&["SET", &name, &value(at, key)]));
                pipeline.extend(encode(&["GET", &name]));
                pipeline.extend(format!("INCR {name}:count\r\nGET {name}:none\r\n").bytes());
            }
            client.send_raw(&pipeline).expect("sent");
        }
        for (at, client) in all.iter_mut().enumerate() {
            for key in 0..keys {
                let [set, got, count, none] = [(); 4].map(|()| client.recv().expect("a reply"));
                assert_eq!((set.to_string(), count.int()), ("+OK".into(), Some(round)), "{}", cluster.logs());
                assert_eq!((text(&got), &none), (value(at, key), &absent[at]));
            }
        }
    }
    let reads = (clients * keys) as u64 * rounds as u64;
    assert_eq!(
        ["keyspace_hits", "keyspace_misses"].map(|name| figure(node, name)),
        before.map(|count| count + reads)
    );
    let mut other = cluster.nodes[1].connect();
    for at in 0..clients {
        says(&mut other, &format!("SELECT {}", at / 2 % 3));
        assert_eq!(says(&mut other, &format!("EXISTS own:{at}:0 own:{at}:1 own:{at}:2")), ":3");
    }
}

/// A request that has to wait at another node holds up none that has come with it, and runs once however long it waits.
#[test]
fn a_request_that_waits_holds_up_no_other_of_its_message() {
    let cluster = Cluster::start_with(2, &STEADY);
    let key = key_at(&cluster.nodes[1], "count");
    let mut admin = cluster.nodes[1].connect();
    assert_eq!(says(&mut admin, "DEBUG PAUSE-WRITES 600000"), "+OK");
    let mut clients: Vec<Client> = (0..20).map(|_| cluster.nodes[0].connect()).collect();
    for (at, client) in clients.iter_mut().enumerate() {
        client.send(&[if at % 2 == 0 { "INCR" } else { "EXISTS" }, &key]).expect("sent");
    }
    for client in clients.iter_mut().skip(1).step_by(2) {
        assert_eq!(client.recv().expect("a reply").int(), Some(0));
    }
    // Meanwhile the waits go from the batch to the connections' own tasks.
    assert_eq!(clients[0].recv_within(Duration::from_millis(400)).expect("a connection"), None);
    assert_eq!(says(&mut admin, "DEBUG PAUSE-WRITES 0"), "+OK");
    let mut counts: Vec<_> =
        clients.iter_mut().step_by(2).filter_map(|client| client.recv().ok()?.int()).collect();
    counts.sort_unstable();
    assert_eq!(counts, (1..=10).collect::<Vec<_>>());
}

/// A transaction keeps the values that it has fetched from other nodes. Each command must still see all earlier ones.
#[test]
fn a_value_that_was_fetched_is_not_used_once_it_has_changed() {
    let cluster = Cluster::start_with(2, &STEADY);
    let [here, there] = [0, 1].map(|at| key_at(&cluster.nodes[at], "set"));
    let steps = [
        ("SADD THERE a b", 2),
        ("SUNIONSTORE HERE THERE", 2),
        ("SUNIONSTORE HERE THERE", 2),
        ("SADD THERE c", 1),
        ("SUNIONSTORE HERE THERE", 3),
        ("SMOVE THERE HERE a", 1),
        ("SINTERCARD 2 HERE THERE", 2),
        ("SDIFFSTORE THERE HERE THERE", 1),
        ("SINTERCARD 2 HERE THERE", 1),
        ("COPY THERE HERE DB 1", 1),
        ("COPY THERE HERE DB 1", 0),
        ("UNLINK THERE", 1),
        ("SINTERCARD 2 HERE THERE", 0),
    ];
    let mut client = cluster.nodes[0].connect();
    assert_eq!(says(&mut client, "MULTI"), "+OK");
    for (request, _) in steps {
        assert_eq!(says(&mut client, &request.replace("THERE", &there).replace("HERE", &here)), "+QUEUED");
    }
    let replies = client.line("EXEC").expect("a reply");
    assert_eq!(Vec::from_iter(replies.items().iter().map(Value::int)), steps.map(|(_, reply)| Some(reply)));
}

/// The connections that other nodes have opened to the cluster port of `node`.
fn links_to(node: &Server) -> usize {
    let local = format!(":{:04X}", cluster_port(node));
    let sockets = std::fs::read_to_string("/proc/net/tcp").expect("Linux");
    let is_link = |fields: &Vec<&str>| fields[1].ends_with(&local) && fields[3] == "01";
    sockets.lines().map(|line| line.split_whitespace().collect()).filter(is_link).count()
}

/// Has `clients` of each node write and read keys in all partitions at once.
fn increment_everywhere(cluster: &Cluster, clients: usize, rounds: i64) {
    let keys: Vec<String> = (0..600).map(|key| format!("count:{key}")).collect();
    std::thread::scope(|scope| {
        for node in cluster.nodes.iter().flat_map(|node| std::iter::repeat_n(node, clients)) {
            let (mut client, keys) = (node.connect(), &keys);
            // It has its worker before the next one connects.
            assert_eq!(says(&mut client, "PING"), "+PONG");
            scope.spawn(move || {
                let pipeline: Vec<u8> = keys.iter().flat_map(|key| encode(&["INCR", key])).collect();
                for _ in 0..rounds {
                    client.send_raw(&pipeline).expect("sent");
                    keys.iter().for_each(|_| assert!(client.recv().expect("a reply").int().is_some()));
                }
            });
        }
    });
}

/// Requests and replication share it, in both directions. So no single worker has to apply all that a node sends.
#[test]
fn two_workers_share_one_connection_for_all_their_traffic() {
    let [few, many] = [1, 3].map(|workers| {
        let cluster = Cluster::start_with(2, &["--workers", &workers.to_string(), LONGEST_LEASE]);
        increment_everywhere(&cluster, 4 * workers, 1);
        cluster.nodes.iter().map(links_to).sum::<usize>()
    });
    // Each node has a control link and a subscription to the other, and one of them the link by which it has joined.
    assert!(few <= 6 && many <= 8, "{few} connections with one worker, {many} with three");
}

/// This holds for a transaction on two partitions of one node, and a read after it does not wait again.
#[test]
fn a_transaction_at_one_primary_waits_for_its_replicas_once() {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[speed.clone(), speed.clone()], &STEADY);
    let node = &cluster.nodes[0];
    let one = key_at(node, "one");
    let mut others = (0..100).map(|at| key_at(node, &format!("other{at}:")));
    let other = others.find(|key| partition_of(key.as_bytes()) != partition_of(one.as_bytes()));
    let (other, mut client) = (other.expect("a node has many partitions"), node.connect());
    // A transaction would leave a record, and the entry that drops it might fall into the trap.
    for key in [&one, &other] {
        assert_eq!(says(&mut client, &format!("SET {key} first")), "+OK");
    }
    let ends = [0, 1].map(|at| (&cluster.nodes[at], &speed));
    Trap { word: "second", time: Duration::from_secs(3600), lets_pass: true }.lay(ends);
    assert_eq!(says(&mut client, &format!("MSET {one} second {other} second")), "+OK");
    assert_eq!(says(&mut client, &format!("MGET {one} {other}")), r#"["second" "second"]"#);
    assert!(!cluster.logs().contains("no longer acknowledges"), "the replica was given up first");
}

/// A read of keys on all nodes is answered without its connection's task, unless it is too large for that. Either way it must
/// have its values in order, follow the writes before it, and count once.
#[test]
fn reads_of_all_nodes_keep_their_places_and_count_once() {
    let cluster = Cluster::start_with(3, &STEADY);
    let node = &cluster.nodes[0];
    let keys = Vec::from_iter(cluster.nodes.iter().map(|node| key_at(node, "key")));
    let (mut client, names, reads) = (node.connect(), keys.join(" "), 20);
    for own_bytes in [1, 500_000] {
        let values = ["x".repeat(own_bytes), format!("second{own_bytes}"), format!("third{own_bytes}")];
        let before = ["keyspace_hits", "keyspace_misses"].map(|name| figure(node, name));
        let mut pipeline =
            Vec::from_iter(keys.iter().zip(&values).flat_map(|(key, value)| encode(&["SET", key, value])));
        pipeline.extend(format!("MGET {names} none\r\nEXISTS none {names}\r\n").repeat(reads).bytes());
        client.send_raw(&pipeline).expect("sent");
        keys.iter().for_each(|_| assert_eq!(client.recv().expect("a reply").to_string(), "+OK"));
        for _ in 0..reads {
            let reply = client.recv().expect("a reply");
            assert!(
                reply.items()[..3].iter().map(text).eq(values.clone()) && reply.items()[3] == Value::NullBulk
            );
            assert_eq!(client.recv().expect("a reply"), Value::Int(3));
        }
        let after = ["keyspace_hits", "keyspace_misses"].map(|name| figure(node, name));
        assert_eq!([after[0] - before[0], after[1] - before[1]], [6 * reads as u64, 2 * reads as u64]);
        let items = keys
            .iter()
            .zip(&values)
            .map(|(key, value)| format!("VALUE {key} 0 {}\r\n{value}\r\n", value.len()));
        let got = node.connect_memcached().line(&format!("get none {names}")).expect("a reply");
        assert!(got == items.collect::<String>() + "END\r\n");
    }
}

/// A subscriber acts on a message at once, at any node.
#[test]
fn a_read_after_a_message_sees_what_was_written_before_that() {
    let speed = Speed::new(Duration::ZERO);
    let cluster = distant(&[speed.clone(), speed.clone()], &STEADY);
    let (primary, replica) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (key, mut writer, mut subscriber) = (key_at(primary, "job"), primary.connect(), primary.connect());
    assert_eq!(says(&mut writer, &format!("SET {key} first")), "+OK");
    says(&mut subscriber, "SUBSCRIBE jobs");
    Trap { word: "second", time: Duration::from_millis(500), lets_pass: false }
        .lay([(primary, &speed), (replica, &speed)]);
    writer.send_raw(format!("SET {key} second\r\nPUBLISH jobs ready\r\n").as_bytes()).expect("sent");
    assert_eq!(subscriber.recv().expect("a message").to_string(), r#"["message" "jobs" "ready"]"#);
    assert_eq!(says(&mut replica.connect(), &format!("GET {key}")), r#""second""#);
}

mod long {
    use super::*;

    /// A node that is paused would hold up a PUBLISH that asked every node.
    #[test]
    fn messages_go_only_to_nodes_that_have_subscribers_for_them() {
        let cluster = Cluster::start_with(3, &STEADY);
        let [mut listener, mut bystander] = [1, 2].map(|at| cluster.nodes[at].connect());
        says(&mut listener, "SUBSCRIBE news");
        says(&mut bystander, "SUBSCRIBE jobs");
        assert_eq!(says(&mut cluster.nodes[2].connect(), "DEBUG PAUSE-WRITES 600000"), "+OK");
        // A node gets everything while its subscriptions are new.
        cluster.await_that("the paused node is asked", || {
            let mut publisher = cluster.nodes[0].connect();
            publisher.send(&["PUBLISH", "news", "text"]).expect("sent");
            let reply = publisher.recv_within(Duration::from_millis(300)).expect("a connection");
            reply.inspect(|reply| assert_eq!(reply.int(), Some(1))).is_some()
        });
        assert!(listener.recv().expect("a message").to_string().contains("text"));
        assert_eq!(says(&mut cluster.nodes[2].connect(), "DEBUG PAUSE-WRITES 0"), "+OK");
        // Whoever has been told that it listens misses nothing, from the first message on.
        let mut publisher = cluster.nodes[0].connect();
        for (node, subscribe, publish) in [(2, "SSUBSCRIBE", "SPUBLISH"), (1, "PSUBSCRIBE", "PUBLISH")] {
            let mut late = cluster.nodes[node].connect();
            assert_eq!(says(&mut publisher, &format!("{publish} late first")), ":0");
            says(&mut late, &format!("{subscribe} late"));
            assert_eq!(says(&mut publisher, &format!("{publish} late second")), ":1");
            assert!(late.recv().expect("a message").to_string().contains("second"));
        }
    }

    /// Entries of one partition leave from several workers, also to a node that has another number of them.
    #[test]
    fn a_replica_has_what_all_workers_wrote_in_their_order() {
        let first = member_with(None, &["--workers", "3", LONGEST_LEASE, "--appendonly", "yes"]);
        let second = member_with(Some(&first), &["--workers", "2", "--appendonly", "yes"]);
        let third = member_with(Some(&first), &["--workers", "1"]);
        let mut cluster = Cluster { nodes: vec![first, second, third] };
        cluster.settle(3);
        increment_everywhere(&cluster, 9, 3);
        assert!(!cluster.logs().contains("sent a change that"), "{}", cluster.logs());
        cluster.nodes.remove(0);
        let mut client = cluster.nodes[1].connect();
        for key in 0..600 {
            assert_eq!(says(&mut client, &format!("GET count:{key}")), r#""81""#);
        }
    }
}
