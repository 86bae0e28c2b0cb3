//! Measures the effect of growth from 10^5 to 10^7 keys: CPU time per request and the longest latencies.

use crate::contender::{self, Contender, Kind, SERVER_CORE};
use crate::load::{self, Keys};
use crate::workload::{Op, Protocol, RESP, Workload};
use crate::{Failure, Options};

/// Number of keys after each phase.
const STRETCHES: &[u64] = &[100_000, 300_000, 1_000_000, 3_000_000, 10_000_000, 20_000_000, 50_000_000];

/// Number of reads after each phase, unless it had more writes: both meet as many stalls of the machine.
const READS: u64 = 300_000;

/// Measures and prints the results. Each phase writes new keys in batches of 16 over 10 connections.
pub fn report(options: &Options) -> Result<(), Failure> {
    let last = options.keys.unwrap_or(if options.quick { 300_000 } else { 10_000_000 });
    println!("\nGrowing: us of processor time per request, and time for a batch of 16 SETs while growing.");
    println!("The slowest SET is that of the server's own log, if one took half a millisecond.\n");
    println!(
        "| server     |     keys | SET us | GET us | median ms | 99.9 % ms | longest ms | slowest SET ms | longest GETs ms |"
    );
    println!(
        "|------------|---------:|-------:|-------:|----------:|----------:|-----------:|---------------:|----------------:|"
    );
    for kind in [Kind::Redis, Kind::Valkey, Kind::Memcached(1), Kind::Shoal(1)] {
        if matches!(kind, Kind::Shoal(_)) && !options.shoal.exists() || !options.names(&kind.name()) {
            continue;
        }
        let memcached = matches!(kind, Kind::Memcached(_));
        let protocol = if memcached { Protocol::Memcached } else { Protocol::Resp };
        let write = Workload { protocol, op: Op::Set, pipeline: 16, ..RESP };
        let contender = Contender::start(kind, &SERVER_CORE.to_string(), &write, options)?;
        contender::pin(contender::load_core());
        let addr = contender.addr(protocol);
        let mut from = 0;
        for &to in STRETCHES.iter().filter(|&&to| to <= last) {
            if !memcached {
                contender.log_slower_than_us(500)?;
            }
            let before = contender.cpu_ns()?;
            let written = load::run(addr, &write, 10, 0, Keys::Each { from, to })?;
            let between = contender.cpu_ns()?;
            let slowest = if memcached { None } else { contender.slowest_us()? };
            let read = Workload { op: Op::Get, keys: to, ..write };
            let reads = load::run(addr, &read, 10, READS.max(to - from), Keys::Drawn(to))?;
            let after = contender.cpu_ns()?;
            let us = |ns: u64, requests: u64| ns as f64 / requests as f64 / 1000.0;
            let ms = |ns: u64| ns as f64 / 1e6;
            println!(
                "| {:<10} | {to:>8} | {:>6.2} | {:>6.2} | {:>9.3} | {:>9.3} | {:>10.3} | {:>14} | {:>15.3} |",
                kind.name(),
                us(between - before, written.requests),
                us(after - between, reads.requests),
                ms(written.latency.value_at_quantile(0.5)),
                ms(written.latency.value_at_quantile(0.999)),
                ms(written.latency.max()),
                slowest.map_or("-".into(), |us| format!("{:.3}", us as f64 / 1000.0)),
                ms(reads.latency.max()),
            );
            from = to;
        }
    }
    Ok(())
}
