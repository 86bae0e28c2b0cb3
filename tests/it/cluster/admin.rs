//! Tests of the cluster commands for administrators and cluster-aware clients.

use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::stalls::repeat_if_stalled;
use shoal_testkit::{Server, Value};

use crate::harness;
use crate::harness::cluster::{
    Cluster, Writer, assert_no_errors, assert_nothing_lost, key_at, member_with, signal, slots,
};

/// Maximum time for a requested change.
const PATIENCE: Duration = Duration::from_secs(60);

/// The notation of the reply on a new connection, but only the text of a bulk string.
fn ask_unquoted(node: &Server, line: &str) -> String {
    let reply = node.connect().line(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    match &reply {
        Value::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        _ => reply.to_string(),
    }
}

fn id(node: &Server) -> String {
    ask_unquoted(node, "CLUSTER MYID")
}

/// The primary of every slot in `range`, if it is the same for all.
fn primary_of(node: &Server, range: std::ops::RangeInclusive<i64>) -> Option<String> {
    let slots = slots(node).ok()?;
    let ends = slots.iter().skip(1).map(|(_, first)| first - 1).chain([16383]);
    let mut primaries: Vec<&String> = slots
        .iter()
        .zip(ends)
        .filter(|((_, first), last)| first <= range.end() && last >= range.start())
        .filter_map(|((holders, _), _)| holders.first())
        .collect();
    primaries.dedup();
    match primaries[..] {
        [one] => Some(one.clone()),
        _ => None,
    }
}

/// Whether all manually placed partitions are where they were placed.
fn is_placed(node: &Server) -> bool {
    let status = ask_unquoted(node, "CLUSTER STATUS");
    let line = status.lines().find(|line| line.starts_with("placed by hand"));
    line.is_some_and(|line| {
        let numbers: Vec<&str> = line.split(' ').filter(|word| word.parse::<u16>().is_ok()).collect();
        numbers.len() == 2 && numbers[0] == numbers[1]
    })
}

#[test]
fn a_node_is_drained_under_load_stopped_and_forgotten() {
    repeat_if_stalled(|| {
        let mut cluster = Cluster::start(3);
        let names = ["a", "b"];
        let writers: Vec<Writer> = names
            .iter()
            .zip(&cluster.nodes)
            .map(|(name, node)| Writer::start(name.to_string(), node.resp_addr(), 100))
            .collect();
        let third = id(&cluster.nodes[2]);
        let told = ask_unquoted(&cluster.nodes[0], &format!("CLUSTER DRAIN {third} DRYRUN"));
        assert!(told.starts_with("dry run, nothing is changed: "), "{told}");
        assert!(
            !ask_unquoted(&cluster.nodes[1], "CLUSTER STATUS").contains("draining"),
            "a dry run changes nothing"
        );
        // Any node accepts the command, and nodes can be named in any form.
        let address = cluster.nodes[2].resp_addr().to_string();
        assert_eq!(ask_unquoted(&cluster.nodes[1], &format!("CLUSTER DRAIN {address}")), "+OK");
        cluster.await_that("a drained node is empty", || {
            ask_unquoted(&cluster.nodes[1], "CLUSTER STATUS").contains("drained: ")
                && slots(&cluster.nodes[0]).is_ok_and(|slots| {
                    slots.iter().all(|(holders, _)| holders.len() == 2 && !holders.contains(&third))
                })
        });
        let refused = ask_unquoted(&cluster.nodes[0], &format!("CLUSTER FORGET {third}"));
        assert!(refused.starts_with("-ERR that node is up"), "{refused}");
        let victim = cluster.nodes.remove(2);
        signal(&victim, "TERM");
        cluster.await_that("a stopped node is forgotten", || {
            ask_unquoted(&cluster.nodes[0], &format!("CLUSTER FORGET {third}")) == "+OK"
        });
        cluster.await_that("nobody speaks of it any more", || {
            cluster.nodes.iter().all(|node| !ask_unquoted(node, "CLUSTER NODES").contains(&third))
        });
        assert_eq!(
            ask_unquoted(&cluster.nodes[0], &format!("CLUSTER FORGET {third}")),
            format!("-ERR Unknown node {third}")
        );
        drop(victim);
        let written = Vec::from_iter(writers.into_iter().map(Writer::stop));
        for (name, written) in names.iter().zip(&written) {
            assert_nothing_lost(&mut cluster.nodes[0].connect(), name, written);
        }
        assert_no_errors(&cluster, &written);
    });
}

/// An operator whose `join` line has host names expects these same names to work in commands.
#[test]
fn a_node_is_named_by_its_host_name_or_by_what_it_announces() {
    let mut cluster = Cluster::start(3);
    let (third, port) = (id(&cluster.nodes[2]), cluster.nodes[2].resp_addr().port());
    let dry_run = |name: &str| ask_unquoted(&cluster.nodes[0], &format!("CLUSTER DRAIN {name} DRYRUN"));
    let announce = "CONFIG SET cluster-announce-hostname cache.invalid cluster-announce-client-port 1";
    assert_eq!(ask_unquoted(&cluster.nodes[2], announce), "+OK");
    for name in [&format!("localhost:{port}"), "CACHE.invalid:1", "127.0.0.1:1"] {
        cluster.await_that(name, || dry_run(name) == dry_run(&third));
    }
    assert_eq!(dry_run(&format!("127.0.0.9:{port}")), format!("-ERR Unknown node 127.0.0.9:{port}"));
    assert_eq!(ask_unquoted(&cluster.nodes[1], announce), "+OK");
    cluster.await_that("the name is ambiguous", || dry_run("cache.invalid:1").contains("several nodes"));

    assert_eq!(ask_unquoted(&cluster.nodes[0], &format!("CLUSTER MOVE 0-63 localhost:{port}")), "+OK");
    cluster.await_that("it serves them", || primary_of(&cluster.nodes[0], 0..=63).as_ref() == Some(&third));
    let forget = format!("CLUSTER FORGET localhost:{port}");
    assert!(ask_unquoted(&cluster.nodes[0], &forget).starts_with("-ERR that node is up"));
    let stopped = cluster.nodes.remove(2);
    signal(&stopped, "TERM");
    cluster.await_that("it is forgotten", || ask_unquoted(&cluster.nodes[0], &forget) == "+OK");
    cluster.await_that("it is not listed", || {
        !ask_unquoted(&cluster.nodes[0], "CLUSTER NODES").contains(&third)
    });
}

#[test]
fn slots_go_where_they_are_moved_and_stay_until_the_plan_has_them_back() {
    let cluster = Cluster::start(3);
    let asked = &cluster.nodes[0];
    let before = slots(asked).expect("slots")[0].0[0].clone();
    let target = cluster.nodes.iter().map(id).find(|id| *id != before).expect("another node");
    for i in 0..200 {
        assert_eq!(ask_unquoted(asked, &format!("SET key:{i} {i}")), "+OK");
    }
    let told = ask_unquoted(asked, &format!("CLUSTER MOVE 0-2047 {target} DRYRUN"));
    assert!(told.contains("handed over by"), "{told}");
    assert!(!ask_unquoted(asked, "CLUSTER STATUS").contains("placed by hand"), "a dry run changes nothing");
    assert_eq!(ask_unquoted(asked, &format!("CLUSTER MOVE 0-2047 {target}")), "+OK");
    cluster.await_that("moved slots are served by their node", || {
        primary_of(&cluster.nodes[2], 0..=2047).as_ref() == Some(&target)
    });
    cluster.settle(3);
    assert_eq!(primary_of(asked, 0..=2047), Some(target.clone()), "{}", cluster.status());
    assert!(
        ask_unquoted(asked, "CLUSTER STATUS").contains("placed by hand: 32 partitions, 32 of them there")
    );
    assert_eq!(ask_unquoted(asked, "DBSIZE"), ":200");
    for i in 0..200 {
        assert_eq!(ask_unquoted(asked, &format!("GET key:{i}")), i.to_string());
    }
    // A node takes over partitions of which it has copies.
    let me = cluster.nodes.iter().find(|node| id(node) != target).expect("another node");
    assert_eq!(ask_unquoted(me, "CLUSTER FAILOVER"), "+OK");
    cluster.await_that("what was taken over by hand is there", || is_placed(asked));
    assert_eq!(ask_unquoted(asked, "CLUSTER REBALANCE"), "+OK");
    cluster.await_that("nothing is placed by hand", || {
        !ask_unquoted(asked, "CLUSTER STATUS").contains("placed by hand")
    });
    cluster.settle(3);
    assert_eq!(ask_unquoted(asked, "CLUSTER COPIES 3"), "+OK");
    cluster.await_that("every partition has three copies", || {
        slots(asked).is_ok_and(|slots| slots.iter().all(|(holders, _)| holders.len() == 3))
    });
    for (line, error) in [
        ("CLUSTER MOVE 0-100 ID", "-ERR slots move in whole partitions of 64: did you mean 0-127?"),
        ("CLUSTER MOVE 0-16384 ID", "-ERR Invalid or out of range slot"),
        ("CLUSTER MOVE 5 ID", "-ERR Invalid or out of range slot"),
        ("CLUSTER MOVE 0-63 nosuch", "-ERR Unknown node nosuch"),
        ("CLUSTER MOVE 0-63 ID SOON", "-ERR syntax error"),
        ("CLUSTER DRAIN nosuch", "-ERR Unknown node nosuch"),
        ("CLUSTER DRAIN ID SOON", "-ERR syntax error"),
        ("CLUSTER REBALANCE SOON", "-ERR syntax error"),
        ("CLUSTER FORGET nosuch", "-ERR Unknown node nosuch"),
        ("CLUSTER COPIES 0", "-ERR a partition has between 1 and 16 copies"),
        ("CLUSTER COPIES x", "-ERR value is not an integer"),
        ("CLUSTER FAILOVER SOON", "-ERR syntax error"),
    ] {
        let reply = ask_unquoted(asked, &line.replace("ID", &target));
        assert!(reply.starts_with(error), "{line}: {reply}");
    }
    let myself = id(asked);
    assert!(ask_unquoted(asked, &format!("CLUSTER FORGET {myself}")).starts_with("-ERR I tried hard"));
}

#[test]
fn readonly_connections_are_answered_out_of_copies() {
    let cluster = Cluster::start_with(3, &["--read-from", "primary"]);
    let mut writer = cluster.nodes[0].connect();
    let mut readers: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    for reader in &mut readers {
        assert_eq!(reader.line("READONLY").expect("a reply").to_string(), "+OK");
    }
    for i in 0..300 {
        writer.line(&format!("SET k{i} {i}")).expect("a reply");
        for reader in &mut readers {
            // With `ack copy`, an in-sync copy contains everything acknowledged.
            let reply = reader.line(&format!("GET k{i}")).expect("a reply");
            assert_eq!(reply.text(), Some(i.to_string().as_bytes()), "{reply}");
        }
    }
    let counted = |node: &Server| {
        let info = ask_unquoted(node, "INFO cluster");
        let count = info.lines().find_map(|line| line.strip_prefix("shoal_requests_served_for_others:"));
        count.expect("a field").parse::<u64>().expect("a number")
    };
    // Two of three nodes have each key, so only a third of the reads had to be forwarded; without copies it
    // would be two thirds.
    let before: u64 = cluster.nodes.iter().map(counted).sum();
    for i in 0..300 {
        readers[0].line(&format!("GET k{i}")).expect("a reply");
    }
    let own = 300 - (cluster.nodes.iter().map(counted).sum::<u64>() - before);
    assert!(own > 150, "{own} of 300 were read here\n{}", cluster.status());
    // Writes still go to the primary, and READWRITE ends reading from copies.
    assert_eq!(readers[1].line("INCR n").expect("a reply").int(), Some(1));
    assert_eq!(readers[2].line("READWRITE").expect("a reply").to_string(), "+OK");
    assert_eq!(readers[2].line("INCR n").expect("a reply").int(), Some(2));
}

fn scan_of_one_node(client: &mut Client) -> usize {
    let (mut cursor, mut found) = ("0".to_string(), 0);
    loop {
        let reply = client.line(&format!("SCAN {cursor} COUNT 20")).expect("a reply");
        found += reply.items()[1].items().len();
        cursor = String::from_utf8_lossy(reply.items()[0].text().unwrap_or_default()).into_owned();
        if cursor == "0" {
            return found;
        }
    }
}

#[test]
fn clients_are_sent_to_who_serves_a_key_where_that_is_wanted() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        let mut client = node.connect();
        assert_eq!(
            client.line("CONFIG SET redirect moved cluster-view cluster").expect("a reply").to_string(),
            "+OK"
        );
    }
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::connect).collect();
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.resp_addr().to_string()).collect();
    let mut moved = 0;
    for i in 0..100 {
        // Follows redirections like a client until it gets a reply. The primary of a key may change
        // meanwhile.
        let (mut at, mut hops) = (0, 0);
        loop {
            let reply = clients[at].line(&format!("SET k{i} {i}")).expect("a reply").to_string();
            let Some(rest) = reply.strip_prefix("-MOVED ") else {
                assert_eq!(reply, "+OK");
                break;
            };
            let (slot, address) = rest.split_once(' ').expect("a slot and an address");
            assert_eq!(ask_unquoted(&cluster.nodes[0], &format!("CLUSTER KEYSLOT k{i}")), format!(":{slot}"));
            at = addresses.iter().position(|known| known == address).expect("one of the nodes");
            hops += 1;
            assert!(hops < 1000, "k{i} is served nowhere");
        }
        moved += usize::from(hops > 0);
    }
    assert!((20..100).contains(&moved), "{moved} of 100");
    // Queued commands are redirected as well.
    let queued: Vec<bool> = (0..100)
        .map(|i| {
            let mut client = cluster.nodes[0].connect();
            client.line("MULTI").expect("a reply");
            let queued = client.line(&format!("GET k{i}")).expect("a reply").to_string();
            let answer = client.line("EXEC").expect("a reply").to_string();
            assert_eq!(queued.starts_with("-MOVED "), answer.starts_with("-EXECABORT"), "{queued}, {answer}");
            queued == "+QUEUED"
        })
        .collect();
    assert!(queued.contains(&true) && queued.contains(&false));
    // Clients that receive redirections ask each node for its keys. A partition that is being moved is
    // briefly served by no node.
    cluster.await_that("the nodes have all keys together", || {
        let sizes =
            clients.iter_mut().map(|client| client.line("DBSIZE").expect("a reply").int().unwrap_or(0));
        sizes.sum::<i64>() == 100
    });
    cluster.await_that("a scan of each node meets all keys", || {
        clients.iter_mut().map(scan_of_one_node).sum::<usize>() == 100
    });
    // redis-py adds up the replies of all nodes, so each subscriber must count at only one.
    let mut subscriber = cluster.nodes[0].connect();
    subscriber.line("SUBSCRIBE news").expect("a reply");
    let counts: Vec<String> = clients
        .iter_mut()
        .map(|client| client.line("PUBSUB NUMSUB news").expect("a reply").to_string())
        .collect();
    assert_eq!(counts.iter().filter(|count| count.contains(":1")).count(), 1, "{counts:?}");
    let info = ask_unquoted(&cluster.nodes[0], "INFO");
    assert!(info.contains("cluster_enabled:1") && info.contains("redis_mode:cluster"), "{info}");
    // After READONLY, a copy is read.
    let mut reader = cluster.nodes[0].connect();
    reader.line("READONLY").expect("a reply");
    let sent_on = (0..100).filter(|i| reader.line(&format!("GET k{i}")).expect("a reply").is_error()).count();
    assert!(sent_on < 100 - queued.iter().filter(|own| **own).count(), "{sent_on} of 100 were not read here");
    // The primary of a node's copies lists that node as its replica.
    let second = id(&cluster.nodes[1]);
    cluster.await_that("the others keep copies", || {
        reader.call(&["CLUSTER", "REPLICAS", &second]).expect("a reply").items().len() == 2
    });
}

