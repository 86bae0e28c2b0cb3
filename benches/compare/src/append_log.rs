//! Measures what the append-only log costs, beside Redis 8. The files are in the directory for temporary files (`TMPDIR`).

use std::time::Instant;

use shoal_testkit::Server;

use crate::contender::cpu_ns;
use crate::cost::median;
use crate::load::{Keys, Load};
use crate::workload::{Op, RESP, Workload};
use crate::{Failure, Options};

const CLIENTS: usize = 50;

/// The name of each row, its `appendfsync`, its pipeline, and its requests per round.
const ROWS: &[(&str, &str, usize, u64)] =
    &[("SET x16, everysec", "everysec", 16, 2_000_000), ("SET, always", "always", 1, 50_000)];

/// Measures and prints the results; returns whether Shoal is within its bounds.
pub fn report(options: &Options) -> Result<bool, Failure> {
    println!(
        "\nSETs of {CLIENTS} clients with appendonly. Shoal's bounds: Redis's CPU time with everysec, its rate with always.\n"
    );
    println!("| workload          | redis 8 CPU ns | shoal CPU ns | redis 8 per s | shoal per s |");
    println!("|-------------------|---------------:|-------------:|--------------:|------------:|");
    let mut held = true;
    for &(name, policy, pipeline, requests) in ROWS.iter().filter(|(name, ..)| options.names(name)) {
        // Redis rewrites in a child process, whose time would not count.
        let args = ["--appendonly", "yes", "--appendfsync", policy, "--auto-aof-rewrite-percentage", "0"];
        let (workload, requests) =
            (Workload { op: Op::Set, pipeline, ..RESP }, if options.quick { requests / 5 } else { requests });
        let redis =
            measure(Server::like_redis("redis-server-8", &args)?, &workload, requests, options.rounds)?;
        let own = measure(Server::shoal(&options.shoal, &args)?, &workload, requests, options.rounds)?;
        println!(
            "| {name:<17} | {:>14.0} | {:>12.0} | {:>13.0} | {:>11.0} |",
            redis.0, own.0, redis.1, own.1
        );
        held &= if policy == "always" { own.1 >= redis.1 } else { own.0 <= redis.0 };
    }
    Ok(held)
}

/// The medians of the CPU time per request, in ns, and of the requests per second.
fn measure(server: Server, workload: &Workload, requests: u64, rounds: usize) -> Result<(f64, f64), Failure> {
    while server.connect().line("PING")?.is_error() {}
    let (mut load, mut times, mut rates) =
        (Load::connect(server.resp_addr(), CLIENTS)?, Vec::new(), Vec::new());
    load.run(workload, requests / 2, Keys::Drawn(0))?;
    for round in 1..=rounds as u64 {
        let (before_ns, began) = (cpu_ns(server.pid())?, Instant::now());
        let done = load.run(workload, requests, Keys::Drawn(round))?.requests as f64;
        rates.push(done / began.elapsed().as_secs_f64());
        times.push((cpu_ns(server.pid())? - before_ns) as f64 / done);
    }
    Ok(median(times).zip(median(rates)).ok_or("no round was measured")?)
}
