//! Limits hold while all workers write, and no write is refused while there is something to evict.

use super::{CLIENTS_PER_WORKER, figure};
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONG_LEASE;
use crate::harness::{node, raw, text};
use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use std::io::{BufRead, BufReader, Write};
use std::thread;

const LIMIT: usize = 24 << 20;
const MAX_EXCESS: usize = 4 << 20;
const MAXMEMORY: [&str; 4] = ["--maxmemory", "24mb", "--maxmemory-policy", "allkeys-lru"];
const QUOTA: [&str; 2] = ["--cache", "pages db=0 maxmemory=24mb policy=allkeys-adaptive"];

#[derive(Clone, Copy, PartialEq, Debug)]
enum By {
    Set,
    Memcached,
    Transaction,
    Script,
}

/// Stores `count` new values of this `size`.
fn store(node: &Server, by: By, name: usize, count: usize, size: usize) {
    let mut socket = raw(if by == By::Memcached { node.memcached_addr() } else { node.resp_addr() });
    let mut replies = BufReader::new(socket.try_clone().expect("a socket")).lines();
    let (value, depth) = ("x".repeat(size), 16_000 / size);
    let request = |n: usize| match by {
        By::Set => format!("SET {name}:{n} {value}\r\n"),
        By::Memcached => format!("set {name}:{n} 0 0 {size}\r\n{value}\r\n"),
        By::Transaction => format!("MULTI\r\nSET {name}:{n} {value}\r\nSET {n}-{name} 1\r\nEXEC\r\n"),
        By::Script => format!("EVAL \"return redis.call('SET', KEYS[1], ARGV[1])\" 1 {name}:{n} {value}\r\n"),
    };
    for first in (0..count).step_by(depth) {
        socket.write_all(String::from_iter((first..first + depth).map(request)).as_bytes()).expect("sent");
        for _ in 0..depth * if by == By::Transaction { 6 } else { 1 } {
            let reply = replies.next().expect("it stays open").expect("a reply");
            assert!(["+OK", "STORED", "+QUEUED", "*2"].contains(&&*reply), "{by:?}: {reply}");
        }
    }
}

fn of_node(client: &mut Client) -> usize {
    let info = text(&client.line("INFO memory").expect("a reply"));
    let [used, aside] = ["used_memory:", "mem_not_counted_for_evict:"].map(|name| {
        info.lines().find_map(|line| line.strip_prefix(name)?.parse::<usize>().ok()).expect("a number")
    });
    used.saturating_sub(aside)
}

fn of_cache(client: &mut Client) -> usize {
    let reply = client.line("CACHE INFO pages").expect("a reply");
    let pair = reply.items().chunks(2).find(|pair| text(&pair[0]) == "memory").expect("a figure");
    pair[1].int().expect("a number") as usize
}

/// Fills the nodes with small values, and replaces those by larger ones, each of which takes many evictions.
fn assert_within_limit(nodes: &[Server], workers: usize, by: By, used: fn(&mut Client) -> usize) {
    let mut watcher = nodes[0].connect();
    let writers = workers * CLIENTS_PER_WORKER;
    for name in writers.. {
        store(&nodes[0], By::Set, name, 20_000, 100);
        if figure(&mut watcher, "evicted_keys") > 0 {
            break;
        }
    }
    let mut peak = 0;
    thread::scope(|scope| {
        let write = |name: usize| {
            scope.spawn(move || store(&nodes[name % nodes.len()], by, name, 2 * LIMIT / 4000 / writers, 4000))
        };
        let threads = Vec::from_iter((0..writers).map(write));
        while !threads.iter().all(|thread| thread.is_finished()) {
            peak = peak.max(used(&mut watcher));
        }
    });
    let end = used(&mut watcher);
    assert!(
        peak < LIMIT + MAX_EXCESS && end > LIMIT * 3 / 4,
        "{by:?}, {workers} workers: {peak} at most, {end} in the end"
    );
}

fn on_one_node(limit: &[&str], workers: usize, by: By, used: fn(&mut Client) -> usize) {
    assert_within_limit(&[node(&[limit, &["--workers", &workers.to_string()]].concat())], workers, by, used);
}

/// One thread cannot evict as fast as all workers write.
#[test]
fn maxmemory_holds() {
    on_one_node(&MAXMEMORY, 4, By::Set, of_node);
}

#[test]
fn a_quota_holds_for_memcached_clients() {
    on_one_node(&QUOTA, 4, By::Memcached, of_cache);
}

mod long {
    use super::*;

    #[test]
    fn limits_hold_with_any_number_of_workers() {
        for (workers, by) in [(1, By::Set), (16, By::Transaction), (16, By::Script), (64, By::Memcached)] {
            on_one_node(&MAXMEMORY, workers, by, of_node);
            on_one_node(&QUOTA, workers, by, of_cache);
        }
    }

    #[test]
    fn limits_hold_in_a_cluster() {
        let start = |limit: &[&str]| {
            Cluster::start_with(
                3,
                &[limit, &["--workers", "4", "--gather-clients", "no", LONG_LEASE]].concat(),
            )
        };
        for by in [By::Set, By::Transaction] {
            assert_within_limit(&start(&MAXMEMORY).nodes, 12, by, of_node);
            assert_within_limit(&start(&QUOTA).nodes, 12, by, of_cache);
        }
    }
}
