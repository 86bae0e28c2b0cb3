//! The targets for a cluster: the CPU time of all its nodes, against that of Valkey and its replica.
//!
//! A node forwards the requests for the keys of the others. Valkey answers without waiting for its replica; Shoal waits. The
//! processes and the load share all cores, so the latencies are those of a busy machine.

use std::io;
use std::net::SocketAddr;

use crate::contender;
use crate::cost::{Meter, fill, in_turns, median};
use crate::load::Load;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::valkey::Valkeys;
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::{Failure, Options};

const GET: Workload = Workload { value: 1024, ..RESP };
const SET: Workload = Workload { op: Op::Set, ..GET };
/// The keys have no hash tag, so they mostly lie on different nodes.
pub const TWO_KEYS: Op =
    Op::Script { source: "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])", keys: 2 };

/// Whether all clients connect to the first node, or to each in turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clients {
    OnOne,
    OnAll,
}

const fn row(name: &'static str, bound: f64, workload: Workload) -> Workload {
    Workload { name, rival_bound: Some(bound), ..workload }
}

/// Each with the numbers of nodes and of copies.
const ROWS: [((usize, usize), Clients, Workload); 14] = [
    ((3, 2), Clients::OnOne, row("three nodes, SET of 1 KB", 1.3, SET)),
    ((3, 2), Clients::OnOne, row("three nodes, GET", 1.3, GET)),
    ((3, 2), Clients::OnOne, row("three nodes, SET x16", 1.1, Workload { pipeline: 16, ..SET })),
    ((3, 2), Clients::OnOne, row("three nodes, GET x16", 1.1, Workload { pipeline: 16, ..GET })),
    ((3, 2), Clients::OnOne, row("three nodes, MGET of 20", 1.8, Workload { op: Op::GetMany(20), ..RESP })),
    ((3, 2), Clients::OnOne, row("three nodes, script on two keys", 3.5, Workload { op: TWO_KEYS, ..RESP })),
    (
        (3, 2),
        Clients::OnOne,
        row("three nodes, MULTI of ten SETs", 4.0, Workload { op: Op::MultiTen, ..RESP }),
    ),
    ((3, 2), Clients::OnOne, row("three nodes, WATCH of one key", 3.0, Workload { op: Op::Watched, ..RESP })),
    ((3, 2), Clients::OnAll, row("clients on three nodes, SET of 1 KB", 1.6, SET)),
    ((3, 2), Clients::OnAll, row("clients on three nodes, GET", 1.6, GET)),
    ((3, 3), Clients::OnOne, row("three copies, GET", 1.0, GET)),
    ((3, 3), Clients::OnOne, row("three copies, GET x16", 0.75, Workload { pipeline: 16, ..GET })),
    ((12, 2), Clients::OnAll, row("clients on twelve nodes, SET of 1 KB", 4.0, SET)),
    ((12, 2), Clients::OnAll, row("clients on twelve nodes, GET", 4.0, GET)),
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let chosen: Vec<_> = ROWS.iter().filter(|(.., workload)| options.names(workload.name)).collect();
    let mut rows = Vec::new();
    for group in chosen.chunk_by(|one, next| one.0 == next.0) {
        contender::pin(None);
        let (nodes, copies) = group[0].0;
        let (valkey, cluster) =
            (Valkeys::pairs(1)?, Cluster::start(nodes, copies, &contender::all_cores(), options)?);
        for (_, clients, workload) in group {
            let asked = if *clients == Clients::OnAll { cluster.nodes.len() } else { 1 };
            rows.push(beside_pair(workload, asked, &valkey, &cluster, options)?);
        }
    }
    Ok(rows)
}

/// Fills the servers at `addrs` for `workload` through the first one, and connects to all.
pub fn filled(addrs: &[SocketAddr], workload: &Workload) -> Result<Load, Failure> {
    fill(addrs[0], workload)?;
    Ok(Load::spread(addrs, CONNECTIONS)?)
}

/// A load on the first `asked` nodes of a cluster, which has only the keys of `workload`.
pub fn meter<'c>(cluster: &'c Cluster, asked: usize, workload: &Workload) -> Result<Meter<'c>, Failure> {
    cluster.nodes[0].ask("FLUSHALL SYNC")?;
    let addrs = Vec::from_iter(cluster.nodes[..asked].iter().map(|node| node.addr_for(workload.protocol)));
    Ok(Meter { load: filled(&addrs, workload)?, keys: None, cpu_ns: Box::new(|| cluster.cpu_ns()) })
}

/// Compares the first `asked` nodes of a cluster with one Valkey and its replica.
pub fn beside_pair(
    workload: &Workload,
    asked: usize,
    pair: &Valkeys,
    cluster: &Cluster,
    options: &Options,
) -> Result<Row, Failure> {
    pair.flush()?;
    let meters = [pair.meter(filled(&pair.addrs(), workload)?), meter(cluster, asked, workload)?];
    measure("Valkey and replica", meters, workload, options)
}

/// Compares the second of `meters`, which is Shoal's, with that of a `rival`.
pub fn measure(
    rival: &str,
    mut meters: [Meter; 2],
    workload: &Workload,
    options: &Options,
) -> Result<Row, Failure> {
    // Round 0 warms up the caches and is not counted.
    in_turns(&mut meters, workload, 0, options)?;
    meters.iter_mut().for_each(|meter| meter.load.reset());
    let rounds = (1..=options.rounds as u64).map(|round| in_turns(&mut meters, workload, round, options));
    let rounds = rounds.collect::<io::Result<Vec<_>>>()?;
    let middle = |of: &dyn Fn(&Vec<f64>) -> f64| median(rounds.iter().map(of).collect()).unwrap_or(f64::NAN);
    let [theirs, ours] = [0, 1].map(|at| {
        let [median, p99] =
            [0.5, 0.99].map(|rank| meters[at].load.latency.value_at_quantile(rank) as f64 / 1e6);
        let (us, rate) = (middle(&|us| us[at]), meters[at].load.rate());
        format!("{us:.2} us ({rate:.0}/s; latency: median {median:.2} ms, p99 {p99:.2} ms)")
    });
    Ok(Row {
        name: format!("{} : {rival}", workload.name),
        figure: middle(&|us| us[1] / us[0]),
        bound: workload.rival_bound,
        detail: format!("rival {theirs}, shoal {ours}"),
    })
}
