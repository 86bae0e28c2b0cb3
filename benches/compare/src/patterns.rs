//! Measures what job queues and caches with tags cost on three nodes: the CPU time of all nodes together, against that
//! of one Redis 8 for the same requests. The keys have no hash tags, and both must give the same replies.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_testkit::resp::{self, Client};
use shoal_testkit::{Server, Value};

use crate::contender;
use crate::cost::median;
use crate::nodes::Cluster;
use crate::{Failure, Options};

/// A way to use a server, by one client.
struct Pattern {
    name: &'static str,
    is_sharded: bool,
    /// Maximum ratio of the CPU times.
    bound: f64,
    /// Makes the requests of a round.
    requests: fn(round: usize) -> Requests,
}

const PATTERNS: &[Pattern] = &[
    Pattern { name: "pipeline_stores_and_enqueues", is_sharded: true, bound: 8.0, requests: enqueue },
    Pattern { name: "task_queue", is_sharded: true, bound: 15.0, requests: work_off },
    Pattern { name: "task_queue_unsharded", is_sharded: false, bound: 6.0, requests: work_off },
    Pattern { name: "script_on_many_declared_keys", is_sharded: true, bound: 10.0, requests: flush_tag },
    Pattern {
        name: "script_computes_with_undeclared_keys",
        is_sharded: true,
        bound: 40.0,
        requests: count_old,
    },
];

/// The arguments of a request.
pub type Request = Vec<String>;

struct Requests {
    /// What fills the empty server beforehand.
    data: Vec<Request>,
    /// What is measured. Each pipeline is answered before the next is sent.
    pipelines: Vec<Vec<Request>>,
}

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let chosen: Vec<&Pattern> = PATTERNS.iter().filter(|pattern| options.names(pattern.name)).collect();
    if chosen.is_empty() {
        return Ok(true);
    }
    contender::pin(None);
    let redis = Server::like_redis("redis-server-8", &[])?;
    let cluster = Cluster::start(3, 2, &contender::all_cores(), options)?;
    let mut held = true;

    println!("\nProcessor time of three nodes with two copies, ms (medians of {} rounds)\n", options.rounds);
    println!("| {:<36} | redis 8 | three nodes | three nodes : redis |", "");
    println!("|{:-<38}|--------:|------------:|:--------------------|", "");
    for pattern in chosen {
        let sharded = if pattern.is_sharded { "yes" } else { "no" };
        prepare(cluster.nodes[0].addr(), &[words(&format!("CONFIG SET sharded {sharded}"))])?;
        let mut rounds = Vec::new();
        for round in 0..options.rounds {
            let requests = (pattern.requests)(round);
            let (right, redis_ms) = measure(redis.resp_addr(), &requests, || contender::cpu_ns(redis.pid()))?;
            // The nodes take turns, as it matters whether the client's node serves the busiest keys.
            let addr = cluster.nodes[round % cluster.nodes.len()].addr();
            let (replies, shoal_ms) = measure(addr, &requests, || cluster.cpu_ns())?;
            if let Some((right, reply)) = right.iter().zip(&replies).find(|(right, reply)| right != reply) {
                return Err(format!("{}: Redis answers {right}, Shoal {reply}", pattern.name).into());
            }
            rounds.push([redis_ms, shoal_ms, shoal_ms / redis_ms]);
        }
        let column = |at: usize| median(rounds.iter().map(|round| round[at]).collect()).unwrap_or(f64::NAN);
        let (ratio, bound) = (column(2), pattern.bound);
        held &= ratio <= bound;
        let cell = format!("{ratio:.1} <={bound:.0}{}", if ratio > bound { " OVER" } else { "" });
        println!("| {:<36} | {:>7.1} | {:>11.1} | {cell:<19} |", pattern.name, column(0), column(1));
    }
    Ok(held)
}

/// The replies to the measured requests, and the CPU time that they took, in ms.
fn measure(
    addr: SocketAddr,
    requests: &Requests,
    cpu_ns: impl Fn() -> io::Result<u64>,
) -> Result<(Vec<Value>, f64), Failure> {
    let mut client = prepare(addr, &requests.data)?;
    let mut replies = Vec::new();
    let before_ns = cpu_ns()?;
    for requests in &requests.pipelines {
        replies.extend(pipeline(&mut client, requests)?);
    }
    Ok((replies, (cpu_ns()? - before_ns) as f64 / 1e6))
}

