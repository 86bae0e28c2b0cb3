//! Clients transfer money between accounts on all nodes, in scripts and transactions, while nodes are killed and
//! paused.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, member, signal};
use crate::harness::text;

const ACCOUNTS: usize = 24;
const START: i64 = 1000;

/// A client that transfers money between accounts on all nodes and records the replies.
struct Bank {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Booked>,
}

/// A way for a client to transfer money from one account to another; tells whether it did.
type Transfer = fn(&mut Client, usize, usize, usize) -> Result<bool, String>;

#[derive(Default)]
struct Booked {
    done: u64,
    refused: u64,
    unknown: u64,
    errors: Vec<String>,
    wrong: Vec<String>,
}

impl Bank {
    fn start(number: usize, addr: SocketAddr, ways: &'static [Transfer]) -> Bank {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut booked = Booked::default();
            let mut rng = number as u64 * 7919 + 1;
            let mut client = Client::connect(addr).expect("a running server accepts connections");
            while !stopped.load(Ordering::Relaxed) {
                rng = rng.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let pick = |shift: u32| ((rng >> shift) % ACCOUNTS as u64) as usize;
                let (from, to) = (pick(33), pick(43));
                if from == to {
                    continue;
                }
                let outcome = match ways.get((rng >> 53) as usize % (ways.len() + 1)) {
                    Some(transfer) => transfer(&mut client, number, from, to),
                    None => count(&mut client).map(|total| match total {
                        Some(total) if total != START * ACCOUNTS as i64 => {
                            booked.wrong.push(format!("{total} in all"));
                            false
                        }
                        _ => false,
                    }),
                };
                match outcome {
                    Ok(true) => booked.done += 1,
                    Ok(false) => booked.refused += 1,
                    Err(error) => {
                        booked.unknown += 1;
                        booked.errors.push(error);
                        match Client::connect(addr) {
                            Ok(again) => client = again,
                            // The client's own node has stopped, so the client ends.
                            Err(_) => return booked,
                        }
                    }
                }
            }
            booked
        });
        Bank { stop, thread }
    }

    fn stop(self) -> Booked {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the bank ends")
    }
}

/// Converts an unexpected reply to an error.
fn told(reply: std::io::Result<Value>) -> Result<Value, String> {
    match reply {
        Ok(reply) if reply.is_error() => Err(reply.to_string()),
        Ok(reply) => Ok(reply),
        Err(error) => Err(error.to_string()),
    }
}

/// Every transfer also increments a counter of the client, in the same transaction.
fn by_script(client: &mut Client, number: usize, from: usize, to: usize) -> Result<bool, String> {
    let script = "redis.call('decrby', KEYS[1], 3) redis.call('incrby', KEYS[2], 3) return redis.call('incr', KEYS[3])";
    let keys = [format!("account:{from}"), format!("account:{to}"), format!("bookings:{number}")];
    told(client.call(&["EVAL", script, "3", &keys[0], &keys[1], &keys[2]]))?;
    Ok(true)
}

/// Runs a `script` that declares only the account to take from. Each text is new, so the script begins on that account's
/// partition, and has changed it when it needs the others.
fn undeclared(
    client: &mut Client,
    script: &str,
    number: usize,
    from: usize,
    to: usize,
) -> Result<bool, String> {
    let script = format!(
        "local to, bookings = 'account:{to}', 'bookings:{number}' {script} return 1 -- {}",
        fastrand::u64(..)
    );
    told(client.call(&["EVAL", &script, "1", &format!("account:{from}")]))?;
    Ok(true)
}

fn by_dropped_replies(client: &mut Client, number: usize, from: usize, to: usize) -> Result<bool, String> {
    let script = "redis.call('decrby', KEYS[1], 7) redis.call('incrby', to, 7) redis.call('incr', bookings)";
    undeclared(client, script, number, from, to)
}

/// Loses money unless the script is isolated.
fn by_reading_first(client: &mut Client, number: usize, from: usize, to: usize) -> Result<bool, String> {
    let script = "redis.call('set', KEYS[1], redis.call('get', KEYS[1]) - 2) local had = redis.call('get', to) \
                  redis.call('incr', bookings) redis.call('set', to, had + 2)";
    undeclared(client, script, number, from, to)
}

/// Makes money unless what follows the failing command is undone.
fn by_failing_script(client: &mut Client, number: usize, from: usize, to: usize) -> Result<bool, String> {
    let script = "redis.call('decrby', KEYS[1], 4) redis.call('incr', bookings) local has = redis.call('incrby', to, 4) \
                  redis.call('lpush', to, 'x') has = redis.call('incrby', KEYS[1], 1000)";
    match undeclared(client, script, number, from, to) {
        Err(error) if error.contains("WRONGTYPE") => Ok(true),
        other => other,
    }
}

