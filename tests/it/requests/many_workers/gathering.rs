//! In a cluster, connections gather on as few workers as the load needs, and notice nothing of it.

use super::figure;
use crate::harness::cluster::{Cluster, joined_by, key_at, member_with};
use crate::harness::leases::LONG_LEASE;
use crate::harness::{eventually, text};
use crate::scripting::scripts::pipeline;
use crate::security::tls::{Authority, tunnel};
use shoal_testkit::Server;
use shoal_testkit::resp::{Client, PATIENCE};
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use std::cell::Cell;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

const DIRECTIVES: [&str; 3] = ["--workers", "8", LONG_LEASE];
/// Logs the commands that the gathering counts as slow.
const LOG_SLOW: &str = "--slowlog-log-slower-than 30000";
/// So many clusters are tried for one in which no command of the load loses its core.
const TRIES: usize = 5;

fn await_workers(client: &mut Client, count: usize) {
    eventually(&format!("{count} workers are in use"), || figure(client, "shoal_workers_in_use") == count);
}

/// Connects so many clients that all workers are home to some, and waits until they gather.
fn crowd(node: &Server, count: usize) -> Vec<Client> {
    let mut clients = Vec::from_iter((0..count).map(|_| node.connect()));
    await_workers(&mut node.connect(), 1);
    clients.iter_mut().for_each(|client| assert_eq!(pipeline(client, ["PING"]), ["+PONG"]));
    clients
}

/// Whether the command of `request` has counted as slow, as one does that loses its core. It then runs apart from the hosts.
fn has_been_slow(node: &Server, request: &str) -> bool {
    let slow = node.connect().line("SLOWLOG GET -1").expect("a reply");
    slow.items().iter().any(|entry| request.starts_with(&*text(&entry.items()[3].items()[0])))
}

/// Two nodes with a crowd each. The first has made a habit of `script` on the returned key, so that it runs at the host.
fn with_habit(script: &str) -> (Cluster, [Vec<Client>; 2], String) {
    let try_once = |_| {
        let cluster = Cluster::start_with(2, &[&DIRECTIVES[..], &[LOG_SLOW]].concat());
        let mut crowds = [0, 1].map(|n| crowd(&cluster.nodes[n], 32));
        let key = key_at(&cluster.nodes[0], "own");
        for _ in 0..40 {
            crowds[0][0].call(&["EVAL", script, "1", &key, "0"]).expect("a reply");
        }
        (!has_been_slow(&cluster.nodes[0], "EVAL")).then_some((cluster, crowds, key))
    };
    (0..TRIES).find_map(try_once).unwrap_or_else(|| disturbed("scripts are slow"))
}

#[test]
fn a_slow_command_leaves_the_crowd() {
    repeat_if_stalled(|| {
        let cluster = Cluster::start_with(2, &DIRECTIVES);
        let mut clients = crowd(&cluster.nodes[0], 32);
        // Its home is the worker on which they gather.
        let mut sleeper = clients.pop().expect("a client");

        sleeper.send(&["DEBUG", "SLEEP", "3"]).expect("sent");
        for (n, client) in clients.iter_mut().enumerate() {
            assert_eq!(pipeline(client, [format!("INCR k{n}")]), [":1"]);
        }
        if sleeper.recv_within(Duration::from_millis(1)).expect("it stays open").is_some() {
            disturbed("the others have waited for it");
        }
    });
}

#[test]
fn a_script_in_constant_use_that_turns_slow_holds_up_nobody() {
    repeat_if_stalled(|| {
        let script = "for i = 1, ARGV[1] do end";
        let (_cluster, [mut clients, _], key) = with_habit(script);
        let mut runner = clients.pop().expect("a client");
        runner.send(&["EVAL", script, "1", &key, "1e12"]).expect("sent");
        // They would get BUSY if they had waited for it.
        for (n, client) in clients.iter_mut().enumerate() {
            assert_eq!(pipeline(client, [format!("INCR k{n}")]), [":1"]);
        }
        pipeline(&mut clients[0], ["CONFIG SET busy-reply-threshold 1"]);
        eventually("the script is killed", || pipeline(&mut clients[0], ["SCRIPT KILL"]) == ["+OK"]);
        assert!(runner.recv().expect("a reply").is_error());
    });
}

#[test]
fn a_worker_that_cannot_keep_up_makes_all_nodes_spread_their_clients() {
    repeat_if_stalled(|| {
        // It stays at the host, as it keeps using its key.
        let script = "for i = 1, ARGV[1] do redis.call('GET', KEYS[1]) end";
        let (cluster, [mut clients, mut watcher], key) = with_habit(script);
        let sleeper = &mut clients[0];
        sleeper.send(&["EVAL", script, "1", &key, "1e12"]).expect("sent");
        let began = Instant::now();
        while figure(&mut watcher[0], "shoal_workers_in_use") < 8 {
            if sleeper.recv_within(Duration::from_millis(50)).expect("it stays open").is_some()
                || began.elapsed() > PATIENCE
            {
                disturbed("they have stayed together");
            }
        }
        eventually("the script is killed", || {
            pipeline(&mut cluster.nodes[0].connect(), ["SCRIPT KILL"]) == ["+OK"]
        });
        await_workers(&mut watcher[0], 1);
    });
}

