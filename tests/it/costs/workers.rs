//! A worker that waits at another node takes few messages for a job, and overtakes no slower one.

use std::time::Duration;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::Meter;
use crate::cluster::gateways::gateway_of;
use crate::harness::asking::{reply_text, says};
use crate::harness::cluster::{Cluster, key_at, signal};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::text;

fn start() -> (Cluster, String) {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE, "--region-auto", "no"]);
    let queue = key_at(&cluster.nodes[1], "queue");
    (cluster, queue)
}

/// Waits until so many workers are blocked, and the node of their `queue` knows that.
fn await_blocked(cluster: &Cluster, producer: &mut Client, queue: &str, count: usize) {
    let line = format!("blocked_clients:{count}\r");
    cluster.await_that("a worker is not blocked", || reply_text(producer, "INFO clients").contains(&line));
    assert_eq!(says(producer, &format!("RPOP {queue}")), "nil");
}

#[test]
fn a_worker_leaves_its_queues_with_the_attempt_that_gets_its_job() {
    let (cluster, queue) = start();
    let (mut worker, mut producer) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let mut meter = Meter::new(&cluster.nodes);
    let others = format!("{{{queue}}}:other");
    for request in [
        &["BRPOP", &queue, "0"][..],
        &["BRPOP", &others, &queue, "0"],
        &["BLMOVE", &queue, &format!("{{{queue}}}:taken"), "LEFT", "LEFT", "0"],
    ] {
        // A busy machine may split messages.
        cluster.await_that("a job takes more messages", || {
            let mut job = || {
                worker.send(request).expect("sent");
                await_blocked(&cluster, &mut producer, &queue, 1);
                assert_eq!(says(&mut producer, &format!("LPUSH {queue} job")), ":1");
                assert!(worker.recv().expect("a job").to_string().contains("job"));
            };
            // The messages of this node: an attempt, the joining, the test's RPOP, the push, and another attempt.
            meter.during(&mut job).round_trips <= 5
        });
    }
}

/// A gateway with a worker that is blocked in `request`, in the queue of `key`. The gateway stands still, so the worker is slow to fetch its job.
fn slow_worker(cluster: &Cluster, request: &str, key: &str) -> (Server, Client) {
    let gateway = gateway_of(&cluster.nodes[0].resp_addr().to_string(), &["--workers", "1"]);
    cluster.await_that("it does not serve", || says(&mut gateway.connect(), &format!("RPOP {key}")) == "nil");
    let mut worker = gateway.connect();
    worker.send_raw(format!("{request}\r\n").as_bytes()).expect("sent");
    await_blocked(cluster, &mut gateway.connect(), key, 1);
    signal(&gateway, "STOP");
    (gateway, worker)
}

/// Gives `worker` the time to take a job that is not its own, and then lets the `gateway` go on.
fn resume(gateway: &Server, worker: &mut Client) {
    let early = worker.recv_within(Duration::from_millis(100)).expect("still connected");
    signal(gateway, "CONT");
    assert_eq!(early, None);
}

fn job(worker: &mut Client) -> String {
    text(&worker.recv().expect("a job").items()[1])
}

#[test]
fn a_worker_that_asks_again_at_once_does_not_keep_its_place() {
    let (cluster, queue) = start();
    let (mut eager, mut producer) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let pop = format!("BLPOP {queue} 0");
    eager.send_raw(format!("{pop}\r\n{pop}\r\n").as_bytes()).expect("sent");
    await_blocked(&cluster, &mut producer, &queue, 1);
    let (gateway, mut slow) = slow_worker(&cluster, &pop, &queue);
    assert_eq!(says(&mut producer, &format!("RPUSH {queue} a b c")), ":3");
    assert_eq!(job(&mut eager), "a");
    resume(&gateway, &mut eager);
    assert_eq!([job(&mut slow), job(&mut eager)], ["b", "c"]);
}

#[test]
fn a_move_that_is_woken_does_not_push_in_front_of_the_job_of_another_worker() {
    let (cluster, queue) = start();
    let source = format!("{{{queue}}}:source");
    for node in &cluster.nodes[..2] {
        let (mut mover, mut producer) = (node.connect(), node.connect());
        mover.send(&["BLMOVE", &source, &queue, "LEFT", "RIGHT", "0"]).expect("sent");
        await_blocked(&cluster, &mut producer, &source, 1);
        let (gateway, mut slow) = slow_worker(&cluster, &format!("BRPOP {queue} 0"), &queue);
        assert_eq!(says(&mut producer, &format!("LPUSH {queue} first")), ":1");
        producer.send(&["LPUSH", &source, "second"]).expect("sent");
        resume(&gateway, &mut mover);
        assert_eq!([job(&mut slow), text(&mover.recv().expect("a job"))], ["first", "second"]);
        assert_eq!(says(&mut node.connect(), &format!("DEL {queue}")), ":1");
    }
}

#[test]
fn a_move_does_not_wait_for_a_worker_that_stands_behind_it() {
    let (cluster, queue) = start();
    let (mut mover, mut producer) = (cluster.nodes[0].connect(), cluster.nodes[0].connect());
    let source = format!("{{{queue}}}:source");
    mover.send(&["BLMOVE", &source, &queue, "LEFT", "RIGHT", "0"]).expect("sent");
    await_blocked(&cluster, &mut producer, &source, 1);
    let (gateway, mut slow) = slow_worker(&cluster, &format!("BRPOP {source} {queue} 0"), &queue);
    assert_eq!(says(&mut producer, &format!("LPUSH {queue} first")), ":1");
    producer.send(&["LPUSH", &source, "second", "third"]).expect("sent");
    // The promises would lapse after five seconds.
    let moved = mover.recv_within(Duration::from_secs(4)).expect("still connected");
    signal(&gateway, "CONT");
    assert_eq!([text(&moved.expect("a job")), job(&mut slow)], ["third", "second"]);
}
