//! A worker that waits at another node takes few messages for a job, and goes to the back of the queue afterwards.

use shoal_testkit::resp::Client;

use super::Meter;
use crate::harness::asking::{reply_text, says};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;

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
fn a_worker_joins_the_queue_with_its_first_attempt_and_leaves_it_with_its_last() {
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
            // The messages of this node: the first attempt, the test's RPOP, the push, and the second attempt.
            meter.during(&mut job).round_trips <= 4 && meter.during(&mut job).messages <= 13
        });
    }
}

#[test]
fn a_worker_that_asks_again_at_once_does_not_keep_its_place() {
    let (cluster, queue) = start();
    let mut producer = cluster.nodes[0].connect();
    let [mut eager, mut other] = [0, 0].map(|at| cluster.nodes[at].connect());
    let pop = format!("BLPOP {queue} 0\r\n");
    for _ in 0..50 {
        eager.send_raw(pop.repeat(2).as_bytes()).expect("sent");
        await_blocked(&cluster, &mut producer, &queue, 1);
        other.send_raw(pop.as_bytes()).expect("sent");
        await_blocked(&cluster, &mut producer, &queue, 2);
        assert_eq!(says(&mut producer, &format!("RPUSH {queue} a b c")), ":3");
        let job = |worker: &mut Client| worker.recv().expect("a job").items()[1].to_string();
        assert_eq!([job(&mut eager), job(&mut other), job(&mut eager)], [r#""a""#, r#""b""#, r#""c""#]);
    }
}

#[test]
fn a_worker_that_has_waited_still_gets_errors_and_jobs_that_are_there() {
    let (cluster, queue) = start();
    let (mut worker, mut producer) = (cluster.nodes[0].connect(), cluster.nodes[2].connect());
    for (prepare, request, reply) in [
        ("SET # 1", "BLPOP # 0", "-WRONGTYPE"),
        ("RPUSH # a", "BLMPOP 0 1 # SIDEWAYS", "-ERR syntax"),
        ("RPUSH # a", "BLMPOP 0 1 # LEFT COUNT 0", "-ERR count"),
        ("RPUSH # a b", "BLPOP # 0", "["),
    ] {
        assert_eq!(says(&mut worker, &format!("BLPOP {queue} 0.01")), "nil[]");
        says(&mut producer, &prepare.replace('#', &queue));
        let got = says(&mut worker, &request.replace('#', &queue));
        assert!(got.starts_with(reply), "{request}: {got}");
        assert_eq!(says(&mut producer, &format!("DEL {queue}")), ":1", "{request}");
    }
}