/// Connects, removes all keys and sends `requests`, none of which may fail.
fn prepare(addr: SocketAddr, requests: &[Request]) -> Result<Client, Failure> {
    let (mut client, flush) = (Client::connect(addr)?, [words("FLUSHALL SYNC")]);
    for requests in [&flush[..]].into_iter().chain(requests.chunks(200)) {
        let replies = pipeline(&mut client, requests)?;
        if let Some(error) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
            return Err(format!("preparing {addr}: {error}").into());
        }
    }
    Ok(client)
}

/// Sends `requests` at once, and reads their replies.
pub fn pipeline(client: &mut Client, requests: &[Request]) -> io::Result<Vec<Value>> {
    let bytes: Vec<u8> = requests.iter().flat_map(|request| resp::encode(request)).collect();
    client.send_raw(&bytes)?;
    // A client in a crowd at distant nodes may wait for hundreds of round trips.
    let mut next =
        || client.recv_within(Duration::from_secs(60))?.ok_or(io::Error::from(io::ErrorKind::TimedOut));
    requests.iter().map(|_| next()).collect()
}

/// The request whose arguments `line` separates by spaces.
pub fn words(line: &str) -> Request {
    line.split(' ').map(String::from).collect()
}

/// A request for a script that is new in each round, so that nothing learned about it counts.
fn eval(script: &str, round: usize, keys: &[String], args: &[&str]) -> Request {
    let head = ["EVAL".into(), format!("{script} -- {round}"), keys.len().to_string()];
    head.into_iter().chain(keys.iter().cloned()).chain(args.iter().map(ToString::to_string)).collect()
}

/// A producer stores 20,000 jobs and pushes each to a queue, a thousand to a pipeline.
fn enqueue(_round: usize) -> Requests {
    let job = |n| [words(&format!("HSET job:{n} data v")), words(&format!("LPUSH queue {n}"))];
    let pipelines = (0..20).map(|batch| (batch * 1000..(batch + 1) * 1000).flat_map(job).collect()).collect();
    Requests { data: Vec::new(), pipelines }
}

/// The requests of Celery for 2,000 tasks: push, pop from the queues of four priorities, record as taken, acknowledge.
fn work_off(_round: usize) -> Requests {
    let transaction = |one: String, other: String| ["MULTI", &one, &other, "EXEC"].map(words).to_vec();
    let task = |n| {
        [
            vec![words(&format!("LPUSH tasks {n}"))],
            vec![words("BRPOP tasks tasks:3 tasks:6 tasks:9 1")],
            transaction(format!("ZADD taken:index {n} {n}"), format!("HSET taken {n} x")),
            transaction(format!("ZREM taken:index {n}"), format!("HDEL taken {n}")),
        ]
    };
    Requests { data: Vec::new(), pipelines: (0..2000).flat_map(task).collect() }
}

/// A script deletes the 20,000 keys that it is given, and removes each from the index of their tag.
fn flush_tag(round: usize) -> Requests {
    const SCRIPT: &str = "for at = 1, #KEYS do
            redis.call('DEL', KEYS[at])
            redis.call('ZREM', ARGV[1], KEYS[at])
        end
        return #KEYS";
    let keys: Vec<String> = (0..20_000).map(|n| format!("entry:{n}")).collect();
    let entry = |key| [words(&format!("SET {key} v")), words(&format!("ZADD tag 1 {key}"))];
    let data = keys.iter().flat_map(entry).collect();
    Requests { data, pipelines: vec![vec![eval(SCRIPT, round, &keys, &["tag"])]] }
}

/// A script reads a field of each of the 1,500 jobs that a set names, and needs every reply to go on.
fn count_old(round: usize) -> Requests {
    const SCRIPT: &str = "local ids, count = redis.call('SMEMBERS', 'jobs'), 0
        for at = 1, #ids do
            local time = redis.call('HGET', 'job:' .. ids[at], 'time')
            count = count + (tonumber(time) < 100 and 1 or 0)
        end
        return count";
    let job = |n| [words(&format!("HSET job:{n} time {n}")), words(&format!("SADD jobs {n}"))];
    Requests { data: (0..1500).flat_map(job).collect(), pipelines: vec![vec![eval(SCRIPT, round, &[], &[])]] }
}
