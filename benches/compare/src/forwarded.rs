//! Measures the cost of forwarding and of replication: CPU time of all nodes together, and latency.

use std::net::SocketAddr;

use crate::contender::{Contender, Kind, SERVER_CORE};
use crate::cost::{Meter, in_turns, median};
use crate::load::{self, Keys, Load};
use crate::nodes::Cluster;
use crate::workload::{CONNECTIONS, KEYS, Op, RESP, Workload};
use crate::{Failure, Options, contender};

/// Maximum cost of a forwarded or replicated request, relative to a local one without replication.
const ROWS: &[(&str, Workload, Option<f64>)] = &[
    ("forwarded GET", RESP, Some(2.2)),
    ("forwarded SET", Workload { op: Op::Set, ..RESP }, Some(2.2)),
    ("forwarded GET x16", Workload { pipeline: 16, ..RESP }, Some(2.5)),
    ("forwarded SET x16", Workload { pipeline: 16, op: Op::Set, ..RESP }, Some(2.5)),
    ("replicated SET", Workload { op: Op::Set, ..RESP }, Some(2.5)),
    ("replicated SET x16", Workload { pipeline: 16, op: Op::Set, ..RESP }, None),
];

/// The row for latency.
const LATENCY: &str = "replicated SET, time";

/// A node of a cluster, with the keys it serves.
#[derive(Clone, Copy)]
struct Target<'c> {
    cluster: &'c Cluster,
    keys: &'static [u64],
}

impl<'c> Target<'c> {
    /// The keys served by node `at`; requests are always sent to the first node.
    fn new(cluster: &'c Cluster, at: usize) -> Result<Target<'c>, Failure> {
        let keys = cluster.keys_by_node(KEYS)?.swap_remove(at);
        Ok(Target { cluster, keys: keys.leak() })
    }

    fn addr(&self) -> SocketAddr {
        self.cluster.nodes[0].addr()
    }

    fn meter(&self) -> Result<Meter<'c>, Failure> {
        let (cluster, load) = (self.cluster, Load::connect(self.addr(), CONNECTIONS)?);
        Ok(Meter { load, keys: Some(self.keys), cpu_ns: Box::new(|| cluster.cpu_ns()) })
    }
}

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let rows: Vec<_> = ROWS.iter().filter(|(name, ..)| options.names(name)).collect();
    if rows.is_empty() && !options.names(LATENCY) {
        return Ok(true);
    }
    let cores = SERVER_CORE.to_string();
    contender::pin(contender::load_core());
    let single = Cluster::start(2, 1, &cores, options)?;
    let copied = Cluster::start(2, 2, &cores, options)?;
    for cluster in [&single, &copied] {
        let fill = Workload { op: Op::Set, pipeline: 16, ..RESP };
        load::run(cluster.nodes[0].addr(), &fill, CONNECTIONS, 0, Keys::Each { from: 0, to: KEYS })?;
    }
    let local = Target::new(&single, 0)?;
    let (remote, replicated) = (Target::new(&single, 1)?, Target::new(&copied, 0)?);

    let mut held = true;
    println!(
        "\nServer processor time per request, two nodes on one core together, us (medians of {} rounds)\n",
        options.rounds
    );
    println!("| {:<22} |  here | there or copied | ratio         |", "");
    println!("|{:-<24}|------:|----------------:|:--------------|", "");
    for (name, workload, bound) in rows {
        let other = if name.starts_with("forwarded") { &remote } else { &replicated };
        let mut meters = [local.meter()?, other.meter()?];
        let mut figures = Vec::new();
        // Round 0 warms up the caches and is not counted.
        for round in 0..=options.rounds as u64 {
            let costs = in_turns(&mut meters, workload, round, options)?;
            if round > 0 {
                figures.push((costs[0], costs[1]));
            }
        }
        let middle =
            |of: fn(&(f64, f64)) -> f64| median(figures.iter().map(of).collect()).unwrap_or(f64::NAN);
        let (cell, is_below) = judged(middle(|(here, other)| other / here), *bound, "");
        held &= is_below;
        println!(
            "| {name:<22} | {:>5.2} | {:>15.2} | {cell:<13} |",
            middle(|pair| pair.0),
            middle(|pair| pair.1)
        );
    }
    drop((single, copied));
    if options.names(LATENCY) {
        held &= latency(options)?;
    }
    Ok(held)
}

/// Measures the latency that a replica adds to a single request. It should be one round trip to another
/// process, as measured with a minimal server that asks another one before it replies. This is longer than a
/// client's PING, because both processes must be woken up on cores that others use too.
fn latency(options: &Options) -> Result<bool, Failure> {
    contender::pin(None);
    let all = contender::all_cores();
    let set = Workload { op: Op::Set, ..RESP };
    let floor = Contender::start(Kind::Floor(1), &all, &set, options)?;
    let relay = Contender::start(Kind::Relay(floor.addr(RESP.protocol).port()), &all, &set, options)?;
    let (single, copied) = (Cluster::start(2, 1, &all, options)?, Cluster::start(2, 2, &all, options)?);
    let (alone, replicated) = (Target::new(&single, 0)?, Target::new(&copied, 0)?);
    let requests = if options.quick { 5_000 } else { 20_000 };
    let mut figures = Vec::new();
    for round in 0..=options.rounds {
        let figure = [
            p50(floor.addr(RESP.protocol), &set, requests, alone.keys)?,
            p50(relay.addr(RESP.protocol), &set, requests, alone.keys)?,
            p50(alone.addr(), &set, requests, alone.keys)?,
            p50(replicated.addr(), &set, requests, replicated.keys)?,
        ];
        if round > 0 {
            figures.push(figure);
        }
    }
    let middle = |of: fn(&[f64; 4]) -> f64| median(figures.iter().map(of).collect()).unwrap_or(f64::NAN);
    let ratio = middle(|[floor, relay, alone, copied]| (copied - alone) / (relay - floor));
    let (cell, is_below) = judged(ratio, Some(1.25), "");
    println!("\nTime of one request of a single connection, us (p50)\n");
    println!(
        "| {:<22} | floor | floor asking another | SET here alone | SET with a copy | added         |",
        ""
    );
    println!(
        "|{:-<24}|------:|---------------------:|---------------:|----------------:|:--------------|",
        ""
    );
    println!(
        "| {LATENCY:<22} | {:>5.1} | {:>20.1} | {:>14.1} | {:>15.1} | {cell:<13} |",
        middle(|figure| figure[0]),
        middle(|figure| figure[1]),
        middle(|figure| figure[2]),
        middle(|figure| figure[3]),
    );
    Ok(is_below)
}

/// The median latency in microseconds of requests on a single connection.
fn p50(addr: SocketAddr, workload: &Workload, requests: u64, keys: &'static [u64]) -> Result<f64, Failure> {
    let outcome = load::run(addr, workload, 1, requests, Keys::Among(keys, 1))?;
    Ok(outcome.latency.value_at_quantile(0.5) as f64 / 1000.0)
}

/// Formats a value with its bound; also returns whether it meets the bound.
pub fn judged(figure: f64, bound: Option<f64>, unit: &str) -> (String, bool) {
    let Some(bound) = bound else { return (format!("{figure:.2}{unit}"), true) };
    let is_below = figure <= bound;
    (format!("{figure:.2}{unit} <={bound:.2}{}", if is_below { "" } else { " OVER" }), is_below)
}