fn by_watch(client: &mut Client, number: usize, from: usize, to: usize) -> Result<bool, String> {
    told(client.line(&format!("WATCH account:{from} account:{to}")))?;
    let read = |client: &mut Client, key: usize| {
        let reply = told(client.line(&format!("GET account:{key}")))?;
        text(&reply).parse::<i64>().map_err(|_| reply.to_string())
    };
    let (a, b) = (read(client, from)?, read(client, to)?);
    for line in [
        "MULTI".to_string(),
        format!("SET account:{from} {}", a - 5),
        format!("SET account:{to} {}", b + 5),
        format!("INCR bookings:{number}"),
    ] {
        told(client.line(&line))?;
    }
    Ok(!told(client.line("EXEC"))?.items().is_empty())
}

/// The total of all accounts at one moment.
fn count(client: &mut Client) -> Result<Option<i64>, String> {
    told(client.line("MULTI"))?;
    for account in 0..ACCOUNTS {
        told(client.line(&format!("GET account:{account}")))?;
    }
    let all = told(client.line("EXEC"))?;
    Ok(all.items().iter().map(|amount| text(amount).parse::<i64>().ok()).sum())
}

/// Fills the accounts, and starts two clients at each node.
fn open(cluster: &Cluster, ways: &'static [Transfer]) -> Vec<Bank> {
    let mut client = cluster.nodes[0].connect();
    for account in 0..ACCOUNTS {
        client.line(&format!("SET account:{account} {START}")).expect("a reply");
    }
    let addrs: Vec<SocketAddr> = cluster.nodes.iter().map(Server::resp_addr).collect();
    let banks: Vec<Bank> = (0..6).map(|number| Bank::start(number, addrs[number % 3], ways)).collect();
    await_bookings(cluster, 0..6);
    // On a busy machine a node may have been considered failed; the cluster must recover its copies.
    cluster.settle(3);
    banks
}

/// Waits until each of these clients has made some more transfers.
fn await_bookings(cluster: &Cluster, banks: impl IntoIterator<Item = usize>) {
    let mut client = cluster.nodes[0].connect();
    let mut booked = |number: usize| {
        let reply = client.line(&format!("GET bookings:{number}")).expect("a reply");
        text(&reply).parse::<u64>().unwrap_or(0)
    };
    let goals: Vec<(usize, u64)> = banks.into_iter().map(|number| (number, booked(number) + 5)).collect();
    cluster.await_that("all clients book", || goals.iter().all(|(number, goal)| booked(*number) >= *goal));
}

#[test]
fn money_is_neither_made_nor_lost_when_a_node_dies() {
    let mut cluster = Cluster::start(3);
    let banks = open(&cluster, &[by_script, by_watch]);
    signal(&cluster.nodes.remove(2), "KILL");
    cluster.settle(2);
    await_bookings(&cluster, [0, 1, 3, 4]);
    close(&cluster, banks);
}

#[test]
fn transfers_between_undeclared_keys_keep_their_sum_while_nodes_are_paused_and_killed() {
    let mut cluster = Cluster::start_with(3, &["--cluster-lease-time", "1500"]);
    let mut banks = open(&cluster, &[by_dropped_replies, by_reading_first, by_failing_script]);
    // The first pause is too short for a failover.
    signal(&cluster.nodes[1], "STOP");
    std::thread::sleep(Duration::from_millis(300));
    signal(&cluster.nodes[1], "CONT");
    await_bookings(&cluster, 0..6);
    cluster.settle(3);

    let paused = cluster.nodes.remove(0);
    signal(&paused, "STOP");
    await_bookings(&cluster, [1, 2, 4, 5]);
    signal(&paused, "CONT");
    cluster.nodes.insert(0, paused);
    await_bookings(&cluster, 0..6);
    cluster.settle(3);

    // The clients go on while the partitions move to the node that replaces the killed one.
    signal(&cluster.nodes.remove(2), "KILL");
    await_bookings(&cluster, [0, 1, 3, 4]);
    let node = member(Some(&cluster.nodes[0]));
    banks.push(Bank::start(6, node.resp_addr(), &[by_dropped_replies, by_reading_first]));
    cluster.nodes.push(node);
    cluster.await_that("the new node serves", || cluster.is_spread(3));
    await_bookings(&cluster, [0, 1, 3, 4, 6]);
    close(&cluster, banks);
}

/// Stops the clients, and checks the sum of all accounts and the number of each client's transfers.
fn close(cluster: &Cluster, banks: Vec<Bank>) {
    let booked: Vec<Booked> = banks.into_iter().map(Bank::stop).collect();
    for (number, booked) in booked.iter().enumerate() {
        println!(
            "bank {number}: {} done, {} refused, {} unknown: {:?}",
            booked.done, booked.refused, booked.unknown, booked.errors
        );
        assert!(booked.wrong.is_empty(), "{:?}\n{}", booked.wrong, cluster.logs());
    }
    for node in &cluster.nodes {
        let mut client = node.connect();
        let total = count(&mut client).expect("a reply");
        assert_eq!(total, Some(START * ACCOUNTS as i64), "{}", cluster.logs());
        for (number, booked) in booked.iter().enumerate() {
            let reply = client.line(&format!("GET bookings:{number}")).expect("a reply");
            let count: u64 = text(&reply).parse().unwrap_or(0);
            let may = booked.done..=booked.done + booked.unknown;
            assert!(
                may.contains(&count),
                "bank {number}: {count} bookings, told of {may:?}\n{}",
                cluster.logs()
            );
        }
    }
}
