//! Measures full caches under the loads of `mix.rs`: hundreds of connections without pipelines, which write what they miss.
//!
//! Shoal meets Redis and Valkey with RESP, and memcached with its text protocol. All have the same memory limit, but
//! count different things against it. So items are given per GB of resident memory.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use crate::contender::{self, Contender, Kind};
use crate::cost::median;
use crate::forwarded::judged;
use crate::load::Load;
use crate::load::through::Tally;
use crate::mix::{MIXES, Mix};
use crate::workload::{Protocol, RESP, Workload};
use crate::{Failure, Options};

/// For three servers, these stay within the usual limit of 1,024 open files.
const CONNECTIONS: usize = 300;
/// The operations of a connection in one turn. While a cache is filled, they are one pipeline.
const TURN_OPERATIONS: usize = 16;
const TURNS_PER_ROUND: u64 = 6;
/// A quick run has smaller caches, whose figures the servers' own memory distorts.
const QUICK_DIVISOR: u64 = 8;
/// Shoal's CPU time per request, relative to the best peer's.
const BOUND: f64 = 1.0;

/// Measures and prints the results; returns whether Shoal has met its bound, and taken all writes.
pub(crate) fn report(options: &Options) -> Result<bool, Failure> {
    println!("\nProduction loads: full caches, {CONNECTIONS} connections, no pipelines\n");
    println!(
        "| load       | protocol  | server          | policy           | us per request |  hits | items per GB | evicted | refused | p99, ms | : best peer      |"
    );
    println!(
        "|------------|-----------|-----------------|------------------|---------------:|------:|-------------:|--------:|--------:|--------:|:-----------------|"
    );
    let shoal = (Kind::Shoal(options.workers), Some("allkeys-adaptive"));
    let threads = if options.workers == 0 { contender::cores() } else { options.workers };
    let with_resp = [(Kind::Redis, Some("allkeys-lru")), (Kind::Valkey, Some("allkeys-lfu")), shoal];
    let with_text = [(Kind::Memcached(threads), None), shoal];
    let mut held = true;
    for mix in MIXES.into_iter().filter(|mix| options.names(mix.name)) {
        let mix = if options.quick { mix.shrunk(QUICK_DIVISOR) } else { mix };
        held &= compare(mix, Protocol::Resp, &with_resp, options)?;
        held &= compare(mix, Protocol::Memcached, &with_text, options)?;
    }
    contender::pin(None);
    Ok(held)
}

/// A server, its clients, and what has been measured of them.
struct Cache {
    server: Contender,
    policy: Option<&'static str>,
    load: Load,
    /// The resident memory of the empty server.
    empty_bytes: u64,
    /// The evictions while it was filled.
    early_evictions: u64,
    tally: Rc<RefCell<Tally>>,
    /// The CPU time per request in each round.
    us: Vec<f64>,
}

/// Compares the last of the `servers`, each with its eviction policy, with the best of the others.
fn compare(
    mix: Mix,
    protocol: Protocol,
    servers: &[(Kind, Option<&'static str>)],
    options: &Options,
) -> Result<bool, Failure> {
    let workload = Workload { name: mix.name, protocol, memory_mb: Some(mix.memory_mb), ..RESP };
    let mut caches = Vec::new();
    for (kind, policy) in servers {
        caches.push(Cache::start(*kind, *policy, &workload, options)?);
    }
    contender::pin(options.load_core());
    fill(&mut caches, mix, workload)?;
    for round in 0..options.rounds as u64 {
        measure(&mut caches, mix, workload, round)?;
    }

    let (shoal, peers) = caches.split_last().expect("there are servers");
    let ratio_to =
        |peer: &Cache| median(shoal.us.iter().zip(&peer.us).map(|(own, other)| own / other).collect());
    let ratio = peers.iter().filter_map(ratio_to).reduce(f64::max).ok_or("nothing was measured")?;
    let (verdict, is_within) = judged(ratio, Some(BOUND), "");
    for peer in peers {
        peer.print(&workload, "")?;
    }
    shoal.print(&workload, &verdict)?;
    Ok(is_within && shoal.tally.borrow().refused == 0)
}

/// Fills the caches in turns, so that their items are equally old.
fn fill(caches: &mut [Cache], mix: Mix, workload: Workload) -> io::Result<()> {
    let pipelined = Workload { pipeline: TURN_OPERATIONS, ..workload };
    let ignored = Rc::default();
    for turn in 0..mix.filling.div_ceil((CONNECTIONS * TURN_OPERATIONS) as u64) {
        for cache in caches.iter_mut() {
            // The measured turns must have other seeds, or they would find all their keys.
            cache.load.read_through(mix, pipelined, 1, !turn, &ignored)?;
        }
    }
    for cache in caches {
        cache.early_evictions = cache.server.evictions()?;
    }
    Ok(())
}

/// Runs one round. The time between a server's turns counts too, as it may expire and evict in the background.
fn measure(caches: &mut [Cache], mix: Mix, workload: Workload, round: u64) -> io::Result<()> {
    let before = caches.iter().map(Cache::totals).collect::<io::Result<Vec<_>>>()?;
    for seed in round * TURNS_PER_ROUND..(round + 1) * TURNS_PER_ROUND {
        for cache in caches.iter_mut() {
            cache.load.read_through(mix, workload, TURN_OPERATIONS as u64, seed, &cache.tally)?;
        }
    }
    for (cache, (earlier_ns, earlier_requests)) in caches.iter_mut().zip(before) {
        let (cpu_ns, requests) = cache.totals()?;
        cache.us.push((cpu_ns - earlier_ns) as f64 / (requests - earlier_requests) as f64 / 1000.0);
    }
    Ok(())
}

impl Cache {
    fn start(
        kind: Kind,
        policy: Option<&'static str>,
        workload: &Workload,
        options: &Options,
    ) -> Result<Cache, Failure> {
        let server = Contender::start(kind, &options.server_cores(), workload, options)?;
        if let Some(policy) = policy {
            server.set("maxmemory-policy", policy)?;
        }
        let empty_bytes = server.resident()?;
        let load = Load::connect(server.addr(workload.protocol), CONNECTIONS)?;
        Ok(Cache {
            server,
            policy,
            load,
            empty_bytes,
            early_evictions: 0,
            tally: Rc::default(),
            us: Vec::new(),
        })
    }

    /// The server's CPU time in nanoseconds, and the measured requests.
    fn totals(&self) -> io::Result<(u64, u64)> {
        Ok((self.server.cpu_ns()?, self.tally.borrow().requests))
    }

    fn print(&self, workload: &Workload, verdict: &str) -> io::Result<()> {
        let tally = self.tally.borrow();
        let gigabytes = self.server.resident()?.saturating_sub(self.empty_bytes) as f64 / f64::from(1 << 30);
        println!(
            "| {:<10} | {:<9} | {:<15} | {:<16} | {:>14.2} | {:>4.1}% | {:>12.0} | {:>7} | {:>7} | {:>7.1} | {verdict:<16} |",
            workload.name,
            if workload.protocol == Protocol::Resp { "RESP" } else { "memcached" },
            self.server.kind.name(),
            self.policy.unwrap_or("segmented"),
            median(self.us.clone()).unwrap_or(f64::NAN),
            100.0 * (tally.reads - tally.misses) as f64 / tally.reads as f64,
            self.server.items()? as f64 / gigabytes,
            self.server.evictions()? - self.early_evictions,
            tally.refused,
            tally.latency.value_at_quantile(0.99) as f64 / 1e6,
        );
        Ok(())
    }
}
