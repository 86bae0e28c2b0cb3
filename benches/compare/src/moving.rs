//! Measures the effect of moving partitions on clients: constant load, first without moves, then until the
//! cluster has settled.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::contender::Stolen;
use crate::forwarded::judged;
use crate::load::{self, Keys};
use crate::nodes::{Cluster, PARTITION};
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::writers::{EVERY, Orders, WRITERS, Writer, Written};
use crate::{Failure, Options, contender};

/// A type of move and its permitted effect on clients.
struct Move {
    name: &'static str,
    /// Number of nodes before the move, of keys, and of copies.
    nodes: usize,
    keys: u64,
    copies: usize,
    /// The interval between two requests of a client.
    every: Duration,
    /// Starts the move.
    begin: fn(&mut Cluster, &Options) -> Result<(), Failure>,
    /// The size of a value in bytes.
    value: usize,
    seconds: Option<f64>,
    /// The least rate at which values are copied, in MB/s.
    rate: Option<f64>,
    max_ms: Option<f64>,
}

const JOIN: Move = Move {
    name: "moving: third joins",
    nodes: 2,
    keys: 1_000_000,
    copies: 2,
    every: EVERY,
    begin: add_node,
    value: 100,
    seconds: None,
    rate: None,
    max_ms: None,
};

const MOVES: &[Move] = &[
    Move {
        name: "moving 4096 slots",
        keys: 500_000,
        copies: 1,
        begin: move_slots,
        seconds: Some(5.0),
        max_ms: Some(50.0),
        ..JOIN
    },
    Move { name: "moving: second joins", nodes: 1, copies: 1, ..JOIN },
    Move { name: "moving: second, full", nodes: 1, every: Duration::ZERO, ..JOIN },
    JOIN,
    Move { name: "moving: third, full", every: Duration::ZERO, ..JOIN },
    Move { name: "moving: drain", nodes: 3, begin: drain_node, ..JOIN },
    Move { name: "moving: rebuild", nodes: 3, begin: kill_node, ..JOIN },
    Move { name: "moving: third, 1 KB", value: 1000, rate: Some(50.0), ..JOIN },
    Move { name: "moving: rebuild 1 KB", nodes: 3, begin: kill_node, value: 1000, rate: Some(150.0), ..JOIN },
];

/// For how long after a change of the load no latency counts as calm.
const WARM: Duration = Duration::from_secs(1);

/// Maximum p99 latency during a move, in ms.
const P99_BOUND_MS: f64 = 5.0;

/// Moves a quarter of all slots: an eighth to the second node, after which the plan gives the same number
/// back to the first.
fn move_slots(cluster: &mut Cluster, _: &Options) -> Result<(), Failure> {
    let target = cluster.nodes[1].ask("CLUSTER MYID")?;
    let first = cluster.nodes[0].addr().port();
    let served = cluster.holders()?.into_iter().enumerate().filter(|(_, ports)| ports[0] == first);
    let partitions: Vec<usize> = served.map(|(partition, _)| partition).take(32).collect();
    for range in partitions.chunk_by(|one, next| one + 1 == *next) {
        let (start, end) = (range[0] * PARTITION, (range[0] + range.len()) * PARTITION - 1);
        order(cluster, &format!("CLUSTER MOVE {start}-{end} {target}"))?;
    }
    Ok(())
}

/// Adds a node, which receives its share of the partitions.
fn add_node(cluster: &mut Cluster, options: &Options) -> Result<(), Failure> {
    let all = contender::all_cores();
    cluster.add(&all, &[], options)
}

/// Has the last node give all its partitions to the others.
fn drain_node(cluster: &mut Cluster, _: &Options) -> Result<(), Failure> {
    let id = cluster.nodes[2].ask("CLUSTER MYID")?;
    cluster.idle = 1;
    order(cluster, &format!("CLUSTER DRAIN {id}"))
}

/// Kills the last node, whose copies the others make anew. The longest latency is that of the failover.
fn kill_node(cluster: &mut Cluster, _: &Options) -> Result<(), Failure> {
    cluster.idle = 1;
    cluster.nodes[2].signal("KILL")?;
    Ok(cluster.nodes[2].wait()?)
}

/// Runs an administrator's command.
fn order(cluster: &Cluster, line: &str) -> Result<(), Failure> {
    let answer = cluster.nodes[0].ask(line)?;
    if answer == "+OK" { Ok(()) } else { Err(answer.into()) }
}

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let moves: Vec<&Move> = MOVES.iter().filter(|row| options.names(row.name)).collect();
    if moves.is_empty() {
        return Ok(true);
    }
    println!(
        "\nMoving keys of 100 B or 1 KB between nodes under 4,000 calls/s or full load, half of them writes."
    );
    let awake = contender::stay_awake();
    println!(
        "The processors {}.",
        if awake.is_some() { "are kept awake" } else { "may sleep; as root they would not" }
    );
    println!(
        "A host that steals 1 % of the processor time, before or meanwhile, sets the 99th percentile.\n"
    );
    println!(
        "| {:<20} | keys moved | seconds        | p99 calm, ms | afterwards | p99 meanwhile   | MB/s          | max, ms          | errors | stolen, % |",
        ""
    );
    println!(
        "|{:-<22}|-----------:|:---------------|-------------:|-----------:|:----------------|:--------------|:-----------------|-------:|----------:|",
        ""
    );
    let mut held = true;
    for row in moves {
        held &= measure(row, options)?;
    }
    println!("\nvalkey 8.0.1, 4096 slots, 125 k keys: 13-17 s, p99 0.27 -> 1.2 ms, max 28-114 ms");
    Ok(held)
}