#[test]
fn a_connection_takes_its_whole_state_along() {
    let (authority, encrypted) = (Authority::new("gathering"), Cell::new(None));
    let start = |directives: &[&str]| {
        let (node, addr) = authority.node(directives);
        encrypted.set(Some(addr));
        node
    };
    let socket = authority.path("socket");
    let first = joined_by(
        start,
        None,
        &[&DIRECTIVES[..], &["--tls-auth-clients", "no", "--unixsocket", &socket]].concat(),
    );
    let second = member_with(Some(&first), &DIRECTIVES);
    let cluster = Cluster { nodes: vec![first, second] };
    cluster.settle(2);
    let node = &cluster.nodes[0];
    let encrypted = tunnel(encrypted.get().expect("it has started"), authority.client(None));
    let mut clients = [
        node.connect(),
        Client::connect(encrypted).expect("connected"),
        Client::over(UnixStream::connect(&socket).expect("connected")),
    ];
    let (mut subscriber, mut memcached) = (node.connect(), node.connect_memcached());
    pipeline(&mut subscriber, ["SUBSCRIBE news"]);
    let identity = |client: &mut Client| {
        let info = text(&client.line("CLIENT INFO").expect("a reply"));
        Vec::from_iter(info.split(' ').take(5).map(String::from))
    };
    let identities = clients.each_mut().map(identity);
    let mut others = crowd(node, 12);
    for (round, (setting, workers)) in (1..=4).zip([("no", 8), ("yes", 1)].iter().cycle()) {
        for (db, client) in clients.iter_mut().enumerate() {
            pipeline(client, [&*format!("SELECT {db}"), "WATCH n", "MULTI", "INCR n"]);
            client.send_raw(b"*1\r\n$4\r\nEX").expect("sent");
        }
        assert_eq!(pipeline(&mut others[0], [format!("CONFIG SET gather-clients {setting}")]), ["+OK"]);
        await_workers(&mut others[0], *workers);
        for client in &mut clients {
            client.send_raw(b"EC\r\n").expect("sent");
            assert_eq!(client.recv().expect("a reply").items()[0].int(), Some(round));
            // The unusual command makes it move amid its pipeline.
            let replies =
                pipeline(client, ["RPUSH list a", "LINSERT list AFTER a b", "LLEN list", "DEL list"]);
            assert_eq!(replies, [":1", ":2", ":2", ":1"]);
        }
        assert_eq!(pipeline(&mut others[1], [format!("PUBLISH news {round}")]), [":1"]);
        assert_eq!(text(&subscriber.recv().expect("a message").items()[2]), round.to_string());
        assert_eq!(memcached.line("incr n 0").expect("a reply").trim_end(), round.to_string());
    }
    assert_eq!(clients.each_mut().map(identity), identities);
    drop((clients, subscriber, memcached));
    eventually("they are forgotten", || figure(&mut others[0], "connected_clients") == 12);
}

mod long {
    use super::*;
    use crate::harness::cluster::signal;

    /// The messages between the nodes for requests of many clients that arrive together. Also whether one has lost its core for so
    /// long that its command counts as slow, which may make all clients leave their host.
    fn messages(workers: &str, request: &str) -> (i64, bool) {
        let directives = ["--workers", workers, LONG_LEASE, LOG_SLOW];
        let cluster = Cluster::start_with(3, &directives);
        let mut clients = crowd(&cluster.nodes[0], 128);
        let mut after_rounds = |rounds: usize| -> i64 {
            for _ in 0..rounds {
                // Otherwise the scheduler would decide the size of the batches.
                signal(&cluster.nodes[0], "STOP");
                for (n, client) in clients.iter_mut().enumerate() {
                    client.send_raw(request.replace('#', &n.to_string()).as_bytes()).expect("sent");
                }
                signal(&cluster.nodes[0], "CONT");
                clients.iter_mut().for_each(|client| assert!(!client.recv().expect("a reply").is_error()));
            }
            let costs = cluster.nodes.iter().map(|node| node.connect().line("DEBUG COSTS").expect("a reply"));
            costs.map(|costs| costs.items()[1].int().expect("a count")).sum()
        };
        let before = after_rounds(5);
        let count = after_rounds(50) - before;
        (count, has_been_slow(&cluster.nodes[0], request))
    }

    #[test]
    fn more_workers_cause_at_most_twice_the_messages() {
        for request in ["SET k# v\r\n", "MSET a# 1 b# 2\r\n"] {
            repeat_if_stalled(|| {
                // One worker has no host to leave.
                let (base, _) = messages("1", request);
                let counts = ["4", "16", "64"].map(|workers| {
                    // A slow command only adds messages, so it spoils no count that is low enough.
                    let mut tries = (0..TRIES).map(|_| messages(workers, request));
                    let valid = tries.find(|(count, was_slow)| *count <= 2 * base || !was_slow);
                    valid.unwrap_or_else(|| disturbed("commands are slow")).0
                });
                println!("{request:?}: {base} with one worker, and {counts:?}");
                if counts.iter().any(|count| *count > 2 * base) {
                    disturbed(format!("{request:?}: {base} with one worker, and {counts:?}"));
                }
            });
        }
    }
}