#[test]
fn replies_nobody_wants_are_not_sent_wherever_they_are_from() {
    let cluster = Cluster::start(2);
    for node in &cluster.nodes {
        let mut client = node.connect();
        let mut lines = String::from("CLIENT REPLY OFF\r\n");
        (0..20).for_each(|i| lines += &format!("SET k{i} off\r\n"));
        lines += "CLIENT REPLY ON\r\n";
        (0..20).for_each(|i| lines += &format!("CLIENT REPLY SKIP\r\nSET k{i} skip\r\nGET k{i}\r\n"));
        client.send_raw(lines.as_bytes()).expect("sent");
        assert_eq!(client.recv().expect("a reply").to_string(), "+OK");
        for i in 0..20 {
            assert_eq!(client.recv().expect("a reply").text(), Some(&b"skip"[..]), "k{i}");
        }
    }
}

/// A replica that applies an effect differently from its primary shows that only once it is promoted.
#[test]
fn copies_are_what_their_primaries_are() {
    let cluster = Cluster::start(2);
    let (one, other) = (&cluster.nodes[0], &cluster.nodes[1]);
    let tags: Vec<String> = (0..6).map(|i| format!("{{t{i}}}")).collect();
    for t in &tags {
        let mut waiting = one.connect();
        waiting.send(&["BLPOP", &format!("{t}text"), &format!("{t}queue"), "0"]).expect("sent");
        cluster.await_that("it waits", || {
            [one, other]
                .iter()
                .any(|node| ask_unquoted(node, "INFO clients").contains("total_blocking_keys:2"))
        });
        for line in [
            "SET @text x",
            "RPUSH @queue job",
            "XADD @stream 1-1 f v",
            "XADD @stream 2-1 f v",
            "XGROUP CREATE @stream g 0",
            "XREADGROUP GROUP g c COUNT 1 STREAMS @stream >",
            "XDEL @stream 1-1",
            "XCLAIM @stream g d 0 1-1 LASTID 2-1",
            "BITFIELD @bits OVERFLOW FAIL SET u8 0 300",
            "SADD @set a b c d e f g h i j k l m n o p",
            "SPOP @set",
            "SPOP @set 3",
            "HSET @hash a 1 b 2 c 3",
            "HPEXPIRE @hash 1 FIELDS 2 a b",
        ] {
            let reply = ask_unquoted(other, &line.replace('@', t));
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
        assert!(waiting.recv().expect("a reply").to_string().contains("job"));
        cluster.await_that("fields expire", || ask_unquoted(one, &format!("HLEN {t}hash")) == ":1");
    }
    let look = || -> Vec<String> {
        let questions = [
            "LLEN @queue",
            "XPENDING @stream g",
            "XREADGROUP GROUP g e STREAMS @stream >",
            "STRLEN @bits",
            "SORT @set ALPHA",
            "HGETALL @hash",
        ];
        tags.iter()
            .flat_map(|t| {
                questions
                    .iter()
                    .map(|line| one.connect().line(&line.replace('@', t)).expect("a reply").to_string())
            })
            .collect()
    };
    let before = look();
    for node in [other, one] {
        assert_eq!(ask_unquoted(node, "CLUSTER FAILOVER"), "+OK");
        // All partitions change hands: the node now serves those of which it had copies, and the other node
        // the rest.
        cluster.await_that("it serves what it was a copy of", || is_placed(one));
        assert_eq!(look(), before, "{}", cluster.logs());
    }
}

/// A standalone node that presents itself as a cluster replies like a Valkey node.
#[test]
fn a_lone_node_can_be_scanned_by_slots() {
    let node = harness::node(&["--cluster-view", "cluster"]);
    let mut client = node.connect();
    let mut says = |line: &str| client.line(line).expect("a reply").to_string();
    says("MSET {06S}a v {06S}b v c v");
    assert_eq!(says("CLUSTERSCAN 0-{06S}-0 SLOT 0 MATCH *a"), r#"["0" ["{06S}a"]]"#);
    for (request, reply) in [
        ("CLUSTERSCAN 0-{0}", "-ERR Invalid cursor"),
        ("CLUSTERSCAN 0-{06S}-0 SLOT 5", "-ERR Cursor slot mismatch with SLOT argument"),
        ("CLUSTERSCAN 0 SLOT 16384", "-ERR Invalid or out of range slot"),
        ("CLUSTERSCAN 0 COUNT 0", "-ERR syntax error"),
        ("SCAN 0 SLOT 0", "-ERR syntax error"),
        ("CLUSTER SLOT-STATS SLOTSRANGE 0 1", r#"[[:0 ["key-count" :2]] [:1 ["key-count" :0]]]"#),
        ("CLUSTER SLOT-STATS SLOTSRANGE 2 1", "-ERR Start slot number 2 is greater than end slot number 1"),
        ("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1", r#"[[:0 ["key-count" :2]]]"#),
        ("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1 ASC", r#"[[:1 ["key-count" :0]]]"#),
        ("CLUSTER SLOT-STATS ORDERBY memory", "-ERR Unrecognized sort metric for ORDERBY."),
        (
            "CLUSTER SLOT-STATS ORDERBY key-count ASC DESC",
            "-ERR Multiple filters of the same type are disallowed.",
        ),
        (
            "CLUSTER SLOT-STATS ORDERBY key-count LIMIT 0",
            "-ERR Limit has to lie in between 1 and 16384 (maximum number of slots).",
        ),
    ] {
        assert_eq!(says(request), reply, "{request}");
    }
}

/// When its key comes to the client's own node, a forwarded BLPOP blocks there. What follows it must go on waiting.
#[test]
fn requests_stay_behind_a_blocked_one_whose_key_comes_to_their_node() {
    let cluster = Cluster::start(2);
    let (own, queue) = (&cluster.nodes[0], key_at(&cluster.nodes[1], "queue"));
    let mut client = own.connect();
    client.send_raw(format!("BLPOP {queue} 0\r\nLLEN {queue}\r\n").as_bytes()).expect("sent");
    let is_blocked = || ask_unquoted(own, "INFO clients").contains("\nblocked_clients:1\r");
    cluster.await_that("it waits", is_blocked);
    let first =
        ask_unquoted(own, &format!("CLUSTER KEYSLOT {queue}"))[1..].parse::<i64>().expect("a slot") / 64 * 64;
    assert_eq!(ask_unquoted(own, &format!("CLUSTER MOVE {first}-{} {}", first + 63, id(own))), "+OK");
    cluster.await_that("it waits at its own node", || {
        ask_unquoted(own, "INFO clients").contains("total_blocking_keys:1\r")
    });
    assert_eq!(ask_unquoted(own, &format!("RPUSH {queue} first second")), ":2");
    assert_eq!(client.recv().expect("a reply").to_string(), format!(r#"["{queue}" "first"]"#));
    assert_eq!(client.recv().expect("a reply"), Value::Int(1));
}

mod long {
    use super::*;

    #[test]
    fn blocked_client_is_served_after_its_key_moves() {
        let cluster = Cluster::start(3);
        let blocked = || -> i64 {
            let count = |node| {
                let info = ask_unquoted(node, "INFO clients");
                let line = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
                line.and_then(|count| count.parse::<i64>().ok()).expect("a count")
            };
            cluster.nodes.iter().map(count).sum()
        };
        for (i, to) in cluster.nodes.iter().cycle().take(4).enumerate() {
            let (key, stream, ranked, never) =
                (format!("q{i}"), format!("{{q{i}}}s"), format!("{{q{i}}}z"), format!("{{q{i}}}n"));
            let slot: i64 = ask_unquoted(to, &format!("CLUSTER KEYSLOT {key}"))[1..].parse().expect("a slot");
            let range = slot / 64 * 64..=slot / 64 * 64 + 63;
            let mut waiting = Vec::new();
            for node in &cluster.nodes {
                for (line, answer) in [
                    (format!("BLPOP other{{{key}}} {key} 50"), format!("[{key} job]")),
                    (
                        format!("XREAD COUNT 1 BLOCK 50000 STREAMS {stream} $"),
                        format!("[[{stream} [[1-1 [a b]]]]]"),
                    ),
                    (format!("BZMPOP 50 1 {ranked} MIN"), format!("[{ranked} [[m 1]]]")),
                    (format!("BRPOP {never} 2"), "nil[]".to_owned()),
                ] {
                    let mut client = node.connect();
                    client.send(&line.split(' ').collect::<Vec<_>>()).expect("sent");
                    waiting.push((client, line, answer));
                }
            }
            cluster.await_that("all wait", || blocked() == waiting.len() as i64);
            let target = id(to);
            assert_eq!(
                ask_unquoted(to, &format!("CLUSTER MOVE {}-{} {target}", range.start(), range.end())),
                "+OK"
            );
            cluster.await_that("a moved slot is served by its node", || {
                primary_of(to, range.clone()).as_ref() == Some(&target)
            });
            // The clients are woken immediately, whichever node receives the push.
            let mut client = cluster.nodes[i % 2].connect();
            for line in [format!("XADD {stream} 1-1 a b"), format!("RPUSH {key} job job job")] {
                client.line(&line).expect("a reply");
            }
            for _ in 0..3 {
                client.line(&format!("ZADD {ranked} 1 m")).expect("a reply");
                cluster.await_that("one is served", || {
                    client.line(&format!("ZCARD {ranked}")).is_ok_and(|left| left.int() == Some(0))
                });
            }
            for (client, line, answer) in &mut waiting {
                let reply = client
                    .recv_within(PATIENCE)
                    .expect("connected")
                    .map(|reply| reply.to_string().replace('"', ""));
                assert_eq!(reply.as_ref(), Some(&*answer), "{line}{}", cluster.logs());
            }
            assert_eq!(client.line(&format!("EXISTS {key} {ranked}")).expect("a reply").int(), Some(0));
            cluster.await_that("nobody waits", || blocked() == 0);
        }
    }

    #[test]
    fn wait_counts_the_copies_of_what_was_written() {
        let cluster = Cluster::start(3);
        for (turn, ack) in ["copy", "primary", "copy 0 primary"].into_iter().enumerate() {
            for node in &cluster.nodes {
                assert_eq!(
                    node.connect().call(&["CONFIG", "SET", "ack", ack]).expect("a reply").to_string(),
                    "+OK"
                );
            }
            for node in &cluster.nodes {
                let mut client = node.connect();
                // Before the client has written anything, all in-sync copies count.
                assert_eq!(client.line("WAIT 1 60000").expect("a reply").int(), Some(1), "{ack}");
                for i in 0..20 {
                    client.line(&format!("SET {turn}:{i} x")).expect("a reply");
                    assert_eq!(
                        client.line("WAIT 1 60000").expect("a reply").int(),
                        Some(1),
                        "{ack}\n{}",
                        cluster.status()
                    );
                }
                assert!(
                    client.line("WAIT 0 0").expect("a reply").int().is_some_and(|count| count < 2),
                    "{ack}"
                );
                if node.pid() == cluster.nodes[0].pid() {
                    // There are no more copies, however long the client waits.
                    assert_eq!(client.line("WAIT 2 1500").expect("a reply").int(), Some(1), "{ack}");
                }
            }
        }
        // A standalone server has no replicas; in a cluster, each key has one.
        for (view, count) in [("standalone", 0), ("cluster", 1)] {
            ask_unquoted(&cluster.nodes[0], &format!("CONFIG SET cluster-view {view}"));
            let info = ask_unquoted(&cluster.nodes[0], "INFO replication");
            assert!(
                info.contains("role:master") && info.contains(&format!("connected_slaves:{count}\r")),
                "{info}"
            );
            assert_eq!(info.matches(":ip=127.0.0.1,port=").count(), count, "{info}");
            let role = cluster.nodes[0].connect().line("ROLE").expect("a reply");
            assert_eq!(role.items()[2].items().len(), count, "{role}");
        }
        ask_unquoted(&cluster.nodes[0], "CONFIG SET cluster-view standalone");
        let info = ask_unquoted(&cluster.nodes[0], "INFO cluster");
        assert!(info.contains("cluster_enabled:0") && info.contains("shoal_cluster_nodes_up:3"), "{info}");
        let mut client = cluster.nodes[0].connect();
        // A client that disconnects must not leave a pending WAIT behind.
        client.send(&["WAIT", "5", "0"]).expect("sent");
        drop(client);
        cluster.settle(3);
    }

    /// CLUSTERSCAN returns every key once, whichever node is asked, and can be restricted to a slot; CLUSTER
    /// SLOT-STATS counts the keys that each node serves.
    #[test]
    fn a_scan_by_slots_meets_every_key() {
        let cluster = Cluster::start(3);
        let mut client = cluster.nodes[0].connect();
        let mut wanted: Vec<String> = (0..500).map(|n| format!("k{n}")).collect();
        for key in &wanted {
            assert_eq!(client.call(&["SET", key, "v"]).expect("a reply").to_string(), "+OK");
        }
        let mut others: Vec<_> = cluster.nodes.iter().map(|node| node.connect()).collect();
        let mut asked = 0;
        let mut scan = |options: &[&str]| {
            let (mut cursor, mut keys) = ("0".to_string(), Vec::new());
            loop {
                asked += 1;
                let request = [&["CLUSTERSCAN", &*cursor], options].concat();
                let reply = others[asked % 3].call(&request).expect("a reply");
                let text = |value: &Value| String::from_utf8_lossy(value.text().expect("text")).into_owned();
                let [next, found] = reply.items() else { panic!("{reply}") };
                keys.extend(found.items().iter().map(text));
                cursor = text(next);
                if cursor == "0" {
                    keys.sort();
                    return keys;
                }
            }
        };
        wanted.sort();
        assert_eq!(scan(&[]), wanted);
        let slot = client.line("CLUSTER KEYSLOT k7").expect("a reply").to_string()[1..].to_string();
        assert_eq!(scan(&["SLOT", &slot]), ["k7"]);
        assert_eq!(scan(&["MATCH", "k7"]), ["k7"]);
        assert_eq!(scan(&["MATCH", "k7", "SLOT", "0"]), [""; 0]);
        assert_eq!(scan(&["TYPE", "list"]), [""; 0]);
        let mut count = 0;
        for node in &cluster.nodes {
            let reply = node.connect().line("CLUSTER SLOT-STATS ORDERBY key-count ASC").expect("a reply");
            let counts = reply.items().iter().map(|slot| slot.items()[1].items()[1].int().expect("a count"));
            count += counts.sum::<i64>();
        }
        assert_eq!(count, 500);
    }

    /// The node must not keep a setting that only it knows, nor answer a second attempt with OK without telling the others.
    #[test]
    fn a_setting_that_the_cluster_has_not_agreed_on_is_undone() {
        let mut cluster = Cluster { nodes: vec![member_with(None, &["--cluster-lease-time", "5000"])] };
        for _ in 0..2 {
            cluster.nodes.push(member_with(Some(&cluster.nodes[0]), &["--witness", "yes"]));
        }
        cluster.await_that("all vote", || {
            cluster.status().contains("3 up, 2 needed") && !cluster.status().contains("applies once")
        });
        let (node, witnesses) = cluster.nodes.split_first().expect("three nodes");
        witnesses.iter().for_each(|witness| signal(witness, "STOP"));
        let mut first = node.connect();
        first.send(&["CACHE", "SET", "pages", "db=1"]).expect("sent");
        harness::eventually("it holds here", || ask_unquoted(node, "CONFIG GET cache").contains("pages"));
        let mut other = node.connect();
        other.send(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"]).expect("sent");
        let mut second = node.connect();
        second.send(&["CACHE", "SET", "pages", "db=1"]).expect("sent");
        let [replies @ .., second] = [first, other, second]
            .map(|mut client| client.recv_within(PATIENCE).expect("it stays").expect("a reply").to_string());
        let left = ask_unquoted(node, "CONFIG GET cache maxmemory-policy");
        witnesses.iter().for_each(|witness| signal(witness, "CONT"));
        assert!(
            replies.iter().all(|reply| reply.starts_with("-UNKNOWN")) && second.starts_with('-'),
            "{replies:?} {second}"
        );
        assert!(!left.contains("pages") && left.contains("noeviction"), "{left}");
        cluster.await_that("changes work again", || ask_unquoted(node, "CACHE SET later db=2") == "+OK");
        cluster.await_that("the others get them", || {
            ask_unquoted(&witnesses[0], "CONFIG GET cache").contains("later")
        });
    }
}