fn measure(row: &Move, options: &Options) -> Result<bool, Failure> {
    contender::pin(None);
    let all = contender::all_cores();
    let keys = if options.quick { row.keys / 4 } else { row.keys };
    let mut cluster = Cluster::start(row.nodes, row.copies, &all, options)?;
    // The wait for a killed node would count as time for copying.
    cluster.nodes[0].ask("CONFIG SET cluster-rebuild-delay 0")?;
    let fill = Workload { op: Op::Set, value: row.value, pipeline: 16, ..RESP };
    load::run(cluster.nodes[0].addr(), &fill, CONNECTIONS, 0, Keys::Each { from: 0, to: keys })?;
    // The third node is the one that is drained or killed.
    let addrs: Vec<_> = cluster.nodes.iter().take(2).map(|node| node.addr()).collect();
    let start = |at: usize| {
        let mut addrs = addrs.clone();
        addrs.rotate_left(at % row.nodes.min(2));
        let keys = (at as u64..keys).step_by(WRITERS).collect();
        Writer::start(Orders { addrs, keys, value: row.value, write_one_in: 2, every: row.every })
    };
    let writers: Vec<Writer> = (0..WRITERS).map(start).collect();
    let stolen = Stolen::from_now();
    let warm = Instant::now() + WARM;
    let rest = Duration::from_secs(if options.quick { 3 } else { 6 });
    std::thread::sleep(rest);
    let (before, stolen_calm) = (cluster.holders()?, stolen.percent());
    let stolen = Stolen::from_now();
    let begun = Instant::now();
    (row.begin)(&mut cluster, options)?;
    let ended = cluster.settle()?;
    let (after, stolen_meanwhile) = (cluster.holders()?, stolen.percent());
    let come =
        |(before, after): (&Vec<u16>, &Vec<u16>)| after.iter().filter(|port| !before.contains(port)).count();
    let come: usize = before.iter().zip(&after).map(come).sum();
    let moved = keys * come as u64 / before.len() as u64 / 1000;
    let settled = Instant::now();
    std::thread::sleep(rest);
    let written = writers.into_iter().map(Writer::stop).collect::<Result<Vec<Written>, Failure>>()?;
    let (calm, meanwhile) = (times(&written, warm, begun), times(&written, begun, ended));
    let afterwards = times(&written, settled + WARM, Instant::now());
    let lost = written.iter().map(|written| written.lost(addrs[0])).sum::<Result<usize, Failure>>()?;
    let errors = lost + written.iter().map(|written| written.failed.len()).sum::<usize>();
    let p99 = |times: &Histogram<u64>| times.value_at_quantile(0.99) as f64 / 1e6;
    let rate = (moved * row.value as u64) as f64 / 1e3 / (ended - begun).as_secs_f64();
    // A quick run is mostly the time that the cluster takes to notice the change.
    let least = row.rate.filter(|_| !options.quick);
    let is_fast = least.is_none_or(|least| rate >= least);
    let bound =
        least.map_or_else(String::new, |least| format!(" >={least}{}", if is_fast { "" } else { " UNDER" }));
    let cells = [
        judged((ended - begun).as_secs_f64(), row.seconds, ""),
        judged(p99(&meanwhile), Some(P99_BOUND_MS), ""),
        (format!("{rate:.0}{bound}"), is_fast),
        judged(meanwhile.max() as f64 / 1e6, row.max_ms, ""),
    ];
    println!(
        "| {:<20} | {:>10} | {:<14} | {:>12.2} | {:>10.2} | {:<15} | {:<13} | {:<16} | {errors:>6} | {:>9} |",
        row.name,
        format!("{moved} k"),
        cells[0].0,
        p99(&calm),
        p99(&afterwards),
        cells[1].0,
        cells[2].0,
        format!("{} ({:.2} calm)", cells[3].0, calm.max() as f64 / 1e6),
        format!("{stolen_calm:.1}, {stolen_meanwhile:.1}"),
    );
    Ok(errors == 0 && cells.iter().all(|(_, is_below)| *is_below))
}

/// The latencies, in nanoseconds, of requests answered between two points in time.
fn times(written: &[Written], from: Instant, to: Instant) -> Histogram<u64> {
    let mut times = load::histogram();
    let within =
        written.iter().flat_map(|written| &written.answered).filter(|(at, _)| (from..to).contains(at));
    within.for_each(|(_, took)| times.saturating_record(took.as_nanos() as u64));
    times
}
