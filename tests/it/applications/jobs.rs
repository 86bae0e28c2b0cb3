//! A job is taken only for a client that is there, in the order in which clients have come, and waiting costs nothing.

mod served;

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, SETTLES, key_at, signal};
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::harness::slow_way::{Speed, distant};
use crate::harness::{eventually_within, node, text};

/// The reply on a new connection, which must be no error, and may take as long as a cluster does to settle.
fn ask_patiently(node: &Server, line: &str) -> Value {
    let reply = reply(&mut sent(node, line));
    assert!(!reply.is_error(), "{line}: {reply}");
    reply
}

fn sent(node: &Server, line: &str) -> Client {
    let mut client = node.connect();
    send(&mut client, line);
    client
}

fn send(client: &mut Client, line: &str) {
    client.send_raw(format!("{line}\r\n").as_bytes()).expect("a connection");
}

fn reply(client: &mut Client) -> Value {
    client.recv_within(SETTLES).expect("a connection").expect("a reply")
}

fn figure(node: &Server, name: &str) -> usize {
    let info = text(&ask_patiently(node, "INFO everything"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

fn await_blocked(node: &Server, count: usize) {
    eventually_within(SETTLES, "so many are blocked", || figure(node, "blocked_clients") == count);
}

fn blocked(node: &Server, line: &str) -> Client {
    let (before, client) = (figure(node, "blocked_clients"), sent(node, line));
    await_blocked(node, before + 1);
    client
}

/// A key at each node.
fn keys(cluster: &Cluster, name: &str) -> [String; 3] {
    [0, 1, 2].map(|at| key_at(&cluster.nodes[at], name))
}

/// For each blocking command that takes something at `key`: what prepares it, the request, and what gives it the text `job`.
fn consumers(key: &str, other: &str) -> Vec<[String; 3]> {
    let (push, add) = ("RPUSH @ job", "ZADD @ 1 job");
    let all = [
        ["PING", "BLPOP @ 0", push],
        ["PING", "BRPOP # @ 0", push],
        ["PING", "BLMPOP 0 2 # @ LEFT COUNT 2", push],
        ["PING", "BLMOVE @ # LEFT LEFT 0", push],
        ["PING", "BRPOPLPUSH @ @done 0", push],
        ["PING", "BZPOPMIN @ 0", add],
        ["PING", "BZPOPMAX @ # 0", add],
        ["PING", "BZMPOP 0 2 # @ MIN", add],
        ["XGROUP CREATE @ g $ MKSTREAM", "XREADGROUP GROUP g c BLOCK 0 STREAMS @ >", "XADD @ * job 1"],
        ["SET @ job\nITEM.LOCK @ 600000", "ITEM.LOCK @ 600000 WAIT 600000", "ITEM.BREAK @"],
    ];
    let named =
        |n, line: &str| line.replace('@', &format!("{{{key}}}{n}")).replace('#', &format!("{{{other}}}{n}"));
    all.iter().enumerate().map(|(n, lines)| lines.map(|line| named(n, line))).collect()
}

#[test]
fn a_consumer_that_has_hung_up_gets_no_job() {
    let (lone, cluster) = (node(&[]), Cluster::start_with(3, &[LONGEST_LEASE]));
    let [_, key, other] = keys(&cluster, "q");
    for node in [&lone, &cluster.nodes[0]] {
        // Further clients go to another worker.
        let [mut producer, _second, _third, _fourth] = [(); 4].map(|()| node.connect());
        for [prepare, take, give] in consumers(&key, &other) {
            prepare.lines().for_each(|line| drop(ask_patiently(node, line)));
            drop(blocked(node, &take));
            assert!(!producer.line(&give).expect("a reply").is_error());
            await_blocked(node, 0);
            assert!(ask_patiently(node, &take).to_string().contains("\"job\""), "{take}");
        }
    }
}

/// Redis serves a blocked client before the next command of the pipeline that has pushed.
#[test]
fn a_pipeline_cannot_take_back_what_it_has_pushed_to_a_waiter() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (home, key) = (&cluster.nodes[0], key_at(&cluster.nodes[0], "q"));
    for (take, give, undo) in [
        ("BLPOP @ 0", "RPUSH @ job", "DEL @"),
        ("BLPOP @ 0", "RPUSH @ job", "LTRIM @ 1 0"),
        ("BZPOPMIN @ 0", "ZADD @ 1 job", "ZPOPMIN @"),
        ("XREAD BLOCK 0 STREAMS @ $", "XADD @ * job 1", "XTRIM @ MAXLEN 0"),
    ] {
        for producer in [home, &cluster.nodes[2]] {
            cluster.await_that("nobody waits", || figure(home, "total_blocking_keys") == 0);
            let mut consumer = sent(&cluster.nodes[1], &take.replace('@', &key));
            cluster.await_that("it waits", || figure(home, "total_blocking_keys") == 1);
            let mut producer = sent(producer, &format!("{give}\r\n{undo}").replace('@', &key));
            assert!(reply(&mut consumer).to_string().contains("\"job\""), "{undo}");
            assert!(!reply(&mut producer).is_error() && !reply(&mut producer).is_error());
        }
    }
}

#[test]
fn clients_of_all_nodes_are_served_in_order_and_keep_their_place() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (home, queue) = (&cluster.nodes[0], key_at(&cluster.nodes[0], "q"));
    // Each also waits for a key of its own, which shows when it has reached the queue.
    let mut count = 0;
    let mut clients = [1, 0, 2, 2, 0, 1].map(|at| {
        count += 1;
        let client = sent(&cluster.nodes[at], &format!("BLPOP {queue} {{{queue}}}{count} 0"));
        cluster.await_that("it waits", || figure(home, "total_blocking_keys") == count + 1);
        client
    });
    let mut thief =
        sent(home, &format!("RPUSH {queue} 0\r\nEVAL \"return redis.call('LPOP', KEYS[1])\" 1 {queue}"));
    let [_, stolen] = [(); 2].map(|()| reply(&mut thief));
    assert_eq!(stolen.text(), None);
    ask_patiently(home, &format!("RPUSH {queue} 1 2 3 4 5"));
    assert_eq!(
        clients.each_mut().map(|client| text(&reply(client).items()[1])),
        ["0", "1", "2", "3", "4", "5"]
    );
    cluster.await_that("all have left", || figure(home, "total_blocking_keys") == 0);
}

#[test]
fn several_queues_and_streams_take_no_transaction() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (near, far) = (&cluster.nodes[0], &cluster.nodes[1]);
    let at_once = |first: String, second: String| {
        let mut client = sent(far, &format!("MULTI\r\n{first}\r\n{second}\r\nEXEC"));
        assert!((0..4).all(|_| !reply(&mut client).is_error()));
    };
    let [low, usual, high] = keys(&cluster, "q");
    let pop = format!("BRPOP {high} {usual} {low} 0");
    for _ in 0..10 {
        let mut client = blocked(near, &pop);
        at_once(format!("LPUSH {low} second"), format!("LPUSH {high} first"));
        assert_eq!(
            [reply(&mut client), ask_patiently(near, &pop)].map(|job| text(&job.items()[1])),
            ["first", "second"]
        );
    }
    assert!(ask_patiently(near, &format!("BLMOVE {high} {low} LEFT LEFT 0.01")).text().is_none());

    let [a, b, c] = keys(&cluster, "s");
    [&a, &b, &c]
        .iter()
        .for_each(|key| drop(ask_patiently(far, &format!("XGROUP CREATE {key} g $ MKSTREAM"))));
    let of_group = format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {c} {b} {a} > > >");
    let readers =
        [blocked(near, &format!("XREAD BLOCK 0 STREAMS {c} {b} {a} $ $ $")), blocked(near, &of_group)];
    at_once(format!("XADD {a} 1 n 1"), format!("XADD {c} 1 n 2"));
    let both = format!(r#"[["{c}" [["1-0" ["n" "2"]]]] ["{a}" [["1-0" ["n" "1"]]]]]"#);
    assert_eq!(readers.map(|mut reader| reply(&mut reader).to_string()), [&*both; 2]);
    assert_eq!(["locked", "ordered"].map(|way| figure(near, &format!("shoal_transactions_{way}"))), [0, 0]);
    // Without BLOCK, it reads all streams at one instant, which takes a transaction.
    assert_eq!(ask_patiently(near, &format!("XREAD STREAMS {c} {b} {a} 0 0 0")).to_string(), both);

    ask_patiently(far, &format!("XADD {c} 2 n 3"));
    ask_patiently(far, &format!("XGROUP DESTROY {b} g"));
    assert!(text(&reply(&mut sent(near, &of_group))).starts_with("NOGROUP"));
    assert_eq!(
        ask_patiently(near, &format!("XPENDING {c} g")).items()[0].int(),
        Some(1),
        "nothing more was delivered"
    );
}

/// Has eight consumers at `node` take jobs while `disturb` runs and ends their connections, and checks that no job is lost.
fn loses_no_job(node: &Server, producer: &Server, queues: &[String; 3], disturb: impl FnOnce(&[i64])) {
    const JOBS: usize = 600;
    let mut clients = [(); 8].map(|()| node.connect());
    let ids =
        clients.each_mut().map(|client| client.line("CLIENT ID").expect("a reply").int().expect("an id"));
    let consume = |n: usize, mut client: Client| {
        let line = format!("BLPOP {} {}\r\n", queues[n % 3..].join(" "), ["0", "0.002"][n % 2]);
        let mut jobs = Vec::new();
        while let Ok(Some(reply)) =
            client.send_raw(line.as_bytes()).and_then(|()| client.recv_within(SETTLES))
        {
            assert!(!reply.is_error(), "{reply}");
            jobs.extend(reply.items().last().map(text));
        }
        jobs
    };
    let mut jobs = std::thread::scope(|scope| {
        let consumers = Vec::from_iter(
            clients.into_iter().enumerate().map(|(n, it)| scope.spawn(move || consume(n, it))),
        );
        let push = |jobs: std::ops::Range<usize>| {
            for first in jobs.step_by(10) {
                let ten = String::from_iter((first..first + 10).map(|job| format!(" {job}")));
                ask_patiently(producer, &format!("RPUSH {}{ten}", queues[first % 3]));
            }
        };
        push(0..JOBS / 6);
        scope.spawn(move || push(JOBS / 6..JOBS));
        disturb(&ids);
        Vec::from_iter(consumers.into_iter().flat_map(|consumer| consumer.join().expect("it ends")))
    });
    for queue in queues {
        jobs.extend(ask_patiently(producer, &format!("LPOP {queue} {JOBS}")).items().iter().map(text));
    }
    assert_eq!((jobs.len(), BTreeSet::from_iter(&jobs).len()), (JOBS, JOBS));
}

#[test]
fn a_reader_of_the_last_entry_gets_only_that() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let node = &cluster.nodes[0];
    for (nth, key) in keys(&cluster, "s").iter().enumerate() {
        if nth == 1 {
            ask_patiently(node, &format!("XGROUP CREATE {key} g $ MKSTREAM"));
        }
        let readers = [format!("{key} +"), format!("{key} other + +")]
            .map(|streams| blocked(node, &format!("XREAD BLOCK 0 STREAMS {streams}")));
        let _writer = sent(node, &format!("MULTI\r\nXADD {key} 1 n 1\r\nXADD {key} 2 n 2\r\nEXEC"));
        for mut reader in readers {
            assert_eq!(reply(&mut reader).to_string(), format!(r#"[["{key}" [["2-0" ["n" "2"]]]]]"#));
        }
    }
}

#[test]
fn replicaof_ends_all_waits() {
    let (source, lone, cluster) = (node(&[]), [node(&[])], Cluster::start_with(3, &[LONGEST_LEASE]));
    let [a, b, c] = keys(&cluster, "q");
    let lines = [
        format!("BLPOP {a} 0"),
        format!("BZPOPMIN {b} {c} 0"),
        format!("XREAD BLOCK 0 STREAMS {c} $"),
        "WAIT 5 0".into(),
        "WAITAOF 0 5 0".into(),
    ];
    for nodes in [&lone[..], &cluster.nodes] {
        let clients =
            Vec::from_iter(nodes.iter().flat_map(|node| lines.iter().map(|line| blocked(node, line))));
        ask_patiently(&nodes[0], &format!("REPLICAOF 127.0.0.1 {}", source.resp_addr().port()));
        for mut client in clients {
            assert!(text(&reply(&mut client)).starts_with("UNBLOCKED force unblock"));
            assert!(client.closes());
        }
    }
}

#[test]
fn a_blocked_client_gets_its_pushes_at_once() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let (node, queue) = (&cluster.nodes[0], key_at(&cluster.nodes[1], "q"));
    let mut client = Client::connect_resp(node.resp_addr(), 3).expect("a connection");
    for line in ["CLIENT TRACKING ON", "GET settings", "SUBSCRIBE news"] {
        client.line(line).expect("a reply");
    }
    send(&mut client, &format!("BLPOP {queue} 0\r\nECHO next"));
    await_blocked(node, 1);
    let long = format!("EVAL \"redis.call('PUBLISH', 'news', ('x'):rep({}))\" 0", 6 << 20);
    for (line, first) in
        [("SET settings 1", "invalidate"), (&long, "message"), (&format!("RPUSH {queue} job"), &queue)]
    {
        ask_patiently(node, line);
        assert_eq!(text(&reply(&mut client).items()[0]), first);
    }
    assert_eq!(text(&reply(&mut client)), "next");
}

mod long {
    use super::*;

    #[test]
    fn consumers_of_a_hung_node_leave_their_jobs_to_the_next() {
        let cluster = Cluster::start_with(3, &[MODERATE_LEASE]);
        let ([key, other, _], [first, second, hung]) =
            (keys(&cluster, "q"), [0, 1, 2].map(|at| &cluster.nodes[at]));
        let (all, mut gone, mut living) = (consumers(&key, &other), Vec::new(), Vec::new());
        for (n, [prepare, take, _]) in all.iter().enumerate() {
            prepare.lines().for_each(|line| drop(ask_patiently(first, line)));
            gone.extend([blocked(hung, take), blocked(hung, take)]);
            living.push(blocked([first, second][n % 2], take));
        }
        signal(hung, "STOP");
        // The first jobs come before the node is marked down.
        for ([_, take, give], client) in all.iter().zip(&mut living) {
            ask_patiently(first, give);
            assert!(reply(client).to_string().contains("\"job\""), "{take}");
        }
        signal(hung, "KILL");
    }

    /// Their requests are on their way to a node that dies, and its successor must not run them.
    #[test]
    fn consumers_that_hang_up_during_a_failover_get_no_job() {
        let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
        let ([other, _, key], [node, _, dying]) =
            (keys(&cluster, "q"), [0, 1, 2].map(|at| &cluster.nodes[at]));
        let all = consumers(&key, &other);
        for [prepare, _, give] in &all {
            prepare.lines().chain([&**give]).for_each(|line| drop(ask_patiently(node, line)));
        }
        let mut gone = Vec::from_iter(all.iter().map(|_| sent(node, "CLIENT ID")));
        let ids =
            Vec::from_iter(gone.iter_mut().map(|client| reply(client).int().expect("an id").to_string()));
        // A list of all clients would wait for the stopped node, until the failover has served them.
        let list = format!("CLIENT LIST ID {}", ids.join(" "));
        signal(dying, "STOP");
        gone.iter_mut().zip(&all).for_each(|(client, [_, take, _])| send(client, take));
        let waiting = || text(&ask_patiently(node, &list)).matches("flags=b").count();
        cluster.await_that("they are on their way", || waiting() == all.len());
        drop(gone);
        signal(dying, "KILL");
        cluster.await_that("they have ended", || waiting() == 0);
        for [_, take, _] in &all {
            assert!(ask_patiently(node, take).to_string().contains("\"job\""), "{take}");
        }
    }

    #[test]
    fn no_job_is_lost_when_consumers_time_out_are_unblocked_or_killed_or_their_node_stops() {
        let cluster = distant(&[(); 3].map(|()| Speed::new(Duration::from_millis(3))), &[LONGEST_LEASE]);
        let (queues, producer) = (keys(&cluster, "q"), &cluster.nodes[0]);
        for node in &cluster.nodes[1..] {
            loses_no_job(node, producer, &queues, |ids| {
                for order in ["UNBLOCK", "KILL ID"] {
                    ids.iter().for_each(|id| drop(ask_patiently(node, &format!("CLIENT {order} {id}"))));
                }
            });
        }
        loses_no_job(&cluster.nodes[2], producer, &queues, |_| signal(&cluster.nodes[2], "TERM"));
    }
}
