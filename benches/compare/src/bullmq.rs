//! The CPU time that real BullMQ, with its default prefix, takes of three nodes and of one Redis.

use std::io;
use std::net::SocketAddr;
use std::process::Command;

use crate::contender::{self, Contender, Kind};
use crate::cost::median;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::workload::RESP;
use crate::{Failure, Options};

const NAME: &str = "three nodes, BullMQ : Redis";
const BOUND: f64 = 4.0;
/// It lies beside the packages that `tests/clients/run --install` installs.
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clients/node/load/bullmq.mjs");

/// Measures the row, if it is selected.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    if !options.names(NAME) {
        return Ok(Vec::new());
    }
    contender::pin(None);
    let cores = contender::all_cores();
    let redis = Contender::start(Kind::Redis, &cores, &RESP, options)?;
    let cluster = Cluster::start(3, 2, &cores, options)?;
    let (jobs, mut rounds) = (if options.quick { 300 } else { 1000 }, Vec::new());
    for _ in 0..=options.rounds {
        let theirs = us_per_job(redis.addr(RESP.protocol), jobs, || redis.cpu_ns())?;
        rounds.push((theirs, us_per_job(cluster.nodes[0].addr(), jobs, || cluster.cpu_ns())?));
    }
    // Round 0 loads the scripts and is not counted.
    let middle =
        |of: fn(&(f64, f64)) -> f64| median(rounds[1..].iter().map(of).collect()).unwrap_or(f64::NAN);
    Ok(vec![Row {
        name: NAME.into(),
        figure: middle(|(theirs, ours)| ours / theirs),
        bound: Some(BOUND),
        detail: format!("per job: redis {:.0} us, shoal {:.0} us", middle(|us| us.0), middle(|us| us.1)),
    }])
}

fn us_per_job(addr: SocketAddr, jobs: u32, cpu_ns: impl Fn() -> io::Result<u64>) -> Result<f64, Failure> {
    let before = cpu_ns()?;
    let mut command = Command::new("timeout");
    command.args(["300", "node", SCRIPT, &addr.port().to_string(), &jobs.to_string()]);
    let status = command.status().map_err(|error| format!("cannot run BullMQ: {error}"))?;
    if !status.success() {
        return Err(format!(
            "BullMQ ended with {status}; it needs Node.js and `tests/clients/run --install`"
        )
        .into());
    }
    Ok((cpu_ns()? - before) as f64 / 1000.0 / f64::from(jobs))
}
