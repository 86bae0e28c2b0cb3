//! The targets for a cluster: the CPU time of all its nodes, with two copies, against that of Valkey and its replica.
//!
//! A node forwards the requests for the keys of the others. Valkey answers without waiting for its replica; Shoal waits. The
//! processes and the load share all cores, so the latencies are those of a busy machine.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;

use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::contender::{self, Contender, Kind};
use crate::cost::{Meter, fill, in_turns, median};
use crate::load::Load;
use crate::nodes::{Cluster, Node};
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::{Failure, Options};

const GET: Workload = Workload { value: 1024, ..RESP };
const SET: Workload = Workload { op: Op::Set, ..GET };
/// The keys have no hash tag, so they mostly lie on different nodes.
const TWO_KEYS: Op =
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

/// Each with the number of nodes.
const ROWS: [(usize, Clients, Workload); 12] = [
    (3, Clients::OnOne, row("three nodes, SET of 1 KB", 1.3, SET)),
    (3, Clients::OnOne, row("three nodes, GET", 1.3, GET)),
    (3, Clients::OnOne, row("three nodes, SET x16", 1.1, Workload { pipeline: 16, ..SET })),
    (3, Clients::OnOne, row("three nodes, GET x16", 1.1, Workload { pipeline: 16, ..GET })),
    (3, Clients::OnOne, row("three nodes, MGET of 20", 1.8, Workload { op: Op::GetMany(20), ..RESP })),
    (3, Clients::OnOne, row("three nodes, script on two keys", 3.5, Workload { op: TWO_KEYS, ..RESP })),
    (3, Clients::OnOne, row("three nodes, MULTI of ten SETs", 4.0, Workload { op: Op::MultiTen, ..RESP })),
    (3, Clients::OnOne, row("three nodes, WATCH of one key", 3.0, Workload { op: Op::Watched, ..RESP })),
    (3, Clients::OnAll, row("clients on three nodes, SET of 1 KB", 1.6, SET)),
    (3, Clients::OnAll, row("clients on three nodes, GET", 1.6, GET)),
    (12, Clients::OnAll, row("clients on twelve nodes, SET of 1 KB", 4.0, SET)),
    (12, Clients::OnAll, row("clients on twelve nodes, GET", 4.0, GET)),
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let chosen: Vec<_> = ROWS.iter().filter(|(.., workload)| options.names(workload.name)).collect();
    let mut rows = Vec::new();
    for group in chosen.chunk_by(|one, next| one.0 == next.0) {
        contender::pin(None);
        let (valkey, cluster) =
            (Pair::start(options)?, Cluster::start(group[0].0, 2, &contender::all_cores(), options)?);
        for (_, clients, workload) in group {
            rows.push(measure(workload, *clients, &valkey, &cluster, options)?);
        }
    }
    Ok(rows)
}

fn measure(
    workload: &Workload,
    clients: Clients,
    valkey: &Pair,
    cluster: &Cluster,
    options: &Options,
) -> Result<Row, Failure> {
    let connect = |addrs: &[SocketAddr]| -> Result<Load, Failure> {
        Client::connect(addrs[0])?.line("FLUSHALL SYNC")?;
        fill(addrs[0], workload)?;
        Ok(Load::spread(addrs, CONNECTIONS)?)
    };
    let asked = if clients == Clients::OnAll { &cluster.nodes[..] } else { &cluster.nodes[..1] };
    let (theirs, ours) =
        ([valkey.primary.addr(workload.protocol)], Vec::from_iter(asked.iter().map(Node::addr)));
    let mut meters = [
        Meter { load: connect(&theirs)?, keys: None, cpu_ns: Box::new(|| valkey.cpu_ns()) },
        Meter { load: connect(&ours)?, keys: None, cpu_ns: Box::new(|| cluster.cpu_ns()) },
    ];
    // Round 0 warms up the caches and is not counted.
    in_turns(&mut meters, workload, 0, options)?;
    meters.iter_mut().for_each(|meter| meter.load.latency.reset());
    let rounds = (1..=options.rounds as u64).map(|round| in_turns(&mut meters, workload, round, options));
    let rounds = rounds.collect::<io::Result<Vec<_>>>()?;
    let middle = |of: &dyn Fn(&Vec<f64>) -> f64| median(rounds.iter().map(of).collect()).unwrap_or(f64::NAN);
    let [theirs, ours] = [0, 1].map(|at| {
        let [median, p99] =
            [0.5, 0.99].map(|rank| meters[at].load.latency.value_at_quantile(rank) as f64 / 1e6);
        format!("{:.2} us (latency: median {median:.2} ms, p99 {p99:.2} ms)", middle(&|us| us[at]))
    });
    Ok(Row {
        name: format!("{} : Valkey and replica", workload.name),
        figure: middle(&|us| us[1] / us[0]),
        bound: workload.rival_bound,
        detail: format!("valkey {theirs}, shoal {ours}"),
    })
}

/// Valkey with a replica.
struct Pair {
    primary: Contender,
    replica: Contender,
    /// A connection to the primary.
    client: RefCell<Client>,
}

impl Pair {
    fn start(options: &Options) -> Result<Pair, Failure> {
        let start = || Contender::start(Kind::Valkey, &contender::all_cores(), &RESP, options);
        let (primary, replica) = (start()?, start()?);
        primary.set("repl-diskless-sync-delay", "0")?;
        let addr = primary.addr(RESP.protocol);
        let follow = format!("REPLICAOF {} {}", addr.ip(), addr.port());
        Client::connect(replica.addr(RESP.protocol))?.line(&follow)?;
        let pair = Pair { primary, replica, client: RefCell::new(Client::connect(addr)?) };
        pair.catch_up()?;
        Ok(pair)
    }

    /// Waits until the replica has all writes.
    fn catch_up(&self) -> io::Result<()> {
        let mut client = self.client.borrow_mut();
        // WAIT covers only the writes up to this connection's last one.
        client.line("SET mark 1")?;
        match client.line("WAIT 1 9000")? {
            Value::Int(1) => Ok(()),
            other => Err(io::Error::other(format!("Valkey's replica does not follow: WAIT answers {other}"))),
        }
    }

    /// The CPU time of both, once the replica has done its part, in nanoseconds.
    fn cpu_ns(&self) -> io::Result<u64> {
        self.catch_up()?;
        Ok(self.primary.cpu_ns()? + self.replica.cpu_ns()?)
    }
}
