//! Too much work, or one slow command, makes clients wait and costs no copies.

use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::{eventually, eventually_within, patiently, raw, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::stalls::{disturbed, repeat_if_stalled};
use shoal_testkit::throttle::Throttle;
use std::io::Write;
use std::time::Duration;

fn figure(node: &Server, name: &str) -> u64 {
    let info = text(&patiently(&mut node.connect(), "INFO cluster"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect("a field")
}

fn assert_whole(cluster: &Cluster) {
    let logs = cluster.logs();
    if logs.contains("marked down")
        || cluster.nodes.iter().any(|node| figure(node, "shoal_replicas_cut_off") > 0)
    {
        disturbed(logs);
    }
}

/// Holds up the only worker of a node for so many `seconds`, while clients of all nodes write.
fn outlast_a_slow_command(seconds: u32) {
    let cluster = Cluster::start_with(3, &["--workers", "1"]);
    let keys = Vec::from_iter((0..30).map(|n| format!("INCR k{n}")));
    let mut clients = Vec::from_iter(cluster.nodes.iter().map(Server::connect));
    // Its own writes are unacknowledged while it sleeps.
    let slow = format!("INCR {}\r\nDEBUG SLEEP {seconds}\r\n", key_at(&cluster.nodes[1], "own"));
    let mut sleeper = cluster.nodes[1].connect();
    sleeper.send_raw(slow.as_bytes()).expect("sent");
    clients
        .iter_mut()
        .for_each(|client| client.send_raw((keys.join("\r\n") + "\r\n").as_bytes()).expect("sent"));
    let names_it =
        |line: &str| line.starts_with("busy: ") && line.contains(&cluster.nodes[1].resp_addr().to_string());
    while !text(&patiently(&mut cluster.nodes[0].connect(), "CLUSTER STATUS")).lines().any(names_it) {
        if sleeper
            .recv_within(Duration::from_millis(100))
            .expect("it stays open")
            .is_some_and(|reply| reply.int().is_none())
        {
            disturbed("the others have not named it as busy");
        }
    }
    for client in &mut clients {
        for _ in &keys {
            let reply = client.recv_within(Duration::from_secs(60)).expect("it stays open").expect("a reply");
            if reply.is_error() {
                disturbed(reply);
            }
        }
    }
    assert_whole(&cluster);
    assert_eq!(pipeline(&mut clients[1], &keys), [":4"; 30]);
    assert!(cluster.logs().contains("a worker has been busy"), "{}", cluster.logs());
}

/// A command of two seconds must cost neither its node's copies nor those of its replicas.
#[test]
fn a_slow_command_costs_no_copies() {
    repeat_if_stalled(|| outlast_a_slow_command(3));
}

#[test]
fn waiting_input_is_dropped_only_if_it_reads_and_its_client_has_timed_out() {
    repeat_if_stalled(hang_up_behind_a_full_window);
}

fn hang_up_behind_a_full_window() {
    let cluster = Cluster::start_with(3, &["--workers", "1", "--cluster-lease-time", "5000"]);
    let (node, stuck) = (&cluster.nodes[0], key_at(&cluster.nodes[2], "stuck"));
    eventually("leases are long", || figure(node, "shoal_lease_time_ms") == 5000);
    let send = |requests: String| {
        let mut socket = raw(node.resp_addr());
        socket.write_all(requests.as_bytes()).expect("sent");
        socket
    };
    signal(&cluster.nodes[2], "STOP");
    let _filling = Vec::from_iter((0..30).map(|_| send(format!("INCR {stuck}\r\n").repeat(1200))));
    eventually("the window is full", || figure(node, "shoal_overload_waits") > 0);
    drop(send("SET hasty 1\r\n".repeat(100)));
    let silent = send(format!("CLIENT REPLY OFF\r\n{}", "INCR silent\r\n".repeat(100)));
    let mut impatient =
        ["GET late\r\n".repeat(100), "GET late\r\nINCR late\r\n".repeat(100)].map(|requests| {
            let mut client = node.connect();
            client.send_raw(requests.as_bytes()).expect("sent");
            client
        });
    if let Some(reply) = impatient[0].recv_within(Duration::from_secs(1)).expect("it stays open") {
        disturbed(format!("the window has opened early: {reply}"));
    }
    drop((impatient, silent));
    // The node meets these clients only after they have hung up.
    signal(node, "STOP");
    for request in ["GET late\r\n", "INCR late\r\n"] {
        let mut unseen = Client::connect(node.resp_addr()).expect("its machine accepts it");
        unseen.send_raw(request.repeat(100).as_bytes()).expect("sent");
        assert_eq!(unseen.recv_within(Duration::from_millis(100)).expect("it stays open"), None);
    }
    signal(node, "CONT");
    // A later connection is read later.
    assert_eq!(pipeline(&mut node.connect(), ["PING"]), ["+PONG"]);
    signal(&cluster.nodes[2], "CONT");
    let mut client = node.connect();
    let counts = ["INCRBY hasty 0", "INCRBY silent 0", "INCRBY late 0", &format!("INCRBY {stuck} 0")];
    eventually_within(Duration::from_secs(60), "the others have run", || {
        pipeline(&mut client, counts) == [":1", ":100", ":200", ":36000"]
    });
    if figure(node, "shoal_abandoned_connections") != 2 {
        disturbed("the readers were not seen to time out");
    }
}

mod long {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    /// Links must outlast the ten seconds of that deadline, and writes must not get UNKNOWN.
    #[test]
    fn nor_does_a_command_that_outlasts_the_deadline_of_requests() {
        repeat_if_stalled(|| outlast_a_slow_command(13));
    }

    /// Sends pipelines until it `is_over`, and connects anew whenever one is late. Returns how many were answered, or an error reply.
    ///
    /// Its writes run in any case, so its `patience` grows. Otherwise its connections would soon fill `maxclients`.
    fn keep_retrying(node: &Server, mut patience: Duration, is_over: &AtomicBool) -> Result<usize, String> {
        const DEPTH: usize = 200;
        let requests = String::from_iter((0..DEPTH).map(|n| format!("HSET user:{n} seen 1\r\n")));
        let mut answered = 0;
        'connecting: while !is_over.load(Relaxed) {
            let mut client = node.connect();
            patience += Duration::from_secs(1);
            while !is_over.load(Relaxed) {
                client.send_raw(requests.as_bytes()).map_err(|error| error.to_string())?;
                for _ in 0..DEPTH {
                    match client.recv_within(patience).map_err(|error| error.to_string())? {
                        Some(reply) if reply.is_error() => return Err(reply.to_string()),
                        Some(_) => {}
                        None => continue 'connecting,
                    }
                }
                answered += 1;
            }
        }
        Ok(answered)
    }

    fn throttle(nodes: &[Server]) -> Throttle {
        Throttle::start(nodes.iter().map(Server::pid).collect(), 0.2)
    }

    /// Gives these `nodes` a fifth of the time each, and 300 clients that retry, for as long as the work `beside` takes.
    /// Returns what [`keep_retrying`] does, for all clients. Writes run in the order of their arrival, so on a slow machine all
    /// answers are too late for those. One more client comes behind them, and waits.
    fn overload(nodes: &[Server], beside: impl FnOnce()) -> Result<usize, String> {
        let _throttle = throttle(nodes);
        let is_over = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let patiences = [Duration::ZERO; 300].into_iter().chain([Duration::from_secs(120)]);
            let start = |(node, patience)| scope.spawn(move || keep_retrying(node, patience, is_over));
            let clients = Vec::from_iter(nodes.iter().cycle().zip(patiences).map(start));
            let outcome = catch_unwind(AssertUnwindSafe(beside));
            is_over.store(true, Relaxed);
            outcome.unwrap_or_else(|failure| resume_unwind(failure));
            clients.into_iter().map(|client| client.join().expect("it ends")).sum()
        })
    }

    #[test]
    fn throttled_nodes_keep_their_copies_under_clients_that_retry() {
        let seconds =
            std::env::var("SHOAL_OVERLOAD_SECONDS").map_or(15, |text| text.parse().expect("a number"));
        repeat_if_stalled(|| {
            let cluster = Cluster::start_with(3, &["--workers", "1"]);
            let answered = overload(&cluster.nodes, || std::thread::sleep(Duration::from_secs(seconds)));
            assert_whole(&cluster);
            let answered = answered.unwrap_or_else(|error| disturbed(error));
            println!("{answered} pipelines were answered in {seconds} s");
            assert!(answered > 0);
            assert!(figure(&cluster.nodes[0], "shoal_overload_waits") > 0, "it was no overload");
        });
    }

    /// Catch-ups need enough of an overloaded worker's time, or their streams time out and begin again.
    #[test]
    fn throttled_nodes_take_a_node_back_under_clients_that_retry() {
        repeat_if_stalled(|| {
            let cluster = Cluster::start_with(3, &["--workers", "1", "--cluster-rebuild-delay", "300"]);
            let (staying, returning) = cluster.nodes.split_at(2);
            let cut_offs = |nodes: &[Server]| -> u64 {
                nodes.iter().map(|node| figure(node, "shoal_replicas_cut_off")).sum()
            };
            signal(&returning[0], "STOP");
            cluster.await_that("both have cut it off", || cut_offs(staying) >= 2);
            let answered = overload(staying, || {
                let is_overloaded = || figure(&staying[0], "shoal_overload_waits") > 600;
                cluster.await_that("clients wait", is_overloaded);
                let _throttle = throttle(returning);
                cluster.settle(3);
            });
            if cut_offs(&cluster.nodes) != 2 {
                disturbed(cluster.logs());
            }
            assert!(answered.unwrap_or_else(|error| disturbed(error)) > 0);
        });
    }
}
