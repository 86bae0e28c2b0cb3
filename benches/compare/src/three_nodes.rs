//! The targets for a cluster: the CPU time of three nodes with two copies, against that of Valkey and its replica.
//!
//! All clients connect to one node, which forwards two thirds of their requests. Valkey answers without waiting for
//! its replica; Shoal waits. The processes and the load share all cores.

use std::cell::RefCell;
use std::io;

use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::contender::{self, Contender, Kind};
use crate::cost::{Meter, fill, in_turns, median};
use crate::load::Load;
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::{Failure, Options};

const GET: Workload = Workload { value: 1024, ..RESP };
const SET: Workload = Workload { op: Op::Set, ..GET };
/// The keys have no hash tag, so they mostly lie on different nodes.
const TWO_KEYS: Op =
    Op::Script { source: "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])", keys: 2 };

const ROWS: [Workload; 5] = [
    Workload { name: "three nodes, SET of 1 KB", rival_bound: Some(1.5), ..SET },
    Workload { name: "three nodes, GET", rival_bound: Some(1.4), ..GET },
    Workload { name: "three nodes, SET x16", pipeline: 16, rival_bound: Some(1.3), ..SET },
    Workload { name: "three nodes, GET x16", pipeline: 16, rival_bound: Some(1.3), ..GET },
    Workload { name: "three nodes, script on two keys", op: TWO_KEYS, rival_bound: Some(4.0), ..RESP },
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let workloads: Vec<&Workload> = ROWS.iter().filter(|workload| options.names(workload.name)).collect();
    if workloads.is_empty() {
        return Ok(Vec::new());
    }
    contender::pin(None);
    let (valkey, cluster) = (Pair::start(options)?, Cluster::start(3, 2, &contender::all_cores(), options)?);
    workloads.into_iter().map(|workload| measure(workload, &valkey, &cluster, options)).collect()
}

fn measure(workload: &Workload, valkey: &Pair, cluster: &Cluster, options: &Options) -> Result<Row, Failure> {
    let connect = |addr| -> Result<Load, Failure> {
        Client::connect(addr)?.line("FLUSHALL SYNC")?;
        fill(addr, workload)?;
        Ok(Load::connect(addr, CONNECTIONS)?)
    };
    let (theirs, ours) = (valkey.primary.addr(workload.protocol), cluster.nodes[0].addr());
    let mut meters = [
        Meter { load: connect(theirs)?, keys: None, cpu_ns: Box::new(|| valkey.cpu_ns()) },
        Meter { load: connect(ours)?, keys: None, cpu_ns: Box::new(|| cluster.cpu_ns()) },
    ];
    let rounds = (0..=options.rounds as u64).map(|round| in_turns(&mut meters, workload, round, options));
    let rounds = rounds.collect::<io::Result<Vec<_>>>()?;
    // Round 0 warms up the caches and is not counted.
    let middle = |of: fn(&Vec<f64>) -> f64| median(rounds[1..].iter().map(of).collect()).unwrap_or(f64::NAN);
    Ok(Row {
        name: format!("{} : Valkey and replica", workload.name),
        figure: middle(|us| us[1] / us[0]),
        bound: workload.rival_bound,
        detail: format!("valkey {:.2} us, shoal {:.2} us", middle(|us| us[0]), middle(|us| us[1])),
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
