//! Requests on many partitions beside 32 busy workers, which hardly ever leave all those partitions free at once.

mod full;
mod gathering;

use crate::harness::{node, text};
use shoal_testkit::resp::{Client, encode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const WORKERS: usize = 32;
/// A worker gets four clients before the next one gets any.
const CLIENTS_PER_WORKER: usize = 4;
const ROUNDS: usize = 2;
/// A request gets its longest turn after four retries. On an overloaded machine it may need that more than once.
const MAX_MEAN_RETRIES: usize = 10;

fn figure(client: &mut Client, name: &str) -> usize {
    let info = text(&client.line("INFO everything requests").expect("a reply"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect("a number")
}

/// Sends commands that each lock one partition for a while.
fn keep_busy(client: &mut Client, key: &str, is_done: &AtomicBool) {
    let pair = [encode(&["SETBIT", key, "800000", "1"]), encode(&["BITCOUNT", key])].concat();
    while !is_done.load(Ordering::Relaxed) {
        client.send_raw(&pair.repeat(16)).expect("sent");
        for _ in 0..32 {
            assert!(client.recv().expect("a reply").int().is_some());
        }
    }
}

/// Runs five requests on most or all partitions.
fn use_many_partitions(client: &mut Client) {
    let keys: String = (0..500).map(|n| format!(" key:{n}")).collect();
    let pairs: String = (0..500).map(|n| format!(" key:{n} v")).collect();
    let mut ask = |line: &str| client.line(line).expect("a reply");
    assert_eq!(text(&ask(&format!("MSET{pairs}"))), "OK");
    assert_eq!(ask(&format!("MGET{keys}")).items().iter().map(text).collect::<String>(), "v".repeat(500));
    assert_eq!(ask(&format!("EVAL return(#KEYS) 500{keys}")).int(), Some(500));
    ask("MULTI");
    ask(&format!("EXISTS{keys}"));
    assert_eq!(ask("EXEC").items()[0].int(), Some(500));
    assert_eq!(text(&ask("FLUSHALL")), "OK");
}

#[test]
fn requests_on_many_partitions_need_few_retries() {
    let node = node(&["--workers", &WORKERS.to_string()]);
    let connect = || {
        let mut client = node.connect();
        assert_eq!(text(&client.line("PING").expect("a reply")), "PONG");
        client
    };
    let mut others: Vec<Client> = (0..WORKERS * CLIENTS_PER_WORKER).map(|_| connect()).collect();
    let mut client = connect();
    let is_done = &AtomicBool::new(false);
    let requests = thread::scope(|scope| {
        for (number, other) in others.iter_mut().step_by(CLIENTS_PER_WORKER).enumerate() {
            scope.spawn(move || keep_busy(other, &format!("key:busy:{number}"), is_done));
        }
        // In a thread, so that the others also end after a failure.
        let asking = scope.spawn(|| {
            let rounds = (1..1000).find(|round| {
                use_many_partitions(&mut client);
                *round >= ROUNDS && figure(&mut client, "partition_lock_waits") > 0
            });
            5 * rounds.expect("some request finds a partition in use")
        });
        let requests = asking.join();
        is_done.store(true, Ordering::Relaxed);
        requests.expect("all requests are answered")
    });
    let retries = figure(&mut client, "partition_lock_retries");
    assert!(retries <= MAX_MEAN_RETRIES * requests, "{retries} retries of {requests} requests");

    assert_eq!(text(&client.line("CONFIG RESETSTAT").expect("a reply")), "OK");
    assert_eq!(figure(&mut client, "partition_lock_retries"), 0);
}
