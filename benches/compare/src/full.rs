//! Measures a full cache: the hit rate with equal memory, and the cost of a request while each new value
//! evicts an old one.
//!
//! Clients read through the cache and write values that they do not find. Keys follow a Zipf distribution,
//! which is typical of real requests: the n-th most popular key is requested 1/n^0.9 times as often as the
//! first.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use fastrand::Rng;

use crate::contender::{self, Contender, Kind, SERVER_CORE};
use crate::workload::{Op, Protocol, RESP, Reply, Workload};
use crate::{Failure, Options};

/// Memory limit of each server.
const MEMORY_MB: u64 = 64;
/// Number of distinct keys: several times as many as fit.
const KEYS: u64 = 2_000_000;
const EXPONENT: f64 = 0.9;
/// Requests sent before the first reply is read.
const BATCH: usize = 64;

/// Measures and prints the results; returns whether the hit rate of Shoal is at least that of the others.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let requests = if options.quick { 3_000_000 } else { 10_000_000 };
    println!(
        "\nA full cache of {MEMORY_MB} MB, read through: {KEYS} keys of 64 bytes, drawn by Zipf's law\n"
    );
    println!("| server     | policy           | found | us per request |");
    println!("|------------|------------------|------:|---------------:|");
    let popularity = Popularity::new(KEYS, EXPONENT);
    let (mut best_rival, mut least_ours) = (0.0f64, 1.0f64);
    for (kind, policy) in [
        (Kind::Redis, "allkeys-lru"),
        (Kind::Redis, "allkeys-lfu"),
        (Kind::Valkey, "allkeys-lru"),
        (Kind::Valkey, "allkeys-lfu"),
        (Kind::Memcached(1), "segmented"),
        (Kind::Shoal(1), "allkeys-lru"),
        (Kind::Shoal(1), "allkeys-lfu"),
        (Kind::Shoal(1), "allkeys-adaptive"),
    ] {
        if !options.names(&kind.name()) || matches!(kind, Kind::Shoal(_)) && !options.shoal.exists() {
            continue;
        }
        let protocol = if matches!(kind, Kind::Memcached(_)) { Protocol::Memcached } else { Protocol::Resp };
        let workload = Workload { protocol, keys: KEYS, memory_mb: Some(MEMORY_MB), ..RESP };
        let contender = Contender::start(kind, &SERVER_CORE.to_string(), &workload, options)?;
        if protocol == Protocol::Resp {
            contender.set("maxmemory-policy", policy)?;
        }
        contender::pin(contender::load_core());
        let mut reader = Reader { stream: TcpStream::connect(contender.addr(protocol))?, workload };
        let mut rng = Rng::with_seed(1);
        // The first half fills the cache.
        reader.run(requests / 2, &popularity, &mut rng)?;
        let before = contender.cpu_ns()?;
        let found = reader.run(requests / 2, &popularity, &mut rng)? as f64 / (requests / 2) as f64;
        let us = (contender.cpu_ns()? - before) as f64 / (requests / 2) as f64 / 1000.0;
        println!("| {:<10} | {policy:<16} | {:>4.1}% | {us:>14.2} |", kind.name(), found * 100.0);
        match kind {
            Kind::Shoal(_) => least_ours = least_ours.min(found),
            _ => best_rival = best_rival.max(found),
        }
    }
    Ok(least_ours >= best_rival)
}

/// The request frequency of each key.
struct Popularity {
    /// The cumulative weights of the keys.
    sums: Vec<f64>,
}

impl Popularity {
    fn new(keys: u64, exponent: f64) -> Popularity {
        let weights = (1..=keys).map(|rank| (rank as f64).powf(-exponent));
        let sums = weights.scan(0.0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        });
        Popularity { sums: sums.collect() }
    }

    fn draw(&self, rng: &mut Rng) -> u64 {
        let point = rng.f64() * self.sums.last().copied().unwrap_or_default();
        self.sums.partition_point(|sum| *sum < point) as u64
    }
}

/// A client that writes the values it does not find.
struct Reader {
    stream: TcpStream,
    workload: Workload,
}

impl Reader {
    /// Reads `requests` keys; returns the number of hits.
    fn run(&mut self, requests: u64, popularity: &Popularity, rng: &mut Rng) -> io::Result<u64> {
        let mut found = 0;
        for _ in 0..requests.div_ceil(BATCH as u64) {
            let keys: Vec<u64> = (0..BATCH).map(|_| popularity.draw(rng)).collect();
            let hits = self.ask(Op::Get, &keys, rng)?;
            found += hits.iter().filter(|hit| **hit).count() as u64;
            let missing = keys.iter().zip(&hits).filter(|(_, hit)| !**hit);
            let missing: Vec<u64> = missing.map(|(key, _)| *key).collect();
            self.ask(Op::Set, &missing, rng)?;
        }
        Ok(found)
    }

    /// Sends a request for each key; returns for each reply whether it is a hit.
    fn ask(&mut self, op: Op, keys: &[u64], rng: &mut Rng) -> io::Result<Vec<bool>> {
        let workload = Workload { op, ..self.workload };
        let mut out = Vec::new();
        keys.iter().for_each(|key| workload.request_for(*key, rng, &mut out));
        self.stream.write_all(&out)?;
        let miss = match workload.protocol {
            Protocol::Resp => &b"$-1\r\n"[..],
            Protocol::Memcached => b"END\r\n",
        };
        let (mut input, mut at, mut replies) = (Vec::new(), 0, Vec::new());
        let mut buffer = [0; 16 * 1024];
        while replies.len() < keys.len() {
            let rest = &input[at..];
            let is_miss = rest.starts_with(miss);
            match workload.protocol.reply(rest) {
                _ if is_miss => at += miss.len(),
                Reply::Whole(len) => at += len,
                Reply::Partial => {
                    let len = self.stream.read(&mut buffer)?;
                    if len == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    input.extend_from_slice(&buffer[..len]);
                    continue;
                }
                Reply::Wrong => return Err(io::Error::other(format!("answered {}", rest.escape_ascii()))),
            }
            replies.push(!is_miss);
        }
        Ok(replies)
    }
}
